"""The start gate for cards, over a made-up host and clock."""

import asyncio
from types import SimpleNamespace

import pytest

from kvtierd.host.view import CommandResult, HostView
from kvtierd.node import cards
from kvtierd.observe.snapshot import NpuSnapshot
from kvtierd.units.backend import ProcessExit
from tests.support.node_lab import change_plan, event_kinds, make_node, unit_spec

UNIT = unit_spec("kvtier-engine-e", devices=(0,))
TABLE = """\
| NPU   Name  | Health       | Power(W)    Temp(C)    |
| Chip        | Bus-Id       | AICore(%)   HBM-Usage(MB) |
+=============+
| 0     910B3 | {health}     | 91.2        48         |
| 0           | 0000:C1:00.0 | 0           {used_mb} / 65536 |
+=============+
| NPU     Chip | Process id  | Process name | Process memory(MB) |
+=============+
{processes}"""


class OneCard:
    def __init__(self, directory):
        self.node = make_node(directory, UNIT)
        change_plan(self.node, series="800I-A2")
        self.now, self.calls, self.hangs = 1000.0, 0, False
        self.card = {"health": "OK", "used_mb": 3400, "processes": ""}
        self.gate = cards.CardPrecondition(self.node, HostView(directory, self), lambda: self.now)
        self.node.supervisor.show(UNIT.id, "planned", run=None, pid=None)

    async def run(self, argv, **_):
        self.calls += argv[-1] == "info"
        if self.hangs:
            await asyncio.Event().wait()
        return CommandResult(tuple(argv), 0, TABLE.format(**self.card))

    def ask(self, due=True):
        return self.gate.check_start(UNIT, self.node.view(UNIT.id), due=due)

    async def answer(self, after_seconds=0, due=True):
        """What the gate says once a reading that it has begun is in."""
        self.now += after_seconds
        self.ask(due)
        await self.gate._job.wait()
        return self.ask(due)

    def end(self, run, *, was_ready, state="planned", **fields):
        self.node.supervisor.show(UNIT.id, run=run)
        if was_ready:
            self.gate.record_ready(UNIT.id)
        self.now += 1
        ended = ProcessExit(1, None, self.now, False)
        self.node.supervisor.change(UNIT.id, state=state, pid=None, last_exit=ended, **fields)


@pytest.fixture
async def lab(tmp_path):
    made = OneCard(tmp_path)
    yield made
    await made.gate.close()


async def test_it_waits_while_the_card_is_bad_and_asks_at_intervals(lab):
    lab.card["health"] = "Critical"
    reason = await lab.answer()
    lab.node.supervisor.change(UNIT.id, reason=reason)
    assert [(p.code, p.text) for p in lab.gate.problems()] == [
        ("card.unfit", f"{UNIT.id} cannot start: {reason}")
    ]
    lab.card["health"] = "OK"
    assert "Critical" in await lab.answer(cards.FRESH_SECONDS - 1)
    assert await lab.answer(1) is None
    assert (lab.calls, lab.gate.problems()) == (2, [])
    assert event_kinds(lab.node) == ["card.unhealthy", "card.healthy"]


async def test_a_restart_needs_a_reading_from_after_the_end(lab):
    assert await lab.answer() is None
    lab.end("1", was_ready=True)
    lab.card["health"] = "Alarm"
    assert "Alarm" in await lab.answer()


async def test_memory_that_is_being_freed_is_excused_for_one_try(lab):
    lab.card |= {"used_mb": 60000, "processes": "| 0  0 | 4321 | worker | 56000 |"}  # a pid that is gone
    lab.end("1", was_ready=True)
    assert await lab.answer() is None
    lab.end("2", was_ready=False)
    assert "held by worker (pid 4321)" in await lab.answer()


async def test_a_living_stranger_is_not_excused(lab, tmp_path):
    (tmp_path / "proc/4321").mkdir(parents=True)
    lab.card["processes"] = "| 0  0 | 4321 | worker | 100 |"
    lab.end("1", was_ready=True)
    assert "pid 4321" in await lab.answer()


async def test_a_hung_npu_smi_delays_each_restart_by_its_patience_only(lab):
    lab.hangs = True
    for run in ("1", "2"):
        lab.end(run, was_ready=False)
        assert lab.ask() == "waits for npu-smi"
        lab.now += cards.ANSWER_WAIT_SECONDS
        assert lab.ask() is None


async def test_no_polling_for_a_unit_that_would_not_start_anyway(lab):
    lab.end("1", was_ready=False, state="failed")
    await lab.answer()
    lab.end("2", was_ready=False, state="backoff", next_try_in_seconds=100.0)
    await lab.answer()
    assert lab.calls == 0
    lab.end("3", was_ready=False)
    assert [await lab.answer(60, due=False) for _ in range(3)] == [None] * 3
    assert lab.calls == 1


async def test_a_card_that_fails_under_a_running_unit_is_reported_once(lab):
    for at_seconds in (1.0, 61.0):
        lab.gate.observe(
            SimpleNamespace(at_seconds=at_seconds, npus=(NpuSnapshot(3, 3, health="Alarm"),), problem="")
        )
    assert [(p.code, p.subject) for p in lab.gate.problems()] == [("card.unhealthy", "3")]
    assert event_kinds(lab.node) == ["card.unhealthy"]
