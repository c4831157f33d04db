"""kvtierctl purge: drop all cached blocks from the pool."""

from typing import Annotated

import typer

from kvtierd.cli.common import JsonOption, SettingsOption, SocketOption, connect, print_json, print_text
from kvtierd.cli.interruption import set_interrupt_notice
from kvtierd.errors import UsageError


def purge(
    settings: SettingsOption = None,
    socket: SocketOption = None,
    yes: Annotated[
        bool, typer.Option("--yes", "-y", help="Confirm that all cached blocks of all engines are dropped.")
    ] = False,
    as_json: JsonOption = False,
) -> None:
    """Empty the pool: every cached block of every engine. Engines keep running and recompute.

    JSON: seconds.
    """
    if not yes:
        raise UsageError(
            "purge drops every cached block of every engine on this pool",
            hint="if that is meant: kvtierctl purge --yes",
        )
    with connect(settings, socket) as client:
        set_interrupt_notice("the pool may still hold blocks", "kvtierctl purge --yes")
        reply = client.purge()
    if as_json:
        print_json({"seconds": reply.seconds})
    else:
        print_text(f"the pool was emptied in {reply.seconds:.1f} s")
