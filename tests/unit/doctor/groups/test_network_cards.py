"""hccn_tool serves one call at a time, and knows cards by their physical numbers."""

import asyncio

import pytest

from kvtierd.checks import CheckContext
from kvtierd.doctor.groups import network_cards
from kvtierd.host.view import HostView
from kvtierd.plan.inventory import Npu
from tests.support.mentions import Mentions
from tests.unit.doctor.fake_host import DRIVER, examined, host, said, written

WITH_GAP = host(npus=(Npu(device=0, card=0, name="910B3"), Npu(device=1, card=2, name="910B3")))


class BusyTool:
    def __init__(self, busy_calls):
        self.busy_calls, self.running, self.cards = busy_calls, False, set()

    async def run(self, argv, **_):
        assert not self.running, "two calls at once"
        self.running = True
        await asyncio.sleep(0)
        self.running = False
        self.cards.add(argv[2])
        self.busy_calls -= 1
        busy = self.busy_calls >= 0
        return said(
            *argv, stdout="hccn_tool is busy, please try again." if busy else "link status: UP\nmtu:8192"
        )


@pytest.fixture(autouse=True)
def no_pauses(monkeypatch, tmp_path):
    monkeypatch.setattr(network_cards, "BUSY_PAUSES_SECONDS", (0, 0, 0))
    written(tmp_path, {DRIVER: "", "/etc/ascend_install.info": ""})


def test_checks_take_turns_and_ask_again(tmp_path):
    tool = BusyTool(busy_calls=3)

    async def inventory():
        return WITH_GAP

    async def both():
        context = CheckContext(HostView(tmp_path, tool), inventory=inventory)
        return await asyncio.gather(network_cards.check_hccn_link(context), network_cards.check_mtu(context))

    assert [outcome.severity for outcome in asyncio.run(both())] == ["ok", "ok"]
    assert tool.cards == {"0", "2"}


def test_a_tool_that_stays_busy_is_no_fault_of_the_cards(tmp_path):
    answers = [said("hccn_tool", "-i", n, "-ip", "-g", stdout="hccn_tool is busy") for n in "02"]
    outcome = examined("network.hccn-device", tmp_path, inventory=WITH_GAP, commands=answers)
    assert outcome.severity == "unknown"
    assert "busy" in outcome.found


@pytest.mark.parametrize(
    ("check", "outputs", "severity", "fix"),
    [
        ("hccn-tls", ("tls switch[1]", "tls switch[1]"), "ok", ()),
        ("hccn-tls", ("tls switch[0](0:disable, 1:enable)", "tls switch[1]"), "fail", ("in 2;", "enable 0")),
        ("hccn-tls", ("No certificate found",) * 2, "ok", ()),
        ("hccn-tls", ("tls switch[0]", "hccn_tool is busy"), "unknown", ()),
        ("mtu", ("mtu:8192", "hccn_tool is busy"), "unknown", ()),
    ],
)
def test_all_cards_must_answer_and_agree(tmp_path, check, outputs, severity, fix):
    answers = [
        said("hccn_tool", "-i", n, f"-{check[-3:]}", "-g", stdout=text)
        for n, text in zip("02", outputs, strict=True)
    ]
    outcome = examined(f"network.{check}", tmp_path, inventory=WITH_GAP, commands=answers)
    assert (outcome.severity, outcome.fix) == (severity, Mentions(*fix))
