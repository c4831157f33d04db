"""Planning again without an operator: the real planner on a recorded host whose cards come and go."""

import asyncio
from pathlib import Path
from unittest import mock

import pytest

from kvtierd.base import tasks
from kvtierd.cli.hugepages import HugepagesAction, hugepages
from kvtierd.errors import KvtierError
from kvtierd.host.hugepages.manager import HugepageManager
from kvtierd.node import apply as applier
from kvtierd.node.host_setup import HugepageState, load_stored_plan
from kvtierd.node.planning import host_plan
from kvtierd.node.planning.inputs import read_inventory
from kvtierd.node.replanning import CARD_WAIT_SECONDS, Replanner
from tests.support.mocks import mock_of
from tests.support.node_lab import (
    make_applier,
    node_from_file,
)

RECORDED = Path(__file__).parents[2] / "fixtures/inventory"
WHOLE = read_inventory(RECORDED / "a2-8cards.json")
NO_CARDS = WHOLE.model_copy(update={"npus": ()})
GIB = 1 << 30


class Host:
    def __init__(self, directory):
        self.file = directory / "kvtierd.toml"
        self.now, self.devices = 0.0, frozenset()
        self.write()

    def write(self, dram="64GiB", series="auto"):
        paths = "".join(f'{n} = "{self.file.parent}/{n}"\n' for n in ("state", "runtime", "logs"))
        self.file.write_text(
            f'[node]\nseries = "{series}"\n[paths]\n{paths}[pool]\ndram = "{dram}"\nplacement = "standalone"\n'
        )

    async def boot(self, inventory, *, cold=True):
        self.inventory, self.asked_at, self.reserved = inventory, [], []
        self.node = node_from_file(self.file)
        self.node.plan = load_stored_plan(self.node.settings, pytest.fail)
        self.applier = make_applier(self.node)
        self.replanner = Replanner(
            self.node, self.applier, mock.AsyncMock(), devices=lambda: self.devices, now=lambda: self.now
        )
        await self.replanner.make_first_plan(cold=cold)

    async def wait(self, seconds):
        for _ in range(int(seconds)):
            self.now += 1
            await self.replanner.step()

    async def take_inventory(self, *_):
        self.asked_at.append(self.now)
        return self.inventory

    async def reserve(self, _settings, pages, *_):
        self.reserved.append(pages)
        return HugepageState(pages.pages)


@pytest.fixture
def host(tmp_path, monkeypatch):
    made = Host(tmp_path)
    monkeypatch.setattr(host_plan, "inventory_of_this_host", made.take_inventory)
    monkeypatch.setattr(
        host_plan, "filter_still_listening", tuple
    )  # the recorded listeners are not on this machine
    monkeypatch.setattr("kvtierd.node.applying.hugepages.reserve_hugepages", made.reserve)
    return made


@pytest.mark.slow
async def test_growing_intervals_one_event_and_at_once_when_a_card_appears(host):
    await host.boot(NO_CARDS)
    await host.wait(95)
    assert [e.kind for e in host.node.events.last()] == ["daemon.no-plan"]
    host.inventory, host.devices = WHOLE, frozenset({"davinci0"})
    await host.wait(1000)
    assert host.asked_at == [0, 2, 6, 14, 30, 60, 90, 96]
    assert (host.node.plan.dies, host.node.plan_problem, len(host.reserved)) == (8, None, 1)


async def test_a_port_that_was_held_at_the_start(host):
    ports = read_inventory(RECORDED / "a2-port-taken.json").ports_in_use
    await host.boot(WHOLE.model_copy(update={"ports_in_use": ports}))
    assert host.node.plan is None
    host.inventory = WHOLE
    await host.wait(2)
    assert host.node.plan is not None


@pytest.mark.parametrize("series", ["auto", "800I-A2"])
async def test_an_edit_is_not_taken_over(host, series):
    host.write(series=series)
    await host.boot(NO_CARDS)
    host.write("32GiB", series)
    host.inventory = WHOLE
    await host.wait(2)
    assert (host.node.plan.dies, host.node.plan.pool.budget_bytes) == (8, 64 * GIB)


@pytest.mark.slow
async def test_a_refused_reload_beside_a_good_plan_stays_refused(host):
    await host.boot(WHOLE)
    host.write("32GiB")
    host.inventory = NO_CARDS
    with pytest.raises(KvtierError):
        await host.applier.reload(False)
    host.inventory = WHOLE
    await host.wait(100)
    assert host.node.plan.pool.budget_bytes == 64 * GIB
    assert host.node.plan_problem
    assert host.replanner.why_wait() is None


@pytest.mark.slow
async def test_starts_wait_for_the_cards_of_the_last_plan_but_not_for_ever(host):
    await host.boot(WHOLE)
    await host.boot(WHOLE.model_copy(update={"npus": WHOLE.npus[:7]}))
    assert host.replanner.why_wait()
    await host.wait(CARD_WAIT_SECONDS)
    assert host.replanner.why_wait() is None
    assert len(host.reserved) == 1, "a retry that finds nothing new changes nothing"
    host.inventory = WHOLE
    host.node.supervisor.show("kvtier-pool-0", "failed", pid=None)
    await host.wait(300)
    assert host.node.supervisor.calls == [("start", "kvtier-pool-0")]


async def test_a_silent_npu_smi_holds_nothing_back_on_a_running_node(host):
    await host.boot(NO_CARDS, cold=False)
    assert host.replanner.why_wait() is None


@pytest.mark.parametrize(
    ("dram", "changes", "fits"),
    [("64GiB", {}, True), ("32GiB", {}, False), ("64GiB", {"memory_total_bytes": 70 * GIB}, False)],
)
async def test_hugepages_come_early_from_a_last_plan_that_fits(host, dram, changes, fits):
    await host.boot(WHOLE)
    pages = host.node.plan.hugepages
    assert pages.pages
    host.write(dram)
    await host.boot(NO_CARDS.model_copy(update=changes))
    await host.wait(10)
    assert host.reserved == ([pages] if fits else [])


@pytest.mark.parametrize(("changes", "fits"), [({}, True), ({"memory_total_bytes": 70 * GIB}, False)])
async def test_a_boot_with_a_refused_plan_reserves_the_pages_of_the_stored_one(host, changes, fits):
    await host.boot(WHOLE)
    pages = host.node.plan.hugepages
    host.write("64TiB")
    await host.boot(WHOLE.model_copy(update=changes))
    await host.wait(10)
    assert host.node.plan_problem
    assert host.reserved == ([pages] if fits else [])


async def test_it_also_prepares_the_emulation_of_the_stored_one(host, monkeypatch):
    prepare = mock.Mock()
    monkeypatch.setattr(applier, "prepare_emulation", prepare)
    host.write("64MiB", "emulated")
    await host.boot(read_inventory(RECORDED / "emulated-small.json").model_copy(update={"ports_in_use": ()}))
    assert not host.node.plan_problem
    prepare.reset_mock()
    host.write("64TiB", "emulated")
    await host.boot(host.inventory)
    assert host.node.plan_problem
    prepare.assert_called_once()


def test_the_boot_service_goes_by_the_last_plan_too(host, monkeypatch):
    asyncio.run(host.boot(WHOLE))
    host.inventory = NO_CARDS
    keeper = mock_of(HugepageManager)
    keeper.reserve.return_value.describe.return_value = ""
    monkeypatch.setattr("kvtierd.node.host_setup.hugepage_manager", lambda *_: keeper)
    hugepages(HugepagesAction.RESERVE, host.file)
    keeper.reserve.assert_called_once_with(host.node.plan.hugepages)


async def test_looking_for_cards_goes_on_after_a_failure(monkeypatch):
    monkeypatch.setattr(tasks, "_failures", {})
    monkeypatch.setattr("kvtierd.node.replanning.POLL_SECONDS", 0)
    devices = mock.Mock(side_effect=[frozenset(), OSError(), OSError(), asyncio.CancelledError()])
    with pytest.raises(asyncio.CancelledError):
        await Replanner(None, None, mock.AsyncMock(), devices=devices).run()
    assert [failure.name for failure in tasks.repeated_failures()] == ["look for new cards"]
