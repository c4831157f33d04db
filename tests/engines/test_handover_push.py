"""Late handovers with the push connector of 0.35, whose prefill engine writes into blocks that decode has reserved.

Decode gives a transfer up after 6 s in place of 480. Each test does the work of upstream's layer-wise proxy, which is in
no package. A control takes the guard's reservation out, as from a decode engine without the guard.
"""

import contextlib
import http.server
import json
import queue
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

import pytest
from kvtierd_vllm.handover_guard.push import RESERVATION_FIELD

from tests.engines.connector_lab import POLL_SECONDS, REQUEST_SECONDS, RequestError, engine_settings_of
from tests.engines.guard_faults import Subject
from tests.engines.handover_vllm_lab import (
    L1_BLOCKS,
    VllmHandoverLab,
    busy,
    count_received_tokens,
    judge,
    new_prompt,
    scrape,
)
from tests.support.environments import VLLM_ASCEND_0_35
from tests.support.nodes import merge
from tests.support.waiting import wait_until

PUSH = {"kv_connector": "MooncakeConnectorV2", "kv_connector_extra_config": {"use_layerwise": True}}
PREFILL = {"args": {"max-num-seqs": 1}}
DECODE = {"env": {"VLLM_MOONCAKE_ABORT_REQUEST_TIMEOUT": "6"}}
# Several tests in a row let every handover time out, for which the policy would restart decode.
WITHOUT_ACTIONS = {"policy": {"dry_run": True}}
WITH_FLUSH = {"env": {"VLLM_SERVER_DEV_MODE": "1"}}
RESERVED_BLOCKS = 16
# Of the model's four layers, three share one buffer. From 0.34 on, only a prefill engine may do that.
SHARED_BUFFERS = {
    "args": {
        "max-num-batched-tokens": 600,
        "kv-transfer": {"use_layerwise": True, "layerwise_num_shared_buffers": 1},
    }
}

pytestmark = [pytest.mark.real, pytest.mark.release, pytest.mark.timeout(900)]
guarded_or_not = pytest.mark.parametrize("is_guarded", [True, False], ids=["guarded", "control"])


@contextlib.contextmanager
def running(of_prefill, of_decode, kind=""):
    version = merge(engine_settings_of(VLLM_ASCEND_0_35), WITH_FLUSH)
    by_role = {"prefill": merge(version, of_prefill), "decode": merge(version, of_decode)}
    with VllmHandoverLab(WITHOUT_ACTIONS, transfer=PUSH, by_role=by_role, kind=kind) as started:
        for engine in started.engines.values():
            engine.fields = started.gateways["a"].fields
        yield started


@pytest.fixture(scope="module")
def lab():
    with running(PREFILL, DECODE) as started:
        yield started


class Transfer(NamedTuple):
    """``verdict`` is the future of decode's answer."""

    tokens: list
    params: dict
    verdict: object


@contextlib.contextmanager
def reserved_transfer(lab, reference, tokens=None, *, is_guarded=True):
    """Gives decode a prompt, and yields once it has called the proxy back."""
    called = queue.SimpleQueue()

    class Metaserver(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            called.put(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
            self.send_response(200)
            self.end_headers()

    with http.server.HTTPServer(("127.0.0.1", 0), Metaserver) as server, ThreadPoolExecutor(1) as threads:
        threading.Thread(target=server.handle_request, daemon=True).start()
        tokens = tokens or new_prompt(RESERVED_BLOCKS)
        params = {"do_remote_prefill": True, "metaserver": f"http://127.0.0.1:{server.server_port}/"}
        verdict = threads.submit(judge, lab["decode"], reference, tokens, {"kv_transfer_params": params})
        params = called.get(timeout=REQUEST_SECONDS)
        if not is_guarded:
            del params[RESERVATION_FIELD]
        yield Transfer(tokens, params, verdict)


def prefill(lab, transfer):
    """Returns whether prefill has taken the request."""
    try:
        lab["prefill"].ask(transfer.tokens, max_tokens=1, kv_transfer_params=transfer.params)
    except RequestError:
        return False
    return True


def wait_until_empty(engine):
    wait_until(lambda: not scrape(engine).l1_used_ratio, 60, "it frees all blocks")


def list_late_events(lab):
    return [event for event in lab["prefill"].node.client.events() if event.kind == "engine.handover-late"]


def count_timeouts(lab):
    return lab["decode"].log().count("Missing terminal Push completion")


def fill_l1_after_timeout(lab, earlier_timeouts):
    """Returns prompts that have taken all free blocks of decode."""
    wait_until(lambda: count_timeouts(lab) > earlier_timeouts, 60, "decode gives up", POLL_SECONDS)
    prompts = [new_prompt(L1_BLOCKS // 4 - 2) for _ in range(4)]
    for tokens in prompts:
        lab["decode"].ask(tokens, max_tokens=1)
    return prompts


def judge_hits(lab, reference, prompts):
    wait_until_empty(lab["prefill"])  # so its writes have ended
    return {judge(lab["decode"], reference, tokens, {}) for tokens in reversed(prompts)}


@guarded_or_not
def test_a_handover_in_time_is_right(lab, reference, is_guarded):
    before = count_received_tokens(lab["decode"])

    with reserved_transfer(lab, reference, is_guarded=is_guarded) as transfer:
        assert prefill(lab, transfer)

    assert transfer.verdict.result() == "right"
    assert count_received_tokens(lab["decode"]) - before >= len(transfer.tokens) - 1
    wait_until_empty(lab["decode"])


@guarded_or_not
def test_a_request_that_waits_at_prefill_overwrites_no_other(lab, reference, is_guarded):
    timeouts = count_timeouts(lab)

    with (
        ThreadPoolExecutor(1) as threads,
        contextlib.ExitStack() as seat,
        reserved_transfer(lab, reference, is_guarded=is_guarded) as transfer,
    ):
        seat.enter_context(busy(lab["prefill"]))
        is_taken = threads.submit(prefill, lab, transfer)
        others = fill_l1_after_timeout(lab, timeouts)
        assert not is_taken.done(), "prefill has not been busy for long enough"
        seat.close()

    assert (is_taken.result(), transfer.verdict.result()) == (True, "failed")
    assert ("wrong" in judge_hits(lab, reference, others)) != is_guarded
    wait_until_empty(lab["decode"])


@guarded_or_not
def test_a_request_that_comes_late_to_prefill_writes_nothing(lab, reference, is_guarded):
    timeouts = count_timeouts(lab)

    with reserved_transfer(lab, reference, is_guarded=is_guarded) as transfer:
        others = fill_l1_after_timeout(lab, timeouts)

    assert transfer.verdict.result() == "failed"
    assert prefill(lab, transfer) != is_guarded
    assert ("wrong" in judge_hits(lab, reference, others)) != is_guarded
    if is_guarded:
        (event,) = wait_until(lambda: list_late_events(lab), 60, "the operator is told", POLL_SECONDS)
        assert event.unit == lab["prefill"].unit.id


def test_a_repeated_request_writes_nothing(lab, reference):
    with reserved_transfer(lab, reference) as transfer:
        assert prefill(lab, transfer)

    assert not prefill(lab, transfer)
    assert transfer.verdict.result() == "right"


def test_a_prefill_engine_whose_layers_share_memory_is_right_and_so_are_its_hits(reference):
    prompts = [new_prompt(8)[: 700 + 90 * number] for number in range(4)]  # of two chunks, which share steps

    def hand_over(tokens):
        with reserved_transfer(lab, reference, tokens) as transfer:
            assert prefill(lab, transfer)
        return transfer.verdict.result()

    with running(SHARED_BUFFERS, {}, "deep") as lab, ThreadPoolExecutor(len(prompts)) as threads:
        assert (lab["prefill"].hooks / "shared").exists()
        assert lab["prefill"].unit.hit_proof.verdict == "right"
        assert set(threads.map(hand_over, prompts)) == {"right"}
        for engine in lab.engines.values():
            Subject(engine).empty_l1()
        hit_tokens = count_received_tokens(lab["prefill"])

        assert set(threads.map(hand_over, prompts)) == {"right"}

        assert count_received_tokens(lab["prefill"]) - hit_tokens >= sum(map(len, prompts)) / 2
