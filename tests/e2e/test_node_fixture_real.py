"""The fixture of real nodes after a test's timeout."""

import os
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from tests.support.demo_node import was_started_with
from tests.support.releases import CHECKOUT

pytestmark = pytest.mark.real

HANGING_TEST = """
import os, pathlib, signal, time
import pytest
from tests.support.nodes import RealNode

@pytest.fixture
def node():
    with RealNode() as started:
        yield started

def test_hangs(node):
    pathlib.Path(os.environ["NODE_FILE"]).write_text(str(node.directory))
    signal.setitimer(signal.ITIMER_REAL, 0.1)  # brings the timeout forward, however long the start took
    time.sleep(999)
"""


def test_a_timeout_keeps_the_logs_and_leaves_no_process(tmp_path):
    (tmp_path / "test_hang.py").write_text(HANGING_TEST)
    options = ["-c", "pyproject.toml", "-p", "no:cacheprovider"]
    variables = {"NODE_FILE": str(tmp_path / "node"), "TEST_FAILURES_DIRECTORY": str(tmp_path / "kept")}
    done = subprocess.run(
        [sys.executable, "-m", "pytest", *options, str(tmp_path / "test_hang.py")],
        cwd=CHECKOUT,
        env=os.environ | variables,
        capture_output=True,
        text=True,
    )
    assert "Timeout" in done.stdout, done.stdout
    assert "kvtier-engine-ref ready" in done.stdout
    directory = (tmp_path / "node").read_text()
    assert [process for process in psutil.process_iter() if was_started_with(process, directory)] == []
    assert not Path(directory).exists()
    kept = {file.name for file in (tmp_path / "kept").rglob("*")}
    assert {"status.txt", "kvtierd.toml", "kvtierd.log", "kvtier-engine-ref.log", "events.jsonl"} <= kept
