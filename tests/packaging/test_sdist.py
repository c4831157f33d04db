"""The source distribution: built, installed with pip, and completed by the command that kvtierctl prints."""

import json
import os
import shlex
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

from tests.support.debian import ROOT


def run(*command: str | Path, cwd: Path, code: int = 0) -> str:
    environment = {**os.environ, "PYTHONPATH": "", "PIP_COMPILE": "0"}
    done = subprocess.run(command, cwd=cwd, env=environment, capture_output=True, text=True)
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout


@pytest.fixture(scope="module")
def sdist(tmp_path_factory: pytest.TempPathFactory) -> Path:
    out = tmp_path_factory.mktemp("sdist")
    run(sys.executable, "-m", "hatchling", "build", "--target", "sdist", "--directory", out, cwd=ROOT)
    (archive,) = out.iterdir()
    return archive


def test_it_holds_no_fixtures_and_no_links(sdist: Path) -> None:
    with tarfile.open(sdist) as archive:
        assert [m.name for m in archive if not m.isfile() or m.name.split("/")[1] == "tests"] == []


def test_it_installs_and_the_printed_command_adds_what_is_missing(sdist: Path, tmp_path: Path) -> None:
    run(sys.executable, "-m", "venv", "env", cwd=tmp_path)
    run("env/bin/pip", "install", sdist, cwd=tmp_path)
    request = {"timestamp": 0, "input_length": 1024, "output_length": 1, "hash_ids": [1, 2]}
    (tmp_path / "trace.jsonl").write_text(f"{json.dumps(request)}\n" * 2)
    size = ("size", "--trace", "trace.jsonl", "--bytes-per-token", "1000")
    for verb in (size, ("demo",)):
        error = json.loads(run("env/bin/kvtierctl", *verb, "--json", cwd=tmp_path, code=1))["error"]
        assert error["code"] == "workload.missing-package"
        assert sdist.as_uri() in error["hint"]
    run(*shlex.split(error["hint"]), cwd=tmp_path)
    run("env/bin/kvtierctl", *size, cwd=tmp_path)
    check = "from kvtierd.tools.optional_imports import check_demo_packages as check; check('refengine', comparison=True)"
    run("env/bin/python", "-c", check, cwd=tmp_path)
