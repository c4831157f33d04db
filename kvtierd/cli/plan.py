"""kvtierctl plan: compute and print a node's plan without applying it."""

import contextlib
import os
import shlex
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from kvtierd.base.wording import merge_engine_notes, unit_name
from kvtierd.cli.common import (
    JsonOption,
    SettingsOption,
    load_selected_settings,
    print_json,
    print_quoted,
    print_text,
)
from kvtierd.cli.completion import node_names
from kvtierd.cli.from_disk import find_stored_node
from kvtierd.errors import HostError, SettingsError, StateError
from kvtierd.quantities import format_duration, format_size

if TYPE_CHECKING:
    from kvtierd.plan.inventory import Inventory
    from kvtierd.plan.model import NodePlan, PortUse, Refusal, SsdPlan
    from kvtierd.plugins import PluginSet
    from kvtierd.settings import Settings
    from kvtierd.tools.plain.contents import ScriptDirectory

InventoryOption = Annotated[
    Path | None,
    typer.Option("--inventory", metavar="FILE", help="Plan for a recorded host instead of this one."),
]
NodeOption = Annotated[
    str | None, typer.Option("--node", help="Plan for this node of the cluster.", autocompletion=node_names)
]
ScriptsOption = Annotated[
    Path | None,
    typer.Option(
        "--scripts",
        metavar="DIR",
        help="Write MemCache's files and start scripts that run without kvtierd into this new directory.",
    ),
]


# A text for every ``means`` that a client in ``NodePlan.direct`` can have.
MASTER_CHANGE_TEXTS = {
    "conf": "its file is rewritten",
    "alias": "the host name is pointed at the new master",
    "restart": "it is restarted",
}
# A text for every result of ``kvtierd.plan.engines.pool_wait.action_after_wait``.
AFTER_WAIT_TEXTS = {
    "start": "does not use the pool, but lets it start first, for {limit} at most",
    "join": "waits {limit} for the pool, then serves without it and joins it later",
    "restart": "waits {limit} for the pool, then serves without it and is restarted when it is ready",
    "wait": "cannot start without the pool",
}


def plan(
    settings: SettingsOption = None,
    inventory: InventoryOption = None,
    node: NodeOption = None,
    scripts: ScriptsOption = None,
    as_json: JsonOption = False,
) -> None:
    """Show the units, files and memory planned for this node. Changes nothing. Exit 1 when the plan is refused.

    If the settings are not valid, the text shows the plan that was last in force, and then the mistakes.

    JSON: node, series, emulated, memcache_version; hugepages {page_size_bytes, pages, per_numa_node}; pool;
    meta (URLs); files [{path, mode, content, user}]; units [{id, kind, argv, env, user, devices, files, ...}];
    ssd {disks [{name, path, identity, size_bytes, usable_bytes, unit, off}], memory_bytes, start_seconds};
    engine_waits [{unit, seconds, then ("start", "join", "restart", "wait")}];
    ports [{port, address, unit, purpose}]; direct {alias, master, addresses, clients [{unit, means, why}]} in a cluster
    without endpoints; tls (paths of MemCache's own TLS, no keys); notes and refusals [{code, message}].
    A value of yours that is not known to be harmless is ***.
    With --scripts: directory, files, left_out (the settings that have no plain form) and notes.
    """
    from kvtierd.node.planning.writable_programs import with_program_warnings
    from kvtierd.plugins import load_plugins

    try:
        loaded = load_selected_settings(settings)
    except SettingsError:
        if not (as_json or inventory or node or scripts):
            _print_stored_plan(settings)
        raise
    plugins = load_plugins()
    if scripts is not None:
        from kvtierd.tools.plain.export import export_scripts

        recorded = _read_recorded_inventory(inventory, loaded) if inventory else None
        written = export_scripts(loaded, plugins, scripts, recorded, node)
        _print_export_summary(written, has_pool=loaded.has_pool, as_json=as_json)
        return
    # ``shown`` hides the secrets, so print only its result.
    whole_plan = with_program_warnings(_make_plan(loaded, plugins, inventory, node))
    node_plan = whole_plan.shown()
    waits = _engine_pool_waits(node_plan, loaded, plugins)
    if as_json:
        print_json(_plan_as_json(node_plan, whole_plan.hidden_values) | {"engine_waits": waits})
    else:
        print_plan(node_plan, waits, _daemon_ports(node_plan, loaded))
    if node_plan.refusals:
        raise typer.Exit(1)


def _plan_as_json(shown: NodePlan, hidden_values: Sequence[str]) -> dict[str, Any]:
    """Returns the shown plan as JSON values, with the engines' calls masked too.

    ``NodePlan.shown`` leaves the calls usable for other verbs, but a key may stand in place of their key file.
    """
    from kvtierd.base.secrets.redact import Redactor

    values = shown.model_dump(mode="json")
    mask = Redactor(hidden_values)
    for unit in values["units"]:
        unit["talk"] = mask(unit["talk"])
    return values


def _print_stored_plan(settings: Path | None) -> None:
    """Prints the plan that was last in force, if there is one that this user may read."""
    with contextlib.suppress(StateError):
        if stored := find_stored_node(settings).plan():
            print_text("The settings cannot be planned. This is the plan that was last in force:")
            print_plan(stored.shown())


def _read_recorded_inventory(inventory: Path, loaded: Settings) -> Inventory:
    """Reads the inventory file, and adds the engines' option files from this host."""
    import asyncio

    from kvtierd.node.planning.inputs import read_inventory
    from kvtierd.node.planning.option_files import with_option_files

    return asyncio.run(with_option_files(read_inventory(inventory), loaded))


def _print_export_summary(written: ScriptDirectory, *, has_pool: bool, as_json: bool) -> None:
    """Prints what was written and left out. ``has_pool`` only adds a warning about wrong KV to the text."""
    names = [os.path.relpath(file.path, written.path) for file in written.files]
    if as_json:
        print_json(
            {"directory": written.path, "files": names, "left_out": written.dropped, "notes": written.notes}
        )
        return
    print_quoted(f"wrote      {written.path}")
    for name in names:
        print_quoted(f"           {name}")
    for text in written.dropped:
        print_text(f"left out   {text}")
    for text in written.notes:
        print_text(f"note       {text}")
    if has_pool:
        print_text("warning    The scripts lack kvtierd's protection against wrong KV.")
    print_text("next       Read README.md there. Nothing was started or stopped.")


def _engine_pool_waits(node_plan: NodePlan, loaded: Settings, plugins: PluginSet) -> list[dict[str, Any]]:
    """Returns, for each engine, how long a start waits for the pool and what follows; empty without a pool."""
    from kvtierd.plan.engines.pool_wait import action_after_wait, pool_wait_seconds

    endpoint = loaded.meta.endpoint == "relay"
    return [
        {
            "unit": unit.id,
            "seconds": pool_wait_seconds(loaded, node_plan),
            "then": action_after_wait(
                unit, loaded, plugins.drivers.get(unit.plugin or ""), endpoint=endpoint
            ),
        }
        for unit in node_plan.units
        if unit.kind == "engine" and loaded.has_pool
    ]


def _daemon_ports(node_plan: NodePlan, loaded: Settings) -> list[PortUse]:
    """Returns the ports that the settings fix outside the plan: the exporter's and the cluster's."""
    from kvtierd.plan.model import PortUse
    from kvtierd.plan.network.addresses import node_address
    from kvtierd.plan.units import ENDPOINT_ID

    uses = []
    cluster = loaded.cluster
    if loaded.observe.exporter != "off":
        host, _, port = loaded.observe.exporter.rpartition(":")
        uses.append(PortUse(port=int(port), address=host, unit="kvtierd", purpose="metrics and status page"))
    if cluster.mode != "standalone":
        address = node_address(cluster, node_plan.node)
        uses.append(
            PortUse(port=cluster.port, address=address, unit="kvtierd", purpose="other nodes' daemons")
        )
        if node_plan.unit(ENDPOINT_ID) is not None:
            purpose = "other nodes' endpoints"
            uses.append(
                PortUse(port=cluster.endpoint_port, address=address, unit=ENDPOINT_ID, purpose=purpose)
            )
    return uses


def _make_plan(loaded: Settings, plugins: PluginSet, inventory: Path | None, node: str | None) -> NodePlan:
    """Plans for the recorded ``inventory``, or else probes and plans this host.

    Without ``inventory`` and ``node``, adds what apply would refuse on this host.
    """
    import asyncio

    from kvtierd.node.planning.inputs import plan_for

    if inventory is not None:
        return plan_for(loaded, _read_recorded_inventory(inventory, loaded), plugins, node=node)
    from kvtierd.node.planning.host_plan import plan_this_host

    node_plan, found = asyncio.run(plan_this_host(loaded, plugins, node=node))
    if node is not None:  # this host's users and files say nothing about another's
        return node_plan
    refusals = (*node_plan.refusals, *_host_refusals(loaded, found, node_plan))
    return node_plan.model_copy(update={"refusals": refusals})


def _host_refusals(loaded: Settings, inventory: Inventory, node_plan: NodePlan) -> list[Refusal]:
    """Returns what apply would refuse beyond the plan's own refusals, as far as this user can know."""
    import asyncio

    from kvtierd.doctor.gateway_precheck import gateway_refusals
    from kvtierd.host.view import HostView
    from kvtierd.node.host_setup import check_host, load_stored_plan
    from kvtierd.plan.model import Refusal

    earlier = load_stored_plan(loaded, lambda _: None)
    refusals = asyncio.run(gateway_refusals(HostView(), loaded, inventory, node_plan, earlier))
    if os.geteuid() == 0:  # another user may lack rights that the daemon has
        try:
            asyncio.run(check_host(loaded, node_plan))
        except HostError as error:
            refusals.append(
                Refusal(code=error.stable_code, message=error.message_with_reason(), hint=error.hint)
            )
    return refusals


def print_plan(
    node_plan: NodePlan, waits: Sequence[dict[str, Any]] = (), daemon_ports: Sequence[PortUse] = ()
) -> None:
    """Prints the plan, with command lines as they would be without emulation.

    Hides no secrets: pass the result of ``NodePlan.shown``.
    """
    from kvtierd.plan.runner.toolchain import without_emulation

    pool = node_plan.pool
    print_text(
        f"node       {node_plan.node} ({node_plan.series}{', EMULATED' if node_plan.emulated else ''})"
    )
    if node_plan.meta is None:
        print_text("pool       none")
    else:
        print_text(f"MemCache   {node_plan.memcache_version or 'not found'}")
        print_text(
            f"pool       {format_size(pool.capacity_bytes)} in {pool.providers} x"
            f" {format_size(pool.dram_bytes_per_provider)} ({pool.placement}, {pool.protocol},"
            f" world_size {pool.world_size})"
        )
    if node_plan.ssd is not None:
        _print_ssd(node_plan.ssd)
    pages = node_plan.hugepages
    if pages.pages:
        print_text(
            f"hugepages  {pages.pages} x {format_size(pages.page_size_bytes)}"
            f" = {format_size(pages.pages * pages.page_size_bytes)}"
        )
        for numa, count in sorted(pages.per_numa_node.items()):
            print_text(f"           NUMA node {numa}: {count}")
    else:
        print_text("hugepages  none planned")
    lists = {
        "ports": _port_lines(sorted((*node_plan.ports, *daemon_ports), key=lambda use: use.port)),
        "files": [f"{f.mode} {f.path}" for f in node_plan.files],
        "units": [f"{unit_name(u.id)}: {shlex.join(without_emulation(u.argv))}" for u in node_plan.units],
        "guard": [
            f"{unit_name(u.id)} starts without the pool's option; its {u.pool_guard.name} adds that"
            for u in node_plan.units
            if u.pool_guard
        ],
        "start": [
            f"{unit_name(w['unit'])} {AFTER_WAIT_TEXTS[w['then']].format(limit=format_duration(w['seconds']))}"
            for w in waits
        ],
    }
    for name, lines in lists.items():
        for number, line in enumerate(lines):
            print_quoted(f"{'' if number else name:<11}{line}")  # a command line may name a container
    for client in node_plan.direct.clients if node_plan.direct is not None else ():
        print_text(
            f"on a change of master {client.unit}: {MASTER_CHANGE_TEXTS[client.means]}, since {client.why}"
        )
    for note in merge_engine_notes(note.message for note in node_plan.notes):
        print_text(f"note       {note}")
    for refusal in node_plan.refusals:
        print_text(f"REFUSED    {refusal.message}")
        if refusal.hint:
            print_text(f"           do: {refusal.hint}")


def _print_ssd(ssd: SsdPlan) -> None:
    for disk in ssd.disks:
        use = f"{format_size(disk.size_bytes)}, about {format_size(disk.usable_bytes)} for blocks, owned by {disk.unit}"
        print_text(f"SSD        {disk.name}: {f'OFF: {disk.off}' if disk.off else use}")
    if ssd.active:
        print_text(
            f"           takes {format_size(ssd.memory_bytes)} of memory beside the pool; an owner may need"
            f" {ssd.start_seconds:.0f} s more to start"
        )


def _port_lines(ports: Sequence[PortUse]) -> list[str]:
    """Returns a line for each port. Consecutive ports with the same use, as of the ranks, share a line."""
    runs: list[list[PortUse]] = []
    for use in ports:
        if runs and _is_next_in_port_range(runs[-1][-1], use):
            runs[-1].append(use)
        else:
            runs.append([use])
    lines = []
    for first, *others in runs:
        last = f" (up to {others[-1].port})" if others else ""
        lines.append(f"{first.port:<6}{first.address:<16}{unit_name(first.unit)}: {first.purpose}{last}")
    return lines


def _is_next_in_port_range(previous: PortUse, use: PortUse) -> bool:
    """Returns whether ``use`` has the next port, and the same unit and purpose. The address may differ."""
    return use.port == previous.port + 1 and use.unit == previous.unit and use.purpose == previous.purpose
