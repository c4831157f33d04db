"""Reading the gateway's list of workers."""

import json

import pytest

from kvtierd.gateway.driver import RelayDriver
from kvtierd.gateway.ranks import count_in_flight_by_engine


@pytest.mark.parametrize("body", [b"[]", b"{}", b'{"workers": [{"url": "http://h:1", "status": "ready"}]}'])
def test_another_shape_is_a_value_error(body):
    with pytest.raises(ValueError, match="not the gateway's list"):
        RelayDriver().read_workers(body)


def test_the_ranks_behind_one_address_are_one_engine_at_that_address():
    url = "http://10.0.0.1:8000"
    listed = [
        {"id": str(rank), "labels": {"smg.ai/discovery-id": "a/one"}, "status": "ready", "load": 2 + rank}
        | {"url": f"{url}@{rank}", "dp_base_url": url, "dp_rank": rank}
        for rank in range(2)
    ]
    states = RelayDriver().read_workers(json.dumps({"workers": listed}).encode())
    assert {state.url for state in states.values()} == {url}
    assert count_in_flight_by_engine(states) == {"a/one": 5}
