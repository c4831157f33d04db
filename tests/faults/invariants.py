"""What must hold under any order of faults."""

import contextlib
import itertools
import time
from collections.abc import Callable

from tests.faults.lab import ClientSlot, Lab
from tests.faults.shares import MIN_SHARE, MINUTE_SECONDS, counts_of, share_in, share_in_minute
from tests.faults.traffic import ABILITIES, bytes_in_pool
from tests.support.full_pool import listed_keys

REPORT_SECONDS = 30  # after a failing minute, in which status may still name it
WORKING_SECONDS = 3  # for which all must have worked at the end of a recovery
OPERATOR_SECONDS = (
    15.0  # after the faults, from when on the search takes a problem for one that needs an operator
)
RECOVERY_SECONDS = 150.0  # a unit's back-off can reach 60 s
POLL_SECONDS = 0.2
NOTE_SECONDS = 10.0
FULL_SHARE = 0.89  # an eviction begins at 90 %, and goes down to 80 %
EVICTED_SHARE = 0.55  # with an SSD, an eviction goes from 70 down to 60 %
MIN_READABLE_SHARE = 0.6
FILL_PROMPTS = 16
# MemCache's client remembers an address for up to 1 s after a layer-wise copy, and loses a block that gets it meanwhile.
MIN_TURNOVER_SECONDS = 4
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
        self._has_traffic = True

    def check(self) -> None:
        """Checks what must hold at all times: no wrong byte, and no outage that ``status`` hides."""
        for slot in self._lab.slots:
            assert not slot.has_bug, f"the traffic of {slot.name} has raised an exception: see its log"
            for report in slot.reports():
                if report["wrong"]:
                    raise Violation(
                        "wrong bytes", f"{slot.name}, {report['wrong']} blocks: {report['examples'][0]}"
                    )
            if self._has_traffic:
                self._check_shares(slot)

    def _check_shares(self, slot: ClientSlot) -> None:
        """Judges the minute whose time to report has just run out."""
        watched_since = self._watched_since.setdefault(slot.name, time.monotonic())
        first_second = int(time.monotonic()) - REPORT_SECONDS - MINUTE_SECONDS
        if max(watched_since, self._lab.problem_at[slot.node.name]) >= first_second:
            return
        reports = slot.reports()
        shares = {each: share_in_minute(counts_of(reports, each), first_second) for each in ABILITIES}
        if failing := _describe_low_shares(shares):
            raise Violation(
                "unreported outage",
                f"for a minute, {slot.name} had {failing}, and the status of {slot.node.name} had no problem"
                f" in that minute or the next {REPORT_SECONDS} s",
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
        since = time.monotonic()
        self.wait(lambda: self._why_not_recovered(since))

    def wait_recovered_or_reported(self) -> bool:
        """Like ``wait_recovered``, but also ends at a problem that outlasts the faults. Returns whether it did."""
        since = time.monotonic()

        def is_reported() -> bool:
            return max(self._lab.problem_at.values()) > since + OPERATOR_SECONDS

        self.wait(lambda: not is_reported() and self._why_not_recovered(since))
        return is_reported()

    def _why_not_recovered(self, since: float) -> str | None:
        lab = self._lab
        for name, complaint in lab.complaints.items():
            if complaint:
                return f"the status of {name} says: {complaint}"
        now = int(time.monotonic())
        seconds = range(now - WORKING_SECONDS, now)
        # kvtierd may not have noticed the last fault yet, so only calls after its last complaint count.
        if seconds.start < max(since, *lab.complained_at.values()):
            return f"all has been quiet for less than {WORKING_SECONDS} s"
        for slot in lab.slots:
            if slot.client is None:
                return f"{slot.name} has no process"
            reports = slot.reports()
            shares = {each: share_in(counts_of(reports, each), seconds) for each in ABILITIES}
            if failing := _describe_low_shares(shares):
                return f"{slot.name} has {failing}"
        capacity_bytes = lab.metrics().get(DRAM_CAPACITY, 0)
        if capacity_bytes != lab.capacity_bytes:
            return f"the pool has {capacity_bytes:.0f} of {lab.capacity_bytes} bytes"
        return None

    def fill(self) -> None:
        """Saves blocks until the pool evicts, or is about to."""
        slots = itertools.cycle(self._lab.slots)
        evictions_before = self._lab.metrics().get(EVICTIONS, 0)

        def fill_some() -> str:
            for slot in itertools.islice(slots, 20):
                metrics = self._lab.metrics()
                used_share = metrics.get(DRAM_USED, 0) / self._lab.usable_bytes
                has_evicted = metrics.get(EVICTIONS, 0) > evictions_before
                if used_share >= (EVICTED_SHARE if has_evicted else FULL_SHARE):
                    return ""
                if not self._call(slot, "save_prompts", count=FILL_PROMPTS):
                    break
            return f"the pool is only {used_share:.0%} full"

        self.wait(fill_some)

    def read_back(self, slots: list[ClientSlot]) -> tuple[int, int]:
        """Has these clients share the loading of all keys. Returns the bytes of the loaded keys, and of all."""
        keys = []

        def list_keys() -> str:
            try:
                keys[:] = listed_keys(self._lab.master)
            except OSError as error:
                return f"the MetaService does not list its keys: {error}"
            return ""

        self.wait(list_keys)
        # What is loaded from an SSD passes through the pool's memory, and evicts the blocks of the traffic.
        evicts_traffic = self._lab.setup.ssds > 0 and self._has_traffic
        seconds_per_byte = MIN_TURNOVER_SECONDS / self._lab.usable_bytes if evicts_traffic else 0.0
        loaded = []
        for number, slot in enumerate(slots):
            own_keys = keys[number :: len(slots)]
            loaded += self._call(slot, "read_back", keys=own_keys, seconds_per_byte=seconds_per_byte) or []
        self.check()
        self._lab.journal.note(f"{len(loaded)} of {len(keys)} keys were read back")
        return bytes_in_pool(loaded), bytes_in_pool(keys)

    def check_with_new_client(self, *, had_dead_link: bool) -> None:
        """Fills the pool, and checks that a new client can load most of its capacity.

        After a dead link only the listed keys count, since MemCache keeps the memory of failed saves for minutes.
        """
        slot = self._lab.add_client(self._lab.nodes[-1])
        self.wait_recovered()
        self.fill()
        self._has_traffic = False
        for each in self._lab.slots:  # their saves would evict the keys that a slow read-back has not reached
            self._call(each, "stop_traffic")
        loaded_bytes, listed_bytes = self.read_back([slot])
        readable_share = loaded_bytes / (max(1, listed_bytes) if had_dead_link else self._lab.usable_bytes)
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


def _describe_low_shares(shares: dict[str, float]) -> str:
    return ", ".join(f"{share:.0%} of its {each}s" for each, share in shares.items() if share < MIN_SHARE)
