"""The preloaded library, called by a C program in each form that glibc's headers give its calls."""

import os
import subprocess
from pathlib import Path

import pytest

from kvtierd.emulator import REDIRECT_LIBRARY


@pytest.mark.slow
@pytest.mark.parametrize(
    "options", ["-O0", "-O2 -D_FORTIFY_SOURCE=2", "-O2 -D_FORTIFY_SOURCE=2 -D_FILE_OFFSET_BITS=64"]
)
def test_every_call_acts_on_the_actual_place(tmp_path, emulated_driver, options):
    program = tmp_path / "calls"
    source = Path(__file__).with_name("redirected_calls.c")
    subprocess.run(["cc", "-U_FORTIFY_SOURCE", *options.split(), "-o", program, source, "-lrt"], check=True)
    (tmp_path / "actual").mkdir()
    (tmp_path / "actual-neighbour").touch()
    actual = "/proc/self/cwd/actual"  # short enough for a socket
    rules = {"EMULATED_PATH_0": f"/kvtierd-fixed={actual}", "EMULATED_PATH_1": f"/dev/shm={actual}"}

    def run(env):
        return subprocess.run([program], env=env, cwd=tmp_path, capture_output=True, text=True)

    assert "No such file" in run(rules).stdout, "the control, without the library"
    done = run({**rules, "LD_PRELOAD": REDIRECT_LIBRARY, "LD_LIBRARY_PATH": str(emulated_driver.home)})
    assert done.stdout + done.stderr == ""
    assert done.returncode == 0
    assert sorted(os.listdir(tmp_path / "actual")) == ["kept", "socket"]
