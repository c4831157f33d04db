"""Blocks stay out of reuse while they are saved, and come free afterwards."""

import collections
import dataclasses
import random

import pytest
from kvtierd_vllm.pool_guard.held_blocks import HeldBlocks
from kvtierd_vllm.pool_guard.protocol import NULL_BLOCK

BLOCKS = 8
SEEDS = range(20)


@dataclasses.dataclass(eq=False)
class Block:
    block_id: int
    references: int = 0


class Cache:
    """A cache manager and its pool of blocks, which refuses a free too many."""

    def __init__(self):
        self.block_pool = self
        self.free = collections.deque(Block(number) for number in range(1, BLOCKS + 1))

    def allocate_slots(self, count):
        if count > len(self.free):
            return None
        return share([self.free.popleft() for _ in range(count)])

    def free_blocks(self, blocks, *, prepend=False):
        for block in blocks:
            assert block.references > 0, f"{block} is freed once too often"
            block.references -= 1
            if not block.references:
                (self.free.appendleft if prepend else self.free.append)(block)

    def reset_prefix_cache(self):
        return len(self.free) == BLOCKS


def share(blocks):
    for block in blocks:
        block.references += 1
    return list(blocks)


def ids_of(blocks):
    return {block.block_id for block in blocks}


@pytest.fixture
def cache():
    return Cache()


@pytest.fixture
def held(cache):
    held = HeldBlocks(cache)
    held.attach()
    return held


def test_a_block_is_held_until_its_last_save_has_ended(cache, held):
    once, twice, never = blocks = cache.allocate_slots(3)
    held.begin_saves(1, ids_of([once, twice]))
    held.begin_saves(2, ids_of([twice]))
    cache.free_blocks(iter(blocks))
    assert [once.references, twice.references, never.references] == [1, 1, 0]
    held.end_saves(1)
    assert [once.references, twice.references] == [0, 1]
    held.end_saves(2)
    assert twice.references == 0
    assert not held.take_must_wait()


def test_a_held_block_is_freed_in_the_way_that_vllm_has_asked_for(cache, held):
    blocks = cache.allocate_slots(1)
    held.begin_saves(1, ids_of(blocks))
    cache.free_blocks(blocks, prepend=True)
    held.end_saves(1)
    assert cache.free[0] is blocks[0]


def test_the_null_block_is_never_held(cache, held):
    held.begin_saves(1, [NULL_BLOCK])
    cache.free_blocks([Block(NULL_BLOCK, references=1)])
    assert not held.release()


def test_only_the_step_that_needs_held_blocks_waits(cache, held):
    blocks = cache.allocate_slots(BLOCKS - 1)
    held.begin_saves(1, ids_of(blocks))
    cache.free_blocks(blocks)
    assert cache.allocate_slots(1)
    assert not held.take_must_wait()
    assert cache.allocate_slots(1)
    assert held.take_must_wait()
    assert not held.take_must_wait()


def test_no_step_waits_for_blocks_that_are_in_use_anyway(cache, held):
    held.begin_saves(1, ids_of(cache.allocate_slots(BLOCKS)))
    assert cache.allocate_slots(1) is None
    assert not held.take_must_wait()


def test_held_blocks_do_not_prevent_a_reset_of_the_cache(cache, held):
    blocks = cache.allocate_slots(1)
    held.begin_saves(1, ids_of(blocks))
    cache.free_blocks(blocks)
    assert cache.reset_prefix_cache()
    assert held.take_must_wait()


class Traffic:
    """Random requests that take, share, save and free blocks, and a worker whose saves lag behind."""

    def __init__(self, seed, *, is_guarded):
        self.random = random.Random(seed)
        self.cache = Cache()
        self.held = HeldBlocks(self.cache)
        if is_guarded:
            self.held.attach()
        self.requests = []
        self.pending_saves = {}  # the blocks by step, as the worker has them
        self.last_saved_step = 0
        self.counts = collections.Counter()

    def run(self):
        for step in range(1, 101):
            self._run_step(step)
        for blocks in self.requests:
            self.cache.free_blocks(blocks)
        self.held.end_saves(step)
        self.counts["leaked"] = BLOCKS - len(self.cache.free)
        return self.counts

    def _run_step(self, step):
        written = set()
        for _ in range(self.random.randint(1, 3)):
            written |= self.random.choice([self._admit, self._admit, self._share, self._free, self._free])()
        if self.held.take_must_wait():
            self.counts["waits"] += 1
            self._end_saves(step - 1)
        self.counts["overwritten"] += any(written & saving for saving in self.pending_saves.values())
        if self.requests and self.random.random() < 0.7:
            self.pending_saves[step] = ids_of(self.random.choice(self.requests))
            self.held.begin_saves(step, self.pending_saves[step])
        if self.random.random() < 0.3:  # the receipt, which may come long after the save's end
            self.held.end_saves(self.last_saved_step)
        if self.random.random() < 0.3:
            self._end_saves(self.random.randint(self.last_saved_step, step))

    def _end_saves(self, last_step):
        self.last_saved_step = last_step
        self.pending_saves = {step: ids for step, ids in self.pending_saves.items() if step > last_step}

    def _admit(self):
        count = self.random.randint(1, 3)
        blocks = self.cache.allocate_slots(count)
        if blocks is None:
            in_use = set().union(*map(ids_of, self.requests))
            self.counts["needless refusals"] += count <= BLOCKS - len(in_use)
            return set()
        self.requests.append(blocks)
        return ids_of(blocks)

    def _share(self):
        if self.requests:
            self.requests.append(share(self.random.choice(self.requests)))
        return set()

    def _free(self):
        """The first blocks of a request, as a sliding window does, or all."""
        if self.requests:
            blocks = self.requests.pop(self.random.randrange(len(self.requests)))
            count = self.random.choice([1, len(blocks)])
            self.cache.free_blocks(reversed(blocks[:count]))
            self.requests += filter(None, [blocks[count:]])
        return set()


@pytest.mark.parametrize("seed", SEEDS)
def test_no_block_is_overwritten_while_it_is_saved_and_all_come_free(seed):
    counts = Traffic(seed, is_guarded=True).run()
    assert (counts["overwritten"], counts["leaked"], counts["needless refusals"]) == (0, 0, 0)
    assert counts["waits"] > 0


def test_the_same_traffic_overwrites_blocks_without_the_guard():
    assert all(Traffic(seed, is_guarded=False).run()["overwritten"] for seed in SEEDS)
