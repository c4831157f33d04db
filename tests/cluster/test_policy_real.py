"""The loop closed on the real thing: a pool that is too small grows by a holder, hits rise, and it gives memory back."""

from __future__ import annotations

import json
import re
import signal
import time
import urllib.request
from pathlib import Path
from typing import Any

import psutil
import pytest

from kvtierd.errors import KvtierError
from kvtierd.workload.demo import DemoNode
from kvtierd.workload.stream import Completion, complete
from tests.cluster.policy_lab import POLICY, Traffic, change, ctl, policy_events
from tests.support.cluster_lab import ENGINE, Cluster
from tests.support.netns_lab import NetLab, why_not
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.timeout(900)]


def newest(node: DemoNode) -> dict[str, Any]:
    """The newest snapshot kept."""
    lines = [snapshot.line for snapshot in node.client.pictures()]
    return dict(json.loads(lines[-1])) if lines else {}


def capacity(node: DemoNode) -> int:
    tiers = {t.name: t for t in node.status().tiers}
    return int(tiers["L3"].capacity_bytes) if "L3" in tiers else 0


def l3_hit_rate(node: DemoNode) -> float:
    figures = newest(node).get("tiers", {}).get("60", {}).get("L3", {})
    asked = figures.get("query_tokens") or 0
    return figures.get("hit_tokens", 0) / asked if asked else 0.0


def hit_rate_so_far(node: DemoNode) -> float:
    return next(tier.hit_rate for tier in node.status().tiers if tier.name == "L3")


def told(node: DemoNode) -> str:
    return "\n".join(f"{e.at:.2f} {e.kind} {e.unit} {e.message}" for e in node.client.events()) + str(
        node.client.why()
    )


def test_a_small_pool_grows_hits_rise_and_it_shrinks_when_memory_gets_short(tmp_path: Path) -> None:
    with DemoNode(lambda _: None, pool="8MiB", orderly=False, engine=ENGINE, extra=POLICY) as node:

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
            wait_until(lambda: capacity(node) >= 2 * before, what=lambda: told(node), limit_seconds=20)
            holder = next(u for u in node.status().units if u.id == "kvtier-pool-added-0")
            assert holder.state == "ready"

            # The daemon is killed: the holder lives on, and the next daemon knows why it is there.
            node.stop_daemon(signal.SIGKILL)
            node.start_daemon()
            wait_until(lambda: _answers(node), 30)
            wait_until(lambda: "added-0" in ctl(node, "policy", "show"), limit_seconds=20)
            again = next(u for u in node.status().units if u.id == "kvtier-pool-added-0")
            assert again.pid == holder.pid, told(node)
            # The daemon answers before its first round, which loads the decisions.
            wait_until(
                lambda: node.status().HasField("last_decision"), what=lambda: told(node), limit_seconds=20
            )
            assert node.status().last_decision.rule == "pool-small"

            wait_until(
                lambda: l3_hit_rate(node) > rate + 0.1,
                240,
                lambda: f"{l3_hit_rate(node)} {rate} {told(node)}",
            )
            print(
                f"hit rate {rate:.0%} -> {l3_hit_rate(node):.0%} with {capacity(node) / before:.0f} times the memory"
            )

            story = ctl(node, "why", "--last", "20")
            assert "add a pool holder of 8 MiB on demo: done" in story, story
            assert "because pool-small: the pool turns over" in story
            metrics = _metrics(node)
            assert "kvtierd_pool_capacity_bytes" in metrics

            # Memory gets short: more must stay available than there is.
            failed = len(traffic.failed)
            available = psutil.virtual_memory().available
            change(node, r'^host_free = ".*"$', f'host_free = "{(available + (1 << 30)) >> 20}MiB"')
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
                limit_seconds=20,
            )
            time.sleep(3)
            assert traffic.count > 100
        assert traffic.failed == [], traffic.failed[failed:][:3]
        assert traffic.wrong == []
        story = ctl(node, "why", "--last", "20")
        assert "host-short" in story

        recording = tmp_path / "snapshots.jsonl"
        ctl(node, "policy", "record", str(recording))
        simulated = ctl(node, "policy", "simulate", str(recording))
        assert "snapshots over" in simulated
        change(node, r'^host_free = ".*"$', 'host_free = "64MiB"')
        ctl(node, "policy", "reset")
        assert "nothing" in ctl(node, "policy", "show").split("on top of the settings:")[1]


def _answers(node: DemoNode) -> bool:
    try:
        return bool(node.status().units)
    except KvtierError:
        return False


def _metrics(node: DemoNode) -> str:
    port = int(re.search(r'^exporter = "127.0.0.1:(\d+)"', node.settings.read_text(), re.MULTILINE)[1])  # type: ignore[index]
    with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics", timeout=5) as answer:
        return str(answer.read().decode())


@pytest.mark.root
@pytest.mark.skipif(why_not() is not None, reason=why_not() or "")
def test_the_pool_grows_by_a_holder_on_the_node_that_has_the_memory() -> None:
    with NetLab(2) as hosts, Cluster(2, 'mode = "static"\nmaster = "a"', hosts=hosts, pool="8MiB") as lab:
        a, b = lab["a"], lab["b"]
        available = psutil.virtual_memory().available >> 20
        for node in (a, b):
            node.settings.write_text(node.settings.read_text() + POLICY)
        # Not short, and no room for one more: twice as much must stay available as is there.
        line = f'host_free = "{int(available * 0.6)}MiB"'
        text = re.sub(r'^host_free = ".*"$', line, a.settings.read_text(), count=1, flags=re.MULTILINE)
        a.settings.write_text(text)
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
            wait_until(lambda: capacity(a) >= before + (8 << 20), what=lambda: told(a), limit_seconds=20)
            wait_until(
                lambda: l3_hit_rate(a) > rate + 0.05, 240, lambda: f"{l3_hit_rate(a)} {rate} {told(a)}"
            )
            print(f"hit rate {rate:.0%} -> {l3_hit_rate(a):.0%} with a holder on the other node")
            # b runs short: its holder goes, by the master's word.
            change(b, r'^host_free = ".*"$', f'host_free = "{available + 4096}MiB"')
            wait_until(lambda: not b.pid("pool-added-0"), 120, lambda: told(a) + told(b))
            time.sleep(3)
        assert traffic.failed == [], traffic.failed[:3]
        assert traffic.wrong == []
        assert any("host-short" in e for e in policy_events(a)), policy_events(a)


def test_values_that_fail_above_the_threshold_lower_it_live_with_proof() -> None:
    """36 KiB are 1.8 % of a pool of 2 MiB: at 99/98 they never lead to an eviction, they fail."""
    extra = POLICY + 'alloc_hold = "5s"\noff = ["pool-small", "failed-loads"]\n'
    with DemoNode(lambda _: None, pool="2MiB", orderly=False, wait=False, engine=ENGINE, extra=extra) as node:
        text = node.settings.read_text().replace("[pool]\n", "[pool]\nevict_high = 99\nevict_low = 98\n", 1)
        node.stop_daemon(signal.SIGKILL)
        node.settings.write_text(text.replace("[meta]\n", '[meta]\nlog_level = "info"\n', 1))
        node.start_daemon()
        node.wait_ready()
        meta = next(u.pid for u in node.status().units if u.kind == "meta")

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
        assert next(u.pid for u in node.status().units if u.kind == "meta") == meta, "live, without a restart"
        assert "thresholds" in ctl(node, "policy", "show").split("on top of the settings:")[1]
        assert traffic.failed == []
        assert traffic.wrong == []
        ctl(node, "policy", "reset")
        assert "nothing" in ctl(node, "policy", "show").split("on top of the settings:")[1]
