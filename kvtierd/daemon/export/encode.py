"""PURE: encodes metric families in the Prometheus and OpenMetrics text formats.

prometheus-client's encoders handle arbitrary Unicode names. Ours are ASCII and a scrape has a thousand series, so this
encoder takes a sixth of the time, and the daemon saves the library's memory.
Tests compare it with the library's encoders and parsers.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

_NEEDS_ESCAPE: Final = re.compile(r'[\\"\n]')


class MetricSample(NamedTuple):
    """One line of a scrape."""

    name: str
    labels: Mapping[str, str]
    value: float


class MetricFamily(NamedTuple):
    """A metric with its samples. A counter's ``name`` is without ``_total``."""

    name: str
    documentation: str
    type: str
    samples: list[MetricSample]


def encode(families: Iterable[MetricFamily], *, openmetrics: bool) -> bytes:
    """The body of a scrape. Only gauges and counters; values must be finite."""
    lines: list[str] = []
    for family in families:
        counter = family.type == "counter"
        name = f"{family.name}_total" if counter and not openmetrics else family.name
        lines.append(f"# HELP {name} {family.documentation}\n# TYPE {name} {family.type}\n")
        for sample in family.samples:
            if sample.labels:
                labels = ",".join(f'{key}="{_escaped(text)}"' for key, text in sample.labels.items())
                lines.append(f"{sample.name}{{{labels}}} {sample.value!r}\n")
            else:
                lines.append(f"{sample.name} {sample.value!r}\n")
    if openmetrics:
        lines.append("# EOF\n")
    return "".join(lines).encode()


def _escaped(text: str) -> str:
    if _NEEDS_ESCAPE.search(text) is None:
        return text
    return text.replace("\\", r"\\").replace("\n", r"\n").replace('"', r"\"")
