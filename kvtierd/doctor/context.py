"""Builds the check context for this host, or for a host recorded in a directory."""

import asyncio
import dataclasses
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from kvtierd.base.memcache_home import default_python
from kvtierd.base.tasks import suppress_and_log
from kvtierd.checks import COMMAND_SECONDS, CheckContext, Daemon
from kvtierd.control.client import ControlClient
from kvtierd.control.messages import message_dict
from kvtierd.doctor.recorded_commands import DirectoryRunner
from kvtierd.errors import KvtierError
from kvtierd.host.inventory import take_inventory
from kvtierd.host.view import HostView
from kvtierd.node.host_setup import load_stored_plan
from kvtierd.node.planning.host_plan import HostUse, find_host_use, waive_refusals_in_force
from kvtierd.node.planning.inputs import inventory_of_this_host, make_toolchain
from kvtierd.plan.engine_profile import EngineProfile, option_values
from kvtierd.plan.inventory import Inventory
from kvtierd.plan.model import NodePlan
from kvtierd.plan.planner import make_plan
from kvtierd.plugins import PluginSet
from kvtierd.settings import check_settings
from kvtierd.settings.load import summarize_problems


@dataclasses.dataclass(slots=True)
class DaemonReport:
    """The status and peers reported by a running daemon. Implements :class:`kvtierd.checks.Daemon`."""

    status: Mapping[str, Any]
    peers: Mapping[str, Any]


def fetch_daemon_report(client: ControlClient) -> DaemonReport | None:
    """Returns the daemon's status and peers; ``None`` if it does not answer."""
    try:
        return DaemonReport(message_dict(client.status()), message_dict(client.peers()))
    except KvtierError:
        return None


def build_context(
    plugins: PluginSet,
    *,
    root: Path = Path("/"),
    settings_file: Path | None = None,
    confs: tuple[Path, ...] = (),
    engine_argv: tuple[str, ...] = (),
    engine_faults: tuple[str, ...] = (),
    daemon: Daemon | None = None,
    now_unix: float | None = None,
    machine: str | None = None,
) -> CheckContext:
    """Builds a check context. Only the settings are read now; inventory and plan are loaded on demand.

    Invalid settings raise nothing: the context then has their problems, and neither settings nor a plan.

    Args:
        plugins: The engine drivers, for the plan.
        root: Where the host's ``/`` is; a recorded host has the output of its commands in ``ROOT/.commands``.
        settings_file: A file on this machine; ``None``: check without settings.
        confs, engine_argv, engine_faults, daemon: As in ``CheckContext``.
        now_unix: The time; default: now.
        machine: The architecture; default: as the root says.
    """
    is_this_host = root == Path("/")
    view = HostView() if is_this_host else HostView(root, DirectoryRunner(root), machine=machine)
    settings = None
    problems: tuple[str, ...] = ()
    if settings_file is not None:
        settings, settings_problems = check_settings(settings_file.absolute())
        problems = tuple(summarize_problems([problem]) for problem in settings_problems)
        if problems:
            settings = None

    async def load_inventory() -> Inventory:
        if settings is None:
            return await take_inventory(
                view,
                python=[default_python()] if is_this_host else [],
                npu_smi_timeout_seconds=COMMAND_SECONDS,
                python_timeout_seconds=COMMAND_SECONDS,
            )
        given = option_values(engine_argv, EngineProfile())
        words = [(name, value) for name, values in given for value in values]
        return await inventory_of_this_host(
            settings, plugins, view=view, command_seconds=COMMAND_SECONDS, further_words=words
        )

    async def load_plan(inventory: Inventory) -> NodePlan:
        """Makes the node's plan. On a live host, allows for kvtierd's own processes, hugepages and last plan."""
        assert settings is not None
        use = HostUse(inventory)
        earlier = None
        if is_this_host:
            with suppress_and_log("reading which processes and hugepages are kvtierd's", KvtierError):
                use = await find_host_use(settings, inventory)
            inventory = use.inventory
            earlier = await asyncio.to_thread(load_stored_plan, settings, lambda _: None)
        plan = await asyncio.to_thread(
            lambda: make_plan(
                settings,
                inventory,
                plugins.bounded,
                make_toolchain(settings),
                gateways=plugins.gateways,
                owned_pids=use.owned_pids,
                owned_pages=use.owned_pages,
                earlier=earlier,
            )
        )
        if is_this_host:
            return waive_refusals_in_force(use.add_notes(plan), settings, inventory)
        return plan

    return CheckContext(
        view,
        inventory=load_inventory,
        settings=settings,
        settings_file=settings_file,
        settings_problems=problems,
        confs=confs,
        engine_argv=engine_argv,
        engine_faults=engine_faults,
        daemon=daemon,
        plan=None if settings is None else load_plan,
        now_unix=time.time() if now_unix is None else now_unix,
    )
