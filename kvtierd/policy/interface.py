"""The interface through which actions change a node, and their errors. The daemon implements it."""

import dataclasses
from collections.abc import Callable
from typing import Protocol

from kvtierd.errors import ActionError, KvtierError
from kvtierd.observe.snapshot import Snapshot
from kvtierd.plan.adjustments import Adjustments
from kvtierd.policy.proposals import Proposal


class PartiallyAppliedError(ActionError):
    """The action failed, and part of its effect remains."""

    code = "act.half-done"


class UndoneError(ActionError):
    """The action failed and was rolled back."""

    code = "act.undone"


def describe_error(error: BaseException) -> str:
    """Returns the error in one line: what happened, and why."""
    if isinstance(error, KvtierError):
        return error.message_with_reason()
    return str(error) or ("it took too long" if isinstance(error, TimeoutError) else type(error).__name__)


@dataclasses.dataclass(frozen=True, slots=True)
class UnitCondition:
    """A unit's state in the supervisor. ``instance`` is its instance id, ``None`` when it is not running."""

    state: str
    instance: str | None = None
    reason: str = ""


class ActionInterface(Protocol):
    """Operations on one node. Each has its own deadline and raises ``KvtierError`` on failure."""

    @property
    def node(self) -> str:
        """The node's name."""
        ...

    def snapshot(self) -> Snapshot | None:
        """Returns the newest snapshot, or ``None`` if there is none yet."""
        ...

    def adjustments(self) -> Adjustments:
        """Returns the stored changes on top of the settings."""
        ...

    async def adjust(self, change: Callable[[Adjustments], Adjustments]) -> None:
        """Replans with the change and applies the plan: reserves hugepages, writes files, updates units."""
        ...

    def hugepage_shortage(self) -> str:
        """Describes the planned hugepages that could not be reserved; "" if all were."""
        ...

    def planned_bytes(self, unit: str) -> int | None:
        """Returns the planned size of an added holder or an engine's share; ``None`` if the plan has no such unit."""
        ...

    def unit(self, unit: str) -> UnitCondition | None:
        """Returns the unit's current state; ``None`` if there is no such unit."""
        ...

    def is_awaiting_start(self) -> bool:
        """Returns whether a unit is starting or waits for its turn, here or for an action on another node."""
        ...

    async def stop_unit(self, unit: str) -> None:
        """Stops the unit and waits until its process has ended."""
        ...

    async def restart_unit(self, proposal: Proposal) -> str:
        """Queues the proposed restart, waits until the unit serves again, and describes the result."""
        ...

    async def switch_l3(self, unit: str, *, on: bool) -> str:
        """Attaches or detaches an engine's L3 and describes the result."""
        ...

    async def purge(self) -> float:
        """Empties the pool and returns the seconds that it took."""
        ...

    async def change_remote_holder(
        self,
        node: str,
        token: str,
        reason: str,
        *,
        add_bytes: int = 0,
        remove_unit: str = "",
        resize_unit: str = "",
    ) -> tuple[str, int]:
        """Asks another node to add or remove a holder, or to resize an engine (master only).

        Returns the unit and size. With ``resize_unit``, ``add_bytes`` is the whole new share. A repeated ``token`` only
        gets the first answer again.
        """
        ...
