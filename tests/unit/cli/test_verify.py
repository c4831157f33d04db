"""kvtierctl verify: its usage errors, and how a proof is shown."""

from unittest import mock

import pytest

from kvtierd.base.deadline import WaitLimit
from kvtierd.cli import main
from kvtierd.cli.workload import verify
from kvtierd.cli.workload.verify import _print_proof
from kvtierd.control.client import ControlClient
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.engines.verify.steps import Proof
from kvtierd.engines.verify.verdict import VerifyFault, VerifyStep
from kvtierd.plan.engine import TierTokens
from tests.support.mocks import mock_of


@pytest.mark.parametrize(
    "wrong",
    [
        [],
        ["e", "--url", "http://h:1", "--engine", "vllm"],
        ["--url", "http://h:1"],
        ["e", "--engine", "vllm"],
        ["--url", "https://h:1", "--engine", "vllm"],
        ["--url", "http://h:port", "--engine", "vllm"],
        ["--url", "http://h:1", "--engine", "tgi"],
        ["--url", "http://h:1", "--engine", "vllm", "--env", "NAME"],
        ["e", "--length", "10"],
    ],
)
def test_usage_errors(wrong, capsys):
    with pytest.raises(SystemExit) as ended:
        main(["verify", *wrong])
    assert ended.value.code == 2
    assert capsys.readouterr().err


@pytest.mark.parametrize(
    ("name", "polls"),
    [("main", 3), ("engine-main", 3), ("kvtier-engine-main.service", 3), ("meta", 1), ("other", 1)],
)
def test_wait_knows_an_engine_by_every_name_of_its_unit(name, polls, monkeypatch):
    def status(state):
        meta = pb.Unit(id="kvtier-meta-main", kind="meta", name="main", state="starting")
        engine = pb.Unit(id="kvtier-engine-main", kind="engine", name="main", state=state)
        return pb.StatusReply(units=[meta, engine])

    connect = mock.MagicMock()
    client = connect.return_value.__enter__.return_value = mock_of(ControlClient)
    asked = client.status
    asked.side_effect = map(status, ["planned", "starting", "ready"])
    monkeypatch.setattr(verify, "connect", connect)
    monkeypatch.setattr(verify, "time", mock.Mock(monotonic=lambda: 0.0))
    verify._wait_for_start(name, None, None, WaitLimit(60))
    assert asked.call_count == polls


def test_a_failed_proof_says_which_tier_served_what_and_what_to_do(capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")
    steps = (
        VerifyStep("cold", TierTokens(prompt=3000, l1=0, l3=0, computed=3000), "t", 1.25),
        VerifyStep("restored", TierTokens(prompt=3000, l1=0, l3=1234, computed=1766), "t", 0.5),
    )
    _print_proof(
        Proof("e", 7, steps, VerifyFault("partly-restored", "L3 gave back 1234", "do this"), ("a remark",))
    )
    out = capsys.readouterr().out
    assert max(map(len, out.splitlines())) <= 80
    lines = [line.split() for line in out.splitlines()]
    assert lines[1] == ["first:", "computed", "3,000", "0", "-", "0", "3,000", "1.250"]
    assert lines[2] == ["emptied:", "from", "L3", "3,000", "0", "-", "1,234", "1,766", "0.500"]
    assert "note: a remark" in out
    assert "e: NOT PROVED (partly-restored): L3 gave back 1234 (seed 7)" in out
    assert "do: do this" in out
