"""An operator in the CA's directory: does what ``apply --cluster`` and ``rollback --cluster`` do, in virtual time."""

import asyncio

from kvtierd.cli.revisions.change import refuse_minority
from kvtierd.cli.revisions.nodes import CLUSTER_FILE
from kvtierd.cli.revisions.own_copy import OwnCopy
from kvtierd.errors import ClusterError
from kvtierd.revisions.model import (
    DRAFT_NUMBER,
    MAX_NUMBER,
    ClusterRevision,
    Content,
    History,
    HistoryQuery,
    Offer,
    Preview,
    Progress,
)
from kvtierd.revisions.proposal import Head, complete_revision, is_signed_already
from kvtierd.revisions.signature import sign_revision, unpack_revision
from kvtierd.rollout.verdict.checks import Thresholds
from kvtierd.settings.cluster import ClusterSettings
from tests.rollouts.layout import SharedSettings

TIMEOUT_SECONDS = 120.0
WINDOW_SECONDS = 5.0
POLL_SECONDS = 0.05


class KeptRevisions:
    """Stands in for ``ClusterNodes`` in ``OwnCopy``, which cannot wait in virtual time."""

    def __init__(self, revisions):
        self.fetch = revisions.get


class Signer:
    """Calls the daemons' handlers directly, since their servers admit kvtierctl only by its certificate.

    The command does not wait, as if its terminal had closed. So a withdrawal leaves the bad value in the copy.

    Attributes:
        directory: This operator's own, with the copy of the settings.
        edits: The keys whose values the operator has changed in the copy, and not signed yet.
    """

    def __init__(self, world, name):
        self.directory = world.directory / name
        self.edits = set()
        self._name = name
        self._world = world
        self._file = self.directory / CLUSTER_FILE
        self.directory.mkdir()
        self._file.write_text(self._first_settings().as_toml())

    async def apply(self, near, values, new_engines, flags):
        """Edits and signs the copy, and follows the advice if that is out of date.

        The operator reaches the hosts that the host ``near`` does.
        """
        hosts = self._hosts_beside(near)
        head = await self._find_head(hosts)
        copy = await self._open_copy(hosts, head)
        text = self._edit(values, new_engines)
        try:
            copy.refuse_if_outdated(head, text)
        except ClusterError as refusal:
            self._world.trace(f"  {refusal.message_with_reason()}")
            copy.fetch(head)
            text = self._edit(values, new_engines)
            copy.refuse_if_outdated(head, text)
        content = Content(number=head.number + 1, text=text)
        if revision := await self._run(hosts, head, content, flags, is_rollback=False):
            copy.record_origin(revision)
            self.edits.clear()

    async def roll_back(self, near, flags):
        hosts = self._hosts_beside(near)
        head = await self._find_head(hosts)
        if head.revision is None:
            return
        content = head.revision.content if head.revision.is_rollback else head.revision.earlier
        revision = await self._run(hosts, head, content, flags, is_rollback=True)
        if revision is None:
            return
        # Without a text, the command asks the operator to undo the edit.
        self._file.write_text(content.text or self._first_settings().as_toml())
        self.edits.clear()
        if content.text is not None:
            OwnCopy(self._file, KeptRevisions({})).record_origin(revision)

    @property
    def knows_origin(self):
        """Whether a revision is recorded beside the copy."""
        return any(self.directory.glob(".*.revision"))

    def _first_settings(self):
        return SharedSettings.first(self._world.layout, self._world.layout.master)

    def _edit(self, values, new_engines):
        settings = self._first_settings()
        settings.read(self._file.read_text())
        self.edits |= {key for key, value in values.items() if settings.values[key] != value}
        settings.values |= values
        settings.nodes |= new_engines
        self._file.write_text(settings.as_toml())
        return settings.as_toml()

    async def _open_copy(self, hosts, head):
        revisions = {number: await self._fetch(hosts, number) for number in range(1, head.number + 1)}
        return OwnCopy(self._file, KeptRevisions(revisions))

    async def _fetch(self, hosts, number):
        query = HistoryQuery(number=number).encode()
        histories = await self._ask(hosts, lambda handlers: handlers.history(query), History)
        signed = next(filter(None, (history.signed for history in histories.values())), None)
        return signed and unpack_revision(signed)

    async def ask_progress(self, hosts):
        question = Offer(number=MAX_NUMBER).encode()
        return await self._ask(hosts, lambda handlers: handlers.exchange(None, question), Progress)

    def _hosts_beside(self, near):
        """Returns the hosts that are not cut off from this one, which comes first."""
        others = [host for host in self._world.hosts.values() if host is not near]
        cuts = self._world.network.cuts
        return [near, *(host for host in others if frozenset({near.name, host.name}) not in cuts)]

    async def _find_head(self, hosts):
        answers = await self.ask_progress(hosts)
        number = max((progress.number for progress in answers.values()), default=0)
        holders = {name: progress for name, progress in answers.items() if progress.number == number}
        revision = await self._fetch([self._world.hosts[name] for name in holders], number)
        return Head(number, revision, tuple(holders.values()))

    async def _run(self, hosts, head, content, flags, *, is_rollback):
        """Returns the revision that has this content, unless the command is refused."""
        world = self._world
        draft = self._make_draft(head, content, flags, is_rollback=is_rollback)
        signed_draft = sign_revision(draft, world.authority.sign).encode()
        previews = await self._ask(hosts, lambda handlers: handlers.preview(signed_draft), Preview)
        if not previews or is_signed_already(head, content, previews):
            world.trace("  nothing is signed")
            return head.revision if previews else None
        try:
            revision = complete_revision(draft, head.number + 1, previews, [])
            refuse_minority(list(world.hosts), previews, is_forced="--force" in flags)
        except ClusterError as refusal:
            world.trace(f"  {refusal.message_with_reason()}")
            return None
        if self.knows_origin and not is_rollback:
            world.judge.revisions.check_undone(revision, head.wanted_text, self.edits)
        await self._hand_over([world.hosts[name] for name in previews], revision)
        return revision

    def _make_draft(self, head, content, flags, *, is_rollback):
        window_seconds = WINDOW_SECONDS if "--wait" in flags else 0
        return ClusterRevision(
            cluster=ClusterSettings().name,
            number=DRAFT_NUMBER,
            nonce=str(self._world.now_seconds),
            author=self._name,
            at_unix_seconds=self._world.master.clock.unix_seconds(),
            content=content,
            earlier=head.proven,
            is_rollback=is_rollback,
            known_files=head.list_known_files(content),
            limits=Thresholds(
                TIMEOUT_SECONDS, window_seconds, 0, 30, 0.01, 1.5, 0.1, timeout_follows_starts=True
            ),
            takes_back="--rollback" in flags,
            drops_own_edits="--force" in flags,
        )

    async def _hand_over(self, hosts, revision):
        """Gives the revision to the first host that answers, and leaves the others to that one."""
        signed = sign_revision(revision, self._world.authority.sign)
        offer = Offer(number=MAX_NUMBER, signed=(signed,)).encode()
        self._world.trace(
            f"  revision {revision.number} is signed; its way back is {revision.earlier.number}"
        )
        self._world.judge.revisions.signed(revision, signed.id, hosts)
        for host in hosts:
            if await self._ask([host], lambda handlers: handlers.exchange(None, offer), Progress):
                return

    async def _ask(self, hosts, call, reply):
        """Returns the answer of each host whose daemon listens, and lives until it has answered."""
        hosts = [host for host in hosts if host.listens_to_peers]
        tasks = {
            host.name: host.daemon_loop.start(call(host.daemon.parts.revisions.handlers)) for host in hosts
        }
        while any(task.get_loop().is_alive and not task.done() for task in tasks.values()):
            await asyncio.sleep(POLL_SECONDS)
        return {name: reply.decode(task.result()) for name, task in tasks.items() if task.done()}
