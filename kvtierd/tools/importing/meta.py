"""Decides where and as whom the MetaService and the pool holders of imported engines run. Pure."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from kvtierd.base import memcache_home
from kvtierd.base.wording import join_names
from kvtierd.settings.model import PathsSettings

Table = Mapping[str, Any]

# Options of docker run that say as whom, and with which rights, the image's programs run.
_RIGHTS_OPTIONS: Final = ("--user=", "--group-add=", "--userns=", "--cap-drop=", "--security-opt=")


def choose_meta_runner(engines: Sequence[Table], *, has_pool: bool) -> dict[str, Any]:
    """Returns the ``[meta]`` settings (runner, image, python, user) that give it an engine's MemCache and rights.

    If all engines have one user, these are the first engine's settings, or empty without a pool. With several users,
    only an engine of root is copied; without a suitable one, or without a pool, the interpreter is MemCache's own.
    """
    if len(_distinct_users(engines)) == 1:
        return _runner_settings(engines[0]) if has_pool else {}
    # Every engine on the host loads MemCache's libraries from [meta] python, or else from any engine's interpreter.
    # With several users, these must be root's, even without a pool.
    if not has_pool:
        return {"python": memcache_home.PYTHON}
    on_host = [engine for engine in engines if "image" not in engine]
    for engine in on_host:
        if "user" not in engine:
            return {"python": memcache_home.PYTHON} | _runner_settings(engine)
    for engine in engines:
        if "user" not in engine and len(_distinct_users(on_host)) <= 1:
            return _runner_settings(engine)
    return {
        "python": memcache_home.PYTHON,
        "user": next(engine["user"] for engine in engines if "user" in engine),
    }


def meta_user_remarks(meta: Table, engines: Sequence[Table]) -> Iterator[str]:
    """Yields a remark if the engines have different users, and one if MemCache's containers do not run as root."""
    users = _distinct_users(engines)
    if len(users) > 1:
        yield (
            f"the engines run as different users ({join_names(users)}), and MemCache as {meta.get('user', 'root')};"
            " give [meta] and all engines that share the pool one user, and [meta] a python that they all trust"
        )
    if user := container_user_of(meta):
        logs = f"{PathsSettings().logs}/memcache"
        yield (
            f"MemCache's containers get the engine's user {user}, which must be able to write their logs:"
            f" mkdir -p {logs}; setfacl -m u:{user if user.isdecimal() else 'UID'}:rwx {logs}"
        )


def container_user_of(unit: Table) -> str:
    """Returns the name or number in ``--user`` of a unit's container; "" for root or the image's own user."""
    user = ""
    for word in unit.get("docker_args", ()):
        if word.startswith("--user="):
            user = word.removeprefix("--user=").partition(":")[0]
    return "" if user in {"root", "0"} else user


def _distinct_users(engines: Sequence[Table]) -> list[str]:
    """Returns each user of the engines once; an engine without ``user`` counts as root."""
    return list(dict.fromkeys(engine.get("user", "root") for engine in engines))


def _runner_settings(engine: Table) -> dict[str, Any]:
    """Returns the engine's runner, image, python and user, and those ``docker_args`` that set rights."""
    runner = {key: value for key, value in engine.items() if key in {"runner", "image", "python", "user"}}
    if options := [word for word in engine.get("docker_args", ()) if word.startswith(_RIGHTS_OPTIONS)]:
        runner["docker_args"] = options
    return runner
