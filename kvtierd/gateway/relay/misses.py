"""Says why a request found little of its prompt in the caches, and notices an engine whose hits fail to come. Pure."""

import dataclasses
from typing import Final

from kvtierd.gateway.relay.choice import Outlook
from kvtierd.gateway.relay.metric_names import Miss

HIT_SHARE: Final = 0.5  # of a prompt; with less of it cached, a request has missed
SURE_SHARE: Final = 0.8  # of an estimate from bytes, since a prompt's tokens are not spread evenly over them
# Equal prompts that come at once may all miss, so a short run of lost hits says nothing.
MIN_RUN_SECONDS: Final = 10.0
FORGET_SECONDS: Final = 3600.0


def explain_miss(
    outlook: Outlook, prompt_tokens: int, cached_tokens: int, hit_unit_tokens: int
) -> Miss | None:
    """Returns ``None`` for a hit."""
    if cached_tokens >= HIT_SHARE * prompt_tokens:
        return None
    if prompt_tokens <= hit_unit_tokens:
        return "short"
    causes: tuple[tuple[float, Miss], ...] = (
        (outlook.here, "lost"),
        (outlook.elsewhere, "elsewhere"),
        (outlook.ever, "expired"),
    )
    for share, cause in causes:
        if share >= HIT_SHARE:
            sure_tokens = int(SURE_SHARE * share * prompt_tokens) // hit_unit_tokens * hit_unit_tokens
            if cached_tokens < HIT_SHARE * sure_tokens:
                return cause
            if not sure_tokens:
                return "short"
    return "new"


@dataclasses.dataclass(slots=True)
class LostHits:
    """The hits that were expected at one engine since it last had one."""

    _count: int = 0
    _first_seconds: float = 0.0
    _last_seconds: float = 0.0

    def record(self, miss: Miss | None, now_seconds: float) -> None:
        if miss is None:
            self._count = 0
        elif miss == "lost":
            if not self._count:
                self._first_seconds = now_seconds
            self._count += 1
            self._last_seconds = now_seconds

    def count(self, now_seconds: float) -> int:
        is_long = self._last_seconds - self._first_seconds >= MIN_RUN_SECONDS
        return self._count if is_long and now_seconds - self._last_seconds < FORGET_SECONDS else 0
