"""The manual as the package installs it: complete, and with links that work on a host without the source."""

import re
from pathlib import Path

import pytest
from kvpack import manual

ROOT = Path(__file__).parents[3]


@pytest.fixture(scope="module")
def files():
    return manual.installed_files(ROOT)


def test_every_link_leads_to_an_installed_file(files, tmp_path):
    manual.install(ROOT, tmp_path)
    links = [
        (page, target)
        for page, text in files.items()
        if page.suffix == ".md"
        for target in re.findall(r"\]\((?!https?:|#)([^)#]+)", text)
    ]
    assert len(links) > 100
    assert [(page, target) for page, target in links if not (tmp_path / page.parent / target).exists()] == []


def test_the_pages_of_the_engines_are_installed_and_the_runbooks_stay_where_alerts_look(files):
    expected = ("README.md", "plugins/kvtierd-vllm/README.md", "metrics.md", "dashboards/alerts.yaml")
    assert set(map(Path, expected)) <= set(files)


def test_a_link_keeps_its_anchor_or_says_that_the_file_is_in_the_source(tmp_path):
    (tmp_path / "docs").mkdir()
    (tmp_path / "docs/ssd.md").write_text("[back](../README.md#limits), [tests](../tests/README.md#ssd)")
    (tmp_path / "README.md").write_text(
        "[disks](docs/ssd.md#faults), [CHANGELOG.md](CHANGELOG.md), [up](#top)"
    )
    assert manual.installed_files(tmp_path) == {
        Path("ssd.md"): "[back](README.md#limits), tests [`tests/README.md` in the source]",
        Path("README.md"): "[disks](ssd.md#faults), `CHANGELOG.md` in the source, [up](#top)",
    }
