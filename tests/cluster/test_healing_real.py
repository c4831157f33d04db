"""Real daemons heal after an ignored failed load. The engines are reference engines that log it as vllm-ascend 0.13 does."""

import os
import re
import signal
import time

import pytest

from tests.cluster.careless_plugin import CARELESS, install_careless_plugin, log_failed_load
from tests.support.cluster_lab import STATIC, Cluster
from tests.support.demo_node import TEXT, ask, kvtierctl, units
from tests.support.nodes import RealNode
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.timeout(400)]

PROMPT = TEXT[:300]


@pytest.fixture(autouse=True)
def plugin(tmp_path, monkeypatch):
    install_careless_plugin(tmp_path, monkeypatch)


def events(node, kind):
    return [event for event in node.client.events() if event.kind == kind]


def problem(node):
    return "".join(text for text in node.status().problems if "ignored a failed load" in text)


def cached_tokens(node, prompt=PROMPT):
    tiers = ask(node, prompt).usage["kvtier"]
    return tiers["l1_tokens"] + tiers["l3_tokens"]


def share_a_prompt(writer, reader):
    """A new prompt that both engines and the pool hold."""
    prompt = f"{time.monotonic()} {PROMPT}"
    ask(writer, prompt)
    time.sleep(0.5)
    return prompt if cached_tokens(reader, prompt) else None


@pytest.mark.e2e
def test_an_ignored_failed_load_empties_the_engine_and_the_pool():
    with RealNode(CARELESS) as node:
        ask(node, PROMPT)
        assert cached_tokens(node) > 0
        log_failed_load(node)
        wait_until(lambda: events(node, "tier.healed"), 15, "the caches are emptied", 0.3)
        assert cached_tokens(node) == 0


def test_one_engine_is_flushed_and_that_of_another_node_restarted_before_the_purge():
    lab = Cluster(2, STATIC, CARELESS)
    lab["b"].configure({"engine": {"ref": {"env": {"NO_FLUSH": "1"}}}})
    with lab:
        lab.wait_well(60)
        prompts = {
            name: wait_until(lambda: share_a_prompt(lab["a"], lab["b"]), 60, lab.told) for name in "ab"
        }
        pids = {name: lab[name].pid("engine-ref") for name in "ab"}
        log_failed_load(lab["b"])
        wait_until(lambda: all(events(lab[name], "tier.healed") for name in "ab"), 60, lab.told)
        lab.wait_well()
        wait_until(lambda: share_a_prompt(lab["a"], lab["b"]), 60, lab.told)
        print(lab.told())
        assert [cached_tokens(lab[name], prompts[name]) for name in "ab"] == [0, 0]
        assert [name for name in "ab" if lab[name].pid("engine-ref") != pids[name]] == ["b"]
        assert len(events(lab["b"], "engine.loads-ignored")) == len(events(lab["a"], "tier.purged")) == 1


@pytest.mark.parametrize(
    ("policy", "why"),
    [
        ({"disruptive_per_hour": 0}, "budget"),
        pytest.param({"failed_loads": "advise"}, "advise", marks=pytest.mark.release),
    ],
    ids=["budget", "advise"],
)
def test_a_blocked_healing_outlasts_the_daemon_and_its_commands_end_it(policy, why):
    node = RealNode(CARELESS, {"policy": policy, "pool": {"placement": "engine"}})

    def state():
        return f"{node.status().problems} {[event.message for event in node.client.events()]}"

    with node:
        ask(node, PROMPT)
        log_failed_load(node)
        wait_until(lambda: why in problem(node), 30, state)
        kvtierctl(node, "purge", "--yes")  # too early: the engine still has the blocks
        node.stop_daemon(signal.SIGKILL)
        node.start_daemon()
        wait_until(lambda: why in problem(node), 30, state)
        assert cached_tokens(node) > 0
        print(problem(node))
        for command, condition in re.findall(
            r"kvtierctl (.+?)(,| when this problem has gone|$)", problem(node)
        ):
            if "gone" in condition:
                wait_until(lambda: not problem(node), 30, state)
            kvtierctl(node, *command.split())
        wait_until(lambda: not node.status().problems, 30, state)
        assert cached_tokens(node) == 0
        assert len(events(node, "engine.loads-ignored")) == len(events(node, "tier.healed")) == 1


def test_a_report_without_a_tag_is_only_a_problem_until_a_fault_of_the_pool_confirms_one():
    with RealNode(CARELESS, {"engine": {"ref": {"plugin": "untagged"}}}) as node:

        def unconfirmed():
            return [text for text in node.status().problems if "nothing confirms" in text]

        ask(node, PROMPT)
        log_failed_load(node)
        print(wait_until(unconfirmed, what="the report is a problem"))
        node.stop_daemon(signal.SIGKILL)
        node.start_daemon()
        wait_until(unconfirmed, what="the report is a problem")
        assert not events(node, "engine.loads-ignored")
        assert cached_tokens(node) > 0

        os.kill(units(node)["meta-main"].pid, signal.SIGKILL)
        log_failed_load(node)
        wait_until(lambda: events(node, "tier.healed"), what="the caches are emptied")
        assert not unconfirmed()
        assert cached_tokens(node) == 0
