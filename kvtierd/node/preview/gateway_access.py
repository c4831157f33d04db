"""Compares how clients reach the running gateway with how they would reach it after its next start. Pure."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from typing import Final

from pydantic import Field

from kvtierd.base.wording import join_names
from kvtierd.plan.network.addresses import bracket_ipv6, canonical_host
from kvtierd.plan.record import Record
from kvtierd.settings import GatewaySettings, Settings

API_KEY: Final = "api_key_file"
_CERTIFICATE: Final = "tls_cert_file"
_CONTENTS: Final = {API_KEY: "API key", _CERTIFICATE: "certificate", "tls_key_file": "TLS key"}

UNREAD_DIGEST: Final = hashlib.sha256(b"").hexdigest()  # of a file that could not be read


class GatewayAccess(Record):
    """What a gateway's clients depend on.

    Attributes:
        digests: Of each key or certificate, by the setting that names its file. With one, guesses of the key could be
            tested, so they must reach no reply, log or peer.
    """

    host: str
    port: int
    digests: dict[str, str] = Field(repr=False)

    @property
    def scheme(self) -> str:
        return "https" if _CERTIFICATE in self.digests else "http"

    @property
    def url(self) -> str:
        return f"{self.scheme}://{bracket_ipv6(self.host)}:{self.port}"


def key_files(gateway: GatewaySettings) -> dict[str, str]:
    """Returns the paths of the gateway's keys and certificate, by setting."""
    return {setting: path for setting in _CONTENTS if (path := getattr(gateway, setting))}


def access_from(gateway: GatewaySettings, texts: Mapping[str, str | None]) -> GatewayAccess:
    """Returns the access that a start with these texts of the ``key_files`` gives. Line endings make no difference."""
    digests = {}
    for setting in key_files(gateway):
        text = texts.get(setting) or ""
        content = " ".join(sorted(_api_keys(text)) if setting == API_KEY else text.split())
        digests[setting] = hashlib.sha256(content.encode()).hexdigest()
    return GatewayAccess(host=gateway.host, port=gateway.port, digests=digests)


def _api_keys(text: str) -> set[str]:
    """Returns the keys that a gateway accepts with this text of its key file: the last word."""
    return set(text.split()[-1:])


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
    if API_KEY in replaced_files(running, new):
        which = "with the old key" if API_KEY in running.digests else "without a key"
        sentences.append(f"all {which}, which get 401: clients must send the new key")
    return sentences


def describe_keyed_engines(settings: Settings) -> str:
    """Returns a warning about the gateway's engines that require its API key; "" if none does."""
    model = settings.gateway.model if settings.gateway else None
    names = [
        engine.name for engine in settings.engine if engine.api_key_file and model in {None, engine.model}
    ]
    if not names:
        return ""
    return (
        f"engines need the same key as the gateway: requests to {join_names(names)} fail unless these accept the new"
        ' one; docs/recipes.md, "Replace the gateway\'s key", gives the order'
    )


def _covers_host(new: str, old: str) -> bool:
    """Returns whether a server that listens on ``new`` is reached at every address of one that listened on ``old``."""
    new = canonical_host(new)
    old = canonical_host(old)
    return new in {old, "::"} or (new == "0.0.0.0" and ":" not in old)
