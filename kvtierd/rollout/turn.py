"""The turn, which a planned stop of a serving or loading unit needs among the units of its model and role. Pure.

No node decides for the others, so this works without a master or a gateway. A unit announces that it asks, and takes
the turn if the peers' answers to that announcement leave room for it. Of two that ask at once, at least one sees the
other. The holder keeps the turn until its unit serves or has failed.
"""

from __future__ import annotations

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


KEEPS_REVISION = frozenset({Stage.RESTARTING, Stage.HEALING})
HAS_TURN = KEEPS_REVISION | {Stage.TRYING}
HAS_FAILED = frozenset({Stage.FAILED, Stage.TAKEN_BACK})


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


def holders(rivals: Sequence[Attempt]) -> list[Attempt]:
    return [rival for rival in rivals if rival.stage in HAS_TURN]


def healing_places(rivals: Sequence[Attempt], others: ReplicaCount) -> int:
    """Returns how many engines may hold the turn to be healed: half of them, and the rest once that half serves."""
    engines = 1 + sum(others) + len(holders(rivals))
    half = max(1, engines // 2)
    return engines if others.clean >= half else half - others.loading


def may_ask(node: str, unit: str, rivals: Sequence[Attempt], places: int) -> bool:
    """Whether a unit may go on asking. Of those that ask at once, the first by name do, and the others give way."""
    askers = [(rival.node, rival.unit) for rival in rivals if rival.stage == Stage.ASKS]
    earlier = [asker for asker in askers if asker < (node, unit)]
    return len(holders(rivals)) + len(earlier) < places


def may_take(rivals: Sequence[Attempt], places: int) -> bool:
    """Whether the answers to an announcement leave room. Each rival that still asks counts: it may not have seen it."""
    askers = [rival for rival in rivals if rival.stage == Stage.ASKS]
    return len(holders(rivals)) + len(askers) < places
