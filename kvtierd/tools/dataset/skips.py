"""Counts what a reader left out or changed."""

from collections.abc import Iterator
from typing import Any, Final

KNOWN_FORMS: Final = (
    "give JSON, JSON lines or CSV with a header, with a field question, prompt, input, context, conversations, messages"
    " or hash_ids; or the log of a vLLM with --enable-log-requests and VLLM_LOGGING_LEVEL=DEBUG"
)


class Skips:
    """Counts skipped and altered records by reason, with the first location of each."""

    def __init__(self) -> None:
        self._by_reason: dict[str, tuple[int, str]] = {}
        self._hints: dict[str, str] = {}

    def add(self, reason: str, where: str, *, hint: str = "") -> None:
        """Counts one occurrence; only the first location and hint are kept."""
        count, first = self._by_reason.get(reason, (0, where))
        self._by_reason[reason] = (count + 1, first)
        if hint:
            self._hints.setdefault(reason, hint)

    @property
    def hint(self) -> str:
        """The advice for the most frequent reason that has any."""
        return self._hints[max(self._hints, key=self.count)] if self._hints else ""

    @property
    def total(self) -> int:
        return sum(count for count, _ in self._by_reason.values())

    def count(self, reason: str) -> int:
        count, _ = self._by_reason.get(reason, (0, ""))
        return count

    def as_dict(self) -> dict[str, dict[str, Any]]:
        return {
            reason: {"count": count, "first": first} for reason, (count, first) in self._by_reason.items()
        }

    def lines(self, *, hints: bool = True) -> Iterator[str]:
        """Yields one readable line per reason, with the count and the first location."""
        for reason, (count, first) in self._by_reason.items():
            hint = f"; {self._hints[reason]}" if hints and reason in self._hints else ""
            yield f"{count:,} x {reason} (first: {first}){hint}"
