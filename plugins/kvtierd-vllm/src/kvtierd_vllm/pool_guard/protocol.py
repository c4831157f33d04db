"""What the halves tell each other.

A ``Step`` travels to the workers on the connector's metadata. Their receipts come back as if they were finished loads,
because vLLM passes such a name on only when every rank has reported it.
"""

from __future__ import annotations

import enum
from typing import Final, NamedTuple

STEP_ATTRIBUTE: Final = "kvtierd_step"  # holds a plain tuple, which a worker without the guard can unpickle
MAY_SAVE_ATTRIBUTE: Final = "kvtierd_may_save"  # of one request's save; see ``Step.saves_only_marked``
NULL_BLOCK: Final = 0  # vLLM's placeholder in a request's table of blocks


class Step(NamedTuple):
    """One step of the scheduler.

    Attributes:
        scheduler: A random name. Data-parallel ranks share torch's store, and no client can choose it as a request's id.
        doubtful_steps: The steps, this one included, that load within their forward pass and had no result yet when this
            one was planned. If one of their loads fails, this step may compute wrong blocks.
        has_saves: The scheduler holds blocks until it gets the receipt ``SAVED``.
        may_save: Without it, the step's saves are dropped.
        awaits_saves: The step may overwrite blocks that earlier steps are saving, so it must wait for them.
        saves_only_marked: Some of its saves must be dropped. A worker that cannot tell them apart drops all.
    """

    scheduler: str
    number: int
    doubtful_steps: tuple[int, ...] = ()
    has_saves: bool = False
    may_save: bool = False
    awaits_saves: bool = False
    saves_only_marked: bool = False

    @property
    def loads_in_forward_pass(self) -> bool:
        return self.number in self.doubtful_steps


class Receipt(enum.Enum):
    """What a worker says of a step."""

    GUARDED = "guarded"  # it has run the step, and sees MemCache's calls
    LOADED = "loaded"  # no load has failed since its last receipts
    SAVED = "saved"  # the saves of this step and all earlier ones have ended

    def for_step(self, scheduler: str, number: int) -> str:
        return f"{scheduler} {self.value} {number}"


def take_receipts(finished_loads: set[str], scheduler: str) -> set[tuple[Receipt, int]]:
    """Removes the receipts from these names of finished loads, and returns them with the numbers of their steps."""
    names = {name for name in finished_loads if name.startswith(scheduler)}
    finished_loads -= names
    return {(Receipt(kind), int(number)) for _, kind, number in map(str.split, names)}
