"""Decides where and as whom the MetaService and the pool holders of imported engines run. Pure."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from kvtierd.base.wording import listed
from kvtierd.settings.model import PathsSettings

Table = Mapping[str, Any]

# Options of docker run that say as whom, and with which rights, the image's programs run.
_RIGHTS_OPTIONS: Final = ("--user=", "--group-add=", "--userns=", "--cap-drop=", "--security-opt=")


def meta_runner(engines: Sequence[Table], *, has_pool: bool) -> dict[str, Any]:
    """The keys of ``[meta]`` that give it the MemCache of an engine, and that engine's rights."""
    if len(_users(engines)) == 1:
        return _runner_of(engines[0]) if has_pool else {}
    # Every engine on the host loads MemCache's libraries from [meta] python, or else from any engine's interpreter.
    # With several users, these must be root's, even without a pool.
    if not has_pool:
        return {"python": sys.executable}
    on_host = [engine for engine in engines if "image" not in engine]
    for engine in on_host:
        if "user" not in engine:
            return {"python": sys.executable} | _runner_of(engine)
    for engine in engines:
        if "user" not in engine and len(_users(on_host)) <= 1:
            return _runner_of(engine)
    return {"python": sys.executable, "user": next(engine["user"] for engine in engines if "user" in engine)}


def meta_remarks(meta: Table, engines: Sequence[Table]) -> Iterator[str]:
    """What the operator must do about the users before the pool works."""
    users = _users(engines)
    if len(users) > 1:
        yield (
            f"the engines run as different users ({listed(users)}), and MemCache as {meta.get('user', 'root')};"
            " give [meta] and all engines that share the pool one user, and [meta] a python that they all trust"
        )
    if user := user_inside(meta):
        logs = f"{PathsSettings().logs}/memcache"
        yield (
            f"MemCache's containers get the engine's user {user}, which must be able to write their logs:"
            f" mkdir -p {logs}; setfacl -m u:{user if user.isdecimal() else 'UID'}:rwx {logs}"
        )


def user_inside(unit: Table) -> str:
    """The name or number in ``--user`` of a unit's container; "" for root or the image's own user."""
    user = ""
    for word in unit.get("docker_args", ()):
        if word.startswith("--user="):
            user = word.removeprefix("--user=").partition(":")[0]
    return "" if user in {"root", "0"} else user


def _users(engines: Sequence[Table]) -> list[str]:
    return list(dict.fromkeys(engine.get("user", "root") for engine in engines))


def _runner_of(engine: Table) -> dict[str, Any]:
    runner = {key: value for key, value in engine.items() if key in {"runner", "image", "python", "user"}}
    if options := [word for word in engine.get("docker_args", ()) if word.startswith(_RIGHTS_OPTIONS)]:
        runner["docker_args"] = options
    return runner
