"""The loop closed on the real thing: a pool that is too small grows by a holder, hits rise, and it gives memory back."""

import contextlib
import json
import signal
import time
import urllib.request
from pathlib import Path
from typing import Any

import psutil
import pytest

from kvtierd.tools.load.stream import Completion, complete
from tests.cluster.policy_lab import POLICY, Traffic, policy_events
from tests.support.cluster_lab import ENGINE, STATIC, Cluster
from tests.support.demo_node import kvtierctl
from tests.support.netns_lab import NetLab, why_not
from tests.support.nodes import RealNode
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.timeout(900)]

SMALL_POOL = {"pool": {"dram": "8MiB"}}
ALL_MEMORY_MIB = psutil.virtual_memory().total >> 20  # never available, whatever other processes free


def newest(node: RealNode) -> dict[str, Any]:
    """The newest snapshot kept."""
    lines = [snapshot.line for snapshot in node.client.pictures()]
    return dict(json.loads(lines[-1])) if lines else {}


def capacity(node: RealNode) -> int:
    tiers = {t.name: t for t in node.status().tiers}
    return int(tiers["L3"].capacity_bytes) if "L3" in tiers else 0


def l3_hit_rate(node: RealNode) -> float:
    figures = newest(node).get("tiers", {}).get("60", {}).get("L3", {})
    asked = figures.get("query_tokens") or 0
    return figures.get("hit_tokens", 0) / asked if asked else 0.0


def hit_rate_so_far(node: RealNode) -> float:
    return next(tier.hit_rate for tier in node.status().tiers if tier.name == "L3")


def set_host_free(node: RealNode, mib: int) -> None:
    """Tells the running daemon how much of the host's memory must stay available."""
    node.configure({"pool": {"host_free": f"{mib}MiB"}})
    node.client.reload(restart_changed=False)


def told(node: RealNode) -> str:
    return "\n".join(f"{e.at:.2f} {e.kind} {e.unit} {e.message}" for e in node.client.events()) + str(
        node.client.why()
    )


def test_a_small_pool_grows_hits_rise_and_it_shrinks_when_memory_gets_short(tmp_path: Path) -> None:
    with RealNode(SMALL_POOL, POLICY, {"engine": {"ref": ENGINE}}) as node:

        def ask(prompt: str) -> Completion:
            return complete(
                "127.0.0.1", node.engine_port, model="refengine", prompt=prompt, max_tokens=2, timeout_seconds=30
            )  # fmt: skip

        before = capacity(node)
        with Traffic(ask) as traffic:
            wait_until(
                lambda: any("policy.done add a pool" in e for e in policy_events(node)),
                180,
                lambda: told(node),
            )
            rate = hit_rate_so_far(node)
            wait_until(lambda: capacity(node) >= 2 * before, what=lambda: told(node))
            holder = next(u for u in node.status().units if u.id == "kvtier-pool-added-0")
            assert holder.state == "ready"

            # The daemon is killed: the holder lives on, and the next daemon knows why it is there.
            node.stop_daemon(signal.SIGKILL)
            node.start_daemon()
            wait_until(lambda: node.status().units)
            wait_until(lambda: "added-0" in kvtierctl(node, "policy", "show"))
            again = next(u for u in node.status().units if u.id == "kvtier-pool-added-0")
            assert again.pid == holder.pid, told(node)
            # The daemon answers before its first round, which loads the decisions.
            wait_until(lambda: node.status().HasField("last_decision"), what=lambda: told(node))
            assert node.status().last_decision.rule == "pool-small"

            wait_until(
                lambda: l3_hit_rate(node) > rate + 0.1,
                240,
                lambda: f"{l3_hit_rate(node)} {rate} {told(node)}",
            )
            print(
                f"hit rate {rate:.0%} -> {l3_hit_rate(node):.0%} with {capacity(node) / before:.0f} times the memory"
            )

            story = kvtierctl(node, "why", "--last", "20")
            assert "add a pool holder of 8 MiB on demo: done" in story, story
            assert "because pool-small: the pool turns over" in story
            metrics = _metrics(node)
            assert "kvtierd_pool_capacity_bytes" in metrics

            # Memory gets short: more must stay available than there is.
            failed = len(traffic.failed)
            set_host_free(node, ALL_MEMORY_MIB)
            wait_until(
                lambda: any("policy.done remove pool" in e for e in policy_events(node)),
                120,
                lambda: told(node),
            )
            wait_until(
                lambda: "kvtier-pool-added-0" not in [u.id for u in node.status().units],
                30,
                lambda: told(node),
            )
            wait_until(
                lambda: capacity(node) < 2 * before + 1 or len(node.status().units) > 4,
                what=lambda: told(node),
            )
            time.sleep(3)
            assert traffic.count > 100
        assert traffic.failed == [], traffic.failed[failed:][:3]
        assert traffic.wrong == []
        story = kvtierctl(node, "why", "--last", "20")
        assert "host-short" in story

        recording = tmp_path / "snapshots.jsonl"
        kvtierctl(node, "policy", "record", str(recording))
        simulated = kvtierctl(node, "policy", "simulate", str(recording))
        assert "snapshots over" in simulated
        set_host_free(node, 64)
        kvtierctl(node, "policy", "reset")
        assert "nothing" in kvtierctl(node, "policy", "show").split("on top of the settings:")[1]


def _metrics(node: RealNode) -> str:
    address = node.read_settings()["observe"]["exporter"]
    with urllib.request.urlopen(f"http://{address}/metrics", timeout=5) as answer:
        return str(answer.read().decode())


@pytest.mark.release
@pytest.mark.root
@pytest.mark.skipif(why_not() is not None, reason=why_not() or "")
def test_the_pool_grows_by_a_holder_on_the_node_that_has_the_memory() -> None:
    with NetLab(2) as hosts, contextlib.closing(Cluster(2, STATIC, SMALL_POOL, POLICY, hosts=hosts)) as lab:
        a, b = lab["a"], lab["b"]
        available = psutil.virtual_memory().available >> 20
        # Not short, and no room for one more: twice as much must stay available as is there.
        a.configure({"pool": {"host_free": f"{int(available * 0.6)}MiB"}})
        a.start_daemon()
        b.start_daemon()
        lab.wait_well(120)
        before = capacity(a)
        with Traffic(lambda prompt: a.inside(lambda: a.ask(prompt, 2)), prompts=80) as traffic:
            wait_until(
                lambda: any("policy.done add a pool" in e for e in policy_events(a)),
                240,
                lambda: told(a) + told(b),
            )
            acted = next(e for e in policy_events(a) if e.startswith("policy.acts"))
            assert "on b" in acted, acted
            rate = hit_rate_so_far(a)
            assert b.pid("pool-added-0"), told(b)
            assert not a.pid("pool-added-0")
            assert any("a asks to add a pool holder" in e for e in policy_events(b)), policy_events(b)
            wait_until(lambda: capacity(a) >= before + (8 << 20), what=lambda: told(a))
            wait_until(
                lambda: l3_hit_rate(a) > rate + 0.05, 240, lambda: f"{l3_hit_rate(a)} {rate} {told(a)}"
            )
            print(f"hit rate {rate:.0%} -> {l3_hit_rate(a):.0%} with a holder on the other node")
            # b runs short: its holder goes, by the master's word.
            set_host_free(b, ALL_MEMORY_MIB)
            wait_until(lambda: not b.pid("pool-added-0"), 120, lambda: told(a) + told(b))
            time.sleep(3)
        assert traffic.failed == [], traffic.failed[:3]
        assert traffic.wrong == []
        assert any("host-short" in e for e in policy_events(a)), policy_events(a)


@pytest.mark.release
def test_values_that_fail_above_the_threshold_lower_it_live_with_proof() -> None:
    """36 KiB are 1.8 % of a pool of 2 MiB: at 99/98 they never lead to an eviction, they fail."""
    settings = {
        "pool": {"dram": "2MiB", "evict_high": 99, "evict_low": 98},
        "meta": {"log_level": "info"},
        "policy": {"alloc_hold": "5s", "off": ["pool-small", "failed-loads"]},
        "engine": {"ref": ENGINE},
    }
    with RealNode(POLICY, settings) as node:
        meta = node.pid("meta-main")

        def ask(prompt: str) -> Completion:
            return complete(
                "127.0.0.1", node.engine_port, model="refengine", prompt=prompt, max_tokens=2, timeout_seconds=30
            )  # fmt: skip

        with Traffic(ask) as traffic:
            wait_until(
                lambda: any("policy.done set the" in e for e in policy_events(node)), 200, lambda: told(node)
            )
        done = next(e for e in policy_events(node) if e.startswith("policy.done set the"))
        print(done)
        assert "according to its log" in done
        assert node.pid("meta-main") == meta, "live, without a restart"
        assert "thresholds" in kvtierctl(node, "policy", "show").split("on top of the settings:")[1]
        assert traffic.failed == []
        assert traffic.wrong == []
        kvtierctl(node, "policy", "reset")
        assert "nothing" in kvtierctl(node, "policy", "show").split("on top of the settings:")[1]
