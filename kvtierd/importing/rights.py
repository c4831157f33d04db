"""Keeps what is imported within the rights of the user that it came from."""

from __future__ import annotations

import contextlib
import dataclasses
import os
import stat
from pathlib import Path

from kvtierd.base.accounts import Account, find_account, who_can_change
from kvtierd.errors import HostError
from kvtierd.host.environments import cann_scripts
from kvtierd.importing.found import FoundEngine
from kvtierd.importing.owners import is_public, other_owner, read_as, rights_error
from kvtierd.plan.environment import SEARCH_PATHS
from kvtierd.plan.keys import path_on_host
from kvtierd.settings import EngineSettings, Settings


def author_of(engine: FoundEngine) -> tuple[Account, Path] | None:
    """The user, other than root and the caller, who can change one of the engine's sources, and that source.

    Raises:
        KvtierError: ``import.rights``: there are several such users.
    """
    authors = {owner.name: (owner, file) for file in engine.sources if (owner := other_owner(file))}
    if len(authors) > 1:
        raise rights_error(
            ", and ".join(f"user {name} can change {file}" for name, (_, file) in authors.items())
        )
    return next(iter(authors.values()), None)


def account_of(engine: FoundEngine | EngineSettings) -> Account | None:
    """The account of the engine's user; ``None`` if it names none, or this host does not have it."""
    with contextlib.suppress(HostError):
        return find_account(engine.user) if engine.user else None
    return None


def reader_of(engine: FoundEngine) -> Account | None:
    """Whose rights count for the files that an engine of a script names; ``None``: the caller's."""
    if author := author_of(engine):
        return author[0]
    return account_of(engine) if os.geteuid() == 0 else None


def within_its_rights(engine: FoundEngine) -> FoundEngine:
    """An engine from another user's file runs as that user, even if the file asks for root.

    Raises:
        KvtierError: ``import.rights``.
    """
    account = account_of(engine)
    if account is not None and account.owner[0] == 0:
        engine = dataclasses.replace(engine, user="")
    author = author_of(engine)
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


def check_can_be_asked(engine: FoundEngine) -> None:
    """Raises ``KvtierError`` (``import.rights``) if another user's interpreter or image would run as the caller."""
    if os.geteuid() != 0 and (author := author_of(engine)):
        owner, file = author
        raise rights_error(
            f"user {owner.name} can change {file}, and the interpreter or image in it would be asked with your rights",
            f"run this as root or as {owner.name}, or add --inventory, with which nothing is run",
        )


def safe_to_ask(settings: Settings) -> Settings:
    """The settings for the inventory, without what root would run or read for another user."""
    if os.geteuid() != 0:
        return settings
    return settings.model_copy(update={"engine": tuple(map(_engine_to_ask, settings.engine))})


def _engine_to_ask(engine: EngineSettings) -> EngineSettings:
    if engine.runner == "host" and engine.user is None:
        env = dict(engine.env)
        for name in SEARCH_PATHS & env.keys():
            env[name] = ":".join(filter(_is_roots, env[name].split(":")))
        cann_home = engine.cann_home if engine.cann_home and _is_roots_cann(engine.cann_home) else None
        return engine.model_copy(update={"env": env, "cann_home": cann_home})
    # The inventory reads a container's model as root, whoever runs the client.
    if engine.runner == "docker" and (account := account_of(engine)):
        config = path_on_host(f"{engine.model}/config.json", engine.mounts)
        if read_as(account, config) is None:
            return engine.model_copy(update={"model": ""})
    return engine


def _is_roots(entry: str) -> bool:
    """Whether only root decides what is found in this entry of a search path."""
    if entry.startswith("$"):  # one of kvtierd's or CANN's own paths
        return True
    return entry.startswith("/") and os.access(entry, os.F_OK) and not who_can_change(entry)


def _is_roots_cann(home: str) -> bool:
    """Whether only root can change this toolkit's scripts, or create those that are missing."""
    for script in map(Path, cann_scripts(home, {})):
        existing = next(path for path in (script, *script.parents) if os.access(path, os.F_OK))
        if who_can_change(str(existing)) or existing.stat().st_mode & stat.S_IWOTH:
            return False
    return True


def is_private(engine: FoundEngine) -> bool:
    """Whether it comes from something that not every user can read, such as a process's environment."""
    return bool(engine.pid) or not all(map(is_public, (*engine.sources, *engine.files_read)))
