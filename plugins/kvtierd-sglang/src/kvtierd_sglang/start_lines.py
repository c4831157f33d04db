"""Parses the configuration that SGLang logs while it starts. No I/O."""

import re
from typing import Final

from kvtierd.plugin_api import StartFacts

MARKERS: Final = ("max_total_num_tokens=", " allocated. ", "server_args=")

_DP_ATTENTION: Final = re.compile(r"\benable_dp_attention(?:=|': )True")


def read_start(text: str) -> StartFacts | None:
    """Returns what a line without colour codes says about the engine's configuration, or ``None``."""
    if "server_args=ServerArgs(" in text or "server_args={" in text:
        tensor, stages, replicas = (
            _parse_int_setting(text, name) for name in ("tp_size", "pp_size", "dp_size")
        )
        attention_replicas = _parse_int_setting(text, "attn_dp_size") or 1  # from 1.0 on; dp_size is then 1
        if attention_replicas > 1:
            replicas = attention_replicas
        # With data-parallel attention, the replicas divide tp_size among them.
        if tensor and replicas and (attention_replicas > 1 or _DP_ATTENTION.search(text)):
            tensor = max(1, tensor // replicas)
        return StartFacts(
            begins="server",
            cards=tensor * (stages or 1) if tensor else None,
            stages=stages,
            replicas=replicas,
            block_tokens=_parse_int_setting(text, "page_size"),
        )
    if "Mamba Cache is allocated. " in text:
        return StartFacts(
            condition="a hybrid model: the figure is that of its attention layers, and each cached prefix also needs a"
            " recurrent state; --config counts it"
        )
    return None


def _parse_int_setting(text: str, name: str) -> int | None:
    """Returns the named number in the logged arguments; ``None`` unless it is from 1 to 999999 and not cut off."""
    match = re.search(rf"\b{name}(?:=|': )([1-9]\d{{0,5}})[,)}}]", text)
    return int(match[1]) if match else None
