"""vllm-ascend with ``use_layerwise`` and its own prefix cache: ``verify`` proves it, and its loads are counted."""

from __future__ import annotations

import json

import pytest

from tests.engines.connector_lab import BLOCK_TOKENS, ConnectorLab, Wanted
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.timeout(1500)]


def test_verify_outlasts_a_remembered_miss_and_each_block_is_loaded_once() -> None:
    settings = {"args.enable-prefix-caching": True, "env.VLLM_SERVER_DEV_MODE": "1"}
    with ConnectorLab([Wanted("layer", "layer", settings=settings)]) as lab:
        proof = json.loads(lab.node.kvtierctl("verify", "layer", "--yes", "--json").stdout)
        assert proof["ok"], proof
        from_pool = {step["name"]: step["l3"] for step in proof["steps"]}
        assert from_pool.keys() == {"cold", "warm", "restored", "again"}
        blocks = from_pool["restored"] // BLOCK_TOKENS

        def counted() -> bool:
            status = lab.node.status()
            l3 = next(tier for tier in status.tiers if tier.name == "L3")
            clients = [(client.loads, client.writes) for client in status.clients if client.lookups]
            return (l3.hit_tokens, clients) == (from_pool["restored"], [(blocks, blocks)])

        wait_until(counted, 30, f"{blocks} blocks were stored and loaded once")
