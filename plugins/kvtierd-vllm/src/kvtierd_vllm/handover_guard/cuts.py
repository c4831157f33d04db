"""The part of the guard in vLLM's API servers: it tells kvtierd's gateway of each answer that decode has given up.

The recompute scheduler ends such an answer with "stop" and the stop reason ``MARK``, which several routes do not show.
The finish reason "error" would not do: some routes skip that too, and it counts as a failed handover. Only a request
with ``ASKING_HEADER`` is told, since upstream's proxy looks for the scheduler's own mark.
"""

from __future__ import annotations

import contextlib
import contextvars
from collections.abc import AsyncGenerator, Awaitable, Callable
from typing import Any, Final

from . import report
from .hooks import wrap

Message = dict[str, Any]
Channel = Callable[..., Awaitable[Any]]

MARK: Final = "recomputed"
# The gateway, which may be of another release, knows this header and the error's bytes up to the comma.
ASKING_HEADER: Final = b"x-kvtierd-report-cuts"
ERROR: Final = b'{"error": {"type": "kvtierd_answer_cut", "message": "no room to finish the answer"}}'


class _Answer:
    """Passes a response on until it is cut. The error then takes the place of all that has not been sent."""

    def __init__(self, send: Channel) -> None:
        self.is_cut = False
        self._send = send
        self._has_begun = False
        self._has_ended = False

    async def send(self, message: Message) -> None:
        if not self.is_cut:
            self._has_begun = True
            await self._send(message)
        elif not self._has_ended:
            self._has_ended = True
            await self._send_error()

    async def _send_error(self) -> None:
        if self._has_begun:  # only a stream begins before its last token
            await self._send({"type": "http.response.body", "body": b"data: %b\n\n" % ERROR})
            return
        headers = [(b"content-type", b"application/json")]
        await self._send({"type": "http.response.start", "status": 503, "headers": headers})
        await self._send({"type": "http.response.body", "body": ERROR})


_answer: contextvars.ContextVar[_Answer | None] = contextvars.ContextVar("answer", default=None)


def report_cuts(app_class: Any) -> None:
    """Gets before every application of this ASGI class, and between each one and its engine."""
    serve = app_class.__call__

    async def serve_and_report(app: Any, scope: Message, receive: Channel, send: Channel) -> None:
        is_asked = any(name == ASKING_HEADER for name, _ in scope.get("headers", ()))
        answer = _Answer(send) if is_asked else None
        _answer.set(answer)  # also to None: a request can inherit the context of its connection's last one
        if answer is not None:
            _watch_engine(app.state)
        await serve(app, scope, receive, send if answer is None else answer.send)

    app_class.__call__ = serve_and_report


def _watch_engine(state: Any) -> None:
    """Not at registration, where importing the engine's class would come before vllm-ascend's patches."""
    if getattr(state, "kvtierd_reports_cuts", False):
        return
    state.kvtierd_reports_cuts = True
    with report.on_misfit():
        wrap(state.engine_client, "generate", _generate)


def _generate(generate: Any, prompt: Any, sampling_params: Any, *arguments: Any, **named: Any) -> Any:
    outputs = generate(prompt, sampling_params, *arguments, **named)
    answer = _answer.get()
    may_stop_at_mark = MARK in (sampling_params.stop or ())
    return outputs if answer is None or may_stop_at_mark else _look_for_mark(outputs, answer)


async def _look_for_mark(outputs: AsyncGenerator[Any, None], answer: _Answer) -> AsyncGenerator[Any, None]:
    async with contextlib.aclosing(outputs):  # closing it aborts the request
        async for output in outputs:
            for choice in output.outputs:
                if choice.stop_reason == MARK:
                    answer.is_cut = True
            yield output
