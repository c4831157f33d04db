"""Generates docs/metrics.md from the exporter's table of metrics and from the alert rules."""

import re
import textwrap
from collections.abc import Iterator, Mapping
from typing import Any, Final

import yaml

from kvtierd.daemon.export.families import MAX_LABEL_CHARS
from kvtierd.daemon.export.metric_table import GROUPS, WINDOW_NAMES

INTRODUCTION: Final = """\
# Metrics and alerts

<!-- Generated from kvtierd/daemon/export/metric_table.py and docs/dashboards/alerts.yaml: \
UPDATE_GOLDENS=1 pytest tests/unit/packaging/test_metrics_page.py -->

This page lists every [metric](#metrics) that kvtierd exports and every [alert](#alerts) with what to do about it.
[observability.md](observability.md) says how to connect Prometheus.

## Metrics

- **Hit rates are per tier:** 80 % in L3 means 80 % of the tokens that L1 and L2 missed.
- **Rates come from counters.** A `window` ({windows}) appears once it is full. Counters continue over a restart of their
  source and reset with kvtierd.
- **Ratios and quantiles cannot be summed or averaged** over engines or nodes. For a combined hit rate, divide the summed
  rates of `kvtierd_engine_hit_tokens_total` and `kvtierd_engine_query_tokens_total`. For combined quantiles, scrape the
  engines' histograms.
- **The cache's benefit** is `rate(kvtierd_saved_tokens_total[1h])`.
- **Unknown values are not exported**, nor are implausible ones: NaN, negative or falling counts, and more hits than lookups.
- **The labels** `unit` and `engine` have the form `kvtier-KIND-NAME`."""

# Heading -> the words after "kvtierd_" with which the names of its metrics begin.
SECTIONS: Final[Mapping[str, str]] = {
    "The clients of each model": "model",
    "The node and its units": "build emulated problem problems paused picture policy tier saved unit exporter",
    "Engines": "engine",
    "The pool": "pool",
    "SSDs": "ssd",
    "The gateway": "gateway",
    "The teams": "team",
    "The host and its NPUs": "host npu",
    "The cluster": "cluster peer",
}
REMARKS: Final[Mapping[str, str]] = {
    "Engines": "TTFT is the time to the first token. `kvtierd_engine_l3_saving_*` and `kvtierd_engine_l3_load_*` need"
    " vllm-ascend 0.35 or later. If many requests are saving for a long time, writes to the pool are slow.",
    "The pool": "These exist only on the master. A high turnover with a falling hit rate means that the pool is too"
    " small.\n\nLayer-wise loads count in `kvtierd_engine_hit_tokens_total`, and under `LOADS` in the clients of"
    " `kvtierctl status --all`. The MetaService does not count them as gets, and takes the two queries of each for"
    " lookups that hit, so a hit rate computed from `kvtierd_pool_*` is too high.",
    "SSDs": "Each node exports its own disks.",
    "The gateway": "These exist only where a gateway runs. kvtierd scrapes it every 5 s; what it answers after its last"
    " scrape before a restart is not counted.",
    "The teams": "Each gateway counts its own requests, so sum over the nodes. `team` is the name of a key. A gateway counts"
    " 1,000 pairs of team and model, and further teams as `(other)`; its log has them all."
    " [Teams](teams.md#why-a-request-missed) explains the reasons of a miss.",
    "The cluster": "`kvtierd_cluster_*` exist only in a cluster, and `kvtierd_peer_*` only on the master.",
}
# The first label of a group of metrics -> what the group's limit counts.
LIMIT_NOUNS: Final[Mapping[str, str]] = {
    "unit": "units",
    "engine": "engines",
    "segment": "segments",
    "numa": "NUMA nodes",
    "device": "dies",
    "node": "peers",
}

ALERTS: Final = """\
## Alerts

[dashboards/](dashboards/) has the rules, `alerts.yaml`, and Grafana dashboards for a cluster, a node, an engine and a
gateway. The severities are `critical` (look now), `warning` (today) and `info` (when there is time). Each alert carries
the text below as its annotation `description`.

- **Several clusters** in one Prometheus need the label `cluster` on every target; a standalone node counts as a cluster.
  Dashboards show the one that is chosen under "Cluster". With a single cluster, the label can be left out.
- **`runbook_url`** is a `file://` link to the alert's section in the package's copy of this page. For a link that works
  in a chat or a mail, publish the docs where Markdown is rendered, and name that directory in Prometheus' configuration:

```yaml
global:
  external_labels: { kvtierd_docs: "https://docs.example.com/kvtierd" }
```

Prometheus adds external labels to the series that it writes to remote storage. To avoid that, replace `file:///usr/share/doc/kvtierd`
in your copy of `alerts.yaml` instead."""


def render(rules_text: str) -> str:
    """Returns the whole page as Markdown, given the text of alerts.yaml."""
    windows = ", ".join(f"`{name}`" for name in WINDOW_NAMES.values())
    blocks = [
        INTRODUCTION.format(windows=windows),
        *_render_metric_sections(),
        *_render_limits_section(),
        ALERTS,
    ]
    for rule in alert_rules(rules_text):
        blocks += _render_alert_section(rule)
    return "\n\n".join(blocks) + "\n"


def alert_rules(rules_text: str) -> list[dict[str, Any]]:
    """Returns the alerts of all groups in alerts.yaml, in the file's order, without the recording rules."""
    groups = yaml.safe_load(rules_text)["groups"]
    return [rule for group in groups for rule in group["rules"] if "alert" in rule]


def _wrap_paragraph(text: str) -> str:
    return textwrap.fill(text, 130, break_on_hyphens=False, break_long_words=False)


def _render_metric_sections() -> Iterator[str]:
    heading_of = {word: heading for heading, words in SECTIONS.items() for word in words.split()}
    rows: dict[str, list[str]] = {heading: [] for heading in SECTIONS}
    for group in GROUPS:
        for metric in group.metrics:
            labels = ", ".join(f"`{label}`" for label in (*group.labels, *metric.labels)) or "-"
            row = f"| `{metric.name}` | {metric.kind} | {labels} | {metric.meaning} |"
            rows[heading_of[metric.name.split("_")[1]]].append(row)
    for heading in SECTIONS:
        yield f"### {heading}"
        yield from (
            _wrap_paragraph(paragraph) for paragraph in REMARKS.get(heading, "").split("\n\n") if paragraph
        )
        yield "\n".join(["| metric | type | labels | meaning |", "|---|---|---|---|", *rows[heading]])


def _render_limits_section() -> Iterator[str]:
    *most, last = (f"{group.max_items} {LIMIT_NOUNS[group.labels[0]]}" for group in GROUPS if group.max_items)
    yield "### Limits"
    yield _wrap_paragraph(
        f"The exporter shows at most {', '.join(most)} and {last}; `kvtierd_exporter_left_out` counts the rest."
        f" The value of a label has at most {MAX_LABEL_CHARS} characters."
    )


def _render_alert_section(rule: Mapping[str, Any]) -> Iterator[str]:
    when = f"when its condition has held for `{rule['for']}`" if "for" in rule else "at once"
    # A runbook is read as plain text by whoever is paged, so it names pages without Markdown's links.
    runbook = re.sub(r"\b([a-z-]+\.md)(#[\w-]+)?", r"[\1](\g<0>)", rule["annotations"]["description"])
    yield f"### {rule['alert']}"
    yield f"Severity: `{rule['labels']['severity']}`. It fires {when}."
    yield _wrap_paragraph(runbook)
