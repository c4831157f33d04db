"""Where a Python comes from. uv and micromamba are scripts that do as the real ones do, or fail."""

import pytest

from kvtierd.base import installer
from tests.support.mentions import InOrder, Mentions

pytestmark = pytest.mark.slow

UV = """case "$2" in
    find) [ -e "$HOME/python" ] && echo "$HOME/python" ;;
    install) {install} ;;
esac"""


@pytest.fixture
def find(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(installer, "find_uv", lambda: str(tmp_path / "uv"))

    def add_program(name, script):
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)

    def run(*, uv, micromamba=None):
        add_program("uv", UV.format(install=': >"$HOME/python"' if uv else "echo no GitHub >&2; exit 2"))
        if micromamba is not None:
            add_program("micromamba", '/bin/mkdir -p "$5"' if micromamba else "echo no channel >&2; exit 1")
        said = []
        return installer.find_python("3.13", tmp_path / "fetched", said.append), "\n".join(said)

    return run


def test_uv_fetches_it_once(find, tmp_path):
    assert find(uv=True, micromamba=True) == (str(tmp_path / "python"), "Fetching Python 3.13 with uv")
    assert find(uv=False) == (str(tmp_path / "python"), "")


def test_behind_a_firewall_micromamba_fetches_it_once(find, tmp_path):
    python = str(tmp_path / "fetched/bin/python3.13")
    assert find(uv=False, micromamba=True) == (python, InOrder("with uv", "with micromamba"))
    assert find(uv=False, micromamba=False) == (python, "")


@pytest.mark.parametrize(("micromamba", "why"), [(None, "no GitHub"), (False, "no channel")])
def test_if_nothing_fetches_it_one_message_says_what_to_install(find, micromamba, why):
    with pytest.raises(installer.InstallError) as caught:
        find(uv=False, micromamba=micromamba)
    assert (caught.value.why, caught.value.hint) == (why, Mentions("python3.13", "micromamba"))
