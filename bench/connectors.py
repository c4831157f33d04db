"""``python -m bench.connectors``: what kvtierd costs an engine with upstream's connector, beside one started by hand.

Only kvtierd's vllm-ascend has the pool guard. The connector ``guard`` and the windows measure that alone.
Every figure comes from pairs: the same work for both engines, one right after the other, in random order.
bench/README.md describes the method.
"""

import argparse
import dataclasses
import random
import signal
import statistics
import subprocess
import sys
import time
import tomllib
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from kvtierd_vllm import tiny_model

from bench.engine_pair import Pair, Server, Sglang, Side, Vllm, running_pair, running_with_and_without_guard
from bench.environments import CACHE, PYTHON, SGLANG, VLLM_ASCEND
from bench.intervals import Estimate, mean_of, ratio_of
from bench.ratios import Pairs
from bench.report import Row, exit_with_verdict, print_table
from bench.slow_saves import SAVE_SECONDS, SlowSaves, slow_saves
from kvtierd.cli.progress import ProgressLine
from kvtierd.cli.workload.demo import CPU_SETTINGS, HUB_MODEL
from tests.engines.model_kinds import model_of_kind
from tests.support.environments import hub_model
from tests.support.nodes import SettingsData, merge

BLOCK_TOKENS = 128
POOL_TOKENS = 16 * BLOCK_TOKENS
PROMPT_TOKENS = POOL_TOKENS + 1  # an engine computes at least one token
ROUND_PROMPT_TOKENS = 2000  # 80 of them are in no whole block
CLIENTS = 8
SHARED_TOKENS = 4 * BLOCK_TOKENS
NEW_TOKENS = 8
TRIM = 0.1  # of the ratios of TTFT, at each end
TINY = "tiny"  # the tests' model of two layers, with random weights
WINDOW = "window"  # the same, but one layer has a sliding window of two blocks
CHUNK_TOKENS = 2 * BLOCK_TOKENS
SLOW_SAVES_SECONDS = 40.0  # at most; their effect is large, so few pairs show it
SLOW_SAVES = "slow-saves"
USUAL_PARTS = ("ttft", "throughput", "restart")
PARTS = (*USUAL_PARTS, SLOW_SAVES)


@dataclasses.dataclass(frozen=True)
class Connector:
    """An engine and its connector.

    Attributes:
        settings: Keys of the ``[[engine]]`` table, beside those of the environment.
        rounds: Both engines are killed and start again between two rounds.
        stored_after_seconds: From a prompt's first answer until the engine finds it in the pool.
        against_cold: Whether a hit is also compared with computing the prompt.
        parts: What can be measured with it.
        against_unguarded: The other engine runs under kvtierd too, without the pool guard.
    """

    title: str
    environment: Path
    api: type[Server]
    settings: SettingsData = dataclasses.field(default_factory=dict)
    model: str = HUB_MODEL
    rounds: int = 4
    stored_after_seconds: float = 1.0
    against_cold: bool = False
    parts: tuple[str, ...] = USUAL_PARTS
    against_unguarded: bool = False


_VLLM = {"args": {"max-model-len": 4096, "enable-prefix-caching": False}}
_LAYERWISE = {"args": {"kv-transfer": {"use_layerwise": True}}}


def _with_window(l1_blocks: int) -> Connector:
    """A prompt needs up to 24 blocks at once, and 34 if those that its window has passed are held."""
    args = {
        "max-model-len": POOL_TOKENS + BLOCK_TOKENS,
        "max-num-batched-tokens": CHUNK_TOKENS,
        "max-num-seqs": CLIENTS,
        "num-gpu-blocks-override": l1_blocks,
    }
    title = f"sliding window, L1 of {l1_blocks} blocks"
    settings = merge(_VLLM, {"args": args})
    return Connector(title, VLLM_ASCEND, Vllm, settings, WINDOW, parts=(SLOW_SAVES,), against_unguarded=True)


CONNECTORS = {
    "vllm-ascend": Connector("vllm-ascend", VLLM_ASCEND, Vllm, _VLLM, against_cold=True),
    # It restarts as the one above does. It remembers a miss for 30 s.
    "layerwise": Connector(
        "vllm-ascend with use_layerwise", VLLM_ASCEND, Vllm, merge(_VLLM, _LAYERWISE),
        rounds=1, stored_after_seconds=31.0,
    ),
    # On a CPU, SGLang computes attention for the cached tokens too. With a larger model that would hide all else.
    "sglang": Connector("SGLang", SGLANG, Sglang, model=TINY, rounds=3),
    "guard": Connector(
        "the pool guard", VLLM_ASCEND, Vllm, _VLLM,
        rounds=1, parts=("ttft", "throughput"), against_unguarded=True,
    ),
    "window": _with_window(l1_blocks=200),
    "window-small-l1": _with_window(l1_blocks=26),
}  # fmt: skip


@dataclasses.dataclass
class Samples:
    """Seconds. In a pair, kvtierd's come first and the baseline's second, unless it says otherwise."""

    ttft: Pairs = dataclasses.field(default_factory=list)
    batches: Pairs = dataclasses.field(default_factory=list)
    restarts: Pairs = dataclasses.field(default_factory=list)
    until_started: list[float] = dataclasses.field(default_factory=list)
    pool_and_cold: dict[int, Pairs] = dataclasses.field(default_factory=dict)  # by the prompt's length
    idle_prompts: Pairs = dataclasses.field(default_factory=list)  # with slow saves, of which none is queued
    next_prompts: Pairs = dataclasses.field(default_factory=list)  # each right after one of those
    hits: list[bool] = dataclasses.field(default_factory=list)  # of each request that was timed as one


def _tokens(count: int) -> list[int]:
    return random.choices(range(3, 259), k=count)


def _together[T](work: Callable[[T], float], items: Sequence[T]) -> list[float]:
    threads = ThreadPoolExecutor(len(items))
    try:
        return list(threads.map(work, items))
    finally:
        threads.shutdown(wait=False)  # after Ctrl-C the requests end with their engines


def _by_turns[T](pair: Pair, measure: Callable[[Server], T]) -> tuple[T, T]:
    seconds = {side: measure(side.server) for side in random.sample(pair, 2)}
    return seconds[pair.kvtierd], seconds[pair.baseline]


def _repeat[T](one_pair: Callable[[], T], seconds: float) -> list[T]:
    """For so long, and at least twice. The first pair warms the engines up and does not count."""
    deadline, pairs = time.monotonic() + seconds, list[T]()
    one_pair()
    while len(pairs) < 2 or time.monotonic() < deadline:
        pairs.append(one_pair())
    return pairs


class Round:
    """Measurements with one prompt, which is in both pools."""

    def __init__(self, pair: Pair, connector: Connector, samples: Samples) -> None:
        self._pair, self._connector, self._samples = pair, connector, samples
        self._prompt = _tokens(PROMPT_TOKENS)
        if connector.against_cold:  # alone, as the hits are
            self._cold_seconds, _ = _by_turns(pair, lambda server: server.ask(self._prompt).seconds)
        else:
            self._cold_seconds, _ = _together(lambda side: side.server.ask(self._prompt).seconds, pair)
        time.sleep(connector.stored_after_seconds)

    def ttft(self, seconds: float) -> None:
        pairs = _repeat(lambda: _by_turns(self._pair, self._hit), seconds)
        self._samples.ttft += pairs
        if self._connector.against_cold:
            shorter = [self._hit(self._pair.kvtierd.server, ROUND_PROMPT_TOKENS) for _ in range(3)]
            for length, times in ((PROMPT_TOKENS, [p[0] for p in pairs]), (ROUND_PROMPT_TOKENS, shorter)):
                both = statistics.median(times), self._cold_seconds
                self._samples.pool_and_cold.setdefault(length, []).append(both)

    def throughput(self, seconds: float) -> None:
        self._samples.batches += _repeat(self._batches, seconds)

    def _hit(self, server: Server, length: int = PROMPT_TOKENS) -> float:
        server.forget()
        answer = server.ask(self._prompt[:length])
        self._samples.hits.append(answer.pool_tokens == length // BLOCK_TOKENS * BLOCK_TOKENS)
        return answer.seconds

    def _batches(self) -> tuple[float, float]:
        """One client brings a new block, which is saved; the others ask about four blocks in the pool."""
        prompts = [self._prompt[:SHARED_TOKENS] + _tokens(4) for _ in range(CLIENTS - 1)]
        prompts.append(_tokens(BLOCK_TOKENS + 1))

        def measure(server: Server) -> float:
            server.forget()
            started = time.perf_counter()
            _together(lambda prompt: server.ask(prompt, NEW_TOKENS).seconds, prompts)
            return time.perf_counter() - started

        return _by_turns(self._pair, measure)


def _restart(pair: Pair, samples: Samples) -> None:
    """Both at the same moment, so that they start under the same load."""

    def until_a_token(side: Side) -> float:
        started = time.perf_counter()
        side.kill()
        side.wait_for_a_token()
        return time.perf_counter() - started

    pair.kvtierd.prepare_kill()
    killed_at = time.time()
    kvtierd, baseline = _together(until_a_token, pair)
    pair.kvtierd.node.wait_ready()
    samples.until_started.append(pair.kvtierd.started_at_unix_seconds() - killed_at)
    samples.restarts.append((kvtierd, baseline))


def _time_new_prompts(pair: Pair, saves: SlowSaves, seconds: float, samples: Samples) -> None:
    def two_in_a_row(server: Server) -> list[float]:
        with saves.awaited():
            return [server.ask(_tokens(PROMPT_TOKENS)).seconds for _ in range(2)]

    for kvtierd, baseline in _repeat(lambda: _by_turns(pair, two_in_a_row), seconds):
        idle, following = zip(kvtierd, baseline, strict=True)
        samples.idle_prompts.append(idle)
        samples.next_prompts.append(following)


def _model_of(connector: Connector, options: argparse.Namespace) -> str:
    return WINDOW if connector.model == WINDOW else options.model or connector.model


def measure(connector: Connector, options: argparse.Namespace, samples: Samples) -> None:
    engine = merge(tomllib.loads((connector.environment / CPU_SETTINGS).read_text()), connector.settings)
    engine["model"] = _directory_of(_model_of(connector, options))
    print(f"{connector.title}: starting both engines", file=sys.stderr)
    if SLOW_SAVES in connector.parts:
        _measure_slow_saves(engine, min(options.seconds, SLOW_SAVES_SECONDS), samples)
    else:
        _measure_rounds(engine, connector, options, samples)


def _measure_slow_saves(engine: SettingsData, seconds: float, samples: Samples) -> None:
    with slow_saves() as saves, running_with_and_without_guard(merge(engine, {"env": saves.env})) as pair:
        _time_new_prompts(pair, saves, seconds, samples)


def _measure_rounds(
    engine: SettingsData, connector: Connector, options: argparse.Namespace, samples: Samples
) -> None:
    rounds = options.rounds or connector.rounds
    if connector.against_unguarded:
        engines = running_with_and_without_guard(engine)
    else:
        engines = running_pair(engine, connector.api, metrics_by_hand=options.metrics_by_hand)
    parts = set(options.part) & set(connector.parts)
    with ProgressLine(quiet=False) as say, engines as pair:
        for number in range(1, rounds + 1):
            where = f"{connector.title}, round {number} of {rounds}"
            if number > 1 and "restart" in parts:
                say(f"{where}: kill -9")
                _restart(pair, samples)
            if {"ttft", "throughput"}.isdisjoint(parts):
                continue
            say(f"{where}: a new prompt")
            this_round = Round(pair, connector, samples)
            if "ttft" in parts:
                say(f"{where}: TTFT")
                this_round.ttft(options.seconds / rounds)
            if "throughput" in parts:
                say(f"{where}: {CLIENTS} clients")
                this_round.throughput((options.throughput_seconds or options.seconds) / rounds)


def _medians(pairs: Pairs, shown: Callable[[float], str]) -> str:
    first, second = (shown(statistics.median(column)) for column in zip(*pairs, strict=True))
    return f"{first} to {second}, n = {len(pairs)}"


def _times(ratio: Estimate) -> str:
    return f"{ratio.value:.3f} x [{ratio.low:.3f}, {ratio.high:.3f}]"


def _more(seconds: Estimate) -> str:
    return f"{seconds.value:+.1f} s [{seconds.low:+.1f}, {seconds.high:+.1f}]"


def _milliseconds(seconds: float) -> str:
    return f"{seconds * 1000:.1f} ms"


def rows_of(title: str, samples: Samples) -> list[Row]:
    rows = []
    if samples.ttft:
        ratio, medians = ratio_of(samples.ttft, trim=TRIM), _medians(samples.ttft, _milliseconds)
        rows.append(Row(f"TTFT from the pool ({medians})", _times(ratio), "<= 1.02 x", ratio.at_most(1.02)))
        hits = f"{sum(samples.hits)} of {len(samples.hits)}"
        rows.append(Row("requests with all whole blocks from the pool", hits, "all", all(samples.hits)))
    for length, pairs in samples.pool_and_cold.items():
        ratio, what = ratio_of(pairs), f"pool to cold at {length:,} tokens ({_medians(pairs, _milliseconds)})"
        rows.append(Row(what, _times(ratio)))
    if samples.batches:
        rates = [
            (CLIENTS * NEW_TOKENS / first, CLIENTS * NEW_TOKENS / second) for first, second in samples.batches
        ]
        ratio, medians = ratio_of(rates), _medians(rates, "{:.1f}".format)
        rows.append(
            Row(f"tokens/s, {CLIENTS} clients ({medians})", _times(ratio), ">= 0.98 x", ratio.at_least(0.98))
        )
    for which, pairs in (("a new prompt", samples.idle_prompts), ("the next one", samples.next_prompts)):
        if pairs:
            what = f"{which}, saves of {SAVE_SECONDS} s ({_medians(pairs, _milliseconds)})"
            rows.append(Row(what, _times(ratio_of(pairs))))
    if samples.restarts:
        more = mean_of([first - second for first, second in samples.restarts])
        what = f"kill -9 to a token ({_medians(samples.restarts, '{:.1f} s'.format)})"
        rows.append(Row(what, _more(more), "<= +3 s", more.at_most(3.0)))
        waited = mean_of(samples.until_started)
        rows.append(Row("kill -9 to kvtierd's new start", _more(waited), "<= +3 s", waited.at_most(3.0)))
    return [dataclasses.replace(row, what=f"{title}: {row.what}") for row in rows]


def _directory_of(model: str) -> Path:
    if model == TINY:
        directory = CACHE / "models" / "tiny-0"
        subprocess.run([PYTHON, "-P", tiny_model.__file__, directory], check=True, timeout=300)
        return directory
    if model == WINDOW:
        return model_of_kind(WINDOW)
    if Path(model).is_dir():
        return Path(model).absolute()
    return hub_model(model)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.connectors", description=__doc__)
    parser.add_argument("--connector", nargs="+", choices=CONNECTORS, default=list(CONNECTORS))
    parser.add_argument("--part", nargs="+", choices=PARTS, default=PARTS)
    parser.add_argument(
        "--seconds", type=float, default=30.0, help="for a connector's TTFT, and for its throughput"
    )
    parser.add_argument("--throughput-seconds", type=float, help="if its throughput is to get another time")
    parser.add_argument(
        "--rounds",
        type=int,
        help="a kill lies between two; by default 4 for vllm-ascend, 3 for sglang, else 1",
    )
    parser.add_argument(
        "--model", help=f"for all but the windows: a directory, a name on huggingface.co, or {TINY}"
    )
    parser.add_argument(
        "--metrics-by-hand",
        action=argparse.BooleanOptionalAction,
        default=True,
        help="whether the SGLang that is started by hand keeps metrics, as kvtierd's does",
    )
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    started = time.monotonic()
    chosen = [CONNECTORS[name] for name in options.connector]
    measured = [(each, Samples()) for each in chosen if set(each.parts) & set(options.part)]
    if not measured:
        parser.error(f"none of these connectors has such a part; only the windows have {SLOW_SAVES}")
    try:
        for connector, samples in measured:
            measure(connector, options, samples)
    finally:  # also what was measured before an error
        if rows := [row for each, samples in measured for row in rows_of(each.title, samples)]:
            print_table(rows)
            print(
                "\nIn parentheses: the medians, with kvtierd to the other engine, and the pairs."
                " In brackets: the 95 % interval."
            )
            if not options.metrics_by_hand:
                print("The SGLang that was started by hand kept no metrics.")
            models = "; ".join(f"{each.title}: {_model_of(each, options)}" for each, _ in measured)
            print(f"{models}. {(time.monotonic() - started) / 60:.1f} minutes.")
    exit_with_verdict(rows)


if __name__ == "__main__":
    main()
