"""Hides the API differences between vLLM 0.32 and 0.35."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

FULL_ATTENTION: Final = "FullAttention"
# Versions that hash tokens and lay out blocks alike: their sources were compared. Any other shares blocks with itself only.
_COMPATIBLE_RELEASES: Final = frozenset({"0.32", "0.35"})


def block_format(version: str) -> str:
    """Returns an identifier that the vLLM versions with compatible blocks share."""
    release = ".".join(version.split(".")[:2])
    return min(_COMPATIBLE_RELEASES) if release in _COMPATIBLE_RELEASES else release


def kind(group: Any) -> str:
    """Returns a layer group's attention type, from its block manager (0.35) or its cache spec (0.32)."""
    if hasattr(group, "manager_cls"):
        return str(group.manager_cls.__name__).removesuffix("Manager")
    return type(group.kv_cache_spec).__name__.removesuffix("Spec")


def layer_specs(group: Any) -> Sequence[Any]:
    """Returns the cache specification of each layer in the group. In 0.32 a group has one for all."""
    if hasattr(group, "kv_cache_specs"):
        return tuple(group.kv_cache_specs.values())
    return (group.kv_cache_spec,) * len(group.layer_names)


def reads_no_external_kv(request: Any) -> bool:
    """Returns whether the request must not get blocks from outside the engine, as with ``prompt_logprobs``."""
    if hasattr(request, "skip_reading_external_kv"):
        return bool(request.skip_reading_external_kv)
    return bool(request.skip_reading_prefix_cache)


def is_resumed(cached: Any, request_id: str) -> bool:
    """Returns whether a preempted request runs again with other blocks. 0.35 sends such a request like a new one."""
    return request_id in getattr(cached, "resumed_req_ids", ())
