"""The reuse gate's decisions one by one. tests/sim/gate holds its safety under all orders."""

import math
import random
from unittest.mock import Mock

import pytest

from kvtierd.endpoint.gate import ranges
from kvtierd.endpoint.gate.grants import RECORD_WAIT_SECONDS, REMOVAL_WAIT_SECONDS
from kvtierd.endpoint.gate.list_status import (
    NOTICE_OPCODE,
    ListStatus,
    ListStatusRecorder,
    encode_notice,
    read_label,
    with_label,
)
from kvtierd.endpoint.gate.lost_leases import LEASE_SECONDS
from kvtierd.endpoint.gate.outbox import Side
from kvtierd.endpoint.gate.provider import CHANGE_WAIT_SECONDS
from kvtierd.endpoint.gate.reuse import UNMOUNT_SECONDS, ReuseGate
from kvtierd.endpoint.gate.tap import GatePort, Tap, TappedLink
from kvtierd.memcache import framing, key_lists
from kvtierd.memcache.framing import OPCODE_AT, Opcode
from kvtierd.memcache.key_lists import REMOVE
from tests.support import list_frames as frames

OLD = frames.entry(b"old", 0, size=2)
NEW = frames.entry(b"new", 1)
ELSEWHERE = frames.entry(b"elsewhere", 5)


class GateDriver:
    """One provider and one writer."""

    def __init__(self, *, on=True, **options):
        self.gate = ReuseGate(**options)
        self.gate.on = on
        self.now = 0.0

    def receive(self, link, sender, frame):
        self.gate.receive(link, sender, frame, self.now)

    def take(self, link, side, opcode):
        sent = [item for item in self.gate.outbox if (*item[:2], item[2][OPCODE_AT]) == (link, side, opcode)]
        for item in sent:
            self.gate.outbox.remove(item)
        return [frame for _, _, frame in sent]

    def wait(self, seconds, copying_since=math.inf):
        self.now += seconds
        self.gate.resume_if_copies_ended(copying_since=copying_since, seen_at=self.now, now=self.now)
        self.gate.tick(self.now)

    def replay(self, entries, history=ListStatus.GATED, *, link="provider", rank=0, copying_since=math.inf):
        """Connects the provider anew, and returns the entries that reach the MetaService."""
        self.gate.on_link_closed(link, self.now)
        self.receive(link, Side.CLIENT, with_label(frames.register(1, entries, rank), history))
        self.unregister(link)
        self.receive(link, Side.CLIENT, with_label(frames.register(2, rank=rank), history))
        self.receive(link, Side.SERVER, frames.success(Opcode.REGISTER, 2))
        passed = self.take(link, Side.SERVER, Opcode.REGISTER)
        assert passed[-1] == frames.register(2, rank=rank)
        self.wait(UNMOUNT_SECONDS, copying_since)
        return [entry for request in passed for entry in key_lists.replayed_entries(request)]

    def unregister(self, link="provider"):
        """The MetaService answers the gate's request to drop the rank, before which it has got no key."""
        assert not self.take(link, Side.SERVER, Opcode.REGISTER)
        (request,) = self.take(link, Side.SERVER, Opcode.UNREGISTER)
        self.receive(
            link, Side.SERVER, frames.success(Opcode.UNREGISTER, framing.HEADER.unpack_from(request)[3])
        )

    def confirm_notice(self):
        """The provider's endpoint confirms the last notice."""
        self.receive("provider", Side.CLIENT, self.take("provider", Side.CLIENT, NOTICE_OPCODE)[-1])

    def end_write(self, operation, entry):
        """Returns whether the MetaService hears of the write as it was reported."""
        report = frames.write_ended(operation, entry)
        self.receive("writer", Side.CLIENT, report)
        return self.take("writer", Side.SERVER, Opcode.BATCH_UPDATE) == [report]

    def allocate(self, operation, entry):
        self.receive("writer", Side.CLIENT, frames.allocate(operation, key_lists.key_of(entry)))
        self.receive("writer", Side.SERVER, frames.grant(operation, entry))

    def grants(self):
        answers = self.take("writer", Side.CLIENT, Opcode.ALLOC)
        return [bool(framing.count_granted_keys(Opcode.ALLOC, answer, 1)) for answer in answers]

    def confirm(self):
        """The provider applies the one change that it has got. Returns that."""
        (request,) = self.take("provider", Side.CLIENT, Opcode.REPLICATE)
        changes = key_lists.replicated_changes(request)
        sequence = framing.HEADER.unpack_from(request)[3]
        self.receive("provider", Side.CLIENT, frames.success(Opcode.REPLICATE, sequence, len(changes)))
        return changes

    def add(self, entry, sequence=50):
        self.receive("provider", Side.SERVER, key_lists.replicate_request(sequence, [(frames.ADD, entry)]))

    def notices(self):
        return [read_label(frame) for frame in self.take("provider", Side.CLIENT, NOTICE_OPCODE)]


@pytest.fixture
def driver():
    driver = GateDriver()
    assert driver.replay([OLD]) == [OLD]
    return driver


def test_only_a_grant_of_listed_memory_waits_for_its_owner(driver):
    driver.allocate(1, ELSEWHERE)
    assert driver.grants() == [True]
    driver.allocate(2, NEW)
    assert driver.grants() == []

    assert driver.confirm() == [(REMOVE, OLD)]

    assert driver.grants() == [True]
    assert driver.take("provider", Side.SERVER, Opcode.REPLICATE) == []


def test_a_slow_owner_costs_no_save_once_its_endpoint_has_recorded_the_list_as_outdated(driver):
    driver.allocate(1, NEW)
    driver.wait(REMOVAL_WAIT_SECONDS)
    assert driver.grants() == []
    driver.confirm_notice()
    driver.allocate(2, frames.entry(b"next", 0))
    assert driver.grants() == [True, True]
    assert driver.gate.as_dict()["outdated_lists"] == 1

    assert driver.confirm() == [(REMOVE, OLD)]
    assert driver.notices() == [ListStatus.GATED]
    assert driver.gate.as_dict()["outdated_lists"] == 0


def test_a_silent_host_costs_only_the_new_keys_in_its_own_memory(driver):
    other = frames.entry(b"other", 0, rank=1)
    driver.replay([frames.entry(b"listed", 9, rank=1)], link="healthy", rank=1)
    batch = [NEW, other, frames.as_readable(ELSEWHERE)]
    request = frames.allocate_batch(1, batch)
    driver.receive("writer", Side.CLIENT, request)
    driver.receive("writer", Side.SERVER, frames.grant_batch(1, batch))
    driver.wait(REMOVAL_WAIT_SECONDS)
    driver.wait(RECORD_WAIT_SECONDS)

    (answer,) = driver.take("writer", Side.CLIENT, Opcode.BATCH_ALLOC)
    assert key_lists.parse_grant(Opcode.BATCH_ALLOC, request, answer).entries == [other]
    (failure,) = driver.take("writer", Side.SERVER, Opcode.BATCH_UPDATE)
    assert key_lists.ended_writes(failure) == [(0, b"new", 1, False)], (
        "a failure would remove the readable key"
    )
    assert driver.gate.counters.refused_saves == 1


def test_a_block_that_is_saved_twice_stays_in_its_list(driver):
    driver.allocate(1, frames.as_readable(OLD))
    assert driver.grants() == [True]
    assert driver.end_write(1, OLD)
    assert not driver.take("provider", Side.CLIENT, Opcode.REPLICATE)


@pytest.mark.parametrize("first_to_end", [1, 2])
def test_either_of_two_writers_completes_a_block(driver, first_to_end):
    driver.allocate(1, ELSEWHERE)
    driver.allocate(2, ELSEWHERE)
    assert driver.end_write(first_to_end, ELSEWHERE)
    driver.add(ELSEWHERE)
    assert driver.confirm() == [(frames.ADD, ELSEWHERE)]
    assert driver.end_write(3 - first_to_end, ELSEWHERE)
    assert not driver.gate.in_doubt


def test_the_end_of_an_evicted_save_does_not_complete_the_keys_next_save(driver):
    second_place = frames.entry(b"elsewhere", 6)
    driver.allocate(1, ELSEWHERE)
    driver.allocate(2, second_place)
    assert not driver.end_write(1, ELSEWHERE)
    assert driver.end_write(2, second_place)


@pytest.mark.parametrize("on", [True, False])
def test_saves_and_reads_from_an_ssd_pause_while_a_copy_from_before_a_break_is_open(on):
    driver = GateDriver(on=on)
    driver.replay([OLD])
    assert not driver.gate.pauses_saves
    granted_at = driver.now
    driver.replay([OLD], copying_since=granted_at)
    driver.receive("provider", Side.SERVER, frames.read_from_ssd(9, ELSEWHERE))
    driver.wait(LEASE_SECONDS - 1, granted_at)
    assert driver.gate.pauses_saves
    assert not driver.take("provider", Side.CLIENT, Opcode.BATCH_BLOB_COPY)

    driver.wait(0.01, copying_since=driver.now)  # only a later copy is open

    assert not driver.gate.pauses_saves
    assert driver.take("provider", Side.CLIENT, Opcode.BATCH_BLOB_COPY)


@pytest.mark.parametrize(("seconds", "is_late"), [(LEASE_SECONDS - 1, False), (LEASE_SECONDS, True)])
def test_a_save_that_ends_after_the_pause_puts_the_pool_in_doubt(driver, seconds, is_late):
    driver.allocate(1, ELSEWHERE)
    driver.gate.lost_leases.record_closed_link(driver.now + LEASE_SECONDS)
    driver.replay([OLD])
    driver.wait(seconds)
    driver.notices()
    driver.end_write(1, ELSEWHERE)
    assert driver.gate.in_doubt == is_late
    assert (ListStatus.OUTDATED in driver.notices()) == is_late


def test_an_end_that_is_reported_twice_is_not_taken_for_a_late_one(driver):
    report = frames.write_ended(1, OLD)[:-8] + b"\xff" * 8  # the client names no operation then
    driver.receive("writer", Side.CLIENT, report)
    assert driver.take("writer", Side.SERVER, Opcode.BATCH_UPDATE) == [report]
    assert not driver.gate.in_doubt


def test_a_save_whose_memory_was_granted_again_puts_the_pool_in_doubt(driver):
    driver.allocate(1, ELSEWHERE)
    driver.allocate(2, frames.entry(b"next", 5))
    driver.end_write(1, ELSEWHERE)
    assert driver.gate.in_doubt


@pytest.mark.parametrize("is_complete", [True, False])
def test_a_replay_that_breaks_off_is_reported(driver, is_complete):
    if not is_complete:
        driver.receive("next link", Side.CLIENT, with_label(frames.register(1, [OLD]), ListStatus.GATED))
        driver.unregister("next link")
    driver.gate.on_link_closed("provider" if is_complete else "next link", driver.now)
    assert driver.gate.broken_replays == (not is_complete)
    assert driver.gate.as_dict()["ranks"] == []


def test_a_grant_is_refused_when_its_owner_leaves(driver):
    driver.allocate(1, NEW)
    driver.gate.on_link_closed("provider", 0.0)
    assert driver.grants() == [False]


def test_the_metaservice_gets_one_answer_to_each_change_even_from_a_silent_owner(driver):
    driver.add(OLD, 50)
    driver.wait(CHANGE_WAIT_SECONDS)
    driver.add(OLD, 51)
    driver.confirm()

    errors = [framing.error_answer(Opcode.REPLICATE, sequence, 0) for sequence in (50, 51)]
    assert driver.take("provider", Side.SERVER, Opcode.REPLICATE) == errors


def test_a_read_from_an_ssd_waits_for_its_owner_and_is_never_refused(driver):
    driver.receive("provider", Side.SERVER, frames.read_from_ssd(9, NEW))
    for _ in range(20):
        driver.wait(1.0)
    assert driver.take("provider", Side.SERVER, Opcode.BATCH_BLOB_COPY) == []
    assert driver.take("provider", Side.CLIENT, Opcode.BATCH_BLOB_COPY) == []
    assert driver.confirm() == [(REMOVE, OLD)]
    assert driver.take("provider", Side.CLIENT, Opcode.BATCH_BLOB_COPY) == [frames.read_from_ssd(9, NEW)]


@pytest.mark.parametrize(("max_ranges", "is_listed"), [(2, True), (1, False)])
def test_beyond_its_bound_a_key_is_saved_but_gets_into_no_list(max_ranges, is_listed):
    driver = GateDriver(max_ranges=max_ranges)
    driver.replay([OLD])
    driver.allocate(1, ELSEWHERE)
    driver.receive("writer", Side.CLIENT, frames.write_ended(1, ELSEWHERE))
    driver.add(ELSEWHERE)

    assert driver.grants() == [True]
    assert bool(driver.take("provider", Side.CLIENT, Opcode.REPLICATE)) == is_listed
    assert driver.gate.as_dict()["keys"] == max_ranges


@pytest.mark.parametrize("loss", ["link", "purge"])
def test_the_ranges_of_a_lost_list_make_room_for_others(loss):
    driver = GateDriver(max_ranges=1)
    driver.replay([OLD])
    if loss == "link":
        driver.replay([])
    else:
        driver.gate.purge(driver.now)
    driver.allocate(1, ELSEWHERE)
    assert (driver.gate.as_dict()["keys"], driver.gate.counters.unguarded_keys) == (1, 0)


def test_a_vacant_range_counts_toward_the_bound_but_takes_a_block_that_fits_it():
    driver = GateDriver(max_ranges=1)
    driver.replay([OLD])
    driver.receive("provider", Side.SERVER, key_lists.replicate_request(50, [(REMOVE, OLD)]))
    driver.confirm()
    driver.wait(0.1)
    assert driver.gate.as_dict()["keys"] == 0

    driver.allocate(1, ELSEWHERE)
    assert (driver.gate.as_dict()["keys"], driver.gate.counters.unguarded_keys) == (0, 1)
    driver.allocate(2, frames.entry(b"fits", 0, size=2))
    assert (driver.gate.as_dict()["keys"], driver.gate.counters.unguarded_keys) == (1, 1)
    assert driver.grants() == [True, True]


@pytest.mark.parametrize(("behind_seconds", "grants"), [(0.0, [False]), (RECORD_WAIT_SECONDS, [])])
def test_a_gate_that_is_behind_refuses_no_save_for_its_own_delay(driver, behind_seconds, grants):
    driver.allocate(1, NEW)
    driver.wait(REMOVAL_WAIT_SECONDS)
    driver.gate.tick(driver.now + RECORD_WAIT_SECONDS + 0.1, behind_seconds)
    assert driver.grants() == grants


def test_a_gate_that_has_stepped_aside_holds_saves_only_until_the_lists_are_known_as_outdated(driver):
    driver.gate.step_aside(driver.now)
    driver.allocate(1, NEW)
    assert driver.grants() == []
    driver.confirm_notice()
    driver.allocate(2, ELSEWHERE)

    assert driver.grants() == [True, True]
    status = driver.gate.as_dict()
    assert (status["on"], status["was_overloaded"]) == (False, True)
    assert (status["keys"], status["outdated_lists"], status["held_saves"]) == (0, 0, 1)


def test_after_stepping_aside_no_save_overwrites_a_block_on_its_way_to_an_ssd(driver):
    driver.add(OLD)
    driver.wait(CHANGE_WAIT_SECONDS)  # the gate answers for the provider, which ends the MetaService's lease
    driver.gate.step_aside(driver.now)
    driver.confirm_notice()
    driver.allocate(1, NEW)
    assert driver.grants() == []
    driver.confirm()
    assert driver.grants() == [True]


def test_a_save_that_was_held_before_stepping_aside_waits_for_the_ssd_too(driver):
    driver.add(OLD)
    driver.allocate(1, NEW)
    driver.gate.step_aside(driver.now)
    driver.confirm_notice()
    assert driver.grants() == []
    driver.confirm()
    assert driver.grants() == [True]


def test_after_stepping_aside_a_grant_from_before_a_providers_return_is_refused(driver):
    driver.gate.step_aside(driver.now)
    driver.confirm_notice()
    driver.receive("writer", Side.CLIENT, frames.allocate(1, key_lists.key_of(NEW)))
    driver.wait(0.01)
    driver.replay([])

    driver.receive("writer", Side.SERVER, frames.grant(1, NEW))
    driver.allocate(2, NEW)

    assert driver.grants() == [False, True]


def test_the_gate_answers_outdated_changes_itself():
    driver = GateDriver()
    driver.replay([OLD])
    changes = [(frames.ADD, NEW), (REMOVE, OLD), (REMOVE, ELSEWHERE)]
    driver.receive("provider", Side.SERVER, key_lists.replicate_request(50, changes))
    driver.receive("provider", Side.SERVER, key_lists.replicate_request(51, changes))
    assert driver.confirm() == [(REMOVE, OLD)]
    assert not driver.take("provider", Side.CLIENT, Opcode.REPLICATE)
    answers = driver.take("provider", Side.SERVER, Opcode.REPLICATE)
    assert [key_lists.parse_replicate_results(answer, 3) for answer in answers] == [
        (framing.RESULT_NOT_FOUND, 0, 0)
    ] * 2


@pytest.mark.parametrize("history", [ListStatus.UNGATED, ListStatus.OUTDATED, ListStatus.NEW])
def test_a_list_that_was_not_always_gated_is_erased_and_then_trusted(history):
    driver = GateDriver()
    driver.gate.begin_rebuild()
    assert driver.replay([OLD], history) == []
    assert driver.notices() == [ListStatus.OUTDATED]
    assert driver.confirm() == [(REMOVE, OLD)]
    assert driver.notices() == [ListStatus.GATED]


@pytest.mark.parametrize("history", [ListStatus.UNGATED, ListStatus.UNKNOWN])
def test_without_the_gate_a_list_is_taken_only_by_a_new_metaservice_and_only_once(history):
    driver = GateDriver(on=False)
    driver.gate.begin_rebuild()
    assert driver.replay([OLD], history) == [OLD]
    assert driver.replay([OLD], history) == []

    driver.gate.begin_rebuild()
    driver.gate.end_rebuild()
    assert driver.replay([OLD], history) == []
    assert bool(driver.notices()) == (history is not ListStatus.UNKNOWN)


def test_a_gate_takes_no_list_without_a_label():
    driver = GateDriver()
    driver.gate.begin_rebuild()
    assert driver.replay([OLD], ListStatus.UNKNOWN) == []
    assert driver.confirm() == [(REMOVE, OLD)]


def test_a_replay_is_progress_only_when_the_metaservice_has_answered():
    driver = GateDriver()
    driver.receive("provider", Side.CLIENT, with_label(frames.register(1, [OLD]), ListStatus.GATED))
    driver.unregister()
    assert driver.gate.counters.replayed_keys == 0
    driver.receive("provider", Side.SERVER, frames.success(Opcode.REGISTER, 1))
    assert driver.gate.counters.replayed_keys == 1


@pytest.mark.parametrize("on", [True, False])
@pytest.mark.parametrize("ssds", [True, False])
def test_a_clients_clearing_becomes_a_demand_for_a_purge_only_with_ssds(on, ssds):
    driver = GateDriver(on=on)
    driver.receive("provider", Side.CLIENT, frames.register(1, ssds=ssds))
    driver.gate.on_link_closed("provider", driver.now)  # its disk counts while it reconnects

    driver.receive("writer", Side.CLIENT, frames.remove_all(7))

    success = framing.error_answer(Opcode.REMOVE_ALL, 7, 0, framing.RESULT_OK)
    assert driver.gate.in_doubt == ssds
    assert driver.take("writer", Side.CLIENT, Opcode.REMOVE_ALL) == ([success] if ssds else [])
    assert driver.take("writer", Side.SERVER, Opcode.REMOVE_ALL) == ([] if ssds else [frames.remove_all(7)])


def test_a_clearing_of_ssds_outlasts_the_endpoint_in_the_status_of_the_lists(driver):
    driver.receive("owner", Side.CLIENT, frames.register(1, rank=1, ssds=True))
    driver.notices()
    driver.receive("writer", Side.CLIENT, frames.remove_all(7))
    assert driver.notices() == [ListStatus.OUTDATED]


@pytest.mark.parametrize("on", [True, False])
def test_a_tap_leaves_a_clearing_to_the_gate(on):
    to_server = Mock()
    port = Mock(spec_set=GatePort, on=on)
    Tap(Mock(spec_set=TappedLink), to_server, port, None).handle_client_frame(frames.remove_all(7))
    assert (port.send.called, to_server.called) == (True, False)


def test_a_provider_that_has_missed_a_purge_brings_no_key_back(driver):
    driver.gate.on_link_closed("provider", 0.0)
    driver.gate.purge(0.0)
    assert driver.replay([OLD]) == []


def test_a_list_that_overlaps_itself_puts_the_pool_in_doubt_until_a_purge():
    driver = GateDriver()
    assert driver.replay([OLD, NEW]) == []
    assert driver.gate.in_doubt
    driver.gate.purge(0.0)
    assert not driver.gate.in_doubt


UNREADABLE = {
    "grant": frames.grant(1, ELSEWHERE) + bytes(8),
    "change": key_lists.replicate_request(5, [(frames.ADD, NEW)])[:-8],
    "copy": frames.read_from_ssd(9, NEW) + bytes(8),
    "opcode": framing.encode_frame(31, 1, bytes(8)),
}


@pytest.mark.parametrize("kind", UNREADABLE)
def test_a_frame_that_cannot_be_read_turns_the_gate_off_and_saves_go_on(driver, kind):
    frame = UNREADABLE[kind]
    driver.receive("provider", Side.CLIENT, frames.allocate(1, b"new"))
    driver.receive("provider", Side.SERVER, frame)
    status = driver.gate.as_dict()
    assert not status["on"]
    assert str(frame[OPCODE_AT]) in status["off_reason"]

    driver.allocate(2, NEW)
    driver.wait(REMOVAL_WAIT_SECONDS)
    assert driver.grants() == [], "a kill of the provider's endpoint would bring the list back as gated"
    driver.confirm_notice()
    driver.allocate(3, NEW)

    assert driver.grants() == [True, True]
    assert driver.take("provider", Side.CLIENT, frame[OPCODE_AT]) == [frame]
    assert driver.replay([OLD]) == []


def test_a_notice_is_confirmed_only_when_it_is_saved():
    histories = {0: ListStatus.GATED}
    after_saving = Mock()
    to_server = Mock()
    tap = Tap(Mock(spec_set=TappedLink), to_server, None, ListStatusRecorder(histories, 0, after_saving))
    tap.handle_server_frame(encode_notice(ListStatus.OUTDATED, 7))
    assert histories == {0: ListStatus.OUTDATED}
    to_server.assert_not_called()
    (saved,) = after_saving.call_args.args
    saved()
    to_server.assert_called_once_with(encode_notice(ListStatus.OUTDATED, 7))


def test_a_master_that_says_nothing_counts_as_one_without_a_gate():
    histories = {0: ListStatus.GATED}
    recorder = ListStatusRecorder(histories, 0, Mock())
    assert read_label(recorder.label_registration(frames.register(1, [OLD]))) is ListStatus.GATED
    assert histories == {0: ListStatus.UNGATED}


def test_a_tap_hides_the_gates_own_requests_and_knows_what_the_server_waits_for():
    link = Mock(spec_set=TappedLink)
    port = Mock(spec_set=GatePort, on=True)
    tap = Tap(link, Mock(), port, None)
    tap.handle_server_frame(key_lists.replicate_request(7, []))
    deliver, _, _ = port.send.call_args.args
    deliver(Side.SERVER, key_lists.failed_write_request(3, key_lists.MemoryGrant([NEW], 3)))
    for sequence in (3, 4):
        tap.handle_server_frame(framing.error_answer(Opcode.BATCH_UPDATE, sequence, 1))

    link.receive_from_tap.assert_called_once_with(framing.error_answer(Opcode.BATCH_UPDATE, 4, 1))
    of_link = frozenset({(99, Opcode.REPLICATE), (8, Opcode.SERVER_PING)})
    assert tap.open_server_requests(of_link) == {(7, Opcode.REPLICATE), (8, Opcode.SERVER_PING)}


def test_the_metaservice_hears_of_a_writes_end_only_after_the_gate(driver):
    driver.allocate(1, ELSEWHERE)
    report = frames.write_ended(1, ELSEWHERE)
    to_server = Mock()
    port = Mock(spec_set=GatePort, on=True)
    tap = Tap(Mock(spec_set=TappedLink), to_server, port, None)
    tap.handle_client_frame(report)
    to_server.assert_not_called()

    driver.gate.outbox.clear()
    driver.receive(*port.send.call_args.args)
    deliver, side, frame = driver.gate.outbox.pop()
    deliver(side, frame)

    to_server.assert_called_once_with(report)
    assert tap.awaited_requests(frozenset()) == set()


def test_the_table_finds_every_overlap_across_its_regions(monkeypatch):
    monkeypatch.setattr(ranges, "REGION_BYTES", 8)
    rng = random.Random(0)
    table = ranges.RangeTable(ranges.RangeBudget(0))
    ends = {}
    for _ in range(3000):
        address = rng.randrange(200)
        size = rng.choice((1, 3, 8, 30))
        expected = [start for start, end in sorted(ends.items()) if start < address + size and address < end]
        assert sorted(table.find_overlapping(address, size)) == expected
        for start in expected:
            table.pop(start)
            del ends[start]
        table.add(address, size, frames.entry(b"key", address, size))
        ends[address] = address + size
        assert table.budget.room == -len(ends)
