"""Detects a record's form from its fields, and builds the prompt of a single-question record. No I/O."""

from typing import Any, Final, Literal

from kvtierd.tools.dataset.times import parse_number

Form = Literal["qa", "longbench", "sharegpt", "openai", "aiperf", "mooncake", "lengths", "vllm-log"]

MESSAGE_LISTS: Final = ("messages", "conversations", "conversation", "conversation_a", "turns")
PROMPT_PARTS: Final = ("context", "question")
FROM_LOG_FIELD: Final = "logged by vLLM"
"""The field that marks a record as read from a log."""

_FORMS: Final[dict[str, Form]] = {
    FROM_LOG_FIELD: "vllm-log",
    "hash_ids": "mooncake",
    "messages": "openai",
    **dict.fromkeys(MESSAGE_LISTS[1:], "sharegpt"),
    "context": "longbench",
    **dict.fromkeys(("question", "prompt", "instruction", "prompt_token_ids"), "qa"),
    **dict.fromkeys(("text_input", "text"), "aiperf"),
    "input_length": "lengths",
}
_REQUEST_FIELDS: Final = ("model", "stream", "request_id")
_COUNTING_PATHS: Final = ("/tokenize", "/count_tokens")


def merge_request_body(record: dict[str, Any]) -> dict[str, Any]:
    """Returns the record with the fields of its ``body``, if any, on top, for captures and OpenAI batch files."""
    body = record.get("body")
    return record | body if isinstance(body, dict) else record


def is_one_request(record: dict[str, Any]) -> bool:
    """Returns whether a record's ``messages`` were sent at once, not as a conversation of several requests."""
    if isinstance(record.get("body"), dict) or "delay" in record:
        return True
    # Datasets of conversations name their model too, but they end with its answer.
    return is_unanswered(record) and any(record.get(field) is not None for field in _REQUEST_FIELDS)


def is_unanswered(record: dict[str, Any]) -> bool:
    """Returns whether a record's ``messages`` end with a question, a system message or a tool's result."""
    match record.get("messages"):
        case [*_, {"role": "user" | "tool" | "function" | "system" | "developer"}]:
            return True
    return False


def why_not_a_request(record: dict[str, Any]) -> str | None:
    """Returns the reason if a captured record is a response or only counts tokens, else ``None``.

    Such a record may contain a prompt, which the engine does not compute.
    """
    body = record.get("body")
    if record.get("type") == "response" or (isinstance(body, dict) and "choices" in body):
        return "a captured response"
    path = first_text(record, "path", "url").partition("?")[0]
    if isinstance(body, dict) and path.endswith(_COUNTING_PATHS):
        return "a request that only counts tokens"
    return None


def detect_form(record: dict[str, Any]) -> Form | None:
    """Returns the form that the record's fields indicate, or ``None`` if no field is known.

    The fields of a ``body`` count too. A null field decides only if no known field has a value.
    """
    record = merge_request_body(record)
    empty: Form | None = None
    for field, form in _FORMS.items():
        if field in record:
            is_turn_count = field == "turns" and isinstance(record[field], int)
            if record[field] is not None and not is_turn_count:
                return form
            empty = empty or form  # tables are exported with null in unused columns
    return empty


def use_input_as_prompt(record: dict[str, Any]) -> dict[str, Any]:
    """Returns the record with ``input`` as its whole prompt, unless another field holds one.

    Text becomes ``prompt`` and messages become ``body``, in a copy without null fields. Numeric text is no prompt.
    Text keeps a null among ``PROMPT_PARTS``, so that it is counted like an empty one.

    The ``instructions`` and ``input`` of a request to ``/v1/responses`` become the ``messages`` of its ``body``.

    ``detect_form`` does not know this field, since it also tells requests from the objects around and inside them.
    """
    body = record.get("body")
    if "input" not in record and not (isinstance(body, dict) and "input" in body):
        return record
    request = merge_request_body(record)
    if _is_responses_request(request):
        return request | {"body": {"messages": _list_responses_messages(request)}}
    if "input" not in record:
        return record
    filled = {field: value for field, value in record.items() if value is not None}
    if detect_form(filled) is not None:
        return record
    match record["input"]:
        case str(text) if parse_number(text) is None:  # a number is a count of tokens
            missing_parts = {field: None for field in PROMPT_PARTS if field in record}
            return filled | missing_parts | {"prompt": text}
        case [{"role": _}, *_] as messages:
            return filled | {"body": {"messages": messages}}
    return record


def _is_responses_request(request: dict[str, Any]) -> bool:
    """Returns whether a record with an ``input`` was sent to ``/v1/responses``. Embeddings have that field too."""
    if not isinstance(request["input"], str | list) or detect_form(request) is not None:
        return False
    is_captured = isinstance(request.get("body"), dict)
    has_instructions = bool(first_text(request, "instructions"))
    if not is_captured:
        return has_instructions and "model" in request
    has_items = isinstance(request["input"], list) and any(isinstance(i, dict) for i in request["input"])
    path = first_text(request, "path", "url").partition("?")[0]
    return has_instructions or has_items or path.endswith("/responses")


def _list_responses_messages(request: dict[str, Any]) -> list[Any]:
    """Returns the instructions and the input of such a request as the messages of a chat."""
    instructions = first_text(request, "instructions")
    messages: list[Any] = [{"role": "system", "content": instructions}] if instructions else []
    if isinstance(request["input"], str):
        return [*messages, {"role": "user", "content": request["input"]}]
    for item in request["input"]:
        match item:
            case {"type": "function_call"}:
                messages.append({"role": "assistant", "function_call": item})
            case {"type": "function_call_output", "output": output}:
                messages.append({"role": "tool", "content": output})
            case {"type": "reasoning"}:
                messages.append({"role": "assistant", "reasoning": item})
            case _:
                messages.append(item)
    return messages


def build_prompt(record: dict[str, Any], form: Form) -> str:
    """Returns the text to send. A context comes first, so that questions about one document share a prefix."""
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
    """Returns the value of the first of ``fields`` that is a non-blank string, or ""."""
    for field in fields:
        value = record.get(field)
        if isinstance(value, str) and value and not value.isspace():
            return value
    return ""
