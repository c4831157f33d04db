"""Assertions on a message's code and facts, so that rewording it breaks no test."""

import contextlib
import re

import pytest


class Mentions:
    """Equal to any text with these facts as whole words, in this order (so that swapped values are noticed)."""

    __hash__ = None

    def __init__(self, *facts):
        self.facts = facts

    def __eq__(self, text):
        pattern = ".*".join(rf"(?<!\w){re.escape(fact)}(?!\w)" for fact in self.facts)
        return isinstance(text, str) and re.search(pattern, text, re.DOTALL) is not None

    def __repr__(self):
        return f"Mentions{self.facts}"


@contextlib.contextmanager
def raises_code(error_type, code, *facts):
    """Expects an error with this stable code whose message mentions the facts."""
    with pytest.raises(error_type) as raised:
        yield raised
    found, expected = (raised.value.stable_code, raised.value.message), (code, Mentions(*facts))
    assert found == expected, f"{found} != {expected}"
