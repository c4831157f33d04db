"""Loads that wait, and when a drain is complete. A client that recomputes is the control: it gets the miss."""

import struct

import pytest

from kvtierd.endpoint.activity import ActivitySummary, describe_activity, is_drained, summarize_activity
from kvtierd.endpoint.clients import ClientProcess, ProcessIdentity
from kvtierd.endpoint.relay.actions import (
    LOAD_WAIT_SECONDS,
    LinkState,
    LinkTimes,
    Mode,
    SendClient,
    SendServer,
)
from kvtierd.endpoint.relay.link import Link
from kvtierd.endpoint.state.machine import EndpointState
from kvtierd.memcache import framing
from kvtierd.memcache.framing import FrameDecoder, Opcode

ONE_KEY = struct.pack("<QI", 1, 1) + b"k"
CALLS = {
    "lookup": (Opcode.BATCH_IS_EXIST, ONE_KEY),
    "save": (Opcode.BATCH_ALLOC, ONE_KEY),
    "end of save": (Opcode.BATCH_UPDATE, struct.pack("<QB", 1, 1) + ONE_KEY),
    "load": (Opcode.BATCH_GET, bytes(12) + ONE_KEY),
    "end of load": (Opcode.BATCH_UPDATE, struct.pack("<QB", 1, 4) + ONE_KEY),
    "addresses": (Opcode.BATCH_QUERY, bytes(12) + ONE_KEY),
    "lease": (Opcode.BATCH_UPDATE_LEASE, struct.pack("<QQQI", 1, 0, 0, 0) + ONE_KEY),
    "end of lease": (Opcode.BATCH_UPDATE_LEASE, struct.pack("<QQQI", 1, 0, 0, 1) + ONE_KEY),
}
ROUND_TRIPS_OF_LOADS = ("load", "end of load", "addresses", "lease", "end of lease")


def request(call, sequence=1):
    opcode, fields = CALLS[call]
    return framing.encode_frame(opcode, sequence, bytes(8) + fields)


def success(call, sequence=1):
    return framing.error_answer(CALLS[call][0], sequence, 1, framing.RESULT_OK)


def make(mode=Mode.SERVE, *, pid=42, has_rank=True, **fields):
    link = Link(ClientProcess(ProcessIdentity(pid, 7), has_rank=has_rank, **fields), mode, 0.0, LinkTimes())
    link.tick(0.01)
    return link


def answered(actions):
    """The sequence numbers of the answers to the client."""
    data = b"".join(action.data for action in actions if isinstance(action, SendClient))
    return [frame.sequence for frame in FrameDecoder().feed(data)]


@pytest.mark.parametrize("recomputes", [False, True])
@pytest.mark.parametrize("call", CALLS)
def test_in_a_stall_only_the_loads_of_a_client_that_does_not_recompute_wait(call, recomputes):
    link = make(recomputes=recomputes)
    link.on_client_data(request(call), 1.0)
    early = answered(link.tick(2.0) + link.on_client_data(request(call, 2), 2.1))
    waits = call in ROUND_TRIPS_OF_LOADS and not recomputes
    assert link.has_waiting_load(2.5) == waits
    late = answered(link.on_server_data(success(call), 3.0))
    assert (early, late) == (([], [1]) if waits else ([1, 2], []))


def test_the_query_of_a_scheduler_is_a_lookup():
    link = make(has_rank=False)
    link.on_client_data(request("addresses"), 1.0)
    assert answered(link.tick(2.0)) == [1]


@pytest.mark.parametrize(
    "situation", [{}, {"mode": Mode.QUIESCE}, {"mode": Mode.HOLD}, {"ranks_stale": True}], ids=str
)
def test_a_load_waits_until_its_deadline_and_is_then_counted(situation):
    link = make(**situation)
    assert not answered(link.on_client_data(request("load"), 1.0) + link.tick(LOAD_WAIT_SECONDS))
    assert answered(link.tick(1.0 + LOAD_WAIT_SECONDS)) == [1]
    assert link.client.counters.overdue_loads == 1


def test_ranks_that_stay_stale_cost_one_wait():
    link = make(ranks_stale=True)
    link.on_client_data(request("load"), 1.0)
    link.tick(30.0)
    assert answered(link.on_client_data(request("load", 2), 31.0)) == [2]


@pytest.mark.parametrize("pid", [42, 0], ids=["local", "of-a-peer"])
@pytest.mark.parametrize("mode", [Mode.QUIESCE, Mode.HOLD])
@pytest.mark.parametrize("recomputes", [False, True])
def test_a_held_load_goes_on_while_lookups_and_saves_miss(mode, pid, recomputes):
    link = make(mode, pid=pid, recomputes=recomputes)
    link.on_client_data(request("load") + request("lookup", 2) + request("save", 3), 1.0)
    assert answered(link.tick(1.1)) == ([1, 2, 3] if recomputes else [2, 3])
    assert link.set_mode(Mode.SERVE, 5.0) == ([] if recomputes else [SendServer(request("load"))])


@pytest.mark.parametrize("mode", [Mode.QUIESCE, Mode.HOLD])
@pytest.mark.parametrize("crosses_the_fin", [False, True])
def test_a_load_follows_its_client_to_the_planned_successor(mode, crosses_the_fin):
    old = make(mode)
    actions = [] if crosses_the_fin else old.on_client_data(request("load"), 1.0)
    actions += old.on_server_lost(1.1) + old.cut(2.0) + old.tick(2.1)
    assert old.state is LinkState.LEFT
    new = Link(old.client, Mode.RECOVER, 2.2, LinkTimes())  # the hold has expired
    actions += new.tick(2.3)
    if crosses_the_fin:
        actions += old.on_client_data(request("load"), 2.4)
    assert not answered(actions + new.tick(2.5))
    assert not old.client.carried
    assert 1 not in answered(new.tick(4.0))
    assert new.set_mode(Mode.SERVE, 5.0) == [SendServer(request("load"))]


def test_a_cut_waits_for_a_load_in_flight():
    link = make()
    link.on_client_data(request("load"), 1.0)
    assert link.cut(1.0) + link.tick(1.5) + link.tick(2.0) == []
    assert link.on_server_data(success("load"), 3.0) == [SendClient(success("load"))]
    link.tick(3.1)
    assert link.state is LinkState.LEFT


def test_no_address_reaches_a_client_before_its_ranks_are_verified():
    link = make()
    link.on_client_data(request("load"), 1.0)
    link.client.ranks_stale = True
    assert (
        link.on_client_data(request("load", 2), 2.0)
        + link.on_server_data(success("load"), 3.0)
        + link.tick(3.1)
        == []
    )
    link.client.ranks_stale = False
    assert link.tick(3.2) == [SendClient(success("load")), SendServer(request("load", 2))]


@pytest.mark.parametrize("end", ["crash", "deposed", "fenced"])
def test_no_load_waits_when_no_metaservice_can_answer(end):
    link = make(ranks_stale=True)
    assert link.on_client_data(request("load"), 1.0) == []
    link.client.fenced = end == "fenced"
    events = {
        "crash": link.on_server_lost,
        "deposed": lambda at: link.set_mode(Mode.RECOVER, at),
        "fenced": link.tick,
    }
    assert answered(events[end](1.1) + link.on_client_data(request("load", 2), 1.2)) == [1, 2]


def whole_load(who, at):
    return [(at, who, "load"), (at, who, "end of load")]


@pytest.mark.parametrize(
    ("calls", "drained_at"),
    [
        pytest.param(whole_load("rank 0", 1), 1, id="no-lookup"),
        pytest.param([(0, "scheduler", "lookup")], 5, id="never-loaded"),
        pytest.param([(0, "scheduler", "lookup"), *whole_load("rank 0", 1)], 3, id="loaded"),
        pytest.param(
            [(0, "rank 0", "lookup"), *whole_load("rank 0", 1), *whole_load("rank 1", 2)], 4, id="two-ranks"
        ),
        pytest.param([(0, "rank 0", "lookup"), *whole_load("other engine", 1)], 5, id="load-of-another"),
        pytest.param(
            [(0, "rank 0", "lookup"), (1, "rank 0", "load"), (7, "rank 0", "end of load")], 9, id="slow-copy"
        ),
        pytest.param([(0, "rank 0", "lookup"), (1, "rank 0", "load")], 16, id="end-never-reported"),
    ],
)
def test_a_drain_ends_after_the_last_load_that_a_hit_may_cause(calls, drained_at):
    links = {who: make(has_rank=who != "scheduler") for _, who, _ in calls}
    for now in range(20):
        for sequence, (at, who, call) in enumerate(calls, 1):
            if at == now:
                links[who].on_client_data(request(call, sequence), now)
                links[who].on_server_data(success(call, sequence), now)
        # Each link is summed up alone, as by a relay process of its own.
        drained = is_drained([summarize_activity([link], now) for link in links.values()])
        assert now == 0 or drained == (now >= drained_at), now


@pytest.mark.parametrize(("call", "drained"), [("lookup", False), ("load", False), ("save", True)])
def test_a_drain_waits_for_lookups_and_loads_in_flight(call, drained):
    link = make()
    link.on_client_data(request("lookup"), 1.0)
    link.on_server_data(success("lookup"), 1.0)
    link.on_client_data(request(call, 2), 2.0)
    assert is_drained([summarize_activity([link], 9.0)]) == drained


def test_drains_overlap_and_each_expires_without_its_daemon():
    state = EndpointState(None)
    state.begin_drain("first", 10.0, now=0.0)
    state.begin_drain("second", 20.0, now=0.0)
    modes = [(state.expire(now), state.mode) for now in (9.0, 10.0, 20.0)]
    assert modes == [(False, Mode.DRAIN), (True, Mode.DRAIN), (True, Mode.SERVE)]


@pytest.mark.parametrize(
    ("fields", "words"),
    [
        ({"in_flight": 1}, "list of keys"),
        ({"plain": True}, "not understood"),
        ({"unfinished_traffic_at": 1.0}, "save or load"),
        ({}, "not paused"),
    ],
)
def test_links_without_requests_say_why_they_are_not_quiet(fields, words):
    assert words in describe_activity(0, [ActivitySummary(taken_at=1.0, **fields)])
