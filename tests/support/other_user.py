"""A Python for tests that act as another user, who may not be able to read the environment's own."""

import shutil

import pytest


def system_python():
    found = shutil.which("python3", path="/usr/bin:/usr/local/bin")
    if found is None:
        pytest.skip("needs a python3 that every user can run, in /usr/bin or /usr/local/bin")
    return found
