"""Writes a plan's files, makes its directories, reserves its hugepages, and stores the plan."""

import asyncio
import dataclasses
from collections.abc import Callable
from pathlib import Path

from kvtierd.base.accounts import Account, file_owner
from kvtierd.base.files import is_file_up_to_date, write_atomic
from kvtierd.base.openat import chown_to_user, make_directory, stat_components
from kvtierd.base.problems import Problem, ProblemKind
from kvtierd.base.secrets.files import existing_secret, new_secret
from kvtierd.base.state_file import StateFile
from kvtierd.base.state_formats import HUGEPAGES, PLAN
from kvtierd.base.tasks import suppress_and_log
from kvtierd.errors import KvtierError
from kvtierd.host.hosts_file import check_writable
from kvtierd.host.hugepages.files import HugepageFiles
from kvtierd.host.hugepages.ledger import HugepageLedger
from kvtierd.host.hugepages.manager import HugepageManager
from kvtierd.host.memcache_tls import check_tls
from kvtierd.node.stores.plan import restore_plan
from kvtierd.node.write_as import write_as
from kvtierd.plan.model import SECRET_MARK, FileSpec, HugepagePlan, NodePlan
from kvtierd.settings import Settings
from kvtierd.settings.sources import DROP_IN_DIRECTORY, drop_ins

HUGEPAGES_SHORT = ProblemKind("hugepages.short", "The pool's hugepages could not be reserved.")


@dataclasses.dataclass(frozen=True, slots=True)
class HugepageState:
    """The result of the last reservation; ``got_pages`` is ``None`` if it was not tried or failed."""

    got_pages: int | None = None
    problem: str = ""

    def problems(self) -> list[Problem]:
        """Returns the shortage, if there is one, without the details of each NUMA node."""
        hint = "free memory or lower [pool] dram, then run kvtierctl reload"
        return [HUGEPAGES_SHORT(self.problem.splitlines()[0], hint=hint)] if self.problem else []


async def check_host(settings: Settings, plan: NodePlan) -> None:
    """Raises what applying the plan would raise for something that this host lacks. Changes nothing.

    Raises:
        HostError: an unknown user, a hosts file that cannot be written, or missing files for MemCache's TLS.
    """
    users = [settings.meta.user, *(unit.user for unit in plan.units), *(file.user for file in plan.files)]
    users += [user for user in settings.meta.client_users if not user.isdecimal()]
    for user in dict.fromkeys(filter(None, users)):
        await asyncio.to_thread(file_owner, user)
    if plan.direct is not None and plan.direct.alias:
        await asyncio.to_thread(check_writable)
    if plan.tls is not None:
        await asyncio.to_thread(check_tls, plan.tls)


def sync_files(files: tuple[FileSpec, ...], *, dry_run: bool = False) -> list[str]:
    """Writes the files whose content, mode or owner differ; returns the paths written. A link in place of a file counts.

    An existing secret is kept, since an engine may be using it. A file in a directory of its user is written as
    that user. With ``dry_run`` the paths are only returned.

    Raises:
        HostError: an unknown user.
        StateError: a file cannot be written; the files before it have been.
    """
    changed = []
    for spec in files:
        mode = int(spec.mode, 8)
        account = file_owner(spec.user)
        owner = account.owner if account else None
        content = spec.content
        if spec.secret:
            before, _, after = content.partition(SECRET_MARK)
            content = before + (existing_secret(spec.path, before, after) or new_secret()) + after
        data = content.encode()
        if is_file_up_to_date(spec.path, data, mode=mode, owner=owner if spec.private else None):
            continue
        changed.append(spec.path)
        if dry_run:
            continue
        owners = {passed.st_uid for passed in stat_components(str(Path(spec.path).parent))}
        if account is not None and account.owner[0] in owners:
            write_as(account, spec.path, data, mode=mode)
        else:
            write_atomic(spec.path, data, mode=mode, owner=owner)
    return changed


def make_directories(settings: Settings, plan: NodePlan) -> None:
    """Creates MemCache's log directory and each engine's state directory, owned by the unit's user.

    The user also gets the subdirectories that hold an engine's generated files.

    Raises:
        HostError: an unknown user, or a directory that cannot be made.
    """
    wanted: list[tuple[Path, Account | None, tuple[str, ...]]] = [
        (Path(settings.paths.logs) / "memcache", file_owner(settings.meta.user), ())
    ]
    wanted += [
        (Path(settings.paths.state) / "engines" / unit.name, file_owner(unit.user), unit.files)
        for unit in plan.units
        if unit.kind == "engine"
    ]
    for directory, account, files in wanted:
        make_directory(str(directory), account.owner if account else None)
        for below in {p for file in files for p in Path(file).parents if directory in p.parents}:
            if account is not None:
                chown_to_user(str(below), account.owner)


def hugepage_manager(state: str | Path, warn: Callable[[str], object]) -> HugepageManager:
    """Returns a hugepage manager for this host; ``warn`` is called if its ledger is damaged."""
    files = HugepageFiles()
    return HugepageManager(files, HugepageLedger(Path(state) / HUGEPAGES.name, files.boot_id, warn))


async def reserve_hugepages(
    settings: Settings, plan: HugepagePlan, bytes_per_rank: int, warn: Callable[[str], object]
) -> HugepageState:
    """Reserves the plan's pages, or releases kvtierd's pages if the plan has none.

    A shortage or error is returned, not raised, since the daemon must keep running.
    """
    manager = hugepage_manager(settings.paths.state, warn)
    try:
        if not plan.pages:
            await asyncio.to_thread(_release_reserved_pages, manager)
            return HugepageState()
        report = await asyncio.to_thread(manager.reserve, plan)
    except KvtierError as error:
        return HugepageState(None, error.message_with_reason())
    return HugepageState(
        report.got_pages, "" if report.is_complete else report.describe(bytes_per_rank or None)
    )


def _release_reserved_pages(manager: HugepageManager) -> None:
    if manager.ledger_entries():
        manager.release()


async def count_owned_pages(settings: Settings, default_size_bytes: int | None) -> int:
    """Returns how many hugepages of the configured or default size kvtierd has reserved; 0 if unknown."""
    size = settings.pool.hugepage_size or default_size_bytes
    if size is None or not (Path(settings.paths.state) / HUGEPAGES.name).exists():
        return 0
    pages = 0
    with suppress_and_log("count the reserved hugepages", KvtierError):
        pages = await asyncio.to_thread(
            hugepage_manager(settings.paths.state, lambda _: None).own_pages, size
        )
    return pages  # noqa: RET504 - the block may end early


def save_plan(settings: Settings, plan: NodePlan) -> None:
    """Stores the current plan, so that a restarted daemon knows its units even if it cannot make a new one."""
    _plan_file(settings, lambda _: None).write(plan.model_dump(mode="json"))


def is_stored_plan_newer(settings: Settings, settings_file: Path) -> bool:
    """Returns whether the plan was stored after the last change to the settings file and its drop-ins; false on an
    error.
    """
    directory = settings_file.parent / DROP_IN_DIRECTORY  # it changes when a drop-in is removed
    sources = [settings_file, *drop_ins(settings_file), *([directory] if directory.is_dir() else [])]
    try:
        stored_ns = (Path(settings.paths.state) / PLAN.name).stat().st_mtime_ns
        return all(source.stat().st_ctime_ns <= stored_ns for source in sources)
    except OSError:
        return False


def load_stored_plan(settings: Settings, warn: Callable[[str], object]) -> NodePlan | None:
    """Returns the stored plan, or ``None``; ``warn`` is called if the file cannot be read."""
    return _plan_file(settings, warn).load(restore_plan, None)


def _plan_file(settings: Settings, warn: Callable[[str], object]) -> StateFile:
    return StateFile(Path(settings.paths.state) / PLAN.name, PLAN, warn)
