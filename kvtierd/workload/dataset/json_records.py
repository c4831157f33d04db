"""Streams records from JSON in any layout: an array, an object around arrays, or one object after another."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from kvtierd.errors import WorkloadError
from kvtierd.workload.dataset.forms import MESSAGE_LISTS, form_of

_SIGNIFICANT: Final = re.compile(r"[^\s,]")
_MAX_DEPTH: Final = 3
_PARTS_OF_REQUEST: Final = (*MESSAGE_LISTS, "body", "system", "tools")


def may_wrap_records(line: str) -> bool:
    """Whether the beginning of an object on one line looks like ``{"data": [{``."""
    match = re.search(r'"([^"]*)"\s*:\s*\[\s*\{', line[:4096])
    return match is not None and match[1] not in MESSAGE_LISTS


def read(texts: Iterator[str], start: int, path: Path, max_record_bytes: int) -> Iterator[Any]:
    """The records from offset ``start`` of the text on, one in memory at a time.

    Raises:
        WorkloadError: ``dataset.array``, if it is not JSON.
    """
    parser = _Parser(texts, start, path, max_record_bytes)
    while opening := parser.peek():
        if opening == "[":
            yield from parser.elements()
        elif opening == "{":
            record: dict[str, Any] = {}
            is_wrapper = False
            for value in _wrapped(parser, record, 1):
                is_wrapper = True
                yield value
            if not is_wrapper:
                yield record
            elif form_of(record):
                raise WorkloadError(
                    f"{path} has an object that is both a request and a list of requests",
                    hint="write the requests as one JSON array",
                    code="dataset.array",
                )
        elif parser.only_text_follows():
            return
        else:
            raise parser.error("there is text between the documents")


def _wrapped(parser: _Parser, members: dict[str, Any], depth: int) -> Iterator[Any]:
    """Yields the records in an object's arrays, and puts its other members into ``members``."""
    parser.expect("{")
    while parser.peek() != "}":
        key = str(parser.value())
        parser.expect(":")
        # The arrays and objects of a request are its content, and are not searched for further records.
        belongs_to_request = key in _PARTS_OF_REQUEST or form_of(members) is not None
        opening = "" if belongs_to_request else parser.peek()
        if opening == "{" and depth < _MAX_DEPTH:
            members[key] = {}
            yield from _wrapped(parser, members[key], depth + 1)
        elif opening == "[":
            members[key] = []
            elements = parser.elements()
            for value in elements:
                if isinstance(value, dict) and (key == "data" or form_of(value)):
                    # One record makes it an array of records, with the elements before and after it.
                    yield from (*members.pop(key), value)
                    yield from elements  # uses up the loop's own iterator, which ends the loop
                else:
                    members[key].append(value)
        else:
            members[key] = parser.value()
    parser.expect("}")


class _Parser:
    """A position in streamed JSON text. Commas between values count as white space."""

    def __init__(self, texts: Iterator[str], start: int, path: Path, max_record_bytes: int) -> None:
        self._texts = texts
        self._path = path
        self._max_record_bytes = max_record_bytes
        self._text = ""
        self._at = 0
        self._line = 1
        self._decode = json.JSONDecoder().raw_decode
        while len(self._text) < start and self._read_more():
            pass
        self._at = start

    def peek(self) -> str:
        """The next significant character; empty at the end."""
        while (match := _SIGNIFICANT.search(self._text, self._at)) is None:
            self._at = len(self._text)
            if not self._read_more():
                return ""
        self._at = match.start()
        return match[0]

    def expect(self, character: str) -> None:
        if self.peek() != character:
            raise self.error(f"expecting {character}")
        self._at += 1

    def elements(self) -> Iterator[Any]:
        self.expect("[")
        while self.peek() != "]":
            yield self.value()
        self.expect("]")

    def value(self) -> Any:
        if not self.peek():
            raise self.error("the file ends inside the document")
        while True:
            try:
                value, end = self._decode(self._text, self._at)
            except json.JSONDecodeError as error:
                if len(self._text) - self._at > self._max_record_bytes or not self._read_more():
                    self._at = error.pos
                    raise self.error(error.msg) from None
            except (ValueError, RecursionError):
                raise self.error("it is nested too deeply or a number is too long") from None
            else:
                # A number near the end may go on in the next text: "1e+" is read as 1, with two characters left.
                if end + 2 < len(self._text) or not self._read_more():
                    self._at = end
                    return value

    def only_text_follows(self) -> bool:
        """Whether the rest holds no record, like a shell prompt below the document. Uses up the input."""
        return "{" not in self._text[self._at :] and not any("{" in text for text in self._texts)

    def error(self, why: str) -> WorkloadError:
        line = self._line + self._text.count("\n", 0, self._at)
        return WorkloadError(
            f"{self._path}:{line} is not valid JSON",
            why=why,
            hint="correct that line (JSON has double quotes and no comments), or copy the file again if it is cut off",
            code="dataset.array",
        )

    def _read_more(self) -> bool:
        """At least doubles the unparsed text, which keeps repeated attempts at a long value linear.

        If it returns true, the parsed text was dropped and earlier offsets are void. At the end, nothing changes.
        """
        parts = [self._text[self._at :]]
        added = 0
        for text in self._texts:
            parts.append(text)
            added += len(text)
            if added > len(parts[0]):
                break
        if added:
            self._line += self._text.count("\n", 0, self._at)
            self._text = "".join(parts)
            self._at = 0
        return added > 0
