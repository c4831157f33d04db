"""The reuse gate's decisions one by one. tests/sim/gate holds its safety under all orders."""

import random
from unittest.mock import Mock

import pytest

from kvtierd.endpoint.gate import ranges
from kvtierd.endpoint.gate.history import NOTICE, HistoryRecorder, ListHistory, label_of, with_label
from kvtierd.endpoint.gate.reuse import CHANGE_WAIT_SECONDS, GRANT_WAIT_SECONDS, ReuseGate, Side
from kvtierd.endpoint.gate.tap import Tap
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

    def wait(self, seconds):
        self.now += seconds
        self.gate.tick(self.now)

    def replay(self, entries, history=ListHistory.GATED):
        """Connects the provider anew, and returns the entries that reach the MetaService."""
        self.gate.link_closed("provider", self.now)
        self.receive("provider", Side.CLIENT, with_label(frames.register(1, entries), history))
        self.unregister()
        self.receive("provider", Side.CLIENT, with_label(frames.register(2), history))
        self.receive("provider", Side.SERVER, frames.success(Opcode.REGISTER, 2))
        passed = self.take("provider", Side.SERVER, Opcode.REGISTER)
        assert passed[-1] == frames.register(2)
        return [entry for request in passed for entry in key_lists.replayed_entries(request)]

    def unregister(self):
        """The MetaService answers the gate's request to drop the rank, before which it has got no key."""
        assert not self.take("provider", Side.SERVER, Opcode.REGISTER)
        (request,) = self.take("provider", Side.SERVER, Opcode.UNREGISTER)
        self.receive(
            "provider", Side.SERVER, frames.success(Opcode.UNREGISTER, framing.HEADER.unpack_from(request)[3])
        )

    def allocate(self, operation, entry):
        self.receive("writer", Side.CLIENT, frames.allocate(operation, key_lists.key_of(entry)))
        self.receive("writer", Side.SERVER, frames.grant(operation, entry))

    def grants(self):
        answers = self.take("writer", Side.CLIENT, Opcode.ALLOC)
        return [bool(framing.granted_keys(Opcode.ALLOC, answer, 1)) for answer in answers]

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
        return [label_of(frame) for frame in self.take("provider", Side.CLIENT, NOTICE)]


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


def test_a_silent_owner_costs_saves_and_only_the_first_waits(driver):
    driver.allocate(1, NEW)
    driver.wait(GRANT_WAIT_SECONDS)
    driver.allocate(2, NEW)

    assert driver.grants() == [False, False]
    assert len(driver.take("writer", Side.SERVER, Opcode.BATCH_UPDATE)) == 2


def test_a_grant_is_refused_when_its_owner_leaves(driver):
    driver.allocate(1, NEW)
    driver.gate.link_closed("provider", 0.0)
    assert driver.grants() == [False]


def test_the_metaservice_gets_one_answer_to_each_change_even_from_a_silent_owner(driver):
    driver.add(OLD, 50)
    driver.wait(CHANGE_WAIT_SECONDS)
    driver.add(OLD, 51)
    driver.confirm()

    errors = [framing.error_answer(Opcode.REPLICATE, sequence, 0) for sequence in (50, 51)]
    assert driver.take("provider", Side.SERVER, Opcode.REPLICATE) == errors


def test_a_read_from_an_ssd_waits_like_a_save(driver):
    driver.receive("provider", Side.SERVER, frames.read_from_ssd(9, NEW))
    assert driver.take("provider", Side.CLIENT, Opcode.BATCH_BLOB_COPY) == []
    assert driver.confirm() == [(REMOVE, OLD)]
    assert driver.take("provider", Side.CLIENT, Opcode.BATCH_BLOB_COPY) == [frames.read_from_ssd(9, NEW)]


@pytest.mark.parametrize(("max_claims", "is_listed"), [(2, True), (1, False)])
def test_beyond_its_bound_a_key_is_saved_but_gets_into_no_list(max_claims, is_listed):
    driver = GateDriver(max_claims=max_claims)
    driver.replay([OLD])
    driver.allocate(1, ELSEWHERE)
    driver.receive("writer", Side.CLIENT, frames.write_ended(1, ELSEWHERE))
    driver.add(ELSEWHERE)

    assert driver.grants() == [True]
    assert bool(driver.take("provider", Side.CLIENT, Opcode.REPLICATE)) == is_listed
    assert driver.gate.as_dict()["keys"] == max_claims


def test_the_gate_answers_outdated_changes_itself():
    driver = GateDriver()
    driver.replay([OLD])
    changes = [(frames.ADD, NEW), (REMOVE, OLD), (REMOVE, ELSEWHERE)]
    driver.receive("provider", Side.SERVER, key_lists.replicate_request(50, changes))
    driver.receive("provider", Side.SERVER, key_lists.replicate_request(51, changes))
    assert driver.confirm() == [(REMOVE, OLD)]
    assert not driver.take("provider", Side.CLIENT, Opcode.REPLICATE)
    answers = driver.take("provider", Side.SERVER, Opcode.REPLICATE)
    assert [key_lists.change_results(answer, 3) for answer in answers] == [
        (framing.RESULT_NOT_FOUND, 0, 0)
    ] * 2


@pytest.mark.parametrize("history", [ListHistory.UNGATED, ListHistory.OUTDATED, ListHistory.NEW])
def test_a_list_that_was_not_always_gated_is_erased_and_then_trusted(history):
    driver = GateDriver()
    driver.gate.begin_rebuild()
    assert driver.replay([OLD], history) == []
    assert driver.notices() == [ListHistory.OUTDATED]
    assert driver.confirm() == [(REMOVE, OLD)]
    assert driver.notices() == [ListHistory.GATED]


@pytest.mark.parametrize(("on", "history"), [(False, ListHistory.UNGATED), (True, ListHistory.UNKNOWN)])
def test_an_unproven_list_is_taken_only_by_a_new_metaservice_and_only_once(on, history):
    driver = GateDriver(on=on)
    driver.gate.begin_rebuild()
    assert driver.replay([OLD], history) == [OLD]
    assert driver.replay([OLD], history) == []

    driver.gate.begin_rebuild()
    driver.gate.end_rebuild()
    assert driver.replay([OLD], history) == []
    assert bool(driver.notices()) == (history is not ListHistory.UNKNOWN)


def test_a_replay_is_progress_only_when_the_metaservice_has_answered():
    driver = GateDriver()
    driver.receive("provider", Side.CLIENT, with_label(frames.register(1, [OLD]), ListHistory.GATED))
    driver.unregister()
    assert driver.gate.counters.replayed_keys == 0
    driver.receive("provider", Side.SERVER, frames.success(Opcode.REGISTER, 1))
    assert driver.gate.counters.replayed_keys == 1


def test_nothing_is_discarded_if_the_operator_forbids_purges():
    assert GateDriver(on=False, discards=False).replay([OLD], ListHistory.OUTDATED) == [OLD]


def test_a_provider_that_has_missed_a_purge_brings_no_key_back(driver):
    driver.gate.link_closed("provider", 0.0)
    driver.gate.purge(0.0)
    assert driver.replay([OLD]) == []


def test_a_list_that_overlaps_itself_puts_the_pool_in_doubt_until_a_purge():
    driver = GateDriver()
    assert driver.replay([OLD, NEW]) == []
    assert driver.gate.in_doubt
    driver.gate.purge(0.0)
    assert not driver.gate.in_doubt


def test_what_cannot_be_read_does_not_pass(driver):
    driver.receive("writer", Side.CLIENT, frames.allocate(1, b"new"))
    driver.receive("writer", Side.SERVER, frames.grant(1, ELSEWHERE) + bytes(8))
    assert driver.grants() == [False]

    driver.receive("provider", Side.SERVER, key_lists.replicate_request(5, [(frames.ADD, NEW)])[:-8])
    assert driver.take("provider", Side.CLIENT, Opcode.REPLICATE) == []


def test_a_master_that_says_nothing_counts_as_one_without_a_gate():
    histories = {0: ListHistory.GATED}
    recorder = HistoryRecorder(histories, 0)
    assert label_of(recorder.label(frames.register(1, [OLD]))) is ListHistory.GATED
    assert histories == {0: ListHistory.UNGATED}


def test_a_tap_hides_the_gates_own_requests_and_knows_what_the_server_waits_for():
    link = Mock()
    port = Mock(on=True)
    tap = Tap(link, Mock(), port, None)
    tap.from_server(key_lists.replicate_request(7, []))
    deliver, _, _ = port.send.call_args.args
    deliver(Side.SERVER, key_lists.failed_write_request(3, key_lists.MemoryGrant([NEW], 3)))
    for sequence in (3, 4):
        tap.from_server(framing.error_answer(Opcode.BATCH_UPDATE, sequence, 1))

    link.receive_from_tap.assert_called_once_with(framing.error_answer(Opcode.BATCH_UPDATE, 4, 1))
    of_link = frozenset({(99, Opcode.REPLICATE), (8, Opcode.SERVER_PING)})
    assert tap.unanswered(of_link) == {(7, Opcode.REPLICATE), (8, Opcode.SERVER_PING)}


def test_the_metaservice_hears_of_a_writes_end_only_after_the_gate(driver):
    report = frames.write_ended(1, NEW)
    to_server = Mock()
    port = Mock(on=True)
    tap = Tap(Mock(), to_server, port, None)
    tap.to_server(report)
    to_server.assert_not_called()

    driver.gate.outbox.clear()
    driver.receive(*port.send.call_args.args)
    deliver, side, frame = driver.gate.outbox.pop()
    deliver(side, frame)

    to_server.assert_called_once_with(report)
    assert tap.awaited(frozenset()) == set()


def test_the_table_finds_every_overlap_across_its_regions(monkeypatch):
    monkeypatch.setattr(ranges, "REGION_BYTES", 8)
    rng = random.Random(0)
    table = ranges.RangeTable()
    ends = {}
    for _ in range(3000):
        address = rng.randrange(200)
        size = rng.choice((1, 3, 8, 30))
        expected = [start for start, end in sorted(ends.items()) if start < address + size and address < end]
        assert sorted(table.overlapping(address, size)) == expected
        for start in expected:
            table.pop(start)
            del ends[start]
        table.add(address, size, frames.entry(b"key", address, size))
        ends[address] = address + size
