"""The file with the keys of the gateway's clients."""

import json

import pytest

from kvtierd.base.secrets.client_keys import OldLines, find_sleeping_lines, parse_client_keys
from kvtierd.base.secrets.old_key_lines import find_old_lines, read_last_client_key
from kvtierd.gateway.relay.config import RelayFacts

A, B, C = "a" * 32, "b" * 32, "c" * 32


def parse(text, old_text=""):
    return [(each.name, each.key) for each in parse_client_keys(text, OldLines.of(old_text))]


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
