"""What the gateway costs and what its policies gain, on reference engines. Times are printed, not asserted."""

from __future__ import annotations

import asyncio
import random
import statistics
import string
from collections.abc import Callable

import pytest

from tests.support.gateway_clients import Answer, ask, errors, session, stream
from tests.support.gateway_lab import GatewayNode

pytestmark = [pytest.mark.real, pytest.mark.release, pytest.mark.timeout(600)]

Record = Callable[[str, object], None]
PAIRS = 1000
DOCUMENTS, DOCUMENT_TOKENS, QUESTIONS = 12, 384, 5
L1 = "12MiB"  # six documents: the three engines hold all twelve only if they divide them


def test_added_latency(record_property: Record) -> None:
    async def by_turns(*urls: str) -> list[Answer]:
        async with session() as client:
            return [await stream(client, url, "hello") for _ in range(PAIRS) for url in urls]

    with GatewayNode(count=1) as node:
        answers = asyncio.run(by_turns(node.engines["ref"], node.url))
    assert errors(answers) == []
    assert len({answer.text for answer in answers}) == 1
    for name, field in (("TTFT", "ttft_seconds"), ("the whole answer", "seconds")):
        direct, routed = (
            statistics.quantiles([1000 * getattr(a, field) for a in answers[first::2]], n=100)
            for first in (0, 1)
        )
        figures = [
            f"p{p} {routed[p - 1] - direct[p - 1]:.1f} ms on top of {direct[p - 1]:.1f}" for p in (50, 99)
        ]
        record_property(f"added to {name}", ", ".join(figures))


def cached_share(policy: str, pool: str, record: Record) -> float:
    """Asks several questions about each document, in random order, on a fresh node with three engines."""
    rng = random.Random(1)
    documents = ["".join(rng.choices(string.ascii_letters, k=DOCUMENT_TOKENS)) for _ in range(DOCUMENTS)]
    prompts = [f"{document} Q{number}?" for document in documents for number in range(QUESTIONS)]
    rng.shuffle(prompts)
    engine = {"args": {"l1": L1, "l3": pool}}
    with GatewayNode({"gateway": {"policy": policy}}, engine=engine, count=3) as node:
        answers = [ask(node.url, prompt) for prompt in prompts]
    assert errors(answers) == []
    total = sum(answer.usage["prompt_tokens"] for answer in answers)
    l1, l3 = (sum(a.usage["kvtier"][tier] for a in answers) / total for tier in ("l1_tokens", "l3_tokens"))
    ttft = [1000 * answer.ttft_seconds for answer in answers]
    record(
        f"{policy}, pool {pool}",
        f"{l1 + l3:.0%} from cache (L1 {l1:.0%}, pool {l3:.0%}), "
        f"TTFT mean {statistics.mean(ttft):.0f} ms, p50 {statistics.median(ttft):.0f} ms",
    )
    return l1 + l3


def test_cache_aware_routing_and_the_pool_each_beat_round_robin(record_property: Record) -> None:
    baseline = cached_share("round_robin", "off", record_property)
    for policy, pool in (("cache_aware", "off"), ("round_robin", "on"), ("cache_aware", "on")):
        assert cached_share(policy, pool, record_property) > baseline + 0.15
