"""What prefill and decode engines, and the ranks of an engine, get from the relay."""

import contextlib
import json

import pytest

from tests.support.relay_lab import DRIVER, END, events, whole
from tests.support.waiting import wait_until

MARKED = {"kv_transfer_params": {"do_remote_decode": True, "do_remote_prefill": False}}


def as_sglang(engine, ranks):
    engine.pages["/v1/models"] = '{"data": [{"id": "m", "owned_by": "sglang"}]}'
    engine.pages["/server_info"] = json.dumps({"dp_size": ranks})


def start_pair(gateway, handover="transfer-params", ranks=1):
    port = 8998 if handover == "bootstrap" else None
    prefill, first = gateway.add_engine("p", role="prefill", handover=handover, bootstrap_port=port)
    decode, second = gateway.add_engine("d", role="decode", handover=handover)
    for engine in (prefill, decode) if port else ():
        as_sglang(engine, ranks)
    gateway.write(DRIVER.render_workers([first, second]))
    gateway.start(disaggregated=True, route_to_ranks=ranks > 1)
    return prefill, decode


def test_a_handover_adds_only_its_own_fields(gateway):
    prefill, decode = start_pair(gateway)
    asked = {"model": "m", "input": "hi", "stream": True, "cache_salt": "a"}

    assert gateway.send("/v1/responses", **asked) == 200
    assert (gateway.send("/tokenize", model="m"), gateway.send(model="m", n=2)) == (200, 200)

    assert prefill.bodies == [asked | {"stream": False, "max_output_tokens": 1} | MARKED]
    assert [body.pop("kv_transfer_params")["from"] for body in decode.bodies[:1]] == ["prefill"]
    assert [body.keys() - {"kv_transfer_params"} for body in decode.bodies] == [
        set(asked),
        {"model"},
        {"model", "n"},
    ]


def test_engines_that_hand_nothing_over_are_asked_in_turn_without_such_fields(gateway):
    prefill, decode = start_pair(gateway, handover="")
    assert gateway.send(prompt="hi", max_tokens=9, min_tokens=3, stream_options={}) == 200
    assert prefill.bodies == [{"prompt": "hi", "stream": False, "max_tokens": 1}]
    assert decode.bodies == [{"prompt": "hi", "max_tokens": 9, "min_tokens": 3, "stream_options": {}}]


def test_clients_get_the_cached_tokens_of_prefill(gateway):
    prefill, decode = start_pair(gateway)

    def usage(cached):
        return {"usage": {"prompt_tokens": 648, "prompt_tokens_details": {"cached_tokens": cached}}}

    prefill.scripts += [whole(usage(128))] * 2
    decode.scripts += [whole(usage(648)), events(usage(648), END)]
    assert json.loads(gateway.request("POST", "/v1/completions", b"{}")[2]) == usage(128)
    stream = gateway.request("POST", "/v1/completions", b"{}")[2]
    assert json.loads(stream.removeprefix(b"data:").removesuffix(END)) == usage(128)


@pytest.mark.parametrize("handover", ["transfer-params", "bootstrap"])
def test_a_refusal_of_prefill_is_the_answer_and_its_failure_is_retried(gateway, handover):
    prefill, decode = start_pair(gateway, handover)
    prefill.scripts += [whole({"own": "too long"}, 400), whole({}, 500), whole({})]
    # As SGLang's decode does without its prefill, this one waits.
    assert gateway.request("POST", "/v1/completions", b'{"prompt": "slow"}')[::2] == (
        400,
        b'{"own": "too long"}',
    )

    connection = gateway.stack.enter_context(contextlib.closing(gateway.connect()))
    connection.request("POST", "/v1/completions", b'{"prompt": "slow"}')
    wait_until(lambda: len(prefill.bodies) == 3)
    decode.release.set()
    assert connection.getresponse().read().endswith(END)


@pytest.mark.parametrize(
    ("path", "asked", "rooms"),
    [
        ("/v1/completions", {"prompt": "a", "n": 2}, 0),
        ("/v1/completions", {"prompt": [1, 2]}, 0),
        ("/v1/completions", {"prompt": ['a\\", "', "\\", "["]}, 3),
        ("/generate", {"input_ids": [[1, 2], [3]]}, 2),
        ("/v1/chat/completions", {"messages": [], "n": 3}, 3),
    ],
)
def test_sglangs_engines_get_the_same_rooms_and_their_ranks(gateway, path, asked, rooms):
    prefill, decode = start_pair(gateway, "bootstrap", ranks=2)
    assert gateway.send(path, **asked) == 200
    ((first,), (second,)) = wait_until(lambda: prefill.bodies), decode.bodies
    assert second == first | {"disagg_prefill_dp_rank": 0}
    room = first.pop("bootstrap_room")
    host, port = (["127.0.0.1"] * rooms, [8998] * rooms) if rooms else ("127.0.0.1", 8998)
    assert first == asked | {"bootstrap_host": host, "bootstrap_port": port, "routed_dp_rank": 0}
    assert len(set(room)) == rooms if rooms else 0 <= room < 2**63


def test_ranks_behind_one_port_take_turns_and_keep_their_prompts(gateway):
    as_sglang(gateway.engine, 2)
    gateway.start(route_to_ranks=True)
    for prompt in "abba":
        assert gateway.send(headers={"X-Data-Parallel-Rank": "7"}, prompt=prompt) == 200
    assert gateway.send(prompt="own", routed_dp_rank=5) == 200
    assert [body["routed_dp_rank"] for body in gateway.engine.bodies] == [0, 1, 1, 0, 5]
    assert {headers["X-Data-Parallel-Rank"] for _, headers, _ in gateway.engine.requests} == {None}
    assert gateway.workers() == {"first@0", "first@1"}
