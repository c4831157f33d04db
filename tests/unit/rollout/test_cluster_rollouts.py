"""Nodes with the real scheduler and files. Their heartbeats are delayed at random; no engine really runs."""

import asyncio
import itertools
import random
from types import SimpleNamespace

import pytest

from kvtierd.cluster.membership import Membership
from kvtierd.cluster.peers.facts import NodeFacts
from kvtierd.cluster.peers.network import PeerNetwork
from kvtierd.cluster.peers.wire import facts_from_wire, facts_to_wire
from kvtierd.node.restart_queue import Restart, RestartQueue, RestartTarget, WaitReason
from kvtierd.plugins import PluginSet
from kvtierd.rollout import attempts, pending_changes, scheduler
from kvtierd.rollout.turn import Stage
from kvtierd.settings import EngineSettings
from tests.support.mentions import Mentions
from tests.support.mocks import mock_of
from tests.support.node_lab import make_node, unit_spec
from tests.support.scheduler_lab import SchedulerLab

pytestmark = pytest.mark.slow

UNIT = "kvtier-engine-e"
RUNS = itertools.count(2)


class Host:
    """Its engine fails with a value that begins with "bad", and stays starting with "slow"."""

    def __init__(self, world, name, directory, **engine):
        self.world, self.name = world, name
        self.engine = {"model": "m"} | engine
        self.answers = True
        self.peers = "abc"
        self.heard = {}
        self.runs_with = "old"
        directory.mkdir()
        self.node = make_node(directory, UNIT, plugins=mock_of(PluginSet, drivers={}))
        self.node.membership = mock_of(
            Membership,
            is_clustered=True,
            peer_facts=lambda _: {n: facts for n, facts in self.heard.items() if world.hosts[n].answers},
            send_heartbeats=lambda: True,
            network=mock_of(PeerNetwork, heartbeat=self, links=dict.fromkeys("abc")),
        )
        self.reload("old")
        self.start_daemon()

    def start_daemon(self):
        node = self.node
        self.heard = {}
        node.restarts = RestartQueue(node.supervisor.view)
        self.lab = SchedulerLab(node)
        self.attempts = self.lab.attempts
        self.starts = self.lab.starts

    def reload(self, value, **env):
        node = self.node
        harmless = {"MODE": value.replace(" ", "-")}
        engine = EngineSettings(name="e", plugin="x", env=harmless | env, **self.engine)
        cluster = SimpleNamespace(
            peers=[SimpleNamespace(name=name, address="127.0.0.1") for name in self.peers]
        )
        node.settings = node.settings.model_copy(update={"engine": (engine,), "cluster": cluster})
        spec = unit_spec(UNIT, argv=(value, self.name), env=env)
        node.plan = node.plan.model_copy(update={"node": self.name, "units": (spec,)})

    def apply(self, value, **env):
        self.reload(value, **env)
        return self.restart("settings")

    def restart(self, requester="operator", **fields):
        return self.node.queue_restart(Restart(UNIT, requester, "", **fields))

    def facts(self):
        return facts_from_wire(facts_to_wire(self.attempts.add_facts(NodeFacts(self.name))))

    async def ask_facts(self):
        replies = {}
        for peer in self.world.hosts.values():
            if peer is not self and peer.answers:
                sent = self.facts()
                await self.world.delay()
                peer.heard[self.name] = sent
                replies[peer.name] = peer.facts()
                await self.world.delay()
                self.heard[peer.name] = replies[peer.name]
        return replies

    async def start(self):
        self.node.supervisor.change(UNIT, state="starting", serving=False, pid=None)
        self.runs_with, _ = (await self.starts.choose_spec(self.node.plan.unit(UNIT))).argv
        run = str(next(RUNS))
        if self.runs_with.startswith("bad") and not self.world.mended:
            self.node.supervisor.show(UNIT, "failed", run, None, "out of memory")
        else:
            self.node.supervisor.show(UNIT, "starting" if self.runs_with == "slow" else "ready", run)

    async def run(self):
        for _ in range(150):
            self.attempts.run_round(self.node.plan)
            self.lab.changes.run_round(self.node.plan)
            for _ in self.lab.step():
                await self.start()
            self.world.now += 0.1
            await self.world.delay()


class World:
    def __init__(self, directory, seed=0, **engine_of_c):
        self.random = random.Random(seed)
        self.now = 0.0
        self.mended = False
        self.hosts = {n: Host(self, n, directory / n, **engine_of_c if n == "c" else {}) for n in "abc"}

    async def delay(self):
        for _ in range(self.random.randint(1, 4)):
            await asyncio.sleep(0)

    async def settle(self):
        """Returns what each engine was last started with."""
        await asyncio.gather(*(host.run() for host in self.hosts.values() if host.answers))
        return [host.runs_with for host in self.hosts.values()]


@pytest.fixture
async def make_world(tmp_path, monkeypatch):
    worlds = []

    async def make(first=None, **options):
        """``first`` is applied on a."""
        world = World(tmp_path, **options)
        worlds.append(world)
        for module in (attempts, pending_changes, scheduler):
            monkeypatch.setattr(module, "monotonic_seconds", lambda: world.now)
        for host in world.hosts.values():
            host.start_daemon()  # on the world's clock
        await world.settle()
        if first:
            world.hosts["a"].apply(first)
            await world.settle()
        return world, *world.hosts.values()

    yield make
    for host in worlds[0].hosts.values():
        host.lab.cancel()


@pytest.mark.parametrize("seed", range(12))
@pytest.mark.parametrize(("value", "started"), [("bad", 1), ("slow", 1), ("good", 3)])
async def test_changes_at_the_same_moment_go_one_at_a_time(make_world, seed, value, started):
    world, *hosts = await make_world(seed=seed)
    for host in hosts:
        host.apply(value)
    assert (await world.settle()).count(value) == started


async def test_force_goes_ahead(make_world):
    world, _, b, _ = await make_world("bad")
    waiting = b.apply("bad")
    assert await world.settle() == ["bad", "old", "old"]
    assert b.node.restarts.blocked_requests() == [waiting]
    assert waiting.detail == Mentions("engine-e on a", "(out of memory)")
    b.restart(urgent=True, ignores_halt=True)
    assert await world.settle() == ["bad", "bad", "old"]


@pytest.mark.parametrize("value", ["bad", "slow"])
async def test_taking_it_back_on_the_first_host_releases_nobody(make_world, value):
    world, a, b, c = await make_world(value)
    b.apply(value)
    await world.settle()
    a.apply("old")
    await world.settle()
    c.apply(value)
    assert await world.settle() == ["old", "old", "old"]
    for host in (a, b, c):
        host.apply("good")
    assert await world.settle() == ["good"] * 3


async def test_an_engine_tries_again_only_when_no_other_is_down_by_the_change(make_world):
    world, a, b, _ = await make_world("bad")
    b.apply("bad")
    await world.settle()
    b.restart(urgent=True, ignores_halt=True)
    a.apply("old")
    await world.settle()
    a.apply("bad")
    assert await world.settle() == ["old", "bad", "old"]
    b.apply("old")
    assert await world.settle() == ["bad", "old", "old"]


async def test_an_engine_that_has_served_with_the_change_before_is_not_released_either(make_world):
    world, a, b, _ = await make_world()
    world.mended = True
    for value in ("bad by now", "old"):
        b.apply(value)
        await world.settle()
    world.mended = False
    for host, value in ((a, "bad by now"), (b, "bad by now"), (a, "old")):
        host.apply(value)
        await world.settle()
    assert await world.settle() == ["old", "old", "old"]


async def test_the_hold_ends_when_the_first_engine_serves_with_the_change(make_world):
    world, a, b, _ = await make_world("bad")
    b.apply("bad")
    await world.settle()
    world.mended = True
    assert await world.settle() == ["bad", "old", "old"]
    a.restart()
    assert await world.settle() == ["bad", "bad", "old"]
    assert a.attempts.record.own_attempts == ()


@pytest.mark.parametrize(("value", "started"), [("good", 3), ("bad too", 1)])
async def test_the_engine_that_is_down_tries_a_correction_first(make_world, value, started):
    world, a, b, c = await make_world("bad")
    b.apply(value)
    c.apply(value)
    assert await world.settle() == ["bad", "old", "old"]
    a.apply(value)
    assert (await world.settle()).count(value) == started


@pytest.mark.parametrize("value", ["old", "half copied"])
async def test_a_halted_restart_does_not_go_ahead_with_something_else(make_world, value):
    world, _, b, _ = await make_world("bad")
    waiting = b.apply("bad")
    await world.settle()
    b.reload(value)
    await world.settle()
    assert waiting.state == "dropped"


@pytest.mark.parametrize("other", [{"model": "other"}, {"role": "decode"}])
async def test_other_models_and_restarts_without_a_change_do_not_wait(make_world, other):
    world, _, b, c = await make_world("bad", **other)
    restarts = [b.restart(), c.apply("good")]
    await world.settle()
    assert [restart.state for restart in restarts] == ["done", "done"]


async def test_a_change_of_other_settings_goes_ahead_while_an_engine_is_down(make_world):
    world, _, b, _ = await make_world("bad")
    restart = b.apply("old", LOG_LEVEL="debug")
    await world.settle()
    assert restart.state == "done"


@pytest.mark.parametrize("value", ["bad", "slow"])
async def test_the_hold_outlasts_both_daemons(make_world, value):
    world, a, b, c = await make_world(value)
    b.apply(value)
    await world.settle()
    a.answers = False
    b.start_daemon()
    waiting = b.apply(value)
    world.now += attempts.SILENT_SECONDS
    await world.settle()
    assert waiting.waits_for is WaitReason.HALT
    a.answers = True
    a.start_daemon()
    c.apply(value)
    assert await world.settle() == [value, "old", "old"]


@pytest.mark.parametrize("value", ["bad", "slow"])
async def test_a_crash_or_an_automatic_restart_leaves_a_held_change_out(make_world, value):
    world, a, b, c = await make_world(value)
    waiting = [b.apply("good"), c.apply("good")]
    await world.settle()
    assert b.starts.predict_spec(b.node.plan.unit(UNIT)).argv == ("old", "b")
    await b.start()
    automatic = c.restart("recovery", target=RestartTarget.RUNNING)
    await world.settle()
    assert await world.settle() == [value, "old", "old"]
    assert [restart.state for restart in waiting] == ["waiting", "waiting"]
    assert automatic.state == ("done" if value == "bad" else "waiting")  # an engine that loads has the turn
    a.node.supervisor.show(UNIT, run="at last")
    assert await world.settle() == [value, "good", "good"]


async def test_an_automatic_restart_leaves_a_reloaded_change_out(make_world):
    world, *hosts = await make_world()
    restarts = []
    for host in hosts:
        host.reload("bad")
        restarts.append(host.restart("recovery", target=RestartTarget.RUNNING))
    assert await world.settle() == ["old"] * 3
    assert {restart.state for restart in restarts} == {"done"}


async def test_of_engines_that_crash_at_once_at_most_one_gets_a_reloaded_change(make_world):
    world, *hosts = await make_world()
    for host in hosts:
        host.reload("slow")
    await asyncio.gather(*(host.start() for host in hosts))
    assert (await world.settle()).count("slow") <= 1


async def test_an_engine_that_crashes_alone_gets_a_reloaded_change(make_world):
    world, a, _, _ = await make_world()
    a.reload("good")
    await a.start()
    assert await world.settle() == ["good", "old", "old"]


async def test_a_further_edit_is_no_correction(make_world):
    world, _, b, _ = await make_world("bad")
    for env in ({}, {"LOG_LEVEL": "debug"}):
        waiting = b.apply("bad", **env)
        assert await world.settle() == ["bad", "old", "old"]
        assert waiting.waits_for is WaitReason.HALT


async def test_an_engine_that_loads_is_not_stopped_for_a_failed_change(make_world):
    world, _, b, _ = await make_world("bad")
    b.node.supervisor.show(UNIT, "starting", run="after a crash")
    b.apply("bad")
    assert await world.settle() == ["bad", "old", "old"]


async def test_removing_the_failed_host_releases_nobody(make_world):
    world, a, b, _ = await make_world("bad")
    b.apply("bad")
    await world.settle()
    a.answers = False
    b.peers = "bc"
    b.heard = {}
    b.reload("bad")
    assert await world.settle() == ["bad", "old", "old"]


async def test_any_engine_that_serves_with_the_change_ends_the_halt(make_world):
    world, _, b, c = await make_world("bad")
    b.apply("bad")
    c.apply("bad")
    await world.settle()
    world.mended = True
    b.restart(ignores_halt=True)
    assert await world.settle() == ["bad"] * 3


async def test_a_start_that_another_change_replaces_has_not_failed(make_world):
    world, a, b, _ = await make_world("slow")
    for host in (a, b):
        host.apply("good")
    assert await world.settle() == ["good", "good", "old"]
    assert a.attempts.record.own_attempts == ()


@pytest.mark.parametrize("is_hung", [False, True])
async def test_a_restart_now_or_of_a_hung_engine_leaves_a_failed_change_out(make_world, is_hung):
    world, _, b, _ = await make_world("bad")
    b.reload("bad")
    if is_hung:
        b.node.supervisor.change(UNIT, state="degraded", serving=False)
    restart = b.restart(urgent=not is_hung)
    assert await world.settle() == ["bad", "old", "old"]
    assert restart.state == "done"


async def test_a_silent_node_loses_the_turn_of_a_plain_restart(make_world):
    world, a, b, _ = await make_world()
    a.attempts.record.get_or_add(UNIT).record_attempt(a.attempts.make_attempt(UNIT, Stage.RESTARTING, None))
    a.node.supervisor.show(UNIT, "stopping")
    restart = b.restart()
    await world.settle()
    assert restart.detail == Mentions("engine-e on a restarts")
    a.answers = False
    await world.settle()
    assert restart.state == "done"
