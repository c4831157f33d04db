"""Makes one ``[[engine]]`` table from an engine that import has found."""

from __future__ import annotations

import dataclasses
import posixpath
import re
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from kvtierd.base.secrets.redact import redact
from kvtierd.command_lines.imported import EngineCommand, ImportedEngine
from kvtierd.drivers import BoundedDriver
from kvtierd.importing.container import container_dies, container_settings, published
from kvtierd.importing.found import FoundEngine, unknown_error
from kvtierd.importing.owners import read_as, read_as_process
from kvtierd.importing.rights import reader_of
from kvtierd.plan.keys import path_on_host

VISIBLE_DEVICES: Final = "ASCEND_RT_VISIBLE_DEVICES"
LOCAL_CONF: Final = "MMC_LOCAL_CONFIG_PATH"
OWN_VARIABLES: Final = {
    VISIBLE_DEVICES: "kvtierd sets it from devices; in a container the driver numbers them from 0",
    "ASCEND_VISIBLE_DEVICES": "kvtierd gives the container its devices and extra_devices",
    LOCAL_CONF: "kvtierd writes MemCache's files",
    "MMC_META_CONFIG_PATH": "kvtierd writes MemCache's files",
}


@dataclasses.dataclass(slots=True)
class EngineTable:
    """An imported engine.

    Attributes:
        table: Its settings.
        secrets: Its ``args`` and ``env`` with secrets, which are not in ``table``.
        secret_files: The content of the files that ``table`` names, by path.
        dies: The driver's numbers of all dies in its old container; ``None`` if no container limited them.
    """

    found: FoundEngine
    imported: ImportedEngine
    table: dict[str, Any]
    secrets: dict[str, dict[str, Any]]
    secret_files: dict[str, str]
    remarks: list[str]
    dies: list[int] | None


def read_engine_file(engine: FoundEngine, mounts: Collection[str], path: str) -> str | None:
    """A file as the engine sees it; ``None`` if it may not read it, or this host cannot tell."""
    path = posixpath.join(engine.directory, path)
    if not path.startswith("/"):
        return None
    if engine.pid:
        return read_as_process(engine.pid, engine.process_ids, path)
    on_host = path_on_host(path, tuple(mounts))
    shared = engine.container is None or on_host != path or engine.container.binds(path)
    text = read_as(reader_of(engine), on_host) if shared else None
    if text is not None:
        engine.files_read.append(Path(on_host))
    return text


def engine_table(
    engine: FoundEngine,
    drivers: Mapping[str, BoundedDriver],
    taken_names: Collection[str],
    secret_directory: str,
) -> EngineTable:
    """Asks the drivers to convert the command. Raises ``KvtierError`` (``import.unknown``) if it cannot be understood."""
    remarks = list(engine.remarks)
    try:
        container = container_settings(engine.container, remarks) if engine.container else {}
        command = _command_with_files(engine, container.get("mounts", ()))
        # The driver is asked twice: its first answer gives the name, which the files for secrets carry.
        plugin, first = next(_conversions(command, drivers))
        name = _name(first, taken_names)
        stem = f"{secret_directory}/{name}"
        imported = drivers[plugin].import_command(command.model_copy(update={"secret_stem": stem})) or first
        settings = {key: value for key, value in imported.settings.items() if value is not None}
        settings |= _address(engine, settings) | {"model": _model(engine, str(settings["model"]))}
        dies = container_dies(engine.container, dict(engine.env)) if engine.container else None
        devices = _devices(engine, dies, imported.workers)
    except ValueError as error:
        raise unknown_error([f"{engine.where}: {error}"]) from None
    python = str(settings.pop("python", ""))
    args = settings.pop("args", {})
    python = python if python.startswith("/") else engine.python
    env = {
        k: v for k, v in engine.env.items() if k not in OWN_VARIABLES and k not in imported.moved_variables
    }
    secret_files = dict(imported.secret_files)
    table = {"name": name, "plugin": plugin, **settings, "devices": devices, **container}
    if python:
        table["python"] = python
    if engine.user:
        table["user"] = engine.user
    if imported.api_key:
        table["api_key_file"] = f"{stem}.key"
        secret_files[f"{stem}.key"] = imported.api_key

    secrets = {}
    for part, values in (("args", args), ("env", env)):
        secret_values = {key: value for key, value in values.items() if _has_secret({key: value})}
        table[part] = {key: value for key, value in values.items() if key not in secret_values}
        if secret_values:
            secrets[part] = secret_values
    if secrets:
        names = ", ".join(key for values in secrets.values() for key in values)
        remarks.append(f"{names}: kept in a file of mode 0600, but systemctl show gives it to every user")

    wrappers = [word for word in engine.argv if posixpath.basename(word) in {"numactl", "taskset"}]
    if wrappers:
        remarks.append(f"{wrappers[0]} is left out; write cpus in [[engine]] for the same effect")
    return EngineTable(engine, imported, table, secrets, secret_files, [*remarks, *imported.remarks], dies)


def _command_with_files(engine: FoundEngine, mounts: Collection[str]) -> EngineCommand:
    """The command, with the text of each readable ``@FILE`` that it names."""
    references = {word[word.index("@") :] for word in engine.argv if re.match(r"(--[\w-]+=)?@", word)}
    files = {}
    for reference in references:
        if text := read_engine_file(engine, mounts, reference.removeprefix("@")):
            files[reference] = text
    return EngineCommand(argv=engine.argv, env=dict(engine.env), files=files)


def _conversions(
    command: EngineCommand, drivers: Mapping[str, BoundedDriver]
) -> Iterator[tuple[str, ImportedEngine]]:
    """Yields the name and the answer of each driver that recognises the command."""
    for plugin, driver in drivers.items():
        if imported := driver.import_command(command):
            yield plugin, imported


def _has_secret(values: dict[str, Any]) -> bool:
    return bool(redact(values) != values)


def _name(imported: ImportedEngine, taken: Collection[str]) -> str:
    """Names the engine after its model, with a number if that name is taken."""
    served = imported.options.get("served-model-name") or [str(imported.settings["model"])]
    model_name = posixpath.basename(served[0].rstrip("/")).lower()
    base = re.sub(r"[^a-z0-9._-]+", "-", model_name).strip("-._")[:40] or "engine"
    name = base
    number = 1
    while name in taken:
        number += 1
        name = f"{base}-{number}"
    return name


def _address(engine: FoundEngine, settings: Mapping[str, Any]) -> dict[str, Any]:
    """Where clients reach the engine."""
    if not isinstance(settings.get("port"), int):
        raise ValueError(f"{settings.get('port')!r} is not a port")
    published_address = published(engine.container, settings["port"]) if engine.container else None
    host, port = published_address or (settings["host"], settings["port"])
    return {"host": "127.0.0.1" if host == "localhost" else host, "port": port}


def _model(engine: FoundEngine, model: str) -> str:
    """An absolute path for a relative one; a hub's name stays."""
    path = posixpath.normpath(posixpath.join(engine.directory, model))
    is_directory = engine.directory and read_engine_file(engine, (), f"{path}/config.json") is not None
    if model.startswith("/") or not (model.startswith(".") or is_directory):
        return model
    if not engine.directory:
        raise ValueError(
            f"the model {model} is relative to a directory that is not known; write its absolute path"
        )
    return path


def _devices(engine: FoundEngine, dies: list[int] | None, workers: int | None) -> list[int]:
    """The host's numbers of the dies that the engine uses: the first that it sees, one for each worker."""
    visible = engine.env.get(VISIBLE_DEVICES, "")
    if not visible:
        if dies is None and workers is None:
            raise ValueError(f"the command does not tell how many devices it uses; set {VISIBLE_DEVICES}")
        if not dies:
            dies = list(range(min(workers or 1, 64)))
        return dies[: workers or None]
    if not re.fullmatch(r" *[0-9]{1,2}( *, *[0-9]{1,2})*,? *", visible):
        raise ValueError(f"{VISIBLE_DEVICES} is {visible!r}, not a list of numbers")
    numbers = [int(number) for number in re.findall(r"[0-9]+", visible)]
    # A container numbers its dies from 0. Numbers that are too large for that are taken as the host's own.
    if dies is not None and max(numbers) < len(dies):
        numbers = [dies[number] for number in numbers]
    elif dies is not None and not set(numbers) <= set(dies):
        raise ValueError(f"{VISIBLE_DEVICES} is {visible}, but the container has only the devices {dies}")
    return numbers[: workers or None]
