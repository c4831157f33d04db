"""A node that remembers what is done to it, and a record of actions in memory."""

import asyncio
import dataclasses
import itertools
from collections.abc import Callable
from types import ModuleType
from typing import Any

import pytest

from kvtierd.errors import KvtierError, UnitError
from kvtierd.observe.snapshot import PoolSnapshot, Snapshot
from kvtierd.plan.adjustments import NO_ADJUSTMENTS, Adjustments
from kvtierd.plan.units import pool_id
from kvtierd.policy import executor, pool_sizer
from kvtierd.policy.interface import UnitCondition
from kvtierd.policy.proposals import Action, Proposal

GIB = 1024**3


def fault(text: str, code: str = "") -> UnitError:
    return UnitError(text, why="as it is here", code=code)


def proposal(action: Action, **changes: Any) -> Proposal:
    return Proposal(
        **{"rule": "pool-small", "target": "pool", "action": action, "reason": "why not", "id": 7, **changes}
    )


def use_loop_clock(monkeypatch: pytest.MonkeyPatch, *more: ModuleType) -> None:
    """The deadlines of actions follow the loop's clock, so that they pass in virtual time."""
    for module in (executor, pool_sizer, *more):
        monkeypatch.setattr(module, "monotonic_seconds", lambda: asyncio.get_running_loop().time())


class FakeActions:
    """``ActionInterface``. ``fails``: name of a call -> what it raises. ``hangs``: calls that never end."""

    def __init__(self) -> None:
        self.node = "a"
        self.calls: list[tuple[Any, ...]] = []
        self.kept = NO_ADJUSTMENTS
        self.units: dict[str, UnitCondition] = {}
        self.fails: dict[str, KvtierError] = {}
        self.hangs: set[str] = set()
        self.short = ""
        self.starts_as = UnitCondition("ready", "1")
        self.stops = True
        self.room = True
        self.elsewhere: tuple[str, int] = ("kvtier-pool-added-0", 4 * GIB)
        self.pool: PoolSnapshot | None = PoolSnapshot(
            0.0, "1", capacity_bytes=64 * GIB, used_bytes=32 * GIB, stored_keys=1000, evict_high_percent=90,
            evict_low_percent=80,
        )  # fmt: skip
        self.react: Callable[[tuple[Any, ...]], None] = lambda call: None
        self.no_snapshot = False
        self._clock = itertools.count(1)

    async def _called(self, *call: Any) -> None:
        self.calls.append(call)
        if call[0] in self.hangs:
            await asyncio.Event().wait()
        await asyncio.sleep(0)
        if call[0] in self.fails:
            raise self.fails[call[0]]
        self.react(call)

    def show(self, **changes: Any) -> None:
        """The pool from now on."""
        assert self.pool is not None
        self.pool = dataclasses.replace(self.pool, **changes)

    def snapshot(self) -> Snapshot | None:
        """Newer with every look."""
        if self.no_snapshot:
            return None
        now = float(next(self._clock))
        pool = dataclasses.replace(self.pool, at_seconds=now) if self.pool is not None else None
        return Snapshot(now, "a", "a", is_master=True, pool=pool)

    def adjustments(self) -> Adjustments:
        return self.kept

    async def adjust(self, change: Callable[[Adjustments], Adjustments]) -> None:
        after = change(self.kept)
        await self._called("adjust", after)
        gone = {h.name for h in self.kept.holders} - {h.name for h in after.holders}
        for name in gone:
            self.units.pop(pool_id(name), None)
        for holder in after.holders:
            if self.room:
                self.units.setdefault(pool_id(holder.name), self.starts_as)
        self.kept = after

    def is_awaiting_start(self) -> bool:
        return any(unit.state == "starting" for unit in self.units.values())

    def hugepage_shortage(self) -> str:
        return self.short

    def planned_bytes(self, unit: str) -> int | None:
        if unit.startswith("kvtier-engine-"):
            return self.kept.engine_bytes.get(unit, 4 * GIB) if self.room else 4 * GIB
        found = next((h for h in self.kept.holders if pool_id(h.name) == unit), None)
        return found.dram_bytes if found is not None and self.room else None

    def unit(self, unit: str) -> UnitCondition | None:
        return self.units.get(unit)

    async def stop_unit(self, unit: str) -> None:
        await self._called("stop", unit)
        self.units[unit] = UnitCondition("stopped")

    async def restart_unit(self, proposal: Proposal) -> str:
        await self._called("restart", proposal.action.unit, proposal.reason)
        return "ready again"

    async def switch_l3(self, unit: str, *, on: bool) -> str:
        await self._called("l3", unit, on)
        return "as was wanted"

    async def purge(self) -> float:
        await self._called("purge")
        return 1.5

    async def change_remote_holder(
        self,
        node: str,
        token: str,
        reason: str,
        *,
        add_bytes: int = 0,
        remove_unit: str = "",
        resize_unit: str = "",
    ) -> tuple[str, int]:
        if resize_unit:
            await self._called("resize there", node, token, add_bytes)
            return resize_unit, add_bytes
        await self._called(
            "remove there" if remove_unit else "add there", node, token, add_bytes or remove_unit
        )
        return self.elsewhere


class FakeRecord:
    """What was written down."""

    def __init__(self) -> None:
        self.begun: list[tuple[Proposal, str]] = []
        self.ended: list[tuple[int, str, str]] = []

    def begin(self, proposal: Proposal, *, precondition: str = "") -> int:
        self.begun.append((proposal, precondition))
        return len(self.begun)

    def end(self, entry_id: int, state: str, outcome: str) -> None:
        self.ended.append((entry_id, state, outcome))
