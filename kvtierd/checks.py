"""The API for checks of ``kvtierctl doctor``: a check is a function from a ``CheckContext`` to an ``Outcome``.

Plugins add checks with the hook ``kvtierd_doctor_checks``. A check is read-only and takes at most ``CHECK_SECONDS``.
What it cannot determine it reports as ``unknown`` with the reason, never as a guess.
"""

import asyncio
import dataclasses
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final, Literal, NamedTuple, Protocol

from kvtierd.base.foreign import DeadlineCalls
from kvtierd.command_lines.engine import EngineLine
from kvtierd.errors import KvtierError, PluginError
from kvtierd.host.sandbox import DRIVER_TOOLS, run_outside
from kvtierd.host.view import CommandResult, HostView
from kvtierd.plan.inventory import Inventory
from kvtierd.plan.model import NodePlan
from kvtierd.settings import Settings

Severity = Literal["ok", "note", "unknown", "warn", "fail"]
SEVERITIES: Final[tuple[Severity, ...]] = ("ok", "note", "unknown", "warn", "fail")
"""From good to bad. Only ``fail`` makes the exit status 1."""

CHECK_SECONDS: Final = 6.0
COMMAND_SECONDS: Final = 4.0


class Outcome(NamedTuple):
    """The result of a check. ``found`` describes what was seen; ``fix`` overrides the check's default advice."""

    severity: Severity
    found: str
    fix: str = ""


class UnitFailure(Outcome):
    """A failure that blocks the start of only these units. A subclass, since plugins unpack an ``Outcome`` in three."""

    units: frozenset[str] = frozenset()


class NotApplicable(Outcome):
    """The outcome of a check that does not apply to this host."""


def units_at_fault(outcome: Outcome) -> frozenset[str]:
    """Returns the ids of the units that a failure is limited to; empty if it concerns all."""
    return outcome.units if isinstance(outcome, UnitFailure) else frozenset()


def ok(found: str) -> Outcome:
    """Returns the outcome of a check that passed, with these findings."""
    return Outcome("ok", found)


def note(found: str, fix: str = "") -> Outcome:
    """Returns the outcome for something that is worth knowing but needs no fix."""
    return Outcome("note", found, fix)


def warn(found: str, fix: str = "") -> Outcome:
    """Returns the outcome for something that works now but is likely to cause problems."""
    return Outcome("warn", found, fix)


def fail(found: str, fix: str = "", *, units: Iterable[str] = ()) -> Outcome:
    """Returns the outcome for something that does not work, or gives wrong results.

    With ``units``, the ids of the units at fault, it blocks no others.
    """
    failure = UnitFailure("fail", found, fix)
    failure.units = frozenset(units)
    return failure


def unknown(found: str, fix: str = "") -> Outcome:
    """Returns the outcome of a check that could not find its answer; ``found`` says why."""
    return Outcome("unknown", found, fix)


def absent(reason: str) -> Outcome:
    """Returns an ``ok`` outcome which says that the check does not apply to this host."""
    return NotApplicable("ok", f"does not apply: {reason}")


def worst(outcomes: Iterable[Outcome], good: str) -> Outcome:
    """Combines the outcomes of the worst severity into one, with their first fix; ``ok(good)`` if all passed.

    A failure stays limited to units only if each of the failures is.
    """
    not_ok = [o for o in outcomes if o.severity != "ok"]
    if not not_ok:
        return ok(good)
    severity = max((o.severity for o in not_ok), key=SEVERITIES.index)
    chosen = [o for o in not_ok if o.severity == severity]
    combined = Outcome(
        severity, "; ".join(o.found for o in chosen), next((o.fix for o in chosen if o.fix), "")
    )
    if all(units := [units_at_fault(o) for o in chosen]):
        return fail(combined.found, combined.fix, units=frozenset().union(*units))
    return combined


class CannotTellError(Exception):
    """Ends a check with the outcome ``unknown`` and this message."""


class Daemon(Protocol):
    """The ``status`` and ``peers`` replies of a running kvtierd, as JSON values."""

    status: Mapping[str, Any]
    peers: Mapping[str, Any]


class CheckContext:
    """Gives checks access to the host, the settings and the daemon. Commands, inventory and plan are cached.

    Args:
        view: The host's files and commands; its root may be anywhere.
        settings: Valid settings, or ``None`` when there are none (``settings_problems`` then says why, if it was their
            fault).
        settings_file: Where they are.
        confs: Hand-written MemCache files to check, paths on the machine doctor runs on.
        engine_argv: An engine's command line to check, or nothing.
        engine_faults: Where a shell would cut that command short.
        daemon: What a running kvtierd says, or ``None``.
        inventory: Takes the inventory of ``view``.
        plan: Plans for it, or ``None`` where nothing can be planned (no settings).
        now_unix: The time, for certificates and clocks.
    """

    def __init__(
        self,
        view: HostView,
        *,
        inventory: Callable[[], Awaitable[Inventory]],
        settings: Settings | None = None,
        settings_file: Path | None = None,
        settings_problems: tuple[str, ...] = (),
        confs: tuple[Path, ...] = (),
        engine_argv: tuple[str, ...] = (),
        engine_faults: tuple[str, ...] = (),
        daemon: Daemon | None = None,
        plan: Callable[[Inventory], Awaitable[NodePlan]] | None = None,
        now_unix: float = 0.0,
    ) -> None:
        self.view = view
        self.settings = settings
        self.settings_file = settings_file
        self.settings_problems = settings_problems
        self.confs = confs
        self.engine_argv = engine_argv
        self.engine_faults = engine_faults
        self.daemon = daemon
        self.now_unix = now_unix
        self._take_inventory = inventory
        self._make_plan = plan
        self._cache: dict[object, asyncio.Future[Any]] = {}
        self._blocking_calls = DeadlineCalls()

    def read(self, name: str) -> str:
        """Returns a file's text, as ``HostView.read``. Raises ``CannotTellError``."""
        try:
            return self.view.read(name)
        except OSError as error:
            raise CannotTellError(f"{name} cannot be read: {error.strerror or error}") from None

    async def run(
        self, *argv: str, seconds: float = COMMAND_SECONDS, user: str | None = None
    ) -> CommandResult:
        """Runs a command on the host; the result is cached by argv.

        ``user``: whose program it is. Without one, a program named by its path is run as whoever could change it.
        """

        async def run_uncached() -> CommandResult:
            if Path(argv[0]).name in DRIVER_TOOLS:
                return await run_outside(self.view, argv, timeout_seconds=seconds, user=user)
            return await self.view.runner.run(argv, timeout_seconds=seconds, user=user)

        return await self.once(argv, run_uncached)

    async def inventory(self) -> Inventory:
        """Returns the host's hardware and software, which are read once. Raises ``CannotTellError``."""

        async def take_inventory() -> Inventory:
            """Takes the inventory, and turns a ``KvtierError`` into a ``CannotTellError``."""
            try:
                return await self._take_inventory()
            except KvtierError as error:
                raise CannotTellError(f"there is no inventory: {error.message}") from None

        return await self.once("inventory", take_inventory)

    async def plan(self) -> NodePlan | None:
        """Returns the plan for this host, which is made once; ``None`` without settings. Raises ``CannotTellError``."""

        async def make_plan() -> NodePlan | None:
            """Makes the plan (``None`` without a planner), and turns a ``KvtierError`` into a ``CannotTellError``."""
            if self._make_plan is None:
                return None
            try:
                return await self._make_plan(await self.inventory())
            except KvtierError as error:
                raise CannotTellError(f"there is no plan: {error.message}") from None

        return await self.once("plan", make_plan)

    async def plan_findings(self, *codes: str) -> list[Outcome]:
        """Returns a failure for each of the plan's refusals with one of these codes, and a warning for each such note."""
        plan = await self.plan()
        if plan is None:
            return []
        failures = [fail(refusal.message, refusal.hint) for refusal in plan.refusals if refusal.code in codes]
        return failures + [warn(remark.message) for remark in plan.notes if remark.code in codes]

    async def look[T](self, what: str, function: Callable[[], T]) -> T:
        """Runs a blocking function in a thread with a deadline: a file may be a pipe or on a dead mount.

        Raises:
            CannotTellError: no answer in time.
            Exception: whatever the function raised.
        """
        try:
            return await self._blocking_calls.ask(what, function, seconds=COMMAND_SECONDS)
        except PluginError as error:
            if error.stable_code != "plugin.hangs":
                raise
            raise CannotTellError(f"{what}: no answer within {COMMAND_SECONDS:.0f} s") from None

    async def once[T](self, key: object, ask: Callable[[], Awaitable[T]]) -> T:
        """Runs ``ask`` once per key and shares the result. One check's timeout does not cancel it for others."""
        if key not in self._cache:
            self._cache[key] = asyncio.ensure_future(ask())
        answer: asyncio.Future[T] = self._cache[key]
        return await asyncio.shield(answer)


Examine = Callable[[CheckContext], Outcome | Awaitable[Outcome]]
Unless = Callable[[CheckContext], str]
CommandRule = Callable[[Sequence[EngineLine], CheckContext], AsyncIterator[Outcome]]
"""Judges the command lines of one kind of engine for one of doctor's ``engine`` checks.

It yields what is wrong, and an ``ok`` with what it saw. If it yields nothing, the check does not apply.
"""


@dataclasses.dataclass(frozen=True, slots=True)
class Check:
    """One check: its id, its texts, and the function that runs it.

    Attributes:
        id: ``group.name``, in lower case and stable. A check whose id is taken is left out.
        title: The subject, such as "Free disk space". It is shown with every outcome, so it states no result.
        why: What goes wrong otherwise.
        fix: How to fix it; a command where there is one. An ``Outcome`` may name a better one.
        examine: The function. The first paragraph of its docstring says what it looks at.
        blocks: Kinds of units that must not start when it fails: "meta", "pool", "engine".
        unless: Why it does not apply to this host; an empty text when it does. Called first, in a thread.
    """

    id: str
    title: str
    why: str
    fix: str
    examine: Examine
    blocks: frozenset[str] = frozenset()
    unless: Unless | None = None

    @property
    def group(self) -> str:
        """The part of its id before the dot."""
        return self.id.partition(".")[0]


class Group:
    """The checks of one module, in the order in which they are written: use ``check`` as a decorator."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.checks: list[Check] = []

    def check(
        self,
        name: str,
        *,
        title: str,
        why: str,
        fix: str,
        blocks: Iterable[str] = (),
        unless: Unless | None = None,
    ) -> Callable[[Examine], Examine]:
        """Returns a decorator that adds a function to this group as a check.

        Raises:
            ValueError: The name is not of the form ``[a-z0-9-]+`` or is taken.
        """
        if not re.fullmatch(r"[a-z0-9-]+", name) or any(c.id == f"{self.name}.{name}" for c in self.checks):
            raise ValueError(f"{name!r} is no name for a check of {self.name}")

        def register_check(examine: Examine) -> Examine:
            """Adds the function to the group as a check, and returns it unchanged."""
            new_check = Check(f"{self.name}.{name}", title, why, fix, examine, frozenset(blocks), unless)
            self.checks.append(new_check)
            return examine

        return register_check


Patient = CheckContext  # docs/plugins.md shows both names
