"""What one node knows of the cluster's revisions, and how far it is with the newest."""

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any

from pydantic import BaseModel, ConfigDict

from kvtierd.base.clock import unix_seconds
from kvtierd.base.tasks import survive_errors, write_in_thread
from kvtierd.node.history.entries import Entry
from kvtierd.node.state import Node
from kvtierd.revisions.main_file import text_of
from kvtierd.revisions.model import (
    DRAFT_NUMBER,
    ClusterRevision,
    Content,
    History,
    HistoryRow,
    HostReport,
    HostStage,
    Offer,
    RevisionFailure,
    SignedRevision,
)
from kvtierd.revisions.signature import is_signed_by, unpack_revision, verify_revision

KEPT_REVISIONS = 20
# For this long after a rollout has ended, the bad verdict of a host that was cut off still counts.
LATE_FAILURE_SECONDS = 3600.0
HISTORY_CHANGE_CHARS = 200


class Received(BaseModel):
    """One revision on this node. ``replaced_own_edits``: it has dropped edits of this host, which the way back restores."""

    model_config = ConfigDict(hide_input_in_errors=True)

    number: int
    signed: SignedRevision
    failure: RevisionFailure | None = None
    settled_unix_seconds: float | None = None
    replaced_own_edits: bool = False


class _Stored(BaseModel):
    """The revisions' part of the node's history.

    Attributes:
        entries: Oldest first.
        rival: Another text under the newest number.
        written_digests: What revisions have left in the main file; two while it is being replaced.
    """

    model_config = ConfigDict(hide_input_in_errors=True)

    entries: list[Received] = []
    rival: SignedRevision | None = None
    report: HostReport | None = None
    written_digests: tuple[str, ...] = ()


class Ledger:
    """Takes revisions and failures from any source, and keeps the newest.

    Attributes:
        revision: The newest one, unpacked.
    """

    def __init__(self, node: Node) -> None:
        self._node = node
        self._listeners: list[Callable[[], object]] = []
        self._accept_lock = asyncio.Lock()
        empty: tuple[_Stored, ClusterRevision | None] = (_Stored(), None)
        self._stored, self.revision = node.history.load("revisions", self._parse, empty)

    def _parse(self, content: dict[str, Any]) -> tuple[_Stored, ClusterRevision | None]:
        stored = _Stored.model_validate(content)
        # All of them, so that damage shows now and not in a later ``history``.
        revisions = [unpack_revision(entry.signed) for entry in stored.entries]
        revision = revisions[-1] if revisions else None
        if revision is not None and revision.cluster != self._node.settings.cluster.name:
            return _Stored(), None  # the host has joined another cluster
        return stored, revision

    def on_change(self, listener: Callable[[], object]) -> None:
        self._listeners.append(listener)

    # -- what is known; all but ``offer`` and ``history`` need a revision

    @property
    def entry(self) -> Received:
        return self._stored.entries[-1]

    @property
    def has_rival(self) -> bool:
        return self._stored.rival is not None

    @property
    def is_withdrawn(self) -> bool:
        return self.revision is not None and self.revision.takes_back and self.entry.failure is not None

    @property
    def report(self) -> HostReport:
        """This host's report on the newest revision, or on the way back from it."""
        fresh = HostReport(
            revision_id=self.entry.signed.id, is_way_back=self.is_withdrawn, stage=HostStage.CHECKING
        )
        stored = self._stored.report
        is_current = stored is not None and stored.revision_id == fresh.revision_id
        return stored if stored and is_current and stored.is_way_back == fresh.is_way_back else fresh

    @property
    def written_digests(self) -> tuple[str, ...]:
        return self._stored.written_digests

    def text_for(self, content: Content) -> str | None:
        """Returns what this host's main file is to hold for this content; ``None`` if the file stays as it is."""
        if content.text is not None:
            return content.text
        replaced = self.list_replaced(content.number)
        return text_of(replaced[0].files[0]) if replaced else None

    def links_for(self, content: Content) -> dict[str, str]:
        """Returns the targets that this host's links had under this content, or else those that it names."""
        replaced = self.list_replaced(content.number)
        earlier = {
            link: target for entry in reversed(replaced) for link, target in entry.replaced_links.items()
        }
        return earlier if replaced else content.links

    def list_replaced(self, number: int) -> list[Entry]:
        """Returns the entries of this host that the revisions after this number have replaced, the earliest first."""
        by_revision = {each.replaced_by: each for each in self._node.history.settings.entries if each.files}
        later = [each.signed.id for each in self._stored.entries if each.number > number]
        return [by_revision[revision_id] for revision_id in later if revision_id in by_revision]

    @property
    def replaced(self) -> Entry | None:
        """The entry that the newest revision has replaced here, if it has."""
        return next(iter(self.list_replaced(self.entry.number - 1)), None)

    def offer(self, other: Offer | None) -> Offer:
        """Returns what to tell a node or kvtierctl whose last offer was ``other``; ``None`` if that is unknown."""
        if self.revision is None:
            return Offer()
        held = [signed for signed in (self.entry.signed, self._stored.rival) if signed is not None]
        is_behind = other is not None and other.number <= self.revision.number
        return Offer(
            number=self.revision.number,
            held=tuple(signed.id for signed in held),
            signed=tuple(signed for signed in held if other and is_behind and signed.id not in other.held),
            failure=self.entry.failure,
            report=self.report,
        )

    def history(self, number: int = 0) -> History:
        """Returns a row for each kept revision, and the revision with this number."""
        entries = self._stored.entries
        signed = next((entry.signed for entry in entries if entry.number == number), None)
        return History(rows=() if signed else tuple(map(_history_row, entries)), signed=signed)

    # -- what changes it

    async def accept(self, offer: Offer) -> None:
        """Takes what is new in the offer. Raises ``ClusterError`` for a revision that is not this cluster's."""
        # Several peers bring the same revision at once, and checking it takes a thread.
        async with self._accept_lock:
            for signed in offer.signed:
                await self._accept_revision(signed)
        if offer.failure is not None:
            await self.record_failure(offer.failure)

    async def _accept_revision(self, signed: SignedRevision) -> None:
        if signed.id in self.offer(None).held:
            return
        cluster = self._node.membership.cluster
        ca_file = Path(cluster.tls.ca)
        revision = await asyncio.to_thread(verify_revision, signed, ca_file, cluster.name)
        if revision.number == DRAFT_NUMBER:
            return
        newest_number = self.revision.number if self.revision is not None else 0
        if revision.number <= newest_number:
            if not await asyncio.to_thread(is_signed_by, self.entry.signed, ca_file):
                self._stored = _Stored()  # of an earlier cluster with this name and another CA
            elif revision.number == newest_number and not self.has_rival:
                self._stored.rival = signed
                await self._publish()
                return
            else:
                return
        self._stored.entries.append(Received(number=revision.number, signed=signed))
        del self._stored.entries[:-KEPT_REVISIONS]
        self._stored.rival = None
        self.revision = revision
        # Without its changes, since every user of the host can read the events.
        message = (
            f"revision {revision.number} by {revision.author} has come; kvtierctl history lists its changes"
        )
        self._node.events.add("info", "revision.received", message)
        await self._publish()

    async def record_failure(self, failure: RevisionFailure) -> None:
        """Records the first bad verdict on the newest revision, unless its rollout has ended long ago."""
        if self.revision is None or failure.revision_id != self.entry.signed.id or self.entry.failure:
            return
        settled = self.entry.settled_unix_seconds
        # Or a host that returns after a week, or any node at any time, could put the cluster back.
        if settled is not None and unix_seconds() - settled > LATE_FAILURE_SECONDS:
            return
        self.entry.failure = failure
        outcome = "is withdrawn" if self.is_withdrawn else "goes no further"
        message = f"revision {self.revision.number} {outcome}: it has failed on {failure.node}: {failure.why}"
        self._node.events.add("error", "revision.failed", message)
        await self._publish()

    async def update_report(self, **changes: object) -> None:
        """Changes these fields of this host's report, saves it and has the peers told."""
        report = HostReport.model_validate(dict(self.report) | changes)
        if report == self._stored.report:
            return
        self._stored.report = report
        if report.is_settled and self.entry.settled_unix_seconds is None:
            self.entry.settled_unix_seconds = unix_seconds()
        await self._publish()

    def record_written(self, *digests: str) -> None:
        self._stored.written_digests = digests

    async def save(self) -> None:
        """Raises ``StateError``."""
        self._node.history.put("revisions", self._stored.model_dump(mode="json"))
        await write_in_thread(self._node.history.save)

    async def _publish(self) -> None:
        for listener in self._listeners:
            listener()
        # On a full disk a withdrawal must still be passed on and followed.
        with survive_errors("save the cluster's revisions"):
            await self.save()


def _history_row(entry: Received) -> HistoryRow:
    revision = unpack_revision(entry.signed)
    failure = entry.failure
    failed = "withdrawn" if revision.takes_back else "failed"
    return HistoryRow(
        number=revision.number,
        author=revision.author,
        at_unix_seconds=revision.at_unix_seconds,
        changes=tuple(change[:HISTORY_CHANGE_CHARS] for change in revision.changes),
        returns_to=revision.content.number if revision.is_rollback else None,
        outcome=failed if failure else "taken",
        why=f"{failure.node}: {failure.why}" if failure else "",
    )
