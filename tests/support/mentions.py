"""Comparing a message by the facts that it must name, whatever its wording."""

import contextlib
import re

import pytest


class Mentions:
    """Equal to any text that contains all the facts. A number does not match a part of a longer one."""

    __hash__ = None

    def __init__(self, *facts):
        self.facts = facts

    def __eq__(self, text):
        return isinstance(text, str) and all(re.search(_pattern(fact), text) for fact in self.facts)

    def __repr__(self):
        return f"{type(self).__name__}{self.facts!r}"


def _pattern(fact):
    before = r"(?<!\d)" if fact[0].isdigit() else ""
    after = r"(?!\d)" if fact[-1].isdigit() else ""
    return before + re.escape(fact) + after


class InOrder(Mentions):
    """Equal to any text with these facts as whole words, in this order (so that swapped values are noticed)."""

    __hash__ = None

    def __eq__(self, text):
        pattern = ".*".join(rf"(?<!\w){re.escape(fact)}(?!\w)" for fact in self.facts)
        return isinstance(text, str) and re.search(pattern, text, re.DOTALL) is not None


@contextlib.contextmanager
def raises_code(error_type, code, *facts):
    """Expects an error with this stable code whose message mentions the facts."""
    with pytest.raises(error_type) as raised:
        yield raised
    found, expected = (raised.value.stable_code, raised.value.message), (code, InOrder(*facts))
    assert found == expected, f"{found} != {expected}"
