"""Tells from an engine's counters whether it has clients, whose blocks a proof would empty."""

from typing import Final

from kvtierd.engines.verify.asking import MAX_PROBE_TOKENS, SCRAPE_SECONDS, Asker
from kvtierd.engines.verify.engine_under_test import EngineUnderTest
from kvtierd.errors import KvtierError, WorkloadError
from kvtierd.plan.engine import EngineObservation

IN_USE: Final = "verify.in-use"


async def has_clients(subject: EngineUnderTest, asker: Asker) -> bool:
    """Returns whether the counters show more than kvtierd's own requests, or are unknown."""
    return not await _is_unused(subject, await asker.scrape(), asker.sent_tokens)


async def check_unused(
    subject: EngineUnderTest, sample: EngineObservation | None, own_tokens: int, *, restarts: bool
) -> None:
    """Raises ``verify.in-use`` if the engine may be in use, as unknown counters do. May send it one probe."""
    if await _is_unused(subject, sample, own_tokens):
        return
    query_tokens = None if sample is None else sample.l1_query_tokens
    how = (
        "is not known to be unused"
        if query_tokens is None
        else f"has served {query_tokens - subject.proof_tokens:,} prompt tokens already"
    )
    what = "restarted" if restarts else "emptied"
    loses_pool = restarts and subject.holds_pool
    l3 = "the part of the pool in its processes is lost too" if loses_pool else "L3 is not touched"
    raise WorkloadError(
        f"{subject.spec.name} {how}: its L1 and L2 have to be {what} for the proof",
        why=f"whoever uses it then waits for what was cached there; {l3}",
        hint="add --yes to accept that",
        code=IN_USE,
    )


async def _is_unused(subject: EngineUnderTest, sample: EngineObservation | None, own_tokens: int) -> bool:
    if sample is None or sample.l1_query_tokens is None:
        return False
    query_tokens = sample.l1_query_tokens - subject.proof_tokens - own_tokens
    return query_tokens <= MAX_PROBE_TOKENS or await _has_served_only_probes(subject, sample, query_tokens)


async def _has_served_only_probes(
    subject: EngineUnderTest, sample: EngineObservation, query_tokens: int
) -> bool:
    """May send one idle probe to learn its size."""
    talk = subject.spec.talk
    requests = max((sample.ttft_buckets or {}).values(), default=0)
    if talk is None or talk.generation is None or query_tokens > requests * MAX_PROBE_TOKENS:
        return False
    try:
        body = await subject.send_request(talk.generation, timeout_seconds=SCRAPE_SECONDS)
        probe_tokens = subject.driver.tokens(body).prompt or 0
    except KvtierError, ValueError:
        return False
    return query_tokens <= MAX_PROBE_TOKENS + requests * probe_tokens
