"""Health-checks the MetaService: once when a connection breaks, then repeatedly until it is back.

An open port proves nothing: a MetaService whose metrics port is taken opens its ports and then exits, and the
kernel accepts for a frozen one. So the check is a full handshake, as a client without a rank, along the clients'
route. Across a hop the master's endpoint reports whether its MetaService is gone; an unreachable endpoint implies
nothing about it.

*Gone* counts as a death of the MetaService, which closes admission and may lead to a purge. *Silent* means that it
may be alive, and does neither. ``state.target`` is where the daemon has pointed this endpoint. ``state.route`` is
the same while links may go there, and else ``None``.
"""

import asyncio
import logging
import random
import secrets
import time
from collections.abc import Callable
from typing import cast

from kvtierd.endpoint.clients import ProcessIdentity
from kvtierd.endpoint.connect.dial import Dialer, HopError, MetaGoneError, NoRoute
from kvtierd.endpoint.connect.process_lookup import find_client, find_socket
from kvtierd.endpoint.peers.hop import HopReply, Port
from kvtierd.endpoint.relay.pump import Receiver
from kvtierd.endpoint.state.machine import EndpointState
from kvtierd.endpoint.targets import PeerTarget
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


class _HandshakeProbe(Receiver):
    """Sends a handshake without a rank on connecting, and resolves ``answer`` with the first bytes or the loss."""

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


class MetaWatcher:
    """Health-checks the MetaService on request, and keeps ``state.meta`` up to date.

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

    def restart_checks(self) -> None:
        """Cancels the checks of the former target, and requests a new check.

        The former target's host may be dead, and take the whole timeout.
        """
        if self._checks is not None:
            self._checks.cancel()
        self.request_check()

    async def run(self) -> None:
        """Checks the MetaService after each ``request_check`` until it answers. Runs until cancelled."""
        while True:
            await self._check_requested.wait()
            # A task of its own, so that ``restart_checks`` can cancel the checks without ending this loop.
            async with asyncio.TaskGroup() as tasks:
                self._checks = tasks.create_task(self._check_until_reachable())

    async def _check_until_reachable(self) -> None:
        """Repeats health checks and records their results, until the MetaService answers or there is no route."""
        # It stays valid across the awaits below, because a change of target cancels this task.
        target = self._state.target
        tries = 0
        silent = False
        if (
            self._state.held_until is not None
            and self._state.meta.reachable
            and isinstance(target, PeerTarget)
        ):
            await asyncio.sleep(HOLD_DELAY_SECONDS)
        while True:
            # Cleared before the check, so that a request that comes during it causes another.
            self._check_requested.clear()
            started = time.monotonic()
            try:
                answer, process = await self._check_once()
            except NoRoute as error:
                # Nothing can be checked until ``EndpointService.set_target`` requests it again.
                if self._state.route is None:
                    if self._state.target is None:
                        self._state.record_meta_silent(str(error))
                    self._on_change()
                    return
            except TimeoutError:
                silent = True
                self._record_failure(f"{target} does not answer a handshake", gone=False, timed_out=True)
            except MetaGoneError as error:
                silent = False
                self._record_failure(str(error), gone=True)
            except HopError as error:
                self._record_failure(str(error), gone=False)
            # This clause must stay last: all of the errors above are kinds of ``OSError``.
            except OSError as error:
                if tries:  # the first time it may be about to close its port
                    gone = not isinstance(target, PeerTarget)
                    self._record_failure(f"{target}: {error.strerror or error}", gone=gone)
            else:
                if silent:
                    await asyncio.sleep(SETTLE_SECONDS)
                self._record_success(answer, process)
                return
            tries += 1
            pause = _retry_delay_seconds(tries, hop=isinstance(target, PeerTarget)) - (
                time.monotonic() - started
            )
            if self._state.held_until is not None and not self._state.meta.gone:
                pause = min(pause, HOLD_STEP_SECONDS * tries)
            await asyncio.sleep(max(0.0, pause))

    def _record_success(self, answer: HopReply | None, process: ProcessIdentity | None) -> None:
        """Records the MetaService as reachable, with the hop's ids or new random ones, and calls ``on_change``."""
        deaths = self._state.meta.deaths
        # Without a hop, this endpoint draws both numbers. ``| 1`` avoids 0, which means none.
        instance_id = answer.instance_id if answer is not None else secrets.randbits(63) | 1
        connection_generation = (
            answer.connection_generation if answer is not None else secrets.randbits(63) | 1
        )
        was_unreachable = self._state.record_meta_found(
            time.time(), process=process, instance_id=instance_id, connection_generation=connection_generation
        )
        if self._state.meta.deaths > deaths:
            _log.warning("%s: another MetaService answers than before", self._state.target)
        if was_unreachable:
            _log.info("MetaService at %s answers", self._state.target)
        self._on_change()

    def _record_failure(self, why: str, *, gone: bool, timed_out: bool = False) -> None:
        """Records the MetaService as gone or silent, logs a new loss, and calls ``on_change``."""
        if gone:
            if self._state.meta.reachable or self._state.meta.since is not None:
                _log.warning("MetaService is gone: %s", why)
            self._state.record_meta_gone(why)
        else:
            if self._state.meta.reachable:
                _log.warning("MetaService does not answer: %s", why)
            self._state.record_meta_silent(why, timed_out=timed_out)
        self._on_change()

    async def _check_once(self) -> tuple[HopReply | None, ProcessIdentity | None]:
        """Tries a handshake, and returns the hop's reply or, without a hop, the process that answered.

        The other member of the pair is ``None``. Raises ``OSError``.
        """
        probe: _HandshakeProbe | None = None

        def make_probe() -> _HandshakeProbe:
            """Creates the probe's protocol, and also stores it in the enclosing ``probe``."""
            nonlocal probe
            probe = _HandshakeProbe()
            return probe

        try:
            answer = await self._dialer.open(Port.META, make_probe, self._timeout_seconds, health_check=True)
            # ``Dialer.open`` returns only after it has called ``make_probe``.
            assert probe is not None
            async with asyncio.timeout(self._timeout_seconds):
                handshake_reply = await probe.answer
            if handshake_reply[: framing.SERVER_HANDSHAKE_BYTES] != framing.HANDSHAKE_ACCEPTED:
                raise ConnectionError(f"handshake refused with {handshake_reply[:2].hex()}")
            if answer is not None:
                return answer, None
            # The process is found by its socket, so the probe must still be open.
            return None, await self._find_meta_process(probe.transport)
        finally:
            if probe is not None and probe.transport is not None:
                probe.transport.close()

    async def _find_meta_process(self, transport: asyncio.Transport) -> ProcessIdentity | None:
        """Returns the local process at the other end of the connection, or ``None`` if it is not found."""
        remote = transport.get_extra_info("peername")[:2]
        local = transport.get_extra_info("sockname")[:2]
        last_process = self._state.meta.process
        pid = last_process.pid if last_process else self._state.likely_meta_pid
        owner = find_socket(remote, local)
        identity, _ = await asyncio.to_thread(find_client, owner, remote[0], [pid] if pid else [])
        return identity if identity.is_process else None


def _retry_delay_seconds(tries: int, *, hop: bool) -> float:
    """Returns the pause before the next check: longer after many tries, and longer and jittered across a hop."""
    if not hop:
        return FAST_SECONDS if tries < FAST_TRIES else SLOW_SECONDS
    # The random factor keeps the nodes from checking the master all at once.
    return (HOP_FAST_SECONDS if tries < HOP_FAST_TRIES else HOP_SLOW_SECONDS) * random.uniform(0.7, 1.3)
