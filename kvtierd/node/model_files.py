"""Adds to the inventory what the files of the engines' models tell: what they cache, and whether they embed."""

from __future__ import annotations

import asyncio
from typing import NamedTuple

from kvtierd.errors import HostError
from kvtierd.host.mounted_paths import look_at
from kvtierd.host.view import HostView
from kvtierd.models.cache import read_model_cache
from kvtierd.models.embedding import has_embedding_architecture, has_pooling_module
from kvtierd.plan.inventory import Inventory
from kvtierd.plan.keys import path_on_host
from kvtierd.plan.model_cache import ModelCache
from kvtierd.settings import Settings


class _ModelFacts(NamedTuple):
    cache: ModelCache = ModelCache()
    embedding_file: str = ""


# The last answer for each model stands in while its mount hangs, so that the plan of a running engine stays the same.
_LAST_FACTS: dict[str, _ModelFacts] = {}


async def with_model_facts(
    inventory: Inventory, settings: Settings, host: HostView, seconds: float | None
) -> Inventory:
    """Reads all model directories at once. One that does not answer within ``seconds`` becomes a problem."""
    problems = []

    async def facts_of(directory: str, user: str | None) -> _ModelFacts:
        try:
            _LAST_FACTS[directory] = await _read(directory, user, host, seconds)
        except HostError as error:
            problems.append(error.message)
        return _LAST_FACTS.get(directory, _ModelFacts())

    readers = _readers(settings)
    answers = await asyncio.gather(*(facts_of(directory, user) for directory, user in readers.items()))
    facts = dict(zip(readers, answers, strict=True))
    caches = {path: f.cache for path, f in facts.items() if f.cache.kind != "unknown"}
    return inventory.model_copy(
        update={
            "hybrid_models": {path: cache.is_hybrid for path, cache in caches.items()},
            "model_caches": caches,
            "embedding_models": {path: f.embedding_file for path, f in facts.items() if f.embedding_file},
            "problems": (*inventory.problems, *sorted(problems)),
        }
    )


def _readers(settings: Settings) -> dict[str, str | None]:
    """The model directories, as written and as the host has them, with the user to read each as."""
    readers = {}
    for engine in (engine for engine in settings.engine if engine.model.startswith("/")):
        # A container's ``user`` runs only its client, and says nothing of what the engine may read.
        user = engine.user if engine.runner == "host" else None
        readers[engine.model] = user
        readers[path_on_host(engine.model, engine.mounts)] = user
    return readers


async def _read(directory: str, user: str | None, host: HostView, seconds: float | None) -> _ModelFacts:
    async def text_of(name: str) -> str:
        path = f"{directory}/{name}"
        if not host.live:
            return host.text(path) or ""
        return (await look_at(path, with_text=True, user=user, seconds=seconds)).text

    config = await text_of("config.json")
    cache = read_model_cache(config)
    if has_embedding_architecture(config):
        return _ModelFacts(cache, "config.json")
    if config and has_pooling_module(await text_of("modules.json")):
        return _ModelFacts(cache, "modules.json")
    return _ModelFacts(cache)
