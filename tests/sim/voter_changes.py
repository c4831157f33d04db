"""A run in which an operator keeps changing the voters, by the recipe of docs/recipes.md, while the faults go on.

The verbs are the real ``kvtierctl voters accept`` and ``recover``, on real files; only the settings and the question
whether a voter answers come from the simulated world. The operator takes short cuts wherever the product must either
refuse them or stay safe, and does as told when it refuses.
"""

import contextlib
import functools
import re
import tempfile
from collections.abc import Callable, Collection, Generator, Iterator
from pathlib import Path
from typing import Any, Literal
from unittest import mock

from kvtierd.cli import voters as verbs
from kvtierd.cluster.election.epoch_store import VOTER_FILE, EpochStore
from kvtierd.errors import ClusterError, KvtierError
from kvtierd.settings import Settings
from tests.sim.scenario import Scenario
from tests.sim.world import Node

HOSTS = tuple("abcdefg")
Voters = tuple[str, ...]
Steps = Generator[float, None, Any]  # each step yields the seconds until the next
Duty = Literal["add-1000", "wipe-who-missed-a-change", "stop-former-voters"]


@functools.cache
def _settings(node: str, voters: Voters) -> Settings:
    cluster = {"mode": "lease", "name": "sim", "peers": [{"name": name, "address": name} for name in voters]}
    return Settings.model_validate({"node": {"name": node}, "pool": {"dram": 0}, "cluster": cluster})


class VoterChanges(Scenario):
    """``neglects`` is a duty that the manual gives the operator, because no verb can check it."""

    def __init__(self, seed: int, index: int, *, neglects: Duty | None = None, **options: Any) -> None:
        super().__init__(seed, index, profile="rough", same_lists=True, **options)
        self.gap = self.random.choice(
            (8.0, 16.0)
        )  # a voter that restarts every minute would be silent for good
        self.neglects = neglects
        self.voters: Voters = tuple(node.name for node in self.nodes)
        self.off = set(HOSTS) - set(self.voters)  # kvtierd is not enabled there
        self.missed_a_change: set[str] = set()
        self.changing = False
        for name in sorted(self.off):
            config = self.make(name, (name, *self.voters[1:]))
            Node(self.world, config, rate=1.0 + config.drift * self.random.choice((-1, 1)), disk=None)
        self.in_settings = dict.fromkeys(HOSTS, self.voters)
        self.in_file = dict.fromkeys(HOSTS, self.voters)
        for node in self.world.nodes.values():
            node.may_start = self._may_start
        self._step(self._operate())

    def _step(self, steps: Iterator[float], _: object = None) -> None:
        self.world.at(self.world.now + next(steps), self._step, steps)

    def _hosts(self, names: Collection[str]) -> list[Node]:
        return [self.world.nodes[name] for name in sorted(names)]

    def _lose_file(self, node: Node) -> None:
        if not self.changing and node in self.nodes:
            super()._lose_file(node)

    # -- the product, on a simulated host

    @contextlib.contextmanager
    def _state_directory(self, node: Node) -> Iterator[Path]:
        """The node's disk as a real file, and afterwards what has become of that file."""
        with tempfile.TemporaryDirectory(dir="/dev/shm") as name:  # a disk would take most of the time
            file = Path(name, "cluster", VOTER_FILE)
            if node.disk is not None:
                self._store(node, file, self.in_file).save(node.disk)
            before = file.exists() and file.read_bytes()
            yield file
            if not file.exists():
                node.disk = None
            elif file.read_bytes() != before:
                node.disk = self._store(node, file, self.in_settings).load()
                self.in_file[node.name] = self.in_settings[node.name]

    def _store(self, node: Node, file: Path, voters: dict[str, Voters]) -> EpochStore:
        return EpochStore(file, self.make(node.name, voters[node.name]))

    def _may_start(self, node: Node) -> bool:
        """Whether a daemon that starts there votes. It reads the settings and the epoch file."""
        voters = self.in_settings[node.name]
        if node.name in self.off or node.name not in voters:
            return False
        if node.disk is not None and self.in_file[node.name] != voters:
            try:
                with self._state_directory(node) as file:
                    self._store(node, file, self.in_settings).load()
            except ClusterError as error:
                self.world.counts[error.stable_code] += 1
                return False
        self.in_file[node.name] = voters
        node.config = self.make(node.name, voters, lease_seconds=node.config.lease_seconds)
        return True

    def _answers(self, node: Node, other: str) -> bool:
        world = self.world
        cut_off = world.blocked[node.name, other] or world.blocked[other, node.name]
        return world.nodes[other].elector is not None and not cut_off

    def _verb(self, node: Node, verb: Callable[..., None], **options: Any) -> KvtierError | None:
        """Runs it on that host, and returns its refusal."""

        def listens(_cluster, peer) -> bool:
            return self._answers(node, peer.name)

        with self._state_directory(node) as file:
            settings = _settings(node.name, self.in_settings[node.name])
            paths = settings.paths.model_copy(update={"state": str(file.parents[1])})
            settings = settings.model_copy(update={"paths": paths})
            with mock.patch.multiple(
                verbs, load_selected_settings=lambda _: settings, _is_peer_listening=listens, print_json=id
            ):
                try:
                    verb(as_json=True, **options)
                except KvtierError as error:
                    self.world.counts[error.stable_code] += 1
                    return error
        return None

    # -- the operator

    def _operate(self) -> Steps:
        while True:
            yield 10.0 + 40.0 * self.draw()
            # Without a master no change comes to the rescue: the run then counts as stuck.
            if self.world.serving.keys() & set(self.voters):
                self.changing = True
                yield from self._change()
                while not self._can_elect():  # too many of the kept voters had just lost their files
                    yield from self._carry_out(self.voters, recover=True)
                self.changing = False

    def _can_elect(self) -> bool:
        return sum(node.disk is not None for node in self.nodes) > len(self.nodes) // 2

    def _epoch_in_file(self, name: str) -> int:
        disk = self.world.nodes[name].disk
        return 0 if disk is None else disk.epoch

    def _change(self) -> Steps:
        old, sample = self.voters, self.random.sample
        if self.draw() < 0.6:  # so that some voters miss the last election
            self._cut(sample(self.nodes, len(old) // 2), 20.0 + 10.0 * self.draw())
            yield 12.0
            self._switchover(self.world.nodes[self.world.master])
            yield 3.0
        lost = self.draw() < 0.15 and all(node.disk is not None for node in self.nodes)
        if lost:
            self._count("lost_majorities")
            for node in sample(self.nodes, len(old) // 2 + 1):
                node.end_host()
                node.disk = None
                self.world.at(self._downtime(), lambda *_, n=node: n.reboot())
        size = self.random.choice((3, 3, 5))
        kept = min(size, len(old)) - self.random.choice((0, 0, 0, 1, 1, 1, 1, 1, 2, 3))
        spare = [name for name in HOSTS if name not in old]
        kept = max(kept, size - len(spare))
        staying, coming = sample(old, len(old)), sample(spare, len(spare))
        if self.draw() < 0.7:  # the worst choice: those that know least
            staying.sort(key=self._epoch_in_file)
            coming.sort(key=lambda name: name not in self.missed_a_change)
        new = tuple(sorted(staying[:kept] + coming[: size - kept]))
        yield from self._carry_out(new, recover=lost or self.draw() < 0.1)

    def _carry_out(self, new: Voters, *, recover: bool) -> Steps:
        old = self.voters
        added, removed = set(new) - set(old), set(old) - set(new)
        # No short cuts otherwise: voters that start without a single file among them are a new cluster.
        mostly_kept = len(added) <= len(new) // 2 and any(n.disk for n in self._hosts(set(old) & set(new)))
        for node in self._hosts(added & self.missed_a_change):
            node.end_daemon()
            self.off.add(node.name)
            if self.neglects != "wipe-who-missed-a-change":
                node.disk = None
        self.missed_a_change -= added
        # A removed voter may be out of reach, and then goes on with the old list.
        if removed and not recover and mostly_kept and len(new) >= len(old) and self.draw() < 0.4:
            self.missed_a_change.add(self.random.choice(sorted(removed)))
        if recover and self.neglects == "stop-former-voters":
            self.missed_a_change |= removed
        everybody = self._hosts({*old, *new} - self.missed_a_change)
        self.random.shuffle(everybody)
        hurried = self.draw() < 0.3 and (yield from self._recover_one_by_one(new))
        self.in_settings.update({node.name: new for node in everybody})
        self.nodes = self._hosts({*old, *new})
        self.lossable = len(new) // 2

        if mostly_kept and added and not recover and self.draw() < 0.4:
            everybody = yield from self._start_unseen(self._hosts(added), everybody)
        if mostly_kept and not recover and self.draw() < 0.2:  # as for any other setting: a restart
            yield from self._stop(everybody)
            yield from self._start([node for node in everybody if node.name in new])
            yield 90.0
        if not hurried:
            yield from self._stop(everybody)
            if recover or (yield from self._on_each(everybody, verbs.accept, removed=list(HOSTS))):
                yield from self._recover(everybody, old)
            else:
                self._count("accepted")
        self.off |= removed - self.missed_a_change
        self.voters, self.nodes = new, self._hosts(new)
        if self.draw() < 0.5:  # so that the bare majority that knows least has to do
            best_informed = sorted(new, key=self._epoch_in_file)[len(new) // 2 + 1 :]
            self._cut(self._hosts(best_informed), 150.0 * self.draw())
        yield from self._start(self.nodes)

    def _start_unseen(self, added: list[Node], everybody: list[Node]) -> Steps:
        """The new hosts run early, where no verb sees them, and are forgotten. Returns the other hosts."""
        self._count("unseen_voters")
        self._cut(added, 90.0 + 10.0 * self.draw())
        yield from self._start(added)
        yield 80.0
        return [node for node in everybody if node not in added]

    def _stop(self, nodes: list[Node]) -> Steps:
        for node in sorted(nodes, key=lambda node: node.name != self.world.master):
            if node.extend_lease():
                yield 0.5
            node.end_daemon()
            node.stopped = True
            yield self.draw()

    def _start(self, nodes: list[Node]) -> Steps:
        for node in nodes:
            self.off.discard(node.name)
            node.stopped = False
            node.start()
            yield self.draw()

    def _on_each(self, nodes: list[Node], verb: Callable[..., None], **options: Any) -> Steps:
        """Runs a verb on every old and new voter. Returns the refusals, of which ``accept`` needs only the first."""
        refusals = []
        for node in nodes:
            while node.disk is not None or node.name in self.in_settings[node.name]:
                yield self.draw()
                if not node.powered:
                    continue
                node.end_daemon()  # a boot may have started it
                refusal = self._verb(node, verb, **options)
                if refusal is None or refusal.stable_code != "cluster.voter-runs":
                    refusals += [refusal] if refusal else []
                    break
                yield from self._stop(self._hosts(self.in_settings[node.name]))
            if refusals and verb is verbs.accept:
                assert refusals[0].stable_code == "cluster.voters-unsafe", refusals[0]
                break
        return refusals

    def _recover(self, nodes: list[Node], old: Voters) -> Steps:
        self._count("recovered")
        all_remember = all(node.disk is not None and node in nodes for node in self._hosts(old))
        # While every old voter has its file, one of them refuses a guess that is too low.
        epoch, highest = 1 if all_remember and self.draw() < 0.5 else None, 0
        while refusals := (yield from self._on_each(nodes, verbs.recover, epoch=epoch)):
            for refusal in refusals:
                highest = max(highest, int(re.findall(r"knows of epoch (\d+)", refusal.message)[0]))
            epoch = highest + (0 if self.neglects == "add-1000" else 1000)

    def _recover_one_by_one(self, new: Voters) -> Steps:
        """Begins with a majority of the new voters while the old ones run. Returns whether the verb allows that."""
        first, *others = sorted(self._hosts(new), key=lambda node: node.name in self.voters)
        if not any(self._answers(first, node.name) for node in others):
            return False  # it could not know
        epoch = self.world.highest_epoch + 1000
        for count, node in enumerate((first, *others), start=1):
            node.end_daemon()
            self.in_settings[node.name] = new
            if self._verb(node, verbs.recover, epoch=epoch) and node is first:
                return False
            yield from self._start([node])
            yield 100.0 if count == len(new) // 2 + 1 else 1.0
        return True
