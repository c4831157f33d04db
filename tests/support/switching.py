"""Switchovers under the load of raw MemCache clients, which check every value that they read."""

import contextlib
import dataclasses
import shutil
import time
from collections.abc import Iterator

from kvtierd.emulator.build import ensure_driver
from kvtierd.node.planning.inputs import emulator_cache_directory
from tests.support.cluster_lab import Cluster
from tests.support.real_tier import RawClient, RealTier
from tests.support.waiting import wait_until

PAUSE_SECONDS = 0.005
AFTER_SECONDS = 3.0  # the clients reconnect to the config store within 2 s
LATE_SECONDS = 5.0  # until a key that has missed is read again


@dataclasses.dataclass(frozen=True)
class SwitchoverRun:
    """``misses`` are those of the worse client. ``kept`` and ``lost`` count the written keys afterwards.

    ``late`` counts the kept keys that missed at the first read.
    """

    seconds: float
    longest_seconds: float
    longest_put_seconds: float
    misses: int
    kept: int
    late: int
    lost: int
    wrong: int


@contextlib.contextmanager
def raw_clients(lab: Cluster) -> Iterator[list[RawClient]]:
    """Full clients without memory on two nodes, each behind its node's endpoint."""
    with contextlib.ExitStack() as stack:
        clients = []
        for node in list(lab.nodes.values())[:2]:
            tier = RealTier(node.root, ensure_driver(emulator_cache_directory()))
            stack.callback(shutil.rmtree, tier.work)
            tier.join(node)
            clients.append(tier.client())
            stack.callback(tier.units[-1].kill)
        yield clients


def switch_under_load(
    lab: Cluster, clients: list[RawClient], value_bytes: int = 4096, threads: int = 1, after_bytes: int = 0
) -> SwitchoverRun:
    """Hands over to the next node while the clients put new keys and get earlier ones. Empties the pool afterwards.

    The switchover begins only when the clients have written ``after_bytes``, however slow the machine is.
    """
    master, names = lab.wait_well(), list(lab.nodes)
    for number, client in enumerate(clients):
        prefix = f"s{lab.epoch()}-{number}"
        client.call(
            "start_load", prefix=prefix, size=value_bytes, threads=threads, pause_seconds=PAUSE_SECONDS
        )
    time.sleep(3)
    wait_until(lambda: _keys_written(clients) * value_bytes >= after_bytes, 120, "the clients' writes")
    reply = lab[master].client.switchover(names[(names.index(master) + 1) % len(names)], 60)
    time.sleep(AFTER_SECONDS)
    results = [client.call("stop_load") for client in clients]
    assert not reply.note, reply.note
    assert not any(r["stuck"] for r in results), "a call was never answered"
    keys = [key for result in results for key in result["written"]]
    read = _read(clients[0], keys, value_bytes)
    missed = [key for key, outcome in zip(keys, read, strict=True) if outcome == "miss"]
    if missed:
        time.sleep(LATE_SECONDS)
    read_again = _read(clients[0], missed, value_bytes)
    read += read_again
    clients[0].call("remove_all")
    return SwitchoverRun(
        seconds=reply.seconds,
        longest_seconds=max(r["longest_seconds"] for r in results),
        longest_put_seconds=max(r["longest_put_seconds"] for r in results),
        misses=max(r.get("failed_puts", 0) + r.get("gets_miss", 0) for r in results),
        kept=read.count("ok"),
        late=read_again.count("ok"),
        lost=read_again.count("miss"),
        wrong=read.count("wrong") + sum(r.get("gets_wrong", 0) for r in results),
    )


def _keys_written(clients: list[RawClient]) -> int:
    return sum(len(client.call("written_so_far")) for client in clients)


def _read(client: RawClient, keys: list[str], value_bytes: int) -> list[str]:
    outcomes = []
    for start in range(0, len(keys), 100):
        outcomes += client.call("get_many", keys=keys[start : start + 100], size=value_bytes)
    return outcomes
