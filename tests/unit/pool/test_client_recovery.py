"""Which clients are connected, which are awaited, and when they are overdue."""

from dataclasses import replace

import pytest

from kvtierd.cluster.leadership import PoolRank
from kvtierd.pool.client_recovery import (
    DIRECT_HOLDER_DEADLINE_SECONDS,
    HOLDER_DEADLINE_SECONDS,
    RECONNECT_DEADLINE_SECONDS,
    ClientRecovery,
    MetaServiceState,
    PoolClient,
    why_disconnected,
)

HOLDER = PoolClient("pool", "p1", holder=True, linked=True, ranks={0: True})
ENGINE = PoolClient("engine", "e1", linked=True)
LOST = replace(ENGINE, linked=False)
RANKS = {0: PoolRank(0, "provider", True, 64)}
META = MetaServiceState(2, True, True, RANKS, "x")


def step(recovery, at, *clients, **meta):
    """The overdue units."""
    recovery.step(replace(META, **meta), {c.unit: c for c in clients}, at)
    return set(recovery.overdue)


@pytest.mark.parametrize(
    ("changes", "ranks", "word"),
    [
        ({"linked": False}, RANKS, "link"),
        ({}, {}, "rank 0"),
        ({}, {0: PoolRank(0, "unknown", True, 64)}, "role unknown"),
        ({}, {0: PoolRank(0, "provider", False, 64)}, "not active"),
        ({}, {0: PoolRank(0, "provider", True, 0)}, "no memory"),
        ({"ranks": {0: False, 3: False}}, RANKS, "rank 3"),
        ({"fenced": True}, RANKS, "new process"),
    ],
)
def test_link_rank_role_and_memory_must_be_there(changes, ranks, word):
    assert word in why_disconnected(replace(HOLDER, **changes), ranks)


def test_what_cannot_be_seen_is_neither_held_against_a_client_nor_called_connected():
    recovery = ClientRecovery()
    step(recovery, 0, replace(HOLDER, linked=None), ENGINE, ranks=None)
    assert not recovery.awaited
    runs = [("pool", "p1"), ("engine", "e1"), ("engine", "e2")]
    assert [recovery.is_connected(*run) for run in runs] == [None, True, None]
    step(recovery, 1, LOST, open=False)
    assert recovery.is_connected("engine", "e1") is None
    step(recovery, 2, LOST)
    assert recovery.is_connected("engine", "e1") is False


def test_those_that_come_back_in_time_are_left_alone():
    recovery = ClientRecovery()
    step(recovery, 0, replace(HOLDER, linked=False), LOST)
    assert (recovery.awaited, recovery.settled_epoch) == ({"pool", "engine"}, 0)
    assert not step(recovery, RECONNECT_DEADLINE_SECONDS, HOLDER, ENGINE)
    assert (recovery.awaited, recovery.settled_epoch) == (set(), 2)


def test_the_deadline_counts_from_when_the_meta_service_answers():
    recovery = ClientRecovery()
    assert not step(recovery, 0, LOST, up=False)
    assert not step(recovery, 100, LOST)
    assert not step(recovery, 99 + RECONNECT_DEADLINE_SECONDS, LOST)
    assert step(recovery, 100 + RECONNECT_DEADLINE_SECONDS, LOST) == {"engine"}
    assert not step(recovery, 200, replace(LOST, instance="e2")), "a new run is not expected"


@pytest.mark.parametrize(
    ("meta", "deadline"),
    [
        ({}, HOLDER_DEADLINE_SECONDS),
        ({"epoch": 0}, HOLDER_DEADLINE_SECONDS),
        ({"instance": ""}, DIRECT_HOLDER_DEADLINE_SECONDS),
    ],
)
def test_a_pool_holder_is_expected_at_all_times(meta, deadline):
    recovery = ClientRecovery(settled_epoch=2)
    step(recovery, 0, HOLDER, **meta)
    assert not step(recovery, 500, HOLDER, ranks={}, **meta)
    assert not step(recovery, 499 + deadline, HOLDER, ranks={}, **meta)
    assert step(recovery, 500 + deadline, HOLDER, ranks={}, **meta) == {"pool"}


def test_a_linked_holder_is_not_blamed_while_the_pool_waits_for_others():
    recovery = ClientRecovery()
    for at in (0, 100):
        assert not step(recovery, at, HOLDER, open=False, ranks={})


def test_what_cannot_come_back_is_not_waited_for():
    assert step(ClientRecovery(), 0, replace(LOST, follows=False)) == {"engine"}
    assert not step(ClientRecovery(), 0, replace(ENGINE, follows=False)), "it is there already"
    assert step(ClientRecovery(), 0, replace(HOLDER, fenced=True), up=False) == {"pool"}


@pytest.mark.parametrize("expects_fenced", [True, False])
def test_a_fenced_engine_becomes_overdue_without_a_change_of_metaservice(expects_fenced):
    recovery = ClientRecovery()
    step(recovery, 0, ENGINE)
    for now in (1, 1 + RECONNECT_DEADLINE_SECONDS):
        assert not recovery.overdue
        recovery.step(
            recovery.meta, {"engine": replace(LOST, fenced=True)}, now, expects_fenced=expects_fenced
        )
    assert bool(recovery.overdue) == expects_fenced


def test_an_engine_that_is_lost_with_no_change_is_not_expected_after_the_next_either():
    recovery = ClientRecovery()
    step(recovery, 0, ENGINE)
    for at, epoch in ((1, 2), (100, 2), (101, 3), (200, 3)):
        assert not step(recovery, at, LOST, epoch=epoch)


@pytest.mark.parametrize("change", [{"up": False}, {"instance": "y"}, {"epoch": 3}])
def test_each_change_of_meta_service_makes_engines_expected(change):
    recovery = ClientRecovery(settled_epoch=2)
    step(recovery, 0, ENGINE)
    step(recovery, 1, LOST, **change)
    after = change | {"up": True}
    step(recovery, 1, LOST, **after)
    assert (step(recovery, 1 + RECONNECT_DEADLINE_SECONDS, LOST, **after), recovery.generation) == (
        {"engine"},
        2,
    )


@pytest.mark.parametrize(("settled", "epoch", "awaited"), [(2, 2, set()), (1, 2, {"engine"}), (1, 0, set())])
def test_no_engine_is_expected_after_all_were_back_or_without_a_cluster(settled, epoch, awaited):
    recovery = ClientRecovery(settled_epoch=settled)
    step(recovery, 0, LOST, epoch=epoch)
    assert recovery.awaited == awaited


def test_no_holder_is_overdue_in_the_middle_of_a_replay():
    recovery = ClientRecovery()
    for at in (0, 100):
        assert not step(recovery, at, HOLDER, ranks={}, is_busy=True)
    assert step(recovery, 100 + HOLDER_DEADLINE_SECONDS, HOLDER, ranks={}) == {"pool"}
