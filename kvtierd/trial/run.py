"""Runs a trial: the guards, a pool without the endpoint, a pool with it, and the clean-up."""

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from importlib import resources
from pathlib import Path
from typing import Final, NamedTuple

from kvtierd.base.files import try_lock
from kvtierd.base.wording import pluralize, unit_name
from kvtierd.errors import HostError, KvtierError, PlanError, StateError
from kvtierd.host.view import HostView
from kvtierd.node.homes import prepare_home
from kvtierd.node.host_setup import check_host, make_directories, sync_files
from kvtierd.node.planning.host_plan import plan_this_host
from kvtierd.node.planning.inputs import EMULATION_VARIABLE, make_toolchain, prepare_emulation
from kvtierd.plan.inventory import Inventory
from kvtierd.plan.model import FileSpec, NodePlan, UnitSpec
from kvtierd.plan.pool.memory import FABRIC_PROTOCOL
from kvtierd.plugins import PluginSet
from kvtierd.pool.memory import SYNC_SECONDS
from kvtierd.quantities import format_size
from kvtierd.settings import Settings
from kvtierd.settings.model import PathsSettings
from kvtierd.trial import live_host, planning
from kvtierd.trial.hugepages import CacheKeepingFiles, TrialHugepages
from kvtierd.trial.report import TrialReport, TrialStep
from kvtierd.trial.resources import check_cards, check_free_memory
from kvtierd.trial.starting import POLL_SECONDS, finish_despite_cancellation, start_unit
from kvtierd.trial.workspace import Workspace
from kvtierd.workload.port_claims import PortClaims

_ROUTE_NAMES: Final = {"direct": "direct", "relay": "endpoint"}

WATCHDOG_SECONDS: Final = 180.0  # for a killed trial's watchdog to finish


class _TrialPool(NamedTuple):
    settings: Settings
    plan: NodePlan


def run_trial(settings: Settings, plugins: PluginSet, report: TrialReport, *, full: bool) -> None:
    """Starts private pools, writes and reads blocks in each, removes the pools again, and fills the report.

    Takes over the process's stop signals and umask.

    Raises:
        KvtierError: no ``[pool]``, not root outside emulation, or no lock. A later failure is a step of the report.
    """
    if not settings.has_pool:
        raise PlanError(
            "the settings have no [pool], so there is nothing to try",
            hint="add [pool] with dram",
            code="trial.no-pool",
        )
    if settings.node.series != "emulated" and os.geteuid() != 0:
        raise HostError(
            "the trial needs root",
            why="only root sees who uses the cards and MemCache on this host",
            hint="run it with sudo",
            code="trial.not-root",
        )
    os.umask(0o022)  # as the daemon's: units of other users read the trial's files
    os.environ.pop(EMULATION_VARIABLE, None)  # it names the memory of another pool
    with lock_workspace(settings.paths):
        asyncio.run(_Trial(settings, plugins, report, full=full).run())


class _Trial:
    def __init__(self, settings: Settings, plugins: PluginSet, report: TrialReport, *, full: bool) -> None:
        self._settings = settings
        self._plugins = plugins
        self._report = report
        self._full = full
        self._workspace = Workspace(settings.paths)
        self._ports = PortClaims()
        self._cancelled = threading.Event()

    async def run(self) -> None:
        """Catches stop signals, removes leftovers, checks the host, tries the pools and cleans up.

        Errors become steps.
        """
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            if signal.getsignal(number) != signal.SIG_IGN:  # as under nohup
                asyncio.get_running_loop().add_signal_handler(number, self._mark_interrupted)
        try:
            await self._clean_up("leftovers", "removed what an earlier trial had left")
            with self._report.step("host") as step:
                live_host.check_no_pool_is_due(self._settings)
                live_host.check_no_pool_runs(self._settings, HostView())
                step.detail = "no MetaService or provider runs or is due"
            try:
                await self._try_while_host_is_free()
            finally:
                await self._clean_up("clean-up", "removed all that the trial had made")
        except KvtierError as error:
            if not any(step.error is error for step in self._report.steps):
                self._report.add(TrialStep("host", error=error))

    def _mark_interrupted(self) -> None:
        self._report.interrupted = True

    async def _clean_up(self, name: str, detail: str) -> None:
        """Removes the workspace, if it exists, as a step of the report with this name and detail."""
        if self._workspace.exists():
            with self._report.step(name) as step:
                await self._workspace.remove()
                step.detail = detail

    async def _try_while_host_is_free(self) -> None:
        """Tries the pools, and cancels that work at a stop signal.

        Cancels it too, and raises ``HostError``, as soon as a daemon wants to start the real pool.
        """
        work = asyncio.ensure_future(self._try_pools())
        try:
            while not work.done() and not self._report.interrupted:
                live_host.check_no_pool_is_due(self._settings)
                await asyncio.wait([work], timeout=POLL_SECONDS)
        finally:
            self._cancelled.set()
            work.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await work

    async def _try_pools(self) -> None:
        """Plans the pools, checks cards and memory, creates the workspace, prepares memory, and tries each pool."""
        with self._report.step("plan") as step:
            node_plan, inventory = await plan_this_host(self._settings, self._plugins)
            _check_not_refused(node_plan)
            pools = self._plan_pools(node_plan, inventory)
            settings, plan = pools[-1]  # the largest
            await check_host(settings, plan)
            self._report.untried = planning.list_untried(self._settings, node_plan, full=self._full)
            step.detail = (
                f"MemCache {plan.memcache_version} over {plan.pool.protocol}, with"
                f" {format_size(plan.pool.capacity_bytes)} of the planned {format_size(node_plan.pool.capacity_bytes)}"
            )
        live_host.check_no_pool_runs(self._settings, HostView())  # asking an image can take a minute
        with self._report.step("cards") as step:
            step.detail = check_cards(settings, plan, inventory)
        with self._report.step("memory") as step:
            step.detail = check_free_memory(settings, plan, inventory)
            units = map(planning.with_trial_name, plan.units)
            self._workspace.create(units, self._settings.daemon.backend, emulated=plan.emulated)
            remark = await finish_despite_cancellation(
                asyncio.to_thread(self._prepare_memory, plan, inventory)
            )
            if remark:
                step.detail += f"; {remark}"
        for pool in pools:
            await self._try_pool(pool)
            if pool is not pools[-1]:
                await finish_despite_cancellation(self._workspace.remove_pool())

    def _plan_pools(self, node_plan: NodePlan, inventory: Inventory) -> list[_TrialPool]:
        """Plans a direct pool, and a relayed one too if the settings use the relay; claims ports for each.

        With ``full``, only the planned route gets the full size, which takes long to allocate. Raises ``PlanError`` if
        a plan is refused or leaves an engine out.
        """
        planned_route = self._settings.meta.endpoint
        routes: list[planning.Route] = ["direct", "relay"] if planned_route == "relay" else ["direct"]
        pools = []
        for route in routes:
            ports = [self._ports.take() for _ in planning.PORT_SETTINGS]
            full = self._full and route == planned_route
            settings = planning.derive_settings(
                self._settings, node_plan, inventory, ports, route=route, full=full
            )
            plan = planning.plan_trial(settings, inventory, make_toolchain(settings), node_plan)
            _check_not_refused(plan)
            if plan.left_out:  # without its ranks, the trial would pass with no block written
                raise PlanError("; ".join(plan.left_out.values()))
            pools.append(_TrialPool(settings, plan))
        return pools

    def _prepare_memory(self, plan: NodePlan, inventory: Inventory) -> str:
        """Reserves the plan's hugepages, or else compacts memory for a real fabric pool, as the daemon would.

        Returns a remark for the operator; "" if neither applies. Raises ``HugepageError`` for too few pages.
        """
        files = CacheKeepingFiles(lambda: live_host.is_engine_running(HostView(), inventory))
        if plan.hugepages.pages:
            added_pages = TrialHugepages(self._settings.paths, files).reserve(plan.hugepages, self._cancelled)
            return f"added {pluralize(added_pages, 'hugepage')}"
        if plan.pool.protocol == FABRIC_PROTOCOL and not plan.emulated:
            missed = files.compact_memory(SYNC_SECONDS)
            return f"not compacted: {missed}" if missed else "compacted"
        return ""

    async def _try_pool(self, pool: _TrialPool) -> None:
        """Writes the pool's files and starts its units in order, each as a step of the report. They keep running."""
        await finish_despite_cancellation(asyncio.to_thread(_prepare_files_and_homes, pool))
        route = _ROUTE_NAMES[pool.settings.meta.endpoint]
        backend = await self._workspace.open_backend()
        try:
            for position, unit in enumerate(pool.plan.units):
                with self._report.step(f"{route}: {unit_name(unit.id)}") as step:
                    await start_unit(backend, unit, earlier=pool.plan.units[:position])
                    step.detail = _describe_success(unit, pool.plan)
        finally:
            await backend.close()


def _check_not_refused(plan: NodePlan) -> None:
    """Raises the plan's first refusal, if any, as a ``PlanError``."""
    if plan.refusals:
        first, *others = plan.shown().refusals
        more = f" (kvtierctl plan shows {pluralize(len(others), 'more refusal')})" if others else ""
        raise PlanError(first.message + more, hint=first.hint, code=first.code)


def _prepare_files_and_homes(pool: _TrialPool) -> None:
    """Writes the pool's files and the rank script, makes directories and homes, and prepares any emulation."""
    settings, plan = pool
    if plan.emulated:
        prepare_emulation(settings)
    make_directories(settings, plan)
    script = resources.files("kvtierd.trial").joinpath("run_ranks.py").read_text(encoding="utf-8")
    sync_files((*plan.files, FileSpec(path=planning.locate_rank_script(settings), content=script)))
    for unit in plan.units:
        prepare_home(settings.paths.state, unit)


def _describe_success(unit: UnitSpec, plan: NodePlan) -> str:
    rank_bytes = plan.pool.dram_bytes_per_provider
    if unit.kind == "pool":
        return f"joined with {format_size(rank_bytes)}"
    if unit.kind != "engine":
        return "answers"
    ranks = planning.count_ranks(unit)
    memory = f" with {format_size(ranks * rank_bytes)}" if plan.pool.is_provider(unit) else ""
    return f"{pluralize(ranks, 'rank')} joined{memory}; {pluralize(ranks, 'block')} written and read back"


# -- Lets one trial at a time use a node's workspace, and gives that trial a watchdog.


@contextlib.contextmanager
def lock_workspace(paths: PathsSettings) -> Iterator[None]:
    """Holds the workspace's locks during the block, with a watchdog process that cleans up if the trial is killed.

    Raises ``StateError`` if another trial has the workspace, or it cannot be made.
    """
    runtime = Path(paths.runtime)
    with contextlib.ExitStack() as stack:
        try:
            stack.enter_context(_make_missing_directories(Path(paths.state)))
            stack.enter_context(_make_missing_directories(runtime))
            stack.enter_context(_hold_lock_file(runtime / "trial.lock", wait_seconds=0))
            shared_lock = stack.enter_context(
                _hold_lock_file(runtime / "trial-workspace.lock", WATCHDOG_SECONDS)
            )
        except OSError as error:
            raise StateError(
                f"the trial cannot write to {error.filename}: {error.strerror}",
                hint="run it as root, or correct [paths] in the settings",
                code="trial.directory",
            ) from error
        watchdog = subprocess.Popen(
            [sys.executable, "-P", "-m", "kvtierd.trial.watchdog", paths.state, paths.runtime],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            pass_fds=[shared_lock],
            start_new_session=True,
        )
        stack.enter_context(watchdog)
        stack.callback(watchdog.kill)
        yield


@contextlib.contextmanager
def _make_missing_directories(directory: Path) -> Iterator[None]:
    """Makes a directory and its parents, and afterwards removes those that are new and empty."""
    missing = [path for path in (directory, *directory.parents) if not path.exists()]
    directory.mkdir(parents=True, exist_ok=True)
    try:
        yield
    finally:
        with contextlib.suppress(OSError):  # a daemon has moved in
            for path in missing:
                path.rmdir()


@contextlib.contextmanager
def _hold_lock_file(file: Path, wait_seconds: float) -> Iterator[int]:
    """Yields the locked file's descriptor, then deletes the file. Raises ``StateError`` after ``wait_seconds``."""
    deadline = time.monotonic() + wait_seconds
    while (descriptor := try_lock(file)) < 0:
        if time.monotonic() >= deadline:
            raise StateError(
                "another trial runs on this host",
                why=f"it holds {file}",
                hint="wait for its end",
                code="trial.busy",
            )
        time.sleep(0.1)
    try:
        yield descriptor
    finally:
        file.unlink(missing_ok=True)
        os.close(descriptor)
