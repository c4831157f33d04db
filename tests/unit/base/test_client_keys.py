"""The file with the keys of the gateway's clients."""

import base64
import json
import random
import uuid

import pytest

from kvtierd.base.secrets.client_keys import OldLines, find_sleeping_lines, parse_client_keys
from kvtierd.base.secrets.old_key_lines import find_old_lines, read_last_client_key
from kvtierd.gateway.relay.config import RelayFacts

A, B, C = "a" * 32, "b" * 32, "c" * 32


def parse(text, old_text=""):
    return [(each.name, each.key) for each in parse_client_keys(text, OldLines.of(old_text)).keys]


@pytest.mark.parametrize(
    "text",
    [
        f"search: {A}\n{B}\n",
        f"\ufeff# teams\r\n\r\n  search:{A}  # since May\r\n{B}",
        f"search\t{A}\n{B}\n{B}\n#old: {C}\n",
    ],
)
def test_a_file_as_people_write_it(text):
    assert parse(text) == [("search", A), ("", B)]


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("# none\n", "no key"),
        (f"{A}\nshort\n", "line 2 is neither"),
        (f"{A} search\n", "line 1 is neither"),
        (f"{A} platform-research-team\n", "line 1 has two words that could be the key"),
        (f"one: {A}\ntwo: {A}\n", "line 2 has the key of an earlier line"),
    ],
)
def test_a_mistake_is_named_by_its_line_and_not_quoted(text, why):
    with pytest.raises(ValueError, match=why) as raised:
        parse(text)
    assert A not in str(raised.value)


def test_the_words_after_a_key():
    (key,) = parse_client_keys(
        f"night shift: {A} models=Qwen/Qwen3-32B,b batch cache=search # why", OldLines()
    ).keys
    assert (key.name, key.key, key.options) == (
        "night shift",
        A,
        ["batch", "cache=search", "models=Qwen/Qwen3-32B,b"],
    )
    for wrong in ("bach", "models=a, b", "cache=a cache=b"):
        with pytest.raises(ValueError, match="line 1"):
            parse(f"search: {A} {wrong}")


@pytest.mark.parametrize("divider", ["=" * 16, "-" * 40, "~~~", "_._._._._._._._._._"])
def test_a_divider_is_no_key(divider):
    assert parse_client_keys(f"{divider}\n{A}\n{divider}", OldLines()) == (
        parse_client_keys(A, OldLines()).keys,
        (),
    )


@pytest.mark.parametrize(
    ("line", "why"),
    [
        ("customer-support-team", "heading"),
        ("MLPlatformEngineering", "heading"),
        ("====gpu_cluster_a100====", "heading"),
        ("Keys of infrastructure-2027", "heading"),
        (f"SEARCH_API_KEY={B}", "NAME=KEY"),
        (f"export KEY={B}", "NAME=KEY"),
        (f"research: {B}#3333", "# in its key"),
        (f"{B}: platform-research-team", "key before its name"),
    ],
)
def test_a_line_with_two_readings_opens_nothing_is_named_and_stops_no_other_key(line, why):
    keys, (doubt,) = parse_client_keys(f"{A}\n{line}\n", OldLines())
    assert ([each.key for each in keys], doubt.startswith("line 2"), why in doubt, B in doubt) == (
        [A],
        True,
        True,
        False,
    )


def test_real_keys_keep_working():
    rng = random.Random(1)
    drawn = [rng.randbytes(size) for size in (16, 24, 32) for _ in range(1000)]
    keys = [
        key
        for raw in drawn
        for key in (raw.hex(), base64.b64encode(raw).decode(), f"sk-{uuid.UUID(bytes=raw[:16])}")
    ]
    assert parse("\n".join(keys)) == [("", key) for key in keys]
    phrase = "correct-horse-battery-staple"
    assert (parse(f"# ours\n{phrase}"), parse(f"{A}\nours: {phrase}")[1]) == (
        [("", phrase)],
        ("ours", phrase),
    )


@pytest.mark.parametrize("old", [f"{A}\n{B}\n", f"any text\n{A} {B}", f"{A}\n# {B}"])
def test_an_upgrade_wakes_no_line_and_refuses_none(old):
    assert parse(old, old) == [("", B)]
    assert parse(f"{old}\nnew: {C}", old) == [("", B), ("new", C)]


def test_an_old_line_is_named_and_counts_once_it_is_edited():
    old = f"{A}\n{B}\n"
    assert parse(old) == [("", A), ("", B)]
    assert find_sleeping_lines(old, OldLines.of(old)) == [1]
    assert parse(f"search: {A}\n{B}", old) == [("search", A), ("", B)]


def test_lines_are_old_only_where_a_gateway_has_run_without_the_record(tmp_path):
    (key_file := tmp_path / "keys").write_text(text := f"{A}\n{B}\n")
    key_file.chmod(0o600)
    assert find_old_lines(tmp_path) == OldLines()

    (directory := tmp_path / "gateway").mkdir()
    (directory / "smg.json").write_text(json.dumps({"api_key_file": str(key_file)}))
    assert find_old_lines(tmp_path) == OldLines.of(text)

    (record := directory / "relay.json").write_bytes(RelayFacts(old_lines=OldLines.of(text)).encode())
    record.chmod(0o600)
    key_file.write_text(f"{text}{C}\n")
    assert find_old_lines(tmp_path) == OldLines.of(text)


def test_kvtierctl_finds_a_key_in_a_long_file_that_ends_with_a_comment(tmp_path):
    others = "".join(f"team-{number}: {number:064}\n" for number in range(100))
    (key_file := tmp_path / "keys").write_text(f"{others}search:{A}\n# withdrawn: {B}\n")
    key_file.chmod(0o600)
    assert read_last_client_key(tmp_path, str(key_file)) == A
