"""The relay, in front of engines that record what they get."""

import contextlib
import json
import socket

import pytest

from kvtierd.gateway.relay.routes import FORM_ROUTES, INFERENCE_ROUTES
from tests.support.relay_lab import DRIVER, END, WHOLE, Gateway
from tests.support.waiting import wait_until

SEARCH, CHAT, ENGINES = "search-key-" * 2, "9f3c7a1e5b2d48c6a0e7d1b4", "engines-key-" * 2
CARDS = '{"data":[{"id":"m","owned_by":"vllm","max_model_len":7},{"id":"legal","parent":"m"}]}'


def write_keys(gateway, text):
    (file := gateway.root / "api.key").write_text(text)
    file.chmod(0o600)
    return str(file)


def post(gateway, path="/v1/completions", key=SEARCH, headers=None, **body):
    return gateway.request(
        "POST", path, json.dumps(body).encode(), Authorization=f"Bearer {key}", **headers or {}
    )


@pytest.fixture(scope="module")
def keyed(tmp_path_factory):
    """Two teams, the model ``m`` on two engines of which one has an adapter, and a model without an engine."""
    with contextlib.ExitStack() as stack:
        gateway = Gateway(tmp_path_factory.mktemp("relay"), stack)
        gateway.plain, worker = gateway.add_engine("second")
        gateway.engine.pages["/v1/models"] = CARDS
        gateway.tell(models=["m", "resting"], engine_keys={gateway.worker.url: ENGINES, worker.url: ""})
        gateway.write(DRIVER.render_workers([worker, gateway.worker]))
        gateway.start(api_key_file=write_keys(gateway, f"search: {SEARCH}\n{CHAT}\n"), policy="round_robin")
        yield gateway
        print(gateway.log()[-8000:])


def take_requests(gateway):
    taken = [*gateway.engine.requests, *gateway.plain.requests]
    gateway.engine.requests.clear()
    gateway.plain.requests.clear()
    return taken


def line_of(gateway, request_id):
    (line,) = wait_until(lambda: [line for line in gateway.request_lines() if line["id"] == request_id])
    return line


@pytest.fixture(scope="module")
def one_team(tmp_path_factory):
    with contextlib.ExitStack() as stack:
        gateway = Gateway(tmp_path_factory.mktemp("relay"), stack)
        gateway.start(api_key_file=write_keys(gateway, f"{SEARCH}\n"))  # a name would bring a salt
        yield gateway


@pytest.mark.parametrize("route", sorted(INFERENCE_ROUTES))
def test_with_one_team_request_and_answer_pass_byte_for_byte(one_team, route):
    body = (
        b'{"model":"m",  "prompt": [1, 2], "top_k": 0, "new_field": 1.10, "x": "\\ud800", "answer_with": 200}'
    )
    if route in FORM_ROUTES:
        body = b'--b\r\nContent-Disposition: form-data; name="model"\r\n\r\nm\r\n--b--\r\n'
    one_team.engine.requests.clear()
    own = {"User_Agent": "kept", "Content_Type": "multipart/form-data; boundary=b"}

    status, _, answer = one_team.request("POST", f"{route}?a=%2F", body, X_Api_Key=SEARCH, **own)

    ((path, headers, got),) = one_team.engine.requests
    assert (path, got) == (f"{route}?a=%2F", body)
    assert (headers["User-Agent"], headers["X-Api-Key"]) == ("kept", None)
    assert status == 200
    assert answer.endswith(END) if route in FORM_ROUTES else answer == WHOLE


@pytest.mark.parametrize(("status", "attempts"), [(400, 1), (404, 1), (500, 2)])
def test_an_engines_own_error_reaches_the_client(keyed, status, attempts):
    take_requests(keyed)
    assert post(keyed, model="m", answer_with=status)[::2] == (status, WHOLE)
    assert len(take_requests(keyed)) == attempts


@pytest.mark.parametrize(
    "path",
    [
        "/flush_cache",
        "/v1/load_lora_adapter",
        "/sleep",
        "/workers",
        "/v1/completions/../../sleep",
        "/v1/completions/x",
    ],
)
def test_no_route_that_manages_an_engine_passes(keyed, path):
    take_requests(keyed)
    assert (post(keyed, path, model="m")[0], take_requests(keyed)) == (404, [])


def test_no_client_sets_a_handover(keyed):
    take_requests(keyed)
    status, _, answer = post(keyed, model="m", kv_transfer_params={"remote_host": "elsewhere"})
    assert (status, json.loads(answer)["error"]["code"], take_requests(keyed)) == (400, "handover_field", [])


def test_an_adapter_is_listed_and_reaches_the_engine_that_has_it(keyed):
    cards = json.loads(keyed.request("GET", "/v1/models", X_Api_Key=CHAT)[2])["data"]
    assert {card["id"]: card.get("max_model_len") for card in cards} == {
        "m": 7,
        "legal": None,
        "resting": None,
    }
    take_requests(keyed)
    assert [post(keyed, model="legal")[0] for _ in range(4)] == [200] * 4
    assert (len(keyed.engine.requests), len(keyed.plain.requests)) == (4, 0)


def test_a_known_model_without_an_engine_gets_503_and_a_made_up_one_404(keyed):
    assert [post(keyed, model=name)[0] for name in ("resting", "made-up")] == [503, 404]


def test_each_engine_gets_its_own_key_and_none_a_teams(keyed):
    take_requests(keyed)
    assert [post(keyed, key=key, model="m")[0] for key in (SEARCH, CHAT, ENGINES)] == [200, 200, 401]
    assert [headers["Authorization"] for _, headers, _ in take_requests(keyed)] == [f"Bearer {ENGINES}", None]


def test_an_engine_whose_key_is_not_known_gets_no_teams_key(gateway):
    gateway.tell(engine_keys={})
    gateway.start(api_key_file=write_keys(gateway, f"search: {SEARCH}\n{CHAT}\n"))
    assert [post(gateway, key=key, model="m")[0] for key in (SEARCH, CHAT)] == [200, 200]
    assert gateway.engine.keys == [None, None]


def test_a_gateway_without_a_key_opens_no_engine_that_has_one(gateway):
    gateway.tell(engine_keys={gateway.worker.url: ENGINES})
    gateway.start()
    assert (gateway.send(prompt="no model"), gateway.engine.keys) == (200, [None])


def test_each_request_has_one_line_and_polls_have_none(keyed):
    keyed.request("GET", "/liveness")
    keyed.workers()
    _, headers, _ = post(keyed, headers={"X_Request_Id": "mine-1"}, model="legal", prompt="a secret prompt")
    line = line_of(keyed, "mine-1")
    assert (line.pop("seconds") >= 0, line.pop("time")[-1], headers["X-Request-Id"]) == (True, "Z", "mine-1")
    assert 0 <= line.pop("wait_seconds") <= line.pop("ttft_seconds")
    assert line == {
        "id": "mine-1", "team": "search", "model": "legal", "path": "/v1/completions", "status": 200, "engine": "first",
        "prompt_tokens": None, "cached_tokens": None, "generated_tokens": None,
    }  # fmt: skip
    assert keyed.engine.requests[-1][1]["X-Request-Id"].endswith("-mine-1")  # after the team's tag
    assert [line for line in keyed.request_lines() if line["path"] == "other" and line["status"] == 200] == []


def test_a_client_writes_nothing_into_the_log_but_a_plain_id(keyed):
    forged = '"}\n{"time": "forged'
    answers = [
        post(keyed, model=forged, prompt="a secret prompt"),
        post(keyed, f"/{CHAT}?key={CHAT}", model="m"),
        post(keyed, headers={"X_Request_Id": 'forged", "status": 200'}, model=CHAT),
        post(keyed, headers={"X_Request_Id": f"id-{CHAT}"}, model="m", prompt="a secret prompt"),
        post(keyed, key="forged-wrong-key-forged", model="m"),
    ]
    with socket.create_connection(("127.0.0.1", keyed.port)) as malformed:
        malformed.sendall(f"POST / HTTP/1.1\r\nAuthorization {CHAT}\r\n\r\n".encode())
        assert b" 400 " in malformed.recv(100)

    statuses = [line_of(keyed, headers["X-Request-Id"])["status"] for _, headers, _ in answers]
    assert statuses == [status for status, _, _ in answers] == [404, 404, 404, 200, 401]
    assert [word for word in ("forged", "secret prompt", CHAT, SEARCH, ENGINES) if word in keyed.log()] == []


def test_a_stream_that_breaks_ends_with_an_error_event_and_is_not_tried_again(keyed):
    take_requests(keyed)
    status, headers, answer = post(keyed, model="m", prompt="break", stream=True)
    assert (status, len(take_requests(keyed))) == (200, 1)
    assert json.loads(answer.rpartition(b"data: ")[2])["error"]["code"] == "stream_broken"
    assert line_of(keyed, headers["X-Request-Id"])["error"] == "stream_broken"


def test_a_client_that_leaves_frees_its_place(gateway):
    gateway.start(max_requests=1, queue_size=0)
    with contextlib.closing(gateway.connect()) as connection:
        with contextlib.closing(gateway.post(connection, "hold")):
            assert gateway.status() == 429
    wait_until(lambda: gateway.status() == 200, limit_seconds=30)
    left = wait_until(lambda: [x for x in gateway.request_lines() if x.get("error") == "client_left"])
    assert [line["status"] for line in left] == [200]


def test_a_withdrawn_key_stops_on_open_connections_and_the_other_goes_on(gateway):
    gateway.start(api_key_file=write_keys(gateway, f"search: {SEARCH}\nchat: {CHAT}\n"))
    streams = {key: gateway.hold(key=key) for key in (SEARCH, CHAT)}
    connections = {key: gateway.stack.enter_context(contextlib.closing(gateway.connect())) for key in streams}
    for key, connection in connections.items():
        gateway.post(connection, key=key).read()

    write_keys(gateway, f"chat: {CHAT}\n")
    gateway.restart()

    assert [gateway.post(connection, key=key).status for key, connection in connections.items()] == [401, 200]
    gateway.engine.release.set()
    assert streams[CHAT].read().endswith(END)
    with pytest.raises(Exception, match="IncompleteRead"):
        streams[SEARCH].read()


def test_a_restart_waits_for_a_model_whose_engine_answers_slowly_but_not_for_a_dead_one(gateway):
    slow, worker = gateway.add_engine("slow")
    slow.pages["/v1/models"] = '{"data":[{"id":"slow","owned_by":"vllm"}]}'
    slow.health_seconds = 3
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        dead = worker.model_copy(
            update={"id": "dead", "url": f"http://127.0.0.1:{reserved.getsockname()[1]}"}
        )
        gateway.write(DRIVER.render_workers([gateway.worker, worker, dead]))
        gateway.start()
        gateway.restart()
        assert gateway.send(model="slow", prompt="hi") == 200


def test_dialogues_stay_with_the_engine_that_has_their_prefix(gateway):
    other, worker = gateway.add_engine("second")
    gateway.write(DRIVER.render_workers([gateway.worker, worker]))
    gateway.start()
    for turns in range(1, 5):
        for topic in "abcdefghijklmnopqrstuvwx":
            messages = [
                {"role": "user", "content": topic * 500},
                *[{"role": "user", "content": "more"}] * turns,
            ]
            assert gateway.send("/v1/chat/completions", model="m", messages=messages) == 200
    topics = [{body["messages"][0]["content"][0] for body in each.bodies} for each in (gateway.engine, other)]
    assert all(topics)
    assert topics[0].isdisjoint(topics[1])


def test_new_prompts_take_turns_and_a_short_one_that_comes_again_finds_its_engine(gateway):
    engines = gateway.start_with(3)
    for prompt in [*"abcdef", *"fedcbaab"]:
        assert gateway.status(prompt) == 200
    assert sorted("".join(sorted({body["prompt"] for body in each.bodies})) for each in engines) == [
        "ad",
        "be",
        "cf",
    ]


def test_short_prompts_do_not_wait_behind_a_long_one(gateway):
    engines = gateway.start_with(3)
    connection = gateway.stack.enter_context(contextlib.closing(gateway.connect()))
    connection.request("POST", "/v1/completions", json.dumps({"tools": "x " * 200_000, "prompt": "slow"}))
    (busy,) = wait_until(lambda: [engine for engine in engines if engine.bodies])
    assert [gateway.status(f"short {number}") for number in range(12)] == [200] * 12
    assert len(busy.bodies) == 1


def test_a_billing_line_moves_no_session_and_reaches_no_engine(gateway):
    engines = gateway.start_with(4)
    for turn in range(5):
        for topic in "abc":
            line = f"x-anthropic-billing-header: cc_version=2.1.0; cch={topic}{turn};"
            system = [{"type": "text", "text": text} for text in (line, f"{topic} " * 2000)]
            assert gateway.send("/v1/messages", model="m", system=system, messages=[{}] * turn) == 200
    assert sorted(len(engine.bodies) for engine in engines) == [0, 5, 5, 5]
    assert {len(body["system"]) for engine in engines for body in engine.bodies} == {1}


def test_a_request_with_a_long_cookie_passes_without_it(keyed):
    take_requests(keyed)
    assert post(keyed, headers={"Cookie": "c" * 30_000}, model="m")[0] == 200
    assert [headers["Cookie"] for _, headers, _ in take_requests(keyed)] == [None]


def test_a_client_of_http_1_0_gets_a_stream_without_chunks(gateway):
    gateway.start()
    with socket.create_connection(("127.0.0.1", gateway.port), timeout=60) as client:
        client.sendall(b"POST /v1/completions HTTP/1.0\r\nContent-Length: 2\r\n\r\n{}")
        _, _, body = client.makefile("rb").read().partition(b"\r\n\r\n")
    assert body == b'data: {"choices":[{"text":"a"}]}\n\n' + END


PAGE = {"Origin": "https://chat.example"}
PREFLIGHT = PAGE | {
    "Access_Control_Request_Method": "POST",
    "Access_Control_Request_Headers": "authorization",
}


def test_a_page_in_a_browser_can_use_a_gateway_with_keys(keyed):
    answers = [
        keyed.request("OPTIONS", "/v1/chat/completions", **PREFLIGHT),
        keyed.request("GET", "/v1/models", X_Api_Key=CHAT, **PAGE),
        post(keyed, headers=PAGE, model="m"),
        post(keyed, headers=PAGE, key="wrong", model="m"),
    ]
    allowed = [(status, headers.get_all("Access-Control-Allow-Origin")) for status, headers, _ in answers]
    assert allowed == [(status, ["*"]) for status in (204, 200, 200, 401)]
    assert answers[0][1]["Access-Control-Allow-Headers"] == "authorization"


def test_no_foreign_page_can_use_a_gateway_without_keys(gateway):
    gateway.start()
    path = "/v1/completions"
    status, _, why = gateway.request("OPTIONS", path, **PREFLIGHT)
    assert (status, b"api_key_file" in why) == (403, True)
    # A browser sends this without a preflight.
    assert gateway.request("POST", path, b"{}", Content_Type="text/plain", **PAGE)[0] == 403
    assert gateway.engine.requests == []

    gateway.engine.scripts.append([b"HTTP/1.0 200 OK\r\nAccess-Control-Allow-Origin: *\r\n\r\n{}"])
    status, headers, _ = gateway.request("POST", path, b"{}", Content_Type="application/json", **PAGE)
    assert (status, headers["Access-Control-Allow-Origin"]) == (200, None)
