"""Stored files: versions, fields of later releases, damage."""

import dataclasses
import json
import re
from pathlib import Path

import pytest

from kvtierd.base import state_formats
from kvtierd.base.state_file import StateFile, StateFormat, as_stored, from_stored
from kvtierd.errors import StateError
from tests.support.mentions import Mentions

PAGE = (Path(__file__).parents[3] / "docs" / "stored-files.md").read_text(encoding="utf-8")
FORMATS = [value for value in vars(state_formats).values() if isinstance(value, StateFormat)]

FIRST = StateFormat("f.json", holds="a size", when_lost="it is asked for again")
THIRD = StateFormat(
    "f.json",
    holds="a size",
    when_lost="it is asked for again",
    migrations=(lambda c: {"bytes": c["mib"] << 20}, lambda c: {"size_bytes": c["bytes"]}),
)


def test_a_file_of_each_earlier_version_is_migrated(tmp_path):
    file = StateFile(tmp_path / "f.json", THIRD)
    for stored in ({"mib": 2}, {"version": 1, "mib": 2}, {"version": 2, "bytes": 2 << 20}):
        file.path.write_text(json.dumps(stored))
        assert file.read(as_stored) == {"size_bytes": 2 << 20}
    file.write({"size_bytes": 5})
    assert json.loads(file.path.read_text()) == {"version": 3, "size_bytes": 5}


def test_a_newer_file_is_read_as_far_as_it_is_understood(tmp_path):
    @dataclasses.dataclass
    class Size:
        mib: int

    file = StateFile(tmp_path / "f.json", FIRST)
    file.path.write_text('{"version": 7, "mib": 3, "of_a_later_release": []}')
    assert file.load(lambda content: from_stored(Size, content), Size(0)) == Size(3)


@pytest.mark.parametrize(
    ("content", "why"),
    [
        (b"", "it is empty"),
        (b"{", "Expecting property name"),
        (b"[1]", "it holds no JSON object"),
        (b'{"version": "two"}', "'two' is no format version"),
        (b'{"version": 0}', "0 is no format version"),
        (b'{"version": 1}', "it has no 'mib'"),
        (b"\xff{}", "codec can't decode"),
        (b"[" * 100_000, "while decoding a JSON array"),
    ],
)
def test_damage_is_said_once_with_what_follows_and_the_file_is_kept(tmp_path, content, why):
    said = []
    file = StateFile(tmp_path / "f.json", FIRST, said.append)
    file.path.write_bytes(content)
    for _ in range(2):
        assert file.load(lambda c: c["mib"], 7) == 7
    assert file.load(lambda c: c["mib"], 7, if_damaged=8) == 8
    (text,) = said
    assert why in text
    assert text.endswith(": it is asked for again")
    assert file.path.read_bytes() == content, "looking changes nothing"
    file.write({"mib": 1})
    assert (file.problem, file.read(as_stored)) == ("", {"mib": 1})
    (aside,) = tmp_path.glob("f.json.damaged-*")
    assert aside.read_bytes() == content


def test_a_file_that_may_not_be_read_is_not_called_damaged(tmp_path):
    (tmp_path / "f.json").mkdir()
    with pytest.raises(StateError) as refused:
        StateFile(tmp_path / "f.json", FIRST).read(as_stored)
    assert refused.value.stable_code == "state.not-readable"


def test_a_sealed_file_of_a_newer_kvtierd_is_refused(tmp_path):
    kinds = [
        StateFormat("e.json", holds="an epoch", when_lost="refused", sealed=True, migrations=m)
        for m in ((), (as_stored,))
    ]
    now, later = (StateFile(tmp_path / "e.json", kind) for kind in kinds)
    later.write({"epoch": 5})
    with pytest.raises(StateError) as refused:
        now.read(as_stored)
    assert refused.value.why == Mentions("newer", "format 2", "knows 1")
    now.write({"epoch": 5})
    assert later.read(as_stored) == {"epoch": 5}


def test_the_page_lists_every_stored_file_with_its_version():
    assert [kind.name for kind in FORMATS if f"`{kind.name}`" not in PAGE] == []
    changed = {kind.name: str(kind.version) for kind in FORMATS if kind.version > 1}
    assert dict(re.findall(r"^\| `(\S+)` \| (\d+) \|", PAGE, re.MULTILINE)) == changed


def test_the_page_tells_the_same_consequences_as_the_events():
    rows = dict(re.findall(r"^\| `([^`]+\.json)` \| (\D.*) \|$", PAGE, re.MULTILINE))
    told = {kind.name: f"{kind.holds} | {kind.when_lost}" for kind in FORMATS}
    assert rows.items() <= told.items()
    assert {kind.name for kind in FORMATS if kind.sealed} <= rows.keys()
