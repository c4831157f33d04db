"""Parses one record as a conversation or as a request of a trace. No I/O."""

import dataclasses
import json
from collections.abc import Iterator
from typing import Any, Final, Literal

from kvtierd.tools.dataset.captures import is_media, with_hashed_media, without_billing_line
from kvtierd.tools.dataset.forms import (
    MESSAGE_LISTS,
    PROMPT_PARTS,
    Form,
    build_prompt,
    first_text,
    is_one_request,
    is_unanswered,
    merge_request_body,
)
from kvtierd.tools.dataset.skips import Skips
from kvtierd.tools.dataset.times import TimeUnit, parse_number, parse_timestamp

Role = Literal["system", "user", "assistant"]

MAX_TOKENS: Final = 100_000_000
"""The largest token count that is accepted as the length of a request."""

_ROLES: Final[dict[str, Role]] = {
    "human": "user", "user": "user", "prompter": "user",
    "gpt": "assistant", "assistant": "assistant", "chatgpt": "assistant", "bing": "assistant", "bard": "assistant",
    "model": "assistant", "bot": "assistant", "ai": "assistant",
    "system": "system", "developer": "system",
    # A tool's result is sent to the engine like a question, and its call is part of an answer.
    "tool": "user", "function": "user", "observation": "user", "tool_response": "user", "ipython": "user",
    "function_call": "assistant", "tool_call": "assistant",
}  # fmt: skip
# The fields of question and answer, where one message holds both.
_QA_FIELD_PAIRS: Final = (("human", "assistant"), ("user", "assistant"), ("input", "output"))


@dataclasses.dataclass(frozen=True, slots=True)
class Turn:
    """One message. An assistant's text is empty where the dataset only marks that an answer comes here."""

    role: Role
    text: str
    delay_seconds: float = 0.0  # after the previous answer
    output_tokens: int | None = None


@dataclasses.dataclass(frozen=True, slots=True)
class Conversation:
    """An optional system turn, then alternating user and assistant turns, user first.

    ``timestamp_seconds`` is the arrival time since the start of the trace, ``output_tokens`` the requested output
    length. Both are optional. ``token_ids`` is the prompt as the engine saw it; its text may then be empty.
    """

    id: str
    turns: tuple[Turn, ...]
    timestamp_seconds: float | None = None
    output_tokens: int | None = None
    session: str = ""
    token_ids: tuple[int, ...] = ()

    @property
    def questions(self) -> tuple[str, ...]:
        return tuple(turn.text for turn in self.turns if turn.role == "user")


@dataclasses.dataclass(frozen=True, slots=True)
class TraceRequest:
    """One request of a trace without its text: equal ``hash_ids`` are equal blocks of the prompt, in order."""

    timestamp_seconds: float | None
    input_tokens: int
    output_tokens: int
    hash_ids: tuple[int, ...]
    session: str = ""
    delay_seconds: float = 0.0  # after the previous answer of the session


def parse_conversation(
    record: dict[str, Any], form: Form, position: int, unit: TimeUnit, skips: Skips, where: str
) -> Conversation | None:
    """Returns the record as a conversation, or ``None`` if the record has no user turn.

    ``position`` names a record without an id. Whatever is left out or altered is counted in ``skips``.
    """
    record = merge_request_body(record)
    output_tokens = _parse_output_tokens(record, skips, where)
    ids = _parse_int_list(record.get("prompt_token_ids") or record.get("prompt")) or ()
    turns: tuple[Turn, ...] = ()
    prompt_is_messages = not ids and isinstance(record.get("prompt"), list)
    if form == "openai" and is_one_request(record):
        turns = _merge_into_one_request(record, skips, where)
    elif form in {"sharegpt", "openai"} or prompt_is_messages:
        turns = _parse_turns(record, skips, where)
        if is_unanswered(record) and any(turn.role == "assistant" and turn.text for turn in turns):
            hint = 'if each record is one captured request, add a field "model" to it'
            skips.add("messages without a last answer were taken as several requests", where, hint=hint)
    elif (prompt := build_prompt(record, form)).strip() or ids:
        turns = (Turn("user", prompt, _parse_delay_seconds(record, skips, where), output_tokens),)
        for field in PROMPT_PARTS:
            if field in record and not record[field]:
                skips.add(f"a prompt was built with an empty {field}", where)
        if answer := first_text(record, "answer"):
            turns += (Turn("assistant", answer),)
    if not any(turn.role == "user" for turn in turns):
        skips.add("no text of a user", where)
        return None
    turns = _with_system_and_tools(turns, record, skips, where)
    time = _parse_time_field(record, unit, skips, where)
    if time is None:
        time = _parse_time_field(record, "s", skips, where, "timestamp_rel_s")
    name = str(record.get("id") or record.get("custom_id") or record.get("_id") or position)
    return Conversation(name, turns, time, output_tokens, _session_id(record), ids)


def parse_trace_request(
    record: dict[str, Any], unit: TimeUnit, skips: Skips, where: str
) -> TraceRequest | None:
    """Returns the record as a trace request, or counts a skip and returns ``None`` for invalid ids or length.

    Missing ids become empty, and a missing or invalid output length becomes 0. ``unit`` applies only to the timestamp.
    """
    ids = () if record.get("hash_ids") is None else _parse_int_list(record["hash_ids"])
    tokens = _parse_token_count(record.get("input_length"))
    # Missing ids are empty, invalid ones are None. A length of 0 is valid only beside the field hash_ids.
    if ids is None:
        skips.add("hash_ids is not a list of integers", where)
    elif tokens is None or not (tokens or "hash_ids" in record):
        skips.add("input_length is missing or not a number of tokens", where)
    else:
        time = _parse_time_field(record, unit, skips, where)
        delay = _parse_delay_seconds(record, skips, where)
        return TraceRequest(
            time, tokens, _parse_output_tokens(record, skips, where) or 0, ids, _session_id(record), delay
        )
    return None


def _merge_into_one_request(record: dict[str, Any], skips: Skips, where: str) -> tuple[Turn, ...]:
    """Returns a captured request's system turn, if any, and one user turn that joins all other messages.

    The chat history is part of the prompt, and is not asked again. The result is empty if those messages have no text.
    """
    messages = _iter_messages(record)
    turns = [turn for message in messages if (turn := _parse_turn(message, skips, where, keeps_media=True))]
    system = [turn for turn in turns[:1] if turn.role == "system"]
    text = "\n\n".join(turn.text for turn in turns[len(system) :] if turn.text)
    return (*system, Turn("user", text, _parse_delay_seconds(record, skips, where))) if text else ()


def _with_system_and_tools(
    turns: tuple[Turn, ...], record: dict[str, Any], skips: Skips, where: str
) -> tuple[Turn, ...]:
    """Returns the turns with the record's system text and tool definitions, if any, as a leading system turn.

    An existing system turn takes the place of the record's system text. The tools follow the system text, as in most
    chat templates.
    """
    if turns[0].role == "system":
        system = turns[0].text
        turns = turns[1:]
    elif isinstance(record.get("system"), list):
        system = content_text(without_billing_line(record["system"], skips, where), skips, where)
    elif system := first_text(record, "system", "system_prompt"):
        system = without_billing_line(system, skips, where)
    text = "\n\n".join(filter(None, (system, tools_text(record, skips, where))))
    return (Turn("system", text), *turns) if text else turns


def _iter_messages(record: dict[str, Any]) -> Iterator[Any]:
    """Yields the messages of a ShareGPT-like record, and gives roles to the known forms that have none.

    A question-answer pair becomes two messages. A question in ``turns`` without a role is followed by an empty answer.
    """
    field = next((name for name in (*MESSAGE_LISTS, "prompt") if isinstance(record.get(name), list)), "")
    for message in record[field] if field else ():
        if field == "turns" and isinstance(message, str):  # MT-Bench
            yield from ({"role": "user", "content": message}, {"role": "assistant"})
        elif not isinstance(message, dict) or "from" in message or message.get("role"):
            yield message
        elif pair := next((pair for pair in _QA_FIELD_PAIRS if pair[0] in message), None):
            question_field, answer_field = pair
            if message.get("system"):
                yield {"role": "system", "content": message["system"]}
            yield {"role": "user", "content": message[question_field]}
            yield {"role": "assistant", "content": message.get(answer_field)}
        elif field == "turns":  # AIPerf
            yield from (message | {"role": "user"}, {"role": "assistant"})
        else:
            yield message


def _parse_turns(record: dict[str, Any], skips: Skips, where: str) -> tuple[Turn, ...]:
    """Returns the record's messages as turns, joining neighbours of one role and dropping leading answers.

    Unusable messages are dropped too. A joined turn loses its delay and output length.
    """
    turns: list[Turn] = []
    for message in _iter_messages(record):
        turn = _parse_turn(message, skips, where)
        if turn is None:
            continue
        if turn.role == "assistant" and not any(t.role == "user" for t in turns):
            skips.add("an answer before the first question was left out", where)
        elif turns and turns[-1].role == turn.role:
            # An answer between them is missing: for the engine they are one message.
            if turn.text:
                skips.add("two messages of one side were joined", where)
                joined = "\n\n".join(text for text in (turns[-1].text, turn.text) if text)
                turns[-1] = Turn(turn.role, joined)
        else:
            turns.append(turn)
    return tuple(turns)


def _parse_turn(message: Any, skips: Skips, where: str, *, keeps_media: bool = False) -> Turn | None:
    """Returns the message as a turn, or counts a skip and returns ``None``. Only an answer may be empty.

    A tool's result becomes a user turn, and a tool call an answer. An unknown role is skipped.
    """
    if not isinstance(message, dict):
        skips.add("a message that is not an object was left out", where)
        return None
    name = message.get("from", message.get("role"))
    role = _ROLES.get(name.strip().lower()) if isinstance(name, str) else None
    if role is None:
        skips.add(f"a message from {name!r} was left out", where)
        return None
    if role == "system" and "content" in message:
        message = message | {"content": without_billing_line(message["content"], skips, where)}
    text = message_text(message, skips, where, keeps_media=keeps_media)
    if role == "assistant":
        return Turn(role, text if text.strip() else "")
    if not text.strip():
        skips.add("an empty message was left out", where)
        return None
    return Turn(
        role, text, _parse_delay_seconds(message, skips, where), _parse_output_tokens(message, skips, where)
    )


def _parse_time_field(
    record: dict[str, Any], unit: TimeUnit, skips: Skips, where: str, field: str = "timestamp"
) -> float | None:
    """Returns the field's time in seconds, or ``None`` if missing or invalid. An invalid time counts as a skip."""
    if (value := record.get(field)) is None:
        return None
    if (time := parse_timestamp(value, unit)) is None:
        skips.add(f"a {field} that is no plain number or ISO 8601 time was ignored", where)
    return time


def _parse_delay_seconds(record: dict[str, Any], skips: Skips, where: str) -> float:
    """Returns the record's ``delay`` (milliseconds) in seconds; 0 if missing, invalid or negative."""
    delay_seconds = _parse_time_field(record, "ms", skips, where, "delay")
    return max(0.0, delay_seconds or 0.0)


def _session_id(record: dict[str, Any]) -> str:
    return "" if record.get("session_id") is None else str(record["session_id"])


def _parse_output_tokens(record: dict[str, Any], skips: Skips, where: str) -> int | None:
    """Returns the requested output length, or ``None`` if missing or invalid. An invalid length counts as a skip."""
    value = record.get("max_completion_tokens") or record.get("max_tokens") or record.get("output_length")
    count = _parse_token_count(value)
    if count is None and value is not None:
        skips.add("an output length that is no number of tokens was ignored", where)
    return count


def _parse_int_list(value: Any) -> tuple[int, ...] | None:
    """Returns a list's items as integers, accepting ``"7"`` and ``7.0``; ``None`` for anything else."""
    if not isinstance(value, list):
        return None
    if set(map(type, value)) <= {int}:
        return tuple(value)
    try:
        return tuple(int(str(item).removesuffix(".0")) for item in value)
    except ValueError:
        return None


def _parse_token_count(value: Any) -> int | None:
    """Returns a number or numeric text from 0 to ``MAX_TOKENS``, without any fraction; else ``None``."""
    count = parse_number(value)
    return int(count) if count is not None and 0 <= count <= MAX_TOKENS else None


# -- The text that a chat message or a request's tools add to a prompt, in OpenAI's and Anthropic's forms.
#
# Ids of calls and marks such as ``cache_control`` are left out, as most chat templates do.


def message_text(message: dict[str, Any], skips: Skips, where: str, *, keeps_media: bool = False) -> str:
    """Returns a message's content followed by its tool calls. Reasoning is left out and counted in ``skips``."""
    content = message.get("value", message.get("content", message.get("text")))
    texts = [content_text(content, skips, where, keeps_media=keeps_media)]
    for call in _as_list(message.get("tool_calls") or message.get("function_call")):
        function = call.get("function", call) if isinstance(call, dict) else call
        texts.append(_format_tool_call(function, skips, where))
    if message.get("reasoning_content") or message.get("reasoning"):
        skips.add("the reasoning of an answer was left out", where)
    return "\n".join(filter(None, texts))


def content_text(content: Any, skips: Skips, where: str, *, keeps_media: bool = False) -> str:
    """Returns content as text: a string unchanged, a list's parts concatenated, an untyped object as JSON.

    Tool calls and results are included, and with ``keeps_media`` pictures and the like as JSON. Other parts without text
    are dropped and counted in ``skips``.
    """
    if isinstance(content, str):
        return content
    if isinstance(content, dict) and "type" not in content:  # datasets keep a tool's result as an object
        return _as_text(content, skips, where)
    parts = []
    for part in _as_list(content):
        is_result = isinstance(part, dict) and part.get("type") == "tool_result"
        parts += _as_list(part.get("content")) if is_result else [part]
    return "".join(_part_text(part, skips, where, keeps_media) for part in parts)


def tools_text(record: dict[str, Any], skips: Skips, where: str) -> str:
    """Returns the definitions of a record's tools as JSON, one per line, without ``cache_control``."""
    tools = _as_list(record.get("tools") or record.get("functions"))
    return "\n".join([_as_text(_without_cache_mark(tool), skips, where) for tool in tools]) if tools else ""


def _without_cache_mark(value: Any) -> Any:
    if not isinstance(value, dict):
        return value
    return {key: member for key, member in value.items() if key != "cache_control"}


def _part_text(part: Any, skips: Skips, where: str, keeps_media: bool) -> str:
    """Returns the text of a text part, tool call or kept picture. Counts a skip and returns "" for any other part."""
    if isinstance(part, str):
        return part
    if isinstance(part, dict):
        if isinstance(text := part.get("text"), str):
            return text
        if part.get("type") == "tool_use":
            return _format_tool_call(part, skips, where)
        if keeps_media and is_media(part):
            return with_hashed_media(_as_text(_without_cache_mark(part), skips, where))
    skips.add("a part of a message that is not text was left out", where)
    return ""


def _format_tool_call(call: Any, skips: Skips, where: str) -> str:
    """Returns a tool call as ``name(arguments)``, or as JSON if the call has no name."""
    if not isinstance(call, dict) or not isinstance(call.get("name"), str):
        return _as_text(call, skips, where)
    arguments = _as_text(call.get("arguments", call.get("input", "")), skips, where)
    return f"{call['name']}({arguments})"


def _as_text(value: Any, skips: Skips, where: str) -> str:
    """Returns a string unchanged and any other value as JSON. Counts a skip and returns "" if that fails."""
    if isinstance(value, str):
        return value
    try:
        return json.dumps(value, ensure_ascii=False)
    except RecursionError, TypeError:  # a cell of a CSV file may hold any literal of Python
        skips.add("a tool or call that cannot be written as JSON was left out", where)
        return ""


def _as_list(value: Any) -> list[Any]:
    """Returns a list itself, an empty list for ``None``, and any other value as a list of one item."""
    if value is None:
        return []
    return value if isinstance(value, list) else [value]
