"""MemCache's first error in the output of real failed starts. ``make test-memcache-versions RECORD=1`` renews them."""

import signal
from pathlib import Path

import pytest

from kvtierd.memcache.start_errors import MAX_LINE_CHARS, find_start_error
from kvtierd.plan.model import UnitSpec
from kvtierd.units.backend import ProcessExit
from kvtierd.units.crash.diagnosis import diagnose
from tests.support.mentions import Mentions

RECORDS = Path(__file__).parents[2] / "fixtures" / "memcache" / "failed-starts"
NAMES = "card-in-use no-driver no-memory.fabric no-memory.hugepages no-memory.shm old-driver unequal-versions"
PREFIX = "2027-01-01 00:56:50.653083 ERROR [1-2]"
FAILED = ProcessExit(1, None, 0.0, requested=False)


def recorded(name):
    return (RECORDS / f"{name}.txt").read_text().splitlines()


def cause_of(lines, kind="pool", end=FAILED, **options):
    spec = UnitSpec(id=f"kvtier-{kind}-0", kind=kind, name="0", argv=("a",))
    diagnosis = diagnose(spec, end, lines, **{"during_start": True, **options})
    assert not diagnosis.fatal
    return diagnosis.cause


@pytest.mark.parametrize("name", NAMES.split())
def test_the_first_error_is_named_with_cause_and_remedy(name):
    lines = recorded(name)
    error = find_start_error(lines)
    assert error.code == f"memcache.{name.partition('.')[0]}"
    assert error.line in next(line for line in lines if " ERROR " in line)
    assert cause_of(lines) == Mentions(error.line, error.cause, error.remedy)
    assert find_start_error([line for line in lines if " ERROR " not in line]) is None


@pytest.mark.parametrize(
    ("text", "code"),
    [
        ("TsdOpen for (deviceId=1, rankCount=2) failed: 31", "memcache.card-in-use"),
        ("TsdOpen for (deviceId=1, rankCount=31) failed: 5", ""),
        ("register host va failed, ret:4", "memcache.hugepages-refused"),
    ],
)
def test_errors_that_only_hardware_gives(text, code):
    assert find_start_error([f"{PREFIX}[HYBM a.cpp:1 F] {text}"]).code == code


def test_an_unknown_error_is_quoted_within_bounds_and_hides_no_known_cause():
    unknown = f"{PREFIX}[MMC a.cpp:1 F] odd \x1b" + " word" * 1000
    cause = cause_of([unknown, recorded("old-driver")[-1]])
    assert cause.startswith("MemCache's first error: [MMC a.cpp:1 F] odd")
    assert cause.isprintable()
    assert len(cause) < MAX_LINE_CHARS + 50
    assert cause_of([unknown, *recorded("old-driver")]) == Mentions("odd", "too old")


def test_an_engine_keeps_its_own_error():
    lines = [*recorded("old-driver")[:-1], "RuntimeError: no store"]
    assert cause_of(lines, "engine") == Mentions("RuntimeError: no store", "driver is too old")


@pytest.mark.parametrize(
    "options",
    [
        {"during_start": False},
        {"may_quote_clients": True},
        {"end": ProcessExit(None, signal.SIGKILL, 0.0, requested=False)},
    ],
)
def test_an_error_that_was_survived_or_may_be_a_clients_is_no_cause(options):
    assert "too old" not in cause_of(recorded("old-driver"), "engine", **options)
