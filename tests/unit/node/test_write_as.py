"""A file counts as written only if the child that writes it has succeeded."""

import os

import pytest

from kvtierd.base.accounts import find_account
from kvtierd.errors import StateError
from kvtierd.node import write_as


@pytest.mark.parametrize(
    ("child_code", "why"),
    [
        ("import os; os.kill(os.getpid(), 9)", "killed by signal 9"),
        ("raise SystemExit(3)", "exited with 3"),
        ("raise SystemExit('the disk is full')", "the disk is full"),
    ],
)
def test_a_failed_child_is_an_error_even_without_output(tmp_path, monkeypatch, child_code, why):
    monkeypatch.setattr(write_as, "_BOOT", child_code)
    with pytest.raises(StateError) as raised:
        write_as.write_as(find_account("root"), str(tmp_path / "file"), b"text", mode=0o600)
    assert raised.value.stable_code == "state.not-writable"
    assert why in raised.value.why


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can set its groups")
def test_a_successful_child_has_written_the_file(tmp_path):
    write_as.write_as(find_account("root"), str(tmp_path / "file"), b"text", mode=0o600)
    assert (tmp_path / "file").read_bytes() == b"text"
