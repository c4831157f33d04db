"""Gives each engine the identity of its weights, and keeps partners on the same one.

An engine reads its weights again while a partner runs with others. It is restarted if it would then get other keys.

``WeightIds`` decide that, in two versions. Version 2 comes from samples, and is known at the start. Version 3 comes from
all bytes, and may come later. The keys have both.
"""

from collections.abc import Callable, Iterator

from kvtierd.base.clock import monotonic_seconds
from kvtierd.base.problems import Problem, ProblemKind
from kvtierd.base.tasks import Job
from kvtierd.cluster.peers.facts import NO_IDENTITY, UNNAMED_WEIGHTS, EngineKeys, key_notes
from kvtierd.engines.identity_rules import complete_identity, list_ids_on_disk, mix_ids
from kvtierd.engines.late_identity import AttachL3, LateIdentities, make_private_id
from kvtierd.engines.load_check import LoadCheck
from kvtierd.engines.partners import Partners
from kvtierd.engines.parts import POLL_SECONDS
from kvtierd.engines.start_weights import (
    ReadWeights,
    choose_delivery,
    hash_if_due,
    read_for_start,
    sample_and_name,
)
from kvtierd.node.restart_queue import Restart
from kvtierd.node.state import Node
from kvtierd.node.stores.identities import (
    VERSION,
    Delivery,
    IdentityStore,
    PendingHash,
    UnprovenLoad,
    WeightsIdentity,
    fill_identity,
    format_identity_paths,
)
from kvtierd.plan.docker import with_image
from kvtierd.plan.engines.identity import short_hash
from kvtierd.plan.engines.pool_options import argv_without_pool
from kvtierd.plan.model import KeyPlan, NodePlan, UnitSpec
from kvtierd.units.unit_state import UnitState

SAMPLES = 2  # the version of identities that has only samples
PARTNER_DIFFERS = (
    "another of its parts, or a prefill or decode engine of its model, has started with other keys"
)
WEIGHTS_DIFFER = ProblemKind(
    "engine.weights-differ",
    "Parts of an engine, or prefill and decode engines of a model, have loaded different weights.",
    is_cluster_wide=True,
)


class IdentityController:
    """Gives engines the identity of their weights, and restarts engines whose identity is out of date.

    ``prepare`` is called before each start, and ``run_round`` in each round of the daemon.

    Args:
        old_keys: Returns where an engine's weights are if it runs with old weights while a change is halted.

    Attributes:
        local_keys: The keys of this node's engines, for its heartbeats.
    """

    def __init__(
        self,
        node: Node,
        identities: IdentityStore,
        loads: LoadCheck,
        attach_l3: AttachL3,
        old_keys: Callable[[str], KeyPlan | None] = lambda _: None,
    ) -> None:
        self._old_keys = old_keys
        self.local_keys: tuple[EngineKeys, ...] = ()
        self._key_notes: list[str] = []
        self._problems: list[Problem] = []
        self._identities = identities
        self._loads = loads
        self._node = node
        self._partners = Partners(node)
        self._late = LateIdentities(node, identities, self._partners, attach_l3)
        self._check_at_seconds = 0.0
        # By unit and version, the id of its weights if they were read after its last start.
        self._on_disk: dict[tuple[str, int], str] = {}
        self._restart_requests: dict[str, Restart] = {}  # by unit, the last one
        self._checks: dict[str, Job] = {}

    def notes(self) -> list[str]:
        """Says which engines have no pool yet, which share no blocks, and whose keys may clash."""
        return [*(f"{unit} {wait}" for unit, wait in sorted(self._late.waits.items())), *self._key_notes]

    def problems(self) -> list[Problem]:
        """Returns a problem for each pair of partners that run with different weights."""
        return list(self._problems)

    def why_pending(self, unit_id: str) -> str:
        """Returns why this running engine has no pool yet, or saves nothing, for lack of an identity; else ""."""
        wait = self._late.waits.get(unit_id)
        return f"it {wait}" if wait else ""

    def cancel(self) -> None:
        self._late.cancel()
        for job in self._checks.values():
            job.cancel()

    async def prepare(self, spec: UnitSpec) -> UnitSpec:
        """Reads the engine's weights, stores their identity, and returns the specification with that filled in.

        First concludes the load check of the previous run, which raises ``UnitError`` if the weights keep changing. A
        unit without weights is then returned unchanged. For other units, also exchanges heartbeats with the partners
        and begins the load check of the new run. An engine that can get the pool later does not wait for the hash.
        """
        key_plan = spec.kv_keys
        if key_plan is None or not key_plan.weights:
            await self._loads.finish_last_run(spec.id)
            return spec
        node = self._node
        driver = node.plugins.drivers.get(spec.plugin or "")
        delivery = choose_delivery(spec, driver, spans_hosts=bool(node.spanned_nodes(spec)))
        read = await self._read_before_start(
            spec, key_plan, must_hash=delivery == "start" or key_plan.needs_pool
        )
        self._on_disk |= {(spec.id, SAMPLES): read.sampled.weights, (spec.id, VERSION): read.whole_id}
        await self._partners.refresh_keys(spec)
        started = self._identify_start(spec, key_plan, read, delivery)
        # Before ``begin``, which saves both records at once.
        self._begin_load_check(spec, key_plan, read, started)
        self._late.begin(spec, started)
        del self._on_disk[spec.id, VERSION]  # the record has it, also if the hash comes later

        argv = with_image(spec.argv, read.image) if read.image else spec.argv  # the tag could still move
        if started.delivery == "attach":
            argv = argv_without_pool(argv, driver)
        changed = spec.model_copy(update={"argv": argv, "planned_digest": spec.digest})
        # A guard replaces the provisional identity, so that the model's link is the same whenever the hash comes.
        is_final = started.delivery == "start"
        return fill_identity(changed, key_plan, started.in_keys if is_final else started.provisional)

    def run_round(self, plan: NodePlan) -> None:
        """Gives the pool to engines whose identity is done, updates ``local_keys``, and starts due checks of weights.

        A check runs in the background, and queues the restart of an engine whose keys no longer fit its partners'.
        """
        engines = [unit for unit in plan.units if unit.kind == "engine"]
        previous_keys = self.local_keys
        # First, since an engine's identity may wait for a partner on this node.
        self.local_keys = self._partners.local_keys = tuple(self._keys_of(spec) for spec in engines)
        self._late.run_round(engines)
        if previous_keys == self.local_keys and monotonic_seconds() < self._check_at_seconds:
            return
        self._check_at_seconds = monotonic_seconds() + POLL_SECONDS
        self._key_notes = key_notes(self._partners.keys_in_cluster())
        mismatches = {problem for spec in engines for problem in self._describe_weight_mismatches(spec)}
        self._problems = sorted(mismatches, key=lambda problem: problem.subject)
        for spec in engines:
            if spec.kv_keys and self._differing_versions(spec):
                job = self._checks.setdefault(spec.id, Job(f"keys of {spec.id}"))
                job.start(self._recheck_weights, spec, self._old_keys(spec.id) or spec.kv_keys)

    # -- a start

    async def _read_before_start(self, spec: UnitSpec, key_plan: KeyPlan, *, must_hash: bool) -> ReadWeights:
        """Ends the work for the last run and reads the weights, with the progress as the unit's problem meanwhile."""
        supervisor = self._node.supervisor
        paths = format_identity_paths(key_plan)

        def report_progress(progress: str) -> None:
            supervisor.set_problem(spec.id, "prepare", f"hashes {paths} before its start: {progress}")

        self._on_disk[spec.id, VERSION] = ""  # partners must not take the last run's hash for this one's
        supervisor.set_problem(
            spec.id, "prepare", f"reads {paths} before its start; if that does not end, check the mount"
        )
        try:
            await self._late.end_last_run(spec.id)
            await self._loads.finish_last_run(spec.id)
            return await read_for_start(
                self._identities, spec, key_plan, must_hash=must_hash, report=report_progress
            )
        finally:
            supervisor.set_problem(spec.id, "prepare", None)

    def _identify_start(
        self, spec: UnitSpec, key_plan: KeyPlan, read: ReadWeights, delivery: Delivery
    ) -> WeightsIdentity:
        """Returns the identity of a start now. It lacks ``in_keys`` if ``LateIdentities`` is to complete it."""
        sampled = read.sampled
        own_samples = sampled.weights or make_private_id()
        shared_samples = self._shared_id(spec, SAMPLES)
        started = WeightsIdentity(
            weights_v2=sampled.weights,
            shared_v2=shared_samples,
            weights_v3=UNNAMED_WEIGHTS if read.problem else read.whole_id,
            version=VERSION,
            provisional=short_hash(own_samples, shared_samples, sampled.options, read.engine),
            problem=read.problem,
        )
        if not started.weights_v3:
            started.pending = PendingHash(keys=key_plan, user=spec.user, sources=sampled.sources)
        if started.pending or delivery == "guard":
            started.delivery = delivery
            return started
        return complete_identity(started, self._late.collect_reports(spec), make_private_id())

    def _begin_load_check(
        self, spec: UnitSpec, key_plan: KeyPlan, read: ReadWeights, started: WeightsIdentity
    ) -> None:
        """Registers the sampled files with ``LoadCheck``, which proves that they do not change during the start.

        Does nothing if no files were sampled.
        """
        if not read.sampled.files:
            return
        may_share_keys = started.pending is None and started.weights_v3 != UNNAMED_WEIGHTS
        stores_itself = spec.uses_pool and not spec.awaits_pool and may_share_keys
        # Partners store what this engine computes, and a part also computes for the clients of other parts.
        partners_store = self._node.settings.has_pool and bool(self._partners.units_of(spec))
        load = UnprovenLoad(
            keys=key_plan,
            user=spec.user,
            files=read.sampled.files,
            hashed=read.hashed,
            uses_pool=stores_itself or partners_store,
            plugin=spec.plugin or "",
            running_id=started.shared_v2,
        )
        url = spec.talk.base_url if spec.talk and not self._node.spanned_nodes(spec) else None
        self._loads.begin(spec.id, load, url)

    # -- partners that differ

    async def _recheck_weights(self, spec: UnitSpec, key_plan: KeyPlan) -> None:
        """Reads the engine's weights again, exchanges heartbeats with its partners, and queues a needed restart.

        Queues nothing if the weights are unreadable, the engine has restarted meanwhile, or this run was asked before.
        """
        node = self._node
        instance = node.supervisor.instance(spec.id)
        read = await sample_and_name(self._identities, spec, key_plan)
        # A restart that the samples call for does not wait for the hash.
        needs_hash = self._differing_versions(spec) == {VERSION}
        await hash_if_due(self._identities, read, spec.user, may_wait=needs_hash, report=lambda _: None)
        # Reading can take minutes. If the engine has restarted meanwhile, prepare() has stored the id for the
        # new run, and this older result must not replace it.
        if node.supervisor.instance(spec.id) != instance:
            return
        if not read.sampled.weights:
            return  # weights that cannot be read prove no change
        self._on_disk[spec.id, SAMPLES] = read.sampled.weights
        have_samples_changed = read.sampled.weights != self._keys_of(spec).loaded_v2
        if read.whole_id or have_samples_changed:
            self._on_disk[spec.id, VERSION] = read.whole_id

        await self._partners.refresh_keys(spec)
        # The engine may also have restarted during the heartbeats. A request would then hit the new run,
        # for a change that was seen in the old one.
        if node.supervisor.instance(spec.id) != instance:
            return
        # Checks go on while a request waits in the queue, but each run is asked to restart only once.
        if self._has_asked_for_restart(spec.id, instance):
            return
        if reason := self._why_restart(spec):
            # It may store KV under the keys of other weights, so no constraint defers this restart.
            restart = Restart(spec.id, "recovery", reason, drain=False, urgent=True, ignores_halt=True)
            self._restart_requests[spec.id] = node.queue_restart(restart)

    def _has_asked_for_restart(self, unit: str, instance: str | None) -> bool:
        """Returns whether this run's restart has been requested.

        A dropped request does not count. Another component's may have replaced it, and then been withdrawn.
        """
        request = self._restart_requests.get(unit)
        if request is None or request.before is None or request.state == "dropped":
            return False
        return request.before.instance == instance

    def _why_restart(self, spec: UnitSpec) -> str | None:
        """Returns why the engine needs a restart to get the right keys, or ``None``."""
        keys = self._keys_of(spec)
        # Of partners that differ, only those restart that would get another id by it.
        for version in self._differing_versions(spec):
            if self._shared_id(spec, version) not in {"", keys.weight_ids(version).running}:
                return PARTNER_DIFFERS
        return None

    def _differing_versions(self, spec: UnitSpec) -> set[int]:
        """Returns the identity versions in which a partner runs with another id. Partners without an id do not count."""
        keys = self._keys_of(spec)
        return {
            version
            for _, partner in self._partners.keys_of(spec)
            for version in (SAMPLES, VERSION)
            if _are_different(keys.weight_ids(version).running, partner.weight_ids(version).running)
        }

    def _describe_weight_mismatches(self, spec: UnitSpec) -> Iterator[Problem]:
        """Yields a problem for each partner that has loaded other weights than this engine."""
        keys = self._keys_of(spec)
        for name, partner in self._partners.keys_of(spec):
            if any(
                _are_different(keys.weight_ids(version).loaded, partner.weight_ids(version).loaded)
                for version in (SAMPLES, VERSION)
            ):
                both = " and ".join(sorted([f"{spec.id} on {self._node.name}", f"{partner.unit} on {name}"]))
                yield WEIGHTS_DIFFER(
                    f"{both} work together but have loaded different weights, so their answers may be wrong",
                    hint="make the copies equal and restart the engine whose copy has changed,"
                    " or give both one weights_id if they differ on purpose",
                    subject=both,
                )

    def _shared_id(self, spec: UnitSpec, version: int) -> str:
        """Returns the id of the weights that would compute the engine's KV if it started now; "" if that is unknown.

        If its partners have unequal copies, that mixture gets an id of its own.
        """
        own_id = self._on_disk.get((spec.id, version), "")
        return mix_ids(list_ids_on_disk(own_id, self._partners.keys_of(spec), version))

    def _keys_of(self, planned: UnitSpec) -> EngineKeys:
        """Returns the ids of a local engine's weights (on disk, loaded and in its keys), as heartbeats report them."""
        view = self._node.view(planned.id)
        spec = self._node.supervisor.running_spec(planned)
        has_identity = planned.kv_keys is not None and bool(planned.kv_keys.weights)
        stopped = EngineKeys(spec.id, version=str(VERSION), loaded_v3="" if has_identity else NO_IDENTITY)
        if planned.kv_keys is None or view is None or view.state in {UnitState.STOPPED, UnitState.FAILED}:
            return stopped
        at_start = self._identities.identity_at_start(spec)
        between_runs = stopped._replace(
            on_disk_v2=self._on_disk.get((spec.id, SAMPLES), at_start.weights_v2),
            on_disk_v3=self._on_disk.get((spec.id, VERSION), at_start.weights_v3),
        )
        if view.pid is None or view.state is UnitState.STOPPING:
            # Partners that restart at the same time need each other's weights to arrive at the same id.
            return between_runs
        if not has_identity:
            return stopped._replace(unchecked=spec.plugin or "", stated=planned.kv_keys.stated)
        return between_runs._replace(
            running_v2=at_start.shared_v2,
            loaded_v2=at_start.weights_v2,
            running_v3=at_start.shared_v3,
            # Nobody waits for the hash of a run whose record is lost.
            loaded_v3=at_start.weights_v3 if at_start.version == VERSION else NO_IDENTITY,
            problem=at_start.problem,
        )


def _are_different(own_id: str, other_id: str) -> bool:
    """Returns whether both ids are known, and differ."""
    return bool(own_id and other_id) and own_id != other_id
