"""The gate's own code between a modelled MetaService, provider and writer, whose steps come in a seeded order.

The memory is tiny, so that keys and ranges collide all the time. As in docs/architecture.md, it is assumed that a write
ends within COPY_SECONDS, and before the pool reopens after a crash.
"""

import collections
import dataclasses
import itertools
import random

from kvtierd.endpoint.gate import history, reuse
from kvtierd.endpoint.gate.history import NOTICE, ListHistory
from kvtierd.endpoint.gate.reuse import COPY_SECONDS, Side
from kvtierd.memcache import framing, key_lists
from kvtierd.memcache.framing import Opcode
from kvtierd.memcache.key_lists import PLACE, REMOVE, key_of
from tests.support import list_frames as frames

STEPS = 400
WRITER = "writer"
WORK = ("allocate", "pass_grant", "write", "evict", "replicate", "apply", "answer", "replay", "wait")
FAULTS = ("lose_changes", "fake_answer", "cut", "crash", "kill_endpoint", "change_master", "purge")


def cells_of(entry):
    size, address, _, _ = PLACE.unpack_from(entry)
    return range(address, address + size)


def sequence_of(frame):
    return framing.HEADER.unpack_from(frame)[3]


@dataclasses.dataclass
class Write:
    operation: int
    entry: bytes
    cells_left: list[int]
    until: float


class World:
    def __init__(self, seed):
        self.random = random.Random(seed)
        self.keys = (b"a", b"b", b"c")[: self.random.randint(2, 3)]
        self.addresses = range(self.random.choice((1, 3)))
        self.sizes = self.random.choice(((1,), (1, 2)))
        self.numbers = itertools.count(1)
        self.now = 0.0
        self.kept = 0  # entries that a MetaService has taken from a replay
        self.purges = 0
        # The provider and its endpoint.
        self.memory = {}
        self.listed = {}
        self.histories = {}
        self.link = None
        # The writer.
        self.writes = []
        self.asked = {}
        self.grants_on_their_way = []
        # The MetaService.
        self.queue = collections.deque()
        self.purge_due = False
        self._new_gate(on=True)
        self.cut()

    def run(self):
        """Returns the first step after which a key that is relied on has wrong or purged bytes, or ``None``."""
        # Each run has its own pace for each step, and only some of the faults.
        weights = [self.random.choice((3, 10, 30)) for _ in WORK]
        weights += [self.random.choice((0, 0, 0.3, 2)) for _ in FAULTS]
        for number, step in enumerate(self.random.choices(WORK + FAULTS, weights, k=STEPS)):
            self.now += 0.001
            getattr(self, step)()
            self._deliver()
            if not all(map(self._is_true, self._relied_on())):
                return f"{number}: {step}"
        return None

    def _relied_on(self):
        if not self.purge_due:
            yield from self.readable.values()
        if self.histories.get(0) is ListHistory.GATED:
            yield from self.listed.values()

    def _content(self, entry, cell):
        return key_of(entry), cell - cells_of(entry).start, self.purges

    def _is_true(self, entry):
        return all(self.memory.get(cell) == self._content(entry, cell) for cell in cells_of(entry))

    def _is_free(self, entry):
        taken = [*self.readable.values(), *self.allocated.values()]
        return not any(
            key_of(other) == key_of(entry) or set(cells_of(other)) & set(cells_of(entry)) for other in taken
        )

    def _take_any(self, items):
        return items.pop(self.random.randrange(len(items)))

    def _deliver(self):
        while self.gate.outbox:
            link, side, frame = self.gate.outbox.popleft()
            if link == WRITER:
                self._on_writers_link(side, frame)
            elif link == self.link:
                self._on_providers_link(side, frame)

    def _on_writers_link(self, side, frame):
        operation = sequence_of(frame)
        if side is Side.SERVER:
            self.allocated.pop(operation, None)
        elif framing.granted_keys(Opcode.ALLOC, frame, 1) and operation in self.asked:
            entry = self.asked.pop(operation)
            self.writes.append(Write(operation, entry, list(cells_of(entry)), self.now + COPY_SECONDS))

    def _on_providers_link(self, side, frame):
        opcode = frame[framing.OPCODE_AT]
        if opcode == NOTICE:
            self.recorder.record(history.label_of(frame))
        elif (opcode, side) == (Opcode.REPLICATE, Side.CLIENT):
            self.unapplied.append(frame)
        elif opcode == Opcode.UNREGISTER:
            self.gate.receive(self.link, Side.SERVER, frames.success(opcode, sequence_of(frame)), self.now)
        elif (opcode, side) == (Opcode.REGISTER, Side.SERVER):
            for entry in filter(self._is_free, key_lists.replayed_entries(frame)):
                self.readable[key_of(entry)] = entry
                self.kept += 1
            self.gate.receive(self.link, Side.SERVER, frames.success(opcode, sequence_of(frame)), self.now)

    def _send(self, link, sender, frame):
        """Through the gate, or past one that is off."""
        if self.gate.on:
            self.gate.receive(link, sender, frame, self.now)
        elif sender is Side.SERVER:
            self.gate.outbox.append((link, Side.CLIENT, frame))

    # -- work

    def allocate(self):
        key = self.random.choice(self.keys)
        entry = frames.entry(key, self.random.choice(self.addresses), self.random.choice(self.sizes))
        if self.is_mounted and self._is_free(entry):
            operation = next(self.numbers)
            self.allocated[operation] = self.asked[operation] = entry
            self._send(WRITER, Side.CLIENT, frames.allocate(operation, key))
            self.grants_on_their_way.append(frames.grant(operation, entry))

    def pass_grant(self):
        if self.grants_on_their_way:
            self._send(WRITER, Side.SERVER, self._take_any(self.grants_on_their_way))

    def write(self):
        self.writes = [write for write in self.writes if self.now < write.until]
        if not self.writes:
            return
        write = self.random.choice(self.writes)
        cell = write.cells_left.pop()
        self.memory[cell] = self._content(write.entry, cell)
        if write.cells_left:
            return
        self.writes.remove(write)
        self._send(WRITER, Side.CLIENT, frames.write_ended(write.operation, write.entry))
        if self.allocated.pop(write.operation, None):
            self.readable[key_of(write.entry)] = write.entry
            self.queue.append((frames.ADD, write.entry))

    def evict(self):
        if self.readable:
            self.queue.append((REMOVE, self.readable.pop(self.random.choice(list(self.readable)))))

    def _take_changes(self):
        return [self.queue.popleft() for _ in range(min(len(self.queue), self.random.randint(1, 3)))]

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
            elif self.listed.get(key_of(entry)) == entry:
                del self.listed[key_of(entry)]
        self.answers.append(frames.success(Opcode.REPLICATE, sequence_of(request), len(changes)))

    def answer(self):
        if self.answers:
            self._send(self.link, Side.CLIENT, self._take_any(self.answers))

    def replay(self):
        """One entry a request. After the last, the daemon opens the pool."""
        if self.is_mounted:
            return
        entries = [self.unreplayed.pop()] if self.unreplayed else []
        request = self.recorder.label(frames.register(next(self.numbers), entries))
        self.gate.receive(self.link, Side.CLIENT, request, self.now)
        if entries:
            return
        self._deliver()
        self.is_mounted = True
        if self.purge_due:
            self.purge()
        if self.is_rebuilding:
            self.is_rebuilding = False
            self.gate.end_rebuild()

    def wait(self):
        self.now += self.random.choices((0.01, 0.6, 4.0), (50, 3, 1))[0]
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
        """The provider's link breaks, and the MetaService unmounts its memory. The writer goes on."""
        self.gate.link_closed(self.link, self.now)
        self.link = next(self.numbers)
        self.recorder = history.HistoryRecorder(self.histories, 0)
        self.unreplayed = list(self.listed.values())
        self.unapplied = []
        self.answers = []
        self.is_mounted = False
        self.readable = {}
        self.allocated = {}
        if not self.gate.on:
            self._end_writes()

    def crash(self):
        self._end_writes()
        self.queue.clear()
        self.cut()
        self.gate.begin_rebuild()
        self.is_rebuilding = True
        self.purge_due = not self.gate.on

    def kill_endpoint(self):
        if self.histories.get(0) is not ListHistory.GATED:
            self.histories.clear()
        self._end_writes()
        self._new_gate(on=self.gate.on)
        self.cut()

    def change_master(self):
        self._new_gate(on=self.random.random() < 0.6)
        self.crash()

    def purge(self):
        # A provider that is away at a purge is known to that gate alone, which ``test_gate`` holds.
        if not self.is_mounted:
            return
        self._end_writes()
        self.gate.purge(self.now)
        self.queue += [(REMOVE, entry) for entry in self.readable.values()]
        self.readable = {}
        self.allocated = {}
        self.purges += 1
        self.purge_due = False

    def _new_gate(self, *, on):
        self.gate = reuse.ReuseGate(max_claims=self.random.choice((1, 9, 9, 9)))
        self.gate.on = on
        self.is_rebuilding = False

    def _end_writes(self):
        self.writes.clear()
        self.asked.clear()
        self.grants_on_their_way.clear()
