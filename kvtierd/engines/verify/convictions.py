"""Takes the pool from an engine whose hits are wrong, in the mildest way that the engine allows."""

import collections
import enum
from collections.abc import Callable
from typing import Final

from kvtierd.base.problems import Problem, ProblemKind
from kvtierd.base.tasks import Job
from kvtierd.base.wording import unit_name
from kvtierd.engines.l3 import L3Control
from kvtierd.engines.verify.peer_proofs import find_head_node
from kvtierd.errors import UnitError
from kvtierd.node.state import Node
from kvtierd.node.stores.detached_engines import HIT_PROOF
from kvtierd.node.stores.hit_proofs import ProofRecord
from kvtierd.plan.engines.pool_wait import why_needs_pool
from kvtierd.plan.model import UnitSpec

DETACH_WAIT_SECONDS: Final = 10.0  # for a moment without requests, whose answers may be wrong
WRONG_HITS = ProblemKind("engine.wrong-hits", "An engine has answered wrongly from the pool, and loses it.")


class Remedy(enum.Enum):
    """How a convicted engine loses the pool. ``PoolWait`` carries out the last two."""

    CLOSE = enum.auto()  # its guard does that
    DETACH = enum.auto()
    RESTART = enum.auto()  # with L3 off
    STOP = enum.auto()  # it cannot run without the pool, and wrong answers are worse than none


def can_close_pool(spec: UnitSpec) -> bool:
    """Returns whether the engine has a guard, and serves right while that keeps its clients from the pool."""
    return spec.pool_guard is not None and not (spec.kv_keys and spec.kv_keys.needs_pool)


def choose_remedy(node: Node, planned: UnitSpec) -> Remedy | None:
    """Returns how the engine loses the pool; ``None`` unless its own proof has convicted it with these settings."""
    record = node.proofs.records.get(planned.id)
    if record is None or not record.is_wrong or record.planned_digest != planned.digest:
        return None
    if find_head_node(node, planned):
        return None  # it does as its head does
    if _does_closing_help(planned, record):
        return Remedy.CLOSE
    if _can_detach(planned, record):
        return Remedy.DETACH
    driver = node.plugins.drivers.get(planned.plugin or "")
    has_l3_of_its_head = node.spanned_nodes(planned)[:1] not in {(), (node.name,)}
    if has_l3_of_its_head or why_needs_pool(planned, node.settings, driver):
        return Remedy.STOP
    return Remedy.RESTART


def _does_closing_help(spec: UnitSpec, record: ProofRecord) -> bool:
    """A connector can spoil L1 by its mere presence, so an engine whose L1 is wrong must start without it."""
    return can_close_pool(spec) and not record.is_l1_wrong


def _can_detach(spec: UnitSpec, record: ProofRecord) -> bool:
    has_l3_switch = spec.talk is not None and bool(spec.talk.l3_detach)
    return has_l3_switch and not record.has_detach_failed and not record.is_l1_wrong


class Convictions:
    """Heals the caches after a conviction, detaches an L3 that can be, and words the result.

    Args:
        heal: Has the wrong blocks of a unit's keys removed from all caches.
    """

    def __init__(self, node: Node, l3: L3Control, heal: Callable[[str], None]) -> None:
        self._node = node
        self._l3 = l3
        self._heal = heal
        self._jobs: dict[str, Job] = collections.defaultdict(lambda: Job("detach a wrong engine's L3"))

    def carry_out(self, spec: UnitSpec) -> None:
        """Takes the steps that are due for a convicted engine that runs with this specification."""
        proofs = self._node.proofs
        record = proofs.records[spec.id]
        if not record.is_healed:
            if record.was_open:
                self._heal(spec.id)
            proofs.update(spec.id, is_healed=True)
        if _can_detach(spec, record) and self.still_has_pool(spec):
            self._jobs[spec.id].start(self._detach, spec.id)

    async def _detach(self, unit_id: str) -> None:
        try:
            await self._l3.switch(unit_id, on=False, wait_seconds=DETACH_WAIT_SECONDS, by=HIT_PROOF)
        except UnitError:  # the switch has added an event
            self._node.proofs.update(unit_id, has_detach_failed=True)
            self._node.supervisor.wake()

    def still_has_pool(self, spec: UnitSpec) -> bool:
        """Returns whether the pool or its connector can still spoil the answers of a running, convicted engine."""
        record = self._node.proofs.records[spec.id]
        is_detached = self._node.detached.is_detached(spec.id, self._node.supervisor.instance(spec.id))
        return spec.uses_pool and not _does_closing_help(spec, record) and not is_detached

    def describe(self, planned: UnitSpec) -> Problem | None:
        """Returns the problem of a convicted engine, or ``None`` if the conviction has no effect now."""
        node = self._node
        view = node.view(planned.id)
        spec = node.supervisor.running_spec(planned)
        if choose_remedy(node, planned) is Remedy.STOP:
            state = "cannot run without the pool, and is stopped"
        elif view is None or view.pid is None:
            return None
        else:
            state = "is about to lose the pool" if self.still_has_pool(spec) else "serves without the pool"
        where = f" on {head}" if (head := find_head_node(node, spec)) else ""
        return WRONG_HITS(
            f"{spec.id} {state}",
            cause=node.proofs.why_convicted(spec.id),
            hint=f"kvtierctl l3 attach {unit_name(spec.id)}{where} overrules that",
            unit=spec.id,
        )

    def forget(self, unit_id: str) -> None:
        """Ends the work for a conviction that no longer holds."""
        if job := self._jobs.pop(unit_id, None):
            job.cancel()

    def cancel(self) -> None:
        for job in self._jobs.values():
            job.cancel()
