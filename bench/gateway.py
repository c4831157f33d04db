"""What the gateway adds to a request, and what its policies and the pool gain, on reference engines."""

import asyncio
import random
import statistics
import string
from collections.abc import Iterator
from typing import NamedTuple

from bench.report import Row, report_and_exit
from tests.support.gateway_clients import Answer, ask, errors, session, stream
from tests.support.gateway_lab import GatewayNode

PAIRS = 1000
DOCUMENTS, DOCUMENT_TOKENS, QUESTIONS = 12, 384, 5
L1 = "12MiB"  # six documents: the three engines hold all twelve only if they divide them
MIN_GAIN = 0.15  # in the share of cached tokens, over round robin without the pool


class Routing(NamedTuple):
    """The shares of the prompts' tokens that came from each tier, and the mean time to the first token."""

    l1_share: float
    pool_share: float
    ttft_ms: float

    @property
    def cached_share(self) -> float:
        return self.l1_share + self.pool_share

    def __str__(self) -> str:
        return f"{self.cached_share:.0%} cached (pool {self.pool_share:.0%}), mean TTFT {self.ttft_ms:.0f} ms"


def latency_rows() -> Iterator[Row]:
    async def by_turns(*urls: str) -> list[Answer]:
        async with session() as client:
            return [await stream(client, url, "hello") for _ in range(PAIRS) for url in urls]

    with GatewayNode(count=1) as node:
        answers = asyncio.run(by_turns(node.engines["ref"], node.url))
    assert errors(answers) == []
    assert len({answer.text for answer in answers}) == 1
    for name, field in (("the TTFT", "ttft_seconds"), ("the whole answer", "seconds")):
        milliseconds = [1000 * getattr(answer, field) for answer in answers]
        direct = statistics.quantiles(milliseconds[0::2], n=100)
        routed = statistics.quantiles(milliseconds[1::2], n=100)
        for percentile in (50, 99):
            direct_ms = direct[percentile - 1]
            added_ms = routed[percentile - 1] - direct_ms
            yield Row(f"added to {name}, p{percentile}", f"{added_ms:.1f} ms on top of {direct_ms:.1f}")


def measure_routing(policy: str, pool: str) -> Routing:
    """Asks several questions about each document, in random order, on a fresh node with three engines."""
    rng = random.Random(1)
    documents = ["".join(rng.choices(string.ascii_letters, k=DOCUMENT_TOKENS)) for _ in range(DOCUMENTS)]
    prompts = [f"{document} Q{number}?" for document in documents for number in range(QUESTIONS)]
    rng.shuffle(prompts)
    engine = {"args": {"l1": L1, "l3": pool}}
    with GatewayNode({"gateway": {"policy": policy}}, engine=engine, count=3) as node:
        answers = [ask(node.url, prompt) for prompt in prompts]
    assert errors(answers) == []
    prompt_tokens = sum(answer.usage["prompt_tokens"] for answer in answers)
    return Routing(
        l1_share=sum(answer.usage["kvtier"]["l1_tokens"] for answer in answers) / prompt_tokens,
        pool_share=sum(answer.usage["kvtier"]["l3_tokens"] for answer in answers) / prompt_tokens,
        ttft_ms=1000 * statistics.mean(answer.ttft_seconds for answer in answers),
    )


def routing_rows() -> Iterator[Row]:
    baseline = measure_routing("round_robin", "off")
    yield Row("round_robin, pool off", str(baseline))
    min_share = baseline.cached_share + MIN_GAIN
    for policy, pool in (("cache_aware", "off"), ("round_robin", "on"), ("cache_aware", "on")):
        routing = measure_routing(policy, pool)
        holds = routing.cached_share > min_share
        yield Row(f"{policy}, pool {pool}", str(routing), f"over {min_share:.0%}", holds)


if __name__ == "__main__":
    report_and_exit([*latency_rows(), *routing_rows()])
