"""Decides whether a failed change halts another, and words the ways out. Pure.

A failure is known by the values that the unit did not have when it last served. It halts those values until some unit
serves with them. While the failed unit is down, it also halts other values for the same settings, since hosts may get
one mistake in forms of their own.
"""

from __future__ import annotations

from collections.abc import Sequence

from kvtierd.base.wording import unit_name
from kvtierd.cluster.peers.facts import Attempt
from kvtierd.rollout.revision import CONTENT_KEYS, UNREADABLE, Change, Values
from kvtierd.rollout.turn import Absence, Stage

ROLLBACK_ADVICE = "kvtierctl rollback takes the change back here (other ways: kvtierctl why)"


def is_unit_down(failure: Attempt) -> bool:
    """Returns whether the failed unit is known to be down, or to turn its clients away."""
    return failure.stage == Stage.FAILED and failure.absence != Absence.GONE


def repeats_attempt(change: Change, attempt: Attempt) -> bool:
    """Returns whether the change brings what the attempt has tried."""
    if attempt.values:
        brings_some = not attempt.values.keys().isdisjoint(change.values)
        return brings_some and has_values(change.target, attempt.values)
    # No setting explains the attempt, or its values were not recorded.
    is_mended = bool(attempt.serves_with) and attempt.serves_with == change.fingerprint
    is_telling = bool(attempt.change) or attempt.stage != Stage.TAKEN_BACK
    return attempt.change == change.fingerprint and is_telling and not is_mended


def has_values(target: Values, values: Values) -> bool:
    """Returns whether ``target`` has all these values. Unreadable weights or images match any value."""
    return all(target.get(key, "") in {value, UNREADABLE} for key, value in values.items())


def blocks_keys(failure: Attempt, change: Change) -> bool:
    """Returns whether the failed unit is down by a setting that the change has too. Unknown settings may be any."""
    return is_unit_down(failure) and any(key in failure.values or not failure.values for key in change.values)


def advise_on_halt(failure: Attempt, halted_unit: str, head_node: str = "") -> str:
    """Returns the one command that lets a halted change go on. ``head_node`` decides for a halted follower."""
    failed_name = unit_name(failure.unit)
    if failure.absence == Absence.GONE:
        command = f"kvtierctl restart --ignore-halt {unit_name(halted_unit)}"
        command += f" on {head_node}" if head_node else ""
        return f"that unit is gone or out of reach, so if the change will work here, run {command}"
    if failure.absence == Absence.STOPPED:
        command = f"start {failed_name}"
    elif failure.values and failure.values.keys() <= CONTENT_KEYS:
        command = f"restart {failed_name}"  # an apply does not follow a link or a tag
    else:
        command = "apply"
    return f"to go on, correct the change or remove the cause, and run kvtierctl {command} on {failure.node}"


def halt_remedies(units: Sequence[str]) -> list[str]:
    """Returns all that an operator can do about the halted restarts of these units, the safest first."""
    names = " ".join(map(unit_name, units))
    return [
        "give the change up: kvtierctl rollback; put a link to the weights, an image's tag or a config file back yourself",
        "correct it, or remove the cause: then run kvtierctl apply on every host; the unit that has failed tries first",
        f"only if it will work here, as when the failed unit is broken: kvtierctl restart --ignore-halt {names}",
    ]
