"""kvtierctl ssd: list the disks of the SSD tier, take one over, give one back. Needs no daemon."""

from typing import Annotated

import typer

from kvtierd.cli.common import (
    JsonOption,
    SettingsOption,
    load_selected_settings,
    print_json,
    print_text,
    warn,
)
from kvtierd.cli.from_disk import find_state_directory, load_settings_for_reading
from kvtierd.cli.interruption import set_interrupt_notice
from kvtierd.quantities import format_size

ssd_app = typer.Typer(help="List, prepare or release the SSD tier's disks. Needs root.", no_args_is_help=True)


@ssd_app.command("list")
def list_disks(settings: SettingsOption = None, as_json: JsonOption = False) -> None:
    """Show the disks that are in the settings or prepared. Exit 1 when one in the settings is refused or unknown.

    JSON: disks [{name, path, identity, size_bytes, model, rotational, read_only, holds, used_by, ours, configured,
    refusal {code, message, why, hint}}]. configured is null if no settings can be used.
    """
    import asyncio

    from kvtierd.host.disk_ledger import DiskLedger
    from kvtierd.host.disks import devices_with_identity, inspect_disk
    from kvtierd.host.view import HostView
    from kvtierd.plan.inventory import Disk
    from kvtierd.plan.pool.disks import why_not_usable

    loaded = load_settings_for_reading(settings)
    view = HostView()
    state = str(find_state_directory(settings, loaded))
    names = loaded.pool.ssd if loaded else ()
    disks = [asyncio.run(inspect_disk(view, name, state)) for name in names]
    # The ledger adds the disks that are prepared but not in the settings, even if they are no longer attached.
    for identity, entry in DiskLedger(state, warn).read().items():
        if all(disk.identity != identity for disk in disks):
            candidates = [
                asyncio.run(inspect_disk(view, path, state)) for path in devices_with_identity(view, identity)
            ]
            gone = Disk(name=identity, identity=identity, ours=True, problem=f"prepared as {entry['name']}")
            disks += [disk for disk in candidates if disk.path] or [gone]
    rows = []
    lines = []
    for disk in disks:
        refused = why_not_usable(disk)
        configured = disk.name in names if loaded else None
        fields = disk.model_dump(mode="json", exclude={"problem", "needs_root"})
        rows.append({**fields, "configured": configured, "refusal": refused and refused.as_dict()})
        facts = (
            "refused" if refused else "prepared",
            {True: "in [pool] ssd", False: "not in [pool] ssd", None: "perhaps in [pool] ssd"}[configured],
            format_size(disk.size_bytes) if disk.size_bytes else None,
            disk.model,
            disk.identity and f"identity {disk.identity}",
        )
        lines.append(f"{disk.name}: {', '.join(filter(None, facts))}")
        lines += [f"  {line}" for line in str(refused or "").splitlines()]
    if as_json:
        print_json({"disks": rows})
    else:
        print_text(*lines or ["no disk is in [pool] ssd or prepared" if loaded else "no disk is prepared"])
    if loaded is None or any(row["configured"] and row["refusal"] for row in rows):
        raise typer.Exit(1)


@ssd_app.command()
def prepare(
    device: Annotated[str, typer.Argument(help="A disk, partition or volume; best from /dev/disk/by-id.")],
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Destroy what it holds.")] = False,
    identity: Annotated[str | None, typer.Option(help="Refuse a disk that has another identity.")] = None,
    settings: SettingsOption = None,
    as_json: JsonOption = False,
) -> None:
    """Erase a disk and allow the pool to use it. A disk in use is always refused.

    Without --yes it says what would be destroyed, and exits with 1. JSON: name, path, identity, size_bytes, erased.
    """
    import asyncio

    from kvtierd.host.disks import is_same_disk
    from kvtierd.host.view import HostView
    from kvtierd.pool.ssd import ownership as disk_ownership

    loaded = load_selected_settings(settings)
    view = HostView()
    if yes:
        set_interrupt_notice(f"{device} may be partly erased, and not prepared", "run the same command again")
    disk = asyncio.run(
        disk_ownership.prepare(view, device, loaded.paths.state, confirmed=yes, identity=identity)
    )
    if as_json:
        print_json(
            disk.model_dump(include={"name", "path", "identity", "size_bytes"}) | {"erased": disk.holds}
        )
        return
    configured = any(is_same_disk(view, name, disk.identity) for name in loaded.pool.ssd)
    print_text(
        *(f"erased {content}" for content in disk.holds),
        f"{device} is prepared ({format_size(disk.size_bytes or 0)}, identity {disk.identity})",
        f"next: {'' if configured else 'add it to [pool] ssd, then '}kvtierctl apply",
    )


@ssd_app.command()
def release(
    device: Annotated[str, typer.Argument(help="The disk, or its identity if it is gone.")],
    settings: SettingsOption = None,
    as_json: JsonOption = False,
) -> None:
    """Give a disk back, so that the pool never uses it again. Cached blocks on it are not erased.

    JSON: identity.
    """
    from kvtierd.host.view import HostView
    from kvtierd.pool.ssd import ownership as disk_ownership

    loaded = load_selected_settings(settings)
    identity = disk_ownership.release(HostView(), device, loaded.paths.state, loaded.pool.ssd)
    if as_json:
        print_json({"identity": identity})
    else:
        print_text(
            f"{device} is released; cached blocks stay on it until it is erased (blkdiscard --zeroout)"
        )
