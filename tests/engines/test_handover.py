"""SGLang's prefill and decode over MemFabric's real transfer: the guide's test, a lost engine, and failing handovers."""

import contextlib
import http.client
import json
import os
import signal
import time
import uuid

import pytest

from kvtierd.engines.handovers import MIN_FAILING_SECONDS
from tests.engines.connector_lab import BLOCK_TOKENS, POLL_SECONDS, READY_SECONDS, RequestError, prompt
from tests.engines.connector_load import BLOCKS, Load
from tests.engines.handover_lab import MODEL_NAME, HandoverLab
from tests.support.demo_node import kvtierctl
from tests.support.waiting import wait_until

WHOLE_BLOCKS = BLOCKS * BLOCK_TOKENS
DIALOGUE = [{"role": "user", "content": "Which river is the longest?"}]

pytestmark = [pytest.mark.real, pytest.mark.release, pytest.mark.timeout(1500)]


@pytest.fixture(scope="module")
def lab():
    with HandoverLab(
        {"policy": {"engine_actions_per_hour": 10}}
    ) as started:  # so that no budget stands in for a rule
        yield started


def is_served(lab):
    try:
        lab.gateway.ask(prompt(uuid.uuid4().hex, 1))
    except RequestError:
        return False
    return True


def wait_until_served(lab):
    """Returns the time of the first answer, once the status has no problem any more."""
    wait_until(lambda: is_served(lab), READY_SECONDS, lab.node.describe, POLL_SECONDS)
    served_at = time.time()
    lab.wait_ready()
    return served_at


def find_events(lab, kind, since):
    return [event for event in lab.node.client.events(last=1000) if event.kind == kind and event.at > since]


def test_the_four_steps_of_the_guide(lab, reference):
    tokens = prompt(uuid.uuid4().hex, BLOCKS)

    def ask_for_tiers():
        answer = lab.gateway.ask(tokens)
        assert reference.agrees(lab.gateway.model, tokens, answer.tokens, answer.logprobs)
        return answer.own_tokens, answer.pool_tokens

    assert ask_for_tiers() == ((0, 0), 0)
    assert ask_for_tiers() == ((WHOLE_BLOCKS, 0), 0)
    wait_until(
        lambda: b"\nsglang:backuped_tokens_total" in lab["prefill"].request("GET", "/metrics"), 60, "the save"
    )
    lab["prefill"].empty_own_tiers()
    assert ask_for_tiers() == ((0, 0), WHOLE_BLOCKS)
    assert ask_for_tiers() == ((WHOLE_BLOCKS, 0), 0)


@pytest.mark.parametrize(
    ("path", "fields", "count_field", "count"),
    [
        ("/v1/chat/completions", {"messages": DIALOGUE, "max_tokens": 4}, "completion_tokens", 4),
        ("/v1/completions", {"prompt": ["One", "Two"], "max_tokens": 4}, "completion_tokens", 8),
        ("/v1/messages", {"messages": DIALOGUE, "max_tokens": 4}, "output_tokens", 4),
        ("/v1/responses", {"input": DIALOGUE, "max_output_tokens": 4}, "output_tokens", 4),
    ],
    ids=["chat", "two-prompts", "messages", "responses"],
)
def test_each_api_is_handed_over(lab, path, fields, count_field, count):
    """A decode engine of SGLang answers no request without a handover."""
    answer = lab.gateway.request("POST", path, {"model": MODEL_NAME, "temperature": 0, **fields})
    assert json.loads(answer)["usage"][count_field] == count


@pytest.mark.parametrize("is_streamed", [False, True], ids=["whole", "stream"])
def test_the_answer_has_the_log_probabilities_of_the_prompt(lab, is_streamed):
    tokens = [5, 6, 7, 8, 9 + is_streamed]
    fields = {"return_logprob": True, "logprob_start_len": 0, "sampling_params": {"max_new_tokens": 2}}
    answer = lab.gateway.request("POST", "/generate", {"input_ids": tokens, "stream": is_streamed, **fields})
    last = answer.split(b"data: ")[-2] if is_streamed else answer
    assert [token for _, token, _ in json.loads(last)["meta_info"]["input_token_logprobs"]] == tokens


def test_verify_proves_the_pool_and_the_handover_with_its_defaults(lab):
    assert "L3 gave back what was put into it" in kvtierctl(lab.node, "verify", "prefill", "--yes")
    assert "KV is handed over" in kvtierctl(lab.node, "verify", "--handover")


def test_clients_that_give_up_during_the_handover_restart_nothing(lab):
    began = time.time()
    hooks = lab["prefill"].hooks

    def count_failures():
        lines = lab["decode"].request("GET", "/metrics").decode().splitlines()
        return sum(
            float(line.split()[-1])
            for line in lines
            if line.startswith("sglang:num_transfer_failed_reqs_total")
        )

    while time.time() - began < 2 * MIN_FAILING_SECONDS or count_failures() < 4:
        before = count_failures()
        (hooks / "transfer").touch()
        body = json.dumps({"model": MODEL_NAME, "prompt": uuid.uuid4().hex * 8})
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", lab.gateway.port)) as connection:
            connection.request("POST", "/v1/completions", body, {"Content-Type": "application/json"})
            wait_until((hooks / "paused").exists, 60, "the transfer begins")
        wait_until(
            lambda before=before: count_failures() > before, 60, "SGLang counts the abort as a failure"
        )
        (hooks / "paused").unlink()

    lab["decode"].wait_for_sample()
    assert find_events(lab, "engine.handover-failing", began) == []
    assert is_served(lab)


def test_one_failed_transfer_is_an_outage_that_a_restart_of_decode_ends(lab):
    began = time.time()
    prefill_pid = lab["prefill"].unit.pid
    restarts = lab["decode"].unit.restarts

    (lab["prefill"].hooks / "fail-transfer").touch()
    assert not is_served(lab)
    assert not (lab["prefill"].hooks / "fail-transfer").exists()
    # The control: the fault is over, and requests still fail.
    assert "transfer failed" in lab.node.kvtierctl("verify", "--handover").stderr
    served_at = wait_until_served(lab)

    assert (lab["prefill"].unit.pid, lab["decode"].unit.restarts) == (prefill_pid, restarts + 1)
    (reported,) = find_events(lab, "engine.handover-failing", began)
    (started,) = find_events(lab, "started", began)
    print(f"reported after {reported.at - began:.0f} s, restarted after {started.at - began:.0f} s,", end=" ")
    print(f"served after {served_at - began:.0f} s")


def test_a_restart_that_has_not_helped_is_not_repeated(lab):
    assert is_served(lab)
    lab["decode"].wait_for_sample()
    restarts = lab["decode"].unit.restarts

    def has_given_up():
        assert not is_served(lab)
        time.sleep(1)
        is_failing_again = lab["decode"].unit.restarts > restarts and lab["decode"].unit.state == "degraded"
        return is_failing_again and "a restart has not helped" in " ".join(
            kvtierctl(lab.node, "why", "decode").split()
        )

    (lab["prefill"].hooks / "fail-transfers").touch()
    try:
        wait_until(has_given_up, 300, lab.node.describe)
    finally:
        (lab["prefill"].hooks / "fail-transfers").unlink()

    status = lab.node.kvtierctl("status")
    print(status.stdout)
    assert status.returncode == 1
    assert "every handover" in status.stdout
    assert lab["decode"].unit.restarts == restarts + 1
    kvtierctl(lab.node, "restart", "decode", "--wait", str(READY_SECONDS))  # as advised
    wait_until_served(lab)


@pytest.mark.parametrize("name", ["decode", "prefill"])
def test_it_recovers_from_a_killed_engine_under_load(lab, reference, name):
    old_pid = lab[name].unit.pid
    with Load({"sglang": [lab.gateway] * 3}, clients=2) as load:
        wait_until(lambda: sum(request.answer is not None for request in load.requests) >= 6, 120, "load")
        os.kill(old_pid, signal.SIGKILL)
        wait_until(lambda: lab[name].unit.pid not in {0, old_pid}, 120, lab.node.describe)
        wait_until_served(lab)
        back_at = time.monotonic()
        wait_until(
            lambda: sum(request.began > back_at for request in load.requests) >= 6, 120, "further requests"
        )

    assert [request.error for request in load.requests if request.error and request.began > back_at] == []
    assert [request.answer for request in load.requests if request.is_wrong(reference)] == []
