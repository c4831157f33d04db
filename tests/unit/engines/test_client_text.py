"""Whatever a client gets into an engine's log, no failed load is counted for it, and no real one is lost."""

import asyncio
import random
import stat
import time

import pytest
from kvtierd_sglang.plugin import SglangDriver
from kvtierd_vllm.ascend import VllmAscendDriver

from kvtierd.cluster.peers.facts import Incident, NodeFacts, OwnRank
from kvtierd.engines.failed_loads import CONFIRM_SECONDS
from kvtierd.engines.load_evidence import PEER_SILENCE_SECONDS, LoadEvidence
from kvtierd.engines.log_records import CUT_START_LINES, ReportOrigin
from kvtierd.engines.monitor import LogTags
from kvtierd.engines.output import CRASH_SECONDS, OutputObserver
from kvtierd.engines.output_parser import MAX_ERRORS, OutputParser
from kvtierd.plan.engine import EngineObservation
from kvtierd.pool.endpoint_status import EndpointStatus
from kvtierd.pool.link import PoolLink
from kvtierd.pool.state_machine import PoolView
from kvtierd.tools.sizing.log_lines import parse_line_origin, plain_lines
from kvtierd.units.backend import ProcessExit
from kvtierd.units.output.client_text import LOG_TAG, Continuation, without_client_text
from kvtierd.units.shim.log import MAX_LINE_BYTES, OutputLog
from kvtierd.units.shim.log_reader import decode_line, last_lines
from tests.support.mocks import mock_of
from tests.support.node_lab import make_node, unit_spec
from tests.support.waiting import until

TAG = "[kv:0123456789ab] "
PREFIX_VARIABLE = "VLLM_LOGGING_PREFIX"
SECRET = "my-diagnosis"
FAILED_LOADS = [
    ("ERROR", "memcache_backend.py:82", "Failed to get key ['m@ab'],res:[-1]"),
    ("ERROR", "memcache_backend.py:186", "Failed to get 2 keys out of 7. error_codes=[-1]."),
    (
        "ERROR",
        "memcache_backend.py:498",
        "MemCache bulk GET failed for 3 keys\nTraceback (most recent call last):",
    ),
    ("ERROR", "kv_transfer.py:472", "[KVPOOL] batch_copy load(G2L) FAILED res=1"),
    (
        "WARNING",
        "pool_worker.py:1216",
        "load_gvas: req=an id\nof two lines group=0 lease failed, load failed",
    ),
    (
        "WARNING",
        "v1/core/sched/scheduler.py:3426",
        "Recovered from KV load failure: 1 request(s) rescheduled",
    ),
]
DEATH = ("ERROR", "multiproc_executor.py:315", "Worker proc VllmWorker-0 died unexpectedly")
# The statements that log a request's id as it is, also those in the files that report failed loads.
QUOTING_STATEMENTS = [
    ("INFO", "pool_scheduler.py:91", "Reqid: {}, Total tokens 9, kvpool hit tokens: 0, need to load: 0"),
    ("INFO", "kv_transfer.py:166", "Storing KV cache for 1 out of 1 blocks for request {}"),
    ("ERROR", "kv_transfer.py:73", "Error in KVCacheTransferThread: {}"),
    ("WARNING", "scheduler.py:1200", "Unexpected: grammar rejected tokens [1] for request {}."),
]


class ReleasedDriver:
    """Searches whole lines and does not say ``logs_client_text``, like the plugins of 0.4.0."""

    def read_line(self, line):
        if "died unexpectedly" in line:
            return EngineObservation(fatal=line)
        return EngineObservation(failed_loads=1) if "Failed to get" in line else None


def vllm_record(level, place, message, *, tag=TAG, tag_first=False):
    """Formats as vLLM does, which repeats the header after a line break. Newer versions write the tag first."""
    process = "\x1b[0;36m(Worker_TP1 pid=7)\x1b[0;0m "
    header = f"{tag + process if tag_first else process + tag}{level} 01-02 03:04:05 [{place}] "
    return header + message.replace("\n", f"\r\n{header}")


def client_text(rng):
    """Pieces of real reports, with the separators and wrong tags that could make them look like records."""
    pieces = []
    for _ in range(rng.randint(1, 4)):
        level, place, message = rng.choice(FAILED_LOADS)
        record = vllm_record(level, place, message, tag=rng.choice(["", "[kv:ba9876543210] "]))
        separator = rng.choice(
            ["", "\n", "\n", "\r", "\r\n", "\0", "x" * (MAX_LINE_BYTES - rng.randrange(200))]
        )
        pieces += [separator, rng.choice([record, message])]
    return "".join(pieces)


def generated_log(seed, directory):
    """Returns the lines of a unit's log, and the number of real reports among the clients' text."""
    rng = random.Random(seed)
    form = {"tag": rng.choice(["", "host-a "]) + TAG, "tag_first": rng.random() < 0.5}
    path = directory / f"{seed}.log"
    log = OutputLog(str(path), 1 << 30, 1)
    real_reports = 0
    for _ in range(8):
        level, place, template = rng.choice(QUOTING_STATEMENTS)
        logged = vllm_record(level, place, template.format(client_text(rng)), **form)
        printed = f"ValueError: {client_text(rng)}"
        log.write((rng.choice([logged, logged, printed]) + rng.choice(["\n", "\n", ""])).encode())
        if rng.random() < 0.3:
            log.write(f"\n{vllm_record(*rng.choice(FAILED_LOADS), **form)}\n".encode())
            real_reports += 1
    log.finish()
    return [decode_line(line) for line in last_lines(path, 100_000)], real_reports


def genuine_reports(lines, driver=None):
    batch = OutputParser(driver or VllmAscendDriver(), TAG).parse_batch(lines)
    return [each.report for each in batch.load_reports if each.origin is ReportOrigin.ENGINE]


@pytest.mark.slow
def test_exactly_the_real_reports_count(tmp_path):
    for seed in range(100):
        lines, real_reports = generated_log(seed, tmp_path)
        assert len(genuine_reports(lines)) == real_reports, f"seed {seed}"


def test_control_without_the_tag_a_client_can_forge_reports(tmp_path):
    trusting = VllmAscendDriver()
    trusting.logs_client_text = False
    lines, real_reports = generated_log(0, tmp_path)
    assert len(genuine_reports(lines, trusting)) > real_reports


@pytest.mark.parametrize(
    "before", ["", "Loading: 10%|#  | 1/10", vllm_record("INFO", "a.py:1", "unfinished")]
)
@pytest.mark.parametrize("tag_first", [False, True])
def test_a_report_keeps_its_rank_behind_an_unfinished_line(before, tag_first):
    (report,) = genuine_reports([before + vllm_record(*FAILED_LOADS[0], tag_first=tag_first)])
    assert report.failed_load_source == "TP1"


def test_the_head_of_a_cut_line_counts_for_a_released_plugin_but_not_its_continuation():
    line = vllm_record(*FAILED_LOADS[0], tag="")
    assert len(genuine_reports([line[:-10], Continuation(line)], ReleasedDriver())) == 1


@pytest.mark.parametrize("driver", [VllmAscendDriver(), SglangDriver(), ReleasedDriver()], ids=type)
@pytest.mark.parametrize(
    "template",
    [
        "INFO 01-02 03:04:05 [logger.py:39] Received request r: prompt: {!r}, params: SamplingParams()",
        "DEBUG 01-02 03:04:05 [logger.py:37] Request r details: prompt: {!r}, prompt_token_ids: [1]",
        "DEBUG 01-02 03:04:05 [logger.py:75] Request r JSON body: {{'x': {!r}}}",
        "INFO 01-02 03:04:05 [logger.py:109] Generated response r: output: {!r}",
        "[2026-01-02 03:04:05] Receive: obj=GenerateReqInput(rid='r', text={!r})",
        "[2026-01-02 03:04:05] Receive OpenAI: obj={{'messages': [{{'content': {!r}}}]}}",
        '[2026-01-02 03:04:05] {{"event": "request.received", "obj": {{"text": "{}"}}}}',
    ],
)
def test_a_logged_prompt_announces_no_crash_and_is_not_shown(driver, template):
    line = template.format(f"{SECRET} ERROR Worker died unexpectedly; Scheduler hit an exception: Error: x")
    parser = OutputParser(driver, TAG)
    parser.parse_batch([line])
    (shown,) = without_client_text([TAG + line, Continuation(SECRET)])
    assert parser.crash is None
    assert SECRET not in shown
    assert shown.startswith(line[:20])


def test_lines_that_a_driver_cannot_read_do_not_hide_a_later_failed_load():
    class Fragile(VllmAscendDriver):
        def read_line(self, line):
            return int(line) if line == SECRET else super().read_line(line)

    parser = OutputParser(Fragile(), TAG)
    batch = parser.parse_batch([SECRET] * MAX_ERRORS + [vllm_record(*FAILED_LOADS[0])])
    assert [report.origin for report in batch.load_reports] == [ReportOrigin.ENGINE]
    assert parser.error.endswith("ValueError")


@pytest.mark.parametrize("driver", [VllmAscendDriver(), SglangDriver()], ids=type)
@pytest.mark.parametrize(
    "template",
    [
        "KV cache size: {} tokens",
        "Available memory: {},",
        "Available KV cache memory: {} GiB",
        "Maximum concurrency for 1 tokens per request: {}x",
        "Recovered from KV load failure: {} request",
        "KV Cache is allocated. #tokens: 1, KV size: {} GB",
    ],
)
def test_a_number_of_thousands_of_digits_is_no_figure(driver, template):
    assert driver.read_line(template.format("9" * 5000)) is None


@pytest.fixture
async def read_log():
    """Returns an observer that has read these lines of the unit "e"."""
    observers = []

    async def read(*lines):
        async def follow(_unit, _count, *, instance):
            for line in (*lines, "KV cache size: 7 tokens"):
                yield line
            await asyncio.Event().wait()

        observer = OutputObserver(follow, lambda _unit: TAG)
        observers.append(observer)
        observer.watch({"e": ("1", VllmAscendDriver())})
        await until(lambda: "e" in observer.readings and observer.readings["e"].kv_tokens)
        return observer

    yield read
    for observer in observers:
        await observer.close()


def outcome_of(observer):
    loads = observer.failed_loads
    return observer.readings["e"].failed_loads, loads.take_failed_runs(), list(loads.unconfirmed)


async def test_a_run_without_a_tag_needs_a_recent_sign_outside_the_log(read_log):
    observer = await read_log(vllm_record(*FAILED_LOADS[0], tag=""))
    observer.confirm_failed_loads("e", time.monotonic() - 2 * CONFIRM_SECONDS)
    assert outcome_of(observer) == (None, set(), ["e"])
    observer.confirm_failed_loads("e", time.monotonic())
    assert outcome_of(observer) == (1, {("e", "1")}, [])


async def test_in_a_run_with_a_tag_no_sign_confirms_a_report_without_it(read_log):
    observer = await read_log(vllm_record("INFO", "a.py:1", "hello"), vllm_record(*FAILED_LOADS[0], tag=""))
    observer.confirm_failed_loads("e", time.monotonic())
    assert outcome_of(observer) == (None, set(), ["e"])


@pytest.mark.parametrize("other_lines", [0, 3])
async def test_a_log_that_begins_inside_a_record_proves_no_report_under_its_header(read_log, other_lines):
    level, place, template = QUOTING_STATEMENTS[2]
    request_id = f"\n{FAILED_LOADS[3][2]}" * 2 * CUT_START_LINES
    _beginning, *rest = vllm_record(level, place, template.format(request_id)).split("\r\n")
    of_other_process = [vllm_record("INFO", "a.py:1", "hello")] * other_lines
    observer = await read_log(*of_other_process, *rest)
    assert outcome_of(observer) == (None, set(), ["e"])


async def test_a_report_at_the_start_of_a_cut_log_may_be_real_despite_a_forged_one(read_log):
    observer = await read_log(vllm_record(*FAILED_LOADS[0]), vllm_record(*FAILED_LOADS[0], tag=""))
    assert observer.failed_loads.unconfirmed["e"].may_be_real
    observer.confirm_failed_loads("e", time.monotonic())
    assert outcome_of(observer) == (1, {("e", "1")}, [])


async def test_the_first_tagged_record_counts_after_the_start_of_a_cut_log(read_log):
    access_log = ['INFO: 127.0.0.1:1 - "GET /health HTTP/1.1" 200 OK'] * CUT_START_LINES
    observer = await read_log(*access_log, vllm_record(*FAILED_LOADS[0]))
    assert outcome_of(observer) == (1, {("e", "1")}, [])


@pytest.mark.parametrize("is_serving", [True, False])
async def test_a_fatal_line_is_forgotten_only_if_the_engine_goes_on_serving(read_log, is_serving):
    lines = [vllm_record(*DEATH, tag="") + SECRET]
    observer = await read_log(*lines)

    async def tail(_unit, _count):
        return lines

    observer.forget_survived_crash("e", is_serving=is_serving, now_seconds=0.0)
    assert (
        observer.unconfirmed_crashes(now_seconds=0.0) == set()
    )  # a real crash takes a moment to fail a probe
    assert ("e" in observer.unconfirmed_crashes(now_seconds=CRASH_SECONDS)) == is_serving

    observer.forget_survived_crash("e", is_serving=is_serving, now_seconds=CRASH_SECONDS + 1)
    assert observer.unconfirmed_crashes(now_seconds=2 * CRASH_SECONDS) == set()
    cause_of_end = await observer.final_crash("e", "1", VllmAscendDriver(), lines, tail)
    assert (cause_of_end is None) == is_serving


class WatchedPool:
    """A healthy pool whose memory is held by two engines and a peer, and the evidence that it gives."""

    def __init__(self, directory):
        engines = (unit_spec(unit, uses_pool=True) for unit in ("engine-a", "engine-b"))
        self.node = make_node(directory, *engines)
        self.peers = {"b": NodeFacts("b", ranks=(OwnRank(2, "engine-c"),))}
        self.node.membership.peer_facts = lambda _max_age_seconds: self.peers
        self.pool = mock_of(
            PoolLink, pool_view=PoolView(), status=EndpointStatus(meta_instance="1", drains=0)
        )
        self.incidents = []
        self.evidence = LoadEvidence(self.node, self.pool, lambda: self.incidents)
        self.now_seconds = 0.0
        self.has_sign()
        self.set_tier("joinable")
        assert not self.has_sign()  # the start of a daemon is no sign

    def has_sign(self, unit="engine-a", *, after_seconds=1.0):
        """Runs a round, and returns whether the unit has a sign."""
        self.now_seconds += after_seconds
        self.evidence.observe_pool(self.node.plan, self.now_seconds)
        return self.evidence.last_sign_seconds(unit) > 0

    def set_tier(self, state, phase="serving"):
        self.pool.pool_view = PoolView(state, (), phase)

    def set_endpoint(self, **fields):
        self.pool.status = self.pool.status.model_copy(update=fields)

    def end_provider(self, *, requested):
        self.node.supervisor.change("engine-b", instance="2", last_exit=ProcessExit(None, 9, 0.0, requested))

    def open_incident(self, *suspects):
        self.incidents = [Incident("vllm", "w", suspects=dict.fromkeys(suspects, "1"))]


@pytest.fixture
def watched(tmp_path):
    return WatchedPool(tmp_path)


STOPS = {
    "a provider restarts": lambda watched: watched.end_provider(requested=True),
    "a peer's provider stops": lambda watched: watched.peers.update(b=NodeFacts("b")),
    "the pool lacks memory": lambda watched: watched.set_tier("meta_up"),
}
FAULTS = {
    "a provider crashes": lambda watched: watched.end_provider(requested=False),
    "the pool goes down": lambda watched: watched.set_tier("down"),
    "the pool recovers": lambda watched: watched.set_tier("pool_ready", "recovering"),
    "another MetaService": lambda watched: watched.set_endpoint(meta_instance="2"),
    "an overdue load": lambda watched: watched.set_endpoint(overdue_loads=1),
    "an overdue drain": lambda watched: watched.set_endpoint(overdue_drains=1),
}
CHANGES = STOPS | FAULTS


@pytest.mark.parametrize("has_endpoint", [True, False])
@pytest.mark.parametrize("stop", STOPS)
def test_a_stop_without_a_drain_is_a_sign(watched, stop, has_endpoint):
    if not has_endpoint:
        watched.pool.status = None
        watched.evidence = LoadEvidence(watched.node, watched.pool, list)
    assert not watched.has_sign()
    STOPS[stop](watched)
    assert watched.has_sign()


@pytest.mark.parametrize("change", CHANGES)
def test_around_a_drain_only_a_fault_is_a_sign(watched, change):
    watched.set_endpoint(drains=1)
    assert not watched.has_sign()
    watched.set_endpoint(drains=0)
    CHANGES[change](watched)
    assert watched.has_sign() == (change in FAULTS)


def test_a_drain_excuses_no_stop_if_the_endpoint_cannot_read_a_clients_calls(watched):
    watched.set_endpoint(drains=1, plain_links=1)
    watched.end_provider(requested=True)
    assert watched.has_sign()


def test_a_client_that_joins_is_no_sign(watched):
    watched.set_tier("pool_ready")
    assert not watched.has_sign()


@pytest.mark.parametrize("change", CHANGES)
def test_what_a_healing_does_is_no_sign_even_for_an_engine_of_another_model(watched, change):
    watched.open_incident("engine-b")
    assert not watched.has_sign()
    watched.incidents = []  # the healer has closed the incident earlier in the next round
    CHANGES[change](watched)
    assert not watched.has_sign()


@pytest.mark.parametrize("late_seconds", [10.0, PEER_SILENCE_SECONDS + 1])
def test_a_peer_has_a_heartbeats_time_to_tell_of_a_healings_stop(watched, late_seconds):
    watched.open_incident("engine-b")
    assert not watched.has_sign()
    watched.incidents = []
    assert not watched.has_sign()
    watched.peers.clear()
    assert watched.has_sign(after_seconds=late_seconds) == (late_seconds > PEER_SILENCE_SECONDS)


def test_a_healing_uses_up_the_sign_of_its_own_engines_only(watched):
    watched.set_endpoint(meta_instance="2")
    assert watched.has_sign()
    watched.open_incident("engine-a")
    assert watched.has_sign()  # its further failed loads are counted until it is emptied
    watched.open_incident()
    assert watched.evidence.last_sign_seconds("engine-a") < 0
    watched.incidents = []
    assert (watched.has_sign("engine-a"), watched.has_sign("engine-b")) == (False, True)
    watched.set_endpoint(meta_instance="3")
    assert watched.has_sign()


def test_an_engine_that_counts_its_failed_transfers_is_judged_by_them_alone(watched):
    watched.set_tier("down")
    assert watched.has_sign()
    evidence = watched.evidence
    evidence.record_metrics("engine-a", 128, 4.0)
    assert evidence.last_sign_seconds("engine-a") < 0
    evidence.record_metrics("engine-a", 256, 5.0)
    evidence.record_metrics("engine-a", 256, 6.0)
    assert evidence.last_sign_seconds("engine-a") == 5.0


def test_each_start_gets_a_new_tag_that_outlasts_the_daemon_and_changes_no_digest(tmp_path):
    spec = unit_spec("engine-a", env={PREFIX_VARIABLE: "host-a "})
    tags = LogTags(tmp_path, pytest.fail)
    first = tags.add_new_tag(spec, VllmAscendDriver())
    second = tags.add_new_tag(spec, VllmAscendDriver())
    tag = LogTags(tmp_path, pytest.fail).tag_of("engine-a")
    assert LOG_TAG.fullmatch(tag)
    assert first.env != second.env == {PREFIX_VARIABLE: f"host-a {tag}"}
    assert (second.digest, second.argv) == (spec.digest, spec.argv)
    assert stat.S_IMODE((tmp_path / "log-tags.json").stat().st_mode) == 0o600


def test_a_container_gets_the_tag_by_name(tmp_path):
    wrapper = ("python", "-m", "kvtierd.engines.docker_run", "--name", "run", "--", "run")
    spec = unit_spec("engine-a").model_copy(update={"argv": (*wrapper, "--init", "--", "image")})
    started = LogTags(tmp_path, pytest.fail).add_new_tag(spec, VllmAscendDriver())
    assert started.argv == (*wrapper, "-e", PREFIX_VARIABLE, "--init", "--", "image")


def test_an_empty_prefix_of_the_operator_stays_empty(tmp_path):
    spec = unit_spec("engine-a", env={PREFIX_VARIABLE: ""})
    assert LogTags(tmp_path, pytest.fail).add_new_tag(spec, VllmAscendDriver()) is spec


@pytest.mark.parametrize("tag_first", [False, True])
def test_size_finds_the_host_before_a_tagged_record(tag_first):
    (line,) = plain_lines("host-a: " + vllm_record("INFO", "a.py:1", "hello", tag_first=tag_first))
    assert parse_line_origin(line).source == "host-a"
