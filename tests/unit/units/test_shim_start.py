import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

import kvtierd
from kvtierd.units.shim import record as shim_record
from kvtierd.units.shim import start as shim_start
from tests.support.waiting import wait_until


@pytest.fixture
def request_of_a_start(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return {
        "unit_id": "kvtier-engine-a",
        "instance": "i",
        "spec_digest": "d",
        "watch": [],
        "secret_files": [],
        "stop_signal": 15,
        "stop_timeout_seconds": 5.0,
        "argv": [sys.executable, "-I", "-S", "-c", "raise SystemExit(78)"],
        "cwd": "/",
        "user": None,
        "cpus": [],
        "nice": 0,
        "note": "",
        "guard_file": "",
        "env": {},
        "log": str(tmp_path / "log"),
        "log_max_bytes": 1 << 20,
        "log_keep": 1,
    }


def test_a_unit_that_ends_at_once_keeps_its_exit_status_for_the_keeper(request_of_a_start, monkeypatch):
    really_write = shim_record.write_record

    def write_slowly(directory, record):
        """A disk that takes its time: the unit is over before its start is."""
        really_write(directory, record)
        if record["pid"]:
            stat = Path(f"/proc/{record['pid']}/stat")
            wait_until(lambda: stat.read_text().rsplit(")", 1)[1].split()[0] == "Z")

    monkeypatch.setattr(shim_record, "write_record", write_slowly)
    fifo = shim_start.open_fifo(keep_existing=False)
    try:
        record = shim_start.start_unit(request_of_a_start, fifo)
        pid, status = os.waitpid(record["pid"], 0)
        assert pid == record["pid"]
        assert os.waitstatus_to_exitcode(status) == 78
    finally:
        os.close(fifo)
        shim_start._STARTED.clear()


def answer_of_a_launcher(request, directory, fault):
    """The real launcher, after a statement that breaks something in it."""
    code = f"from kvtierd.units.shim import start; {fault}; start.main()"
    request = request | {
        "directory": str(directory),
        "root": str(Path(kvtierd.__file__).parents[1]),
        "adopt": False,
    }
    done = subprocess.run(
        [sys.executable, "-c", code], input=json.dumps(request), capture_output=True, text=True
    )
    return json.loads(done.stdout)


def test_a_shim_that_dies_says_why(request_of_a_start, tmp_path):
    answer = answer_of_a_launcher(
        request_of_a_start, tmp_path, "start.reset_signals_and_limits = lambda: 1 / 0"
    )
    assert answer["code"] == "unit.shim-died"
    assert answer["message"].endswith("ZeroDivisionError: division by zero")


@pytest.mark.slow
def test_a_unit_starts_where_there_are_no_subreapers(request_of_a_start, tmp_path):
    answer = answer_of_a_launcher(
        request_of_a_start,
        tmp_path,
        "from kvtierd.units import subreaper; subreaper.PR_SET_CHILD_SUBREAPER = -1",
    )
    assert answer["record"]["note"] == shim_start.NO_SUBREAPER
    wait_until(lambda: shim_record.read_record(str(tmp_path))["exit"])
