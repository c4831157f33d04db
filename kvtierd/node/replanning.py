"""Makes the daemon's first plan, and retries while it is refused or the inventory is incomplete.

The driver's cards can appear minutes after kvtierd has started, so pool holders and engines wait for them after a boot.
"""

import os
import re
from collections.abc import Awaitable, Callable

import structlog

from kvtierd.base.clock import monotonic_seconds
from kvtierd.base.events import NO_PLAN_EVENT
from kvtierd.base.problems import ProblemKind
from kvtierd.base.system_calls import system_call
from kvtierd.base.tasks import sleep_to_tick, survive_errors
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
    """Returns the names of the cards' device files in /dev, which is much cheaper than asking npu-smi."""
    return frozenset(filter(_CARD.match, os.listdir("/dev")))  # noqa: PTH208 (a Path for each costs more)


PLANNING_FAILED = ProblemKind("plan.failed", "Planning has failed with an internal error.")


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
        self._reported_codes: set[str] = set()

    async def make_first_plan(self, *, cold: bool) -> None:
        """Makes and applies the first plan; an error becomes an event.

        ``cold`` means that no pool holder or engine was found running, as after a boot. Starts then wait for the cards.
        """
        if self._node.plan is not None:
            self._expected_dies = max(1, self._node.plan.dies)
        if cold:
            self._wait_until = self._now() + CARD_WAIT_SECONDS
        await self._try_to_plan(first=True)

    async def run(self) -> None:
        """Makes and applies a plan whenever ``step`` finds a new card or a due retry, until cancelled."""
        while True:
            await sleep_to_tick(POLL_SECONDS)
            with survive_errors("look for new cards"):
                await self.step()

    async def step(self) -> None:
        """Tries to make and apply a plan if a card has appeared, or a retry is due.

        A retry needs an expired delay, and too few dies or a plan that is untried, refused or incomplete.
        """
        before = self._devices
        self._devices = self._list_devices()
        if self._devices - before:
            self._delay_seconds = FIRST_RETRY_SECONDS
        elif self._now() < self._due_at or not (self._applier.needs_retry or self._has_too_few_dies()):
            return
        await self._try_to_plan(first=False)

    def stop_waiting(self) -> None:
        """Stops waiting for more cards, because an operator's reload has succeeded with those that are there."""
        self._expected_dies = 1
        self._wait_until = 0.0

    def why_wait(self) -> str | None:
        """Returns why pool holders and engines still wait for cards after a boot, or ``None``.

        They wait while npu-smi lists fewer dies than the last plan had, or none, for at most ``CARD_WAIT_SECONDS``.

        Without cards they would use up their restarts.
        """
        if self._now() >= self._wait_until or not self._has_too_few_dies():
            return None
        dies = self._applier.seen_dies
        listed = f"{dies} of the {self._expected_dies} of the last plan" if dies else "none"
        return f"waits for the NPUs, at most {CARD_WAIT_SECONDS / 60:.0f} min: npu-smi lists {listed}"

    def _has_too_few_dies(self) -> bool:
        dies = self._applier.seen_dies
        return dies is not None and dies < self._expected_dies

    async def _try_to_plan(self, *, first: bool) -> None:
        """Makes and applies a plan, turns an error into an event, and schedules the next try with backoff.

        An applied plan is followed by ``on_plan``. A retry restarts changed units only during the wait for cards, which
        ends once enough dies are seen.
        """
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
            self._report_error_once(error.stable_code, error.message)
        except Exception as error:
            log.exception("plan.failed")
            problem = PLANNING_FAILED(
                "internal error while planning",
                cause=f"{type(error).__name__}: {error}",
                hint="kvtierd's log has the traceback; please report it",
            )
            self._applier.record_failure(problem)
            self._report_error_once(type(error).__name__, problem.text)
        if self._applier.seen_dies is not None and not self._has_too_few_dies():
            self._wait_until = 0.0  # an npu-smi that fails later blocks no start
        self._due_at = self._now() + self._delay_seconds
        idle = self._applier.has_accepted_plan and self.why_wait() is None
        self._delay_seconds = min(
            2 * self._delay_seconds, MAX_IDLE_RETRY_SECONDS if idle else MAX_RETRY_SECONDS
        )

    def _report_error_once(self, code: str, message: str) -> None:
        """Adds one event per error code, since messages hold figures that change; the status has the newest."""
        if code not in self._reported_codes:
            self._reported_codes.add(code)
            self._node.events.add("error", NO_PLAN_EVENT, message)
