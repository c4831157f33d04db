"""Steps upstream's schedulers of prefill and decode, with the handover guard, through ``CASES`` and ``PUSH_CASES``.

Usage, in the engine's Python: ``stepped_handover.py MODEL``. It prints the cases that have passed. No worker runs, and
``PullConnector`` stands for Mooncake's, which the oldest versions here lack. The guard's sockets are real.
"""

import importlib.metadata
import json
import sys
import time
import uuid
from unittest import mock

from stepped_scheduler import (
    BLOCK_TOKENS,
    make_config,
    make_scheduler,
)  # first, since it loads vLLM's plugins

# isort: split
from idle_connector import IdleConnector
from kvtierd_handover_guard import holder, leases, push, report, wire
from kvtierd_handover_guard.ticket import TICKET_FIELD
from vllm import SamplingParams
from vllm.v1.outputs import KVConnectorOutput, ModelRunnerOutput
from vllm.v1.request import Request, RequestStatus

OPTIONS = {"skip-tokenizer-init": True}
L1_BLOCKS = 20
QUICK_RENEWAL_SECONDS = (
    0.1  # with one in every step, the questions would pile up faster than they are answered
)
PROMPT = list(range(2 * BLOCK_TOKENS + 8))
RECOMPUTE_SCHEDULER = "vllm_ascend.core.recompute_scheduler.RecomputeScheduler"


class PullConnector:
    """The scheduler's side of Mooncake's connectors. A case says when a copy has ended, and when prefill's time is up."""

    def get_num_new_matched_tokens(self, request, num_computed_tokens):
        is_handed_over = (request.kv_transfer_params or {}).get("do_remote_prefill")
        return (request.num_prompt_tokens - num_computed_tokens, True) if is_handed_over else (0, False)

    def update_state_after_alloc(self, request, *_):
        (request.kv_transfer_params or {})["do_remote_prefill"] = False

    def request_finished(self, request, block_ids):
        if not (request.kv_transfer_params or {}).get("do_remote_decode"):
            return False, None
        return True, {"do_remote_prefill": True, "remote_host": "127.0.0.1", "remote_block_ids": block_ids}


class Engine:
    def __init__(self, config):
        self.scheduler = make_scheduler(config, L1_BLOCKS)
        self.outputs = {}
        self.computed_tokens = 0

    def add(self, params):
        sampling = SamplingParams(
            max_tokens=1, extra_args={"kv_transfer_params": json.loads(json.dumps(params))}
        )
        # Only 0.13 has, and needs, this argument.
        old = {"eos_token_id": None} if "eos_token_id" in Request.__init__.__code__.co_varnames else {}
        request = Request(uuid.uuid4().hex, list(PROMPT), sampling, None, **old)
        self.scheduler.add_request(request)
        return request

    def step(self, **ended):
        planned = self.scheduler.schedule()
        names = list(planned.num_scheduled_tokens)
        self.computed_tokens += planned.total_num_scheduled_tokens
        result = ModelRunnerOutput(
            names, {name: at for at, name in enumerate(names)}, [[1]] * len(names), None, {}, []
        )
        result.kv_connector_output = KVConnectorOutput(**ended)
        for outputs in self.scheduler.update_from_output(planned, result).values():
            self.outputs |= {output.request_id: output for output in outputs.outputs}

    def step_until(self, condition):
        deadline = time.monotonic() + 30
        while not condition():
            assert time.monotonic() < deadline
            self.step()
            time.sleep(0.001)  # as vLLM does, which lets the guard's threads run

    def begin_copy(self, params):
        request = self.add(params)
        self.step_until(lambda: request.status == RequestStatus.WAITING_FOR_REMOTE_KVS)
        return request

    def end_copy(self, request):
        self.step(finished_recving={request.request_id})

    def finish(self, request):
        """Returns the reason that the client is told."""
        self.step_until(lambda: request.request_id in self.outputs)
        return str(self.outputs[request.request_id].finish_reason)

    def is_empty(self):
        return not self.scheduler.requests and not self.scheduler.kv_cache_manager.usage


class Pair:
    """Prefill has computed the prompt."""

    def __init__(self, configs, policy):
        configs["decode"].kv_transfer_config.kv_load_failure_policy = policy
        self.prefill, self.decode = Engine(configs["prefill"]), Engine(configs["decode"])
        self._request = self.prefill.add({"do_remote_decode": True})
        self.prefill.finish(self._request)
        self.params = self.prefill.outputs[self._request.request_id].kv_transfer_params
        self._policy = policy

    def give_up(self):
        """What the connector does after a copy, and when its time is up."""
        self.prefill.step(finished_sending={self._request.request_id})

    def assert_served_by_copy(self, request):
        assert self.decode.finish(request) == "length"
        assert self.decode.computed_tokens < len(PROMPT)

    def assert_copy_is_not_used(self, request):
        expected = ("error", 0) if self._policy == "fail" else ("length", len(PROMPT))
        assert (self.decode.finish(request), self.decode.computed_tokens) == expected


def copy_outlasts_the_timeout(pair):
    request = pair.decode.begin_copy(pair.params)
    pair.give_up()
    assert not pair.prefill.is_empty()
    pair.decode.end_copy(request)
    pair.assert_served_by_copy(request)


def second_reader_keeps_the_blocks(pair):
    first, second = pair.decode.begin_copy(pair.params), pair.decode.begin_copy(pair.params)
    pair.give_up()
    for request in (first, second):
        pair.prefill.step()
        assert not pair.prefill.is_empty()
        pair.decode.end_copy(request)
        pair.assert_served_by_copy(request)


def request_comes_late(pair):
    pair.give_up()
    counted = json.loads(report.path.read_bytes() or "{}").get("late_handovers", 0)
    pair.assert_copy_is_not_used(pair.decode.add(pair.params))
    assert json.loads(report.path.read_bytes()) == {"late_handovers": counted + 1}


def decode_stalls_beyond_its_lease(pair):
    """To prefill, that is as if decode had died."""
    with mock.patch.object(leases, "LEASE_SECONDS", 0):
        request = pair.decode.begin_copy(pair.params)
        pair.give_up()
    assert pair.prefill.is_empty()
    pair.decode.end_copy(request)
    pair.assert_copy_is_not_used(request)


def lease_is_renewed(pair):
    with mock.patch.object(holder, "RENEWAL_SECONDS", QUICK_RENEWAL_SECONDS):
        with mock.patch.object(leases, "LEASE_SECONDS", 0):
            request = pair.decode.begin_copy(pair.params)
        answer = leases.LeaseTable.answer
        with mock.patch.object(leases.LeaseTable, "answer", autospec=True, side_effect=answer) as asked:
            pair.decode.step_until(lambda: asked.call_count >= 2)
    pair.give_up()
    assert not pair.prefill.is_empty()
    pair.decode.end_copy(request)
    pair.assert_served_by_copy(request)


def prefill_ends_during_the_copy(pair):
    """The request keeps its own blocks for as long as the copy writes to them."""
    with mock.patch.object(holder, "RENEWAL_SECONDS", QUICK_RENEWAL_SECONDS):
        request = pair.decode.begin_copy(pair.params)
        with mock.patch.object(
            wire.asyncio, "open_connection", side_effect=ConnectionRefusedError
        ) as refused:
            pair.decode.step_until(lambda: refused.call_count >= 1)
            for _ in range(50):
                pair.decode.step()
            assert request.status == RequestStatus.WAITING_FOR_REMOTE_KVS
            pair.decode.end_copy(request)
            pair.assert_copy_is_not_used(request)
    with mock.patch.object(leases._Handover, "is_leased", return_value=False):
        pair.give_up()


def another_run_of_prefill_answers(pair):
    pair.params[TICKET_FIELD][1] = wire.LeaseServer(leases.LeaseTable(), "127.0.0.1").port
    pair.assert_copy_is_not_used(pair.decode.add(pair.params))
    pair.give_up()


def one_rank_fails_to_copy(pair):
    request = pair.decode.begin_copy(pair.params)
    pair.give_up()
    pair.decode.step(finished_recving={request.request_id, f"kvtierd watched {request.request_id}"})
    pair.assert_copy_is_not_used(request)


def client_leaves_after_the_copy(pair):
    request = pair.decode.begin_copy(pair.params)
    pair.give_up()
    pair.decode.end_copy(request)
    with mock.patch.object(holder.LeaseHolder, "_read_answers"):
        pair.decode.step()
    assert request.status == RequestStatus.WAITING_FOR_REMOTE_KVS
    pair.decode.scheduler.finish_requests(request.request_id, RequestStatus.FINISHED_ABORTED)


def prefill_has_no_guard(pair):
    del pair.params[TICKET_FIELD]
    request = pair.decode.begin_copy(pair.params)
    pair.give_up()
    pair.decode.end_copy(request)
    pair.assert_served_by_copy(request)


def decode_has_no_guard(pair):
    pair.give_up()
    assert pair.prefill.is_empty()


def ticket_is_damaged(pair):
    pair.assert_copy_is_not_used(pair.decode.add(pair.params | {TICKET_FIELD: {"port": "x"}}))
    pair.give_up()


CASES = (
    copy_outlasts_the_timeout,
    second_reader_keeps_the_blocks,
    request_comes_late,
    decode_stalls_beyond_its_lease,
    lease_is_renewed,
    prefill_ends_during_the_copy,
    another_run_of_prefill_answers,
    one_rank_fails_to_copy,
    client_leaves_after_the_copy,
    prefill_has_no_guard,
    decode_has_no_guard,
    ticket_is_damaged,
)


class Reservation:
    """Prefill has a request for blocks that decode has reserved, as with the push connector. It has taken the lease."""

    def __init__(self, config):
        self.prefill = Engine(config)
        push.PushPrefillGuard(self.prefill.scheduler)
        self.table = leases.LeaseTable(max_holders=1)
        self.name = self.table.add("blocks")
        port = wire.LeaseServer(self.table, "127.0.0.1").port
        self.params = {"remote_host": "127.0.0.1", push.RESERVATION_FIELD: [self.name, port]}
        self.request = self.prefill.add(self.params)
        with self.without_seats():
            self.prefill.step_until(lambda: self.table._handovers[self.name].is_leased(time.monotonic()))
            time.sleep(0.1)  # the answer is under way
            self.prefill.step()

    def without_seats(self):
        return mock.patch.object(self.prefill.scheduler, "max_num_running_reqs", 0)

    def finish_after_long_step(self):
        """The step is longer than a lease may go without a renewal."""
        time.sleep(holder.RENEWAL_SECONDS)
        with mock.patch.object(push, "_MAX_UNRENEWED_SECONDS", holder.RENEWAL_SECONDS / 2):
            return self.prefill.finish(self.request), self.prefill.computed_tokens


def prefill_has_made_a_long_step(reservation):
    assert reservation.finish_after_long_step() == ("length", len(PROMPT))


def decode_has_freed_the_blocks_during_a_long_step(reservation):
    reservation.table.forget(reservation.name)
    assert reservation.finish_after_long_step() == ("error", 0)


def decode_gives_no_answer(reservation):
    with reservation.table._lock:
        assert reservation.finish_after_long_step() == ("error", 0)


def request_is_repeated_while_the_first_waits(reservation):
    with reservation.without_seats():
        assert reservation.prefill.finish(reservation.prefill.add(reservation.params)) == "error"
    assert reservation.prefill.finish(reservation.request) == "length"


PUSH_CASES = (
    prefill_has_made_a_long_step,
    decode_has_freed_the_blocks_during_a_long_step,
    decode_gives_no_answer,
    request_is_repeated_while_the_first_waits,
)


def main():
    if importlib.metadata.version("vllm-ascend").startswith(
        "0.23."
    ):  # its recompute scheduler needs this patch
        importlib.import_module("vllm_ascend.patch.platform.patch_async_swa_kv_lifetime")
    for name in ("get_num_new_matched_tokens", "update_state_after_alloc", "request_finished"):
        setattr(IdleConnector, name, getattr(PullConnector, name))
    prefill = make_config(sys.argv[1], "kv_producer", OPTIONS)
    for options in ({}, {"scheduler-cls": RECOMPUTE_SCHEDULER}):
        configs = {"prefill": prefill, "decode": make_config(sys.argv[1], "kv_consumer", OPTIONS | options)}
        for policy in ("fail", "recompute"):
            for case in CASES:
                pair = Pair(configs, policy)
                case(pair)
                pair.decode.step()
                pair.decode.step_until(pair.decode.is_empty)
                pair.prefill.step_until(pair.prefill.is_empty)
                print("passed:", case.__name__, policy, options)
    for case in PUSH_CASES:
        reservation = Reservation(prefill)
        case(reservation)
        reservation.prefill.step_until(reservation.prefill.is_empty)
        print("passed:", case.__name__)


if __name__ == "__main__":
    main()
