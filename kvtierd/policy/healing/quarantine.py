"""Keeps the endpoint's quarantine as the healing wants it. The endpoint saves it, so it outlasts both processes."""

from __future__ import annotations

from collections.abc import Callable

from kvtierd.base.tasks import Job, suppress_and_log
from kvtierd.endpoint.control import EndpointControl
from kvtierd.errors import KvtierError
from kvtierd.pool.endpoint_status import EndpointStatus
from kvtierd.pool.link import PoolLink


class Quarantine:
    """Switches the endpoint's quarantine and tracks its state. Call ``run_round`` in each round of the daemon.

    Args:
        take_suspects: Is called after the quarantine is switched on or off; if on, before ``in_force`` says so.

    Attributes:
        in_force: Whether the pool is unreadable; ``None`` while the endpoint has not said.
        obstacle: Why there can be no quarantine, or "".
    """

    def __init__(self, pool: PoolLink, take_suspects: Callable[[], None]) -> None:
        self._pool = pool
        self._update_suspects = take_suspects
        self.in_force: bool | None = None
        self.obstacle = ""
        self.job = Job("set the pool's quarantine")

    def run_round(self, *, wanted: bool) -> None:
        """Starts a background job that syncs the endpoint's quarantine, if a quarantine is wanted or on.

        Otherwise, and without an endpoint, sets ``in_force`` to ``False``.
        """
        endpoint = self._pool.endpoint
        status = self._pool.status
        if endpoint is None:
            self.in_force = False
            self.obstacle = "the engines reach the MetaService without an endpoint"
        elif wanted or self.in_force or (status is not None and status.quarantined):
            # A connection of its own, since the command waits for loads and the shared one must stay free.
            self.job.start(self._try_switch, EndpointControl(endpoint.path), wanted=wanted)
        else:
            self.in_force = False

    async def _try_switch(self, endpoint: EndpointControl, *, wanted: bool) -> None:
        """Switches the quarantine and closes the connection. A failure only sets ``in_force`` to ``None``."""
        with suppress_and_log("set the endpoint's quarantine", KvtierError):  # tried again in the next round
            try:
                await self._switch(endpoint, wanted=wanted)
            except KvtierError:
                self.in_force = None
                raise
            finally:
                await endpoint.close()

    async def _switch(self, endpoint: EndpointControl, *, wanted: bool) -> None:
        """Switches the endpoint's quarantine if needed and possible, and updates ``in_force`` and ``obstacle``.

        A switch also makes the healer update its suspects.
        """
        status = EndpointStatus.model_validate(await endpoint.status())
        self.in_force = wanted and status.quarantined
        self.obstacle = "the endpoint cannot read the calls of a client" if status.plain_links else ""
        if status.quarantined == wanted or (wanted and self.obstacle):
            return
        await endpoint.quarantine(on=wanted)
        self._update_suspects()  # an engine that has started meanwhile could still read the pool
        self.in_force = wanted
