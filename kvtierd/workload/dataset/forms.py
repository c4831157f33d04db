"""Tells the form of a record by its fields, and builds the prompt of one that has a single question. No I/O."""

from __future__ import annotations

from typing import Any, Final, Literal

Form = Literal["qa", "longbench", "sharegpt", "openai", "aiperf", "mooncake", "lengths", "vllm-log"]

MESSAGE_LISTS: Final = ("messages", "conversations", "conversation", "conversation_a", "turns")
LOGGED: Final = "logged by vLLM"
"""The field that marks a record as read from a log."""

_FORMS: Final[dict[str, Form]] = {
    LOGGED: "vllm-log",
    "hash_ids": "mooncake",
    "messages": "openai",
    **dict.fromkeys(MESSAGE_LISTS[1:], "sharegpt"),
    "context": "longbench",
    **dict.fromkeys(("question", "prompt", "instruction", "prompt_token_ids"), "qa"),
    **dict.fromkeys(("text_input", "text"), "aiperf"),
    "input_length": "lengths",
}


def body_of(record: dict[str, Any]) -> dict[str, Any]:
    """The request inside a line of an OpenAI batch file; any other record as it is."""
    body = record.get("body")
    return record | body if isinstance(body, dict) else record


def form_of(record: dict[str, Any]) -> Form | None:
    """Detects a record's form from its fields."""
    record = body_of(record)
    empty: Form | None = None
    for field, form in _FORMS.items():
        if field in record:
            is_turn_count = field == "turns" and isinstance(record[field], int)
            if record[field] is not None and not is_turn_count:
                return form
            empty = empty or form  # tables are exported with null in unused columns
    return empty


def prompt_of(record: dict[str, Any], form: Form) -> str:
    """The text to send. A context comes first, so that questions about one document share a prefix."""
    if form == "aiperf":
        return first_text(record, "text_input", "text")
    parts = [first_text(record, "question", "prompt")]
    if not parts[0]:
        parts = [first_text(record, "instruction"), first_text(record, "input")]
    if form == "longbench":
        choices = (f"({x}) {record[f'choice_{x}']}" for x in "ABCD" if record.get(f"choice_{x}") is not None)
        context = record.get("context") or ""
        passages = context if isinstance(context, list) else [context]
        parts = [*map(str, passages), *parts, "\n".join(choices)]
    return "\n\n".join(filter(None, parts))


def first_text(record: dict[str, Any], *fields: str) -> str:
    """The first of these fields that holds more than white space."""
    for field in fields:
        value = record.get(field)
        if isinstance(value, str) and value and not value.isspace():
            return value
    return ""
