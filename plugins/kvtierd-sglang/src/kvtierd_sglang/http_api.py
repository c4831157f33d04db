"""Builds requests for SGLang's HTTP API and parses the responses: readiness, tokens per tier, flushing."""

import json
from collections.abc import Mapping
from typing import Any, Final

from kvtierd.plugin_api import EmbeddingApi, EngineContext, HttpCall, Tier, TierTokens

FLUSH_WAIT_SECONDS: Final = 5
# SGLang's own warm-up gives this address: the other half of a prefill/decode pair need not be there.
_NO_PARTNER: Final = "2.2.2.2"
# SGLang passes /generate on to a scheduler that cannot decode, so it is first asked for its kind, as in its own warm-up.
EMBEDDING_API: Final = EmbeddingApi(
    calls=(HttpCall(path="/encode", body={"text": "kvtierd"}),),
    result_fields=("embedding",),
    info_paths=("/model_info", "/get_model_info"),
    generates_field="is_generation",
)


def generation_call(context: EngineContext) -> HttpCall:
    """Returns a request that generates one token over the native API, which needs no model name.

    For a prefill or decode engine, the request names a dummy partner, so the other half need not run.
    """
    body: dict[str, Any] = {
        "text": "kvtierd",
        "sampling_params": {"max_new_tokens": 1, "temperature": 0, "ignore_eos": True},
    }
    if context.role != "both":
        body |= {"bootstrap_host": _NO_PARTNER, "bootstrap_room": 0}
    return HttpCall(path="/generate", body=body)


def parse_generated_text(body: bytes) -> str:
    """Returns the text in an answer of /generate or of the OpenAI API.

    A token need not be a whole character: SGLang then gives an empty text, returned here as U+FFFD.

    Raises:
        ValueError: There is no generated token in it.
    """
    answer = _parse_json_object(body)
    if "text" in answer:
        text = answer["text"]
        count = _dict_or_empty(answer.get("meta_info")).get("completion_tokens")
    else:
        choices = answer.get("choices")
        choice = _dict_or_empty(choices[0]) if isinstance(choices, list) and choices else {}
        text = choice.get("text", _dict_or_empty(choice.get("message")).get("content"))
        count = _dict_or_empty(answer.get("usage")).get("completion_tokens")
    if isinstance(text, str) and text:
        return text
    if isinstance(count, int) and count > 0:
        return "\ufffd"
    raise ValueError(f"no generated token in the answer: {body[:120]!r}")


def parse_tier_tokens(body: bytes) -> TierTokens:
    """Returns how many of the prompt's tokens each tier served, from an answer's body.

    /generate always says it; the OpenAI API when the request has ``return_cached_tokens_details``. Without L3 the
    details have no ``storage``; when nothing was cached there are no details, and every tier served nothing.

    Raises:
        ValueError: The answer is not a JSON object.
    """
    answer = _parse_json_object(body)
    if "meta_info" in answer:
        about = _dict_or_empty(answer["meta_info"])
        prompt = _count_or_none(about.get("prompt_tokens"))
        cached = _count_or_none(about.get("cached_tokens"))
        details = about.get("cached_tokens_details")
    else:
        usage = _dict_or_empty(answer.get("usage"))
        prompt = _count_or_none(usage.get("prompt_tokens"))
        cached = _count_or_none(_dict_or_empty(usage.get("prompt_tokens_details")).get("cached_tokens"))
        details = _dict_or_empty(answer.get("sglext")).get("cached_tokens_details")
    if isinstance(details, Mapping):
        l1, l2, l3 = (_count_or_none(details.get(name)) for name in ("device", "host", "storage"))
        if cached is None and l1 is not None:
            cached = l1 + (l2 or 0) + (l3 or 0)
    else:
        l1 = l2 = l3 = 0 if cached == 0 else None
    computed = prompt - cached if prompt is not None and cached is not None and cached <= prompt else None
    return TierTokens(prompt=prompt, l1=l1, l2=l2, l3=l3, computed=computed)


def flush_calls(
    tiers: frozenset[Tier], *, has_l2: bool, has_l3: bool, bearer_file: str | None = None
) -> tuple[HttpCall, ...]:
    """Returns the requests that empty these tiers. A missing L2 counts as empty. ``bearer_file`` has the admin key.

    SGLang answers 400 when it cannot: requests run or wait (``timeout`` waits for them), or there is no storage.
    Emptying L3 is MemCache's ``remove_all``: it empties the whole pool, for all engines that share it.

    Raises:
        ValueError: The engine has L2 and only one of L1 and L2 is named; or there is no L3 to empty.
    """
    local_tiers = tiers & {"L1", "L2"}
    if has_l2 and len(local_tiers) == 1:
        (requested_tier,) = local_tiers
        other = "L2" if requested_tier == "L1" else "L1"
        raise ValueError(
            f"SGLang empties L1 and L2 together: it cannot flush {requested_tier} without {other}"
        )
    if "L3" in tiers and not has_l3:
        raise ValueError("this engine has no L3 to flush")
    flushes = "L1" in tiers  # with an L2, both are asked for here
    paths = [f"/flush_cache?timeout={FLUSH_WAIT_SECONDS}"] if flushes else []
    if "L3" in tiers:
        paths.append("/hicache/storage-backend/clear")
    return tuple(HttpCall(path=path, bearer_file=bearer_file) for path in paths)


def _parse_json_object(body: bytes) -> Mapping[str, Any]:
    """Parses the body. Raises ``ValueError`` unless it is a JSON object."""
    try:
        answer = json.loads(body)
    except ValueError as error:
        raise ValueError(f"not JSON: {body[:80]!r}") from error
    if not isinstance(answer, dict):
        raise ValueError(f"not a JSON object: {body[:80]!r}")
    return answer


def _dict_or_empty(value: Any) -> Mapping[str, Any]:
    return value if isinstance(value, dict) else {}


def _count_or_none(value: Any) -> int | None:
    """Returns the value if it is a non-negative integer, else ``None``."""
    return value if isinstance(value, int) and not isinstance(value, bool) and value >= 0 else None
