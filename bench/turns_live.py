"""One team's TTFT beside another's flood, and what turns cost in throughput, on a real vLLM whose KV is the limit."""

import bisect
import concurrent.futures
import dataclasses
import random
import statistics
import string
import tempfile
import threading
import time
from pathlib import Path
from typing import Final

from bench.report import Row, report_and_exit
from bench.turns import MIN_THROUGHPUT_RATIO
from tests.engines.connector_lab import ConnectorLab, Wanted
from tests.support import teams
from tests.support.gateway_lab import replace_gateway, wait_for_workers
from tests.support.nodes import gateway_ports

MODEL: Final = "tiny"
KV_BLOCKS: Final = 64  # of 128 tokens; about eight requests fit
FLOOD_CLIENTS: Final = 32
PROMPT_TOKENS: Final = 800
OUTPUT_TOKENS: Final = (100, 200)
ROUNDS: Final = 3
ROUND_SECONDS: Final = 30.0
WARM_UP_SECONDS: Final = 6.0
IDLE_VISITS: Final = 10


@dataclasses.dataclass(slots=True)
class Samples:
    ttfts_seconds: list[float] = dataclasses.field(default_factory=list)
    places_seconds: list[float] = dataclasses.field(default_factory=list)  # until the flood's next end
    tokens: int = 0
    seconds: float = 0.0


def ask(url: str, team: str, output_tokens: int) -> float:
    """Returns the TTFT. The generated model has a token for each byte."""
    prompt = "".join(random.choices(string.ascii_letters, k=PROMPT_TOKENS))
    body = {"model": MODEL, "prompt": prompt, "max_tokens": output_tokens, "ignore_eos": True, "stream": True}
    answer = teams.ask(url, team, "/v1/completions", body)
    assert answer.status == 200, answer.text
    return float(answer.first_byte_seconds)


def run_round(url: str, samples: Samples) -> None:
    """Throughput counts from the first request to the last answer, so both cases pay for all of their work."""
    is_over = threading.Event()
    ends_seconds: list[float] = []

    def flood(client: int) -> int:
        rng = random.Random(client)
        tokens = 0
        while not is_over.is_set():
            ask(url, "red", output_tokens := rng.randint(*OUTPUT_TOKENS))
            ends_seconds.append(time.monotonic())
            tokens += PROMPT_TOKENS + output_tokens
        return tokens

    began_seconds = time.monotonic()
    visits_seconds = []
    with concurrent.futures.ThreadPoolExecutor(FLOOD_CLIENTS) as pool:
        floods = [pool.submit(flood, client) for client in range(FLOOD_CLIENTS)]
        time.sleep(WARM_UP_SECONDS)
        while time.monotonic() - began_seconds < ROUND_SECONDS:
            visits_seconds.append(time.monotonic())
            samples.ttfts_seconds.append(ask(url, "blue", min(OUTPUT_TOKENS)))
            samples.tokens += PROMPT_TOKENS + min(OUTPUT_TOKENS)
            time.sleep(random.uniform(0, 1))
        is_over.set()
    samples.tokens += sum(each.result() for each in floods)
    samples.seconds += time.monotonic() - began_seconds
    samples.places_seconds += [ends_seconds[bisect.bisect(ends_seconds, at)] - at for at in visits_seconds]


def measure(key_file: Path) -> list[Row]:
    args = {
        "served-model-name": MODEL,
        "l3": "off",
        "max-model-len": 2048,
        "num-gpu-blocks-override": KV_BLOCKS,
    }
    settings = {"gateway": gateway_ports() | {"api_key_file": teams.write_keys(key_file)}}
    with_names = key_file.read_text()
    without_names = "\n".join(teams.KEYS.values())  # all are one team then
    with_turns, without = Samples(), Samples()
    with ConnectorLab([Wanted("e", "async", settings={"args": args})], settings) as lab:
        wait_for_workers(lab.node, 1)
        url = f"http://127.0.0.1:{settings['gateway']['port']}"
        idle_seconds = statistics.median(ask(url, "blue", 1) for _ in range(IDLE_VISITS))
        for keys, samples in ROUNDS * [(with_names, with_turns), (without_names, without)]:
            key_file.write_text(keys)
            replace_gateway(lab.node)
            for _ in range(2):
                ask(url, "blue", 1)
            run_round(url, samples)
    ttft_seconds = statistics.fmean(with_turns.ttfts_seconds)
    bound_seconds = 2 * idle_seconds + statistics.fmean(with_turns.places_seconds)
    before_seconds = statistics.fmean(without.ttfts_seconds)
    measured = f"{ttft_seconds:.2f} s; idle {idle_seconds:.2f} s, without turns {before_seconds:.1f} s"
    ratio = (with_turns.tokens / with_turns.seconds) / (without.tokens / without.seconds)
    return [
        Row(
            f"TTFT of {len(with_turns.ttfts_seconds)} visits",
            measured,
            f"<= {bound_seconds:.2f} s",
            ttft_seconds <= bound_seconds,
        ),
        Row("throughput", f"{ratio:.3f} x", f">= {MIN_THROUGHPUT_RATIO} x", ratio >= MIN_THROUGHPUT_RATIO),
    ]


if __name__ == "__main__":
    with tempfile.TemporaryDirectory(prefix="kvtierd-bench-") as directory:
        report_and_exit(measure(Path(directory) / "keys"))
