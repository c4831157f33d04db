"""Decides for how long a restart may wait for the requests of an engine behind the gateway."""

from collections.abc import Callable

from kvtierd.base.clock import monotonic_seconds
from kvtierd.engines.drain import DrainExtension
from kvtierd.gateway.membership import GatewayMembership
from kvtierd.node.restart_queue import Restart
from kvtierd.node.state import Node

ALONE_SECONDS = 5.0  # a gateway that restarts routes to no engine for a moment


class LongDrain:
    """The conditions under which one restart goes on waiting for its engine's requests.

    Args:
        why_hurry: Returns why an engine's state or the pool's allows no long wait, else ``None``.
    """

    def __init__(
        self, node: Node, gateway: GatewayMembership, restart: Restart, why_hurry: Callable[[str], str | None]
    ) -> None:
        self._node = node
        self._gateway = gateway
        self._restart = restart
        self._why_hurry = why_hurry
        self._alone_since_seconds: float | None = None

    def make_extension(self) -> DrainExtension | None:
        """Returns the extension of the restart's drain; ``None`` unless it is a planned one behind a gateway."""
        restart = self._restart
        settings = self._node.settings
        is_planned = restart.why_not_drain_long() is None
        if settings.gateway is None or not is_planned or not self._gateway.is_listed(restart.unit):
            return None
        return DrainExtension(
            limit_seconds=settings.gateway.request_timeout,
            stall_seconds=settings.effective_policy.engine_hung,
            why_not_extend=self._why_not_extend,
            is_called_off=lambda: restart.state != "running",
            on_wait=lambda waits_for: restart.mark_draining(waits_for, monotonic_seconds()),
        )

    def _why_not_extend(self) -> str | None:
        unit = self._restart.unit
        # A later request for the unit, such as a rollback's, waits behind this one.
        for request in self._node.restarts.pending():
            if request.unit == unit and (why := request.why_not_drain_long()):
                return why
        return self._why_hurry(unit) or self._why_engine_is_needed()

    def _why_engine_is_needed(self) -> str | None:
        """Returns a reason once the gateways have had no other engine for ``ALONE_SECONDS``, else ``None``.

        A gateway whose daemon is silent goes on serving, so what was last known holds.
        """
        now_seconds = monotonic_seconds()
        has_stand_in = self._gateway.has_stand_in(self._restart.unit)
        if has_stand_in:
            self._alone_since_seconds = None
        elif has_stand_in is not None and self._alone_since_seconds is None:
            self._alone_since_seconds = now_seconds
        since_seconds = self._alone_since_seconds
        is_alone = since_seconds is not None and now_seconds - since_seconds >= ALONE_SECONDS
        return "no other engine serves its model" if is_alone else None
