"""Invariants 11 to 14, 16 and 17: which revision each host's main file gets, and when."""

import collections
import dataclasses
import errno
import math
import os
import re
import tomllib

from kvtierd.revisions.model import ClusterRevision, HostStage
from tests.rollouts.judge.progress import members_of, missing_values
from tests.rollouts.layout import values_in
from tests.rollouts.world.runs import is_bad

NEWS_SECONDS = 12.0  # until a host that hears a peer has its news: a lost call, and the pause after it
CALM_SECONDS = 30.0  # after a fault, until it has no effect on the order of the hosts
SPREAD_SECONDS = 5.0  # longer than a command takes from asking for the newest revision to signing
_WRITE_ERRORS = re.compile("|".join(map(os.strerror, (errno.ENOSPC, errno.EROFS))))


@dataclasses.dataclass(eq=False)
class Signed:
    """A revision that the operator has signed.

    Attributes:
        own_edits: Those that the hosts' files had at that time.
        reached: By host whose file has got it, the text that this had before.
        withdrawn_seconds: By a daemon's loop, when that daemon said that the revision is withdrawn.
        received_seconds: By a daemon's loop, when that daemon said that the revision has come.
        has_clients_to_lose: It is to be judged by traffic, and all clients were served when it was signed.
        has_passed: At the last look, all hosts that were on had ended on it.
    """

    revision: ClusterRevision
    id: str
    signed_seconds: float
    own_edits: set[str]
    has_clients_to_lose: bool
    received_seconds: dict[object, float] = dataclasses.field(default_factory=dict)
    reached: dict[str, str] = dataclasses.field(default_factory=dict)
    withdrawn_seconds: dict[object, float] = dataclasses.field(default_factory=dict)
    has_failed: bool = False
    has_passed: bool = False

    def __str__(self):
        return f"revision {self.revision.number}"

    @property
    def is_bad(self):
        return _is_bad_text(self.revision.content.text)

    @property
    def turns_clients_away(self):
        text = self.revision.content.text
        return text is not None and values_in(text)["X"].startswith(("short", "faulty"))

    @property
    def must_fail(self):
        return self.is_bad or (self.turns_clients_away and self.has_clients_to_lose)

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
        self._fault_seconds = -math.inf  # when the last fault ends
        self._has_had_other_fault = False  # than that a host cannot write
        self._cut_until_seconds = collections.defaultdict(lambda: -math.inf)  # by pair of hosts

    @property
    def last(self):
        return self._signed[-1]

    @property
    def first_host(self):
        """The first whose file has got the last revision, if any."""
        names = self.last.reached if self._signed else ()
        return next((self._world.hosts[name] for name in names), None)

    @property
    def _has_had_fault(self):
        return self._fault_seconds > -math.inf

    # -- what happens

    def note_fault(self, seconds=0.0):
        has_script_begun = bool(self._world.judge.least_serving)
        if has_script_begun:
            self._fault_seconds = max(self._fault_seconds, self._world.now_seconds + seconds)
            self._has_had_other_fault = True

    def note_write_fault(self, seconds):
        self._fault_seconds = max(self._fault_seconds, self._world.now_seconds + seconds)

    def note_cut(self, first, second, seconds):
        pair = frozenset({first, second})
        self._cut_until_seconds[pair] = max(self._cut_until_seconds[pair], self._world.now_seconds + seconds)
        self.note_fault(seconds)

    def signed(self, revision, signed_id, asked_hosts):
        if revision.number == 1:
            texts = collections.Counter(host.settings_file.read_text() for host in asked_hosts)
            self._common_texts += [text for text, count in texts.items() if 2 * count > len(asked_hosts)]
        files = [host.settings_file.read_text() for host in self._world.hosts.values()]
        own_edits = {value for text in files for value in _own_edits(text)}
        has_clients_to_lose = bool(revision.limits.window_seconds) and self._are_all_clients_served()
        signed = Signed(revision, signed_id, self._world.now_seconds, own_edits, has_clients_to_lose)
        self._check_way_back(signed)
        self._check_not_doomed(signed)
        self._signed.append(signed)

    def _are_all_clients_served(self):
        since_seconds = self._world.now_seconds - CALM_SECONDS
        answers = [answer for answers in self._world.clients.answers.values() for answer in answers]
        return {status for at_seconds, status in answers if at_seconds >= since_seconds} == {"200"}

    def _named_in(self, message):
        number = int(re.match(r"revision (\d+)", message)[1])
        return [each for each in self._signed if each.revision.number == number]

    def arrival_logged(self, host, message):
        for signed in self._named_in(message):
            signed.received_seconds[host.daemon_loop] = self._world.now_seconds

    def failure_logged(self, host, message):
        namesakes = self._named_in(message)
        for signed in namesakes:
            signed.has_failed = True
        if len(namesakes) > 1:
            return  # the event does not say which of them it means
        (signed,) = namesakes
        if signed.revision.takes_back:
            signed.withdrawn_seconds[host.daemon_loop] = self._world.now_seconds
        if signed.is_bad or signed.turns_clients_away:
            return
        if not self._has_had_fault:
            self._world.violate("11", f"the good {signed} has failed without any fault")
        elif not self._has_had_other_fault or _WRITE_ERRORS.search(message):
            self._world.violate("17", f"the good {signed} has failed because a host could not write")

    def file_replaced(self, host, old_text, text):
        self._first_texts.setdefault(host.name, old_text)
        self._check_own_edits(host, old_text, text)
        signed = next((each for each in reversed(self._signed) if each.brings(text)), None)
        if signed is None or _is_same(old_text, text):
            return
        if any(each.returns_to(text) and each.has_failed for each in self._since(signed)):
            return  # it may be a way back
        signed.reached.setdefault(host.name, old_text)
        self._check_not_withdrawn(host, signed)
        self._check_reach(signed)

    def _since(self, signed):
        """Returns this revision and those that were signed after it."""
        return self._signed[self._signed.index(signed) :]

    # -- invariant 11

    def _check_way_back(self, signed):
        """The end is measured against the signed way back, so that must be the highest revision that has passed."""
        earlier = signed.revision.earlier
        if _is_bad_text(earlier.text) and not self._has_had_fault:
            self._world.violate("11", f"the way back from {signed} has a bad value")
        passed = [each for each in self._signed if each.has_passed and not each.has_failed]
        if not passed or any(each.revision.number >= signed.revision.number for each in self._signed):
            return  # the operator may have reached only hosts that are behind
        if not any(each.revision.content == earlier for each in self._since(passed[-1])):
            self._world.violate(
                "11", f"the way back from {signed} is older than {passed[-1]}, which has passed"
            )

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
        if signed.is_bad and not has_failed and self._has_been_started(signed):
            return await self._find_missing_failure(operator, signed)
        work = []
        for host in hosts:
            work += await self._find_wrong_file(operator, host, signed, is_withdrawn=has_failed)
        work = work or await self._find_wrong_units(operator, signed, is_withdrawn=has_failed)
        is_over = all(progress.report.stage is HostStage.DONE for progress in answers.values())
        signed.has_passed = is_over and bool(signed.reached) and not work
        return work

    def _has_been_started(self, signed):
        bad_values = set(filter(is_bad, values_in(signed.revision.content.text).values()))
        runs = [run for host in members_of(self._world) for run in host.backend.last_runs.values()]
        return any(not bad_values.isdisjoint(run.values.values()) for run in runs)

    async def _find_missing_failure(self, operator, signed):
        """A host drops its verdict if an operator has applied other settings there meanwhile."""
        files = [self._world.hosts[name].settings_file.read_text() for name in signed.reached]
        if any(map(_own_edits, files)) and await self._has_problem(operator):
            return []
        return [f"the bad {signed} has not failed"]

    async def _has_problem(self, operator):
        return any([(await operator.status(host)).problems for host in members_of(self._world)])

    async def _find_wrong_file(self, operator, host, signed, *, is_withdrawn):
        text = host.settings_file.read_text()
        if _is_same(self._wanted_text(host, signed, is_withdrawn=is_withdrawn), text):
            return []
        is_forced = signed.revision.drops_own_edits and not is_withdrawn
        must_drop = is_forced and _own_edits(text) <= signed.own_edits
        if must_drop or not self._may_keep(host, text):
            return [f"the file of {host.name} lacks {'the way back from ' if is_withdrawn else ''}{signed}"]
        if _own_edits(text) and not any(_own_values(run.values) for run in host.backend.running()):
            return []  # nobody has applied the edit
        return await _find_missing_problem(operator, [host], "this host does not run")

    def _wanted_text(self, host, signed, *, is_withdrawn):
        replaced = signed.reached.get(host.name)
        if is_withdrawn and replaced is not None and self._has_own_edits(replaced):
            return replaced
        content = signed.revision.earlier if is_withdrawn else signed.revision.content
        return content.text or self._first_texts.get(host.name) or host.settings_file.read_text()

    def _has_own_edits(self, text):
        return bool(_own_edits(text)) and not self._is_common(text)

    def _may_keep(self, host, text):
        """Whether the file has edits of the host's own. Before its first revision, any but the common file has."""
        is_untouched = host.name not in self._first_texts
        return bool(_own_edits(text)) or (is_untouched and not self._is_common(text))

    async def _find_wrong_units(self, operator, signed, *, is_withdrawn):
        """A problem is enough for a start that has lacked memory, and for a way back with a bad value.

        That is a revision which no host could try, or a file with a host's own edits, which a withdrawal brings back.
        """
        work = self._find_missing_values()
        replaced_own_texts = filter(self._has_own_edits, signed.reached.values())
        ways_back = [signed.revision.earlier.text, *replaced_own_texts]
        is_way_back_bad = is_withdrawn and any(map(_is_bad_text, ways_back))
        runs = [run for host in members_of(self._world) for run in host.backend.last_runs.values()]
        has_lacked_memory = any(run.ended_by == "exit" and not run.has_bad_value for run in runs)
        if work and (is_way_back_bad or has_lacked_memory) and await self._has_problem(operator):
            return []
        return work

    def _find_missing_values(self):
        """An edit of a host's own need not be applied."""
        return [work for work in missing_values(self._world) if "=own" not in work]

    # -- invariant 12

    def _check_not_withdrawn(self, host, signed):
        if sum(each.brings(signed.revision.content.text) for each in self._signed) > 1:
            return  # the file does not show which of them it has got
        for daemon, withdrawn_seconds in signed.withdrawn_seconds.items():
            peer = daemon.host.name
            news_seconds = max(withdrawn_seconds, self._cut_until_seconds[frozenset({host.name, peer})])
            if daemon.is_alive and self._world.now_seconds - news_seconds > NEWS_SECONDS:
                self._world.violate("12", f"{host.name} has got {signed}, which {peer} knew as withdrawn")

    # -- invariant 13

    def _check_reach(self, signed):
        is_calm = self._fault_seconds < signed.signed_seconds - CALM_SECONDS
        is_calm &= all(host.has_daemon for host in members_of(self._world))
        if not signed.must_fail or not is_calm or signed is not self.last:
            return
        first, *others = signed.reached
        layout = self._world.layout
        parts = {name for engine in layout.engines_by_host[first] for name in layout.hosts_of(first, engine)}
        if not parts.issuperset(others):
            self._world.violate("13", f"the bad {signed} has reached {', '.join(signed.reached)}")

    def unit_serves(self, run):
        if not self._signed or self._has_had_fault:
            return
        if any(partner.values != run.values for partner in run.partners):
            self._world.violate("13", f"{run} serves with other values than its other parts")

    # -- invariant 14

    def _check_own_edits(self, host, old_text, text):
        dropped = _own_edits(old_text) - _own_edits(text)
        if not dropped or self._is_common(old_text):
            return
        edits = ", ".join(sorted(dropped))
        forced = [each for each in self._signed if each.revision.drops_own_edits]
        backups = host.directory.glob(f"{host.settings_file.name}.replaced-*")
        if not any(each.brings(text) or each.revision.content.text is None for each in forced):
            self._world.violate("14", f"{host.name} has lost its edit {edits} without --force")
        elif not any(backup.read_text() == old_text for backup in backups):
            self._world.violate("14", f"{host.name} has no copy of the file with its edit {edits}")

    def _is_common(self, text):
        return any(_is_same(common, text) for common in self._common_texts)

    # -- invariant 16

    def check_undone(self, revision, wanted_text, edits):
        """Takes what the cluster was to run before, and the keys that the revision's author has edited."""
        if wanted_text is None:
            return
        before = values_in(wanted_text)
        undone = {key for key, value in values_in(revision.content.text).items() if value != before[key]}
        lost_engines = _engine_names(wanted_text) - _engine_names(revision.content.text)
        if unmeant := sorted((undone - edits) | lost_engines):
            self._world.violate("16", f"revision {revision.number} undoes {', '.join(unmeant)} unasked")

    def _check_not_doomed(self, signed):
        """Under the newest number, a revision is a conflict that the status names. Under a lower one it just vanishes."""
        if signed.revision.drops_own_edits:
            return
        asked_seconds = signed.signed_seconds - SPREAD_SECONDS
        for newer in self._signed:
            received = newer.received_seconds.items()
            holders = [
                daemon for daemon, at_seconds in received if daemon.is_alive and at_seconds < asked_seconds
            ]
            if newer.revision.number > signed.revision.number and 2 * len(holders) > len(self._world.hosts):
                self._world.violate("16", f"{signed} is signed, but most hosts have {newer} already")


async def _find_missing_problem(operator, hosts, words):
    statuses = {host.name: await operator.status(host) for host in hosts}
    return [
        f"no problem of {name} says {words!r}"
        for name, status in statuses.items()
        if not any(words in problem for problem in status.problems)
    ]


def _is_same(first, second):
    return first is not None and tomllib.loads(first) == tomllib.loads(second)


def _engine_names(text):
    return {engine["name"] for engine in tomllib.loads(text)["engine"]}


def _is_bad_text(text):
    return text is not None and any(map(is_bad, values_in(text).values()))


def _own_edits(text):
    return _own_values(values_in(text))


def _own_values(values):
    return {value for value in values.values() if value.startswith("own")}
