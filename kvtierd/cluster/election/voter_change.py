"""Decides whether the voters can change from one list to another and keep their epochs. Pure.

The voters are stopped for a change. Those on both lists keep their files, and a new one learns the epoch and the
longest promise from a majority of the new list that have files (``EpochRecovery``). Every master is therefore
elected with the knowledge of a new majority's worth of *kept* voters. That is safe if so many kept voters always
include a member of every old majority, which holds for every change except from five voters to three.
"""

import dataclasses
import itertools
from collections.abc import Collection

from kvtierd.cluster.election.config import ElectorConfig


def find_former_config(
    config: ElectorConfig, node: str, digest: str, names: Collection[str]
) -> ElectorConfig | None:
    """Returns the config whose list of voters has this digest, or ``None`` if no list matches.

    An epoch file holds no list, so this tries ``node`` with each combination of the current voters and ``names``.
    """
    others = sorted({*config.voters, *names} - {node})
    for count in (2, 4):
        for chosen in itertools.combinations(others, count):
            former = dataclasses.replace(config, node=node, voters=(node, *chosen))
            if former.digest == digest:
                return former
    return None


def why_epochs_are_lost(old: ElectorConfig, new: ElectorConfig) -> str | None:
    """Returns why the new voters might not know the old voters' highest epoch, or ``None`` if they will."""
    staying = set(old.voters) & set(new.voters)
    if len(staying) < new.quorum:
        return f"{len(staying)} of the {len(new.voters)} new voters voted before, which is no majority"
    if len(old.voters) - new.quorum >= old.quorum:
        return (
            f"{new.quorum} of the new voters are a majority, and may have missed an election of the old ones"
        )
    return None
