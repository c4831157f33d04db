"""Tells the daemon a verdict, for its history of good settings. A failure of that does not change the verdict."""

from __future__ import annotations

from kvtierd.cli.common import final_warnings
from kvtierd.cli.rollout.verdict import RolloutVerdict
from kvtierd.control.client import ControlClient
from kvtierd.errors import KvtierError


def fetch_change_number(client: ControlClient) -> int | None:
    """Has the daemon save the settings history, and returns the number of the change just applied.

    If the daemon cannot say, returns ``None`` and queues a warning.
    """
    try:
        return client.save_history().change
    except KvtierError as error:
        _queue_not_recorded_warning(error)
        return None


def record_verdict(
    client: ControlClient, change: int, verdict: RolloutVerdict, refusing_engines: list[str]
) -> None:
    """Tells the daemon whether the verdict is "bad"; a failure only queues a warning.

    "unproven" and "unchanged" prove nothing, so they are not sent and an earlier verdict stands.
    """
    if verdict in {RolloutVerdict.UNPROVEN, RolloutVerdict.UNCHANGED}:
        return
    try:
        client.report_verdict(change, bad=verdict == RolloutVerdict.BAD, refusing_engines=refusing_engines)
    except KvtierError as error:
        _queue_not_recorded_warning(error)


def _queue_not_recorded_warning(error: KvtierError) -> None:
    final_warnings.add(f"the verdict was not recorded for kvtierctl rollback: {error.message}")
