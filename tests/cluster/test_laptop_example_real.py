"""The commands of examples/laptop-cluster/README.md, as they are written there."""

import contextlib
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from kvtierd.emulator.memory import cleanup, shm_dir_for

ROOT = Path(__file__).parents[2]
EXAMPLE = ROOT / "examples/laptop-cluster"
DIRECTORY = Path("/tmp/kvtierd-laptop")
MARK = "LAPTOP_EXAMPLE_TEST"
# Ends an ``until`` loop that never succeeds. Beside two other clusters on two cores, the commands take more than 200 s.
DEADLINE_SECONDS = 600

pytestmark = [pytest.mark.real, pytest.mark.timeout(DEADLINE_SECONDS + 40)]


def left_running():
    """The daemons, by the test's variable, and their units, by the example's directory."""
    found = []
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error):
            env = process.environ()
            if MARK in env or any(w.startswith(f"{DIRECTORY}/") for w in (*process.cmdline(), *env.values())):
                found.append(process)
    return found


@pytest.fixture
def _nothing_stays():
    if DIRECTORY.exists():
        pytest.skip(f"{DIRECTORY} exists: somebody is trying the example")
    yield
    for process in left_running():
        with contextlib.suppress(psutil.Error):
            process.kill()
    for root in DIRECTORY.glob("*/run/emulation"):
        cleanup(root)
    shutil.rmtree(DIRECTORY, ignore_errors=True)


@pytest.mark.usefixtures("_nothing_stays")
def test_it_runs_as_written(tmp_path):
    commands = re.findall(r"(?m)^\$ (.*)", (EXAMPLE / "README.md").read_text())
    commands = [
        re.sub(r"(.*)# exits with 1", r"code=0; \1|| code=$?; test $code = 1", line) for line in commands
    ]
    # Three looks of the test's own, before the three commands that end it all.
    commands[-3:-3] = [
        f"on a doctor --only cluster --only network >{tmp_path}/doctor",
        f"curl -fsS http://127.0.0.1:9481/ >{tmp_path}/page",
        f"cp -P {DIRECTORY}/a/run/emulation/memory-of {tmp_path}",
    ]
    env = {name: value for name, value in os.environ.items() if not name.startswith("KVTIERD_")}
    env |= {"PATH": f"{Path(sys.executable).parent}:{env['PATH']}", MARK: "1"}
    with (tmp_path / "output").open("w") as file:
        done = subprocess.run(
            ["timeout", str(DEADLINE_SECONDS), "bash", "-exc", "\n".join(commands)],
            cwd=ROOT, env=env, stdin=subprocess.DEVNULL, stdout=file, stderr=file, check=False,
        )  # fmt: skip
    output = (tmp_path / "output").read_text()
    print(output, *(file.read_text() for file in (*tmp_path.glob("doctor"), *DIRECTORY.glob("*.log"))))
    assert done.returncode == 0
    assert [int(count) > 0 for count in re.findall(r'"l3_tokens": ?(\d+)', output)][:3] == [False, True, True]
    changed, _, rest = output.partition("+ echo 'env.PYTHONMALLOC")
    broken, _, differing = rest.partition("+ echo 'env.IN_A_HURRY")
    assert re.findall(r"(?m)^(\w)/kvtierd.toml:args.max-model-len", changed) == ["a", "b", "c"]
    assert "b and c: not touched" in broken
    assert "kvtierd.toml is restored too" in broken
    assert "c/kvtierd.toml has edits of this host's own" in differing
    assert re.findall(r"engines: (\d) of 3 ready", differing)[-1] == "3"
    assert left_running() == []
    assert not shm_dir_for(tmp_path).exists()
