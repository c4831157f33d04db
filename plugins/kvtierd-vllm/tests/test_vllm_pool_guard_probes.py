"""The guard tells kvtierd's probes from clients, and follows kvtierd's orders."""

import time
from types import SimpleNamespace

import pytest
from kvtierd_vllm.pool_guard import report
from kvtierd_vllm.pool_guard.probes import ORDERS_NAME, Access, make_request_with_access

from kvtierd.engines.verify.guard_orders import GuardOrders, Orders, digest_of_key, end_of_withholding

KEY = "0123abcd"


@pytest.fixture
def order(tmp_path, monkeypatch):
    monkeypatch.setattr(report, "path", tmp_path / "engines" / "e" / report.REPORT_NAME)
    orders = GuardOrders(tmp_path)
    return lambda **fields: orders.give(
        SimpleNamespace(id="e", name="e"), Orders(digest_of_key(KEY), **fields)
    )


def make_request(salt=None):
    def make(core_request):
        return SimpleNamespace(cache_salt=core_request.cache_salt, skip_reading_prefix_cache=False)

    return make_request_with_access(make, SimpleNamespace(cache_salt=salt))


def test_clients_get_the_pool_after_the_proof_or_when_the_daemon_is_away(order):
    assert make_request().kvtierd_access is Access.CLIENT, "without kvtierd"
    order(withhold_until_unix_seconds=end_of_withholding(time.time()))
    assert make_request().kvtierd_access is Access.WITHHELD
    order(withhold_until_unix_seconds=end_of_withholding(time.time() - 61))
    assert make_request().kvtierd_access is Access.CLIENT
    order(is_closed=True)
    assert make_request().kvtierd_access is Access.WITHHELD
    order()
    assert make_request().kvtierd_access is Access.CLIENT


@pytest.mark.parametrize("content", ["", '{"key_digest": "ab', "[]", "{}"])
def test_damaged_orders_close_the_pool(order, content):
    order()
    report.path.with_name(ORDERS_NAME).write_text(content)
    assert make_request().kvtierd_access is Access.WITHHELD


@pytest.mark.parametrize(("route", "passes_l1"), [("l1", False), ("pool", True), ("compute", True)])
def test_a_probe_chooses_its_tier_and_loses_its_salt(order, route, passes_l1):
    order(is_closed=True)
    request = make_request(f"kvtierd-{route}-1-{KEY}")
    assert (request.kvtierd_access.value, request.cache_salt) == (route, None)
    assert request.skip_reading_prefix_cache is passes_l1


@pytest.mark.parametrize(
    "salt",
    [
        "kvtierd-pool-1-guess",
        f"kvtierd-pool-1-{digest_of_key(KEY)}",
        "kvtierd-pool-1-",
        f"kvtierd-client-1-{KEY}",
    ],
)
def test_a_client_cannot_pass_for_a_probe(order, salt):
    order(is_closed=True)
    request = make_request(salt)
    assert (request.kvtierd_access, request.cache_salt) == (Access.WITHHELD, salt)
    assert not request.skip_reading_prefix_cache
