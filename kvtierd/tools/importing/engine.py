"""Makes one ``[[engine]]`` table from an engine that import has found."""

import dataclasses
import functools
import itertools
import posixpath
import re
import shutil
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from kvtierd.base.secrets.redact import redact
from kvtierd.command_lines.engine import read_line
from kvtierd.command_lines.imported import EngineCommand, ImportedEngine
from kvtierd.command_lines.shebang import parse_interpreter
from kvtierd.drivers import BoundedDriver
from kvtierd.plan.engines.identity import path_on_host
from kvtierd.tools.importing.container import (
    container_dies,
    container_settings,
    find_published_address,
    port_remarks,
)
from kvtierd.tools.importing.found_engine import FoundEngine, unknown_input_error
from kvtierd.tools.importing.owners import read_as_account, read_as_process
from kvtierd.tools.importing.relative_paths import ABSOLUTE_PATH_REASON, RelativePathResolver
from kvtierd.tools.importing.rights import find_reading_account
from kvtierd.tools.importing.setup_commands import SYSTEM_PATH

VISIBLE_DEVICES: Final = "ASCEND_RT_VISIBLE_DEVICES"
LOCAL_CONF_VARIABLE: Final = "MMC_LOCAL_CONFIG_PATH"
DRAM_SIZE_VARIABLE: Final = "MMC_LOCAL_SERVICE_DRAM_SIZE"  # from MemCache 1.5 on, it overrides the file
_LOOPBACK: Final = "127.0.0.1"
_MAX_FILE_VARIABLES: Final = 16
MANAGED_VARIABLES: Final = {
    VISIBLE_DEVICES: "kvtierd sets it from devices; in a container the driver numbers them from 0",
    "ASCEND_VISIBLE_DEVICES": "kvtierd gives the container its devices and extra_devices",
    LOCAL_CONF_VARIABLE: "kvtierd writes MemCache's files",
    DRAM_SIZE_VARIABLE: "kvtierd writes MemCache's files",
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
        rank_ports: The old ports of the data-parallel ranks from which it is joined.
    """

    found: FoundEngine
    imported: ImportedEngine
    table: dict[str, Any]
    secrets: dict[str, dict[str, Any]]
    secret_files: dict[str, str]
    remarks: list[str]
    dies: list[int] | None
    rank_ports: list[int] = dataclasses.field(default_factory=list)


def read_engine_file(engine: FoundEngine, mounts: Collection[str], path: str) -> str | None:
    """Returns a file's text as the engine sees it; ``None`` if it may not read it, or this host cannot tell.

    Unless the engine is a running process, a file that was read is appended to ``engine.files_read``.
    """
    path = posixpath.join(engine.directory, path)
    if not path.startswith("/"):
        return None
    if engine.pid:
        return read_as_process(engine.pid, engine.process_ids, path)
    on_host = path_on_host(path, tuple(mounts))
    shared = engine.container is None or on_host != path or engine.container.binds(path)
    text = read_as_account(find_reading_account(engine), on_host) if shared else None
    if text is not None:
        engine.files_read.append(Path(on_host))
    return text


def build_engine_table(
    engine: FoundEngine,
    drivers: Mapping[str, BoundedDriver],
    taken_names: Collection[str],
    secret_directory: str,
    *,
    keep_store: bool = False,
) -> EngineTable:
    """Converts a found engine to settings with the first driver that recognises its command.

    The engine gets a name outside ``taken_names``. Secrets are returned apart from the table; nothing is written to
    ``secret_directory``.

    Raises ``KvtierError`` (``import.unknown``) if the command cannot be understood.
    """
    remarks = list(engine.remarks)
    try:
        container = container_settings(engine.container, remarks) if engine.container else {}
        mounts = container.get("mounts", ())
        paths = RelativePathResolver(engine, functools.partial(_is_readable_file, engine, mounts), remarks)
        command = _load_engine_command(engine, mounts, paths)
        command = command.model_copy(
            update={"keep_store": keep_store, "local_ranks": 1 + len(engine.further_ranks)}
        )
        # The driver is asked twice: its first answer gives the name, which the files for secrets carry.
        plugin, first = next(_convert_with_drivers(command, drivers))
        name = _choose_engine_name(first, taken_names)
        stem = f"{secret_directory}/{name}"
        imported = drivers[plugin].import_command(command.model_copy(update={"secret_stem": stem})) or first
        imported = _with_absolute_paths(imported, drivers[plugin], paths)
        settings = {key: value for key, value in imported.settings.items() if value is not None}
        if engine.container:
            remarks += port_remarks(engine.container, settings.get("port", 0))
        settings |= _address_settings(engine, settings)
        dies = container_dies(engine.container, dict(engine.env)) if engine.container else None
        devices = _used_devices(engine, dies, imported)
    except ValueError as error:
        raise unknown_input_error([f"{engine.where}: {error}", *engine.missing_arguments]) from None
    python = str(settings.pop("python", ""))
    args = settings.pop("args", {})
    python = _find_interpreter(engine, python, mounts, remarks)
    env = {
        k: v
        for k, v in engine.env.items()
        if k not in MANAGED_VARIABLES and k not in imported.moved_variables
    }
    paths.remark_on_variables(env)
    secret_files = dict(imported.secret_files)
    table = {"name": name, "plugin": plugin, **settings, "devices": devices, **container, **engine.settings}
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
        remarks.append(f"{names}: kept in a file of mode 0600")

    built = EngineTable(engine, imported, table, secrets, secret_files, [*remarks, *imported.remarks], dies)
    if engine.further_ranks:
        _add_ranks(
            built, [build_engine_table(rank, drivers, (), secret_directory) for rank in engine.further_ranks]
        )
    return built


def _add_ranks(first: EngineTable, further: Sequence[EngineTable]) -> None:
    """Gives the first rank's table the cards of the further ranks, and records the ports of all."""
    ranks = (first, *further)
    first.rank_ports = [rank.table["port"] for rank in ranks]
    first.table["devices"] = sorted(device for rank in ranks for device in rank.table["devices"])
    if first.dies is not None:
        first.dies = sorted({die for rank in ranks for die in rank.dies or ()})


def _is_readable_file(engine: FoundEngine, mounts: Collection[str], path: str) -> bool:
    """Returns whether the engine can read the file as text; false for a binary or oversized file."""
    return _read_file_unrecorded(engine, mounts, path) is not None


def _read_file_unrecorded(engine: FoundEngine, mounts: Collection[str], path: str) -> str | None:
    """Reads like ``read_engine_file`` without adding to ``files_read``, for a file from which no secret is taken."""
    return read_engine_file(dataclasses.replace(engine, files_read=[]), mounts, path)


def _find_interpreter(
    engine: FoundEngine, from_driver: str, mounts: Collection[str], remarks: list[str]
) -> str:
    """Returns the engine's interpreter; "" for the default one.

    ``from_driver`` is the interpreter in the command; unless that is an absolute path, returns ``engine.python``. For a
    program such as ``/opt/bin/vllm`` it is only a guess, so the program's shebang decides. If the guess must do, a
    remark is added.
    """
    if not from_driver.startswith("/"):
        return engine.python
    if from_driver in engine.argv:
        return from_driver
    program = engine.argv[0]
    text = _read_file_unrecorded(engine, mounts, program)
    named = parse_interpreter(text or "")
    if named.startswith("/"):
        return named
    if named and (on_path := engine.python or _find_on_engine_path(engine, named)):
        return on_path
    problem = "cannot be read here" if text is None else "does not name the path of its Python"
    remarks.append(
        f"{program} {problem}, so {from_driver} is assumed; if another Python runs it, write that as python in"
        " [[engine]] and [meta]"
    )
    return from_driver


def _find_on_engine_path(engine: FoundEngine, name: str) -> str | None:
    """Returns the program's path in the engine's ``PATH``; ``None`` if it is missing, or for a container."""
    if engine.container is not None:
        return None
    path = engine.env.get("PATH", SYSTEM_PATH)
    for reference in ("$PATH", "${PATH}"):
        path = path.replace(reference, SYSTEM_PATH)
    directories = filter(posixpath.isabs, path.split(":"))
    return shutil.which(name, path=":".join(directories))


def _load_engine_command(
    engine: FoundEngine, mounts: Collection[str], paths: RelativePathResolver
) -> EngineCommand:
    """Returns the engine's command with the text of each readable file that ``EngineCommand.files`` describes.

    Raises ``ValueError`` if the file of ``--config`` cannot be read.
    """
    references = {word[word.index("@") :] for word in engine.argv if re.match(r"(--[\w-]+=)?@", word)}
    variables = [
        name for name in engine.env if name.endswith("_CONFIG_PATH") and name not in MANAGED_VARIABLES
    ]
    references.update(f"@{engine.env[name]}" for name in variables[:_MAX_FILE_VARIABLES])
    files = {}
    for reference in references:
        if text := read_engine_file(engine, mounts, reference.removeprefix("@")):
            files[reference] = text
    line = read_line(engine.argv, engine.where, "given")
    for option, value in itertools.pairwise(line.words if line else ()):
        if option == "--config":
            path = paths.require_absolute("--config", value)
            if (text := read_engine_file(engine, mounts, path)) is None:
                raise ValueError(
                    f"{path} may set the engine's address, name and key, but it is missing here, not readable for the"
                    " engine's owner, or not UTF-8 text"
                )
            files[value] = text
    return EngineCommand(argv=engine.argv, env=dict(engine.env), files=files)


def _convert_with_drivers(
    command: EngineCommand, drivers: Mapping[str, BoundedDriver]
) -> Iterator[tuple[str, ImportedEngine]]:
    """Yields the name and the answer of each driver that recognises the command."""
    for plugin, driver in drivers.items():
        if imported := driver.import_command(command):
            yield plugin, imported


def _has_secret(values: dict[str, Any]) -> bool:
    return bool(redact(values) != values)


def _choose_engine_name(imported: ImportedEngine, taken: Collection[str]) -> str:
    """Returns a name made from the served name or the model, with a number appended if that name is taken."""
    served = imported.options.get("served-model-name") or [str(imported.settings["model"])]
    model_name = posixpath.basename(served[0].rstrip("/")).lower()
    base = re.sub(r"[^a-z0-9._-]+", "-", model_name).strip("-._")[:40] or "engine"
    name = base
    number = 1
    while name in taken:
        number += 1
        name = f"{base}-{number}"
    return name


def _address_settings(engine: FoundEngine, settings: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the ``host`` and ``port`` at which clients reach the engine.

    A container's engine stays on loopback unless its port was published. ``localhost`` becomes 127.0.0.1.
    Raises ``ValueError`` if the port is not an integer.
    """
    if not isinstance(settings.get("port"), int):
        raise ValueError(f"{settings.get('port')!r} is not a port")
    host = _LOOPBACK if settings["host"] == "localhost" else settings["host"]
    port = settings["port"]
    if engine.container and engine.container.network != "host":
        # A published port does not lead to an engine that listens on its container's loopback.
        was_reachable = host not in {_LOOPBACK, "::1"}
        published_host, port = find_published_address(engine.container, port) or (_LOOPBACK, port)
        host = published_host if was_reachable and published_host != "localhost" else _LOOPBACK
    return {"host": host, "port": port}


def _with_absolute_paths(
    imported: ImportedEngine, driver: BoundedDriver, paths: RelativePathResolver
) -> ImportedEngine:
    """Returns a copy with absolute paths in the model and options, still served under the name that clients use.

    Raises ``ValueError`` if the model or an input would be lost because its directory is unknown.
    """
    old_model = str(imported.settings["model"])
    old_args = imported.settings.get("args") or {}
    model = paths.resolve_model(old_model)
    args = {name: paths.resolve_value(name, value) for name, value in old_args.items()}
    reasons = {"model": ABSOLUTE_PATH_REASON} if model != old_model else {}
    reasons |= imported.reasons | {
        name: ABSOLUTE_PATH_REASON for name in args if args[name] != old_args[name]
    }
    if driver.served_names(model, args) != driver.served_names(old_model, args):
        named_args = args | {"served-model-name": old_model}
        if driver.served_names(model, named_args) == (old_model,):  # the driver knows this option
            args = named_args
            reasons["served-model-name"] = (
                "keeps the name that clients use, although the model's path changes"
            )
    settings = imported.settings | {"model": model, "args": args}
    return imported.model_copy(update={"settings": settings, "reasons": reasons})


def _used_devices(engine: FoundEngine, dies: list[int] | None, imported: ImportedEngine) -> list[int]:
    """Returns the host's numbers of the engine's dies: one for each worker, by default the first that it sees.

    Raises ``ValueError`` if their count is unknown, or an option asks for a die that the engine does not see.
    """
    visible = _visible_devices(engine, dies)
    indexes = imported.device_indexes
    if visible is None and imported.workers is None:
        raise ValueError(f"the command does not tell how many devices it uses; set {VISIBLE_DEVICES}")
    if not visible:
        devices = list(indexes or range(min(imported.workers or 1, 64)))
    elif max(indexes, default=0) >= len(visible):
        raise ValueError(
            f"its options ask for device {max(indexes)}, counted from 0, but it sees only {len(visible)}"
        )
    else:
        devices = [visible[index] for index in indexes] or visible
    return devices[: imported.workers or None]


def _visible_devices(engine: FoundEngine, dies: list[int] | None) -> list[int] | None:
    """Returns the host's numbers of the dies that the engine sees; ``None`` if nothing limits them.

    Raises ``ValueError`` if ``ASCEND_RT_VISIBLE_DEVICES`` is malformed or does not fit the container's ``dies``.
    """
    visible = engine.env.get(VISIBLE_DEVICES, "")
    if not visible:
        return dies
    if not re.fullmatch(r" *[0-9]{1,2}( *, *[0-9]{1,2})*,? *", visible):
        raise ValueError(f"{VISIBLE_DEVICES} is {visible!r}, not a list of numbers")
    numbers = [int(number) for number in re.findall(r"[0-9]+", visible)]
    # A container numbers its dies from 0. Numbers that are too large for that are taken as the host's own.
    if dies is not None and max(numbers) < len(dies):
        numbers = [dies[number] for number in numbers]
    elif dies is not None and not set(numbers) <= set(dies):
        raise ValueError(f"{VISIBLE_DEVICES} is {visible}, but the container has only the devices {dies}")
    return numbers
