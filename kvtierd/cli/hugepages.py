"""kvtierctl hugepages: show, reserve (also during boot) or release hugepages. Needs no daemon."""

import enum
from pathlib import Path
from typing import Annotated, Any

import typer

from kvtierd.cli.common import (
    JsonOption,
    SettingsOption,
    load_selected_settings,
    print_json,
    print_text,
    settings_path,
    warn,
)
from kvtierd.cli.from_disk import find_state_directory, load_settings_for_reading
from kvtierd.cli.interruption import set_interrupt_notice
from kvtierd.errors import StateError
from kvtierd.quantities import format_size


class HugepagesAction(enum.StrEnum):
    """The subcommands of kvtierctl hugepages."""

    SHOW = "show"
    RESERVE = "reserve"
    RELEASE = "release"


def hugepages(
    action: Annotated[
        HugepagesAction, typer.Argument(help="show, reserve (what the plan needs) or release.")
    ] = HugepagesAction.SHOW,
    settings: SettingsOption = None,
    as_json: JsonOption = False,
) -> None:
    """Show hugepages, reserve those the plan needs, or release those kvtierd reserved. Changes need root.

    JSON: show: pools [{page_size_bytes, total_pages, free_pages}], raised [{page_size_bytes, node, raised_pages}]
    (null is unknown);
    reserve: asked_pages, got_pages, short_pages, page_size_bytes, complete, text; release: given_back_bytes,
    still_in_use_bytes. Exit 1 when fewer pages were granted than asked.
    """
    lacks_settings = False
    if action is HugepagesAction.SHOW:
        loaded = load_settings_for_reading(settings)
        lacks_settings = loaded is None
        answer, text = _describe_hugepages(settings, loaded)
    elif action is HugepagesAction.RESERVE:
        answer, text = _reserve_hugepages(_load_boot_settings(settings))
    else:
        answer, text = _release_hugepages(load_selected_settings(settings))
    if as_json:
        print_json(answer)
    else:
        print_text(*text.split("\n"))
    # Only the answer of reserve has this key.
    if lacks_settings or not answer.get("complete", True):
        raise typer.Exit(1)


def _load_boot_settings(option: Path | None) -> Any:
    """Returns the settings that a daemon would start with now, and warns if they are a fallback.

    During a boot, this runs before the network is up.
    """
    from kvtierd.rollout.boot_settings import choose_settings

    settings, fallback = choose_settings(settings_path(option)[0].absolute(), has_network=False)
    if fallback is not None:
        warn(f"the settings are not valid: {fallback.mistake}; going by {fallback.description}")
    return settings


def _describe_hugepages(settings: Path | None, loaded: Any) -> tuple[dict[str, Any], str]:
    """Returns the kernel's hugepages and kvtierd's reservations, as fields for --json and as text."""
    from kvtierd.host.memory import read_hugepage_pools
    from kvtierd.host.view import HostView
    from kvtierd.node.host_setup import hugepage_manager

    pools = read_hugepage_pools(HostView())
    unknown = ""
    try:
        state = find_state_directory(settings, loaded)
        # A read-only command must not create the state directory.
        raised = hugepage_manager(state, warn).ledger_entries() if state.is_dir() else ()
    except (StateError, PermissionError) as error:
        raised = ()
        reason = error.message_with_reason() if isinstance(error, StateError) else error
        unknown = f"how many pages kvtierd has raised is unknown: {reason}"
    answer: dict[str, Any] = {
        "pools": [
            {"page_size_bytes": p.page_size_bytes, "total_pages": p.total_pages, "free_pages": p.free_pages}
            for p in pools
        ],
        "raised": [
            {"page_size_bytes": e.page_size_bytes, "node": e.node, "raised_pages": e.raised_pages}
            for e in raised
        ],
    }
    lines = [f"{format_size(p.page_size_bytes)}: {p.total_pages} pages, {p.free_pages} free" for p in pools]
    lines += [
        f"kvtierd raised {e.raised_pages} pages of {format_size(e.page_size_bytes)}"
        + ("" if e.node is None else f" on NUMA node {e.node}")
        for e in raised
        if e.raised_pages
    ]
    if unknown:
        answer["raised"] = None
        lines.append(unknown)
    return answer, "\n".join(lines) or "this kernel has no hugepages"


def _reserve_hugepages(settings: Any) -> tuple[dict[str, Any], str]:
    """Plans this host, reserves the planned hugepages, and returns the outcome as JSON fields and as text.

    Reserves nothing on a witness. If a refusal concerns the pages, goes by the last plan while NPUs of that plan are
    missing, and otherwise raises ``PlanError``.
    """
    import asyncio

    from kvtierd.errors import PlanError
    from kvtierd.node.host_setup import hugepage_manager
    from kvtierd.node.joining.witness import is_witness
    from kvtierd.node.planning.early_hugepages import load_plan_for_early_pages, page_refusals
    from kvtierd.node.planning.host_plan import plan_this_host
    from kvtierd.plugins import load_plugins

    plan, inventory = asyncio.run(plan_this_host(settings, load_plugins()))
    witness = is_witness(settings)
    stopping = () if witness else page_refusals(plan)
    if stopping:
        # During boot the driver may not list all NPUs yet. A last plan is returned only if some of its NPUs are missing.
        last = asyncio.run(load_plan_for_early_pages(settings, inventory))
        if last is None:
            raise PlanError(stopping[0].message, hint=stopping[0].hint, code="plan.refused")
        warn(f"npu-smi lists {plan.dies} of {last.dies} NPUs so far: going by the last plan")
        plan = last
    if witness or not plan.hugepages.pages:
        return {
            "asked_pages": 0,
            "got_pages": 0,
            "short_pages": 0,
            "complete": True,
        }, "the plan needs no hugepages"
    Path(settings.paths.state).mkdir(parents=True, exist_ok=True)
    set_interrupt_notice(
        "some of the pages may be reserved", "kvtierctl hugepages reserve; or release, to give them back"
    )
    report = hugepage_manager(settings.paths.state, warn).reserve(plan.hugepages)
    text = report.describe(plan.pool.dram_bytes_per_provider or None)
    return {
        "asked_pages": report.asked_pages,
        "got_pages": report.got_pages,
        "short_pages": report.short_pages,
        "page_size_bytes": report.page_size_bytes,
        "complete": report.is_complete,
        "text": text,
    }, text


def _release_hugepages(settings: Any) -> tuple[dict[str, Any], str]:
    """Releases the hugepages that kvtierd reserved, and returns the outcome as JSON fields and as text."""
    from kvtierd.node.host_setup import hugepage_manager

    if not Path(settings.paths.state).is_dir():
        return {"given_back_bytes": 0, "still_in_use_bytes": 0}, "kvtierd has reserved nothing here"
    set_interrupt_notice("some of the pages may still be reserved", "kvtierctl hugepages release")
    report = hugepage_manager(settings.paths.state, warn).release()
    return report.model_dump(), report.describe()
