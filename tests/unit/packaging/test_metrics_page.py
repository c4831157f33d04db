"""docs/metrics.md is what the table of metrics and the alert rules generate."""

import json
import re
from pathlib import Path

from kvpack.metrics_page import alert_rules, render

from tests.support.full_snapshot import DECLARED
from tests.support.samples import assert_up_to_date

DOCS = Path(__file__).parents[3] / "docs"
RULES = (DOCS / "dashboards/alerts.yaml").read_text()
RUNBOOKS = {rule["alert"].lower(): rule["annotations"]["description"] for rule in alert_rules(RULES)}


def test_the_page_is_up_to_date() -> None:
    assert_up_to_date(DOCS / "metrics.md", render(RULES))


def test_the_tests_of_the_rules_expect_the_runbooks() -> None:
    """promtool compares all annotations of an alert."""
    file = DOCS / "dashboards/alerts_test.yaml"
    text = re.sub(
        r"(?m)^(?: +description: .*\n)?(( +)runbook_url: .*#(\w+))$",
        lambda found: f"{found[2]}description: {json.dumps(RUNBOOKS[found[3]])}\n{found[1]}",
        file.read_text(),
    )
    assert_up_to_date(file, text)


def test_every_metric_is_listed_with_its_type_and_labels() -> None:
    rows = re.findall(r"(?m)^\| `(kvtierd_\w+)` \| (\w+) \| (.+?) \| .{7,} \|$", render(RULES))
    listed = {name: (kind, tuple(re.findall(r"`(\w+)`", labels))) for name, kind, labels in rows}
    assert listed == {name: (metric.kind, metric.labels) for name, metric in DECLARED.items()}


def test_every_alert_has_a_runbook_that_reads_as_plain_text() -> None:
    headings = re.findall(r"(?m)^### (Kvtierd\w+)$", render(RULES))
    assert [heading.lower() for heading in headings] == list(RUNBOOKS)
    assert [name for name, text in RUNBOOKS.items() if not text.endswith(".") or "](" in text] == []


def test_metrics_that_the_page_mentions_exist() -> None:
    named = set(re.findall(r"\bkvtierd_\w+", render(RULES))) - {"kvtierd_docs"}
    beginnings = {name for name in named if name.endswith("_")}
    assert named - beginnings <= set(DECLARED)
    assert all(any(name.startswith(beginning) for name in DECLARED) for beginning in beginnings)
