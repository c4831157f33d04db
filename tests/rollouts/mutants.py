"""``python -m tests.rollouts --mutants``: takes each rule out of the source, and runs a transcript that must notice."""

import contextlib
import inspect
import textwrap
from collections.abc import Callable
from typing import NamedTuple

from kvtierd.cli.revisions.change import refuse_minority
from kvtierd.cli.revisions.own_copy import OwnCopy
from kvtierd.daemon.wiring import Wiring
from kvtierd.engines.multi_host import MultiHostEngines
from kvtierd.engines.part_runs import Pairing
from kvtierd.gateway.relay import choice
from kvtierd.node.applying.candidate import CandidatePlanner
from kvtierd.node.history.entries import SettingsHistory
from kvtierd.policy import limits
from kvtierd.revisions.follower import RevisionFollower
from kvtierd.revisions.host_check import HostCheck
from kvtierd.revisions.ledger import Ledger
from kvtierd.revisions.proposal import Head
from kvtierd.rollout import (
    attempts,
    decision,
    halts,
    outcomes,
    records,
    revision,
    revision_reader,
    successors,
    turn,
)
from kvtierd.rollout.attempts import AttemptTracker
from kvtierd.rollout.pending_changes import FollowerHalts, PendingChanges
from kvtierd.rollout.records import RolloutRecord, UnitRolloutRecord
from kvtierd.rollout.renames import EngineRenames
from kvtierd.rollout.restart_record import RestartRecord
from kvtierd.rollout.scheduler import RestartScheduler
from kvtierd.rollout.starts import RevisionSelector
from kvtierd.rollout.unapplied_edits import UnappliedEdits
from kvtierd.traffic.gateway_source import GatewayTraffic
from kvtierd.traffic.monitor import TrafficMonitor
from kvtierd.traffic.outage import OutageWatch
from kvtierd.units.supervisor import Supervisor


class Mutant(NamedTuple):
    """A rule, the transcript that holds it, and the edit of a function that takes it out.

    Attributes:
        invariant: The one that must notice; "" for any.
    """

    rule: str
    transcript: str
    function: Callable
    old: str
    new: str
    invariant: str = ""

    def mutated_code(self):
        source = textwrap.dedent(inspect.getsource(self.function))
        if source.count(self.old) != 1:
            raise LookupError(f"{self.function.__qualname__} does not have {self.old!r} once")
        namespace = dict(self.function.__globals__)
        exec(compile(source.replace(self.old, self.new), self.rule, "exec"), namespace)
        mutated = namespace[self.function.__name__]
        return (mutated.fget if isinstance(mutated, property) else mutated).__code__

    @contextlib.contextmanager
    def applied(self):
        """Replaces the function's code, so that callers which have imported it get the mutant too."""
        original = self.function.__code__
        self.function.__code__ = self.mutated_code()
        try:
            yield
        finally:
            self.function.__code__ = original


MUTANTS = (
    # -- the turn
    Mutant("a planned stop needs the turn", "restarts_that_ask_at_once_take_turns",
           decision._needs_turn, "return _is_in_service(unit) or stage is Stage.TRYING", "return False"),
    Mutant("the answers to an announcement must leave room", "asker_that_has_not_seen_the_other_counts",
           turn.may_take, " + len(askers)", ""),
    Mutant("of two that ask, one gives way", "one_of_two_askers_gives_way",
           turn.may_ask, "asker < (node, unit)", "False"),
    Mutant("a silent node loses the turn", "silent_node_loses_the_turn",
           AttemptTracker._all_attempts, "if name not in silent:", "if True:"),
    Mutant("the way back keeps the turn", "way_back_keeps_the_turn",
           UnitRolloutRecord.record_start, 'dataclasses.replace(', "None and dataclasses.replace("),
    Mutant("the last engine of a group waits", "last_of_a_group_waits",
           decision._why_last_of_group, "if not awaited or", "if True or"),
    Mutant("a pause holds automatic restarts back", "pause_holds_a_healing_back",
           decision._why_not_allowed, "node.paused and", "False and"),
    Mutant("the try of an upgrade is no turn for a change", "upgrade_gives_no_turn_for_a_change",
           UnitRolloutRecord.tries_only_upgrade.fget, "tries_only_upgrade(self.attempt)", "False"),
    # -- the models of one node
    Mutant("models: none restarts beside the first with a change", "bad_change_reaches_one_model",
           turn.may_restart_beside, "has_passed and ", "", "15"),
    Mutant("models: the first engine's clients come first", "models_wait_for_the_clients_of_the_first",
           AttemptTracker._has_passed_here, " and has_left_turn", ""),
    Mutant("models: they restart side by side once one is ready", "models_restart_side_by_side",
           turn.may_restart_beside, "return has_passed", "return False and has_passed"),
    Mutant("models: only so many load at once", "models_restart_side_by_side",
           turn.may_restart_beside, " and has_room", "", "15"),
    Mutant("models: the failure of one halts the others", "failure_of_one_model_halts_the_others",
           turn.may_restart_beside, " and not has_failed", ""),
    # -- starts of the pool's units, and of the parts of an engine
    Mutant("the start of a holder obeys a halt", "pool_starts_without_halted_change",
           RevisionSelector.choose_spec, 'shared_change) if shared_change else ""',
           'shared_change) if shared_change and spec.kind == "engine" else ""'),
    Mutant("a run is paired with the replacement of its partner", "head_restarts_unseen",
           Pairing._handle_replaced_partner, "if _is_up(other) and local_node not in other.partners:",
           "if False:"),
    # -- renames
    Mutant("a rename takes the turn", "renames_take_turns",
           successors._can_replace, "if new.services.isdisjoint(old.services):", "if True:"),
    Mutant("a renamed engine stays in the plan", "rename_is_halted_for_every_request",
           EngineRenames._removed_engines, "if is_running or is_restarting:", "if is_running:"),
    Mutant("a follower is renamed after its head", "follower_is_renamed_after_its_head",
           decision.next_step, "elif rollout.old_head_node:", "elif False:"),
    Mutant("a successor that is renamed again passes the turn on", "second_rename_before_the_start_keeps_the_turn",
           EngineRenames._skip_unstarted_successors, "if successor is not None:", "if False:"),
    # -- healing
    Mutant("a healing stops half of the engines", "healing_takes_turns",
           turn.healing_places, "if others.clean >= half", "if True"),
    Mutant("the rest follow together", "healing_cleans_the_rest_together",
           turn.healing_places, "if others.clean >= half", "if False"),
    Mutant("a healing is one action", "healing_of_sixteen_engines_takes_two_starts",
           limits.ActionLimits.why_over_budget, "if proposal.incident and any(",
           "spent = charged\n        if False and any("),
    Mutant("an automatic restart keeps the revision", "healing_brings_no_reloaded_change",
           decision._stage_for, "is_halted or not rollout.other_parts.may_take_change", "False"),
    Mutant("a follower keeps the revision that its head keeps", "healing_brings_no_change_to_any_part",
           decision.why_start_keeps_revision, "rollout.other_parts is OtherParts.HEAD_RUNS_OLD", "False"),
    Mutant("a follower waits for its head's choice", "crashes_of_parts_bring_a_change_to_one_engine",
           decision.awaits_head, "return rollout.other_parts", "return False and rollout.other_parts"),
    # -- halts
    Mutant("the values that failed are halted", "halt_outlasts_a_rollback",
           decision.halting_failures, "halts.repeats_attempt(change, failure) or", "False or"),
    Mutant("a hidden value is halted by its name", "hidden_value_is_halted_by_its_name",
           halts.repeats_attempt, "if value != HIDDEN", ""),
    Mutant("a new hidden value that serves ends the halt", "hidden_value_is_halted_by_its_name",
           AttemptTracker._disprove_failures, " or failure.id in retried_failures", ""),
    Mutant("the way back is no new hidden value", "hidden_value_that_is_taken_back_ends_no_halt",
           halts._brings_new_value, " and key not in change.restored_keys", ""),
    Mutant("two failures of a hidden value do not wait for each other", "hidden_values_of_two_failures_wait_for_no_one",
           decision.halting_failures, "halts.repeats_by_name(change, own)", "False"),
    Mutant("a part does not answer for another's hidden value", "hidden_value_of_a_follower_outlasts_its_heads_correction",
           AttemptTracker._find_retried_failures, "not is_of_other_part and", ""),
    Mutant("their keys are halted while the unit is down", "halt_covers_a_value_of_the_host",
           halts.blocks_keys, "is_unit_down(failure) and", "False and"),
    Mutant("their keys are free once the unit serves", "other_values_go_on_once_the_failed_engine_serves",
           halts.blocks_keys, "is_unit_down(failure) and", "True and"),
    Mutant("an apply lets the failed unit try again", "same_change_goes_through_after_a_rollback",
           decision.halting_failures, "if not rollout.is_applied:", "if True:"),
    Mutant("an apply starts a unit that has given up on a change", "apply_tries_the_same_values_again",
           AttemptTracker.units_to_retry, "units.add(unit)", "pass"),
    Mutant("nothing automatic tries again", "nothing_automatic_tries_again",
           decision.halting_failures, "halting += repeated", "pass"),
    Mutant("two units that have failed do not halt each other", "engines_that_have_both_failed_try_in_turn",
           decision.halting_failures, "elif repeated or", "elif"),
    Mutant("a unit that is down goes before another retry", "retry_waits_for_an_engine_that_is_down",
           decision.halting_failures, "if halts.is_unit_down(failure)]", "if False]"),
    Mutant("a unit that turns clients away goes first", "engine_that_turns_clients_away_tries_first",
           decision.halting_failures, " or must_go_first", ""),
    Mutant("a unit that is down may try a correction", "engine_that_is_down_tries_a_correction_at_once",
           decision.halting_failures, "not has_failed and", "True and"),
    Mutant("a halt is no problem while the unit tries again", "retry_that_fails_again_costs_one_engine",
           decision.find_retried_failure, "in rollout.trying_units", "in ()"),
    Mutant("a follower may try again with its head", "two_host_engine_tries_again_after_a_rollback",
           FollowerHalts.add_facts, "is_applied=True", "is_applied=False"),
    Mutant("a renamed engine keeps its failures", "renamed_engine_keeps_its_right_to_try_again",
           RolloutRecord.record_rename, "dataclasses.replace(failure, unit=successor)", "failure"),
    Mutant("a unit that serves with them ends the halt", "any_serving_engine_ends_a_halt",
           AttemptTracker._disprove_failures, "if not failures:", "if True:"),
    Mutant("a removed host releases nobody", "halt_outlasts_the_failed_host",
           AttemptTracker._record_peer_facts, "removed[:-MAX_REMOVED_PEERS]", "removed"),
    Mutant("a loading engine is spared", "halt_spares_a_loading_engine",
           decision.next_step, "if unit.pid is None:\n        stage = Stage.TRYING if restart.ignores_halt else None",
           "if not unit.serving:\n        return BeginRestart(Stage.TRYING)"),
    Mutant("--now does not ignore a halt", "restart_now_keeps_the_revision_in_a_halt",
           decision._stage_for, "is_halted or _find_attempt_with_change(rollout) is not None", "False"),
    Mutant("the pool's units are halted too", "halt_covers_the_pool",
           PendingChanges._revision_to_read, "None if planned.id == good.id else planned", "None"),
    Mutant("the options of a config file are values", "halt_covers_the_config_file",
           revision._named_values, "(contents.options or {})", "{}"),
    Mutant("a replaced start has not failed", "replaced_start_has_not_failed",
           UnitRolloutRecord.record_start, "trying is not None and tried is None", "trying is not None"),
    Mutant("a removed engine's failure halts the only one left", "halt_outlasts_the_removal_of_the_failed_engine",
           AttemptTracker.is_only_engine, "for failure in failures)", "for failure in ())"),
    Mutant("missing weights are no failed value", "failure_without_weights_halts_its_values",
           records.attempt_with, "readable or change.values", "change.values"),
    Mutant("a retry of the same failure ends no halt", "halt_stays_while_the_failed_unit_is_retried",
           attempts._repeats_own_failure, "is_same_try(failure, attempt)", "False"),
    # -- starts
    Mutant("a start obeys a halt", "crash_in_a_halt_keeps_the_revision",
           decision.why_start_keeps_revision, "if why := why_halted(rollout):", 'if why := "":'),
    Mutant("a start takes no change that a rival tries", "crash_beside_a_try_keeps_the_revision",
           decision.why_start_keeps_revision, "rival is not None and can_wait", "False"),
    Mutant("an old start gets the old config file", "crash_in_a_halt_keeps_the_old_config_file",
           revision_reader._find_old_start, "moved |= revision.copied_paths", "pass"),
    Mutant("a change that a start has left out follows", "apply_reaches_an_engine_that_was_down",
           RevisionSelector._ask_for_change, "if not self._has_crashed(unit) and", "if False and"),
    Mutant("a start that was never made has not failed", "interrupted_start_has_not_failed",
           AttemptTracker.was_start_interrupted, "view.instance is not None and", "False and"),
    Mutant("a renamed engine falls back on its first start", "renamed_engine_crashes_in_a_halt",
           UnitRolloutRecord.fallback_for, "if last is None or", "if True or"),
    Mutant("an empty mount point is no other weights", "empty_mount_point_is_no_other_weights",
           revision.lacks_weights, " or is_emptied", ""),
    Mutant("a missing mount lets no change through", "missing_mount_lets_no_change_through",
           RevisionSelector._prepare_old_revision, "lacks_weights(old, new)", "False"),
    Mutant("missing weights are no tried change", "start_without_weights_tries_no_change",
           UnitRolloutRecord.tried_change.fget, "None if lacked_only_weights else change", "change"),
    # -- edits that nobody applied
    Mutant("an unapplied edit that fails is left out", "unapplied_edit_goes_back_after_a_power_loss",
           decision.why_edit_is_left_out, "if edit is None or", "if True or"),
    Mutant("the only engine goes back from an unapplied edit", "unapplied_edit_of_the_only_engine_goes_back",
           RevisionSelector._refresh_edit_state, "if may_be_edited and", "if False and"),
    Mutant("an applied change is no unapplied edit", "applied_change_stays_after_a_reboot",
           UnitRolloutRecord.record_applied, "self.applied = settings_id", "pass"),
    Mutant("an unapplied edit keeps its key", "unapplied_edit_keeps_its_key",
           decision.why_edit_is_left_out, " or edit.secrets", ""),
    Mutant("a late mount is no failure of an unapplied edit", "unapplied_edit_outlasts_a_late_mount",
           UnappliedEdits._record_failure, "if is_edit_to_blame(", "if True or is_edit_to_blame("),
    Mutant("parts go back from an unapplied edit together", "unapplied_edit_takes_all_parts_back",
           UnappliedEdits._failure_of_partner, "halts.repeats_attempt(change, failure)", "False"),
    # -- clients
    Mutant("a changed engine keeps the turn for its clients", "change_that_turns_clients_away_is_halted",
           outcomes.update_request, "not progress.awaits_clients", "True"),
    Mutant("readiness does not lift the clients' verdict", "change_that_turns_clients_away_is_halted",
           AttemptTracker._disprove_failures, "failure.turns_clients_away and not has_served_clients", "False"),
    Mutant("settings that turn clients away lose their proof", "gateway_key_that_clients_lack",
           SettingsHistory.without_proof_since, "or is_known_good or", "or True or"),
    Mutant("the status sees the clients", "typo_in_the_served_name", TrafficMonitor.problems, "outage.is_current", "False"),
    Mutant("a name can be retired from its clients", "retired_name_is_no_outage",
           GatewayTraffic.update, "model in retired or ", ""),
    Mutant("restarts do not hide an outage", "restarts_do_not_hide_an_outage",
           OutageWatch._find_failure_across_starts, "if not has_seen_minute or", "if True or"),
    Mutant("an outage lasts until the new gateway serves", "gateway_moved_on_one_host_alone",
           TrafficMonitor._is_replaced, " and self._is_gateway_serving()", ""),
    # -- requests
    Mutant("a file with the same values is no change at an upgrade", "upgrade_after_saving_the_same_settings",
           CandidatePlanner._is_plan_made_from, "recorded is not None and", "False and"),
    Mutant("a restart cancels a stop under way", "restart_that_waits_outlasts_an_earlier_stop",
           Supervisor.cancel_unfinished_stop, "self.request_start(unit_id)", "pass"),
    Mutant("a request outlives its daemon", "restart_outlives_its_daemon",
           RestartRecord._resume_requests, "for request in interrupted.requests:", "for request in ():"),
    Mutant("an edit drops only the requests of its own units", "apply_outlives_an_edit_of_other_units",
           RestartRecord._resume_requests, "request.unit not in unedited_units",
           "interrupted.applying != self._unit_digests(plan)"),
    Mutant("a request lasts until its change is in force", "apply_during_a_start_is_kept",
           outcomes._lacks_change, "progress.runs_old_revision or started_too_early", "False"),
    Mutant("a start in preparation may keep the last revision", "apply_during_a_preparation_is_kept",
           Supervisor.digests_of_down_units, ", unit.started_spec)", " or unit.started_spec,)"),
    Mutant("a restart beside a rival's try is only put off", "restart_of_a_hung_engine_still_brings_its_change",
           RestartScheduler._begin, "and why_halted(rollout)", ""),
    Mutant("a request that waits again is read again", "edit_during_a_restart_makes_no_loop",
           PendingChanges._is_current, "if reading.run is not restart.before:", "if False:"),
    Mutant("--now does not hurry the change", "restart_now_beside_a_try_waits_with_its_change",
           outcomes.update_request, "restart.urgent &= restart.ignores_halt", "pass"),
    Mutant("a turn that was not asked for brings no change", "restart_now_beside_a_try_waits_with_its_change",
           decision._needs_turn, "held == Stage.RESTARTING or", "False or"),
    Mutant("a drained engine gives way to a rival's try", "failed_engine_tries_the_correction_first",
           decision._needs_turn, "held == Stage.TRYING and not record.begun", "False"),
    Mutant("a follower's request does not replace its head's", "apply_on_the_head_outlasts_its_followers_request",
           MultiHostEngines._restart_if_asked, "if not self._node.restarts.find_waiting(", "if True or ("),
    Mutant("a failure without keys halts any change", "failure_from_before_an_upgrade_halts_any_change",
           halts.blocks_keys, " or not failure.values", ""),
    Mutant("a follower's halt holds its head", "correction_on_the_head_alone",
           decision.why_halted, "_why_follower_halts(rollout)", '""'),
    Mutant("a head's upgrade releases no follower", "upgraded_head_leaves_its_follower_halted",
           AttemptTracker.collect_inputs, " and not tries_only_upgrade(attempt)", ""),
    Mutant("a follower's halt holds a rename", "rename_waits_for_a_halted_follower",
           FollowerHalts._find_revisions_to_judge, "self._node.successors.get(unit, unit)", "unit"),
    Mutant("ignoring a follower's halt releases its head", "ignored_halt_of_a_follower",
           FollowerHalts.add_facts, " or unit in forced_units", ""),
    Mutant("a follower's files are read without a request", "follower_has_a_failed_config_file",
           PendingChanges.run_round, "self.follower_halts.run_round()", "pass"),
    Mutant("a follower's weights are read after weights have failed", "follower_has_failed_weights",
           revision.may_be_in_contents, "not CONTENT_KEYS.isdisjoint(values)", "False"),
    Mutant("a follower's weights are not read for other failures", "follower_is_idle_after_a_rollback",
           revision.may_be_in_contents, "not CONTENT_KEYS.isdisjoint(values)", "True"),
    # -- revisions of the cluster's settings
    Mutant("revisions: a host that was off catches up", "revision_that_was_withdrawn_is_skipped",
           Ledger.offer, "other.number <= self.revision.number", "False", "11"),
    Mutant("revisions: the way back is also for a host that was off", "revision_that_was_withdrawn_is_skipped",
           RevisionFollower._check, "(has_nothing_to_undo and self.runs(text))", "has_nothing_to_undo", "11"),
    Mutant("revisions: the way back is the last that has passed", "revision_that_was_withdrawn_is_skipped",
           Head.proven.fget, "if has_passed else", "if False else", "11"),
    Mutant("revisions: the file is applied", "revision_is_tried_by_all_parts_together",
           RevisionFollower._write_and_apply, "await self._apply(", "(lambda *_: pb.ReloadReply())(", "11"),
    Mutant("revisions: a late outage fails the one that it has begun with", "revision_fails_by_an_outage_after_its_verdict",
           RevisionFollower.has_brought, "return first_seconds", "return False and first_seconds"),
    Mutant("revisions: an unproven verdict can turn bad", "revision_does_not_settle_while_untried",
           RevisionFollower._watch_untried_units, "elif failed is not None:", "elif False:", "11"),
    Mutant("revisions: untried units keep one from settling", "revision_does_not_settle_while_untried",
           RevisionFollower._await_end_of_rollout, "not may_turn_bad and ", "", "11"),
    Mutant("revisions: a host that was off skips a withdrawn one", "revision_that_was_withdrawn_is_skipped",
           RevisionFollower._check, "text = self.wanted_text(revision)",
           "text = self.wanted_text(revision) if ledger.replaced else revision.content.text", "12"),
    Mutant("revisions: the other hosts wait for the first", "revision_reaches_one_host_and_spares_own_edits",
           RevisionFollower._await_turn, "(is_first or not awaited)", "True", "13"),
    Mutant("revisions: an engine on trial gets its share", "revision_that_fails_every_request_reaches_one_host",
           choice._share_with_trials, "if len(on_trial) in {0, len(offers)}:", "if True:", "13"),
    Mutant("revisions: the gateway hears of a trial", "revision_that_fails_every_request_reaches_one_host",
           Wiring._is_on_trial, "return runs_change and", "return False and", "13"),
    Mutant("revisions: an outdated copy is refused", "revision_from_an_old_copy_undoes_nothing",
           OwnCopy.refuse_if_outdated, "if not keys:", "if not is_way_back:", "16"),
    Mutant("revisions: a copy with a withdrawn value is refused", "revision_from_an_old_copy_undoes_nothing",
           OwnCopy.refuse_if_outdated, "if not keys:", "if not keys or is_way_back:", "16"),
    Mutant("revisions: a minority cannot sign", "revision_is_not_signed_on_a_host_that_is_behind",
           refuse_minority, "2 * len(silent) > len(voters)", "False", "16"),
    Mutant("revisions: a full state directory is no verdict", "revision_outlasts_hosts_that_cannot_write",
           RevisionFollower._apply_and_judge, "isinstance(error, StateError) or ", "", "17"),
    Mutant("revisions: a read-only settings directory is no verdict", "revision_outlasts_hosts_that_cannot_write",
           RevisionFollower._apply_and_judge, " or error.stable_code in _NOT_WRITTEN", "", "17"),
    Mutant("revisions: the parts of an engine go together", "revision_is_tried_by_all_parts_together",
           HostCheck._find_ties, 'spec.kind != "engine"', "spec.setup is None", "13"),
    Mutant("revisions: own edits block a host", "revision_reaches_one_host_and_spares_own_edits",
           RevisionFollower._check, "if not is_forced and", "if False and", "14"),
    Mutant("revisions: the files are read again after the wait", "revision_reaches_one_host_and_spares_own_edits",
           RevisionFollower._write_and_apply, "await self._host.read_files() != change.files or ", "", "14"),
    Mutant("revisions: --force keeps a copy of own edits", "revision_reaches_one_host_and_spares_own_edits",
           RevisionFollower._write_and_apply, "keeps_backup=is_own or not before", "keeps_backup=False", "14"),
)  # fmt: skip
