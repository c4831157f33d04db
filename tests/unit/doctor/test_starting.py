"""What fails before a start holds it up and says why; what cannot be told does not."""

import asyncio

import pytest

from kvtierd.checks import Check, CheckContext, fail, ok, unknown, worst
from kvtierd.doctor.recorded_commands import DirectoryRunner
from kvtierd.doctor.start_checks import (
    FIRST_RUN_WAIT_SECONDS,
    RECHECK_FAILED_SECONDS,
    RESULT_MAX_AGE_SECONDS,
    StartChecks,
)
from kvtierd.host.view import HostView
from tests.support.mentions import Mentions


class Starts:
    def __init__(self, tmp_path, *functions, blocks=("engine",)):
        self.at, self.told, self.runs = 100.0, [], 0
        checks = [
            Check(f"x.c{n}", "t", "w", "fix it", function, frozenset(blocks))
            for n, function in enumerate(functions)
        ]

        async def none():
            raise AssertionError("not asked")

        def make_context():
            self.runs += 1
            return CheckContext(HostView(tmp_path, DirectoryRunner(tmp_path)), inventory=none)

        self.checks = StartChecks(
            checks, make_context, lambda *event: self.told.append(event), now=lambda: self.at
        )

    async def settle(self):
        await asyncio.sleep(0)
        await self.checks._job.wait()


async def test_a_first_start_waits_for_the_first_run_only(tmp_path):
    lab = Starts(tmp_path, lambda _: ok("fine"))
    assert "waits for doctor" in lab.checks.poll_start_blocker("engine")
    assert lab.checks.poll_start_blocker("meta") is None  # nothing blocks that kind
    await lab.settle()
    assert lab.checks.poll_start_blocker("engine") is None
    lab.at += RESULT_MAX_AGE_SECONDS + 1
    assert lab.checks.poll_start_blocker("engine") is None  # at once; looked at anew beside it
    await lab.settle()
    assert (lab.runs, lab.told) == (2, [])


async def test_a_failed_check_holds_the_start_until_it_is_mended(tmp_path):
    state = {"outcome": fail("no driver")}
    lab = Starts(tmp_path, lambda _: state["outcome"])
    lab.checks.poll_start_blocker("engine")
    await lab.settle()
    assert lab.checks.poll_start_blocker("engine") == Mentions("x.c0", "no driver", "fix it")
    assert [(each.subject, each.cause) for each in lab.checks.problems()] == [("x.c0", "no driver")]
    assert lab.told == [("error", "doctor.failed", Mentions("x.c0", "no driver", "engine", "fix it"))]
    lab.checks.poll_start_blocker("engine")
    assert lab.runs == 1  # not in every round
    state["outcome"] = ok("there")
    lab.at += RECHECK_FAILED_SECONDS + 1
    assert lab.checks.poll_start_blocker("engine") is not None
    await lab.settle()
    assert lab.checks.poll_start_blocker("engine") is None
    assert lab.told[1:] == [("info", "doctor.mended", "x.c0: passes again")]
    assert lab.checks.problems() == []


async def test_what_cannot_be_told_or_hangs_holds_nothing_up(tmp_path):
    async def hangs(_):
        await asyncio.Event().wait()

    lab = Starts(tmp_path, lambda _: unknown("?"), hangs)
    lab.checks.poll_start_blocker("engine")
    lab.at += FIRST_RUN_WAIT_SECONDS + 0.1
    assert lab.checks.poll_start_blocker("engine") is None
    await lab.checks.close()
    lab = Starts(tmp_path, lambda _: unknown("?"))
    lab.checks.poll_start_blocker("engine")
    await lab.settle()
    assert lab.checks.poll_start_blocker("engine") is None


async def test_without_blocking_checks_nothing_runs(tmp_path):
    lab = Starts(tmp_path, lambda _: fail("x"), blocks=())
    assert lab.checks.poll_start_blocker("engine") is None
    await lab.settle()
    assert lab.runs == 0


async def test_a_run_that_was_begun_early_answers_the_first_start_at_once(tmp_path):
    lab = Starts(tmp_path, lambda _: ok("fine"), blocks=("meta",))
    lab.checks.start_first_run()
    await lab.settle()
    assert lab.checks.poll_start_blocker("meta") is None
    assert lab.runs == 1


@pytest.mark.parametrize(("more", "blocks_all"), [(ok("fine"), False), (fail("no driver"), True)])
async def test_a_failure_of_one_engine_blocks_no_other(tmp_path, more, blocks_all):
    lab = Starts(tmp_path, lambda _: worst([fail("a is wrong", units=["kvtier-engine-a"]), more], "fine"))
    lab.checks.start_first_run()
    await lab.settle()
    assert lab.checks.poll_start_blocker("engine", "kvtier-engine-a") == Mentions("a is wrong")
    assert (lab.checks.poll_start_blocker("engine", "kvtier-engine-b") is not None) == blocks_all
