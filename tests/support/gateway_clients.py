"""Clients of a gateway. They never retry, and an answer counts only if it is complete."""

import asyncio
import dataclasses
import errno
import itertools
import threading
import time
from collections.abc import Mapping
from typing import Any, Self

import aiohttp

from kvtierd.tools.load.events import DONE, EventParser, parse_chunk
from tests.support.waiting import wait_until

TOKENS = 4
REFUSED = "connection refused"


@dataclasses.dataclass
class Answer:
    """``error`` is empty for status 200, no error event, a finish reason and ``[DONE]``."""

    sent_at: float
    status: int = 0
    text: str = ""
    error: str = ""
    ttft_seconds: float = 0.0
    seconds: float = 0.0
    usage: dict[str, Any] = dataclasses.field(default_factory=dict)


def session(*, keep_alive: bool = True) -> aiohttp.ClientSession:
    return aiohttp.ClientSession(
        connector=aiohttp.TCPConnector(limit=0, force_close=not keep_alive),
        timeout=aiohttp.ClientTimeout(total=100),
    )


async def stream(
    client: aiohttp.ClientSession,
    url: str,
    prompt: str,
    *,
    model: str = "refengine",
    headers: Mapping[str, str] | None = None,
) -> Answer:
    body = {"model": model, "prompt": prompt, "max_tokens": TOKENS, "temperature": 0, "stream": True}
    body["stream_options"] = {"include_usage": True}
    answer = Answer(time.monotonic())
    try:
        async with client.post(f"{url}/v1/completions", json=body, headers=headers) as response:
            answer.status = response.status
            if response.status == 200:
                await _read_events(response, answer)
            else:
                answer.error = f"HTTP {response.status}: {(await response.text())[:200]}"
    except (aiohttp.ClientError, TimeoutError) as error:
        answer.error = REFUSED if getattr(error, "errno", 0) == errno.ECONNREFUSED else repr(error)
    answer.seconds = time.monotonic() - answer.sent_at
    return answer


async def _read_events(response: aiohttp.ClientResponse, answer: Answer) -> None:
    parser, finished, done = EventParser(), False, False
    async for data in response.content.iter_any():
        for event in parser.feed(data):
            if event == DONE:
                done = True
                continue
            chunk = parse_chunk(event)
            if chunk.content and not answer.text:
                answer.ttft_seconds = time.monotonic() - answer.sent_at
            answer.text += chunk.content
            answer.usage = chunk.usage or answer.usage
            finished |= bool(chunk.finish_reason)
            if chunk.error:
                answer.error = f"error event: {chunk.error}"
    if not (finished and done):
        answer.error = answer.error or "incomplete stream"


def ask(url: str, prompt: str, **options: Any) -> Answer:
    """One request on a connection of its own."""

    async def once() -> Answer:
        async with session() as client:
            return await stream(client, url, prompt, **options)

    return asyncio.run(once())


def reference_texts(engine_url: str, model: str = "refengine") -> dict[str, str]:
    """Prompts without a common prefix, so that they spread over the engines, and what an engine answers to each."""
    prompts = [
        f"{letter * 3} is the first entry of a long list, and the next entries of that list are"
        for letter in "ABCDEFGHIJKL"
    ]
    answers = {prompt: ask(engine_url, prompt, model=model) for prompt in prompts}
    assert all(answer.text and not answer.error for answer in answers.values()), answers
    return {prompt: answer.text for prompt, answer in answers.items()}


class Load:
    """Clients in the background, each with one request at a time. Every second one keeps its connection open."""

    def __init__(
        self,
        url: str,
        expected: Mapping[str, str],
        *,
        clients: int = 4,
        pause_seconds: float = 0.04,
        model: str = "refengine",
    ) -> None:
        self.answers: list[Answer] = []
        self.pause_seconds = pause_seconds
        self.headers: Mapping[str, str] = {}
        self._url, self._model = url, model
        self._questions = itertools.cycle(expected.items())
        self._stopping = False
        self._thread = threading.Thread(target=lambda: asyncio.run(self._run(clients)))

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        assert self._thread.is_alive(), "the clients ended early"
        self._stopping = True
        self._thread.join()

    def wait_for_more(self, count: int, seconds: float = 100) -> None:
        total = len(self.answers) + count
        wait_until(lambda: len(self.answers) >= total, what=f"{count} more answers", limit_seconds=seconds)

    async def _run(self, clients: int) -> None:
        await asyncio.gather(*(self._client(keep_alive=bool(number % 2)) for number in range(clients)))

    async def _client(self, *, keep_alive: bool) -> None:
        async with session(keep_alive=keep_alive) as client:
            while not self._stopping:
                prompt, text = next(self._questions)
                answer = await stream(client, self._url, prompt, model=self._model, headers=self.headers)
                if not answer.error and answer.text != text:
                    answer.error = f"wrong text, expected {text!r}"
                self.answers.append(answer)
                await asyncio.sleep(self.pause_seconds)


def errors(answers: list[Answer]) -> list[str]:
    return [answer.error for answer in answers if answer.error]
