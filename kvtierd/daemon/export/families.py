"""Converts a node's state to Prometheus metric families, as the table in ``declared`` says. No I/O."""

from __future__ import annotations

import math
import types
from collections.abc import Iterator, Mapping
from typing import Any, Final

import prometheus_client
from prometheus_client.openmetrics import exposition as openmetrics_exposition

from kvtierd.daemon.export.declared import GROUPS, Age, ExporterState, Items, Labels, Metric

MAX_LABEL_CHARS: Final = 128


def metric_families(state: ExporterState) -> list[prometheus_client.Metric]:
    """The families that have a value now, in the order of the table."""
    families = []
    for group in GROUPS:
        items = group.items(state)[: group.max_items]
        for metric in group.metrics:
            family = prometheus_client.Metric(metric.name.removesuffix("_total"), metric.meaning, metric.kind)
            series: dict[Labels, float] = {}
            for labels, value in _series(metric, items, state.now_seconds):
                series.setdefault(labels, value)  # a series twice would fail the whole scrape
            for labels, value in series.items():
                family.add_sample(
                    metric.name, dict(zip(group.labels + metric.labels, labels, strict=True)), value
                )
            if series:
                families.append(family)
    return families


def encode(families: list[prometheus_client.Metric], *, openmetrics: bool) -> bytes:
    """The body of a scrape, in the text format of Prometheus or of OpenMetrics."""
    collector = types.SimpleNamespace(collect=lambda: families)
    return (openmetrics_exposition if openmetrics else prometheus_client).generate_latest(collector)  # type: ignore[no-any-return]


def _series(metric: Metric[Any], items: Items[Any], now_seconds: float) -> Iterator[tuple[Labels, float]]:
    """The label values and the number of each series that is known."""
    for item_labels, item in items:
        found = metric.value(item)
        for own, value in found.items() if isinstance(found, Mapping) else [((), found)]:
            if value is not None and math.isfinite(value):
                labels = (*item_labels, *(own if isinstance(own, tuple) else (own,)))
                number = max(0.0, now_seconds - value) if isinstance(metric, Age) else float(value)
                yield tuple(map(_label, labels)), number


def _label(text: str) -> str:
    """Truncates a label value and makes it valid UTF-8."""
    return text[:MAX_LABEL_CHARS].encode("utf-8", "replace").decode()
