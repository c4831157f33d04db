"""kvtierctl support-bundle: collect diagnostics into an archive."""

import asyncio
import contextlib
import time
from pathlib import Path
from typing import Annotated

import typer

from kvtierd.cli.common import (
    JsonOption,
    SettingsOption,
    SocketOption,
    connect,
    print_json,
    print_text,
    settings_path,
)
from kvtierd.errors import SettingsError
from kvtierd.quantities import format_size


def support_bundle(
    output: Annotated[
        Path | None, typer.Option(metavar="FILE", help="Default: kvtierd-support-DATE.tar.gz, here.")
    ] = None,
    settings: SettingsOption = None,
    socket: SocketOption = None,
    as_json: JsonOption = False,
) -> None:
    """Gather settings, plan, status, events, journal, log tails, metrics and doctor's findings, without secrets.

    It needs neither the daemon nor valid settings, and lists what it lacks.
    Engines' logs may hold prompts: read the listing, and the file, before you send it.
    JSON: output, size_bytes, files [{name, size_bytes, problem}], note (what may still be in it).
    """
    from kvtierd.doctor.bundle import PROMPTS_WARNING, write_bundle
    from kvtierd.doctor.context import build_context, fetch_daemon_report
    from kvtierd.doctor.registry import all_checks
    from kvtierd.plugins import load_plugins

    plugins = load_plugins()
    file, is_explicit = settings_path(settings)
    context = build_context(plugins, settings_file=file if is_explicit or file.exists() else None)
    where = output or Path(time.strftime("kvtierd-support-%Y%m%d-%H%M%S.tar.gz"))
    with contextlib.ExitStack() as stack:
        try:
            client = stack.enter_context(connect(settings, socket))
        except SettingsError:
            client = None
        context.daemon = fetch_daemon_report(client) if client else None
        bundle = asyncio.run(write_bundle(where, context, all_checks(plugins), client))
    if as_json:
        print_json(
            {
                "output": str(bundle.path),
                "size_bytes": bundle.size_bytes,
                "files": [part._asdict() for part in bundle.parts],
                "note": PROMPTS_WARNING,
            }
        )
        return
    for part in bundle.parts:
        print_text(
            f"{part.size_bytes:>10,}  {part.name}"
            if not part.problem
            else f"         -  {part.name}: {part.problem}"
        )
    print_text(f"{bundle.path}: {format_size(bundle.size_bytes)}, possible secrets replaced by ***")
    print_text(f"Look into it before you send it: {PROMPTS_WARNING}")
