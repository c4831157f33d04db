"""Faults of the pool and planned actions on it, and what they cost each connector."""

import concurrent.futures
import contextlib
import dataclasses
import os
import signal
import time
from collections.abc import Callable, Iterator, Mapping, Sequence

from tests.engines.connector_lab import CONNECTORS, ConnectorLab, Engine
from tests.engines.connector_load import Conversation, Load, Request
from tests.engines.reference_model import Reference
from tests.support.cluster_lab import ClusterNode
from tests.support.waiting import wait_until

MAX_STALL_SECONDS = 5.0
STOPPED_SECONDS = 6.0  # longer than a request may stall
HUNG_SECONDS = 30.0  # after which kvtierd restarts a hung MetaService at the latest
HELD_SECONDS = 2.0  # of an engine between two calls, from the fault on
NEXT_HIT_SECONDS = 300.0  # time enough to start an engine again
# SGLang counts a held load as overdue and not as failed, so its line stays a problem for the policy's whole window.
LATE_FAILURES = tuple(
    f"kvtier-engine-{name}: its log tells of a failed load that nothing confirms"
    for name in ("sglang", "sglang-2")
)
Routes = Mapping[str, Sequence[Engine]]


def _kill(unit: str) -> Callable[[ClusterNode], None]:
    return lambda node: os.kill(_pid(node, unit), signal.SIGKILL)


def _pid(node: ClusterNode, unit: str) -> int:
    return wait_until(lambda: node.pid(unit), 30, f"{unit} runs")


def _stop_meta(node: ClusterNode) -> None:
    pid = _pid(node, "meta-main")
    os.kill(pid, signal.SIGSTOP)
    time.sleep(STOPPED_SECONDS)
    with contextlib.suppress(ProcessLookupError):  # kvtierd has replaced it
        os.kill(pid, signal.SIGCONT)


def _restart(unit: str) -> Callable[[ClusterNode], None]:
    def restart(node: ClusterNode) -> None:
        restarted = node.client.control_unit(unit, "ACTION_RESTART", 60).unit
        assert restarted.state == "ready", restarted

    return restart


FAULTS: dict[str, Callable[[ClusterNode], object]] = {
    "kill -9 MetaService": _kill("meta-main"),
    "kill -9 endpoint": _kill("endpoint-main"),
    "kill -9 pool holder": _kill("pool-0"),
    "MetaService stopped": _stop_meta,
}
PLANNED: dict[str, Callable[[ClusterNode], object]] = {
    "purge": lambda node: node.client.purge(),
    "restart meta": _restart("meta"),
    "restart endpoint": _restart("endpoint"),
    "restart pool holder": _restart("pool-0"),
}
ACTIONS = PLANNED | FAULTS

WITHIN_A_SAVE = "within a save"
# The call of MemCache before which each connector is held. Only use_layerwise makes several calls for one load or save.
PLACES = {
    "after lookup": {
        "bulk": "batch_get_into_layers",
        "async": "batch_get_into_layers",
        "v023": "batch_get_into_layers",
        "layer": "batch_add_lease",
        "sglang": "batch_get_into",
    },
    "within a load": {"layer": "batch_copy"},
    WITHIN_A_SAVE: {"layer": "batch_write_finish"},
}


@contextlib.contextmanager
def _pausing(engine: Engine, method: str) -> Iterator[None]:
    """Within it, the engine waits before its next call of this method."""
    (engine.hooks / method).touch()
    try:
        yield
    finally:
        for name in (method, "paused"):
            (engine.hooks / name).unlink(missing_ok=True)


@contextlib.contextmanager
def _awaiting_a_save(engine: Engine) -> Iterator[None]:
    """It ends when each rank has saved something, which they do behind the answer."""
    marks = [engine.hooks / f"saved-{rank}" for rank in range(engine.ranks)]
    for mark in marks:
        mark.unlink(missing_ok=True)
    yield
    wait_until(lambda: all(mark.exists() for mark in marks), what=f"{engine.name} saves", limit_seconds=20)


@dataclasses.dataclass(frozen=True)
class Cost:
    """What one connector made of a fault.

    Attributes:
        stall_seconds: The longest request, without the time for which the test held it.
        next_hit_seconds: From the fault until a new prompt was stored and hit; the longest of all rounds.
        meta_restarted: Another MetaService runs than before the fault.
    """

    requests: int
    errors: tuple[str, ...]
    wrong: int
    restarts: int
    stall_seconds: float
    next_hit_seconds: float
    meta_restarted: bool


class Trial:
    """One row of the table: does something to a lab's node, and counts."""

    def __init__(self, lab: ConnectorLab, routes: Routes) -> None:
        lab.wait_ready(tolerated_problems=LATE_FAILURES)
        self._lab, self._routes = lab, routes
        self._pids = {engine: engine.unit.pid for engine in lab.engines.values()}
        self._meta_pid = _pid(lab.node, "meta-main")
        self._requests: list[Request] = []
        self._next_hit_seconds = dict.fromkeys(routes, 0.0)

    def under_load(self, action: str, rounds: int) -> None:
        with Load(self._routes, clients=2) as load:
            self._await_hits(load, 0.0)
            for _ in range(rounds):
                began = time.monotonic()
                ACTIONS[action](self._lab.node)
                self._note_next_hits(load, began)
        self._requests += load.requests

    def placed(self, action: str, place: str) -> None:
        """Holds a request of each connector before a call, and lets it go on after the fault.

        Afterwards another engine loads what that request has left in the pool: that would show blocks of a broken
        save, and blocks that were computed from a failed load.
        """
        methods = {
            connector: method for connector, method in PLACES[place].items() if connector in self._routes
        }
        conversations = [Conversation(self._routes[connector], self._requests) for connector in methods]
        if place != WITHIN_A_SAVE:  # vllm-ascend saves nothing in a step that loads
            for connector, conversation in zip(methods, conversations, strict=True):
                with _awaiting_a_save(self._routes[connector][0]):
                    conversation.store_beginning()
        with concurrent.futures.ThreadPoolExecutor(len(methods) + 1) as threads:
            with contextlib.ExitStack() as pauses:
                held = []
                for (connector, method), conversation in zip(methods.items(), conversations, strict=True):
                    engine = self._routes[connector][1]
                    pauses.enter_context(_pausing(engine, method))
                    held.append(threads.submit(conversation.extend))
                    wait_until(
                        (engine.hooks / "paused").exists,
                        what=f"{engine.name} calls {method}",
                        limit_seconds=20,
                    )
                began = time.monotonic()
                acting = threads.submit(ACTIONS[action], self._lab.node)
                time.sleep(HELD_SECONDS)
                released = time.monotonic()
            for request in (future.result() for future in held):
                self._requests[self._requests.index(request)] = dataclasses.replace(request, began=released)
            acting.result()
        with Load({connector: self._routes[connector] for connector in methods}, clients=1) as load:
            self._note_next_hits(load, began)
        self._requests += load.requests
        for conversation in conversations:
            conversation.store_beginning()
            conversation.load_all()

    def _await_hits(self, load: Load, since: float) -> None:
        for connector in load.connectors:
            wait_until(
                lambda c=connector: load.hits(c, since),
                what=f"{connector} hits",
                limit_seconds=NEXT_HIT_SECONDS,
            )

    def _note_next_hits(self, load: Load, began: float) -> None:
        acted = time.monotonic()
        self._await_hits(load, acted)
        for connector in load.connectors:
            seconds = load.hits(connector, acted)[0].ended - began
            self._next_hit_seconds[connector] = max(self._next_hit_seconds[connector], seconds)

    def costs(self, reference: Reference) -> dict[str, Cost]:
        """By connector, once everything is ready again."""
        self._lab.wait_ready(tolerated_problems=LATE_FAILURES)
        restarted = [engine.connector for engine, pid in self._pids.items() if engine.unit.pid != pid]
        meta_restarted = _pid(self._lab.node, "meta-main") != self._meta_pid
        costs = {}
        for connector in self._routes:
            requests = [request for request in self._requests if request.engine.connector == connector]
            if self._next_hit_seconds[connector]:
                costs[connector] = Cost(
                    requests=len(requests),
                    errors=tuple(request.error for request in requests if request.error),
                    wrong=sum(request.is_wrong(reference) for request in requests),
                    restarts=restarted.count(connector),
                    stall_seconds=max(request.ended - request.began for request in requests),
                    next_hit_seconds=self._next_hit_seconds[connector],
                    meta_restarted=meta_restarted,
                )
        return costs


ROWS: list[tuple[str, dict[str, Cost]]] = []


def assert_only_misses(lab: ConnectorLab, action: str, when: str, costs: dict[str, Cost]) -> None:
    ROWS.append((f"{action}, {when}", costs))
    # Shown with a failure. The events name the cause of an engine's crash, and the lab's logs are gone by then.
    for event in lab.node.client.events(last=60):
        print(f"{event.at:.1f} {event.kind} {event.unit}: {event.message}")
    for connector, cost in costs.items():
        assert cost.wrong == 0, (connector, cost)
        assert (cost.errors, cost.restarts) == ((), 0), (connector, cost)
        if action not in PLANNED:
            assert cost.stall_seconds <= _max_stall_seconds(lab[connector], action, cost), (connector, cost)


def _max_stall_seconds(engine: Engine, action: str, cost: Cost) -> float:
    """The calls of a layer-wise engine wait for a MetaService that may still answer."""
    if engine.planned.on_failed_load == "recomputes":
        return MAX_STALL_SECONDS
    if action == "MetaService stopped":
        return STOPPED_SECONDS + MAX_STALL_SECONDS
    # An endpoint that dies while a provider owes the MetaService an answer leaves the MetaService hung.
    if action == "kill -9 endpoint" and cost.meta_restarted:
        return HUNG_SECONDS + MAX_STALL_SECONDS
    return MAX_STALL_SECONDS


def table() -> list[str]:
    """``ROWS`` as lines: a column for each connector."""
    rows = [["WHAT WAS DONE", *(connector.upper() for connector in CONNECTORS)]]
    rows += [[what, *(_cell(costs.get(connector)) for connector in CONNECTORS)] for what, costs in ROWS]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = ["   ".join(map(str.ljust, row, widths, strict=False)).rstrip() for row in rows]
    requests = sum(cost.requests for _, costs in ROWS for cost in costs.values())
    legend = "failed requests / wrong answers / engine restarts, longest stall, time until the next hit"
    return [*lines, f"Each cell: {legend}. {requests} requests in all."]


def _cell(cost: Cost | None) -> str:
    if cost is None:
        return "-"
    counts = f"{len(cost.errors)}/{cost.wrong}/{cost.restarts}"
    return f"{counts} {cost.stall_seconds:4.1f} s {cost.next_hit_seconds:4.1f} s"
