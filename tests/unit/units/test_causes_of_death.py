"""Each form of a crash gives a reason that leads to its cause, whatever else the engine's processes write."""

import itertools
import subprocess
import sys
import tracemalloc

import pytest
from kvtierd_sglang.driver import SglangDriver
from kvtierd_vllm.ascend import VllmAscendDriver
from kvtierd_vllm.serving import FATAL_PATTERNS

from kvtierd.base.secrets.redact import Redactor
from kvtierd.plan.model import RestartPolicy, UnitSpec
from kvtierd.units.backend import ProcessExit
from kvtierd.units.crash.diagnosis import choose_remedy, diagnose
from kvtierd.units.crash.first_error import DOUBT_LINES, FirstErrorFinder
from kvtierd.units.crash.tracebacks import MAX_STATEMENT_CHARS, TRACEBACK
from kvtierd.units.output.lines import MAX_CAUSE_CHARS

VLLM = VllmAscendDriver()
SGLANG = SglangDriver()
RESTART = RestartPolicy(fatal_patterns=FATAL_PATTERNS)
SPEC = UnitSpec(id="kvtier-engine-a", kind="engine", name="a", argv=("a",), restart=RESTART)
SERVED = '(APIServer pid=1) INFO:     127.0.0.1:1 - "GET /health HTTP/1.1" 200 OK'
CHAINED = ["", "During handling of the above exception, another exception occurred:", ""]
PLACE = "(pool/client.py:7 in join)"
ASSERTION = f"AssertionError at `assert code == 0` {PLACE}"
WORKER_DIED = "Worker proc VllmWorker-1 died unexpectedly, shutting down executor"


def traceback(exception="AssertionError", statement="assert code == 0", depth=1):
    outer = ['  File "/lib/engine/main.py", line 3, in run', "    step()"] * depth
    inner = ['  File "/lib/pool/client.py", line 7, in join', f"    {statement}", "    ~~~^^^"]
    return [TRACEBACK, *outer, *inner, exception]


def logged(process, *lines, level="ERROR", second=5):
    return [
        f"\x1b[36m({process} pid=1)\x1b[0m {level} 01-02 03:04:0{second} [a.py:1] {line}" for line in lines
    ]


def core_fails(*lines):
    return logged("EngineCore", "EngineCore encountered a fatal error.", *lines)


def scheduler_fails(heading, *lines):
    return [f"[2026-01-02 03:04:05 DP0 TP1] Scheduler hit an exception: {heading}", *lines]


CORE_FOLLOWS = core_fails(*traceback("RuntimeError: cancelled", "raise RuntimeError(why)"))


def mixed(*outputs):
    return [line for lines in itertools.zip_longest(*outputs) for line in lines if line is not None]


def read(lines, driver=VLLM):
    first = FirstErrorFinder()
    for line in lines:
        seen = driver.read_line(line)
        first.read(line, seen and seen.fatal)
    return first


def diagnosed(lines, driver=VLLM):
    crash = read(lines, driver).crash
    end = ProcessExit(1, None, 0.0, requested=False)
    return diagnose(SPEC, end, lines, during_start=True, crash=crash.cause if crash else "")


def reason(*outputs, driver=VLLM):
    return diagnosed([line for lines in outputs for line in lines], driver).cause


@pytest.fixture(params=["core", "worker", "worker-at-start", "sglang", "unannounced"])
def reason_for(request):
    """The reason for a traceback, in each place where an engine prints one."""
    return {
        "core": lambda lines: reason(core_fails(*lines)),
        "worker": lambda lines: reason(logged("VllmWorker rank=0", *lines), CORE_FOLLOWS),
        "worker-at-start": lambda lines: reason(
            logged("Worker", "WorkerProc failed to start.", *lines), ["INFO a rank joins"] * 300, CORE_FOLLOWS
        ),
        "sglang": lambda lines: reason(scheduler_fails(*lines), driver=SGLANG),
        "unannounced": reason,
    }[request.param]


def output_of_python(tmp_path, body):
    script = tmp_path / "client.py"
    script.write_text(f"import os, queue, resource\ndef join(batch, INFO):\n    {body}\njoin(1, 2)\n")
    argv = [sys.executable, "-I", "-S", "-X", "faulthandler", script]
    return subprocess.run(argv, capture_output=True, text=True, check=False).stderr.splitlines()


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        ("assert batch == INFO", "AssertionError at `assert batch == INFO`"),
        ("{}[batch]", "KeyError: 1 at `{}[batch]`"),
        ("raise queue.Full", "queue.Full"),
        ("raise NotImplementedError", "NotImplementedError"),
    ],
)
def test_a_real_exception_that_says_little_gets_its_place(tmp_path, reason_for, body, expected):
    assert reason_for(output_of_python(tmp_path, body)) == f"{expected} ({tmp_path.name}/client.py:3 in join)"


def test_a_real_segmentation_fault_gets_its_innermost_frame(tmp_path):
    lines = output_of_python(
        tmp_path, "resource.setrlimit(resource.RLIMIT_CORE, (0, 0)); os.kill(os.getpid(), 11)"
    )
    expected = f"Fatal Python error: Segmentation fault ({tmp_path.name}/client.py:3 in join)"
    assert reason(lines) == expected
    assert reason(lines, logged("EngineCore", WORKER_DIED), CORE_FOLLOWS) == expected


@pytest.mark.parametrize("ending", [[], ["<exception of an unknown form>"]])
def test_the_innermost_frame_stands_for_an_exception_that_cannot_be_read(ending):
    lines = [*traceback(statement="connect()")[:-1], *ending]
    assert reason(core_fails(*lines)) == f"EngineCore encountered a fatal error at `connect()` {PLACE}"
    assert (
        reason(scheduler_fails(*lines), driver=SGLANG) == f"Scheduler hit an exception at `connect()` {PLACE}"
    )


def test_canns_named_error_is_kept(reason_for):
    error = "RuntimeError: the group could not be made, error code is 7"
    named = "Communication_Error_Bind_IP_Port(EI0020): port 16001 is in use"
    lines = [
        *traceback(error),
        "[ERROR] 2026-01-02-03:04:05 (PID:1, Device:0, RankID:-1) ERR02200 DIST call hccl api failed.",
        f"[PID: 1] 2026-01-02-03:04:05.006.007 {named}.",
    ]
    assert reason_for(lines) == f"{error}; CANN: {named}"
    assert read(core_fails(*lines)).crash.of_device


def test_torch_npus_line_for_a_foreign_exception_blames_no_device():
    last = "[ERROR] 2026-01-02-03:04:05 (PID:1, Device:-1, RankID:-1) ERR99999 UNKNOWN application exception"
    assert read([*core_fails(*traceback()), last]).crash == (ASSERTION, False)


def test_an_abort_gives_its_own_words():
    abort = [
        "terminate called after throwing an instance of 'c10::Error'",
        "  what():  the watchdog has given up:",
        "[ERROR] 2026-01-02-03:04:05 (PID:1, Device:0, RankID:-1) ERR02005 DIST internal error",
        "Fatal Python error: Aborted",
        "INFO:     another process serves a request",
    ]
    expected = "C++ exception: the watchdog has given up; CANN: ERR02005 DIST internal error"
    assert reason(abort) == expected
    assert reason(abort, logged("EngineCore", WORKER_DIED), CORE_FOLLOWS) == expected
    assert reason(abort, ["SIGQUIT received. signum=None, frame=None."], driver=SGLANG) == expected


def test_a_rank_gets_neither_the_frame_nor_the_cann_error_of_another():
    other = logged(
        "Worker_TP0", *traceback("RuntimeError: no answer", "wait()", depth=2), "EI0002: timed out"
    )
    assert reason(mixed(logged("Worker_TP1", *traceback()), other), CORE_FOLLOWS) == ASSERTION


def test_an_assertion_finds_its_statement_among_ranks_without_names():
    *frames, exception = traceback()
    foreign = ['  File "/lib/other.py", line 1, in wait', "    wait()"]
    assert reason(scheduler_fails(*frames, *foreign, exception), driver=SGLANG) == ASSERTION


def test_a_rank_that_only_misses_another_is_not_the_cause_though_it_logs_first():
    closed = logged("Worker_TP0", *traceback("RuntimeError: Connection closed by peer [192.0.2.1]:5"))
    assert reason(closed, logged("Worker_TP1", *traceback()), CORE_FOLLOWS) == ASSERTION
    assert "Connection closed by peer" in reason(closed, CORE_FOLLOWS)


def test_a_killed_worker_comes_before_the_errors_of_the_others():
    found = reason(logged("EngineCore", WORKER_DIED), logged("Worker", *traceback()), CORE_FOLLOWS)
    assert found == f"{WORKER_DIED}; {ASSERTION}"


def test_a_failed_cleanup_does_not_hide_the_first_exception(reason_for):
    cleanup = "AttributeError: 'Client' object has no attribute 'store'"
    chain = [*traceback(), *CHAINED, *traceback("OSError: between"), *CHAINED, *traceback(cleanup, "close()")]
    assert reason_for(chain) == f"{cleanup} at `close()` {PLACE}; raised after {ASSERTION}"


def test_a_chain_is_followed_between_the_tracebacks_of_sixteen_ranks():
    last = "ValueError: the pool refuses this client, so check its address"
    chain = [
        "WorkerProc failed to start.",
        *traceback(),
        *CHAINED,
        *traceback(last, "raise ValueError(why)", depth=40),
    ]
    ranks = [logged(f"Worker_TP{rank}", *chain) for rank in range(16)]
    assert reason(mixed(*ranks)) == f"{last}; raised after {ASSERTION}"


def test_a_worker_that_fails_again_and_shuts_down_has_not_survived():
    errors = logged("Worker", *traceback(), *traceback("TypeError: no output"))
    assert (
        reason(errors, logged("Worker", "WorkerProc shutting down.", level="INFO"), CORE_FOLLOWS) == ASSERTION
    )


def test_a_parent_that_reports_a_dead_child_leads_to_the_childs_error():
    died = "RuntimeError: Process ApiServer_0 (PID: 1) died with exit code 1"
    child = logged("ApiServer_0", *traceback())
    later = [*["INFO the weights are loading"] * 300, "(Worker pid=11) OSError: of another", died]
    assert reason(child, later) == ASSERTION
    assert reason(child, logged("ApiServer_0", "served", level="INFO"), later) == died


def test_an_abort_during_the_exit_does_not_hide_the_exception():
    assert (
        reason(traceback(), ["what(): no context"]) == f"C++ exception: no context; before that: {ASSERTION}"
    )
    assert reason(traceback(), [SERVED, "what(): no context"]) == "C++ exception: no context"


def test_a_line_may_begin_behind_a_progress_bar():
    bar = "\rLoading:   0%|     | 0/4 [00:00<?, ?it/s]"
    assert reason([bar * 2 + line for line in core_fails(*traceback())]) == ASSERTION


HARMLESS = traceback("ValueError: harmless")


@pytest.mark.parametrize(
    "earlier",
    [
        logged("Worker", *HARMLESS, level="WARNING"),
        logged("EngineCore", *HARMLESS, second=1),
        logged("APIServer", *HARMLESS),
        [*logged("Worker", *HARMLESS), *[SERVED] * (DOUBT_LINES + 1)],
        ["Exception ignored in: <function Client.__del__>", *HARMLESS],
    ],
    ids=["warning", "same-process", "request", "long-ago", "destructor"],
)
def test_a_survived_traceback_is_not_the_cause(earlier):
    assert reason(earlier, core_fails(*traceback())) == ASSERTION
    assert reason(earlier, logged("EngineCore", WORKER_DIED)).startswith(WORKER_DIED)


def test_sglangs_survived_traceback_is_not_the_cause():
    assert reason(HARMLESS, scheduler_fails(*traceback()), driver=SGLANG) == ASSERTION


def test_a_later_warning_of_cann_is_not_put_down_to_a_survived_traceback():
    later = ["[2026-01-02 03:04:05 TP0] Load weight end.", "EL0004: no memory"]
    found = reason(HARMLESS, later, scheduler_fails(*traceback()), driver=SGLANG)
    assert found == f"{ASSERTION}; CANN: EL0004: no memory"


def test_the_advice_follows_neither_a_handled_exception_nor_a_statement():
    missing = traceback("ModuleNotFoundError: No module named 'extra'", "import extra")
    fallback = traceback(statement="assert context_length")
    assert choose_remedy(SPEC, reason(core_fails(*missing))).startswith("install what is missing")
    assert choose_remedy(SPEC, reason(core_fails(*missing, *CHAINED, *fallback))).startswith("fix the cause")


def test_a_module_that_the_engine_did_without_does_not_make_a_crash_permanent():
    missing = logged("APIServer", *traceback("ModuleNotFoundError: No module named 'extra'"))
    assert diagnosed([*missing, SERVED, *core_fails(*traceback())]) == (ASSERTION, False)
    assert diagnosed([SERVED, *missing, *CORE_FOLLOWS]).fatal


@pytest.mark.parametrize(
    "sign",
    [
        "Scheduler watchdog timeout (self.watchdog_timeout=300, self.soft=False)",
        "Watchdog timeout (self.watchdog_timeout=300.0)",
        "Subprocess scheduler_0 (pid=9) crashed with exit code -9. Triggering SIGQUIT for cleanup",
        "Rank 0 scheduler is dead",
    ],
)
def test_sglang_loses_a_process_without_a_traceback(sign):
    assert read([f"[2026-01-02 03:04:05 TP0] {sign}"], SGLANG).crash.cause == sign
    assert read([f"Receive: obj=GenerateReqInput(text='{sign}')"], SGLANG).crash is None


def test_sglangs_soft_watchdog_ends_nothing():
    assert (
        read(["Scheduler watchdog timeout (self.watchdog_timeout=30, self.soft=True)"], SGLANG).crash is None
    )


def test_a_prompt_that_quotes_errors_stays_out_of_the_reason():
    prompt = "Receive: obj=GenerateReqInput(text='Name(EI0020): private what(): private')"
    assert reason([prompt], scheduler_fails(*traceback()), [prompt], driver=SGLANG) == ASSERTION


@pytest.mark.parametrize(
    ("driver", "sign"),
    [(VLLM, "EngineCore encountered a fatal error"), (SGLANG, "Scheduler hit an exception")],
)
def test_a_driver_does_not_cut_a_secret_in_its_fatal_line(driver, sign):
    secret = "Zq8" * 6
    lines = [f"ERROR {sign}: {'x' * length} {secret}" for length in range(1, MAX_CAUSE_CHARS + 50, 7)]
    shown = [read([line], driver).crash.cause for line in lines]
    assert secret in shown[0]
    assert max(map(len, shown)) <= MAX_CAUSE_CHARS
    assert "Zq" not in "".join(map(Redactor([secret]), shown))


@pytest.mark.parametrize("limit", [MAX_STATEMENT_CHARS, MAX_CAUSE_CHARS])
def test_no_cut_leaves_a_part_of_a_secret(limit):
    secret = "Zq8" * 6
    shown = []
    for length in range(limit - 60, limit, 3):
        text = f"{'x' * length}('{secret}')"
        forms = (
            traceback(statement=text),
            [f"what(): {text}"],
            ["OSError: bad:", text],
            [f"EI0020: {text}"],
        )
        shown += [reason(core_fails(*lines)) for lines in forms]
    assert secret in "".join(shown)
    assert "Zq" not in "".join(map(Redactor([secret]), shown))


@pytest.mark.slow
def test_memory_does_not_grow_with_processes_or_chains():
    def size_after(count):
        processes = [line for number in range(count) for line in logged(f"Worker{number}", "OSError: a")]
        lines = [*["OSError: a", *CHAINED] * count, *processes]
        tracemalloc.start()
        first = read(lines)
        size_bytes, _ = tracemalloc.get_traced_memory()
        tracemalloc.stop()
        assert first.crash is None
        return size_bytes

    assert size_after(2000) < 1.5 * size_after(500)


@pytest.mark.parametrize(
    "piece", ["a", "a.", "A", "a: ", "(a pid=1) ", "EZ9999 Inner Error", "NPU ", "a:1: ", " "]
)
def test_long_lines_give_a_short_reason(piece):
    long = piece * (60_000 // len(piece))
    lines = [long, *traceback(long, long), f"OSError: {long}:", long, f"what(): {long}"]
    assert len(reason(core_fails(*lines))) < 4 * MAX_CAUSE_CHARS


@pytest.mark.parametrize(("number", "name"), [(9, "SIGKILL"), (35, "signal 35"), (200, "signal 200")])
def test_a_signal_without_a_name_is_described_by_its_number(number, name):
    assert ProcessExit(None, number, 0.0, requested=False).describe() == f"killed by {name}"
