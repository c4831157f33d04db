"""Streams records from JSON in any layout: an array, an object around arrays, or one object after another."""

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from kvtierd.errors import WorkloadError
from kvtierd.tools.dataset.forms import MESSAGE_LISTS, detect_form

_SIGNIFICANT: Final = re.compile(r"[^\s,]")
_MAX_DEPTH: Final = 3
_PARTS_OF_REQUEST: Final = (*MESSAGE_LISTS, "body", "system", "tools")


def may_wrap_records(line: str) -> bool:
    """Returns whether a one-line object begins like a wrapper around records, such as ``{"data": [{``."""
    match = re.search(r'"([^"]*)"\s*:\s*\[\s*\{', line[:4096])
    return match is not None and match[1] not in MESSAGE_LISTS


def read(texts: Iterator[str], start: int, path: Path, max_record_bytes: int) -> Iterator[Any]:
    """Yields the records from offset ``start`` of the text on, with one in memory at a time.

    An object around arrays of records gives only those records. Trailing text without an object is ignored.

    Raises:
        WorkloadError: ``dataset.array``, if the text is not JSON, or an object is both a request and a list of requests.
    """
    parser = _JsonStreamParser(texts, start, path, max_record_bytes)
    while opening := parser.peek():
        if opening == "[":
            yield from parser.read_array_elements()
        elif opening == "{":
            record: dict[str, Any] = {}
            is_wrapper = False
            for value in _read_wrapped_records(parser, record, 1):
                is_wrapper = True
                yield value
            if not is_wrapper:
                yield record
            elif detect_form(record):
                raise WorkloadError(
                    f"{path} has an object that is both a request and a list of requests",
                    hint="write the requests as one JSON array",
                    code="dataset.array",
                )
        elif parser.skip_trailing_text():
            return
        else:
            raise parser.syntax_error("there is text between the documents")


def _read_wrapped_records(parser: _JsonStreamParser, members: dict[str, Any], depth: int) -> Iterator[Any]:
    """Yields the records in an object's arrays, and puts its other members into ``members``."""
    parser.expect("{")
    while parser.peek() != "}":
        key = str(parser.read_value())
        parser.expect(":")
        # The arrays and objects of a request are its content, and are not searched for further records.
        belongs_to_request = key in _PARTS_OF_REQUEST or detect_form(members) is not None
        opening = "" if belongs_to_request else parser.peek()
        if opening == "{" and depth < _MAX_DEPTH:
            members[key] = {}
            yield from _read_wrapped_records(parser, members[key], depth + 1)
        elif opening == "[":
            members[key] = []
            elements = parser.read_array_elements()
            for value in elements:
                if isinstance(value, dict) and (key == "data" or detect_form(value)):
                    # One record makes it an array of records, with the elements before and after it.
                    yield from (*members.pop(key), value)
                    yield from elements  # uses up the loop's own iterator, which ends the loop
                else:
                    members[key].append(value)
        else:
            members[key] = parser.read_value()
    parser.expect("}")


class _JsonStreamParser:
    """A position in streamed JSON text. Commas between values count as white space."""

    def __init__(self, texts: Iterator[str], start: int, path: Path, max_record_bytes: int) -> None:
        self._texts = texts
        self._path = path
        self._max_record_bytes = max_record_bytes
        self._text = ""
        self._offset = 0
        self._line = 1
        self._decode = json.JSONDecoder().raw_decode
        while len(self._text) < start and self._read_more():
            pass
        self._offset = start

    def peek(self) -> str:
        """Skips white space and commas, and returns the next character without consuming it; "" at the end."""
        while (match := _SIGNIFICANT.search(self._text, self._offset)) is None:
            self._offset = len(self._text)
            if not self._read_more():
                return ""
        self._offset = match.start()
        return match[0]

    def expect(self, character: str) -> None:
        """Consumes the next significant character. Raises ``WorkloadError`` unless that is ``character``."""
        if self.peek() != character:
            raise self.syntax_error(f"expecting {character}")
        self._offset += 1

    def read_array_elements(self) -> Iterator[Any]:
        self.expect("[")
        while self.peek() != "]":
            yield self.read_value()
        self.expect("]")

    def read_value(self) -> Any:
        """Consumes and returns the next JSON value. Raises ``WorkloadError`` if invalid, cut off or too long."""
        if not self.peek():
            raise self.syntax_error("the file ends inside the document")
        while True:
            try:
                value, end = self._decode(self._text, self._offset)
            except json.JSONDecodeError as error:
                if len(self._text) - self._offset > self._max_record_bytes or not self._read_more():
                    self._offset = error.pos
                    raise self.syntax_error(error.msg) from None
            except ValueError, RecursionError:
                raise self.syntax_error("it is nested too deeply or a number is too long") from None
            else:
                # A number near the end may go on in the next text: "1e+" is read as 1, with two characters left.
                if end + 2 < len(self._text) or not self._read_more():
                    self._offset = end
                    return value

    def skip_trailing_text(self) -> bool:
        """Consumes the input and returns whether the rest had no object, like a shell prompt below the document."""
        return "{" not in self._text[self._offset :] and not any("{" in text for text in self._texts)

    def syntax_error(self, why: str) -> WorkloadError:
        line = self._line + self._text.count("\n", 0, self._offset)
        return WorkloadError(
            f"{self._path}:{line} is not valid JSON",
            why=why,
            hint="correct that line (JSON has double quotes and no comments), or copy the file again if it is cut off",
            code="dataset.array",
        )

    def _read_more(self) -> bool:
        """Reads more text into the buffer, and returns whether there was any.

        At least doubles the unparsed text, which keeps repeated attempts at a long value linear. After a read, the
        parsed text is dropped and earlier offsets are void. At the end of the input, nothing changes.
        """
        parts = [self._text[self._offset :]]
        added = 0
        for text in self._texts:
            parts.append(text)
            added += len(text)
            if added > len(parts[0]):
                break
        if added:
            self._line += self._text.count("\n", 0, self._offset)
            self._text = "".join(parts)
            self._offset = 0
        return added > 0
