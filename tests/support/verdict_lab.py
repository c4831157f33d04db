"""Runs the real judge on a node whose statuses are given, on a simulated clock."""

import asyncio
import dataclasses
import itertools
from unittest import mock

from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.rollout.settings_recorder import SettingsRecorder
from kvtierd.rollout.verdict import judge
from kvtierd.rollout.verdict.change_state import ChangeState, EngineRole, NodeReading
from kvtierd.rollout.verdict.checks import Thresholds
from kvtierd.rollout.verdict.sources import VerdictSources
from kvtierd.rollout.verdict.window_traffic import Scrape
from tests.support.mocks import mock_of

ONLY_UNITS = Thresholds(100, 0, 0, 1, 0, 1, 0)


def reading(status, *, has_gateway=False, **fields):
    """An engine's model is the first letter of its id's last word, so e1 and e2 are replicas."""
    if isinstance(status, NodeReading):
        return status
    engines = {
        unit.id: EngineRole(unit.id.rpartition("-")[2][0], has_gateway=has_gateway)
        for unit in status.units
        if unit.kind == "engine"
    }
    return NodeReading(status, **{"engines": engines} | fields)


def state_of(before, change, now):
    return ChangeState(reading(before), change, reading(now))


@dataclasses.dataclass
class JudgedChange:
    """Give ``run`` the status before the change, and then one for each look at the node. The last stays for ever."""

    change: pb.ReloadReply
    limits: Thresholds = ONLY_UNITS
    progress: list[str] = dataclasses.field(default_factory=list)
    recorder: SettingsRecorder = dataclasses.field(default_factory=lambda: mock_of(SettingsRecorder))
    now_seconds: float = 0.0

    def run(self, before, *statuses, **options):
        sources = mock_of(VerdictSources)
        sources.read.return_value = reading(before)
        sources.scrape.return_value = Scrape({})
        sources.is_outage_suspected.return_value = False

        async def apply():
            sources.read.side_effect = map(reading, itertools.chain(statuses, itertools.repeat(statuses[-1])))
            return self.change

        async def sleep(seconds):
            self.now_seconds += seconds

        judging = judge.ChangeJudge(sources, self.recorder).judge_change(
            self.change, apply, self.limits, on_progress=self.progress.append, **options
        )
        with mock.patch.multiple(judge, sleep=sleep, monotonic_seconds=lambda: self.now_seconds):
            return asyncio.run(judging)
