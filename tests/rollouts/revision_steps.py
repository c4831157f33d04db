"""The further steps of a layout with ``revisions``."""

import asyncio
import errno
import shutil

from tests.rollouts.signer import Signer
from tests.rollouts.steps import Steps
from tests.rollouts.world.host import WriteFault

FIRST = "first"
FIRST_HOST_SECONDS = 40.0
# After these steps a bad revision may reach a second host. The judge itself sees a daemon end or start.
_FAULTS = frozenset({"apply", "edit", "crash", "partition"})


class RevisionSteps(Steps):
    """In place of hosts a step may have ``first``: it then waits for a host whose file gets the last revision."""

    def __init__(self, world):
        super().__init__(world)
        self.signer = Signer(world, "operator")
        self._colleague = Signer(world, "colleague")

    async def run(self, line):
        words = line.split()
        if FIRST in words:
            host = await self._await_first_host()
            if host is None:
                return
            others = "".join(name for name in self._world.hosts if name != host.name)
            names = {FIRST: host.name, "others": others}
            words = [names.get(word, word) for word in words]
        if words[0] in _FAULTS:
            self._judge.revisions.note_fault()
        await super().run(" ".join(words))

    async def _await_first_host(self):
        deadline_seconds = self._world.now_seconds + FIRST_HOST_SECONDS
        while self._judge.revisions.first_host is None and self._world.now_seconds < deadline_seconds:
            await asyncio.sleep(0.1)
        return self._judge.revisions.first_host

    def _hosts(self, hosts, slot=None):
        return [host for host in super()._hosts(hosts, slot) if not host.stays_off]

    def _cut(self, first, second, seconds):
        super()._cut(first, second, seconds)
        self._judge.revisions.note_cut(first, second, seconds)

    async def revise(self, name, *words):
        """Edits the CA's copy, signs it, and hands it to this host, or to another if its daemon is down.

        A word is a value such as ``X=1``, a new engine with its hosts such as ``n3@ab``, or one of the flags
        ``--rollback``, ``--wait`` and ``--force``.
        """
        await self._revise_as(self.signer, name, words)

    def share_copy(self):
        """Gives a second operator the CA's directory as it is now."""
        shutil.copytree(self.signer.directory, self._colleague.directory, dirs_exist_ok=True)
        self._colleague.edits = set(self.signer.edits)

    async def colleague_revises(self, name, *words):
        """As ``revise``, with the second operator's copy."""
        await self._revise_as(self._colleague, name, words)

    async def _revise_as(self, signer, name, words):
        values = dict(word.split("=") for word in words if "=" in word)
        placements = (word.split("@") for word in words if "@" in word)
        new_engines = {engine: list(hosts) for engine, hosts in placements}
        await signer.apply(self._world.hosts[name], values, new_engines, words)

    async def rollback_cluster(self, name, *flags):
        await self.signer.roll_back(self._world.hosts[name], flags)

    def pause_clients(self, seconds):
        self._world.clients.paused_until_seconds = self._world.now_seconds + float(seconds)

    def fill_memory(self, hosts, seconds):
        super().fill_memory(hosts, seconds)
        self._judge.revisions.note_fault(float(seconds))

    def fill_state(self, hosts, seconds):
        """Leaves no space in the state directory for so long."""
        self._fail_writes(hosts, "state", errno.ENOSPC, float(seconds))

    def lock_settings(self, hosts, seconds):
        """Makes the settings directory read-only for so long."""
        self._fail_writes(hosts, "settings", errno.EROFS, float(seconds))

    def _fail_writes(self, hosts, directory, error_number, seconds):
        for host in self._hosts(hosts):
            host.write_faults[directory] = WriteFault(error_number, self._world.now_seconds + seconds)
        self._judge.revisions.note_write_fault(seconds)

    def power_off(self, hosts, seconds=None):
        """Switches hosts off for so long, or until ``power-on``."""
        for host in self._hosts(hosts):
            self.reboot(host.name)
            host.power_off(seconds and float(seconds))
            host.stays_off = seconds is None

    def power_on(self, hosts):
        for host in map(self._world.hosts.get, hosts):
            if host.stays_off:
                host.stays_off = False
                host.start_daemon()

    def expect_reached(self, count):
        """Expects that the file of so many hosts has got the last revision."""
        reached = self._judge.revisions.last.reached
        self._expect(
            len(reached) == int(count), f"the last revision has reached {', '.join(reached) or 'no host'}"
        )
