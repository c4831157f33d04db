"""Runs the round, collects the problems and notes, and shuts down, all from one ordered table of components.

The table's entries are in ``kvtierd.daemon.components``. Each call into a component fails alone and by name.

An entry's ``part`` may have these methods, which take no arguments. The table finds them by their names.

- ``problems`` returns what is wrong.
- ``notes`` returns what an operator should know although nothing is wrong.
- ``change_notes`` returns what is unfinished of a change, or a pause, for the status of the cluster.
- ``cancel`` cancels the background work. All parts are cancelled before the first is closed.
- ``close`` is a coroutine that releases what the part holds.

If a part has neither ``cancel`` nor ``close`` but a ``job``, that is cancelled.
"""

import dataclasses
import enum
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from kvtierd.base.problems import Problem
from kvtierd.base.tasks import survive_errors
from kvtierd.plan.model import NodePlan

STATUS_METHODS = ("problems", "notes", "change_notes")


class Topic(enum.IntEnum):
    """The order of the status's problems and notes, worst first. Within a topic, the table's order applies."""

    WRONG_BLOCKS = enum.auto()
    PLAN = enum.auto()
    UNITS = enum.auto()
    RESTARTS = enum.auto()
    CLIENTS = enum.auto()  # after what may be the cause of an outage
    HOST = enum.auto()
    CLUSTER = enum.auto()
    GATEWAY = enum.auto()
    EXPORTER = enum.auto()
    PAUSE = enum.auto()
    POOL = enum.auto()
    ENGINES = enum.auto()
    DAEMON = enum.auto()
    SSD = enum.auto()


class CloseStage(enum.IntEnum):
    """The order of the shutdown: a component is closed before the components that it calls."""

    CALLERS = enum.auto()  # no other component calls them
    OBSERVER = enum.auto()
    GATEWAY = enum.auto()  # its last report travels over the cluster's links
    CLUSTER = enum.auto()
    WATCHES = enum.auto()
    POOL = enum.auto()
    CONTROL_SOCKET = enum.auto()
    SUPERVISOR = enum.auto()
    BACKEND = enum.auto()


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Component:
    """One entry of the table.

    Attributes:
        name: Names the component to an operator when a call into it fails.
        part: The object whose problems, notes and end belong to this entry. No other entry has it.
        step: The component's share of a round.
        step_without_plan: Its share of a round while no plan is in force, as always on a witness.
        needs: Earlier components. While the step of one fails, this component's step is left out.
        is_safeguard: While the step fails or is left out, planned stops wait.
        is_supervision: While the step fails, the service manager's watchdog gets no ping.
        topic: Where the part's problems and notes stand in the status. Given if, and only if, it has any.
        close_stage: When the part is closed. Given if, and only if, it has ``close``.
    """

    name: str
    part: object = None
    step: Callable[[NodePlan], Awaitable[None] | None] | None = None
    step_without_plan: Callable[[], Awaitable[None] | None] | None = None
    needs: tuple[str, ...] = ()
    is_safeguard: bool = False
    is_supervision: bool = False
    topic: Topic | None = None
    close_stage: CloseStage | None = None

    def find_method(self, name: str) -> Callable[[], Any] | None:
        """Returns the part's method of that name, or ``None``. In place of ``cancel`` it may be that of its job."""
        owner = self.part
        if name == "cancel" and not (hasattr(owner, "cancel") or hasattr(owner, "close")):
            owner = getattr(owner, "job", None)
        return getattr(owner, name, None)

    def check_part(self) -> None:
        """Raises ``ValueError`` unless the part has the methods that the topic and the stage of closing are for."""
        adds_to_status = any(self.find_method(name) is not None for name in STATUS_METHODS)
        if adds_to_status != (self.topic is not None):
            raise ValueError(
                f"the component {self.name} needs both a topic and problems or notes, or neither"
            )
        can_close = self.find_method("close") is not None
        if can_close != (self.close_stage is not None):
            raise ValueError(
                f"the component {self.name} needs both close_stage and a method close, or neither"
            )


class ComponentTable:
    """The components in the order of the round, and which of their steps fail.

    The table starts empty, so that the restart queue and the status can be given it before the components exist.
    """

    def __init__(self) -> None:
        self.components: Sequence[Component] = ()
        # For each step that failed or was left out at its last turn: the name of the step that raised.
        self._failure_causes: dict[str, str] = {}

    def fill(self, components: Sequence[Component]) -> None:
        """Sets the entries.

        Raises:
            ValueError: a name repeats, or an entry needs one that is not before it, or does not fit its part.
        """
        earlier: set[str] = set()
        for component in components:
            if component.name in earlier:
                raise ValueError(f"two components are named {component.name}")
            if not earlier.issuperset(component.needs):
                raise ValueError(f"{component.name} needs a component that does not come before it")
            component.check_part()
            earlier.add(component.name)
        self.components = components

    # -- the round

    async def run_round(self, plan: NodePlan | None) -> bool:
        """Runs each component's step once, in order, and returns whether supervision worked.

        A step that raises is recorded as failed, and the steps that need it are left out.
        """
        is_supervised = True
        for component in self.components:
            cause = self._failed_dependency(component) or await self._run_step(component, plan)
            if cause is None:
                self._failure_causes.pop(component.name, None)
                continue
            self._failure_causes[component.name] = cause
            if component.is_supervision:
                is_supervised = False
        return is_supervised

    def _failed_dependency(self, component: Component) -> str | None:
        """Returns the name of the failed step that keeps a needed component out of action, or ``None``."""
        for name in component.needs:
            if name in self._failure_causes:
                return self._failure_causes[name]
        return None

    async def _run_step(self, component: Component, plan: NodePlan | None) -> str | None:
        """Runs the component's step, if it has one. Returns the component's name if the step raises."""
        if component.step is None and component.step_without_plan is None:
            return None
        cause: str | None = component.name
        with survive_errors(f"{component.name} step"):
            work = None
            if plan is not None and component.step is not None:
                work = component.step(plan)
            elif plan is None and component.step_without_plan is not None:
                work = component.step_without_plan()
            if work is not None:
                await work
            cause = None
        return cause  # noqa: RET504 - also reached when the step has failed

    def why_planned_stops_wait(self) -> str | None:
        """Names the failed step that leaves a safeguard out of action, or returns ``None`` if all safeguards work."""
        if not self._failure_causes:
            return None
        for component in self.components:
            if component.is_safeguard and component.name in self._failure_causes:
                cause = self._failure_causes[component.name]
                return f"kvtierd's {cause} step has failed, and planned stops wait until that safeguard works again"
        return None

    # -- the status

    def problems(self) -> list[Problem]:
        """Returns all problems of the node, worst first."""
        return self._collect("problems")

    def notes(self) -> list[str]:
        return self._collect("notes")

    def change_notes(self) -> list[str]:
        """Returns all components' lines about unfinished changes, in the order of their topics."""
        return self._collect("change_notes")

    def _collect(self, method_name: str) -> list[Any]:
        """Returns the non-empty items of each part's method of that name, by topic. One that raises is skipped."""
        what = method_name.replace("_", " ")
        items: list[Any] = []
        for component in sorted(self.components, key=lambda component: component.topic or 0):
            if (method := component.find_method(method_name)) is not None:
                with survive_errors(f"list the {what} of {component.name}"):
                    items += filter(None, method())
        return items

    # -- the shutdown

    async def close(self) -> None:
        """Cancels all background work, and then closes the components stage by stage."""
        for component in self.components:
            if (cancel := component.find_method("cancel")) is not None:
                with survive_errors(f"cancel {component.name}"):
                    cancel()
        for component in sorted(self.components, key=lambda component: component.close_stage or 0):
            if (close := component.find_method("close")) is not None:
                with survive_errors(f"close {component.name}"):
                    await close()
