"""The steps of the daemon's round, the test that notices the loss of each, and how one is taken out."""

from __future__ import annotations

import ast
import collections
from collections.abc import Iterator
from pathlib import Path

LOOP = Path("kvtierd/daemon/loop.py")
FUNCTIONS = ("_round", "_run_policy")

_ROUND = "tests/unit/daemon/test_round.py::"
_POOL = "tests/e2e/test_round_real.py::"
_FROZEN = _POOL + "test_a_frozen_holder_is_replaced_and_the_pool_is_whole_again"
_HEALING = "tests/cluster/test_healing_real.py::test_an_ignored_failed_load_empties_the_engine_and_the_pool"
_KEYS = "tests/cluster/test_keys_cluster_real.py::test_parts_with_different_weights_are_named_on_both_nodes"
_PARTS = "tests/cluster/test_engine_parts_real.py::test_a_crash_of_one_part_restarts_the_other"
_HALT = (
    "tests/gateway/test_bad_changes.py::test_a_bad_change_halts_on_the_second_node_and_a_rollback_undoes_it"
)

TEST_OF_STEP = {
    "no-plan:node.supervisor.step": _ROUND + "test_without_a_plan_an_adopted_unit_can_be_stopped",
    "no-plan:restarter.round": _ROUND + "test_without_a_plan_a_restart_that_cannot_be_made_gets_its_answer",
    "no-plan:history.round": _ROUND + "test_a_witness_keeps_its_settings_for_a_rollback",
    "switchover.delay_round": _ROUND + "test_no_unit_starts_while_a_switchover_holds_the_calls",
    "mastership.round": _ROUND + "test_a_follower_ends_the_metaservice_that_it_still_runs",
    "healer.round": _ROUND + "test_only_an_engine_that_ran_before_a_healing_has_missed_it[after]",
    "node.supervisor.step_if_needed": _ROUND + "test_a_planned_unit_starts",
    "attempts.round": _HALT,
    "fit.round": _POOL + "test_a_pool_outgrows_its_old_ceilings_when_all_its_units_have_stopped",
    "gates.cards.observe": _ROUND + "test_a_card_that_fails_while_nothing_starts_is_a_problem",
    "loads.round": _ROUND + "test_an_engine_whose_weights_change_during_its_start_is_restarted",
    "keys.round": _KEYS,
    "healer.round:2": _ROUND + "test_peers_hear_that_a_suspect_has_ended_in_the_round_that_finds_it",
    "whole.round": _PARTS,
    "ssd.round": _ROUND + "test_a_holder_starts_once_its_disk_has_been_checked",
    "history.round": _ROUND + "test_settings_are_kept_for_a_rollback_once_their_units_are_ready",
    "gateway.round": _ROUND + "test_the_last_routed_engine_stays_until_the_gateway_routes_to_its_restarted_twin",
    "tier.round": _FROZEN,
    "engines.round": _HEALING,
    "clients.round": _FROZEN,
    "freezes.round": _FROZEN,
    "gates.pool_memory.round": _ROUND + "test_a_pool_outside_its_hugepages_is_named",
    "run_policy": _ROUND + "test_metrics_are_served",
    "restart_record.round": _ROUND + "test_the_next_daemon_shows_the_restarts_of_the_last_one",
    "hold.round": _HALT,
    "restarter.round": _ROUND + "test_a_queued_restart_replaces_the_process",
    "gateway.round:2": _ROUND + "test_a_restart_asks_for_its_turn_without_waiting_for_another_round",
    "controller.round": _HEALING,
    "metrics_server.round": _ROUND + "test_metrics_are_served",
}  # fmt: skip


def find_steps(module: ast.Module) -> dict[str, ast.Expr]:
    """Returns the statements of the round that are calls, by name.

    A name is the called attribute without ``self`` and underscores in front. ``:2`` marks a second call.
    """
    functions = {
        node.name: node
        for node in ast.walk(module)
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
    }
    counts: collections.Counter[str] = collections.Counter()
    steps = {}
    for function in FUNCTIONS:
        for name, statement in _calls(functions[function], ""):
            counts[name] += 1
            steps[name if counts[name] == 1 else f"{name}:{counts[name]}"] = statement
    return steps


def _calls(parent: ast.AST, prefix: str) -> Iterator[tuple[str, ast.Expr]]:
    for node in ast.iter_child_nodes(parent):
        if isinstance(node, ast.Expr):
            value = node.value.value if isinstance(node.value, ast.Await) else node.value
            if isinstance(value, ast.Call):
                yield prefix + ast.unparse(value.func).removeprefix("self.").lstrip("_"), node
        else:
            has_no_plan = isinstance(node, ast.If) and ast.unparse(node.test) == "plan is None"
            yield from _calls(node, "no-plan:" if has_no_plan else prefix)


def without_step(source: str, step: str) -> str:
    """Returns the source of the loop's module with that step taken out."""
    module = ast.parse(source)
    find_steps(module)[step].value = ast.Constant(None)
    return ast.unparse(module)
