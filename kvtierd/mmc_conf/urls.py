"""Parses MemCache's addresses: ``tcp://host:port``, and the two forms of the HTTP address.

MemCache reads addresses loosely: it stops at the first character of the port that is not a digit, takes a scheme
it does not know as part of a host name, and resolves names once at the start. This module takes the documented
forms only.
"""

import enum
import functools
import ipaddress
import re
from typing import NamedTuple

MIN_PORT = 1025
MAX_PORT = 65535


# node-1.example.com: no label begins or ends with a hyphen.
_HOST_NAME = re.compile(r"(?!-)[A-Za-z0-9-]{1,63}(?<!-)(\.(?!-)[A-Za-z0-9-]{1,63}(?<!-))*\.?", re.ASCII)
# [::1]:5000 or host:5000. The host is matched loosely, so that _check_host can say what is wrong with it.
_ADDRESS = re.compile(r"(?:\[(?P<v6>[0-9A-Fa-f:.%\w]+)\]|(?P<host>[^:/\[\]\s]*)):(?P<port>\d+)", re.ASCII)


class Reach(enum.StrEnum):
    """From where an address can be reached."""

    LOOPBACK = "loopback"
    ANY = "any"  # every interface
    PRIVATE = "private"
    PUBLIC = "public"
    NAME = "name"  # a host name, which is not resolved


class UrlError(ValueError):
    """An address that is wrong. ``code`` is stable, ``hint`` says what would be right."""

    def __init__(self, code: str, message: str, hint: str) -> None:
        super().__init__(message)
        self.code = code
        self.hint = hint


class MmcUrl(NamedTuple):
    """An address in parts. ``scheme`` is empty for the bare form of metrics_url; ``host`` has no brackets."""

    scheme: str
    host: str
    port: int

    def __str__(self) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{self.scheme}://{host}:{self.port}" if self.scheme else f"{host}:{self.port}"

    @property
    def reach(self) -> Reach:
        """From where the address can be reached, without resolving names."""
        if self.host.rstrip(".").lower() == "localhost":
            return Reach.LOOPBACK
        try:
            address = ipaddress.ip_address(self.host)
        except ValueError:
            return Reach.NAME
        if address.is_loopback:
            return Reach.LOOPBACK
        if address.is_unspecified:
            return Reach.ANY
        return Reach.PUBLIC if address.is_global else Reach.PRIVATE


@functools.lru_cache(maxsize=1024)  # each round of the daemon asks about every peer
def is_ip_address(text: str) -> bool:
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return False
    return True


def parse_url(text: str, schemes: tuple[str, ...], *, min_port: int = MIN_PORT) -> MmcUrl:
    """Parses an address that has one of the schemes; the scheme "" stands for the bare ``host:port``.

    Raises:
        UrlError: ``url-scheme``, ``url-host``, ``url-port``, ``url-trailing`` or ``url``.
    """
    example = _format_expected_forms(schemes)
    scheme, separator, rest = text.partition("://")
    if not separator:
        scheme = ""
        rest = text
    if scheme not in schemes:
        fault = f"has the scheme {scheme!r}" if scheme else "has no scheme"
        raise UrlError("url-scheme", f"{text!r} {fault}; expected {example}", f"write {example}")
    match = _ADDRESS.match(rest)
    if not match:
        raise UrlError("url", f"{text!r} is not an address of the form {example}", f"write {example}")
    if match.end() != len(rest):
        extra = rest[match.end() :]
        raise UrlError(
            "url-trailing",
            f"{text!r} goes on after the port with {extra!r}; MemCache reads no further than the digits",
            f"end the value after the port: {text.removesuffix(extra)}",
        )
    host = match["v6"] or match["host"] or ""
    _check_host(text, host, bracketed=match["v6"] is not None, example=example)
    port = int(match["port"]) if len(match["port"]) < 10 else MAX_PORT + 1
    if not min_port <= port <= MAX_PORT:
        raise UrlError(
            "url-port",
            f"{text!r}: the port must be between {min_port} and {MAX_PORT}",
            f"choose a port from {min_port} to {MAX_PORT}",
        )
    return MmcUrl(scheme, host, port)


def _check_host(text: str, host: str, *, bracketed: bool, example: str) -> None:
    """Raises ``UrlError`` unless ``host`` is an IPv6 address if ``bracketed``, or else an IPv4 address or host name.

    ``host`` comes without its brackets. ``text`` and ``example`` serve only the error's message and hint.
    """
    if bracketed:
        expected = "an IPv6 address"
        is_valid = ":" in host and is_ip_address(host)
    elif re.fullmatch(r"[\d.]+", host, re.ASCII):
        expected = "an IPv4 address"
        is_valid = is_ip_address(host)
    else:
        expected = "a host name or address"
        is_valid = len(host) <= 253 and _HOST_NAME.fullmatch(host) is not None
    if not is_valid:
        raise UrlError("url-host", f"{text!r}: {host!r} is not {expected}", f"write {example}")


def _format_expected_forms(schemes: tuple[str, ...]) -> str:
    """Returns the forms for a hint, such as ``tcp://HOST:PORT``, joined by "or". Leaves out etcd."""
    forms = [f"{scheme}://HOST:PORT" if scheme else "HOST:PORT" for scheme in schemes if scheme != "etcd"]
    return " or ".join(forms)
