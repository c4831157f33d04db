"""kvtierctl l3: detach and attach the L3 of a running engine."""

from typing import Annotated, Any

import typer

from kvtierd.cli.common import (
    JsonOption,
    SettingsOption,
    SocketOption,
    connect,
    print_json,
    print_text,
)
from kvtierd.cli.completion import EngineArgument
from kvtierd.cli.interruption import set_interrupt_notice
from kvtierd.control.messages import message_dict

l3_app = typer.Typer(
    help="Detach or attach the L3 of a running engine; needs l3_switch = true in its settings.",
    no_args_is_help=True,
)
DeadlineOption = Annotated[
    float,
    typer.Option(
        "--wait",
        "--deadline",
        metavar="SECONDS",
        min=0,
        max=600,
        help="Maximum time to wait for the engine to be idle, if it needs to be.",
    ),
]


@l3_app.command()
def detach(
    unit: EngineArgument,
    settings: SettingsOption = None,
    socket: SocketOption = None,
    deadline: DeadlineOption = 60.0,
    as_json: JsonOption = False,
) -> None:
    """Detach L3 from an engine, which then recomputes what L1 and L2 miss. A restart attaches L3 again.

    JSON: unit, on, seconds, note.
    """
    _switch_l3_and_print(unit, settings, socket, deadline, as_json, on=False)


@l3_app.command()
def attach(
    unit: EngineArgument,
    settings: SettingsOption = None,
    socket: SocketOption = None,
    deadline: DeadlineOption = 60.0,
    as_json: JsonOption = False,
) -> None:
    """Attach L3 to an engine again, also against a proof that has found its hits wrong.

    JSON: as detach.
    """
    _switch_l3_and_print(unit, settings, socket, deadline, as_json, on=True)


def _switch_l3_and_print(
    unit: str, settings: Any, socket: Any, deadline: float, as_json: bool, *, on: bool
) -> None:
    """Attaches or detaches the engine's L3. ``deadline`` is the seconds to wait for the engine to be idle."""
    with connect(settings, socket) as client:
        action = "attaching" if on else "detaching"
        set_interrupt_notice(
            f"kvtierd goes on {action} the L3 of {unit}", f"kvtierctl why {unit} shows the result"
        )
        reply = client.switch_l3(unit, on=on, wait_seconds=deadline)
    if as_json:
        print_json(message_dict(reply))
    else:
        print_text(f"{reply.unit}: {reply.note}")
