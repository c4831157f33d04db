"""Applies the settings and collects the status and metrics that the verdict needs."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import json
import time
from collections.abc import Callable, Collection, Iterator, Sequence

from kvtierd.base.deadline import Deadline, WaitLimit
from kvtierd.base.http import fetch_text
from kvtierd.cli.rollout.readiness import (
    changed_units,
    check_crashed_units,
    check_halted_restarts,
    check_lost_names,
    check_new_outage,
    check_routing,
    check_units,
    find_dead_end,
    is_change_untried,
    is_start_pending,
    watched_units,
)
from kvtierd.cli.rollout.traffic_checks import (
    BATCHES_PER_WINDOW,
    find_rejection_status,
    judge_failures,
    judge_traffic,
    needs_longer_baseline,
)
from kvtierd.cli.rollout.verdict import (
    CLIENTS_CHECK,
    RolloutCheck,
    RolloutResult,
    RolloutVerdict,
    Thresholds,
    verdict_of,
)
from kvtierd.cli.rollout.window_traffic import WindowTraffic, engine_traffic, gateway_traffic, sum_traffic
from kvtierd.control.client import ControlClient
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.engines.scraper import EngineScraper, ScrapeTarget
from kvtierd.errors import DaemonUnreachableError, KvtierError
from kvtierd.gateway.client import GatewayError, scrape_gateway
from kvtierd.plan.engine import EngineObservation
from kvtierd.plan.gateway import GatewayObservation
from kvtierd.plan.model import NodePlan
from kvtierd.plugins import load_plugins
from kvtierd.settings.difference import could_restore_api_key
from kvtierd.traffic.counts import Responses, counter_increase, engine_responses, gateway_responses

GATEWAY = "the gateway"
POLL_SECONDS = 0.5
SCRAPE_SECONDS = 10.0
DAEMON_RESTART_SECONDS = 30.0
DEAD_END_SECONDS = 20.0  # for what ends by itself, such as the start of a gateway on another node
HALT_SECONDS = 6.0  # for a halt to be lifted after a try has served; daemons ask each other every 5 s


@dataclasses.dataclass(frozen=True, slots=True)
class _Scrape:
    engines: dict[str, EngineObservation]
    gateway: GatewayObservation


class RolloutWatch:
    """Applies and judges one change of one node: call ``measure_baseline``, ``apply`` and ``wait_for_verdict``.

    ``show_progress`` receives progress messages.

    Args:
        retired_names: The served names that are meant to lose their last engine.

    Attributes:
        refusing_engines: The changed engines that were seen to turn nearly all clients away.
        key_warning: Says that clients are turned away after an API key has changed. No verdict follows from that.
    """

    def __init__(
        self,
        client: ControlClient,
        limits: Thresholds,
        show_progress: Callable[[str], None],
        retired_names: Sequence[str] = (),
    ) -> None:
        self.refusing_engines: list[str] = []
        self.key_warning = ""
        self._retired_names = list(retired_names)
        self._responses_before: dict[str, Responses] = {}
        self._client = client
        self._limits = limits
        self._show_progress = show_progress
        self._plugins = load_plugins()
        self._scraper = EngineScraper(lambda url: fetch_text(url, timeout_seconds=SCRAPE_SECONDS))
        self._status_before = client.status()
        self._change = pb.ReloadReply()
        self._baseline: list[list[_Scrape]] = []  # the scrapes of each window
        self._gateway_baseline = WindowTraffic()

    def measure_baseline(self) -> None:
        """Waits for one window, or two if requests are few, and stores the traffic before the change.

        Does nothing if the window is 0, no engine or gateway runs, or apply will change nothing or be refused.
        """
        serving = any(u.kind in {"engine", "gateway"} and u.pid for u in self._status_before.units)
        plan = self._fetch_plan_if_changing() if self._limits.window_seconds and serving else None
        if plan is None:
            return
        seconds = self._limits.window_seconds
        self._show_progress(f"measuring the traffic before the change for {seconds:g} s")
        start = last = self._scrape_metrics(plan)
        while True:
            scrapes = [last]
            for deadline in _batch_deadlines(seconds):
                time.sleep(max(0.0, deadline - time.monotonic()))
                scrapes.append(self._scrape_metrics(plan))
            last = scrapes[-1]
            self._baseline.append(scrapes)
            self._gateway_baseline = gateway_traffic(start.gateway, last.gateway)
            parts = [self._gateway_baseline, *(self._sum_windows(self._baseline, [u]) for u in last.engines)]
            if not needs_longer_baseline(parts, len(self._baseline), self._limits):
                break
            self._show_progress(f"measuring for another {seconds:g} s, because there were few requests")
        self._responses_before = _responses_between(scrapes[0], last)
        # Taken again, so that what happened to units during the measurement is not blamed on the change.
        self._status_before = self._fetch_status()

    def apply(self) -> pb.ReloadReply:
        """Has the daemon apply the settings and restart the changed units; stores and returns the reply."""
        self._change = self._client.reload(restart_changed=True, retired_names=self._retired_names)
        return self._change

    @property
    def has_changed(self) -> bool:
        """Whether ``apply`` has changed a unit or a file. A changed setting alone does not count."""
        return _has_unit_or_file_changes(self._change)

    def wait_for_verdict(self) -> tuple[RolloutVerdict, list[RolloutCheck]]:
        """Waits for the units, compares the traffic with the baseline, and returns the verdict and its checks.

        A lost name in use is BAD at once. Ready units give UNCHANGED if nothing changed, and READY, without a
        comparison, if the window is 0 or a name is retired. Otherwise a changed engine that is stopped gives UNPROVEN.
        """
        if loss := check_lost_names(self._change, self._retired_names):
            return RolloutVerdict.BAD, [loss]
        plan = self._fetch_plan()
        status, checks = self._wait_ready(plan)
        if verdict_of(checks) != RolloutVerdict.GOOD or not _has_unit_or_file_changes(self._change):
            # The second argument is the verdict only if all checks have passed.
            return verdict_of(checks, RolloutVerdict.UNCHANGED), checks
        if outage := check_new_outage(self._status_before, self._change, status):
            return RolloutVerdict.BAD, [outage]
        # The clients of a retired name are meant to fail, so the traffic before is no measure.
        if not self._limits.window_seconds or self._retired_names:
            return RolloutVerdict.READY, checks
        changed = changed_units(self._change)
        if stopped := [
            u.id for u in status.units if u.id in changed and (u.kind, u.state) == ("engine", "stopped")
        ]:
            detail = f"{', '.join(stopped)} is stopped, so its change was not tried"
            return RolloutVerdict.UNPROVEN, [RolloutCheck("units", RolloutResult.UNKNOWN, detail)]
        ready = watched_units(self._status_before, self._change, status)
        traffic = self._compare_traffic(plan, ready)
        if failure := self._find_failure(ready):
            return RolloutVerdict.BAD, [failure]
        if verdict_of(traffic) != RolloutVerdict.BAD:
            _, checks = self._wait_ready(plan)  # a unit may have become degraded meanwhile
        return verdict_of(
            checks + traffic, RolloutVerdict.GOOD if traffic else RolloutVerdict.READY
        ), checks + traffic

    def _wait_ready(self, plan: NodePlan) -> tuple[pb.StatusReply, list[RolloutCheck]]:
        """Polls until the checks are decided or a restart is halted, and returns the last status and the checks.

        Also gives up at the timeout, or after ``DEAD_END_SECONDS`` in a dead end.
        """
        limit = WaitLimit(self._limits.timeout_seconds, self._limits.timeout_follows_starts)
        deadline = Deadline(limit, time.monotonic())
        workers = set(plan.gateway.workers if plan.gateway else ())
        dead_end_since: float | None = None
        halted_since: float | None = None
        while True:
            status = self._fetch_status()
            checks = [check_units(self._status_before, self._change, status, [u.id for u in plan.units])]
            engines = workers & {u.id for u in watched_units(self._status_before, self._change, status)}
            if engines and checks[0].result == RolloutResult.PASS:
                checks.append(check_routing(engines, status))
            last = checks[-1]  # a check is added only when those before it have passed
            if last.result != RolloutResult.UNKNOWN:
                return status, checks
            if (halt := check_halted_restarts(self._status_before, self._change, status)) is None:
                halted_since = None
            elif halted_since is None:
                halted_since = time.monotonic()
            elif time.monotonic() - halted_since >= HALT_SECONDS:
                return status, [halt]
            if (why := find_dead_end(self._status_before, self._change, status, last)) is None:
                dead_end_since = None
            elif dead_end_since is None:
                dead_end_since = time.monotonic()
            elif time.monotonic() - dead_end_since >= DEAD_END_SECONDS:
                return status, [*checks[:-1], self._give_up(last, status, why)]
            if is_start_pending(status):
                deadline.extend_for_start(time.monotonic())
            if deadline.has_passed(time.monotonic()):
                detail = f"after {limit.seconds:g} s, {(halt or last).detail}"
                return status, [*checks[:-1], self._give_up(last, status, detail)]
            self._show_progress(last.detail)
            time.sleep(POLL_SECONDS)

    def _give_up(self, awaited: RolloutCheck, status: pb.StatusReply, detail: str) -> RolloutCheck:
        """Returns the final form of an undecided check: still unknown if the change was not tried, else failed."""
        if awaited.name == "units" and is_change_untried(self._status_before, self._change, status):
            return RolloutCheck(awaited.name, RolloutResult.UNKNOWN, f"not tried: {detail}")
        return RolloutCheck(awaited.name, RolloutResult.FAIL, detail)

    def _compare_traffic(self, plan: NodePlan, ready: list[pb.Unit]) -> list[RolloutCheck]:
        """Measures windows until the traffic checks are final, and returns the checks.

        If a unit ends or an outage begins meanwhile, returns only that failed check. Returns no checks if ``ready`` has
        neither a serving engine nor a changed gateway.
        """
        limits = self._limits
        changed = changed_units(self._change)
        headless = {u.id for u in plan.units if u.talk and u.talk.base_url is None}
        engines = {u.id for u in ready if u.kind == "engine"} - headless
        if engines & changed:
            engines &= changed  # unchanged engines would hide a slow one
        gateway = any(u.kind == "gateway" and u.id in changed for u in ready)
        # New engines are compared with those that ran before.
        measured = {u for scrapes in self._baseline for u in scrapes[0].engines if u in scrapes[-1].engines}
        before = self._sum_windows(self._baseline, engines & measured or measured)
        windows: list[WindowTraffic] = []
        checks: list[RolloutCheck] = []
        # ``start`` stays the scrape before all windows.
        start = last = self._scrape_metrics(plan)
        final = not engines and not gateway
        while not final:
            pending = "".join(f"; {c.name}: {c.detail}" for c in checks if c.result != RolloutResult.PASS)
            self._show_progress(f"measuring window {len(windows) + 1} after the change{pending}")
            scrapes = [last]
            for deadline in _batch_deadlines(limits.window_seconds):
                if ended := self._watch_until(deadline, ready):
                    return [ended]
                scrapes.append(self._scrape_metrics(plan))
            last = scrapes[-1]
            windows.append(self._sum_windows([scrapes], engines))
            checks = []
            final = True
            if engines:
                lost = self._change.cached_blocks in {"lost", "partly_lost"}
                checks, final = judge_traffic(before, windows, limits, blocks_lost=lost)
            for unit in sorted(engines - last.engines.keys()):
                why = self._scraper.problems.get(unit, "it has no metrics, or kvtierctl lacks its plugin")
                checks.append(RolloutCheck("metrics", RolloutResult.UNKNOWN, f"{unit}: {why}"))
            if gateway:
                # Failures are counted over all windows, as for the engines.
                after = gateway_traffic(start.gateway, last.gateway)
                check, is_gateway_final = judge_failures(
                    "gateway_failures", self._gateway_baseline, after, len(windows), limits
                )
                checks.append(check)
                final = final and is_gateway_final
            judged = (engines & changed) | ({GATEWAY} if gateway else set())
            checks += self._check_clients(_responses_between(scrapes[0], last), judged)
            final = final or verdict_of(checks) == RolloutVerdict.BAD
        return checks

    def _check_clients(self, responses: dict[str, Responses], units: Collection[str]) -> list[RolloutCheck]:
        """Returns a failed check for each of these units that has served clients, and now turns nearly all away.

        Adds such engines to ``refusing_engines``. If a changed API key explains the refusals, only sets
        ``key_warning``.
        """
        checks = []
        for unit in sorted(responses.keys() & self._responses_before.keys() & set(units)):
            status = find_rejection_status(
                self._responses_before[unit], responses[unit], self._limits.window_seconds
            )
            if not status:
                continue
            detail = f"{unit} has served clients, and now nearly all get {status}"
            if could_restore_api_key(self._change.changed_settings, status):
                way_back = ", or run kvtierctl rollback" if self._change.changed_settings else ""
                self.key_warning = f"{detail}; give them the key{way_back}"
                continue
            checks.append(RolloutCheck(CLIENTS_CHECK, RolloutResult.FAIL, detail))
            if unit != GATEWAY:
                self.refusing_engines.append(unit)
        return checks

    def _find_failure(self, ready: list[pb.Unit]) -> RolloutCheck | None:
        """Returns a failed check if one of these units has crashed, or the daemon puts an outage down to the change."""
        status = self._fetch_status()
        return check_crashed_units(ready, status) or check_new_outage(
            self._status_before, self._change, status
        )

    def _watch_until(self, deadline: float, ready: list[pb.Unit]) -> RolloutCheck | None:
        """Waits for the deadline. Returns early, with the failed check, if a unit crashes or an outage begins."""
        while (left_seconds := deadline - time.monotonic()) > 0:
            time.sleep(min(POLL_SECONDS, left_seconds))
            if failure := self._find_failure(ready):
                return failure
        return None

    def _fetch_plan_if_changing(self) -> NodePlan | None:
        """Returns the plan in force; ``None`` if apply will change nothing or be refused, which apply itself reports."""
        try:
            return self._fetch_plan() if _has_unit_or_file_changes(self._client.preview_apply()) else None
        except KvtierError:
            return None

    def _fetch_plan(self) -> NodePlan:
        return NodePlan.from_stored(json.loads(self._client.get_plan(all_fields=True).plan_json))

    def _fetch_status(self) -> pb.StatusReply:
        """Returns the daemon's status, retrying through a restart of the daemon, which does not affect the units.

        Raises ``DaemonUnreachableError`` after ``DAEMON_RESTART_SECONDS``.
        """
        deadline = time.monotonic() + DAEMON_RESTART_SECONDS
        while time.monotonic() < deadline:
            with contextlib.suppress(DaemonUnreachableError):
                return self._client.status()
            time.sleep(POLL_SECONDS)
        return self._client.status()

    def _scrape_metrics(self, plan: NodePlan) -> _Scrape:
        """Returns the engines' and the gateway's metrics, without those that cannot be scraped."""
        scraper = self._scraper
        plugins = self._plugins
        targets = {
            unit.id: ScrapeTarget(unit.id, unit.metrics_urls, plugins.drivers[unit.plugin])
            for unit in plan.units
            if unit.kind == "engine" and unit.metrics_url and unit.plugin in plugins.drivers
        }
        asyncio.run(scraper.scrape(targets))
        gateway = GatewayObservation()
        if plan.gateway and (driver := plugins.gateways.get(plan.gateway.driver)):
            with contextlib.suppress(GatewayError):
                gateway = asyncio.run(scrape_gateway(plan.gateway, driver, timeout_seconds=SCRAPE_SECONDS))
        return _Scrape(
            {u: s.observation for u, s in scraper.samples.items() if u not in scraper.problems}, gateway
        )

    def _sum_windows(self, windows: Sequence[Sequence[_Scrape]], units: Collection[str]) -> WindowTraffic:
        """Returns the traffic of these engines in these windows, each of which is given by its scrapes."""
        seconds = self._limits.window_seconds
        return sum_traffic(
            [engine_traffic([s.engines for s in scrapes], units, seconds) for scrapes in windows]
        )


def _batch_deadlines(window_seconds: float) -> Iterator[float]:
    """Yields the monotonic times at which the batches of a window end that begins now.

    Skips a time that has passed, except the last, so that slow scrapes do not prolong the window.
    """
    start = time.monotonic()
    for batch in range(1, BATCHES_PER_WINDOW):
        deadline = start + window_seconds * batch / BATCHES_PER_WINDOW
        if deadline > time.monotonic():
            yield deadline
    yield start + window_seconds


def _responses_between(first: _Scrape, last: _Scrape) -> dict[str, Responses]:
    """Returns the new responses of each engine that is in both scrapes, and the gateway's under ``GATEWAY``."""
    responses = {
        unit: counter_increase(engine_responses(first.engines[unit]), engine_responses(last.engines[unit]))
        for unit in first.engines.keys() & last.engines.keys()
    }
    responses[GATEWAY] = counter_increase(gateway_responses(first.gateway), gateway_responses(last.gateway))
    return responses


def _has_unit_or_file_changes(change: pb.ReloadReply) -> bool:
    return bool(changed_units(change) or change.removed_units or change.changed_files)
