"""Mutual TLS for the exporter."""

import ssl
from pathlib import Path
from typing import NamedTuple


class ServerFiles(NamedTuple):
    """Paths of the CA for client certificates, and of the server's certificate and private key."""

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
        self._load_certificates(self.context)

    def renew(self) -> None:
        """Reloads changed files for new connections; a failure sets ``problem``. Earlier CAs stay trusted."""
        try:
            file_stats = self._stat_files()
            if file_stats != self._file_stats:
                # A failed load can leave a context with a certificate and no key, so a spare context goes first.
                self._load_certificates(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER))
                self._load_certificates(self.context)
                self._file_stats = file_stats
        except OSError as error:  # SSLError is one
            self.problem = f"{error.filename or self._files.cert}: {error.strerror or error}"
        else:
            self.problem = ""

    def _load_certificates(self, context: ssl.SSLContext) -> None:
        """Loads the CA, certificate and key into the context. Raises ``OSError``, also for an encrypted key."""
        context.load_verify_locations(cafile=self._files.ca)
        # A password would be asked for on the terminal.
        context.load_cert_chain(self._files.cert, self._files.key, password=lambda: b"")

    def _stat_files(self) -> list[tuple[int, int, int]]:
        """Returns the modification time, size and inode of each file."""
        stats = (Path(path).stat() for path in self._files)
        return [(stat.st_mtime_ns, stat.st_size, stat.st_ino) for stat in stats]
