"""The reason for a crash is its first error, whatever follows."""

from pathlib import Path

import pytest
from kvtierd_sglang.driver import SglangDriver
from kvtierd_vllm.ascend import VllmAscendDriver

from kvtierd.units.crash.first_error import FirstErrorFinder
from kvtierd.units.output.lines import MAX_CAUSE_CHARS, shorten_line

WORKER, CORE, API = (
    f"({name} pid={pid}) ERROR 01-02 03:04:05 [a.py:1] "
    for pid, name in enumerate(("Worker", "EngineCore", "APIServer"))
)
SERVED = '(APIServer pid=2) INFO:     127.0.0.1:1 - "POST /v1/completions HTTP/1.1" 400 Bad Request'
FATAL = f"{CORE}EngineCore encountered a fatal error."
REQUEST = [
    f"{API}Traceback (most recent call last):",
    f"{API}    ^^^^",
    f"{API}EngineDeadError: See stack trace (above)",
]


def crash(*lines, driver=None):
    first = FirstErrorFinder()
    for line in lines:
        seen = (driver or VllmAscendDriver()).read_line(line)
        first.read(line, seen and seen.fatal)
    return first.crash


@pytest.mark.slow
def test_survived_errors_and_the_tracebacks_of_open_requests_are_not_it():
    error = "RuntimeError: ACL stream synchronize failed, error code:507035"
    lines = [f"{API}ValueError: the prompt is too long", SERVED, WORKER + error, SERVED, FATAL]
    assert crash(*lines[:-1]) is None
    assert crash(*lines, f"{CORE}RuntimeError: Worker failed", *REQUEST * 3000) == (error, True)


def test_canns_own_words_stand_for_an_exception_that_says_nothing():
    found = crash(
        "[W1 00:00:00 a.ts:5] Warning: NPU warning, error code is 507011[Error]: ",
        "[Error]: Model execution failed. ",
        "EZ9999: Inner Error!",
        "EI0006: Getting socket times out.",
        f"{CORE}Worker proc VllmWorker-1 died unexpectedly, shutting down executor.",
        f"{CORE}RuntimeError: cancelled",
    )
    assert found.cause.startswith("CANN: NPU warning, error code is 507011: Model execution failed")
    assert "EI0006" in found.cause
    assert "cancelled" not in found.cause


OPERATOR_FAILED = "RuntimeError: call aclnnCombine failed, error code is 561002"
TOO_SMALL = "The window has 64 MB, but 96 MB are needed; raise HCCL_BUFFSIZE"
PLACE = "[FUNC:CheckWindow][FILE:combine.cc][LINE:7]"
HEADING = "TraceBack (most recent call last):"


@pytest.mark.parametrize("prefix", [WORKER, ""])
@pytest.mark.parametrize("exception", [[OPERATOR_FAILED], []])
def test_newer_cann_has_the_cause_under_its_traceback(prefix, exception):
    report = [
        *exception,
        "[PID: 9] 2026-01-02-03:04:05.006.007 Execution_Error(EZ1008): No tiling for Combine.",
        HEADING,
        "a line of another thread",
        f"        {TOO_SMALL}.{PLACE}",
        f"        Giving up.{PLACE}",
    ]
    cause = crash(*(prefix + line for line in report), FATAL).cause
    assert f"CANN: Execution_Error(EZ1008): No tiling for Combine: {TOO_SMALL}" in cause
    assert "Giving up" not in cause
    assert "FUNC" not in cause


@pytest.mark.parametrize("message", [f"EZ9999: {TOO_SMALL}.{PLACE}", "EL0004: No memory is left"])
def test_older_cann_has_the_cause_in_its_message(message):
    report = [OPERATOR_FAILED, message, f"        {HEADING}", f"        Giving up.{PLACE}"]
    assert crash(*(WORKER + line for line in report), FATAL).cause == f"{OPERATOR_FAILED}; CANN: {message}"


def test_a_traceback_like_canns_is_no_report_by_itself():
    lines = ["ValueError: bad input", HEADING, f"{TOO_SMALL}{PLACE}"]
    assert crash(*(WORKER + line for line in lines), FATAL) == ("ValueError: bad input", False)


def test_a_killed_worker_is_the_cause_and_not_the_executor_that_misses_it():
    died = "Worker proc VllmWorker-1 died unexpectedly (exit code: -9), shutting down executor"
    assert crash(f"{CORE}{died}.", FATAL, f"{CORE}RuntimeError: Executor failed.", *REQUEST).cause == died


def test_a_warning_of_long_ago_is_forgotten():
    old = "Warning: NPU warning, error code is 507011"
    assert crash(old, *[SERVED] * 300, FATAL, f"{CORE}KeyError: 'a'") == ("KeyError: 'a'", False)


def test_of_chained_exceptions_the_last_and_the_first_are_named():
    chain = (
        "KeyError: 'x'",
        "During handling of the above exception, another exception occurred:",
        "ValueError: do this",
    )
    assert (
        crash(FATAL, *(CORE + text for text in chain), f"{CORE}OSError: later").cause
        == "ValueError: do this; raised after KeyError: 'x'"
    )


def test_sglang():
    lines = [
        "[2026-01-02 03:04:05 TP1] Scheduler hit an exception: Traceback (most recent call last):",
        "  File x",
    ]
    lines += [
        "RuntimeError: NPU out of memory",
        "[2026-01-02 03:04:05] Received sigquit from a child process.",
    ]
    assert crash(*lines, driver=SglangDriver()).cause == "RuntimeError: NPU out of memory"


def test_a_real_crash():
    log = Path(__file__).parents[2] / "fixtures/engines/vllm/engine-crashed.log"
    assert "multi-dimensional sub-views" in crash(*log.read_text().splitlines()).cause


@pytest.mark.parametrize("words", [100, 1000])
def test_no_word_is_cut(words):
    text = shorten_line("advice " * words)
    assert set(text.split()) <= {"advice", "..."}
    assert len(text) == 700 if words == 100 else len(text) <= MAX_CAUSE_CHARS


@pytest.mark.parametrize("prefix", ["", WORKER])
@pytest.mark.parametrize(
    ("output", "message"),
    [
        ("compiler: unknown chip\nsee --help\n", "compiler: unknown chip"),
        ("compiler: no line break", "compiler: no line break"),
        ("k.py:3:1: remark: slow\n  x = y\n  ^\nk.py:9:2: error: bad mask\n", "k.py:9:2: error: bad mask"),
        (
            'loc("k.mlir":1:1): error: Failed to run the pipeline\n\nloc("k.mlir":4:2): error: buffer full\n',
            "error: buffer full",
        ),
        ("LLVM ERROR: no such type\nStack dump:\n", "LLVM ERROR: no such type"),
    ],
)
def test_a_failed_triton_compile_is_reported_by_the_compilers_line(prefix, output, message):
    text = (
        'Traceback (most recent call last):\n  File "a/b.py", line 1, in build\n    raise failure\n'
        "triton.MLIRCompilationError: \n///---[ERROR][Triton][BEG]---\n[Lowering] encounters error:\n"
        f"{output}///---[ERROR][Triton][END]---\ncleanup: error: unrelated"
    )
    cause = crash(*(prefix + line for line in text.splitlines()), FATAL).cause
    assert cause.removesuffix(" (a/b.py:1 in build)") == f"triton.MLIRCompilationError: [Lowering] {message}"
