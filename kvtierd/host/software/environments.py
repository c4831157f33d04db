"""Asks this host and images what units find there: CANN's variables, and an image's own variables, interpreter and packages.

Answers are kept, and the last one stands in when asking fails: a hung dockerd must not change the plan of running units.
"""

import asyncio
import dataclasses
import hashlib
import json
import os
import pwd
from collections.abc import Awaitable, Callable, Mapping, Sequence
from pathlib import Path, PurePosixPath
from typing import Any

from kvtierd.base.accounts import account_for_program, find_account
from kvtierd.base.secrets.redact import redact
from kvtierd.base.state_file import StateFile, StateFormat, as_stored
from kvtierd.base.state_formats import ENVIRONMENTS
from kvtierd.base.tasks import suppress_and_log
from kvtierd.errors import HostError, KvtierError
from kvtierd.host.containers import image_id
from kvtierd.host.mounted_paths import inspect_path
from kvtierd.host.sandbox import run_outside
from kvtierd.host.software.interpreters import PROBE, parse_probe
from kvtierd.host.view import CommandResult, HostView
from kvtierd.plan.docker import IMAGE_CANN_HOME, docker_client_env, hide_variables, query_argv
from kvtierd.plan.environment import (
    CANN_VARIABLE,
    SEARCH_PATHS,
    UnitSettings,
    ascend_root,
    find_start_environment,
)
from kvtierd.plan.inventory import Inventory, StartEnvironment
from kvtierd.plan.runner.homes import IGNORE_WORKING_DIRECTORY
from kvtierd.plan.runner.toolchain import Toolchain
from kvtierd.settings import Settings

Run = Callable[[Sequence[str], float], Awaitable[CommandResult]]
"""Runs a command within so many seconds."""

ASK_SECONDS = 30.0
MAX_CACHED = 32
MAX_NAMES = 500
SERVICE_CACHE = Path("/var/cache/kvtierd")  # kvtierctl has a cache of its own, and falls back on the daemon's

# The show function in _READ_SCRIPTS prints the same bytes.
_MARK = "\0KVTIERD-ENV\0"
# Prints the environment before and after reading the scripts that exist. Without --cxx_abi, ATB's would import torch.
_READ_SCRIPTS = r"""
show() { printf '\0KVTIERD-ENV\0'; for name in $(compgen -e); do printf '%s=%s\0' "$name" "${!name}"; done; }
show
for script; do
    [ -e "$script" ] || continue
    case $script in */atb/*) set -- --cxx_abi=1 ;; *) set -- ;; esac
    . "$script" >&2
done
show
"""
_SHELL_VARIABLES = frozenset({"_", "HOSTNAME", "OLDPWD", "PWD", "SHLVL"})


@dataclasses.dataclass(frozen=True, slots=True)
class EnvironmentProber:
    """Runs commands in the way that the units of these settings are started, but without any card."""

    view: HostView
    settings: Settings
    toolchain: Toolchain
    inventory: Inventory

    def make_runner(
        self, unit: UnitSettings, env: Mapping[str, str], *, user: str | None = None, has_driver: bool = True
    ) -> Run:
        """Returns a function that runs commands with ``env`` where this unit runs; ``user`` is for a unit without one.

        ``has_driver``: a container gets the libraries of the host's driver.
        """
        env = {**self.toolchain.base_env, **env, "ASCEND_RT_VISIBLE_DEVICES": ""}

        async def run_on_host_or_in_image(command: Sequence[str], seconds: float) -> CommandResult:
            who = unit.user or user
            if unit.runner == "host":
                return await self.view.runner.run(command, timeout_seconds=seconds, env=env, user=who)
            argv = query_argv(
                self.toolchain,
                unit,
                command=command,
                env=env,
                ascend=self.inventory.ascend if has_driver else None,
                deadline_seconds=seconds,
            )
            argv, outer = hide_variables(argv, docker_client_env(self.toolchain, env))
            # The extra seconds let the wrapper end the container at its own deadline, before the wrapper is killed.
            return await run_outside(self.view, argv, timeout_seconds=seconds + 5, env=outer, user=who)

        return run_on_host_or_in_image

    async def probe_environments(
        self, packages: Sequence[str], cache: Path, seconds: float = ASK_SECONDS
    ) -> tuple[StartEnvironment, ...]:
        """Probes and returns each distinct start environment of the units, and caches the answers in ``cache``.

        Runs CANN's scripts, and a container for each new or changed image. A failed probe gives the last answer with a
        ``problem``.

        A recorded host has no environments. ``packages`` are the distributions whose version is wanted.
        """
        if not self.view.live:
            return ()
        units: list[UnitSettings] = [self.settings.meta] if self.settings.has_pool else []
        units += self.settings.engine
        starts = [(find_start_environment(self.settings, u, None), u) for u in units]
        places = {json.dumps(start.full_key): (start, unit) for start, unit in starts}
        cache_file, cached = load_cached_answers(cache, ENVIRONMENTS)

        new: dict[str, Any] = {}

        async def probe_environment(
            key: str, start: StartEnvironment, unit: UnitSettings
        ) -> StartEnvironment:
            """Returns one environment, probed or cached, and notes a new answer for the cache.

            On an error it returns the last answer with the problem.
            """
            # The host is asked every time, and an image only when its stamp has changed.
            stamp, last = _parse_cache_entry(cached.get(key))
            try:
                if not start.image:
                    start = await asyncio.to_thread(self._with_host_defaults, start)
                    start = await self._with_host_cann(start, unit, seconds)
                else:
                    docker = self.toolchain.docker or "docker"
                    current_image_id = await asyncio.to_thread(image_id, start.image, docker, unit.user)
                    start = start.model_copy(update={"image_id": current_image_id})
                    cached_stamp = stamp
                    stamp = await _image_stamp(start, packages)
                    if last is not None and cached_stamp == stamp:
                        return last
                    start = await self._probe_image(start, unit, packages, seconds)
            except HostError as error:
                return (last or start).model_copy(update={"problem": error.message})
            entry = {"stamp": stamp, "answer": start.model_dump(mode="json")}
            if entry != cached.get(key) and (start.image or start.cann_env):
                new[key] = entry
            return start

        answers = await asyncio.gather(*(probe_environment(key, *place) for key, place in places.items()))
        if new:
            # The places in use sort last, so a full cache drops the others first.
            to_store = sorted((cached | new).items(), key=lambda item: item[0] in places)[-MAX_CACHED:]
            # After a failure they are asked again next time.
            with suppress_and_log("caching the units' environments", KvtierError):
                await asyncio.to_thread(cache_file.write, dict(to_store))
        return tuple(answers)

    def _with_host_defaults(self, start: StartEnvironment) -> StartEnvironment:
        """Returns ``start`` with the user's ``HOME`` as its environment, and the names in the host's root directory."""
        env = {}
        # A missing user is reported when the unit starts.
        with suppress_and_log("looking up a unit's user", HostError, KeyError):
            uid = find_account(start.user).owner[0] if start.user else os.geteuid()
            env["HOME"] = pwd.getpwuid(uid).pw_dir
        return start.model_copy(update={"env": env, "names": tuple(self.view.names("/"))})

    async def _with_host_cann(
        self, start: StartEnvironment, unit: UnitSettings, seconds: float
    ) -> StartEnvironment:
        """Runs the host's CANN scripts and returns ``start`` with their variables. Raises ``HostError``.

        Without CANN, and in emulation, ``start`` is returned unchanged.
        """
        home = start.cann_home or self.inventory.ascend.cann_home
        if home is None or self.settings.node.series == "emulated":
            return start
        scripts = cann_scripts(home, {})
        if start.cann_home:
            scripts = await self._find_scripts_of_chosen_cann(home)
        # Root does not run what another user can change.
        owner = next(filter(None, map(account_for_program, scripts)), None)
        run = self.make_runner(unit, start.env, user=str(owner.owner[0]) if owner else None)
        cann_env = await source_scripts(run, scripts, seconds)
        if CANN_VARIABLE not in cann_env:
            who = f" for the user {unit.user}" if unit.user else ""
            raise HostError(f"{scripts[0]} does not set {CANN_VARIABLE}{who}", code="host.cann-scripts")
        if start.cann_home:
            cann_env = _pin_version(cann_env, home)
        return start.model_copy(update={"cann_env": cann_env})

    async def _find_scripts_of_chosen_cann(self, home: str) -> list[str]:
        """Returns the toolkit, compiler and ATB scripts of the CANN in ``home``, with the host's ATB if it has none.

        Raises ``HostError`` if that CANN is not there.
        """
        toolkit, compiler, atb = cann_scripts(home, {})
        for path in (home, toolkit):
            if error_number := (await inspect_path(path)).error_number:
                raise HostError(
                    f"{path}: {os.strerror(error_number)}; correct cann_home in [[engine]], or remove it to use the"
                    " host's newest CANN",
                    code="host.cann-scripts",
                )
        newest = self.inventory.ascend.cann_home
        if newest and (await inspect_path(atb)).error_number:
            *_, atb = cann_scripts(newest, {})
        return [toolkit, compiler, atb]

    async def _probe_image(
        self, start: StartEnvironment, unit: UnitSettings, packages: Sequence[str], seconds: float
    ) -> StartEnvironment:
        """Runs the image and returns ``start`` with its variables (no secrets), CANN and packages.

        Raises ``HostError``.
        """
        run = self.make_runner(unit, {})
        result = await run([start.python, "-c", f"{IGNORE_WORKING_DIRECTORY}\n{PROBE}", *packages], seconds)
        answer = parse_probe(result.stdout)
        if answer is None:
            raise HostError(
                f"{start.python} in the image {start.image} does not answer"
                f" ({describe_query_failure(result)}); the image must have"
                " that interpreter, and its entrypoint must run the command that it is given",
                code="host.image-query",
            )
        masked = redact(answer.env)
        # A value that redact changes holds a secret, and must reach neither the cache nor the inventory.
        env = {n: v for n, v in answer.env.items() if masked[n] == v and n not in _SHELL_VARIABLES}
        scripts = cann_scripts(env.get("ASCEND_HOME_PATH") or IMAGE_CANN_HOME, env)
        cann_env: dict[str, str] = {}
        try:
            cann_env = await source_scripts(run, scripts, seconds)
        except HostError as error:
            if error.stable_code != "host.no-bash":  # an image without bash has no use for the scripts
                raise
        return start.model_copy(
            update={
                "env": env,
                "cann_env": cann_env,
                "names": tuple(sorted(answer.names)[:MAX_NAMES]),
                "as_root": answer.uid == 0,
                "install": answer.to_memcache_install(answer.executable or start.python),
            }
        )


def load_cached_answers(cache: Path, kind: StateFormat) -> tuple[StateFile, dict[str, Any]]:
    """Returns the caller's cache file, and its answers merged over the answers in the daemon's cache."""
    cache_file = StateFile(cache / kind.name, kind)
    answers: dict[str, Any] = StateFile(SERVICE_CACHE / kind.name, kind).load(as_stored, {})
    answers.update(cache_file.load(as_stored, answers))
    return cache_file, answers


def cann_scripts(cann_home: str, env: Mapping[str, str]) -> list[str]:
    """Returns the ``set_env.sh`` paths of the toolkit, of its compiler for Triton (from CANN 8.5), and of ATB.

    The toolkit's and ATB's are left out if ``env`` shows that they have been sourced.
    """
    home = PurePosixPath(cann_home)
    toolkit = home.parent if home.parent.name == "ascend-toolkit" else home
    return [
        *([] if CANN_VARIABLE in env else [f"{toolkit}/set_env.sh"]),
        f"{home}/share/info/ascendnpu-ir/bin/set_env.sh",
        *([] if "ATB_HOME_PATH" in env else [f"{ascend_root(cann_home)}/nnal/atb/set_env.sh"]),
    ]


def _pin_version(cann_env: dict[str, str], cann_home: str) -> dict[str, str]:
    """Returns the variables, pointed at ``cann_home`` if that is a version below ``ascend-toolkit``; else unchanged.

    Up to CANN 8.3, all versions share one script, which names ``latest``.
    """
    exported = cann_env.get("ASCEND_HOME_PATH")
    home = PurePosixPath(cann_home)
    if not exported or home.parent.name != "ascend-toolkit" or home.name == "latest":
        return cann_env
    return {name: value.replace(exported, cann_home) for name, value in cann_env.items()}


async def source_scripts(run: Run, scripts: Sequence[str], seconds: float) -> dict[str, str]:
    """Sources the scripts in bash, and returns the variables that they set; of search paths, the added entries.

    Missing scripts are skipped. Empty and unchanged variables, and the shell's own, are left out.

    Raises:
        HostError: ``host.no-bash``, or ``host.cann-scripts`` when a script hangs or ends the shell.
    """
    result = await run(["bash", "--noprofile", "--norc", "-c", _READ_SCRIPTS, "bash", *scripts], seconds)
    _, *parts = result.stdout.split(_MARK)
    if len(parts) != 2 or not result.ok:
        # 127 is "command not found". If no mark was printed, the missing command is bash itself.
        code = "host.no-bash" if result.code == 127 and not parts else "host.cann-scripts"
        raise HostError(f"CANN's set_env.sh cannot be read: {describe_query_failure(result)}", code=code)
    before, after = (dict(e.split("=", 1) for e in part.split("\0") if "=" in e) for part in parts)
    variables = {}
    for name, value in after.items():
        old_value = before.get(name, "")
        # kvtierd joins these with what was there, and replaces any other variable.
        old_entries = old_value.split(":") if name in SEARCH_PATHS else ()
        entries = dict.fromkeys(entry for entry in value.split(":") if entry and entry not in old_entries)
        new = ":".join(entries) if name.endswith("PATH") else value
        if new and value != old_value and name not in _SHELL_VARIABLES:
            variables[name] = new
    return variables


def describe_query_failure(result: CommandResult) -> str:
    """Returns why a command gave no answer, without its command line."""
    return result.describe_failure() or "it printed something else"


async def _image_stamp(start: StartEnvironment, packages: Sequence[str]) -> str:
    """Returns a hash that changes when an image may answer differently. Raises ``HostError`` if a mount hangs."""
    sources = await asyncio.gather(*(inspect_path(mount.partition(":")[0]) for mount in start.mounts))
    times = [source.modified_ns for source in sources if not source.error_number]
    return hashlib.sha256(json.dumps([start.image_id, packages, times, PROBE]).encode()).hexdigest()[:24]


def _parse_cache_entry(stored: Any) -> tuple[str, StartEnvironment | None]:
    """Returns the stamp and the environment of a cache entry; "" and ``None`` if it is missing or damaged."""
    try:
        return str(stored["stamp"]), StartEnvironment.from_stored(stored["answer"])
    except KeyError, TypeError, ValueError:
        return "", None
