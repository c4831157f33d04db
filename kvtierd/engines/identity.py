"""Gives each engine the identity of its weights at its start, and keeps partners on the same one.

Partners are the parts of a multi-host engine, and the prefill and decode engines of one model. An engine reads its
weights again while a partner runs with others. It is restarted if it would then get other keys.

``WeightIds`` decide that. Each version of identities has its own, and two engines are compared in the newest version
that both have. An engine with partners has them in version 1 too, which is all that kvtierd 0.3 knows. While a partner's
node has that release, its keys are also of version 1.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator

from kvtierd.base.clock import monotonic_seconds
from kvtierd.base.tasks import Job
from kvtierd.cluster.peers.facts import OLD_KEYS, EngineKeys, key_notes
from kvtierd.engines.load_check import LoadCheck
from kvtierd.engines.parts import FRESH_SECONDS, POLL_SECONDS
from kvtierd.node.restart_queue import Restart, RestartTarget
from kvtierd.node.state import Node
from kvtierd.node.stores.identities import (
    VERSION,
    IdentityStore,
    SampledWeights,
    UnprovenLoad,
    WeightsIdentity,
    format_identity_paths,
)
from kvtierd.plan.engines.identity import short_hash
from kvtierd.plan.model import KeyPlan, NodePlan, UnitSpec
from kvtierd.plan.units import engine_id
from kvtierd.units.unit_state import UnitState

OTHER_VERSION = "another of its parts has the keys of kvtierd 0.3"
PARTNER_DIFFERS = (
    "another of its parts, or a prefill or decode engine of its model, has started with other keys"
)


class IdentityController:
    """Gives starting engines the identity of their weights, and restarts engines whose identity is out of date.

    ``prepare`` is called before each start, and ``run_round`` in each round of the daemon.

    Args:
        old_keys: Returns where an engine's weights are if it runs with old weights while a change is halted.

    Attributes:
        local_keys: The keys of this node's engines, for its heartbeats.
        notes: Which engines share no blocks, and whose keys may clash.
    """

    def __init__(
        self,
        node: Node,
        identities: IdentityStore,
        loads: LoadCheck,
        old_keys: Callable[[str], KeyPlan | None] = lambda _: None,
    ) -> None:
        self._old_keys = old_keys
        self.local_keys: tuple[EngineKeys, ...] = ()
        self.notes: list[str] = []
        self._problems: list[str] = []
        self._identities = identities
        self._loads = loads
        self._node = node
        self._check_at_seconds = 0.0
        # By unit and version, the id of its weights at the last read.
        self._on_disk: dict[tuple[str, int], str] = {}
        self._restart_requests: dict[str, Restart] = {}  # by unit, the last one
        self._checks: dict[str, Job] = {}

    def problems(self) -> list[str]:
        """Returns a message for each pair of partners that run with different weights."""
        return list(self._problems)

    async def prepare(self, spec: UnitSpec) -> UnitSpec:
        """Reads the engine's weights, stores their identity, and returns the specification with that filled in.

        First concludes the load check of the previous run, which raises ``UnitError`` if the weights keep changing. A
        unit without weights is then returned unchanged. For other units, also exchanges heartbeats with the partners
        and begins the load check of the new run.
        """
        key_plan = spec.kv_keys
        if key_plan is None or not key_plan.weights:
            await self._loads.finish_last_run(spec.id)
            return spec
        supervisor = self._node.supervisor
        reason = (
            f"reads {format_identity_paths(key_plan)} before its start; if that does not end, check the mount"
        )
        supervisor.set_problem(spec.id, "prepare", reason)
        try:
            await self._loads.finish_last_run(spec.id)
            sampled = await self._sample_weights(spec, key_plan)
        finally:
            supervisor.set_problem(spec.id, "prepare", None)
        self._on_disk |= {(spec.id, version): sampled[version].weights for version in sampled}
        await self._refresh_partner_keys(spec)
        version = self._version_for_start(spec)
        started = WeightsIdentity(
            weights=sampled[1].weights,
            shared=self._shared_id(spec, 1),
            weights_v2=sampled[2].weights,
            shared_v2=self._shared_id(spec, 2),
            version=version,
            problem=sampled[version].problem,
            by_name=sampled[version].by_name,
        )
        # Before ``record_start_and_fill``, which saves both records at once.
        self._begin_load_check(spec, key_plan, sampled[VERSION], self._shared_id(spec, version))
        return self._identities.record_start_and_fill(spec, key_plan, started, sampled[version].options)

    def run_round(self, plan: NodePlan) -> None:
        """Updates ``local_keys``, ``notes`` and the problems, and starts due checks of weights in the background.

        A check queues the restart of an engine whose keys no longer fit its partners'.
        """
        engines = [unit for unit in plan.units if unit.kind == "engine"]
        previous_keys = self.local_keys
        self.local_keys = tuple(self._keys_of(spec) for spec in engines)
        if previous_keys == self.local_keys and monotonic_seconds() < self._check_at_seconds:
            return
        self._check_at_seconds = monotonic_seconds() + POLL_SECONDS
        self.notes = key_notes(self._keys_in_cluster())
        self._problems = sorted(
            {problem for spec in engines for problem in self._describe_weight_mismatches(spec)}
        )
        for spec, keys in zip(engines, self.local_keys, strict=True):
            # An engine with old keys is read once, to tell later whether its weights have been replaced.
            needs_first_read = keys.running == OLD_KEYS and spec.id not in self._checks
            if spec.kv_keys and (
                needs_first_read
                or self._differing_versions(spec)
                or self._has_newer_version_than_a_part(spec)
            ):
                job = self._checks.setdefault(spec.id, Job(f"keys of {spec.id}"))
                job.start(self._recheck_weights, spec, self._old_keys(spec.id) or spec.kv_keys)

    async def _sample_weights(self, spec: UnitSpec, key_plan: KeyPlan) -> dict[int, SampledWeights]:
        """Reads the engine's weights and returns them by identity version.

        Version 1 is read only if there are partners; otherwise its entry has no id.
        """
        newest = await self._identities.sample(key_plan, spec.user)
        first = SampledWeights(problem=newest.problem)
        if newest.weights and self._partner_units(spec):
            first = await self._identities.sample(key_plan, spec.user, 1)
        return {1: first, 2: newest}

    def _begin_load_check(
        self, spec: UnitSpec, key_plan: KeyPlan, sampled: SampledWeights, running_id: str
    ) -> None:
        """Registers the sampled files with ``LoadCheck``, which proves that they do not change during the start.

        Does nothing if no files were sampled.
        """
        if not sampled.files:
            return
        # Partners store what this engine computes, and a part also computes for the clients of other parts.
        stores_itself = spec.uses_pool and not spec.awaits_pool
        partners_store = self._node.settings.has_pool and bool(self._partner_units(spec))
        load = UnprovenLoad(
            keys=key_plan,
            user=spec.user,
            files=sampled.files,
            uses_pool=stores_itself or partners_store,
            plugin=spec.plugin or "",
            running_id=running_id,
        )
        url = spec.talk.base_url if spec.talk and not self._spanned_nodes(spec) else None
        self._loads.begin(spec.id, load, url)

    async def _refresh_partner_keys(self, spec: UnitSpec) -> None:
        """Sends heartbeats to the partners' nodes and waits for the answers, which bring their current keys.

        So no decision rests on an old report.
        """
        partner_nodes = {name for name, _ in self._partner_units(spec)}
        if partner_nodes and self._node.membership.is_clustered:
            await self._node.membership.network.send_heartbeats(partner_nodes)

    async def _recheck_weights(self, spec: UnitSpec, key_plan: KeyPlan) -> None:
        """Reads the engine's weights again, exchanges heartbeats with its partners, and queues ``_needed_restart``.

        Queues nothing if the weights are unreadable, the engine has restarted meanwhile, or this run was asked before.
        """
        node = self._node
        instance = node.supervisor.instance(spec.id)
        sampled = await self._sample_weights(spec, key_plan)
        # Reading can take minutes. If the engine has restarted meanwhile, prepare() has stored the id for the
        # new run, and this older result must not replace it.
        if node.supervisor.instance(spec.id) != instance:
            return
        if not sampled[VERSION].weights:
            return  # weights that cannot be read prove no change
        previous_id = self._on_disk.get((spec.id, VERSION), "")
        weights_changed = bool(previous_id) and previous_id != sampled[VERSION].weights
        self._on_disk |= {(spec.id, version): sampled[version].weights for version in sampled}

        await self._refresh_partner_keys(spec)
        # The engine may also have restarted during the heartbeats. A request would then hit the new run,
        # for a change that was seen in the old one.
        if node.supervisor.instance(spec.id) != instance:
            return
        # Checks go on while a request waits in the queue, but each run is asked to restart only once.
        if self._has_asked_for_restart(spec.id, instance):
            return
        restart = self._needed_restart(spec, weights_changed=weights_changed)
        if restart is not None:
            self._restart_requests[spec.id] = node.queue_restart(restart)

    def _has_asked_for_restart(self, unit: str, instance: str | None) -> bool:
        """Returns whether this run's restart has been requested.

        A dropped request does not count. Another component's may have replaced it, and then been withdrawn.
        """
        request = self._restart_requests.get(unit)
        if request is None or request.before is None or request.state == "dropped":
            return False
        return request.before.instance == instance

    def _needed_restart(self, spec: UnitSpec, *, weights_changed: bool) -> Restart | None:
        """Returns the restart that gives the engine the right keys, or ``None`` if it needs none.

        A restart is needed if a partner has other keys and this engine's would change, or if another part has version
        1. The restart is urgent, unless a single-host engine only has an earlier release's keys for unchanged weights.
        """
        keys = self._keys_of(spec)
        # Of partners that differ, only those restart that would get another id by it.
        if any(
            keys.weight_ids(v).running != self._shared_id(spec, v) for v in self._differing_versions(spec)
        ):
            reason = PARTNER_DIFFERS
        elif self._has_newer_version_than_a_part(spec):
            reason = OTHER_VERSION
        else:
            return None
        only_upgraded = keys.running == OLD_KEYS and not weights_changed
        if only_upgraded and not self._spanned_nodes(spec):
            # No KV is wrong meanwhile, so it can wait for its turn and finish its requests.
            return Restart(spec.id, "recovery", reason, cause="keys", target=RestartTarget.RUNNING)
        # It may store KV under the keys of other weights, so no constraint defers this restart.
        return Restart(spec.id, "recovery", reason, drain=False, urgent=True, ignores_halt=True)

    def _version_for_start(self, spec: UnitSpec) -> int:
        """Returns the identity version for a start now: 1 if a partner needs that, else the newest."""
        # However old the report is: a partner's daemon may be down while its engine runs.
        versions = {partner.version for _, partner in self._partner_keys(spec, math.inf)}
        has_older_node = "" in versions
        # Prefill and decode engines restart one by one, so following each other would keep them at version 1 for ever.
        joins_older_part = "1" in versions and bool(self._spanned_nodes(spec))
        return 1 if has_older_node or joins_older_part else VERSION

    def _has_newer_version_than_a_part(self, spec: UnitSpec) -> bool:
        """Returns whether this part has started with keys of version 2, not knowing of a part with version 1."""
        keys = self._keys_of(spec)
        if not keys.running_v2 or keys.version == "1":
            return False
        return any(
            name in self._spanned_nodes(spec) and partner.unit == spec.id and partner.runs_with_version_1
            for name, partner in self._partner_keys(spec)
        )

    def _differing_versions(self, spec: UnitSpec) -> set[int]:
        """Returns the identity versions in which a partner runs with another id. Partners without an id do not count."""
        keys = self._keys_of(spec)
        versions = set()
        for _, partner in self._partner_keys(spec):
            version = keys.common_version(partner)
            running_id = keys.weight_ids(version).running
            if running_id and partner.weight_ids(version).running not in {"", OLD_KEYS, running_id}:
                versions.add(version)
        return versions

    def _describe_weight_mismatches(self, spec: UnitSpec) -> Iterator[str]:
        """Yields a message for each partner that has loaded other weights than this engine."""
        keys = self._keys_of(spec)
        for name, partner in self._partner_keys(spec):
            version = keys.common_version(partner)
            loaded_ids = {keys.weight_ids(version).loaded, partner.weight_ids(version).loaded} - {""}
            if len(loaded_ids) > 1:
                both = " and ".join(sorted([f"{spec.id} on {self._node.name}", f"{partner.unit} on {name}"]))
                yield (
                    f"{both} work together but have loaded different weights, so their answers may be wrong;"
                    " make the copies equal and restart the engine whose copy has changed,"
                    " or give both one weights_id if they differ on purpose"
                )

    def _shared_id(self, spec: UnitSpec, version: int) -> str:
        """Returns the id of the weights that would compute the engine's KV if it started now.

        If its partners have unequal copies, that mixture gets an id of its own.
        """
        local_id = self._on_disk[spec.id, version]
        if not local_id:
            return ""
        ids = {partner.weight_ids(version).on_disk for _, partner in self._partner_keys(spec)} - {""}
        ids.add(local_id)
        return short_hash(sorted(ids)) if len(ids) > 1 else local_id

    def _keys_of(self, planned: UnitSpec) -> EngineKeys:
        """Returns the ids of a local engine's weights (on disk, loaded and in its keys), as heartbeats report them."""
        view = self._node.view(planned.id)
        spec = self._node.supervisor.running_spec(planned)
        stopped = EngineKeys(spec.id, version=str(VERSION))
        if planned.kv_keys is None or view is None or view.state in {UnitState.STOPPED, UnitState.FAILED}:
            return stopped
        at_start = self._identities.identity_at_start(spec)
        between_runs = stopped._replace(
            on_disk=self._on_disk.get((spec.id, 1), at_start.weights),
            on_disk_v2=self._on_disk.get((spec.id, 2), at_start.weights_v2),
        )
        if view.pid is None or view.state is UnitState.STOPPING:
            # Partners that restart at the same time need each other's weights to arrive at the same id.
            return between_runs
        if not planned.kv_keys.weights:
            return stopped._replace(unchecked=spec.plugin or "", stated=planned.kv_keys.stated)
        return between_runs._replace(
            version=str(at_start.version if at_start.in_keys else VERSION),
            running=at_start.shared if spec.kv_keys else OLD_KEYS,
            running_v2=at_start.shared_v2,
            loaded=at_start.weights,
            loaded_v2=at_start.weights_v2,
            unchecked=at_start.in_keys if at_start.by_name else "",
            problem=at_start.problem,
        )

    def _keys_in_cluster(self, max_age_seconds: float = FRESH_SECONDS) -> list[tuple[str, EngineKeys]]:
        """Returns (node, keys) for each engine of this node and of the peers that were heard from lately."""
        engines = [(self._node.name, keys) for keys in self.local_keys]
        for name, facts in self._node.membership.peer_facts(max_age_seconds).items():
            if facts.engine_keys:
                engines += [(name, keys) for keys in facts.engine_keys]
            else:  # an earlier release reports engines, but no keys
                engines += [(name, EngineKeys(engine.unit, running=OLD_KEYS)) for engine in facts.engines]
        return engines

    def _spanned_nodes(self, spec: UnitSpec) -> tuple[str, ...]:
        """Returns the nodes of a multi-host engine; empty for any other engine."""
        return self._node.spanned_nodes(spec)

    def _partner_units(self, spec: UnitSpec) -> set[tuple[str, str]]:
        """Returns (node, unit) for the engine's other parts, and for its model's other prefill and decode engines."""
        partners = {(name, spec.id) for name in self._spanned_nodes(spec)}
        settings = self._node.settings
        all_nodes = [peer.name for peer in settings.cluster.nodes] or [self._node.name]
        prefill_and_decode = [engine for engine in self._node.engine_settings() if engine.role != "both"]
        models = {engine.name: (engine.plugin, engine.model) for engine in prefill_and_decode}
        for engine in prefill_and_decode:
            if models[engine.name] == models.get(spec.name):
                partners |= {(name, engine_id(engine.name)) for name in engine.nodes or all_nodes}
        return partners - {(self._node.name, spec.id)}

    def _partner_keys(
        self, spec: UnitSpec, max_age_seconds: float = FRESH_SECONDS
    ) -> list[tuple[str, EngineKeys]]:
        """Returns (node, keys) for each partner whose report is recent enough."""
        units = self._partner_units(spec)
        if not units:
            return []
        return [
            (name, keys)
            for name, keys in self._keys_in_cluster(max_age_seconds)
            if (name, keys.unit) in units
        ]
