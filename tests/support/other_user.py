"""A Python for tests that act as another user, who may not be able to read the environment's own."""

import shutil
import subprocess
import sys

import pytest


def system_python():
    found = shutil.which("python3", path="/usr/bin:/usr/local/bin")
    if found is None:
        pytest.skip("needs a python3 that every user can run, in /usr/bin or /usr/local/bin")
    return found


def require_own_python_for_every_user():
    """Returns the tests' own interpreter, if every user can run kvtierd with it."""
    command = [
        "setpriv",
        "--reuid=65534",
        "--regid=65534",
        "--clear-groups",
        sys.executable,
        "-c",
        "import kvtierd",
    ]
    if subprocess.run(command, cwd="/", capture_output=True, check=False).returncode:
        pytest.skip("needs a checkout, and a Python for it, that every user can read")
    return sys.executable
