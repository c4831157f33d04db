"""Health-checks the MetaService: once when a connection breaks, then repeatedly until it is back.

An open port proves nothing: a MetaService whose metrics port is taken opens its ports and then exits, and the
kernel accepts for a frozen one. So the check is a full handshake, as a client without a rank, along the clients'
route. Across a hop the master's endpoint reports whether its MetaService is gone; an unreachable endpoint implies
nothing about it.

*Gone* counts as a death of the MetaService, which closes admission and may lead to a purge. *Silent* means that it
may be alive, and does neither. ``state.target`` is where the daemon has pointed this endpoint. ``state.route`` is
the same while links may go there, and else ``None``.
"""

from __future__ import annotations

import asyncio
import logging
import random
import secrets
import time
from collections.abc import Callable
from typing import cast

from kvtierd.endpoint.clients import Identity
from kvtierd.endpoint.dial import Dialer, HopError, MetaGoneError, NoRoute
from kvtierd.endpoint.identity import find_client
from kvtierd.endpoint.peers.hop import HopReply, Port
from kvtierd.endpoint.relay.pump import Receiver
from kvtierd.endpoint.state import EndpointState
from kvtierd.endpoint.targets import NO_HANDSHAKE, PeerTarget
from kvtierd.memcache import framing

_log = logging.getLogger(__name__)
FAST_SECONDS = 0.03
SLOW_SECONDS = 0.25
FAST_TRIES = 300
# Every node checks the master's endpoint, and each check costs it a TLS handshake.
HOP_FAST_SECONDS = 0.25
HOP_SLOW_SECONDS = 1.0
HOP_FAST_TRIES = 20
HOLD_DELAY_SECONDS = 0.1  # in a switchover the master's links break as planned, and the next target is near
HOLD_STEP_SECONDS = 0.002  # while calls are held, each pause is so much longer than the last
SETTLE_SECONDS = 0.1  # after a freeze: let it work off the broken connections first


class _Probe(Receiver):
    def __init__(self) -> None:
        self.answer: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        self.transport = cast("asyncio.Transport", None)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)
        self.transport.write(framing.ANONYMOUS_HANDSHAKE)

    def data_received(self, data: bytes) -> None:
        if not self.answer.done():
            self.answer.set_result(data)

    def connection_lost(self, exc: Exception | None) -> None:
        if not self.answer.done():
            self.answer.set_exception(exc or ConnectionResetError("closed without an answer"))
            self.answer.exception()  # seen, even when nobody waits any more


class BackendWatcher:
    """Keeps ``state.backend`` up to date.

    Args:
        state: told of what is found.
        dialer: opens the connections.
        timeout_seconds: how long one health check may take.
        on_change: called after the MetaService was found or found missing.
    """

    def __init__(
        self, state: EndpointState, dialer: Dialer, timeout_seconds: float, on_change: Callable[[], None]
    ) -> None:
        self._state = state
        self._dialer = dialer
        self._timeout_seconds = timeout_seconds
        self._on_change = on_change
        self._check_requested = asyncio.Event()
        self._check_requested.set()
        self._checks: asyncio.Task[None] | None = None

    def request_check(self) -> None:
        self._check_requested.set()

    def target_changed(self) -> None:
        """Abandons the checks of the former target, whose host may be dead and take the whole timeout."""
        if self._checks is not None:
            self._checks.cancel()
        self.request_check()

    async def run(self) -> None:
        while True:
            await self._check_requested.wait()
            # A task of its own, so that ``target_changed`` can cancel the checks without ending this loop.
            async with asyncio.TaskGroup() as tasks:
                self._checks = tasks.create_task(self._until_answered())

    async def _until_answered(self) -> None:
        # It stays valid across the awaits below, because a change of target cancels this task.
        target = self._state.target
        tries = 0
        silent = False
        if (
            self._state.held_until is not None
            and self._state.backend.reachable
            and isinstance(target, PeerTarget)
        ):
            await asyncio.sleep(HOLD_DELAY_SECONDS)
        while True:
            # Cleared before the check, so that a request that comes during it causes another.
            self._check_requested.clear()
            started = time.monotonic()
            try:
                answer, process = await self._ask()
            except NoRoute as error:
                # Nothing can be checked until ``EndpointService.set_target`` requests it again.
                if self._state.route is None:
                    if self._state.target is None:
                        self._state.backend_silent(str(error))
                    self._on_change()
                    return
            except TimeoutError:
                silent = True
                self._lost(f"{target} {NO_HANDSHAKE}", gone=False)
            except MetaGoneError as error:
                silent = False
                self._lost(str(error), gone=True)
            except HopError as error:
                self._lost(str(error), gone=False)
            # This clause must stay last: all of the errors above are kinds of ``OSError``.
            except OSError as error:
                if tries:  # the first time it may be about to close its port
                    gone = not isinstance(target, PeerTarget)
                    self._lost(f"{target}: {error.strerror or error}", gone=gone)
            else:
                if silent:
                    await asyncio.sleep(SETTLE_SECONDS)
                self._found(answer, process)
                return
            tries += 1
            pause = _pause(tries, hop=isinstance(target, PeerTarget)) - (time.monotonic() - started)
            if self._state.held_until is not None and not self._state.backend.gone:
                pause = min(pause, HOLD_STEP_SECONDS * tries)
            await asyncio.sleep(max(0.0, pause))

    def _found(self, answer: HopReply | None, process: Identity | None) -> None:
        deaths = self._state.backend.deaths
        # Without a hop, this endpoint draws both numbers. ``| 1`` avoids 0, which means none.
        instance_id = answer.instance_id if answer is not None else secrets.randbits(63) | 1
        connection_generation = (
            answer.connection_generation if answer is not None else secrets.randbits(63) | 1
        )
        was_unreachable = self._state.backend_found(
            time.time(), process=process, instance_id=instance_id, connection_generation=connection_generation
        )
        if self._state.backend.deaths > deaths:
            _log.warning("%s: another MetaService answers than before", self._state.target)
        if was_unreachable:
            _log.info("MetaService at %s answers", self._state.target)
        self._on_change()

    def _lost(self, why: str, *, gone: bool) -> None:
        if gone:
            if self._state.backend.reachable or self._state.backend.since is not None:
                _log.warning("MetaService is gone: %s", why)
            self._state.backend_gone(why)
        else:
            if self._state.backend.reachable:
                _log.warning("MetaService does not answer: %s", why)
            self._state.backend_silent(why)
        self._on_change()

    async def _ask(self) -> tuple[HopReply | None, Identity | None]:
        """Runs one health check. Returns the hop's reply or, without a hop, the process that answered."""
        probe: _Probe | None = None

        def opener() -> _Probe:
            nonlocal probe
            probe = _Probe()
            return probe

        try:
            answer = await self._dialer.open(Port.META, opener, self._timeout_seconds, health_check=True)
            # ``Dialer.open`` returns only after it has called ``opener``.
            assert probe is not None
            async with asyncio.timeout(self._timeout_seconds):
                handshake_reply = await probe.answer
            if handshake_reply[: framing.SERVER_HANDSHAKE_BYTES] != framing.HANDSHAKE_ACCEPTED:
                raise ConnectionError(f"handshake refused with {handshake_reply[:2].hex()}")
            if answer is not None:
                return answer, None
            # The process is found by its socket, so the probe must still be open.
            return None, await self._process_behind(probe.transport)
        finally:
            if probe is not None and probe.transport is not None:
                probe.transport.close()

    async def _process_behind(self, transport: asyncio.Transport) -> Identity | None:
        remote = transport.get_extra_info("peername")[:2]
        local = transport.get_extra_info("sockname")[:2]
        last_process = self._state.backend.process
        pid = last_process.pid if last_process else self._state.likely_meta_pid
        identity, _ = await asyncio.to_thread(find_client, remote, local, [pid] if pid else [])
        return identity if identity.is_process else None


def _pause(tries: int, *, hop: bool) -> float:
    if not hop:
        return FAST_SECONDS if tries < FAST_TRIES else SLOW_SECONDS
    # The random factor keeps the nodes from checking the master all at once.
    return (HOP_FAST_SECONDS if tries < HOP_FAST_TRIES else HOP_SLOW_SECONDS) * random.uniform(0.7, 1.3)
