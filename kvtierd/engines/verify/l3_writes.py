"""Waits until an engine has written a prompt to L3, which it does behind its answer."""

import asyncio
import time
from collections.abc import Callable
from typing import Final

from kvtierd.engines.verify.asking import Asker
from kvtierd.engines.verify.verdict import MIN_RESTORED_SHARE
from kvtierd.plan.engine import EngineObservation

STABLE_SECONDS: Final = 1.5
_POLL_SECONDS: Final = 0.25


class L3Writes:
    """Reads the engine's counter of the tokens that it has written."""

    def __init__(self, asker: Asker, say: Callable[[str], None]) -> None:
        self._asker = asker
        self._say = say
        self._earlier_tokens = 0

    def count_from(self, sample: EngineObservation | None) -> None:
        """Leaves out all that this sample has. ``None`` is for a new process, which counts from zero."""
        self._earlier_tokens = (sample.l3_written_tokens if sample else None) or 0

    def count_tokens(self, sample: EngineObservation | None) -> int | None:
        """Returns ``None`` if the sample has no such counter."""
        if sample is None or sample.l3_written_tokens is None:
            return None
        return sample.l3_written_tokens - self._earlier_tokens

    async def wait(self, wanted_tokens: int, *, settle_seconds: float, limit_seconds: float) -> None:
        """Returns when the counter is high enough and stable, or at the limit. Without one, after ``settle_seconds``."""
        last_tokens = self.count_tokens(await self._asker.scrape())
        if last_tokens is None:
            self._say(f"waiting {settle_seconds:g} s for L3 to be written (the engine does not count it)")
            await asyncio.sleep(settle_seconds)
            return
        self._say("waiting until L3 has been written")
        deadline = time.monotonic() + limit_seconds
        stable_seconds = min(STABLE_SECONDS, settle_seconds)
        changed_at = time.monotonic()
        while time.monotonic() < deadline:
            written_tokens = self.count_tokens(await self._asker.scrape())
            if written_tokens != last_tokens:
                last_tokens = written_tokens
                changed_at = time.monotonic()
            is_enough = (written_tokens or 0) >= MIN_RESTORED_SHARE * wanted_tokens
            if is_enough and time.monotonic() - changed_at >= stable_seconds:
                return
            await asyncio.sleep(_POLL_SECONDS)
