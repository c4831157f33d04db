"""vllm-ascend with ``use_layerwise``: ``verify`` proves it, its loads are counted, and it bears a refused save."""

from __future__ import annotations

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


def test_verify_passes_and_each_block_is_loaded_once() -> None:
    settings = {"args": {"enable-prefix-caching": True}}
    without_proof = {"policy": {"prove_hits": False}}  # the pool would count its probes too
    with ConnectorLab([Wanted("layer", "layer", settings=settings)], without_proof) as lab:
        proof = json.loads(lab.node.kvtierctl("verify", "layer", "--yes", "--json").stdout)
        assert proof["ok"], proof
        from_pool = {step["name"]: step["l3"] for step in proof["steps"]}
        assert from_pool.keys() == {"cold", "warm", "restored", "again"}
        blocks = from_pool["restored"] // BLOCK_TOKENS

        def counted() -> bool:
            status = lab.node.status()
            l3 = next(tier for tier in status.tiers if tier.name == "L3")
            clients = [(client.loads, client.writes) for client in status.clients if client.lookups]
            return (l3.hit_tokens, clients) == (from_pool["restored"], [(blocks, 2 * blocks)])

        wait_until(counted, 30, f"{blocks} blocks were loaded once, and stored with the other prompt's")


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
