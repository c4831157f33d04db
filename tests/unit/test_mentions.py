import pytest

from kvtierd.errors import UnitError
from tests.support.mentions import InOrder, raises_code


@pytest.mark.parametrize(
    ("text", "equal"),
    [
        ("b holds 4 GiB", True),
        ("b holds 64 GiB", False),
        ("but 4 GiB", False),
        ("4 GiB on b", False),
        (None, False),
    ],
)
def test_facts_are_whole_words_in_order(text, equal):
    assert (text == InOrder("b", "4 GiB")) is equal


@pytest.mark.parametrize(("code", "fact"), [("unit.other", "b"), ("unit.late", "c")])
def test_another_code_or_a_missing_fact_fails(code, fact):
    with pytest.raises(AssertionError), raises_code(UnitError, code, fact):
        raise UnitError("b is late", code="unit.late")
