"""Asks the demo's node as a user does: a completion, the units, a verb."""

from __future__ import annotations

import asyncio
import subprocess
import sys

import psutil

from kvtierd.endpoint.control import EndpointControl
from kvtierd.workload.demo import DemoNode
from kvtierd.workload.stream import complete
from tests.support.waiting import LONGEST_SECONDS

TEXT = "The quick brown fox jumps over the lazy dog and thinks about caches. " * 12  # about 800 tokens


def quiet(_text: str) -> None:
    pass


def ask(node: DemoNode, prompt: str = TEXT, tokens: int = 4):
    return complete(
        "127.0.0.1",
        node.engine_port,
        model="refengine",
        prompt=prompt,
        max_tokens=tokens,
        timeout_seconds=LONGEST_SECONDS,
    )


def units(node: DemoNode):
    return {u.id.removeprefix("kvtier-"): u for u in node.status().units}


def told(node: DemoNode) -> list[str]:
    """What is wrong, once the first plan has been tried."""
    return [p for p in node.status().problems if "is being made" not in p]


def kvtierctl(node: DemoNode, *arguments: str, code: int = 0):
    result = subprocess.run(
        [sys.executable, "-m", "kvtierd.cli", "--settings", str(node.settings), *arguments],
        capture_output=True, text=True, timeout=LONGEST_SECONDS,
    )  # fmt: skip
    assert result.returncode == code, (result.stdout, result.stderr)
    return result.stdout


def was_started_with(process: psutil.Process, text: str) -> bool:
    """Whether the text is in its command line or environment."""
    try:
        return any(text in value for value in [*process.cmdline(), *process.environ().values()])
    except psutil.Error:
        return False


def endpoint_status(node):
    async def fetch():
        control = EndpointControl(node.directory / "run" / "endpoint.sock")
        try:
            return await control.status()
        finally:
            await control.close()

    return asyncio.run(fetch())
