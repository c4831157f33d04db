"""Gives a request's prompt as the engine sees it, for routing and for ``kvtierctl size``. Pure.

It works on the request's own bytes, so that a prompt of any shape costs no more than a pass over them.
"""

import contextlib
import itertools
import re
from collections.abc import Mapping
from typing import Final, NamedTuple

import msgspec
import xxhash

from kvtierd.base.json_fields import FieldReader, Text, parse_small

# In the order in which they come in the engine's cache keys and chat templates.
PROMPT_FIELDS: Final = (
    "cache_salt", "extra_key", "lora_path", "tools", "system", "instructions", "image_data", "audio_data",
    "video_data", "query", "documents", "messages", "prompt", "text", "input_ids", "input",
)  # fmt: skip
BILLING_MARK: Final = b"x-anthropic-billing-header"
PICTURE_BYTES: Final = 4096  # what stands for a picture has this size, which is about a thousand tokens
BILLING_SEARCH_BYTES: Final = 32_768  # a list of messages has the line so near its start, or keeps it
MAX_MESSAGES: Final = 200_000  # in a longer list, the billing line stays

# Claude Code begins its system prompt with this line, and changes it with each request.
_BILLING_TEXT: Final = BILLING_MARK + rb':(?: *+[\w.-]++=[^;"\\ ]*+;?+){1,64}+ *+(?:\\[rn]){0,64}+'
_TEXT_TYPE: Final = rb'"type"\s*:\s*"\w*text"'
_BILLING_BLOCK: Final = re.compile(
    rb'\{\s*(?:%b\s*,\s*)?"text"\s*:\s*"%b"\s*(?:,\s*%b\s*)?\}\s*,\s*'
    % (_TEXT_TYPE, _BILLING_TEXT, _TEXT_TYPE)
)
_BILLING_LINE: Final = re.compile(rb'"(?<!\\")' + _BILLING_TEXT)
_MAX_BILLING_LINES: Final = 16
_MAX_BLOCK_START_BYTES: Final = 256  # from a block's brace to its text
_SYSTEM_ROLES: Final = ("system", "developer")
_read_role: Final = FieldReader(["role"]).read
_split_list: Final = msgspec.json.Decoder(list[msgspec.Raw]).decode

_RUN_BYTES: Final = 64
_BASE64_RUN: Final = re.compile(rb"[\w+/\\-]{%d}" % _RUN_BYTES)
_DATA_URL: Final = re.compile(rb'"data:[^",]{0,200};base64,')
_DATA_FIELD: Final = re.compile(rb'"(?:data|file_data)"\s*:\s*\Z')
_MEDIA_FIELDS: Final = frozenset({"image_data", "audio_data", "video_data"})  # SGLang's


class Prompt(NamedTuple):
    """A request's prompt.

    Attributes:
        parts: By field, in the engine's order, the JSON of its value: without a billing line, and with a picture's
            hash in place of its data. Sound and video count as pictures.
        without_billing_line: The fields that had such a line, as the engine is to get them.
    """

    parts: dict[str, Text]
    without_billing_line: dict[str, bytes]


def find_prompt(fields: Mapping[str, Text]) -> Prompt:
    """Takes what a ``FieldReader`` of ``PROMPT_FIELDS`` has found in a request."""
    parts = {name: fields[name] for name in PROMPT_FIELDS if name in fields}
    without_billing_line = _remove_billing_lines(parts)
    parts |= without_billing_line
    for name, part in parts.items():
        if len(part) >= PICTURE_BYTES:
            parts[name] = _replace_pictures(part, has_only_media=name in _MEDIA_FIELDS)
    return Prompt(parts, without_billing_line)


def _remove_billing_lines(parts: Mapping[str, Text]) -> dict[str, bytes]:
    """Returns the changed fields. Only system texts change, since a user may quote such a line."""
    changed = {}
    for name, part in parts.items():
        if name in {"system", "instructions"}:
            text = bytes(part)
            new_text = _without_billing_line(text)
        elif name in {"messages", "input"} and bytes(part[:BILLING_SEARCH_BYTES]).find(BILLING_MARK) >= 0:
            text = bytes(part)
            new_text = _without_in_system_messages(text)
        else:
            continue
        if new_text is not text:
            changed[name] = new_text
    return changed


def _without_billing_line(text: bytes) -> bytes:
    """Removes a block that has only the line, as vLLM does, or else the line. Returns ``text`` itself if it has none."""
    at = 0
    cuts: list[tuple[int, int]] = []
    while len(cuts) < _MAX_BILLING_LINES and (at := text.find(b'"' + BILLING_MARK, at)) >= 0:
        brace_at = text.rfind(b"{", max(0, at - _MAX_BLOCK_START_BYTES), at)
        block = _BILLING_BLOCK.match(text, brace_at) if brace_at >= 0 else None
        if block is not None and block.end() > at:
            cuts.append(block.span())
        elif line := _BILLING_LINE.match(text, at):
            cuts.append((at + 1, line.end()))
        else:
            cuts.append((at + 1, at + 1))  # it counts, so that the loop is bounded
        _, at = cuts[-1]
    return _splice(text, [(start, end, b"") for start, end in cuts if end > start])


def _without_in_system_messages(text: bytes) -> bytes:
    """Returns ``text`` itself if no system message of that list has the line."""
    if text.count(b",") > MAX_MESSAGES:
        return text
    with contextlib.suppress(ValueError, RecursionError):
        messages = [bytes(message) for message in _split_list(text)]
        marked = [number for number, message in enumerate(messages) if BILLING_MARK in message]
        has_changed = False
        for number in marked[:_MAX_BILLING_LINES]:
            message = messages[number]
            if parse_small(_read_role(message).get("role")) in _SYSTEM_ROLES:
                messages[number] = _without_billing_line(message)
                has_changed |= messages[number] is not message
        if has_changed:
            return b"[%b]" % b",".join(messages)
    return text


def _replace_pictures(part: Text, *, has_only_media: bool) -> Text:
    """Samples the text so closely that no picture of ``PICTURE_BYTES`` is missed. Smaller ones stay as they are."""
    step = PICTURE_BYTES - 2 * _RUN_BYTES  # a sample may meet the padding at a picture's end
    text = b""
    pictures = []
    end = 0
    samples = map(_BASE64_RUN.match, itertools.repeat(part), range(step, len(part), step))
    for run in filter(None, samples):
        if (at := run.start()) < end:
            continue
        text = text or bytes(part)
        quote_at = text.rfind(b'"', 0, at)
        end = text.find(b'"', at)
        if quote_at < 0 or end < 0:
            break
        url = _DATA_URL.match(text, quote_at)
        start = url.end() if url else quote_at + 1
        is_picture = url or has_only_media or _DATA_FIELD.search(text, max(0, quote_at - 32), quote_at)
        is_whole_string = text[end - 1 : end] != b"\\"
        if is_picture and is_whole_string and end - start >= PICTURE_BYTES:
            digest = xxhash.xxh3_128_hexdigest(memoryview(text)[start:end]).encode()
            pictures.append((start, end, digest * (PICTURE_BYTES // len(digest))))
    return _splice(text, pictures) if pictures else part


def _splice(text: bytes, replacements: list[tuple[int, int, bytes]]) -> bytes:
    """Replaces spans that are in order and do not overlap. Without any, returns ``text`` itself."""
    if not replacements:
        return text
    view = memoryview(text)
    pieces: list[Text] = []
    kept_from = 0
    for start, end, replacement in replacements:
        pieces += (view[kept_from:start], replacement)
        kept_from = end
    return b"".join([*pieces, view[kept_from:]])
