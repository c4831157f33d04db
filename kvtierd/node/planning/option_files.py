"""Reads the files that engines name with ``config`` in their args, for the planner."""

import asyncio
import os

from kvtierd.base.secrets.redact import redact
from kvtierd.errors import HostError
from kvtierd.host.mounted_paths import inspect_path
from kvtierd.plan.engines.config_file import parse_option_file
from kvtierd.plan.engines.identity import path_on_host
from kvtierd.plan.inventory import Inventory, OptionFile
from kvtierd.settings import EngineSettings, Settings

# The last answer for each path and user stands in while the file is being replaced or its mount hangs, so that the
# plan of a running engine stays the same.
_LAST_READ: dict[tuple[str, str | None], OptionFile] = {}


async def with_option_files(
    inventory: Inventory, settings: Settings, seconds: float | None = None
) -> Inventory:
    """Returns the inventory with each engine's ``config`` file, read with the rights of the engine's user."""
    engines = [engine for engine in settings.engine if isinstance(engine.args.get("config"), str)]
    files = await asyncio.gather(*(_read_option_file(engine, seconds) for engine in engines))
    files_by_engine = {engine.name: file for engine, file in zip(engines, files, strict=True)}
    return inventory.model_copy(update={"option_files": files_by_engine})


async def _read_option_file(engine: EngineSettings, seconds: float | None) -> OptionFile:
    """Reads and caches the engine's options, redacted; on an error, returns the last ones read with the problem.

    Options that are null, "" or [] are dropped. A relative path is a problem.
    """
    path = path_on_host(engine.args["config"], engine.mounts)
    if not path.startswith("/"):
        return OptionFile(problem="its path is not absolute")
    try:
        answer = await inspect_path(path, with_text=True, user=engine.user, seconds=seconds)
        if answer.error_number:
            raise ValueError(os.strerror(answer.error_number))
        options = await asyncio.to_thread(parse_option_file, answer.text)
    except (HostError, ValueError) as error:
        return _LAST_READ.get((path, engine.user), OptionFile()).model_copy(update={"problem": str(error)})
    given = {name: value for name, value in options.items() if value not in (None, [], "")}
    _LAST_READ[path, engine.user] = OptionFile(options=redact(given))
    return _LAST_READ[path, engine.user]
