"""``python -m tests.sim.mutants``: every rule of the election taken out or bent, one at a time.

A simulation that does not notice that a rule is missing proves nothing about the rule. Each mutant must lead to two
masters, a used epoch or a cluster that is stuck within ``MAX_ELECTIONS``.
"""

import argparse
import contextlib
import dataclasses
import functools
import multiprocessing
import os
import sys
from collections.abc import Callable, Iterator
from typing import Any
from unittest import mock

from kvtierd.cli import voters as verbs
from kvtierd.cluster.election import epoch_store
from kvtierd.cluster.election.candidate import Candidate
from kvtierd.cluster.election.config import MAX_LEASE_SECONDS, ElectorConfig
from kvtierd.cluster.election.elector import Elector, EpochRecovery
from kvtierd.cluster.election.epoch_store import EpochStore
from kvtierd.cluster.election.messages import EpochState, LeaseLost, Persist, Send
from kvtierd.cluster.election.voter import Voter
from tests.sim.scenario import Scenario
from tests.sim.voter_changes import VoterChanges
from tests.sim.world import Node, make_config

MAX_ELECTIONS = 50_000
ELECTIONS_A_RUN = 100

Patch = Callable[[contextlib.ExitStack, dict[str, Any]], None]
MUTANTS: dict[str, Patch] = {}


def mutant(function: Patch) -> Patch:
    MUTANTS[function.__name__.replace("_", "-")] = function
    return function


def replace(stack: contextlib.ExitStack, owner: object, name: str, make: Callable[[Any], Any]) -> None:
    stack.enter_context(mock.patch.object(owner, name, make(getattr(owner, name))))


# -- the rules that make it safe


@mutant
def no_boot_silence(stack, _):
    """A voter that has just started votes at once."""

    def make(real):
        def init(self, config, state, booted):
            real(self, config, state, booted)
            if state is not None:
                self.promise_until_seconds = booted

        return init

    replace(stack, Voter, "__init__", make)


@mutant
def no_drift_margin(_, options):
    """A promise lasts as long as a lease, as if all clocks ran alike."""

    def config(node, voters, **values):
        made = make_config(node, voters, **values)
        object.__setattr__(made, "stretch", 1.0)
        object.__setattr__(made, "promise_seconds", made.lease_seconds)
        return made

    options["config"] = config


@mutant
def deadline_from_the_reply(stack, _):
    """The master counts its lease from when the answers came."""

    def make(real):
        def on_grant(self, grant, now, effects):
            asked = self._rounds.get(grant.number)
            if asked is not None:
                asked.sent_at_seconds = now
            real(self, grant, now, effects)

        return on_grant

    replace(stack, Candidate, "on_grant", make)


@mutant
def no_guard(_, options):
    """Nobody but the daemon kills the MetaService."""
    options["prepare"] = lambda world: setattr(world, "guarded", False)


@mutant
def no_kill_margin(_, options):
    """A new master serves as soon as it has the lease."""
    options["prepare"] = lambda world: setattr(world, "serve_at_once", True)


@mutant
def half_is_a_majority(_, options):
    """Four voters, two of which are enough."""

    class HalfConfig(ElectorConfig):
        def check(self):
            pass

        def majority(self):
            return len(self.voters) // 2

    options["config"] = lambda node, voters, **values: HalfConfig("sim", node, tuple(voters), **values)
    options["voters"] = 4


@mutant
def epoch_not_persisted(stack, _):
    """The epoch lives in memory only."""
    replace(
        stack, Node, "_rare", lambda real: lambda self, e: None if isinstance(e, Persist) else real(self, e)
    )


@mutant
def persisted_after_the_answer(stack, _):
    """The epoch is written, but only when the answer has left."""

    def make(real):
        def carry_out(self, effects, **options):
            late = [e for e in effects if isinstance(e, Persist)]
            real(self, [e for e in effects if not isinstance(e, Persist)], **options)
            if late:
                # The disk takes its time.
                elector = self.elector
                self.world.at(
                    self.world.now + 0.02,
                    lambda *_: self.elector is elector and real(self, late, judged=True),
                )

        return carry_out

    replace(stack, Node, "carry_out", make)


@mutant
def digest_not_checked(stack, _):
    """Votes count whatever list of voters they were given under."""

    def make(real):
        return lambda self, message, now: real(
            self, dataclasses.replace(message, digest=self.config.digest), now
        )

    replace(stack, Elector, "step", make)


@mutant
def promises_not_kept(stack, _):
    """A voter grants to whoever comes with a later epoch."""

    def make(real):
        def refusal(self, message, now):
            refused = real(self, message, now)
            return None if refused is not None and refused.reason == "promised" else refused

        return refusal

    replace(stack, Voter, "refusal", make)


@mutant
def renewals_do_not_extend_promises(stack, _):
    """A promise lasts from the first grant of a term only."""

    def make(real):
        def grant(self, request, now):
            before = self.promise_until_seconds
            same = request.epoch == self.state.epoch
            answer = real(self, request, now)
            if same:
                self.promise_until_seconds = before
            return answer

        return grant

    replace(stack, Voter, "grant", make)


@mutant
def epochs_not_compared(stack, _):
    """A voter grants an epoch that is not later than its last one."""

    def make(real):
        def refusal(self, message, now):
            refused = real(self, message, now)
            return None if refused is not None and refused.reason == "stale-epoch" else refused

        return refusal

    replace(stack, Voter, "refusal", make)


@mutant
def own_promise_does_not_bind(stack, _):
    """A candidate votes for itself although it has promised its vote to somebody."""
    replace(stack, Voter, "free_at_seconds", lambda _: lambda self: 0.0)


@mutant
def a_new_term_keeps_its_epoch(stack, _):
    """A master that lost its lease asks for the old epoch again."""

    def make(real):
        def on_pre_vote_granted(self, answer, now, effects):
            state = self.voter.state
            real(self, answer, now, effects)
            if self.role == "requesting" and effects and isinstance(effects[-1], Send):
                if state.granted_to == self.config.node and not self.voter.released:
                    self.epoch = self._requested_epoch = state.epoch
                    self.voter.state = state
                    self._rounds.clear()
                    effects.clear()
                    self._ask_for_lease(now, effects)

        return on_pre_vote_granted

    replace(stack, Candidate, "on_pre_vote_granted", make)


# -- answers and releases that come late


@mutant
def answers_of_any_request_count(stack, _):
    """A late answer is taken for one to the latest request."""

    def make(real):
        def on_grant(self, grant, now, effects):
            if grant.number not in self._rounds and self._rounds:
                grant = dataclasses.replace(grant, number=max(self._rounds))
            real(self, grant, now, effects)

        return on_grant

    replace(stack, Candidate, "on_grant", make)


@mutant
def a_lapsed_lease_lives_on(stack, _):
    """A master goes on renewing after its lease has ended."""

    def make(real):
        def expire(self, now, effects):
            if self.role == "master" and now >= self.until_seconds:
                self.until_seconds = now + 1.0
            real(self, now, effects)

        return expire

    replace(stack, Candidate, "expire", make)


@mutant
def a_lapsed_term_is_given_back(stack, _):
    """The node tells the voters that nothing runs any more when its lease has only run out."""

    def make(real):
        def expire(self, now, effects):
            epoch = self.epoch
            real(self, now, effects)
            if effects and isinstance(effects[-1], LeaseLost):
                self._release_votes(epoch, "", now, effects)

        return expire

    replace(stack, Candidate, "expire", make)


@mutant
def handed_over_while_serving(stack, _):
    """The lease is given back first and the MetaService stopped then."""

    def make(real):
        def rare(self, effect):
            if isinstance(effect, LeaseLost) and effect.why.startswith(("handed", "given")):
                self.wanted = False
                self.world.at(self.world.now + 1.5, self.kill, self.meta_run)
            else:
                real(self, effect)

        return rare

    replace(stack, Node, "_rare", make)

    def resign(real):
        def late(self, to):
            with mock.patch.object(Node, "kill_meta"):
                return real(self, to)

        return late

    replace(stack, Node, "resign", resign)


@mutant
def a_restarted_node_campaigns_at_once(stack, _):
    """A node that holds its own old promise does not wait for what it may still be used for."""

    def make(real):
        def free_at(self):
            state = self.state
            own = (state.granted_to, state.granted_incarnation) == (self.config.node, state.incarnation)
            return 0.0 if own else real(self)

        return free_at

    replace(stack, Voter, "free_at_seconds", make)


@mutant
def a_release_clears_the_record(stack, _):
    """After a release the next master does not wait for the guard of the one before the releasing one either."""

    def make(real):
        def release(self, message, now):
            honoured = real(self, message, now)
            if honoured:
                self.idle_since_seconds = -1000.0
            return honoured

        return release

    replace(stack, Voter, "release", make)


@mutant
def releases_of_any_epoch_count(stack, _):
    """A release that is about an earlier term ends the promise of the present one."""

    def make(real):
        def release(self, message, now):
            if self.state is not None and message.sender == self.state.granted_to:
                message = dataclasses.replace(message, epoch=self.state.epoch)
            return real(self, message, now)

        return release

    replace(stack, Voter, "release", make)


# -- lost files


def count_the_wait_from(stack, moment):
    """Makes a voter without a file wait from ``moment(its start)``, and not from the first answers."""

    def make(real):
        def init(self, config, persisted, **options):
            real(self, config, persisted, **options)
            self._answered_at_seconds = moment(options["booted_at_seconds"])

        return init

    replace(stack, Elector, "__init__", make)


@mutant
def a_lost_file_counts_as_new(stack, _):
    """A voter without a file starts from epoch 0 and votes."""

    def make(real):
        def init(self, config, persisted, **options):
            real(self, config, persisted or EpochState(incarnation=1), **options)
            self._epoch_recovery.are_all_files_present = lambda: True

        return init

    replace(stack, Elector, "__init__", make)


@mutant
def one_answer_is_enough(stack, _):
    """A voter without a file believes the first that has one."""

    def make(_):
        def epoch(self):
            known = [e for e in self._epochs.values() if e is not None]
            return max(known) if known else None

        return epoch

    replace(stack, EpochRecovery, "epoch", make)


@mutant
def asks_before_the_silence_is_over(stack, _):
    """A voter without a file believes the first answers, while what it promised may still become a lease."""
    count_the_wait_from(stack, lambda booted_at_seconds: booted_at_seconds - 1000.0)


@mutant
def the_length_of_promises_is_forgotten(stack, options):
    """A restarted voter is silent for what its settings say now."""
    options["leases_change"] = True

    def make(real):
        def init(self, config, state, booted):
            real(self, config, state, booted)
            self.promise_until_seconds = booted + config.promise_seconds

        return init

    replace(stack, Voter, "__init__", make)


@mutant
def the_length_of_lost_promises_is_not_asked(stack, options):
    """A voter without a file is silent for what its settings say now."""
    options["leases_change"] = True
    replace(
        stack,
        EpochRecovery,
        "record_answer",
        lambda real: lambda self, answer: real(self, dataclasses.replace(answer, promise_seconds=0.0)),
    )


# -- the long lease before a planned stop


@mutant
def extended_before_it_is_granted(stack, options):
    """The guard gets the long deadline when it is asked for."""
    options["planned_stops"] = True

    def make(real):
        def extend_lease(self):
            if asked := real(self):
                self.guard_until = self.local() + MAX_LEASE_SECONDS
            return asked

        return extend_lease

    replace(stack, Node, "extend_lease", make)


@mutant
def a_renewal_shortens_the_promise(stack, options):
    """The usual renewal after a restart replaces the long promise."""
    options["planned_stops"] = True

    def make(real):
        def grant(self, request, now):
            answer = real(self, request, now)
            self.promise_until_seconds = now + request.lease_seconds * self.config.stretch
            return answer

        return grant

    replace(stack, Voter, "grant", make)


@mutant
def a_renewal_shortens_the_saved_promise(stack, options):
    """The file has the length of the last promise, though a longer one is running."""
    options["planned_stops"] = True
    replace(stack, Voter, "_record_promise", lambda _: lambda self, seconds, now: seconds)


# -- changes of the voters


def mutant_of_a_change(function: Patch) -> Patch:
    @functools.wraps(function)
    def patch(stack, options):
        options["scenario"] = VoterChanges
        function(stack, options)

    return mutant(patch)


def change_what_is_saved(stack, verb, **values):
    """Makes a method of ``EpochStore`` write other values."""

    def make(real):
        def method(self, *arguments):
            self.save = lambda state: self._file.write(
                {"kind": "voter", **self._owner_fields(), **dataclasses.asdict(state), **values}
            )
            return real(self, *arguments)

        return method

    replace(stack, EpochStore, verb, make)


@mutant_of_a_change
def a_new_voter_waits_from_its_own_start(stack, _):
    """That may be long before the old voters have made their last promise."""
    count_the_wait_from(stack, lambda booted_at_seconds: booted_at_seconds)


@mutant_of_a_change
def a_file_of_other_voters_is_used(stack, _):
    """A restart is enough to change the voters."""
    replace(stack, EpochStore, "load", lambda _: lambda self: self._parse_state(self._read_content()))


@mutant_of_a_change
def five_voters_become_three(stack, _):
    """Two of them are then a majority, and may have missed an election."""
    replace(
        stack,
        epoch_store,
        "why_epochs_are_lost",
        lambda real: lambda old, new: None if set(new.voters) < set(old.voters) else real(old, new),
    )


@mutant_of_a_change
def most_voters_may_be_new(stack, _):
    """If all are, they take themselves for a new cluster."""
    replace(
        stack,
        epoch_store,
        "why_epochs_are_lost",
        lambda real: lambda old, new: real(old, new) if len(old.voters) > len(new.voters) else None,
    )


@mutant_of_a_change
def a_former_voter_accepts_any_change(stack, _):
    """Only the voters that stay check a change, and there may be none."""

    def make(real):
        def accept_voters(self, names):
            if self._node in self._config.voters:
                return real(self, names)
            self.path.unlink()
            return ()

        return accept_voters

    replace(stack, EpochStore, "accept_voters", make)


@mutant_of_a_change
def a_former_voter_keeps_its_votes(stack, _):
    """They are out of date when it becomes a voter again."""
    replace(
        stack,
        EpochStore,
        "_save_if_voter",
        lambda real: lambda self, state: self._node in self._config.voters and real(self, state),
    )


@mutant_of_a_change
def accepting_forgets_the_epoch(stack, _):
    change_what_is_saved(stack, "accept_voters", epoch=1)


@mutant_of_a_change
def accepting_forgets_the_long_promise(stack, _):
    change_what_is_saved(stack, "accept_voters", promise_seconds=0.0)


@mutant_of_a_change
def recovering_waits_for_one_usual_promise(stack, _):
    change_what_is_saved(stack, "recover", promise_seconds=0.0)


@mutant_of_a_change
def recovering_takes_any_epoch(stack, _):
    """The verb does not compare it with the one in the file."""
    replace(stack, EpochStore, "granted_epoch", lambda _: lambda self: 0)


@mutant_of_a_change
def the_verbs_overlook_running_voters(stack, _):
    """The voters are changed one by one, so that the old list and the new one each have a majority."""

    def make(real):
        def all_stopped(settings, node):
            verbs._is_peer_listening = lambda *_: False  # until the simulation takes its own stand-in away
            return real(settings, node)

        return all_stopped

    replace(stack, verbs, "_require_voters_stopped", make)


@mutant_of_a_change
def the_operator_adds_nothing_to_the_epoch(_, options):
    """The voters that still have their files may have missed the last election."""
    options["neglects"] = "add-1000"


@mutant_of_a_change
def the_operator_leaves_former_voters_running(_, options):
    options["neglects"] = "stop-former-voters"


@mutant_of_a_change
def the_operator_brings_back_an_old_file(_, options):
    """A voter that missed a change becomes a voter again with the file that it had."""
    options["neglects"] = "wipe-who-missed-a-change"


# -- the driver's side


@mutant
def the_guard_is_late(stack, _):
    """The guard needs twice its margin."""

    def make(real):
        def watch(self, *_):
            fast = self.config
            self.config = dataclasses.replace(fast, kill_margin_seconds=2 * fast.kill_margin_seconds)
            try:
                real(self)
            finally:
                self.config = fast

        return watch

    replace(stack, Node, "watch", make)


@contextlib.contextmanager
def mutated(name: str) -> Iterator[dict[str, Any]]:
    """The mutant in place; what to give to ``Scenario``."""
    options: dict[str, Any] = {}
    with contextlib.ExitStack() as stack:
        MUTANTS[name](stack, options)
        yield options


def hunt(name: str, seed: int, max_elections: int = MAX_ELECTIONS, first_run: int = 0) -> tuple[int, str]:
    """Elections until the mutant was caught, and how; ("", when it was not)."""
    elections = 0
    with mutated(name) as options:
        scenario = options.pop("scenario", Scenario)
        for index in range(first_run, first_run + max_elections // ELECTIONS_A_RUN):
            result = scenario(seed, index, **options).run(ELECTIONS_A_RUN)
            elections += result.counts["elections"]
            if result.violations:
                return elections, result.violations[0]
    return elections, ""


def _hunt(job: tuple[str, int]) -> tuple[str, int, str]:
    return job[0], *hunt(*job)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--processes", type=int, default=len(os.sched_getaffinity(0)))
    parser.add_argument("names", nargs="*", help="default: all")
    parser.add_argument("--how", action="store_true", help="also say after how many elections, and by what")
    arguments = parser.parse_args()
    missed = 0
    with multiprocessing.get_context("spawn").Pool(arguments.processes) as pool:
        for name, elections, how in pool.imap(
            _hunt, [(name, arguments.seed) for name in arguments.names or MUTANTS]
        ):
            if arguments.how:
                print(f"# {name}: {elections} elections: {how}")
            print(f"{name} {'caught' if how else 'NOT caught'}", flush=True)
            missed += not how
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
