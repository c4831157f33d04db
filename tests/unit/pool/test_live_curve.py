"""The live hit-rate curve, from request frames to the prediction."""

import dataclasses
import itertools
import json
import os
import random
import struct
from pathlib import Path

import numpy as np
import pytest

from kvtierd.endpoint import access_log
from kvtierd.endpoint.relay.accounting import ACCESS_TIME
from kvtierd.memcache import framing
from kvtierd.observe.snapshot import PoolSnapshot
from kvtierd.pool.curve import model, sample
from kvtierd.pool.curve.model import CurveModel
from kvtierd.pool.curve.sample import AccessKind, KeyAccess, sample_requests
from kvtierd.tools.sizing.curve import BlockTrace

LOOKUP, LOAD, STORE, ALL_LOOKUPS, ALL_LOADS, PURGE = AccessKind
VALUE = 4096
RECORDED = json.loads((Path(__file__).parents[2] / "fixtures/frames/memcache-1.3.0.json").read_text())
RNG = random.Random(1)
HASHES = [RNG.getrandbits(64) for _ in range(30_000)]


class Site:
    """Engines on an LRU pool of ``blocks``, with the model beside it."""

    def __init__(self, blocks=400, ranks=1, **pool):
        self.pool = PoolSnapshot(0, "1", blocks * VALUE, mean_value_bytes=VALUE, **pool)
        self.model, self.now, self.held, self.blocks, self.ranks = CurveModel(0), 0.0, {}, blocks, ranks

    def accesses(self, numbers):
        found = []
        for key in (HASHES[n] for n in numbers):
            self.now += 0.001
            hit = self.held.pop(key, False)
            self.held[key] = True
            if len(self.held) > self.blocks:
                del self.held[next(iter(self.held))]
            calls = [(LOAD, key), (ALL_LOADS, 0, 1)] if hit else [(LOOKUP, key), (STORE, key, VALUE)]
            for call in ((LOOKUP, key), (ALL_LOOKUPS, 0, 1), *calls):
                found += [KeyAccess(self.now, *call)] * self.ranks
        return found

    def ask(self, numbers=(), times=1, after_seconds=0):
        for _ in range(times):
            self.now += after_seconds
            self.model.add(self.accesses(numbers), 0)
            curve = self.model.predict(self.pool, self.now)
        return curve


def rates(curve):
    return pytest.approx(list(curve.by_factor.values()), abs=0.02)


@pytest.mark.slow
@pytest.mark.parametrize("ranks", [1, 3])
def test_it_agrees_with_size_trace_however_often_calls_are_repeated(ranks):
    asked = random.Random(2).choices(range(1500), [1 / (n + 20) for n in range(1500)], k=2500)
    trace, ones = BlockTrace(), np.ones(len(asked), np.int64)
    trace.add(np.array(asked, np.uint64), ones, ones, len(asked))
    expected = trace.consume_into_curve().hits(np.arange(33) * 25) / len(asked)
    curve = Site(200, ranks).ask(asked)
    assert curve.hit_rates == pytest.approx(expected, abs=0.003)
    assert curve.measured_hit_rate == pytest.approx(expected[8])


@pytest.mark.slow
def test_a_sample_bounds_the_memory_and_stays_within_its_error(monkeypatch):
    def run():
        site, rng = Site(2000), random.Random(3)
        weights = list(itertools.accumulate(1 / (n + 1) for n in range(30_000)))
        return [site.ask(rng.choices(range(30_000), cum_weights=weights, k=5000)) for _ in range(8)][-1], site

    exact, _ = run()
    monkeypatch.setattr(model, "MAX_KEYS", 2500)
    sampled, site = run()
    assert (exact.sampling_rate, exact.error, sampled.sampling_rate) == (1, 0, 0.25)
    assert len(site.model._stack.sizes) < 4000
    assert sampled.by_factor == pytest.approx(exact.by_factor, abs=sampled.error)


@pytest.mark.slow
def test_it_waits_for_traffic_follows_it_and_fades():
    site = Site()
    assert site.ask(range(100)).reason == "little-traffic"
    first = site.ask(range(600))
    assert first.settled_factor < 2
    assert "4x at least" in first.summary
    steady = site.ask(range(600), 6)
    assert (rates(steady), steady.settled_factor) == ([0, 0, 1, 1], 4)
    assert rates(site.ask(range(1200), 3, after_seconds=3600)) == [0, 0, 0, 1]
    assert site.ask(after_seconds=3600).reason == "little-traffic"


@pytest.mark.slow
def test_only_what_eviction_leaves_counts():
    site = Site(evict_high_percent=70, evict_low_percent=60)
    assert rates(site.ask(range(600), 6)) == [0, 0, 0, 1]


@pytest.mark.slow
def test_blocks_stored_before_the_daemon_started_are_not_guessed_at():
    site = Site(1000)
    site.accesses(range(900))
    assert site.ask(range(900)).reason == "little-traffic"
    assert rates(site.ask(range(900), 5)) == [0, 1, 1, 1]


def test_a_purge_empties_a_pool_of_any_size():
    site = Site()
    for _ in range(4):
        site.model.add(*sample_requests([(site.now, framing.Opcode.REMOVE_ALL, b"")], 0))
        curve = site.ask(range(600))
    assert rates(curve) == [0, 0, 0, 0]


@pytest.mark.slow
def test_hits_of_an_ssd_are_not_those_of_dram():
    site = Site(totals={"flushed_bytes": 1})
    site.blocks = 10_000
    curve = site.ask(range(600), 6)
    assert (rates(curve), curve.ssd, round(curve.measured_hit_rate)) == ([0, 0, 1, 1], True, 1)


@pytest.mark.slow
@pytest.mark.parametrize(("counted", "reason"), [(300, ""), (600, "partial")])
def test_traffic_that_no_node_delivers_stops_the_prediction(counted, reason):
    site = Site()
    for step in range(20):
        site.pool = dataclasses.replace(site.pool, totals={"looked_up_keys": step * counted})
        curve = site.ask(range(300), after_seconds=5)
    assert curve.reason == reason


@pytest.mark.slow
def test_a_late_report_is_applied_in_the_order_of_time():
    site = Site()
    for turn in range(8):
        accesses = site.accesses(range(600))
        for some in (accesses[:1200], accesses[1200:])[:: 1 if turn % 2 else -1]:
            site.model.add(some, 0)
            curve = site.model.predict(site.pool, site.now, delay_seconds=0.6)
    assert rates(curve) == [0, 0, 1, 1]


@pytest.mark.slow
def test_the_rate_recovers_from_a_burst():
    site = Site()
    site.model.add([], 10)
    assert site.ask(range(600), 6).reason == "little-traffic"
    assert site.ask(range(600), 8, after_seconds=1000).sampling_rate == 1


def lookup(keys):
    strings = b"".join(struct.pack("<I", len(key)) + key for key in keys)
    return framing.encode_frame(9, 1, struct.pack("<8xQ", len(keys)) + strings)


def test_a_burst_lowers_the_rate_and_selects_the_same_keys(monkeypatch):
    requests = [(1.0, 9, lookup([b"m@%016x" % key for key in HASHES[:4000]]))]
    monkeypatch.setattr(sample, "MAX_ACCESSES", 700)
    accesses, level = sample_requests(requests, 0)
    assert (accesses, level) == sample_requests(requests, 3)
    assert len(accesses) == pytest.approx(500, rel=0.15)
    assert accesses[-1] == (1, ALL_LOOKUPS, 0, 4000)


@pytest.mark.parametrize(
    ("opcode", "keys", "sizes"),
    [
        (1, "P-0", [4096]),
        (3, "P-0", []),
        (8, "KEY-put-1", []),
        (9, "KEY-put-1 KEY-nope KEY-b1", []),
        (12, "e nope", []),
        (13, "P-0", []),
        (14, "KEY-b1 KEY-b2 KEY-b3", []),
        (15, "c d", [4096, 4096]),
    ],
)
def test_keys_are_read_from_recorded_frames_and_damage_raises_nothing(opcode, keys, sizes):
    frame = bytes.fromhex(next(e["request"] for e in RECORDED["exchanges"] if e["opcode"] == opcode))
    whole = (keys.encode().split(), sizes)
    assert framing.request_keys(opcode, frame) == whole
    for at in range(len(frame)):
        assert framing.request_keys(opcode, frame[:at]) in (whole, ([], []))
        framing.request_keys(opcode, frame[:at] + b"\xff" + frame[at + 1 :])


def test_the_ring_wraps_and_an_overtaken_reader_skips_ahead(monkeypatch):
    monkeypatch.setattr(access_log, "RING_BYTES", 1000)
    monkeypatch.setattr(access_log, "MAX_UNREAD_BYTES", 900)
    log = access_log.AccessLog()
    reader = access_log.AccessLogReader(os.dup(log.descriptor))
    for at in range(1000):
        frame, count = lookup([b"k" * (at % 90)]), 30 if at % 50 == 0 else at % 4
        log.append([ACCESS_TIME.pack(at), frame] * count)
        assert list(reader.read()) == ([] if count == 30 else [(at, 9, frame)] * count)
