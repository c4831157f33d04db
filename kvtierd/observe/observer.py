"""Polls a node's sources and produces its snapshots.

The MetaService's metrics, its log, the gateway, the host's files and npu-smi are polled independently, each with a
deadline. A poll that is still running is neither awaited again nor started twice. Engine and pool state are collected
elsewhere and read through ``Sources``.
"""

import asyncio
import contextlib
import dataclasses
from collections.abc import Awaitable, Callable, Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

import structlog

from kvtierd.base.clock import boottime_seconds
from kvtierd.base.http import TlsFiles
from kvtierd.base.tasks import Job, next_tick
from kvtierd.errors import KvtierError
from kvtierd.host.memory import SHM
from kvtierd.host.view import HostView
from kvtierd.memcache.health import PoolState
from kvtierd.memcache.rest import MetaClient
from kvtierd.observe.curve import PoolCurve
from kvtierd.observe.derive import EngineSample, NodeSample, PoolSample, SnapshotBuilder
from kvtierd.observe.evictions import eviction_notes, pool_evictions
from kvtierd.observe.host import NpuWatch, read_host
from kvtierd.observe.logs.follow import LogFollower, PositionStore
from kvtierd.observe.logs.meta_log import MetaLogCounts
from kvtierd.observe.meta_metrics import MetaMetrics, parse_meta_metrics
from kvtierd.observe.snapshot import (
    DiskSnapshot,
    EngineIdentity,
    GatewaySnapshot,
    HealingSnapshot,
    HostSnapshot,
    Snapshot,
)
from kvtierd.plan.shares import EngineShare
from kvtierd.plan.unit_memory import UnitMemory

log = structlog.get_logger(__name__)

META_SECONDS: Final = 2.0
META_TIMEOUT_SECONDS: Final = 2.0
HOST_SECONDS: Final = 5.0
WAIT_SECONDS: Final = 0.25
"""How long a snapshot waits for the polls that its step started."""
MAX_LOG_BLOCKS_PER_POLL: Final = 64
POSITIONS_FILE: Final = "log-positions.json"


class Poll(NamedTuple):
    """Another package's poll, which the observer runs at this interval while ``wanted`` returns true."""

    interval_seconds: float
    wanted: Callable[[], bool]
    run: Callable[[], Awaitable[None]]


@dataclasses.dataclass(frozen=True, slots=True)
class Sources:
    """Non-blocking callbacks for the node's state. One that raises leaves its part of the snapshot unknown.

    Attributes:
        node: This node's name.
        cluster: The master's name ("" if unknown), and whether it is this node.
        engines: The engines with their latest observations.
        pool: The MetaService; ``None`` if another node runs it.
        headroom_bytes, holders, shares, units, room_bytes: See ``HostSnapshot``.
        peers, engines_elsewhere, curve, healing: See ``Snapshot``.
        shm_directory: The directory that the units see as /dev/shm.
        meta_tls: Client certificate for an ``https://`` metrics URL.
        gateway: ``None`` unless this node runs one.
        disks: This node's ``[pool] ssd``.
        polls: What keeps ``gateway``, ``disks`` and ``units`` up to date, by the name under which a fault is reported.
    """

    node: Callable[[], str]
    cluster: Callable[[], tuple[str, bool]]
    engines: Callable[[], Sequence[EngineSample]] = tuple
    pool: Callable[[], PoolSample | None] = lambda: None
    headroom_bytes: Callable[[], int] = lambda: 0
    shm_directory: Callable[[], str] = lambda: SHM
    holders: Callable[[], tuple[str, ...]] = tuple
    shares: Callable[[], tuple[EngineShare, ...]] = tuple
    units: Callable[[], tuple[UnitMemory, ...]] = tuple
    room_bytes: Callable[[HostSnapshot], int | None] = lambda _: None
    peers: Callable[[], Sequence[HostSnapshot]] = tuple
    engines_elsewhere: Callable[[], Sequence[EngineIdentity]] = tuple
    meta_tls: Callable[[], TlsFiles | None] = lambda: None
    gateway: Callable[[], GatewaySnapshot | None] = lambda: None
    disks: Callable[[], Sequence[DiskSnapshot]] = tuple
    curve: Callable[[], PoolCurve | None] = lambda: None
    healing: Callable[[], HealingSnapshot | None] = lambda: None
    polls: Mapping[str, Poll] = dataclasses.field(default_factory=dict)


class Observer:
    """Polls at each ``step``; ``snapshot`` is the result of the last one.

    Args:
        sources: Callbacks for the node's state.
        view: Access to the host's files and npu-smi.
        state_dir: Where log positions are saved across restarts, if anywhere.
        clock: CLOCK_BOOTTIME in seconds.
        meta_seconds: Scrape interval for the MetaService.
        host_seconds: Poll interval for the host's files.
    """

    def __init__(
        self,
        sources: Sources,
        *,
        view: HostView | None = None,
        state_dir: Path | None = None,
        clock: Callable[[], float] = boottime_seconds,
        meta_seconds: float = META_SECONDS,
        host_seconds: float = HOST_SECONDS,
    ) -> None:
        self.snapshot: Snapshot | None = None
        # By the name of a source or a poll. The two must not share a name, or one would clear the other's fault.
        self.faults: dict[str, str] = {}
        self._sources = sources
        self._view = view if view is not None else HostView()
        self._clock = clock
        self._builder = SnapshotBuilder()
        self._meta_scraper = _MetaScraper()
        self._log_reader = _MetaLogReader(state_dir / POSITIONS_FILE if state_dir is not None else None)
        self.npus = NpuWatch(self._view)
        self._host: HostSnapshot | None = None
        self._pool_state: PoolState | None = None
        self._pool_state_at_seconds: float | None = None
        # The names in ``sources.polls`` must differ from these three. An interval of 0 means every step.
        self._polls = {
            "meta": _Poller("meta", meta_seconds),
            "log": _Poller("log", 0.0),
            **{name: _Poller(name, poll.interval_seconds) for name, poll in sources.polls.items()},
            "host": _Poller("host", host_seconds),
        }

    async def step(self) -> Snapshot:
        """Starts the polls that are due, waits briefly and returns a snapshot. A failing source never raises."""
        now = self._clock()
        node = self._read_source("node", self._sources.node, "")
        pool = self._read_source("pool", self._sources.pool, None)
        started: list[Job] = []
        self._meta_scraper.track_instance(pool)
        if pool is not None and pool.instance is not None and (url := pool.metrics_base_url) is not None:
            tls = self._read_source("tls", self._sources.meta_tls, None)
            client = MetaClient(url, timeout_seconds=META_TIMEOUT_SECONDS, tls=tls)
            started += self._polls["meta"].start_if_due(
                now, lambda: self._meta_scraper.poll(client, self._clock)
            )
        log_file = Path(pool.log_file) if pool is not None and pool.log_file else None
        started += self._polls["log"].start_if_due(now, lambda: self._log_reader.poll(log_file, now))
        started += self._polls["host"].start_if_due(now, lambda: self._poll_host(node))
        for name, poll in self._sources.polls.items():
            if self._read_source(f"{name} wanted", poll.wanted, False):
                started += self._polls[name].start_if_due(now, poll.run)
        self.npus.poll_if_due(now)
        # A timeout ends only the wait. The poll goes on for a later snapshot, until ``close`` cancels it.
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(WAIT_SECONDS):
                for job in started:
                    with contextlib.suppress(Exception):  # the job has logged it
                        await job.wait()
        self._collect_faults()
        self.snapshot = self.build_snapshot()
        return self.snapshot

    def build_snapshot(self) -> Snapshot:
        """Records the sources' latest samples, and returns a new snapshot without I/O.

        Works between steps and before the first, and leaves ``snapshot`` as it is.
        """
        now = self._clock()
        master, is_master = self._read_source("cluster", self._sources.cluster, ("", False))
        return self._builder.record_sample(
            NodeSample(
                now_seconds=now,
                node=self._read_source("node", self._sources.node, ""),
                master=master,
                is_master=is_master,
                engines=tuple(self._read_source("engines", self._sources.engines, ())),
                pool=self._collect_pool_sample(now),
                host=self._build_host_snapshot(),
                disks=tuple(self._read_source("disks", self._sources.disks, ())),
                curve=self._read_source("curve", self._sources.curve, None),
                healing=self._read_source("healing", self._sources.healing, None),
                gateway=self._read_source("gateway", self._sources.gateway, None),
                peers=tuple(self._read_source("peers", self._sources.peers, ())),
                engines_elsewhere=tuple(
                    self._read_source("engines elsewhere", self._sources.engines_elsewhere, ())
                ),
            )
        )

    def notes(self) -> list[str]:
        return eviction_notes(pool_evictions(self.build_snapshot()))

    async def close(self) -> None:
        """Cancels running polls and saves the log positions."""
        for poll in self._polls.values():
            await poll.job.close()
        await self.npus.close()
        self._log_reader.close()

    def _read_source[T](self, name: str, source: Callable[[], T], default: T) -> T:
        """Returns the result of ``source``, or ``default`` if it raises, and sets or clears ``faults[name]``."""
        try:
            answer = source()
        except Exception as error:  # a failing source leaves only its own part unknown
            if name not in self.faults:
                log.exception("observe.source-failed", source=name)
            self.faults[name] = f"{type(error).__name__}: {error}"
            return default
        self.faults.pop(name, None)
        return answer

    def _collect_faults(self) -> None:
        """Updates ``faults`` with the last error of each poll and of the log reader."""
        for name, poll in self._polls.items():
            if poll.fault:
                self.faults[name] = poll.fault
            else:
                self.faults.pop(name, None)
        if self._log_reader.problem:
            self.faults["log"] = self._log_reader.problem

    def _collect_pool_sample(self, now: float) -> PoolSample | None:
        """Returns the pool's sample with the latest metrics and log counts; ``None`` if another node has the pool.

        Records when a new REST response was first seen, and discards the metrics of a previous instance.
        """
        pool = self._read_source("pool", self._sources.pool, None)
        self._meta_scraper.track_instance(pool)
        if pool is None:
            self._pool_state = None
            self._pool_state_at_seconds = None
            return None
        # The state is dated when its object is first seen. Identity counts, since a new answer can equal the last.
        if pool.state is not self._pool_state:
            self._pool_state = pool.state
            self._pool_state_at_seconds = now if pool.state is not None else None
        return dataclasses.replace(
            pool,
            state_at_seconds=self._pool_state_at_seconds,
            metrics=self._meta_scraper.metrics,
            metrics_at_seconds=self._meta_scraper.at_seconds,
            metrics_problem=self._meta_scraper.problem,
            log=self._log_reader.counts,
        )

    async def _poll_host(self, node: str) -> None:
        """Reads the host's memory in a thread, and stores the result for later snapshots."""
        at_seconds = self._clock()
        self._host = await asyncio.to_thread(
            read_host,
            self._view,
            node,
            at_seconds,
            headroom_bytes=self._read_source("headroom", self._sources.headroom_bytes, 0),
            shm_directory=self._read_source("shm", self._sources.shm_directory, SHM),
        )

    def _build_host_snapshot(self) -> HostSnapshot | None:
        """Returns the last reading of the host with its present holders, shares, units, NPUs and room, if any."""
        host = self._host
        if host is None:
            return None
        current_host = dataclasses.replace(
            host,
            holders=self._read_source("holders", self._sources.holders, ()),
            shares=self._read_source("shares", self._sources.shares, ()),
            units=self._read_source("units", self._sources.units, ()),
            npus=self.npus.npus,
            npus_at_seconds=self.npus.at_seconds,
            npu_problem=self.npus.problem,
        )
        room = self._read_source("room", lambda: self._sources.room_bytes(current_host), None)
        return dataclasses.replace(current_host, room_bytes=room)


class _Poller:
    """A periodic poll that never overlaps itself. ``fault`` is the error of its last run, or ""."""

    def __init__(self, name: str, interval_seconds: float) -> None:
        self._name = name
        self.fault = ""
        self._interval_seconds = interval_seconds
        self._next_seconds = float("-inf")
        self.job = Job(f"polling {name}")

    def start_if_due(self, now_seconds: float, poll: Callable[[], Awaitable[None]]) -> list[Job]:
        """Starts the poll if it is due and not running. Returns a list with the started job, or an empty list."""
        if now_seconds < self._next_seconds or not self.job.start(self._run_poll, poll):
            return []
        self._next_seconds = next_tick(now_seconds, self._interval_seconds)
        return [self.job]

    async def _run_poll(self, poll: Callable[[], Awaitable[None]]) -> None:
        """Runs the poll and sets or clears ``fault``. A ``KvtierError`` is logged; other errors are raised again."""
        try:
            await poll()
        except Exception as error:
            self.fault = f"{type(error).__name__}: {error}"
            if not isinstance(error, KvtierError):
                raise  # the job logs and counts it, so the status shows a poll that keeps failing
            log.warning("observe.poll-failed", source=self._name, error=self.fault)
        else:
            self.fault = ""


class _MetaScraper:
    """The latest metrics of the current MetaService instance."""

    def __init__(self) -> None:
        self.metrics: MetaMetrics | None = None
        self.at_seconds: float | None = None
        self.problem = ""
        self._instance: str | None = None
        self._parsed_text = ""
        self._parsed: MetaMetrics | None = None

    def track_instance(self, pool: PoolSample | None) -> None:
        """Records the MetaService's instance id, and discards the metrics if the id has changed."""
        instance = pool.instance if pool is not None else None
        if instance != self._instance:
            self._instance = instance
            self.metrics = None
            self.at_seconds = None
            self.problem = ""

    async def poll(self, client: MetaClient, clock: Callable[[], float]) -> None:
        """Scrapes the MetaService, and stores the metrics or the problem unless the instance has changed meanwhile."""
        instance = self._instance
        try:
            text = await client.metrics_text()
            at_seconds = clock()
            if self._parsed is None or self._parsed_text != text:
                # In a thread: a malformed body can be slow to parse.
                self._parsed = await asyncio.to_thread(parse_meta_metrics, text)
                self._parsed_text = text
        except KvtierError as error:
            if instance == self._instance:
                # The check above keeps a failure of the previous instance from being blamed on a new one.
                self.problem = ": ".join(filter(None, (error.message, error.why)))
            return
        if instance == self._instance:  # it may have restarted during the scrape
            self.metrics = self._parsed
            self.at_seconds = at_seconds
            self.problem = ""


class _MetaLogReader:
    """Follows mmc-meta.log and counts its lines; the position survives restarts."""

    def __init__(self, positions_file: Path | None) -> None:
        self.counts: MetaLogCounts | None = None
        self.problem = ""
        self._store = PositionStore(positions_file) if positions_file is not None else None
        self._path: Path | None = None
        # It keeps the log open. ``close`` closes it when the path changes and when the observer closes.
        self._follower: LogFollower | None = None

    async def poll(self, path: Path | None, now_seconds: float) -> None:
        """Reads the log's new lines into ``counts``, in a thread."""
        # ``_Poller`` runs one poll at a time, so two reads never overlap. Cancelling a poll does not stop its thread.
        await asyncio.to_thread(self._read_new_lines, path, now_seconds)

    def close(self) -> None:
        """Saves the position and closes the log."""
        if self._follower is not None:
            self._save_position(0.0, at_once=True)
            self._follower.close()
            self._follower = None

    def _read_new_lines(self, path: Path | None, now_seconds: float) -> None:
        """Adds the log's new lines to ``counts`` and saves the position, after switching files if ``path`` has changed.

        A file without a saved position is followed from its end. A ``path`` of ``None`` only closes the log.
        """
        if path != self._path:
            self.close()
            self._path = path
            if path is not None:
                self._follower = LogFollower(path, self._store.get(path) if self._store else None)
        if self._follower is None:
            return
        if self.counts is None:
            self.counts = MetaLogCounts()
        for _ in range(MAX_LOG_BLOCKS_PER_POLL):
            lines = self._follower.read()
            if not lines:
                break
            self.counts.add(lines)
        self.counts.readable = not self._follower.problem and self._follower.position is not None
        self._save_position(now_seconds)
        self.problem = self._follower.problem or (self._store.problem if self._store else "")

    def _save_position(self, now_seconds: float, *, at_once: bool = False) -> None:
        """Saves the log's position, if there is a store: at most every 30 s, unless ``at_once`` is set."""
        if self._store is not None and self._follower is not None and self._path is not None:
            self._store.save({self._path: self._follower}, now_seconds, at_once=at_once)
