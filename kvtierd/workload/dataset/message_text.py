"""The text that a chat message or a request's tools add to a prompt, in OpenAI's and Anthropic's forms. No I/O.

Ids of calls and marks such as ``cache_control`` are left out, as most chat templates do.
"""

from __future__ import annotations

import json
from typing import Any

from kvtierd.workload.dataset.skips import Skips


def message_text(message: dict[str, Any], skips: Skips, where: str) -> str:
    """Returns a message's content followed by its tool calls. Reasoning is left out and counted in ``skips``."""
    content = message.get("value", message.get("content", message.get("text")))
    texts = [content_text(content, skips, where)]
    for call in _as_list(message.get("tool_calls") or message.get("function_call")):
        function = call.get("function", call) if isinstance(call, dict) else call
        texts.append(_format_tool_call(function, skips, where))
    if message.get("reasoning_content") or message.get("reasoning"):
        skips.add("the reasoning of an answer was left out", where)
    return "\n".join(filter(None, texts))


def content_text(content: Any, skips: Skips, where: str) -> str:
    """Returns content as text: a string unchanged, a list's parts concatenated, an untyped object as JSON.

    Tool calls and results are included. Other parts without text, such as images, are dropped and counted in ``skips``.
    """
    if isinstance(content, str):
        return content
    if isinstance(content, dict) and "type" not in content:  # datasets keep a tool's result as an object
        return _as_text(content, skips, where)
    parts = []
    for part in _as_list(content):
        is_result = isinstance(part, dict) and part.get("type") == "tool_result"
        parts += _as_list(part.get("content")) if is_result else [part]
    return "".join(_part_text(part, skips, where) for part in parts)


def tools_text(record: dict[str, Any], skips: Skips, where: str) -> str:
    """Returns the definitions of a record's tools as JSON, one per line, without ``cache_control``."""
    lines = []
    for tool in _as_list(record.get("tools") or record.get("functions")):
        definition = tool
        if isinstance(tool, dict):
            definition = {key: value for key, value in tool.items() if key != "cache_control"}
        lines.append(_as_text(definition, skips, where))
    return "\n".join(lines)


def _part_text(part: Any, skips: Skips, where: str) -> str:
    """Returns the text of a text part or tool call. Counts a skip and returns "" for any other part."""
    if isinstance(part, str):
        return part
    if isinstance(part, dict):
        if isinstance(text := part.get("text"), str):
            return text
        if part.get("type") == "tool_use":
            return _format_tool_call(part, skips, where)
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
    except (RecursionError, TypeError):  # a cell of a CSV file may hold any literal of Python
        skips.add("a tool or call that cannot be written as JSON was left out", where)
        return ""


def _as_list(value: Any) -> list[Any]:
    """Returns a list itself, an empty list for ``None``, and any other value as a list of one item."""
    if value is None:
        return []
    return value if isinstance(value, list) else [value]
