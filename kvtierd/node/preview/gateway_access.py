"""Compares how clients reach the running gateway with how they would reach it after its next start. Pure."""

import contextlib
from collections.abc import Mapping, Sequence
from typing import Final

from pydantic import Field

from kvtierd.base.secrets.client_keys import ClientKey, OldLines, digest_key, parse_client_keys
from kvtierd.base.wording import join_names
from kvtierd.plan.network.addresses import bracket_ipv6, canonical_host
from kvtierd.plan.record import Record
from kvtierd.settings import GatewaySettings

API_KEY: Final = "api_key_file"
_CERTIFICATE: Final = "tls_cert_file"
_CONTENTS: Final = {API_KEY: "API key", _CERTIFICATE: "certificate", "tls_key_file": "TLS key"}

UNREAD_DIGEST: Final = digest_key("")  # of a file that could not be read


class GatewayAccess(Record):
    """What a gateway's clients depend on.

    Attributes:
        digests: Of each key or certificate, by the setting that names its file. With one, guesses of the key could be
            tested, so they must reach no reply, log or peer.
        client_keys: A digest of each key of a client, if the file has several or names them.
    """

    host: str
    port: int
    digests: dict[str, str] = Field(repr=False)
    client_keys: tuple[str, ...] = Field(default=(), repr=False)

    @property
    def key_digests(self) -> set[str]:
        """One for each key of a client."""
        return set(self.client_keys or filter(None, [self.digests.get(API_KEY)]))

    @property
    def scheme(self) -> str:
        return "https" if _CERTIFICATE in self.digests else "http"

    @property
    def url(self) -> str:
        return f"{self.scheme}://{bracket_ipv6(self.host)}:{self.port}"


def key_files(gateway: GatewaySettings) -> dict[str, str]:
    """Returns the paths of the gateway's keys and certificate, by setting."""
    return {setting: path for setting in _CONTENTS if (path := getattr(gateway, setting))}


def access_from(
    gateway: GatewaySettings, texts: Mapping[str, str | None], old_lines: OldLines
) -> GatewayAccess:
    """Returns the access that a start with these texts of the ``key_files`` gives. Line endings make no difference."""
    words = {setting: (texts.get(setting) or "").split() for setting in key_files(gateway)}
    keys: Sequence[ClientKey] = ()
    if API_KEY in words:
        with contextlib.suppress(ValueError):  # an invalid file counts by its words
            keys, doubts = parse_client_keys(texts.get(API_KEY) or "", old_lines)
            words[API_KEY] = [*sorted(map(_spell_line, keys)), *doubts]
    is_one_word = words.get(API_KEY) == [each.key for each in keys[:1]]
    return GatewayAccess(
        host=gateway.host,
        port=gateway.port,
        digests={setting: digest_key(" ".join(found)) for setting, found in words.items()},
        client_keys=() if is_one_word else tuple(digest_key(each.key) for each in keys),
    )


def _spell_line(line: ClientKey) -> str:
    return " ".join([f"{line.name}:{line.key}" if line.name else line.key, *line.options])


def replaced_files(running: GatewayAccess, new: GatewayAccess) -> list[str]:
    """Returns the settings whose files hold something that the running gateway does not have."""
    return [setting for setting, digest in new.digests.items() if running.digests.get(setting) != digest]


def describe_replaced_files(gateway: GatewaySettings, replaced: list[str]) -> str:
    """Returns a sentence that names the files of these settings."""
    files = [f"the {_CONTENTS[setting]} in {getattr(gateway, setting)}" for setting in replaced]
    return f"the gateway does not use {join_names(files)} yet"


def describe_client_changes(running: GatewayAccess, new: GatewayAccess) -> list[str]:
    """Returns a sentence on the requests that fail for each thing that clients must change: address, scheme or key."""
    sentences = []
    if running.port != new.port or not _covers_host(new.host, running.host):
        sentences.append(f"those to {running.url}: clients must change their address to {new.url}")
    elif running.scheme != new.scheme:
        sentences.append(
            f"all that come by {running.scheme}: clients must change their scheme to {new.scheme}"
        )
    withdrawn = running.key_digests - new.key_digests
    if new.key_digests and not running.key_digests:
        sentences.append("all without a key, which get 401: clients must send the new key")
    elif new.key_digests and withdrawn == running.key_digests:
        sentences.append("all with the old key, which get 401: clients must send the new key")
    elif new.key_digests and withdrawn:
        sentences.append(f"those with a key that has left the file ({len(withdrawn)} of them), which get 401")
    return sentences


def _covers_host(new: str, old: str) -> bool:
    """Returns whether a server that listens on ``new`` is reached at every address of one that listened on ``old``."""
    new = canonical_host(new)
    old = canonical_host(old)
    return new in {old, "::"} or (new == "0.0.0.0" and ":" not in old)
