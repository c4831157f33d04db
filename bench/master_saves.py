"""``python -m bench.master_saves``: what a saved key costs the reuse gate's thread, and so how many hosts it carries.

Simulated providers of 32 hosts save new keys into a full pool, through the real endpoint, relay processes and MetaService.
The figures are processor time, and the set-ups are measured in turns.
"""

import asyncio
import contextlib
import dataclasses
import json
import resource
import signal
import statistics
import sys
import tempfile
from pathlib import Path
from typing import NamedTuple

import psutil
import uvloop

from bench.cpu import cpu_seconds, tree_cpu_seconds
from bench.report import Row, report_and_exit
from kvtierd.base.releases import PREVIOUS_RELEASE
from kvtierd.emulator.build import ensure_driver
from kvtierd.endpoint.control import EndpointControl
from kvtierd.errors import EndpointError
from kvtierd.mmc_conf.render import BATCH_LIMIT_KEY
from kvtierd.node.planning.inputs import emulator_cache_directory
from kvtierd.plan.memcache.batch_limit import BATCH_LIMIT
from kvtierd.workload.demo import free_ports
from tests.support import releases
from tests.support.real_tier import RealTier
from tests.support.simulated_providers import Crowd

HOSTS = 32
PROVIDERS_A_HOST = 16
BLOCKS_A_PROVIDER = 300
KEYS_A_CALL = (16, 128)
KEYS_PER_SECOND = 4000  # what two cores carry, with the providers and the MetaService
WRITERS = 32
WARM_UP_SECONDS = 5.0  # for several evictions
ROUNDS = 5
ROUND_SECONDS = 4.0  # a tenth of the pool, which is what one eviction frees
FLUSH_SECONDS = 0.5  # the MetaService tells the providers their keys every 0.2 s
BUSY_HOST_KEYS_PER_SECOND = 1250  # 20,000 new tokens a second, in blocks of 128, on each of 8 ranks
MAX_RATIO = 1.15  # beside the previous release
CLUSTER = "bench"


class Setup(NamedTuple):
    name: str
    is_previous_release: bool = False
    has_batch_limit: bool = False
    has_gate: bool = True


BEFORE = Setup(PREVIOUS_RELEASE, is_previous_release=True, has_batch_limit=True)
DEFAULT = Setup("default", has_batch_limit=True)
SETUPS = (
    BEFORE,
    DEFAULT,
    Setup("MemCache's batch_limit, as with SSDs"),
    Setup("no gate", has_batch_limit=True, has_gate=False),
)


class SaveCost(NamedTuple):
    """Processor time for one saved key."""

    endpoint_us: float
    relays_us: float
    meta_us: float


@dataclasses.dataclass(frozen=True)
class Master:
    crowd: Crowd
    endpoint_pid: int
    meta_pid: int


def _write_endpoint_config(tier: RealTier, setup: Setup, peer_port: int) -> Path:
    meta_port, store_port = free_ports(2)
    config = {
        "listen": {"meta": f"127.0.0.1:{meta_port}", "config_store": f"127.0.0.1:{store_port}"},
        "target": {"meta": f"127.0.0.1:{tier.meta_port}", "config_store": f"127.0.0.1:{tier.store_port}"},
        "control_socket": str(tier.work / "control"),
        "state_file": str(tier.work / "state"),
        "reuse_gate": setup.has_gate,
        "cluster": CLUSTER,
        "node": "master",
        "peer_listen": f"127.0.0.1:{peer_port}",
        "peers": [{"name": f"host-{n}", "address": f"127.0.1.{n + 1}:{peer_port}"} for n in range(HOSTS)],
        "insecure": True,  # TLS ends in the relay processes, and so costs the gate's thread nothing
        "relay_processes": 2,
    }
    path = tier.work / "endpoint.json"
    path.write_text(json.dumps(config))
    return path


async def _wait_until_saves_pass(control: EndpointControl) -> None:
    async with asyncio.timeout(60):
        while True:
            with contextlib.suppress(EndpointError):  # it is still starting
                status = await control.status()
                if status["backend"]["reachable"] and not status["saves_paused_seconds"]:
                    return
            await asyncio.sleep(0.1)


async def start_master(setup: Setup, directory: Path, stack: contextlib.AsyncExitStack) -> Master:
    """Starts a MetaService and its endpoint, and has the providers join with a pool that evicts."""
    tier = RealTier(directory, ensure_driver(emulator_cache_directory()))
    stack.callback(tier.close)
    conf = {"ock.mmc.evict_threshold_high": "90", "ock.mmc.evict_threshold_low": "80"}
    conf |= {BATCH_LIMIT_KEY: str(BATCH_LIMIT)} if setup.has_batch_limit else {}
    meta = await asyncio.to_thread(tier.start_meta, conf=conf)
    python = sys.executable
    if setup.is_previous_release:
        python = releases.install(releases.unpack(PREVIOUS_RELEASE, directory / "source"), directory / "venv")
    (peer_port,) = free_ports(1)
    config_path = _write_endpoint_config(tier, setup, peer_port)
    # The working directory must not be a checkout, whose code Python would prefer.
    argv = ["env", "-C", str(tier.work), python, "-m", "kvtierd.endpoint", "--config", str(config_path)]
    endpoint = tier.spawn("endpoint", argv, {"PYTHONPATH": ""})
    control = EndpointControl(tier.work / "control")
    stack.push_async_callback(control.close)
    await _wait_until_saves_pass(control)
    await control.serve()
    crowd = Crowd(range(HOSTS * PROVIDERS_A_HOST), BLOCKS_A_PROVIDER)
    stack.callback(crowd.close)
    await crowd.join(("127.0.0.1", peer_port), CLUSTER, lambda rank: f"host-{rank // PROVIDERS_A_HOST}")
    await _wait_until_saves_pass(control)
    master = Master(crowd, endpoint.pid, meta.pid)
    await crowd.save(WARM_UP_SECONDS, keys_per_second=4 * KEYS_PER_SECOND, keys_a_call=128, writers=WRITERS)
    assert (await control.status())["gate"]["on"] == setup.has_gate
    return master


async def measure(master: Master, keys_a_call: int) -> SaveCost:
    relay_pids = [child.pid for child in psutil.Process(master.endpoint_pid).children()]
    assert relay_pids, "a large cluster has relay processes"

    def read_clocks() -> tuple[float, float, float]:
        return cpu_seconds(master.endpoint_pid), tree_cpu_seconds(*relay_pids), cpu_seconds(master.meta_pid)

    counts = master.crowd.counts
    clocks_before = read_clocks()
    saved_before = counts["saved keys"]
    await master.crowd.save(
        ROUND_SECONDS, keys_per_second=KEYS_PER_SECOND, keys_a_call=keys_a_call, writers=WRITERS
    )
    await asyncio.sleep(FLUSH_SECONDS)
    saved = counts["saved keys"] - saved_before
    used_seconds = [after - before for before, after in zip(clocks_before, read_clocks(), strict=True)]
    return SaveCost(*(seconds / saved * 1e6 for seconds in used_seconds))


def _cost_row(setup: Setup, keys_a_call: int, costs: list[SaveCost]) -> Row:
    cost = SaveCost(*map(statistics.median, zip(*costs, strict=True)))
    what = f"{setup.name}, {keys_a_call} keys a call: CPU a key in endpoint; relays; MetaService"
    figures = "; ".join(f"{us:.0f}" for us in cost) + " us"
    if not setup.has_gate:
        return Row(what, figures)
    hosts = 1e6 / cost.endpoint_us / BUSY_HOST_KEYS_PER_SECOND
    return Row(f"{what}; busy hosts that fill the thread", f"{figures}; {hosts:.0f}")


def _ratio_row(keys_a_call: int, costs: list[SaveCost], costs_before: list[SaveCost]) -> Row:
    pairs = zip(costs, costs_before, strict=True)
    ratio = statistics.median(now.endpoint_us / before.endpoint_us for now, before in pairs)
    what = f"{keys_a_call} keys a call: CPU a key in the endpoint, beside {PREVIOUS_RELEASE}"
    return Row(what, f"{ratio:.2f} x", f"<= {MAX_RATIO} x", ratio <= MAX_RATIO)


async def measure_all(directory: Path) -> list[Row]:
    costs: dict[tuple[Setup, int], list[SaveCost]] = {}
    async with contextlib.AsyncExitStack() as stack:
        masters = {
            setup: await start_master(setup, directory / str(number), stack)
            for number, setup in enumerate(SETUPS)
        }
        for _ in range(ROUNDS):
            for keys_a_call in KEYS_A_CALL:
                for setup, master in masters.items():
                    costs.setdefault((setup, keys_a_call), []).append(await measure(master, keys_a_call))
    stale_grants = sum(masters[setup].crowd.counts["stale grants"] for setup in SETUPS if setup.has_gate)
    return [
        *(_cost_row(*case, measured) for case, measured in costs.items()),
        *(_ratio_row(keys, costs[DEFAULT, keys], costs[BEFORE, keys]) for keys in KEYS_A_CALL),
        Row("grants of memory that a gated list still named", str(stale_grants), "0", not stale_grants),
    ]


def rows() -> list[Row]:
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    with tempfile.TemporaryDirectory() as directory:
        return uvloop.run(measure_all(Path(directory)))


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the processes end too
    report_and_exit(rows())
