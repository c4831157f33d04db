"""Sends single requests and waits for their answers, for callers without an event loop."""

import asyncio
import dataclasses
from collections.abc import Awaitable, Callable
from typing import Any

from kvtierd.errors import KvtierError, WorkloadError
from kvtierd.tools.load.client import Dialect, OpenAiClient, RequestFailure
from kvtierd.tools.load.origin import ServerOrigin


@dataclasses.dataclass(frozen=True, slots=True)
class Completion:
    """A completion's text and timing, with the server's ``usage`` object."""

    text: str
    ttft_seconds: float
    usage: dict[str, Any]


def complete(
    host: str,
    port: int,
    *,
    model: str,
    prompt: str,
    max_tokens: int,
    timeout_seconds: float = 60.0,
    ignore_eos: bool = False,
) -> Completion:
    """Streams one completion at temperature 0.

    Raises:
        KvtierError: the server cannot be reached, answers with an error, or ends the stream in the middle.
    """
    dialect = Dialect(api="completions", ignore_eos=ignore_eos, min_tokens=False)
    messages = [{"role": "user", "content": prompt}]
    answer = _run_with_client(
        host,
        port,
        lambda client: client.send_request(
            dialect, model, messages, max_tokens=max_tokens, timeout_seconds=timeout_seconds
        ),
    )
    if answer.failure is not None:
        raise _error_for_failure(
            answer.failure, f"the request to {host}:{port} failed: {answer.failure.text}"
        )
    return Completion(answer.text, answer.first_seconds or 0.0, answer.usage)


def served_model(host: str, port: int) -> str:
    """Fetches /v1/models and returns the name of the first model.

    Raises:
        KvtierError: the server cannot be reached or lists no model.
    """
    why = ""
    try:
        if names := _run_with_client(host, port, OpenAiClient.list_models):
            return names[0]
    except WorkloadError as error:
        why = error.message
    raise KvtierError(f"{host}:{port} lists no model", why=why, code="workload.models")


def _run_with_client[T](host: str, port: int, operation: Callable[[OpenAiClient], Awaitable[T]]) -> T:
    """Runs ``operation`` with a temporary client on a new event loop, and returns the result."""

    async def call_and_close_client() -> T:
        client = OpenAiClient(ServerOrigin("http", host, port, ""))
        try:
            return await operation(client)
        finally:
            await client.close()

    return asyncio.run(call_and_close_client())


def _error_for_failure(failure: RequestFailure, message: str) -> KvtierError:
    if failure.status is not None:
        return KvtierError(message, code="workload.http")
    if failure.kind == "server-error":
        return KvtierError(message, code="workload.engine")
    if failure.kind in {"cut", "empty"}:
        return KvtierError(message, code="workload.truncated")
    return KvtierError(message, code="workload.connection")
