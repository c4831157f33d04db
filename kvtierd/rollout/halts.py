"""Decides whether a failed change halts another, and words the ways out. Pure.

A failure is known by the values that the unit did not have when it last served. It halts those values until some unit
serves with them. While the failed unit is down, it also halts other values for the same settings, since hosts may get
one mistake in forms of their own.

The hash of a value that may be a secret stays on its host, since it confirms guesses. Other hosts go by the setting's
name: they halt any new value for it, until some unit serves with one.
"""

import dataclasses
from collections.abc import Sequence

from kvtierd.base.wording import unit_name
from kvtierd.cluster.peers.facts import Attempt
from kvtierd.node.history.entries import UNREADABLE
from kvtierd.plan.engines.identity import short_hash
from kvtierd.rollout.revision import CONTENT_KEYS, HIDDEN, Change, Values
from kvtierd.rollout.turn import Absence, Stage

ROLLBACK_ADVICE = "kvtierctl rollback takes the change back here (other ways: kvtierctl why)"


def is_unit_down(failure: Attempt) -> bool:
    """Returns whether the failed unit is known to be down, or to turn its clients away."""
    return failure.stage == Stage.FAILED and failure.absence != Absence.GONE


def repeats_attempt(change: Change, attempt: Attempt) -> bool:
    """Returns whether the change brings what the attempt has tried."""
    if attempt.values:
        brings_some = not attempt.values.keys().isdisjoint(change.values)
        known = {key: value for key, value in attempt.values.items() if value != HIDDEN}
        brings_hidden = all(_brings_new_value(change, key) for key in attempt.values.keys() - known)
        return brings_some and brings_hidden and has_values(change.target, known)
    # No setting explains the attempt, or its values were not recorded.
    is_mended = bool(attempt.serves_with) and attempt.serves_with == change.fingerprint
    is_telling = bool(attempt.change) or attempt.stage != Stage.TAKEN_BACK
    return attempt.change == change.fingerprint and is_telling and not is_mended


def repeats_by_name(change: Change, attempt: Attempt) -> bool:
    """Returns whether the attempt has hidden values, and the change repeats it for all that other hosts can tell."""
    told = without_hidden_values(attempt)
    return HIDDEN in told.values.values() and repeats_attempt(change, told)


def _brings_new_value(change: Change, key: str) -> bool:
    """Returns whether the change gives this setting a value with which the unit has not served before."""
    return bool(change.values.get(key)) and key not in change.restored_keys


def without_hidden_values(attempt: Attempt) -> Attempt:
    """Returns the attempt with ``values`` and ``change`` as other hosts know them."""
    if not attempt.hidden_keys:
        return attempt
    values = {key: HIDDEN if key in attempt.hidden_keys else value for key, value in attempt.values.items()}
    return dataclasses.replace(attempt, values=values, change=short_hash(values), hidden_keys=())


def has_values(target: Values, values: Values) -> bool:
    """Returns whether ``target`` has all these values. Unreadable weights or images match any value."""
    return all(target.get(key, "") in {value, UNREADABLE} for key, value in values.items())


def blocks_keys(failure: Attempt, change: Change) -> bool:
    """Returns whether the failed unit is down by a setting that the change has too. Unknown settings may be any."""
    return is_unit_down(failure) and any(key in failure.values or not failure.values for key in change.values)


def advise_on_halt(failure: Attempt, halted_unit: str, head_node: str = "") -> str:
    """Returns the command that lets a halted change go on. ``head_node`` decides for a halted follower."""
    failed_name = unit_name(failure.unit)
    ignoring = f"kvtierctl restart --ignore-halt {unit_name(halted_unit)}"
    ignoring += f" on {head_node}" if head_node else ""
    if failure.absence == Absence.GONE:
        return f"that unit is gone or out of reach, so if the change will work here, run {ignoring}"
    if failure.absence == Absence.STOPPED:
        command = f"start {failed_name}"
    elif failure.values and failure.values.keys() <= CONTENT_KEYS:
        command = f"restart {failed_name}"  # an apply does not follow a link or a tag
    else:
        command = "apply"
    advice = (
        f"to go on, correct the change or remove the cause, and run kvtierctl {command} on {failure.node}"
    )
    if failure.stage == Stage.TAKEN_BACK and HIDDEN in failure.values.values():
        # That host may have nothing left to apply.
        return f"{advice}; hosts cannot compare a hidden value, so if this one will work, run {ignoring}"
    return advice


def halt_remedies(units: Sequence[str]) -> list[str]:
    """Returns all that an operator can do about the halted restarts of these units, the safest first."""
    names = " ".join(map(unit_name, units))
    return [
        "give the change up: kvtierctl rollback; put an image's tag or a config file back yourself",
        "correct it, or remove the cause: then run kvtierctl apply on every host; the unit that has failed tries first",
        f"only if it will work here, as when the failed unit is broken: kvtierctl restart --ignore-halt {names}",
    ]
