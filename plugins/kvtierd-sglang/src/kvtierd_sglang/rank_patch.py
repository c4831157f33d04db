"""An SGLang plugin that lets the gateway choose a data-parallel rank.

SMG 1.13 names the rank in the field ``data_parallel_rank``. SGLang 1.0 ignores that, and reads ``routed_dp_rank``.

This file is copied into the engine's work directory and runs in the engine's Python, so it imports nothing of kvtierd.
``kvtierd_sglang.patch_plan`` decides when. SGLang logs a plugin's fault, and starts without it.
"""

from __future__ import annotations

import contextlib
import functools
from pathlib import Path
from typing import Any

MARKER_NAME = "rank-patch.loaded"  # in the work directory; it tells kvtierd that the patch is in force
_GATEWAYS_FIELD = "data_parallel_rank"
_ENGINES_FIELD = "routed_dp_rank"


def register() -> None:
    """Has the field renamed in each request, between the parsing of its JSON and FastAPI's validation."""
    from fastapi import routing

    validate = routing.solve_dependencies

    @functools.wraps(validate)
    async def rename_and_validate(**arguments: Any) -> Any:
        _write_marker()
        body = arguments.get("body")
        if isinstance(body, dict) and _GATEWAYS_FIELD in body:
            rank = body.pop(_GATEWAYS_FIELD)
            if body.get(_ENGINES_FIELD) is None:  # a client's own choice stays
                body[_ENGINES_FIELD] = rank
        return await validate(**arguments)

    routing.solve_dependencies = rename_and_validate


@functools.cache
def _write_marker() -> None:
    """Runs with the first request, a health check: only that shows that the HTTP server is one that this patch reaches."""
    with contextlib.suppress(OSError):
        (Path(__file__).parents[1] / MARKER_NAME).touch()
