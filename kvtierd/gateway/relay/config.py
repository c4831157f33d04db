"""Reads what kvtierd has written for the gateway: its configuration, its clients' keys, and its engines."""

from __future__ import annotations

import contextlib
import dataclasses
import json
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Generic, TypeVar

from kvtierd.base.secrets.client_keys import ClientKey, OldLines, read_client_keys
from kvtierd.base.secrets.files import read_secret
from kvtierd.base.secrets.old_key_lines import RELAY_FILE

EXIT_CONFIG = 78  # a restart cannot help
LEAVING_SECONDS = 15.0  # by then SMG has dropped a worker that has left its list

T = TypeVar("T")


class StartError(Exception):
    """The gateway did not start; ``status`` is the exit status to report."""

    def __init__(self, message: str, status: int = EXIT_CONFIG) -> None:
        super().__init__(message)
        self.status = status


@dataclasses.dataclass(frozen=True, slots=True)
class RelayFacts:
    """What the daemon tells the relay beside SMG's list. The file is private.

    Attributes:
        models: The served names of all engines, running or not.
        engine_keys: By URL; "" if the engine requires none. One is missing if its node cannot read the key.
    """

    models: list[str] = dataclasses.field(default_factory=list)
    engine_keys: dict[str, str] = dataclasses.field(default_factory=dict, repr=False)
    old_lines: OldLines = dataclasses.field(default_factory=OldLines)

    def encode(self) -> bytes:
        return json.dumps({"version": 1, **dataclasses.asdict(self)}, sort_keys=True).encode()

    @classmethod
    def decode(cls, data: bytes) -> RelayFacts:
        content = json.loads(data)
        return cls(content["models"], content["engine_keys"], OldLines(**content["old_lines"]))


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


def read_keys_of_clients(config: dict[str, Any]) -> list[ClientKey]:
    """Returns the keys in the order of their file; none if the gateway asks for no key. Raises ``StartError``."""
    if not config["api_key_file"]:
        return []
    facts_file = facts_path(config["options"]["discovery_file"])
    try:
        old_lines = RelayFacts.decode(facts_file.read_bytes()).old_lines
    except (OSError, ValueError, LookupError, TypeError) as error:
        raise StartError(f"{facts_file} cannot be read ({error}); kvtierd writes it again", 1) from None
    return _read_key_file(config["api_key_file"], lambda path: read_client_keys(path, old_lines))


def _read_key_file(path: str, read: Callable[[str], T]) -> T:
    try:
        return read(path)
    except OSError as error:
        raise StartError(f"the gateway's user cannot read {path}: {error.strerror}") from None
    except ValueError as error:
        raise StartError(f"{path} cannot be used: {error}") from None


class _FollowedFile(Generic[T]):
    """The last content of a file that could be parsed."""

    def __init__(self, path: Path, parse: Callable[[bytes], T], default: T) -> None:
        self.content = default
        self._path = str(path)
        self._parse = parse
        self._version: object = None

    def refresh(self) -> bool:
        """Returns whether there is new content."""
        with contextlib.suppress(OSError, ValueError, LookupError, TypeError):
            status = os.stat(self._path)  # noqa: PTH116 - for each request, and pathlib takes several times as long
            version = (status.st_ino, status.st_mtime_ns, status.st_size)
            if version != self._version:
                self.content = self._parse(Path(self._path).read_bytes())
                self._version = version
                return True
        return False


@dataclasses.dataclass(slots=True)
class Engine:
    """A worker of SMG's list.

    Attributes:
        id: ``NODE/ENGINE/INSTANCE``.
        key: The one that it requires; "" for none, or if that is not known.
        left_seconds: When it left the list.
        cards: Its answer to ``/v1/models``, by name.
        is_unreachable: The last connection to it has failed.
    """

    url: str
    id: str
    role: str
    key: str = dataclasses.field(default="", repr=False)
    left_seconds: float | None = None
    cards: dict[str, dict[str, Any]] = dataclasses.field(default_factory=dict)
    is_unreachable: bool = False

    @property
    def name(self) -> str:
        """``NODE/ENGINE``."""
        return "/".join(self.id.split("/")[:2])


class EngineList:
    """Follows the daemon's files. Only an engine that they name gets requests."""

    def __init__(self, workers_file: str) -> None:
        self._workers = _FollowedFile[list[Engine]](Path(workers_file), _parse_workers, [])
        self._facts = _FollowedFile(facts_path(workers_file), RelayFacts.decode, RelayFacts())
        self._by_url: dict[str, Engine] = {}

    @property
    def known_models(self) -> list[str]:
        return self._facts.content.models

    @property
    def listed(self) -> list[Engine]:
        return [engine for engine in self._by_url.values() if engine.left_seconds is None]

    def find(self, url: str) -> Engine | None:
        """Returns the engine at ``scheme://host:port``, also for a while after it has left the list."""
        engine = self._by_url.get(url)
        return None if engine is None or _has_long_left(engine) else engine

    def refresh(self) -> None:
        # In this order, since the daemon writes an engine's key before it lists the engine.
        has_new_workers = self._workers.refresh()
        has_new_facts = self._facts.refresh()
        if not has_new_workers and not has_new_facts:
            return
        listed = {engine.url: engine for engine in self._workers.content}
        self._by_url = {url: engine for url, engine in self._by_url.items() if not _has_long_left(engine)}
        for url in self._by_url.keys() - listed.keys():
            leaving = self._by_url[url]
            leaving.left_seconds = leaving.left_seconds or time.monotonic()
        for url, new in listed.items():
            known = self._by_url.get(url)
            engine = self._by_url[url] = known if known is not None and known.id == new.id else new
            engine.left_seconds = None
            engine.key = self._facts.content.engine_keys.get(url, engine.key)


def _has_long_left(engine: Engine) -> bool:
    return engine.left_seconds is not None and time.monotonic() - engine.left_seconds > LEAVING_SECONDS


def _parse_workers(data: bytes) -> list[Engine]:
    content = json.loads(data)
    if content["version"] != 1:
        raise ValueError("SMG keeps its last list too")
    return [Engine(each["url"], each["id"], each.get("worker_type", "both")) for each in content["workers"]]
