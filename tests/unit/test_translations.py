"""The Chinese pages have the commands, settings, samples and links of the English ones."""

import re
from pathlib import Path

import pytest
from markdown_it import MarkdownIt

ROOT = Path(__file__).parents[2]
ORIGINALS = [ROOT / "README.md", ROOT / "docs/quickstart.md", ROOT / "docs/troubleshooting.md"]
# A comment follows two spaces. A # at the start of a line is root's prompt.
COMMENT = re.compile(r"(?m)(?<=\S) {2,}# .*")
each_original = pytest.mark.parametrize("original", ORIGINALS, ids=lambda page: page.name)


def translation_of(original):
    return original.with_suffix(".zh-CN.md")


def literals_of(paragraph):
    """The inline code and link targets of a paragraph or cell, sorted because Chinese has another word order."""
    literals = []
    for token in paragraph.children:
        if token.type == "code_inline":
            literals.append(token.content)
        elif token.type == "link_open":
            literals.append(token.attrs["href"].replace(".zh-CN.md", ".md"))
        elif token.type == "image":
            literals.append(token.attrs["src"])
    return sorted(literals)


def untranslated_parts(text):
    """What both languages have in common, in the page's order. Comments in blocks may be translated."""
    parts = []
    for token in MarkdownIt().enable("table").parse(text):
        if token.type in {"fence", "code_block"}:
            parts.append(COMMENT.sub("", token.content))
        elif token.type == "html_block":
            parts.extend(re.findall(r"<!-- sample: .*? -->", token.content))
        elif token.type == "inline":
            parts.append(literals_of(token))
    return parts


@each_original
def test_commands_settings_and_links_are_those_of_the_english_page(original):
    translation = translation_of(original)
    assert untranslated_parts(translation.read_text()) == untranslated_parts(original.read_text()), (
        f"change {translation.name} together with {original.name}, paragraph by paragraph"
    )


@pytest.mark.parametrize(
    ("right", "wrong"),
    [
        pytest.param("# kvtierctl plan\n", "# kvtierctl apply\n", id="command"),
        pytest.param("# kvtierctl plan\n", "", id="missing-command"),
        pytest.param('dram = "64GiB"', 'dram = "32GiB"', id="setting-before-a-comment"),
        pytest.param("`/etc/hccn.conf`", "`/etc/hccl.conf`", id="inline-code"),
        pytest.param("(gateway.md)", "(cluster.md)", id="link"),
        pytest.param("\n## ", "\nOne more paragraph.\n\n## ", id="paragraph"),
    ],
)
def test_a_difference_is_found(right, wrong):
    text = (ROOT / "docs/quickstart.zh-CN.md").read_text()
    assert untranslated_parts(text.replace(right, wrong, 1)) != untranslated_parts(text)


@each_original
def test_the_pages_link_to_each_other_and_the_translation_credits_a_model(original):
    translation = translation_of(original)
    assert f"]({translation.name})" in original.read_text()
    assert f"]({original.name})" in translation.read_text()
    assert "由 AI 模型翻译" in translation.read_text()  # "translated by an AI model"


def test_every_translation_is_compared():
    translations = {*ROOT.glob("*.zh-CN.md"), *ROOT.glob("docs/*.zh-CN.md")}
    assert translations == {translation_of(original) for original in ORIGINALS}
