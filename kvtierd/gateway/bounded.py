"""Wraps a plugin's gateway driver so that every call has a deadline."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TypeVar

from kvtierd.base.foreign import DeadlineCalls
from kvtierd.plan.gateway import (
    GatewayContext,
    GatewayDriver,
    GatewayLaunch,
    GatewayObservation,
    Worker,
    WorkerState,
)

T = TypeVar("T")
CALL_SECONDS = 1.0  # short, because the daemon's event loop waits for some of the calls


class BoundedGateway:
    """A ``GatewayDriver`` whose methods raise PluginError (``plugin.hangs``) instead of hanging."""

    def __init__(self, driver: GatewayDriver, calls: DeadlineCalls) -> None:
        self._driver = driver
        self._calls = calls
        self.name = driver.name
        self.api_version = driver.api_version

    def _call(self, method: str, function: Callable[[], T]) -> T:
        return self._calls.call(
            f"the gateway driver {self.name}'s {method}()", function, seconds=CALL_SECONDS
        )

    def launch(self, context: GatewayContext) -> GatewayLaunch:
        return self._call("launch", lambda: self._driver.launch(context))

    def render_workers(self, workers: Sequence[Worker]) -> str:
        return self._call("render_workers", lambda: self._driver.render_workers(workers))

    def read_workers(self, body: bytes) -> dict[str, WorkerState]:
        return self._call("read_workers", lambda: self._driver.read_workers(body))

    def observe(self, metrics_text: str) -> GatewayObservation:
        return self._call("observe", lambda: self._driver.observe(metrics_text))
