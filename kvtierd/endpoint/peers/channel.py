"""Messages between the endpoint and a relay: JSON lists, in order, each with one socket at most.

Connections are named by a number. To the relay::

    configure TIMES TLS +socket   only to a process, first; the socket leads to the reuse gate
    gate ON                   only to a process: whether the gate is on for new links
    accept NUMBER +socket     a peer's new connection
    admit NUMBER REPLY +socket   the reply to its hello, and its connection to the MetaService
    refuse NUMBER REPLY
    drop NUMBERS
    mode MODE
    pause-saves PAUSED
    report                    only to a process

To the endpoint::

    hello NUMBER HELLO NAMES  the DNS names of the verified certificate
    refused NUMBER REASON
    closed NUMBER BYTES_FROM BYTES_TO COPYING_UNTIL   the last message about every connection
    backend-lost
    report REPORT             also acknowledges every message before the request
"""

import asyncio
import collections
import json
import socket
from collections.abc import Callable
from typing import Any

# After an upgrade, an endpoint that still runs starts the new version's relays. Raise this when messages change.
CHANNEL_VERSION = 4
# A longer message ends the channel. ``PeerListener`` splits the numbers of a "drop" to stay below this.
MAX_MESSAGE_BYTES = 200 * 1024
Message = list[Any]  # a socket is the last item, and belongs to the receiver


class RelayChannel:
    """One end of a ``SOCK_SEQPACKET`` pair. The limits on connections and the report deadline bound its queue."""

    def __init__(
        self, sock: socket.socket, on_message: Callable[[Message], None], on_lost: Callable[[], None]
    ) -> None:
        self._socket = sock
        self._on_message = on_message
        self._on_lost = on_lost
        self._queue: collections.deque[tuple[bytes, list[socket.socket]]] = collections.deque()
        self._loop = asyncio.get_running_loop()
        self.closed = False
        sock.setblocking(False)
        self._loop.add_reader(sock.fileno(), self._read_messages)

    def send(self, message: Message) -> None:
        """Sends the message, or queues it while the socket is full. A closed channel drops the message.

        A socket at the message's end is removed from the caller's list, and closed here once it is sent or dropped.
        """
        sockets = []
        if isinstance(message[-1], socket.socket):
            sockets.append(message.pop())
        self._queue.append((json.dumps(message).encode(), sockets))
        if self.closed:
            self._discard_oldest()
        elif len(self._queue) == 1:  # a longer queue is already waiting for the socket to become writable
            self._send_queued()

    def close(self) -> None:
        """Closes the socket and drops the unsent messages, without calling ``on_lost``."""
        if not self.closed:
            self.closed = True
            self._loop.remove_reader(self._socket.fileno())
            self._loop.remove_writer(self._socket.fileno())
            self._socket.close()
            while self._queue:
                self._discard_oldest()

    def _discard_oldest(self) -> None:
        """Removes the oldest queued message, and closes its sockets."""
        _, sockets = self._queue.popleft()
        for sock in sockets:
            sock.close()

    def _send_queued(self) -> None:
        """Sends queued messages, and continues later if the socket is full. An error ends the channel."""
        try:
            while self._queue:
                # A packet is sent whole or not at all, so it stays in the queue until the call has succeeded.
                data, sockets = self._queue[0]
                socket.send_fds(self._socket, [data], [sock.fileno() for sock in sockets])
                self._discard_oldest()
        except BlockingIOError:
            self._loop.add_writer(self._socket.fileno(), self._send_queued)
        except OSError:
            # ``on_lost`` removes connections, over which the caller of ``send`` may be iterating.
            self._loop.call_soon(self._close_as_lost)
        else:
            self._loop.remove_writer(self._socket.fileno())

    def _read_messages(self) -> None:
        """Passes each available message to ``on_message``. End of file, truncation or an error ends the channel."""
        while not self.closed:
            try:
                data, descriptors, flags, _ = socket.recv_fds(self._socket, MAX_MESSAGE_BYTES, 1)
            except BlockingIOError:
                return
            except OSError:
                break
            truncated = flags & (socket.MSG_TRUNC | socket.MSG_CTRUNC)
            if not data or truncated:
                break
            message = json.loads(data)
            sockets = [socket.socket(fileno=descriptor) for descriptor in descriptors]
            self._on_message([*message, *sockets])
        self._close_as_lost()

    def _close_as_lost(self) -> None:
        """Closes the channel and calls ``on_lost``, unless the channel is closed already."""
        if not self.closed:
            self.close()
            self._on_lost()
