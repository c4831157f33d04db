"""The command line of kvtierd, and what it does before and after the loop runs."""

import argparse
import asyncio
import contextlib
import os
import sys
from pathlib import Path

from kvtierd import __version__
from kvtierd.base.files import DirectoryLock
from kvtierd.base.http import kept_connections
from kvtierd.base.releases import judge_releases
from kvtierd.base.sanitize import sanitize_lines
from kvtierd.daemon.heap import share_one_heap
from kvtierd.daemon.loop import NodeDaemon
from kvtierd.daemon.notify import ServiceManager, configure_logging
from kvtierd.daemon.unit_releases import find_unit_releases
from kvtierd.errors import KvtierError
from kvtierd.node.joining.witness import is_witness
from kvtierd.node.planning.inputs import DEFAULT_SETTINGS
from kvtierd.rollout.boot_settings import StartSettings, choose_settings
from kvtierd.units.backend import UnitBackend
from kvtierd.units.backend_choice import choose_backend


class UnitTooOldError(KvtierError):
    """A running unit is too old for this daemon. kvtierd.service does not restart after this exit code."""

    exit_code = os.EX_CONFIG


async def _refuse_old_units(backend: UnitBackend, runtime: Path, state: Path) -> None:
    """Raises ``UnitTooOldError`` if a running unit is too old to be adopted."""
    pids = {process.unit_id: process.pid for process in await backend.list() if process.running}
    versions = await asyncio.to_thread(find_unit_releases, pids, runtime, state)
    if refusal := judge_releases(versions):
        raise UnitTooOldError(refusal.message, why=refusal.cause, hint=refusal.hint, code=refusal.code)


async def _run_daemon(
    settings_file: Path, start: StartSettings, service: ServiceManager, *, witness: bool = False
) -> None:
    """Chooses the units' backend, builds the daemon, and runs it until it stops."""
    settings = start.settings
    paths = settings.paths
    choice = await choose_backend(settings.daemon.backend, Path(paths.runtime), Path(paths.logs))
    # Before the daemon is built, which writes files that the units' own release must still read.
    await _refuse_old_units(choice.backend, Path(paths.runtime), Path(paths.state))
    async with kept_connections():
        daemon = NodeDaemon(settings_file, settings, choice, witness=witness, fallback=start.fallback)
        await daemon.run(service)


def argument_parser() -> argparse.ArgumentParser:
    """Returns the parser of kvtierd's command line."""
    parser = argparse.ArgumentParser(
        prog="kvtierd", description="Node daemon for a tiered KV cache on Ascend hosts."
    )
    parser.add_argument(
        "--settings",
        "-s",
        type=Path,
        default=DEFAULT_SETTINGS,
        metavar="FILE",
        help=f"settings file; default {DEFAULT_SETTINGS}",
    )
    parser.add_argument(
        "--witness",
        action="store_true",
        help="refuse to start unless [cluster] peers names this machine as a witness, which only votes for a master",
    )
    parser.add_argument("--version", action="version", version=f"kvtierd {__version__}")
    return parser


def main() -> None:
    """Runs kvtierd: chooses the settings, locks the state and runtime directories, and runs the daemon.

    A ``KvtierError`` is printed, and ends the process with the error's exit code.
    """
    share_one_heap()
    arguments = argument_parser().parse_args()
    file = arguments.settings.absolute()
    service = ServiceManager()
    try:
        start = choose_settings(file)
        settings = start.settings
        witness = is_witness(settings, required=arguments.witness)
        configure_logging(settings.daemon.log_level, settings.daemon.log_format)
        with contextlib.ExitStack() as locks:
            for directory in (settings.paths.state, settings.paths.runtime):
                lock = DirectoryLock(Path(directory))
                locks.callback(lock.release)
                lock.acquire()
            start.record_start()
            asyncio.run(_run_daemon(file, start, service, witness=witness))
    except KvtierError as error:
        print(sanitize_lines(f"kvtierd: {error}"), file=sys.stderr)
        sys.exit(error.exit_code)
