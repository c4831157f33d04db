"""The demo as a command: when it fails, beside another, and below a parent that reaps no orphans."""

import json
import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from kvtierd.emulator.memory import shm_dir_for
from tests.support.pool_files import no_pool_files_left
from tests.support.releases import CHECKOUT
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.timeout(900)]

# Like process 1 of a container, it gets the orphans and does not reap them. Its last line names them.
NO_REAPER = """
import subprocess, sys, psutil
from kvtierd.units.subreaper import become_subreaper

assert become_subreaper()
status = subprocess.call(sys.argv[1:])
print("left:", psutil.Process().children(), file=sys.stderr)
sys.exit(status)
"""
# As sitecustomize.py: the demo passes it on to its engine, which then cannot start.
BROKEN_ENGINE = """
import os, sys

if "BROKEN" in os.environ:
    print("error: the engine is broken", flush=True)
    os._exit(127)
if sys.orig_argv[1:3] == ["-m", "kvtierd.cli"]:
    from kvtierd.workload import demo

    demo.LONG_TIMEOUT_ENGINE += f'env = {{ BROKEN = "1", PYTHONPATH = "{os.path.dirname(__file__)}" }}' + os.linesep
"""


def start_demo(*options, **environment):
    command = [sys.executable, "-m", "kvtierd.cli", "demo", "--prompts", "1", "--length", "256", *options]
    return subprocess.Popen(
        [sys.executable, "-c", NO_REAPER, *command],
        env=os.environ | environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
    )  # fmt: skip


@pytest.mark.cluster
def test_two_demos_at_once_both_pass_keep_their_reports_and_leave_no_process(tmp_path):
    demos = [start_demo("--json", XDG_CACHE_HOME=str(tmp_path)) for _ in range(2)]
    outputs = [demo.communicate() for demo in demos]
    assert [demo.returncode for demo in demos] == [0, 0], outputs
    assert [errors.splitlines()[-1] for _, errors in outputs] == ["left: []"] * 2
    for output, _ in outputs:
        comparison = json.loads(output)["comparison"]
        report = next(Path(file) for file in comparison["files"] if file.endswith("report.json"))
        assert json.loads(report.read_text())["runs"] == comparison["runs"]
        assert "EMULATED" in report.with_name("comparison.svg").read_text()


def test_it_says_what_the_pool_adds_and_ends_with_the_next_step(tmp_path):
    """After one of these prompts, the model would end its answer at once."""
    demo = start_demo("--prompts", "3", "--length", "1000", XDG_CACHE_HOME=str(tmp_path))
    output, errors = demo.communicate()
    hit_rates = re.search(r"the pool took the hit rate from ([\d.]+)% to ([\d.]+)%", output)
    assert hit_rates, output + errors
    assert 0 < float(hit_rates[1]) < 50 < float(hit_rates[2])
    assert "P99" not in output
    places = re.findall(r"\w+/[\w-]+(?:\.md)?", output.splitlines()[-1])
    assert places
    assert [place for place in places if not (CHECKOUT / place).exists()] == []


def test_a_failed_demo_gives_its_cause_once_and_leaves_nothing(tmp_path):
    (tmp_path / "sitecustomize.py").write_text(BROKEN_ENGINE)
    with tempfile.TemporaryDirectory(prefix="kvt-") as place:  # short: sockets are made below it
        demo = start_demo("--no-compare", PYTHONPATH=str(tmp_path), TMPDIR=place)
        root = wait_until(lambda: next(Path(place).glob("kvtierd-demo-*/run/emulation"), None))
        pool_file = wait_until(lambda: next(shm_dir_for(root).glob("*"), None))
        _, errors = demo.communicate()
        assert list(Path(place).iterdir()) == []
    assert demo.returncode == 1, errors
    assert errors.count("the engine is broken") == 1, errors
    assert "kvtierctl logs" not in errors
    assert "kvtierctl start" not in errors
    assert errors.splitlines()[-1] == "left: []"
    assert not pool_file.parent.exists()


def test_the_guard_finds_the_pool_file_of_its_own_block_and_no_other(make_tier):
    def start(tier):
        tier.start_meta()
        return tier.start_pool()

    stranger = make_tier()
    with no_pool_files_left():
        start(stranger)
    with pytest.raises(AssertionError, match="pool files were left"), no_pool_files_left():
        start(make_tier()).kill()
    assert any(shm_dir_for(stranger.root).iterdir())
