"""Exponential back-off. Pure."""

from typing import Final

_MAX_DOUBLINGS: Final = 64  # beyond every limit; a float overflows at 1,024


def backoff_seconds(doublings: int, first_seconds: float, max_seconds: float) -> float:
    """Returns ``first_seconds`` doubled so many times, but at most ``max_seconds``."""
    return min(max_seconds, first_seconds * 2.0 ** min(doublings, _MAX_DOUBLINGS))
