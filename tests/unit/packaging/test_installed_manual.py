"""The manual as the package installs it: complete, and with links that work on a host without the source."""

import json
import re
from pathlib import Path

import pytest
from kvpack import manual

from kvtierd.doctor.registry import built_in_checks
from kvtierd.doctor.run import doc_anchor

ROOT = Path(__file__).parents[3]
# The pages that the previous release names in messages, alerts, unit files and man pages, with the heading or link that
# the reader is sent for. tests/compat/test_runbooks.py has the alerts' runbooks.
NAMED_BY_RELEASES = [
    ("cluster.md", "\n### Change other values\n"),
    ("cluster.md", "](troubleshooting.md#clusters)"),
    ("engines.md", "\n## Data-parallel ranks\n"),
    ("metrics.md", "\n### Limits\n"),
    ("observability.md", "\n## Does the pool pay?\n"),
    ("observability.md", "](design/policy.md)"),
    ("operator.md", "](index.md)"),
    ("plugins.md", "\n## Checks for doctor\n"),
    ("quickstart.md", "\n## From a clean host\n"),
    ("recipes.md", "\n## Go back\n"),
    ("recipes.md", "\n## Renew certificates\n"),
    ("recipes.md", "\n## Replace the gateway's key\n"),
    ("recovery.md", "\n## The states of the pool\n"),
    ("security.md", "\n## The gateway\n"),
    ("ssd.md", "\n## Faults\n"),
    ("ssd.md", "\n[meta.local_conf]\n"),
]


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


def test_the_index_and_the_design_pages_are_installed_beside_the_readme(files):
    assert files[Path("README.md")].startswith("# kvtierd\n")
    assert "](index.md)" in files[Path("README.md")]
    assert "](design)" in files[Path("index.md")]
    assert Path("design/policy.md") in files


@pytest.mark.parametrize(("page", "text"), NAMED_BY_RELEASES)
def test_a_page_that_a_release_names_has_what_the_reader_is_sent_for(files, page, text):
    assert text in files[Path(page)]


def test_the_checks_of_the_previous_release_have_the_anchors_that_its_doctor_prints(files):
    (record,) = ROOT.glob("tests/compat/released/*.json")
    # tests/compat/accepted.toml says why a check is gone.
    checks = set(json.loads(record.read_text())["doctor"]) & {check.id for check in built_in_checks()}
    assert checks
    assert [
        check for check in checks if f'<a id="{doc_anchor(check)}">' not in files[Path("checks.md")]
    ] == []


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
