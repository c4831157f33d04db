import re
from pathlib import Path

from kvtierd.doctor.page import render_checks_page
from kvtierd.doctor.registry import built_in_checks
from kvtierd.doctor.run import doc_anchor

PAGE = Path(__file__).parents[3] / "docs" / "checks.md"


def test_the_page_of_checks_is_what_the_checks_say():
    assert PAGE.read_text() == render_checks_page(built_in_checks()), "make docs-checks writes it anew"


def test_each_check_has_one_row_with_the_anchor_that_doctor_prints():
    anchors = re.findall(r'^\| <a id="(.+?)">(?:[^|\n]*\|){4}$', PAGE.read_text(), re.MULTILINE)
    assert anchors == [doc_anchor(check.id) for check in built_in_checks()]


def test_titles_are_neutral_subjects():
    """A title follows both "ok" and "FAIL", so it must not claim a result."""
    claim = re.compile(
        r"^(the|an?)\b|\b(is|are|has|have|can|may|does|no|not|all|every|each|only|enough|valid|missing)\b",
        re.IGNORECASE,
    )
    titles = [check.title for check in built_in_checks()]
    assert [title for title in titles if claim.search(title) or len(title.split()) > 5] == []
    assert len(set(titles)) == len(titles)
