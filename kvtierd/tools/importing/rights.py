"""Keeps what is imported within the rights of the user that it came from."""

import contextlib
import dataclasses
import os
import stat
from pathlib import Path

from kvtierd.base.accounts import Account, find_account, find_non_root_writer
from kvtierd.errors import HostError
from kvtierd.host.software.environments import cann_scripts
from kvtierd.plan.engines.identity import path_on_host
from kvtierd.plan.environment import SEARCH_PATHS
from kvtierd.settings import EngineSettings, Settings
from kvtierd.tools.importing.found_engine import FoundEngine
from kvtierd.tools.importing.owners import find_other_owner, is_world_readable, read_as_account, rights_error


def find_other_author(engine: FoundEngine) -> tuple[Account, Path] | None:
    """Returns the user, besides root and the caller, who can change a source of the engine, and that source.

    Returns ``None`` if there is no such user.

    Raises:
        KvtierError: ``import.rights``: there are several such users.
    """
    authors = {owner.name: (owner, file) for file in engine.sources if (owner := find_other_owner(file))}
    if len(authors) > 1:
        raise rights_error(
            ", and ".join(f"user {name} can change {file}" for name, (_, file) in authors.items())
        )
    return next(iter(authors.values()), None)


def find_engine_account(engine: FoundEngine | EngineSettings) -> Account | None:
    """Returns the account of the engine's user; ``None`` if it names no user, or this host lacks the account."""
    with contextlib.suppress(HostError):
        return find_account(engine.user) if engine.user else None
    return None


def find_reading_account(engine: FoundEngine) -> Account | None:
    """Returns the account with whose rights the files named by a script's engine are read; ``None``: the caller.

    That is the other user who can change the script, or else, if the caller is root, the engine's user.
    """
    if author := find_other_author(engine):
        return author[0]
    return find_engine_account(engine) if os.geteuid() == 0 else None


def restrict_to_author(engine: FoundEngine) -> FoundEngine:
    """Returns the engine set to run as the other user who can change its files, even if they ask for root.

    Without such a user, the engine keeps its account. An engine that names a third user is refused.

    Raises:
        KvtierError: ``import.rights``.
    """
    account = find_engine_account(engine)
    if account is not None and account.owner[0] == 0:
        engine = dataclasses.replace(engine, user="")
    author = find_other_author(engine)
    if author is None:
        return engine
    owner, file = author
    if not engine.user:
        runner = "docker's client" if engine.container else "it"
        remark = (
            f"{runner} runs as {owner.name} and not as root, since user {owner.name} can change {file};"
            " for root, read that file, copy it to /root and import the copy"
        )
        return dataclasses.replace(engine, user=owner.name, remarks=(*engine.remarks, remark))
    if account is None or account.owner[0] != owner.owner[0]:
        raise rights_error(
            f"{engine.where}: it runs as {engine.user}, but user {owner.name} can change {file}"
        )
    return engine


def check_safe_to_probe(engine: FoundEngine) -> None:
    """Raises ``KvtierError`` (``import.rights``) if another user's interpreter or image would run as the caller.

    That is so if the caller is not root, and another user can change a source of the engine.
    """
    if os.geteuid() != 0 and (author := find_other_author(engine)):
        owner, file = author
        raise rights_error(
            f"user {owner.name} can change {file}, and the interpreter or image in it would be asked with your rights",
            f"run this as root or as {owner.name}, or add --inventory, with which nothing is run",
        )


def sanitize_for_inventory(settings: Settings) -> Settings:
    """Returns the settings without what root would run or read for another user; unchanged for other callers."""
    if os.geteuid() != 0:
        return settings
    return settings.model_copy(update={"engine": tuple(map(_sanitize_engine, settings.engine))})


def _sanitize_engine(engine: EngineSettings) -> EngineSettings:
    """Returns the engine's settings without what root must not use for the inventory.

    Root's engine on the host loses the search path entries and ``cann_home`` that others can change. A container loses
    a model that its user cannot read.
    """
    if engine.runner == "host" and engine.user is None:
        env = dict(engine.env)
        for name in SEARCH_PATHS & env.keys():
            env[name] = ":".join(filter(_is_root_controlled_entry, env[name].split(":")))
        cann_home = (
            engine.cann_home if engine.cann_home and _is_root_controlled_cann(engine.cann_home) else None
        )
        return engine.model_copy(update={"env": env, "cann_home": cann_home})
    # The inventory reads a container's model as root, whoever runs the client.
    if engine.runner == "docker" and (account := find_engine_account(engine)):
        config = path_on_host(f"{engine.model}/config.json", engine.mounts)
        if read_as_account(account, config) is None:
            return engine.model_copy(update={"model": ""})
    return engine


def _is_root_controlled_entry(entry: str) -> bool:
    """Returns whether only root decides what is found in this entry of a search path."""
    if entry.startswith("$"):  # one of kvtierd's or CANN's own paths
        return True
    return entry.startswith("/") and os.access(entry, os.F_OK) and not find_non_root_writer(entry)


def _is_root_controlled_cann(home: str) -> bool:
    """Returns whether only root can change this toolkit's scripts, or create the missing ones."""
    for script in map(Path, cann_scripts(home, {})):
        existing = next(path for path in (script, *script.parents) if os.access(path, os.F_OK))
        if find_non_root_writer(str(existing)) or existing.stat().st_mode & stat.S_IWOTH:
            return False
    return True


def has_private_source(engine: FoundEngine) -> bool:
    """Returns whether the engine comes from a process's environment, or a file that not every user can read."""
    return bool(engine.pid) or not all(map(is_world_readable, (*engine.sources, *engine.files_read)))
