"""The gate's own code between a modelled MetaService, provider and client, whose steps come in a seeded order.

The memory is tiny, so that keys and ranges collide all the time. The MetaService has an index with leases, which can outlive
a link, and the client's copies go on through every fault. As in docs/design/proof-no-wrong-bytes.md, a copy ends within
its lease, but for the fault ``end_save_late``.
"""

import collections
import dataclasses
import itertools
import math
import random

from kvtierd.endpoint.gate import list_status, reuse
from kvtierd.endpoint.gate.list_status import NOTICE_OPCODE, ListStatus
from kvtierd.endpoint.gate.lost_leases import LEASE_SECONDS
from kvtierd.endpoint.gate.outbox import Side
from kvtierd.memcache import framing, key_lists
from kvtierd.memcache.framing import Opcode
from kvtierd.memcache.key_lists import DRAM, PLACE, REMOVE, key_of
from tests.support import list_frames as frames

STEPS = 600
STEPS_AT_ONE_PACE = 30
WORK = (
    "allocate",
    "pass_grant",
    "write",
    "begin_load",
    "end_load",
    "evict",
    "replicate",
    "apply",
    "answer",
    "save_history",
    "replay",
    "wait",
    "end_save_late",
)
SLOW_WORK = ("evict", "end_load")
FAULTS = (
    "lose_changes",
    "fake_answer",
    "cut",
    "break_link_unnoticed",
    "kill_provider",
    "crash",
    "kill_endpoint",
    "kill_providers_endpoint",
    "change_master",
    "purge",
    "stall_save",
    "send_unknown_opcode",
    "step_aside",
)


def cells_of(entry):
    size, address, _, _ = PLACE.unpack_from(entry)
    return range(address, address + size)


def overlap(first, second):
    return not set(cells_of(first)).isdisjoint(cells_of(second))


def sequence_of(frame):
    return framing.HEADER.unpack_from(frame)[3]


class WrongBytesError(Exception):
    pass


@dataclasses.dataclass
class Copy:
    """A save has ``cells_left``. ``is_seen``: the link that it was granted on is still open."""

    operation: int
    entry: bytes
    granted_at: float
    cells_left: list[int]
    is_seen: bool = True
    reports_its_end: bool = True


class World:
    def __init__(self, seed, faults=None):
        """Without ``faults``, the seed draws a few."""
        self.random = random.Random(seed)
        self.faults = self.random.sample(FAULTS, self.random.randint(0, 3)) if faults is None else faults
        self.keys = (b"a", b"b", b"c")[: self.random.randint(2, 3)]
        self.addresses = range(self.random.choice((1, 3)))
        self.sizes = self.random.choice(((1,), (1, 2)))
        self.long_waits = self.random.choice((1, 5))
        self.numbers = itertools.count(1)
        self.now = 0.0
        self.counts = collections.Counter()  # of what a run must reach to prove anything
        self.purges = 0
        # The provider and its endpoint.
        self.is_running = True
        self.awaits_new_provider = False
        self.memory = {}
        self.listed = {}
        self.histories = {}
        self.saved_histories = {}
        self.after_saving = []
        self.guarded_changes = (
            set()
        )  # any other is protected by the MetaService's lease, which is not modelled
        self.link = None
        # The client.
        self.client_link = next(self.numbers)
        self.saves = []
        self.loads = []
        self.overdue_saves = []
        self.asked = {}
        self.grants_on_their_way = []
        # The MetaService.
        self.queue = collections.deque()
        self.knows_rank = False
        self.purge_due = False
        self._unmount()
        self._new_gate(on=True)
        self.cut()

    def run(self, steps_aside=lambda _number: False):
        """Returns the first step after which a key that is relied on has wrong or purged bytes, or ``None``.

        Before each step, ``steps_aside`` gets its number and says whether the gate is to step aside now.
        """
        for number, step in enumerate(self._draw_steps()):
            self.now += 0.001
            try:
                self._end_overdue_copies()
                if steps_aside(number):
                    self.step_aside()
                    self._deliver()
                getattr(self, step)()
                self._deliver()
                self._check_bytes()
            except WrongBytesError as error:
                return f"{number}: {step}: {error}"
        return None

    def _draw_steps(self):
        """The pace of each kind of work changes, and at times it stalls."""
        faults = self.faults
        fault_weights = [self.random.choice((0.3, 1, 2)) for _ in faults]
        for _ in range(STEPS // STEPS_AT_ONE_PACE):
            weights = [
                self.random.choice((0, 1, 10) if step in SLOW_WORK else (0, 10, 10, 30)) for step in WORK
            ]
            weights[WORK.index("replay")] += 1
            for step in self.random.choices([*WORK, *faults], weights + fault_weights, k=STEPS_AT_ONE_PACE):
                yield step
                if step in faults and self.random.random() < 0.3:
                    yield from ("replay", self.random.choice(faults))  # into the recovery

    # -- the invariant

    @property
    def _is_open(self):
        """Whether loads are granted. The daemon reopens the pool only with its provider, or without its keys."""
        return not (self.purge_due or self.is_rebuilding or self.awaits_new_provider)

    def _check_bytes(self):
        if self._is_open and not all(map(self._is_true, self.readable.values())):
            raise WrongBytesError("in the index")
        # After a kill, the provider's endpoint would know only what it has saved.
        is_gated = ListStatus.GATED in (self.histories.get(0), self.saved_histories.get(0))
        if is_gated and not all(map(self._is_true, self.listed.values())):
            raise WrongBytesError("in a gated list")

    def _is_true(self, entry, *, any_purge=False):
        for offset, cell in enumerate(cells_of(entry)):
            key, position, purges = self.memory.get(cell, (None, None, None))
            if (key, position) != (key_of(entry), offset) or not (any_purge or purges == self.purges):
                return False
        return True

    # -- frames

    def _take_any(self, items):
        return items.pop(self.random.randrange(len(items)))

    def _deliver(self):
        while self.gate.outbox:
            link, side, frame = self.gate.outbox.popleft()
            if link == self.client_link:
                self._on_clients_link(side, frame)
            elif link == self.link:
                self._on_providers_link(side, frame)

    def _on_clients_link(self, side, frame):
        opcode = frame[framing.OPCODE_AT]
        if opcode == Opcode.BATCH_UPDATE:
            for rank, key, operation, is_complete in key_lists.ended_writes(frame):
                if rank == 0 or not is_complete:
                    self._end_write(key, operation, is_complete)
        elif opcode == Opcode.ALLOC and side is Side.CLIENT:
            operation = sequence_of(frame)
            entry = self.asked.pop(operation)
            if framing.count_granted_keys(Opcode.ALLOC, frame, 1):
                self.saves.append(Copy(operation, entry, self.now, list(cells_of(entry))))
                self.leases[operation] = entry

    def _on_providers_link(self, side, frame):
        opcode = frame[framing.OPCODE_AT]
        if opcode == NOTICE_OPCODE:
            self.recorder.record(list_status.read_label(frame))
            if sequence_of(frame):
                self.after_saving.append(frame)
            elif not self.gate.is_guarding:
                self.saved_histories = dict(self.histories)  # sooner than a new key can be listed and evicted
        elif (opcode, side) == (Opcode.REPLICATE, Side.CLIENT):
            self.unapplied.append(frame)
            if self.gate.is_guarding:
                self.guarded_changes.add(frame)
        elif opcode == Opcode.UNREGISTER:
            if frame == key_lists.unregister_request(sequence_of(frame), 0, [DRAM]):
                self._unmount()
            self.gate.receive(self.link, Side.SERVER, frames.success(opcode, sequence_of(frame)), self.now)
        elif (opcode, side) == (Opcode.REGISTER, Side.SERVER):
            for entry in filter(self._is_free, key_lists.replayed_entries(frame)):
                self.readable[key_of(entry)] = entry
                self.counts["kept"] += 1
            self.gate.receive(self.link, Side.SERVER, frames.success(opcode, sequence_of(frame)), self.now)

    def _send(self, link, sender, frame):
        """Sends through the gate, or past one that is off."""
        if self.gate.on:
            self.gate.receive(link, sender, frame, self.now)
        elif frame[framing.OPCODE_AT] != Opcode.REPLICATE or sender is Side.SERVER:
            self.gate.outbox.append((link, Side(1 - sender), frame))

    # -- the MetaService

    def _unmount(self):
        self.readable = {}
        self.allocated = {}  # by key
        self.leases = {}  # by operation
        self.knows_rank = False

    def _is_free(self, entry):
        taken = [*self.readable.values(), *self.allocated.values(), *self.leases.values()]
        is_new_key = key_of(entry) not in self.readable and key_of(entry) not in self.allocated
        return is_new_key and not any(overlap(other, entry) for other in taken)

    def _end_write(self, key, operation, is_complete):
        """As in MemCache, the end of a write is matched by its key alone."""
        entry = self.allocated.pop(key, None)
        if not is_complete:
            self._remove(key)  # the memory stays locked until the lease ends
            return
        self.leases.pop(operation, None)
        if entry is not None:
            self.readable[key] = frames.as_readable(entry)
            self.queue.append((frames.ADD, self.readable[key]))

    def _remove(self, key):
        if key in self.readable:
            self.queue.append((REMOVE, self.readable.pop(key)))

    def _take_changes(self):
        return [self.queue.popleft() for _ in range(min(len(self.queue), self.random.randint(1, 3)))]

    # -- work

    def allocate(self):
        # A relay process may not have heard of the pause yet. Only a gate that is on makes up for that.
        is_paused = self.gate.pauses_saves and not (self.gate.is_guarding and self.random.random() < 0.3)
        if not self.is_mounted or not self._is_open or is_paused:
            return
        key = self.random.choice(self.keys)
        entry = self.readable.get(key) or self.allocated.get(key)  # a layer-wise save gets the key's place
        is_saved_anew = entry is None and key in map(key_of, self.leases.values())
        if entry is None:
            entry = frames.entry(key, self.random.choice(self.addresses), self.random.choice(self.sizes))
            if not self._is_free(entry) or (is_saved_anew and not self._sees_each_grant_at_once):
                return
            self.allocated[key] = entry
        operation = next(self.numbers)
        self.asked[operation] = self.leases[operation] = entry
        self._send(self.client_link, Side.CLIENT, frames.allocate(operation, key))
        self.grants_on_their_way.append(frames.grant(operation, entry))
        if is_saved_anew or not self.gate.is_guarding:
            self.pass_grant()

    @property
    def _sees_each_grant_at_once(self):
        """Only then can the gate keep the end of a key's first save from completing its second; MemCache does not."""
        return self.gate.is_guarding and self.max_ranges > 1 and not self.grants_on_their_way

    def pass_grant(self):
        if self.grants_on_their_way:
            self._send(self.client_link, Side.SERVER, self._take_any(self.grants_on_their_way))

    def write(self):
        if self.saves:
            self._write_cell(self.random.choice(self.saves), self.saves)

    def _write_cell(self, save, saves):
        cell = save.cells_left.pop()
        self.memory[cell] = (key_of(save.entry), cell - cells_of(save.entry).start, self.purges)
        if save.cells_left:
            return
        saves.remove(save)
        self.counts["saves across a break"] += not save.is_seen
        if save.reports_its_end:
            self._send(self.client_link, Side.CLIENT, frames.write_ended(save.operation, save.entry))

    def begin_load(self):
        if self.readable and self._is_open and len(self.loads) < 2:
            operation = next(self.numbers)
            entry = self.leases[operation] = self.random.choice(list(self.readable.values()))
            self.loads.append(Copy(operation, entry, self.now, []))

    def end_load(self):
        if self.loads:
            load = self._take_any(self.loads)
            self.leases.pop(load.operation, None)
            self.counts["loads across a break"] += not load.is_seen
            if not self._is_true(load.entry, any_purge=True):
                raise WrongBytesError("in a load")

    def _end_overdue_copies(self):
        for copies in (self.saves, self.loads):
            for copy in [copy for copy in copies if self.now >= copy.granted_at + LEASE_SECONDS]:
                copies.remove(copy)
                self.leases.pop(copy.operation, None)
                if copy.cells_left:
                    self.overdue_saves.append(copy)
        in_use = {copy.operation for copy in self.saves + self.loads} | set(self.asked)
        self.leases = {operation: entry for operation, entry in self.leases.items() if operation in in_use}

    def evict(self):
        if self.readable:
            self._remove(self.random.choice(list(self.readable)))
        elif self.allocated:
            del self.allocated[self.random.choice(list(self.allocated))]

    def replicate(self):
        if changes := self._take_changes():
            self._send(self.link, Side.SERVER, key_lists.replicate_request(next(self.numbers), changes))

    def apply(self):
        if not self.unapplied or not self.is_mounted:
            return
        request = self._take_any(self.unapplied)
        changes = key_lists.replicated_changes(request)
        for operation, entry in changes:
            if operation != REMOVE:
                self.listed.setdefault(key_of(entry), entry)
                is_guarded = request in self.guarded_changes and not self.purge_due
                if is_guarded and not self._is_true(entry, any_purge=True):
                    raise WrongBytesError("on their way to an SSD")
            elif self.listed.get(key_of(entry)) == entry:
                del self.listed[key_of(entry)]
        self.answers.append(frames.success(Opcode.REPLICATE, sequence_of(request), len(changes)))

    def answer(self):
        if self.answers:
            self._send(self.link, Side.CLIENT, self._take_any(self.answers))

    def save_history(self):
        self.saved_histories = dict(self.histories)
        self.counts["outdated lists"] += len(self.after_saving)
        self.answers += self.after_saving
        self.after_saving = []

    def replay(self):
        """Sends one entry a request. After the last, the daemon opens the pool."""
        if not self.is_running:
            self._start_provider()
        if self.is_mounted or not self.is_running:
            return
        entries = [self.unreplayed.pop()] if self.unreplayed else []
        request = self.recorder.label_registration(frames.register(next(self.numbers), entries))
        self.gate.receive(self.link, Side.CLIENT, request, self.now)
        self._deliver()
        if entries:
            return
        self.is_mounted = self.knows_rank = True
        self.awaits_new_provider = False
        if self.purge_due:
            self.purge()
        if self.is_rebuilding:
            self.is_rebuilding = False
            self.gate.end_rebuild()

    def _start_provider(self):
        """Admits a new provider, which gets the rank and the addresses of the last."""
        if not self.gate.lost_leases.may_be_in_use:
            self.is_running = True
            self.memory = {}

    def wait(self):
        self.now += self.random.choices((0.01, 0.3, 4.0), (20, 10, self.long_waits))[0]
        self._end_overdue_copies()
        seen = [copy.granted_at for copy in self.saves + self.loads if copy.is_seen]
        self.gate.resume_if_copies_ended(
            copying_since=min(seen, default=math.inf), seen_at=self.now, now=self.now
        )
        self.gate.tick(self.now)

    # -- faults

    def lose_changes(self):
        self._take_changes()

    def fake_answer(self):
        """An endpoint answers for a provider that it is about to disconnect."""
        if self.unapplied:
            sequence = sequence_of(self._take_any(self.unapplied))
            self.answers.append(framing.error_answer(Opcode.REPLICATE, sequence, 0))

    def cut(self):
        """The provider's link breaks. The MetaService unmounts its memory only if the replay was complete."""
        self.break_link_unnoticed()
        if self.knows_rank:
            self._unmount()

    def break_link_unnoticed(self):
        """The provider's link breaks, but not that to the config store. The MetaService goes on granting loads."""
        self.gate.on_link_closed(self.link, self.now)
        self.link = next(self.numbers)
        self.recorder = list_status.ListStatusRecorder(self.histories, 0, None)
        self.unreplayed = list(self.listed.values())
        self.unapplied = []
        self.answers = []
        self.after_saving = []
        self.is_mounted = False
        self.allocated = {}

    def kill_provider(self):
        self.listed = {}
        self.histories = {}
        self.saved_histories = {}
        self.is_running = False
        self.awaits_new_provider = True
        self.cut()

    def crash(self):
        self._close_clients_link()
        self.queue.clear()
        self.cut()
        self._unmount()
        self.gate.begin_rebuild()
        self.is_rebuilding = True
        self.purge_due |= not self.gate.is_guarding

    def kill_providers_endpoint(self):
        self.histories = {0: ListStatus.GATED} if self.saved_histories.get(0) is ListStatus.GATED else {}
        self.cut()

    def kill_endpoint(self):
        was_rebuilding = self.is_rebuilding
        self._close_clients_link()
        self._new_gate(on=self.gate.on)
        self.is_rebuilding = was_rebuilding
        self.kill_providers_endpoint()

    def change_master(self):
        self._close_clients_link()
        self._new_gate(on=self.random.random() < 0.6)
        self.crash()

    def purge(self):
        # A provider that is away at a purge is known to that gate alone, which ``test_gate`` holds.
        if not self.is_mounted:
            return
        self.gate.purge(self.now)
        self._deliver()
        self.save_history()  # the removal of all keys takes longer
        for key in list(self.readable):
            self._remove(key)
        self.allocated = {}
        self.purges += 1
        self.purge_due = False
        # A purge waits for the saves under way, or their keys may outlive it.
        self.saves = [save for save in self.saves if not save.is_seen]
        self._close_clients_link()

    def stall_save(self):
        """A writer stops for longer than its lease."""
        if self.saves:
            save = self._take_any(self.saves)
            self.overdue_saves.append(save)
            self.cut()

    def end_save_late(self):
        """A save that has outlasted its lease lands and ends. The gate must ask for a purge, which follows."""
        is_watched = self.gate.is_guarding and self.is_mounted and not self.gate.pauses_saves
        if not self.overdue_saves or not is_watched:
            return
        save = self.random.choice(self.overdue_saves)
        if save.operation > self.link:
            return  # without a break, the gate notices only some, and MemCache by itself none
        while save.cells_left:
            self._write_cell(save, self.overdue_saves)
        self.counts["late saves"] += 1
        if self.gate.in_doubt:
            self.loads.clear()  # they may have read those bytes, as the manual says
            self.unapplied.clear()
            self.purge()

    def send_unknown_opcode(self):
        if self.gate.on and self.is_mounted and not self.asked and not self.allocated:
            self.gate.receive(self.client_link, Side.SERVER, framing.encode_frame(31, 1, bytes(8)), self.now)

    def step_aside(self):
        """The gate's thread has stayed overloaded. That can come at any moment."""
        if self.gate.is_guarding:
            self.counts["steps aside with open saves"] += bool(self.asked or self.saves)
            self.counts["steps aside with changes under way"] += bool(self.unapplied)
            self.gate.step_aside(self.now)
            self._keep_evicted_saves_from_ending()

    def _keep_evicted_saves_from_ending(self):
        """Without the gate, MemCache needs this of a save whose key is being saved anew; see ``allocate``."""
        for save in self.saves:
            save.reports_its_end &= self.allocated.get(key_of(save.entry), save.entry) == save.entry

    def _new_gate(self, *, on):
        self.max_ranges = self.random.choice((1, STEPS, STEPS, STEPS))
        self.gate = reuse.ReuseGate(max_ranges=self.max_ranges)
        self.gate.on = on
        self.is_rebuilding = False
        if self.link is not None:
            self.gate.lost_leases.record_takeover(self.now)

    def _close_clients_link(self):
        """Its calls in flight get misses, and its copies go on unseen."""
        for copy in self.saves + self.loads + self.overdue_saves:
            if copy.is_seen:
                self.gate.lost_leases.record_closed_link(copy.granted_at + LEASE_SECONDS)
            copy.is_seen = False
        self.gate.on_link_closed(self.client_link, self.now)
        self.client_link = next(self.numbers)
        self.asked.clear()
        self.grants_on_their_way.clear()
