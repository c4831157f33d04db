"""kvtierctl peers, switchover, promote, pause, resume."""

import time
from typing import Annotated

import typer

from kvtierd.cli.cluster_status import last_heard_text, role_text
from kvtierd.cli.common import (
    JsonOption,
    SettingsOption,
    SocketOption,
    connect,
    operator_name,
    print_json,
    print_text,
    was_given,
)
from kvtierd.cli.completion import node_names
from kvtierd.cli.interruption import set_interrupt_notice
from kvtierd.control.messages import message_dict
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.errors import UsageError
from kvtierd.quantities import format_duration

MAX_WAIT_SECONDS = 600


def peers(settings: SettingsOption = None, socket: SocketOption = None, as_json: JsonOption = False) -> None:
    """Show the nodes of the cluster: the master, since when and why it is the master, and each node's state.

    Exit 1 when a node in service cannot be reached, or differs in settings or versions that must match.

    JSON: cluster, mode, role (of this node), epoch, master, since (unix seconds), why, view_age_seconds,
    lease_left_seconds, paused, problems; peers: name, address, voter, witness, this_node, role, epoch,
    last_contact_seconds, version, memcache_version, clock_offset_seconds, settings_digest, differences, problem,
    uptime_seconds, stopped (on purpose), maintenance {by, since, reason, text}. null is unknown.
    """
    with connect(settings, socket) as client:
        reply = client.peers()
    _print_peers(reply, as_json)
    if reply.problems:
        raise typer.Exit(1)


def switchover(
    context: typer.Context,
    node: Annotated[
        str, typer.Argument(help="The node that is to become the master.", autocompletion=node_names)
    ],
    settings: SettingsOption = None,
    socket: SocketOption = None,
    wait: Annotated[
        float,
        typer.Option(
            "--wait",
            metavar="SECONDS",
            min=1,
            max=MAX_WAIT_SECONDS,
            help=f"Maximum time to wait. The default counts from the last progress, up to {MAX_WAIT_SECONDS} in all.",
        ),
    ] = 60.0,
    as_json: JsonOption = False,
) -> None:
    """Hand mastership over to a node; run it on any node. Engines keep running and cached blocks are kept.

    Exit 1 unless that node is the master and serves within the time. A note says so if the cached blocks were lost.

    JSON: epoch, seconds, note.
    """
    max_wait_seconds = wait if was_given(context, "wait") else MAX_WAIT_SECONDS
    with connect(settings, socket) as client:
        set_interrupt_notice(f"the switchover to {node} goes on", "kvtierctl peers shows who the master is")
        reply = client.switchover(node, wait, max_wait_seconds, operator_name())
    if as_json:
        print_json(message_dict(reply))
        return
    print_text(f"{node} is the master, epoch {reply.epoch}, after {reply.seconds:.1f} s.")
    if reply.note:
        print_text(f"note: {reply.note}")


def promote(
    settings: SettingsOption = None,
    socket: SocketOption = None,
    force: Annotated[
        bool, typer.Option("--force", help="Confirm that the old master is powered off or fenced.")
    ] = False,
    as_json: JsonOption = False,
) -> None:
    """Force this node to become the master after the old one is lost (mode static).

    JSON: as peers.
    """
    if not force:
        raise UsageError(
            "promote makes this node the master without asking the old one",
            hint="with the old master switched off or cut from the network: kvtierctl promote --force;"
            " with it alive: kvtierctl switchover NODE",
        )
    with connect(settings, socket) as client:
        set_interrupt_notice(
            "this node goes on becoming the master", "kvtierctl peers shows who the master is"
        )
        reply = client.promote(force=force)
    _print_peers(reply, as_json)


def pause(
    reason: Annotated[str, typer.Option("--reason", help="Shown in status until it is resumed.")] = "",
    settings: SettingsOption = None,
    socket: SocketOption = None,
    as_json: JsonOption = False,
) -> None:
    """Suspend policy actions and keep this node from becoming the master. A paused master stays the master.

    JSON: as peers.
    """
    with connect(settings, socket) as client:
        reply = client.pause(on=True, reason=reason)
    _print_pause_state(reply, as_json)


def resume(settings: SettingsOption = None, socket: SocketOption = None, as_json: JsonOption = False) -> None:
    """Resume a paused node.

    JSON: as peers.
    """
    with connect(settings, socket) as client:
        reply = client.pause(on=False)
    _print_pause_state(reply, as_json)


def _print_pause_state(reply: pb.PeersReply, as_json: bool) -> None:
    """Prints the peers, in a cluster or with ``as_json``; then, unless ``as_json``, whether the node is paused."""
    clustered = reply.mode != "standalone"
    if as_json or clustered:
        _print_peers(reply, as_json)
    if as_json:
        return
    if not reply.paused:
        print_text("this node is resumed: the policy may act again")
        return
    role = "; it stays the master" if reply.role == "master" else "; it does not become the master"
    print_text(
        f"this node is paused: the policy takes no action{role if clustered else ''}",
        "units go on, and are still restarted when they crash; to end the pause: kvtierctl resume",
    )


def _print_peers(reply: pb.PeersReply, as_json: bool) -> None:
    """Prints the master, the nodes and the cluster's problems; with ``as_json``, the whole reply."""
    if as_json:
        print_json(message_dict(reply))
        return
    from kvtierd.cli.console import Console, FittedTable

    console = Console()
    print_text(_format_headline(reply))
    table = FittedTable(
        "NODE",
        "ADDRESS",
        "ROLE",
        "EPOCH",
        "LAST CONTACT",
        "CLOCK",
        "KVTIERD",
        "MEMCACHE",
        "SHARED",
        movable=("SHARED", "MEMCACHE", "KVTIERD", "ADDRESS"),
    )
    for peer in reply.peers:
        table.add_row(*_format_peer_row(peer))
    if reply.peers:
        console.print(table)
    for problem in reply.problems:
        console.print(f"! {problem}", style="bold red")
    for peer in reply.peers:
        if peer.HasField("maintenance"):
            print_text(f"note: {peer.name} is {peer.maintenance.text}")


def _format_headline(reply: pb.PeersReply) -> str:
    if reply.mode == "standalone":
        return "one host: there is no cluster"
    parts = [f"cluster {reply.cluster} (mode {reply.mode})"]
    if not reply.master:
        parts.append("no master is known")
    else:
        since = (
            f" for {format_duration(max(0.0, time.time() - reply.since))}" if reply.HasField("since") else ""
        )
        parts.append(f"master {reply.master}{since}, epoch {reply.epoch}")
    if reply.why:
        parts.append(reply.why)
    if reply.HasField("view_age_seconds") and reply.role != "master" and reply.view_age_seconds > 10:
        parts.append(last_heard_text(reply.view_age_seconds))
    if reply.HasField("lease_left_seconds"):
        parts.append(f"lease ends in {reply.lease_left_seconds:.1f}s unless renewed")
    if reply.paused:
        parts.append("PAUSED")
    return "; ".join(parts)


def _format_peer_row(peer: pb.Peer) -> tuple[str, ...]:
    here = " *" if peer.this_node else ""
    if peer.this_node:
        contact = "here"
    elif peer.HasField("last_contact_seconds"):
        contact = f"{format_duration(peer.last_contact_seconds)} ago"
    else:
        contact = "never"
    clock = f"{peer.clock_offset_seconds:+.2f}s" if peer.HasField("clock_offset_seconds") else "-"
    return (
        peer.name + here,
        peer.address,
        role_text(peer),
        str(peer.epoch or "-"),
        contact,
        clock,
        peer.version or "-",
        peer.memcache_version or "-",
        peer.settings_digest[:8] or "-",
    )
