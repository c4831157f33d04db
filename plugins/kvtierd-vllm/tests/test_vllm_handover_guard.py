"""The parts of the handover guard that need no vLLM, and which engines get it. tests/engines has its halves."""

import ast
import asyncio
import json
import socket
from types import SimpleNamespace

import pytest
from kvtierd_vllm.ascend import VllmAscendDriver
from kvtierd_vllm.handover_guard import copies, cuts, report, wire
from kvtierd_vllm.handover_guard.leases import LEASE_SECONDS, Lease, LeaseTable
from kvtierd_vllm.handover_guard.ticket import TICKET_FIELD, Ticket, digest_prompt, read_ticket
from vllm_contexts import context

SIDES = {"prefill": {"tp_size": 2}, "decode": {"tp_size": 2}}


def test_blocks_stay_until_the_connector_and_all_readers_are_done():
    table = LeaseTable()
    name = table.add("blocks")
    first, second = Lease(name, "first"), Lease(name, "second")
    assert table.take_unused(1e9) == []

    table.answer([first, second], [], 0)
    table.give_up(name)
    assert table.answer([], [first], 1) == [name]
    assert table.take_unused(1) == []
    assert table.answer([], [second], 2) == [name]

    assert table.take_unused(2) == ["blocks"]
    assert table.answer([first], [second], 3) == []


def test_a_dead_reader_holds_blocks_for_one_lease_after_its_last_renewal():
    table = LeaseTable()
    lease = Lease(table.add("blocks"), "reader")
    table.answer([lease], [], 0)
    table.give_up(lease.handover)
    table.answer([lease], [], 100)

    assert table.take_unused(100 + LEASE_SECONDS - 1) == []
    assert table.take_unused(100 + LEASE_SECONDS) == ["blocks"]


def test_a_reservation_has_one_writer_even_after_that_has_left():
    table = LeaseTable(max_holders=1)
    name = table.add("blocks")
    first, repeated = Lease(name, "first"), Lease(name, "repeated")

    assert table.answer([first, repeated], [], 0) == [name]
    table.answer([], [first, repeated], 1)
    assert table.answer([repeated], [], 2) == []

    table.give_up(name)
    assert table.take_unused(2) == ["blocks"]


@pytest.mark.parametrize("garbage", [b"", b"GET / HTTP/1.1\r\n", b'{"keep": [1], "release": []}\n', b"[]\n"])
def test_the_server_answers_after_a_bad_question_and_beside_a_silent_client(garbage):
    table = LeaseTable()
    lease = Lease(table.add("blocks"), "reader")
    peer = wire.Peer("127.0.0.1", wire.LeaseServer(table, "127.0.0.1").port)
    with socket.create_connection(peer) as connection:
        connection.sendall(garbage)

        answer = wire.LeaseClient().ask(peer, [lease, Lease("of an earlier run", "reader")], [])

        assert answer.result(10) == {lease.handover}


def test_a_silent_or_ended_prefill_engine_gives_an_error(monkeypatch):
    client = wire.LeaseClient()
    with socket.create_server(("127.0.0.1", 0)) as silent, monkeypatch.context() as patch:
        patch.setattr(wire, "ANSWER_SECONDS", 0.01)
        peer = wire.Peer(*silent.getsockname())
        assert isinstance(client.ask(peer, [], []).exception(10), TimeoutError)
    assert isinstance(client.ask(peer, [], []).exception(10), ConnectionRefusedError)


@pytest.mark.parametrize(
    ("prompt", "fits"),
    [([1, 2, 3], True), ([1, 2, 3, 9], True), ([1, 2, 3, 4], False), ([1, 2], False), ([1, 2, 4], False)],
)
def test_a_ticket_is_for_one_prompt_with_or_without_the_first_token_of_the_answer(prompt, fits):
    sent = json.dumps({TICKET_FIELD: [*Ticket("name", 1, 3, digest_prompt([1, 2, 3])), "of a later release"]})
    assert read_ticket(json.loads(sent)).is_for(prompt, 9) == fits


class KVCacheRecvingThread:
    """The guard finds the class of this name beside the connector's."""

    def _transfer_kv_cache(self, task):
        if task["request_id"] == "broken":
            raise RuntimeError("the copy has failed")


def test_a_copy_has_failed_unless_all_ranks_have_it_whole(monkeypatch):
    class Rank:
        connector_worker = object()

        def get_finished(self, _ended_requests):
            return set(), {"broken", "whole"}

    monkeypatch.setattr(KVCacheRecvingThread, "_transfer_kv_cache", KVCacheRecvingThread._transfer_kv_cache)
    failing, working = Rank(), Rank()
    copies.send_receipts(SimpleNamespace(_connectors=[failing]))
    with pytest.raises(RuntimeError):
        KVCacheRecvingThread()._transfer_kv_cache({"request_id": "broken"})
    copies.send_receipts(working)
    scheduler = SimpleNamespace(requests={}, update_from_output=lambda _planned, result: result)
    failed = copies.read_receipts(scheduler)
    of_all_ranks = SimpleNamespace(finished_recving=failing.get_finished(())[1] & working.get_finished(())[1])

    scheduler.update_from_output(None, SimpleNamespace(kv_connector_output=of_all_ranks))

    assert (failed, of_all_ranks.finished_recving) == ({"broken"}, {"broken", "whole"})


def test_a_guard_that_does_not_fit_takes_its_report_back(monkeypatch, tmp_path):
    monkeypatch.setattr(report, "path", tmp_path / report.REPORT_NAME)
    report.create()
    report.count_late_handover()
    report.create()  # in another process
    report.count_late_handover()
    assert json.loads(report.path.read_text()) == {"late_handovers": 2}

    with report.on_misfit():
        raise AttributeError("a name of vLLM's")

    assert not report.path.exists()


def serve_cut_answer(*, is_asked=True, is_streamed=False, stop=()):
    """Returns the statuses and the body from a route that hides the mark, with which the second token comes."""

    async def generate(_prompt, _sampling_params):
        for stop_reason in (None, cuts.MARK):
            yield SimpleNamespace(outputs=[SimpleNamespace(stop_reason=stop_reason)])

    class App:
        state = SimpleNamespace(engine_client=SimpleNamespace(generate=generate))

        async def __call__(self, _scope, _receive, send):
            if is_streamed:
                await send({"status": 200})
            async for _ in self.state.engine_client.generate("prompt", SimpleNamespace(stop=stop)):
                if is_streamed:
                    await send({"body": b"token "})
            if not is_streamed:
                await send({"status": 200})
            await send({"body": b"end"})

    async def record(message):
        sent.append(message)

    sent = []
    cuts.report_cuts(App)
    asyncio.run(App()({"headers": [(cuts.ASKING_HEADER, b"1")] * is_asked}, None, record))
    statuses = [message["status"] for message in sent if "status" in message]
    return statuses, b"".join(message.get("body", b"") for message in sent)


def test_the_gateway_gets_an_error_in_place_of_the_end_of_a_cut_answer():
    assert serve_cut_answer() == ([503], cuts.ERROR)
    assert serve_cut_answer(is_streamed=True) == ([200], b"token data: %b\n\n" % cuts.ERROR)


def test_another_client_or_one_that_stops_at_that_word_gets_the_answer_as_it_is():
    assert serve_cut_answer(is_asked=False) == ([200], b"end")
    assert serve_cut_answer(stop=[cuts.MARK]) == ([200], b"end")


def launch(role, *, l3="on", transfer=None, **changes):
    args = {"tensor-parallel-size": 2, "l3": l3, "kv-transfer": SIDES | (transfer or {})}
    return VllmAscendDriver().launch(context(args=args, version="0.30.0", role=role, **changes))


def has_guard(made):
    return any(patch.marker_name == report.REPORT_NAME for patch in made.patches)


@pytest.mark.parametrize("role", ["prefill", "decode"])
@pytest.mark.parametrize("l3", ["on", "off"])
def test_each_engine_that_hands_over_gets_the_guard(role, l3):
    made = launch(role, l3=l3, env={"VLLM_PLUGINS": "ascend"})

    sources = [file for file in made.files if "/kvtierd_handover_guard/" in file.path]
    for file in sources:
        ast.parse(file.content, feature_version=(3, 10))
    assert has_guard(made)
    assert sources[0].path.rsplit("/", 2)[0] in made.env["PYTHONPATH"].split(":")
    assert {"ascend", "kvtierd_handover_guard"} <= set(made.env["VLLM_PLUGINS"].split(","))


def test_an_engine_whose_handovers_begin_at_decode_gets_the_guard():
    assert has_guard(launch("decode", transfer={"kv_connector": "MooncakePushConnector"}))


def test_other_engines_get_no_guard():
    assert not has_guard(launch("both"))
    unpatched = launch("decode", allows_patches=False)
    assert not has_guard(unpatched)
    assert any("no handover guard" in note.message for note in unpatched.notes)
