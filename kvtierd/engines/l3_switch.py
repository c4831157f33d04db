"""Attaches and detaches the L3 of a running engine.

Some engines (SGLang) must be idle for that. kvtierd cannot reject requests, so it waits for an idle moment; if a
request arrives meanwhile and the engine refuses, it waits again, up to the deadline.
"""

import asyncio
import dataclasses
from collections.abc import Awaitable, Callable

from kvtierd.base.clock import monotonic_seconds
from kvtierd.base.wording import pluralize
from kvtierd.engines.client import EngineRefusedError
from kvtierd.engines.drain import Observe, drain
from kvtierd.errors import UnitError
from kvtierd.plan.model import HttpCall, UnitSpec

CALL_SECONDS = 60.0  # an engine with many ranks joins the pool in this time, or something is wrong
RETRY_SECONDS = 0.5
MAX_REFUSALS = 5  # by an idle engine; more attempts would not help
PERMANENT_STATUSES = frozenset({401, 403, 404, 405, 501})  # not worth retrying

Ask = Callable[[HttpCall], Awaitable[bytes]]


def l3_switch_calls(spec: UnitSpec, *, on: bool) -> tuple[HttpCall, ...]:
    """Returns the planned HTTP calls that attach (``on``) or detach this engine's L3.

    Raises:
        UnitError: ``unit.not-engine``; or ``engine.l3-fixed`` with the reason why this engine cannot.
    """
    if spec.kind != "engine":
        raise UnitError(f"{spec.id} is not an engine: only engines have an L3", code="unit.not-engine")
    talk = spec.talk
    calls: tuple[HttpCall, ...] = ()
    if talk is not None:
        calls = talk.l3_attach if on else talk.l3_detach
    if not calls:
        raise UnitError(
            f"the L3 of {spec.id} cannot be taken off and on while it runs",
            why=(talk.l3_fixed if talk else "") or "it serves no HTTP",
            hint='to run it without L3 write l3 = "off" in its args, where it has that; then kvtierctl apply restarts it',
            code="engine.l3-fixed",
        )
    return calls


@dataclasses.dataclass(frozen=True, slots=True)
class L3SwitchResult:
    """The total time of a switch, and how often the engine refused before it succeeded."""

    seconds: float
    refusals: int

    def describe(self) -> str:
        """Returns a phrase such as "in 2.5 s, after 1 refusal because of requests"."""
        again = f", after {pluralize(self.refusals, 'refusal')} because of requests" if self.refusals else ""
        return f"in {self.seconds:.1f} s{again}"


async def send_switch_calls(
    unit_id: str,
    calls: tuple[HttpCall, ...],
    ask: Ask,
    observe: Observe,
    *,
    deadline_seconds: float,
    clock: Callable[[], float] = monotonic_seconds,
) -> L3SwitchResult:
    """Sends the calls in order, waiting for an idle engine where a call needs that, and retrying refusals.

    Args:
        unit_id: For messages.
        calls: The HTTP calls from the plan.
        ask: Makes one call; raises UnitError.
        observe: One fresh observation of the engine.
        deadline_seconds: The longest to wait for a moment without requests, over all calls.
        clock: Monotonic seconds.

    Raises:
        UnitError: ``engine.busy``: it never was without requests. ``engine.refused``, ``engine.no-answer`` and the
            others of ``call_engine``. Earlier calls are not undone.
    """
    started = clock()
    # Counted over all calls, like the deadline.
    refusals = 0
    for call in calls:
        while True:
            left_seconds = max(0.0, deadline_seconds - (clock() - started))
            if call.needs_idle:
                drained = await drain(observe, deadline_seconds=left_seconds, clock=clock)
                if drained.left:
                    raise UnitError(
                        f"{unit_id} was not without requests for {deadline_seconds:.0f} s",
                        why=f"it still has {pluralize(drained.left, 'request')}, and it does this between requests only",
                        hint="take it out of your balancer first, or wait longer: --wait",
                        code="engine.busy",
                    )
            try:
                await ask(call)
                break
            except EngineRefusedError as error:
                refusals += 1
                # Longer each time, so as not to keep step with a health check, which is a request too.
                pause_seconds = RETRY_SECONDS * refusals
                over = clock() - started + pause_seconds > deadline_seconds
                if error.status in PERMANENT_STATUSES or over or refusals >= MAX_REFUSALS:
                    raise
            await asyncio.sleep(pause_seconds)
    return L3SwitchResult(clock() - started, refusals)
