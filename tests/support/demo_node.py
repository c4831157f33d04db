"""Asks a real node as a user does: a completion, the units, a verb."""

import asyncio

import psutil

from kvtierd.endpoint.control import EndpointControl
from kvtierd.tools.load.stream import complete
from tests.support.nodes import RealNode
from tests.support.waiting import LONGEST_SECONDS

TEXT = "The quick brown fox jumps over the lazy dog and thinks about caches. " * 12  # about 800 tokens


def ask(node: RealNode, prompt: str = TEXT, tokens: int = 4):
    return complete(
        "127.0.0.1",
        node.engine_port,
        model="refengine",
        prompt=prompt,
        max_tokens=tokens,
        timeout_seconds=LONGEST_SECONDS,
    )


def units(node: RealNode):
    return {u.id.removeprefix("kvtier-"): u for u in node.status().units}


def told(node: RealNode) -> list[str]:
    """What is wrong, once the first plan has been tried."""
    return [each.text for each in node.status().problem_records if each.code != "plan.pending"]


def kvtierctl(node: RealNode, *arguments: str, code: int = 0):
    """Runs a verb that must end with this exit code, and returns its standard output."""
    result = node.kvtierctl(*arguments)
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
