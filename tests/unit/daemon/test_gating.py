"""What may start now, and what is said of what may not."""

import dataclasses
from pathlib import Path
from typing import Any

import pytest

from kvtierd.cluster.leadership import PoolRank
from kvtierd.daemon.preconditions import StartPreconditions
from kvtierd.doctor.start_checks import StartChecks
from kvtierd.node.host_setup import HugepageState
from kvtierd.node.pool_fit import PoolFit
from kvtierd.node.state import Node, PlanState
from kvtierd.plan.model import PoolPlan, UnitSpec
from kvtierd.pool.client_recovery import MetaServiceState
from kvtierd.pool.controller import PoolController
from kvtierd.pool.failover.mastership import Mastership
from kvtierd.pool.state_machine import PoolView
from tests.support.mentions import InOrder
from tests.support.mocks import mock_of
from tests.support.node_lab import (
    change_plan,
    make_node,
    make_pool,
    unit_spec,
)

LIMIT = "; starts without the pool after 2m00s"


@pytest.fixture
def node(tmp_path: Path) -> Node:
    """A node on which everything may start."""
    made = make_node(tmp_path)
    change_plan(made, pool=PoolPlan(placement="standalone"))
    return made


def unit(kind: str, **more: Any) -> UnitSpec:
    return unit_spec(f"kvtier-{kind}-x", **more)


def gates_of(node, keeper=None, checks=None, **mastership):
    role = mock_of(Mastership, **{"may_run_meta": True, "why_not_start_client": lambda: None} | mastership)
    return StartPreconditions(
        node, make_pool(node, keeper), role, None, checks or StubChecks(None), PoolFit(node, None)
    )


@pytest.mark.parametrize("kind", ["endpoint", "meta", "pool", "engine"])
def test_when_all_is_well_everything_may_start(node: Node, kind: str) -> None:
    assert gates_of(node).check_start(unit(kind), {}) is None


@pytest.mark.parametrize(
    ("spec", "what", "word"),
    [
        (unit("meta"), {"plan_state": PlanState.NOT_TRIED}, "settings are planned"),
        (unit("pool"), {"hugepages": HugepageState(problem="too few\nmore")}, "too few (kvtierctl reload"),
        (unit("engine", after=("kvtier-pool-0",)), {}, "waits for kvtier-pool-0 (not there)"),
        (unit("engine"),
         {"controller": mock_of(PoolController, view=PoolView(state="pool_ready", phase="serving", reasons=("x",)))},
         "waits for the pool: x"),
        (unit("pool"),
         {"controller": mock_of(PoolController,view=PoolView(state="joinable", phase="recovering", reasons=()))},
         "are back"),
    ],
)  # fmt: skip
def test_what_may_not_start_says_why(node: Node, spec: Any, what: dict[str, Any], word: str) -> None:
    fields = dict(what)
    keeper = fields.pop("controller", None)
    told = gates_of(dataclasses.replace(node, **fields), keeper).check_start(spec, {})
    assert told is not None
    assert word in told


def test_a_unit_waits_until_those_before_it_are_ready(node: Node) -> None:
    engine = unit("engine", after=("kvtier-pool-0",))
    node.supervisor.show("kvtier-pool-0")
    assert gates_of(node).check_start(engine, node.units()) is None
    node.supervisor.show("kvtier-pool-0", "starting")
    assert gates_of(node).check_start(engine, node.units()) == "waits for kvtier-pool-0 (starting)" + LIMIT


def test_a_meta_service_waits_for_mastership_and_nothing_else_does(node: Node) -> None:
    gates = gates_of(node, may_run_meta=False)
    assert gates.check_start(unit("meta"), {}) == InOrder("master")
    assert gates.check_start(unit("endpoint"), {}) is None


def test_only_clients_wait_for_the_master(node: Node) -> None:
    gates = gates_of(node, why_not_start_client=lambda: "why")
    assert [gates.check_start(unit(kind), {}) for kind in ("pool", "engine", "endpoint")] == [
        "why",
        "why" + LIMIT,
        None,
    ]


class StubChecks:
    def __init__(self, answer: str | None) -> None:
        self.answer, self.asked = answer, []  # type: ignore[var-annotated]

    def poll_start_blocker(self, kind: str, unit_id: str) -> str | None:
        self.asked.append((kind, unit_id))
        return self.answer


def test_doctor_is_asked_last_and_only_for_what_could_start_otherwise(node: Node) -> None:
    checks = StubChecks("doctor ascend.driver: none")
    gates = gates_of(node, checks=checks)
    assert gates.check_start(unit("engine"), {}) == "doctor ascend.driver: none"
    assert gates.check_start(unit("pool", after=("x",)), {}) == "waits for x (not there)"
    assert checks.asked == [("engine", "kvtier-engine-x")]


@pytest.mark.parametrize(("role", "why"), [("provider", None), ("unknown", InOrder("roles", "known"))])
def test_no_holder_starts_before_the_cut_that_brings_a_role_back(node, role, why):
    gates = gates_of(node)
    gates._pool.endpoint = object()
    gates._pool.recovery.meta = MetaServiceState(ranks={0: PoolRank(0, role)})
    assert gates.check_start(unit("pool"), {}) == why


def test_a_start_is_blocked_only_by_what_needs_an_operator(node: Node) -> None:
    def is_blocked(failed_check: bool = False, **fields: Any) -> bool:
        node.supervisor.show("kvtier-pool-0", **{"state": "planned"} | fields)
        checks = mock_of(StartChecks, is_blocked=lambda *_: failed_check)
        return gates_of(node, checks=checks).is_blocked(node.view("kvtier-pool-0"))

    assert not is_blocked()
    assert is_blocked(port_held=True)
    assert is_blocked(failed_check=True)
    assert not is_blocked(failed_check=True, state="ready")
    node.hugepages = HugepageState(problem="too few")
    assert is_blocked()
