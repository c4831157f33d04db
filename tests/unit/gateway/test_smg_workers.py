"""Reading SMG's list of workers."""

import json

import pytest

from kvtierd.gateway.smg import SmgDriver


def test_a_worker_cannot_hide_behind_the_labels_of_another():
    driver = SmgDriver()
    entry = {"labels": {"smg.ai/discovery-id": "a/one"}, "url": "http://10.0.0.1:8000"}
    listed = [
        {**entry, "id": "1", "status": "ready"},
        {**entry, "id": "2/3", "status": "ready", "url": "http://10.0.0.9:8000"},
    ]
    states = driver.read_workers(json.dumps({"workers": listed}).encode())
    assert {name: (state.url, state.removal.path) for name, state in states.items()} == {
        "a/one": ("http://10.0.0.1:8000", "/workers/1"),
        "2/3": ("http://10.0.0.9:8000", "/workers/2%2F3"),
    }


@pytest.mark.parametrize("body", [b"[]", b"{}", b'{"workers": [{"url": "http://h:1", "status": "ready"}]}'])
def test_another_shape_is_a_value_error(body):
    with pytest.raises(ValueError, match="not SMG's list"):
        SmgDriver().read_workers(body)
