"""Invariants 11 to 14: which revision each host's main file gets, and when."""

from __future__ import annotations

import collections
import dataclasses
import math
import re
import tomllib

from kvtierd.revisions.model import ClusterRevision
from tests.rollouts.judge.progress import members_of, missing_values
from tests.rollouts.layout import values_in
from tests.rollouts.world.runs import is_bad

NEWS_SECONDS = (
    12.0  # until a host that hears a peer has its news: a lost call, the pause after it, and an apply
)
CALM_SECONDS = 30.0  # after a fault, until it has no effect on the order of the hosts


@dataclasses.dataclass(eq=False)
class Signed:
    """A revision that the operator has signed.

    Attributes:
        own_edits: Those that the hosts' files had at that time.
        reached: By host whose file has got it, the text that this had before.
        withdrawn_seconds: By daemon's loop, when that said that the revision is withdrawn.
    """

    revision: ClusterRevision
    id: str
    signed_seconds: float
    own_edits: set[str]
    reached: dict[str, str] = dataclasses.field(default_factory=dict)
    withdrawn_seconds: dict[object, float] = dataclasses.field(default_factory=dict)

    def __str__(self):
        return f"revision {self.revision.number}"

    @property
    def is_bad(self):
        return _is_bad_text(self.revision.content.text)

    def brings(self, text):
        return _is_same(self.revision.content.text, text)

    def returns_to(self, text):
        return _is_same(self.revision.earlier.text, text)


class Revisions:
    """A value that begins with ``own`` is an edit of one host. No revision has such a value."""

    def __init__(self, world):
        self._world = world
        self._signed = []
        self._first_texts = {}  # by host: its file before a daemon first replaced it
        self._common_texts = []  # what the first revision may take for the cluster's file
        self._fault_seconds = -math.inf
        self._cut_until_seconds = collections.defaultdict(lambda: -math.inf)  # by pair of hosts

    @property
    def last(self):
        return self._signed[-1]

    @property
    def first_host(self):
        """The first whose file has got the last revision, if any."""
        names = self.last.reached if self._signed else ()
        return next((self._world.hosts[name] for name in names), None)

    # -- what happens

    def note_fault(self, seconds=0.0):
        """Faults before the script are the daemons' first starts."""
        if self._world.judge.least_serving:
            self._fault_seconds = max(self._fault_seconds, self._world.now_seconds + seconds)

    def note_cut(self, first, second, seconds):
        until_seconds = self._world.now_seconds + seconds
        pair = frozenset({first, second})
        self._cut_until_seconds[pair] = max(self._cut_until_seconds[pair], until_seconds)
        self.note_fault(seconds)

    def signed(self, revision, signed_id, asked_hosts):
        if revision.number == 1:
            texts = collections.Counter(host.settings_file.read_text() for host in asked_hosts)
            self._common_texts += [text for text, count in texts.items() if 2 * count > len(asked_hosts)]
        files = [host.settings_file.read_text() for host in self._world.hosts.values()]
        own_edits = {value for text in files for value in _own_edits(text)}
        self._signed.append(Signed(revision, signed_id, self._world.now_seconds, own_edits))

    def failure_logged(self, host, message):
        if match := re.match(r"revision (\d+) is withdrawn", message):
            namesakes = [each for each in self._signed if each.revision.number == int(match[1])]
            if len(namesakes) == 1:
                namesakes[0].withdrawn_seconds[host.daemon_loop] = self._world.now_seconds

    def file_replaced(self, host, old_text, text):
        self._first_texts.setdefault(host.name, old_text)
        self._check_own_edits(host, old_text, text)
        signed = next((each for each in reversed(self._signed) if each.brings(text)), None)
        if signed is None or _is_same(old_text, text):
            return
        if any(each.returns_to(text) for each in self._signed[self._signed.index(signed) :]):
            return  # it may be a way back
        signed.reached.setdefault(host.name, old_text)
        self._check_not_withdrawn(host, signed)
        self._check_reach(signed)

    # -- invariant 12

    def _check_not_withdrawn(self, host, signed):
        if sum(each.brings(signed.revision.content.text) for each in self._signed) > 1:
            return  # the file does not show which of them it has got
        for daemon, withdrawn_seconds in signed.withdrawn_seconds.items():
            cut_until_seconds = self._cut_until_seconds[frozenset({host.name, daemon.host.name})]
            news_seconds = max(withdrawn_seconds, cut_until_seconds)
            if daemon.is_alive and self._world.now_seconds - news_seconds > NEWS_SECONDS:
                self._world.violate(
                    "12", f"{host.name} has got {signed}, which {daemon.host.name} knew as withdrawn"
                )

    # -- invariant 13

    def _check_reach(self, signed):
        is_calm = self._fault_seconds < signed.signed_seconds - CALM_SECONDS
        is_calm &= all(host.has_daemon for host in members_of(self._world))
        if not signed.is_bad or not is_calm or signed is not self.last:
            return
        first, *others = signed.reached
        layout = self._world.layout
        parts = {name for engine in layout.engines_by_host[first] for name in layout.hosts_of(first, engine)}
        if not parts.issuperset(others):
            self._world.violate("13", f"the bad {signed} has reached {', '.join(signed.reached)}")

    def unit_serves(self, run):
        if not self._signed or self._fault_seconds > -math.inf:
            return
        if any(partner.values != run.values for partner in run.partners):
            self._world.violate("13", f"{run} serves with other values than its other parts")

    # -- invariant 14

    def _check_own_edits(self, host, old_text, text):
        dropped = _own_edits(old_text) - _own_edits(text)
        if not dropped or self._is_common(old_text):
            return
        edits = ", ".join(sorted(dropped))
        is_forced = any(
            each.revision.drops_own_edits and self._may_bring(each, text) for each in self._signed
        )
        backups = host.directory.glob(f"{host.settings_file.name}.replaced-*")
        if not is_forced:
            self._world.violate("14", f"{host.name} has lost its edit {edits} without --force")
        elif not any(backup.read_text() == old_text for backup in backups):
            self._world.violate("14", f"{host.name} has no copy of the file with its edit {edits}")

    def _may_bring(self, signed, text):
        return signed.revision.content.text is None or signed.brings(text)

    def _is_common(self, text):
        return any(_is_same(common, text) for common in self._common_texts)

    # -- invariant 11

    async def find_work(self, signer, operator):
        """Returns a sentence for each way in which the hosts that are on have not reached their end."""
        hosts = members_of(self._world)
        answers = await signer.ask_progress(hosts)
        if len(answers) < len(hosts):
            return ["a daemon does not listen"]
        held = {signed_id for progress in answers.values() for signed_id in progress.held}
        known = [each for each in self._signed if each.id in held]
        if not known:
            return self._find_missing_values()
        signed = max(known, key=lambda each: each.revision.number)
        if behind := [name for name, progress in answers.items() if progress.number < signed.revision.number]:
            return [f"{name} lacks {signed}" for name in behind]
        if len(held) > 1:
            return await _find_missing_problem(operator, hosts, "two different settings were signed")
        has_failed = any(progress.failure for progress in answers.values())
        if has_failed and not signed.revision.takes_back:
            return await _find_missing_problem(operator, hosts, f"{signed} has failed")
        if signed.is_bad and signed.reached and not has_failed:
            if any(_own_edits(self._world.hosts[name].settings_file.read_text()) for name in signed.reached):
                # A verdict is dropped if an operator has applied other settings meanwhile.
                return (
                    [] if any([(await operator.status(host)).problems for host in hosts]) else ["no problem"]
                )
            return [f"the bad {signed} has not failed"]
        work = []
        for host in hosts:
            work += await self._find_wrong_file(operator, host, signed, is_withdrawn=has_failed)
        return work or self._find_missing_values()

    async def _find_wrong_file(self, operator, host, signed, *, is_withdrawn):
        text = host.settings_file.read_text()
        wanted = self._wanted_text(host, signed, is_withdrawn=is_withdrawn)
        if _is_same(wanted, text):
            return []
        what = f"the way back from {signed}" if is_withdrawn else str(signed)
        must_drop = (
            signed.revision.drops_own_edits and not is_withdrawn and _own_edits(text) <= signed.own_edits
        )
        if must_drop or not self._may_keep(host, text):
            return [f"the file of {host.name} lacks {what}"]
        if _own_edits(text) and not any(_own_edits_of(run) for run in host.backend.running()):
            return []  # nobody has applied the edit
        return await _find_missing_problem(operator, [host], "this host does not run")

    def _wanted_text(self, host, signed, *, is_withdrawn):
        replaced = signed.reached.get(host.name)
        if is_withdrawn and replaced is not None and _own_edits(replaced) and not self._is_common(replaced):
            return replaced
        content = signed.revision.earlier if is_withdrawn else signed.revision.content
        return content.text or self._first_texts.get(host.name) or host.settings_file.read_text()

    def _may_keep(self, host, text):
        """Whether the file has edits of the host's own. Before its first revision, any but the common file has."""
        is_untouched = host.name not in self._first_texts
        return bool(_own_edits(text)) or (is_untouched and not self._is_common(text))

    def _find_missing_values(self):
        """An edit of a host's own need not be applied."""
        return [work for work in missing_values(self._world) if "=own" not in work]


async def _find_missing_problem(operator, hosts, words):
    statuses = {host.name: await operator.status(host) for host in hosts}
    return [
        f"no problem of {name} says {words!r}"
        for name, status in statuses.items()
        if not any(words in problem for problem in status.problems)
    ]


def _is_same(first, second):
    return first is not None and tomllib.loads(first) == tomllib.loads(second)


def _is_bad_text(text):
    return text is not None and any(map(is_bad, values_in(text).values()))


def _own_edits(text):
    return {value for value in values_in(text).values() if value.startswith("own")}


def _own_edits_of(run):
    return {value for value in run.values.values() if value.startswith("own")}
