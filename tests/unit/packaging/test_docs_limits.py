"""The manual stays short, and the changelog keeps its form. tests/unit/test_manual.py checks their links."""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
GENERATED = {"settings", "kvtierctl", "checks", "metrics", "problems", "plugin-api"}
PAGES = {page.stem: page.read_text() for page in ROOT.glob("docs/*.md") if not page.match("*.zh-CN.md")}
FOR_LOOK_UP = GENERATED | {"architecture", "benchmarks", "plugins", "stored-files"}
VERSIONS = dict(
    re.findall(r"(?ms)^## \[(.+?)\][^\n]*\n(.*?)(?=^## |\Z)", (ROOT / "CHANGELOG.md").read_text())
)


def test_only_generated_pages_are_exempt() -> None:
    says_so = {name for name, text in PAGES.items() if re.search(r"<!--.*(Generated|make docs-checks)", text)}
    assert says_so == GENERATED


def test_the_pages_for_operators_have_at_most_20000_words() -> None:
    words = {name: len(text.split()) for name, text in PAGES.items() if name not in FOR_LOOK_UP}
    assert sum(words.values()) <= 20_000, f"move what no operator acts on to docs/design/: {words}"


@pytest.mark.parametrize("version", VERSIONS)
def test_the_lines_of_the_changelog_are_wrapped(version: str) -> None:
    lines = VERSIONS[version].strip().splitlines()
    assert [line for line in lines if len(line) > 140] == []


@pytest.mark.parametrize("version", VERSIONS)
def test_a_version_begins_with_five_lines_and_then_the_upgrade(version: str) -> None:
    summary, _, rest = VERSIONS[version].partition("\n### ")
    assert [line[:2] for line in summary.strip().splitlines()] == ["- "] * 5
    assert rest.startswith("Added\n" if version == "0.1.0" else "Upgrading\n")


def test_every_mend_stands_in_a_group() -> None:
    assert [version for version, text in VERSIONS.items() if re.search(r"### Fixed\n+- ", text)] == []
