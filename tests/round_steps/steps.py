"""The steps of the daemon's round, the test that notices the loss of each, and how one is taken out."""

from pathlib import Path

TABLE = Path("kvtierd/daemon/components.py")
NO_PLAN = "no-plan:"  # in front of a component's name: its ``step_without_plan``

_ROUND = "tests/unit/daemon/test_round.py::"
_POOL = "tests/e2e/test_round_real.py::"
_FROZEN = _POOL + "test_a_frozen_holder_is_replaced_and_the_pool_is_whole_again"
_HEALING = "tests/cluster/test_healing_real.py::test_an_ignored_failed_load_empties_the_engine_and_the_pool"
_KEYS = "tests/cluster/test_keys_cluster_real.py::test_parts_with_different_weights_are_named_on_both_nodes"
_PARTS = "tests/cluster/test_engine_parts_real.py::test_a_crash_of_one_part_restarts_the_other"
_DEAD_LINK = (
    "tests/cluster/test_dead_link_real.py::"
    "test_a_dead_link_of_an_engine_with_memory_is_known_by_the_loads_of_another"
)
_HALT = (
    "tests/gateway/test_bad_changes.py::test_a_bad_change_halts_on_the_second_node_and_a_rollback_undoes_it"
)

TEST_OF_STEP = {
    "no-plan:supervisor": _ROUND + "test_without_a_plan_an_adopted_unit_can_be_stopped",
    "no-plan:restarter": _ROUND + "test_without_a_plan_a_restart_that_cannot_be_made_gets_its_answer",
    "no-plan:history": _ROUND + "test_a_witness_keeps_its_settings_for_a_rollback",
    "switchover": _ROUND + "test_no_unit_starts_while_a_switchover_holds_the_calls",
    "mastership": _ROUND + "test_a_follower_ends_the_metaservice_that_it_still_runs",
    "renames": _ROUND + "test_a_renamed_engine_is_routed_to_until_its_turn",
    "leases": "tests/cluster/test_pool_guard_real.py::test_a_changed_lease_reaches_a_running_engine",
    "healer": _ROUND + "test_only_an_engine_that_ran_before_a_healing_has_missed_it[after]",
    "wanted-units": _ROUND + "test_an_engine_that_has_started_without_the_pool_is_a_problem",
    "supervisor": _ROUND + "test_a_planned_unit_starts",
    "attempts": _HALT,
    "unapplied-edits": "tests/rollouts/test_rollouts.py::test_transcript[unapplied_edit_of_the_only_engine_goes_back]",
    "traffic": "tests/rollouts/test_rollouts.py::test_transcript[gateway_key_that_clients_lack]",
    "packet-filter": "tests/e2e/test_strangers_real.py::test_only_units_and_named_users_may_use_the_pool",
    "client-verdicts": "tests/rollouts/test_rollouts.py::test_transcript[change_that_turns_clients_away_is_halted]",
    "pool-fit": _POOL + "test_a_pool_outgrows_its_old_ceilings_when_all_its_units_have_stopped",
    "cards": _ROUND + "test_a_card_that_fails_while_nothing_starts_is_a_problem",
    "load-check": _ROUND + "test_an_engine_whose_weights_change_during_its_start_is_restarted",
    "keys": _KEYS,
    "guards": "tests/cluster/test_pool_guard_real.py::test_a_late_save_is_healed_and_a_lost_pool_is_a_problem",
    "hit-proofs": "tests/e2e/test_hit_proof_real.py::test_a_healthy_engine_is_proved_and_its_probes_are_no_traffic",
    "healer-report": _ROUND + "test_peers_hear_that_a_suspect_has_ended_in_the_round_that_finds_it",
    "multi-host": _PARTS,
    "ssd": _ROUND + "test_a_holder_starts_once_its_disk_has_been_checked",
    "history": _ROUND + "test_settings_are_kept_for_a_rollback_once_their_units_are_ready",
    "gateway": _ROUND + "test_the_last_routed_engine_stays_until_the_gateway_routes_to_its_restarted_twin",
    "tier": _FROZEN,
    "engines": _HEALING,
    "pool-clients": _FROZEN,
    "copies": _DEAD_LINK,
    "freeze-watch": _FROZEN,
    "pool-memory": _ROUND + "test_a_pool_outside_its_hugepages_is_named",
    "restart-record": _ROUND + "test_the_next_daemon_shows_the_restarts_of_the_last_one",
    "stale-weights": "tests/rollouts/test_rollouts.py::test_transcript[switched_link_of_the_only_engine_is_a_problem]",
    "pending-changes": _HALT,
    "restarter": _ROUND + "test_a_queued_restart_replaces_the_process",

    "policy": _HEALING,
    "revisions": _ROUND + "test_a_new_daemon_goes_on_with_the_stored_revision[True]",
    "no-plan:revisions": _ROUND + "test_a_new_daemon_goes_on_with_the_stored_revision[False]",
    "maintenance": _ROUND + "test_a_mark_of_maintenance_outlives_the_daemon_that_has_heard_it[True]",
    "no-plan:maintenance": _ROUND + "test_a_mark_of_maintenance_outlives_the_daemon_that_has_heard_it[False]",
    "differences": _ROUND + "test_an_engine_that_a_peer_expects_here_is_missed",
    "exporter": _ROUND + "test_metrics_are_served",
}  # fmt: skip


def without_step(source: str, step: str) -> str:
    """Returns the source of the table's module with that step taken out."""
    field = "step_without_plan" if step.startswith(NO_PLAN) else "step"
    return f"""{source}
def list_components(parts, complete=list_components):
    from dataclasses import replace
    name = {step.removeprefix(NO_PLAN)!r}
    return [replace(each, {field}=None) if each.name == name else each for each in complete(parts)]
"""
