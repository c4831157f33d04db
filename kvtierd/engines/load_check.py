"""Proves that an engine has loaded the weights that its keys name.

Its files are sampled before its start, again while it loads, and a last time once it generates. Only then is it ready.
If they have changed, it may have loaded the new ones or some of each, so it is restarted. If a client could reach it by
then, it may also have stored wrong blocks, which is reported once it has ended and can store no more.

The first samples are stored, so a later daemon completes the proof.
"""

from __future__ import annotations

import asyncio
import collections
import dataclasses
from collections.abc import Callable
from pathlib import PurePosixPath
from urllib.parse import urlsplit

from kvtierd.base.clock import monotonic_seconds
from kvtierd.base.tasks import Job
from kvtierd.engines.part_runs import Others
from kvtierd.errors import UnitError
from kvtierd.node.identities import Fingerprints, Identities, UnprovenLoad, paths_of
from kvtierd.node.restart_queue import Restart
from kvtierd.node.state import Node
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
    """Before each start, ``finish_last_run`` and then ``begin`` are called."""

    def __init__(self, node: Node, identities: Identities, report_wrong_blocks: ReportWrongBlocks) -> None:
        self._node = node
        self._identities = identities
        self._report_wrong_blocks = report_wrong_blocks
        self._starts: dict[str, _WatchedStart] = collections.defaultdict(_WatchedStart)
        # By unit, the file that changed during each start since the last proven one.
        self._changes: dict[str, list[str]] = collections.defaultdict(list)

    async def finish_last_run(self, unit: str) -> None:
        """Concludes a run that ended before its proof. Raises ``UnitError`` if the files keep changing."""
        if unit in self._identities.unproven:
            await self._starts[unit].reading.close()
        if unit in self._identities.unproven:  # the work that was just closed may have concluded it
            await self._conclude(unit, last_chance=True)
        if len(self._changes[unit]) >= MAX_CHANGED_STARTS:
            last_file = self._changes.pop(unit)[-1]
            raise UnitError(
                f"its weights changed during {MAX_CHANGED_STARTS} starts in a row, the last time in {last_file!a}",
                hint="let the copy finish, move that file out of the model's directory, or set weights_id",
                code="engine.weights-changing",
            )

    def begin(self, unit: str, load: UnprovenLoad, url: str | None) -> None:
        """Watches the run that starts next. ``url`` is the only way to make it compute, if there is such."""
        self._identities.unproven[unit] = load
        self._starts[unit] = start = _WatchedStart(
            read_at_seconds=monotonic_seconds() + LOADING_SECONDS,
            previous_instance=self._node.supervisor.instance(unit),
            reachable=url is None,
        )
        if url is not None:
            start.polling.start(_wait_for_port, start, url)

    def why_not_ready(self, spec: UnitSpec, instance: str, other_parts: Others) -> str | None:
        """The last readiness check. Call it only once the engine has generated a token, or need not."""
        load = self._identities.unproven.get(spec.id)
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
            start.reading.start(self._compare, spec.id)
        if load.changed:
            return _because(load.changed)
        return None if start.is_follower else f"{paths_of(load.keys)} must be read once more"

    def round(self) -> None:
        for unit, load in self._identities.unproven.items():
            start = self._starts[unit]
            view = self._node.view(unit)
            due = monotonic_seconds() >= start.read_at_seconds
            if view is not None and view.pid is not None:
                if load.changed:
                    self._restart(unit, load.changed)
                elif due:
                    start.reading.start(self._compare, unit)
            elif view is None or view.state is not UnitState.STARTING:  # else it is about to get a process
                if not start.ended:
                    start.ended = True
                    start.read_at_seconds = 0.0
                    start.reading.cancel()
                elif due:
                    start.reading.start(self._conclude, unit, last_chance=False)

    def cancel(self) -> None:
        for start in self._starts.values():
            start.reading.cancel()
            start.polling.cancel()

    def _restart(self, unit: str, changed: str) -> None:
        start = self._starts[unit]
        stops_anyway = self._node.units()[unit].state is UnitState.STOPPING
        if not stops_anyway and (start.restart is None or not start.restart.pending):
            # It may store KV under the keys of other weights, so no constraint holds this restart back.
            restart = Restart(unit, "recovery", _because(changed), drain=False, urgent=True)
            start.restart = self._node.queue_restart(restart)

    async def _compare(self, unit: str) -> None:
        """Compares the files of a running engine."""
        load = self._identities.unproven[unit]
        supervisor = self._node.supervisor
        is_last = self._starts[unit].loaded  # now: a read that began during the load proves nothing
        if is_last and not self._starts[unit].is_follower:
            supervisor.set_problem(unit, "loaded", f"reads {paths_of(load.keys)} once more")
        try:
            changed = await self._changed_file(unit)
        finally:
            supervisor.set_problem(unit, "loaded", None)
        if changed:
            self._identities.unproven[unit] = load.model_copy(update={"changed": changed})
            self._identities.save()
            supervisor.wake()
        elif changed is not None and is_last:
            self._changes.pop(unit, None)
            self._forget(unit)

    async def _conclude(self, unit: str, *, last_chance: bool) -> None:
        """Finds out whether a run that has ended without its proof may have stored wrong blocks."""
        load = self._identities.unproven[unit]
        could_store = load.uses_pool and self._starts[unit].reachable
        changed: str | None = load.changed
        if could_store and not changed:
            changed = await self._changed_file(unit)
        if changed is None:
            if not last_chance:
                return
            self._report_wrong_blocks(unit, load, f"{paths_of(load.keys)} could not be read after its start")
        elif changed:
            self._changes[unit].append(changed)
            if could_store:
                self._report_wrong_blocks(unit, load, _because(changed))
        self._forget(unit)  # after the report, so that a crash in between loses nothing

    async def _changed_file(self, unit: str) -> str | None:
        """A file that differs from before the start, "" if none does, or ``None`` if they cannot be read."""
        load = self._identities.unproven[unit]
        sampled = await self._identities.read(load.keys, load.user)
        self._starts[unit].read_at_seconds = monotonic_seconds() + LOADING_SECONDS
        return _first_difference(load.files, sampled.files) if sampled.weights else None

    def _forget(self, unit: str) -> None:
        self._starts.pop(unit).polling.cancel()
        del self._identities.unproven[unit]
        self._identities.save()


def _because(changed_file: str) -> str:
    return f"its weights changed during its start, in {changed_file!a}"


def _first_difference(before: Fingerprints, now: Fingerprints) -> str:
    for path, files in before.items():
        differing = files.items() ^ now.get(path, {}).items()
        if differing:
            name, _ = min(differing)
            return str(PurePosixPath(path, name))
    return ""


async def _wait_for_port(start: _WatchedStart, url: str) -> None:
    while await _refuses(url):  # noqa: ASYNC110 - nothing tells when another process begins to listen
        await asyncio.sleep(PORT_POLL_SECONDS)
    start.reachable = True


async def _refuses(url: str) -> bool:
    address = urlsplit(url)
    try:
        async with asyncio.timeout(CONNECT_SECONDS):
            _, writer = await asyncio.open_connection(address.hostname, address.port)
    except OSError as error:
        return isinstance(error, ConnectionRefusedError)
    writer.close()
    return False
