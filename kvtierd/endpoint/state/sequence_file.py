"""Tells the next endpoint which requests may have been in flight when this one ended.

MemCache's client waits 60 s for the answer to a request, even after it has reconnected. Any answer with the request's
sequence number wakes it, so the endpoint keeps each process's oldest unanswered number in a file: four bytes at four
times the pid. The file is sparse, lies in the runtime directory and is never synced.
"""

import contextlib
import os
from pathlib import Path

from kvtierd.endpoint.clients import ClientTable

_NUMBER_BYTES = 4


class SequenceFile:
    """The file of each client process's oldest unanswered sequence number.

    Never raises: without the file, a killed endpoint only costs the client its own timeout.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._descriptor = -1

    def open(self, clients: ClientTable) -> None:
        """Opens the file, resumes the survivors' sequence trackers from it, and erases all other numbers."""
        with contextlib.suppress(OSError):
            self._descriptor = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
            numbers = {client: self._read_number(client.identity.pid) for client in clients.survivors()}
            os.ftruncate(self._descriptor, 0)
            for client, number in numbers.items():
                client.sequence_tracker.resume(number)
                self.write(client.identity.pid, number)

    def write(self, pid: int, number: int) -> None:
        """Records that all of the process's requests before ``number`` are answered."""
        with contextlib.suppress(OSError):
            os.pwrite(self._descriptor, number.to_bytes(_NUMBER_BYTES, "little"), pid * _NUMBER_BYTES)

    def close(self) -> None:
        """Closes the file without removing it.

        Also at an orderly stop, a call that begins as its connection closes is lost.
        """
        with contextlib.suppress(OSError):
            os.close(self._descriptor)

    def _read_number(self, pid: int) -> int:
        """Returns the sequence number that is stored for the process; 0 if there is none."""
        return int.from_bytes(os.pread(self._descriptor, _NUMBER_BYTES, pid * _NUMBER_BYTES), "little")
