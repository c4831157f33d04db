"""Makes the daemon's first plan, and retries while it is refused or the inventory is incomplete.

The driver's cards can appear minutes after kvtierd has started, so pool holders and engines wait for them after a boot.
"""

from __future__ import annotations

import os
import re
from collections.abc import Awaitable, Callable

import structlog

from kvtierd.base.clock import monotonic_seconds
from kvtierd.base.events import NO_PLAN_EVENT
from kvtierd.base.system_calls import system_call
from kvtierd.base.tasks import sleep_to_tick, surviving
from kvtierd.errors import KvtierError
from kvtierd.node.apply import SettingsApplier
from kvtierd.node.state import Node

log = structlog.get_logger(__name__)

POLL_SECONDS = 1.0
FIRST_RETRY_SECONDS = 2.0
MAX_RETRY_SECONDS = 30.0
MAX_IDLE_RETRY_SECONDS = 300.0  # a plan is in force and no start waits for cards
CARD_WAIT_SECONDS = 600.0  # the driver's init script gives up after about 510 s
_CARD = re.compile(r"davinci[0-9]")


@system_call
def card_devices() -> frozenset[str]:
    """Lists the cards' device files, which is much cheaper than asking npu-smi."""
    return frozenset(filter(_CARD.match, os.listdir("/dev")))  # noqa: PTH208 (a Path for each costs more)


class Replanner:
    """Decides when to plan without an operator, and whether starts wait for cards.

    Args:
        on_plan: Awaited when a plan has been applied.
    """

    def __init__(
        self,
        node: Node,
        applier: SettingsApplier,
        on_plan: Callable[[], Awaitable[None]],
        *,
        devices: Callable[[], frozenset[str]] = card_devices,
        now: Callable[[], float] = monotonic_seconds,
    ) -> None:
        self._node = node
        self._applier = applier
        self._on_plan = on_plan
        self._list_devices = devices
        self._now = now
        self._devices = devices()
        self._delay_seconds = FIRST_RETRY_SECONDS
        self._due_at = 0.0
        self._wait_until = 0.0
        self._expected_dies = 1
        self._reported: set[str] = set()

    async def first(self, *, cold: bool) -> None:
        """Makes the first plan. ``cold``: no pool holder or engine was found running, as after a boot."""
        if self._node.plan is not None:
            self._expected_dies = max(1, self._node.plan.dies)
        if cold:
            self._wait_until = self._now() + CARD_WAIT_SECONDS
        await self._attempt(first=True)

    async def run(self) -> None:
        """Polls for new cards and due retries until cancelled."""
        while True:
            await sleep_to_tick(POLL_SECONDS)
            with surviving("look for new cards"):
                await self.step()

    async def step(self) -> None:
        """Plans again if a card has appeared, or a retry is due."""
        before = self._devices
        self._devices = self._list_devices()
        if self._devices - before:
            self._delay_seconds = FIRST_RETRY_SECONDS
        elif self._now() < self._due_at or not (self._applier.incomplete or self._lacks_cards()):
            return
        await self._attempt(first=False)

    def stop_waiting(self) -> None:
        """Stops waiting for more cards, because an operator's reload has succeeded with those that are there."""
        self._expected_dies = 1
        self._wait_until = 0.0

    def why_wait(self) -> str | None:
        """Why pool holders and engines do not start yet: without cards they would use up their restarts."""
        if self._now() >= self._wait_until or not self._lacks_cards():
            return None
        dies = self._applier.seen_dies
        listed = f"{dies} of the {self._expected_dies} of the last plan" if dies else "none"
        return f"waits for the NPUs, at most {CARD_WAIT_SECONDS / 60:.0f} min: npu-smi lists {listed}"

    def _lacks_cards(self) -> bool:
        dies = self._applier.seen_dies
        return dies is not None and dies < self._expected_dies

    async def _attempt(self, *, first: bool) -> None:
        node = self._node
        try:
            if first:
                await self._applier.reload(False, is_first=True)
                await self._on_plan()
            # While all members of the pool wait, a MetaService of the last plan may be replaced.
            elif await self._applier.retry(restart_changed=self.why_wait() is not None):
                node.events.add("info", "daemon.replanned", "planned again: the new plan is in force")
                await self._on_plan()
        except KvtierError as error:
            self._report(error.stable_code, error.message)
        except Exception as error:
            log.exception("plan.failed")
            self._applier.failed(f"internal error while planning: {type(error).__name__}: {error}")
            self._report(type(error).__name__, node.plan_problem)
        if self._applier.seen_dies is not None and not self._lacks_cards():
            self._wait_until = 0.0  # an npu-smi that fails later holds nothing back
        self._due_at = self._now() + self._delay_seconds
        idle = self._applier.accepted and self.why_wait() is None
        self._delay_seconds = min(
            2 * self._delay_seconds, MAX_IDLE_RETRY_SECONDS if idle else MAX_RETRY_SECONDS
        )

    def _report(self, code: str, message: str) -> None:
        """Adds one event per error code, since messages hold figures that change; the status has the newest."""
        if code not in self._reported:
            self._reported.add(code)
            self._node.events.add("error", NO_PLAN_EVENT, message)
