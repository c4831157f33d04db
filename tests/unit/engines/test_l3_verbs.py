"""kvtierctl l3 on the daemon's side: what is said, remembered and refused."""

import asyncio
import types

import pytest

from kvtierd.engines import l3 as module
from kvtierd.engines.client import EngineRefusedError
from kvtierd.engines.l3 import L3Control
from kvtierd.engines.scraper import EngineScraper
from kvtierd.errors import UnitError
from kvtierd.node.stores.detached_engines import DetachedEngines
from kvtierd.node.stores.identities import IdentityStore
from kvtierd.plan.model import EngineTalk, HttpCall, MetaAddress, PoolPlan, UnitSpec
from kvtierd.units.unit_state import UnitState
from kvtierd.workload.demo import free_ports
from tests.support.mentions import InOrder
from tests.support.mocks import mock_of
from tests.support.node_lab import (
    change_plan,
    event_kinds,
    make_node,
    make_pool,
)

ID = "kvtier-engine-e"
SPEC = UnitSpec(
    id=ID, kind="engine", name="e", argv=("x",), uses_pool=True,
    talk=EngineTalk(
        base_url="http://x",
        l3_detach=(HttpCall(method="DELETE", path="/l3"),),
        l3_attach=(HttpCall(method="PUT", path="/l3"),),
    ),
)  # fmt: skip


@pytest.fixture
def node(tmp_path):
    made = make_node(tmp_path, SPEC)
    change_plan(made, pool=PoolPlan(placement="standalone", providers=1))
    return made


def control(node, *, replaced=()):
    identities = IdentityStore(node.state_dir, print)
    return L3Control(node, make_pool(node), EngineScraper(None), identities, lambda unit: unit in replaced)


@pytest.fixture
def engine(monkeypatch):
    """What the engine is asked; ``answer`` may raise or wait."""
    engine = types.SimpleNamespace(asked=[], answer=None)

    async def ask(spec, call, *, timeout_seconds):
        engine.asked.append(call.method)
        if engine.answer is not None:
            await engine.answer()
        return b""

    monkeypatch.setattr(module, "call_engine", ask)
    return engine


async def test_off_and_on_are_said_and_remembered(node, engine):
    verbs = control(node)
    off = await verbs.switch("e", on=False, wait_seconds=5)
    assert (off.unit, off.on, engine.asked) == (ID, False, ["DELETE"])
    assert "kvtierctl l3 attach e" in off.note
    assert "part of the pool" not in off.note
    assert "detached by an operator" in node.missing_l3_note(node.view(ID))
    on = await verbs.switch("e", on=True, wait_seconds=5)
    assert (on.on, engine.asked) == (True, ["DELETE", "PUT"])
    assert node.missing_l3_note(node.view(ID)) == ""
    assert event_kinds(node) == ["engine.l3-detached", "engine.l3-attached"]


async def test_who_took_it_off_is_said_and_known_to_the_next_daemon(node, engine, tmp_path):
    off = await control(node).switch("e", on=False, wait_seconds=5, by="the policy")
    assert off.note == InOrder("detached", "policy")
    assert "detached by the policy" in node.missing_l3_note(node.view(ID))
    file = tmp_path / "l3-detached.json"
    again = DetachedEngines(file)
    assert (again.is_detached(ID, node.view(ID).instance), again.detached_by(ID)) == (True, "the policy")


async def test_only_what_a_rule_has_detached_is_a_problem_until_the_advice_is_followed(node, engine):
    verbs = control(node)
    await verbs.switch("e", on=False, wait_seconds=5)
    assert verbs.problems() == []
    await verbs.switch("e", on=False, wait_seconds=5, by="the policy")
    assert [problem.text for problem in verbs.problems()] == [
        InOrder(ID, "a rule has detached", "kvtierctl why", "l3 attach engine-e")
    ]
    await verbs.switch("e", on=True, wait_seconds=5)
    assert verbs.problems() == []


async def test_a_client_that_brings_memory_takes_it_along_and_that_is_said(node, engine):
    change_plan(node, pool=PoolPlan(placement="engine", providers=1))
    reply = await control(node).switch("e", on=False, wait_seconds=5)
    assert "part of the pool" in reply.note


async def test_it_stays_off_while_other_clients_may_still_use_its_former_memory(node, engine):
    (closed,) = free_ports(1)
    change_plan(
        node,
        pool=PoolPlan(placement="engine", providers=1, world_size=2),
        meta=mock_of(MetaAddress, client_config_store_url=f"tcp://127.0.0.1:{closed}"),
    )
    await control(node).switch("e", on=False, wait_seconds=5)
    with pytest.raises(UnitError, match="release the former memory"):
        await control(node).switch("e", on=True, wait_seconds=5)
    assert engine.asked == ["DELETE"]
    assert "detached" in node.missing_l3_note(node.view(ID))


async def test_replaced_weights_keep_l3_off_even_if_the_engine_cannot_be_scraped(node, engine):
    verbs = control(node, replaced={ID})
    await verbs.switch("e", on=False, wait_seconds=5)
    with pytest.raises(UnitError) as refused:
        await verbs.switch("e", on=True, wait_seconds=5)
    assert (refused.value.stable_code, engine.asked) == ("engine.weights-replaced", ["DELETE"])


async def test_the_remark_is_of_one_run(node, engine):
    await control(node).switch("e", on=False, wait_seconds=5)
    node.supervisor.change(ID, instance="2")
    assert node.missing_l3_note(node.view(ID)) == ""
    node.supervisor.change(ID, instance="1", pid=None)
    assert node.missing_l3_note(node.view(ID)) == "", "it ended"


@pytest.mark.parametrize(
    "changes", [{"state": UnitState.STARTING}, {"state": UnitState.STOPPED}, {"instance": None}]
)
async def test_an_engine_that_does_not_run_is_not_asked(node, engine, changes):
    node.supervisor.change(ID, **changes)
    with pytest.raises(UnitError) as refused:
        await control(node).switch("e", on=False, wait_seconds=5)
    assert refused.value.stable_code == "engine.not-running"
    assert engine.asked == []


async def test_a_refusal_changes_nothing_and_is_an_event(node, engine):
    async def refuse():
        raise EngineRefusedError("e answered 401", status=401, why="Unauthorized")

    engine.answer = refuse
    with pytest.raises(EngineRefusedError):
        await control(node).switch("e", on=False, wait_seconds=5)
    assert node.missing_l3_note(node.view(ID)) == ""
    (event,) = node.events.last()
    assert (event.kind, event.severity) == ("engine.l3-switch", "warning")
    assert "Unauthorized" in event.message


@pytest.mark.slow
async def test_an_engine_that_restarts_meanwhile_is_not_called_detached(node, engine):
    async def restart_and_refuse():
        node.supervisor.change(ID, instance="2")
        raise EngineRefusedError("e answered 409", status=409)

    engine.answer = restart_and_refuse
    with pytest.raises(UnitError) as refused:
        await control(node).switch("e", on=False, wait_seconds=5)
    assert refused.value.stable_code == "engine.restarted"
    assert node.missing_l3_note(node.view(ID)) == ""


@pytest.mark.usefixtures("virtual_time")
async def test_two_at_once_do_not_cross(node, engine):
    gate = asyncio.Event()
    engine.answer = gate.wait
    verbs = control(node)
    first = asyncio.create_task(verbs.switch("e", on=False, wait_seconds=5))
    await asyncio.sleep(0.01)
    with pytest.raises(UnitError) as refused:
        await verbs.switch("e", on=True, wait_seconds=5)
    assert refused.value.stable_code == "engine.l3-busy"
    gate.set()
    assert not (await first).on
    assert (await verbs.switch("e", on=True, wait_seconds=5)).on


async def test_what_cannot_be_written_down_is_said(node, tmp_path, engine):
    (tmp_path / "l3-detached.json").mkdir()
    reply = await control(node).switch("e", on=False, wait_seconds=5)
    assert "will not know it" in reply.note
    assert "detached by an operator" in node.missing_l3_note(node.view(ID))


async def test_an_engine_that_restarts_after_its_answer_is_not_called_detached(node, engine):
    async def restart():
        node.supervisor.change(ID, instance="2")

    engine.answer = restart
    with pytest.raises(UnitError) as refused:
        await control(node).switch("e", on=False, wait_seconds=5)
    assert refused.value.stable_code == "engine.restarted"
