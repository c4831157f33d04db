"""After Ctrl-C a verb says what goes on or stays undone, and which command continues."""

from unittest import mock

import pytest

from kvtierd.cli import main
from kvtierd.control.client import SLOW_CALL_SECONDS, ControlClient
from kvtierd.control.v1 import control_pb2 as pb
from tests.support.mentions import InOrder

A, B = "kvtier-engine-a", "kvtier-engine-b"
# The verb, the call during which Ctrl-C comes, and the words that must follow.
CASES = [
    ("apply", "PreviewApply", ["nothing was changed"]),
    ("apply", "Reload", ["goes on", "kvtierctl apply --wait"]),
    ("apply --wait", "ApplyAndJudge", ["nothing was changed"]),
    ("apply --wait --window 0", "ApplyAndJudge", ["goes on", "no verdict", "kvtierctl apply --wait", "kvtierctl rollback"]),
    ("reload", "Reload", ["goes on", "kvtierctl reload"]),
    ("start a", "ControlUnit", ["goes on", "kvtierctl start a --wait"]),
    ("start --all", "ControlUnit", ["goes on", "kvtierctl start --all --wait"]),
    ("restart a", "ControlUnit", ["goes on", "kvtierctl why a"]),
    ("restart a b --now", "ControlUnit", ["engine-a goes on", "not restarted", "kvtierctl restart engine-b --now"]),
    ("stop a", "ControlUnit", ["may still run", "kvtierctl stop a"]),
    ("stop a b", "ControlUnit", ["may still run", "kvtierctl stop engine-a engine-b"]),
    ("stop --all", "StopAll", ["keep running", "kvtierctl stop --all"]),
    ("drain a", "ControlUnit", ["gets requests again", "kvtierctl drain a"]),
    ("switchover n2", "Switchover", ["n2 goes on", "kvtierctl peers"]),
    ("promote --force", "Promote", ["goes on", "kvtierctl peers"]),
    ("maintenance begin n2", "Maintenance", ["may have changed", "kvtierctl status --cluster"]),
    ("maintenance end n2", "Maintenance", ["may have changed", "kvtierctl status --cluster"]),
    ("l3 detach a", "SwitchL3", ["goes on detaching", "kvtierctl why a"]),
    ("purge --yes", "Purge", ["may still hold", "kvtierctl purge --yes"]),
    ("policy reset", "ResetPolicy", ["goes on", "kvtierctl policy show"]),
]  # fmt: skip


@pytest.fixture
def interrupt(tmp_path, capsys):
    """Runs a verb up to a call, and returns its exit code and its errors."""

    def run(command, interrupted_rpc):
        def answer(rpc, _request):
            if rpc == interrupted_rpc:
                raise KeyboardInterrupt
            return pb.StatusReply(units=[{"id": A}, {"id": B}]) if rpc == "Status" else pb.ReloadReply()

        def stream(_rpc, request):
            if not request.limits.window_seconds:
                yield pb.VerdictUpdate(applying={})
            raise KeyboardInterrupt

        with (
            mock.patch.object(ControlClient, "_stream", side_effect=stream),
            mock.patch.object(ControlClient, "_call", side_effect=answer),
            pytest.raises(SystemExit) as ended,
        ):
            main([*command.split(), "--socket", str(tmp_path / "socket")])
        return ended.value.code, capsys.readouterr().err

    return run


@pytest.mark.parametrize(("command", "rpc", "words"), CASES)
def test_an_interrupted_verb_says_what_remains(interrupt, command, rpc, words):
    code, errors = interrupt(command, rpc)
    assert (code, errors) == (130, InOrder("interrupted", *words))
    assert errors.count("kvtierctl:") == 1


def test_a_verb_that_only_reads_says_nothing(interrupt):
    interrupt("purge --yes", "Purge")
    assert interrupt("status", "Status") == (130, "")


def test_every_long_call_that_changes_something_has_a_case():
    only_for_rollbacks = {"PreviewRollback", "SaveHistory"}  # see test_rollback.py
    without_a_case = {
        "ClusterStatus",
        "ClusterEngines",
        "FlushEngine",
        *only_for_rollbacks,
    }  # a flush is a step of verify
    assert SLOW_CALL_SECONDS.keys() - {rpc for _, rpc, _ in CASES} == without_a_case
