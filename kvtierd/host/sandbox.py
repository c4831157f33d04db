"""Runs a command outside the sandbox of kvtierd's services, as a transient service of systemd.

The Ascend driver takes every mount namespace but the host's for a container, and gives it each card that it opens until
the namespace ends. So the driver's tools must not run in the sandbox, and programs that need more rights cannot.
"""

import os
import re
from collections.abc import Mapping, Sequence
from pathlib import Path

from kvtierd.host.service_runner import ServiceRunner
from kvtierd.host.view import CommandResult, HostView

DRIVER_TOOLS = ("npu-smi", "hccn_tool")
PRIVATE_DIRECTORIES = ("/tmp/", "/var/tmp/")  # noqa: S108 - the sandbox has its own
# Its bit in the capability masks of /proc/PID/status.
_CAP_SYS_ADMIN = 21


def is_sandboxed(view: HostView) -> bool:
    """Returns whether this process is root under systemd, but lacks CAP_SYS_ADMIN or systemd's mount namespace."""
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
    runner = ServiceRunner(view.runner, properties) if is_sandboxed(view) else view.runner
    return await runner.run(argv, timeout_seconds=timeout_seconds, env=env, user=user)
