"""Carrying out a plan's parts on this host that need no loop: files, directories, hugepages."""

from __future__ import annotations

import asyncio
import dataclasses
import os
import sys
from collections.abc import Callable
from pathlib import Path

from kvtierd.accounts import Account, given_to, who_can_change
from kvtierd.errors import KvtierError
from kvtierd.files import holds, write_atomic
from kvtierd.host.hugepage_files import HugepageFiles
from kvtierd.host.hugepages import Hugepages
from kvtierd.host.ledger import Ledger
from kvtierd.openat import hand_over, make_directory, way_to
from kvtierd.plan.model import SECRET_MARK, FileSpec, HugepagePlan, NodePlan
from kvtierd.provision.stored_plan import restore_plan
from kvtierd.provision.write_as import write_as
from kvtierd.secret_files import kept_secret, new_secret
from kvtierd.settings import Settings
from kvtierd.state_file import StateFile
from kvtierd.state_formats import HUGEPAGES, PLAN


@dataclasses.dataclass(frozen=True, slots=True)
class HugepageState:
    """What the last reservation gave; ``got_pages`` is ``None`` when it was not tried or failed."""

    got_pages: int | None = None
    problem: str = ""


def sync_files(files: tuple[FileSpec, ...], *, dry_run: bool = False) -> list[str]:
    """Writes the files whose content, mode or owner differ; returns the paths written. A link in place of a file counts.

    A secret that is there is kept, since an engine may run with it. What lies in a directory of its user is written as
    that user. With ``dry_run`` the paths are only returned.

    Raises:
        HostError: an unknown user.
        StateError: one cannot be written; those before it are.
    """
    changed = []
    for spec in files:
        mode, account = int(spec.mode, 8), given_to(spec.user)
        owner = account.owner if account else None
        content = spec.content
        if spec.secret:
            before, _, after = content.partition(SECRET_MARK)
            content = before + (kept_secret(spec.path, before, after) or new_secret()) + after
        data = content.encode()
        if holds(spec.path, data, mode=mode, owner=owner if spec.private else None):
            continue
        changed.append(spec.path)
        if dry_run:
            continue
        owners = {passed.st_uid for passed in way_to(str(Path(spec.path).parent))}
        if account is not None and account.owner[0] in owners:
            write_as(account, spec.path, data, mode=mode)
        else:
            write_atomic(spec.path, data, mode=mode, owner=owner)
    return changed


def make_directories(settings: Settings, plan: NodePlan) -> None:
    """Directories that units write to, owned by the user that runs the unit.

    Raises:
        HostError: an unknown user, or a directory that cannot be made.
    """
    wanted: list[tuple[Path, Account | None, tuple[str, ...]]] = [
        (Path(settings.paths.logs) / "memcache", given_to(settings.meta.user), ())
    ]
    wanted += [
        (Path(settings.paths.state) / "engines" / unit.name, given_to(unit.user), unit.files)
        for unit in plan.units
        if unit.kind == "engine"
    ]
    for directory, account, files in wanted:
        make_directory(str(directory), account.owner if account else None)
        for below in {p for file in files for p in Path(file).parents if directory in p.parents}:
            if account is not None:
                hand_over(str(below), account.owner)


def open_programs(plan: NodePlan) -> list[str]:
    """Units that run as root what others can change, each with who that is and what to do."""
    programs = {u.argv[0]: u.id for u in plan.units if u.user is None and u.argv[0] != sys.executable}
    return [
        f"{unit} runs {program} as root, and {who} can change that: write its user into the settings, or chown it to root"
        for program, unit in programs.items()
        if os.geteuid() == 0 and (who := who_can_change(program))
    ]


def hugepage_keeper(settings: Settings, say: Callable[[str], object]) -> Hugepages:
    """Reserving and releasing on this host, with this installation's ledger; ``say`` hears what is wrong with that."""
    files = HugepageFiles()
    return Hugepages(files, Ledger(Path(settings.paths.state) / HUGEPAGES.name, files.boot_id, say))


async def reserve_hugepages(
    settings: Settings, plan: HugepagePlan, bytes_per_rank: int, say: Callable[[str], object]
) -> HugepageState:
    """Reserves what the plan needs; a shortage or a refusal is told, not raised: the daemon must go on."""
    keeper = hugepage_keeper(settings, say)
    try:
        if not plan.pages:
            await asyncio.to_thread(_give_back, keeper)
            return HugepageState()
        report = await asyncio.to_thread(keeper.reserve, plan)
    except KvtierError as error:
        return HugepageState(None, f"{error.message}{f' ({error.why})' if error.why else ''}")
    return HugepageState(report.got_pages, "" if report.complete else report.text(bytes_per_rank or None))


def _give_back(keeper: Hugepages) -> None:
    if keeper.raised():
        keeper.release()


async def owned_pages(settings: Settings, default_size_bytes: int | None) -> int:
    """Pages of the plan's size that are kvtierd's own from an earlier start; 0 when nothing is known of any."""
    size = settings.pool.hugepage_size or default_size_bytes
    if size is None or not (Path(settings.paths.state) / HUGEPAGES.name).exists():
        return 0
    try:
        return await asyncio.to_thread(hugepage_keeper(settings, lambda _: None).own_pages, size)
    except KvtierError:
        return 0


def save_plan(settings: Settings, plan: NodePlan) -> None:
    """Keeps the plan in force, so that a restarted daemon knows its units even when no new plan can be made."""
    # Release 0.1.0 refuses a plan with fields that it does not know, so these are written only when in use.
    unused = {name for name in ("extra_holders", "pending_bytes") if not getattr(plan.pool, name)}
    _plan_file(settings, lambda _: None).write(plan.model_dump(mode="json", exclude={"pool": unused}))


def last_plan(settings: Settings, say: Callable[[str], object]) -> NodePlan | None:
    """The plan an earlier daemon worked to, if it can still be read; ``say`` hears why not."""
    return _plan_file(settings, say).load(restore_plan, None)


def _plan_file(settings: Settings, say: Callable[[str], object]) -> StateFile:
    return StateFile(Path(settings.paths.state) / PLAN.name, PLAN, say)
