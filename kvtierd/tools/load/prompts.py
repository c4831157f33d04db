"""Builds the prompts of a run: sessions from conversations and traces, the salt prefix and filler text. No I/O."""

import dataclasses
import functools
import random
from collections.abc import Callable, Iterable, Iterator
from typing import Final

from kvtierd.tools.dataset.conversations import Conversation, TraceRequest

# Short frequent words: with most tokenizers each is one token together with the blank before it.
_TEXT: Final = (
    "the and that have for not with you this but his from they say her she will one all would there their what out"
    " about who get which when make can like time just him know take people into year your good some could them see"
    " other than then now look only come over think also back after use two how our work first well way even new want"
    " because any these give day most us great between need large often hand high place hold turn here why help talk"
    " where much before move right boy old too same tell does set three air play small end put home read port land"
)
WORDS: Final = tuple(_TEXT.split())
MOONCAKE_BLOCK_TOKENS: Final = 512


@dataclasses.dataclass(frozen=True, slots=True)
class TurnOptions:
    """How one question is sent. With ``whole_prompt``, the question already contains the chat history."""

    delay_seconds: float = 0.0
    output_tokens: int | None = None
    whole_prompt: bool = False


@dataclasses.dataclass(frozen=True, slots=True)
class LoadSession:
    """Requests that follow each other: each question waits for the answer to the one before.

    ``questions`` is called when the session starts, so that the texts of a long trace need not all be in memory.
    """

    id: str
    system: str
    questions: Callable[[], tuple[str, ...]]
    timestamp_seconds: float | None = None
    output_tokens: int | None = None
    options: tuple[TurnOptions, ...] = ()  # one for each question, or none
    group: str = ""  # the dataset's session_id

    def turn_options(self, index: int) -> TurnOptions:
        return self.options[index] if self.options else TurnOptions()


def session_from_conversation(conversation: Conversation, salt: str) -> LoadSession:
    """Returns a session of the conversation's system text and questions, with ``salt`` before the first text.

    The dataset's answers are not sent; the server's answers take their place. A prompt that has only token ids becomes
    one word for each id.
    """
    system = "\n".join(t.text for t in conversation.turns if t.role == "system")
    questions = conversation.questions
    if conversation.token_ids and not questions[0]:  # a word for each token keeps lengths and shared prefixes
        questions = (" ".join(WORDS[token % len(WORDS)] for token in conversation.token_ids),)
    options = tuple(
        TurnOptions(t.delay_seconds, t.output_tokens) for t in conversation.turns if t.role == "user"
    )
    if system:
        system = salt + system
    elif questions:
        questions = (salt + questions[0], *questions[1:])
    return LoadSession(
        conversation.id,
        system,
        lambda: questions,
        conversation.timestamp_seconds,
        conversation.output_tokens,
        options,
        conversation.session,
    )


def join_turns(sessions: Iterable[LoadSession]) -> list[LoadSession]:
    """Returns the sessions, with each untimed single request appended to the last session of its ``session_id``.

    Only single requests with the same system text are joined. Each joined turn is sent as a whole prompt.
    """
    chains: list[list[LoadSession]] = []
    latest: dict[tuple[str, str], list[LoadSession]] = {}
    for session in sessions:
        key = (session.group, session.system)
        if not session.group or len(session.options) != 1:
            chains.append([session])
        elif session.timestamp_seconds is None and key in latest:
            latest[key].append(session)
        else:
            latest[key] = [session]
            chains.append(latest[key])
    return [_merge_sessions(chain) if len(chain) > 1 else chain[0] for chain in chains]


def _merge_sessions(turns: list[LoadSession]) -> LoadSession:
    """Returns one session whose turns are these single-request sessions, each sent as a whole prompt."""
    return dataclasses.replace(
        turns[0],
        questions=lambda: tuple(turn.questions()[0] for turn in turns),
        options=tuple(
            TurnOptions(t.options[0].delay_seconds, t.output_tokens, whole_prompt=True) for t in turns
        ),
    )


def sessions_from_trace(
    requests: Iterable[TraceRequest], salt: str, *, block_tokens: int, chars_per_token: float | None
) -> Iterator[LoadSession]:
    """Yields one session per request. Equal hash ids give equal text, so the trace's shared prefixes stay shared."""
    for number, request in enumerate(requests, 1):
        yield LoadSession(
            f"trace-{number}",
            "",
            functools.partial(_trace_questions, request, number, salt, block_tokens, chars_per_token),
            request.timestamp_seconds,
            request.output_tokens or None,
            (TurnOptions(request.delay_seconds),),
            request.session,
        )


def _trace_questions(
    request: TraceRequest, number: int, salt: str, block_tokens: int, chars_per_token: float | None
) -> tuple[str, ...]:
    """Returns a 1-tuple with the request's prompt: the salt, each hash id's text, and filler for any rest.

    Text beyond ``input_tokens`` is cut. ``number`` only seeds the filler of a request without a timestamp.
    """
    left = request.input_tokens
    parts = [salt] if salt else []
    for hash_id in request.hash_ids:
        if left <= 0:
            break
        parts.append(block_text(hash_id, min(left, block_tokens), block_tokens, chars_per_token))
        left -= block_tokens
    if left > 0:  # the ids cover only part of the prompt: the rest is unique
        unique = number if request.timestamp_seconds is None else request.timestamp_seconds
        parts.append(filler_text(f"rest-{request.hash_ids}-{unique}", left, chars_per_token))
    return ("".join(parts),)


def block_text(hash_id: int, tokens: int, block_tokens: int, chars_per_token: float | None) -> str:
    """Returns the first ``tokens`` tokens of the filler text that stands for a trace's hash id."""
    whole = _whole_block_text(hash_id, block_tokens, chars_per_token)
    if tokens >= block_tokens:
        return whole
    if chars_per_token is not None:
        return whole[: round(tokens * chars_per_token)]
    return " ".join(whole.split(" ")[:tokens]) + " "


@functools.lru_cache(maxsize=4096)
def _whole_block_text(hash_id: int, tokens: int, chars_per_token: float | None) -> str:
    return filler_text(f"block-{hash_id}", tokens, chars_per_token)


def filler_text(seed: str, tokens: int, chars_per_token: float | None = None) -> str:
    """Returns about ``tokens`` tokens of words chosen by ``seed``: one word, or ``chars_per_token`` characters, each."""
    rng = random.Random(seed)
    if chars_per_token is None:
        return " ".join(rng.choices(WORDS, k=tokens)) + " "
    length = round(tokens * chars_per_token)
    return " ".join(rng.choices(WORDS, k=length // 2 + 1))[:length]


def warm_up_text(seed: str, chars: int) -> str:
    """Returns ``chars`` characters, but at least one, of filler text that no dataset has."""
    return filler_text(f"warm-up-{seed}", max(chars, 1), 1.0)


def salt_text(salt: str) -> str:
    """Returns the prefix of a run's prompts, which prevents cache hits from earlier runs; "" without a salt."""
    return f"[run {salt}] " if salt else ""
