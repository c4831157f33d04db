"""Follows the daemon's files. Only an engine that they name gets requests."""

import asyncio
import dataclasses
import json
from collections.abc import Callable
from pathlib import Path

from kvtierd.gateway.relay.config import RelayFacts, facts_path
from kvtierd.gateway.relay.doors import IDENTITY_FILE, DoorAddress, Identity
from kvtierd.gateway.relay.engine import Engine, Listing
from kvtierd.gateway.relay.followed_file import FollowedFile
from kvtierd.gateway.relay.link import Way


class EngineList:
    """The listed engines, each with a task that checks its health.

    Attributes:
        version: Grows with each change of the list, and of an engine's health, names or lanes.
        on_change: Called then.
        choosers: The doors that may choose for all gateways, in their order; none if this gateway is the only one.
        is_retired: The daemon's questions go to another relay, so nothing tells this one of a change.
    """

    def __init__(self, workers_file: str, *, routes_to_ranks: bool) -> None:
        self.version = 0
        self.on_change: Callable[[], None] = lambda: None
        self.is_retired = False
        self.listed: list[Engine] = []
        self.choosers: list[DoorAddress] = []
        self.identity = Identity(str(Path(workers_file).with_name(IDENTITY_FILE)), "")
        self._workers = FollowedFile[list[Listing]](Path(workers_file), _parse_workers, [])
        self._facts = FollowedFile(facts_path(workers_file), RelayFacts.decode, RelayFacts())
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
        # By all but the URL, which changes when the engine's host gets a door. No request must miss it then.
        known = {dataclasses.replace(engine.listing, url=""): engine for engine in self.listed}
        self.listed = []
        for listing in self._workers.content:
            engine = known.pop(dataclasses.replace(listing, url=""), None) or self._add(listing)
            engine.listing = listing
            self.listed.append(engine)
        for engine in self._watches.keys() - self.listed:
            self._watches.pop(engine).cancel()
        facts = self._facts.content
        self.identity = Identity(self.identity.file, facts.certificate)
        self.choosers = [facts.doors[node] for node in facts.choosers]
        for engine in self.listed:
            url = engine.listing.url
            self._find_way(engine, facts)
            engine.key = facts.engine_keys.get(url, engine.key)
            engine.planned_name = facts.served_names.get(url, engine.planned_name)
            engine.reports_cached_tokens = url in facts.reporting_cached_tokens
            engine.follow_plan(
                facts.max_running_requests.get(url, 0),
                has_pool=url not in facts.without_pool,
                is_on_trial=url in facts.on_trial,
            )
        self._count_change()

    def close_idle_links(self) -> None:
        for engine in self.listed:
            engine.links.close_idle()

    def _find_way(self, engine: Engine, facts: RelayFacts) -> None:
        listing = engine.listing
        if listing.url in facts.behind_doors:
            engine.follow_way(
                Way(listing.url, facts.doors[facts.behind_doors[listing.url]], listing.id, self.identity)
            )
        elif listing.url in facts.local_urls:
            engine.follow_way(Way(facts.local_urls[listing.url]))
        elif listing.url in facts.direct_urls or not facts.certificate:
            engine.follow_way(Way(listing.url))
        # Otherwise the facts are newer than the list, which is about to lose the engine. It keeps its way until then.

    def _add(self, listing: Listing) -> Engine:
        engine = Engine(listing, self._count_change, routes_to_ranks=self._routes_to_ranks)
        self._watches[engine] = asyncio.create_task(engine.watch())
        return engine

    def _count_change(self) -> None:
        self.version += 1
        self.on_change()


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
