"""Proves each engine's hits after its start and now and then. ``convictions`` acts on hits that are wrong.

A guard withholds the pool from clients until ``trust`` allows it. Any other engine is flushed for it, so it gets
only that one, and the gateway waits a moment for it. The head of a multi-host engine proves for all its parts.
docs/design/hit-proof.md explains it.
"""

import dataclasses
import math
import secrets
import signal
from collections.abc import Callable, Iterator
from typing import Final

from kvtierd.base.clock import monotonic_seconds, unix_seconds
from kvtierd.base.foreign import describe_exception
from kvtierd.base.problems import Problem, ProblemKind
from kvtierd.base.tasks import Job
from kvtierd.base.wording import unit_name
from kvtierd.cluster.peers.facts import ProofFacts
from kvtierd.cluster.peers.limits import to_line
from kvtierd.engines.l3 import L3Control
from kvtierd.engines.verify import prover
from kvtierd.engines.verify.asking import Asker
from kvtierd.engines.verify.convictions import WRONG_HITS, Convictions, Remedy, can_close_pool, choose_remedy
from kvtierd.engines.verify.engine_under_test import EngineUnderTest, describe_unit
from kvtierd.engines.verify.guard_orders import GuardOrders, Orders, digest_of_key
from kvtierd.engines.verify.peer_proofs import (
    describe_for_peers,
    find_head_node,
    find_head_proof,
    list_foreign_proofs,
)
from kvtierd.engines.verify.proof_filter import ProofFilter
from kvtierd.engines.verify.trust import ProofFinding, Protection, add_finding, seconds_until_next_proof
from kvtierd.errors import UnitError
from kvtierd.node.state import Node
from kvtierd.node.stores.detached_engines import WEIGHTS_HASH
from kvtierd.node.stores.hit_proofs import ProofRecord, ProofVerdict
from kvtierd.plan.engine import EngineObservation
from kvtierd.plan.model import NodePlan, UnitSpec

GATEWAY_WAIT_SECONDS: Final = 10.0
MAX_UNFINISHED_PROOFS: Final = 2
_KEY_BYTES: Final = 16
_ENDING_SECONDS: Final = 60.0  # from a failed probe to the exit of an engine that it has ended
_SIGNALS_FROM_OUTSIDE: Final = frozenset({signal.SIGKILL, signal.SIGTERM})
UNPROVED = ProblemKind(
    "engine.unproved", "An engine serves without the pool, since no proof of its hits succeeds."
)
HOSTS_DIFFER = ProblemKind(
    "engine.hosts-differ", "An engine answers differently from blocks that another host has saved."
)


@dataclasses.dataclass
class _Run:
    """What this daemon knows of a unit's run beside its record.

    Attributes:
        probed_until_unix_seconds: Until when the engine's end would be taken for a probe's doing.
        has_hung: It has hung within that time.
    """

    filter: ProofFilter
    job: Job
    due_seconds: float = 0.0
    first_began_seconds: float | None = None
    proofs: int = 0
    probed_until_unix_seconds: float = 0.0
    has_hung: bool = False


class HitProofWatch:
    """Keeps ``Node.proofs`` up to date. Call ``prepare`` before each start.

    Args:
        why_wait: Returns why the pool would give a unit's probes no hit now, or "".
        heal: Has the wrong blocks of a unit's keys removed from all caches.
        why_hung: Returns why a unit counts as hung, or "".
    """

    def __init__(
        self,
        node: Node,
        l3: L3Control,
        why_wait: Callable[[str], str],
        heal: Callable[[str], None],
        why_hung: Callable[[str], str],
    ) -> None:
        self._why_hung = why_hung
        self._node = node
        self._why_wait = why_wait
        self._convictions = Convictions(node, l3, heal)
        self._orders = GuardOrders(node.state_dir)
        self._runs: dict[str, _Run] = {}
        self._announced: tuple[ProofFacts, ...] = ()

    # -- starts and rounds

    def prepare(self, spec: UnitSpec) -> None:
        """Begins a new record for an engine's run, and has its guard withhold the pool."""
        proofs = self._node.proofs
        was_ended_by_probe = self._was_ended_by_probe(spec.id)
        self._forget_run(spec.id)
        last = proofs.records.pop(spec.id, None) or ProofRecord()
        planned = self._node.plan.unit(spec.id) if self._node.plan else None
        has_same_settings = planned is not None and last.planned_digest == planned.digest
        if spec.kind == "engine" and spec.uses_pool:
            proofs.records[spec.id] = ProofRecord(
                planned_digest=planned.digest if planned else "",
                probe_key=last.probe_key or secrets.token_hex(_KEY_BYTES),
                is_overruled=last.is_overruled and has_same_settings,
                off_hits=last.off_hits if has_same_settings else 0,
                unfinished_proofs=last.unfinished_proofs + was_ended_by_probe if has_same_settings else 0,
            )
            self._give_orders(spec, is_starting=True)
        elif spec.awaits_pool and has_same_settings and last.is_wrong:
            proofs.records[spec.id] = last.model_copy(update={"probe_counts": {}})
        proofs.save()

    def _was_ended_by_probe(self, unit_id: str) -> bool:
        """Returns whether the unit's last run has crashed or hung during a proof. A stop or a kill does not count."""
        run = self._runs.get(unit_id)
        view = self._node.view(unit_id)
        end = view.last_exit if view else None
        if run is None or end is None:
            return False
        is_observed = end.code is not None or end.signal is not None
        has_crashed = is_observed and not end.requested and end.signal not in _SIGNALS_FROM_OUTSIDE
        return run.has_hung or (has_crashed and end.at_unix_seconds <= run.probed_until_unix_seconds)

    def _adopt_guarded_engines(self, plan: NodePlan) -> None:
        """Begins a record for a running engine whose record is lost. Its guard would keep the last orders for ever."""
        node = self._node
        for planned in plan.units:
            if planned.pool_guard is None or planned.id in node.proofs.records:
                continue
            spec = node.supervisor.running_spec(planned)
            view = node.view(spec.id)
            if view is not None and view.started and spec.uses_pool and spec.pool_guard is not None:
                self.prepare(spec)
                node.proofs.update(spec.id, was_open=True)

    def run_round(self, plan: NodePlan) -> None:
        """Starts the proofs that are due, carries out their verdicts, and tells guards and peers."""
        node = self._node
        self._adopt_guarded_engines(plan)
        for unit_id in list(node.proofs.records):
            planned = plan.unit(unit_id)
            if planned is not None:
                self._watch(node.supervisor.running_spec(planned))
            elif node.view(unit_id) is None:
                self._forget_run(unit_id)
                del node.proofs.records[unit_id]
        node.proofs.save()
        if node.membership.is_clustered and (facts := self.local_facts()) != self._announced:
            is_sent = node.membership.send_heartbeats()
            if is_sent:
                self._announced = facts

    def _watch(self, spec: UnitSpec) -> None:
        node = self._node
        view = node.view(spec.id)
        run = self._run_of(spec.id)
        if view is None or view.pid is None:
            run.job.cancel()
            return
        if unix_seconds() < run.probed_until_unix_seconds and self._why_hung(spec.id):
            run.has_hung = True
        if find_head_node(self._node, spec):
            self._follow_head(spec)
        elif view.started:
            self._start_due_proof(spec)
        # Before the healing, which relies on the engine's saving nothing more.
        self._give_orders(spec)
        if node.proofs.records[spec.id].is_wrong:
            self._convictions.carry_out(spec)

    def _start_due_proof(self, spec: UnitSpec) -> None:
        node = self._node
        run = self._run_of(spec.id)
        record = node.proofs.records[spec.id]
        if run.job.busy or not spec.uses_pool or record.is_wrong:
            return
        if record.is_open:
            if self._is_repetition_due(spec, run):
                run.job.start(self._prove, spec)
        elif not_needed := self._find_not_needed(spec):
            if (record.verdict, record.detail) != (not_needed.verdict, not_needed.detail):
                self._record(spec, not_needed)
        elif record.unfinished_proofs >= MAX_UNFINISHED_PROOFS:
            self._record(spec, ProofFinding(ProofVerdict.WRONG, "its last runs have ended during the proof"))
            # The next start with the pool tries once more, since the engine may have ended for another reason.
            node.proofs.update(spec.id, unfinished_proofs=MAX_UNFINISHED_PROOFS - 1)
            run.due_seconds = math.inf
        elif record.failed_proofs and monotonic_seconds() < run.due_seconds:
            return
        elif why := self._why_wait(spec.id):
            if record.is_pending:
                node.proofs.update(spec.id, verdict=ProofVerdict.WAITING, detail=to_line(why))
        else:
            if not node.proofs.why_unproved(spec.id):  # that problem stays until a proof succeeds
                node.proofs.update(spec.id, verdict=ProofVerdict.RUNNING, detail="")
            run.first_began_seconds = run.first_began_seconds or monotonic_seconds()
            run.job.start(self._prove, spec)

    def _is_repetition_due(self, spec: UnitSpec, run: _Run) -> bool:
        may_repeat = self._node.paused is None and bool(self.probe_field(spec.id))
        if not may_repeat or monotonic_seconds() < run.due_seconds:
            return False
        return not (self._find_not_needed(spec) or self._why_wait(spec.id))

    def _find_not_needed(self, spec: UnitSpec) -> ProofFinding | None:
        """Returns the finding for a started engine of which no proof is made."""
        node = self._node
        instance = node.supervisor.instance(spec.id)
        is_detached = node.detached.is_detached(spec.id, instance)
        gets_pool_later = node.detached.detached_by(spec.id) == WEIGHTS_HASH
        if not node.settings.policy.prove_hits:
            why = "[policy] prove_hits is off"
        elif spec.talk is None or spec.talk.base_url is None or spec.plugin not in node.plugins.drivers:
            why = "it takes no requests here"
        elif node.guards.why_no_pool(spec.id, instance) or (is_detached and not gets_pool_later):
            return ProofFinding(ProofVerdict.NOT_NEEDED, "it has no pool", lacks_pool=True)
        elif _is_decode_engine(spec) and not self.probe_field(spec.id):
            why = "a decode engine gets its KV from a prefill engine"
        else:
            return None
        return ProofFinding(ProofVerdict.NOT_NEEDED, why)

    def _run_of(self, unit_id: str) -> _Run:
        if unit_id not in self._runs:
            record = self._node.proofs.records[unit_id]
            # An earlier daemon may have made the last proof.
            pause_seconds = seconds_until_next_proof(record, self._node.settings.policy.prove_every)
            left_seconds = record.at_unix_seconds + pause_seconds - unix_seconds()
            job = Job(f"prove the hits of {unit_id}")
            self._runs[unit_id] = _Run(
                ProofFilter(record.probe_counts, record.counts_before_proof),
                job,
                monotonic_seconds() + left_seconds,
            )
        return self._runs[unit_id]

    def _forget_run(self, unit_id: str) -> None:
        self._convictions.forget(unit_id)
        if run := self._runs.pop(unit_id, None):
            run.job.cancel()

    def cancel(self) -> None:
        self._convictions.cancel()
        for run in self._runs.values():
            run.job.cancel()

    # -- one proof

    async def _prove(self, spec: UnitSpec) -> None:
        """Records one proof's verdict. ``prepare`` cancels it, so it never reaches the record of a later run."""
        node = self._node
        run = self._run_of(spec.id)
        record = node.proofs.records[spec.id]
        field = self.probe_field(spec.id)
        subject = dataclasses.replace(
            describe_unit(spec, node.plugins.driver(spec.plugin or "")),
            probe_field=field,
            probe_key=record.probe_key if field else "",
            block_tokens=self.block_tokens(spec.id),
        )
        asker = Asker(subject, max_tokens=1, timeout_seconds=prover.DEADLINE_SECONDS)
        run.due_seconds = monotonic_seconds() + node.settings.policy.prove_every
        before = await asker.scrape()
        if before is not None and before.paused and not record.is_pending:
            return
        if before is not None:
            self._begin_counting(spec.id, before, is_guarded=bool(field))
        subject = dataclasses.replace(subject, proof_tokens=node.proofs.records[spec.id].prompt_tokens)
        run.probed_until_unix_seconds = math.inf
        after = None
        try:
            if record.is_open:
                await self._compare_with_other_host(subject, run.proofs)
            finding = await prover.prove_stored_and_new_blocks(
                subject, record.saved, run.proofs, had_off_hits=record.off_hits > 0
            )
            after = await asker.scrape()
        except Exception as error:  # noqa: BLE001 - the driver is plugin code, and its fault must end no round
            finding = ProofFinding(ProofVerdict.UNDECIDED, describe_exception(error))
        finally:
            run.filter.end_proof(after)
        node.proofs.update(spec.id, probe_counts=dict(run.filter.hidden), counts_before_proof=None)
        run.probed_until_unix_seconds = unix_seconds() + _ENDING_SECONDS if finding.is_cut_short else 0.0
        if not finding.is_cut_short:
            run.has_hung = False
            node.proofs.update(spec.id, unfinished_proofs=0)
        if not field and finding.had_clients:
            node.proofs.update(spec.id, was_open=True)
        run.proofs += 1
        self._record(spec, finding)
        pause_seconds = seconds_until_next_proof(
            node.proofs.records[spec.id], node.settings.policy.prove_every
        )
        run.due_seconds = monotonic_seconds() + pause_seconds
        self._give_orders(spec)  # before the status can say that the proof has ended
        node.supervisor.wake()

    def _begin_counting(self, unit_id: str, counters: EngineObservation, *, is_guarded: bool) -> None:
        """Has the coming probes left out of the engine's traffic, also if this daemon ends among them."""
        proofs = self._node.proofs
        proof_filter = self._run_of(unit_id).filter
        if proof_filter.before is not None:
            proof_filter.end_proof(counters)
            # Some of these requests may have been a client's, so a conviction must heal the caches.
            proofs.update(
                unit_id, probe_counts=dict(proof_filter.hidden), counts_before_proof=None, was_open=True
            )
        proof_filter.begin_proof(counters)
        if not is_guarded:
            # Saved before the first probe. Or the next daemon would take the probes for clients, and make no proof.
            proofs.update(unit_id, counts_before_proof=proof_filter.before)
            proofs.save()

    async def _compare_with_other_host(self, subject: EngineUnderTest, number: int) -> None:
        """Loads the blocks of another host's proof. ``number`` chooses that host, and the rank."""
        peers = list(list_foreign_proofs(self._node, subject.spec).items())
        if not peers:
            return
        peer, proof = peers[number % len(peers)]
        evidence = await prover.compare_foreign_blocks(subject, proof, number)
        if evidence is not None:
            known = self._node.proofs.records[subject.spec.id].foreign_evidence
            self._node.proofs.update(subject.spec.id, foreign_evidence=known | {peer: evidence})

    def _record(self, spec: UnitSpec, finding: ProofFinding) -> None:
        node = self._node
        was_unproved = bool(node.proofs.why_unproved(spec.id))
        finding = finding._replace(detail=to_line(finding.detail))  # it may quote the engine
        record = add_finding(node.proofs.records[spec.id], finding, self._protection_of(spec))
        node.proofs.records[spec.id] = record.model_copy(update={"at_unix_seconds": unix_seconds()})
        if record.is_wrong:
            node.events.add(
                "error", WRONG_HITS.code, f"it loses the pool, since {record.detail}", unit=spec.id
            )
        elif node.proofs.why_unproved(spec.id) and not was_unproved:
            node.events.add(
                "error", UNPROVED.code, f"it serves without the pool: {record.detail}", unit=spec.id
            )
        elif was_unproved and record.is_open:
            node.events.add("info", "engine.pool-regained", "it uses the pool again", unit=spec.id)

    def _protection_of(self, spec: UnitSpec) -> Protection:
        """A part without HTTP has no findings of its own, and withholds the pool as long as its head does."""
        if not self.block_tokens(spec.id) or find_head_node(self._node, spec):
            return Protection.NONE
        return Protection.NO_POOL if can_close_pool(spec) else Protection.NO_HITS

    # -- what follows from a verdict

    def _give_orders(self, spec: UnitSpec, *, is_starting: bool = False) -> None:
        """Tells a guard the state of the proof, and notes if clients can have had the pool all the same."""
        node = self._node
        record = node.proofs.records[spec.id]
        if spec.pool_guard is None:
            return
        key_digest = digest_of_key(record.probe_key)
        if find_head_node(self._node, spec):
            head = find_head_proof(self._node, spec)
            if head is None and not is_starting:
                return  # the last orders stay
            key_digest = head.key_digest if head else ""
        withholds = not record.is_open and node.settings.policy.prove_hits and not record.is_overruled
        has_orders = self._orders.give(spec, Orders(key_digest, is_closed=withholds or record.is_wrong))
        is_kept_from_pool = has_orders and withholds and can_close_pool(spec)
        if not (is_kept_from_pool or is_starting or record.was_open or record.is_wrong):
            node.proofs.update(spec.id, was_open=True)

    def overrule(self, unit_id: str) -> str:
        """Gives an engine the pool against its proof, until its settings change. Returns what follows; "" if it has it."""
        node = self._node
        planned = node.plan.unit(unit_id) if node.plan else None
        if planned is None or not (node.proofs.why_convicted(unit_id) or node.proofs.why_unproved(unit_id)):
            return ""
        spec = node.supervisor.running_spec(planned)
        if head := find_head_node(self._node, spec):
            raise UnitError(
                f"the head of {unit_id} decides that", hint=f"run this on {head}", code="engine.not-head"
            )
        if choose_remedy(node, planned) is Remedy.STOP:
            effect = "it is started with the pool"
        else:
            effect = "it is restarted with the pool" if spec.awaits_pool else "it has the pool again"
        self._convictions.forget(unit_id)
        node.proofs.update(
            unit_id, verdict=ProofVerdict.OVERRULED, is_overruled=True, is_withheld=False, was_open=True
        )
        self._give_orders(spec)
        node.proofs.save()
        node.supervisor.wake()
        node.events.add(
            "warning", "engine.proof-overruled", f"its proof is overruled: {effect}", unit=unit_id
        )
        return f"its proof is overruled: {effect}"

    # -- other hosts

    def local_facts(self) -> tuple[ProofFacts, ...]:
        """Returns the proofs of the engines that take requests here, for the heartbeats."""
        return tuple(
            describe_for_peers(spec.id, record)
            for spec, record in self._list_running()
            if not find_head_node(self._node, spec)
        )

    def _follow_head(self, spec: UnitSpec) -> None:
        head = find_head_proof(self._node, spec)
        record = self._node.proofs.records[spec.id]
        if head is None and not record.is_pending:
            return
        head = head or ProofFacts(spec.id)
        verdict = next((each for each in ProofVerdict if each == head.verdict), ProofVerdict.WAITING)
        if verdict is record.verdict:
            return
        if verdict is ProofVerdict.WAITING:
            # The head's last run may have been heard of after this part's start, which served nobody meanwhile.
            self._node.proofs.update(spec.id, verdict=verdict, detail="its head makes it", was_open=False)
        else:
            self._record(spec, ProofFinding(verdict, head.detail))

    # -- what others ask

    def probe_field(self, unit_id: str) -> str:
        """Returns the field of a request in which the unit's guard takes probes, or ""."""
        has_key = unit_id in self._node.proofs.records
        return self._node.guards.report_of(unit_id).probe_field if has_key else ""

    def block_tokens(self, unit_id: str) -> int:
        """Returns the block of a guard that takes all steps of the proof; else 0."""
        return self._node.guards.report_of(unit_id).block_tokens if self.probe_field(unit_id) else 0

    def without_proofs(self, unit_id: str, observation: EngineObservation) -> EngineObservation:
        if unit_id not in self._node.proofs.records:
            return observation
        return self._run_of(unit_id).filter.apply(observation)

    def why_unfit(self, unit_id: str) -> str:
        """Returns why a gateway must send the engine no client now, or ""."""
        spec = self._find_running_spec(unit_id) if self._node.proofs.why_convicted(unit_id) else None
        has_pool = spec is not None and self._convictions.still_has_pool(spec)
        return "its hits are wrong, and it still has the pool" if has_pool else ""

    def should_clients_wait(self, unit_id: str) -> bool:
        """Returns whether the engine's first proof is young, and no guard keeps clients from the pool meanwhile."""
        spec = self._find_running_spec(unit_id) if self._node.is_being_proved(unit_id) else None
        if spec is None or (self.probe_field(unit_id) and can_close_pool(spec)):
            return False
        began_seconds = self._run_of(unit_id).first_began_seconds
        return began_seconds is None or monotonic_seconds() - began_seconds <= GATEWAY_WAIT_SECONDS

    def _find_running_spec(self, unit_id: str) -> UnitSpec | None:
        planned = self._node.plan.unit(unit_id) if self._node.plan else None
        return planned and self._node.supervisor.running_spec(planned)

    def problems(self) -> Iterator[Problem]:
        node = self._node
        for unit_id, record in sorted(node.proofs.records.items()):
            planned = node.plan.unit(unit_id) if node.plan and record.is_wrong else None
            if planned and (problem := self._convictions.describe(planned)):
                yield problem
        for spec, record in self._list_running():
            if cause := node.proofs.why_unproved(spec.id):
                name = unit_name(spec.id)
                yield UNPROVED(
                    f"{spec.id} serves without the pool until its hits are proved",
                    cause=cause,
                    hint=f"kvtierctl verify {name} says more; kvtierctl l3 attach {name} gives it the pool unproved",
                    unit=spec.id,
                )
            # A difference ends with the other host's engine.
            for peer in list_foreign_proofs(node, spec) if record.foreign_evidence else ():
                if evidence := record.foreign_evidence.get(peer):
                    yield HOSTS_DIFFER(
                        f"{spec.id} on {node.name} answers differently from blocks that {peer} has saved",
                        cause=evidence,
                        hint="compare the cards, software and weights of the two hosts",
                        unit=spec.id,
                        subject=peer,
                    )

    def notes(self) -> Iterator[str]:
        for spec, record in self._list_running():
            advice = f"kvtierctl verify {unit_name(spec.id)}"
            is_unproved_with_pool = record.verdict is ProofVerdict.UNDECIDED and record.is_open
            if is_unproved_with_pool and not find_head_node(self._node, spec):
                yield f"the hits of {spec.id} are not proved: {record.detail}; {advice} says more"
            if record.verdict is ProofVerdict.OVERRULED and not find_head_node(self._node, spec):
                yield f"{spec.id} has the pool by an operator's word, although {record.detail}"

    def _list_running(self) -> Iterator[tuple[UnitSpec, ProofRecord]]:
        node = self._node
        for unit_id, record in sorted(node.proofs.records.items()):
            spec = self._find_running_spec(unit_id)
            view = node.view(unit_id)
            if spec is not None and view is not None and view.pid is not None:
                yield spec, record


def _is_decode_engine(spec: UnitSpec) -> bool:
    return spec.setup is not None and spec.setup.role == "decode"
