"""A vLLM plugin that keeps the pool from reporting a hit for a request that must compute its whole prompt.

Such a request has ``prompt_logprobs``, or ``echo`` with ``logprobs``. After a hit, the rows of the skipped tokens are
never filled, and the API server ends when it decodes them.

This file is copied into the engine's work directory and runs in the engine's Python, 3.10 or later, so it imports nothing
of kvtierd. ``kvtierd_vllm.patch_plan`` decides when. A fault here is logged, and upstream's connector then runs unchanged.
"""

from __future__ import annotations

import functools
import logging
from collections.abc import Iterator
from pathlib import Path
from typing import Any

MARKER_NAME = "logprobs-patch.loaded"  # in the work directory; it tells kvtierd that the patch is in force
_STORE_CLASS = "AscendStoreConnector"
_NOT_APPLIED = "kvtierd's logprobs patch is not applied"

log = logging.getLogger("vllm.kvtierd")


def register() -> None:
    """Has each connector patched when vLLM makes it. vLLM calls this in each of its processes.

    The connector keeps its class, because vllm-ascend turns on several features by that name.
    """
    try:
        from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory

        create_connector = KVConnectorFactory.create_connector

        @functools.wraps(create_connector)
        def create_patched_connector(*arguments: Any, **named: Any) -> Any:
            connector = create_connector(*arguments, **named)
            _patch_connector(connector)
            return connector

        KVConnectorFactory.create_connector = staticmethod(create_patched_connector)
    except Exception:
        log.warning(_NOT_APPLIED, exc_info=True)


def _patch_connector(connector: Any) -> None:
    try:
        for store in _find_stores(connector):
            if store.role.name == "SCHEDULER":
                _patch_lookup(store.connector_scheduler)
                (Path(__file__).parents[1] / MARKER_NAME).touch()
    except Exception:
        log.warning(_NOT_APPLIED, exc_info=True)


def _find_stores(connector: Any) -> Iterator[Any]:
    """Yields the pool's connector, which may be the load guard's subclass or a part of a MultiConnector."""
    if any(base.__name__ == _STORE_CLASS for base in type(connector).__mro__):
        yield connector
    for inner in getattr(connector, "_connectors", ()):
        yield from _find_stores(inner)


def _patch_lookup(scheduler: Any) -> None:
    look_up = scheduler.get_num_new_matched_tokens

    def look_up_unless_skipped(request: Any, *arguments: Any, **named: Any) -> Any:
        if getattr(request, "skip_reading_prefix_cache", False):
            return 0, False
        return look_up(request, *arguments, **named)

    scheduler.get_num_new_matched_tokens = look_up_unless_skipped
