"""Reorders the server's first bytes on the config-store port. Pure.

When a rank reconnects, the config store answers its 16-byte hello with two bytes and sends a frame that asks for
its role. Two server threads send these, and the frame takes two writes. So the answer comes before the frame, behind
it, or between its header and its body. A client that gets the role request before it has finished its handshake never
replies. Its role then stays ``unknown`` and later joiners hang.
"""

from kvtierd.memcache import framing

_MAX_BODY_BYTES = 0xFFFF  # of the role request; a leading two-byte reply shifts the length beyond this
_SIZE_FIELD_BYTES = 8  # a body begins with its own size


class StoreHandshake:
    """Splits what the server sends at first into what the client gets now and what it gets after a moment."""

    __slots__ = ("_buffer", "answered")

    def __init__(self) -> None:
        self._buffer = b""
        self.answered = False

    def feed(self, data: bytes) -> bytes:
        """Buffers the server's bytes, and returns the two-byte reply once, as soon as it is found.

        Other bytes wait for ``take_rest``. A refusal or an unknown protocol is returned whole.
        """
        self._buffer += data
        if self.answered:
            return b""
        if not framing.HANDSHAKE_ACCEPTED.startswith(self._buffer[: framing.SERVER_HANDSHAKE_BYTES]):
            self.answered = True  # a refusal, or a protocol not known here: nothing to put in order
            return self.take_rest()
        start = self._find_reply_offset()
        if start is None:
            return b""
        end = start + framing.SERVER_HANDSHAKE_BYTES
        answer = self._buffer[start:end]
        self._buffer = self._buffer[:start] + self._buffer[end:]
        self.answered = True
        return answer

    def take_rest(self) -> bytes:
        """Removes and returns the bytes that were kept back."""
        rest = self._buffer
        self._buffer = b""
        return rest

    def _find_reply_offset(self) -> int | None:
        """Returns where the two-byte reply begins in the buffer, or ``None`` if more bytes are needed."""
        size = len(self._buffer)
        if size == framing.SERVER_HANDSHAKE_BYTES:
            return 0
        if size < framing.HEADER_BYTES:
            return None
        body_bytes = framing.HEADER.unpack_from(self._buffer)[2]
        if not 0 < body_bytes <= _MAX_BODY_BYTES:
            return 0
        frame_bytes: int = framing.HEADER_BYTES + body_bytes
        if size < frame_bytes + framing.SERVER_HANDSHAKE_BYTES:
            return None
        body_start = body_bytes.to_bytes(_SIZE_FIELD_BYTES, "little")
        splits_frame = self._buffer.startswith(framing.HANDSHAKE_ACCEPTED + body_start, framing.HEADER_BYTES)
        return framing.HEADER_BYTES if splits_frame else frame_bytes
