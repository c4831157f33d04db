"""Reads what kvtierd has written for the gateway: its configuration, and its keys."""

import dataclasses
import json
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from kvtierd.base.secrets.client_keys import ClientKey, OldLines, read_client_keys
from kvtierd.base.secrets.files import read_secret
from kvtierd.base.secrets.old_key_lines import RELAY_FILE
from kvtierd.gateway.relay.doors import DoorAddress

EXIT_CONFIG = 78  # a restart cannot help


class StartError(Exception):
    """The gateway did not start; ``status`` is the exit status to report."""

    def __init__(self, message: str, status: int = EXIT_CONFIG) -> None:
        super().__init__(message)
        self.status = status


@dataclasses.dataclass(frozen=True, slots=True)
class RelayFacts:
    """What the daemon tells the relay beside the list of workers. The file is private.

    Attributes:
        models: The served names of all engines, running or not.
        engine_keys: By URL; "" if the engine requires none. One is missing if its node cannot read the key.
        served_names: By URL, where the engine's driver tells it.
        without_pool: The URLs of the engines that do not use the pool.
        certificate: That of this host's identity; "" if it needs none.
        doors: By node.
        choosers: The nodes whose doors may choose for all gateways, in their order.
        behind_doors: By URL, the node through whose door the engine is reached.
        local_urls: By URL, where an engine of this host listens on loopback.
        direct_urls: Those of all other engines.
        max_running_requests: By URL, where the engine's driver tells it.
        reporting_cached_tokens: The URLs of the engines whose answers count cached tokens whenever there are some.
        on_trial: The URLs of the engines that run a change which waits for a verdict.
    """

    models: list[str] = dataclasses.field(default_factory=list)
    engine_keys: dict[str, str] = dataclasses.field(default_factory=dict, repr=False)
    old_lines: OldLines = dataclasses.field(default_factory=OldLines)
    served_names: dict[str, str] = dataclasses.field(default_factory=dict)
    without_pool: list[str] = dataclasses.field(default_factory=list)
    certificate: str = ""
    doors: dict[str, DoorAddress] = dataclasses.field(default_factory=dict)
    choosers: list[str] = dataclasses.field(default_factory=list)
    behind_doors: dict[str, str] = dataclasses.field(default_factory=dict)
    local_urls: dict[str, str] = dataclasses.field(default_factory=dict)
    direct_urls: list[str] = dataclasses.field(default_factory=list)
    max_running_requests: dict[str, int] = dataclasses.field(default_factory=dict)
    reporting_cached_tokens: list[str] = dataclasses.field(default_factory=list)
    on_trial: list[str] = dataclasses.field(default_factory=list)

    def encode(self) -> bytes:
        return json.dumps({"version": 1, **dataclasses.asdict(self)}, sort_keys=True).encode()

    @classmethod
    def decode(cls, data: bytes) -> RelayFacts:
        content = json.loads(data)
        return cls(
            content["models"],
            content["engine_keys"],
            OldLines(**content["old_lines"]),
            content.get("served_names", {}),
            content.get("without_pool", []),
            content.get("certificate", ""),
            {
                node: DoorAddress(door["host"], door["port"], door["certificate"])
                for node, door in content.get("doors", {}).items()
            },
            content.get("choosers", []),
            content.get("behind_doors", {}),
            content.get("local_urls", {}),
            content.get("direct_urls", []),
            content.get("max_running_requests", {}),
            content.get("reporting_cached_tokens", []),
            content.get("on_trial", []),
        )


def facts_path(workers_file: str) -> Path:
    return Path(workers_file).with_name(RELAY_FILE)


def read_config(path: str) -> dict[str, Any]:
    """Returns the file's parsed JSON, unvalidated. Raises ``StartError`` if the file is unreadable or no JSON."""
    try:
        config: dict[str, Any] = json.loads(Path(path).read_bytes())
    except (OSError, ValueError) as error:
        raise StartError(f"{path} cannot be read ({error}); kvtierctl reload writes it again") from None
    return config


def read_admin_key(config: dict[str, Any]) -> str:
    """Raises ``StartError``."""
    return _read_key_file(config["admin_key_file"], read_secret)


def read_keys_of_clients(config: dict[str, Any]) -> Sequence[ClientKey]:
    """Returns the keys in the order of their file; none if the gateway asks for no key. Raises ``StartError``."""
    if not config["api_key_file"]:
        return ()
    facts_file = facts_path(config["options"]["discovery_file"])
    try:
        old_lines = RelayFacts.decode(facts_file.read_bytes()).old_lines
    except (OSError, ValueError, LookupError, TypeError) as error:
        raise StartError(f"{facts_file} cannot be read ({error}); kvtierd writes it again", 1) from None
    return _read_key_file(config["api_key_file"], lambda path: read_client_keys(path, old_lines)).keys


def _read_key_file[T](path: str, read: Callable[[str], T]) -> T:
    try:
        return read(path)
    except OSError as error:
        raise StartError(f"the gateway's user cannot read {path}: {error.strerror}") from None
    except ValueError as error:
        raise StartError(f"{path} cannot be used: {error}") from None
