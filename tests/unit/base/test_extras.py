"""The command for a missing extra, by where kvtierd came from. tests/packaging/test_sdist.py runs one."""

import json
import shlex
import sys

import pytest

from kvtierd.base import extras
from kvtierd.cli import main

GIT = "git+https://example.org/k.git@abc"


def installed_from(monkeypatch, origin, installer="pip"):
    real = extras._read_metadata_file
    files = {"direct_url.json": json.dumps(origin), "INSTALLER": installer}
    monkeypatch.setattr(extras, "_read_metadata_file", lambda file: files.get(file) or real(file))


def arguments(hint):
    words = shlex.split(hint)
    assert words[:4] == [sys.executable, "-m", "pip", "install"]
    return words[4:]


@pytest.mark.parametrize("options", [[], ["--editable"]])
def test_a_checkout_is_named(monkeypatch, tmp_path, options):
    checkout = tmp_path / "my checkout"
    checkout.mkdir()
    installed_from(monkeypatch, {"url": checkout.as_uri(), "dir_info": {"editable": bool(options)}})
    hint = extras.install_hint("memcache", "workload", plugin="refengine")
    assert arguments(hint) == [
        *options,
        f"{checkout}[memcache,workload]",
        f"{checkout}/plugins/kvtierd-refengine",
    ]


def test_a_repository_is_named_with_the_installed_commit(monkeypatch):
    installed_from(
        monkeypatch, {"url": "https://example.org/k.git", "vcs_info": {"vcs": "git", "commit_id": "abc"}}
    )
    assert arguments(extras.install_hint("workload", plugin="vllm")) == [
        f"kvtierd[workload] @ {GIT}",
        f"kvtierd-vllm @ {GIT}#subdirectory=plugins/kvtierd-vllm",
    ]


@pytest.mark.parametrize(
    "origin",
    [{}, {"url": "file:///no/such/checkout", "dir_info": {}}, {"url": "https://example.org/k.whl?token=x"}],
)
def test_without_a_usable_origin_the_libraries_are_named(monkeypatch, origin):
    installed_from(monkeypatch, origin)
    assert arguments(extras.install_hint("stacks")) == ["py-spy>=0.4"]
    assert extras.install_hint("workload", plugin="vllm").endswith("'.[workload]' ./plugins/kvtierd-vllm")


@pytest.mark.parametrize("installer", ["uv", "pip"])
def test_an_environment_without_pip_is_filled_from_outside(monkeypatch, installer):
    installed_from(monkeypatch, {}, installer)
    monkeypatch.setitem(sys.modules, "pip", None)
    words = shlex.split(extras.pip_command("x"))
    assert (words[0], words[words.index("--python") + 1]) == (installer, sys.executable)


def test_a_packaged_kvtierd_names_packages_or_the_plugin_directory(monkeypatch):
    monkeypatch.setattr(extras, "PACKAGE_PREFIX", sys.prefix)
    assert "./kvtierd-plugin-refengine" in extras.install_hint("workload", plugin="refengine")
    assert shlex.split(extras.install_hint("stacks"))[-3:] == [
        "--target",
        extras.LOCAL_PLUGINS,
        "py-spy>=0.4",
    ]


def test_bench_compare_names_what_is_missing_before_it_asks_the_daemon(monkeypatch, tmp_path, capsys):
    monkeypatch.setitem(sys.modules, "matplotlib", None)
    paths = [f"--{name}={tmp_path / name}" for name in ("dataset", "output", "socket")]
    with pytest.raises(SystemExit):
        main(["bench", "compare", "ref", *paths, "--yes", "--json"])
    assert json.loads(capsys.readouterr().out)["error"]["code"] == "workload.missing-package"
