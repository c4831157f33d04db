"""Puts the prompt's log-probabilities, which only a prefill engine of SGLang has, into the answer of decode. Pure."""

from __future__ import annotations

import contextlib
import json
from typing import Any, Final

_FIELDS: Final = ("input_token_logprobs", "input_top_logprobs", "input_token_ids_logprobs")
_UNEXPECTED: Final = (ValueError, LookupError, TypeError, AttributeError)
_DATA: Final = b"data: "


class PromptLogprobs:
    """Those of each prompt in prefill's whole answer to ``/generate``. What has another form stays as it is."""

    def __init__(self, prefill_body: bytes) -> None:
        self._by_prompt: list[dict[str, Any]] = []
        self._unfinished_line = b""
        with contextlib.suppress(*_UNEXPECTED):
            facts = [answer["meta_info"] for answer in _as_list(json.loads(prefill_body))]
            self._by_prompt = [{name: each[name] for name in _FIELDS if name in each} for each in facts]

    def add_to_answer(self, body: bytes) -> bytes:
        """Takes a whole answer, or the JSON of one event, which names its prompt if there are several."""
        with contextlib.suppress(*_UNEXPECTED):
            content = json.loads(body)
            for position, answer in enumerate(_as_list(content)):
                answer["meta_info"] |= self._by_prompt[answer.get("index", position)]
            return json.dumps(content).encode()
        return body

    def add_to_stream(self, data: bytes) -> bytes:
        """Returns the lines that the data completes."""
        *lines, self._unfinished_line = (self._unfinished_line + data).split(b"\n")
        return b"".join(self._add_to_line(line) + b"\n" for line in lines)

    def _add_to_line(self, line: bytes) -> bytes:
        return _DATA + self.add_to_answer(line.removeprefix(_DATA)) if line.startswith(_DATA) else line


def _as_list(content: Any) -> list[Any]:
    return content if isinstance(content, list) else [content]
