"""An engine's key covers all its routes, and only kvtierd empties its caches. Each engine is behind the real gateway."""

import contextlib
import http.client
import json
import re

import psutil
import pytest

from kvtierd.base.secrets.files import read_secret
from tests.engines.connector_lab import BLOCK_TOKENS, REQUEST_SECONDS, WITHOUT_GUARD, Wanted, prompt
from tests.engines.rank_lab import MODEL_NAME, RankLab, want_engine
from tests.guide import programs
from tests.support.demo_node import kvtierctl
from tests.support.environments import VLLM_ASCEND_0_13, environment
from tests.support.nodes import merge

KEY = "client-key-0123456789"
OTHER_KEY = "other-key-0123456789"
TOKEN = "hf_token0123456789"
METHODS = ("GET", "POST", "PUT", "DELETE", "OPTIONS")
UPGRADE = {
    "Connection": "Upgrade",
    "Upgrade": "websocket",
    "Sec-WebSocket-Version": "13",
    "Sec-WebSocket-Key": "MDEyMzQ1Njc4OWFiY2RlZg==",
}
COMPLETION = {"model": MODEL_NAME, "prompt": "a", "max_tokens": 1}
VLLM = {
    "args": {
        "served-model-name": MODEL_NAME,
        "enable-prefix-caching": True,
        "max-model-len": 1024,
        "allowed-origins": '["*"]',
        "middleware": "own_middleware.OwnMiddleware",
    }
}
SGLANG_MANAGING_PATHS = ("/flush_cache?timeout=10", "/hicache/storage-backend/clear", "/abort_request")
VLLM_KINDS = ("0.13-file", "0.23-variable-two-servers", "0.30-list-rank-servers", "cpu-args")

pytestmark = [pytest.mark.real, pytest.mark.release, pytest.mark.timeout(1500)]


def write_private(path, text):
    path.touch(mode=0o600)
    path.write_text(text)
    return path


def want(kind, directory):
    """Returns an engine that gets ``KEY`` in the way that its kind names."""
    config = write_private(directory / "options.yaml", f"api-key: {KEY}\n")
    keyed = {"api_key_file": directory / "key"}
    vllm = merge(VLLM, keyed)
    match kind:
        case "0.13-file":
            own = {"python": programs.vllm_python("1.3.0", directory), "model": programs.generated_model()}
            own["env"] = {"VLLM_CACHE_ROOT": environment(VLLM_ASCEND_0_13) / "cache"}
            return Wanted("e", "v023", settings=merge(vllm, own | {"args": {"config": config}}))
        case "0.23-variable-two-servers":
            own = {"args": {"api-server-count": 2}, "env": {"VLLM_API_KEY": KEY, "LAB_FORK": "0"}}
            return Wanted("e", "v023", settings=merge(vllm, own))
        case "0.30-list-rank-servers":
            return want_engine(
                "e", "async", 2, merge(vllm, {"args": {"api-key": [OTHER_KEY, KEY], "hf-token": TOKEN}})
            )
        case "0.30-args":
            return Wanted("e", "async", settings=merge(vllm, {"args": {"api-key": KEY}}))
        case "cpu-args":
            own = {"plugin": "vllm-cpu", "args": {"api-key": KEY}}
            return Wanted("e", "async", settings=merge(vllm, own))
    return want_engine("e", "sglang", 1, keyed | {"args": {"config": config}})


@contextlib.contextmanager
def running(kind, directory, *settings):
    gateway = {"gateway": {"api_key_file": write_private(directory / "key", KEY)}}
    with RankLab([want(kind, directory)], gateway, *settings, route_to_ranks="rank-servers" in kind) as lab:
        lab["e"].headers = lab.gateway.headers = bearer(KEY)
        yield lab


def bearer(key):
    return {"Authorization": f"Bearer {key}"}


def status_of(port, method, path, headers=None, body=None):
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=REQUEST_SECONDS)) as client:
        text = None if body is None else json.dumps(body)
        client.request(method, path, text, {"Content-Type": "application/json", **(headers or {})})
        return client.getresponse().status


def find_open_paths(port, routes, methods=METHODS):
    """Returns the paths that answer anything but 401 to a request without a key."""
    paths = {re.sub(r"\{.*?\}", "x", route) for route in routes}
    return {path for path in paths for method in methods if status_of(port, method, path) != 401}


def list_ports(engine):
    urls = engine.planned.talk.rank_urls.values()
    return [int(url.rpartition(":")[2]) for url in urls] or [engine.port]


def drawn_key(engine):
    return read_secret(
        engine.planned.talk.flush["L1+L2" if engine.connector == "sglang" else "L1"][0].bearer_file
    )


def count_l1_hits(lab, tokens):
    """Sends the prompt to the engine's first server, and returns how many of its tokens L1 had."""
    before = lab.observe("e").l1_hit_tokens or 0
    lab["e"].ask(tokens)
    lab["e"].wait_for_sample()
    return lab.observe("e").l1_hit_tokens - before


def assert_that_nothing_shows(engine, secrets):
    main = psutil.Process(engine.unit.pid)
    public = [engine.log(), engine.planned.model_dump_json()]
    public += [" ".join(process.cmdline()) for process in (main, *main.children(recursive=True))]
    assert [secret for secret in secrets if any(secret in text for text in public)] == []


def assert_that_kvtierd_works(lab):
    assert status_of(lab.gateway.port, "POST", "/v1/completions", bearer(KEY), COMPLETION) == 200
    models = json.loads(lab.gateway.request("GET", "/v1/models"))["data"]
    assert [model["id"] for model in models] == [MODEL_NAME]
    lab["e"].wait_for_proof("right")
    assert "from L3" in kvtierctl(lab.node, "verify", "e", "--yes")
    assert not [note for note in lab.node.status().notes if "has not loaded" in note]


class TestVllm:
    @pytest.fixture(scope="class", params=VLLM_KINDS)
    @classmethod
    def lab(cls, request, tmp_path_factory):
        with running(request.param, tmp_path_factory.mktemp("keys")) as started:
            yield started

    def test_every_route_but_health_and_metrics_asks_for_the_key(self, lab):
        routes = json.loads(lab["e"].request("GET", "/own/routes"))
        assert {"/invocations", "/tokenize", "/version"} <= set(routes)
        for port in list_ports(lab["e"]):
            assert find_open_paths(port, [*routes, "/health_x", "/metrics_x"]) == {"/health", "/metrics"}
            assert status_of(port, "POST", "/invocations", bearer(KEY), COMPLETION) == 200
            assert status_of(port, "POST", "/invocations", bearer(KEY[:-1]), COMPLETION) == 401
            assert status_of(port, "POST", "/invocations", bearer(drawn_key(lab["e"])), COMPLETION) == 401

    def test_a_browsers_preflight_and_the_operators_middleware_work(self, lab):
        preflight = {"Origin": "http://page.invalid", "Access-Control-Request-Method": "POST"}
        assert status_of(lab["e"].port, "OPTIONS", "/v1/completions", preflight) == 200
        assert status_of(lab["e"].port, "POST", "/v1/completions", {"X-Own-Key": KEY}, COMPLETION) == 200

    def test_only_the_drawn_key_empties_l1(self, lab):
        engine = lab["e"]
        tokens = prompt("emptied")
        engine.ask(tokens)
        engine.wait_for_sample()
        assert status_of(engine.port, "POST", "/reset_prefix_cache") == 401
        assert status_of(engine.port, "POST", "/reset_prefix_cache", bearer(KEY)) == 404
        assert count_l1_hits(lab, tokens) == 4 * BLOCK_TOKENS
        assert not lab.node.client.flush_engine("e").why_not
        assert count_l1_hits(lab, tokens) == 0

    def test_the_gateway_the_proof_and_verify_work(self, lab):
        assert_that_kvtierd_works(lab)

    def test_no_secret_is_in_a_command_line_the_plan_or_the_log(self, lab):
        engine = lab["e"]
        # Before 0.30, vLLM logs the keys that its config file has.
        keys = [] if "--config" in engine.planned.argv else [KEY, OTHER_KEY]
        assert_that_nothing_shows(engine, [*keys, TOKEN, drawn_key(engine)])


def test_control_without_the_guard_vllm_answers_without_its_key(tmp_path):
    with running("0.30-args", tmp_path, WITHOUT_GUARD) as lab:
        assert status_of(lab["e"].port, "POST", "/v1/completions", body=COMPLETION) == 401
        assert status_of(lab["e"].port, "POST", "/invocations", body=COMPLETION) == 200
        assert lab.find_notes("engine.key-partial")


class TestSglang:
    @pytest.fixture(scope="class")
    @classmethod
    def lab(cls, tmp_path_factory):
        with running("sglang", tmp_path_factory.mktemp("keys")) as started:
            yield started

    def test_every_route_but_health_and_metrics_asks_for_a_key(self, lab):
        engine = lab["e"]
        routes = [*json.loads(engine.request("GET", "/openapi.json"))["paths"], "/openapi.json", "/metrics"]
        assert {"/invocations", "/server_info", "/update_weights_from_disk"} <= set(routes)
        open_paths = find_open_paths(engine.port, routes, methods=("GET", "POST", "PUT", "DELETE"))
        assert open_paths == {"/health", "/health_generate", "/ready", "/metrics"}
        # SGLang lets OPTIONS pass, but no route takes it.
        assert {status_of(engine.port, "OPTIONS", path) for path in set(routes) - open_paths} == {405}
        assert status_of(engine.port, "GET", "/v1/realtime", UPGRADE) == 403
        assert status_of(engine.port, "GET", "/v1/realtime", UPGRADE | bearer(KEY)) == 101

    def test_only_the_drawn_key_manages_the_engine(self, lab):
        engine = lab["e"]
        tokens = prompt("emptied")
        engine.ask(tokens)
        for path in SGLANG_MANAGING_PATHS:
            assert status_of(engine.port, "POST", path, bearer(KEY), {}) == 401
        assert engine.ask(tokens).own_tokens[0] >= 4 * BLOCK_TOKENS
        assert not lab.node.client.flush_engine("e").why_not
        assert engine.ask(tokens).own_tokens == (0, 0)

    def test_the_gateway_the_proof_and_verify_work(self, lab):
        assert_that_kvtierd_works(lab)

    def test_no_secret_is_in_a_command_line_the_plan_the_log_or_the_servers_info(self, lab):
        engine = lab["e"]
        assert not engine.planned.secret_files  # so nothing has masked the log
        assert_that_nothing_shows(engine, [KEY, drawn_key(engine)])
        info = engine.request("GET", "/get_server_info").decode()
        assert KEY not in info
        assert drawn_key(engine) not in info


def test_control_without_the_patch_a_client_manages_sglang(tmp_path):
    with running("sglang", tmp_path, WITHOUT_GUARD) as lab:
        for path in SGLANG_MANAGING_PATHS:
            assert status_of(lab["e"].port, "POST", path, bearer(KEY), {}) == 200
