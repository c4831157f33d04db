"""Mutual TLS for the exporter."""

from __future__ import annotations

import ssl
from pathlib import Path
from typing import NamedTuple


class ServerFiles(NamedTuple):
    """Paths of the CA for client certificates, and of the server's certificate and key."""

    ca: str
    cert: str
    key: str


class ServerTls:
    """A server TLS context that requires client certificates.

    ``problem`` says why renewed files could not be read; what was read before stays in use.

    Raises:
        OSError: One of the files cannot be read, or is no certificate (``ssl.SSLError``).
    """

    def __init__(self, files: ServerFiles) -> None:
        self.problem = ""
        self._files = files
        self._file_stats = self._stat_files()
        self.context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.context.minimum_version = ssl.TLSVersion.TLSv1_2
        self.context.verify_mode = ssl.CERT_REQUIRED
        self._load()

    def renew(self) -> None:
        """Reloads changed files for new connections. Previously loaded CAs stay trusted."""
        try:
            file_stats = self._stat_files()
            if file_stats != self._file_stats:
                self._load()
                self._file_stats = file_stats
        except OSError as error:  # SSLError is one
            self.problem = f"{error.filename or self._files.cert}: {error.strerror or error}"
        else:
            self.problem = ""

    def _load(self) -> None:
        self.context.load_verify_locations(cafile=self._files.ca)
        # A password would be asked for on the terminal.
        self.context.load_cert_chain(self._files.cert, self._files.key, password=lambda: b"")

    def _stat_files(self) -> list[tuple[int, int, int]]:
        stats = (Path(path).stat() for path in self._files)
        return [(stat.st_mtime_ns, stat.st_size, stat.st_ino) for stat in stats]
