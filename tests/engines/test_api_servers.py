"""vllm-ascend 0.23 with two API servers, and with its served name in a config file."""

import json

import pytest

from tests.engines.connector_lab import BLOCK_TOKENS, ConnectorLab, Wanted, prompt
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.release, pytest.mark.timeout(1500)]


def test_two_api_servers_become_ready_under_the_name_in_the_file(tmp_path):
    config = tmp_path / "vllm.yaml"
    config.write_text("served_model_name: from-file\n")
    settings = {"args": {"api-server-count": 2, "config": config, "keep-model-path": True}}
    # A forked API server would inherit a prometheus_client that was imported for one process, and have no metrics.
    settings["env"] = {"LAB_FORK": "0"}
    with ConnectorLab([Wanted("two", "v023", settings=settings)]) as lab:
        engine = lab["two"]
        assert [model["id"] for model in json.loads(engine.request("GET", "/v1/models"))["data"]] == [
            "from-file"
        ]
        assert "ApiServer_1" in engine.log()
        wait_until(lambda: engine.ask(prompt(1)).pool_tokens == 4 * BLOCK_TOKENS, 60, "a hit in the pool")
