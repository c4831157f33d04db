"""Comparing a message by the facts that it must name, whatever its wording."""

import re


class Mentions:
    """Equal to any text that contains all the facts. A number does not match a part of a longer one."""

    __hash__ = None

    def __init__(self, *facts):
        self.facts = facts

    def __eq__(self, text):
        return isinstance(text, str) and all(re.search(_pattern(fact), text) for fact in self.facts)

    def __repr__(self):
        return f"Mentions{self.facts!r}"


def _pattern(fact):
    before = r"(?<!\d)" if fact[0].isdigit() else ""
    after = r"(?!\d)" if fact[-1].isdigit() else ""
    return before + re.escape(fact) + after
