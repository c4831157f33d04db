"""Makes one ``[[engine]]`` table from an engine that import has found."""

from __future__ import annotations

import dataclasses
import posixpath
import re
from collections.abc import Collection, Mapping
from typing import Any, Final

from kvtierd.base.secrets.redact import redact
from kvtierd.command_lines.imported import EngineCommand, ImportedEngine
from kvtierd.drivers import BoundedDriver
from kvtierd.importing.container import container_dies, container_settings, published
from kvtierd.importing.found import FoundEngine, read_small, unknown_error
from kvtierd.plan.keys import path_on_host

VISIBLE_DEVICES: Final = "ASCEND_RT_VISIBLE_DEVICES"
LOCAL_CONF: Final = "MMC_LOCAL_CONFIG_PATH"
OWN_VARIABLES: Final = {
    VISIBLE_DEVICES: "kvtierd sets it from devices; in a container the driver numbers them from 0",
    "ASCEND_VISIBLE_DEVICES": "kvtierd gives the container the engine's devices",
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
    """

    found: FoundEngine
    imported: ImportedEngine
    table: dict[str, Any]
    secrets: dict[str, dict[str, Any]]
    secret_files: dict[str, str]
    remarks: list[str]


def read_engine_file(found: FoundEngine, mounts: Collection[str], path: str) -> str | None:
    """A file as the engine sees it; ``None`` if this host cannot tell."""
    if not (path := posixpath.join(found.directory, path)).startswith("/"):
        return None
    if found.pid:
        return read_small(f"/proc/{found.pid}/root{path}")
    on_host = path_on_host(path, tuple(mounts))
    shared = found.container is None or on_host != path or found.container.binds(path)
    return read_small(on_host) if shared else None


def engine_table(
    found: FoundEngine,
    drivers: Mapping[str, BoundedDriver],
    taken_names: Collection[str],
    secret_directory: str,
) -> EngineTable:
    """Asks the drivers to convert the command. Raises ``KvtierError`` (``import.unknown``) if it cannot be understood."""
    remarks = list(found.remarks)
    try:
        container = container_settings(found.container, remarks) if found.container else {}
        named = {word[word.index("@") :] for word in found.argv if re.match(r"(--[\w-]+=)?@", word)}
        files = {name: read_engine_file(found, container.get("mounts", ()), name[1:]) for name in named}
        command = EngineCommand(
            argv=found.argv, env=dict(found.env), files={k: v for k, v in files.items() if v}
        )
        plugin, first = next(
            (n, made) for n, driver in drivers.items() if (made := driver.import_command(command))
        )
        name = _name(first, taken_names)
        stem = f"{secret_directory}/{name}"
        imported = drivers[plugin].import_command(command.model_copy(update={"secret_stem": stem})) or first
        own = {key: value for key, value in imported.settings.items() if value is not None}
        own |= _address(found, own) | {"model": _model(found, str(own["model"]))}
        devices = _devices(found, imported.workers)
    except ValueError as error:
        raise unknown_error([f"{found.where}: {error}"]) from None
    python = str(own.pop("python", ""))
    args = own.pop("args", {})
    python = python if python.startswith("/") else found.python
    env = {k: v for k, v in found.env.items() if k not in OWN_VARIABLES and k not in imported.moved_variables}
    parts = {"args": args, "env": env}
    secrets = {
        part: {k: v for k, v in values.items() if redact({k: v}) != {k: v}} for part, values in parts.items()
    }
    secrets = {part: values for part, values in secrets.items() if values}
    secret_files = imported.secret_files | ({f"{stem}.key": imported.api_key} if imported.api_key else {})
    optional = {"python": python, "user": found.user, "api_key_file": imported.api_key and f"{stem}.key"}
    table = {"name": name, "plugin": plugin, **own, "devices": devices, **container}
    table |= {key: value for key, value in optional.items() if value}
    table |= {
        part: {k: v for k, v in values.items() if k not in secrets.get(part, ())}
        for part, values in parts.items()
    }
    if names := [name for values in secrets.values() for name in values]:
        remarks.append(
            f"{', '.join(names)}: kept in a file of mode 0600, but systemctl show gives it to every user"
        )
    if wrapper := next(
        (word for word in found.argv if posixpath.basename(word) in {"numactl", "taskset"}), None
    ):
        remarks.append(f"{wrapper} is left out; write cpus in [[engine]] for the same effect")
    return EngineTable(found, imported, table, secrets, secret_files, [*remarks, *imported.remarks])


def _name(imported: ImportedEngine, taken: Collection[str]) -> str:
    served = imported.options.get("served-model-name") or [str(imported.settings["model"])]
    base = (
        re.sub(r"[^a-z0-9._-]+", "-", posixpath.basename(served[0].rstrip("/")).lower()).strip("-._")[:40]
        or "engine"
    )
    return next(
        name
        for number in range(1, len(taken) + 2)
        if (name := f"{base}-{number}" if number > 1 else base) not in taken
    )


def _address(found: FoundEngine, own: Mapping[str, Any]) -> dict[str, Any]:
    """Where clients reach the engine."""
    if not isinstance(own.get("port"), int):
        raise ValueError(f"{own.get('port')!r} is not a port")
    host, port = (found.container and published(found.container, own["port"])) or (own["host"], own["port"])
    return {"host": "127.0.0.1" if host == "localhost" else host, "port": port}


def _model(found: FoundEngine, model: str) -> str:
    """An absolute path for a relative one; a hub's name stays."""
    path = posixpath.normpath(posixpath.join(found.directory, model))
    is_directory = found.directory and read_engine_file(found, (), f"{path}/config.json") is not None
    if model.startswith("/") or not (model.startswith(".") or is_directory):
        return model
    if not found.directory:
        raise ValueError(
            f"the model {model} is relative to a directory that is not known; write its absolute path"
        )
    return path


def _devices(found: FoundEngine, workers: int | None) -> list[int]:
    """The host's numbers of the dies that the engine uses: the first that it sees, one for each worker."""
    dies = container_dies(found.container, dict(found.env)) if found.container else None
    if not (visible := found.env.get(VISIBLE_DEVICES, "")):
        if dies is None and workers is None:
            raise ValueError(f"the command does not tell how many devices it uses; set {VISIBLE_DEVICES}")
        return (dies or list(range(min(workers or 1, 64))))[: workers or None]
    if not re.fullmatch(r" *[0-9]{1,2}( *, *[0-9]{1,2})*,? *", visible):
        raise ValueError(f"{VISIBLE_DEVICES} is {visible!r}, not a list of numbers")
    numbers = [int(number) for number in re.findall(r"[0-9]+", visible)]
    if dies is not None and max(numbers) < len(dies):
        numbers = [dies[number] for number in numbers]
    elif dies is not None and not set(numbers) <= set(dies):
        raise ValueError(f"{VISIBLE_DEVICES} is {visible}, but the container has only the devices {dies}")
    return numbers[: workers or None]
