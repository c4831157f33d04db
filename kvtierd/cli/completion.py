"""Shell completion of unit, engine and node names. If they cannot be found, nothing is offered or printed."""

import contextlib
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from kvtierd.base.wording import unit_name
from kvtierd.cli.common import final_warnings, load_selected_settings, socket_path
from kvtierd.errors import KvtierError

if TYPE_CHECKING:
    from kvtierd.control.client import ControlClient

CALL_SECONDS = 1.0


def unit_names(ctx: typer.Context) -> list[str]:
    """Asks the daemon for the units' short names; returns an empty list on an error."""
    with contextlib.suppress(KvtierError, OSError), _connect_quietly(ctx) as client:
        return [
            unit.name if unit.kind == "engine" else unit_name(unit.id).removesuffix("-main")
            for unit in client.status().units
        ]
    return []


def engine_names(ctx: typer.Context) -> list[str]:
    """Asks the daemon for the engines' names; returns an empty list on an error."""
    with contextlib.suppress(KvtierError, OSError), _connect_quietly(ctx) as client:
        return [unit.name for unit in client.status().units if unit.kind == "engine"]
    return []


def node_names(ctx: typer.Context) -> list[str]:
    """Returns the peers' names from the daemon, else from the settings, else an empty list.

    The verbs plan and certs are used before a daemon runs.
    """
    with contextlib.suppress(KvtierError, OSError), _connect_quietly(ctx) as client:
        return [peer.name for peer in client.peers().peers]
    with contextlib.suppress(KvtierError, OSError):
        return [
            peer.name for peer in load_selected_settings(_read_path_option(ctx, "settings")).cluster.peers
        ]
    return []


def _read_path_option(ctx: typer.Context, name: str) -> Path | None:
    """Returns the verb's option, else the global option of that name, with ``~`` expanded if possible."""
    value = ctx.params.get(name) or ctx.find_root().params.get(name)
    with contextlib.suppress(RuntimeError):  # an unknown ~user
        return Path(value).expanduser() if value else None
    return Path(str(value))


def _connect_quietly(ctx: typer.Context) -> ControlClient:
    """Returns a client with a short timeout, and drops the pending warnings about invalid settings."""
    from kvtierd.control.client import ControlClient

    path = socket_path(_read_path_option(ctx, "settings"), _read_path_option(ctx, "socket"))
    final_warnings.clear()
    return ControlClient(path, call_seconds=CALL_SECONDS)


UnitArgument = Annotated[
    str,
    typer.Argument(
        help="A unit as status names it, such as engine-a or gateway-main; or a short form, such as a or meta.",
        autocompletion=unit_names,
    ),
]
EngineArgument = Annotated[
    str, typer.Argument(metavar="ENGINE", help="An engine of this node.", autocompletion=engine_names)
]


NodeOption = Annotated[
    str | None,
    typer.Option(
        "--node", metavar="NODE", help="A node of the cluster; default: this one.", autocompletion=node_names
    ),
]
