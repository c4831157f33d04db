"""Describes what a new plan changes on a running node, and what that costs. It changes nothing."""

import dataclasses
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence

from kvtierd.base.secrets.redact import redact
from kvtierd.base.wording import state_sentence
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.node.history.differences import find_differences, find_served_names
from kvtierd.node.history.entries import SettingsSnapshot
from kvtierd.node.preview.drain_cost import predict_drains
from kvtierd.node.preview.key_cost import describe_key_change
from kvtierd.node.preview.request_cost import (
    describe_absent_replicas,
    describe_failing_requests,
    renamed_engines,
)
from kvtierd.node.state import Node
from kvtierd.plan.changes.compare import PlanChanges, compare_plans
from kvtierd.plan.gateways.models import served_names
from kvtierd.plan.memcache.crash_purge import memcache_versions_in, why_crash_purges, why_no_gate
from kvtierd.plan.model import NodePlan
from kvtierd.plan.pool.resize import pending_notes
from kvtierd.plan.units import engine_id
from kvtierd.plugins import PluginSet
from kvtierd.settings import Settings
from kvtierd.settings.difference import SettingDifference, setting_values


def snapshot_settings(settings: Settings, plan: NodePlan, plugins: PluginSet) -> SettingsSnapshot:
    """Returns the settings' values and the engines' served names, to compare later settings with."""
    names = {}
    for engine in settings.engine:
        spec = plan.unit(engine_id(engine.name))
        # The headless part of a multi-host engine answers to no name.
        if spec is not None and spec.talk is not None and spec.talk.base_url:
            names[spec.id] = served_names(plugins.drivers.get(engine.plugin), engine, spec.talk)
    return SettingsSnapshot(values=setting_values(settings), served_names=names)


def setting_messages(differences: Iterable[SettingDifference]) -> list[pb.ChangedSetting]:
    """Returns the differences as messages of the control service."""
    return [pb.ChangedSetting(**dataclasses.asdict(difference)) for difference in differences]


def describe_change(
    node: Node,
    settings: Settings,
    plan: NodePlan,
    revision: SettingsSnapshot,
    *,
    running: Mapping[str, str],
    files: Sequence[str],
    workers: Sequence[pb.GatewayWorker],
    retried: Collection[str] = (),
    has_gate_turned_off: bool = False,
    awaited_members: Collection[str] = (),
    why_drain_is_short: Callable[[str], str | None] = lambda _: None,
) -> pb.ReloadReply:
    """Returns the effect that new settings and their plan have once the stale units have restarted.

    Args:
        running: The digests of the running units, without the differences from ``plan`` that need no restart.
        files: The generated files that change.
        workers: The engines of all nodes, as the gateways see them now.
        retried: The units that are down by an earlier change, and start again. Beside a change of other units they do
            not count as changed, or a verdict would blame that change for them.
        has_gate_turned_off: The reuse gate has turned itself off, which has left the providers' lists outdated.
        awaited_members: The providers that must give memory back at once.
        why_drain_is_short: Returns why an engine's state allows no long wait for its requests, else ``None``.
    """
    changes = _compare_with_plan_in_force(node, settings, plan, running, has_gate_turned_off)
    if retried and _brings_nothing_new(node, plan, changes):
        down = [unit.id for unit in plan.units if unit.id in retried and unit.id not in running]
        changes = dataclasses.replace(changes, changed_down_units=down)
    actual_digests = node.supervisor.running_digests()
    differences = find_differences(node.history.settings, revision, actual_digests)
    renamed = renamed_engines(find_served_names(node.history.settings, actual_digests), revision.served_names)
    together = node.incompatible_members(plan) if settings.has_pool else []
    urgent = {*together, *awaited_members}
    drains = predict_drains(node.plan, plan, changes, workers, urgent=urgent, why_short=why_drain_is_short)
    request_timeout_seconds = settings.gateway.request_timeout if settings.gateway else 0.0
    notes = pending_notes(plan.pool)
    notes += [note.message for note in plan.notes]
    notes += [problem.text for problem in plan.ssd.problems()] if plan.ssd else ()
    return pb.ReloadReply(
        changed_settings=setting_messages(differences),
        **dataclasses.asdict(changes),
        key_changes=_describe_key_changes(node, plan, changes, differences),
        failing_requests=describe_failing_requests(
            node.plan, plan, changes, together, workers, renamed=renamed
        ),
        cut_requests=drains.cut_requests,
        long_drain_seconds=request_timeout_seconds if drains.has_long_drain else None,
        other_engines=describe_absent_replicas(
            plan.node, {*changes.stale_units, *changes.removed_units, *together}, workers
        ),
        not_serving=_describe_units_not_serving(node, plan, changes),
        changed_files=files,
        pool_pending=bool(plan.pool.pending_bytes),
        notes=notes,
        known_notes=[note.message for note in plan.notes if node.plan and note in node.plan.notes],
    )


def _brings_nothing_new(node: Node, plan: NodePlan, changes: PlanChanges) -> bool:
    """Returns whether the units' plan is the one in force, and only halted restarts are left to do."""
    digests_before = [unit.digest for unit in node.plan.units] if node.plan else []
    halted = {restart.unit for restart in node.restarts.pending() if restart.is_held_by_failure}
    return [unit.digest for unit in plan.units] == digests_before and halted.issuperset(changes.stale_units)


def _compare_with_plan_in_force(
    node: Node, settings: Settings, plan: NodePlan, running: Mapping[str, str], lists_are_outdated: bool
) -> PlanChanges:
    # The lists that the providers have now were kept under the settings in force.
    had_gate = why_no_gate(node.settings, *memcache_versions_in(node.plan or plan)) is None
    is_gated = had_gate and why_no_gate(settings, *memcache_versions_in(plan)) is None
    return compare_plans(
        node.plan,
        plan,
        running,
        crash_purges=why_crash_purges(settings, plan) is not None,
        discards_lists=not is_gated,
        lists_are_outdated=lists_are_outdated,
        follower=node.membership.is_clustered and not node.membership.is_master,
    )


def _describe_key_changes(
    node: Node, plan: NodePlan, changes: PlanChanges, differences: Sequence[SettingDifference]
) -> list[str]:
    """Returns a sentence for each changed engine whose blocks get, or may get, new keys.

    ``differences`` only tell whether an engine's ``model`` has changed.
    """
    changed_keys = {difference.key for difference in differences}
    sentences = []
    for unit in (*changes.stale_units, *changes.changed_down_units):
        planned_before = node.plan.unit(unit) if node.plan else None
        new = plan.unit(unit)
        if planned_before is None or new is None:
            continue
        old = node.supervisor.running_spec(planned_before)
        if old.awaits_pool:  # it runs without keys; its blocks are from earlier runs
            old = planned_before
        if sentence := describe_key_change(
            old, new, has_other_model=f"engine.{new.name}.model" in changed_keys
        ):
            sentences.append(sentence)
    return sentences


def _describe_units_not_serving(node: Node, plan: NodePlan, changes: PlanChanges) -> list[str]:
    """Returns a sentence for each planned unit that does not serve, and is neither changed nor suspended."""
    changed = {*changes.stale_units, *changes.changed_down_units, *changes.new_units}
    sentences = []
    for view in node.supervisor.views():
        is_left_alone = plan.unit(view.id) is not None and view.id not in changed
        # A suspended unit, such as a follower's MetaService, is not meant to serve.
        if is_left_alone and not view.serving and not node.supervisor.is_suspended(view.id):
            sentences.append(state_sentence(view.id, view.state, redact(view.reason)))
    return sentences
