"""Whom status --cluster and engines ask."""

from unittest import mock

import pytest

from kvtierd.cli.cluster_view import connect_to_cluster
from kvtierd.control.client import ControlClient


@pytest.mark.parametrize(
    ("files", "options", "asks_daemon"),
    [
        ([], [], True),
        (["ca.key"], [], False),
        (["ca.key", "kvtierd.sock"], [], True),
        (["ca.key"], ["socket"], True),
        (["kvtierd.sock"], ["ca"], False),
    ],
)
def test_the_own_daemon_comes_before_the_ca_of_the_directory(
    tmp_path, monkeypatch, files, options, asks_daemon
):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("kvtierd.cli.revisions.nodes.ClusterNodes", mock.MagicMock())
    settings = tmp_path / "kvtierd.toml"
    settings.write_text(f'[paths]\nruntime = "{tmp_path}"\n[pool]\ndram = "1GiB"\n')
    for name in files:
        (tmp_path / name).touch()
    given = {"socket": None, "ca": None} | {option: tmp_path / option for option in options}

    with connect_to_cluster(settings, **given) as view:
        assert isinstance(view, ControlClient) == asks_daemon
