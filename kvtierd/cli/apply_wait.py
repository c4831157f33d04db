"""Has the daemon apply and judge the settings, and follows it to the verdict, also through its restart."""

import dataclasses
import time
from collections.abc import Callable, Sequence
from typing import Any

from kvtierd.cli.common import print_text, warn
from kvtierd.control.client import ControlClient
from kvtierd.control.messages import message_dict
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.errors import DaemonUnreachableError, KvtierError
from kvtierd.rollout.verdict.checks import ChangeJudgement, Thresholds
from kvtierd.rollout.verdict.wire import judgement_from_wire, limits_to_wire

DAEMON_RESTART_SECONDS = 30.0
RETRY_SECONDS = 0.5


@dataclasses.dataclass
class VerdictWait:
    """One apply that the daemon judges. The fields of ``ApplyAndJudgeRequest`` explain the first arguments.

    Attributes:
        on_applying: Is called when the daemon begins to apply the settings.
        on_applied: Is called once when it has applied or withheld them, and ``applied`` is set.
    """

    limits: Thresholds
    retired_names: Sequence[str] = ()
    is_rollback: bool = False
    withhold_loss: bool = False
    on_applying: Callable[[pb.AppliedChange], None] = lambda _: None
    on_applied: Callable[[pb.AppliedChange], None] = lambda _: None
    applied: pb.AppliedChange | None = dataclasses.field(default=None, init=False)
    _has_begun_to_apply: bool = dataclasses.field(default=False, init=False)
    _heard_seconds: float | None = dataclasses.field(default=None, init=False)

    def run(self, client: ControlClient, say: Callable[[str], None]) -> ChangeJudgement:
        """Returns the judgement. ``say`` shows the progress.

        Raises ``DaemonUnreachableError`` if the daemon ends while it applies, or stays away for
        ``DAEMON_RESTART_SECONDS``.
        """
        while True:
            try:
                return self._follow(client, say)
            except DaemonUnreachableError:
                is_half_applied = self._has_begun_to_apply and self.applied is None
                heard_seconds = self._heard_seconds
                is_gone = heard_seconds is None or time.monotonic() - heard_seconds >= DAEMON_RESTART_SECONDS
                if is_half_applied or is_gone:
                    raise
            say("kvtierd does not answer; waiting for it to restart")
            time.sleep(RETRY_SECONDS)

    def _follow(self, client: ControlClient, say: Callable[[str], None]) -> ChangeJudgement:
        """Makes one call, which resumes the change if an earlier call has applied it."""
        is_baseline_lost = self.applied is not None and self.limits.window_seconds > 0
        updates = client.apply_and_judge(
            limits=limits_to_wire(self.limits),
            retired_names=list(self.retired_names),
            is_rollback=self.is_rollback,
            withhold_loss=self.withhold_loss,
            resumed=self.applied,
        )
        for update in updates:
            self._heard_seconds = time.monotonic()
            if update.HasField("progress"):
                say(update.progress)
            elif update.HasField("applying"):
                self._has_begun_to_apply = True
                self.on_applying(update.applying)
            elif update.HasField("applied"):
                self.applied = update.applied
                say("")  # removes the progress line before other text is printed
                self.on_applied(update.applied)
            elif update.HasField("verdict") and self.applied is not None:
                if is_baseline_lost:
                    warn("kvtierd has restarted, and no longer knows the traffic from before the change")
                return judgement_from_wire(update.verdict, self.applied.reply)
        raise KvtierError("kvtierd has ended the wait without a verdict", hint="see kvtierd's log")


def report_judgement(judgement: ChangeJudgement, *, as_json: bool) -> dict[str, Any]:
    """Prints the warnings and, unless ``as_json``, the checks. Returns the fields for --json."""
    for warning in judgement.warnings:
        warn(warning)
    if not as_json:
        print_text(*(f"{check.result:<9}{check.name:<18}{check.detail}" for check in judgement.checks))
    checks = [dataclasses.asdict(check) for check in judgement.checks]
    return message_dict(judgement.reply) | {
        "verdict": judgement.verdict,
        "why": judgement.why,
        "checks": checks,
    }
