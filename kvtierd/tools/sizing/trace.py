"""Converts datasets and request traces to sequences of prompt blocks, in arrival order.

Text becomes tokens by the engine's tokenizer, or by UTF-8 bytes when there is none. A block is ``block_tokens`` tokens;
the rest of a prompt that fills no block is not cached, as in the engines.

Each question of a conversation is one request whose prompt includes the history. The engine's chat template is
approximated: a message is its role, a line break and its text. A captured request comes with its history as one message.
"""

import array
import dataclasses
import hashlib
import itertools
from collections import deque
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Final, Literal

from kvtierd.errors import WorkloadError
from kvtierd.tools.dataset.conversations import Conversation, TraceRequest
from kvtierd.tools.dataset.forms import Form
from kvtierd.tools.dataset.requests import RequestReader
from kvtierd.tools.dataset.skips import Skips
from kvtierd.tools.optional_imports import import_optional
from kvtierd.tools.tokens import Encode, load_tokenizer

if TYPE_CHECKING:
    from kvtierd.tools.sizing.curve import BlockTrace


_BATCH_BYTES: Final = 2 * 1024 * 1024
# The item sizes of the array types "I" (tokens) and "Q" (block ids). ``_BlockHasher`` needs multiples of 4 bytes.
_TOKEN_BYTES: Final = 4
_ID_BYTES: Final = 8


@dataclasses.dataclass(slots=True)
class TraceFacts:
    """Statistics and notes about a trace, shown with its curve.

    ``block_tokens`` is the engine's, unless the trace's block ids stand for more tokens than that.
    """

    form: Form
    block_tokens: int
    unit: Literal["tokens", "bytes"]
    short_requests: int = 0  # without one whole block: they can never hit
    requests: int = 0
    with_token_ids: int = 0
    backwards: int = 0  # requests with a time before that of the one in front of them
    notes: list[str] = dataclasses.field(default_factory=list)


def read_trace(
    path: Path,
    *,
    block_tokens: int,
    skips: Skips,
    form: Form | None = None,
    tokenizer: Path | None = None,
    concurrent: int = 1,
    rate: float | None = None,
) -> tuple[BlockTrace, TraceFacts]:
    """Reads a whole dataset or trace, and returns its block references and statistics.

    Args:
        path: The file; .gz and .zst are unpacked.
        block_tokens: The engine's block size in tokens.
        skips: Counts what could not be used.
        form: ``None``: detected from the first record.
        tokenizer: ``tokenizer.json``, or a directory that has one. ``None``: one byte of text is one token.
        concurrent: So many conversations go on at a time, in turns; 1: one after the other.
        rate: Share of the blocks to sample; see :class:`BlockTrace`.

    Raises:
        WorkloadError: ``sizing.form``, ``sizing.tokenizer``, ``sizing.block-size``, and those of reading datasets.
    """
    reader = RequestReader(path, skips, form=form)
    if reader.form is None:
        raise reader.empty_error(unknown_form=bool(skips.total) and not skips.hint)
    import_optional("numpy", "compute hit rates against pool sizes")
    from kvtierd.tools.sizing.curve import BlockTrace  # imports numpy

    trace = BlockTrace(rate=rate)
    facts = TraceFacts(reader.form, block_tokens, "tokens")
    if reader.is_trace:
        if tokenizer:
            facts.notes.append("--tokenizer has no effect, since the trace has no text")
        _add_trace_requests(trace, facts, reader, concurrent)
    else:
        encode = _load_tokenizer(tokenizer) if tokenizer else None
        _add_conversations(trace, facts, reader, encode, concurrent)
    return trace, facts


def _load_tokenizer(path: Path) -> Encode:
    """Calls ``load_tokenizer``, and re-raises a load failure with the code ``sizing.tokenizer``."""
    try:
        return load_tokenizer(path)
    except WorkloadError as error:
        if error.stable_code != "workload.tokenizer":
            raise
        raise WorkloadError(error.message, why=error.why, hint=error.hint, code="sizing.tokenizer") from None


def _add_trace_requests(trace: BlockTrace, facts: TraceFacts, reader: RequestReader, concurrent: int) -> None:
    """Adds the blocks of the reader's trace requests to ``trace``, and updates ``facts`` and their block size.

    Raises ``WorkloadError`` if no block size fits, or the trace has only lengths and no sessions.
    """
    engine_tokens = facts.block_tokens
    id_tokens = reader.detect_block_tokens(engine_tokens)
    if id_tokens is None:
        raise WorkloadError(
            f"the trace's blocks are not of {engine_tokens} tokens, nor of another usual size",
            why="input_length divided by the number of hash_ids gives none of them",
            hint="name the tokens of one block id with --block-size",
            code="sizing.block-size",
        )
    facts.block_tokens = max(engine_tokens, id_tokens)
    if engine_tokens % id_tokens:
        facts.notes.append(
            f"the trace shows what prompts share only in steps of {id_tokens} tokens,"
            f" so the engine's blocks of {engine_tokens} may hit more than is counted"
        )
    batch = _BlockHasher(trace, facts, _ID_BYTES, id_tokens)
    tokens = 0
    has_sessions = False
    requests = _count_backwards(reader.trace_requests(id_tokens), facts)
    if concurrent > 1:
        requests = _interleave(map(iter, _group_by_session(requests)), concurrent)
    for request in requests:
        batch.add(_pack_integers("Q", request.hash_ids), request.input_tokens)
        tokens += request.input_tokens
        has_sessions = has_sessions or bool(request.session)
    batch.flush()
    # ``facts.requests`` is not zero: ``trace_requests`` raises for a trace without a request.
    if facts.form == "lengths" and not has_sessions:
        raise WorkloadError(
            "the trace has only lengths, so it does not tell which prompts share a prefix",
            hint=f"for an upper bound, replace --trace with --requests {facts.requests} --input {tokens // facts.requests}",
            code="sizing.form",
        )


def _add_conversations(
    trace: BlockTrace, facts: TraceFacts, reader: RequestReader, encode: Encode | None, concurrent: int
) -> None:
    """Adds the prompt blocks of the reader's conversations to ``trace``, and updates ``facts``.

    Without ``encode``, a byte counts as a token.
    """
    batch = _BlockHasher(trace, facts, facts.block_tokens * _TOKEN_BYTES, facts.block_tokens)
    conversations = _count_backwards(reader.conversations(), facts)
    for prompt in _interleave((_tokenize_prompts(c, encode, facts) for c in conversations), concurrent):
        batch.add(prompt, len(prompt) // _TOKEN_BYTES)
    batch.flush()
    if encode is None and facts.with_token_ids < facts.requests:
        facts.unit = "bytes"
        facts.notes.append(
            "no tokenizer: one byte of text counts as one token; prompts have 3 to 5 times fewer tokens in English:"
            " --tokenizer MODEL_DIR counts them"
        )
        if facts.with_token_ids:
            facts.notes.append(
                f"{facts.with_token_ids:,} requests have token ids; without --tokenizer they share no block with the others"
            )


def _count_backwards[R: (Conversation, TraceRequest)](
    requests: Iterator[R], facts: TraceFacts
) -> Iterator[R]:
    """Yields the requests unchanged, and counts each decreasing timestamp in ``facts.backwards``."""
    last = float("-inf")
    for request in requests:
        if request.timestamp_seconds is not None:
            if request.timestamp_seconds < last:
                facts.backwards += 1
            last = request.timestamp_seconds
        yield request


def _group_by_session(requests: Iterator[TraceRequest]) -> Iterator[list[TraceRequest]]:
    """Groups each request with the turns of its session that follow it directly, without a time of their own.

    An empty input gives one empty group.
    """
    turns: list[TraceRequest] = []
    for request in requests:
        follows = request.session and request.timestamp_seconds is None
        if turns and not (follows and request.session == turns[0].session):
            yield turns
            turns = []
        turns.append(request)
    yield turns


def _interleave[T](conversations: Iterator[Iterator[T]], concurrent: int) -> Iterator[T]:
    """Yields the requests in sending order, with ``concurrent`` conversations taking turns."""
    running = deque(itertools.islice(conversations, concurrent))
    while running:
        conversation = running.popleft()
        if (request := next(conversation, None)) is None:
            running.extend(itertools.islice(conversations, 1))
        else:
            yield request
            running.append(conversation)


def _tokenize_prompts(
    conversation: Conversation, encode: Encode | None, facts: TraceFacts
) -> Iterator[bytes]:
    """Yields the prompt of each request of the conversation, with the chat history, as four bytes per token.

    Without ``encode``, each UTF-8 byte is a token. If ``facts.form`` is a chat form, each message includes its role.

    A conversation with token ids yields just those ids, and is counted in ``facts``.
    """
    if conversation.token_ids:
        facts.with_token_ids += 1
        yield _pack_integers("I", conversation.token_ids)
        return
    chat = facts.form in {"sharegpt", "openai"}
    history = b""
    turns = conversation.turns
    # A final answer is part of no prompt, so it need not be tokenized.
    for turn in turns if turns[-1].role == "user" else turns[:-1]:
        text = f"{turn.role}\n{turn.text}\n" if chat else turn.text
        if encode is None:  # widens each byte to four
            history += text.encode("utf-8", "surrogatepass").decode("latin-1").encode("utf-32-le")
        else:
            history += _pack_integers("I", encode(text))
        if turn.role == "user":
            yield history


def _pack_integers(typecode: Literal["I", "Q"], numbers: Iterable[int]) -> bytes:
    """Returns the numbers as native unsigned integers. Negative and oversized numbers wrap around."""
    try:
        return array.array(typecode, numbers).tobytes()
    except OverflowError:
        # The numbers only serve to tell blocks apart, so negative and oversized ones may wrap around.
        modulus = 256 ** array.array(typecode).itemsize
        return array.array(typecode, [number % modulus for number in numbers]).tobytes()


class _BlockHasher:
    """Collects requests and hashes their blocks, many at a time. End with ``flush``.

    A request's content comes in pieces of ``piece_bytes``, which stand for ``piece_tokens`` each: a block or less.
    """

    def __init__(self, trace: BlockTrace, facts: TraceFacts, piece_bytes: int, piece_tokens: int) -> None:
        import numpy as np  # optional; read_trace has checked that it is installed

        self._trace = trace
        self._facts = facts
        self._piece_bytes = piece_bytes
        self._piece_tokens = piece_tokens
        # Multilinear hashing: each 32-bit word of a piece has a fixed, random 64-bit factor.
        # That is 8 bytes of factors for every 4 of the piece.
        self._factors = np.frombuffer(hashlib.shake_128().digest(2 * piece_bytes), "<u8")
        self._content = bytearray()
        self._lengths: list[int] = []
        self._countable: list[int] = []
        self._tokens = 0

    def add(self, content: bytes, tokens: int) -> None:
        """Queues the whole blocks of a request, counts the request in the facts, and flushes a full batch.

        The block with the last token cannot hit, since at least that token is computed.
        """
        facts = self._facts
        size = facts.block_tokens
        whole_blocks = min(len(content) // self._piece_bytes * self._piece_tokens, tokens) // size
        pieces = -(-whole_blocks * size // self._piece_tokens)
        facts.requests += 1
        if not whole_blocks:
            facts.short_requests += 1
        self._content += content[: pieces * self._piece_bytes]
        self._lengths.append(whole_blocks)
        self._countable.append(min(whole_blocks, (tokens - 1) // size) if tokens else 0)
        self._tokens += tokens
        if len(self._content) >= _BATCH_BYTES:
            self.flush()

    def flush(self) -> None:
        """Adds the collected requests to the trace."""
        if not self._lengths:
            return
        import numpy as np  # optional; read_trace has checked that it is installed

        from kvtierd.tools.sizing.curve import join_into_blocks  # imports numpy

        ids = np.frombuffer(self._content, np.uint32).reshape(-1, len(self._factors)) @ self._factors
        lengths = np.array(self._lengths, np.int64)
        if self._piece_tokens < self._facts.block_tokens:
            ids = join_into_blocks(ids, self._piece_tokens, lengths, self._facts.block_tokens)
        countable = np.array(self._countable, np.int64)
        self._trace.add(ids, lengths, countable, self._tokens)
        self._content = bytearray()
        self._lengths = []
        self._countable = []
        self._tokens = 0
