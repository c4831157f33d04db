"""Middleware for vLLM's API servers: the engine's key covers every route, and only kvtierd can empty L1.

This file is copied into the engine's work directory and runs in the engine's Python, 3.10 or later, so it imports
nothing of kvtierd. ``kvtierd_vllm.api_access`` decides when. It uses only ASGI and the state of vLLM's application.
"""

from __future__ import annotations

import hmac
import itertools
import json
import logging
import os
from collections.abc import Awaitable, Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

Scope = dict[str, Any]
Channel = Callable[..., Awaitable[Any]]

KEY_VARIABLE: Final = "VLLM_API_KEY"  # vLLM's own, which takes one key
# Followed by 1, 2, ... for the keys of args.api-key. In a variable of its own, each is known as a secret and masked.
KEY_PREFIX: Final = "KVTIERD_VLLM_API_KEY_"
RESET_KEY_NAME: Final = "reset.key"  # beside this file
RESET_PATH: Final = "/reset_prefix_cache"
OPEN_PATHS: Final = frozenset({"/health", "/metrics"})
_HEADER_NAME: Final = b"authorization"
_POLICY_VIOLATION: Final = 1008  # a websocket's close code

log = logging.getLogger("vllm.kvtierd")  # below vLLM's logger, for its handler and format


class KeyCheck:
    """Asks for the engine's key, if it has one, on all paths but ``OPEN_PATHS``. vLLM itself asks only on a few."""

    def __init__(self, app: Channel) -> None:
        self._app = app
        self._keys_in_settings = list(find_numbered_keys(os.environ).values())

    async def __call__(self, scope: Scope, receive: Channel, send: Channel) -> None:
        vllm_keys = [] if _needs_no_key(scope) else _list_vllm_keys(scope)
        if not vllm_keys:
            await self._app(scope, receive, send)
        elif _has_key(scope, self._keys_in_settings or vllm_keys):
            # vLLM's own check comes next, and may know another key than the client's.
            _replace_key(scope, vllm_keys[0])
            await self._app(scope, receive, send)
        elif scope["type"] == "websocket":
            await send({"type": "websocket.close", "code": _POLICY_VIOLATION})
        else:
            await _send_json(send, 401, {"error": "Unauthorized"})


class CacheReset:
    """Empties L1 for a request with the key that kvtierd has drawn. Passes every other request on."""

    def __init__(self, app: Channel) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Channel, send: Channel) -> None:
        asks_for_reset = scope.get("method") == "POST" and _route_path(scope) == RESET_PATH
        if not (asks_for_reset and _has_key(scope, _read_reset_keys())):
            await self._app(scope, receive, send)
            return
        is_empty = await scope["app"].state.engine_client.reset_prefix_cache()
        await _send_json(send, 200, {"success": bool(is_empty)})


def find_numbered_keys(env: Mapping[str, str]) -> dict[str, str]:
    """Returns the variables with the keys of args.api-key, in their order."""
    names = (f"{KEY_PREFIX}{number}" for number in itertools.count(1))
    return {name: env[name] for name in itertools.takewhile(env.get, names)}


def _needs_no_key(scope: Scope) -> bool:
    if scope["type"] == "lifespan":
        return True
    # A browser sends no key with its preflight request. vLLM's CORS middleware answers that, and no route sees it.
    header_names = {name for name, _ in scope["headers"]}
    has_preflight_headers = {b"origin", b"access-control-request-method"} <= header_names
    is_preflight = scope.get("method") == "OPTIONS" and has_preflight_headers
    return is_preflight or _route_path(scope) in OPEN_PATHS


def _route_path(scope: Scope) -> str:
    """Returns the request's path without the prefix of vLLM's ``--root-path``."""
    path: str = scope["path"]
    root_path = scope.get("root_path") or ""
    return path.removeprefix(root_path) if path.startswith(f"{root_path}/") else path


def _list_vllm_keys(scope: Scope) -> list[str]:
    """Returns the keys that vLLM itself takes: those of its options, also from a file, or else that of its variable."""
    keys = scope["app"].state.args.api_key or [os.environ.get(KEY_VARIABLE)]
    return [key for key in keys if key]


def _read_reset_keys() -> list[str]:
    """Returns the drawn key; none if its file cannot be read. It is read each time, so that it can be replaced."""
    try:
        return Path(__file__).with_name(RESET_KEY_NAME).read_text(encoding="ascii").split()
    except (OSError, ValueError) as error:
        log.error("kvtierd cannot empty L1, since the engine cannot read its key: %s", error)
        return []


def _has_key(scope: Scope, keys: Sequence[str]) -> bool:
    header = next((value for name, value in scope["headers"] if name == _HEADER_NAME), b"")
    scheme, _, given = header.partition(b" ")
    return scheme.lower() == b"bearer" and any(hmac.compare_digest(given, key.encode()) for key in keys)


def _replace_key(scope: Scope, key: str) -> None:
    others = [header for header in scope["headers"] if header[0] != _HEADER_NAME]
    scope["headers"] = [*others, (_HEADER_NAME, f"Bearer {key}".encode())]


async def _send_json(send: Channel, status: int, content: object) -> None:
    body = json.dumps(content).encode()
    headers = [(b"content-type", b"application/json"), (b"content-length", b"%d" % len(body))]
    await send({"type": "http.response.start", "status": status, "headers": headers})
    await send({"type": "http.response.body", "body": body})
