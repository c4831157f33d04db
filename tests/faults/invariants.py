"""What must hold under any order of faults."""

from __future__ import annotations

import contextlib
import itertools
import time
from collections.abc import Callable

from tests.faults.lab import ClientSlot, Lab
from tests.faults.traffic import ABILITIES, size_of
from tests.support.full_pool import listed_keys

UNREPORTED_SECONDS = 30.0  # saves pause for 10 s after a broken link, and a lost drain lasts some 20 s
RECOVERY_SECONDS = 150.0  # a unit's back-off can reach 60 s
POLL_SECONDS = 0.2
NOTE_SECONDS = 10.0
FULL_SHARE = 0.89  # an eviction begins at 90 %, and goes down to 80 %
EVICTED_SHARE = 0.55  # with an SSD, an eviction goes from 70 down to 60 %
MIN_READABLE_SHARE = 0.6
PAGE_BYTES = 4096  # the least that a block takes in the pool
FILL_PROMPTS = 16
DRAM_CAPACITY = 'total_capacity_bytes{medium="dram"}'
EVICTIONS = "evict_operations_total"
DRAM_USED = 'allocated_bytes{medium="dram"}'


class Violation(Exception):
    """``kind`` is "wrong bytes", "no recovery" or "unreported outage"."""

    def __init__(self, kind: str, detail: str) -> None:
        super().__init__(f"{kind}: {detail}")
        self.kind = kind


class Invariants:
    """Every method raises ``Violation``."""

    def __init__(self, lab: Lab) -> None:
        self._lab = lab
        self._watched_since: dict[str, float] = {}

    def check(self) -> None:
        """Checks what must hold at all times: no wrong byte, and no outage that ``status`` hides."""
        for slot in self._lab.slots:
            assert not slot.has_bug, f"the traffic of {slot.name} has raised an exception: see its log"
            for report in slot.reports():
                if report["wrong"]:
                    raise Violation(
                        "wrong bytes", f"{slot.name}, {report['wrong']} blocks: {report['examples'][0]}"
                    )
            watched_since = self._watched_since.setdefault(slot.name, time.monotonic())
            limit = time.monotonic() - UNREPORTED_SECONDS
            is_status_clean = max(watched_since, self._lab.complained_at[slot.node.name]) < limit
            if is_status_clean and (lost := _lost_abilities(slot, since=limit)):
                detail = f"{slot.name} had no {', '.join(lost)} for {UNREPORTED_SECONDS:.0f} s"
                raise Violation(
                    "unreported outage", f"{detail}, and the status of {slot.node.name} had no problem"
                )

    def wait(self, find_obstacle: Callable[[], object]) -> None:
        """Waits until there is no obstacle, and keeps checking."""
        deadline = time.monotonic() + RECOVERY_SECONDS
        noted_at = time.monotonic()
        while obstacle := find_obstacle():
            self.check()
            if time.monotonic() > noted_at + NOTE_SECONDS:
                noted_at = time.monotonic()
                self._lab.journal.note(f"waiting: {obstacle}")
            if time.monotonic() > deadline:
                raise Violation("no recovery", f"after {RECOVERY_SECONDS:.0f} s, {obstacle}")
            time.sleep(POLL_SECONDS)
        self.check()

    def wait_recovered(self) -> None:
        """Waits until all clients save and hit, the pool has its capacity, and no ``status`` has a problem."""
        lab = self._lab
        since = time.monotonic()

        def find_obstacle() -> str:
            for name, complaint in lab.complaints.items():
                if complaint:
                    return f"the status of {name} says: {complaint}"
            for slot in lab.slots:
                # kvtierd may not have noticed the last fault yet, so only calls after its last complaint count.
                lost = _lost_abilities(slot, since=max(since, *lab.complained_at.values()))
                if lost or slot.client is None:
                    return f"{slot.name} has no {', '.join(lost) or 'process'}"
            capacity_bytes = lab.metrics().get(DRAM_CAPACITY, 0)
            if capacity_bytes != lab.capacity_bytes:
                return f"the pool has {capacity_bytes:.0f} of {lab.capacity_bytes} bytes"
            return ""

        self.wait(find_obstacle)

    def fill(self) -> None:
        """Saves blocks until the pool evicts, or is about to."""
        slots = itertools.cycle(self._lab.slots)
        evictions_before = self._lab.metrics().get(EVICTIONS, 0)

        def fill_some() -> str:
            for slot in itertools.islice(slots, 20):
                metrics = self._lab.metrics()
                used_share = metrics.get(DRAM_USED, 0) / self._lab.capacity_bytes
                has_evicted = metrics.get(EVICTIONS, 0) > evictions_before
                if used_share >= (EVICTED_SHARE if has_evicted else FULL_SHARE):
                    return ""
                if not self._call(slot, "save_prompts", count=FILL_PROMPTS):
                    break
            return f"the pool is only {used_share:.0%} full"

        self.wait(fill_some)

    def read_back(self, slots: list[ClientSlot]) -> float:
        """Has these clients share the loading of all keys. Returns the share of the capacity that they could load."""
        keys = []

        def list_keys() -> str:
            try:
                keys[:] = listed_keys(self._lab.master)
            except OSError as error:
                return f"the MetaService does not list its keys: {error}"
            return ""

        self.wait(list_keys)
        loaded = []
        for number, slot in enumerate(slots):
            loaded += self._call(slot, "read_back", keys=keys[number :: len(slots)]) or []
        self.check()
        self._lab.journal.note(f"{len(loaded)} of {len(keys)} keys were read back")
        return sum(max(PAGE_BYTES, size_of(key)) for key in loaded) / self._lab.capacity_bytes

    def check_with_new_client(self) -> None:
        """Fills the pool, and checks that a new client can load most of its capacity."""
        slot = self._lab.add_client(self._lab.nodes[-1])
        self.wait_recovered()
        self.fill()
        readable_share = self.read_back([slot])
        if readable_share < MIN_READABLE_SHARE:
            raise Violation("no recovery", f"only {readable_share:.0%} of the full pool can be loaded")

    def _call(self, slot: ClientSlot, operation: str, **arguments):
        """Returns the result, or ``None`` if the client has ended."""
        client = slot.client
        if client is None:
            return None
        with contextlib.suppress(OSError):
            call = client.submit(operation, **arguments)
            with contextlib.suppress(TimeoutError):
                call.exception(timeout=1)
            self.wait(lambda: not call.done() and f"{operation} of {slot.name} has not returned")
            if call.exception() is None:
                assert "error" not in call.result(), call.result()
                return call.result()["result"]
        return None


def _lost_abilities(slot: ClientSlot, since: float) -> list[str]:
    """Returns the kinds of call of which none that began after that time has succeeded."""
    reports = slot.reports()
    return [each for each in ABILITIES if all(report["worked_at"].get(each, 0) < since for report in reports)]
