"""Gives each engine the identity of its weights at its start, and keeps partners on the same one.

Partners are the parts of a multi-host engine, and the prefill and decode engines of one model. An engine reads its
weights again while it starts, and while a partner runs with others. It is restarted if it would then get other keys.
"""

from __future__ import annotations

import math
import time

from kvtierd.base.tasks import Job
from kvtierd.cluster.peers.facts import OLD_KEYS, EngineKeys, key_notes
from kvtierd.engines.parts import FRESH_SECONDS, POLL_SECONDS
from kvtierd.node.identities import Identities
from kvtierd.node.restart_queue import Restart
from kvtierd.node.state import Node
from kvtierd.plan.keys import short_hash
from kvtierd.plan.model import KeyPlan, NodePlan, UnitSpec
from kvtierd.plan.pool_wait import spanned_nodes
from kvtierd.plan.units import engine_id
from kvtierd.units.unit_state import UnitState

LOADING_SECONDS = 10.0  # between two reads during a start
TORN = "its weights changed during its start"
PARTNER = "another of its parts, or a prefill or decode engine of its model, has started with other keys"


class KeyKeeper:
    """``prepare`` is called before each start, and ``round`` in each round of the daemon.

    Attributes:
        own: The keys of this node's engines, for its heartbeats.
        notes: Which engines share no blocks, and whose keys may clash.
    """

    def __init__(self, node: Node, identities: Identities) -> None:
        self.own: tuple[EngineKeys, ...] = ()
        self.notes: list[str] = []
        self._identities = identities
        self._node = node
        self._here = ""
        self._check_at = 0.0
        self._on_disk: dict[str, str] = {}  # unit -> the id of its weights when they were last read
        self._loading: dict[str, float] = {}  # unit that is not ready yet -> when it is read again
        self._restarted: dict[str, str | None] = {}  # unit -> the last instance that was asked to restart
        self._checks: dict[str, Job] = {}

    async def prepare(self, spec: UnitSpec) -> UnitSpec:
        """Returns the unit's specification with the identity of its weights filled in."""
        if spec.kv_keys is None or not spec.kv_keys.weights:
            return spec
        own = await self._identities.read(spec.kv_keys, spec.user)
        self._on_disk[spec.id] = own.weights
        self._loading[spec.id] = time.monotonic() + LOADING_SECONDS
        return self._identities.fill(spec, spec.kv_keys, own, self._shared(spec))

    def round(self, plan: NodePlan) -> None:
        node = self._node
        engines = [u for u in plan.units if u.kind == "engine"]
        self._here = plan.node
        before, self.own = self.own, tuple(map(self._own, engines))
        self._loading = {u: at for u, at in self._loading.items() if (v := node.view(u)) and not v.serving}
        if before == self.own and time.monotonic() < self._check_at:
            return
        self._check_at = time.monotonic() + POLL_SECONDS
        self.notes = key_notes(self._all())
        for spec, keys in zip(engines, self.own, strict=True):
            # An engine with old keys is read once, to tell later whether its weights have been replaced.
            watched = keys.running == OLD_KEYS and spec.id not in self._checks
            if self._loading.get(spec.id, math.inf) <= time.monotonic():
                watched = True
                self._loading[spec.id] = time.monotonic() + LOADING_SECONDS
            if spec.kv_keys and keys.running and (watched or self._disagrees(spec)):
                self._checks.setdefault(spec.id, Job(f"keys of {spec.id}")).start(
                    self._check, spec, spec.kv_keys
                )

    async def _check(self, spec: UnitSpec, keys: KeyPlan) -> None:
        node = self._node
        instance = self._node.supervisor.instance(spec.id)
        own = await self._identities.read(keys, spec.user)
        if instance != node.supervisor.instance(spec.id) or not own.weights:
            return
        changed = self._on_disk.get(spec.id, own.weights) not in {"", own.weights}
        self._on_disk[spec.id] = own.weights
        if node.membership.clustered:  # a heartbeat informs both sides
            await node.membership.network.send_heartbeats({name for name, _ in self._partner_units(spec)})
        running = self._own(spec).running
        torn = changed and spec.id in self._loading
        due = torn or (self._disagrees(spec) and running != self._shared(spec))
        if due and running and instance == node.supervisor.instance(spec.id) != self._restarted.get(spec.id):
            self._restarted[spec.id] = instance
            why = TORN if torn else PARTNER
            if running == OLD_KEYS and not changed and not self._hosts(spec):  # no KV is wrong meanwhile
                node.queue_restart(Restart(spec.id, "recovery", why, cause="keys"))
            else:
                node.queue_restart(Restart(spec.id, "recovery", why, drain=False, force=True))

    def _disagrees(self, spec: UnitSpec) -> bool:
        running = self._own(spec).running
        return bool(running) and any(p.running not in {"", OLD_KEYS, running} for p in self._partners(spec))

    def _shared(self, spec: UnitSpec) -> str:
        """Returns the id of the weights that compute the engine's KV.

        If its parts have unequal copies, that mixture gets an id of its own.
        """
        own = self._on_disk[spec.id]
        ids = sorted({own, *(other.on_disk for other in self._partners(spec))} - {""})
        return short_hash(ids) if own and len(ids) > 1 else own

    def _own(self, planned: UnitSpec) -> EngineKeys:
        view = self._node.view(planned.id)
        spec = self._node.supervisor.running_spec(planned)
        if planned.kv_keys is None or view is None or view.state in {UnitState.STOPPED, UnitState.FAILED}:
            return EngineKeys(spec.id)
        start = self._identities.started(spec)
        on_disk = self._on_disk.get(spec.id, start.weights)
        if (
            view.pid is None or view.state is UnitState.STOPPING
        ):  # partners that restart at once must still agree
            return EngineKeys(spec.id, on_disk=on_disk)
        if not planned.kv_keys.weights:
            return EngineKeys(spec.id, unchecked=spec.plugin or "", stated=planned.kv_keys.stated)
        running = start.shared if spec.kv_keys else OLD_KEYS
        return EngineKeys(
            spec.id, running, on_disk, start.in_keys if start.by_name else "", "", start.problem
        )

    def _all(self) -> list[tuple[str, EngineKeys]]:
        """The engines of this node and of those that were heard from lately, each with its node."""
        found = [(self._here, keys) for keys in self.own]
        for name, facts in self._node.membership.peer_facts(FRESH_SECONDS).items():
            of_older_kvtierd = (EngineKeys(engine.unit, OLD_KEYS) for engine in facts.engines)
            found += [(name, keys) for keys in facts.engine_keys or of_older_kvtierd]
        return found

    def _hosts(self, spec: UnitSpec) -> tuple[str, ...]:
        return spanned_nodes(spec, self._node.settings, self._node.plugins.drivers.get(spec.plugin or ""))

    def _partner_units(self, spec: UnitSpec) -> set[tuple[str, str]]:
        """The node and unit of each partner."""
        found = {(name, spec.id) for name in self._hosts(spec)}
        settings = self._node.settings
        everywhere = [peer.name for peer in settings.cluster.nodes] or [self._here]
        models = {e.name: (e.plugin, e.model) for e in settings.engine if e.role != "both"}
        for engine in settings.engine:
            if spec.name in models and models.get(engine.name) == models[spec.name]:
                found |= {(name, engine_id(engine.name)) for name in engine.nodes or everywhere}
        return found - {(self._here, spec.id)}

    def _partners(self, spec: UnitSpec) -> list[EngineKeys]:
        units = self._partner_units(spec)
        return [keys for name, keys in self._all() if (name, keys.unit) in units] if units else []
