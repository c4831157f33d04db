"""Watches the running engines for hangs: probes them, degrades one that hangs and dumps its stacks.

It restarts nothing: the rule ``engine-hung`` does, by ``HangWatch.hang_reason``.
"""

import asyncio
import dataclasses
import functools
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Final

import structlog

from kvtierd.base.clock import boottime_seconds
from kvtierd.base.foreign import describe_exception
from kvtierd.base.tasks import sleep_to_tick, spawn, suppress_and_log, survive_errors
from kvtierd.engines.hangs.detector import HangDetector, HangLimits, ProcessActivity
from kvtierd.engines.hangs.probe_filter import ProbeFilter
from kvtierd.engines.hangs.processes import EngineProcesses
from kvtierd.engines.probes import EngineProbes
from kvtierd.engines.ranks import RankAddress, list_ranks
from kvtierd.engines.scraper import EngineScraper
from kvtierd.errors import KvtierError, UnitError
from kvtierd.node.state import Node
from kvtierd.plan.engine import EngineObservation
from kvtierd.plan.model import NodePlan, UnitSpec

log = structlog.get_logger(__name__)

CHECK_SECONDS: Final = 1.0
FRESH_SECONDS: Final = 5.0
PROBE_TIMEOUT_SECONDS: Final = 86400.0  # it stays open through a hang: its answer shows that the hang is over
PROBLEM_SOURCE: Final = "hang"

MAX_RANKS = 1024


class HangWatch:
    """Watches all engines of a node. ``pool_away`` returns whether calls into the pool may block now."""

    def __init__(
        self, node: Node, scraper: EngineScraper, probes: EngineProbes, pool_away: Callable[[], bool]
    ) -> None:
        self._node = node
        self._scraper = scraper
        self._probes = probes
        self._pool_away = pool_away
        self._watches: dict[tuple[str, str | None], _InstanceWatch] = {}  # by unit and instance

    def run_round(self, plan: NodePlan) -> None:
        """Starts watching engines that became ready, and stops watching instances that ended.

        A watch runs in the background: it sends probes, and degrades a hung engine and dumps its stacks.
        """
        # Each watch that is still needed moves to the new table. Those left in ``before`` are cancelled with their tasks.
        before = self._watches
        self._watches = {}
        for spec in map(self._node.supervisor.running_spec, plan.units):
            view = self._node.view(spec.id) if spec.kind == "engine" else None
            if view is not None and view.pid is not None and view.started:
                key = (spec.id, view.instance)
                existing_watch = before.pop(key, None)
                send_probe = functools.partial(
                    self._probes.send, spec, view.instance or "", timeout_seconds=PROBE_TIMEOUT_SECONDS
                )
                self._watches[key] = existing_watch or _InstanceWatch(
                    self._node, self._scraper, spec, view.pid, send_probe, self._pool_away
                )
        for watch in before.values():
            watch.cancel()

    def hang_reason(self, unit_id: str) -> str:
        """Returns why the engine's current instance counts as hung, once its stacks are dumped; else ""."""
        watch = self._find_current_watch(unit_id)
        return watch.reason if watch is not None else ""

    def suspicion(self, unit_id: str) -> str:
        """Returns why the engine's current instance may be hung, or ""."""
        watch = self._find_current_watch(unit_id)
        return watch.suspicion if watch is not None else ""

    def without_probes(self, unit_id: str, observation: EngineObservation) -> EngineObservation:
        """Passes a new observation through the engine's ``ProbeFilter``, which subtracts kvtierd's own probes."""
        watch = self._find_current_watch(unit_id)
        return watch.filter.apply(observation) if watch is not None else observation

    def cancel(self) -> None:
        """Stops watching all engines, and clears their hang problems."""
        while self._watches:
            self._watches.popitem()[1].cancel()

    def _find_current_watch(self, unit_id: str) -> _InstanceWatch | None:
        return self._watches.get((unit_id, self._node.supervisor.instance(unit_id)))


class _InstanceWatch:
    """The task that watches one engine instance. It keeps its ``spec``, since a reload does not move a running port."""

    def __init__(
        self,
        node: Node,
        scraper: EngineScraper,
        spec: UnitSpec,
        pid: int,
        send_probe: Callable[..., Awaitable[object]],
        pool_away: Callable[[], bool],
    ) -> None:
        self.reason = self.suspicion = ""
        self.filter = ProbeFilter()
        self._node = node
        self._scraper = scraper
        self._spec = spec
        self._send_probe = send_probe
        self._pool_away = pool_away
        self._processes = EngineProcesses(spec, pid)
        self._detector = HangDetector(boottime_seconds())
        self._ranks = RankHangWatch(self._send_probe_to_rank, boottime_seconds, spec.id)
        self._driver = node.plugins.drivers.get(spec.plugin or "")
        self._dumped = False  # in this stall
        self._probing: asyncio.Task[None] | None = None
        self._watching = spawn(f"hang watch {spec.id}", self._check_periodically())

    def cancel(self) -> None:
        """Cancels the watch and its probes, and clears the unit's hang problem."""
        self._watching.cancel()
        self._cancel_probe()
        self._ranks.cancel_probes()
        self._node.supervisor.set_problem(self._spec.id, PROBLEM_SOURCE, None)

    async def _check_periodically(self) -> None:
        while True:
            await sleep_to_tick(CHECK_SECONDS)
            with survive_errors(f"check {self._spec.id} for a hang"):
                await self._check_and_report()

    async def _check_and_report(self) -> None:
        """Checks for a hang and publishes the verdict, or withdraws it if the rule is off or the check raises.

        The check may send probes. A hang degrades the unit, dumps its stacks and adds an error event.
        """
        if "engine-hung" in self._node.settings.policy.off:
            await self._withdraw_verdict()
            return
        try:
            await self._publish_verdict(await self._check_for_hang())
        except Exception:
            await self._withdraw_verdict()  # a bug here must not restart an engine
            raise

    async def _withdraw_verdict(self) -> None:
        self.suspicion = ""
        await self._publish_verdict("")

    async def _check_for_hang(self) -> str:
        """Returns why the engine or one of its ranks hangs, or "". Also updates ``suspicion`` and starts due probes."""
        node = self._node
        spec = self._spec
        detector = self._detector
        limits = HangLimits(
            node.settings.policy.engine_hung,
            node.settings.policy.engine_hung_busy,
            next((e.idle_probe for e in node.engine_settings() if e.name == spec.name), 0.0),
        )
        activity = ProcessActivity()
        is_stalled = detector.is_stalled or self._ranks.is_stalled
        if is_stalled:
            engines = [(v.id, v.pid) for v in node.supervisor.views() if v.kind == "engine" and v.pid]
            activity = await asyncio.to_thread(self._processes.sample_activity, engines)
        if node.plan is None or not node.plan.emulated:  # an NPU may compute while the host sleeps
            activity = dataclasses.replace(activity, busy=True)
        observation = await self._get_observation(
            fresh=is_stalled or detector.is_probe_due(boottime_seconds(), limits)
        )
        # After the waits above, during which a probe may have ended and given the detector a later time.
        now = boottime_seconds()
        pool_away = spec.uses_pool and self._pool_away()
        reason = detector.check(now, observation, activity, limits, pool_away=pool_away)
        if spec.talk is not None and spec.talk.generation is not None and detector.is_probe_due(now, limits):
            self._cancel_probe()  # one that other requests have overtaken
            detector.record_probe_sent()
            self.filter.expect_probe()
            self._probing = spawn(f"ask {spec.id} for a token", self._probe_engine())
        if observation is not None and not reason:
            ranks = list_ranks(self._driver, observation)
            reason = self._ranks.check(ranks, observation, activity.stopped, limits, pool_away=pool_away)
        self.suspicion = detector.suspicion(now, limits) or self._ranks.suspicion
        return reason

    async def _send_probe_to_rank(self, rank: RankAddress) -> None:
        """Asks the rank for one token, and tells ``filter`` of the probe. Does nothing without ``talk.generation``."""
        if self._spec.talk is not None and self._spec.talk.generation is not None:
            self.filter.expect_probe()
            await self._send_probe(rank=rank)

    async def _get_observation(self, *, fresh: bool) -> EngineObservation | None:
        """Returns the engine's latest metrics; ``None`` if they cannot be read.

        ``fresh`` scrapes again if they are old.
        """
        scraper = self._scraper
        unit_id = self._spec.id
        sample = scraper.samples.get(unit_id)
        if sample is None or unit_id in scraper.problems:
            return None
        if fresh and boottime_seconds() - sample.at_seconds > FRESH_SECONDS:
            return await scraper.observe_now(unit_id)
        return sample.observation

    async def _probe_engine(self) -> None:
        """Sends a probe, and tells the detector whether an answer came."""
        answered = False
        try:
            await self._send_probe()
            answered = True
        except UnitError as error:
            log.debug("hang-watch.probe-failed", unit=self._spec.id, error=error.message)
        # A cancelled probe must not get here: it would mark the probe that replaced it as ended.
        self._detector.record_probe_end(boottime_seconds(), answered=answered)

    def _cancel_probe(self) -> None:
        if self._probing is not None:
            self._probing.cancel()

    async def _publish_verdict(self, reason: str) -> None:
        """Sets ``reason`` and the unit's hang problem; "" clears both.

        Once in each hang, it also dumps the stacks and adds an error event.
        """
        node = self._node
        unit_id = self._spec.id
        node.supervisor.set_problem(
            unit_id, PROBLEM_SOURCE, f"hung: {reason}" if reason else None, outage=True, has_event=True
        )
        if not self._detector.is_stalled and not reason:
            self._dumped = False
        if reason and not self._dumped:
            self._dumped = True
            logs = Path(node.settings.paths.logs)
            try:
                stacks = f"are in {await asyncio.to_thread(self._processes.dump_stacks, logs, reason)}"
            except (KvtierError, OSError) as error:
                stacks = f"could not be saved: {describe_exception(error)}"
            node.events.add("error", "engine.hung", f"hung: {reason}. Its stacks {stacks}", unit=unit_id)
        # Only after the dump: the policy restarts the engine when it sees a reason, and the stacks would be lost.
        self.reason = reason


# -- Finds a data-parallel rank that hangs while the others work, as a frozen part on another host does.
#
# The engine's summed counters keep moving then. So a rank whose own counters stand still is asked for one token.


@dataclasses.dataclass(slots=True)
class _WatchedRank:
    address: RankAddress
    detector: HangDetector
    probe: asyncio.Task[None] | None = None


class RankHangWatch:
    """One hang detector for each rank of an engine instance.

    Args:
        ask: Sends a request for one token to a rank, and waits for the answer.
        now: A monotonic clock.
        unit: Names the engine in the log.
    """

    def __init__(
        self,
        ask: Callable[[RankAddress], Awaitable[object]],
        now: Callable[[], float],
        unit: str = "an engine",
    ) -> None:
        self.suspicion = ""
        self._unit = unit
        self._ask = ask
        self._now = now
        self._ranks: dict[str, _WatchedRank] = {}
        self._probe_at_seconds = now()

    @property
    def is_stalled(self) -> bool:
        """Whether a rank's probe waits while its counters stand still."""
        return any(rank.detector.is_stalled for rank in self._ranks.values())

    def check(
        self,
        ranks: Sequence[RankAddress],
        observation: EngineObservation,
        stopped_process: str,
        limits: HangLimits,
        *,
        pool_away: bool,
    ) -> str:
        """Updates each rank's detector, and returns why a rank counts as hung, or "".

        It also starts a probe that is due, at most one in each ``idle_probe``. A silent rank is hung after the short
        limit, and sets ``suspicion`` at once, only with a ``stopped_process``: one of the engine's that a signal has
        stopped. Idle processes prove nothing, since the rank may be on another host.
        """
        activity = ProcessActivity(stopped=stopped_process)
        progress = observation.rank_progress or {}
        now = self._now()
        reasons = []
        due = []
        for address in ranks[:MAX_RANKS]:
            name = address.name
            rank = self._ranks.setdefault(name, _WatchedRank(address, HangDetector(now)))
            rank_observation = EngineObservation(progress=progress[name], paused=observation.paused)
            if reason := rank.detector.check(now, rank_observation, activity, limits, pool_away=pool_away):
                reasons.append(f"on data-parallel rank {name}, {reason}")
            if rank.detector.is_probe_due(now, limits):
                due.append(name)
        self.suspicion = (
            f"{stopped_process} is stopped by a signal" if stopped_process and self.is_stalled else ""
        )
        if due and now - self._probe_at_seconds >= limits.probe_seconds:
            name = next(name for name in self._ranks if name in due)
            rank = self._ranks[name] = self._ranks.pop(name)  # the others come first next time
            if rank.probe is not None:
                rank.probe.cancel()
            rank.detector.record_probe_sent()
            rank.probe = spawn(f"probe rank {name} of {self._unit}", self._probe_rank(name))
            self._probe_at_seconds = now
        return reasons[0] if reasons else ""

    def cancel_probes(self) -> None:
        for rank in self._ranks.values():
            if rank.probe is not None:
                rank.probe.cancel()

    async def _probe_rank(self, name: str) -> None:
        """Asks a rank for one token, and tells the rank's detector whether an answer came."""
        answered = False
        with suppress_and_log(f"probe rank {name} of {self._unit}", UnitError):
            await self._ask(self._ranks[name].address)
            answered = True
        self._ranks[name].detector.record_probe_end(self._now(), answered=answered)
