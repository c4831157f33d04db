"""Makes a plan for this host that is neither checked nor applied yet."""

import asyncio
import dataclasses
import functools
import sys
from collections.abc import Awaitable, Callable, Collection

from kvtierd import __version__
from kvtierd.base.state_file import StateFile
from kvtierd.node.applying.running import running_digests_for, running_pool
from kvtierd.node.ceilings import running_ceilings
from kvtierd.node.gateway_keys import GatewayChange
from kvtierd.node.history.entries import Origin, SettingsSnapshot, Source
from kvtierd.node.host_setup import (
    is_stored_plan_newer,
)
from kvtierd.node.joining.cluster_entry import ClusterEntry
from kvtierd.node.planning.container_check import with_docker_refusals_as_notes
from kvtierd.node.planning.host_plan import plan_this_host
from kvtierd.node.preview.describe import snapshot_settings
from kvtierd.node.state import Node
from kvtierd.node.stores.adjustments import read_adjustments
from kvtierd.plan.adjustments import Adjustments
from kvtierd.plan.changes.upgrade import accept_pre_upgrade_digests
from kvtierd.plan.inventory import Inventory
from kvtierd.plan.model import NodePlan
from kvtierd.plan.validation.known_failures import tolerate_known_failures
from kvtierd.plugins import PluginSet
from kvtierd.settings import Settings
from kvtierd.settings.difference import diff_setting_values

_AT_START = Origin(Source.START)


@dataclasses.dataclass(frozen=True, slots=True)
class CandidatePlan:
    """A plan that has not been checked yet, and what it was made from."""

    settings: Settings
    plan: NodePlan
    adjusted: Adjustments
    inventory: Inventory
    revision: SettingsSnapshot
    edited: Collection[str] = ()  # the engines to restart for their ``config`` files
    origin: Origin = _AT_START
    retried: Collection[str] = ()  # the failed units to start again
    gateway: GatewayChange = dataclasses.field(default_factory=GatewayChange)

    @property
    def inventory_gaps(self) -> int:
        """The number of facts about the host that could not be read; 0 in emulation, which always lacks a driver."""
        return 0 if self.plan.emulated else len(self.inventory.problems)


class CandidatePlanner:
    """Plans with the host's inventory and the policy's adjustments. ``SettingsApplier`` describes the arguments."""

    def __init__(
        self,
        node: Node,
        entry: ClusterEntry,
        adjustments: StateFile,
        refresh_workers: Callable[[], Awaitable[None]] | None,
    ) -> None:
        self._node = node
        self._entry = entry
        self._adjustments_file = adjustments
        self._refresh_workers = refresh_workers

    async def make(
        self,
        settings: Settings,
        plugins: PluginSet,
        adjustments: Adjustments | None,
        *,
        restart_changed: bool,
    ) -> CandidatePlan:
        """Takes the inventory and returns a plan that is neither checked nor applied yet.

        An unusable disk that the settings in force name is turned off in the candidate's adjustments.
        ``restart_changed`` also refreshes the gateways' view of the engines.

        With ``adjustments`` of ``None``, the stored ones are used, and ``restart_changed`` tries failed disks again.
        """
        node = self._node
        master = node.plan.direct.master if node.plan is not None and node.plan.direct is not None else None
        adjusted = read_adjustments(self._adjustments_file) if adjustments is None else adjustments
        if restart_changed and adjustments is None:  # apply tries failed disks again
            adjusted = adjusted.model_copy(update={"ssd_off": {}})
        plan_with = functools.partial(
            plan_this_host,
            plugins=plugins,
            master=master,
            adjustments=adjusted,
            running=running_pool(self._node),
            ceilings=running_ceilings(node),
            resize=restart_changed,
            earlier=node.plan,
        )
        settings_now = self._entry.settings_to_plan(settings)
        name = node.membership.name if node.membership.is_clustered else None
        plan, inventory = await plan_with(settings_now, node=name)
        if settings_now is not settings and self._entry.is_change(settings):
            next_daemons_plan, _ = await plan_with(settings)
            plan = plan.model_copy(update={"refusals": next_daemons_plan.refusals or plan.refusals})
        # Docker's faults refuse only a change: at boot it may be late, and each unit reports what it lacks.
        if not self._node.plan_state.is_accepted or (settings == node.settings and not restart_changed):
            plan = with_docker_refusals_as_notes(plan)
        # The engines of unchanged settings may serve without the pool, whatever has become of the stored plan.
        if settings == node.settings:
            plan = tolerate_known_failures(plan)
        # Only a disk that a reload adds can refuse the plan. One that has failed, or is missing at boot, stays off.
        disks = plan.ssd.disks if plan.ssd else ()
        disks_in_use = set(node.settings.pool.ssd) - adjusted.ssd_off.keys()
        if off := {d.name: d.off for d in disks if d.off and d.name in disks_in_use}:
            # The recursion ends: each call adds disks to ``ssd_off``, which takes them out of ``disks_in_use``.
            return await self.make(
                settings, plugins, adjusted.without_ssds(off), restart_changed=restart_changed
            )
        plan = plan.model_copy(update={"made_by": _planner_versions(plugins)})
        if restart_changed and self._refresh_workers is not None:
            await self._refresh_workers()  # for the cost of the restarts; after planning, which can take long
        revision = await asyncio.to_thread(snapshot_settings, settings, plan, plugins)
        is_unchanged = adjusted == node.adjusted and self._is_plan_made_from(settings, revision)
        plan = self._accept_earlier_forms(plan, same_settings=is_unchanged)
        return CandidatePlan(settings, plan, adjusted, inventory, revision)

    def _is_plan_made_from(self, settings: Settings, snapshot: SettingsSnapshot) -> bool:
        """Returns whether the plan in force, which an earlier daemon may have stored, was made from these settings."""
        node = self._node
        if node.plan is None or settings != node.settings:
            return False
        if self._node.plan_state.is_accepted or is_stored_plan_newer(settings, node.settings_file):
            return True
        # The files were saved since, but perhaps with the same values, as after a new comment or a chmod.
        recorded = node.history.settings.in_force.snapshot
        return recorded is not None and not diff_setting_values(recorded.values, snapshot.values)

    def _accept_earlier_forms(self, plan: NodePlan, *, same_settings: bool) -> NodePlan:
        """Returns ``plan``, marked so that the running units that differ from it only by an upgrade keep running."""
        node = self._node
        before = self._node.plan
        if before is None:
            return plan
        planned = running_digests_for(self._node, before)
        actual = node.supervisor.running_digests()
        # ``planned`` is ``actual`` with harmless differences from the old plan removed.
        up_to_date = {u.id: actual[u.id] for u in before.units if planned.get(u.id) == u.digest}
        return accept_pre_upgrade_digests(plan, before, up_to_date, same_settings=same_settings)


def _planner_versions(plugins: PluginSet) -> str:
    """Returns one line with kvtierd's version, the interpreter's prefix and the plugins' versions.

    The interpreter counts too, since its path is in units' command lines.
    """
    versions = sorted(f"{plugin.distribution} {plugin.version}" for plugin in plugins.plugins)
    return ", ".join([f"kvtierd {__version__} in {sys.prefix}", *versions])
