"""Runs ``kvtierctl import`` on files that a test writes."""

import contextlib
import io
import json
import subprocess
import sys
import tomllib
from pathlib import Path

from kvtierd.cli import main

INVENTORIES = Path(__file__).parents[1] / "fixtures/inventory"


class ImportOutput:
    """The parts of its JSON. ``notes`` has all remarks, one a line."""

    def __init__(self, printed):
        self.error = printed.get("error")
        self.refusals = printed.get("refusals")
        self.settings = tomllib.loads(printed.get("settings", ""))
        self.differences = {
            difference["name"]: (difference["old"], difference["new"])
            for engine in printed.get("engines", ())
            for difference in engine["differences"]
        }
        parts = [printed, *printed.get("engines", ())]
        self.notes = "\n".join(remark for part in parts for remark in part.get("remarks", ()))

    @property
    def engine(self):
        assert self.error is None, self.error
        (engine,) = self.settings["engine"]
        return engine


def write_file(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return path


def as_saved_on_windows(text):
    return "\ufeff" + text.replace("\n", "\r\n")


def run_import(*words, host="a2-8cards"):
    with contextlib.redirect_stdout(io.StringIO()) as output, contextlib.suppress(SystemExit):
        main(["import", *map(str, words), "--inventory", str(INVENTORIES / f"{host}.json"), "--json"])
    return ImportOutput(json.loads(output.getvalue()))


def import_running(monkeypatch, *commands, host="a2-8cards"):
    """Starts a waiting Python program for each (path, arguments, variables), and imports only these processes."""
    from kvtierd.doctor.processes import read_processes

    pids = []
    monkeypatch.setattr(
        "kvtierd.doctor.processes.read_processes",
        lambda view: {pid: process for pid, process in read_processes(view).items() if pid in pids},
    )
    with contextlib.ExitStack() as stack:
        for program, arguments, env in commands:
            write_file(program, "import sys; print(flush=True); sys.stdin.read()")
            argv = [sys.executable, program, *arguments]
            process = subprocess.Popen(argv, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
            stack.enter_context(process)
            process.stdout.readline()
            pids.append(process.pid)
        return run_import(host=host)
