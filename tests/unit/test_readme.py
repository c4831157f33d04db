"""The README's settings give a plan, its sample is current, and the packages have its pictures."""

import re

import pytest
from kvpack import manual
from typer.testing import CliRunner

from kvtierd.cli.app import app
from tests.support.samples import ROOT, samples_named, wording

README = (ROOT / "README.md").read_text()


@pytest.mark.parametrize("host", ["a2-2cards", "a2-8cards"])
def test_the_settings_plan(host, tmp_path):
    (block,) = re.findall(r"(?s)```toml\n(.*?)```", README)
    settings = tmp_path / "kvtierd.toml"
    settings.write_text(block)
    inventory = ROOT / f"tests/fixtures/inventory/{host}.json"
    done = CliRunner().invoke(app, ["plan", "--settings", str(settings), "--inventory", str(inventory)])
    assert done.exit_code == 0, done.output
    for words in ("64 GiB", "/dev/davinci0", "AscendStoreConnector"):
        assert words in done.output


def test_the_status_has_verdicts_and_the_form_of_the_sample_that_a_real_node_checks():
    _, checked = samples_named("status")[0]
    for _, block in samples_named("status-after-traffic"):
        tables, _, verdicts = block[3].partition("predicted change of the L3 hit rate")
        assert wording(tables) == wording(checked[3].partition("predicted hit rate")[0]), "make docs-samples"
        assert re.search(r"in points: -\d+ at 64 MiB", verdicts)
        assert "the pool pays for" in verdicts


def test_the_installed_readme_shows_the_same_pictures(tmp_path):
    def pictures(directory):
        links = re.findall(r"!\[[^]]+\]\(([^)]+)\)", (directory / "README.md").read_text())
        return [(directory / link).read_bytes() for link in links]

    manual.install(ROOT, tmp_path)
    assert pictures(ROOT)
    assert pictures(tmp_path) == pictures(ROOT)
