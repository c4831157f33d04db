"""Puts what only a prefill engine knows into the answer of decode. Pure.

Decode gets the whole prompt's KV from outside, so vLLM's counts all of it as cached. SGLang's lacks the prompt's
log-probabilities. An answer of another form stays as it is.
"""

import contextlib
import json
from collections.abc import Callable
from typing import Any, Final, NamedTuple

_LOGPROBS: Final = ("input_token_logprobs", "input_top_logprobs", "input_token_ids_logprobs")
_DETAILS: Final = ("prompt_tokens_details", "input_tokens_details")
_CACHE_READ: Final = "cache_read_input_tokens"
_CACHE_CREATION: Final = "cache_creation_input_tokens"
_UNEXPECTED: Final = (ValueError, LookupError, TypeError, AttributeError, RecursionError)
_DATA: Final = b"data:"


class PrefillFacts(NamedTuple):
    """A change to those whole answers and events that have ``mark`` in them."""

    mark: bytes
    change: Callable[[Any], None]

    def add_to_answer(self, body: bytes) -> bytes:
        """Takes a whole answer, or the JSON of one event."""
        if self.mark not in body:
            return body
        with contextlib.suppress(*_UNEXPECTED):
            content = json.loads(body)
            self.change(content)
            return json.dumps(content, ensure_ascii=False, separators=(",", ":")).encode(
                errors="backslashreplace"
            )
        return body

    def add_to_lines(self, lines: bytes) -> bytes:
        if self.mark not in lines:
            return lines
        return b"\n".join(map(self._add_to_line, lines.split(b"\n")))

    def _add_to_line(self, line: bytes) -> bytes:
        if not line.startswith(_DATA) or self.mark not in line:
            return line
        return b"data: " + self.add_to_answer(line.removeprefix(_DATA).lstrip())


def take_prompt_logprobs(prefill_body: bytes) -> PrefillFacts | None:
    """Takes those of each prompt from SGLang's whole answer to ``/generate``."""
    try:
        facts = [answer["meta_info"] for answer in _as_list(json.loads(prefill_body))]
        by_prompt = [{name: each[name] for name in _LOGPROBS if name in each} for each in facts]
    except _UNEXPECTED:
        return None

    def add(content: Any) -> None:
        for position, answer in enumerate(_as_list(content)):
            answer["meta_info"] |= by_prompt[answer.get("index", position)]  # an event names its prompt

    return PrefillFacts(b'"meta_info"', add)


def take_cached_tokens(prefill_body: bytes) -> PrefillFacts | None:
    """Takes the count of cached tokens from vLLM's whole answer. Where that has none, the count is 0."""
    try:
        prefill = dict(json.loads(prefill_body).get("usage") or {})
    except _UNEXPECTED:
        return None

    def add(content: Any) -> None:
        holder = content.get("response") or content.get("message") or content  # as in the events of two APIs
        _replace_cached_tokens(holder["usage"], prefill)

    return PrefillFacts(b'"cache', add)


def _replace_cached_tokens(usage: dict[str, Any], prefill: dict[str, Any]) -> None:
    for name in _DETAILS:
        if details := usage.get(name):
            known = prefill.get(name) or {}
            for count, value in details.items():
                if "cache" in count:
                    details[count] = known.get(count, 0 if isinstance(value, int) else value)
    if _CACHE_READ in usage:
        # In Anthropic's API, the input's three counts add up to the prompt.
        for count in (_CACHE_READ, _CACHE_CREATION):
            cached_tokens = prefill.get(count) or 0
            usage["input_tokens"] += (usage.get(count) or 0) - cached_tokens
            usage[count] = cached_tokens


def _as_list(content: Any) -> list[Any]:
    return content if isinstance(content, list) else [content]
