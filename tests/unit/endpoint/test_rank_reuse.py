"""The guard on a config-store connection; tests/e2e/test_rank_reuse_real.py shows its effect on real clients."""

import struct

import pytest

from kvtierd.endpoint.relay.rank_reuse import (
    OWNER_KEY_PREFIX,
    READ_SEQUENCE,
    RELEASED,
    REQUEST_ID,
    WRITE_SEQUENCE,
    RankReuseGuard,
)
from kvtierd.memcache import store_messages as store
from kvtierd.memcache.framing import HANDSHAKE_ACCEPTED, HEADER, MAX_BODY_BYTES


def control(operation, value=b"x", **more):
    return store.StoreMessage(store.CONTROL, (operation,), (value,), 7, **more).encode()


ADD = control(store.ADD, struct.pack("<QIQ4sQ", 1, 2, 4, b"base", 0))
REMOVE, REMOVED = store.encode_removal(7, [2], REQUEST_ID), control(b"8", request_id=REQUEST_ID)


def owner(value):
    return store.StoreMessage(
        store.GET_PREFIX, (OWNER_KEY_PREFIX + b"2",), (value,), sequence=READ_SEQUENCE
    ).encode()


def connected(owners, rank=7, joins=0, **more):
    guard = RankReuseGuard("1.1", owners, joins, **more)
    guard.feed_from_client(store.HELLO.pack(1, rank, 16))
    guard.feed_from_server(HANDSHAKE_ACCEPTED)
    assert guard.to_client == HANDSHAKE_ACCEPTED
    guard.to_client.clear()
    return guard


@pytest.mark.parametrize("read_bytes", [1, 17, 1000])
def test_an_addition_and_all_behind_it_wait_for_the_removal(read_bytes):
    owners = {2: "old"}
    guard, sent = connected(owners), ADD + control(b"2") + owner(b"joined new")
    for at in range(0, len(sent), read_bytes):
        guard.feed_from_server(sent[at : at + read_bytes])
    assert (guard.to_client, owners) == (REMOVE, {2: "old"})
    guard.feed_from_client(REMOVED)
    assert (guard.to_client, owners) == (REMOVE + ADD + control(b"2"), {2: "new"})


def test_a_client_is_up_to_date_when_it_has_mapped_what_it_missed():
    guard = connected({2: "old"})
    guard.feed_from_client(control(store.REPORT))
    guard.feed_from_server(owner(b"reconnected new"))
    guard.feed_from_client(REMOVED)
    assert guard.to_server.endswith(store.encode_link_report(7, b"x", [2], store.LINK_WANTED, WRITE_SEQUENCE))
    guard.feed_from_server(ADD + owner(b"reconnected new"))
    assert (guard.to_client, guard.is_up_to_date) == (REMOVE + ADD, False)
    guard.feed_from_client(control(store.CONNECT_ACK))
    assert guard.is_up_to_date
    guard.begin_check(withhold=True)
    assert not guard.is_up_to_date


@pytest.mark.parametrize("successor_stays", [True, False])
def test_a_client_that_has_caught_up_is_withheld_again_while_it_replaces_a_providers_memory(successor_stays):
    guard = connected({2: "old"})
    guard.feed_from_client(control(store.REPORT))
    guard.feed_from_server(owner(b"reconnected old"))
    assert guard.is_up_to_date
    guard.feed_from_server(ADD + owner(b"joined new"))
    guard.begin_check()
    assert (guard.is_replacing_memory, guard.is_up_to_date) == (True, False)
    guard.feed_from_client(REMOVED)
    assert (guard.is_replacing_memory, guard.is_up_to_date) == (True, False)
    if successor_stays:
        guard.feed_from_client(control(store.CONNECT_ACK))
    else:
        guard.begin_check()
    assert (guard.is_replacing_memory, guard.is_up_to_date) == (False, True)


def test_a_provider_with_a_new_rank_costs_no_misses():
    guard = connected({1: "other"})
    guard.feed_from_client(control(store.REPORT))
    guard.feed_from_server(NO_OWNERS + ADD + owner(b"joined new"))
    assert (guard.to_client, guard.is_up_to_date) == (REMOVE, True)
    guard.feed_from_client(REMOVED)
    assert guard.is_up_to_date


NO_OWNERS = store.StoreMessage(store.GET_PREFIX, sequence=READ_SEQUENCE).encode()


def back_before_its_provider(owners, *, withheld=True):
    guard = connected(owners, withheld=withheld)
    guard.feed_from_client(control(store.REPORT))
    guard.feed_from_server(NO_OWNERS)
    return guard


def test_a_client_that_may_have_missed_something_waits_for_an_absent_provider():
    assert back_before_its_provider({2: "same"}, withheld=False).is_up_to_date
    guard = back_before_its_provider({2: "same"})
    assert not guard.is_up_to_date
    guard.check_absent_providers(overdue=False)
    guard.feed_from_server(owner(b"reconnected same"))
    assert (guard.to_client, guard.is_up_to_date) == (b"", True)


def test_the_rank_of_an_overdue_provider_is_released_once_and_mapped_again_if_it_comes():
    owners = {2: "late"}
    guard = back_before_its_provider(owners)
    guard.check_absent_providers(overdue=True)
    guard.feed_from_server(NO_OWNERS)
    assert (guard.to_client, guard.is_up_to_date) == (REMOVE, False)
    guard.feed_from_client(REMOVED)
    assert (owners, guard.is_up_to_date) == ({2: RELEASED}, True)
    assert guard.to_server.endswith(REMOVED), "a rank without an owner cannot be mapped, and is not asked for"
    assert back_before_its_provider(dict(owners)).is_up_to_date
    guard.to_server.clear()
    guard.check_absent_providers(overdue=True)
    guard.feed_from_server(owner(b"reconnected late"))
    guard.feed_from_client(REMOVED)
    assert guard.to_server.endswith(store.encode_link_report(7, b"x", [2], store.LINK_WANTED, WRITE_SEQUENCE))


@pytest.mark.parametrize(
    ("owners", "rank", "value"),
    [({2: "same"}, 7, b"joined same"), ({}, 7, b"reconnected any"), ({}, store.UNSPECIFIED, b"joined any")],
)
def test_memory_that_was_not_replaced_stays_mapped(owners, rank, value):
    guard = connected(owners, rank)
    guard.feed_from_server(ADD + owner(value))
    assert (guard.to_client, guard.is_up_to_date) == (ADD, True)


@pytest.mark.parametrize(
    "sent", [REMOVE, control(store.ADD, b"\xff" * 30), HEADER.pack(0, -1, 0, 1, 0), b"\xff" * 40]
)
def test_anything_else_passes_unchanged(sent):
    guard = connected({})
    guard.feed_from_server(sent)
    guard.feed_from_client(sent)
    assert guard.to_client == guard.to_server[store.HELLO.size :] == sent


@pytest.mark.parametrize(
    ("joins", "rank", "operation", "written"),
    [
        (0, store.UNSPECIFIED, store.JOIN, b"joined 1.1"),
        (1, 7, store.REPORT, b"reconnected 1.1"),
        (1, store.UNSPECIFIED, store.JOIN, b"joined 1.1.2"),
        (2, 7, store.REPORT, b"reconnected 1.1.2"),
    ],
)
def test_a_process_is_a_new_owner_with_each_join_but_not_with_a_reconnect(joins, rank, operation, written):
    guard, sent = connected({}, rank, joins), control(operation, store.PROVIDER_ROLE)
    guard.feed_from_client(sent)
    assert written + sent in guard.to_server


def test_leaving_is_noticed_and_passed_on():
    guard, leave = connected({}), store.StoreMessage(store.CONTROL, (store.LEAVE,)).encode()
    guard.feed_from_client(store.StoreMessage(store.CONTROL, (store.JOIN,)).encode())  # lacks its value
    assert not guard.left
    guard.feed_from_client(leave)
    assert guard.left
    assert guard.to_server.endswith(leave)


def test_what_waits_is_bounded():
    guard, large = connected({2: "old"}), HEADER.pack(0, 0, MAX_BODY_BYTES, 1, 0) + bytes(MAX_BODY_BYTES)
    guard.feed_from_server(ADD + large)
    assert (len(guard.to_client), guard.is_up_to_date) == (len(ADD + large), False)
