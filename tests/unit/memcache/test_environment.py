"""MemCache's own environment: what it has, when it is made, and what is said without it."""

import subprocess
import sys

import pytest

from kvtierd.base import installer, memcache_home
from kvtierd.errors import KvtierError
from kvtierd.host.software.interpreters import ProbeAnswer
from kvtierd.memcache import install
from tests.support.mentions import Mentions


@pytest.mark.slow
@pytest.mark.parametrize(
    ("module", "is_there"),
    [("kvtierd_refengine.app", True), ("kvtierd.errors", False), ("structlog", False), ("grpc", False)],
)
def test_it_has_the_reference_engine_and_nothing_of_the_daemon(module, is_there):
    done = subprocess.run([memcache_home.PYTHON, "-Ic", f"import {module}"], capture_output=True)
    assert (done.returncode == 0) == is_there


def test_it_is_made_only_once():
    install.ensure_environment(pytest.fail)


def test_a_failure_has_a_code_and_the_advice(tmp_path, monkeypatch):
    def fail(*_):
        raise installer.InstallError("Python 3.13 is not installed", "no route", "install it")

    monkeypatch.setattr(install, "HOME", tmp_path / "memcache")
    monkeypatch.setattr(install, "MADE_FROM", tmp_path / "memcache/made-from.txt")
    monkeypatch.setattr(installer, "find_python", fail)
    with pytest.raises(KvtierError) as caught:
        install.ensure_environment(print)
    assert (caught.value.stable_code, caught.value.why, caught.value.hint) == (
        "memcache.install",
        "no route",
        "install it",
    )


def test_it_takes_the_place_of_kvtierds_interpreter_only_with_a_pool():
    assert memcache_home.default_python() == memcache_home.PYTHON
    assert memcache_home.default_python(has_pool=False) == sys.executable


def problem_of_own_interpreter():
    return ProbeAnswer(python="3.14.1", versions={}, dirs=()).to_memcache_install(sys.executable).problem


def test_settings_that_name_kvtierds_interpreter_are_told_the_other():
    assert problem_of_own_interpreter() == Mentions(f"write {memcache_home.PYTHON}")


def test_without_it_the_command_that_makes_it_is_named(monkeypatch):
    monkeypatch.setattr(memcache_home, "PYTHON", "/not/made/bin/python")
    assert problem_of_own_interpreter() == Mentions(f"{sys.executable} -P -m kvtierd.memcache.install")
