"""Proves that an engine has loaded the weights that its keys name.

Its files are sampled before its start, again while it loads, and a last time once it generates. Only then is it ready.
If they have changed, it may have loaded the new ones or some of each, so it is restarted. If a client could reach it by
then, it may also have stored wrong blocks, which is reported once it has ended and can store no more.

A file that was touched is also hashed again, if the keys have its hash.

The first samples are stored, so a later daemon completes the proof.
"""

import asyncio
import collections
import dataclasses
from collections.abc import Callable
from pathlib import PurePosixPath
from urllib.parse import urlsplit

from kvtierd.base.clock import monotonic_seconds
from kvtierd.base.tasks import Job, suppress_and_log
from kvtierd.engines.part_runs import PartRunsByNode
from kvtierd.errors import HostError, UnitError
from kvtierd.host.weight_readers import WeightFiles, list_hashes
from kvtierd.node.restart_queue import Restart
from kvtierd.node.state import Node
from kvtierd.node.stores.identities import Fingerprints, IdentityStore, UnprovenLoad, format_identity_paths
from kvtierd.plan.model import UnitSpec
from kvtierd.units.unit_state import UnitState

LOADING_SECONDS = 10.0  # between two reads during a start
PORT_POLL_SECONDS = 0.1
CONNECT_SECONDS = 2.0
MAX_CHANGED_STARTS = 3  # in a row
_SERVING = frozenset({UnitState.READY, UnitState.DEGRADED})

ReportWrongBlocks = Callable[[str, UnprovenLoad, str], None]
"""Called with an engine's unit, its load, and the reason why it may have stored wrong blocks."""


@dataclasses.dataclass(slots=True)
class _WatchedStart:
    reading: Job = dataclasses.field(default_factory=lambda: Job("compare the weights of an engine"))
    polling: Job = dataclasses.field(default_factory=lambda: Job("wait for the port of an engine"))
    read_at_seconds: float = 0.0
    previous_instance: str | None = None
    reachable: bool = True  # unless its port has been seen closed all the time
    is_follower: bool = False
    loaded: bool = False
    ended: bool = False
    restart: Restart | None = None


class LoadCheck:
    """Checks that the files of an engine's weights do not change while the engine loads them.

    Before each start, ``finish_last_run`` and then ``begin`` are called.
    """

    def __init__(self, node: Node, identities: IdentityStore, report_wrong_blocks: ReportWrongBlocks) -> None:
        self._node = node
        self._identities = identities
        self._report_wrong_blocks = report_wrong_blocks
        self._starts: dict[str, _WatchedStart] = collections.defaultdict(_WatchedStart)
        # By unit, the file that changed during each start since the last proven one.
        self._changes: dict[str, list[str]] = collections.defaultdict(list)

    async def finish_last_run(self, unit: str) -> None:
        """Ends the check of a run that exited before its proof, and reports if the run may have stored wrong blocks.

        Raises ``UnitError`` if the files have changed during ``MAX_CHANGED_STARTS`` starts in a row.
        """
        if unit in self._identities.unproven_loads:
            await self._starts[unit].reading.close()
        if unit in self._identities.unproven_loads:  # the work that was just closed may have concluded it
            await self._conclude_ended_run(unit, last_chance=True)
        if len(self._changes[unit]) >= MAX_CHANGED_STARTS:
            last_file = self._changes.pop(unit)[-1]
            raise UnitError(
                f"its weights changed during {MAX_CHANGED_STARTS} starts in a row, the last time in {last_file!a}",
                hint="let the copy finish, move that file out of the model's directory, or set weights_id",
                code="engine.weights-changing",
            )

    def begin(self, unit: str, load: UnprovenLoad, url: str | None) -> None:
        """Records the load of the unit's next run as unproven, and starts polling ``url`` until its port opens.

        ``url`` is the only way to make the engine compute. With ``None``, the engine counts as reachable at once.
        """
        self._identities.unproven_loads[unit] = load
        self._starts[unit] = start = _WatchedStart(
            read_at_seconds=monotonic_seconds() + LOADING_SECONDS,
            previous_instance=self._node.supervisor.instance(unit),
            reachable=url is None,
        )
        if url is not None:
            start.polling.start(_wait_for_port, start, url)

    def check_readiness(self, spec: UnitSpec, instance: str, other_parts: PartRunsByNode) -> str | None:
        """Returns why the engine is not ready, or ``None``, and starts the final comparison once it has loaded.

        An engine is ready once its load is proven. A follower part is ready unless a file has changed.

        This is the last readiness check. Call it only once the engine has generated a token, or need not.
        """
        load = self._identities.unproven_loads.get(spec.id)
        if load is None:
            return None
        start = self._starts[spec.id]
        # A follower generates nothing, and may count as ready before it loads. Its head's readiness shows that it has.
        start.is_follower = bool(other_parts) and not (spec.talk and spec.talk.generation)
        others_serve = all(part and part.state in _SERVING for part in other_parts.values())
        is_this_run = instance != start.previous_instance  # a slow probe may be of the previous run
        has_loaded = is_this_run and (others_serve or not start.is_follower)
        if has_loaded and not load.changed and not start.ended:
            start.loaded = start.reachable = True
            start.reading.start(self._compare_files, spec.id)
        if load.changed:
            return _describe_changed_weights(load.changed)
        return None if start.is_follower else f"{format_identity_paths(load.keys)} must be read once more"

    def run_round(self) -> None:
        """Starts the due comparisons of unproven loads, and queues the restart of engines whose files changed.

        For a run that has ended unproven, reports in the background if the run may have stored wrong blocks.
        """
        for unit, load in self._identities.unproven_loads.items():
            start = self._starts[unit]
            view = self._node.view(unit)
            due = monotonic_seconds() >= start.read_at_seconds
            if view is not None and view.pid is not None:
                if load.changed:
                    self._queue_urgent_restart(unit, load.changed)
                elif due:
                    start.reading.start(self._compare_files, unit)
            elif view is None or view.state is not UnitState.STARTING:  # else it is about to get a process
                if not start.ended:
                    start.ended = True
                    start.read_at_seconds = 0.0
                    start.reading.cancel()
                elif due:
                    start.reading.start(self._conclude_ended_run, unit, last_chance=False)

    def cancel(self) -> None:
        for start in self._starts.values():
            start.reading.cancel()
            start.polling.cancel()

    def _queue_urgent_restart(self, unit: str, changed_file: str) -> None:
        """Queues a restart because a file has changed, unless a restart is pending or the engine is stopping."""
        start = self._starts[unit]
        stops_anyway = self._node.units()[unit].state is UnitState.STOPPING
        if not stops_anyway and (start.restart is None or not start.restart.is_pending):
            # It may store KV under the keys of other weights, so no constraint defers this restart.
            restart = Restart(
                unit, "recovery", _describe_changed_weights(changed_file), drain=False, urgent=True
            )
            start.restart = self._node.queue_restart(restart)

    async def _compare_files(self, unit: str) -> None:
        """Reads a running engine's weights again, and stores which file has changed, if any.

        If none has and the engine had finished loading, the load is proven and its check ends.
        """
        load = self._identities.unproven_loads[unit]
        supervisor = self._node.supervisor
        is_last = self._starts[unit].loaded  # now: a read that began during the load proves nothing
        if is_last and not self._starts[unit].is_follower:
            supervisor.set_problem(unit, "loaded", f"reads {format_identity_paths(load.keys)} once more")
        try:
            changed = await self._find_changed_file(unit)
        finally:
            supervisor.set_problem(unit, "loaded", None)
        if changed:
            self._identities.unproven_loads[unit] = load.model_copy(update={"changed": changed})
            self._identities.save()
            supervisor.wake()
        elif changed is not None and is_last:
            self._changes.pop(unit, None)
            self._end_check(unit)

    async def _conclude_ended_run(self, unit: str, *, last_chance: bool) -> None:
        """Ends the check of a run that exited unproven, and reports if the run may have stored wrong blocks.

        If the files cannot be read, the check stays open; with ``last_chance``, wrong blocks are reported instead.
        """
        load = self._identities.unproven_loads[unit]
        could_store = load.uses_pool and self._starts[unit].reachable
        changed: str | None = load.changed
        if could_store and not changed:
            changed = await self._find_changed_file(unit)
        if changed is None:
            if not last_chance:
                return
            self._report_wrong_blocks(
                unit, load, f"{format_identity_paths(load.keys)} could not be read after its start"
            )
        elif changed:
            self._changes[unit].append(changed)
            if could_store:
                self._report_wrong_blocks(unit, load, _describe_changed_weights(changed))
        self._end_check(unit)  # after the report, so that a crash in between loses nothing

    async def _find_changed_file(self, unit: str) -> str | None:
        """Reads the weights, and returns a file that differs from before the start.

        Returns "" if none does, or ``None`` if the files cannot be read. Also schedules the next read.
        """
        load = self._identities.unproven_loads[unit]
        sampled = await self._identities.sample(load.keys, load.user)
        self._starts[unit].read_at_seconds = monotonic_seconds() + LOADING_SECONDS
        if not sampled.weights:
            return None
        return _first_difference(load.files, sampled.files) or await self._compare_hashes(
            load, sampled.sources.files
        )

    async def _compare_hashes(self, load: UnprovenLoad, now: WeightFiles) -> str | None:
        """Returns a hashed file that has changed between its samples; "" if none has, or ``None`` if that is unknown."""
        now = {path: now[path] for path in load.hashed if path in now}
        # A write counts even if it was undone, since the engine may have read the file in between.
        if written := _first_written_file(load.hashed, now):
            return written
        changed = None
        with suppress_and_log(f"hash {format_identity_paths(load.keys)} again", HostError):
            hashed = await self._identities.hasher.add_hashes(now, load.user)
            changed = _first_difference(list_hashes(load.hashed), list_hashes(hashed))
        return changed  # noqa: RET504 - the block may end early

    def _end_check(self, unit: str) -> None:
        """Stops watching the unit's start, and removes its unproven load from the stored state."""
        self._starts.pop(unit).polling.cancel()
        del self._identities.unproven_loads[unit]
        self._identities.save()


def _describe_changed_weights(changed_file: str) -> str:
    return f"its weights changed during its start, in {changed_file!a}"


def _first_difference(before: Fingerprints, now: Fingerprints) -> str:
    """Returns the path of the first file that was added, removed or changed, or "".

    A top-level path that only ``now`` has is ignored.
    """
    for path, files in before.items():
        differing = files.items() ^ now.get(path, {}).items()
        if differing:
            name, _ = min(differing)
            return str(PurePosixPath(path, name))
    return ""


def _first_written_file(before: WeightFiles, now: WeightFiles) -> str:
    """Returns the path of the first file that is where it was, but has another time of modification; or ""."""
    for path, files in now.items():
        for name, file in files.items():
            earlier = before[path].get(name, file)
            if earlier.real_path == file.real_path and earlier.modified_ns != file.modified_ns:
                return str(PurePosixPath(path, name))
    return ""


async def _wait_for_port(start: _WatchedStart, url: str) -> None:
    """Waits until the URL's port stops refusing connections, then marks the start as reachable."""
    while await _is_connection_refused(url):  # noqa: ASYNC110 - nothing tells when another process begins to listen
        await asyncio.sleep(PORT_POLL_SECONDS)
    start.reachable = True


async def _is_connection_refused(url: str) -> bool:
    address = urlsplit(url)
    try:
        async with asyncio.timeout(CONNECT_SECONDS):
            _, writer = await asyncio.open_connection(address.hostname, address.port)
    except OSError as error:
        return isinstance(error, ConnectionRefusedError)
    writer.close()
    return False
