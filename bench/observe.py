"""What observing costs: one snapshot, one scrape, and following a log.

``python -m bench.observe``. CPU time of one core, medians; the sources' answers are recorded ones, so that neither
network nor engines are in it; the whole cycle of observing and deciding asks over HTTP.
"""

import asyncio
import dataclasses
import subprocess
import sys
import tempfile
import time
import tracemalloc
from pathlib import Path

from bench.ratios import Pairs, cpu_seconds_of, in_turns, ratio_row, yardstick
from bench.report import Row, report_and_exit
from kvtierd.daemon.export.families import encode, metric_families
from kvtierd.daemon.export.status import ChartSamples, status_json
from kvtierd.memcache.health import PoolState
from kvtierd.memcache.rest_replies import Capacity, ClusterStatus, MediumUsage, Segment
from kvtierd.observe.derive import EngineSample, NodeSample, PoolSample, SnapshotBuilder
from kvtierd.observe.logs.follow import LogFollower
from kvtierd.observe.logs.meta_log import MetaLogCounts
from kvtierd.observe.meta_metrics import parse_meta_metrics
from kvtierd.observe.observer import Observer, Sources
from kvtierd.observe.snapshot import EngineSnapshot, HostSnapshot
from kvtierd.plan.engine import EngineObservation
from kvtierd.policy.decider import Decider
from kvtierd.settings.policy import PolicySettings
from tests.support.full_snapshot import crowded

ROOT = Path(__file__).parent.parent


FIXTURES = ROOT / "tests" / "fixtures" / "memcache"
ENGINES, SEGMENTS = 8, 256
ROUNDS = 100
FILLING = 370  # steps of 10 s: an hour of history
LOG_MB = 20
LOG_ROUNDS = 9


def _metrics_text() -> str:
    """A real scrape with 256 segments in the place of its one."""
    lines = []
    for line in (FIXTURES / "metrics-evicting.txt").read_text().splitlines():
        if 'segment="rank-0-dram"' in line:
            lines += [line.replace("rank-0", f"rank-{n}") for n in range(SEGMENTS)]
        else:
            lines.append(line)
    return "\n".join(lines) + "\n"


def _pool_state() -> PoolState:
    usage = MediumUsage(total_bytes=2**40, used_bytes=2**39, free_bytes=2**39)
    segments = tuple(
        Segment(segment_name=f"rank-{n}-dram", medium="dram", total_bytes=2**32, used_bytes=2**31, remaining_bytes=2**31)
        for n in range(SEGMENTS)
    )  # fmt: skip
    none = MediumUsage(total_bytes=0, used_bytes=0, free_bytes=0)
    return PoolState(Capacity(cpu=usage, npu=none), segments, ClusterStatus())


def _engine(number: int, second: int) -> EngineSample:
    tokens = 1000 * second
    observation = EngineObservation(
        l1_query_tokens=tokens, l1_hit_tokens=tokens // 4, l2_query_tokens=tokens, l2_hit_tokens=tokens // 5,
        l3_query_tokens=tokens, l3_hit_tokens=tokens // 2, failed_loads=0, waiting=1, running=1,
        ttft_buckets={bound / 10: second * bound for bound in range(1, 24)},
    )  # fmt: skip
    engine = EngineSnapshot(f"kvtier-engine-e{number}", instance="1", ready=True, at_seconds=float(second))
    return EngineSample(engine, observation)


def snapshot() -> list[Row]:
    """From answers that are there to a snapshot, with an hour of history behind it."""
    text, state, builder = _metrics_text(), _pool_state(), SnapshotBuilder()
    log = MetaLogCounts()
    pairs: Pairs = []
    for second in range(3700):
        engines = tuple(_engine(n, second) for n in range(ENGINES))
        measured = second >= 3700 - ROUNDS
        if second % 10 and not measured:
            continue
        started = time.process_time()
        metrics = parse_meta_metrics(text)
        at = float(second)
        pool = PoolSample("1", state, at, metrics, at, log=log)
        builder.record_sample(NodeSample(at, "host-a", "host-a", is_master=True, engines=engines, pool=pool))
        if measured:
            pairs.append((time.process_time() - started, cpu_seconds_of(yardstick)))
    what = f"one snapshot, {ENGINES} engines, {SEGMENTS} segments, CPU"
    return [ratio_row(what, pairs, "yardstick")]


SERVER = """
import http.server, sys
class Same(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    def do_GET(self):
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)
    def log_message(self, *_): pass
body = sys.stdin.buffer.read()
server = http.server.HTTPServer(("127.0.0.1", 0), Same)
print(server.server_port, flush=True)
server.serve_forever()
"""


def cycle() -> list[Row]:
    """Observing and deciding as the daemon does it: everything is looked at in every step, and every rule asked.

    The MetaService's metrics come over HTTP from another process, its log grows, the host is this one. What is not in
    it: what is asked elsewhere in the daemon and only handed over here (engines' metrics, segments over REST).
    """
    server = subprocess.Popen([sys.executable, "-c", SERVER], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    assert server.stdin is not None
    assert server.stdout is not None
    try:
        server.stdin.write(_metrics_text().encode())
        server.stdin.close()
        pairs = asyncio.run(_cycles(f"http://127.0.0.1:{int(server.stdout.readline())}"))
    finally:
        server.kill()
        server.wait()
    what = f"observe and decide, {ENGINES} engines, {SEGMENTS} segments, CPU"
    return [ratio_row(what, pairs, "yardstick")]


async def _cycles(url: str) -> Pairs:
    second = 0
    state = _pool_state()
    pairs: Pairs = []
    sample = b"".join((FIXTURES / "mmc-meta.log").read_bytes().splitlines(keepends=True)[:200])
    owners = {n: (f"n{n // 8}", f"kvtier-pool-{n % 8}") for n in range(SEGMENTS)}
    with tempfile.TemporaryDirectory() as folder:
        log = Path(folder) / "mmc-meta.log"
        log.touch()

        def pool() -> PoolSample:
            fresh = dataclasses.replace(state)  # another answer, with the same in it
            return PoolSample("1", fresh, metrics_base_url=url, log_file=str(log), owners=owners)

        def peers() -> list[HostSnapshot]:
            seen = float(second)
            return [HostSnapshot(f"n{n}", seen, 2**36, 2**40, 2**34, room_bytes=2**35) for n in range(1, 32)]

        sources = Sources(
            node=lambda: "n0",
            cluster=lambda: ("n0", True),
            engines=lambda: tuple(_engine(n, second) for n in range(ENGINES)),
            pool=pool,
            room_bytes=lambda _: 2**34,
            peers=peers,
        )
        observer = Observer(
            sources,
            state_dir=Path(folder),
            clock=lambda: float(second),
            meta_seconds=0.0,
            host_seconds=0.0,
        )
        decider = Decider(PolicySettings())
        for step in range(FILLING + ROUNDS):
            measured = step >= FILLING
            second += 1 if measured else 10
            with log.open("ab") as file:
                file.write(sample)
            started = time.process_time()
            seen = await observer.step()
            decider.step(seen)
            if measured:
                pairs.append((time.process_time() - started, cpu_seconds_of(yardstick)))
        assert seen.pool is not None
        assert len(seen.pool.segments) == SEGMENTS
        assert 3600 in seen.pool.windows
        assert not seen.pool.problem
        assert not observer.faults
        await observer.close()
    return pairs


def scrape() -> list[Row]:
    """All families of a crowded node as text, and the status page's JSON, made anew each time."""
    state, history = crowded(ENGINES, SEGMENTS), ChartSamples()

    def metrics() -> bytes:
        return encode(metric_families(state), openmetrics=True)

    series = sum(not line.startswith(b"#") for line in metrics().splitlines())
    status_kib = len(status_json(state, history)) // 1024
    scrapes = in_turns(metrics, yardstick, ROUNDS)
    statuses = in_turns(lambda: status_json(state, history), yardstick, ROUNDS)
    return [
        ratio_row(f"a scrape of {series} series, CPU", scrapes, "yardstick"),
        ratio_row(f"status.json of {status_kib} KiB, CPU", statuses, "yardstick"),
    ]


def _follow(path: Path) -> None:
    follower = LogFollower(path, from_start=True)
    counts = MetaLogCounts()
    while lines := follower.read():
        counts.add(lines)
    follower.close()


def _split_into_words(path: Path) -> None:
    with path.open("rb") as file:
        for line in file:
            line.split()


def follow_log() -> list[Row]:
    """A real mmc-meta.log many times over, from the page cache: read, cut into lines, counted."""
    sample = (FIXTURES / "mmc-meta.log").read_bytes()
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "mmc-meta.log"
        with path.open("wb") as file:
            for _ in range(LOG_MB * 1_000_000 // len(sample)):
                file.write(sample)
        pairs = in_turns(lambda: _follow(path), lambda: _split_into_words(path), LOG_ROUNDS)
        tracemalloc.start()
        _follow(path)
        peak_mb = tracemalloc.get_traced_memory()[1] / 1e6
        tracemalloc.stop()
    return [
        ratio_row(f"following {LOG_MB} MB of mmc-meta.log, CPU", pairs, "splitting"),
        Row("following mmc-meta.log, memory", f"{peak_mb:.1f} MB", "<= 2 MB", peak_mb <= 2),
    ]


def rows() -> list[Row]:
    return [*snapshot(), *cycle(), *scrape(), *follow_log()]


if __name__ == "__main__":
    report_and_exit(rows())
