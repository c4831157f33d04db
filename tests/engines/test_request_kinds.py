"""Sends each kind of request twice to an engine with the pool and to one without, and compares the answers."""

import contextlib
import http.client
import json
import random
import string
import uuid

import pytest

from tests.engines.connector_lab import BLOCK_TOKENS, IN_ENGINE, ConnectorLab, Wanted, prompt
from tests.engines.connector_load import wait_for_whole_hit
from tests.engines.model_kinds import make_image_url, model_of_kind
from tests.engines.reference_model import LOGPROB_TOLERANCE
from tests.support.environments import SGLANG, environment
from tests.support.nodes import merge

COMPLETIONS = "/v1/completions"
CHAT = "/v1/chat/completions"
TOOL = {
    "type": "function",
    "function": {"name": "look_up", "parameters": {"type": "object", "properties": {}}},
}
TEMPLATE = (
    "{% if tools %}{{ tools | tojson }}\n{% endif %}"
    "{% for m in messages %}{{ m['role'] }}: {{ m['content'] }}\n{% endfor %}"
)

pytestmark = [pytest.mark.real, pytest.mark.release, pytest.mark.timeout(1500)]


def make_lab(connector, settings, kind=""):
    settings = merge(settings, {"args": {"served-model-name": "base"}})
    without_pool = merge(settings, {"args": {"l3": "off"}})
    return ConnectorLab(
        [
            Wanted("pool", connector, kind=kind, settings=settings),
            Wanted("plain", connector, kind=kind, settings=without_pool),
        ]
    )


@pytest.fixture(scope="module", params=["async", "sglang"])
def lab(request, tmp_path_factory):
    template = tmp_path_factory.mktemp("template") / "chat.jinja"
    template.write_text(TEMPLATE)
    adapters = [f"tuned={model_of_kind('adapter-1')}"]
    if request.param == "sglang":
        args = {"lora-paths": adapters, "lora-backend": "torch_native", "tool-call-parser": "qwen"}
    else:
        args = {"lora-modules": adapters, "enable-auto-tool-choice": True, "tool-call-parser": "hermes"}
    with make_lab(
        request.param, {"args": {"enable-lora": True, "chat-template": template, **args}}
    ) as started:
        yield started


def make_text(blocks=4):
    """A letter is a token."""
    return "".join(random.choices(string.ascii_letters, k=blocks * BLOCK_TOKENS + 8))


def flatten(value):
    if isinstance(value, dict):
        value = [*sorted(value), *(value[key] for key in sorted(value))]
    return [leaf for item in value for leaf in flatten(item)] if isinstance(value, list) else [value]


def compare(lab, path, **fields):
    """Asserts that both engines give the same choices. Returns the number of blocks that came from the pool."""
    logprobs = True if path == CHAT else 1
    body = {
        "model": "base",
        "max_tokens": 4,
        "temperature": 0,
        "ignore_eos": True,
        "logprobs": logprobs,
        **fields,
    }
    answers = {}
    for name, engine in lab.engines.items():
        engine.empty_own_tiers()
        answers[name] = json.loads(engine.request("POST", path, body))
    assert flatten(answers["pool"]["choices"]) == pytest.approx(
        flatten(answers["plain"]["choices"]), abs=LOGPROB_TOLERANCE
    )
    assert lab["pool"].failed_loads() == 0  # this waits for a scrape, during which the save ends
    details = answers["pool"]["usage"].get("prompt_tokens_details") or {}
    return (details.get("cached_tokens") or 0) // BLOCK_TOKENS


def test_log_probabilities_of_the_answer_and_of_the_prompt(lab):
    text = make_text()
    assert [compare(lab, COMPLETIONS, prompt=text) for _ in range(2)] == [0, 4]
    assert [compare(lab, COMPLETIONS, prompt=text, echo=True) for _ in range(2)] == [0, 0]


def test_several_choices(lab):
    text = make_text()
    sampled = {"n": 3, "temperature": 1, "top_k": 1}  # vLLM refuses several choices at temperature 0
    compare(lab, COMPLETIONS, prompt=text, **sampled)
    assert compare(lab, COMPLETIONS, prompt=text, **sampled) >= 4


def test_chat_with_tools(lab):
    messages = [{"role": "user", "content": make_text()}]
    assert compare(lab, CHAT, messages=messages, tools=[TOOL]) == 0
    assert compare(lab, CHAT, messages=messages, tools=[TOOL]) >= 4
    assert compare(lab, CHAT, messages=messages) == 0  # so the tools were in the prompt


def test_a_salt_keeps_tenants_apart(lab):
    text = make_text()
    salts = [{"cache_salt": "a"}, {"cache_salt": "b"}, {}, {"cache_salt": "a"}]
    assert [compare(lab, COMPLETIONS, prompt=text, **salt) for salt in salts] == [0, 0, 0, 4]


def test_an_adapter_has_blocks_of_its_own(lab):
    text = make_text()
    tuned = "base:tuned" if lab["pool"].connector == "sglang" else "tuned"
    models = ["base", tuned, tuned, "base"]
    assert [compare(lab, COMPLETIONS, prompt=text, model=model) for model in models] == [0, 0, 4, 4]


def test_a_growing_dialogue(lab):
    messages = []
    loaded = []
    for _ in range(3):
        messages.append({"role": "user", "content": make_text()})
        loaded.append(compare(lab, CHAT, messages=messages))
        messages.append({"role": "assistant", "content": "Go on."})
    assert loaded == [0, 4, 8]


def test_an_aborted_stream(lab, reference):
    engine = lab["pool"]
    tokens = prompt(uuid.uuid4().hex)
    body = json.dumps(
        {"model": "base", "prompt": tokens, "max_tokens": 3000, "ignore_eos": True, "stream": True}
    )
    for _ in ("while it saves", "after it has loaded"):
        engine.empty_own_tiers()
        with contextlib.closing(
            http.client.HTTPConnection("127.0.0.1", engine.port, timeout=90)
        ) as connection:
            connection.request("POST", COMPLETIONS, body, {"Content-Type": "application/json"})
            with connection.getresponse() as response:
                assert response.readline().startswith(b"data: ")
        wait_for_whole_hit(engine, reference, tokens)
    assert compare(lab, COMPLETIONS, prompt=tokens) == 4
    assert engine.unit.restarts == 0


def test_another_image_gets_no_blocks_of_the_first(tmp_path):
    # vLLM's environment is made for text. SGLang's is built on top of it, and has the one library that images need.
    for entry in environment(SGLANG).glob("lib/python*/site-packages/torchvision*"):
        (tmp_path / entry.name).symlink_to(entry)
    text = make_text()

    def ask_about(colour):
        content = [
            {"type": "image_url", "image_url": {"url": make_image_url(colour)}},
            {"type": "text", "text": text},
        ]
        return compare(lab, CHAT, messages=[{"role": "user", "content": content}])

    with make_lab("async", {"env": {"PYTHONPATH": f"{IN_ENGINE}:{tmp_path}"}}, kind="vision") as lab:
        assert [ask_about(colour) for colour in (b"\xff\0\0", b"\0\0\xff", b"\xff\0\0")] == [0, 0, 4]
