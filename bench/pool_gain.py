"""``python -m bench.pool_gain``: what the pool brings behind the gateway, when the dialogues outgrow all L1.

Two nodes run side by side, and only one's engines use its pool. Each prompt goes to both, one right after the other,
in random order. bench/README.md describes the method.
"""

import argparse
import dataclasses
import itertools
import random
import statistics
import sys
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from kvtierd_refengine.model import PRESETS

from bench.report import Row, exit_with_verdict, print_table
from kvtierd.base.wording import EMULATED_NOTICE
from kvtierd.cli.progress import ProgressLine
from kvtierd.tools.load.measure import RequestRecord
from kvtierd.tools.load.prompts import filler_text
from kvtierd.tools.report.plots import RunData, timeline_plot
from tests.support.gateway_clients import Answer, ask, errors
from tests.support.gateway_lab import GatewayNode

ENGINES = 3
L1_TOKENS = 960  # of each engine
POOL = "128MiB"
PROMPT_TOKENS = range(200, 761, 80)  # of each turn of a dialogue
WORKING_SET_FACTOR = 4  # the users' latest prompts, as a multiple of all L1
USERS = round(WORKING_SET_FACTOR * ENGINES * L1_TOKENS / statistics.mean(PROMPT_TOKENS))
PHASE_SECONDS = 50  # before the first fault, and from each fault on
STEP_SECONDS = 5  # of the plotted hit rate
RESTART = "engine restarted"
FAULTS = {RESTART: GatewayNode.restart_engine, "MetaService killed": GatewayNode.kill_metaservice}


@dataclasses.dataclass(frozen=True, slots=True)
class Side:
    """A node, and its answers since the warm-up."""

    label: str
    node: GatewayNode
    answers: list[Answer] = dataclasses.field(default_factory=list)

    def share(self, *tiers: str) -> float:
        """The share of all prompt tokens that came from these tiers."""
        return sum(_hit_tokens(self.answers, tier) for tier in tiers) / _prompt_tokens(self.answers)

    @property
    def mean_ttft_seconds(self) -> float:
        """An answer that the model ends at once has no text, and so no TTFT."""
        return statistics.fmean(answer.ttft_seconds for answer in self.answers if answer.text)


def _prompt_tokens(answers: Sequence[Answer]) -> int:
    return sum(answer.usage["prompt_tokens"] for answer in answers if not answer.error)


def _hit_tokens(answers: Sequence[Answer], tier: str) -> int:
    return sum(answer.usage["kvtier"][f"{tier}_tokens"] for answer in answers if not answer.error)


def _dialogues(seed: str) -> Iterator[str]:
    """One user's prompts, without end. Within a dialogue, each begins with the one before it."""
    for number in itertools.count():
        text = filler_text(f"{seed}-{number}", max(PROMPT_TOKENS), chars_per_token=1)
        for tokens in PROMPT_TOKENS:
            yield text[:tokens]


def _prompts(seed: int) -> Iterator[str]:
    """One prompt of each user, and from then on the next prompt of any."""
    # They begin at different turns, so that the working set has its size from the start.
    users = [
        itertools.islice(_dialogues(f"{seed}-{user}"), user % len(PROMPT_TOKENS), None)
        for user in range(USERS)
    ]
    for user in users:
        yield next(user)
    # In a fixed rotation, L1 would evict every dialogue before its next turn, which would flatter the pool.
    rng = random.Random(seed)
    while True:
        yield next(rng.choice(users))


def _node(*, l3: str) -> GatewayNode:
    l1_kib = L1_TOKENS * PRESETS["base"].kv_bytes_per_token // 1024
    engine = {"args": {"l1": f"{l1_kib}KiB", "max-model-len": L1_TOKENS, "l3": l3}}
    settings = {"pool": {"dram": POOL}, "gateway": {"policy": "cache_aware"}}
    return GatewayNode(settings, engine=engine, count=ENGINES)


def _warm_up(sides: Sequence[Side], prompts: Iterator[str]) -> None:
    for prompt in itertools.islice(prompts, USERS):
        for side in sides:
            if error := ask(side.node.url, prompt).error:
                sys.exit(f"a request of the warm-up failed {side.label}: {error}")


def _run_phase(sides: Sequence[Side], prompts: Iterator[str]) -> None:
    deadline = time.monotonic() + PHASE_SECONDS
    while time.monotonic() < deadline:
        prompt = next(prompts)
        for side in random.sample(sides, len(sides)):
            side.answers.append(ask(side.node.url, prompt))


def _suffer(sides: Sequence[Side], prompts: Iterator[str], fault: str) -> None:
    """Strikes both nodes at once, and goes on asking while they recover."""
    with ThreadPoolExecutor() as threads:
        recoveries = [threads.submit(FAULTS[fault], side.node) for side in sides]
        _run_phase(sides, prompts)
    for recovery in recoveries:
        recovery.result()


def _record(number: int, answer: Answer, began: float) -> RequestRecord:
    """Only the fields that the plot shows are filled in."""
    return RequestRecord(
        number=number,
        conversation="",
        turn=0,
        started_seconds=answer.sent_at - began,
        lag_seconds=0.0,
        ttft_seconds=answer.ttft_seconds if answer.text else None,
        e2e_seconds=None,
        tpot_seconds=None,
        prompt_tokens=None,
        output_tokens=0,
        tokens_from="usage",
        cached_tokens=None,
        prompt_chars=0,
        error=answer.error,
    )


def _run_data(side: Side, began: float) -> RunData:
    timeline = []
    for step, group in itertools.groupby(side.answers, lambda one: (one.sent_at - began) // STEP_SECONDS):
        answers = list(group)
        end_seconds = (step + 1) * STEP_SECONDS
        if end_seconds > (1 + len(FAULTS)) * PHASE_SECONDS:
            break  # the few requests after the end make no whole step
        hits = {tier: _hit_tokens(answers, tier) for tier in ("l1", "l3") if side.share(tier)}
        timeline.append({"seconds": end_seconds, "looked_up": _prompt_tokens(answers), **hits})
    records = [_record(number, answer, began) for number, answer in enumerate(side.answers)]
    return RunData(side.label, records, timeline, {"label": side.label, "emulated": True})


def _summary(side: Side) -> str:
    return (
        f"{side.label}: {len(side.answers)} requests, {side.share('l1', 'l3'):.0%} from a cache "
        f"(L1 {side.share('l1'):.0%}, pool {side.share('l3'):.0%}), "
        f"mean TTFT {1000 * side.mean_ttft_seconds:.0f} ms"
    )


def _rows(plain: Side, pooled: Side) -> list[Row]:
    cached_ratio = pooled.share("l1", "l3") / plain.share("l1", "l3")
    ttft_ratio = pooled.mean_ttft_seconds / plain.mean_ttft_seconds
    failed = len(errors(plain.answers + pooled.answers))
    different = sum(
        one.usage["kvtier"]["logits_digest"] != other.usage["kvtier"]["logits_digest"]
        for one, other in zip(plain.answers, pooled.answers, strict=True)
        if not one.error and not other.error
    )
    return [
        Row("cached tokens, beside no pool", f"{cached_ratio:.2f} x", ">= 2 x", cached_ratio >= 2),
        Row("mean TTFT, beside no pool", f"{ttft_ratio:.2f} x"),
        Row("failed requests", str(failed), "0", failed == 0),
        Row("answers that differ between the two", str(different), "0", different == 0),
    ]


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m bench.pool_gain", description=__doc__)
    parser.add_argument("--seed", type=int, default=1, help="chooses the texts and the order of the users")
    parser.add_argument("--plot", type=Path, default=".cache/pool-gain.svg", help="the SVG file to write")
    return parser.parse_args()


def main() -> None:
    arguments = _arguments()
    arguments.plot.parent.mkdir(parents=True, exist_ok=True)
    prompts = _prompts(arguments.seed)
    fault_seconds = {}
    with ProgressLine(quiet=False) as say, _node(l3="off") as plain, _node(l3="on") as pooled:
        sides = [Side("without the pool", plain), Side("with the pool", pooled)]
        say("warming up")
        _warm_up(sides, prompts)
        say("measuring")
        began = time.monotonic()
        _run_phase(sides, prompts)
        for fault in FAULTS:
            say(f"measuring: {fault}")
            fault_seconds[fault] = time.monotonic() - began
            _suffer(sides, prompts, fault)

    print(EMULATED_NOTICE)
    for side in sides:
        print(_summary(side))
    rows = _rows(*sides)
    print_table(rows)
    without_pool, with_pool = sides
    marks = {without_pool.label: {RESTART: fault_seconds[RESTART]}, with_pool.label: fault_seconds}
    plot = timeline_plot([_run_data(side, began) for side in sides], marks)
    arguments.plot.write_text(plot.svg, encoding="utf-8")
    print(f"The plot is in {arguments.plot}.")
    exit_with_verdict(rows)


if __name__ == "__main__":
    main()
