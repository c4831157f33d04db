"""What a real vLLM or SGLang answers at its own port, the gateway answers alike.

Each node has an engine that chats and has an adapter, one that embeds and one that reranks. Every request goes to its
engine and then through the gateway, with the ``openai`` client, the ``anthropic`` client or by hand.
"""

import contextlib
import dataclasses
import http.client
import json
import re
import shutil
from collections.abc import Callable

import anthropic
import openai
import pytest

from tests.engines.connector_lab import IN_ENGINE, READY_SECONDS, REQUEST_SECONDS, engine_settings_of
from tests.engines.model_kinds import model_of_kind
from tests.engines.reference_model import LOGPROB_TOLERANCE
from tests.engines.vllm_cpu_client import ONE_PROCESS, SMALL_ENGINE
from tests.support.certificates import write_server_certificate
from tests.support.demo_node import kvtierctl
from tests.support.environments import SGLANG, VLLM_CPU, make_model, python_of
from tests.support.gateway_lab import GatewayNode, wait_for_workers
from tests.support.nodes import merge
from tests.support.waiting import wait_until

KEY = "client-key-0123456789"
CONTEXT_TOKENS = 512
ENGINE_OF_MODEL = {"chat": "ref", "embed": "ref2", "rerank": "ref3"}
# SGLang takes a model for a reranker if its template has this sentence.
RERANK_TEMPLATE = (
    'The answer can only be "yes" or "no".\n{% for m in messages %}{{ m["content"] }}\n{% endfor %}'
)
CHAT_TEMPLATE = (
    "{% if tools %}{{ tools | tojson }}\n{% endif %}"
    "{% if enable_thinking is false %}Answer at once.\n{% endif %}"
    "{% for m in messages %}{{ m['role'] }}: {{ m['content'] }}\n{% endfor %}"
)
# Ids and times. An event's number depends on how many tokens the engine has put into each event before it.
VARYING_FIELD = re.compile(
    r"(item_|request_)?id|created|\w+_(at|ts|time|latency)|decode_throughput|sequence_number"
)
# SGLang reports each of these times only if its clocks happen to be in order.
PHASE_FIELDS = {"before_queue", "other_queue", "storage_prefetch_wait", "prefill_latency", "after_prefill"}

pytestmark = [pytest.mark.real, pytest.mark.release, pytest.mark.timeout(1500)]


# -- the nodes


def vllm_engines(chat_template):
    """Returns the settings of all three engines, and the args of each."""
    common = merge(SMALL_ENGINE, {"python": python_of(VLLM_CPU), **ONE_PROCESS})
    common = merge(common, {"args": {"max-model-len": CONTEXT_TOKENS, "enable-prefix-caching": False}})
    chat = {
        "chat-template": chat_template,
        "enable-lora": True,
        "lora-modules": [f"tuned={model_of_kind('adapter-1')}"],
        "enable-auto-tool-choice": True,
        "tool-call-parser": "hermes",
    }
    classifier = {
        "architectures": ["LlamaForSequenceClassification"],
        "classifier_from_token": ["n", "y"],
        "method": "from_2_way_softmax",
    }
    embed = {"runner": "pooling", "hf-overrides": {"is_matryoshka": True}}
    return common, {"chat": chat, "embed": embed, "rerank": {"hf-overrides": classifier}}


def sglang_engines(chat_template):
    """Returns the settings of all three engines, and the args of each."""
    own = {
        "args": {"context-length": CONTEXT_TOKENS, "disable-radix-cache": True},
        "env": {"LAB_FORK": "1", "PYTHONPATH": IN_ENGINE},
    }
    rerank_template = chat_template.with_name("rerank.jinja")
    rerank_template.write_text(RERANK_TEMPLATE)
    chat = {
        "chat-template": chat_template,
        "enable-lora": True,
        "lora-paths": [f"tuned={model_of_kind('adapter-1')}"],
        "lora-backend": "torch_native",
        "tool-call-parser": "qwen",
    }
    embed = {"is-embedding": True, "json-model-override-args": {"is_matryoshka": True}}
    args = {"chat": chat, "embed": embed, "rerank": {"chat-template": rerank_template}}
    return merge(engine_settings_of(SGLANG), own), args


def add_tokens_for_yes_and_no(model):
    """SGLang's reranker compares their probabilities. The model has spare rows for them."""
    file = model / "tokenizer.json"
    tokenizer = json.loads(file.read_text())
    first_id = len(tokenizer["model"]["vocab"])
    template = tokenizer["added_tokens"][0] | {"special": False}
    for token_id, word in enumerate(("yes", "no"), first_id):
        tokenizer["added_tokens"].append(template | {"id": token_id, "content": word})
    file.write_text(json.dumps(tokenizer))


def make_node(make_engines, directory):
    """The engines have no cache, since a hit would show in the second answer. Only the gateway asks for a key."""
    key_file = directory / "key"
    key_file.touch(mode=0o600)
    key_file.write_text(KEY)
    chat_template = directory / "chat.jinja"
    chat_template.write_text(CHAT_TEMPLATE)
    common, args_of_model = make_engines(chat_template)
    weights = make_model(directory / "weights")
    add_tokens_for_yes_and_no(weights)
    engines = {}
    for model, args in args_of_model.items():
        engines[ENGINE_OF_MODEL[model]] = {
            "model": shutil.copytree(weights, directory / model),
            "args": {"served-model-name": model, "l3": "off", **args},
        }
        if "devices" in common:
            engines[ENGINE_OF_MODEL[model]]["devices"] = [len(engines) - 1]
    settings = {"engine": engines, "gateway": {"api_key_file": key_file}}
    return GatewayNode(settings, engine=common, count=len(engines), ready_seconds=READY_SECONDS)


def keep_only_the_chat_engine(node):
    others = [name for model, name in ENGINE_OF_MODEL.items() if model != "chat"]
    node.configure({"engine": dict.fromkeys(others)})
    kvtierctl(node, "apply")
    wait_for_workers(node, 1)
    client = openai.OpenAI(base_url=f"{node.url}/v1", api_key=KEY)
    # Their names are known until they have stopped.
    wait_until(lambda: {model.id for model in client.models.list()} == {"chat", "tuned"}, limit_seconds=90)


# -- the three clients


@dataclasses.dataclass(frozen=True)
class Reply:
    """``body`` is the JSON of the answer, or what ``join_stream`` makes of its events."""

    status: int
    media_type: str
    body: object


@dataclasses.dataclass(frozen=True)
class Case:
    """A request, the model whose engine it is for, and the status that this engine must give it."""

    send: Callable[[str], Reply]
    model: str
    status: int


def take_text(event):
    """Removes the generated text from an event of any API. Returns it, and whether the event says anything else."""
    match event:
        case {"type": "response.output_text.delta", "delta": text}:
            return text, False
        case {"type": "content_block_delta", "delta": {"text": text}}:
            return text, False
        case {"choices": [{"delta": delta} as choice]}:
            text = delta.pop("content", None) or ""
            return text, bool(choice.get("finish_reason")) or any(delta.values())
        case {"choices": [{"text": _} as choice]}:
            return choice.pop("text"), bool(choice.get("finish_reason"))
    return "", True


def join_stream(events):
    """Returns a stream's text and its other events. A busy engine puts several tokens into one event."""
    joined = {"text": "", "events": []}
    for event in events:
        text, says_more = take_text(event)
        joined["text"] += text
        if says_more:
            joined["events"].append(event)
    return joined


def read_event(line):
    """Returns the JSON of a line of a stream, or the line itself if it has none."""
    return json.loads(line.removeprefix("data: ")) if line.startswith("data: {") else line


def media_type_of(headers):
    return headers["Content-Type"].partition(";")[0]


def by_hand(path, body, *, model=None, status=200, more_headers=None):
    def send(url):
        headers = {"Content-Type": "application/json", "Authorization": f"Bearer {KEY}"} | (
            more_headers or {}
        )
        scheme, _, address = url.partition("://")
        connect = http.client.HTTPSConnection if scheme == "https" else http.client.HTTPConnection
        connection = connect(address, timeout=REQUEST_SECONDS)
        with contextlib.closing(connection):
            connection.request("POST", path, json.dumps(body), headers)
            response = connection.getresponse()
            text = response.read().decode()
        media_type = media_type_of(response.headers)
        if media_type != "text/event-stream":
            return Reply(response.status, media_type, json.loads(text))
        lines = [line for line in text.split("\n") if line not in {"", "event: content_block_delta"}]
        return Reply(response.status, media_type, join_stream(map(read_event, lines)))

    return Case(send, model or body["model"], status)


def call_client(client, method, fields):
    """Calls a method such as "chat.completions.create" of either client library."""
    with client:
        function = client.with_raw_response
        for name in method.split("."):
            function = getattr(function, name)
        try:
            response = function(**fields)
        except (openai.APIStatusError, anthropic.APIStatusError) as error:
            return Reply(error.status_code, media_type_of(error.response.headers), error.response.json())
        parsed = response.parse()
        if fields.get("stream"):
            body = join_stream(event.to_dict(warnings=False) for event in parsed)
        else:
            body = parsed.to_dict(warnings=False)
        return Reply(response.status_code, media_type_of(response.headers), body)


def by_openai(method, *, status=200, **fields):
    def send(url):
        client = openai.OpenAI(base_url=f"{url}/v1", api_key=KEY, max_retries=0, timeout=REQUEST_SECONDS)
        return call_client(client, method, fields)

    return Case(send, fields["model"] if fields.get("model") in ENGINE_OF_MODEL else "chat", status)


def by_anthropic(method, *, status=200, key_as="api_key", **fields):
    """``key_as`` is "api_key" for the header x-api-key, or "auth_token" for a bearer token."""

    def send(url):
        client = anthropic.Anthropic(base_url=url, max_retries=0, timeout=REQUEST_SECONDS, **{key_as: KEY})
        return call_client(client, method, {"model": "chat", "messages": DIALOGUE, **fields})

    return Case(send, "chat", status)


# -- the requests

QUESTION = "Which river is the longest?"
DIALOGUE = [{"role": "user", "content": QUESTION}]
TOKEN_IDS = [40, 41, 70, 71, 72]
DOCUMENTS = ["The Nile is long.", "Bread needs flour.", "Der Fluß ist 6650 km lang."]
LONG_TEXT = "a" * 2 * CONTEXT_TOKENS
GREEDY = {"max_tokens": 8, "temperature": 0}
WITH_USAGE = {"stream": True, "stream_options": {"include_usage": True}}
# Its keys are not in the alphabet's order, and their order reaches the prompt.
SCHEMA = {
    "type": "object",
    "properties": {"wide": {"type": "boolean"}, "deep": {"type": "boolean"}},
    "required": ["wide", "deep"],
    "additionalProperties": False,
}
TOOL = {"type": "function", "function": {"name": "measure", "parameters": SCHEMA}}
NO_THINKING = {"chat_template_kwargs": {"enable_thinking": False}}
RERANKING = {"model": "rerank", "query": QUESTION, "documents": DOCUMENTS}
GENERATION = {"text": QUESTION, "sampling_params": {"max_new_tokens": 8, "temperature": 0}}
SCORING = {"query": QUESTION, "items": DOCUMENTS, "label_token_ids": TOKEN_IDS[:2]}


def chat(**fields):
    return by_openai("chat.completions.create", **{"model": "chat", "messages": DIALOGUE, **GREEDY, **fields})


def complete(**fields):
    return by_openai("completions.create", **{"model": "chat", "prompt": QUESTION, **GREEDY, **fields})


def respond(**fields):
    usual = {"model": "chat", "input": QUESTION, "max_output_tokens": 16, "temperature": 0}
    return by_openai("responses.create", **usual | fields)


def message(**fields):
    return by_anthropic("messages.create", **{"max_tokens": 8, "extra_body": {"temperature": 0}, **fields})


def embed(**fields):
    return by_openai("embeddings.create", **{"model": "embed", "input": QUESTION, **fields})


COMMON_CASES = {
    "chat": chat(),
    "chat-stream": chat(**WITH_USAGE),
    "chat-stream-by-hand": by_hand(
        "/v1/chat/completions", {"model": "chat", "messages": DIALOGUE, **GREEDY, **WITH_USAGE}
    ),
    "chat-logprobs": chat(logprobs=True, top_logprobs=2),
    "chat-tools": chat(tools=[TOOL], logprobs=True),
    "chat-empty-list-of-stops": chat(stop=[]),
    "chat-template-fields": chat(extra_body=NO_THINKING),
    "chat-not-ascii": chat(
        messages=[{"role": "user", "content": [{"type": "text", "text": "长江 🌊\u2028"}]}]
    ),
    "chat-empty-text": chat(messages=[{"role": "user", "content": ""}]),
    "chat-unknown-field": chat(extra_body={"of_a_later_version": {"n": 2**70}}),
    "chat-too-long": chat(messages=[{"role": "user", "content": LONG_TEXT}], status=400),
    "chat-too-long-stream": chat(messages=[{"role": "user", "content": LONG_TEXT}], stream=True, status=400),
    "chat-without-messages": by_hand("/v1/chat/completions", {"model": "chat"}, status=400),
    "completion": complete(logprobs=1),
    "completion-stream": complete(**WITH_USAGE),
    "completion-default-length": complete(max_tokens=openai.omit),
    "completion-two-prompts": complete(prompt=[QUESTION, DOCUMENTS[0]]),
    "completion-token-ids": complete(prompt=TOKEN_IDS),
    "completion-for-evaluation": complete(prompt=[TOKEN_IDS], max_tokens=1, echo=True, logprobs=10),
    "completion-bad-top-p": complete(temperature=1, top_p=7, status=400),
    "tokenize": by_hand("/tokenize", {"model": "chat", "prompt": QUESTION}),
    "tokenize-dialogue": by_hand("/tokenize", {"model": "chat", "messages": DIALOGUE}),
    "detokenize": by_hand("/detokenize", {"model": "chat", "tokens": TOKEN_IDS}),
    "response": respond(),
    "response-stream": respond(stream=True),
    "response-of-an-agent": respond(instructions="Be brief.", tools=[], tool_choice="auto", store=False),
    "response-template-fields": respond(extra_body=NO_THINKING),
    "message": message(),
    "message-bearer": message(key_as="auth_token", system="Be brief."),
    "message-stream": message(stream=True),
    "message-stream-by-hand": by_hand(
        "/v1/messages", {"model": "chat", "messages": DIALOGUE, **GREEDY, "stream": True}
    ),
    "message-count-tokens": by_anthropic("messages.count_tokens"),
    "message-too-long": message(messages=[{"role": "user", "content": LONG_TEXT}], status=400),
    "embedding": embed(),
    "embedding-floats": embed(input=DOCUMENTS, encoding_format="float"),
    "embedding-token-ids": embed(input=[TOKEN_IDS]),
    "embedding-dimensions": embed(dimensions=32),
    "embedding-too-long": embed(input=LONG_TEXT, status=400),
    "rerank": by_hand("/v1/rerank", RERANKING),
    "rerank-best-two": by_hand("/v1/rerank", RERANKING | {"top_n": 2}),
}

VLLM_CASES = COMMON_CASES | {
    "adapter-chat": chat(model="tuned", logprobs=True),
    "adapter-stream": complete(model="tuned", **WITH_USAGE),
    "adapter-response": respond(model="tuned"),
    "adapter-message": message(model="tuned"),
    "chat-top-k-0": chat(temperature=1, seed=1, extra_body={"top_k": 0}),
    "chat-default-sampling": chat(temperature=openai.omit, seed=1, n=2),
    "chat-choice": chat(extra_body={"structured_outputs": {"choice": ["Nile", "Amazon"]}}),
    "chat-token-ids-back": chat(extra_body={"return_token_ids": True, "min_tokens": 0, "cache_salt": "a"}),
    "chat-batch": by_hand("/v1/chat/completions/batch", {"model": "chat", "messages": [DIALOGUE], **GREEDY}),
    "generative-score": by_hand("/generative_scoring", SCORING | {"model": "chat"}),
    "completion-top-k-0": complete(temperature=1, seed=1, extra_body={"top_k": 0}),
    "completion-truncated": complete(prompt=LONG_TEXT, extra_body={"truncate_prompt_tokens": 8}),
    "completion-only-the-prompt": complete(max_tokens=0, echo=True, logprobs=1),
    "response-defaults": respond(temperature=openai.omit, extra_body={"seed": 1}),
    "response-own-fields": respond(
        temperature=1, extra_body={"seed": 1, "top_k": 0, "repetition_penalty": 1.5, "cache_salt": "a"}
    ),
    "embedding-truncated": embed(extra_body={"truncate_prompt_tokens": 8}),
    "embedding-truncated-long": embed(input=LONG_TEXT, extra_body={"truncate_prompt_tokens": 128}),
    "embedding-truncated-left": embed(extra_body={"truncate_prompt_tokens": 8, "truncation_side": "left"}),
    "embedding-no-activation": embed(extra_body={"use_activation": False}),
    "embedding-half-precision": embed(encoding_format="base64", extra_body={"embed_dtype": "float16"}),
    "embedding-other-fields": embed(
        extra_body={"add_special_tokens": False, "priority": 0, "cache_salt": "a"}
    ),
    "embedding-dialogue": by_hand("/v1/embeddings", {"model": "embed", "messages": DIALOGUE}),
    "embedding-cohere": by_hand("/v2/embed", {"model": "embed", "texts": DOCUMENTS}),
    "pooling": by_hand("/pooling", {"model": "embed", "input": QUESTION, "task": "embed"}),
    "rerank-short-path": by_hand("/rerank", RERANKING),
    "rerank-v2": by_hand("/v2/rerank", RERANKING),
    "rerank-truncated": by_hand("/v1/rerank", RERANKING | {"truncate_prompt_tokens": 32}),
    "score": by_hand("/v1/score", {"model": "rerank", "text_1": QUESTION, "text_2": DOCUMENTS}),
    "score-short-path": by_hand("/score", {"model": "rerank", "text_1": QUESTION, "text_2": DOCUMENTS[0]}),
    "classify": by_hand("/classify", {"model": "rerank", "input": QUESTION}),
}

SGLANG_CASES = COMMON_CASES | {
    "adapter-chat": chat(model="chat:tuned", logprobs=True),
    "adapter-stream": complete(model="chat:tuned", **WITH_USAGE),
    "adapter-by-its-listed-name": chat(model="tuned", logprobs=True),
    "adapter-by-field": chat(logprobs=True, extra_body={"lora_path": "tuned"}),
    "chat-top-k-1": chat(temperature=1, n=2, extra_body={"top_k": 1}),
    "chat-top-k-0": chat(temperature=1, extra_body={"top_k": 0}, status=400),
    "tokenize-v1": by_hand("/v1/tokenize", {"model": "chat", "prompt": DOCUMENTS}),
    "detokenize-v1": by_hand("/v1/detokenize", {"model": "chat", "tokens": TOKEN_IDS}),
    "model": by_openai("models.retrieve", model="chat"),
    "rerank-without-documents": by_hand("/v1/rerank", RERANKING | {"return_documents": False}),
    "score": by_hand("/v1/score", SCORING | {"model": "rerank"}),
    "generate": by_hand("/generate", GENERATION | {"model": "chat"}),
    "decision": by_hand(
        "/v1/decisions",
        {
            "model": "chat",
            "input": DOCUMENTS[0],
            "questions": [{"id": "a", "type": "yes_no", "question": "Is it a river?"}],
        },
    ),
    "encode": by_hand("/encode", {"model": "embed", "text": QUESTION}),
}

# For a gateway with one model.
COMMON_NAMELESS_CASES = {
    "chat": by_hand("/v1/chat/completions", {"messages": DIALOGUE, **GREEDY}, model="chat"),
    "completion-stream": by_hand(
        "/v1/completions", {"prompt": QUESTION, **GREEDY, **WITH_USAGE}, model="chat"
    ),
    "tokenize": by_hand("/tokenize", {"prompt": QUESTION}, model="chat"),
    "detokenize": by_hand("/detokenize", {"tokens": TOKEN_IDS}, model="chat"),
}
SGLANG_NAMELESS_CASES = COMMON_NAMELESS_CASES | {
    "generate": by_hand("/generate", GENERATION, model="chat"),
    "score": by_hand("/v1/score", SCORING, model="chat"),
}


# -- the comparison


def flatten(value, place="body"):
    """Returns each value within the JSON by its place. Of an id or a time, only the type counts."""
    if not value or not isinstance(value, dict | list):
        return {place: value}
    leaves = {}
    for key, item in value.items() if isinstance(value, dict) else enumerate(value):
        if key in PHASE_FIELDS:
            continue
        if VARYING_FIELD.fullmatch(str(key)):
            leaves[f"{place}.{key}"] = type(item).__name__
        else:
            leaves |= flatten(item, f"{place}.{key}")
    return leaves


def find_differences(first, second):
    """Returns both values of each place that differs. Batches of another size round differently."""
    leaves = [flatten(dataclasses.asdict(reply), "reply") for reply in (first, second)]
    differences = {}
    for place in leaves[0] | leaves[1]:
        one, other = (each.get(place, "<absent>") for each in leaves)
        if isinstance(one, float) and isinstance(other, float):
            is_equal = abs(one - other) <= LOGPROB_TOLERANCE
        else:
            is_equal = type(one) is type(other) and one == other
        if not is_equal:
            differences[place] = (one, other)
    return differences


def engine_url(node, model):
    return node.engines[ENGINE_OF_MODEL[model]]


def assert_equal_answers(node, case):
    direct = case.send(engine_url(node, case.model))
    assert direct.status == case.status, f"the engine itself answers {direct}"

    relayed = case.send(node.url)

    assert relayed.status == direct.status, relayed
    assert find_differences(direct, relayed) == {}


def list_models(url):
    """Returns the entries of /v1/models by their id."""
    reply = by_openai("models.list").send(url)
    assert reply.status == 200, reply
    return {entry["id"]: entry for entry in reply.body["data"]}


def assert_equal_lists_of_models(node):
    direct = {}
    for model in ENGINE_OF_MODEL:
        direct |= list_models(engine_url(node, model))

    relayed = list_models(node.url)

    assert sorted(relayed) == ["chat", "embed", "rerank", "tuned"]
    assert relayed["chat"]["max_model_len"] == CONTEXT_TOKENS
    assert flatten(relayed) == flatten(direct)


def assert_only_the_engine_takes(node, case, status, code):
    direct = case.send(engine_url(node, case.model))
    assert direct.status == case.status, f"the engine itself answers {direct}"

    refusal = case.send(node.url)

    assert refusal.status == status, refusal
    assert refusal.body["error"]["code"] == code


def assert_nameless_requests_get_equal_answers(node, cases):
    keep_only_the_chat_engine(node)
    for case in cases.values():
        assert_equal_answers(node, case)


def assert_equal_answers_over_tls(node, monkeypatch):
    certificate, key = write_server_certificate(node.directory / "tls")
    node.configure({"gateway": {"tls_cert_file": str(certificate), "tls_key_file": str(key)}})
    retired = [word for model in ENGINE_OF_MODEL for word in ("--retire", model)]
    kvtierctl(node, "apply", *retired, "--wait", "--window", "0")
    monkeypatch.setenv("SSL_CERT_FILE", str(certificate))
    monkeypatch.setattr(node, "url", node.url.replace("http://127.0.0.1", "https://localhost"))
    for case in COMMON_CASES.values():
        if case.model == "chat":
            assert_equal_answers(node, case)


class TestVllm:
    @pytest.fixture(scope="class")
    @classmethod
    def node(cls, tmp_path_factory):
        with make_node(vllm_engines, tmp_path_factory.mktemp("vllm")) as started:
            yield started

    @pytest.mark.parametrize("name", VLLM_CASES)
    def test_the_answers_are_equal(self, node, name):
        assert_equal_answers(node, VLLM_CASES[name])

    def test_the_models_and_the_adapter_are_listed_as_by_their_engines(self, node):
        assert_equal_lists_of_models(node)

    @pytest.mark.parametrize(
        ("name", "without_its_field", "place"),
        [
            ("adapter-chat", "chat-logprobs", "choices.0.logprobs.content.0.logprob"),
            ("chat-template-fields", "chat", "usage.prompt_tokens"),
            ("response-template-fields", "response", "usage.input_tokens"),
            ("embedding-truncated", "embedding", "usage.prompt_tokens"),
            ("embedding-truncated-left", "embedding-truncated", "data.0.embedding.0"),
            ("embedding-no-activation", "embedding", "data.0.embedding.0"),
        ],
    )
    def test_control_a_dropped_field_would_show(self, node, name, without_its_field, place):
        url = engine_url(node, VLLM_CASES[name].model)
        replies = [VLLM_CASES[each].send(url) for each in (name, without_its_field)]
        assert f"reply.body.{place}" in find_differences(*replies)

    @pytest.mark.parametrize("field", ["kv_transfer_params", "ec_transfer_params"])
    def test_no_client_sets_a_field_of_a_handover(self, node, field):
        assert_only_the_engine_takes(node, chat(extra_body={field: {}}), 400, "handover_field")

    def test_a_route_that_is_not_listed_does_not_pass(self, node):
        case = by_hand("/invocations", {"model": "chat", "messages": DIALOGUE, **GREEDY})
        assert_only_the_engine_takes(node, case, 404, "route_not_found")

    def test_a_request_needs_no_model_if_there_is_only_one(self, node):
        """It comes late, since it removes two engines."""
        assert_nameless_requests_get_equal_answers(node, COMMON_NAMELESS_CASES)

    def test_the_answers_are_equal_over_tls(self, node, monkeypatch):
        """It comes last, since it changes the gateway's scheme."""
        assert_equal_answers_over_tls(node, monkeypatch)


class TestSglang:
    @pytest.fixture(scope="class")
    @classmethod
    def node(cls, tmp_path_factory):
        with make_node(sglang_engines, tmp_path_factory.mktemp("sglang")) as started:
            yield started

    @pytest.mark.parametrize("name", SGLANG_CASES)
    def test_the_answers_are_equal(self, node, name):
        assert_equal_answers(node, SGLANG_CASES[name])

    def test_the_models_and_the_adapter_are_listed_as_by_their_engines(self, node):
        assert_equal_lists_of_models(node)

    @pytest.mark.parametrize(
        ("name", "without_its_field", "place"),
        [
            ("adapter-chat", "chat-logprobs", "choices.0.logprobs.content.0.logprob"),
            ("adapter-by-field", "chat-logprobs", "choices.0.logprobs.content.0.logprob"),
            ("chat-template-fields", "chat", "usage.prompt_tokens"),
        ],
    )
    def test_control_a_dropped_field_would_show(self, node, name, without_its_field, place):
        url = engine_url(node, SGLANG_CASES[name].model)
        replies = [SGLANG_CASES[each].send(url) for each in (name, without_its_field)]
        assert f"reply.body.{place}" in find_differences(*replies)

    @pytest.mark.parametrize(
        ("fields", "headers"),
        [
            ({"bootstrap_room": 1}, {}),
            ({"encoder_urls": []}, {}),
            ({"need_wait_for_mm_inputs": False}, {}),
            ({}, {"X-Override-Bootstrap-Room": "1"}),
        ],
    )
    def test_no_client_sets_a_field_of_a_handover(self, node, fields, headers):
        case = by_hand("/generate", GENERATION | fields | {"model": "chat"}, more_headers=headers)
        assert_only_the_engine_takes(node, case, 400, "handover_field")

    def test_a_route_that_is_not_listed_does_not_pass(self, node):
        case = by_hand("/invocations", {"model": "chat", "messages": DIALOGUE, **GREEDY})
        assert_only_the_engine_takes(node, case, 404, "route_not_found")

    def test_a_request_needs_no_model_if_there_is_only_one(self, node):
        """It comes late, since it removes two engines."""
        assert_nameless_requests_get_equal_answers(node, SGLANG_NAMELESS_CASES)

    def test_the_answers_are_equal_over_tls(self, node, monkeypatch):
        """It comes last, since it changes the gateway's scheme."""
        assert_equal_answers_over_tls(node, monkeypatch)
