"""The endpoint's part in a switchover: holds calls while its clients move to the next MetaService.

A hold only delays calls. Mode and admission change under it as they would without it, so when it expires the
endpoint is where an ordinary change of master leaves it.
"""

import asyncio
import contextlib
import time
from collections.abc import Callable

from kvtierd.endpoint.activity import QUIET_SECONDS
from kvtierd.endpoint.connect.process_lookup import is_alive
from kvtierd.endpoint.relay.actions import LinkState, Mode
from kvtierd.endpoint.service import SETTLED_SECONDS, EndpointService
from kvtierd.endpoint.targets import Peer
from kvtierd.errors import EndpointError

FAST_POLL_SECONDS = 0.001
MAX_REPLICATION_DELAY_SECONDS = 1.0
RELAY_START_SECONDS = 1.5  # less than the old master waits for a step


class CallHold:
    """The endpoint's steps of a switchover, in their order.

    A step that cannot be taken raises ``EndpointError`` (``endpoint.not-held``).
    """

    def __init__(self, service: EndpointService) -> None:
        self._service = service
        self._state = service.state

    async def start_relays(self) -> None:
        """Starts a master's relay processes on the successor, so that held calls do not wait for them.

        Waits up to ``RELAY_START_SECONDS`` for their start; a timeout is no error.
        """
        listener = self._service.peer_listener
        listener.scale_relays(successor=True)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(RELAY_START_SECONDS):
                await listener.relays.wait_started()

    async def preconnect(self, successor: Peer) -> None:
        """Opens a connection to the successor for each link, and one for the health check that precedes them."""
        await self._service.dialer.preconnect(successor, len(self._service.links()) + 1)

    async def delay_replication(self) -> None:
        """Withholds the providers' replies to REPLICATE until ``begin`` is done, for a second at most.

        Returns as soon as a reply is withheld, or after ``SETTLED_SECONDS``.

        The MetaService replicates every 200 ms, but sends at once what was queued while it waited for a reply.
        """
        links = [link for _, link in self._service.links() if link.client.provider]
        for link in links:
            link.delay_replication()
        # In case ``begin`` never comes. The timer is not cancelled: with no delay in force, it does nothing.
        asyncio.get_running_loop().call_later(MAX_REPLICATION_DELAY_SECONDS, self._resume_replication)
        deadline = time.monotonic() + SETTLED_SECONDS
        while time.monotonic() < deadline:
            if any(link.has_delayed_reply for link in links):
                return
            await asyncio.sleep(FAST_POLL_SECONDS)

    async def begin(self, seconds: float) -> None:
        """Holds new calls for at most ``seconds``, waits for the calls under way, and then resumes replication.

        Raises ``EndpointError`` if the mode is neither SERVE nor DRAIN, a link is plain, or the hold ends during the
        wait.
        """
        plain = any(link.state is LinkState.PLAIN for _, link in self._service.links())
        if self._state.mode not in (Mode.SERVE, Mode.DRAIN) or plain:
            raise _make_not_held_error("the endpoint does not serve, or relays a client without parsing")
        started = time.monotonic()
        # The hold outlasts this call, even if it fails. It lasts until ``end``, or until it expires.
        self._state.begin_hold(until=started + seconds)
        try:
            await self._wait_while_held(
                lambda: self._service.is_quiet(time.monotonic(), started, QUIET_SECONDS, 0.0)
            )
        finally:
            self._resume_replication()

    async def wait_meta_gone(self) -> None:
        """Returns when the MetaService has ended. Raises ``EndpointError`` as soon as calls are not held."""
        await self._wait_while_held(lambda: self._state.meta.gone)

    async def wait_registered(self) -> None:
        """Returns when this node's providers have told the new MetaService of all their blocks.

        Ended and fenced providers do not count. Raises ``EndpointError`` as soon as calls are not held.
        """
        self._state.clients.forget_ended(is_alive)
        await self._wait_while_held(self._are_providers_registered)

    def end(self, *, serve: bool) -> None:
        """Releases the calls: to the new MetaService with ``serve``, else to whatever the mode does with them.

        ``serve`` counts the old master's copies as ended, but orders no mode if the hold has expired or a provider has
        not registered. Also stops the relay processes that this node does not need.
        """
        if serve:
            # The old master has handed over cleanly, and its quiesce has waited for all copies.
            self._state.gate.lost_leases.record_quiet_predecessor()
            self._service.review_lost_leases(time.monotonic())
        # Once the hold has expired, or while a provider has not registered, the mode stays as it is.
        if serve and self._state.held_until is not None and self._are_providers_registered():
            self._state.serve()
        self._state.end_hold()
        # Stops what ``start_relays`` has started, unless this node is the master. ``held_until`` must be clear by now.
        self._service.peer_listener.scale_relays()

    def _are_providers_registered(self) -> bool:
        """Returns whether the MetaService is reachable, and every unfenced local provider has registered there."""
        if not self._state.meta.reachable:
            return False
        done = {link.client for _, link in self._service.links() if link.is_registered}
        providers = {c for c in self._state.clients.survivors() if c.provider and not c.fenced}
        return providers <= done

    def _resume_replication(self) -> None:
        for connection, link in self._service.links():
            connection.run_actions(link.resume_replication())

    async def _wait_while_held(self, condition: Callable[[], bool]) -> None:
        """Polls until the condition is true. Raises ``EndpointError`` if the hold ends first."""
        # This is the deadline: ``EndpointState.expire`` clears ``held_until`` when its time has come.
        while self._state.held_until is not None:
            if condition():
                return
            await asyncio.sleep(FAST_POLL_SECONDS)
        raise _make_not_held_error("the hold has ended")


def _make_not_held_error(why: str) -> EndpointError:
    return EndpointError("calls are not held", why=why, code="endpoint.not-held")
