"""Which requests pass the gateway, and what it reads of them. Pure."""

import dataclasses
import json
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, Final

from kvtierd.base import json_fields
from kvtierd.base.json_fields import FieldReader, Member, Passes, Text, parse_small
from kvtierd.base.prompts import PROMPT_FIELDS
from kvtierd.gateway.relay.refusals import RefusalError

CHAT: Final = "/v1/chat/completions"
COMPLETIONS: Final = "/v1/completions"
RESPONSES: Final = "/v1/responses"
MESSAGES: Final = "/v1/messages"
GENERATE: Final = "/generate"
MODELS_ROUTE: Final = "/v1/models"
GENERATING_ROUTES: Final = frozenset({CHAT, COMPLETIONS, RESPONSES, MESSAGES, GENERATE})
FORM_ROUTES: Final = frozenset({"/v1/audio/transcriptions", "/v1/audio/translations"})
# These compute no KV.
TOKENIZER_ROUTES: Final = frozenset({
    "/tokenize", "/v1/tokenize", "/detokenize", "/v1/detokenize", "/v1/messages/count_tokens",
})  # fmt: skip
INFERENCE_ROUTES: Final = GENERATING_ROUTES | FORM_ROUTES | TOKENIZER_ROUTES | {
    "/v1/embeddings", "/v2/embed", "/pooling", "/encode", "/classify", "/v1/classify",
    "/rerank", "/v1/rerank", "/v2/rerank", "/score", "/v1/score",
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
    b"x-override-bootstrap-host", b"x-override-bootstrap-port", b"x-override-bootstrap-room",
    b"x-override-disagg-prefill-dp-rank", b"x-override-pd-prefill-received-ts",
})  # fmt: skip
NESTED_OPTIONS: Final = ("vllm_xargs", "sampling_params")
# These can hold a picture, a sound or a video as a part with a ``uuid``.
MEDIA_FIELDS: Final = (
    "messages", "input", "inputs", "query", "queries", "documents", "items", "data_1", "data_2", "text_1", "text_2",
)  # fmt: skip
_OPTIONS: Final = (
    "model", "n", "return_logprob", "stop", "stop_sequences", "routed_dp_rank", "stream", "stream_options",
    "rid", "request_id", "previous_response_id", "session_id", "mm_hashes",
)  # fmt: skip
_READ_NAMES: Final = frozenset({*_OPTIONS, *PROMPT_FIELDS, *MEDIA_FIELDS, *NESTED_OPTIONS, *HANDOVER_FIELDS})
_FIELDS: Final = FieldReader(sorted(_READ_NAMES))
_TRUE_VALUES: Final = frozenset({"true", "1", "1.0", "on", "t", "y", "yes"})  # as the engines read a flag
_NESTED_FIELDS: Final = FieldReader(sorted(HANDOVER_FIELDS))

Changes = Mapping[str, Text | None]
"""By field of a request, the JSON that an engine gets in place of the client's; ``None`` removes the field."""


@dataclasses.dataclass(slots=True)
class InferenceRequest:
    """A client's request.

    Attributes:
        model: The name that the client has given; "" if none.
        text: The body as JSON in UTF-8. It is empty for a form, which is never changed.
        fields: The JSON of those that the gateway reads, unless it is null.
        given_names: Their names, and those of the null ones.
    """

    route: str
    body: bytes
    model: str = ""
    text: bytes = b""
    fields: Mapping[str, Text] = dataclasses.field(default_factory=dict)
    given_names: Collection[str] = ()
    _members: list[Member] | None = None

    def option(self, name: str) -> Any:
        """Returns the parsed value of a small field; ``None`` if there is none."""
        return parse_small(self.fields.get(name))

    @property
    def is_streamed(self) -> bool:
        return is_true(self.option("stream"))

    def only_adds(self, changes: Changes) -> bool:
        """Returns whether the changes need no ``locate_fields``."""
        is_known = _READ_NAMES.issuperset(changes) and bool(self.given_names)
        return is_known and changes.keys().isdisjoint(self.given_names)

    def locate_fields(self) -> Passes[list[Member]]:
        """Its first call costs a pass over the body. Raises ``RefusalError``."""
        if self._members is None:
            try:
                self._members = yield from json_fields.list_members(self.text)
            except ValueError as error:
                raise RefusalError(400, "invalid_json", f"the body cannot be changed: {error}") from None
        return self._members

    def make_body(self, changes: Changes) -> Sequence[Text]:
        """Returns the body for an engine, in pieces. Without changes, it is the client's."""
        if not changes or not self.text:
            return [self.body]
        if self.only_adds(changes):
            return json_fields.append_fields(self.text, changes)
        return json_fields.replace_fields(self.text, json_fields.finish(self.locate_fields()), changes)


def parse_request(route: str, body: bytes) -> Passes[InferenceRequest]:
    """Raises ``RefusalError`` for a body that is no JSON object, or that must not pass."""
    try:
        yield
        text = json_fields.to_utf8(body)
        given = yield from _FIELDS.read_with_nulls(text)
        fields = json_fields.without_nulls(given)
        refuse_handover_fields(fields)
        for name in NESTED_OPTIONS:
            if name in fields and json_fields.starts_with(fields[name], b"{"):
                yield from refuse_nested_handover(fields[name])
    except ValueError as error:
        raise RefusalError(400, "invalid_json", f"the body is no JSON object: {error}") from None
    model = parse_small(fields.get("model"))
    return InferenceRequest(route, body, model if isinstance(model, str) else "", text, fields, given.keys())


def is_true(flag: object) -> bool:
    return str(flag).lower() in _TRUE_VALUES


def refuse_handover_fields(names: Iterable[str]) -> None:
    """Raises ``RefusalError`` if one of them is a field of a handover."""
    if found := HANDOVER_FIELDS.intersection(names):
        raise refuse_handover(min(found))


def refuse_nested_handover(options: Text) -> Passes[None]:
    """Raises ``RefusalError`` if the JSON object has a field of a handover, and ``ValueError`` if it is none."""
    refuse_handover_fields((yield from _NESTED_FIELDS.read_in_passes(options)))


def refuse_handover(name: str) -> RefusalError:
    return RefusalError(400, "handover_field", f"only the gateway sets {name}; leave it out")


def encode_changes(**values: object) -> dict[str, Text | None]:
    """Returns the values as ``Changes``."""
    return {name: None if value is None else json.dumps(value).encode() for name, value in values.items()}
