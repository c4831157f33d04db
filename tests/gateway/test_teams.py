"""Teams at real gateways before mock engines: what an engine gets, whose turn it is, and what is counted."""

import concurrent.futures
import contextlib
import itertools
import json
import re
import signal
import threading
import time

import pytest

from kvtierd.gateway.relay.config import RelayFacts
from tests.support import teams
from tests.support.demo_node import kvtierctl
from tests.support.door_hosts import DoorHosts, text, wait_for_chooser
from tests.support.door_lab import describe_doors, write_identity
from tests.support.gateway_lab import GatewayNode, replace_gateway
from tests.support.relay_lab import DRIVER, Gateway, events, whole
from tests.support.teams import ask
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.timeout(180)]

COMPLETIONS = "/v1/completions"
GAUGES = "vllm:num_requests_running 0\nvllm:num_requests_waiting 0\nvllm:kv_cache_usage_perc 0\n"


@pytest.fixture
def stack():
    with contextlib.ExitStack() as entered:
        yield entered


@pytest.fixture
def gateway(tmp_path, stack):
    made = Gateway(tmp_path, stack)
    yield made
    assert "ERROR" not in made.log(), made.log()[-3000:]


def start(gateway, words=None, **settings):
    gateway.start(api_key_file=str(teams.write_keys(gateway.root / "keys", **words or {})), **settings)
    wait_until(gateway.workers, 10, "the engine")
    return url_of(gateway)


def url_of(gateway):
    return f"http://127.0.0.1:{gateway.port}"


def usage(prompt_tokens, cached_tokens):
    details = {"cached_tokens": cached_tokens}
    return {"prompt_tokens": prompt_tokens, "completion_tokens": 7, "prompt_tokens_details": details}


def test_an_engine_gets_each_teams_salt_and_ids_and_no_credential(gateway):
    url = start(gateway)
    headers = {
        "X-Request-Id": "job-1",
        "Cookie": "sso=1",
        "api-key": "azure",
        "X-Override-Rid": "a",
        "traceparent": "t",
    }
    for team in ("red", "blue", "ally"):
        path = f"{COMPLETIONS}?key={teams.KEYS[team]}"
        assert ask(url, team, path, {"model": "m", "prompt": "x", "rid": "a"}, headers).id == "job-1"
    red, blue, ally = gateway.engine.bodies
    assert red["cache_salt"] == ally["cache_salt"] != blue["cache_salt"]
    assert len({body["rid"] for body in (red, blue, ally)}) == 3
    assert len({got["X-Request-Id"] for _, got, _ in gateway.engine.requests}) == 3
    path, got, _ = gateway.engine.requests[0]
    assert (path, got["X-Request-Id"].endswith("job-1")) == (COMPLETIONS, True)
    assert {name.lower() for name in headers if name in got} == {"x-request-id", "traceparent"}


def test_the_choice_of_an_engine_tells_nothing_of_another_teams_prompts(gateway):
    gateway.start_with(4, api_key_file=str(teams.write_keys(gateway.root / "keys")))

    def find_engines(team, seeds):
        key = f"Bearer {teams.KEYS[team]}"
        bodies = {seed: json.dumps({"model": "m", "prompt": text(seed)}).encode() for seed in seeds}
        answers = {
            seed: gateway.request("POST", COMPLETIONS, body, Authorization=key)
            for seed, body in bodies.items()
        }
        return {seed: headers["X-SMG-Routed-Worker-Id"] for seed, (_, headers, _) in answers.items()}

    of_red = find_engines("red", range(20))
    same = [
        len(of_red.items() & find_engines(team, reversed(range(20))).items()) for team in ("blue", "ally")
    ]
    assert (same[0] <= 10, same[1]) == (True, 20)


def test_a_route_without_a_salt_is_refused_only_with_several_caches_and_only_where_it_would_share(gateway):
    gateway.engine.pages["/version"] = '{"version": "0.23.0"}'
    url = start(gateway)
    body = {"model": "m", "messages": []}
    assert ask(url, "red", "/v1/messages", body).json["error"]["code"] == "route_not_private"

    newer, worker = gateway.add_engine("newer")
    newer.pages["/version"] = '{"version": "0.30.0+empty"}'
    gateway.write(DRIVER.render_workers([gateway.worker, worker]))
    wait_until(lambda: len(gateway.workers()) == 2, 10, "the newer engine")
    assert {ask(url, "red", "/v1/messages", body).status for _ in range(4)} == {200}
    assert gateway.engine.requests == []

    teams.write_keys(gateway.root / "keys", blue="cache=red", night="cache=red")
    gateway.restart()
    assert ask(url, "red", "/v2/embed", body).status == 200


def test_a_key_opens_only_its_models(gateway):
    gateway.engine.pages["/v1/models"] = json.dumps({"data": [{"id": "m"}, {"id": "tuned"}]})
    url = start(gateway, {"red": "models=m", "blue": "models=other"}, aliases={"alias": "m"})

    def status(team, **fields):
        return ask(url, team, COMPLETIONS, {"prompt": "x", **fields}).status

    assert [status("red", model=name) for name in ("m", "alias", "tuned", "m:tuned")] == [200, 200, 404, 404]
    assert [
        status("red"),
        status("red", lora_path=["tuned"]),
        status("blue"),
        status("ally", model="tuned"),
    ] == [200, 404, 404, 200]
    _, _, listed = gateway.request("GET", "/v1/models", Authorization=f"Bearer {teams.KEYS['red']}")
    assert [card["id"] for card in json.loads(listed)["data"]] == ["m"]


def test_a_stream_is_counted_and_its_client_gets_only_the_usage_that_it_has_asked_for(gateway):
    url = start(gateway)
    token = {"choices": [{"text": 'a "prompt_tokens"', "finish_reason": "stop"}]}
    body = {"model": "m", "prompt": text(1), "stream": True}
    answers = []
    for options, cached_tokens in (({}, 0), ({"stream_options": {"include_usage": True}}, 1990)):
        gateway.engine.scripts.append(
            events(token, {"choices": [], "usage": usage(2000, cached_tokens)}, b"data: [DONE]\n\n")
        )
        answers.append(ask(url, "red", COMPLETIONS, body | options))
    assert [each["stream_options"] for each in gateway.engine.bodies] == [{"include_usage": True}] * 2
    assert answers[0].text == f"data: {json.dumps(token)}\n\ndata: [DONE]\n\n"
    assert '"usage"' in answers[1].text
    first, second = (teams.find_line(gateway.log, answer) for answer in answers)
    assert (first["prompt_tokens"], first["cached_tokens"], first["generated_tokens"], first["miss"]) == (
        2000,
        0,
        7,
        "new",
    )
    assert ("miss" in second, 0 < second["ttft_seconds"] < second["seconds"]) == (False, True)
    counts = gateway.observe().team_counts["red", "m"]
    assert [counts[name] for name in ("requests", "prompt_tokens", "cached_tokens", "new_misses")] == [
        2,
        4000,
        1990,
        1,
    ]


def test_an_engine_whose_hits_keep_failing_is_named_until_it_has_one(gateway):
    url = start(gateway)

    def send(cached_tokens):
        gateway.engine.scripts.append(whole({"usage": usage(2000, cached_tokens)}))
        return ask(url, "red", COMPLETIONS, {"model": "m", "prompt": text(1)})

    assert [teams.find_line(gateway.log, send(0))["miss"] for _ in range(2)] == ["new", "lost"]
    assert gateway.observe().lost_hits == {}
    wait_until(lambda: send(0) and "first" in gateway.observe().lost_hits, 20, "the engine is named")
    send(1990)
    assert gateway.observe().lost_hits == {}


class Seats:
    """Makes a mock engine answer one request at each ``free_one``, and lists the requests in the order of their coming."""

    def __init__(self, engine, stack):
        self._engine = engine
        self._ended = 0
        self._numbers = itertools.count()
        self._change = threading.Condition()
        engine.pages["/metrics"] = GAUGES
        engine.release.wait = lambda _: self._wait_for_end()
        self._pool = stack.enter_context(concurrent.futures.ThreadPoolExecutor(64))
        stack.callback(self.free_all)

    def _wait_for_end(self):
        """The oldest request ends first. A semaphore would let a newcomer take its turn."""
        with self._change:
            number = next(self._numbers)
            self._change.wait_for(lambda: number < self._ended)

    @property
    def senders(self):
        return [body["user"] for body in self._engine.bodies]

    def send(self, gateway, team, count=1):
        body = {"model": "m", "prompt": "hold", "stream": True, "user": team}
        sent = [self._pool.submit(ask, url_of(gateway), team, COMPLETIONS, body) for _ in range(count)]
        time.sleep(0.5)  # until they have all come
        return sent

    def end(self, count=1):
        with self._change:
            self._ended += count
            self._change.notify_all()

    def free_one(self):
        """Returns whose request gets the place."""
        count = len(self.senders)
        self.end()
        wait_until(lambda: len(self.senders) > count, 20, "another request")
        return self.senders[count]

    def free_all(self):
        self.end(1000)


def start_with_seats(gateway, stack, seats, **settings):
    engine = Seats(gateway.engine, stack)
    gateway.tell(max_running_requests={gateway.worker.url: seats}, models=["m"])
    start(gateway, **settings)
    time.sleep(0.5)  # until it has read the gauges
    return engine


def test_a_free_place_goes_to_the_team_that_has_least_and_a_wait_fails_nothing(gateway, stack):
    engine = start_with_seats(gateway, stack, 4, queue_size=0, queue_timeout="1s")
    flood = engine.send(gateway, "red", 20)
    assert engine.senders == ["red"] * 4
    others = engine.send(gateway, "night", 3) + engine.send(gateway, "blue", 2)
    assert engine.senders[4:] == ["night", "blue"], "one of each waits in the engine"
    engine.end(2)
    time.sleep(1.5)
    assert "blue" in [engine.free_one() for _ in range(4)], "before the 16 that came earlier"
    engine.free_all()
    assert {each.result().status for each in flood + others} == {200}
    assert gateway.observe().team_counts["red", "m"]["wait_seconds"] > 16


def test_the_wait_for_a_turn_is_no_part_of_the_request_timeout(gateway, stack):
    engine = start_with_seats(gateway, stack, 1, request_timeout="3s")
    sent = engine.send(gateway, "red", 4)
    for _ in range(3):
        time.sleep(1.3)
        engine.free_one()
    engine.free_all()
    assert [each.result().text.endswith("[DONE]\n\n") for each in sent] == [True] * 4


def test_beyond_max_requests_only_the_longest_line_is_refused(gateway, stack):
    engine = start_with_seats(gateway, stack, 4, max_requests=4, queue_size=3, queue_timeout="2s")
    flood = engine.send(gateway, "red", 7)
    (other,) = engine.send(gateway, "blue")
    wait_until(lambda: sum(each.done() for each in flood) >= 2, 10, "the flood's line is refused")
    engine.free_all()
    assert (other.result().status, {each.result().status for each in flood}) == (200, {200, 429, 503})


def test_waiting_requests_follow_the_engines_and_outlast_the_only_ones_restart(gateway, stack):
    engine = start_with_seats(gateway, stack, 1)
    sent = engine.send(gateway, "red", 3)
    gateway.write(DRIVER.render_workers([]))
    assert gateway.workers() == set()
    engine.free_all()
    time.sleep(0.5)
    successor, worker = gateway.add_engine("successor")
    successor.release.set()
    gateway.write(DRIVER.render_workers([worker]))
    assert [each.result().status for each in sent] == [200] * 3
    assert (len(engine.senders), len(successor.bodies)) == (1, 2)


def test_turns_hold_across_gateways_and_a_chooser_that_hangs_loses_no_waiting_request(tmp_path, stack):
    hosts = DoorHosts(tmp_path, stack, engines=1, doors=2)
    engine = Seats(hosts.engines[0], stack)
    chooser = hosts.doors["b"]
    gateways = []
    for name in ("one", "other"):
        identity = write_identity(tmp_path / name)
        gateways.append(each := Gateway(tmp_path / name, stack))
        each.tell(
            **describe_doors(identity, hosts.doors, ["b"]), max_running_requests={hosts.workers[0].url: 4}
        )
        each.write(DRIVER.render_workers(hosts.workers))
        start(each)
    one, other = gateways
    wait_for_chooser(gateways, chooser.address.host)
    time.sleep(0.5)  # until they have read the gauges

    sent = engine.send(one, "red", 8) + engine.send(other, "red", 8) + engine.send(other, "blue", 2)
    assert engine.senders == ["red"] * 4 + ["blue"]
    wait_for_chooser(gateways, chooser.address.host)  # so the wait has not counted as its silence
    engine.end()
    assert engine.free_one() == "blue"

    chooser.send_signal(signal.SIGSTOP)
    engine.free_all()
    assert {each.result().status for each in sent} == {200}
    assert "ERROR" not in one.log() + other.log()


def test_a_node_shows_its_teams_and_refuses_a_heading_among_their_keys(tmp_path):
    key_file = teams.write_keys(tmp_path / "keys")
    with GatewayNode({"gateway": {"api_key_file": key_file}}, count=1) as node:
        body = {"model": "refengine", "prompt": text(1, 200), "max_tokens": 2, "stream": True}

        def has_all_rows():
            for team in ("red", "blue"):
                assert ask(node.url, team, COMPLETIONS, body).status == 200
            return len(json.loads(kvtierctl(node, "status", "--cluster", "--json"))["teams"]) == 2

        answers = [ask(node.url, team, COMPLETIONS, body) for team in ("red", "red", "blue")]
        lines = [teams.find_line(lambda: kvtierctl(node, "logs", "gateway"), each) for each in answers]
        assert [(line["cached_tokens"] > 0, line.get("miss")) for line in lines] == [
            (False, "new"),
            (True, None),
            (False, "new"),
        ]
        wait_until(has_all_rows, 60, "the table has both teams")
        print(table := kvtierctl(node, "status", "--cluster"))
        assert re.search(r"(?m)^blue +refengine +\d+ ", table)
        (relay_file,) = node.directory.rglob("relay.json")
        assert list(RelayFacts.decode(relay_file.read_bytes()).max_running_requests.values()) == [4]

        key_file.write_text(f"customer-support-team\n{key_file.read_text()}")
        refusal = node.kvtierctl("apply")
        print(refusal.stdout, refusal.stderr)
        assert (refusal.returncode, "line 1 looks like a heading" in refusal.stdout + refusal.stderr) == (
            1,
            True,
        )
        replace_gateway(node)
        heading = {"Authorization": "Bearer customer-support-team"}
        assert [ask(node.url, "red", COMPLETIONS, body, headers).status for headers in (None, heading)] == [
            200,
            401,
        ]
