"""Extracts selected metrics from Prometheus text, for ``EngineDriver.observe``.

Engines export hundreds of series and a driver reads a handful of them, every second, for every engine.
"""

import functools
import math
import re
from collections.abc import Collection, Mapping
from typing import Final, NamedTuple

# What follows a sample's name: labels (a quoted value may hold braces and escapes), the value, perhaps a time stamp.
_AFTER_NAME: Final = re.compile(
    r'(?:\{(?P<labels>(?:[^"}\n]++|"(?:[^"\\\n]++|\\.)*+")*+)\})?'
    r"[ \t]+(?P<value>[^\s]+)(?:[ \t]+-?\d+)?[ \t]*\r?(?:\n|\Z)"
)
_LABEL: Final = re.compile(r'(?:^|,)\s*(\w+)\s*=\s*"((?:[^"\\]++|\\.)*+)"')
_MAX_CACHED_LABELS_CHARS: Final = 512
_ESCAPE: Final = re.compile(r"\\(.)")


class Sample(NamedTuple):
    """One sample: its labels, which must not be changed, and its value, which is finite."""

    labels: Mapping[str, str]
    value: float


def read_samples(metrics_text: str, names: Collection[str]) -> dict[str, list[Sample]]:
    """Returns the samples of exactly these names, by name; a name without any is left out.

    Several times faster than a general parser, because lines of other names are not looked at. NaN and infinities are
    left out: a ratio whose denominator is still zero is unknown.

    Raises:
        ValueError: A line of one of these names is not a sample.
    """
    # With this, the first line too follows a line feed, so one search finds a name at the start of any line.
    text = f"\n{metrics_text}"
    samples: dict[str, list[Sample]] = {}
    for name in names:
        start = f"\n{name}"
        at = 0
        while (at := text.find(start, at)) >= 0:
            after = at + len(start)
            if text[after : after + 1] in {"{", " ", "\t", "\n", ""}:  # else it is a longer name
                match = _AFTER_NAME.match(text, after)
                if match is None:
                    raise ValueError(f"not a Prometheus sample: {text[at + 1 : at + 200].splitlines()[0]!r}")
                value = _parse_value(name, match["value"])
                if math.isfinite(value):
                    labels = match["labels"] or ""
                    read = _parse_labels_cached if len(labels) <= _MAX_CACHED_LABELS_CHARS else _parse_labels
                    samples.setdefault(name, []).append(Sample(read(labels), value))
            at = after
    return samples


def parse_sample(line: str) -> tuple[str, Mapping[str, str], float]:
    """Returns one line's name, labels and value, which may be NaN or infinite. Raises ``ValueError``."""
    name = line.partition("{")[0].partition(" ")[0]
    match = _AFTER_NAME.match(line, len(name))
    if match is None:
        raise ValueError(f"not a Prometheus sample: {line[:200]!r}")
    return name, _parse_labels(match["labels"] or ""), _parse_value(name, match["value"])


def read_buckets(samples: Mapping[str, list[Sample]], name: str) -> dict[float, int] | None:
    """Returns a histogram as upper bound -> cumulative count over all label sets; ``None`` when it is not there.

    Args:
        samples: What ``read_samples`` found.
        name: The buckets' name, ``..._bucket``.

    A series whose bound is no number is left out, and so are counts of bounds that not all label sets have: a sum over
    different ones would not be cumulative.
    """
    bounds: dict[float, list[float]] = {}
    for sample in samples.get(name, ()):
        try:
            bound = float(sample.labels.get("le", ""))
        except ValueError:
            continue
        if not math.isnan(bound):
            bounds.setdefault(bound, []).append(sample.value)
    label_sets = max((len(values) for values in bounds.values()), default=0)
    counts = {b: int(sum(v)) for b, v in sorted(bounds.items()) if len(v) == label_sets}
    return counts or None


def only_samples(metrics_text: str, names: Collection[str]) -> str:
    """Returns the lines of a Prometheus text that are samples of these names, for a parser of one's own.

    Parsing only those costs a tenth of the time. Comment lines go too, so a parser sees the samples as untyped, under
    their full names.
    """
    lines = _sample_line_pattern(frozenset(names)).findall(metrics_text)
    return "\n".join(lines) + "\n" if lines else ""


@functools.lru_cache(maxsize=32)
def _sample_line_pattern(names: frozenset[str]) -> re.Pattern[str]:
    choice = "|".join(re.escape(name) for name in sorted(names))
    return re.compile(rf"^(?:{choice})(?=[{{ ]).*$", re.MULTILINE)


def _parse_value(name: str, text: str) -> float:
    """Returns the text as a float, or raises a ``ValueError`` that names the metric."""
    try:
        return float(text)
    except ValueError:
        raise ValueError(f"{name} is {text[:40]!r}, not a number") from None


def _parse_labels(text: str) -> Mapping[str, str]:
    labels = dict(_LABEL.findall(text))
    if "\\" in text:
        labels = {name: _ESCAPE.sub(_unescape_character, value) for name, value in labels.items()}
    return labels


# An engine's labels are the same at every scrape. The cache is bounded in entries and label length.
_parse_labels_cached = functools.lru_cache(maxsize=1024)(_parse_labels)


def _unescape_character(match: re.Match[str]) -> str:
    return "\n" if match[1] == "n" else match[1]
