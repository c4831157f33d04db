"""Reads the engine's own count of tokens from an answer, in the forms of OpenAI, Anthropic and SGLang. Pure."""

import contextlib
from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple

import msgspec

from kvtierd.base.json_fields import FieldReader, Text, parse_small, starts_with
from kvtierd.gateway.relay.routes import CHAT, COMPLETIONS, Changes, InferenceRequest, encode_changes, is_true

MARK: Final = b'_tokens"'  # in a model's text, the quote would be escaped
_DATA: Final = b"data:"
_HOLDERS: Final = ("response", "message")  # as in the events of two APIs
_SGLANG_COUNTS: Final = ("prompt_tokens", "completion_tokens", "cached_tokens")
_read_answer: Final = FieldReader(["usage", "meta_info", "index", "choices", *_HOLDERS]).read
_read_meta_info: Final = FieldReader(_SGLANG_COUNTS).read
_split_list: Final = msgspec.json.Decoder(list[msgspec.Raw]).decode


class Tokens(NamedTuple):
    """``cached`` is a part of ``prompt``, and ``None`` if the answer does not tell."""

    prompt: int
    cached: int | None
    generated: int


def ask_for_usage(request: InferenceRequest) -> Changes:
    """Returns what makes a stream end with its counts; nothing if it would anyway, or is no stream."""
    if request.route not in {CHAT, COMPLETIONS} or not request.is_streamed:
        return {}
    options = request.option("stream_options") if "stream_options" in request.fields else {}
    if not isinstance(options, dict) or is_true(options.get("include_usage")):
        return {}
    return encode_changes(stream_options=options | {"include_usage": True})


class UsageReader:
    """Takes one attempt's answer.

    Args:
        is_unasked: The client has not asked for the event with the counts, so it must not get it.
    """

    __slots__ = ("_by_prompt", "_is_unasked")

    def __init__(self, *, is_unasked: bool = False) -> None:
        self._is_unasked = is_unasked
        self._by_prompt: dict[int, dict[str, Any]] = {}  # SGLang counts each of a batch by itself

    @property
    def tokens(self) -> Tokens | None:
        """It is ``None`` if the engine has told nothing."""
        counted = [each for each in map(_read_counts, self._by_prompt.values()) if each is not None]
        if not counted:
            return None
        cached = [each.cached for each in counted if each.cached is not None]
        prompt_tokens = sum(each.prompt for each in counted)
        return Tokens(prompt_tokens, sum(cached) if cached else None, sum(each.generated for each in counted))

    def read_whole(self, body: bytes) -> None:
        with contextlib.suppress(ValueError, RecursionError):
            answers: Iterable[Any] = _split_list(body) if body.startswith(b"[") else [body]
            for position, answer in enumerate(answers):
                self._take(_read_answer(answer), position)

    def pass_on(self, lines: bytes) -> bytes:
        """Takes whole lines of a stream that have ``MARK``, and returns those that the client gets."""
        kept = []
        has_dropped = False
        for line in lines.splitlines(keepends=True):
            ends_dropped_event = has_dropped and line.isspace()
            has_dropped = (
                line.startswith(_DATA) and MARK in line and self._take_event(line) and self._is_unasked
            )
            if not has_dropped and not ends_dropped_event:
                kept.append(line)
        return b"".join(kept)

    def _take_event(self, line: bytes) -> bool:
        """Returns whether it has nothing but the counts."""
        try:
            fields = _read_answer(memoryview(line)[len(_DATA) :])
            index = parse_small(fields.get("index")) if "meta_info" in fields else 0
            self._take(fields, index if isinstance(index, int) else 0)
        except ValueError:
            return False
        return "usage" in fields and not parse_small(fields.get("choices"))

    def _take(self, fields: Mapping[str, Text], position: int) -> None:
        """Later counts replace earlier ones. Raises ``ValueError``."""
        for name in _HOLDERS:
            if name in fields and starts_with(fields[name], b"{"):
                fields = _read_answer(fields[name])
        counts = parse_small(fields.get("usage"))
        if counts is None and "meta_info" in fields:
            counts = {name: parse_small(text) for name, text in _read_meta_info(fields["meta_info"]).items()}
        if isinstance(counts, dict):
            known = self._by_prompt.setdefault(position, {})
            known.update((name, value) for name, value in counts.items() if value is not None)


def _read_counts(usage: dict[str, Any]) -> Tokens | None:
    prompt_tokens = _find_count(usage, "prompt_tokens", "input_tokens", "total_tokens")
    if prompt_tokens is None:
        return None
    details = usage.get("prompt_tokens_details") or usage.get("input_tokens_details")
    cached_tokens = _find_count(details if isinstance(details, dict) else usage, "cached_tokens")
    # In Anthropic's API, the input's three counts add up to the prompt.
    read_tokens = _find_count(usage, "cache_read_input_tokens")
    prompt_tokens += (read_tokens or 0) + (_find_count(usage, "cache_creation_input_tokens") or 0)
    generated_tokens = _find_count(usage, "completion_tokens", "output_tokens") or 0
    return Tokens(prompt_tokens, cached_tokens if read_tokens is None else read_tokens, generated_tokens)


def _find_count(counts: dict[str, Any], *names: str) -> int | None:
    for name in names:
        if isinstance(count := counts.get(name), int) and count >= 0:
            return count
    return None
