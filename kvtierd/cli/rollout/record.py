"""Tells the daemon a verdict, for its history of good settings. A failure of that does not change the verdict."""

from __future__ import annotations

from kvtierd.cli.common import final_warnings
from kvtierd.cli.rollout.verdict import RolloutVerdict
from kvtierd.control.client import ControlClient
from kvtierd.errors import KvtierError


def change_number(client: ControlClient) -> int | None:
    """Identifies the change that has just been applied; ``None`` if the daemon cannot say."""
    try:
        return client.save_history().change
    except KvtierError as error:
        _warn(error)
        return None


def record_verdict(
    client: ControlClient, change: int, verdict: RolloutVerdict, refusing_engines: list[str]
) -> None:
    """A verdict that proves nothing leaves an earlier one standing."""
    if verdict in {RolloutVerdict.UNPROVEN, RolloutVerdict.UNCHANGED}:
        return
    try:
        client.report_verdict(change, bad=verdict == RolloutVerdict.BAD, refusing_engines=refusing_engines)
    except KvtierError as error:
        _warn(error)


def _warn(error: KvtierError) -> None:
    if error.stable_code != "control.unsupported":  # an older daemon keeps no history
        final_warnings.add(f"the verdict was not recorded for kvtierctl rollback: {error.message}")
