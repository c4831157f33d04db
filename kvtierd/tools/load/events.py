"""Parses server-sent events and the chunks of an OpenAI-compatible stream. No I/O."""

import json
from typing import Any, NamedTuple

MAX_EVENT_BYTES = 8 * 1024**2
DONE = b"[DONE]"


class EventParser:
    """An incremental parser that returns the data of each complete event.

    Works on bytes, so that a character cut in two by the network is whole again. Comments (``: ping``), other fields and
    empty events are ignored; several ``data:`` lines of one event are joined by newlines; lines end with LF, CRLF or CR.
    """

    def __init__(self) -> None:
        self._partial_line = b""
        self._data: list[bytes] = []
        self._skip_lf = False

    def feed(self, data: bytes) -> list[bytes]:
        """Consumes more bytes and returns the data of the events that are now complete.

        Raises:
            ValueError: one event is longer than 8 MiB.
        """
        between_events = not self._partial_line and not self._data
        if between_events and data.startswith(b"data: ") and data.endswith(b"\n\n"):
            payload = data[len(b"data: ") : -2]
            if b"\n" not in payload and b"\r" not in payload:
                return [payload]  # a shortcut for the usual case: exactly one event of one line
        return self._feed_lines(data)

    def end(self) -> list[bytes]:
        """Returns the data of an unterminated last event, if any. Some servers omit the closing blank line."""
        return self._feed_lines(b"\n\n") if self._partial_line or self._data else []

    def _feed_lines(self, data: bytes) -> list[bytes]:
        """Parses the bytes line by line, buffers an incomplete event, and returns the data of complete events.

        Only ``data:`` lines count. Raises ``ValueError`` if the buffered event exceeds ``MAX_EVENT_BYTES``.
        """
        if self._skip_lf and data:
            data = data.removeprefix(b"\n")
            self._skip_lf = False
        if b"\r" in data:
            # A CR at the end may be the first half of a CRLF.
            self._skip_lf = data.endswith(b"\r")
            data = data.replace(b"\r\n", b"\n").replace(b"\r", b"\n")
        *lines, self._partial_line = (self._partial_line + data).split(b"\n")
        if len(self._partial_line) + sum(map(len, self._data)) > MAX_EVENT_BYTES:
            raise ValueError(f"one event is longer than {MAX_EVENT_BYTES} bytes")
        events = []
        for line in lines:
            if not line:
                if self._data:
                    events.append(b"\n".join(self._data))
                    self._data = []
            elif line.startswith(b"data:"):
                self._data.append(line[5:].removeprefix(b" "))
        return events


class Chunk(NamedTuple):
    """The content of one event. ``error`` is the server's message if the event is an error."""

    content: str = ""
    reasoning: str = ""
    finish_reason: str = ""
    usage: dict[str, Any] | None = None
    error: str = ""


def parse_chunk(data: bytes) -> Chunk:
    """Parses one event of a chat or completion stream. An event with only a role, or only usage, has no text.

    Only the first choice is read. A server's error is returned in ``error``, not raised.

    Raises:
        ValueError: the data is not a JSON object in that form.
    """
    value = json.loads(data)
    if not isinstance(value, dict):
        raise ValueError("an event is not a JSON object")
    error = value.get("error")
    if error:
        return Chunk(error=error_text(value))
    if value.get("object") == "error":  # vLLM's older form
        return Chunk(error=str(value.get("message") or value))
    choices = value.get("choices")
    usage = value.get("usage")
    if not isinstance(usage, dict):
        usage = None
    if not choices:
        if choices is None and usage is None:
            raise ValueError("an event has neither choices nor usage")
        return Chunk(usage=usage)
    try:
        choice = choices[0]
        finish = choice.get("finish_reason") or ""
        delta = choice.get("delta")
        if delta is None:
            return Chunk(choice.get("text") or "", "", finish, usage)
        reasoning = delta.get("reasoning_content") or delta.get("reasoning") or ""
        return Chunk(delta.get("content") or "", reasoning, finish, usage)
    except (AttributeError, LookupError, TypeError) as error:
        raise ValueError(f"an event's choice is not in OpenAI's form: {error}") from None


def error_text(value: Any) -> str:
    """Returns an error body's message: OpenAI's ``error.message``, FastAPI's ``detail``, or else the whole body."""
    if isinstance(value, dict):
        message = value.get("error") or value.get("detail") or value.get("message") or value
        if isinstance(message, dict):
            message = message.get("message") or message
        return str(message)
    return str(value)
