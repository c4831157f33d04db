"""Runs readiness probes with timeouts. Failures are returned with a reason, never raised."""

import asyncio
import dataclasses
import os
from collections.abc import Awaitable, Callable, Sequence

from kvtierd.base.http import HttpError, TlsFiles, http_request
from kvtierd.plan.model import HttpProbe, LogProbe, Probe, TcpProbe

MAX_BODY_BYTES = 256 * 1024
NO_STATUS = 0  # no answer has it: then no body is read


@dataclasses.dataclass(frozen=True, slots=True)
class ProbeResult:
    """The result of a probe. ``reason`` describes a failure for the status line, and is empty on success.

    ``answered``: the unit has answered an HTTP request, with whatever status. So clients may reach it too.
    """

    ok: bool
    reason: str = ""
    answered: bool = dataclasses.field(default=False, compare=False)


OK = ProbeResult(ok=True)
HasLogged = Callable[[str], Awaitable[bool]]


async def run_probes(
    probes: Sequence[Probe], *, timeout_seconds: float, has_logged: HasLogged, keep: bool = False
) -> ProbeResult:
    """Runs all probes at once; the first failure in their order is the result.

    Args:
        probes: What to check. None at all is a success: then a living process is all that is asked for.
        timeout_seconds: Limit of each probe.
        has_logged: Whether the unit's current run wrote a text; for ``LogProbe``.
        keep: Whether HTTP probes may reuse a connection.
    """
    if len(probes) == 1:  # needs no task
        return await run_probe(probes[0], timeout_seconds=timeout_seconds, has_logged=has_logged, keep=keep)
    results = await asyncio.gather(
        *(
            run_probe(probe, timeout_seconds=timeout_seconds, has_logged=has_logged, keep=keep)
            for probe in probes
        )
    )
    first_failure = next((result for result in results if not result.ok), OK)
    return dataclasses.replace(first_failure, answered=any(result.answered for result in results))


async def run_probe(
    probe: Probe, *, timeout_seconds: float, has_logged: HasLogged, keep: bool = False
) -> ProbeResult:
    """Runs one probe, and returns a timeout or any error as a failed result. For the arguments see ``run_probes``."""
    try:
        async with asyncio.timeout(timeout_seconds):
            match probe:
                case HttpProbe():
                    return await _probe_http(probe, keep=keep)
                case TcpProbe():
                    return await _probe_tcp(probe)
                case LogProbe():
                    is_logged = await has_logged(probe.contains)
                    return OK if is_logged else _failure_result(f"it has not logged {probe.contains!r} yet")
    except TimeoutError:
        return _failure_result(f"{_describe_target(probe)} did not answer within {timeout_seconds:g} s")
    except OSError as error:
        reason = os.strerror(error.errno) if error.errno and error.errno > 0 else error.strerror or error
        return _failure_result(f"{_describe_target(probe)}: {reason}")
    except Exception as error:  # noqa: BLE001 - a probe may not take the daemon's loop down, whatever it meets
        return _failure_result(f"{_describe_target(probe)}: {type(error).__name__}: {error}")


def _failure_result(reason: str) -> ProbeResult:
    return ProbeResult(ok=False, reason=reason)


def _describe_target(probe: Probe) -> str:
    match probe:
        case HttpProbe():
            return probe.url
        case TcpProbe():
            return f"port {probe.address}:{probe.port}"
        case LogProbe():
            return "the log"


async def _probe_tcp(probe: TcpProbe) -> ProbeResult:
    """Opens and closes a connection, and returns ``OK``. Raises ``OSError`` if that fails."""
    _, writer = await asyncio.open_connection(probe.address, probe.port)
    writer.close()
    return OK


async def _probe_http(probe: HttpProbe, *, keep: bool) -> ProbeResult:
    """Requests the URL; returns a failed result for a request error, another status or a missing body text."""
    try:
        answer = await http_request(
            probe.url,
            timeout_seconds=None,
            keep=keep,
            max_body_bytes=MAX_BODY_BYTES,
            body_of_status=probe.status if probe.body_contains is not None else NO_STATUS,
            tls=TlsFiles(**probe.tls.model_dump()) if probe.tls is not None else None,
        )
    except HttpError as error:
        return _failure_result(error.message_with_reason())
    reason = ""
    if answer.status != probe.status:
        reason = f"{probe.url} answered {answer.status} instead of {probe.status}"
    elif probe.body_contains is not None and probe.body_contains.encode() not in answer.body:
        shown = answer.body[:80].decode(errors="replace")
        reason = f"{probe.url} answered {shown!r} without {probe.body_contains!r}"
    return ProbeResult(ok=not reason, reason=reason, answered=True)
