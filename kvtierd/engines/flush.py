"""Empties the L1 and L2 of a running engine, and makes sure that it has happened."""

import json

from kvtierd.engines.drain import Observe, drain
from kvtierd.engines.l3_switch import Ask
from kvtierd.errors import UnitError
from kvtierd.plan.model import UPPER_TIERS, EngineTalk

IDLE_SECONDS = 3.0  # for the metrics to show a request that has arrived just before the flush


async def flush_caches(talk: EngineTalk, ask: Ask, observe: Observe) -> None:
    """Empties the L1 and L2 of a drained engine through its HTTP API.

    A running request keeps its blocks, and vLLM then flushes nothing but still answers with status 200. So a flush
    counts only if the engine was idle from before it until after it. A probe would count as a request, so call this
    inside ``Supervisor.hold_probes``.

    Raises:
        UnitError: the caches may not be empty.
    """
    if talk.rank_urls:  # one flush would empty one rank
        raise _not_flushed_error("each of its data-parallel ranks has a server of its own")
    calls = next((talk.flush[tiers] for tiers in UPPER_TIERS if tiers in talk.flush), ())
    if not calls:
        raise _not_flushed_error(talk.no_flush.get("L1", "it has no request for that"))
    before = await observe()
    if before is None or before.progress is None:
        raise _not_flushed_error("its metrics do not show whether it is idle")
    if before.running or before.waiting or before.unfinished or before.l1_used_ratio:
        raise _not_flushed_error("requests still use its blocks")
    for call in calls:
        answer = await ask(call)
        if _is_failure_answer(answer):
            raise _not_flushed_error("it has refused")
    drained = await drain(observe, deadline_seconds=IDLE_SECONDS)
    after = await observe()
    if not drained.is_complete or after is None or after.progress != before.progress:
        raise _not_flushed_error("it got requests meanwhile")


def _is_failure_answer(answer: bytes) -> bool:
    """Returns whether the answer is a JSON object whose ``success`` is false."""
    try:
        content = json.loads(answer)
    except ValueError:
        return False
    return isinstance(content, dict) and content.get("success") is False


def _not_flushed_error(why: str) -> UnitError:
    return UnitError("it cannot be flushed", why=why, code="engine.not-flushed")
