"""vllm-ascend with ``use_layerwise``: ``verify`` proves it, its loads are counted, and it bears a refused save."""

import json
import os
import signal
import time

import pytest

from tests.engines.connector_lab import BLOCK_TOKENS, ConnectorLab, Wanted, prompt
from tests.support.demo_node import endpoint_status
from tests.support.full_pool import unconfirmed_notices
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.release, pytest.mark.timeout(1500)]

BLOCKS = 16
WITH_L1 = {"args": {"enable-prefix-caching": True}, "env": {"VLLM_SERVER_DEV_MODE": "1"}}


def test_each_block_is_saved_and_loaded_once_and_verify_passes() -> None:
    without_proof = {"policy": {"prove_hits": False}}  # the pool would count its probes too
    with ConnectorLab([Wanted("layer", "layer", settings=WITH_L1)], without_proof) as lab:
        engine, tokens = lab["layer"], prompt("once", BLOCKS)

        def ask_past_l1() -> int:
            engine.request("POST", "/reset_prefix_cache")
            return engine.ask(tokens).pool_tokens

        hit_tokens = wait_until(ask_past_l1, 30, "the prompt comes from the pool")
        assert hit_tokens == BLOCKS * BLOCK_TOKENS

        def count() -> tuple[int, list[tuple[int, int]]]:
            status = lab.node.status()
            l3 = next(tier for tier in status.tiers if tier.name == "L3")
            return l3.hit_tokens, [(each.loads, each.writes) for each in status.clients if each.lookups]

        wait_until(lambda: count() == (hit_tokens, [(BLOCKS, BLOCKS)]), 30, lambda: str(count()))

        proof = json.loads(lab.node.kvtierctl("verify", "layer", "--yes", "--json").stdout)
        assert proof["ok"], proof
        assert [step["name"] for step in proof["steps"]] == ["cold", "warm", "restored", "again"]


def test_a_save_that_the_reuse_gate_refuses_costs_no_request() -> None:
    with ConnectorLab([Wanted("layer", "layer")]) as lab:
        engine = lab["layer"]
        pid = engine.unit.pid
        computed = engine.ask(prompt("purged"))
        time.sleep(1)  # until the holder lists its keys
        holder = lab.node.pid("pool-0")
        os.kill(holder, signal.SIGSTOP)
        try:
            # The gate refuses only if the holder's endpoint cannot vouch for the silent holder either.
            with unconfirmed_notices(lab.node):
                lab.node.client.purge()  # the holder cannot confirm that it has forgotten them
                during = engine.ask(prompt("refused"))
                wait_until(lambda: endpoint_status(lab.node)["gate"]["refused_saves"])
        finally:
            os.kill(holder, signal.SIGCONT)

        def comes_from_the_pool() -> bool:
            answer = engine.ask(prompt("refused"))
            assert answer.tokens == during.tokens
            return answer.pool_tokens > 0

        wait_until(comes_from_the_pool, 120, "the prompt is saved after all", 2.0)
        assert engine.ask(prompt("purged")).tokens == computed.tokens
        assert engine.unit.pid == pid
