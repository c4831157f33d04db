"""Adds to the inventory what the files of the engines' models tell: what they cache, and whether they embed."""

import asyncio
from typing import NamedTuple

from kvtierd.errors import HostError
from kvtierd.host.mounted_paths import inspect_path
from kvtierd.host.view import HostView
from kvtierd.models.cache import read_model_cache
from kvtierd.models.embedding import has_embedding_architecture, has_pooling_module
from kvtierd.plan.engines.identity import path_on_host
from kvtierd.plan.inventory import Inventory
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
    """Returns the inventory with each model's kind of cache and whether the model embeds.

    All model directories are read at once. A directory that does not answer within ``seconds`` becomes a problem.
    """
    problems = []

    async def read_or_recall_facts(directory: str, user: str | None) -> _ModelFacts:
        """Reads and caches the model's facts; on an error, records the problem and returns the last known facts."""
        try:
            _LAST_FACTS[directory] = await _read_model_facts(directory, user, host, seconds)
        except HostError as error:
            problems.append(error.message)
        return _LAST_FACTS.get(directory, _ModelFacts())

    readers = _users_by_model_directory(settings)
    answers = await asyncio.gather(
        *(read_or_recall_facts(directory, user) for directory, user in readers.items())
    )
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


def _users_by_model_directory(settings: Settings) -> dict[str, str | None]:
    """Maps each model directory, as written and as the host has it, to the user to read it as.

    A model that is no absolute path is left out. The user of a container's model is ``None``.
    """
    readers = {}
    for engine in (engine for engine in settings.engine if engine.model.startswith("/")):
        # A container's ``user`` runs only its client, and says nothing of what the engine may read.
        user = engine.user if engine.runner == "host" else None
        readers[engine.model] = user
        readers[path_on_host(engine.model, engine.mounts)] = user
    return readers


async def _read_model_facts(
    directory: str, user: str | None, host: HostView, seconds: float | None
) -> _ModelFacts:
    """Returns the model's kind of cache, and the file that marks the model as embedding; defaults for missing files."""

    async def read_model_file(name: str) -> str:
        path = f"{directory}/{name}"
        if not host.live:
            return host.text(path) or ""
        return (await inspect_path(path, with_text=True, user=user, seconds=seconds)).text

    config = await read_model_file("config.json")
    cache = read_model_cache(config)
    if has_embedding_architecture(config):
        return _ModelFacts(cache, "config.json")
    if config and has_pooling_module(await read_model_file("modules.json")):
        return _ModelFacts(cache, "modules.json")
    return _ModelFacts(cache)
