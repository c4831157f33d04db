"""An upgrade does not replace the alert rules in an operator's Prometheus, so their links must keep leading to advice."""

import re
from pathlib import Path

import pytest
from kvpack import manual

from tests.support.releases import CHECKOUT, RELEASES

LINKS = Path(__file__).parent / "released" / "runbooks"
RETIRED = {"kvtierdsegmentsunbalanced"}


@pytest.mark.parametrize("version", RELEASES)
def test_a_release_s_links_lead_to_the_runbooks_in_the_installed_manual(version):
    pages = manual.installed_files(CHECKOUT)
    links = (LINKS / f"{version}.txt").read_text().split()
    assert links
    for link in links:
        page, alert = link.split("#")
        signpost = re.search(rf'<a id="{alert}"></a>(.*)', pages[Path(page)])
        if alert in RETIRED:
            assert signpost, link
            assert "needs no action" in signpost[1]
            continue
        if signpost:
            (page,) = re.findall(rf"\]\((.+?)#{alert}\)", signpost[1])
        assert f"\n### {alert}\n" in pages[Path(page)].lower(), link
