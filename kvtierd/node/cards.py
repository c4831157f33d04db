"""Reads the cards before each start of an engine or pool holder, and makes the unit wait while one of its dies is unfit.

Also reports cards in bad health, and an npu-smi that fails. It stops nothing that runs, and resets no card.
"""

import asyncio
import dataclasses
from collections.abc import Callable, Iterable, Sequence

from kvtierd.base.clock import unix_seconds
from kvtierd.base.problems import Problem, ProblemKind
from kvtierd.base.tasks import Job
from kvtierd.host.inventory import read_npus
from kvtierd.host.npu.card_owners import has_ended
from kvtierd.host.view import HostView
from kvtierd.node.state import Node
from kvtierd.observe.host import NpuWatch
from kvtierd.plan.inventory import Npu, NpuProcess
from kvtierd.plan.model import UnitSpec
from kvtierd.plan.validation.cards import health_fault, start_faults, waits_for_cards
from kvtierd.units import procfs
from kvtierd.units.ownership.owned_pids import owned_pids
from kvtierd.units.ownership.processes import root_pid, unit_processes
from kvtierd.units.unit_state import UnitState
from kvtierd.units.views import UnitView

FRESH_SECONDS = 5.0  # a reading serves starts for this long; a unit that waits gets a new one then
FAILED_FRESH_SECONDS = 60.0  # a hung npu-smi leaves processes that cannot be killed
READ_AHEAD_SECONDS = 3.0  # before the end of a backoff, so that reading costs a restart no time
ANSWER_WAIT_SECONDS = 2.0  # for npu-smi's answer; after it, the last reading decides
FIRST_ANSWER_WAIT_SECONDS = 5.0
FREEING_SECONDS = 120.0  # how long the driver may take to free the HBM of an engine that has ended
_WAITS_FOR_NPU_SMI = "waits for npu-smi"
_WAIT_HINT = "it starts by itself when that is over, or with wait_for_cards = false"
CARD_UNFIT = ProblemKind("card.unfit", "A unit cannot start, since one of its cards is busy or unhealthy.")
CARD_UNHEALTHY = ProblemKind("card.unhealthy", "A card has the health Alarm or Critical.")
CARDS_UNKNOWN = ProblemKind("card.unknown", "npu-smi fails, so the state of the cards is not known.")


@dataclasses.dataclass(frozen=True, slots=True)
class _CardReading:
    """One listing of the cards and their processes by npu-smi.

    ``unit_pids`` has the processes of each unit's container, which the unit's next start replaces. ``gone_pids`` are
    listed, but have ended.
    """

    began_unix_seconds: float
    ended_unix_seconds: float
    npus: tuple[Npu, ...]
    processes: tuple[NpuProcess, ...]
    owned_pids: frozenset[int]
    unit_pids: dict[str, frozenset[int]]
    gone_pids: frozenset[int]

    def is_fresh(self, now_unix_seconds: float) -> bool:
        """Returns whether the reading may still serve a start.

        A failed reading, without any card's health, lasts longer.
        """
        limit_seconds = FRESH_SECONDS if any(npu.health for npu in self.npus) else FAILED_FRESH_SECONDS
        return 0 <= now_unix_seconds - self.ended_unix_seconds < limit_seconds


class CardPrecondition:
    """The precondition that a unit's cards are fit before it starts. All units share one reading at a time."""

    def __init__(
        self, node: Node, view: HostView | None = None, now: Callable[[], float] = unix_seconds
    ) -> None:
        self._node = node
        self._view = view or node.access.view
        self._now = now
        self._reading: _CardReading | None = None
        self._job = Job("cards before starts")
        self._asked_at: dict[str, tuple[str | None, float]] = {}  # unit -> its last run, and when
        self._faults: dict[str, list[str]] = {}  # by unit, as last found
        self._ready_instances: dict[str, str | None] = {}  # unit -> its last run that became ready
        self._unhealthy: dict[int, str] = {}
        self._npu_smi_problem = ""
        self._observed_at: float | None = None
        self._observed_problem = ""

    def check_start(self, spec: UnitSpec, view: UnitView | None, *, due: bool) -> str | None:
        """Returns why the unit's cards block its start, or ``None``; starts a reading in the background if needed.

        Returns ``None`` without a plan or view, in emulation, and for a unit without devices or with ``wait_for_cards``
        off. A due start waits only a few seconds for npu-smi. A unit that has failed, or is early in a backoff, always
        waits.

        Faults are recorded for ``problems``. ``due`` means that nothing else blocks the start, so the cards must be
        read afresh.
        """
        settings = self._node.settings
        plan = self._node.plan
        self._faults.pop(spec.id, None)
        if (
            plan is None
            or plan.emulated
            or view is None
            or not (spec.devices and waits_for_cards(spec, settings))
        ):
            return None
        if view.state is UnitState.FAILED or (view.next_try_in_seconds or 0.0) > READ_AHEAD_SECONDS:
            return _WAITS_FOR_NPU_SMI  # counts only if an operator starts it in this very pass
        now = self._now()
        reading = self._reading
        ended_at = view.last_exit.at_unix_seconds if view.last_exit else 0.0
        if view.state not in {UnitState.PLANNED, UnitState.BACKOFF, UnitState.STOPPED}:
            ended_at = now  # the view is from before its end
        # A reading that began while the last run lived may still show that run's HBM as used.
        read_since_exit = reading is not None and reading.began_unix_seconds >= ended_at
        fresh = read_since_exit and reading is not None and reading.is_fresh(now)
        # For one try only: if the HBM stays in use, that run does not become ready, and the next one waits.
        freeing = self._ready_instances.get(spec.id, "") == view.instance and now - ended_at < FREEING_SECONDS
        faults = self._start_faults(spec, reading, freeing=freeing or not read_since_exit) if reading else []
        if not fresh and (due or faults or not read_since_exit):
            # Does nothing while a reading runs. If that one began too early, a later call starts another.
            self._job.start(self._read_cards, plan.units)
        if due and not fresh and not faults:
            return _WAITS_FOR_NPU_SMI if self._track_answer_wait(view, now) else None
        self._asked_at.pop(spec.id, None)
        if faults:
            self._faults[spec.id] = faults
        return self._wait_reason(spec.id)

    def record_ready(self, unit_id: str) -> None:
        """Records that the unit's current run has become ready, and so has got its HBM."""
        self._ready_instances[unit_id] = self._node.supervisor.instance(unit_id)

    def observe(self, watch: NpuWatch) -> None:
        """Updates the cards' health, with events, and npu-smi's problem from the observer's last listing.

        That listing also covers the cards of units that run.
        """
        if watch.at_seconds != self._observed_at:
            self._observed_at = watch.at_seconds
            self._report_health(Npu(device=n.device, card=n.card, health=n.health) for n in watch.npus)
        if watch.problem != self._observed_problem:
            self._observed_problem = self._npu_smi_problem = watch.problem

    def problems(self) -> list[Problem]:
        """Returns the units that wait for cards, the other unhealthy cards, and a failing npu-smi."""
        problems = []
        told_faults: set[str] = set()
        for view in self._node.supervisor.views():
            # The supervisor shows the reason only while this precondition is the one that blocks.
            if view.id in self._faults and view.reason == self._wait_reason(view.id):
                faults = self._faults[view.id]
                told_faults.update(faults)
                message = f"{view.id} cannot start"
                problems.append(CARD_UNFIT(message, cause="; ".join(faults), hint=_WAIT_HINT, unit=view.id))
        for device, fault in self._unhealthy.items():
            if fault not in told_faults:
                problems.append(CARD_UNHEALTHY(fault, hint="reset or replace the card", subject=str(device)))
        plan = self._node.plan
        if self._npu_smi_problem and plan is not None and not plan.emulated:
            problems.append(CARDS_UNKNOWN(self._npu_smi_problem, hint="kvtierctl doctor checks the driver"))
        return problems

    def _wait_reason(self, unit_id: str) -> str | None:
        faults = self._faults.get(unit_id)
        return "; ".join([*faults, _WAIT_HINT]) if faults else None

    async def close(self) -> None:
        """Cancels a reading in progress."""
        await self._job.close()

    def _track_answer_wait(self, view: UnitView, now: float) -> bool:
        """Records when this start began to wait for npu-smi's answer, and returns whether time is left."""
        instance, since = self._asked_at.get(view.id, (view.instance, now))
        if instance != view.instance:
            since = now
        self._asked_at[view.id] = (view.instance, since)
        limit_seconds = ANSWER_WAIT_SECONDS if view.instance else FIRST_ANSWER_WAIT_SECONDS
        return 0 <= now - since < limit_seconds

    def _start_faults(self, spec: UnitSpec, reading: _CardReading, *, freeing: bool) -> list[str]:
        """Returns the faults of the unit's dies in ``reading``. ``freeing`` ignores used HBM and ended processes."""
        npus = reading.npus
        unit_pids = reading.unit_pids.get(spec.id, frozenset())
        ours = reading.owned_pids | unit_pids
        # The HBM in use may still be that of the unit's last run, so neither it nor ended processes count as faults.
        if freeing:
            npus = tuple(npu.model_copy(update={"hbm_used_bytes": None}) for npu in npus)
            ours |= reading.gone_pids
        return start_faults(
            spec, self._node.settings, npus, reading.processes, ours, unit_pids | reading.gone_pids
        )

    async def _read_cards(self, units: Sequence[UnitSpec]) -> None:
        """Runs npu-smi, stores the reading, reports changes of health, and wakes the supervisor."""
        began = self._now()
        npus, problems, processes, _ = await read_npus(self._view)
        ours: frozenset[int] = frozenset()
        unit_pids: dict[str, frozenset[int]] = {}
        if processes or any(npu.owner for npu in npus):  # finding ours may take a call of docker
            ours, unit_pids = await asyncio.to_thread(self._find_own_pids, units)
        listed = [*(process.pid for process in processes), *(npu.owner.pid for npu in npus if npu.owner)]
        gone = frozenset(pid for pid in listed if has_ended(self._view, pid))
        self._reading = _CardReading(began, self._now(), npus, processes, ours, unit_pids, gone)
        self._report_health(npus)
        self._npu_smi_problem = "; ".join(problems)
        self._node.supervisor.wake()

    def _find_own_pids(self, units: Sequence[UnitSpec]) -> tuple[frozenset[int], dict[str, frozenset[int]]]:
        """Returns the pids of all of kvtierd's units, and the container's pids of each unit with devices, by unit id."""
        table = procfs.process_table()
        return owned_pids(self._node.runtime_dir), {
            unit.id: frozenset(unit_processes(unit.id, root_pid(unit.argv, None), table))
            for unit in units
            if unit.devices
        }

    def _report_health(self, npus: Iterable[Npu]) -> None:
        """Records each NPU's health, and adds an event for a new fault or a recovery."""
        for npu in npus:
            fault = health_fault(npu)
            if fault and fault != self._unhealthy.get(npu.device):
                self._unhealthy[npu.device] = fault
                self._node.events.add("error", "card.unhealthy", fault)
            elif not fault and npu.health and self._unhealthy.pop(npu.device, None):
                self._node.events.add(
                    "info", "card.healthy", f"device {npu.device} has health {npu.health} again"
                )
