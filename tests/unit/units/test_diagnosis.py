"""The cause of an end is found in real engines' output, and only what a retry cannot mend is fatal."""

import signal
from pathlib import Path

import pytest

from kvtierd.plan.model import RestartPolicy, UnitSpec
from kvtierd.units.backend import ProcessExit
from kvtierd.units.crash.diagnosis import MAX_CAUSE_CHARS, diagnose

LOGS = Path(__file__).parents[2] / "fixtures" / "engines"
SPEC = UnitSpec(
    id="kvtier-engine-a",
    kind="engine",
    name="a",
    argv=("a",),
    restart=RestartPolicy(fatal_patterns=("bad conf",)),
)


def judge(lines, code=1, *, during_start=True, **changes):
    end = ProcessExit(code, None, 0.0, requested=False)
    return diagnose(SPEC.model_copy(update=changes), end, lines, during_start=during_start)


@pytest.mark.parametrize(
    ("log", "cause"),
    [
        ("vllm/engine-crashed.log", "multi-dimensional sub-views"),
        ("vllm/worker-killed.log", "Executor failed"),
        ("vllm/bad-transfer-role.log", "kv_role: Input should be"),
        ("vllm/port-in-use.log", "Errno 98"),
        ("vllm/unknown-connector.log", "Unsupported connector type"),
        ("sglang/bad-model.log", "couldn't connect"),
        ("sglang/port-in-use.log", "Errno 98"),
    ],
)
def test_the_cause_in_real_output(log, cause):
    assert cause in judge((LOGS / log).read_text().splitlines()).cause


def test_a_fatal_line_far_from_the_end_counts_only_for_a_failed_start():
    frames = ["  a frame"] * 90
    assert judge(["bad conf: x", *frames]) == ("bad conf: x", True)
    assert not judge(["bad conf: x", *frames], during_start=False).fatal
    assert not judge(["WARNING bad conf: x, ignored", *frames]).fatal


def test_a_kill_from_outside_is_not_blamed_on_the_output():
    end = ProcessExit(None, signal.SIGKILL, 0.0, requested=False)
    assert diagnose(SPEC, end, ["ValueError: a bad request"], during_start=False) == ("", False)


@pytest.mark.parametrize(
    ("code", "line", "namespace", "fatal"),
    [
        (77, "kvtierd emulator: cannot run '/opt/x/vllm': No such file", "/root", True),
        (77, "error: its own meaning", None, False),
        (127, "sh: 1: vllm: not found", None, True),
        (2, "serve: error: unrecognized arguments: --x", None, True),
        (2, "RuntimeError: device busy", None, False),
    ],
)
def test_launch_faults_are_fatal_whatever_the_driver_says(code, line, namespace, fatal):
    assert judge([line], code, namespace=namespace) == (line, fatal)
    assert not judge([line], code, namespace=namespace, during_start=False).fatal


def test_a_long_line_is_cut_around_the_cause():
    cause = judge(["x" * 5000 + "\x1b[31m bad conf: key " + "y" * 5000]).cause
    assert "x bad conf: key" in cause
    assert len(cause) <= MAX_CAUSE_CHARS


@pytest.mark.parametrize("during_start", [True, False])
@pytest.mark.parametrize(
    "line",
    [
        (
            "2026-12-26 06:48:52.402754 INFO [7-8][HYBM dl_hal_api.cpp:98 LoadDcmiLibrary] Failed to open library"
            " [libdcmi.so], error: libdcmi.so: cannot open shared object file: No such file or directory"
        ),
        (
            "2026-12-26 06:48:52.403328 WARN [7-8][HYBM dl_hcom_api.cpp:113 LoadLibrary] Unable to open library"
            " [libhcom.so], libhcom.so: cannot open shared object file: No such file or directory"
        ),
        (
            "ERROR: ld.so: object 'libjemalloc.so.2' from LD_PRELOAD cannot be preloaded (cannot open shared object file):"
            " ignored."
        ),
        "image.py:13: UserWarning: Failed to load: libjpeg.so.9: cannot open shared object file",
    ],
)
def test_a_harmless_line_just_before_a_crash_does_not_make_it_permanent(line, during_start):
    restart = RestartPolicy(fatal_patterns=("cannot open shared object file",))
    crash = "RuntimeError: device busy"
    assert judge([line, crash], during_start=during_start, restart=restart) == (crash, False)
    assert judge([line, "ImportError: libatb.so: cannot open shared object file"], restart=restart).fatal


def test_an_error_that_names_a_harmless_level_is_an_error():
    assert judge(["serve: error: bad conf: choose from DEBUG, INFO"]).fatal
