"""Collects the node's status from its components, for kvtierctl, the metrics and the status page."""

import dataclasses
from collections.abc import Callable, Sequence

from kvtierd.base.clock import unix_seconds
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.daemon.component_table import ComponentTable
from kvtierd.daemon.report import NodeState, PolicyDecisions, mark_pool_unknown, tier_messages
from kvtierd.engines.identity import IdentityController
from kvtierd.engines.multi_host import MultiHostEngines
from kvtierd.gateway.membership import GatewayMembership
from kvtierd.node.gateway_keys import GatewayKeys
from kvtierd.node.settings_watch import SettingsWatch
from kvtierd.node.state import Node
from kvtierd.observe.observer import Observer
from kvtierd.pool.copies.monitor import CopyMonitor
from kvtierd.pool.link import PoolLink
from kvtierd.rollout.edited_options import EditedOptions
from kvtierd.rollout.restart_record import RestartRecord
from kvtierd.traffic.monitor import TrafficMonitor
from kvtierd.units.views import UnitView


@dataclasses.dataclass(frozen=True, slots=True)
class StatusCollector:
    """Reads the node's state whenever the status is asked for. The problems and notes come from ``table``."""

    node: Node
    table: ComponentTable
    pool: PoolLink
    copies: CopyMonitor
    keys: IdentityController
    gateway: GatewayMembership
    observer: Observer
    edited_options: EditedOptions
    restart_record: RestartRecord
    settings_watch: SettingsWatch
    gateway_keys: GatewayKeys
    multi_host: MultiHostEngines
    traffic: TrafficMonitor
    decisions: Callable[[], PolicyDecisions]
    is_blocked: Callable[[UnitView], bool]
    has_new_settings: Callable[[str], bool] = lambda _: False
    started_unix_seconds: float = dataclasses.field(default_factory=unix_seconds)

    def read(self) -> NodeState:
        """Returns everything that the status is made of, at this moment."""
        node = self.node
        endpoint = self.pool.status
        tier = self.pool.pool_view
        views = node.supervisor.views()
        observed = self.observer.build_snapshot()
        # An engine's metrics count as fresh for three scrape intervals and a margin of 2 s.
        tiers = tier_messages(observed, tier, fresh_seconds=3 * node.scrape_seconds + 2)
        # Only what is shown changes. The pool may work on without the master's daemon, so nothing waits for it.
        if reason := node.membership.why_view_is_unconfirmed:
            mark_pool_unknown(tiers, reason)
        if not node.settings.has_pool:  # an engine may still have an L3 of its own
            tiers = [message for message in tiers if message.name != "L3" or message.query_tokens]
        return NodeState(
            plan=node.plan,
            views=views,
            remarks={view.id: node.missing_l3_note(view) for view in views},
            tier=tier,
            tiers=tiers if node.plan else (),
            endpoint=endpoint,
            copies_fail=self.copies.is_failing,
            hugepages=node.hugepages,
            problems=self.table.problems(),
            notes=self.table.notes(),
            automatic_restarts=self.restart_record.automatic_restarts(),
            snapshot=observed,
            suspended_units={view.id for view in views if node.is_on_standby(view.id)},
            blocked_units={view.id for view in views if self.is_blocked(view)},
            other_parts={view.id: self.multi_host.other_parts(view.id) for view in views},
            pending_restarts={restart.unit for restart in node.restarts.requests if restart.is_pending},
            awaits_turn=node.restarts.is_awaiting_turn(),
            halted_restarts={restart.unit: restart.detail for restart in node.restarts.halted_requests()},
            waiting_restarts={
                r.unit: r.detail for r in node.restarts.requests if r.state == "waiting" and r.detail
            },
            draining_restarts={r.unit: r.detail for r in node.restarts.draining_requests()},
            units_with_new_settings={v.id for v in views if v.start_error and self.has_new_settings(v.id)},
            hit_proofs=hit_proof_messages(node, views),
            edit_note=self.settings_watch.note,
            units_by_client_pid={pid: c.unit for c in self.pool.recovery.clients.values() for pid in c.pids},
            saves_paused=self.pool.saves_paused,
            planned=node.has_tried_planning,
            decisions=self.decisions(),
            gateway=self.gateway.status(),
            models=self.traffic.table(),
            outages=self.traffic.outages(),
            backend=node.backend.name,
            cluster=dataclasses.replace(
                node.membership.state(),
                paused=node.paused is not None,
                relay_processes=len(endpoint.relay_processes) if endpoint else 0,
                relay_failures=endpoint.relay_failures if endpoint else 0,
            ),
            started_unix_seconds=self.started_unix_seconds,
            now_unix_seconds=unix_seconds(),
        )


def hit_proof_messages(node: Node, views: Sequence[UnitView]) -> dict[str, pb.HitProof]:
    """Returns the last proof of each running engine, and the pending one of each that has started."""
    messages = {}
    for view in views:
        record = node.proofs.records.get(view.id)
        if record is None:
            continue
        is_running = view.pid is not None and (view.started or not record.is_pending)
        if is_running or node.is_stopped_by_proof(view.id):
            messages[view.id] = pb.HitProof(
                verdict=record.verdict,
                detail=record.detail,
                at=record.at_unix_seconds or None,
                takes_probes=bool(node.guards.report_of(view.id).probe_field),
                prompt_tokens=record.prompt_tokens,
            )
    return messages
