"""Checks that hang, fail or answer nonsense cost themselves only."""

import asyncio
import threading

import pytest

from kvtierd.checks import (
    CannotTellError,
    Check,
    CheckContext,
    Group,
    Outcome,
    absent,
    fail,
    note,
    ok,
    unknown,
    warn,
    worst,
)
from kvtierd.cli.doctor import _print_results
from kvtierd.doctor.recorded_commands import DirectoryRunner, recording_name
from kvtierd.doctor.registry import built_in_checks, select_checks
from kvtierd.doctor.run import CheckResult, doc_anchor, run_checks
from kvtierd.errors import HostError, UsageError
from kvtierd.host.view import HostView
from kvtierd.plan.inventory import Inventory
from tests.support.mentions import Mentions

SMALL = Inventory(hostname="h", memory_total_bytes=1, memory_available_bytes=1)


def context_of(tmp_path, inventory=None):
    async def small():
        return SMALL

    return CheckContext(HostView(tmp_path, DirectoryRunner(tmp_path)), inventory=inventory or small)


def check(examine, name="a.b"):
    return Check(name, "title", "why", "fix", examine)


def raises(error):
    def examine(_):
        raise error

    return examine


async def passes(_):
    return ok("fine")


async def hangs_awaiting(_):
    await asyncio.Event().wait()


@pytest.mark.parametrize("where", ["examine", "unless"])
async def test_a_blocked_thread_costs_only_its_check(tmp_path, where):
    release, group = threading.Event(), Group("a")

    def blocks(_):
        release.wait(30)

    unless, function = (blocks, passes) if where == "unless" else (None, blocks)
    group.check("b", title="t", why="w", fix="f", unless=unless)(function)
    try:
        results = await run_checks(
            context_of(tmp_path), [*group.checks, check(passes, "a.c")], all_seconds=0.01
        )
    finally:
        release.set()
    assert [r.outcome for r in results] == [unknown(Mentions("no answer")), ok("fine")]


@pytest.mark.parametrize(
    ("function", "severity", "found"),
    [
        (lambda _: fail("bad"), "fail", "bad"),
        (raises(CannotTellError("no file")), "unknown", "no file"),
        (raises(KeyError("x")), "unknown", "KeyError"),
        (raises(SystemExit(3)), "unknown", "RuntimeError: SystemExit"),
        (lambda _: "text", "unknown", "answered str"),
        (lambda _: None, "unknown", "answered NoneType"),
    ],
)
async def test_whatever_a_check_does_is_an_outcome(tmp_path, function, severity, found):
    well = check(lambda _: ok("fine"), "a.well")
    one, other = await run_checks(context_of(tmp_path), [check(function), well])
    assert one.severity == severity
    assert found in one.outcome.found
    assert other.outcome == ok("fine")


@pytest.mark.parametrize("plain", [True, False])
@pytest.mark.parametrize(
    ("unless", "outcome"),
    [
        (lambda _: "no such card", absent("no such card")),
        (lambda _: "", ok("looked")),
        (raises(CannotTellError("no file")), unknown("no file")),
        (raises(KeyError("x")), unknown(Mentions("KeyError"))),
    ],
)
async def test_a_check_is_not_asked_where_it_does_not_apply(tmp_path, plain, unless, outcome):
    group, asked = Group("a"), []

    def looks(_):
        asked.append(1)
        return ok("looked")

    async def looks_awaiting(context):
        return looks(context)

    group.check("b", title="t", why="w", fix="f", unless=unless)(looks if plain else looks_awaiting)
    (one,) = await run_checks(context_of(tmp_path), group.checks)
    assert one.outcome == outcome
    assert bool(asked) == (outcome == ok("looked"))


async def test_findings_have_no_secrets(tmp_path):
    hush = fail("--api-key hush hush-too --port 8000", "remove VAULT_PASS=hush")
    (one,) = await run_checks(context_of(tmp_path), [check(lambda _: hush)])
    assert one.outcome == fail("--api-key *** --port 8000", "remove VAULT_PASS=***")


@pytest.mark.usefixtures("virtual_time")
async def test_all_checks_together_stay_within_the_time(tmp_path):
    started = asyncio.get_running_loop().time()
    results = await run_checks(
        context_of(tmp_path), [check(hangs_awaiting, f"a.b{n}") for n in range(20)], all_seconds=0.5
    )
    assert asyncio.get_running_loop().time() - started == pytest.approx(0.5, abs=0.05)
    assert [r.outcome for r in results] == [unknown(Mentions("no answer"))] * 20


@pytest.mark.usefixtures("virtual_time")
async def test_what_many_checks_ask_is_asked_once_and_a_late_one_does_not_spoil_it(tmp_path):
    asked = []

    async def inventory():
        asked.append(1)
        await asyncio.sleep(0.3)
        return SMALL

    context = context_of(tmp_path, inventory)

    async def impatient(p):
        async with asyncio.timeout(0.05):
            await p.inventory()

    async def waits(p):
        return ok((await p.inventory()).hostname)

    late, good = await run_checks(context, [check(impatient), check(waits, "a.c")])
    assert late.severity == "unknown"
    assert good.outcome == ok("h")
    assert asked == [1]


async def test_an_inventory_that_cannot_be_had_is_unknown(tmp_path):
    async def none():
        raise HostError("no /proc")

    async def asks(p):
        return ok(str(await p.inventory()))

    (one,) = await run_checks(context_of(tmp_path, none), [check(asks)])
    assert one.outcome == unknown(Mentions("inventory", "no /proc"))


def test_the_worst_of_many():
    assert worst([], "fine") == ok("fine")
    assert worst([ok("x"), absent("y")], "fine") == ok("fine")
    assert worst([note("n"), warn("w1"), warn("w2", "do"), unknown("u")], "fine") == Outcome(
        "warn", "w1; w2", "do"
    )


def test_the_documented_json(tmp_path):
    (one,) = asyncio.run(run_checks(context_of(tmp_path), [check(lambda _: warn("w", "do this"))]))
    assert one.as_dict() == {
        "id": "a.b", "group": "a", "severity": "warn", "title": "title", "found": "w", "why": "why", "fix": "do this",
        "doc": "docs/plugins.md#checks-for-doctor",
    }  # fmt: skip
    assert doc_anchor("hugepages.enough") == "hugepagesenough"


@pytest.mark.parametrize(("count", "summary"), [(1, "1 check: 1 note"), (2, "2 checks: 2 notes")])
def test_the_summary_counts_and_only_built_in_checks_link_to_a_row(capsys, count, summary):
    results = [CheckResult(one, note("n")) for one in (built_in_checks()[0], check(passes))]
    _print_results(results[:count], include_passed=False, hints=True)
    lines = [line.strip() for line in capsys.readouterr().out.splitlines()]
    assert lines[-1] == summary
    assert [line for line in lines if "see:" in line] == [
        f"see: docs/checks.md#{doc_anchor(built_in_checks()[0].id)}"
    ]


def test_choosing_by_group_and_id():
    checks = built_in_checks()
    assert select_checks(checks, []) == checks
    assert {c.group for c in select_checks(checks, ["platform"])} == {"platform"}
    assert [c.id for c in select_checks(checks, ["hugepages.enough"])] == ["hugepages.enough"]
    with pytest.raises(UsageError):
        select_checks(checks, ["nonsense"])


def test_ids_are_unique_and_every_check_says_what_to_do():
    checks = built_in_checks()
    assert len({c.id for c in checks}) == len(checks)
    assert all(c.title and c.why and c.fix and (c.examine.__doc__ or "").strip() for c in checks)
    with pytest.raises(ValueError, match="no name"):
        Group("g").check("Not A Name", title="", why="", fix="")


async def test_recorded_commands(tmp_path):
    directory = tmp_path / ".commands"
    directory.mkdir()
    (directory / "npu-smi info -m").write_text("table")
    (directory / "%usr%bin%x -c @").write_text("script")
    (directory / "hung.json").write_text('{"timed_out": true}')
    (directory / "bad.json").write_text("{")
    (directory / "no").write_text("out")
    (directory / "no.json").write_text('{"code": 3, "stderr": "err"}')
    runner = DirectoryRunner(tmp_path)

    async def run(*argv):
        return await runner.run(argv, timeout_seconds=1)

    assert (await run("npu-smi", "info", "-m")).stdout == "table"
    assert (await run("/usr/bin/x", "-c", "a\nb")).stdout == "script"
    assert (await run("hung")).timed_out
    assert "not JSON" in (await run("bad")).error
    failed = await run("no")
    assert (failed.code, failed.stdout, failed.stderr, failed.ok) == (3, "out", "err", False)
    assert "not installed" in (await run("other")).error
    assert recording_name(["a", "x" * 61, "/b"]) == "a @ %b"
