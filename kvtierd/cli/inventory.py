"""kvtierctl inventory: print the hardware and software found on this host."""

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from kvtierd.cli.common import (
    JsonOption,
    SettingsOption,
    print_raw,
    print_text,
    settings_path,
)
from kvtierd.cli.from_disk import load_settings_for_reading
from kvtierd.quantities import format_size

if TYPE_CHECKING:
    from kvtierd.plan.inventory import Inventory
    from kvtierd.settings import Settings


def inventory(
    settings: SettingsOption = None,
    python: Annotated[
        list[Path] | None, typer.Option("--python", help="Interpreter to ask for MemCache; may be repeated.")
    ] = None,
    as_json: JsonOption = False,
) -> None:
    """Show this host's hardware and software; with --json in the form that plan --inventory reads.

    JSON: the fields of kvtierd.plan.inventory.Inventory; sizes in bytes; null is unknown.
    """
    import asyncio

    file, is_explicit = settings_path(settings)
    wants_settings = not python and (is_explicit or file.exists())
    loaded = load_settings_for_reading(settings) if wants_settings else None
    host = asyncio.run(_take_host_inventory(loaded, [str(p) for p in python or ()]))
    if as_json:
        print_raw(host.model_dump_json(indent=2))
    else:
        _print_inventory(host)
    if wants_settings and loaded is None:
        raise typer.Exit(1)


async def _take_host_inventory(loaded: Settings | None, pythons: list[str]) -> Inventory:
    """Probes this host with the interpreters that the settings name; without settings, ``pythons`` or MemCache's own."""
    from kvtierd.base.memcache_home import default_python
    from kvtierd.host.inventory import take_inventory
    from kvtierd.host.view import HostView
    from kvtierd.node.planning.inputs import inventory_of_this_host
    from kvtierd.plugins import load_plugins

    if loaded is None:
        return await take_inventory(HostView(), python=pythons or [default_python()])
    return await inventory_of_this_host(loaded, load_plugins())


def _print_inventory(host: Inventory) -> None:
    print_text(f"host       {host.hostname} ({host.machine}, kernel {host.kernel})")
    print_text(
        f"memory     {format_size(host.memory_total_bytes)},"
        f" {format_size(host.memory_available_bytes)} available, {len(host.numa_nodes)} NUMA node(s)"
    )
    for pool in host.hugepages:
        print_text(
            f"hugepages  {format_size(pool.page_size_bytes)}: {pool.total_pages} pages, {pool.free_pages} free"
        )
    names = sorted({npu.name for npu in host.npus})
    print_text(
        f"NPUs       {len(host.npus)} dies {', '.join(names)}" if host.npus else "NPUs       none found"
    )
    if host.ascend.driver_version or host.ascend.cann_version:
        print_text(
            f"Ascend     driver {host.ascend.driver_version or '?'}, CANN {host.ascend.cann_version or '?'}"
        )
    for install in host.memcache:
        where = install.python if install.runtime == "wheel" else install.home
        version = install.memcache_version or "not found"
        print_text(f"MemCache   {version} ({install.runtime}: {where})")
    for nic in host.nics:
        if nic.addresses:
            print_text(f"NIC        {nic.name}: {', '.join(nic.addresses)}")
    for problem in host.problems:
        print_text(f"unknown    {problem}")
