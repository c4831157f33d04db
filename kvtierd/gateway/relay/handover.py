"""What a prefill and a decode engine get beside the client's request. Pure.

vLLM's prefill engine is asked first, and its answer tells decode where the KV is. SGLang's two are asked at once, and
find each other by a room's number.
"""

import contextlib
import re
from collections.abc import Callable
from typing import Final

from kvtierd.base.json_fields import FieldReader, Text
from kvtierd.gateway.relay.refusals import RefusalError
from kvtierd.gateway.relay.routes import CHAT, GENERATE, RESPONSES, Changes, InferenceRequest, encode_changes

MAX_ROOMS: Final = 65_536
_PARAMS: Final = "kv_transfer_params"
_read_params: Final = FieldReader([_PARAMS]).read
_BATCH_START: Final = re.compile(rb'\[\s*(?P<first>["\[])')


def count_choices(request: InferenceRequest) -> int:
    choices = request.option("n")
    return choices if isinstance(choices, int) and choices > 1 else 1


def is_batch(request: InferenceRequest) -> bool:
    """Returns whether it has a list of prompts."""
    return _BATCH_START.match(_find_prompts(request)) is not None


def asks_for_prompt_logprobs(request: InferenceRequest) -> bool:
    return request.route == GENERATE and bool(request.option("return_logprob"))


def limit_to_prefill(request: InferenceRequest, *, transfers: bool) -> Changes:
    """Returns what makes vLLM compute the prompt and one token. With ``transfers``, it keeps the KV for decode."""
    limit = "max_output_tokens" if request.route == RESPONSES else "max_tokens"
    removed = dict.fromkeys(("stream_options", "min_tokens", "max_tokens", "max_completion_tokens", "n"))
    params = {"do_remote_decode": True, "do_remote_prefill": False} if transfers else None
    return encode_changes(**removed | {"stream": False, limit: 1, _PARAMS: params})


def take_transfer(prefill_body: bytes) -> Changes:
    """Returns what tells decode where the KV is; nothing if prefill has kept none."""
    with contextlib.suppress(ValueError):
        return _read_params(prefill_body)
    return {}


def make_rooms(request: InferenceRequest, host: str, port: int | None, draw: Callable[[], int]) -> Changes:
    """Returns SGLang's fields: lists for a chat's choices and for a batch's prompts. Raises ``RefusalError``."""
    rooms = _count_batch(request)
    if rooms > MAX_ROOMS:
        raise RefusalError(400, "batch_too_large", f"a handover takes at most {MAX_ROOMS} prompts or choices")
    if not rooms:
        return encode_changes(bootstrap_host=host, bootstrap_port=port, bootstrap_room=draw())
    numbers = [draw() for _ in range(rooms)]
    return encode_changes(
        bootstrap_host=[host] * rooms, bootstrap_port=[port] * rooms, bootstrap_room=numbers
    )


def _count_batch(request: InferenceRequest) -> int:
    """Returns the number of a chat's choices or of a batch's prompts; 0 for a single one that is no list."""
    if request.route == CHAT:
        choices = count_choices(request)
        return choices if choices > 1 else 0
    prompt = _find_prompts(request)
    batch = _BATCH_START.match(prompt)
    if batch is None:
        return 0
    if batch["first"] == b"[":
        return bytes(prompt).count(b"[") - 1
    text = bytes(prompt).replace(b"\\\\", b"")
    return (text.count(b'"') - text.count(b'\\"')) // 2


def _find_prompts(request: InferenceRequest) -> Text:
    fields = request.fields
    return fields.get("prompt") or fields.get("text") or fields.get("input_ids") or b""
