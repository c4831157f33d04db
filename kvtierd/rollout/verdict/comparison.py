"""PURE: compares the traffic of each affected model by itself, since a large model would hide a small one."""

import dataclasses
from collections.abc import Collection, Sequence

from kvtierd.rollout.verdict.change_state import ChangeState
from kvtierd.rollout.verdict.checks import RolloutCheck, RolloutResult, RolloutVerdict, Thresholds, verdict_of
from kvtierd.rollout.verdict.traffic_checks import MAX_JOINED_WINDOWS, judge_failures, judge_traffic
from kvtierd.rollout.verdict.window_traffic import (
    Scrape,
    WindowTraffic,
    engine_traffic,
    gateway_traffic_by_model,
    sum_traffic,
)
from kvtierd.traffic.counts import NO_MODEL

Windows = Sequence[Sequence[Scrape]]


def needs_longer_baseline(windows: Windows, limits: Thresholds) -> bool:
    """Returns whether to measure another window before the change, because an engine or the gateway had few requests."""
    parts = [_sum_engines(windows, [unit], limits) for unit in windows[-1][-1].engines]
    parts += _sum_gateway(windows).values()
    has_too_few = any(0 < part.served < limits.min_requests for part in parts)
    return has_too_few and len(windows) < MAX_JOINED_WINDOWS


class TrafficComparison:
    """The traffic after a change, window by window, against the ``baseline``. ``state`` has the units ready."""

    def __init__(self, state: ChangeState, baseline: Windows, limits: Thresholds) -> None:
        self.window_count = 0
        self._state = state
        self._baseline = baseline
        self._limits = limits
        self._engines = state.find_compared_engines()
        self._has_gateway = any(unit.kind == "gateway" and unit.id in state.changed for unit in state.watched)
        self._windows: dict[str, list[WindowTraffic]] = {model: [] for model in self._engines}
        self._gateway_after: dict[str, WindowTraffic] = {}
        self._decided: dict[str, list[RolloutCheck]] = {}

    @property
    def is_empty(self) -> bool:
        """Whether there is neither an affected engine that serves, nor a changed gateway."""
        return not self._engines and not self._has_gateway

    def add_window(self, scrapes: Sequence[Scrape]) -> tuple[list[RolloutCheck], bool]:
        """Adds the scrapes of the next window, and returns all checks and whether they are final."""
        self.window_count += 1
        checks, is_final = self._judge_engines(scrapes)
        if self._has_gateway:
            gateway_checks, is_gateway_final = self._judge_gateway(scrapes)
            checks += gateway_checks
            is_final = is_final and is_gateway_final
        return checks, is_final or verdict_of(checks) == RolloutVerdict.BAD

    def _judge_engines(self, scrapes: Sequence[Scrape]) -> tuple[list[RolloutCheck], bool]:
        """Returns the checks of each model's engines, and whether all are final."""
        for model, units in self._engines.items():
            self._windows[model].append(_sum_engines([scrapes], units, self._limits))
        before = {model: self._sum_baseline(model) for model in self._engines}
        models = [model for model in self._engines if self._must_compare(model, before[model])]
        models = models or list(self._engines)
        blocks_lost = self._state.change.cached_blocks in {"lost", "partly_lost"}
        checks = []
        for model in models:
            # Judged again while another model is awaited, it would get more chances to fail by chance.
            found = self._decided.get(model)
            if found is None:
                found, is_final = judge_traffic(
                    before[model],
                    self._windows[model],
                    self._limits,
                    blocks_lost=blocks_lost,
                    peers=len(models),
                )
                if is_final:
                    self._decided[model] = found
            checks += [_for_model(check, model, is_named=len(self._engines) > 1) for check in found]
        last = scrapes[-1]
        for model, units in self._engines.items():
            for unit in sorted(units - last.engines.keys()):
                why = last.problems.get(unit, "it has no metrics")
                checks.append(RolloutCheck("metrics", RolloutResult.UNKNOWN, f"{unit}: {why}", model=model))
        return checks, all(model in self._decided for model in models)

    def _must_compare(self, model: str, before: WindowTraffic) -> bool:
        """Returns whether the model has changed engines or any clients. Others show what a shared unit's change does."""
        has_changed = not self._engines[model].isdisjoint(self._state.changed)
        return has_changed or any(traffic.requests for traffic in (before, *self._windows[model]))

    def _sum_baseline(self, model: str) -> WindowTraffic:
        """Returns the earlier traffic of the model's compared engines or, if those are new, of its other engines."""
        scraped = {
            unit for scrapes in self._baseline for unit in scrapes[0].engines if unit in scrapes[-1].engines
        }
        earlier = {
            unit for unit, engine in self._state.before.engines.items() if engine.model == model
        } & scraped
        return _sum_engines(self._baseline, earlier & self._engines[model] or earlier, self._limits)

    def _judge_gateway(self, scrapes: Sequence[Scrape]) -> tuple[list[RolloutCheck], bool]:
        """Returns the checks of the gateway's failures in all windows, in total and for each of several models."""
        for model, traffic in _sum_gateway([scrapes]).items():
            self._gateway_after[model] = sum_traffic(
                [self._gateway_after.get(model, WindowTraffic()), traffic]
            )
        before = _sum_gateway(self._baseline)
        # Only names that were served: clients choose the names, and other hosts' models pass this gateway too.
        models = sorted(
            model
            for model, after in self._gateway_after.items()
            if model != NO_MODEL and after.requests and before.get(model, WindowTraffic()).served
        )
        rows = [NO_MODEL, *models] if len(models) > 1 else [NO_MODEL]
        checks = []
        are_final = True
        for model in rows:
            check, is_final = judge_failures(
                "gateway_failures",
                before.get(model, WindowTraffic()),
                self._gateway_after[model],
                self.window_count,
                self._limits,
                peers=len(rows),
            )
            checks.append(_for_model(check, model, is_named=model != NO_MODEL))
            are_final = are_final and is_final
        return checks, are_final


def _for_model(check: RolloutCheck, model: str, *, is_named: bool) -> RolloutCheck:
    detail = f"{model}: {check.detail}" if is_named else check.detail
    return dataclasses.replace(check, model=model, detail=detail)


def _sum_engines(windows: Windows, units: Collection[str], limits: Thresholds) -> WindowTraffic:
    """Returns the traffic of these engines in these windows."""
    seconds = limits.window_seconds
    return sum_traffic([engine_traffic([s.engines for s in scrapes], units, seconds) for scrapes in windows])


def _sum_gateway(windows: Windows) -> dict[str, WindowTraffic]:
    """Returns the gateway's traffic by model, from the first to the last scrape that it has answered."""
    answers = [scrape.gateway for scrapes in windows for scrape in scrapes if scrape.gateway is not None]
    return gateway_traffic_by_model(answers[0], answers[-1]) if answers else {NO_MODEL: WindowTraffic()}
