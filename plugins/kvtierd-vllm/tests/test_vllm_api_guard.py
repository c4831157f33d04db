"""The API guard's cases that no test engine has: a websocket's route, a root path, and keys in two places."""

from types import SimpleNamespace
from unittest import mock

import pytest
from kvtierd_vllm import api_guard


@pytest.fixture(autouse=True)
def without_keys_of_this_shell(monkeypatch):
    monkeypatch.delenv(api_guard.KEY_VARIABLE, raising=False)


async def ask(guard, path, key=None, *, vllm_keys=("right",), **scope):
    """Returns "passed" if the request gets through to vLLM, else the status or the close code."""
    app, send = mock.AsyncMock(), mock.AsyncMock()
    headers = [(b"authorization", f"Bearer {key}".encode())] if key else []
    state = SimpleNamespace(args=SimpleNamespace(api_key=vllm_keys))
    scope = {"type": "http", "path": path, "headers": headers, "app": SimpleNamespace(state=state)} | scope
    await guard(app)(scope, mock.AsyncMock(), send)
    if app.called:
        return "passed"
    first = send.call_args_list[0].args[0]
    return first.get("status") or first["code"]


@pytest.mark.parametrize(
    ("key", "outcome"), [(None, 1008), ("wrong", 1008), ("名", 1008), ("right", "passed")]
)
async def test_a_websocket_needs_the_key(key, outcome):
    assert await ask(api_guard.KeyCheck, "/stream", key, type="websocket") == outcome


@pytest.mark.parametrize(
    ("path", "outcome"), [("/llm/health", "passed"), ("/health", "passed"), ("/llm/tokenize", 401)]
)
async def test_health_is_open_below_a_root_path_too(path, outcome):
    assert await ask(api_guard.KeyCheck, path, root_path="/llm") == outcome


async def test_an_engine_without_a_key_asks_for_none():
    assert await ask(api_guard.KeyCheck, "/tokenize", vllm_keys=None) == "passed"


async def test_the_keys_of_the_settings_win_over_that_of_the_config_file(monkeypatch):
    monkeypatch.setenv(f"{api_guard.KEY_PREFIX}1", "first")
    monkeypatch.setenv(f"{api_guard.KEY_PREFIX}2", "second")

    assert await ask(api_guard.KeyCheck, "/tokenize", "second") == "passed"
    assert await ask(api_guard.KeyCheck, "/tokenize", "right") == 401


async def test_without_its_key_file_nobody_empties_l1(caplog):
    assert await ask(api_guard.CacheReset, api_guard.RESET_PATH, method="POST") == "passed"
    assert "cannot read its key" in caplog.text
