"""What docs/design/gateway.md says of attempts, of how answers end, and of busy and failing engines."""

import concurrent.futures
import contextlib
import json
import os
import socket
import time

import pytest
from kvtierd_vllm.handover_guard import cuts

from kvtierd.gateway.relay.endings import NO_ANSWER, StreamJudge
from kvtierd.gateway.relay.link import SILENT_SECONDS
from tests.support.netns_lab import NetLab, why_not
from tests.support.relay_lab import DRIVER, END, Gateway, events, whole
from tests.support.waiting import wait_until

TOKEN = {"choices": [{"text": "a", "finish_reason": None}]}
CUT = {"choices": [{"text": "", "finish_reason": "stop", "stop_reason": "recomputed"}]}
CUT_BY_GUARD = json.loads(cuts.ERROR)
ONLY_USAGE = b'data: {"id":"cmpl-1","choices":[],"usage":{"completion_tokens":0}}\n\n'
DONE = b"data: [DONE]\n\n"


def ask(gateway, **body):
    """Returns the status, the body, and the request's line in the log."""
    status, headers, answer = gateway.request("POST", "/v1/completions", json.dumps(body).encode())
    request_id = headers["X-Request-Id"]
    (line,) = wait_until(lambda: [line for line in gateway.request_lines() if line["id"] == request_id])
    return status, answer, line


def test_a_prompt_that_crashes_engines_reaches_two_at_most(gateway):
    engines = gateway.start_with(6, policy="round_robin")
    assert gateway.status("crash") >= 500
    assert sum(bool(engine.bodies) for engine in engines) == 2


def test_the_time_limit_holds_for_each_of_two_attempts(gateway):
    gateway.start(request_timeout="2s")
    assert gateway.send(model="m", prompt="slow") == 504
    assert len(gateway.engine.bodies) == 2


def test_an_engine_in_a_long_step_stays_in(gateway):
    gateway.start()
    gateway.engine.health_seconds = 8
    end = time.monotonic() + 35  # three checks with a limit of 5 s would have taken it out
    while time.monotonic() < end:
        assert gateway.status() == 200
        time.sleep(1)


def test_a_session_stays_on_a_busy_engine(gateway):
    engines = gateway.start_with(2, sticky_sessions=True)
    for _ in range(8):
        connection = gateway.stack.enter_context(contextlib.closing(gateway.connect()))
        connection.request("POST", "/v1/completions", '{"prompt": "hold"}', {"X-SMG-Routing-Key": "session"})
        assert connection.getresponse().status == 200
    assert sorted(len(engine.bodies) for engine in engines) == [0, 8]


@pytest.mark.parametrize(
    ("script", "error", "last_event"),
    [
        (events(TOKEN, is_complete=False), "stream_broken", b"stream_broken"),
        (events(TOKEN, b'data: {"choices": [{"te', is_complete=False), "stream_broken", b"stream_broken"),
        (events(TOKEN, TOKEN), "stream_broken", b"stream_broken"),
        (events(TOKEN, {"error": {"message": "own", "code": 500}}), "engine_error", b"own"),
        (events(TOKEN, CUT, DONE), "answer_cut", b"answer_cut"),
        (events(TOKEN, CUT_BY_GUARD), "answer_cut", b"'answer_cut'"),
    ],
    ids=["closed", "closed-within-an-event", "ended-early", "error-event", "recomputed", "cut-by-guard"],
)
def test_a_stream_that_fails_ends_with_an_error_event_and_counts(gateway, script, error, last_event):
    gateway.start()
    gateway.engine.scripts.append(script)

    status, answer, line = ask(gateway, stream=True)

    data = [json.loads(each[5:]) for each in answer.splitlines() if each.startswith(b"data:")]
    assert (status, data[0], last_event.decode() in str(data[-1]["error"])) == (200, TOKEN, True)
    assert b'"stop"' not in answer
    assert (line["status"], line["error"], len(gateway.engine.bodies)) == (200, error, 1)
    assert ask(gateway, stream=True)[1].endswith(END)
    seen = gateway.observe()
    assert (seen.requests, seen.failed) == (2, 1)


@pytest.mark.parametrize(
    "script",
    [
        pytest.param(events(is_complete=False), id="closed"),
        pytest.param(events({"error": {"code": 500}}, DONE), id="error-event"),
        pytest.param(events(CUT, DONE), id="recomputed"),
        pytest.param(whole(CUT), id="recomputed-whole"),
        pytest.param(events(DONE), id="empty"),
        pytest.param(events(ONLY_USAGE, DONE), id="only-usage"),
    ],
)
def test_what_fails_before_the_client_has_anything_is_asked_for_again(gateway, script):
    gateway.start()
    gateway.engine.scripts.append(script)
    status, answer, line = ask(gateway)
    assert (status, answer.endswith(END), b"error" in answer, line["engine"]) == (
        200,
        True,
        False,
        "first first",
    )
    seen = gateway.observe()
    assert (seen.requests, seen.failed, seen.retries) == (1, 0, 1)


def test_an_answer_that_is_cut_each_time_is_an_error_unless_the_client_stops_at_that_word(gateway):
    gateway.start()
    gateway.engine.scripts += [whole(CUT)] * 6
    status, answer, _ = ask(gateway)
    assert (status, json.loads(answer)["error"]["code"], len(gateway.engine.bodies)) == (503, "answer_cut", 5)
    status, answer, _ = ask(gateway, stop=["recomputed"])
    assert (status, json.loads(answer)) == (200, CUT)


@pytest.mark.parametrize(
    ("opening", "end"),
    [
        (b'{"choices":[{"delta":{"role":"assistant","content":""},"finish_reason":null}]}', b"[DONE]"),
        (b'{"type":"message_start"}', b'{"type":"message_delta","usage":{"output_tokens":0}}'),
    ],
    ids=["chat", "messages"],
)
def test_a_stream_that_ends_right_after_its_opening_has_failed(opening, end):
    empty, answered = StreamJudge(), StreamJudge()
    opening, token, end = (b"data: %b\n\n" % data for data in (opening, b"{}", end))

    assert [empty.pass_on(opening), empty.pass_on(end), empty.failure] == [opening, b"", NO_ANSWER]
    assert [answered.pass_on(opening + token), answered.pass_on(end)] == [opening + token, end]


def test_the_guard_is_asked_for_cuts_and_those_use_no_attempt_up(gateway):
    gateway.start()
    gateway.engine.scripts += [whole(CUT_BY_GUARD, 503), events(CUT_BY_GUARD), whole(CUT_BY_GUARD, 503)]
    assert ask(gateway)[0] == 200
    assert [cuts.ASKING_HEADER.decode() in headers for _, headers, _ in gateway.engine.requests] == [True] * 4


def test_a_clients_mistake_within_a_stream_is_no_failure_of_the_server(gateway):
    gateway.start()
    gateway.engine.scripts.append(events({"error": {"message": "too long", "code": 400}}, DONE))
    assert ask(gateway, stream=True)[1].endswith(DONE)
    assert (gateway.observe().responses, len(gateway.engine.bodies)) == ({"400": 1}, 1)


def test_one_clients_failing_requests_take_no_engine_from_the_others(gateway):
    (keys := gateway.root / "api.key").write_text(f"bad: {'bad-1' * 4}\ngood: {'good1' * 4}\n")
    keys.chmod(0o600)
    engines = gateway.start_with(3, api_key_file=str(keys))
    assert [gateway.status("break", key="bad-1" * 4) for _ in range(5)] == [200] * 5
    bad = {"Authorization": f"Bearer {'bad-1' * 4}"}
    assert {gateway.send(headers=bad, prompt="same", answer_with=500) for _ in range(25)} == {500}
    for engine in engines:
        engine.bodies.clear()

    assert [gateway.status(f"{number}", key="good1" * 4) for number in range(6)] == [200] * 6

    assert [len(engine.bodies) for engine in engines] == [2, 2, 2]
    assert gateway.status(key="bad-1" * 4) == 200


@pytest.mark.parametrize("script", [whole({}, 500), events(TOKEN, is_complete=False)], ids=["500", "streams"])
def test_an_engine_that_passes_its_checks_and_fails_everything_is_avoided(gateway, script):
    broken, good = gateway.start_with(2)
    broken.scripts += [script] * 20
    for number in range(20):
        gateway.status(f"{number}")
    assert len(broken.bodies) <= 4
    assert len(good.bodies) >= 16


def test_a_client_that_does_not_read_holds_the_engine_back(gateway):
    gateway.start()
    megabyte = b"data: %b\n\n" % (b"x" * 2**20)
    head, chunk, end, last = events(megabyte, END)
    gateway.engine.scripts.append([head, chunk * 100, end, last])
    (relay,) = gateway.process.children()
    before_bytes = relay.memory_info().rss
    with contextlib.closing(gateway.connect()) as connection:
        response = gateway.post(connection)
        time.sleep(3)
        assert relay.memory_info().rss - before_bytes < 30 * 2**20
        assert response.read() == megabyte * 100 + END


def test_with_few_descriptors_it_refuses_some_clients_and_still_answers_its_probes(gateway):
    gateway.start(prefix=["/usr/bin/prlimit", "--nofile=256:256"], queue_size=0)
    statuses = [gateway.hold().status for _ in range(100)]
    for _ in range(300):
        gateway.stack.enter_context(socket.create_connection(("127.0.0.1", gateway.port)))
    assert (set(statuses), statuses.count(200) > 50) == ({200, 429}, True)
    assert [gateway.request("GET", "/liveness")[0] for _ in range(5)] == [200] * 5
    assert gateway.observe().in_flight == statuses.count(200)


@pytest.mark.timeout(300)
def test_requests_on_a_host_that_has_gone_silent_are_retried_or_ended(tmp_path):
    if why := why_not():
        pytest.skip(why)

    def run(network, stack):
        gateway = Gateway(tmp_path, stack)
        remote, worker = network.inside(2, lambda: gateway.add_engine("remote", network.address(2)))
        gateway.write(DRIVER.render_workers([worker]))
        gateway.start()
        stream = gateway.hold()
        waiting = stack.enter_context(contextlib.closing(gateway.connect()))
        waiting.request("POST", "/v1/completions", '{"prompt": "slow"}')
        wait_until(lambda: len(remote.bodies) == 2)
        gateway.engine.release.set()
        gateway.write(DRIVER.render_workers([worker, gateway.worker]))
        wait_until(lambda: len(gateway.workers()) == 2)

        # The control: a host that is only quiet for as long keeps its requests.
        time.sleep(SILENT_SECONDS + 10)
        assert gateway.request_lines() == []
        network.blackhole(2)

        assert b"stream_broken" in stream.read()  # within the 60 s of the lab's connections
        assert waiting.getresponse().read().endswith(END)

    with NetLab(2) as network, contextlib.ExitStack() as stack:
        network.inside(1, lambda: run(network, stack))


def test_a_request_that_waited_too_long_counts_as_rejected(gateway):
    gateway.start(max_requests=1, queue_timeout="1s")
    assert gateway.hold().status == 200
    assert gateway.status() == 503
    seen = gateway.observe()
    assert (seen.rejected, seen.failed) == (1, 0)


def test_an_alias_reaches_the_engine_under_its_first_name(gateway):
    gateway.start(aliases={"gpt": "m"})
    assert gateway.send(model="gpt", prompt="hi", stream=True) == 200
    assert gateway.engine.bodies[0]["model"] == "m"


@pytest.mark.search
@pytest.mark.timeout(3600)
def test_it_always_starts(tmp_path):
    """STARTS=500 looks for a rare fault."""

    def start(number):
        with contextlib.ExitStack() as stack:
            (root := tmp_path / str(number)).mkdir()
            launched = Gateway(root, stack)
            launched.start()
            return launched.status()

    starts = int(os.environ.get("STARTS", "10"))
    with concurrent.futures.ThreadPoolExecutor(2) as threads:
        assert list(threads.map(start, range(starts))) == [200] * starts
