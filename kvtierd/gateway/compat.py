"""The gateway's turn to restart, which nodes before 0.5.0 ask for; see ``rollout.compat``. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal

RestartClaim = Literal["", "waiting", "running"]


def restart_turn(claims: Mapping[str, RestartClaim], holder: str) -> str:
    """Returns the node that may restart an engine, among nodes before 0.5.0; "" if none claims the turn.

    ``holder`` keeps the turn while it claims it. Otherwise running restarts go first, and then the lowest name.
    """
    if claims.get(holder):
        return holder
    restarting = [node for node, claim in claims.items() if claim == "running"]
    waiting = [node for node, claim in claims.items() if claim == "waiting"]
    return min(restarting or waiting, default="")
