"""What routing to data-parallel ranks gains, on real engines on the CPU behind the real gateway.

Each engine is tried in three deployments of four ranks: four engines of one rank, and two of two without and with
``route_to_ranks``.
"""

import argparse
import asyncio
import collections
import random
import statistics
import string
import urllib.request
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from bench.report import Row, report_and_exit
from kvtierd.plan.samples import read_samples
from tests.engines.rank_lab import MODEL_NAME, RankLab, want_engine
from tests.support.demo_node import kvtierctl
from tests.support.gateway_clients import Answer, Load, errors, session, stream

CONNECTORS = {"vllm": "async", "sglang": "sglang"}
RANKS = 4
# The dialogues end at 30,720 tokens in all. Four ranks have 51,200, so they fit only if they are divided.
DIALOGUES, TURNS, FIRST_TOKENS, TURN_TOKENS = 24, 4, 512, 256
L1_BLOCKS = 100  # of 128 tokens, as the lab's SGLang has
CLIENTS = 4
SHARED_TOKENS, OWN_TOKENS, SHARED_REQUESTS, BUSY_CLIENTS = 1024, 128, 400, 32
MIN_L1_RATIO = 0.9
MAX_SHARE_RATIO = 1.5
# The series that count an engine's requests, and their label for the rank.
_RANK_LABELS = {"vllm:request_success_total": "engine", "sglang:queue_time_seconds_count": "dp_rank"}


class Dialogues(NamedTuple):
    """The shares of the prompts' tokens from L1 and from the pool, and the mean TTFT of the turns after the first."""

    l1_share: float
    pool_share: float
    ttft_ms: float

    def __str__(self) -> str:
        return f"L1 {self.l1_share:.0%}, pool {self.pool_share:.0%}, TTFT {self.ttft_ms:.0f} ms"


def make_lab(engine: str, ranks_per_engine: int, *, route_to_ranks: bool) -> RankLab:
    settings = {"args": {"num-gpu-blocks-override": L1_BLOCKS}} if engine == "vllm" else {}
    names = [f"engine-{number}" for number in range(RANKS // ranks_per_engine)]
    wanted = [want_engine(name, CONNECTORS[engine], ranks_per_engine, settings) for name in names]
    return RankLab(wanted, route_to_ranks=route_to_ranks)


def random_text(rng: random.Random, tokens: int) -> str:
    return "".join(rng.choices(string.ascii_letters, k=tokens))  # the models have a token for each byte


def ask_all(lab: RankLab, prompts: Sequence[str], clients: int) -> list[Answer]:
    async def ask_with_clients() -> list[Answer]:
        limit = asyncio.Semaphore(clients)
        async with session() as client:

            async def ask(prompt: str) -> Answer:
                async with limit:
                    return await stream(client, lab.url, prompt, model=MODEL_NAME)

            return await asyncio.gather(*map(ask, prompts))

    answers = asyncio.run(ask_with_clients())
    assert errors(answers) == []
    return answers


def count_hit_tokens(lab: RankLab) -> tuple[int, int]:
    """Returns the tokens that all engines have found in L1 and in the pool so far."""
    observations = [lab.observe(name) for name in lab.engines]
    return sum(o.l1_hit_tokens or 0 for o in observations), sum(o.l3_hit_tokens or 0 for o in observations)


def measure_dialogues(lab: RankLab) -> Dialogues:
    """Sends each turn of all dialogues in a new random order. A turn's prompt begins with the one before."""
    rng = random.Random(1)
    # Warms the ranks up.
    ask_all(lab, [random_text(rng, FIRST_TOKENS) for _ in range(4 * RANKS)], BUSY_CLIENTS)
    l1_before, pool_before = count_hit_tokens(lab)
    prompts = [random_text(rng, FIRST_TOKENS) for _ in range(DIALOGUES)]
    first_answers = ask_all(lab, prompts, CLIENTS)
    later_answers: list[Answer] = []
    for _ in range(TURNS - 1):
        prompts = [prompt + random_text(rng, TURN_TOKENS) for prompt in rng.sample(prompts, DIALOGUES)]
        later_answers += ask_all(lab, prompts, CLIENTS)
    l1_after, pool_after = count_hit_tokens(lab)
    prompt_tokens = sum(answer.usage["prompt_tokens"] for answer in (*first_answers, *later_answers))
    # A token need not be printable, and an answer without text has no TTFT.
    ttfts = [answer.ttft_seconds for answer in later_answers if answer.text]
    return Dialogues(
        (l1_after - l1_before) / prompt_tokens,
        (pool_after - pool_before) / prompt_tokens,
        1000 * statistics.mean(ttfts),
    )


def count_requests_by_rank(lab: RankLab) -> collections.Counter[tuple[str, str]]:
    """By a server's URL and the rank behind it, from the engines' own metrics."""
    counts = collections.Counter[tuple[str, str]]()
    for url in (url for name in lab.engines for url in lab[name].planned.metrics_urls):
        with urllib.request.urlopen(url, timeout=10) as response:
            samples = read_samples(response.read().decode(), _RANK_LABELS)
        for series, label in _RANK_LABELS.items():
            for sample in samples.get(series, ()):
                counts[url, sample.labels[label]] += int(sample.value)
    return counts


def measure_busiest_rank(lab: RankLab) -> float:
    """Returns how many times its share the busiest rank gets of requests that all begin with the same text."""
    rng = random.Random(2)
    system_prompt = random_text(rng, SHARED_TOKENS)
    before = count_requests_by_rank(lab)
    ask_all(lab, [system_prompt + random_text(rng, OWN_TOKENS) for _ in range(SHARED_REQUESTS)], BUSY_CLIENTS)
    counts = count_requests_by_rank(lab) - before
    assert counts.total() >= SHARED_REQUESTS, counts  # the daemon's probes count too
    return max(counts.values()) / (counts.total() / RANKS)


def restart_under_load(lab: RankLab) -> list[Answer]:
    """Restarts one engine after the other, and returns the answers that clients got meanwhile."""
    rng = random.Random(3)
    prompts = [random_text(rng, TURN_TOKENS) for _ in range(DIALOGUES)]
    texts = [answer.text for answer in ask_all(lab, prompts, CLIENTS)]
    with Load(lab.url, dict(zip(prompts, texts, strict=True)), model=MODEL_NAME, pause_seconds=0.5) as load:
        for name in lab.engines:
            kvtierctl(lab.node, "restart", name, "--wait", "900")
        lab.wait_ready()
        load.wait_for_more(20)
    return load.answers


def measure_engine(engine: str) -> Iterator[Row]:
    with make_lab(engine, 1, route_to_ranks=False) as lab:
        single = measure_dialogues(lab)
    with make_lab(engine, 2, route_to_ranks=False) as lab:
        by_engine = measure_dialogues(lab)
    with make_lab(engine, 2, route_to_ranks=True) as lab:
        by_rank = measure_dialogues(lab)
        busiest = measure_busiest_rank(lab)
        answers = restart_under_load(lab)
    yield Row(f"{engine}: four engines of one rank", str(single))
    yield Row(f"{engine}: two engines of two ranks", str(by_engine))
    yield Row(f"{engine}: the same with route_to_ranks", str(by_rank))
    ratio = by_rank.l1_share / single.l1_share
    yield Row(
        "  tokens from L1, beside four engines",
        f"{ratio:.2f}",
        f"{MIN_L1_RATIO} or more",
        ratio >= MIN_L1_RATIO,
    )
    yield Row("  tokens from L1, beside the setting off", f"{by_rank.l1_share / by_engine.l1_share:.2f}")
    yield Row("  TTFT, beside the setting off", f"{by_rank.ttft_ms / by_engine.ttft_ms:.2f}")
    bound = f"{MAX_SHARE_RATIO} at most"
    yield Row(
        "  one system prompt: busiest rank's share", f"{busiest:.2f}", bound, busiest <= MAX_SHARE_RATIO
    )
    failed = len(errors(answers))
    yield Row("  failed in a rolling restart", f"{failed} of {len(answers)}", "none", not failed)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--engine", choices=CONNECTORS, help="only this one")
    engine = parser.parse_args().engine
    report_and_exit(row for each in ([engine] if engine else CONNECTORS) for row in measure_engine(each))


if __name__ == "__main__":
    main()
