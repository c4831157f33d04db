"""The address of a server under load."""

from typing import NamedTuple
from urllib.parse import urlsplit

from kvtierd.errors import WorkloadError


class ServerOrigin(NamedTuple):
    """A server's scheme, host and port, and the path in front of ``/v1``."""

    scheme: str
    host: str
    port: int
    prefix: str

    @property
    def authority(self) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{host}:{self.port}"

    @property
    def url(self) -> str:
        return f"{self.scheme}://{self.authority}{self.prefix}"


def parse_origin(url: str) -> ServerOrigin:
    """Parses ``http[s]://HOST[:PORT][/PREFIX][/v1]``. The final ``/v1`` is dropped, and the port defaults by scheme.

    Raises:
        WorkloadError: the URL has another form, or contains a user or a password.
    """
    try:
        parts = urlsplit(url)
        host = parts.hostname
        port = parts.port
    except ValueError:  # a port that is no number
        parts = urlsplit("")
        host = None
        port = None
    if parts.scheme not in {"http", "https"} or not host or not url.isascii():
        raise WorkloadError(
            f"{url!r} is not an address of a server", hint="write it as http://HOST:PORT", code="load.url"
        )
    if parts.username or parts.password or parts.query or parts.fragment:
        raise WorkloadError(
            "an address may hold neither a user, a password, nor a query",
            hint="a key is read from the environment or from a file (--api-key-file)",
            code="load.url",
        )
    prefix = parts.path.rstrip("/").removesuffix("/v1").rstrip("/")
    return ServerOrigin(parts.scheme, host, port or (443 if parts.scheme == "https" else 80), prefix)
