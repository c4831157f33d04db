"""A node's part in the cluster's revisions, as the daemon sees it: its round, its calls, its problems and notes."""

import asyncio
import functools
import json
from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence
from pathlib import Path

from kvtierd.base.problems import Problem, ProblemKind
from kvtierd.base.tasks import Job
from kvtierd.base.wording import join_names
from kvtierd.cluster.peers.server import RevisionHandlers
from kvtierd.control.handlers import verb
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.node.apply import SettingsApplier
from kvtierd.node.history.differences import describe_history
from kvtierd.node.history.entries import Origin
from kvtierd.node.state import Node
from kvtierd.revisions.exchange import RevisionExchange
from kvtierd.revisions.follower import RevisionFollower
from kvtierd.revisions.host_check import HostCheck
from kvtierd.revisions.ledger import Ledger
from kvtierd.revisions.model import (
    OWN_EDITS_HINT,
    ClusterRevision,
    HistoryQuery,
    HostStage,
    Offer,
    Progress,
    RevisionFailure,
    SignedRevision,
)
from kvtierd.revisions.order import find_awaited_hosts
from kvtierd.revisions.signature import verify_revision
from kvtierd.rollout.client_verdicts import BadChange
from kvtierd.rollout.records import RolloutRecord
from kvtierd.rollout.verdict.checks import RolloutVerdict
from kvtierd.rollout.verdict.judge import ChangeJudge

DIFFERS = ProblemKind("revision.differs", "A host does not run the cluster's revision of the settings.")
FAILED = ProblemKind(
    "revision.failed",
    "A revision has failed and was not taken back, so the hosts differ.",
    is_cluster_wide=True,
)
CONFLICT = ProblemKind(
    "revision.conflict",
    "Two revisions have one number, so no further host takes either.",
    is_cluster_wide=True,
)
NOT_TAKEN = ProblemKind(
    "revision.not-taken",
    "A peer answers, but does not take the revision, as when it trusts another CA.",
    is_cluster_wide=True,
)
_SIGN_AGAIN = "kvtierctl apply --cluster"


class RevisionService:
    """Builds the parts of this package for one node. ``HostCheck`` and ``RevisionFollower`` describe the arguments."""

    def __init__(
        self,
        node: Node,
        units: RolloutRecord,
        applier: SettingsApplier,
        judge: ChangeJudge,
        apply: Callable[[Sequence[str], Origin], Awaitable[pb.ReloadReply]],
        names_in_use: Callable[[], Collection[str]],
        find_bad_change: Callable[[], BadChange | None],
    ) -> None:
        self._node = node
        self._find_bad_change = find_bad_change
        self._failing = Job("fail a revision that turns clients away")
        self.ledger = Ledger(node)
        self._exchange = RevisionExchange(node, self.ledger)
        self._host = HostCheck(node, units, self.ledger, applier, names_in_use)
        self._follower = RevisionFollower(node, self.ledger, self._exchange, self._host, judge, apply)
        self._exchanging = Job("pass revisions on")
        self._is_closed = False
        self.handlers = RevisionHandlers(self._answer_offer, self._answer_draft, self._answer_history)
        self.ledger.on_change(self.run_round)

    @property
    def _revision(self) -> ClusterRevision | None:
        return self.ledger.revision if self._node.membership.is_clustered else None

    def run_round(self) -> None:
        """Starts the exchange and the follower if the cluster has a revision, and again after a failure."""
        if self._revision is not None and not self._is_closed:
            self._exchanging.start(self._exchange.run)
            self._follower.follow_goal()
            self._fail_for_outage()

    def _fail_for_outage(self) -> None:
        """An outage takes half a minute to show, and so may come after every host's verdict."""
        bad = self._find_bad_change() if self.ledger.entry.failure is None else None
        if bad is not None and self._follower.has_brought(bad.at_unix_seconds):
            failure = RevisionFailure(
                revision_id=self.ledger.entry.signed.id, node=self._node.name, why=bad.harm
            )
            self._failing.start(self.ledger.record_failure, failure)

    def advise_on_outage(self) -> str:
        """Returns what ends an outage since a change, if that was a revision; else ""."""
        revision = self._revision
        if revision is None or self.ledger.entry.failure is None:
            return ""
        if self.ledger.is_withdrawn:
            is_under_way = not all(report.has_ended for report in self._exchange.reports().values())
            return (
                f"revision {revision.number} is being taken back; kvtierctl status --cluster"
                if is_under_way
                else ""
            )
        return f"kvtierctl rollback --cluster takes revision {revision.number} back"

    def is_in_progress_on(self, node: str) -> bool:
        """Returns whether the node's last report shows it in the middle of the newest revision."""
        report = self._exchange.reports().get(node) if self._revision is not None else None
        return report is not None and not report.has_ended

    def cancel(self) -> None:
        self._is_closed = True
        self._exchanging.cancel()
        self._failing.cancel()
        self._exchange.calls.cancel()
        self._follower.job.cancel()

    # -- the calls

    async def _answer_offer(self, peer: str | None, data: bytes) -> bytes:
        """Answers a peer, or with ``None`` kvtierctl, which also learns how far the other hosts are."""
        offer = Offer.decode(data)
        if peer is not None:
            return (await self._exchange.answer(peer, offer)).encode()
        await self.ledger.accept(offer)
        return self.progress(offer).encode()

    def progress(self, asked: Offer) -> Progress:
        """Returns this node's offer, with all that it knows of the other hosts."""
        if self.ledger.revision is None:
            return Progress()
        exchange = self._exchange
        reports = exchange.reports()
        absent = exchange.absent()
        own = self.ledger.report
        if not own.has_ended:
            reports[self._node.name] = own.model_copy(update={"detail": self._follower.waits_for})
        is_halted = self.ledger.entry.failure is not None or self.ledger.has_rival
        has_followers = any(r.stage in {HostStage.FOLLOWING, HostStage.DONE} for r in reports.values())
        is_trial_over = own.is_settled or not find_awaited_hosts(exchange.names, reports, absent)
        return Progress(
            **dict(self.ledger.offer(asked)),
            nodes=tuple(exchange.names),
            reports=reports,
            absent={name: error.message_with_reason() for name, error in absent.items()},
            is_past_trial=has_followers and is_trial_over and not is_halted,
            checks=tuple(self._follower.checks),
        )

    async def _answer_draft(self, data: bytes) -> bytes:
        # Planning runs the programs that settings name, so even a draft needs the CA's signature.
        cluster = self._node.membership.cluster
        verify = functools.partial(verify_revision, ca_file=Path(cluster.tls.ca), cluster=cluster.name)
        draft = await asyncio.to_thread(verify, SignedRevision.decode(data))
        return (await self._host.preview(draft)).encode()

    async def _answer_history(self, data: bytes) -> bytes:
        return self.ledger.history(HistoryQuery.decode(data).number).encode()

    @verb("Revisions")
    async def revisions(self) -> pb.RevisionsReply:
        """Returns the node's history and the cluster's revisions, without their texts."""
        entries = await asyncio.to_thread(
            describe_history, self._node.history.settings, self._node.settings_file
        )
        return pb.RevisionsReply(
            history_json=self.ledger.history().encode().decode(), entries_json=json.dumps(entries)
        )

    # -- the status

    def number_in_force(self) -> int | None:
        """Returns the number of the newest revision if this host runs it, or of the one before if it was withdrawn."""
        revision = self._revision
        if revision is None or not self._follower.runs(self._follower.wanted_text(revision)):
            return None
        return revision.earlier.number if self.ledger.is_withdrawn else revision.number

    def problems(self) -> Iterator[Problem]:
        revision = self._revision
        if revision is None:
            return
        name = f"revision {revision.number}"
        failure = self.ledger.entry.failure
        if self.ledger.has_rival:
            hint = f"{_SIGN_AGAIN} with the right settings replaces both"
            yield CONFLICT(f"two different settings were signed as {name}", hint=hint, subject=name)
        elif failure is not None and not self.ledger.is_withdrawn:
            hint = f"kvtierctl rollback --cluster takes it back; or correct it and run {_SIGN_AGAIN}"
            yield FAILED(f"{name} has failed on {failure.node}", cause=failure.why, hint=hint, subject=name)
        if problem := self._why_host_differs(revision):
            yield problem
        for peer, error in self._exchange.absent().items():
            if error.stable_code != "cluster.unreachable" and not self.ledger.has_rival:
                yield NOT_TAKEN(
                    f"{peer} does not take {name}",
                    cause=error.message_with_reason(),
                    hint=error.hint or f"{_SIGN_AGAIN} signs the settings anew",
                    subject=peer,
                )

    def _why_host_differs(self, revision: ClusterRevision) -> Problem | None:
        """Returns the problem that this host stays away from the cluster's settings; a wait for its turn is none."""
        report = self.ledger.report
        name = f"revision {revision.number}"
        is_withdrawn = self.ledger.is_withdrawn
        differs = f"this host does not run {'the settings from before ' if is_withdrawn else ''}{name}"
        if obstacle := report.obstacle:
            if is_withdrawn and self._follower.runs(revision.content.text or ""):
                differs = f"the bad settings of the withdrawn {name} stay in force here"
            cause = ": ".join(filter(None, (obstacle.message, obstacle.why)))
            return DIFFERS(differs, cause=cause, hint=obstacle.hint, subject=name)
        if is_withdrawn and self._exchange.settled_peers():
            cause = f"it was withdrawn here when {join_names(self._exchange.settled_peers())} had long been running it"
            return DIFFERS(
                f"this host does not run {name}", cause=cause, hint=f"run {_SIGN_AGAIN}", subject=name
            )
        if report.stage is not HostStage.DONE or self.number_in_force() is not None:
            return None
        if report.verdict is RolloutVerdict.BAD and not is_withdrawn:
            return DIFFERS(
                differs, cause=report.detail, hint=f"mend that, and run {_SIGN_AGAIN}", subject=name
            )
        cause = f"{self._node.settings_file} has edits of this host's own"
        return DIFFERS(differs, cause=cause, hint=OWN_EDITS_HINT, subject=name)

    def change_notes(self) -> list[str]:
        """Returns a line while this host is on its way to the newest revision, or back from it."""
        revision = self._revision
        if revision is None or self.ledger.report.has_ended:
            return []
        stage = self.ledger.report.stage
        if self.ledger.is_withdrawn:
            doing = "takes back"
        elif stage is HostStage.WAITING and not self._follower.waits_for:
            return []  # a problem says why
        else:
            doing = {HostStage.TRYING: "tries", HostStage.FOLLOWING: "applies"}.get(stage, "has yet to take")
        return [
            ": ".join(
                filter(None, (f"this host {doing} revision {revision.number}", self._follower.waits_for))
            )
        ]

    def notes(self) -> list[str]:
        revision = self._revision
        failure = self.ledger.entry.failure if revision is not None else None
        if revision is None or failure is None or not self.ledger.is_withdrawn:
            return self.change_notes()
        withdrawn = (
            f"revision {revision.number} was withdrawn, since it failed on {failure.node}: {failure.why}"
        )
        return [withdrawn, *self.change_notes()]
