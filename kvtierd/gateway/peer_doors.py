"""Tries whether this host's gateway gets through the peers' doors, also while it does not use them yet."""

import asyncio
import contextlib
import dataclasses
import os
from collections.abc import Collection, Iterator

from kvtierd.base.clock import monotonic_seconds
from kvtierd.base.problems import Problem, ProblemKind
from kvtierd.base.system_calls import system_call
from kvtierd.base.tasks import Job
from kvtierd.gateway.relay.doors import REQUESTS, DoorAddress, Identity, make_caller_context
from kvtierd.plan.network.addresses import bracket_ipv6

KNOCK_SECONDS = 3.0
RECHECK_SECONDS = 30.0  # of a door that was open
PATIENCE_SECONDS = 12.0  # a new door must start, and hear of this gateway

DOOR_CLOSED = ProblemKind(
    "gateway.door-closed", "This node's gateway cannot get through another node's door."
)


@dataclasses.dataclass(slots=True)
class _Record:
    """``failure`` is that of the last try. It is "" too while the door is not expected to answer."""

    door: DoorAddress
    job: Job = dataclasses.field(default_factory=lambda: Job("try a door"))
    was_open: bool = False
    due_seconds: float = 0.0
    failure: str = ""
    failing_seconds: float = 0.0
    failing_since_seconds: float = 0.0


class PeerDoors:
    """The peers' reports drive the tries, so a host that is down causes none."""

    def __init__(self) -> None:
        self._records: dict[str, _Record] = {}

    def was_open(self, node: str) -> bool:
        return node in self._records and self._records[node].was_open

    def try_soon(self, node: str, door: DoorAddress, identity: Identity) -> None:
        record = self._records.setdefault(node, _Record(door))
        if door != record.door or monotonic_seconds() >= record.due_seconds:
            record.door = door
            record.job.start(_try_door, record, identity)

    def forget_failure(self, node: str) -> None:
        """For a door that is not to answer now."""
        if node in self._records:
            self._records[node].failure = ""

    def problems(self, nodes: Collection[str]) -> Iterator[Problem]:
        for node, record in sorted(self._records.items()):
            if node in nodes and record.failure and record.failing_seconds >= PATIENCE_SECONDS:
                door = record.door
                yield DOOR_CLOSED(
                    f"the gateway cannot reach the door of {node} at {bracket_ipv6(door.host)}:{door.port}",
                    cause=record.failure,
                    hint=f"open TCP port {door.port} of {node} to the gateways' hosts; kvtierctl why door there says"
                    " whether it runs",
                    subject=node,
                )

    def close(self) -> None:
        for record in self._records.values():
            record.job.cancel()


async def _try_door(record: _Record, identity: Identity) -> None:
    failure = await knock_at_door(record.door, identity)
    now_seconds = monotonic_seconds()
    if not record.failure:
        record.failing_since_seconds = now_seconds
    record.failure = failure
    record.failing_seconds = now_seconds - record.failing_since_seconds
    if not failure:
        record.was_open = True
        record.due_seconds = now_seconds + RECHECK_SECONDS


@system_call
async def knock_at_door(door: DoorAddress, identity: Identity) -> str:
    """Returns why the door does not answer a caller with this identity, or ""."""
    try:
        context = make_caller_context(identity, door, REQUESTS)
        async with asyncio.timeout(KNOCK_SECONDS):
            reader, writer = await asyncio.open_connection(door.host, door.port, ssl=context)
            with contextlib.closing(writer):
                writer.write(b"GET /health HTTP/1.1\r\n\r\n")
                answer = await reader.read(64)
    except TimeoutError:
        return f"no answer within {KNOCK_SECONDS:g} s"
    except ConnectionRefusedError as error:
        return os.strerror(error.errno or 0)
    except OSError as error:
        return str(error) or type(error).__name__
    return "" if answer.startswith(b"HTTP/1.1 200") else "it does not admit this gateway"
