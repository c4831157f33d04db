"""Detaches and attaches the L3 of a running engine, for an operator (``kvtierctl l3``) or for the policy."""

import asyncio
import contextlib
from collections.abc import Callable

from kvtierd.base.problems import Problem, ProblemKind
from kvtierd.base.wording import state_sentence, unit_name
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.engines.client import call_engine
from kvtierd.engines.l3_switch import CALL_SECONDS, L3SwitchResult, l3_switch_calls, send_switch_calls
from kvtierd.engines.scraper import EngineScraper
from kvtierd.errors import StateError, UnitError
from kvtierd.node.state import Node
from kvtierd.node.stores.detached_engines import OPERATOR, POLICY, WEIGHTS_GUARD
from kvtierd.node.stores.identities import IdentityStore
from kvtierd.plan.engine import EngineObservation
from kvtierd.plan.model import HttpCall, UnitSpec
from kvtierd.pool.link import PoolLink
from kvtierd.pool.rank_release import release_before_attach

L3_DETACHED = ProblemKind("engine.l3-detached", "A rule has detached an engine from the pool.")


class L3Control:
    """Detaches and attaches L3, one switch at a time for each engine.

    Args:
        has_replaced_weights: Whether an earlier scrape has shown that of a unit's current run.
    """

    def __init__(
        self,
        node: Node,
        pool: PoolLink,
        scraper: EngineScraper,
        identities: IdentityStore,
        has_replaced_weights: Callable[[str], bool],
    ) -> None:
        self._node = node
        self._pool = pool
        self._scraper = scraper
        self._identities = identities
        self._has_replaced_weights = has_replaced_weights
        self._locks: dict[str, asyncio.Lock] = {}

    def problems(self) -> list[Problem]:
        """Returns a problem for each running engine whose L3 a rule has detached. What an operator detached is none."""
        detached = self._node.detached
        running = [view for view in self._node.supervisor.views() if view.pid is not None]
        return [
            L3_DETACHED(
                f"{view.id} runs without L3, which a rule has detached",
                hint=f"kvtierctl why names the cause, and kvtierctl l3 attach {unit_name(view.id)} joins the pool anew",
                unit=view.id,
            )
            for view in running
            if detached.is_detached(view.id, view.instance) and detached.detached_by(view.id) == POLICY
        ]

    async def switch(
        self, unit: str, *, on: bool, wait_seconds: float, by: str = OPERATOR
    ) -> pb.SwitchL3Reply:
        """Attaches or detaches L3, waiting up to ``wait_seconds`` for the engine to be idle.

        Stores the new state and adds an event; a detach may drain the pool. A second switch at the same time, or an
        attach after the weights were replaced, is refused with ``UnitError``.

        Raises:
            UnitError: the engine does not support it, is not running, stayed busy, refused, or restarted meanwhile.
        """
        node = self._node
        unit_id = node.resolve_unit_id(unit)
        spec = node.plan.unit(unit_id) if node.plan else None
        if spec is None:
            raise UnitError(f"{unit_id} is not in the plan", code="unit.unknown")
        spec = node.supervisor.running_spec(spec)
        calls = tuple(self._identities.fill_call(spec, call) for call in l3_switch_calls(spec, on=on))
        lock = self._locks.setdefault(unit_id, asyncio.Lock())
        # A second switch is refused, not queued. No ``await`` may come between this test and taking the lock.
        if lock.locked():
            raise UnitError(
                f"the L3 of {unit_id} is already being attached or detached",
                hint="wait for that, and look at kvtierctl status",
                code="engine.l3-busy",
            )
        async with lock:
            return await self._switch_and_record(spec, calls, on=on, wait_seconds=wait_seconds, by=by)

    async def _switch_and_record(
        self, spec: UnitSpec, calls: tuple[HttpCall, ...], *, on: bool, wait_seconds: float, by: str
    ) -> pb.SwitchL3Reply:
        """Sends the calls that attach or detach L3, stores the new state, and adds an event.

        An attach first refuses replaced weights and releases unused ranks; a detach drains the pool if needed. A
        failure adds a warning event and raises ``UnitError``. The caller holds the engine's lock.
        """
        node = self._node
        result = "attached" if on else "detached"
        instance = self._require_running_instance(spec.id)

        def raise_if_restarted() -> None:
            if self._require_running_instance(spec.id) != instance:
                raise UnitError(
                    f"{spec.id} restarted meanwhile: it has its L3 as at every start",
                    code="engine.restarted",
                )

        async def send_to_same_instance(call: HttpCall) -> bytes:
            # The engine may restart while the switch waits for an idle moment. The call must not reach the new instance.
            raise_if_restarted()
            return await call_engine(spec, call, timeout_seconds=CALL_SECONDS)

        async def scrape_engine() -> EngineObservation | None:
            return await self._scraper.observe_now(spec.id)

        try:
            if on:
                await self._refuse_replaced_weights(spec.id)
            if on and node.plan is not None and node.detached.is_detached(spec.id, instance):
                await release_before_attach(self._pool, node.plan, spec)
            async with contextlib.AsyncExitStack() as drain:
                if not on:
                    await drain.enter_async_context(self._pool.drains.drain_while_leaving(spec, CALL_SECONDS))
                done = await send_switch_calls(
                    spec.id, calls, send_to_same_instance, scrape_engine, deadline_seconds=wait_seconds
                )
            # The end of the drain takes time too, and the answer must be true of the engine that runs now.
            raise_if_restarted()
        except UnitError as error:
            why = f" ({error.why})" if error.why else ""
            node.events.add(
                "warning", "engine.l3-switch", f"L3 was not {result}: {error.message}{why}", unit=spec.id
            )
            raise
        note = self._describe_switch(spec, done, on=on, by=by)
        try:
            # The mark names the instance, so it does not apply to a later one, which starts with its L3.
            node.detached.set_detached(spec.id, None if on else instance, by)
        except StateError as error:
            note += f". {error.message}: a restarted kvtierd will not know it"
        node.events.add("info" if on else "warning", f"engine.l3-{result}", note, unit=spec.id)
        return pb.SwitchL3Reply(unit=spec.id, on=on, seconds=done.seconds, note=note)

    async def _refuse_replaced_weights(self, unit_id: str) -> None:
        """Scrapes the engine, and raises ``UnitError`` if its weights were replaced through its API."""
        # The weights may have been replaced since the last scrape, and a new scrape may fail, so both are asked.
        observation = await self._scraper.observe_now(unit_id)
        is_reported_now = observation is not None and observation.weights_replaced
        if is_reported_now or self._has_replaced_weights(unit_id):
            raise UnitError(
                f"the weights of {unit_id} were replaced through its API",
                why="its keys name the old weights, so it would exchange wrong blocks with the pool",
                hint="write the new weights as its model, and run kvtierctl apply",
                code="engine.weights-replaced",
            )

    def _require_running_instance(self, unit_id: str) -> str:
        """Returns the instance id of the engine, which must be running.

        Raises:
            UnitError: ``engine.not-running``.
        """
        view = self._node.view(unit_id)
        if view is None or view.instance is None or not view.started:
            state = view.state if view is not None else "not there"
            raise UnitError(
                f"{state_sentence(unit_id, state)}: L3 can only be attached or detached while the engine runs",
                hint="an engine starts with its L3",
                code="engine.not-running",
            )
        return view.instance

    def _describe_switch(self, spec: UnitSpec, done: L3SwitchResult, *, on: bool, by: str) -> str:
        """Returns the message for a finished switch: who asked, how long it took, and what a detach means."""
        if on:
            return f"L3 attached by {by} {done.describe()}"
        plan = self._node.plan
        text = f"L3 detached by {by} {done.describe()}: it computes what L1 and L2 do not have, until"
        if by != WEIGHTS_GUARD:
            text += f" kvtierctl l3 attach {unit_name(spec.id)}, or until"
        text += " it restarts"
        if plan is not None and plan.pool.placement == "engine" and plan.pool.providers:
            text += ". Its own part of the pool went with it, and what others had in that"
        return text
