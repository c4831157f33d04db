"""Proves each engine's hits after its start and now and then, and takes the pool from one whose hits are wrong.

A guard withholds the pool from clients until the first proof has ended. Any other engine is flushed for it, so it gets
only that one, and the gateway waits a moment for it. The head of a multi-host engine proves for all its parts.
docs/design/hit-proof.md explains it.
"""

from __future__ import annotations

import dataclasses
import math
import secrets
from collections.abc import Callable, Iterator
from typing import Final

from kvtierd.base.clock import monotonic_seconds, unix_seconds
from kvtierd.base.foreign import describe_exception
from kvtierd.base.sanitize import sanitize
from kvtierd.base.tasks import Job, suppress_and_log
from kvtierd.base.wording import unit_name
from kvtierd.cluster.peers.facts import ProofFacts
from kvtierd.engines.l3 import L3Control
from kvtierd.engines.verify import prover
from kvtierd.engines.verify.asking import Asker
from kvtierd.engines.verify.engine_under_test import EngineUnderTest, describe_unit
from kvtierd.engines.verify.guard_orders import GuardOrders, Orders, digest_of_key, end_of_withholding
from kvtierd.engines.verify.proof_filter import ProofFilter
from kvtierd.engines.verify.prover import ProofFinding
from kvtierd.errors import UnitError
from kvtierd.node.state import Node
from kvtierd.node.stores.detached_engines import HIT_PROOF, WEIGHTS_HASH
from kvtierd.node.stores.hit_proofs import ProofRecord, ProofVerdict
from kvtierd.plan.engine import EngineObservation
from kvtierd.plan.model import NodePlan, UnitSpec

GATEWAY_WAIT_SECONDS: Final = 10.0
RETRY_SECONDS: Final = 60.0  # after a first proof that has not decided
DETACH_WAIT_SECONDS: Final = 60.0  # for a moment without requests
PEER_FACTS_MAX_AGE_SECONDS: Final = 30.0
MAX_UNFINISHED_PROOFS: Final = 2
MAX_DETAIL_CHARS: Final = 400
_KEY_BYTES: Final = 16
_DETACH_RETRY_SECONDS: Final = 5.0


@dataclasses.dataclass
class _Run:
    """What this daemon knows of a unit's run beside its record."""

    filter: ProofFilter
    job: Job
    due_seconds: float = 0.0
    first_began_seconds: float | None = None
    detach_seconds: float = 0.0
    proofs: int = 0


class HitProofWatch:
    """Keeps ``Node.proofs`` up to date. Call ``prepare`` before each start.

    Args:
        why_wait: Returns why the pool would give a unit's probes no hit now, or "".
        heal: Has the wrong blocks of a unit's keys removed from all caches.
    """

    def __init__(
        self, node: Node, l3: L3Control, why_wait: Callable[[str], str], heal: Callable[[str], None]
    ) -> None:
        self._node = node
        self._l3 = l3
        self._why_wait = why_wait
        self._heal = heal
        self._orders = GuardOrders(node.state_dir)
        self._runs: dict[str, _Run] = {}
        self._announced: tuple[ProofFacts, ...] = ()

    # -- starts and rounds

    def prepare(self, spec: UnitSpec) -> None:
        """Begins a new record for an engine's run, and has its guard withhold the pool."""
        proofs = self._node.proofs
        self._forget_run(spec.id)
        last = proofs.records.pop(spec.id, None) or ProofRecord()
        planned = self._node.plan.unit(spec.id) if self._node.plan else None
        has_same_settings = planned is not None and last.planned_digest == planned.digest
        if spec.kind == "engine" and spec.uses_pool:
            proofs.records[spec.id] = ProofRecord(
                planned_digest=planned.digest if planned else "",
                probe_key=last.probe_key or secrets.token_hex(_KEY_BYTES),
                is_overruled=last.is_overruled and has_same_settings,
                unfinished_proofs=last.unfinished_proofs if has_same_settings else 0,
            )
            self._give_orders(spec, is_starting=True)
        elif spec.awaits_pool and has_same_settings and last.verdict is ProofVerdict.WRONG:
            proofs.records[spec.id] = last.model_copy(update={"probe_counts": {}})
        proofs.save()

    def run_round(self, plan: NodePlan) -> None:
        """Starts the proofs that are due, carries out their verdicts, and tells guards and peers."""
        node = self._node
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
        if view is None or view.pid is None:
            self._run_of(spec.id).job.cancel()
            return
        if self._head_node(spec):
            self._follow_head(spec)
        elif view.started:
            self._start_due_proof(spec)
        # Before the healing, which relies on the engine's saving nothing more.
        self._give_orders(spec)
        if node.proofs.why_convicted(spec.id):
            self._carry_out_conviction(spec)

    def _start_due_proof(self, spec: UnitSpec) -> None:
        node = self._node
        run = self._run_of(spec.id)
        record = node.proofs.records[spec.id]
        if run.job.busy or not spec.uses_pool:
            return
        if not record.is_pending:
            if self._is_repetition_due(spec, record, run):
                run.job.start(self._prove, spec)
        elif why := self._why_not_needed(spec):
            self._record(spec.id, ProofFinding(ProofVerdict.NOT_NEEDED, why))
        elif record.unfinished_proofs >= MAX_UNFINISHED_PROOFS:  # its probes may be what ends the engine
            self._record(
                spec.id, ProofFinding(ProofVerdict.UNDECIDED, "its last runs have ended during the proof")
            )
            # The next start tries again, since the engine may have ended for another reason.
            node.proofs.update(spec.id, unfinished_proofs=MAX_UNFINISHED_PROOFS - 1)
            run.due_seconds = math.inf
        elif why := self._why_wait(spec.id):
            node.proofs.update(spec.id, verdict=ProofVerdict.WAITING, detail=why)
        else:
            node.proofs.update(spec.id, verdict=ProofVerdict.RUNNING, detail="")
            run.first_began_seconds = monotonic_seconds()
            run.job.start(self._prove, spec)

    def _is_repetition_due(self, spec: UnitSpec, record: ProofRecord, run: _Run) -> bool:
        node = self._node
        may_repeat = node.paused is None and bool(self.probe_field(spec.id))
        if not may_repeat or record.verdict is ProofVerdict.WRONG or monotonic_seconds() < run.due_seconds:
            return False
        return not (self._why_not_needed(spec) or self._why_wait(spec.id))

    def _why_not_needed(self, spec: UnitSpec) -> str:
        """Returns why no proof is made of a started engine, or ""."""
        node = self._node
        instance = node.supervisor.instance(spec.id)
        if not node.settings.policy.prove_hits:
            return "[policy] prove_hits is off"
        if spec.talk is None or spec.talk.base_url is None or spec.plugin not in node.plugins.drivers:
            return "it takes no requests here"
        is_detached = node.detached.is_detached(spec.id, instance)
        gets_pool_later = node.detached.detached_by(spec.id) == WEIGHTS_HASH
        if node.guards.why_no_pool(spec.id, instance) or (is_detached and not gets_pool_later):
            return "it has no pool"
        if _is_decode_engine(spec) and not self.probe_field(spec.id):
            return "a decode engine gets its KV from a prefill engine"
        return ""

    def _run_of(self, unit_id: str) -> _Run:
        if unit_id not in self._runs:
            record = self._node.proofs.records[unit_id]
            # An earlier daemon may have made the last proof.
            left_seconds = record.at_unix_seconds + self._node.settings.policy.prove_every - unix_seconds()
            job = Job(f"prove the hits of {unit_id}")
            self._runs[unit_id] = _Run(
                ProofFilter(record.probe_counts), job, monotonic_seconds() + left_seconds
            )
        return self._runs[unit_id]

    def _forget_run(self, unit_id: str) -> None:
        if run := self._runs.pop(unit_id, None):
            run.job.cancel()

    def cancel(self) -> None:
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
            proof_tokens=record.prompt_tokens,
        )
        asker = Asker(subject, max_tokens=1, timeout_seconds=prover.DEADLINE_SECONDS)
        run.due_seconds = monotonic_seconds() + node.settings.policy.prove_every
        before = await asker.scrape()
        if before is not None and before.paused and not record.is_pending:
            return
        if before is not None:
            run.filter.begin_proof(before)
        node.proofs.update(spec.id, unfinished_proofs=record.unfinished_proofs + 1)
        after = None
        try:
            finding = await self._make_finding(subject, record, run.proofs)
            after = await asker.scrape()
        except Exception as error:  # noqa: BLE001 - the driver is plugin code, and its fault must take nothing away
            finding = ProofFinding(ProofVerdict.UNDECIDED, describe_exception(error))
        finally:
            run.filter.end_proof(after)
        node.proofs.update(spec.id, probe_counts=dict(run.filter.hidden))
        if after is not None or finding.verdict is not ProofVerdict.UNDECIDED:
            node.proofs.update(spec.id, unfinished_proofs=0)
        if not field and finding.had_clients:
            node.proofs.update(spec.id, was_open=True)
        if finding.verdict is ProofVerdict.UNDECIDED and _is_decode_engine(spec):
            finding = ProofFinding(ProofVerdict.NOT_NEEDED, "a decode engine saves no blocks by default")
        if finding.verdict is ProofVerdict.UNDECIDED and not run.proofs:
            run.due_seconds = min(run.due_seconds, monotonic_seconds() + RETRY_SECONDS)
        run.proofs += 1
        self._record(spec.id, finding)
        self._give_orders(spec)  # before the status can say that the proof has ended
        node.supervisor.wake()

    async def _make_finding(self, subject: EngineUnderTest, record: ProofRecord, number: int) -> ProofFinding:
        """Checks the blocks of the last proof, those of another host, and new ones. ``number`` chooses rank and host."""
        if record.saved and (evidence := await prover.find_wrong_own_blocks(subject, record.saved, number)):
            return ProofFinding(ProofVerdict.WRONG, evidence)
        peers = [] if record.is_pending else self._list_foreign_proofs(subject.spec)
        if peers:
            difference = await prover.compare_foreign_blocks(subject, *peers[number % len(peers)], number)
            if difference is not None:
                self._node.proofs.update(subject.spec.id, foreign_difference=_clean(difference))
        return await prover.prove_new_blocks(subject, number)

    def _record(self, unit_id: str, finding: ProofFinding) -> None:
        node = self._node
        earlier = node.proofs.records[unit_id]
        verdict = finding.verdict
        if verdict is ProofVerdict.WRONG and earlier.is_overruled:
            verdict = ProofVerdict.OVERRULED
        node.proofs.update(
            unit_id,
            verdict=verdict,
            detail=_clean(finding.detail),
            at_unix_seconds=unix_seconds(),
            saved=finding.saved,
            is_healed=False,
            is_overruled=earlier.is_overruled and verdict is not ProofVerdict.RIGHT,
            was_open=earlier.was_open or verdict is not ProofVerdict.WRONG,
        )
        if verdict is ProofVerdict.WRONG:
            text = f"it loses the pool, since {_clean(finding.detail)}"
            node.events.add("error", "engine.wrong-hits", text, unit=unit_id)

    # -- what follows from a verdict

    def _give_orders(self, spec: UnitSpec, *, is_starting: bool = False) -> None:
        """Tells a guard the state of the proof, and notes if it may have opened the pool by itself."""
        node = self._node
        record = node.proofs.records[spec.id]
        if spec.pool_guard is None:
            return
        last = self._orders.last_of(spec.id)
        # Also for a new daemon, which does not know how long the last one was away.
        has_waited_in_vain = last is None or last.withhold_until_unix_seconds < unix_seconds()
        needs_pool = node.guards.report_of(spec.id).needs_pool
        if record.is_pending and not is_starting and (has_waited_in_vain or needs_pool):
            node.proofs.update(spec.id, was_open=True)
        key_digest = digest_of_key(record.probe_key)
        withholds = record.is_pending and node.settings.policy.prove_hits and not record.is_overruled
        if self._head_node(spec):
            head = self._find_head_proof(spec)
            if head is None and not is_starting:
                return  # the last orders run out by themselves
            key_digest = head.key_digest if head else ""
        until = end_of_withholding(unix_seconds()) if withholds else 0.0
        self._orders.give(spec, Orders(key_digest, record.verdict is ProofVerdict.WRONG, until))

    def _carry_out_conviction(self, spec: UnitSpec) -> None:
        """Has the caches healed if clients had the pool, and detaches an L3 that can be. ``PoolWait`` restarts the rest."""
        node = self._node
        record = node.proofs.records[spec.id]
        if not record.is_healed:
            if record.was_open:
                self._heal(spec.id)
            node.proofs.update(spec.id, is_healed=True)
        run = self._run_of(spec.id)
        can_detach = spec.talk is not None and bool(spec.talk.l3_detach)
        if can_detach and self._still_has_pool(spec) and monotonic_seconds() >= run.detach_seconds:
            run.job.start(self._detach, spec, run)

    async def _detach(self, spec: UnitSpec, run: _Run) -> None:
        with suppress_and_log(f"detach the L3 of {spec.id}", UnitError):  # it has added an event
            await self._l3.switch(spec.id, on=False, wait_seconds=DETACH_WAIT_SECONDS, by=HIT_PROOF)
        run.detach_seconds = monotonic_seconds() + _DETACH_RETRY_SECONDS

    def _still_has_pool(self, spec: UnitSpec) -> bool:
        """Returns whether a convicted engine's clients can still get hits from the pool."""
        is_detached = self._node.detached.is_detached(spec.id, self._node.supervisor.instance(spec.id))
        return spec.uses_pool and spec.pool_guard is None and not is_detached

    def overrule(self, unit_id: str) -> str:
        """Lifts a conviction, until the engine's settings change. Returns what follows; "" if there was none."""
        node = self._node
        planned = node.plan.unit(unit_id) if node.plan else None
        if planned is None or not node.proofs.why_convicted(unit_id):
            return ""
        spec = node.supervisor.running_spec(planned)
        if head := self._head_node(spec):
            raise UnitError(
                f"the head of {unit_id} decides that", hint=f"run this on {head}", code="engine.not-head"
            )
        self._run_of(unit_id).job.cancel()
        node.proofs.update(unit_id, verdict=ProofVerdict.OVERRULED, is_overruled=True, was_open=True)
        self._give_orders(spec)
        node.proofs.save()
        node.supervisor.wake()
        effect = "it is restarted with the pool" if spec.awaits_pool else "it has the pool again"
        node.events.add(
            "warning", "engine.proof-overruled", f"its proof is overruled: {effect}", unit=unit_id
        )
        return f"its proof is overruled: {effect}"

    # -- other hosts

    def local_facts(self) -> tuple[ProofFacts, ...]:
        """Returns the proofs of the engines that take requests here, for the heartbeats."""
        facts = []
        for spec, record in self._list_running():
            if not self._head_node(spec):
                seed, length = record.saved or (0, 0)
                # Waiting and running are one to a peer, and so is any reason for them.
                verdict, detail = ("", "") if record.is_pending else (record.verdict, record.detail)
                facts.append(
                    ProofFacts(spec.id, verdict, detail, digest_of_key(record.probe_key), seed, length)
                )
        return tuple(facts)

    def _head_node(self, spec: UnitSpec) -> str:
        """Returns the node of a multi-host engine's head if that is another node and this part serves no HTTP, or ""."""
        nodes = self._node.spanned_nodes(spec)
        is_headless = spec.talk is not None and spec.talk.base_url is None
        return nodes[0] if is_headless and nodes and nodes[0] != self._node.name else ""

    def _find_head_proof(self, spec: UnitSpec) -> ProofFacts | None:
        facts = self._node.membership.peer_facts(PEER_FACTS_MAX_AGE_SECONDS).get(self._head_node(spec))
        return next((proof for proof in facts.proofs if proof.unit == spec.id), None) if facts else None

    def _follow_head(self, spec: UnitSpec) -> None:
        head = self._find_head_proof(spec)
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
            self._record(spec.id, ProofFinding(verdict, head.detail))

    def _list_foreign_proofs(self, spec: UnitSpec) -> list[tuple[str, ProofFacts]]:
        """Returns the peers' proofs that have left blocks under the engine's keys, with their nodes."""
        facts_by_node = self._node.membership.peer_facts(PEER_FACTS_MAX_AGE_SECONDS)
        found = []
        for name, facts in sorted(facts_by_node.items()):
            replicas = {replica.unit for replica in facts.replicas if replica.served_name == spec.served_name}
            found += [(name, proof) for proof in facts.proofs if proof.length and proof.unit in replicas]
        return found

    # -- what others ask

    def probe_field(self, unit_id: str) -> str:
        """Returns the field of a request in which the unit's guard takes probes, or ""."""
        has_key = unit_id in self._node.proofs.records
        return self._node.guards.report_of(unit_id).probe_field if has_key else ""

    def without_proofs(self, unit_id: str, observation: EngineObservation) -> EngineObservation:
        if unit_id not in self._node.proofs.records:
            return observation
        return self._run_of(unit_id).filter.apply(observation)

    def why_unfit(self, unit_id: str) -> str:
        """Returns why a gateway must send the engine no client now, or ""."""
        node = self._node
        planned = node.plan.unit(unit_id) if node.plan else None
        if planned is None or unit_id not in node.proofs.records:
            return ""
        if node.proofs.why_convicted(unit_id):
            has_pool = self._still_has_pool(node.supervisor.running_spec(planned))
            return "its hits are wrong, and it still has the pool" if has_pool else ""
        if not node.is_being_proved(unit_id) or self.probe_field(unit_id):
            return ""
        began_seconds = self._run_of(unit_id).first_began_seconds
        is_overdue = began_seconds is not None and monotonic_seconds() - began_seconds > GATEWAY_WAIT_SECONDS
        return "" if is_overdue else "its hits are being proved"

    def problems(self) -> Iterator[str]:
        for spec, record in self._list_running():
            if record.verdict is ProofVerdict.WRONG:
                state = "is about to lose" if self._still_has_pool(spec) else "serves without"
                where = f" on {head}" if (head := self._head_node(spec)) else ""
                yield (
                    f"{spec.id} {state} the pool, since {record.detail};"
                    f" kvtierctl l3 attach {unit_name(spec.id)}{where} overrules that"
                )
            if record.foreign_difference:
                yield (
                    f"{spec.id} on {self._node.name} answers differently from {record.foreign_difference};"
                    " compare the cards, software and weights of the two hosts"
                )

    def notes(self) -> Iterator[str]:
        for spec, record in self._list_running():
            advice = f"kvtierctl verify {unit_name(spec.id)}"
            if record.verdict is ProofVerdict.UNDECIDED and not self._head_node(spec):
                yield f"the hits of {spec.id} are not proved: {record.detail}; {advice} says more"
            if record.verdict is ProofVerdict.OVERRULED and not self._head_node(spec):
                yield f"{spec.id} has the pool by an operator's word, although {record.detail}"

    def _list_running(self) -> Iterator[tuple[UnitSpec, ProofRecord]]:
        node = self._node
        for unit_id, record in sorted(node.proofs.records.items()):
            planned = node.plan.unit(unit_id) if node.plan else None
            view = node.view(unit_id)
            if planned is not None and view is not None and view.pid is not None:
                yield node.supervisor.running_spec(planned), record


def _is_decode_engine(spec: UnitSpec) -> bool:
    return spec.setup is not None and spec.setup.role == "decode"


def _clean(text: str) -> str:
    """Returns one short line of a text that may quote an engine."""
    return "".join(filter(str.isprintable, sanitize(text)))[:MAX_DETAIL_CHARS]
