"""Which requests pass the gateway, what SMG gets of them, and what its choice adds to them. Pure."""

from __future__ import annotations

import dataclasses
import json
import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final

CHAT: Final = "/v1/chat/completions"
COMPLETIONS: Final = "/v1/completions"
GENERATING_ROUTES: Final = frozenset({CHAT, COMPLETIONS, "/v1/responses", "/v1/messages", "/generate"})
FORM_ROUTES: Final = frozenset({"/v1/audio/transcriptions", "/v1/audio/translations"})
INFERENCE_ROUTES: Final = GENERATING_ROUTES | FORM_ROUTES | {
    "/v1/embeddings", "/v2/embed", "/pooling", "/encode", "/classify", "/v1/classify",
    "/rerank", "/v1/rerank", "/v2/rerank", "/score", "/v1/score",
    "/tokenize", "/v1/tokenize", "/detokenize", "/v1/detokenize", "/v1/messages/count_tokens",
    "/v1/chat/completions/batch", "/cohere/v2/chat", "/generative_scoring", "/v1/decisions", "/v1/systemone",
}  # fmt: skip

# With these, an engine connects to an address that the request names, or hands out the blocks of a prompt.
HANDOVER_FIELDS: Final = frozenset({
    "kv_transfer_params", "ec_transfer_params", "disagg_prefill_dp_rank", "decode_tp_size",
    "bootstrap_host", "bootstrap_port", "bootstrap_room", "bootstrap_pair_key",
    "encoder_urls", "encoder_handoff", "need_wait_for_mm_inputs", "num_items_assigned", "kv_hints", "http_worker_ipc",
})  # fmt: skip
# SGLang can be set to take these in place of the fields.
HANDOVER_HEADERS: Final = frozenset({
    "x-override-bootstrap-host", "x-override-bootstrap-port", "x-override-bootstrap-room",
    "x-override-disagg-prefill-dp-rank", "x-override-pd-prefill-received-ts",
})  # fmt: skip
RANK_HEADERS: Final = frozenset({"x-data-parallel-rank", "x-override-routed-dp-rank"})
RANK_FIELDS: Final = frozenset({"data_parallel_rank", "routed_dp_rank"})
_NESTED_OPTIONS: Final = ("vllm_xargs", "sampling_params")
# In the order in which they come in the engine's prompt.
_PROMPT_FIELDS: Final = (
    "system", "instructions", "messages", "prompt", "text", "input_ids", "input", "query", "documents",
)  # fmt: skip
_FORM_MODEL: Final = re.compile(rb'; name="model"\r\n(?:[^\r\n]+\r\n){0,4}\r\n([^\r\n]{1,1024})\r\n')

Fields = Mapping[str, Any]


class RefusalError(Exception):
    """The gateway answers the request itself."""

    def __init__(self, status: int, code: str, message: str) -> None:
        super().__init__(message)
        self.status = status
        self.code = code


@dataclasses.dataclass(frozen=True, slots=True)
class InferenceRequest:
    """A client's body, and its fields. Of a form, only ``model`` is read."""

    route: str
    body: bytes
    fields: Fields

    @property
    def model(self) -> str:
        """The name that the client has given; "" if none."""
        model = self.fields.get("model")
        return model if isinstance(model, str) else ""

    @property
    def asks_for_prompt_logprobs(self) -> bool:
        return self.route == "/generate" and bool(self.fields.get("return_logprob"))


def parse_request(route: str, body: bytes) -> InferenceRequest:
    """Raises ``RefusalError`` for a body that is no JSON object, or that must not pass."""
    if route in FORM_ROUTES:
        model = _FORM_MODEL.search(body)
        return InferenceRequest(route, body, {"model": model[1].decode(errors="replace")} if model else {})
    try:
        fields = json.loads(body)
    except (ValueError, RecursionError) as error:
        raise RefusalError(400, "invalid_json", f"the body is no JSON: {error}") from None
    if not isinstance(fields, dict):
        raise RefusalError(400, "invalid_json", "the body is no JSON object")
    for table in (fields, *map(fields.get, _NESTED_OPTIONS)):
        if isinstance(table, dict) and (
            found := [name for name in HANDOVER_FIELDS if table.get(name) is not None]
        ):
            raise RefusalError(400, "handover_field", f"only the gateway sets {min(found)}; leave it out")
    return InferenceRequest(route, body, fields)


def refuse_handover_headers(names: Iterable[str]) -> None:
    """Raises ``RefusalError`` if one of a client's headers would set a field of a handover."""
    if found := HANDOVER_HEADERS.intersection(map(str.lower, names)):
        raise RefusalError(400, "handover_field", f"only the gateway sets {min(found)}; leave it out")


def make_stand_in(request: InferenceRequest, model: str, *, is_disaggregated: bool) -> tuple[str, bytes]:
    """Returns the route and the body from which SMG chooses an engine."""
    text = "".join(_find_texts([request.fields.get(name) for name in _PROMPT_FIELDS])) or " "
    fields: dict[str, Any] = {"model": model}
    # SMG gives each choice and each prompt of a batch a handover of its own.
    choices = request.fields.get("n")
    if is_disaggregated and isinstance(choices, int) and choices > 1:
        fields["n"] = choices
    if request.route == CHAT:
        route = CHAT
        fields["messages"] = [{"role": "user", "content": text}]
    else:
        route = COMPLETIONS
        prompts = _count_prompts(request.fields) if is_disaggregated else 0
        fields["prompt"] = [text, *"-" * (prompts - 1)] if prompts else text
    return route, json.dumps(fields, ensure_ascii=False).encode(
        errors="replace"
    )  # SMG refuses half a surrogate pair


def _find_texts(value: object) -> Iterator[str]:
    """Yields the texts and token ids of a prompt in their order, so that a dialogue's next turn has the last as a prefix."""
    pending = [value]
    while pending:
        item = pending.pop()
        if isinstance(item, str):
            yield item
        elif isinstance(item, dict):
            pending += [item.get("text"), item.get("content")]
        elif isinstance(item, list) and item and isinstance(item[0], int):
            yield str(item)[1:-1]
        elif isinstance(item, list):
            pending += reversed(item)


def _count_prompts(fields: Fields) -> int:
    """Returns the size of a batch of prompts; 0 for a single prompt."""
    prompt = fields.get("prompt") or fields.get("text") or fields.get("input_ids")
    is_batch = isinstance(prompt, list) and not isinstance(prompt[0], int)
    return len(prompt) if is_batch else 0  # type: ignore[arg-type]


def make_engine_body(
    request: InferenceRequest, routed: Fields, *, model: str = "", is_prefill: bool = False
) -> bytes:
    """Returns the client's body, with the rank and the handover that SMG has put into the stand-in.

    ``model`` replaces the client's name for it. Without any of these, the bytes are the client's.
    """
    if request.route in FORM_ROUTES:
        return request.body
    added = {name: routed[name] for name in (HANDOVER_FIELDS | RANK_FIELDS) & routed.keys()}
    if request.route not in GENERATING_ROUTES:
        added = {}
    if model:
        added["model"] = model
    if is_prefill and request.asks_for_prompt_logprobs:
        added["stream"] = False  # they are read from its whole answer
    # SMG sets a limit only where a prefill engine is to compute the prompt and no more.
    is_prefill_only = "max_tokens" in routed or "max_completion_tokens" in routed
    if not added and not is_prefill_only:
        return request.body
    fields = _limit_to_prefill(request) if is_prefill_only else request.fields
    return json.dumps({**fields, **added}).encode()


def _limit_to_prefill(request: InferenceRequest) -> Fields:
    dropped = {"stream_options", "min_tokens", "max_tokens", "max_completion_tokens", "n"}
    fields = {name: value for name, value in request.fields.items() if name not in dropped}
    limit = "max_output_tokens" if request.route == "/v1/responses" else "max_tokens"
    return fields | {"stream": False, limit: 1}
