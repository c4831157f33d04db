"""Brings this host to the newest revision when it is its turn, or back from a withdrawn one."""

import asyncio
import dataclasses
import functools
from collections.abc import Awaitable, Callable, Sequence

from kvtierd.base.clock import boottime_seconds, unix_seconds
from kvtierd.base.deadline import LONGEST_WAIT_SECONDS
from kvtierd.base.sanitize import sanitize
from kvtierd.base.secrets.redact import redact
from kvtierd.base.tasks import Job, run_shielded, suppress_and_log, wait_for_event, write_in_thread
from kvtierd.base.wording import join_names
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.errors import ClusterError, KvtierError, StateError
from kvtierd.node.history.entries import Entry, EntryOutcome, Origin, Source
from kvtierd.node.state import Node
from kvtierd.revisions.exchange import AWAITED_SECONDS, RevisionExchange
from kvtierd.revisions.host_check import CheckedChange, HostCheck
from kvtierd.revisions.ledger import LATE_FAILURE_SECONDS, Ledger
from kvtierd.revisions.main_file import digest_of, text_of
from kvtierd.revisions.model import (
    NOT_ALLOWED,
    OWN_EDITS,
    OWN_EDITS_HINT,
    ClusterRevision,
    Effect,
    HostStage,
    Obstacle,
    RevisionFailure,
)
from kvtierd.revisions.order import find_awaited_hosts, has_ended
from kvtierd.rollout.verdict.checks import RolloutCheck, RolloutVerdict
from kvtierd.rollout.verdict.judge import ChangeJudge
from kvtierd.rollout.weight_links import switch_links
from kvtierd.settings.copies import FileCopy
from kvtierd.settings.restore import replace_file
from kvtierd.units.views import UnitView

QUICK_RETRY_SECONDS = 3.0  # for an obstacle that is found without planning
RETRY_SECONDS = 30.0
NOTICE_SECONDS = 5.0  # in which the traffic monitor notices a restart
_FOUND_WITHOUT_PLANNING = frozenset({NOT_ALLOWED, OWN_EDITS, "revision.edited-drop-in"})
_NOT_WRITTEN = frozenset({"settings.not-written", "weights.not-switched"})
_CHANGED_MEANWHILE = "revision.files-changed"


class RevisionFollower:
    """Checks, waits, writes the main file, applies it and reports the verdict. Newer news cancel all but the apply.

    Args:
        apply: Applies the settings files as ``kvtierctl apply`` does, with these served names retired.

    Attributes:
        waits_for: What this host is waiting for, in words.
        checks: Of its verdict on the newest revision.
    """

    def __init__(
        self,
        node: Node,
        ledger: Ledger,
        exchange: RevisionExchange,
        host: HostCheck,
        judge: ChangeJudge,
        apply: Callable[[Sequence[str], Origin], Awaitable[pb.ReloadReply]],
    ) -> None:
        self.job = Job("follow the cluster's revision")
        self.waits_for = ""
        self.checks: Sequence[RolloutCheck] = ()
        self._node = node
        self._ledger = ledger
        self._exchange = exchange
        self._host = host
        self._judge = judge
        self._apply = apply
        # From when the newest revision came until this host's verdict on it, if it has changed units in the rollout.
        self._change_unix_seconds: tuple[float, float] | None = None
        self._came_unix_seconds = 0.0
        self._goal: tuple[str, bool] | None = None
        # A cancelled job's apply goes on, and the next job must not read the files before that has ended.
        self._files_lock = asyncio.Lock()

    def follow_goal(self) -> None:
        """Starts the work for the newest revision or the way back from it, in place of any other."""
        revision = self._ledger.revision
        if revision is None or not (self._node.has_tried_planning or self._node.settings_copies):
            return
        report = self._ledger.report
        goal = (report.revision_id, report.is_way_back)
        if goal != self._goal:
            self._goal = goal
            self._change_unix_seconds = None
            self._came_unix_seconds = unix_seconds()
            self.checks = self.checks if report.is_way_back else ()
            self._exchange.restart_waiting()
            self.job.cancel()
            self.job = Job("follow the cluster's revision")
        is_finished = report.stage is HostStage.DONE and (report.is_settled or self._ledger.entry.failure)
        if not is_finished:
            self.job.start(self._follow, revision)

    def has_brought(self, change_unix_seconds: float) -> bool:
        """Returns whether the newest revision has made a change of that time, and is still in force here."""
        revision = self._ledger.revision
        if revision is None or self._change_unix_seconds is None:
            return False
        first_seconds, last_seconds = self._change_unix_seconds
        return first_seconds <= change_unix_seconds <= last_seconds and self.runs(revision.content.text)

    def wanted_text(self, revision: ClusterRevision) -> str | None:
        """Returns what the cluster wants in this host's main file; ``None`` if that may stay as it is."""
        return self._ledger.text_for(revision.earlier if self._ledger.is_withdrawn else revision.content)

    def runs(self, text: str | None) -> bool:
        """Returns whether the settings in force come from a main file with the values of this text."""
        copies = self._node.settings_copies
        return text is None or (bool(copies) and _digest(text_of(copies[0])) == _digest(text))

    async def _follow(self, revision: ClusterRevision) -> None:
        while self._ledger.report.stage is not HostStage.DONE:
            try:
                await self._take(revision)
            except KvtierError as error:
                if error.stable_code == _CHANGED_MEANWHILE:
                    continue
                obstacle = Obstacle.of(error)
                await self._ledger.update_report(stage=HostStage.BLOCKED, obstacle=obstacle, has_tried=False)
                is_quick = error.stable_code in _FOUND_WITHOUT_PLANNING
                await asyncio.sleep(QUICK_RETRY_SECONDS if is_quick else RETRY_SECONDS)
            finally:
                self._exchange.awaited = ()
                self.waits_for = ""
        await self._watch_untried_units(revision)
        await self._await_end_of_rollout()

    async def _take(self, revision: ClusterRevision) -> None:
        """Takes the host from its present stage to DONE. Raises ``KvtierError`` for what blocks it."""
        ledger = self._ledger
        change = await self._check(revision)
        if change is None:
            await ledger.update_report(stage=HostStage.DONE, obstacle=None, verdict=RolloutVerdict.UNCHANGED)
            return
        # The daemon has restarted after it had written the file. The others count on it to go on.
        has_begun = (
            ledger.report.stage in {HostStage.TRYING, HostStage.FOLLOWING} and change.main == change.files[0]
        )
        if ledger.is_withdrawn:
            await ledger.update_report(stage=HostStage.FOLLOWING, obstacle=None)
        elif not has_begun:
            await ledger.update_report(stage=HostStage.WAITING, obstacle=None, effect=change.effect)
            is_first = await self._await_turn()
            await ledger.update_report(
                stage=HostStage.TRYING if is_first else HostStage.FOLLOWING, has_tried=is_first
            )
        await self._apply_and_judge(revision, change, is_resumed=has_begun)

    async def _check(self, revision: ClusterRevision) -> CheckedChange | None:
        """Returns the change that this host has to make; ``None`` if there is none. Raises ``KvtierError``."""
        ledger = self._ledger
        async with self._files_lock:
            text = self.wanted_text(revision)
            replaced = ledger.replaced
            if ledger.is_withdrawn and replaced and ledger.entry.replaced_own_edits:
                text = text_of(replaced.files[0])
            has_nothing_to_undo = ledger.is_withdrawn and replaced is None
            if text is None or (has_nothing_to_undo and self.runs(text)):
                return None
            try:
                files = await self._host.read_files()
            except ClusterError as error:
                if error.stable_code == NOT_ALLOWED and self.runs(text) and not revision.content.links:
                    return None  # somebody else brings its files
                raise
        is_forced = revision.drops_own_edits and not ledger.is_withdrawn and replaced is None
        has_text = _digest(text_of(files[0])) == _digest(text)
        if not is_forced and not has_text and self._host.has_own_edits(files[0], revision):
            raise ClusterError(
                f"{self._node.settings_file} has edits of this host's own",
                hint=OWN_EDITS_HINT,
                code=OWN_EDITS,
            )
        links = ledger.links_for(revision.earlier if ledger.is_withdrawn else revision.content)
        return await self._host.check(files, text, links, is_private=revision.is_private)

    async def _await_turn(self) -> bool:
        """Waits until this host may go on, and returns whether it is among the first. A failure ends no wait."""
        exchange = self._exchange
        while True:
            exchange.heard.clear()
            awaited = find_awaited_hosts(exchange.names, exchange.reports(), exchange.absent())
            is_first = self._node.name in awaited
            is_halted = self._ledger.entry.failure is not None or self._ledger.has_rival
            if not is_halted and (is_first or not awaited):
                exchange.awaited = ()
                self.waits_for = ""
                return is_first
            exchange.awaited = () if is_halted else awaited
            self.waits_for = "" if is_halted else f"it waits for {join_names(awaited)}"
            await wait_for_event(exchange.heard, AWAITED_SECONDS)

    async def _apply_and_judge(
        self, revision: ClusterRevision, change: CheckedChange, *, is_resumed: bool
    ) -> None:
        """Applies the change and reports the verdict. A bad one fails the revision while its rollout lasts."""
        ledger = self._ledger
        limits = revision.limits
        effect = ledger.report.effect
        if is_resumed and ledger.report.has_tried and limits.window_seconds:
            effect = Effect()  # the traffic from before the change is lost, so the next host tries it again
        if is_resumed or not ledger.report.has_tried:
            limits = dataclasses.replace(limits, window_seconds=0)
        if not ledger.report.has_tried:
            # Its restarts take turns with those of all other hosts.
            seconds = min(limits.timeout_seconds * len(self._exchange.names), LONGEST_WAIT_SECONDS)
            limits = dataclasses.replace(limits, timeout_seconds=seconds)
        goes_back = ledger.is_withdrawn or revision.is_rollback
        retired = [*revision.retired_names, *(change.cost.lost_names if goes_back else ())]
        try:
            judgement = await self._judge.judge_change(
                change.cost,
                lambda: run_shielded("apply a revision", self._write_and_apply(revision, change, retired)),
                limits,
                retired_names=retired,
                on_progress=functools.partial(setattr, self, "waits_for"),
                is_rollback=goes_back,
            )
        except KvtierError as error:
            # A host's own trouble is no verdict on the change. It blocks this host, which tries again.
            cannot_write = isinstance(error, StateError) or error.stable_code in _NOT_WRITTEN
            if ledger.is_withdrawn or cannot_write or error.stable_code in {_CHANGED_MEANWHILE, NOT_ALLOWED}:
                raise
            verdict = RolloutVerdict.BAD
            why = error.message_with_reason()
        else:
            # An operator has applied other settings here meanwhile, so the verdict may be about those.
            if not self.runs(text_of(change.main)):
                raise ClusterError(
                    "other settings were applied meanwhile", hint=OWN_EDITS_HINT, code=OWN_EDITS
                )
            verdict = judgement.verdict
            why = judgement.why
            if not ledger.is_withdrawn:
                self.checks = judgement.checks
        # Before the report: a peer that heard of DONE first would follow.
        if verdict is RolloutVerdict.BAD:
            await self._fail_revision(why)
        # A host that catches up after the rollout has a problem of its own, and moves no other.
        if not goes_back and ledger.report.effect.units and not self._exchange.settled_peers():
            self._change_unix_seconds = (self._came_unix_seconds, unix_seconds() + NOTICE_SECONDS)
        may_turn_bad = verdict is RolloutVerdict.UNPROVEN and not ledger.is_withdrawn
        untried = self._find_untried(ledger.report.effect.units) if may_turn_bad else []
        await ledger.update_report(
            stage=HostStage.DONE,
            verdict=verdict,
            detail=why,
            effect=effect,
            untried_units=[view.id for view in untried],
        )

    async def _fail_revision(self, why: str) -> None:
        """Fails the revision unless it is settled. A withdrawal cancels the calling job."""
        ledger = self._ledger
        if not self._exchange.settled_peers():
            failure = RevisionFailure(revision_id=ledger.report.revision_id, node=self._node.name, why=why)
            await run_shielded("record a revision's failure", ledger.record_failure(failure))

    def _find_untried(self, units: Sequence[str]) -> list[UnitView]:
        """Returns those of the units that do not serve with the planned settings."""
        views = filter(None, map(self._node.view, units))
        return [view for view in views if view.stale or not view.ready]

    async def _watch_untried_units(self, revision: ClusterRevision) -> None:
        """Turns an unproven verdict into a bad one if a unit gets the change later and does not start with it.

        A halted restart, as after the first host has died in its try, goes on only after the verdict.
        """
        ledger = self._ledger
        deadline_seconds = boottime_seconds() + LATE_FAILURE_SECONDS
        while ledger.report.untried_units and ledger.entry.failure is None:
            await asyncio.sleep(QUICK_RETRY_SECONDS)
            if not self._node.settings_copies:
                continue  # a new daemon has yet to plan
            untried = self._find_untried(ledger.report.untried_units)
            failed = next((view for view in untried if view.start_error), None)
            is_over = boottime_seconds() > deadline_seconds or not self.runs(self.wanted_text(revision))
            if is_over or not untried:
                await ledger.update_report(untried_units=())
            elif failed is not None:
                why = f"units: {failed.id} does not start: {sanitize(redact(failed.start_error))}"
                await self._fail_revision(why)
                await ledger.update_report(verdict=RolloutVerdict.BAD, detail=why, untried_units=())

    async def _write_and_apply(
        self, revision: ClusterRevision, change: CheckedChange, retired_names: Sequence[str]
    ) -> pb.ReloadReply:
        """Replaces the links and the main file, and applies them. If that is refused, they are put back."""
        ledger = self._ledger
        entry = ledger.entry
        goes_back = ledger.is_withdrawn
        async with self._files_lock:
            # The wait for the turn and the measurement take minutes, in which somebody may have edited a file.
            if await self._host.read_files() != change.files or ledger.revision is not revision:
                raise ClusterError("the settings files have changed", code=_CHANGED_MEANWHILE)
            old = change.files[0]
            is_own = self._host.has_own_edits(old, revision)
            before = ledger.written_digests
            if ledger.replaced is None:
                self._record_replaced(change)
                entry.replaced_own_edits = is_own
            restores_own_edits = goes_back and entry.replaced_own_edits
            after = before if restores_own_edits else (_digest(text_of(change.main)),)
            # Saved first: after a crash the file may have either text, and neither is an edit of this host.
            ledger.record_written(*after, *(() if is_own else (_digest(text_of(old)),)))
            await self._save(is_needed=not goes_back)
            source = Source.WITHDRAWAL if goes_back else Source.REVISION
            written = old
            has_only_links = self.runs(text_of(change.main))
            try:
                # The links first: a start keeps the old target while its weights_id is the old one, but not the reverse.
                await switch_links(self._node.access.view, change.links.targets)
                await self._replace_file(old, change.main, keeps_backup=is_own or not before)
                written = change.main
                reply = await self._apply(
                    retired_names, Origin(source, revision.number, change.links.relinked)
                )
            except KvtierError:
                if has_only_links or not self.runs(text_of(change.main)):
                    await self._replace_file(written, old, keeps_backup=False)
                    await switch_links(self._node.access.view, change.links.earlier)
                    self._node.plan_problem = None
                raise
            if goes_back or revision.is_rollback:
                self._node.restarts.mark_rollback()
            ledger.record_written(*after)
        what = "the way back from revision" if goes_back else "revision"
        self._node.events.add("info", "revision.applied", f"{what} {revision.number} is applied")
        return reply

    def _record_replaced(self, change: CheckedChange) -> None:
        """Notes in the history what the newest revision is about to replace."""
        node = self._node
        # Where the CA's copy is this very file, the operator has written the new text into it already.
        is_written = _digest(text_of(change.files[0])) == _digest(text_of(change.main))
        replaced = Entry(
            at_unix_seconds=unix_seconds(),
            source=Source.FILE,
            outcome=EntryOutcome.UNAPPLIED,
            files=node.settings_copies if is_written and node.settings_copies else change.files,
            replaced_by=self._ledger.entry.signed.id,
            replaced_links=change.links.earlier,
        )
        node.history.settings = node.history.settings.with_replaced(replaced)

    async def _save(self, *, is_needed: bool) -> None:
        """Saves the ledger. Raises ``StateError`` only if ``is_needed``: a full disk must not block the way back."""
        with suppress_and_log("save the cluster's revisions", *(() if is_needed else (StateError,))):
            await self._ledger.save()

    async def _replace_file(self, old: FileCopy, new: FileCopy, *, keeps_backup: bool) -> None:
        if new != old:
            keeps_backup = keeps_backup and new.content != old.content
            await write_in_thread(replace_file, self._node.settings_file, new, keeps_backup=keeps_backup)

    async def _await_end_of_rollout(self) -> None:
        """Reports the revision as settled once all hosts that answer have ended, and most hosts run it."""
        exchange = self._exchange
        while self._ledger.entry.failure is None:
            exchange.heard.clear()
            reports = exchange.reports()
            done = [name for name, report in reports.items() if report.stage is HostStage.DONE]
            # A host that is cut off alone must not become deaf to a withdrawal.
            has_majority = 2 * len(done) > len(exchange.names)
            absent = exchange.absent()
            may_turn_bad = any(report.untried_units for name, report in reports.items() if name not in absent)
            if has_majority and not may_turn_bad and has_ended(exchange.names, reports, absent):
                await self._ledger.update_report(is_settled=True)
                return
            await wait_for_event(exchange.heard, RETRY_SECONDS)


# The status asks in every round, always of the same two texts.
_digest = functools.lru_cache(maxsize=4)(digest_of)
