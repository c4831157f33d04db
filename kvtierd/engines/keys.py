"""Gives each engine the identity of its weights at its start, and keeps partners on the same one.

Partners are the parts of a multi-host engine, and the prefill and decode engines of one model. An engine reads its
weights again while it starts, and while a partner runs with others. It is restarted if it would then get other keys.

Two ids in ``EngineKeys`` decide that. Both are hashes:

- ``on_disk`` identifies the engine's own weights when they were last read. It is "" if that is not known.
- ``running`` identifies the weights of the engine and its partners at its start, and is part of its keys. It is "" if
  the engine does not run or its weights are not known, and ``OLD_KEYS`` if an earlier release started it without one.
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
CHANGED_WHILE_LOADING = "its weights changed during its start"
PARTNER_DIFFERS = (
    "another of its parts, or a prefill or decode engine of its model, has started with other keys"
)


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
        self._check_at_seconds = 0.0
        self._on_disk: dict[str, str] = {}  # unit -> the id of its weights when they were last read
        self._loading: dict[str, float] = {}  # unit that is not ready yet -> when it is read again
        self._restarted: dict[str, str | None] = {}  # unit -> the last instance that was asked to restart
        self._checks: dict[str, Job] = {}

    async def prepare(self, spec: UnitSpec) -> UnitSpec:
        """Returns the unit's specification with the identity of its weights filled in."""
        if spec.kv_keys is None or not spec.kv_keys.weights:
            return spec
        identity = await self._identities.read(spec.kv_keys, spec.user)
        self._on_disk[spec.id] = identity.weights
        self._loading[spec.id] = time.monotonic() + LOADING_SECONDS
        return self._identities.fill(spec, spec.kv_keys, identity, self._shared_id(spec))

    def round(self, plan: NodePlan) -> None:
        """Updates ``own`` and ``notes``, and starts the checks of weights that are due, in the background."""
        engines = [unit for unit in plan.units if unit.kind == "engine"]
        self._here = plan.node
        previous_keys = self.own
        self.own = tuple(self._keys_of(spec) for spec in engines)
        for unit in list(self._loading):
            view = self._node.view(unit)
            if view is None or view.serving:
                del self._loading[unit]
        if previous_keys == self.own and time.monotonic() < self._check_at_seconds:
            return
        self._check_at_seconds = time.monotonic() + POLL_SECONDS
        self.notes = key_notes(self._keys_in_cluster())
        for spec, keys in zip(engines, self.own, strict=True):
            self._check_if_due(spec, keys.running)

    def _check_if_due(self, spec: UnitSpec, running_id: str) -> None:
        due_while_loading = self._loading.get(spec.id, math.inf) <= time.monotonic()
        if due_while_loading:
            self._loading[spec.id] = time.monotonic() + LOADING_SECONDS
        if spec.kv_keys is None or not running_id:
            return
        # An engine with old keys is read once, to tell later whether its weights have been replaced.
        needs_first_read = running_id == OLD_KEYS and spec.id not in self._checks
        if due_while_loading or needs_first_read or self._differs_from_a_partner(spec):
            job = self._checks.setdefault(spec.id, Job(f"keys of {spec.id}"))
            job.start(self._check, spec, spec.kv_keys)

    async def _check(self, spec: UnitSpec, key_plan: KeyPlan) -> None:
        """Reads the engine's weights again, and queues its restart if its keys no longer fit them."""
        node = self._node
        instance = node.supervisor.instance(spec.id)
        identity = await self._identities.read(key_plan, spec.user)
        # Reading can take minutes. If the engine has restarted meanwhile, prepare() has stored the id for the
        # new run, and this older result must not replace it.
        if node.supervisor.instance(spec.id) != instance:
            return
        if not identity.weights:
            return  # weights that cannot be read prove no change
        previous_id = self._on_disk.get(spec.id, "")
        weights_changed = bool(previous_id) and previous_id != identity.weights
        self._on_disk[spec.id] = identity.weights

        if node.membership.clustered:
            # The answers bring the partners' current keys, so that no restart rests on an old report.
            partner_nodes = {name for name, _ in self._partner_units(spec)}
            await node.membership.network.send_heartbeats(partner_nodes)
        # The engine may also have restarted during the heartbeats. A request would then hit the new run,
        # for a change that was seen in the old one.
        if node.supervisor.instance(spec.id) != instance:
            return
        # Checks go on while a request waits in the queue, but each run is asked to restart only once.
        if self._restarted.get(spec.id) == instance:
            return
        restart = self._needed_restart(spec, weights_changed=weights_changed)
        if restart is not None:
            self._restarted[spec.id] = instance
            node.queue_restart(restart)

    def _needed_restart(self, spec: UnitSpec, *, weights_changed: bool) -> Restart | None:
        """Returns the restart that gives the engine the right keys, or ``None`` if it needs none."""
        running_id = self._keys_of(spec).running
        if not running_id:
            return None
        if weights_changed and spec.id in self._loading:
            # Its keys name the old files, but it may have loaded the new ones, or some of each.
            reason = CHANGED_WHILE_LOADING
        elif self._differs_from_a_partner(spec) and running_id != self._shared_id(spec):
            # Of partners that differ, only those restart that would get another id by it.
            reason = PARTNER_DIFFERS
        else:
            return None
        only_upgraded = running_id == OLD_KEYS and not weights_changed
        if only_upgraded and not self._hosts(spec):
            # No KV is wrong meanwhile, so it can wait for its turn and finish its requests.
            return Restart(spec.id, "recovery", reason, cause="keys")
        # It may store KV under the keys of other weights, so no constraint holds this restart back.
        return Restart(spec.id, "recovery", reason, drain=False, force=True)

    def _differs_from_a_partner(self, spec: UnitSpec) -> bool:
        """Whether a partner runs with another id. Partners without an id do not count."""
        running_id = self._keys_of(spec).running
        if not running_id:
            return False
        partner_ids = {partner.running for partner in self._partner_keys(spec)} - {"", OLD_KEYS}
        return any(partner_id != running_id for partner_id in partner_ids)

    def _shared_id(self, spec: UnitSpec) -> str:
        """Returns the id of the weights that would compute the engine's KV if it started now.

        If its partners have unequal copies, that mixture gets an id of its own.
        """
        local_id = self._on_disk[spec.id]
        if not local_id:
            return ""
        ids = {partner.on_disk for partner in self._partner_keys(spec) if partner.on_disk}
        ids.add(local_id)
        return short_hash(sorted(ids)) if len(ids) > 1 else local_id

    def _keys_of(self, planned: UnitSpec) -> EngineKeys:
        """What this node reports of one of its engines."""
        view = self._node.view(planned.id)
        spec = self._node.supervisor.running_spec(planned)
        if planned.kv_keys is None or view is None or view.state in {UnitState.STOPPED, UnitState.FAILED}:
            return EngineKeys(spec.id)
        at_start = self._identities.started(spec)
        on_disk = self._on_disk.get(spec.id, at_start.weights)
        between_runs = view.pid is None or view.state is UnitState.STOPPING
        if between_runs:
            # Partners that restart at the same time need each other's weights to arrive at the same id.
            return EngineKeys(spec.id, on_disk=on_disk)
        if not planned.kv_keys.weights:
            return EngineKeys(spec.id, unchecked=spec.plugin or "", stated=planned.kv_keys.stated)
        return EngineKeys(
            spec.id,
            running=at_start.shared if spec.kv_keys else OLD_KEYS,
            on_disk=on_disk,
            unchecked=at_start.in_keys if at_start.by_name else "",
            problem=at_start.problem,
        )

    def _keys_in_cluster(self) -> list[tuple[str, EngineKeys]]:
        """The engines of this node and of those that were heard from lately, each with its node."""
        engines = [(self._here, keys) for keys in self.own]
        for name, facts in self._node.membership.peer_facts(FRESH_SECONDS).items():
            if facts.engine_keys:
                engines += [(name, keys) for keys in facts.engine_keys]
            else:  # an earlier release reports engines, but no keys
                engines += [(name, EngineKeys(engine.unit, running=OLD_KEYS)) for engine in facts.engines]
        return engines

    def _hosts(self, spec: UnitSpec) -> tuple[str, ...]:
        """The nodes of a multi-host engine; empty for any other."""
        return spanned_nodes(spec, self._node.settings, self._node.plugins.drivers.get(spec.plugin or ""))

    def _partner_units(self, spec: UnitSpec) -> set[tuple[str, str]]:
        """The node and unit of each partner."""
        partners = {(name, spec.id) for name in self._hosts(spec)}
        settings = self._node.settings
        all_nodes = [peer.name for peer in settings.cluster.nodes] or [self._here]
        prefill_and_decode = [engine for engine in settings.engine if engine.role != "both"]
        models = {engine.name: (engine.plugin, engine.model) for engine in prefill_and_decode}
        for engine in prefill_and_decode:
            if models[engine.name] == models.get(spec.name):
                partners |= {(name, engine_id(engine.name)) for name in engine.nodes or all_nodes}
        return partners - {(self._here, spec.id)}

    def _partner_keys(self, spec: UnitSpec) -> list[EngineKeys]:
        units = self._partner_units(spec)
        if not units:
            return []
        return [keys for name, keys in self._keys_in_cluster() if (name, keys.unit) in units]
