"""Parses the configuration that SGLang logs while it starts. No I/O."""

from __future__ import annotations

import re
from typing import Final

from kvtierd.plugin_api import StartFacts

MARKERS: Final = ("max_total_num_tokens=", " allocated. ", "server_args=")

_DP_ATTENTION: Final = re.compile(r"\benable_dp_attention(?:=|': )True")


def read_start(text: str) -> StartFacts | None:
    """What a line without colour codes says about the engine's configuration."""
    if "server_args=ServerArgs(" in text or "server_args={" in text:
        tensor, stages, replicas = (_setting(text, name) for name in ("tp_size", "pp_size", "dp_size"))
        if tensor and replicas and _DP_ATTENTION.search(text):  # the replicas divide tp_size among them
            tensor = max(1, tensor // replicas)
        return StartFacts(
            begins="server",
            cards=tensor * (stages or 1) if tensor else None,
            stages=stages,
            replicas=replicas,
            block_tokens=_setting(text, "page_size"),
        )
    if "Mamba Cache is allocated. " in text:
        return StartFacts(
            condition="a hybrid model: the figure is that of its attention layers, and each cached prefix also needs a"
            " recurrent state; --config counts it"
        )
    return None


def _setting(text: str, name: str) -> int | None:
    match = re.search(rf"\b{name}(?:=|': )([1-9]\d{{0,5}})[,)}}]", text)
    return int(match[1]) if match else None
