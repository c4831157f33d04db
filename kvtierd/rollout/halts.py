"""Decides whether a failed change halts another. Pure.

A failure is known by the values that the unit did not have when it last served. It halts each revision that has all
of them, until some unit serves with them.

Hosts may get the same mistake with different values, such as a path of their own. So while the failed unit is down, the
first change of the same settings on another unit counts as the same change. It waits until a value is edited, or the
failed unit or its replacement serves with a correction. Taking the change back there releases nobody.
"""

from __future__ import annotations

from collections.abc import Sequence

from kvtierd.base.wording import unit_name
from kvtierd.cluster.peers.facts import Attempt
from kvtierd.rollout.revision import UNREADABLE, Change, Revision, Values
from kvtierd.rollout.turn import Stage

HALT_ADVICE = "kvtierctl rollback takes the change back here (other ways: kvtierctl why)"


def halt_remedies(units: Sequence[str]) -> list[str]:
    """Returns all that an operator can do about the halted restarts of these units, the safest first."""
    names = " ".join(map(unit_name, units))
    return [
        "give the change up: kvtierctl rollback; put a link to the weights, an image's tag or a config file back yourself",
        "correct it: edit the settings, and run kvtierctl apply, first where it has failed",
        "keep it: remove the cause where it has failed, and restart that unit; the others follow by themselves",
        f"only if it will work here, go ahead: kvtierctl restart --ignore-halt {names}",
    ]


def has_values(target: Values, values: Values) -> bool:
    """Returns whether ``target`` has all these values. Unreadable weights or images match any value."""
    return all(target.get(key, "") in {value, UNREADABLE} for key, value in values.items())


def repeats_attempt(change: Change, attempt: Attempt) -> bool:
    """Returns whether the change brings what the attempt has tried."""
    if attempt.values:
        brings_some = not attempt.values.keys().isdisjoint(change.values)
        return brings_some and has_values(change.target, attempt.values)
    # No setting explains the attempt, or a node before 0.5.0 has made it.
    is_mended = bool(attempt.serves_with) and attempt.serves_with == change.fingerprint
    is_telling = bool(attempt.change) or attempt.stage != Stage.TAKEN_BACK
    return attempt.change == change.fingerprint and is_telling and not is_mended


def has_failed_alike(own_failures: Sequence[Attempt], failure: Attempt) -> bool:
    """Returns whether one of the unit's uncorrected failures shares a setting with ``failure``.

    The unit has then made its own mistake already, and its next values are a correction.
    """
    uncorrected = [own for own in own_failures if not own.serves_with]
    return any(not own.values.keys().isdisjoint(failure.values) for own in uncorrected)


def is_corrected_by(failure: Attempt, revision: Revision, change: Change | None) -> bool:
    """Returns whether another unit's revision gives the failed settings values that are neither failed nor old.

    Args:
        change: What has led to the revision; ``None`` for a unit that has never served.
    """
    if revision.services.isdisjoint(failure.services):
        return False
    if change is not None and change.values.keys().isdisjoint(failure.values):
        return False  # the unit has had its own values for these settings all along
    values = revision.all_values
    return not has_values(values, failure.values) and not has_values(values, failure.earlier_values)


def suspect_values(change: Change, failure: Attempt) -> Values:
    """Returns the change's values for the settings that have failed, or for all if those are not known.

    A value that the failed unit has served with is no mistake, and is left out.
    """
    values = {
        key: value for key, value in change.values.items() if key in failure.values or not failure.values
    }
    return {key: value for key, value in values.items() if failure.earlier_values.get(key) != value}


def resembles_failure(change: Change, failure: Attempt, first_values: Values | None) -> bool:
    """Returns whether the change may be the failed change with this host's own values.

    The first change counts if it has suspect values while the failed unit is down. A later change counts if it still
    has the first values, until the failed unit serves with a correction.

    Args:
        first_values: ``suspect_values`` of the first change that met the failure here; ``None`` if this is the first.
    """
    if first_values is None:
        return failure.stage == Stage.FAILED and bool(suspect_values(change, failure))
    is_corrected_there = failure.stage == Stage.TAKEN_BACK and bool(failure.serves_with)
    return not is_corrected_there and has_values(change.target, first_values)
