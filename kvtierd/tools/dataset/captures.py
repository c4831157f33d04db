"""Gives a request's system texts and pictures as the engine sees them, which ``kvtierd.base.prompts`` decides. No I/O.

Records come parsed, so only these parts are written as JSON again: whole requests would slow ``size`` by a third.
"""

import json
from typing import Any, Final

from kvtierd.base.prompts import BILLING_MARK, find_prompt
from kvtierd.tools.dataset.skips import Skips

_MARK: Final = BILLING_MARK.decode()
BILLING_LINE_SKIP: Final = f"Claude Code's line {_MARK} was left out, as the gateway does"
_MEDIA_WORDS: Final = ("image", "audio", "video", "file", "document")


def without_billing_line(system: Any, skips: Skips, where: str) -> Any:
    """Returns a system text, or its blocks, without a billing line. The line counts as a skip."""
    if isinstance(system, str):
        return _text_without_billing_line(system, skips, where)
    if not isinstance(system, list):
        return system
    blocks = []
    for block in system:
        text = block.get("text") if isinstance(block, dict) else block
        blocks.append(_text_without_billing_line(text, skips, where) if isinstance(text, str) else block)
    return blocks


def _text_without_billing_line(text: str, skips: Skips, where: str) -> str:
    if not text.startswith(_MARK):
        return text
    # The rest cannot change. The line breaks after the line belong to it.
    rest = text.partition("\n")[2].lstrip("\r\n")
    written = json.dumps(text[: len(text) - len(rest)]).encode()
    changed = find_prompt({"system": written}).without_billing_line
    if not changed:
        return text
    skips.add(BILLING_LINE_SKIP, where)
    return f"{json.loads(changed['system'])}{rest}"


def is_media(part: dict[str, Any]) -> bool:
    """Returns whether a part of a message is a picture, a sound, a video or a file, in any of the APIs."""
    kind = part.get("type")
    return isinstance(kind, str) and any(word in kind for word in _MEDIA_WORDS)


def with_hashed_media(part_json: str) -> str:
    """Returns the JSON of such a part with what stands for its data."""
    written = part_json.encode("utf-8", "surrogatepass")
    hashed = find_prompt({"input": written}).parts["input"]
    return bytes(hashed).decode("utf-8", "surrogatepass")
