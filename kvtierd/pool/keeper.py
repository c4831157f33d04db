"""The I/O around ``TierMachine``: queries the MetaService, executes the machine's actions and saves its state."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import re
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Protocol

from kvtierd.base.clock import monotonic_seconds
from kvtierd.base.events import EventLog, Severity
from kvtierd.base.state_file import StateFile, as_stored
from kvtierd.base.state_formats import TIER
from kvtierd.base.tasks import Job, spawn, suppressed
from kvtierd.errors import KvtierError, MemcacheError
from kvtierd.host.outside import run_outside
from kvtierd.host.view import HostView
from kvtierd.memcache.health import ExpectedPool, PoolState, orphaned_segments
from kvtierd.memcache.rest import MetaClient
from kvtierd.memcache.run_purge import EXIT_CONFIG
from kvtierd.plan.docker import container_of
from kvtierd.plan.model import NodePlan
from kvtierd.pool.machine import Action, TierInputs, TierMachine, TierView
from kvtierd.pool.meta_check import tls_files
from kvtierd.pool.removal import STALL_SECONDS, KeyRemoval

PURGE_CALL_SECONDS = 70.0  # just beyond MemCache's own limit
QUIESCE_SECONDS = 15.0
JOIN_SECONDS = 10.0  # a pool that takes no new clients for longer has an event
NO_REMOVAL_SECONDS = 1.0  # five replication intervals
NO_REMOVAL_TRIES = 4
LAST_WRITES_SECONDS = 0.005  # of silence after their replication; one that comes later is only a miss
FLUSH_QUIET_SECONDS = 1.0
FLUSH_TRIES = 10
_FLUSH_METRIC = re.compile(r"^memcache_flush_blobs_total (\d+)", re.MULTILINE)
_REMOVAL_METRIC = re.compile(r"^(memcache_\w*(?:evict|remove|unmount)\S*) (\S+)", re.MULTILINE)


class Endpoint(Protocol):
    """What the keeper needs of the endpoint's control client."""

    async def status(self) -> Mapping[str, Any]:
        """Returns the endpoint's status."""
        ...

    async def serve(self) -> object:
        """Relays all requests."""
        ...

    async def recover(self) -> object:
        """Relays only registrations."""
        ...

    async def admit(self, who: str) -> object:
        """Sets which clients may connect: ``survivors`` or ``all``."""
        ...

    async def forget_keys(self) -> object:
        """Keeps the present keys out of all later replays."""
        ...

    async def unmount(self, rank: int) -> bool:
        """Has the MetaService drop this rank's segment, unless it has a provider."""
        ...

    async def cut(self) -> object:
        """Closes every client's connection once."""
        ...

    async def quiesce(self, timeout_seconds: float, *, settled_seconds: float | None = None) -> object:
        """Holds new requests; returns when nothing is in flight."""
        ...


async def _mode_of(endpoint: Endpoint) -> str | None:
    """Returns the endpoint's mode, or ``None`` if the endpoint does not answer."""
    mode = None
    with suppressed("ask the endpoint for its mode", KvtierError):
        status = await endpoint.status()
        mode = str(status["mode"])
    return mode  # noqa: RET504 - the block may end early


class TierKeeper:
    """Runs the tier's state machine. One instance per MetaService configuration; ``close`` it before replacing it."""

    def __init__(
        self,
        plan: NodePlan,
        machine: TierMachine,
        *,
        state_file: Path,
        endpoint: Endpoint | None,
        purge_argv: tuple[str, ...],
        purge_user: str | None = None,
        purge_env: dict[str, str],
        events: EventLog,
        purge_ended: Callable[[], None] = lambda: None,
        host: HostView | None = None,
    ) -> None:
        if plan.meta is None:
            raise MemcacheError("the plan has no MetaService address")
        self.pool: PoolState | None = None
        self._machine = machine
        self._state_file = StateFile(
            state_file, TIER, lambda text: events.add("warning", "tier.state-damaged", text)
        )
        self._client = MetaClient(plan.meta.metrics_url, timeout_seconds=1.0, tls=tls_files(plan.tls))
        self._patient_client = MetaClient(
            plan.meta.metrics_url, timeout_seconds=STALL_SECONDS, tls=tls_files(plan.tls)
        )
        self.removal = KeyRemoval(
            self._patient_client, self._run_purge_client, self._is_closed, lambda: machine.instance
        )
        self._endpoint = endpoint
        self._host = host or HostView()
        self._purge_argv = purge_argv
        self._purge_user = purge_user
        self._in_container = any(unit.kind == "meta" and container_of(unit.argv) for unit in plan.units)
        self._purge_env = purge_env
        self._events = events
        self._purge_ended = purge_ended
        self._purge_task: asyncio.Task[None] | None = None
        self._unmounting = Job("drop the memory of lost providers")
        self._unmounted_ranks: set[int] = set()  # whose segments were still there at the last sample
        self._saved: dict[str, object] | None = None
        # What events have reported; it lags behind ``view`` for up to JOIN_SECONDS while clients join.
        self._reported_view = machine.view
        self._steady_seconds = 0.0  # the time of the last step outside such a join
        self._quiesces_begun = 0  # only grows; it tells ``purge`` whether another caller has quiesced too
        self.purged_seconds = 0.0  # monotonic time of the last purge
        self.purge_began_seconds = 0.0  # when that one began to remove keys
        self._one_purge = asyncio.Lock()
        self._one_quiesce = asyncio.Lock()

    @property
    def view(self) -> TierView:
        """The tier's state after the last step."""
        return self._machine.view

    @property
    def is_busy(self) -> bool:
        """Whether the MetaService is making progress with a replay or a purge."""
        return self._machine.is_replaying or self.removal.keys_left is not None

    @property
    def has_quiesced(self) -> bool:
        """Whether it has ever asked the endpoint for a quiesce."""
        return self._quiesces_begun > 0

    @property
    def doubt(self) -> str:
        """Why the pool may hold wrong blocks until its next purge, or ""."""
        return self._machine.doubt

    def forget_doubt(self) -> None:
        """Call it when another master has opened the pool."""
        if self._machine.doubt:
            self._machine.doubt = ""
            self._save()

    def expect(self, expected: ExpectedPool) -> None:
        """Sets the pool size that a new plan expects."""
        self._machine.expected = expected

    def restore(self) -> None:
        """Restores the state that the previous daemon saved. An unreadable file counts as an unclean stop."""
        unclean: dict[str, Any] = {}
        state = self._state_file.load(as_stored, None, if_damaged=unclean)
        if state is not None:
            self._machine.restore(state)

    async def fetch_pool(self) -> PoolState | None:
        """The pool as the MetaService describes it now; ``None`` when it does not answer in time."""
        pool = None
        with suppressed("ask the MetaService for the pool's state", KvtierError):
            pool = await self._client.pool_state()
        self.pool = pool
        return self.pool

    async def step(self, sample: TierInputs) -> None:
        """Passes one sample to the machine, executes its actions and saves its state."""
        for action in self._machine.step(sample):
            has_succeeded = await self._execute(action, sample)
            if action == Action.UNMOUNT and not has_succeeded:
                break
        self._report_change(sample.now_seconds)
        self._save()

    def drop_orphaned_segments(self, pool: PoolState) -> None:
        """Does so in the background; ``endpoint.unmount`` says why."""
        ranks = set(orphaned_segments(pool))
        self._unmounted_ranks &= ranks
        ranks -= self._unmounted_ranks
        if ranks and self._endpoint is not None and self.view.phase == "serving":
            self._unmounting.start(self._unmount_empty, self._endpoint, sorted(ranks))

    async def _unmount_empty(self, endpoint: Endpoint, ranks: Sequence[int]) -> None:
        with suppressed("drop the memory of a lost provider", KvtierError):  # tried again at the next sample
            self._unmounted_ranks |= await self._unmount(endpoint, ranks)

    async def _unmount(self, endpoint: Endpoint, ranks: Sequence[int]) -> set[int]:
        """Has the MetaService drop these ranks' segments and keys. Returns the ranks that had no provider."""
        unmounted = set()
        for rank in ranks:
            if await endpoint.unmount(rank):
                unmounted.add(rank)
                message = f"the MetaService still counted the memory of the lost rank {rank}, and was told to drop it"
                self._events.add("info", "tier.segment-dropped", message)
        return unmounted

    async def wait_for_no_removals(self) -> dict[str, str] | None:
        """The MetaService's counts of evictions and removals, once they stand still; ``None`` if they do not soon."""
        counts = await self._removals()
        for _ in range(NO_REMOVAL_TRIES):
            await asyncio.sleep(NO_REMOVAL_SECONDS)
            before = counts
            counts = await self._removals()
            if counts is not None and counts == before:
                return counts
        return None

    async def _removals(self) -> dict[str, str] | None:
        with suppressed("read the MetaService's counts of removals", KvtierError):
            counts = dict(_REMOVAL_METRIC.findall(await self._client.metrics_text()))
            if counts.get("memcache_evict_running") == "0":
                return counts
        return None

    async def quiesce(self, removals: dict[str, str] | None = None) -> bool:
        """Lets loads and saves end and holds new requests, before a planned action. False: it did not get quiet.

        A provider that has not heard of a removal would replay a key whose memory was reused, so replication is
        waited for in full unless ``removals``, from ``wait_for_no_removals``, still hold afterwards.
        """
        if self._endpoint is None:
            return False
        self._quiesces_begun += 1
        try:
            # The endpoint refuses a second quiesce, whose action would then go ahead while loads are under way.
            async with self._one_quiesce:
                if removals is not None:
                    await self._endpoint.quiesce(QUIESCE_SECONDS, settled_seconds=LAST_WRITES_SECONDS)
                if removals is None or removals != await self._removals():
                    await self._endpoint.quiesce(QUIESCE_SECONDS)
        except KvtierError as error:
            self._events.add("warning", "tier.quiesce-failed", error.message)
            return False
        return True

    async def purge(self, *, keys_can_return: bool = True) -> float:
        """Empties the pool when the loads and saves under way have ended. Returns how long the removal took.

        ``keys_can_return``: an endpoint that has missed the purge would let the providers replay their keys.

        Raises:
            MemcacheError: the MetaService refused, or it or the endpoint did not answer in time.
        """
        async with self._one_purge:
            if self._endpoint is None or self.view.phase != "serving":
                # During a recovery every endpoint takes replays, with or without the reuse gate.
                return await self._remove_all(keys_can_return=True)
            was_serving = await _mode_of(self._endpoint) == "serve"
            # ``quiesce`` takes this number before its first await, so no await may come before the call.
            our_quiesce_number = self._quiesces_begun + 1
            try:
                quiet = await self.quiesce()
                await self._wait_for_ssds(quiet=quiet)
                return await self._remove_all(keys_can_return=keys_can_return)
            finally:
                # A stop of the MetaService may have quiesced the endpoint too, before or during the purge, or a
                # recovery may have begun. Either needs the endpoint closed, so only our own quiesce is ended.
                # The mode is asked first, since the count and the phase can change during that await.
                is_quiesced = await _mode_of(self._endpoint) == "quiesce"
                only_by_us = was_serving and self._quiesces_begun == our_quiesce_number
                if is_quiesced and only_by_us and self.view.phase == "serving":
                    await self._endpoint.serve()

    async def _wait_for_ssds(self, *, quiet: bool) -> None:
        """Raises ``MemcacheError`` if a block may still be on its way to an SSD of any node.

        It would outlive the purge, and be read in place of its key's next value.
        """
        written_blocks = await self._flushed()
        if written_blocks is None:
            raise MemcacheError(
                "the pool was not purged: the MetaService does not answer",
                why="only its metrics tell whether blocks are on their way to SSDs, where they would outlive the purge",
                hint="try again when kvtierctl status shows it as ready",
                code="memcache.purge",
            )
        if written_blocks and not (quiet and await self._wait_for_flushes()):
            raise MemcacheError(
                "the pool was not purged: writes to its SSDs did not end",
                hint="try again, or restart the pool holders, which empties their disks",
                code="memcache.purge",
            )

    async def _flushed(self) -> int | None:
        """How many blocks this MetaService has written to SSDs; ``None`` if it does not answer."""
        count = None
        with suppressed("read the MetaService's count of writes to SSDs", KvtierError):
            count = sum(map(int, _FLUSH_METRIC.findall(await self._patient_client.metrics_text())))
        return count  # noqa: RET504 - the block may end early

    async def _wait_for_flushes(self) -> bool:
        count = await self._flushed()
        for _ in range(FLUSH_TRIES):
            await asyncio.sleep(FLUSH_QUIET_SECONDS)
            before = count
            count = await self._flushed()
            if count is not None and count == before:
                return True
        return False

    async def _forget_keys(self, *, keys_can_return: bool) -> bool:
        """Has the endpoint keep the present keys out of later replays, and returns whether it does."""
        if self._endpoint is None:
            return False
        try:
            if "gate" not in await self._endpoint.status():
                return False  # it is from before 0.4.0
            await self._endpoint.forget_keys()
        except KvtierError as error:
            if not keys_can_return:
                return False
            raise MemcacheError(
                "the pool was not purged: without the endpoint, its providers would bring their keys back",
                why=error.message,
                hint="kvtierctl restart endpoint, then try again",
                code="memcache.purge",
            ) from error
        return True

    async def _remove_all(self, *, keys_can_return: bool) -> float:
        started = monotonic_seconds()
        is_recovering = self.view.phase == "recovering"
        keys_are_forgotten = await self._forget_keys(keys_can_return=keys_can_return)
        replays_may_go_on = is_recovering and not keys_are_forgotten
        await self.removal.run(replays_may_go_on=replays_may_go_on)
        self.purge_began_seconds = started
        self.purged_seconds = monotonic_seconds()
        return self.purged_seconds - started

    async def _is_closed(self) -> bool:
        return self._endpoint is not None and await _mode_of(self._endpoint) in {"recover", "quiesce"}

    async def _run_purge_client(self) -> None:
        # podman cannot work in the daemon's sandbox.
        run = functools.partial(run_outside, self._host) if self._in_container else self._host.runner.run
        argv = (*self._purge_argv, "--deadline", f"{PURGE_CALL_SECONDS:g}")
        result = await run(
            argv, timeout_seconds=2 * PURGE_CALL_SECONDS, env=self._purge_env, user=self._purge_user
        )
        if not result.ok:
            raise MemcacheError(
                f"the pool could not be purged: {result.describe()}",
                hint="[meta] python names an interpreter that has memcache-hybrid, in the image with runner docker"
                if result.code == EXIT_CONFIG
                else "",
                code="memcache.purge",
            )

    async def close(self) -> None:
        """Ends the work that is under way."""
        await self._unmounting.close()
        if self._purge_task is not None:
            self._purge_task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await self._purge_task

    async def _execute(self, action: Action, sample: TierInputs) -> bool:
        try:
            if action == Action.PURGE:
                # This replaces no running task: the machine asks for no other purge until ``purge_ended``. ``close``
                # cancels the task.
                self._purge_task = spawn("purge the pool", self._purge_and_report(sample.why_purge))
            elif action == Action.KEEP:
                self._events.add(
                    "info",
                    "tier.kept",
                    "the pool has kept its blocks through an unclean end of the MetaService",
                )
            elif action == Action.UNMOUNT and self._endpoint is not None:
                await self._unmount(self._endpoint, sample.orphaned_ranks)
            elif self._endpoint is not None:
                await self._command_endpoint(self._endpoint, action)
        except KvtierError as error:
            self._events.add("warning", "tier.action-failed", f"{action}: {error.message}")
            return False
        return True

    async def _command_endpoint(self, endpoint: Endpoint, action: Action) -> None:
        if action == Action.SERVE:
            await endpoint.serve()
        elif action == Action.RECOVER:
            await endpoint.recover()
        elif action == Action.ADMIT_ALL:
            await endpoint.admit("all")
        elif action == Action.CUT:
            self._events.add(
                "warning", "tier.role-lost", "a rank's role report was lost: cutting the connections once"
            )
            await endpoint.cut()

    async def _purge_and_report(self, why: str | None) -> None:
        doubt = self.doubt  # the purge's end clears it
        try:
            seconds = await self.purge()
        except (KvtierError, OSError) as error:
            self._machine.purge_ended(ok=False, now_seconds=monotonic_seconds())
            self._events.add("error", "tier.purge-failed", str(error))
        else:
            self._machine.purge_ended(ok=True, now_seconds=monotonic_seconds())
            occasion = "of possibly wrong blocks" if doubt else "after an unclean end of the MetaService"
            self._events.add(
                "warning" if doubt else "info",
                "tier.purged",
                f"the pool was emptied {occasion} ({seconds:.1f} s): {doubt or why}",
            )
        self._purge_ended()

    def _report_change(self, now_seconds: float) -> None:
        before = self._reported_view
        now = self._machine.view
        joining = (before.state, now.state, now.phase) == ("joinable", "pool_ready", "serving")
        if not joining:
            self._steady_seconds = now_seconds
        elif now_seconds - self._steady_seconds < JOIN_SECONDS:
            return  # each client that joins closes the pool for a moment
        if (before.state, before.purge_due) != (now.state, now.purge_due):
            severity: Severity = "info" if now.state == "joinable" else "warning"
            self._events.add(severity, f"tier.{now.state}", now.describe())
        self._reported_view = now

    def _save(self) -> None:
        state = self._machine.save()
        if state == self._saved:
            return
        with suppressed("save the pool's state", KvtierError):  # a full disk: tried again at the next change
            self._state_file.write(state)
            self._saved = state
