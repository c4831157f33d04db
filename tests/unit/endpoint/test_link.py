"""Transcripts of the connection state machine: events in, actions out, a clock that only the test moves."""

import struct

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtierd.endpoint.activity import summarize_activity
from kvtierd.endpoint.clients import ClientProcess, ProcessIdentity
from kvtierd.endpoint.gate.lost_leases import LEASE_SECONDS
from kvtierd.endpoint.relay.actions import (
    Action,
    CloseClient,
    DropServer,
    FinishClient,
    LinkState,
    LinkTimes,
    Mode,
    RetireServer,
    SendClient,
    SendServer,
)
from kvtierd.endpoint.relay.link import Link
from kvtierd.memcache import framing
from kvtierd.memcache.framing import FrameDecoder, Opcode
from tests.support import list_frames as frames

TIMES = LinkTimes(silence=1.0)


def request(opcode: int, sequence: int, keys: tuple[str, ...] = ("k",)) -> bytes:
    names = b"".join(struct.pack("<I", len(k)) + k.encode() for k in keys)
    prefix = struct.pack("<hhI", 0, opcode, 0)
    if opcode in (Opcode.BATCH_IS_EXIST, Opcode.BATCH_ALLOC):
        return framing.encode_frame(opcode, sequence, prefix + struct.pack("<Q", len(keys)) + names)
    return framing.encode_frame(opcode, sequence, prefix + names)


def exist_answer(sequence: int, result: int = 0) -> bytes:
    return framing.encode_frame(Opcode.IS_EXIST, sequence, struct.pack("<hhIi", 0, 4, 0, result))


def process(pid: int = 42) -> ClientProcess:
    return ClientProcess(ProcessIdentity(pid, 7) if pid else ProcessIdentity(address="10.0.0.9"))


def make(mode: Mode = Mode.SERVE, client: ClientProcess | None = None, now: float = 0.0) -> Link:
    link = Link(client or process(), mode, now, TIMES)
    link.tick(now + 0.01)  # settled
    return link


def answers(actions: list[Action]) -> list[tuple[int, int]]:
    """(sequence, opcode) of every frame sent to the client."""
    data = b"".join(a.data for a in actions if isinstance(a, SendClient))
    return [(f.sequence, f.opcode) for f in FrameDecoder().feed(data)]


def kinds(actions: list[Action]) -> list[type]:
    return [type(action) for action in actions]


def test_a_call_passes_and_is_counted() -> None:
    link = make()
    ask, reply = request(Opcode.IS_EXIST, 1), exist_answer(1)
    assert link.on_client_data(ask, 1.0) == [SendServer(ask)]
    assert link.has_pending_work
    assert link.on_server_data(reply, 1.1) == [SendClient(reply)]
    assert not link.in_flight
    counters = link.client.counters
    assert (counters.lookups, counters.lookup_hits, counters.requests) == (1, 1, 1)
    assert (counters.timed_lookups, counters.lookup_microseconds) == (1, 100_000)
    assert (counters.bytes_from_client, counters.bytes_to_client) == (len(ask), len(reply))
    assert counters.synthetic_answers == 0


def test_a_save_is_open_from_its_grant_until_each_key_is_reported() -> None:
    link = make()
    entries = [frames.entry(b"a", 0), frames.entry(b"b", 1)]
    link.on_client_data(frames.allocate_batch(7, entries), 1.0)
    assert link.copying_until < 0  # no room was given yet
    link.on_server_data(frames.grant_batch(7, entries), 1.5)
    for entry in entries:
        link.on_client_data(frames.write_ended(6, entry), 2.0)  # of a save from the client's previous link
        assert link.copying_until == 1.5 + LEASE_SECONDS
        assert not summarize_activity([link], 9.0)._replace(in_flight=0).is_quiet(0.0, 0.5, 0.3)
        link.on_client_data(frames.write_ended(7, entry), 2.0)
    assert link.copying_until < 0
    assert summarize_activity([link], 9.0)._replace(in_flight=0).is_quiet(0.0, 0.5, 0.3)


def test_a_copy_whose_end_is_never_reported_ends_with_its_lease() -> None:
    link = make()
    link.on_server_data(frames.read_from_ssd(3, frames.entry(b"a", 0)), 1.0)
    assert summarize_activity([link], 10.9).copying_since == 1.0
    assert not summarize_activity([link], 11.0).is_copying


def test_paused_saves_get_misses_and_other_calls_pass() -> None:
    link = make()
    link.saves_paused = True
    lookup = request(Opcode.IS_EXIST, 2)
    end_of_save = frames.write_ended(3, frames.entry(b"a", 0))
    assert answers(link.on_client_data(request(Opcode.BATCH_ALLOC, 1), 1.0)) == [(1, Opcode.BATCH_ALLOC)]
    assert link.on_client_data(lookup + end_of_save, 1.0) == [SendServer(lookup), SendServer(end_of_save)]


def test_half_a_frame_is_not_passed_on() -> None:
    link, ask = make(), request(Opcode.IS_EXIST, 1)
    assert link.on_client_data(ask[:20], 1.0) == []
    assert link.on_client_data(ask[20:], 1.0) == [SendServer(ask)]


def test_a_dead_server_gets_every_request_answered_and_the_client_stays() -> None:
    link = make()
    link.on_client_data(request(Opcode.IS_EXIST, 1) + request(Opcode.BATCH_ALLOC, 2, ("a", "b")), 1.0)
    actions = link.on_server_lost(1.2)
    assert kinds(actions) == [DropServer, SendClient]
    assert answers(actions) == [(1, Opcode.IS_EXIST), (2, Opcode.BATCH_ALLOC)]
    assert link.state is LinkState.ORPHAN
    assert answers(link.on_client_data(request(Opcode.BATCH_IS_EXIST, 3), 1.3)) == [
        (3, Opcode.BATCH_IS_EXIST)
    ]
    assert link.client.counters.synthetic_answers == 3
    assert link.on_server_data(exist_answer(1), 1.4) == []  # a late answer must not confuse


def silent_link() -> Link:
    link = make()
    link.on_client_data(request(Opcode.IS_EXIST, 1) + request(Opcode.REGISTER, 2), 10.0)
    assert link.tick(10.99) == []
    actions = link.tick(11.01)
    assert kinds(actions) == [SendClient]  # the connection stays
    assert answers(actions) == [(1, Opcode.IS_EXIST)]
    assert link.silent
    assert set(link.in_flight) == {(2, Opcode.REGISTER)}
    return link


def test_a_silent_server_makes_nobody_wait() -> None:
    link = silent_link()
    assert answers(link.on_client_data(request(Opcode.BATCH_IS_EXIST, 3), 12.0)) == [
        (3, Opcode.BATCH_IS_EXIST)
    ]
    update = request(Opcode.BATCH_UPDATE, 4)  # the server must not be left with half a write
    actions = link.on_client_data(update, 12.0)
    assert actions[0] == SendServer(update)
    assert answers(actions) == [(4, Opcode.BATCH_UPDATE)]
    assert link.client.counters.synthetic_answers == 3


def test_a_server_that_speaks_again_is_used_again() -> None:
    link = silent_link()
    assert not link.pass_to_client(exist_answer(1), 13.0, [].append)
    assert link.on_server_data(exist_answer(1), 13.0) == []  # this one was answered by us
    assert not link.silent
    ask = request(Opcode.IS_EXIST, 3)
    assert link.on_client_data(ask, 13.1) == [SendServer(ask)]
    assert answers(link.on_server_data(exist_answer(3), 13.2)) == [(3, Opcode.IS_EXIST)]
    assert link.tick(13.9) == []
    assert link.client.counters.synthetic_answers == 1


def test_a_silent_server_that_closes_is_a_dead_one() -> None:
    link = silent_link()
    actions = link.on_server_lost(14.0)
    assert answers(actions) == [(2, Opcode.REGISTER)]
    assert (link.state, link.silent) == (LinkState.ORPHAN, False)


def test_a_silence_without_end_is_a_death() -> None:
    link = silent_link()
    assert link.has_pending_work
    assert kinds(link.tick(20.5)) == [DropServer, SendClient]
    assert link.state is LinkState.ORPHAN


def test_a_server_is_not_left_waiting_for_a_client_that_is_gone() -> None:
    link = make()
    link.on_server_data(request(Opcode.REPLICATE, 7) + request(Opcode.REPLICATE, 8), 1.0)
    link.on_client_data(request(Opcode.REPLICATE, 7), 1.1)
    actions = link.on_client_lost()
    assert kinds(actions) == [RetireServer, CloseClient]
    assert isinstance(actions[0], RetireServer)
    assert actions[0].unanswered == {(8, int(Opcode.REPLICATE))}
    assert kinds(make().on_client_lost()) == [RetireServer, CloseClient]


def test_memory_is_noticed_in_the_registration() -> None:
    link = make()
    rank = struct.pack("<hhIQ", 0, 5, 0, 3)
    link.on_client_data(
        framing.encode_frame(Opcode.REGISTER, 1, rank + struct.pack("<Q", 0) + bytes(24)), 1.0
    )
    assert not link.client.provider
    link.on_client_data(
        framing.encode_frame(Opcode.REGISTER, 2, rank + struct.pack("<Q", 1) + bytes(42)), 1.0
    )
    assert link.client.provider


def test_an_idle_server_is_not_silent() -> None:
    link = make()
    assert link.tick(500.0) == []
    link.on_client_data(request(Opcode.IS_EXIST, 1), 500.0)
    assert link.tick(500.5) == []  # counted from the request, not from the last word


def test_slow_registration_is_not_silence() -> None:
    link = make()
    link.on_client_data(request(Opcode.UNREGISTER, 1), 1.0)
    assert link.tick(5.0) == []
    assert link.tick(11.5) != []


def test_server_requests_and_their_answers_pass() -> None:
    link = make()
    replicate = request(Opcode.REPLICATE, 1)
    link.on_client_data(request(Opcode.IS_EXIST, 1), 1.0)  # the same number, another opcode
    assert link.on_server_data(replicate, 1.0) == [SendClient(replicate)]
    assert link.on_client_data(replicate, 1.0) == [SendServer(replicate)]
    assert set(link.in_flight) == {(1, Opcode.IS_EXIST)}
    assert link.client.counters.requests == 1


def test_quiet_orphan_leaves_between_calls() -> None:
    link = make()
    link.on_server_lost(1.0)
    link.on_client_data(request(Opcode.IS_EXIST, 1), 2.0)
    assert link.cut(2.0) == []
    assert link.tick(2.005) == []
    assert answers(link.on_client_data(request(Opcode.IS_EXIST, 2), 2.006)) == [(2, Opcode.IS_EXIST)]
    assert link.tick(2.012) == []
    assert kinds(link.tick(2.017)) == [FinishClient]
    assert link.state is LinkState.LEFT


@pytest.mark.parametrize("orphan", [False, True])
def test_a_client_that_has_left_the_pool_is_cut_only_at_shutdown(orphan: bool) -> None:
    link = make()
    link.client.left = True
    if orphan:
        link.on_server_lost(1.0)
    assert link.cut(2.0) + link.tick(3.0) == []
    assert FinishClient in kinds(link.cut(4.0, shutdown=True) + link.tick(5.0))


def test_busy_orphan_is_sent_away_while_all_its_threads_wait() -> None:
    """Never woken at the moment of the FIN: the answers come on the next link."""
    client = process()
    link = make(client=client)
    link.on_server_lost(1.0)
    link.cut(1.0)
    sequence, now = 0, 1.0
    while link.state is LinkState.LEAVING:
        sequence += 1
        now += 0.001
        link.on_client_data(request(Opcode.IS_EXIST, sequence), now)
        link.tick(now)
    assert 1.3 <= now < 1.31
    assert link.on_client_data(request(Opcode.IS_EXIST, 901), now) == []
    assert link.on_client_data(request(Opcode.BATCH_UPDATE, 902), now) == []
    actions = link.tick(now + 0.016)
    assert kinds(actions) == [FinishClient]
    successor = Link(client, Mode.SERVE, now + 0.02, TIMES)
    assert (
        successor.deliver_carried(client.take_carried_answers()) == []
    )  # the client is not ready in the same instant
    assert answers(successor.tick(now + 0.026)) == [(901, Opcode.IS_EXIST), (902, Opcode.BATCH_UPDATE)]


def test_shutdown_answers_with_the_fin() -> None:
    link = make()
    link.on_client_data(request(Opcode.IS_EXIST, 1), 1.0)
    link.cut(1.0, shutdown=True)
    assert link.tick(1.1) == []  # the server may still answer
    link.tick(1.31)
    actions = link.tick(1.33)
    assert kinds(actions) == [SendClient, FinishClient, DropServer]
    assert answers(actions) == [(1, Opcode.IS_EXIST)]


def test_shutdown_sends_a_layerwise_client_off_while_it_waits_for_an_answer() -> None:
    link = make(Mode.RECOVER)
    link.on_client_data(request(Opcode.BATCH_QUERY, 1), 0.1)
    link.cut(5.0, shutdown=True)
    assert link.tick(5.02) == link.tick(6.5) == []
    assert link.on_client_data(request(Opcode.BATCH_QUERY, 2), 6.6) == []
    assert kinds(link.tick(6.62)) == [FinishClient, DropServer]
    successor = Link(link.client, Mode.SERVE, 9.0, TIMES)
    successor.deliver_carried(link.client.take_carried_answers())
    assert answers(successor.tick(9.01)) == [(2, Opcode.BATCH_QUERY)]
    assert successor.tick(10.0) == [], "a guessed number could be that of the next call"


def test_a_caller_stays_waiting_when_the_metaservice_closes_just_before_the_fin() -> None:
    """It closes a rank's connection as soon as that rank's connection to the config store has closed."""
    link = make(Mode.RECOVER)
    link.on_client_data(request(Opcode.BATCH_QUERY, 1), 0.1)
    link.cut(5.0, shutdown=True)
    assert link.on_client_data(request(Opcode.BATCH_QUERY, 2), 5.001) == []
    assert kinds(link.on_server_lost(5.002)) == [DropServer]
    assert kinds(link.tick(5.02)) == [FinishClient]
    assert [frame.sequence for frame in FrameDecoder().feed(link.client.take_carried_answers())] == [2]


def test_shutdown_does_not_wait_long_for_an_idle_layerwise_client() -> None:
    link = make(Mode.RECOVER)
    link.on_client_data(request(Opcode.BATCH_QUERY, 1), 0.1)
    link.cut(5.0, shutdown=True)
    assert link.tick(6.99) == []
    assert kinds(link.tick(7.01)) == [FinishClient, DropServer]


def test_shutdown_waits_for_a_layerwise_client_that_has_not_called_since_it_reconnected() -> None:
    earlier = make(Mode.RECOVER)
    earlier.on_client_data(request(Opcode.BATCH_QUERY, 1), 0.1)
    link = make(Mode.RECOVER, earlier.client, 4.9)
    link.cut(5.0, shutdown=True)
    assert link.tick(5.02) == []


def test_cut_waits_for_the_real_answer() -> None:
    link = make()
    link.on_client_data(request(Opcode.IS_EXIST, 1), 1.0)
    link.cut(1.0)
    assert link.tick(1.1) == []
    assert answers(link.on_server_data(exist_answer(1), 1.15)) == [(1, Opcode.IS_EXIST)]
    assert kinds(link.tick(1.2)) == [FinishClient, DropServer]
    assert link.client.counters.synthetic_answers == 0


def test_a_layerwise_client_is_sent_off_while_it_waits_for_a_lookup() -> None:
    link = make()
    link.on_server_lost(0.5)
    link.on_client_data(request(Opcode.BATCH_QUERY, 1), 0.9)
    link.cut(1.0)
    assert link.tick(1.02) == link.tick(1.4) == []
    assert link.on_client_data(request(Opcode.BATCH_QUERY, 2), 1.45) == []
    assert kinds(link.tick(1.47)) == [FinishClient]
    carried = FrameDecoder().feed(link.client.take_carried_answers())
    assert [(frame.sequence, frame.opcode) for frame in carried] == [(2, Opcode.BATCH_QUERY)]


def test_a_layerwise_client_that_has_gone_quiet_is_not_waited_for() -> None:
    link = make(Mode.RECOVER)
    link.on_client_data(request(Opcode.BATCH_QUERY, 1), 0.9)
    link.cut(1.0)
    assert link.tick(1.59) == []
    assert kinds(link.tick(1.61)) == [FinishClient, DropServer]


def test_a_request_behind_the_fin_is_answered_on_the_next_link() -> None:
    client = process()
    link = make(client=client)
    link.cut(1.0)
    link.tick(1.02)
    assert link.state is LinkState.LEFT
    assert link.on_client_data(request(Opcode.IS_EXIST, 9), 1.021) == []
    assert client.carried_since == 1.021
    assert [(f.sequence, f.opcode) for f in FrameDecoder().feed(client.take_carried_answers())] == [
        (9, Opcode.IS_EXIST)
    ]
    delivered: list[bytes] = []
    client.attach_link(object(), delivered.append)  # the next link is there already
    link.on_client_data(request(Opcode.IS_EXIST, 10), 1.03)
    assert [(f.sequence, f.opcode) for f in FrameDecoder().feed(b"".join(delivered))] == [
        (10, Opcode.IS_EXIST)
    ]
    assert not client.carried
    assert link.tick(1.6) == [CloseClient(abort=True)]


def test_numbers_that_never_arrive_are_woken() -> None:
    link = make()
    link.on_client_data(request(Opcode.IS_EXIST, 10) + request(Opcode.IS_EXIST, 13), 1.0)
    link.on_client_data(request(Opcode.IS_EXIST, 12), 1.05)  # out of order, not lost
    link.on_server_data(exist_answer(10) + exist_answer(12) + exist_answer(13), 1.06)
    assert link.has_pending_work
    assert answers(link.tick(1.1)) == []
    assert [sequence for sequence, _ in answers(link.tick(1.16))] == [11]
    assert answers(link.tick(2.0)) == []


def test_a_quiet_client_on_a_new_link_may_have_lost_its_last_numbers() -> None:
    client = process()
    make(client=client).on_client_data(request(Opcode.IS_EXIST, 20), 1.0)
    successor = make(client=client, now=2.0)
    assert answers(successor.tick(2.45)) == [], "MemCache repeats a call that met the close after 0.2 s"
    assert [sequence for sequence, _ in answers(successor.tick(2.51))] == list(range(21, 29))
    assert answers(successor.tick(3.0)) == []


def test_no_numbers_are_guessed_for_a_client_that_has_called_on_its_new_link() -> None:
    client = process()
    make(client=client).on_client_data(request(Opcode.IS_EXIST, 20), 1.0)
    successor = make(client=client, now=2.0)
    successor.on_client_data(request(Opcode.IS_EXIST, 21), 2.01)
    successor.on_server_data(exist_answer(21), 2.02)
    assert answers(successor.tick(2.51)) == []


def test_the_numbers_of_several_processes_behind_one_address_are_not_guessed() -> None:
    link = make(client=process(pid=0))
    link.on_client_data(request(Opcode.IS_EXIST, 10) + request(Opcode.IS_EXIST, 13), 1.0)
    link.on_server_data(exist_answer(10) + exist_answer(13), 1.0)
    assert answers(link.tick(2.0)) == []


def test_recover_answers_data_and_passes_registration() -> None:
    link = make(Mode.RECOVER)
    for opcode in (Opcode.REGISTER, Opcode.BATCH_UPDATE, Opcode.CONFIG_QUERY, Opcode.REMOVE_ALL):
        frame = request(opcode, opcode)
        assert link.on_client_data(frame, 1.0) == [SendServer(frame)]
    for opcode in (Opcode.IS_EXIST, Opcode.QUERY, Opcode.GET, Opcode.ALLOC, Opcode.REMOVE, Opcode.BATCH_GET):
        actions = link.on_client_data(request(opcode, 100 + opcode), 1.0)
        assert answers(actions) == [(100 + opcode, opcode)]
        assert kinds(actions) == [SendClient]
    assert link.set_mode(Mode.SERVE, 2.0) == []
    frame = request(Opcode.IS_EXIST, 500)
    assert link.on_client_data(frame, 2.0) == [SendServer(frame)]


def test_quiesce_holds_and_serve_releases_in_order() -> None:
    link = make()
    link.set_mode(Mode.QUIESCE, 1.0)
    first, second = request(Opcode.IS_EXIST, 1), request(Opcode.ALLOC, 2)
    finishing = request(Opcode.BATCH_UPDATE, 3)
    assert link.on_client_data(first + finishing + second, 1.0) == [SendServer(finishing)]
    assert link.set_mode(Mode.SERVE, 1.2) == [SendServer(first), SendServer(second)]


def test_quiesce_does_not_hold_for_long() -> None:
    link = make()
    link.set_mode(Mode.QUIESCE, 1.0)
    link.on_client_data(request(Opcode.IS_EXIST, 1), 1.0)
    assert link.tick(1.07) == []
    assert answers(link.tick(1.09)) == [(1, Opcode.IS_EXIST)]


def test_held_requests_are_answered_when_the_server_goes() -> None:
    link = make()
    link.set_mode(Mode.QUIESCE, 1.0)
    link.on_client_data(request(Opcode.IS_EXIST, 1), 1.0)
    assert answers(link.on_server_lost(1.1)) == [(1, Opcode.IS_EXIST)]
    assert answers(link.on_client_data(request(Opcode.IS_EXIST, 2), 1.2)) == [(2, Opcode.IS_EXIST)]


@pytest.mark.parametrize("side", ["client", "server"])
def test_unknown_framing_becomes_a_plain_relay_without_losing_a_byte(side: str) -> None:
    link = make()
    good, strange = request(Opcode.IS_EXIST, 1), b"\x16\x03\x01" + bytes(40)
    if side == "client":
        assert link.on_client_data(good + strange, 1.0) == [SendServer(good), SendServer(strange)]
        assert link.on_client_data(b"more", 1.0) == [SendServer(b"more")]
    else:
        link.on_client_data(good, 1.0)
        link.on_client_data(good[:5], 1.0)
        assert link.on_server_data(strange, 1.0) == [SendServer(good[:5]), SendClient(strange)]
        assert link.on_server_data(b"more", 1.0) == [SendClient(b"more")]
    assert link.state is LinkState.PLAIN
    assert "not a MetaService frame" in link.plain_reason
    assert link.tick(100.0) == []
    assert kinds(link.on_server_lost(101.0)) == [DropServer, CloseClient]


def test_what_is_not_understood_does_not_pass_in_recover() -> None:
    link = make(Mode.RECOVER)
    assert kinds(link.on_client_data(b"\x16\x03\x01" + bytes(40), 1.0)) == [RetireServer, CloseClient]
    plain = Link.create_plain(process(), 0.0, TIMES, "tls")
    assert plain.on_client_data(b"x", 1.0) == [SendServer(b"x")]
    assert kinds(plain.set_mode(Mode.RECOVER, 2.0)) == [DropServer, CloseClient]


def test_a_client_that_goes_takes_its_server_link_along() -> None:
    link = make()
    link.on_client_data(request(Opcode.IS_EXIST, 1), 1.0)
    assert kinds(link.on_client_lost()) == [RetireServer, CloseClient]
    assert link.on_client_lost() == []
    assert link.on_client_data(b"x", 1.0) == []


@pytest.mark.slow
def test_a_flood_without_answers_is_noticed() -> None:
    link = make()
    link.on_client_data(b"".join(request(Opcode.IS_EXIST, n) for n in range(1, 16386)), 1.0)
    assert link.is_congested


EVENTS = st.lists(
    st.one_of(
        st.tuples(st.just("ask"), st.sampled_from([Opcode.IS_EXIST, Opcode.ALLOC, Opcode.BATCH_UPDATE])),
        st.tuples(st.just("answer"), st.integers(0, 5)),
        st.tuples(st.sampled_from(["lost", "cut", "tick", "serve", "quiesce", "recover"]), st.none()),
    ),
    max_size=60,
)


@pytest.mark.slow
@given(EVENTS)
def test_every_request_is_answered_exactly_once_within_a_second(events: list[tuple[str, int | None]]) -> None:
    """Whatever happens: each request that arrives gets one answer, here or carried to the next link."""
    client = process()
    link = make(client=client)
    now, sequence = 1.0, 0
    asked: dict[int, float] = {}
    got: list[int] = []
    upstream: list[framing.Frame] = []
    alive = True

    def run(actions: list[Action]) -> None:
        nonlocal alive
        got.extend(s for s, _ in answers(actions) if s in asked)
        for action in actions:
            if isinstance(action, SendServer):
                assert alive
                upstream.extend(FrameDecoder().feed(action.data))
            alive = alive and not isinstance(action, DropServer)

    for event, value in events:
        now += 0.004
        if event == "ask" and link.state is not LinkState.CLOSED:
            sequence += 1
            asked[sequence] = now
            run(link.on_client_data(request(value or 0, sequence), now))
        elif event == "answer" and upstream and alive:
            frame = upstream.pop((value or 0) % len(upstream))
            run(link.on_server_data(framing.error_answer(frame.opcode, frame.sequence, 1), now))
        elif event == "lost":
            run(link.on_server_lost(now))
            alive = False
        elif event == "cut":
            run(link.cut(now))
        elif event in ("serve", "quiesce", "recover"):
            run(link.set_mode(Mode(event), now))
        run(link.tick(now))
    for _ in range(150):
        now += 0.01
        run(link.tick(now))
    run(link.on_server_lost(now))
    got += [f.sequence for f in FrameDecoder().feed(client.take_carried_answers())]
    assert sorted(got) == sorted(asked)


def test_the_next_endpoint_wakes_a_caller_whose_request_a_killed_one_held() -> None:
    recorded = {}
    client = process()
    client.record_unanswered = recorded.__setitem__
    make(Mode.QUIESCE, client).on_client_data(request(Opcode.IS_EXIST, 1000), 1.0)

    numbers = process().sequence_tracker
    numbers.resume(recorded[client.identity.pid])

    assert 1000 in numbers.guess_lost_numbers()
