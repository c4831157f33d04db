"""The turn, which a planned stop of a serving or loading unit needs among the units of its model and role. Pure.

No node decides for the others, so this works without a master or a gateway. A unit announces that it asks, and takes
the turn if the peers' answers to that announcement leave room for it. Of two that ask at once, at least one sees the
other. The holder keeps the turn until its unit serves or has failed.
"""

import enum
from collections.abc import Sequence
from typing import NamedTuple

from kvtierd.cluster.peers.facts import Attempt


class Stage(enum.StrEnum):
    """How far an attempt has come. One that succeeds is deleted. The values are stored and sent to peers."""

    ASKS = "asks"  # for the turn
    RESTARTING = "restarting"  # it has the turn, and keeps its revision
    HEALING = "healing"  # likewise, but shares the turn
    TRYING = "trying"  # it has the turn, and gets a change
    FAILED = "failed"  # with a change, and the unit is down
    TAKEN_BACK = "taken-back"  # it failed, and the unit serves with something else or is gone


class Absence(enum.StrEnum):
    """Why the unit of a failure will not try again at an ``apply``. The values are stored and sent to peers."""

    NONE = ""
    STOPPED = "stopped"  # by an operator
    GONE = "gone"  # it is removed, its node is silent, or it is the MetaService of a former master


SAME_REVISION_STAGES = frozenset({Stage.RESTARTING, Stage.HEALING})
TURN_STAGES = SAME_REVISION_STAGES | {Stage.TRYING}
FAILED_STAGES = frozenset({Stage.FAILED, Stage.TAKEN_BACK})


class ReplicaCount(NamedTuple):
    """The other engines of a model and role that do not hold the turn and are not down.

    Attributes:
        clean, suspect: Those that serve, without and with blocks that may be wrong.
    """

    clean: int = 0
    suspect: int = 0
    loading: int = 0


def tries_only_upgrade(attempt: Attempt) -> bool:
    """Whether the attempt brings a new release's command line, but no new value.

    Every restart after an upgrade does, also one that has no turn of its own. So that allows no further change.
    """
    return attempt.stage == Stage.TRYING and bool(attempt.revision) and not attempt.change


def attempts_with_turn(replica_attempts: Sequence[Attempt]) -> list[Attempt]:
    return [rival for rival in replica_attempts if rival.stage in TURN_STAGES]


def healing_places(replica_attempts: Sequence[Attempt], others: ReplicaCount) -> int:
    """Returns how many engines may hold the turn to be healed: half of them, less those that load.

    Once half of the engines serve without suspect blocks, all may.
    """
    engines = 1 + sum(others) + len(attempts_with_turn(replica_attempts))
    half = max(1, engines // 2)
    return engines if others.clean >= half else half - others.loading


def may_restart_beside(other_model_attempts: Sequence[Attempt], max_starts: int, *, has_passed: bool) -> bool:
    """Returns whether an engine may get a change regardless of the attempts of its node's other models with it.

    If not, those count as attempts of its replicas: it waits for them, and their failures halt it.

    Args:
        max_starts: The most engines that may restart with the change at once.
        has_passed: An engine on the node serves with the change.
    """
    has_failed = any(attempt.stage in FAILED_STAGES for attempt in other_model_attempts)
    # Those that only ask count too, or all that ask at once would see room.
    has_room = len(other_model_attempts) < max_starts
    return has_passed and has_room and not has_failed


def may_ask(node: str, unit: str, replica_attempts: Sequence[Attempt], places: int) -> bool:
    """Returns whether a unit may go on asking for the turn.

    Of the units that ask at once, the first by name go on, and the others give way.
    """
    askers = [(rival.node, rival.unit) for rival in replica_attempts if rival.stage == Stage.ASKS]
    earlier = [asker for asker in askers if asker < (node, unit)]
    return len(attempts_with_turn(replica_attempts)) + len(earlier) < places


def may_take(replica_attempts: Sequence[Attempt], places: int) -> bool:
    """Returns whether fewer than ``places`` other attempts hold the turn or ask for it.

    The attempts come from the answers to this unit's announcement. Each replica that still asks counts, since it may
    not have seen the announcement.
    """
    askers = [rival for rival in replica_attempts if rival.stage == Stage.ASKS]
    return len(attempts_with_turn(replica_attempts)) + len(askers) < places
