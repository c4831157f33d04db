"""The rule that chooses an engine."""

import collections
import random

import pytest

from kvtierd.gateway.relay.choice import TOKEN_BYTES, Cache, Chooser, Lane, hash_blocks


def text(tokens, seed):
    return random.Random(seed).randbytes(tokens * TOKEN_BYTES)


def prompt(*texts, weights="m"):
    return hash_blocks(weights, [b"".join(texts)])


class Lab:
    def __init__(self, count, policy="cache_aware", **fields):
        self.lanes = [Lane(str(number), **fields) for number in range(count)]
        self.chooser = Chooser(policy)
        self.chooser.size_pool(self.lanes)

    def begin(self, blocks, at=None, session=0):
        self.ticket = self.chooser.place(self.lanes if at is None else [self.lanes[at]], blocks, session)
        return self.lanes.index(self.ticket.lane)

    def serve(self, blocks, at=None):
        number = self.begin(blocks, at)
        self.ticket.close()
        return number


@pytest.mark.parametrize("policy", ["cache_aware", "round_robin", "least_load"])
def test_equal_lanes_take_turns(policy):
    lab = Lab(3, policy)
    assert [lab.serve(prompt(text(700, seed))) for seed in range(6)] == [0, 1, 2, 0, 1, 2]


@pytest.mark.parametrize("tokens", [2, 100, 5000])
def test_a_prompt_that_comes_again_finds_its_lane_even_below_the_unit_of_hits(tokens):
    lab = Lab(3, hit_unit_tokens=128, has_pool=True)
    assert [lab.serve(prompt(text(tokens, seed))) for seed in (1, 2, 2, 1)] == [0, 1, 1, 0]


def test_a_prefix_below_the_unit_of_hits_draws_nothing():
    for unit, lanes in ((1, [0, 0]), (1024, [0, 1])):
        lab = Lab(2, hit_unit_tokens=unit)
        assert [lab.serve(prompt(text(600, 0), text(900, seed))) for seed in (1, 2)] == lanes


def test_another_adapter_has_no_hit():
    lab = Lab(2)
    assert [lab.serve(prompt(text(5000, 0), weights=name)) for name in ("m", "legal", "m")] == [0, 1, 0]


@pytest.mark.parametrize(("has_pool", "lane"), [(True, 1), (False, 0)])
def test_with_a_pool_a_dialogue_leaves_a_busy_lane_sooner(has_pool, lane):
    lab = Lab(2, has_pool=has_pool)
    lab.serve(prompt(text(40_000, 0)), at=0)
    lab.begin(prompt(text(30_000, 1)), at=0)
    assert lab.serve(prompt(text(40_000, 0), text(500, 2))) == lane


def test_without_a_pool_sessions_that_share_their_tools_do_not_crowd_into_one_l1():
    lab = Lab(4)
    counts = collections.Counter()
    for seed in range(1, 13):
        first = lab.serve(prompt(text(5000, 0), text(2000, seed)))
        assert lab.serve(prompt(text(5000, 0), text(2000, seed), text(120_000, -seed))) == first
        counts[first] += 1
    assert max(counts.values()) * 127_000 <= lab.lanes[0].l1.capacity_tokens


def test_without_a_pool_a_short_prompt_still_avoids_the_lane_that_has_work():
    lab = Lab(2)
    lab.serve(prompt(text(400_000, 0)), at=0)
    lab.begin(prompt(text(5000, 1)), at=1)
    assert lab.serve(prompt(text(100, 2))) == 0


@pytest.mark.parametrize(("open_requests", "lane"), [(2, 0), (4, 1)])
def test_a_session_leaves_a_lane_whose_open_requests_have_pushed_it_out(open_requests, lane):
    lab = Lab(2)
    sessions = [prompt(text(120_000, seed)) for seed in range(open_requests + 1)]
    for session in sessions[1:]:
        lab.serve(session, at=0)
    lab.serve(sessions[0], at=0)
    for session in sessions[1:]:
        lab.begin(session, at=0)
        lab.ticket.on_first_token()
    assert lab.serve(sessions[0]) == lane


def test_blocks_in_another_order_are_another_prompt():
    start, first, second = (text(512, seed) for seed in range(3))
    assert prompt(start, first, second).hashes[-1] != prompt(start, second, first).hashes[-1]


def test_a_session_stays_at_its_lane_however_busy_that_is():
    lab = Lab(2)
    lanes = [
        lab.begin(prompt(text(9000, seed)), session=session) for seed, session in enumerate((7, 7, 7, 8))
    ]
    assert lanes == [0, 0, 0, 1]


def test_work_waits_only_until_the_first_token():
    lab = Lab(2, has_pool=True)
    lab.begin(prompt(text(100, 0)), at=1)
    lab.begin(prompt(text(100, 1)), at=1)
    lab.begin(prompt(text(50_000, 2)), at=0)
    long_ticket = lab.ticket
    assert lab.serve(prompt(text(100, 3))) == 1
    long_ticket.on_first_token()
    assert lab.serve(prompt(text(100, 4))) == 0


@pytest.mark.parametrize("fields", [{}, {"has_pool": True}, {"only_decodes": True}])
@pytest.mark.parametrize("tokens", [2, 1000])
def test_many_equal_requests_at_once_spread(fields, tokens):
    lab = Lab(4, **fields)
    counts = collections.Counter(lab.begin(prompt(text(tokens, 0))) for _ in range(400))
    assert max(counts.values()) < 150


def test_a_cache_forgets_what_has_not_been_used_since_it_filled():
    cache = Cache(10_000)
    kept, lost = prompt(text(2048, 0)), prompt(text(2048, 1))
    cache.add(lost, 0)
    for seed in range(2, 20):
        cache.add(kept, cache.count_known(kept))
        cache.add(prompt(text(2048, seed)), 0)
    assert (cache.count_known(kept), cache.count_known(lost)) == (len(kept.hashes), 0)


def test_a_ticket_that_is_closed_twice_leaves_no_load():
    lab = Lab(1)
    lab.serve(prompt(text(100, 0)))
    lab.ticket.close()
    (lane,) = lab.lanes
    assert (lane.backlog_tokens, lane.open_requests, lane.held_tokens) == (0, 0, 0)


@pytest.mark.parametrize(("is_on_trial", "requests"), [(True, range(19, 22)), (False, range(1))])
def test_a_lane_on_trial_gets_its_share_although_the_others_have_the_prompts(is_on_trial, requests):
    lab = Lab(3)
    sessions = [prompt(text(4000, "system"), text(4000, number)) for number in range(6)]
    for number, blocks in enumerate(sessions):
        lab.serve(blocks, at=number % 2)
    lab.lanes[2].is_on_trial = is_on_trial
    assert [lab.serve(blocks) for blocks in sessions * 10].count(2) in requests
