"""Builds the check context for this host, or for a host recorded in a directory."""

from __future__ import annotations

import asyncio
import dataclasses
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from kvtierd.base.tasks import suppressed
from kvtierd.checks import COMMAND_SECONDS, CheckContext, Daemon
from kvtierd.command_lines.shell import command_words, lost_backslashes
from kvtierd.doctor.recorded import DirectoryRunner
from kvtierd.errors import KvtierError
from kvtierd.host.inventory import take_inventory
from kvtierd.host.view import HostView
from kvtierd.node.assembly import inventory_of_this_host, plan_for
from kvtierd.node.carry_out import last_plan
from kvtierd.node.host_plan import beside_last_plan, owned_pids_and_pages, without_ended_listeners
from kvtierd.plan.inventory import Inventory
from kvtierd.plan.model import NodePlan
from kvtierd.plugins import PluginSet
from kvtierd.settings import check_settings


@dataclasses.dataclass(slots=True)
class DaemonReport:
    """The status and peers reported by a running daemon. Implements :class:`kvtierd.checks.Daemon`."""

    status: Mapping[str, Any]
    peers: Mapping[str, Any]


def build_context(
    plugins: PluginSet,
    *,
    root: Path = Path("/"),
    settings_file: Path | None = None,
    confs: tuple[Path, ...] = (),
    engine_argv: tuple[str, ...] = (),
    daemon: Daemon | None = None,
    now_unix: float | None = None,
    machine: str | None = None,
) -> CheckContext:
    """Builds a check context. Only the settings are read now; inventory and plan are loaded on demand.

    Args:
        plugins: The engine drivers, for the plan.
        root: Where the host's ``/`` is; a recorded host has the output of its commands in ``ROOT/.commands``.
        settings_file: A file on this machine; ``None``: check without settings.
        confs, engine_argv, daemon: As in ``CheckContext``.
        now_unix: The time; default: now.
        machine: The architecture; default: as the root says.
    """
    is_this_host = root == Path("/")
    view = HostView() if is_this_host else HostView(root, DirectoryRunner(root), machine=machine)
    settings = None
    problems: tuple[str, ...] = ()
    if settings_file is not None:
        settings, settings_problems = check_settings(settings_file.absolute())
        problems = tuple(str(problem) for problem in settings_problems)
        if problems:
            settings = None

    async def load_inventory() -> Inventory:
        if settings is None:
            return await take_inventory(
                view,
                python=[sys.executable] if is_this_host else [],
                npu_smi_timeout_seconds=COMMAND_SECONDS,
                python_timeout_seconds=COMMAND_SECONDS,
            )
        return await inventory_of_this_host(settings, plugins, view=view, command_seconds=COMMAND_SECONDS)

    async def load_plan(inventory: Inventory) -> NodePlan:
        assert settings is not None
        owned_pids = frozenset[int]()
        owned_pages = 0
        earlier = None
        if is_this_host:
            # Only root can read the ledger. Without it, kvtierd's hugepages count as another program's.
            with suppressed("reading which processes and hugepages are kvtierd's", KvtierError):
                owned_pids, owned_pages = await owned_pids_and_pages(settings, inventory)
            inventory = await without_ended_listeners(inventory)
            earlier = await asyncio.to_thread(last_plan, settings, lambda _: None)
        plan = await asyncio.to_thread(
            plan_for,
            settings,
            inventory,
            plugins,
            owned_pids=owned_pids,
            owned_pages=owned_pages,
            earlier=earlier,
        )
        if is_this_host:
            return beside_last_plan(plan, settings, inventory)
        return plan

    return CheckContext(
        view,
        inventory=load_inventory,
        settings=settings,
        settings_file=settings_file,
        settings_problems=problems,
        confs=confs,
        engine_argv=command_words(engine_argv),
        engine_faults=lost_backslashes(engine_argv),
        daemon=daemon,
        plan=None if settings is None else load_plan,
        now_unix=time.time() if now_unix is None else now_unix,
    )
