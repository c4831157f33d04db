"""What keeps teams apart, gives them their turns and counts their tokens, without sockets."""

import json

import pytest

from kvtierd.base.json_fields import finish
from kvtierd.base.secrets.client_keys import ClientKey
from kvtierd.cluster.v1.peers_pb2 import Traffic
from kvtierd.gateway.driver import RelayDriver
from kvtierd.gateway.relay import team_counts
from kvtierd.gateway.relay.choice import Cache, Chooser, Lane, Outlook, hash_blocks
from kvtierd.gateway.relay.gauges import read_sglang_loads, read_vllm_loads
from kvtierd.gateway.relay.isolation import MAX_UUIDS, isolate
from kvtierd.gateway.relay.misses import explain_miss
from kvtierd.gateway.relay.refusals import RefusalError
from kvtierd.gateway.relay.room import Load
from kvtierd.gateway.relay.routes import CHAT, MESSAGES, RESPONSES, parse_request
from kvtierd.gateway.relay.teams import Teams
from kvtierd.gateway.relay.turns import MAX_ONLY_WAIT_SECONDS, Bid, Claim, Turns
from kvtierd.gateway.relay.usage import Tokens, UsageReader, ask_for_usage
from kvtierd.observe.snapshot import GatewaySnapshot, Snapshot
from kvtierd.plan.gateway import GatewayObservation
from kvtierd.policy.recording import format_snapshot_line, parse_snapshot_line
from kvtierd.traffic.teams import TeamTraffic, describe_lost_hits, team_rows


def list_callers(*names):
    return list(
        Teams([ClientKey(name, f"key-{number}") for number, name in enumerate(names)]).callers.values()
    )


RED, NEW_RED, BLUE, NAMELESS = list_callers("red", "red", "blue", "")


def send(caller, body, route=CHAT):
    """Returns what an engine reads. No field may come twice, since some parsers refuse that."""

    def refuse_twins(pairs):
        assert len(dict(pairs)) == len(pairs)
        return dict(pairs)

    request = finish(parse_request(route, body if isinstance(body, bytes) else json.dumps(body).encode()))
    changes = {**finish(isolate(request, caller)), **ask_for_usage(request)}
    return json.loads(b"".join(request.make_body(changes)), object_pairs_hook=refuse_twins)


def test_a_team_has_one_salt_in_every_release_and_keys_without_names_alone_have_none():
    assert RED.salt == NEW_RED.salt == list_callers("red")[0].salt == "b07bd437ccd98f239343d3799c4055fd"
    assert len({RED.salt, BLUE.salt, NAMELESS.salt, ""}) == 4
    assert send(list_callers("", "")[0], {"rid": "a"}) == {"rid": "a"}


@pytest.mark.parametrize(
    "body", [b"{}", b'{"cache_salt": null} \n', b'{"model":"m"}\n', b'{"other": "}"}', b'{"cache_salt":""}']
)
def test_the_salt_reaches_the_engine_in_any_body(body):
    assert send(RED, body)["cache_salt"] == RED.salt


def test_no_salt_of_a_client_is_another_teams_and_its_own_still_divide():
    given = (RED.salt, "a", "b", ["a", "b"])
    stolen, first, second, batch = (send(BLUE, {"cache_salt": each})["cache_salt"] for each in given)
    assert (
        len({RED.salt, BLUE.salt, stolen, first, second, send(RED, {"cache_salt": "a"})["cache_salt"]}) == 6
    )
    assert batch == [first, second]
    assert (
        send(BLUE, b'{"cache_salt":"a","cache\\u005fsalt":"%b"}' % RED.salt.encode())["cache_salt"] == stolen
    )


@pytest.mark.parametrize(
    "member",
    [
        b'"uuid": "a"',
        b'"\\u0075uid"\n:"a"',
        b'"uui\\u0064":7',
        b'"uuid":""',
        b'"x":"\xed\xa0\x80","uuid":"a"',
    ],
)
def test_a_uuid_is_scoped_however_it_is_written(member):
    body = b'{"messages":[{"content":[{"type":"image_url",%b}]}]}' % member
    uuids = [send(caller, body)["messages"][0]["content"][0]["uuid"] for caller in (RED, NEW_RED, BLUE)]
    assert uuids[0] == uuids[1] != uuids[2]


def test_a_uuid_is_scoped_in_a_large_body_too():
    body = b'{"messages":[{"content":[{"data":"%b","uuid":"a"}]}]}' % (b"A" * 5_000_000)
    assert send(RED, body)["messages"][0]["content"][0]["uuid"] == f"{RED.salt}-a"


def test_texts_and_tools_that_speak_of_a_uuid_stay_as_they_are():
    body = {"messages": [{"content": '{"uuid": "a"}'}], "tools": [{"default": {"uuid": "a"}}]}
    assert send(RED, body) == body | {"cache_salt": RED.salt}
    call = {"messages": [{"content": [{"type": "tool_use", "input": {"uuid": "a"}}]}]}
    assert send(RED, call, MESSAGES) == call | {"cache_salt": RED.salt}


@pytest.mark.parametrize(
    "body",
    [
        {"rid": "a" * 70_000},
        {"rid": [1]},
        {"cache_salt": "a" * 70_000},
        {"input": [{"uuid": ""}] * (MAX_UUIDS + 1)},
    ],
)
def test_what_cannot_be_scoped_is_refused(body):
    with pytest.raises(RefusalError):
        send(RED, body)


def test_no_id_reaches_another_teams_request_or_response():
    rid = send(RED, {"rid": "abc"})["rid"]
    assert not [each for each in send(BLUE, {"rid": ["", "a", rid, rid[:3]]})["rid"] if rid.startswith(each)]
    stored = send(RED, {}, RESPONSES)["request_id"]
    body = {"previous_response_id": stored, "request_id": stored}
    assert send(NEW_RED, body, RESPONSES)["previous_response_id"] == stored
    assert stored not in send(BLUE, body, RESPONSES).values()
    assert "mm_hashes" not in send(BLUE, {"mm_hashes": ["ab"]})


# -- tokens and misses


@pytest.mark.parametrize(
    "answers",
    [
        [
            {
                "usage": {
                    "prompt_tokens": 10,
                    "completion_tokens": 3,
                    "prompt_tokens_details": {"cached_tokens": 4},
                }
            }
        ],
        [
            {"response": {"usage": None, "max_output_tokens": 9}},
            {
                "response": {
                    "usage": {
                        "input_tokens": 10,
                        "output_tokens": 3,
                        "input_tokens_details": {"cached_tokens": 4},
                    }
                }
            },
        ],
        [
            {"message": {"usage": {"input_tokens": 10, "output_tokens": 0}}},
            {
                "usage": {
                    "input_tokens": 1,
                    "cache_read_input_tokens": 4,
                    "cache_creation_input_tokens": 5,
                    "output_tokens": 3,
                }
            },
        ],
        [
            {"index": 0, "meta_info": {"prompt_tokens": 6, "completion_tokens": 1, "cached_tokens": 4}},
            {"index": 1, "meta_info": {"prompt_tokens": 4, "completion_tokens": 1, "cached_tokens": 0}},
            {"index": 0, "meta_info": {"prompt_tokens": 6, "completion_tokens": 2, "cached_tokens": 4}},
        ],
    ],
)
def test_the_tokens_of_each_api(answers):
    reader = UsageReader()
    lines = "".join(f"event: any\ndata: {json.dumps(each)}\n\n" for each in answers).encode()
    assert (reader.pass_on(lines), reader.tokens) == (lines, Tokens(10, 4, 3))


@pytest.mark.parametrize(
    "body", [b"", b"[1]", b'{"usage": 5}', b'{"usage": {"prompt_tokens": -1}}', b'{"meta_info": []}']
)
def test_an_answer_without_counts_has_none(body):
    reader = UsageReader()
    reader.read_whole(body)
    assert reader.tokens is None


@pytest.mark.parametrize(
    ("outlook", "prompt_tokens", "cached_tokens", "miss"),
    [
        (Outlook(0.9, 0.9, 0.9), 10_000, 8192, None),
        (Outlook(0.1, 0.1, 0.1), 10_000, 0, "new"),
        (Outlook(), 2000, 0, "short"),
        (Outlook(0.6, 0.6, 0.6), 3000, 0, "short"),
        (Outlook(0.1, 0.9, 0.9), 10_000, 0, "elsewhere"),
        (Outlook(0.1, 0.1, 0.9), 10_000, 0, "expired"),
        (Outlook(0.9, 0.9, 0.9), 10_000, 0, "lost"),
    ],
)
def test_why_a_request_missed(outlook, prompt_tokens, cached_tokens, miss):
    assert explain_miss(outlook, prompt_tokens, cached_tokens, hit_unit_tokens=2048) == miss


def test_the_chooser_remembers_a_prompt_for_longer_than_the_caches():
    chooser, lanes = Chooser(), [Lane("a", Cache(3000))]
    outlooks = [
        chooser.place(lanes, hash_blocks("m", [letter * 8000])).outlook
        for letter in (b"a", b"a", b"b", b"c", b"a")
    ]
    assert [outlooks[0], outlooks[1], outlooks[4]] == [(0, 0, 0), (1, 1, 1), (0, 0, 1)]


def test_any_name_is_counted_and_beyond_the_limit_teams_are_counted_together(monkeypatch):
    monkeypatch.setattr(team_counts, "MAX_ROWS", 2)
    counts = team_counts.TeamCounts()
    for team in ("客服", "", "third", "fourth", "客服"):
        counts.add(team, 'a"\\b', {"requests": 1})
    observed = RelayDriver().observe(f"smg_admission_inflight 0\n{counts.render().decode()}").team_counts
    assert observed == {
        (team, 'a"\\b'): {"requests": count} for team, count in (("客服", 2), ("", 1), ("(other)", 2))
    }


def test_the_table_sums_the_last_minute_of_all_gateways_also_across_a_restart():
    def observe(requests):
        counts = {
            "requests": requests,
            "prompt_tokens": 100 * requests,
            "wait_seconds": requests / 4,
            "lost_misses": 1,
        }
        return GatewayObservation(team_counts={("red", "m"): counts})

    gateway = TeamTraffic()
    for at_seconds, old, new in ((0, 0, 50), (61, 50, 53), (62, 53, 1)):
        gateway.add_increase(at_seconds, observe(old), observe(new))
    (row,) = team_rows([Traffic(teams=gateway.list_rows(62))] * 2)
    assert (
        row.requests,
        row.prompt_tokens,
        row.mean_wait_seconds,
        {each.reason: each.requests for each in row.misses},
    ) == (
        8,
        800,
        0.25,
        {"lost": 2},
    )
    problems = describe_lost_hits(GatewayObservation(lost_hits={"a/few": 19, "a/many": 20}))
    assert [(each.code, each.subject) for each in problems] == [("gateway.hits-lost", "a/many")]


# -- turns


class Scene:
    """Lanes with gauges, and requests that begin as soon as they have a place."""

    def __init__(self, lanes=1, seats=0, kv_tokens=1_000_000):
        self.now_seconds = 0.0
        self.turns = Turns(Chooser(), lambda: self.now_seconds)
        self.lanes = [
            Lane(str(n), Cache(kv_tokens), tells_load=True, max_running_requests=seats) for n in range(lanes)
        ]
        self.placed = []
        self._count = 0

    def ask(self, party, count=1, *, tokens=100, start=b"", is_batch=False, is_streamed=True, lanes=None):
        asked = []
        for _ in range(count):
            self._count += 1
            blocks = hash_blocks("m", [start + b"%4d" % self._count * tokens])
            turn = self.turns.ask(Bid(lanes or self.lanes, blocks, 0, Claim(party, is_batch, is_streamed)))
            turn.wake_with(lambda turn=turn: self.placed.append(turn))
            if not turn.is_waiting():
                self.placed.append(turn)
            self.begin()
            asked.append(turn)
        return asked

    def begin(self):
        for turn in self.placed:
            if turn.bid.claim.is_streamed:
                turn.on_first_token()

    def end_oldest(self):
        self.placed.pop(0).close()
        self.begin()

    def count(self, party):
        return sum(turn.bid.claim.party == party for turn in self.placed)


@pytest.mark.parametrize(("is_batch", "places"), [(False, 9), (True, 2)])
def test_teams_get_equal_shares_and_a_batch_a_small_one(is_batch, places):
    scene = Scene(lanes=2, seats=9)
    scene.ask(1, 100, is_batch=is_batch)
    assert scene.count(1) == 18, "alone it has all"
    scene.ask(2, 100)
    for _ in range(40):
        scene.end_oldest()
    assert (scene.count(1), len(scene.placed)) == (places, 18)


@pytest.mark.parametrize(("start", "placed"), [(b"", 4), (b"s" * 16_384, 20)])
def test_kv_is_a_limit_and_a_shared_start_counts_once(start, placed):
    scene = Scene(kv_tokens=20_000)
    scene.ask(1, 20, tokens=4800 - len(start) // 4, start=start)
    assert len(scene.placed) == placed


def test_the_gauges_correct_the_estimates():
    scene = Scene(kv_tokens=100_000)
    (lane,) = scene.lanes
    scene.ask(1, 10, tokens=3000, is_streamed=False)
    assert len(scene.placed) == 2, "so much prefill is enough"
    for load, placed in ((Load(1, 1, 0.1), 2), (Load(2, 0, 0.99), 2), (Load(2, 0, 0.1), 4)):
        scene.turns.take_load(lane, load, 0)
        assert len(scene.placed) == placed
    lane.tells_load = False
    scene.turns.serve()
    assert len(scene.placed) == 10


def test_a_full_model_holds_no_other_and_a_request_that_leaves_frees_nothing_twice():
    scene = Scene(lanes=2, seats=1)
    one, other = ([lane] for lane in scene.lanes)
    first, second, third = scene.ask(1, 3, lanes=one)
    assert not scene.ask(2, lanes=other)[0].is_waiting()
    for turn in (second, second, first, first):
        turn.close()
    assert (second.is_waiting(), third.is_waiting(), one[0].open_requests) == (True, False, 1)


def test_a_place_goes_to_a_request_that_is_cached_there():
    scene = Scene(lanes=2, seats=1)
    starts = (b"a" * 20_000, b"b" * 20_000)
    (_,), (at_second,) = (scene.ask(1, start=start) for start in starts)
    (for_first,), (for_second,) = (scene.ask(1, start=start) for start in starts)
    at_second.close()
    assert (for_first.is_waiting(), for_second.lane) == (True, at_second.lane)


def test_engines_that_others_keep_full_starve_no_team():
    scene = Scene(lanes=2, seats=1)
    scene.ask(1, 2)
    (turn,) = scene.ask(2)
    assert turn.is_waiting()
    scene.now_seconds = MAX_ONLY_WAIT_SECONDS + 1
    scene.turns.serve()
    assert not turn.is_waiting()


def test_a_request_that_waits_for_its_kv_has_its_place():
    page = (
        b"vllm:num_requests_running 3\nvllm:num_requests_waiting 5\nvllm:kv_cache_usage_perc 0.5\n"
        b'vllm:num_requests_waiting_by_reason{reason="capacity"} 1\n'
        b'vllm:num_requests_waiting_by_reason{reason="deferred"} 4\n'
    )
    assert read_vllm_loads(page) == [Load(3, 1, 0.5)]
    assert read_vllm_loads(b"<html>") == read_sglang_loads(b'{"loads": [{}]}') == []


def test_a_snapshot_with_teams_is_recorded_without_them():
    """A failure here would end the policy's step on every node whose gateway has served a request."""
    gateway = GatewaySnapshot("kvtier-gateway-main", requests=3, team_counts={("red", "m"): {"requests": 3}})
    line = format_snapshot_line(Snapshot(now_seconds=1.0, node="a", gateway=gateway))
    assert parse_snapshot_line(line, 1).gateway == GatewaySnapshot("kvtier-gateway-main", requests=3)
