"""Follows the daemon's files. Only an engine that they name gets requests."""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import Callable
from pathlib import Path
from typing import Generic, TypeVar

from kvtierd.gateway.relay.config import RelayFacts, facts_path
from kvtierd.gateway.relay.engine import Engine, Listing

T = TypeVar("T")


class _FollowedFile(Generic[T]):
    """The last content of a file that could be parsed."""

    def __init__(self, path: Path, parse: Callable[[bytes], T], default: T) -> None:
        self.content = default
        self._path = path
        self._parse = parse
        self._version: object = None

    def refresh(self) -> bool:
        """Returns whether there is new content."""
        with contextlib.suppress(OSError, ValueError, LookupError, TypeError):
            status = self._path.stat()
            version = (status.st_ino, status.st_mtime_ns, status.st_size)
            if version != self._version:
                self.content = self._parse(self._path.read_bytes())
                self._version = version
                return True
        return False


class EngineList:
    """The listed engines, each with a task that checks its health.

    Attributes:
        version: Grows with each change of the list, and of an engine's health, names or lanes.
        is_retired: The daemon's questions go to another relay, so nothing tells this one of a change.
    """

    def __init__(self, workers_file: str, *, routes_to_ranks: bool) -> None:
        self.version = 0
        self.is_retired = False
        self.listed: list[Engine] = []
        self._workers = _FollowedFile[list[Listing]](Path(workers_file), _parse_workers, [])
        self._facts = _FollowedFile(facts_path(workers_file), RelayFacts.decode, RelayFacts())
        self._routes_to_ranks = routes_to_ranks
        self._watches: dict[Engine, asyncio.Task[None]] = {}

    @property
    def known_models(self) -> list[str]:
        return self._facts.content.models

    def refresh(self) -> None:
        # In this order, since the daemon writes an engine's key before it lists the engine.
        has_new_workers = self._workers.refresh()
        has_new_facts = self._facts.refresh()
        if not has_new_workers and not has_new_facts:
            return
        known = {engine.listing: engine for engine in self.listed}
        self.listed = [known.get(listing) or self._add(listing) for listing in self._workers.content]
        for engine in self._watches.keys() - self.listed:
            self._watches.pop(engine).cancel()
        facts = self._facts.content
        for engine in self.listed:
            url = engine.listing.url
            engine.key = facts.engine_keys.get(url, engine.key)
            engine.planned_name = facts.served_names.get(url, engine.planned_name)
            for lane in engine.lanes:
                lane.has_pool = url not in facts.without_pool
        self._count_change()

    def close_idle_links(self) -> None:
        for engine in self.listed:
            engine.links.close_idle()

    def _add(self, listing: Listing) -> Engine:
        engine = Engine(listing, self._count_change, routes_to_ranks=self._routes_to_ranks)
        self._watches[engine] = asyncio.create_task(engine.watch())
        return engine

    def _count_change(self) -> None:
        self.version += 1


def _parse_workers(data: bytes) -> list[Listing]:
    content = json.loads(data)
    if content["version"] != 1:
        raise ValueError("an unknown version")
    return [
        Listing(
            each["id"],
            each["url"],
            each.get("worker_type", "both"),
            each.get("bootstrap_port"),
            "kv_connector" in each,
        )
        for each in content["workers"]
    ]
