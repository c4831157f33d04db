import asyncio
from pathlib import Path

import pytest

from kvtierd.errors import UnitError
from kvtierd.units.backend import ProcessExit, UnitProcess
from kvtierd.units.systemd.record import UnitRecords
from tests.support.waiting import PATIENCE_SECONDS

ENDED = UnitProcess("u", "run1", 7, 1.0, "digest", ProcessExit(3, None, 2.0, False), "a note")


def test_an_end_comes_back(tmp_path: Path) -> None:
    records = UnitRecords(tmp_path / "systemd")
    assert records.ids() == []
    records.record_exit(ENDED)
    assert records.read_ended_run("u") == ENDED
    assert records.read_ended_run("u", "run1") == ENDED
    assert records.read_ended_run("u", "run2") is None
    assert records.ids() == ["u"]
    assert (tmp_path / "systemd" / "u.json").stat().st_mode & 0o777 == 0o600
    records.remove("u")
    assert records.read_ended_run("u") is None


def test_a_request_is_of_one_run_and_does_not_overwrite_its_end(tmp_path: Path) -> None:
    records = UnitRecords(tmp_path)
    records.record_stop_request("u", "run1")
    assert records.is_stop_requested("u", "run1")
    assert not records.is_stop_requested("u", "run2")
    assert records.read_ended_run("u") is None
    records.record_exit(ENDED)
    records.record_stop_request("u", "run1")
    assert records.read_ended_run("u") == ENDED


@pytest.mark.parametrize(
    "content", ["", "{", "[]", "{}", '{"instance": 1}', '{"instance": "run1", "process": {"x": 1}}']
)
def test_a_damaged_record_counts_as_none(tmp_path: Path, content: str) -> None:
    (tmp_path / "u.json").write_text(content)
    assert UnitRecords(tmp_path).read_ended_run("u") is None
    assert not UnitRecords(tmp_path).is_stop_requested("u", "run1")


async def test_one_at_a_time(tmp_path: Path) -> None:
    one, other = UnitRecords(tmp_path), UnitRecords(tmp_path)
    async with one.lock_unit("u", 1.0):
        with pytest.raises(UnitError) as caught:
            async with other.lock_unit("u", 0.1):
                pass
        assert caught.value.stable_code == "unit.busy"
        async with other.lock_unit("another", 0.1):
            pass
    async with asyncio.timeout(PATIENCE_SECONDS), other.lock_unit("u", 1.0):
        pass


async def test_an_unusable_directory_is_said(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(UnitError) as caught:
        async with UnitRecords(tmp_path / "file" / "systemd").lock_unit("u", 1.0):
            pass
    assert caught.value.stable_code == "unit.runtime-dir"
