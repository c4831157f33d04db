"""Converts a node's state to Prometheus metric families, as ``metric_table`` says. No I/O."""

import math
import types
from typing import Any, Final

import prometheus_client
from prometheus_client.openmetrics import exposition as openmetrics_exposition

from kvtierd.daemon.export.metric_table import GROUPS, AgeMetric, ExporterState, Items, Labels, Metric

MAX_LABEL_CHARS: Final = 128


def metric_families(state: ExporterState) -> list[prometheus_client.Metric]:
    """Returns the families that have a value now, in table order. Items beyond ``max_items`` are dropped."""
    families = []
    for group in GROUPS:
        items = [(_sanitize_labels(labels), item) for labels, item in group.items(state)[: group.max_items]]
        for metric in group.metrics:
            if not (series := _collect_series(metric, items, state.now_seconds)):
                continue
            family = prometheus_client.Metric(metric.name.removesuffix("_total"), metric.meaning, metric.kind)
            label_names = group.labels + metric.labels
            for labels, value in series.items():
                family.add_sample(metric.name, dict(zip(label_names, labels, strict=True)), value)
            families.append(family)
    return families


def encode(families: list[prometheus_client.Metric], *, openmetrics: bool) -> bytes:
    """Returns the body of a scrape, in the text format of Prometheus or of OpenMetrics."""
    collector = types.SimpleNamespace(collect=lambda: families)
    exposition = openmetrics_exposition if openmetrics else prometheus_client
    # The table's names need no escaping. The library's default would copy each one letter by letter.
    return exposition.generate_latest(collector, escaping=openmetrics_exposition.ALLOWUTF8)  # type: ignore[no-any-return]


def _collect_series(metric: Metric[Any], items: Items[Any], now_seconds: float) -> dict[Labels, float]:
    """Returns a metric's known, finite values by label values. The time of an ``AgeMetric`` becomes an age.

    Of two values with the same labels the first counts: both would fail a scrape.
    """
    series: dict[Labels, float] = {}
    for item_labels, item in items:
        reading = metric.value(item)
        if reading is None:
            continue
        values = [((), reading)] if isinstance(reading, int | float) else reading.items()
        for key, value in values:
            if value is not None and math.isfinite(value):
                number = max(0.0, now_seconds - value) if isinstance(metric, AgeMetric) else float(value)
                label_values = key if isinstance(key, tuple) else (key,)
                metric_labels = _sanitize_labels(label_values) if metric.labels else ()
                series.setdefault(item_labels + metric_labels, number)
    return series


def _sanitize_labels(values: Labels) -> Labels:
    """Truncates label values and makes them valid UTF-8."""
    return tuple(text[:MAX_LABEL_CHARS].encode("utf-8", "replace").decode() for text in values)
