"""The scheduler: one compute thread serves sequences round-robin, one prefill chunk or one token per step.

A sequence is *waiting* (no free blocks), then *loading* (L3 fills its first blocks), then *running*. Blocks for its
whole length are reserved on admission, so nothing is preempted. Loads run in the tier's thread and block no other
sequence.
"""

from __future__ import annotations

import dataclasses
import hashlib
import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from typing import Final

import numpy as np

from kvtierd_refengine.blockpool import BlockPool, block_hashes
from kvtierd_refengine.l3attach import AttachState
from kvtierd_refengine.l3tier import L3Tier, LoadJob, SaveJob
from kvtierd_refengine.model import FloatArray, Model
from kvtierd_refengine.stats import EngineStats, FinishReason, Load, PromptTokens
from kvtierd_refengine.tokenizer import END_OF_TEXT, OUTPUT_TOKENS

_log = logging.getLogger(__name__)
_OUTPUT_TOKENS: Final = np.array(OUTPUT_TOKENS)
# Random weights fall into loops. A token may not come again this soon, so that the text depends on all of the prompt.
_NO_REPEAT_TOKENS: Final = 12
_IDLE_SECONDS: Final = 0.5
_NO_ROOM_SECONDS: Final = 0.02


@dataclasses.dataclass(frozen=True, slots=True)
class Usage:
    """What a finished request used. ``logits_digest`` covers every step's logits to the bit."""

    prompt_tokens: int
    completion_tokens: int
    l1_tokens: int
    l3_tokens: int
    logits_digest: str

    @property
    def computed_tokens(self) -> int:
        """Prompt tokens that had to be computed."""
        return self.prompt_tokens - self.l1_tokens - self.l3_tokens


@dataclasses.dataclass(frozen=True, slots=True)
class Token:
    """One generated token, and the log-probabilities of the best candidates for its place."""

    token: int
    candidates: dict[int, float] = dataclasses.field(default_factory=dict)


@dataclasses.dataclass(frozen=True, slots=True)
class Finished:
    """The end of a request; nothing follows. ``usage`` is of what was done until then."""

    reason: FinishReason
    usage: Usage


Event = Token | Finished


class QueueFullError(Exception):
    """Too many requests are waiting."""


class StoppingError(Exception):
    """The engine takes no more requests."""


@dataclasses.dataclass(slots=True, eq=False)
class _Sequence:
    """One request. Only the compute thread changes it, except ``cancelled``."""

    prompt: list[int]
    max_tokens: int
    ignore_eos: bool
    sink: Callable[[Event], None]
    hashes: list[bytes]
    arrived_seconds: float
    slots: list[int] = dataclasses.field(default_factory=list)
    blocks: list[FloatArray] = dataclasses.field(default_factory=list)
    position: int = 0  # tokens whose keys and values are in the blocks
    candidates: int = 0  # whose log-probabilities each token is to have
    output: list[int] = dataclasses.field(default_factory=list)
    l1_blocks: int = 0
    l3_blocks: int = 0
    digest: hashlib._Hash = dataclasses.field(default_factory=hashlib.sha256)
    cancelled: bool = False


class EngineCore:
    """Computes requests. ``submit`` and ``cancel`` may be called from any thread; sinks run in the compute thread."""

    def __init__(
        self,
        model: Model,
        pool: BlockPool,
        *,
        max_sequences: int,
        max_queue: int,
        prefix_cache: bool = True,
    ) -> None:
        self._prefix_cache = prefix_cache
        self.model = model
        self.pool = pool
        self.identity = model.config.identity(model.block_size)
        self._max_sequences = max_sequences
        self._max_queue = max_queue
        self._tier: L3Tier | None = None
        self._stats: EngineStats | None = None
        self._changed = threading.Condition()
        self._waiting: deque[_Sequence] = deque()
        self._loading: list[_Sequence] = []
        # Ended loads, with their number of blocks. Each sequence is also in _loading until _take_loaded moves it.
        self._loaded: deque[tuple[_Sequence, int]] = deque()
        self._running: deque[_Sequence] = deque()
        self._stepping: _Sequence | None = None  # in no queue meanwhile
        self._stopping = False
        self._thread = threading.Thread(target=self._run_scheduler, name="compute", daemon=True)

    def start(self, stats: EngineStats, tier: L3Tier | None) -> None:
        """Begins to compute, with L3 when a tier is given."""
        self._stats = stats
        self._tier = tier
        self._thread.start()

    def stop(self, timeout_seconds: float) -> bool:
        """Ends every request with ``abort``, then the thread. False when it did not end in time."""
        with self._changed:
            self._stopping = True
            self._changed.notify_all()
        self._thread.join(timeout_seconds)
        return not self._thread.is_alive()

    def load(self) -> Load:
        """Returns the running and waiting requests and L1's share in use. Requests that wait for L3 count as running."""
        with self._changed:
            running = self._count_running()
            waiting = len(self._waiting)
        return Load(running, waiting, self.pool.owned / self.pool.total)

    def refusal(self, prompt_tokens: int, max_tokens: int) -> str | None:
        """Returns why a request of this size can never be computed, or None."""
        if not prompt_tokens:
            return "The prompt is empty."
        total = prompt_tokens + max_tokens
        limit = self.model.max_tokens
        if total > limit:
            return (
                f"This model's maximum context length is {limit} tokens. However, you requested {total} tokens "
                f"({prompt_tokens} in the prompt, {max_tokens} in the completion)."
            )
        if self._blocks_for(total) > self.pool.total:
            return f"The request needs {self._blocks_for(total)} KV blocks; the cache has {self.pool.total} in all."
        return None

    def submit(
        self,
        prompt: Sequence[int],
        max_tokens: int,
        *,
        ignore_eos: bool,
        sink: Callable[[Event], None],
        candidates: int = 0,
        cache_salt: str = "",
    ) -> Callable[[], None]:
        """Queues a request that passed ``refusal``; returns a function that cancels it.

        It shares blocks only with requests of the same ``cache_salt``.

        Raises:
            QueueFullError, StoppingError: it was not taken; the sink will not be called.
        """
        sequence = _Sequence(
            prompt=list(prompt),
            max_tokens=max_tokens,
            ignore_eos=ignore_eos,
            sink=sink,
            hashes=block_hashes(self.identity + cache_salt.encode(), prompt, self.model.block_size),
            arrived_seconds=time.monotonic(),
            candidates=candidates,
        )
        with self._changed:
            if self._stopping:
                raise StoppingError
            if len(self._waiting) >= self._max_queue:
                raise QueueFullError
            self._waiting.append(sequence)
            self._changed.notify_all()

        def cancel() -> None:
            with self._changed:
                sequence.cancelled = True
                self._changed.notify_all()

        return cancel

    # --- the compute thread ------------------------------------------------------------------------------------------

    def _run_scheduler(self) -> None:
        """Admits sequences and steps them round-robin until the core stops, and then aborts the rest."""
        while True:
            with self._changed:
                if self._stopping:
                    break
                self._drop_cancelled()
                self._take_loaded()
                started = self._admit()
                sequence = self._running.popleft() if self._running else None
                self._stepping = sequence
                if sequence is None and not started:
                    self._changed.wait(_NO_ROOM_SECONDS if self._waiting else _IDLE_SECONDS)
            for admitted in started:
                self._start_l3_load(admitted)
            # Round-robin: a long prefill slows the others' tokens down, but does not stop them.
            goes_on = sequence is not None and self._step(sequence)
            with self._changed:
                self._stepping = None
                if sequence is not None and goes_on:
                    self._running.append(sequence)
        with self._changed:
            rest = [*self._waiting, *self._loading, *self._running]
            self._waiting.clear()
            self._running.clear()
            self._loading.clear()
        for unfinished in rest:
            # The blocks are not released, because the tier may still be loading into them.
            self._finish(unfinished, FinishReason.ABORT, keep_blocks=True)

    def _drop_cancelled(self) -> None:
        """Aborts the cancelled sequences that wait or run. A loading sequence stays until L3 is done with its blocks."""
        for queue in (self._waiting, self._running):
            for sequence in [s for s in queue if s.cancelled]:
                queue.remove(sequence)
                self._finish(sequence, FinishReason.ABORT)

    def _take_loaded(self) -> None:
        """Moves the sequences whose loads have ended to *running*."""
        while self._loaded:
            sequence, blocks = self._loaded.popleft()
            self._loading.remove(sequence)
            self._start_running(sequence, blocks)

    def _admit(self) -> list[_Sequence]:
        """Gives blocks, with their L1 hits, to waiting sequences in their order, and returns those admitted.

        Stops at ``max_sequences``, or at the first sequence that does not fit. The admitted count as loading until they
        run.
        """
        admitted: list[_Sequence] = []
        while self._waiting and self._count_running() < self._max_sequences:
            sequence = self._waiting[0]
            # The last token is always computed: its logits are needed.
            usable = (len(sequence.prompt) - 1) // self.model.block_size
            slots = self.pool.match(sequence.hashes[:usable]) if self._prefix_cache else []
            total = self._blocks_for(len(sequence.prompt) + sequence.max_tokens)
            fresh = self.pool.allocate(total - len(slots))
            if fresh is None:
                self.pool.release(reversed(slots))
                break
            self._waiting.popleft()
            sequence.l1_blocks = len(slots)
            sequence.slots = slots + fresh
            sequence.blocks = [self.pool.block(slot) for slot in sequence.slots]
            self._loading.append(sequence)
            admitted.append(sequence)
        return admitted

    def _start_l3_load(self, sequence: _Sequence) -> None:
        """Asks L3 for what L1 does not have. Runs without the lock: the tier calls back with it.

        If there is no L3 or it takes no job, the load ends at once with no blocks.
        """
        usable = (len(sequence.prompt) - 1) // self.model.block_size
        job = LoadJob(
            sequence.hashes[sequence.l1_blocks : usable],
            sequence.blocks[sequence.l1_blocks : usable],
            lambda blocks: self._on_loaded(sequence, blocks),
        )
        if self._tier is None or not self._tier.submit_load(job):
            self._on_loaded(sequence, 0)

    def _on_loaded(self, sequence: _Sequence, blocks: int) -> None:
        """Queues the result of a load for the compute thread, and wakes that thread."""
        with self._changed:
            self._loaded.append((sequence, blocks))
            self._changed.notify_all()

    def _start_running(self, sequence: _Sequence, loaded_blocks: int) -> None:
        """Makes the loaded blocks findable in L1, records the cache hits and moves the sequence to *running*."""
        assert self._stats is not None
        size = self.model.block_size
        sequence.l3_blocks = loaded_blocks
        for index in range(sequence.l1_blocks, sequence.l1_blocks + loaded_blocks):
            self.pool.publish(sequence.slots[index], sequence.hashes[index])
        sequence.position = (sequence.l1_blocks + loaded_blocks) * size
        l1_tokens = sequence.l1_blocks * size
        total = len(sequence.prompt)
        has_tier = self._tier is not None and self._tier.state != AttachState.CLOSED
        queried = total - l1_tokens if has_tier else None
        self._stats.prompt_started(PromptTokens(total, l1_tokens, loaded_blocks * size, queried))
        self._running.append(sequence)

    def _step(self, sequence: _Sequence) -> bool:
        """Computes one prefill chunk or one token. Returns False if the sequence has ended, also by an error."""
        try:
            if sequence.position < len(sequence.prompt):
                return self._prefill_chunk(sequence)
            logits = self._forward(sequence, sequence.output[-1:])
            return self._emit_token(sequence, logits)
        except Exception:  # noqa: BLE001 - one request's fault must not end the engine
            _log.exception("a request failed; the others go on")
            self._finish(sequence, FinishReason.ERROR)
            return False

    def _prefill_chunk(self, sequence: _Sequence) -> bool:
        """Computes the prompt's next block, and publishes it in L1 if full. Returns False if the sequence has ended.

        After the last block, offers the prompt to L3 and emits the first token.
        """
        size = self.model.block_size
        start = sequence.position
        chunk = sequence.prompt[start : start + size]
        logits = self._forward(sequence, chunk)
        if len(chunk) == size:
            index = start // size
            self.pool.publish(sequence.slots[index], sequence.hashes[index])
        if sequence.position < len(sequence.prompt):
            return True
        self._save(sequence)
        assert self._stats is not None
        self._stats.first_token(
            len(sequence.prompt),
            time.monotonic() - sequence.arrived_seconds,
            l1_tokens=sequence.l1_blocks * size,
            l3_tokens=sequence.l3_blocks * size,
        )
        return self._emit_token(sequence, logits)

    def _forward(self, sequence: _Sequence, tokens: Sequence[int]) -> FloatArray:
        """Runs the tokens through the model, advances the sequence's position and returns the last token's logits."""
        last = sequence.position // self.model.block_size
        logits = self.model.forward(tokens, sequence.position, sequence.blocks[: last + 1])
        sequence.position += len(tokens)
        return logits

    def _emit_token(self, sequence: _Sequence, logits: FloatArray) -> bool:
        """Sends the best token that is not among the latest ones. After the last, ends the sequence and returns False.

        The end-of-text token is counted, but not sent.
        """
        assert self._stats is not None
        sequence.digest.update(logits.tobytes())
        scores = logits[_OUTPUT_TOKENS]
        barred = sequence.output[-_NO_REPEAT_TOKENS:]
        scores[np.isin(_OUTPUT_TOKENS, [*barred, END_OF_TEXT] if sequence.ignore_eos else barred)] = -np.inf
        token = int(_OUTPUT_TOKENS[scores.argmax()])
        sequence.output.append(token)
        self._stats.token()
        if token == END_OF_TEXT:
            self._finish(sequence, FinishReason.STOP)
            return False
        self._send(sequence, Token(token, _list_candidates(scores, sequence.candidates)))
        if len(sequence.output) >= sequence.max_tokens:
            self._finish(sequence, FinishReason.LENGTH)
            return False
        return True

    def _save(self, sequence: _Sequence) -> None:
        """Offers the prompt's full blocks to L3, also those found in L1: the pool may have lost them since.

        Blocks that were just loaded from L3 are left out. Does nothing without L3.
        """
        if self._tier is None:
            return
        came_from_l3 = range(sequence.l1_blocks, sequence.l1_blocks + sequence.l3_blocks)
        indexes = [i for i in range(len(sequence.hashes)) if i not in came_from_l3]
        slots = [sequence.slots[i] for i in indexes]
        if not slots:
            return
        # The save has its own references, since the request may end first. submit_save can release them at once.
        self.pool.retain(slots)
        self._tier.submit_save(
            SaveJob(
                [sequence.hashes[i] for i in indexes],
                [sequence.blocks[i] for i in indexes],
                lambda index: self.pool.release([slots[index]]),
            )
        )

    def _finish(self, sequence: _Sequence, reason: FinishReason, *, keep_blocks: bool = False) -> None:
        """Ends a sequence: releases its blocks unless ``keep_blocks``, counts it, and sends ``Finished``."""
        assert self._stats is not None
        if not keep_blocks:
            self.pool.release(reversed(sequence.slots))
        sequence.slots = []
        sequence.blocks = []
        size = self.model.block_size
        usage = Usage(
            prompt_tokens=len(sequence.prompt),
            completion_tokens=len(sequence.output),
            l1_tokens=sequence.l1_blocks * size,
            l3_tokens=sequence.l3_blocks * size,
            logits_digest=sequence.digest.hexdigest()[:16],
        )
        self._stats.finished(reason)
        if self._stepping is sequence:
            self._stepping = None  # the load must be current before the sink is called
        self._send(sequence, Finished(reason, usage))

    def _send(self, sequence: _Sequence, event: Event) -> None:
        """Passes the event to the sequence's sink, and only logs the sink's failure."""
        try:
            sequence.sink(event)
        except Exception as error:  # noqa: BLE001 - the receiver's fault must not end the engine
            _log.warning("a request's receiver failed: %s", error)

    def _count_running(self) -> int:
        """Returns the number of admitted sequences, including those that still load from L3."""
        return len(self._running) + len(self._loading) + (self._stepping is not None)

    def _blocks_for(self, tokens: int) -> int:
        return -(-tokens // self.model.block_size)


def _list_candidates(scores: FloatArray, count: int) -> dict[int, float]:
    """Returns the log-probabilities of the best tokens, given the scores of ``_OUTPUT_TOKENS``."""
    if not count:
        return {}
    logprobs = scores - np.logaddexp.reduce(scores)
    best = np.argsort(-scores, kind="stable")[:count]
    return {int(_OUTPUT_TOKENS[index]): float(logprobs[index]) for index in best}


def build(
    model: Model, *, l1_bytes: int, max_sequences: int, max_queue: int, prefix_cache: bool = True
) -> EngineCore:
    """Returns an engine core whose L1 cache takes at most ``l1_bytes``. Raises ValueError if not one block fits."""
    config = model.config
    size = model.block_size
    shape = (config.layers, 2, config.kv_heads, size, config.head_size)
    block_bytes = config.kv_bytes_per_token * size
    blocks = l1_bytes // block_bytes
    if blocks < 1:
        raise ValueError(f"an L1 cache of {l1_bytes} bytes does not hold one block of {block_bytes} bytes")
    return EngineCore(
        model,
        BlockPool(blocks, shape),
        max_sequences=max_sequences,
        max_queue=max_queue,
        prefix_cache=prefix_cache,
    )
