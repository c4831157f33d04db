"""--wait is accepted alone and with seconds, and what the releases accepted keeps its meaning."""

from unittest import mock

import pytest

from kvtierd.cli import app, main
from kvtierd.control.client import ControlClient
from kvtierd.control.v1 import control_pb2 as pb

UNITS = [{"id": f"kvtier-engine-{name}"} for name in ("ref", "7b", "60")]


@pytest.fixture
def requests_of(tmp_path):
    """Returns the exit code of a command line, and the unit and seconds of each of its requests."""

    def run(command):
        sent = []

        def answer(rpc, request):
            if rpc == "Status":
                return pb.StatusReply(units=UNITS)
            sent.append((request.unit, request.wait_seconds))
            state = "stopped" if request.action == request.ACTION_STOP else "ready"
            return pb.ControlUnitReply(unit={"id": request.unit, "state": state})

        with (
            mock.patch.object(ControlClient, "_call", side_effect=answer),
            pytest.raises(SystemExit) as ended,
        ):
            main(["--socket", str(tmp_path / "socket"), *command.split()])
        return ended.value.code, sent

    return run


@pytest.mark.parametrize("verb", ["start", "restart", "stop"])
@pytest.mark.parametrize(
    ("arguments", "request_"),
    [
        ("ref", ("ref", 60)),
        ("--wait 5 ref", ("ref", 5)),
        ("ref --wait 5", ("ref", 5)),
        ("--wait=5 ref", ("ref", 5)),
        ("--wait 0 ref", ("ref", 0)),
        ("--wait 1e1 ref", ("ref", 10)),
        ("--wait 5 60", ("60", 5)),
        ("--wait ref", ("ref", 1800)),
        ("ref --wait", ("ref", 1800)),
        ("ref --wait --json", ("ref", 1800)),
        ("--wait 7b", ("7b", 1800)),
        ("--wait -- 60", ("60", 1800)),
        ("--socket --wait ref", ("ref", 60)),
    ],
)
def test_the_verbs_of_units(requests_of, verb, arguments, request_):
    assert requests_of(f"{verb} {arguments}") == (0, [request_])


@pytest.mark.parametrize("arguments", ["--wait 60", "ref --wait -1", "ref --wait 5m", "ref --wait 9999"])
def test_wrong_seconds_restart_nothing(requests_of, arguments):
    assert requests_of(f"restart {arguments}") == (2, [])


@pytest.mark.parametrize("verb", ["apply", "rollback"])
@pytest.mark.parametrize(
    ("arguments", "wait", "timeout"),
    [
        ("", False, 1800),
        ("--wait", True, 1800),
        ("--wait --timeout 7", True, 7),
        ("--wait 60", True, 60),
        ("--wait=60 --json", True, 60),
        ("--wait 0", False, 1800),
    ],
)
def test_the_verbs_of_settings(verb, arguments, wait, timeout):
    given = app._load_verb_command(verb).make_context(verb, arguments.split()).params
    assert (given["wait"], given["timeout"]) == (wait, timeout)


@pytest.mark.parametrize("arguments", ["--wait 60 --timeout 7", "--wait soon", "--wait -1", "--wait nan"])
def test_wrong_seconds_apply_nothing(requests_of, arguments):
    assert requests_of(f"apply {arguments}") == (2, [])


@pytest.mark.parametrize("command", ["start ref", "restart ref", "start ref 7b", "restart ref 7b"])
@pytest.mark.parametrize(
    ("option", "follows_starts"), [("--wait", True), ("--wait 1800", False), ("", False)]
)
def test_only_a_wait_without_seconds_follows_the_start(requests_of, command, option, follows_starts):
    reply = pb.ControlUnitReply(unit={"state": "ready"})
    with mock.patch.object(ControlClient, "control_unit", return_value=reply) as control_unit:
        requests_of(f"{command} {option}")
    assert control_unit.call_args.kwargs["follows_starts"] is follows_starts


@pytest.mark.parametrize(
    ("arguments", "follows_starts"),
    [("--wait", True), ("--wait 1800", False), ("--wait --timeout 1800", False)],
)
def test_only_the_default_timeout_follows_starts(requests_of, arguments, follows_starts):
    with mock.patch("kvtierd.cli.apply._apply_and_wait", return_value={"verdict": "good", "why": ""}) as wait:
        requests_of(f"apply --json {arguments}")
    _, limits, *_ = wait.call_args.args
    assert limits.timeout_follows_starts is follows_starts
