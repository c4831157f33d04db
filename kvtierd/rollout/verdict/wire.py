"""PURE: the limits and the judgement as messages of the control service."""

import dataclasses

from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.rollout.verdict.checks import (
    ChangeJudgement,
    RolloutCheck,
    RolloutResult,
    RolloutVerdict,
    Thresholds,
)


def limits_to_wire(limits: Thresholds) -> pb.VerdictLimits:
    return pb.VerdictLimits(**dataclasses.asdict(limits))


def limits_from_wire(message: pb.VerdictLimits) -> Thresholds:
    return Thresholds(
        **{field.name: getattr(message, field.name) for field in dataclasses.fields(Thresholds)}
    )


def judgement_to_wire(judgement: ChangeJudgement) -> pb.ChangeVerdict:
    """Returns the judgement without its reply."""
    checks = [pb.VerdictCheck(**dataclasses.asdict(check)) for check in judgement.checks]
    return pb.ChangeVerdict(verdict=judgement.verdict, checks=checks, warnings=judgement.warnings)


def judgement_from_wire(message: pb.ChangeVerdict, reply: pb.ReloadReply) -> ChangeJudgement:
    checks = [
        RolloutCheck(
            check.name,
            RolloutResult(check.result),
            check.detail,
            before=_figure(check.before) if check.HasField("before") else None,
            after=_figure(check.after) if check.HasField("after") else None,
            limit=_figure(check.limit) if check.HasField("limit") else None,
            model=check.model,
        )
        for check in message.checks
    ]
    return ChangeJudgement(RolloutVerdict(message.verdict), checks, reply, tuple(message.warnings))


def _figure(value: float) -> float:
    """Returns a whole number as an ``int``, so that JSON shows a count of requests as one."""
    return int(value) if value.is_integer() else value
