"""What the build says before it begins, and what a release says about its files."""

import importlib.util
import re
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest
from kvpack import nfpm, offline, stage, wheels

from tests.support.mentions import InOrder, Mentions

ROOT = Path(__file__).parents[3]


@pytest.fixture
def announce(tmp_path, monkeypatch, capsys):
    """A function that runs build.py up to its first package, and returns what was printed until then."""
    spec = importlib.util.spec_from_file_location("build_packages", ROOT / "packaging/build.py")
    script = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(script)
    script.build_memcache = Mock(side_effect=InterruptedError)
    monkeypatch.setattr("os.umask", Mock())
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("SOURCE_DATE_EPOCH", "1700000000")
    monkeypatch.delenv("KVTIERD_MAINTAINER", raising=False)

    def run(*arguments, has_micromamba=True):
        if has_micromamba:
            (tmp_path / "micromamba").touch(0o755)
        monkeypatch.setattr(sys, "argv", ["build.py", "--out", str(tmp_path / "out"), *arguments])
        with pytest.raises(InterruptedError):
            script.main()
        return capsys.readouterr().out

    return run


def test_packages_with_their_own_python_suit_every_system(announce):
    said = announce()
    assert said == InOrder("x86_64 and aarch64", "no Python", "Ubuntu 22.04", "openEuler 22.03")
    assert "Not for" not in said
    assert "micromamba" not in said


def test_without_micromamba_nothing_is_built(announce, capsys):
    with pytest.raises(SystemExit):
        announce(has_micromamba=False)
    assert capsys.readouterr().err == InOrder("micromamba", "on PATH")


def test_the_systems_follow_the_options(announce):
    said = announce("--arch", "aarch64", "--form", "rpm")
    assert said == InOrder("for aarch64 with", "For openEuler 22.03", "--form deb")


def test_the_systems_follow_the_glibc_of_the_wheels(announce, monkeypatch):
    monkeypatch.setattr(wheels, "GLIBC", "2.34")
    assert re.findall(r"Not for (.*), which has glibc", announce()) == ["Debian 11", "Kylin V10"]


def test_only_the_placeholder_maintainer_is_pointed_out(announce, monkeypatch):
    assert announce() == Mentions("placeholder", "KVTIERD_MAINTAINER")
    monkeypatch.setenv("KVTIERD_MAINTAINER", "Test <test@example.org>")
    assert "placeholder" not in announce()


def test_a_release_lists_its_files_by_kind_of_host_and_links_to_its_manual(tmp_path):
    debs = [
        "kvtierd_9-1_amd64.deb",
        "minimal/kvtierd_9-1~minimal_amd64.deb",
        "kvtierd-plugin-vllm_9-1_all.deb",
    ]
    rpms = [
        "kvtierd-9-1.aarch64.rpm",
        "kvtierd-plugin-vllm-9-1.noarch.rpm",
        "kvtierd-gateway-9-1.aarch64.rpm",
    ]
    for name in debs + rpms:
        stage.write_text(tmp_path / name, "")
    offline.write_documents(ROOT, tmp_path, nfpm.Release("9", "1", 0, "Test"), "For some hosts.")
    readme = (tmp_path / "README.md").read_text()
    assert "For some hosts." in readme
    headings_and_files = re.findall(r"(?m)^(?:### |\| `)(.*\.(?:deb|rpm))", readme)
    assert headings_and_files == ["x86_64, .deb", *debs, "aarch64, .rpm", *rpms]
    links = re.findall(r"\]\(([^)#]+)", readme)
    assert "manual/install.md" in links
    assert [link for link in links if not (tmp_path / link).is_file()] == []
