"""An alert's link leads to its runbook. An upgrade does not replace the rules in an operator's Prometheus, so the
previous release's links count too."""

import re
from pathlib import Path

import pytest
from kvpack import manual

from tests.compat.record import CHECKOUT, RECORD

FILES_WITH_LINKS = {
    "today": CHECKOUT / "docs/dashboards/alerts.yaml",
    "previous release": RECORD.parent / "runbooks" / f"{RECORD.stem}.txt",
}


@pytest.mark.parametrize("rules", FILES_WITH_LINKS)
def test_links_lead_to_headings_of_the_installed_manual(rules):
    pages = manual.installed_files(CHECKOUT)
    links = re.findall(r"(\w+\.md)#(\w+)", FILES_WITH_LINKS[rules].read_text())
    assert len(links) > 40
    assert [alert for page, alert in links if f"\n### {alert}\n" not in pages[Path(page)].lower()] == []
