"""A verb that waits succeeds only if the state that it reports is true at its end."""

from unittest import mock

import pytest

from kvtierd.cli import main
from kvtierd.control.client import ControlClient
from kvtierd.control.v1 import control_pb2 as pb

UNITS = ("kvtier-engine-a", "kvtier-engine-b")


@pytest.fixture
def run(tmp_path):
    """Runs kvtierctl against a daemon that replies with ``answer(rpc, request)``, and returns the exit code."""

    def call(answer, *arguments):
        with (
            mock.patch.object(ControlClient, "_call", side_effect=answer),
            pytest.raises(SystemExit) as ended,
        ):
            main([*arguments, "--socket", str(tmp_path / "socket")])
        return ended.value.code

    return call


@pytest.mark.parametrize(("options", "max_wait_seconds"), [((), 600), (("--wait", "60"), 60)])
def test_an_older_daemon_waits_no_longer_for_a_switchover_than_it_did(run, options, max_wait_seconds):
    answer = mock.Mock(return_value=pb.SwitchoverReply(epoch=3))
    assert run(answer, "switchover", "a", *options) == 0
    _, request = answer.call_args.args
    assert (request.wait_seconds, request.max_wait_seconds) == (60, max_wait_seconds)


@pytest.mark.parametrize(("verb", "reached"), [("start", "ready"), ("restart", "ready"), ("stop", "stopped")])
@pytest.mark.parametrize("lasts", [True, False])
def test_the_first_unit_is_looked_at_again_after_the_last(run, verb, reached, lasts):
    def answer(rpc, request):
        if rpc == "ControlUnit":
            return pb.ControlUnitReply(unit=pb.Unit(id=request.unit, state=reached))
        first = pb.Unit(id=UNITS[0], state=reached if lasts else "backoff")
        return pb.StatusReply(units=[first, pb.Unit(id=UNITS[1], state=reached)])

    assert run(answer, verb, *UNITS) == (0 if lasts else 1)
