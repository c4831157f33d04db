"""kvtierctl maintenance: marks a host as out, so that it raises no alarm, and as back."""

import platform
from typing import Annotated

import typer

from kvtierd.base.wording import join_names
from kvtierd.cli.common import (
    JsonOption,
    SettingsOption,
    SocketOption,
    connect,
    operator_name,
    print_json,
    print_text,
    warn,
)
from kvtierd.cli.completion import node_names
from kvtierd.cli.interruption import set_interrupt_notice
from kvtierd.control.messages import message_dict
from kvtierd.control.v1 import control_pb2 as pb

NodeArgument = Annotated[
    str, typer.Argument(help="The host, which may be down; default: this one.", autocompletion=node_names)
]

maintenance_app = typer.Typer(help="Mark a host as out for maintenance, or as back.", no_args_is_help=True)


@maintenance_app.command()
def begin(
    node: NodeArgument = "",
    reason: Annotated[str, typer.Option("--reason", help="Shown in status until the host is back.")] = "",
    settings: SettingsOption = None,
    socket: SocketOption = None,
    as_json: JsonOption = False,
) -> None:
    """Mark a host as out for maintenance, so that it raises no alarm. Nothing is stopped. Run it on any node.

    A model without an engine and a cluster without a master stay problems.

    JSON: node, is_out, was_out, is_master, not_told (the peers that have not confirmed it), sole_models (those that
    no host in service can serve without it, of which it warns).
    """
    with connect(settings, socket) as client:
        set_interrupt_notice("the mark may have changed", "kvtierctl status --cluster shows who is out")
        reply = client.maintenance(node=node, is_out=True, by=_name_operator(), reason=reason)
    _print_reply(reply, as_json)


@maintenance_app.command()
def end(
    node: NodeArgument = "",
    settings: SettingsOption = None,
    socket: SocketOption = None,
    as_json: JsonOption = False,
) -> None:
    """Mark a host as back, so that its problems count again. Nothing is started. Run it on any node.

    JSON: as maintenance begin.
    """
    with connect(settings, socket) as client:
        set_interrupt_notice("the mark may have changed", "kvtierctl status --cluster shows who is out")
        reply = client.maintenance(node=node, is_out=False, by=_name_operator(), reason="")
    _print_reply(reply, as_json)


def _name_operator() -> str:
    return f"{operator_name()}@{platform.node()}"


def _print_reply(reply: pb.MaintenanceReply, as_json: bool) -> None:
    if reply.sole_models:
        warn(
            f"without {reply.node}, no host in service serves {join_names(reply.sole_models)};"
            " start an engine on another host before you stop this one"
        )
    if as_json:
        print_json(message_dict(reply))
        return
    node = reply.node
    if reply.is_out:
        print_text(
            f"{node} is out for maintenance; nothing was stopped. Afterwards: kvtierctl maintenance end {node}"
        )
    elif reply.was_out:
        print_text(f"{node} is back from maintenance, and its problems count again")
    else:
        print_text(f"{node} was not out for maintenance")
    if reply.is_out and reply.is_master:
        print_text(f"note: {node} raises alarms for as long as it is the master; kvtierctl switchover NODE")
    if reply.not_told:
        print_text(
            f"note: not confirmed by {join_names(reply.not_told)}; a node that is down hears of it later"
        )
