"""Decides whether other engines' attempts hold a change back, and says why. Pure."""

from __future__ import annotations

import dataclasses
import enum
from collections.abc import Mapping, Sequence

from kvtierd.base.wording import unit_name
from kvtierd.changes.revision import EngineChange
from kvtierd.cluster.peers.facts import Attempt


class Stage(enum.StrEnum):
    """How far an attempt has come. One that succeeds is deleted. The values are stored and sent to peers."""

    ASKS = "asks"  # for its turn
    TRYING = "trying"
    FAILED = "failed"  # and the engine is down
    TAKEN_BACK = "taken-back"  # it failed, and the engine serves with something else or is gone


@dataclasses.dataclass(frozen=True, slots=True)
class Experience:
    """What an engine knows of its own change.

    Attributes:
        held: By the id of another engine's attempt, the revision that has waited for it.
        has_served: It has served with the new revision before, as after a rollback.
        has_failed: It has failed with the same change before.
    """

    held: Mapping[str, str] = dataclasses.field(default_factory=dict)
    has_served: bool = False
    has_failed: bool = False


def halts(attempt: Attempt, change: EngineChange, experience: Experience) -> bool:
    """Whether the attempt of another engine of the same model and role has failed in a way that stops this change."""
    if attempt.stage not in {Stage.FAILED, Stage.TAKEN_BACK}:
        return False
    is_down = attempt.stage == Stage.FAILED
    is_same_change = bool(change.fingerprint) and change.fingerprint == attempt.change
    if is_same_change and is_down:
        return True
    if attempt.serves_with and attempt.serves_with == change.fingerprint:
        return False  # such as when only that host's first copy of the weights was damaged
    if is_same_change and experience.held.get(attempt.id) == change.revision:
        return True  # taking it back there releases nobody, whatever this engine has run with before
    if experience.has_served:
        return False
    if is_same_change and not attempt.serves_with:
        # Two engines that have both taken it back would otherwise wait for each other.
        return not experience.has_failed
    if attempt.id in experience.held:
        is_replaced = experience.held[attempt.id] != change.revision and change.readable
        return not is_replaced
    return is_down


def goes_first(attempt: Attempt, rivals: Sequence[Attempt]) -> bool:
    """Whether an attempt may go on asking. Of those that ask at the same time, the others give way to one."""
    if any(rival.stage == Stage.TRYING for rival in rivals):
        return False
    askers = [(rival.node, rival.unit) for rival in rivals if rival.stage == Stage.ASKS]
    return all((attempt.node, attempt.unit) < asker for asker in askers)


def engine_of(attempt: Attempt) -> str:
    return f"{unit_name(attempt.unit)} on {attempt.node}"


def why_halted(attempt: Attempt, unit: str) -> str:
    """Names the engine that has failed, its cause, and the ways out for ``unit``."""
    taken_back = ", which was taken back there" if attempt.stage == Stage.TAKEN_BACK else ""
    return (
        f"{engine_of(attempt)} did not come back from a change{taken_back} ({attempt.cause});"
        f" make the change work on {attempt.node}, or correct it here, or take it back here (kvtierctl rollback,"
        f" or restore the weights' link or the image's tag),"
        f" or go ahead with kvtierctl restart --force {unit_name(unit)}"
    )


def why_not_yet(attempt: Attempt) -> str:
    return f"{engine_of(attempt)} restarts with a change, and must serve again first"
