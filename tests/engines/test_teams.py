"""Teams behind the gateway, on real vLLM and SGLang: neither finds anything of the other, and each is counted."""

import concurrent.futures
import random
import re
import string
import tomllib
import urllib.request
from pathlib import Path

import pytest

from kvtierd.gateway.relay.routes import INFERENCE_ROUTES, TOKENIZER_ROUTES
from kvtierd.gateway.relay.salted_routes import list_unsalted_routes
from kvtierd.plan.samples import read_samples
from tests.engines.connector_lab import IN_ENGINE, ConnectorLab, Wanted
from tests.engines.handover_lab import HandoverLab
from tests.engines.handover_vllm_lab import VllmHandoverLab
from tests.engines.model_kinds import make_image_url
from tests.engines.vllm_cpu_client import Client
from tests.support import teams
from tests.support.demo_node import kvtierctl
from tests.support.environments import SGLANG, environment
from tests.support.gateway_lab import GATEWAY, wait_for_workers
from tests.support.nodes import gateway_ports, merge
from tests.support.relay_lab import Engine, EngineServer
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.release, pytest.mark.timeout(1500)]

MODEL = "tiny"
RED, BLUE = make_image_url(b"\xff\0\0"), make_image_url(b"\0\0\xff")
WITH_L1 = {"args": {"served-model-name": MODEL, "enable-prefix-caching": True}}
AGENT_PAGE = Path(__file__).parents[2] / "docs" / "agents.md"


def make_text(characters=700):
    """The generated models have a token for each byte."""
    return "".join(random.choices(string.ascii_letters, k=characters))


def chat(content):
    return [{"role": "user", "content": content}]


# By route, the request for a text.
GENERATING = {
    "/v1/chat/completions": lambda text: {"messages": chat(text), "max_tokens": 3},
    "/v1/completions": lambda text: {"prompt": text, "max_tokens": 3},
    "/v1/responses": lambda text: {"input": text, "max_output_tokens": 16},
    "/v1/messages": lambda text: {"messages": chat(text), "max_tokens": 3},
    "/generate": lambda text: {"text": text, "sampling_params": {"max_new_tokens": 3}},
    "/v1/chat/completions/batch": lambda text: {"messages": [chat(text)], "max_tokens": 3},
    "/generative_scoring": lambda text: {"query": text, "items": ["a"], "label_token_ids": [5, 6]},
}
POOLING = {
    "/v1/embeddings": ("embed", lambda text: {"input": text}),
    "/pooling": ("embed", lambda text: {"input": text, "task": "embed"}),
    "/classify": ("rerank", lambda text: {"input": text}),
    **dict.fromkeys(("/score", "/v1/score"), ("rerank", lambda text: {"text_1": text, "text_2": "a"})),
    **dict.fromkeys(
        ("/rerank", "/v1/rerank", "/v2/rerank"), ("rerank", lambda text: {"query": text, "documents": ["a"]})
    ),
}


class Teams:
    """A lab's gateway, as the teams use it."""

    def __init__(self, lab, model=MODEL):
        self.lab = lab
        self.model = model
        self.url = f"http://127.0.0.1:{lab.node.read_settings()['gateway']['port']}"

    def ask(self, team, route, body, **options):
        return teams.ask(self.url, team, route, {"model": self.model, "temperature": 0, **body}, **options)

    def line(self, answer):
        return teams.find_line(lambda: kvtierctl(self.lab.node, "logs", GATEWAY), answer)

    def count_hits(self, team, route, body):
        answer = self.ask(team, route, body)
        assert answer.status == 200, answer.text
        return self.line(answer)["cached_tokens"]

    def assert_apart(self, route, **fields):
        body = GENERATING[route](make_text()) | fields
        hits = [self.count_hits(team, route, body) for team in ("red", "red", "ally", "blue", "blue")]
        assert [count > 500 for count in hits] == [False, True, True, False, True], (route, hits)
        assert hits[0] == hits[3] == 0 or max(hits[0], hits[3]) < 30, "at most the chat template's start"


def start_lab(directory, wanted):
    gateway = gateway_ports() | {"api_key_file": teams.write_keys(directory / "keys")}
    return ConnectorLab(wanted, {"gateway": gateway, "policy": {"prove_hits": False}})


def read_counters(engine, *names):
    with urllib.request.urlopen(f"http://127.0.0.1:{engine.port}/metrics", timeout=30) as page:
        samples = read_samples(page.read().decode(), names)
    return [sum(each.value for each in samples.get(name, ())) for name in names]


def read_page_options(kind):
    """Returns the args that the page for agents gives an engine."""
    line = re.search(rf"^\| {kind} \| `(.*?)` \|", AGENT_PAGE.read_text(), re.MULTILINE)[1]
    return tomllib.loads(line)["args"]


@pytest.fixture(scope="module", params=["async", "sglang"])
def text_teams(request, tmp_path_factory):
    if request.param == "sglang":
        settings = {"args": {"served-model-name": MODEL, **read_page_options("SGLang")}}
    else:
        stored = {"args": read_page_options("vLLM"), "env": {"VLLM_ENABLE_RESPONSES_API_STORE": "1"}}
        settings = merge(WITH_L1, stored)
    with start_lab(tmp_path_factory.mktemp("teams"), [Wanted("e", request.param, settings=settings)]) as lab:
        wait_for_workers(lab.node, 1)
        yield Teams(lab)


def is_sglang(text_teams):
    return text_teams.lab["e"].connector == "sglang"


def list_generating_routes(text_teams):
    own = ["/generate"] if is_sglang(text_teams) else []
    return ["/v1/chat/completions", "/v1/completions", "/v1/responses", "/v1/messages", *own]


def test_each_route_keeps_teams_apart_or_is_refused(text_teams):
    for route in list_generating_routes(text_teams):
        text_teams.assert_apart(route)
    text_teams.assert_apart("/v1/completions", cache_salt="the same for all")
    kind, version = ("sglang", "1.0") if is_sglang(text_teams) else ("vllm", "0.30")
    for route in sorted(
        list_unsalted_routes(kind, version) - {"/v1/audio/transcriptions", "/v1/audio/translations"}
    ):
        assert text_teams.ask("red", route, {}).json["error"]["code"] == "route_not_private"
    passing = INFERENCE_ROUTES - list_unsalted_routes(kind, version) - TOKENIZER_ROUTES
    assert passing <= GENERATING.keys() | POOLING.keys(), "each of these has a test"
    if not is_sglang(text_teams):
        assert_apart_by_metrics(text_teams, text_teams.lab["e"], "/v1/chat/completions/batch")


def assert_apart_by_metrics(gateway, engine, route, make_body=None):
    body = (make_body or GENERATING[route])(make_text(400))
    has_hit = []
    for team in ("red", "red", "ally", "blue", "blue"):
        (before,) = read_counters(engine, "vllm:prefix_cache_hits_total")
        answer = gateway.ask(team, route, body)
        assert answer.status == 200, answer.text
        has_hit.append(read_counters(engine, "vllm:prefix_cache_hits_total") != [before])
    assert has_hit == [False, True, True, False, True], route


def test_the_pool_keeps_teams_apart_too(text_teams):
    engine = text_teams.lab["e"]
    body = GENERATING["/v1/completions"](make_text())

    def count_from_pool(team):
        if is_sglang(text_teams):
            engine.empty_own_tiers()
        else:
            (reset_key_file,) = (call.bearer_file for call in engine.planned.talk.flush["L1"])
            Client(engine.port, reset_key_file).flush_local()
        return text_teams.count_hits(team, "/v1/completions", body)

    assert count_from_pool("red") == 0
    wait_until(lambda: count_from_pool("red") > 500, 60, "the prompt is in the pool")
    assert (count_from_pool("ally") > 500, count_from_pool("blue")) == (True, 0)


def test_the_counted_tokens_are_the_engines_own_and_no_stream_gets_unasked_ones(text_teams):
    prefix = "sglang" if is_sglang(text_teams) else "vllm"
    names = (f"{prefix}:prompt_tokens_total", f"{prefix}:generation_tokens_total")
    before = read_counters(text_teams.lab["e"], *names)
    lines = []
    for route in list_generating_routes(text_teams):
        body = GENERATING[route](make_text())
        for is_streamed in (False, True):
            answer = text_teams.ask("red", route, body | {"stream": is_streamed})
            lines.append(line := text_teams.line(answer))
            assert (line["ttft_seconds"] is not None, line.get("miss")) == (
                is_streamed,
                None if is_streamed else "new",
            )
            if is_streamed and route.endswith("completions"):
                assert ("prompt_tokens" in answer.text, answer.text.endswith("}\n\ndata: [DONE]\n\n")) == (
                    False,
                    True,
                )
    counted = [sum(line[name] for line in lines) for name in ("prompt_tokens", "generated_tokens")]
    expected = [earlier + count for earlier, count in zip(before, counted, strict=True)]
    wait_until(
        lambda: read_counters(text_teams.lab["e"], *names) == expected, 10, f"the engine counts {expected}"
    )


def test_no_id_reaches_another_teams_request_or_response(text_teams):
    if is_sglang(text_teams):
        assert_requests_are_apart(text_teams)
    else:
        assert_stored_responses_are_apart(text_teams)


def assert_requests_are_apart(text_teams):
    """SGLang refuses the id of a running request, and so tells of it."""
    body = {"prompt": "a", "rid": "job", "max_tokens": 1}
    with concurrent.futures.ThreadPoolExecutor() as pool:
        long = pool.submit(
            text_teams.ask, "red", "/v1/completions", body | {"max_tokens": 1000, "ignore_eos": True}
        )
        wait_until(
            lambda: read_counters(text_teams.lab["e"], "sglang:num_running_reqs") == [1], 30, "it runs"
        )
        statuses = [text_teams.ask(team, "/v1/completions", body).status for team in ("blue", "red")]
    assert (statuses, long.result().json["usage"]["completion_tokens"]) == ([200, 400], 1000)


def assert_stored_responses_are_apart(text_teams):
    first = text_teams.ask(
        "red", "/v1/responses", {"input": "a secret", "max_output_tokens": 16, "store": True}
    )
    body = {"input": "go on", "max_output_tokens": 16, "previous_response_id": first.json["id"]}
    assert [text_teams.ask(team, "/v1/responses", body).status for team in ("red", "blue")] == [200, 404]
    engine_url = f"http://127.0.0.1:{text_teams.lab['e'].port}"
    assert teams.ask(engine_url, "", "/v1/responses", {"model": MODEL, **body}).status == 200, "the control"


def test_the_requests_of_the_page_for_agents(text_teams, monkeypatch):
    import anthropic
    import openai

    page = AGENT_PAGE.read_text()
    (program,) = re.findall(r"```python\n(.*?)```", page, re.DOTALL)
    monkeypatch.setenv("KVTIERD_KEY", teams.KEYS["red"])
    program = program.replace("https://gateway.example.com:8080", text_teams.url).replace(
        '"qwen3"', f'"{MODEL}"'
    )
    exec(program, {})
    schema = {"type": "object", "properties": {"command": {"type": "string"}}}
    # As Claude Code sends them.
    claude = anthropic.Anthropic(base_url=text_teams.url, auth_token=teams.KEYS["red"])
    request = {
        "model": MODEL,
        "system": [
            {"type": "text", "text": "x-anthropic-billing-header: cch=1;"},
            {"type": "text", "text": "Help."},
        ],
        "messages": chat("List the files."),
        "tools": [{"name": "Bash", "description": "Runs a command.", "input_schema": schema}],
    }
    assert claude.beta.messages.count_tokens(**request).input_tokens > 0
    with claude.beta.messages.stream(max_tokens=8, **request) as stream:
        assert stream.get_final_message().usage.output_tokens > 0
    # As Codex does.
    codex = openai.OpenAI(base_url=f"{text_teams.url}/v1", api_key=teams.KEYS["red"])
    events = codex.responses.create(
        model=MODEL,
        instructions="Help.",
        input=[
            {
                "type": "message",
                "role": "user",
                "content": [{"type": "input_text", "text": "List the files."}],
            }
        ],
        tools=[{"type": "function", "name": "shell", "parameters": schema, "strict": False}],
        tool_choice="auto",
        store=False,
        stream=True,
        max_output_tokens=16,
    )
    assert list(events)[-1].type in {"response.completed", "response.incomplete"}


def test_vllm_keeps_teams_apart_when_it_embeds_and_reranks(tmp_path):
    classifier = {
        "architectures": ["LlamaForSequenceClassification"],
        "classifier_from_token": ["n", "y"],
        "method": "from_2_way_softmax",
    }
    own = {"embed": {"runner": "pooling"}, "rerank": {"hf-overrides": classifier}}
    wanted = [
        Wanted(
            name,
            "async",
            model=name,
            settings=merge(WITH_L1, {"args": {"served-model-name": name, "l3": "off", **args}}),
        )
        for name, args in own.items()
    ]
    with start_lab(tmp_path, wanted) as lab:
        wait_for_workers(lab.node, 2)
        for route, (name, make_body) in POOLING.items():
            assert_apart_by_metrics(Teams(lab, name), lab[name], route, make_body)


def test_an_old_vllm_is_refused_the_route_on_which_it_would_share(tmp_path):
    with start_lab(tmp_path, [Wanted("e", "v023", settings=WITH_L1)]) as lab:
        wait_for_workers(lab.node, 1)
        gateway = Teams(lab)
        for route in ("/v1/chat/completions", "/v1/completions", "/v1/responses"):
            gateway.assert_apart(route)
        body = GENERATING["/v1/messages"](make_text())
        assert gateway.ask("red", "/v1/messages", body).json["error"]["code"] == "route_not_private"
        hits = []
        for salt in ("one", "another"):
            hits += read_counters(lab["e"], "vllm:prefix_cache_hits_total")
            teams.ask(
                f"http://127.0.0.1:{lab['e'].port}",
                "",
                "/v1/messages",
                body | {"model": MODEL, "cache_salt": salt},
            )
        assert read_counters(lab["e"], "vllm:prefix_cache_hits_total") > hits[-1:], "the control"


def test_a_uuid_names_only_the_teams_own_picture_and_no_url_is_fetched(tmp_path):
    # vLLM's environment is made for text. SGLang's is built on top of it, and has the one library that images need.
    for entry in environment(SGLANG).glob("lib/python*/site-packages/torchvision*"):
        (tmp_path / entry.name).symlink_to(entry)
    settings = merge(WITH_L1, {"env": {"PYTHONPATH": f"{IN_ENGINE}:{tmp_path}"}})
    with start_lab(tmp_path, [Wanted("e", "async", kind="vision", settings=settings)]) as lab:
        wait_for_workers(lab.node, 1)
        gateway = Teams(lab)

        def ask_about(team, url, **part):
            content = [
                {"type": "image_url", "image_url": {"url": url}, **part},
                {"type": "text", "text": "What?"},
            ]
            return gateway.ask(
                team, "/v1/chat/completions", {"messages": chat(content), "max_tokens": 1, "logprobs": True}
            )

        def look_at(team, url, **part):
            return round(
                ask_about(team, url, **part).json["choices"][0]["logprobs"]["content"][0]["logprob"], 3
            )

        red, blue = look_at("red", RED), look_at("red", BLUE)
        assert red != blue
        seen = [
            look_at(team, url, uuid="photo.png")
            for team, url in (("red", RED), ("blue", BLUE), ("ally", BLUE))
        ]
        assert seen == [red, blue, red]

        with EngineServer(("127.0.0.1", 0), Engine) as server:  # it accepts nothing, so a fetch would hang
            for url in (f"http://127.0.0.1:{server.server_port}/a.png", f"file://{tmp_path}/a.png"):
                assert ask_about("red", url).json["error"]["code"] == "media_not_allowed"


@pytest.mark.parametrize("make_lab", [VllmHandoverLab, HandoverLab])
def test_a_handover_keeps_teams_apart(make_lab, tmp_path):
    lab = make_lab({"policy": {"prove_hits": False}})
    for node in lab.cluster.nodes.values():
        node.configure({"gateway": {"api_key_file": teams.write_keys(tmp_path / "keys")}})
    with lab:
        gateway = Teams(lab, lab.node.read_settings()["engine"]["decode"]["args"]["served-model-name"])
        gateway.assert_apart("/v1/completions")
        gateway.assert_apart("/v1/chat/completions", stream=True)
