"""Exact hit rates of an LRU cache of prompt blocks, for every size of it at once, from one pass over a trace.

Model. A request first looks up the blocks of its prompt, from the first on, and hits up to the first one that
is not there (a prefix, as engines count). Then all its blocks are used: the hits and those it had to compute, which are
written. Within a request the last block counts as used first and the first block as used last, so that of one prompt the
tail leaves before the head; with that order a block is never there without those before it. The cache evicts one block at
a time, the one that was used longest ago. Two prompts share a block only when everything before it is equal too.

Method. A reference is one use of a block by a request. Its depth is the number of blocks above that block in the LRU
stack when the request arrives, and it hits in every cache that is larger than its depth.

1. ``_last_users`` finds, for each reference, the earlier request that last used its block.
2. ``_reused_runs`` joins neighbouring references with the same last user into a run. The blocks of a run lie directly
   below each other in the stack. The number of runs grows with the requests and not with the blocks, which makes 30
   million references a matter of seconds.
3. ``_compute_run_depths`` computes the depth of each run's first block.

Example. After the requests ``a b c`` and ``a d``, the stack is ``a d b c``. A third request ``a b c`` has two runs:
``a`` at depth 0, and ``b c`` from depth 2 on. A cache of three blocks gives it two hits.

Sampling keeps a block by the hash of its prefix; ``kvtierd.observe.shards`` has its arithmetic, which the live curve shares.

numpy is optional. Import this module only for type checking, or after ``import_optional``, as ``read_trace`` does.
"""

import dataclasses
from collections.abc import Sequence
from typing import Final, cast

import numpy as np
from numpy.typing import ArrayLike, NDArray

from kvtierd.observe.shards import GROUPS, DepthDistribution, sampling_error

Ints = NDArray[np.int64]
SmallInts = NDArray[np.int32]  # half the memory, for arrays as long as the trace
Hashes = NDArray[np.uint64]
Mask = NDArray[np.bool_]

MAX_REFERENCES: Final = 36_000_000
"""Block references kept in memory (about 20 bytes each); beyond that the trace is sampled."""

# Three choices are made by a block's hash. Each reads other bits, so that they are independent: the highest bits decide
# whether it is sampled, the lowest its group for the sampling error, and the second byte its part for sorting.
_SAMPLE_BITS: Final = 24
_KEEP_ALL: Final = 1 << _SAMPLE_BITS  # the threshold at which every block is sampled
_MAX_PARTS: Final = 256
_PART_REFERENCES: Final = 1 << 21  # sorted at a time, which bounds the memory for sorting
_SPARE_REFERENCES: Final = 1 << 21  # the limit is checked only after a batch is added
_NO_USER: Final = -1


@dataclasses.dataclass(frozen=True, slots=True)
class _RequestBatch:
    """The block references of consecutive requests.

    Attributes:
        hashes: The prefix hash of every reference, request after request.
        lengths: For each request, its number of references.
        countable: For each request, how many of them, from the first on, could be hits.
    """

    hashes: Hashes
    lengths: SmallInts
    countable: SmallInts

    def select_references(self, is_chosen: Mask) -> _RequestBatch:
        """Returns the same requests with only the chosen references, in the same order."""
        chosen_before = np.zeros(len(is_chosen) + 1, np.int32)
        np.cumsum(is_chosen, out=chosen_before[1:])
        offsets = _offsets(self.lengths)
        starts = offsets[:-1]
        ends = offsets[1:]
        return _RequestBatch(
            hashes=self.hashes[is_chosen],
            lengths=chosen_before[ends] - chosen_before[starts],
            countable=chosen_before[starts + self.countable] - chosen_before[starts],
        )

    def sample_by_hash(self, threshold: int) -> _RequestBatch:
        """Returns the same requests with only the blocks whose highest hash bits are below the threshold."""
        if threshold >= _KEEP_ALL:
            return self
        return self.select_references(self.hashes < np.uint64(threshold << (64 - _SAMPLE_BITS)))


class BlockTrace:
    """Accumulates the block references of requests in arrival order.

    Args:
        rate: Share of the blocks to keep, 0 < rate <= 1. ``None``: all, and fewer (a half, a quarter, ...) as soon as
            they are more than ``max_references``.
        max_references: The bound on memory.
    """

    def __init__(self, *, rate: float | None = None, max_references: int = MAX_REFERENCES) -> None:
        """Raises ``ValueError`` for a ``rate`` that is not above 0 and at most 1."""
        if rate is not None and not 0 < rate <= 1:
            raise ValueError(f"a sampling rate is above 0 and at most 1, not {rate}")
        self._rate_is_fixed = rate is not None
        self._threshold = _KEEP_ALL if rate is None else max(1, round(rate * _KEEP_ALL))
        self._max_references = max_references
        # One array for all batches, thinned out in place. Untouched pages take no memory.
        self._hashes: Hashes = np.empty(min(max_references, MAX_REFERENCES) + _SPARE_REFERENCES, np.uint64)
        self._stored_references = 0  # the used part of that array
        self._batch_lengths: list[SmallInts] = []
        self._batch_countable: list[SmallInts] = []
        # These count the whole trace, including what sampling has dropped.
        self.requests = 0
        self.references = 0
        self.countable_references = 0
        self.prompt_tokens = 0

    @property
    def rate(self) -> float:
        """Share of the blocks that is kept now."""
        return self._threshold / _KEEP_ALL

    def add(self, ids: Hashes, lengths: Ints, countable: Ints, prompt_tokens: int) -> None:
        """Appends a batch of requests, and halves an automatic sampling rate while too many references are stored.

        Args:
            ids: Content of the blocks, one number each, of all these requests one after the other.
            lengths: How many blocks each request has.
            countable: How many of them, from the first, could be hits: not those that hold the last token of the prompt,
                since an engine computes at least one token.
            prompt_tokens: Tokens of all these prompts.
        """
        hashes = _prefix_hashes(ids, lengths)
        self.requests += len(lengths)
        self.references += len(ids)
        self.countable_references += int(countable.sum())
        self.prompt_tokens += prompt_tokens
        batch = _RequestBatch(hashes, lengths.astype(np.int32), countable.astype(np.int32))
        self._append_batch(batch.sample_by_hash(self._threshold))
        while not self._rate_is_fixed and self._stored_references > self._max_references:
            self._halve_rate()

    def _halve_rate(self) -> None:
        """Halves the sampling rate and resamples the stored batches in place.

        A batch only shrinks, so it never overwrites an unread batch.
        """
        self._threshold //= 2
        batches = list(zip(self._batch_lengths, self._batch_countable, strict=True))
        self._forget_batches()
        start = 0
        for lengths, countable in batches:
            end = start + int(lengths.sum(dtype=np.int64))
            batch = _RequestBatch(self._hashes[start:end], lengths, countable)
            self._append_batch(batch.sample_by_hash(self._threshold))
            start = end

    def _forget_batches(self) -> None:
        """Marks the store as empty. The array of hashes and the totals of the whole trace stay."""
        self._batch_lengths = []
        self._batch_countable = []
        self._stored_references = 0

    def _append_batch(self, batch: _RequestBatch) -> None:
        start = self._stored_references
        end = start + len(batch.hashes)
        if end > len(self._hashes):
            larger = np.empty(end + end // 2, np.uint64)
            larger[:start] = self._hashes[:start]
            self._hashes = larger
        self._hashes[start:end] = batch.hashes
        self._stored_references = end
        self._batch_lengths.append(batch.lengths)
        self._batch_countable.append(batch.countable)

    def _stored_requests(self) -> _RequestBatch:
        """Returns all stored batches as one batch. The hashes are not copied."""
        empty = np.zeros(0, np.int32)  # concatenate needs at least one array
        return _RequestBatch(
            hashes=self._hashes[: self._stored_references],
            lengths=np.concatenate([empty, *self._batch_lengths]),
            countable=np.concatenate([empty, *self._batch_countable]),
        )

    def sample(self, max_references: int) -> tuple[list[tuple[list[int], int]], float]:
        """Draws a sample of about ``max_references`` at most, and leaves the trace as it is.

        Returns:
            For each request with sampled blocks, those blocks and how many of them could be hits; and the sampling rate.
        """
        if not self._stored_references:
            return [], self.rate
        share_to_keep = min(1.0, max_references / self._stored_references)
        threshold = max(1, int(self._threshold * share_to_keep))
        sample = self._stored_requests().sample_by_hash(threshold)
        starts = _offsets(sample.lengths)[:-1]
        requests = []
        for start, length, countable in zip(starts, sample.lengths, sample.countable, strict=True):
            if length:
                blocks = sample.hashes[start : start + length].tolist()
                requests.append((blocks, int(countable)))
        return requests, threshold / _KEEP_ALL

    def consume_into_curve(self) -> HitCurve:
        """Computes and returns the hit curve. Empties the trace and frees its memory."""
        requests = self._stored_requests()
        self._hashes = np.empty(0, np.uint64)
        self._forget_batches()
        error_blocks = self._sampling_error(requests) if self.rate < 1 else None
        last_users = _last_users(requests)
        lengths = requests.lengths
        countable = requests.countable
        del requests  # the hashes are the largest array, and the next step needs their memory
        depths = _compute_run_depths(last_users, lengths, countable, self.rate, self.countable_references)
        if error_blocks is not None:
            error_blocks += abs(depths.missing) / self.rate
        return HitCurve(
            requests=self.requests,
            references=self.references,
            prompt_tokens=self.prompt_tokens,
            rate=self.rate,
            depths=depths,
            error=error_blocks,
        )

    def _sampling_error(self, requests: _RequestBatch) -> float:
        """Returns the largest 95 % sampling error over many cache sizes, in blocks.

        The sample is split into groups, each a smaller sample of its own. The error follows from how their curves differ.
        """
        group_rate = self.rate / GROUPS
        largest_size = max(2.0, len(requests.hashes) / self.rate)
        sizes = np.concatenate((np.geomspace(1, largest_size, 200), np.linspace(1, largest_size, 200)))
        # The mask and the data type need ``GROUPS`` to be a power of two, and at most 256.
        group_numbers = (requests.hashes & np.uint64(GROUPS - 1)).astype(np.uint8)
        curves = []
        for number in range(GROUPS):
            group = requests.select_references(group_numbers == number)
            last_users = _last_users(group)
            depths = _compute_run_depths(
                last_users, group.lengths, group.countable, group_rate, self.countable_references
            )
            curves.append(depths.hits(sizes).tolist())
        return sampling_error(curves)


@dataclasses.dataclass(frozen=True)
class HitCurve:
    """Hits by cache size. Counts and sizes are in blocks of the whole trace, even if the trace was sampled.

    ``error`` is the largest 95 % error of the hits, in blocks: the sampling error plus the references credited to
    depth zero, whose real depth is unknown. ``None`` without sampling.
    """

    requests: int
    references: int
    prompt_tokens: int
    rate: float
    depths: _RunDepths
    error: float | None = None

    @property
    def distinct_blocks(self) -> int:
        """The number of different blocks in the whole trace; an estimate if the trace was sampled."""
        return round(self.depths.distinct / self.rate)

    @property
    def saturation_blocks(self) -> int:
        """The smallest size that has all the hits that an unbounded pool would have; at least 1."""
        return max(1, round(self.depths.deepest / self.rate))

    @property
    def max_hits(self) -> float:
        """Blocks that an unbounded pool would have hit."""
        return float(self.depths.hits((self.depths.deepest + 1) / self.rate))

    def hits(self, sizes: ArrayLike) -> NDArray[np.float64]:
        """Returns the number of blocks hit for each cache size, given in blocks."""
        return self.depths.hits(sizes)


class _RunDepths:
    """The runs of possible hits, by their depth in the LRU stack.

    Attributes:
        missing: How many references the sample has fewer than its rate promises. They count as hits at depth zero.
        distinct: The number of different blocks in the sample.
        deepest: The depth at which the deepest run ends.
    """

    def __init__(self, first_depths: Ints, lengths: Ints, rate: float, missing: float, distinct: int) -> None:
        self.missing = missing
        self.distinct = distinct
        end_depths = first_depths + lengths
        self.deepest = int(end_depths.max(initial=0))
        # One more block of cache gives one more hit for each run that covers that depth. So the curve is a straight
        # line between its corners, the depths at which a run begins or ends.
        corners = np.sort(np.concatenate(([0], first_depths, end_depths)))
        runs_begun = np.searchsorted(np.sort(first_depths), corners[:-1], side="right")
        runs_ended = np.searchsorted(np.sort(end_depths), corners[:-1], side="right")
        hits_between_corners = (runs_begun - runs_ended) * np.diff(corners)
        hits_at_corners = np.concatenate(([0], np.cumsum(hits_between_corners)))
        # The arrays serve as sequences, since lists would take several times the memory.
        distribution = DepthDistribution(
            cast("Sequence[float]", corners), cast("Sequence[float]", hits_at_corners), missing, rate
        )
        self._hits_by_size = np.vectorize(distribution.hits, otypes=[float])

    def hits(self, sizes: ArrayLike) -> NDArray[np.float64]:
        """Returns the number of blocks hit for each cache size. Both are in blocks of the whole trace."""
        return np.asarray(self._hits_by_size(sizes), np.float64)


def _offsets(lengths: SmallInts) -> Ints:
    """Returns the index of each request's first reference, followed by the number of all references."""
    return np.concatenate((np.zeros(1, np.int64), np.cumsum(lengths, dtype=np.int64)))


def _splitmix64(values: Hashes) -> Hashes:
    """Applies the finalizer of SplitMix64: every bit of a result depends on every bit of the value."""
    values = (values ^ (values >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    values = (values ^ (values >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    mixed: Hashes = values ^ (values >> np.uint64(31))
    return mixed


def join_into_blocks(ids: Hashes, id_tokens: int, lengths: Ints, block_tokens: int) -> Hashes:
    """Returns an id for each block, from ids that stand for fewer tokens than a block has.

    A block is told by all ids up to the one with its last token. ``lengths`` has each request's number of blocks, and
    ``ids`` has just the ids that cover these blocks.
    """
    id_counts = -(-lengths * block_tokens // id_tokens)
    first_ids = np.repeat(np.cumsum(id_counts) - id_counts, lengths)
    first_blocks = np.repeat(np.cumsum(lengths) - lengths, lengths)
    last_tokens = (np.arange(1, len(first_blocks) + 1) - first_blocks) * block_tokens - 1
    return _prefix_hashes(ids, id_counts)[first_ids + last_tokens // id_tokens]


def _prefix_hashes(ids: Hashes, lengths: Ints) -> Hashes:
    """Returns, for each block, a hash over that block and all earlier blocks of the same request."""
    starts = np.repeat(np.cumsum(lengths) - lengths, lengths)
    positions = (np.arange(1, len(ids) + 1) - starts).view(np.uint64)
    # A running sum of hashes of (block, position) needs no loop, however long a prompt is.
    terms = _splitmix64(_splitmix64(ids) + positions * np.uint64(0x9E3779B97F4A7C15))
    sums = np.cumsum(terms)
    sums_of_earlier_requests = (sums - terms)[starts]  # all arithmetic wraps around at 2**64
    return _splitmix64(sums - sums_of_earlier_requests)


def _last_users(requests: _RequestBatch) -> SmallInts:
    """Returns, for each reference, the number of the last earlier request that used the block, or ``_NO_USER``."""
    hashes = requests.hashes
    count = len(hashes)
    request_numbers = np.repeat(np.arange(len(requests.lengths), dtype=np.int32), requests.lengths)
    last_users = np.full(count, _NO_USER, np.int32)

    # Equal hashes fall into the same part, so each part can be sorted alone.
    parts = 1
    while parts < _MAX_PARTS and parts * _PART_REFERENCES < count:
        parts *= 2
    part_numbers = np.empty(count, np.uint8)
    for start in range(0, count, _PART_REFERENCES):
        piece = slice(start, start + _PART_REFERENCES)
        part_numbers[piece] = (hashes[piece] >> np.uint64(8)) & np.uint64(parts - 1)

    for part in range(parts):
        references = np.flatnonzero(part_numbers == part)
        part_hashes = hashes[references]
        # A stable sort puts the references to one block side by side, in the order of their arrival.
        order = np.argsort(part_hashes, kind="stable")
        part_hashes = part_hashes[order]
        references = references[order]
        used_again = np.flatnonzero(part_hashes[1:] == part_hashes[:-1])
        last_users[references[used_again + 1]] = request_numbers[references[used_again]]
    return last_users


def _reused_runs(last_users: SmallInts, request_starts: Ints) -> tuple[Ints, Ints]:
    """Returns the start indexes and lengths of the runs of reused blocks that share a request and a last user."""
    begins_run = _differs_from_previous(last_users)
    begins_run[request_starts] = True  # a run never goes on into the next request
    starts = np.flatnonzero(begins_run)
    lengths = np.diff(np.append(starts, len(last_users)))
    is_reused = last_users[starts] != _NO_USER
    return starts[is_reused], lengths[is_reused]


def _compute_run_depths(
    last_users: SmallInts, lengths: SmallInts, countable: SmallInts, rate: float, countable_references: int
) -> _RunDepths:
    """Returns the LRU stack depths of a sample's runs. ``countable_references`` counts the whole trace."""
    distinct = int((last_users == _NO_USER).sum())
    offsets = _offsets(lengths)
    request_starts = offsets[:-1][lengths > 0]
    run_starts, run_lengths = _reused_runs(last_users, request_starts)

    # From here on, each new array has one entry for each run.
    last_user = last_users[run_starts].astype(np.int64)
    request = np.searchsorted(offsets, run_starts, side="right") - 1
    position_in_request = run_starts - offsets[request]
    # Above a run lie the different blocks of the requests between its last user and its own request: all their
    # references, less the repeats among them. Repeats are the earlier runs that have a later last user. That sum also
    # includes what precedes the run in its own request, which has not been used yet and is taken out again.
    references_between = offsets[request] - offsets[last_user + 1]
    repeats_between = _sum_of_larger_before(last_user, run_lengths) - position_in_request
    first_depths = references_between - repeats_between

    possible_hits = np.clip(countable[request] - position_in_request, 0, run_lengths)
    can_hit = possible_hits > 0
    missing = 0.0
    if rate < 1:
        missing = countable_references * rate - int(countable.sum(dtype=np.int64))
    return _RunDepths(first_depths[can_hit], possible_hits[can_hit], rate, missing, distinct)


def _sum_of_larger_before(keys: Ints, weights: Ints) -> Ints:
    """Returns, for each i, the sum of ``weights[j]`` over j < i with ``keys[j] > keys[i]``.

    This is a stable radix sort from the highest bit down. In each round, the entries that agree in all higher bits form
    a group, and are still in their first order. There, a key with a 1 in this bit is larger than a key with a 0. So each
    pair is counted once, at the highest bit in which its keys differ.
    """
    count = len(keys)
    sums: Ints = np.zeros(count, np.int64)
    if not count:
        return sums
    # These three are reordered together in each round.
    sorted_keys = keys.astype(np.int32)
    sorted_weights = weights.astype(np.int64)
    original_index = np.arange(count, dtype=np.int64)
    for bit in reversed(range(int(keys.max()).bit_length())):
        higher_bits = sorted_keys >> np.int32(bit + 1)
        group_starts = np.flatnonzero(_differs_from_previous(higher_bits))
        group_sizes = np.diff(np.append(group_starts, count))
        bits = ((sorted_keys >> bit) & 1).astype(np.int64)
        is_zero = bits == 0

        # Each 0 gets the weights of the 1s before it in its group.
        larger_weights = _sum_before_in_group(bits * sorted_weights, group_starts, group_sizes)
        sums[original_index[is_zero]] += larger_weights[is_zero]

        # Then the 0s of each group move in front of its 1s.
        ones_before = _sum_before_in_group(bits, group_starts, group_sizes)
        zeros_in_group = group_sizes - np.add.reduceat(bits, group_starts)
        index_if_zero = np.arange(count) - ones_before
        index_if_one = np.repeat(group_starts + zeros_in_group, group_sizes) + ones_before
        new_index = np.where(is_zero, index_if_zero, index_if_one)
        for values in (sorted_keys, sorted_weights, original_index):
            values[new_index] = values.copy()
    return sums


def _sum_before_in_group(values: Ints, group_starts: Ints, group_sizes: Ints) -> Ints:
    """Returns, for each entry, the sum of the earlier values of the same group."""
    sums: Ints = np.cumsum(values) - values
    sums -= np.repeat(sums[group_starts], group_sizes)
    return sums


def _differs_from_previous(values: SmallInts) -> Mask:
    """Returns a mask that marks the first value and each value that differs from its predecessor."""
    differs = np.ones(len(values), np.bool_)
    np.not_equal(values[1:], values[:-1], out=differs[1:])
    return differs
