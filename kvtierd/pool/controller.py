"""The I/O around ``PoolStateMachine``: queries the MetaService, executes the actions and saves the state."""

import asyncio
import contextlib
import functools
import re
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from kvtierd.base.clock import monotonic_seconds
from kvtierd.base.events import EventLog, Severity
from kvtierd.base.state_file import StateFile, as_stored
from kvtierd.base.state_formats import POOL_STATE
from kvtierd.base.tasks import Job, spawn, suppress_and_log
from kvtierd.endpoint.control import EndpointControl
from kvtierd.errors import KvtierError, MemcacheError
from kvtierd.host.sandbox import run_outside
from kvtierd.host.view import HostView
from kvtierd.memcache.health import ExpectedPool, PoolState, ranks_with_orphaned_segment
from kvtierd.memcache.rest import MetaClient
from kvtierd.memcache.run_purge import EXIT_CONFIG
from kvtierd.plan.docker import container_of
from kvtierd.plan.model import NodePlan
from kvtierd.pool.meta_check import tls_files
from kvtierd.pool.removal import STALL_SECONDS, KeyRemoval
from kvtierd.pool.state_machine import PoolAction, PoolInputs, PoolStateMachine, PoolView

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


async def _fetch_endpoint_mode(endpoint: EndpointControl) -> str | None:
    """Returns the endpoint's mode, or ``None`` if the endpoint does not answer."""
    mode = None
    with suppress_and_log("ask the endpoint for its mode", KvtierError):
        status = await endpoint.status()
        mode = str(status["mode"])
    return mode  # noqa: RET504 - the block may end early


class PoolController:
    """Runs the pool's state machine.

    There is one controller for each MetaService configuration; ``close`` it before replacing it.
    """

    def __init__(
        self,
        plan: NodePlan,
        machine: PoolStateMachine,
        *,
        state_file: Path,
        endpoint: EndpointControl | None,
        purge_argv: tuple[str, ...],
        purge_user: str | None = None,
        purge_env: dict[str, str],
        events: EventLog,
        purge_ended: Callable[[], None] = lambda: None,
        host: HostView | None = None,
    ) -> None:
        """Raises ``MemcacheError`` if the plan has no MetaService address."""
        if plan.meta is None:
            raise MemcacheError("the plan has no MetaService address")
        self.pool: PoolState | None = None
        self._machine = machine
        self._state_file = StateFile(
            state_file, POOL_STATE, lambda text: events.add("warning", "tier.state-damaged", text)
        )
        self._client = MetaClient(plan.meta.metrics_url, timeout_seconds=1.0, tls=tls_files(plan.tls))
        self._long_timeout_client = MetaClient(
            plan.meta.metrics_url, timeout_seconds=STALL_SECONDS, tls=tls_files(plan.tls)
        )
        self.removal = KeyRemoval(
            self._long_timeout_client,
            self._run_purge_client,
            self._is_endpoint_closed,
            lambda: machine.instance,
        )
        self._endpoint = endpoint
        self._host = host or HostView()
        self._purge_argv = purge_argv
        self._purge_user = purge_user
        self._in_container = any(unit.kind == "meta" and container_of(unit.argv) for unit in plan.units)
        self._purge_env = purge_env
        self._events = events
        self._on_purge_end = purge_ended
        self._purge_task: asyncio.Task[None] | None = None
        self._unmounting = Job("drop the memory of lost providers")
        self._unmounted_ranks: set[int] = set()  # whose segments were still there at the last sample
        self._saved_state: dict[str, object] | None = None
        # What events have reported; it lags behind ``view`` for up to JOIN_SECONDS while clients join.
        self._reported_view = machine.view
        self._steady_seconds = 0.0  # the time of the last step outside such a join
        self._quiesces_begun = 0  # only grows; it tells ``purge`` whether another caller has quiesced too
        self.purged_seconds = 0.0  # monotonic time of the last purge
        self.purge_began_seconds = 0.0  # when that one began to remove keys
        self._purge_lock = asyncio.Lock()
        self._quiesce_lock = asyncio.Lock()

    @property
    def view(self) -> PoolView:
        """The pool's state after the last step."""
        return self._machine.view

    @property
    def is_busy(self) -> bool:
        """Whether the MetaService is making progress with a replay or a purge."""
        return self._machine.is_replaying or self.removal.keys_left is not None

    @property
    def has_quiesced(self) -> bool:
        """Whether this controller has ever asked the endpoint for a quiesce."""
        return self._quiesces_begun > 0

    @property
    def doubt(self) -> str:
        """Why the pool may hold wrong blocks until its next purge, or ""."""
        return self._machine.doubt

    def forget_doubt(self) -> None:
        """Clears the suspicion of wrong blocks and saves the state. Call it when another master has opened the pool."""
        if self._machine.doubt:
            self._machine.doubt = ""
            self._save_state()

    def set_expected_pool(self, expected: ExpectedPool) -> None:
        """Sets the pool size that a new plan expects."""
        self._machine.expected = expected

    def restore(self) -> None:
        """Restores the state that the previous daemon saved. An unreadable file counts as an unclean stop."""
        unclean: dict[str, Any] = {}
        state = self._state_file.load(as_stored, None, if_damaged=unclean)
        if state is not None:
            self._machine.restore(state)

    async def fetch_pool(self) -> PoolState | None:
        """Queries the MetaService, stores the answer in ``pool`` and returns it; ``None`` if none comes in time."""
        pool = None
        with suppress_and_log("ask the MetaService for the pool's state", KvtierError):
            pool = await self._client.pool_state()
        self.pool = pool
        return self.pool

    async def step(self, sample: PoolInputs) -> None:
        """Passes one sample to the state machine, executes the actions, reports a change and saves the state.

        The actions open or close the endpoint, cut its connections, unmount lost ranks or start a purge. A failed
        unmount skips the remaining actions.
        """
        for action in self._machine.step(sample):
            # An operator's purge clears a doubt that arose meanwhile, perhaps before any sample has shown it. The pool
            # must stay closed until the keys are gone. A later sample finds it still recovering, and opens it.
            is_closed_for_purge = self._purge_lock.locked() and sample.endpoint_mode == "recover"
            if action == PoolAction.SERVE and is_closed_for_purge:
                continue
            has_succeeded = await self._execute_action(action, sample)
            if action == PoolAction.UNMOUNT and not has_succeeded:
                break
        self._report_state_change(sample.now_seconds)
        self._save_state()

    def drop_orphaned_segments(self, pool: PoolState) -> None:
        """Starts to unmount the empty segments of lost providers in the background, if the pool is serving.

        ``endpoint.commands.handlers.unmount_segment`` says why.
        """
        ranks = set(ranks_with_orphaned_segment(pool))
        self._unmounted_ranks &= ranks
        ranks -= self._unmounted_ranks
        if ranks and self._endpoint is not None and self.view.phase == "serving":
            self._unmounting.start(self._try_unmount_ranks, self._endpoint, sorted(ranks))

    async def _try_unmount_ranks(self, endpoint: EndpointControl, ranks: Sequence[int]) -> None:
        """Unmounts these ranks' segments and remembers which were dropped. A ``KvtierError`` is suppressed."""
        # A failure is tried again at the next sample.
        with suppress_and_log("drop the memory of a lost provider", KvtierError):
            self._unmounted_ranks |= await self._unmount_ranks(endpoint, ranks)

    async def _unmount_ranks(self, endpoint: EndpointControl, ranks: Sequence[int]) -> set[int]:
        """Has the MetaService drop the segments and keys of the ranks that have no provider, and returns those ranks.

        Adds an event for each dropped rank.
        """
        unmounted = set()
        for rank in ranks:
            if await endpoint.unmount(rank):
                unmounted.add(rank)
                message = f"the MetaService still counted the memory of the lost rank {rank}, and was told to drop it"
                self._events.add("info", "tier.segment-dropped", message)
        return unmounted

    async def wait_for_no_removals(self) -> dict[str, str] | None:
        """Waits until the MetaService's counts of evictions and removals stand still, and returns them by metric.

        Returns ``None`` if they do not stand still within a few seconds.
        """
        counts = await self._fetch_removal_counts()
        for _ in range(NO_REMOVAL_TRIES):
            await asyncio.sleep(NO_REMOVAL_SECONDS)
            before = counts
            counts = await self._fetch_removal_counts()
            if counts is not None and counts == before:
                return counts
        return None

    async def _fetch_removal_counts(self) -> dict[str, str] | None:
        """Returns the metrics of evictions, removals and unmounts; ``None`` during an eviction or without an answer."""
        with suppress_and_log("read the MetaService's counts of removals", KvtierError):
            counts = dict(_REMOVAL_METRIC.findall(await self._client.metrics_text()))
            if counts.get("memcache_evict_running") == "0":
                return counts
        return None

    async def quiesce(self, removals: dict[str, str] | None = None) -> bool:
        """Lets loads and saves end and holds new requests, before a planned action. Returns whether that worked.

        Returns false without an endpoint. A failure adds a warning event.

        A provider that has not heard of a removal would replay a key whose memory was reused, so replication is
        waited for in full unless ``removals``, from ``wait_for_no_removals``, are unchanged afterwards.
        """
        if self._endpoint is None:
            return False
        self._quiesces_begun += 1
        try:
            # The endpoint refuses a second quiesce, whose action would then go ahead while loads are under way.
            async with self._quiesce_lock:
                if removals is not None:
                    await self._endpoint.quiesce(QUIESCE_SECONDS, settled_seconds=LAST_WRITES_SECONDS)
                if removals is None or removals != await self._fetch_removal_counts():
                    await self._endpoint.quiesce(QUIESCE_SECONDS)
        except KvtierError as error:
            self._events.add("warning", "tier.quiesce-failed", error.message)
            return False
        return True

    async def purge(self, *, keys_can_return: bool = True) -> float:
        """Empties the pool, and returns the seconds that the removal took.

        With an endpoint, a pool that is serving, or is in doubt and has SSDs, first waits for loads, saves and writes to
        SSDs. The endpoint of a serving pool serves again afterwards, unless another action needs it closed.

        ``keys_can_return``: an endpoint that misses the purge would let providers replay their keys, so it must answer.

        Raises:
            MemcacheError: the MetaService refused, it or the endpoint did not answer, or writes to SSDs did not end.
        """
        async with self._purge_lock:
            if self._endpoint is None or self.view.phase != "serving":
                # Unlike a crash, a doubt leaves the MetaService running, with saves that are open or go on to SSDs.
                if self.doubt and await self._has_ssds():
                    await self._wait_for_ssds(quiet=await self.quiesce())
                # During a recovery every endpoint takes replays, with or without the reuse gate.
                return await self._remove_all_keys(keys_can_return=True)
            was_serving = await _fetch_endpoint_mode(self._endpoint) == "serve"
            # ``quiesce`` takes this number before its first await, so no await may come before the call.
            our_quiesce_number = self._quiesces_begun + 1
            try:
                quiet = await self.quiesce()
                await self._wait_for_ssds(quiet=quiet)
                return await self._remove_all_keys(keys_can_return=keys_can_return)
            finally:
                # A stop of the MetaService may have quiesced the endpoint too, before or during the purge, or a
                # recovery may have begun. Either needs the endpoint closed, so only our own quiesce is ended.
                # The mode is asked first, since the count and the phase can change during that await.
                is_quiesced = await _fetch_endpoint_mode(self._endpoint) == "quiesce"
                only_by_us = was_serving and self._quiesces_begun == our_quiesce_number
                if is_quiesced and only_by_us and self.view.phase == "serving":
                    await self._endpoint.serve()

    async def _has_ssds(self) -> bool:
        """Returns whether the endpoint has seen a provider with SSDs. Raises ``KvtierError`` if it does not answer."""
        if self._endpoint is None:
            return False
        status = await self._endpoint.status()
        return bool(status.get("gate", {}).get("has_seen_ssds"))

    async def _wait_for_ssds(self, *, quiet: bool) -> None:
        """Waits for writes to SSDs to end. Raises ``MemcacheError`` if a block may still be on its way on any node.

        Such a block would outlive the purge, and be read in place of its key's next value.
        """
        written_blocks = await self._fetch_flushed_block_count()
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

    async def _fetch_flushed_block_count(self) -> int | None:
        """Returns how many blocks this MetaService has written to SSDs; ``None`` if it does not answer."""
        count = None
        with suppress_and_log("read the MetaService's count of writes to SSDs", KvtierError):
            count = sum(map(int, _FLUSH_METRIC.findall(await self._long_timeout_client.metrics_text())))
        return count  # noqa: RET504 - the block may end early

    async def _wait_for_flushes(self) -> bool:
        """Waits until the count of blocks written to SSDs stands still, and returns whether it did in time."""
        count = await self._fetch_flushed_block_count()
        for _ in range(FLUSH_TRIES):
            await asyncio.sleep(FLUSH_QUIET_SECONDS)
            before = count
            count = await self._fetch_flushed_block_count()
            if count is not None and count == before:
                return True
        return False

    async def _forget_keys(self, *, keys_can_return: bool) -> bool:
        """Has the endpoint keep the present keys out of later replays, and returns whether it does.

        Raises ``MemcacheError`` if the command fails and ``keys_can_return``.
        """
        if self._endpoint is None:
            return False
        try:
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

    async def _remove_all_keys(self, *, keys_can_return: bool) -> float:
        """Has the endpoint forget and the MetaService remove all keys, records when, and returns the seconds taken.

        Raises ``MemcacheError`` if the removal fails, or if the endpoint fails and ``keys_can_return`` is set.
        """
        started = monotonic_seconds()
        is_recovering = self.view.phase == "recovering"
        keys_are_forgotten = await self._forget_keys(keys_can_return=keys_can_return)
        replays_may_go_on = is_recovering and not keys_are_forgotten
        await self.removal.run(replays_may_go_on=replays_may_go_on)
        self.purge_began_seconds = started
        self.purged_seconds = monotonic_seconds()
        return self.purged_seconds - started

    async def _is_endpoint_closed(self) -> bool:
        """Returns whether the endpoint's mode is "recover" or "quiesce"; false if no endpoint answers."""
        return self._endpoint is not None and await _fetch_endpoint_mode(self._endpoint) in {
            "recover",
            "quiesce",
        }

    async def _run_purge_client(self) -> None:
        """Runs the process that tells MemCache to remove all keys. Raises ``MemcacheError`` if it fails."""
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
        """Cancels the unmounting and the purge that run in the background, and waits for their end."""
        await self._unmounting.close()
        if self._purge_task is not None:
            self._purge_task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await self._purge_task

    async def _execute_action(self, action: PoolAction, sample: PoolInputs) -> bool:
        """Starts a purge in the background, adds the event for kept blocks, or sends the endpoint a command.

        A failure adds a warning event and returns false.
        """
        try:
            if action == PoolAction.PURGE:
                # This replaces no running task: the machine asks for no other purge until ``record_purge_end``.
                # ``close`` cancels the task.
                self._purge_task = spawn("purge the pool", self._purge_and_report(sample.why_purge))
            elif action == PoolAction.KEEP:
                self._events.add(
                    "info",
                    "tier.kept",
                    "the pool has kept its blocks through an unclean end of the MetaService",
                )
            elif action == PoolAction.UNMOUNT and self._endpoint is not None:
                await self._unmount_ranks(self._endpoint, sample.orphaned_ranks)
            elif self._endpoint is not None:
                await self._command_endpoint(self._endpoint, action)
        except KvtierError as error:
            self._events.add("warning", "tier.action-failed", f"{action}: {error.message}")
            return False
        return True

    async def _command_endpoint(self, endpoint: EndpointControl, action: PoolAction) -> None:
        """Sends the endpoint the command for an action. A cut also adds a warning event."""
        if action == PoolAction.SERVE:
            await endpoint.serve()
        elif action == PoolAction.RECOVER:
            await endpoint.recover()
        elif action == PoolAction.ADMIT_ALL:
            await endpoint.admit("all")
        elif action == PoolAction.CUT:
            self._events.add(
                "warning", "tier.role-lost", "a rank's role report was lost: cutting the connections once"
            )
            await endpoint.cut()

    async def _purge_and_report(self, why: str | None) -> None:
        """Purges the pool, reports the outcome to the state machine and in an event, and calls the purge callback.

        A failed purge raises nothing. ``why`` is the event's reason, unless the pool is suspected of wrong blocks.
        """
        doubt = self.doubt  # the purge's end clears it
        try:
            seconds = await self.purge()
        except (KvtierError, OSError) as error:
            self._machine.record_purge_end(ok=False, now_seconds=monotonic_seconds())
            self._events.add("error", "tier.purge-failed", str(error))
        else:
            self._machine.record_purge_end(ok=True, now_seconds=monotonic_seconds())
            occasion = "at the endpoint's demand" if doubt else "after an unclean end of the MetaService"
            self._events.add(
                "warning" if doubt else "info",
                "tier.purged",
                f"the pool was emptied {occasion} ({seconds:.1f} s): {doubt or why}",
            )
        self._on_purge_end()

    def _report_state_change(self, now_seconds: float) -> None:
        """Adds an event if the pool's state or ``purge_due`` has changed, except briefly while a client joins."""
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

    def _save_state(self) -> None:
        """Writes the state machine's state to its file if it has changed. A failure is suppressed."""
        state = self._machine.dump_state()
        if state == self._saved_state:
            return
        # With a full disk, this is tried again at the next change.
        with suppress_and_log("save the pool's state", KvtierError):
            self._state_file.write(state)
            self._saved_state = state
