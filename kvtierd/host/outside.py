"""Runs a command outside the sandbox of kvtierd's services, as a transient service of systemd.

The Ascend driver takes every mount namespace but the host's for a container, and gives it each card that it opens until
the namespace ends. So the driver's tools must not run in the sandbox, and programs that need more rights cannot.
"""

from __future__ import annotations

import asyncio
import dataclasses
import os
import re
import shutil
from collections.abc import Mapping, Sequence
from pathlib import Path

from kvtierd.base.accounts import runs_as
from kvtierd.base.memory_file import memory_file
from kvtierd.errors import HostError
from kvtierd.host.view import CommandResult, HostView

DRIVER_TOOLS = ("npu-smi", "hccn_tool")
# Its bit in the capability masks of /proc/PID/status.
_CAP_SYS_ADMIN = 21
_SEARCH_PATHS = ("PATH", "LD_LIBRARY_PATH")


def is_sandboxed(view: HostView) -> bool:
    """Whether we are root under systemd, but without CAP_SYS_ADMIN or in another mount namespace than systemd."""
    if not (view.live and os.geteuid() == 0 and view.exists("/run/systemd/system")):
        return False
    bounding = re.search(r"^CapBnd:\s*(\w+)", view.text("/proc/self/status") or "", re.MULTILINE)
    if bounding is not None and not int(bounding[1], 16) & (1 << _CAP_SYS_ADMIN):
        return True
    try:
        return not Path("/proc/self/ns/mnt").samefile("/proc/1/ns/mnt")
    except OSError:
        return True


async def run_outside(
    view: HostView,
    argv: Sequence[str],
    *,
    timeout_seconds: float,
    env: Mapping[str, str] | None = None,
    user: str | None = None,
    properties: Sequence[str] = (),
) -> CommandResult:
    """Runs a command through systemd-run, or directly with ``view.runner`` if there is no sandbox. Never raises.

    Args:
        view: The host.
        argv: The command. Other users can see it.
        timeout_seconds: After this the command and all that it started are killed.
        env: Its environment, beside the few variables that systemd sets; it may hold secrets. By default it gets only
            our search paths.
        user: See ``CommandRunner.run``.
        properties: Of the service, as ``Name=value``. Without any it runs in the host's mount namespace with all
            capabilities; ``ProtectSystem``, ``PrivateTmp``, ``BindPaths`` and their like would give it another namespace.
    """
    if not is_sandboxed(view):
        return await view.runner.run(argv, timeout_seconds=timeout_seconds, env=env, user=user)
    words = tuple(argv)
    program = shutil.which(words[0], path=(env or {}).get("PATH"))
    if program is None:
        return CommandResult.not_installed(words)
    try:
        account = await asyncio.to_thread(runs_as, words[0], user)
    except HostError as error:
        return CommandResult(words, error=f"cannot be run: {error.message}")
    settings = [
        f"Description=kvtierd runs {Path(program).name}",
        "LogLevelMax=err",  # or the journal gets two lines for each command
        f"RuntimeMaxSec={timeout_seconds + 1:.3f}",  # after our own deadline, which says what happened
        "TimeoutStopSec=1",
    ]
    if account:
        uid, gid = account.owner
        settings += [f"User={uid}", f"Group={gid}"]
    settings += properties
    options = ["--quiet", "--pipe", "--wait", "--collect", *(f"--property={setting}" for setting in settings)]
    # Every user can read a service's Environment=, so systemd takes the variables from a file that only root can open.
    with os.fdopen(memory_file("environment"), "w", encoding="utf-8", errors="surrogateescape") as file:
        if env is None:
            options += [f"--setenv={name}={os.environ[name]}" for name in _SEARCH_PATHS if name in os.environ]
        else:
            file.writelines(f'{name}="{_escaped(value)}"\n' for name, value in env.items())
            file.flush()
            options.append(f"--property=EnvironmentFile=/proc/{os.getpid()}/fd/{file.fileno()}")
        arguments = [word.replace("$", "$$") for word in words[1:]]  # systemd would expand variables
        # This must stay inside the with block: systemd reads the file through our descriptor. A timeout or cancellation
        # kills only systemd-run; RuntimeMaxSec then ends the service.
        result = await view.runner.run(
            ["systemd-run", *options, "--", program, *arguments], timeout_seconds=timeout_seconds
        )
    problem = f"needs systemd-run, which {result.error}" if result.error else ""
    return dataclasses.replace(result, argv=words, error=problem)


def _escaped(value: str) -> str:
    return re.sub(r'["\\`$]', r"\\\g<0>", value)
