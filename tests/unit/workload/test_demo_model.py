"""The demo's model. ``make demo ENGINE=vllm-ascend`` runs the hub's real client."""

import sys
from pathlib import Path

import pytest

from kvtierd.errors import KvtierError
from kvtierd.workload.demo_model import fetch_model


def test_a_directory_is_taken_as_it_is(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "model").mkdir()

    assert fetch_model(tmp_path / "no-python", "model") == tmp_path / "model"


@pytest.mark.parametrize(
    ("python", "why"), [(sys.executable, "LocalEntryNotFoundError"), ("/no/python", "No such file")]
)
def test_a_failed_download_names_its_cause(python, why, tmp_path, monkeypatch):
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    monkeypatch.setenv("HF_HUB_CACHE", str(tmp_path))

    with pytest.raises(KvtierError, match="cannot be downloaded") as raised:
        fetch_model(Path(python), "Some/Model")

    assert why in raised.value.why
