"""Generated from control.proto; regenerate with `make proto`."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from kvtierd.control.v1 import control_pb2 as pb


class ClientMethods:
    """One method per RPC; its parameters are the fields of the request."""

    def _call(self, rpc: str, request: Any) -> Any:
        raise NotImplementedError

    def _stream(self, rpc: str, request: Any) -> Iterator[Any]:
        raise NotImplementedError

    def status(self) -> pb.StatusReply:
        return self._call("Status", pb.StatusRequest())

    def get_plan(self) -> pb.GetPlanReply:
        return self._call("GetPlan", pb.GetPlanRequest())

    def reload(self, restart_changed: bool | None = None, retired_names: list[str] | None = None, is_rollback: bool | None = None) -> pb.ReloadReply:
        return self._call("Reload", pb.ReloadRequest(restart_changed=restart_changed, retired_names=retired_names, is_rollback=is_rollback))

    def preview_apply(self) -> pb.ReloadReply:
        return self._call("PreviewApply", pb.PreviewApplyRequest())

    def save_history(self, returning_to: int | None = None) -> pb.HistoryReply:
        return self._call("SaveHistory", pb.SaveHistoryRequest(returning_to=returning_to))

    def apply_and_judge(self, limits: pb.VerdictLimits | None = None, retired_names: list[str] | None = None, is_rollback: bool | None = None, withhold_loss: bool | None = None, resumed: pb.AppliedChange | None = None) -> Iterator[pb.VerdictUpdate]:
        return self._stream("ApplyAndJudge", pb.ApplyAndJudgeRequest(limits=limits, retired_names=retired_names, is_rollback=is_rollback, withhold_loss=withhold_loss, resumed=resumed))

    def preview_rollback(self, to: int | None = None) -> pb.ReloadReply:
        return self._call("PreviewRollback", pb.PreviewRollbackRequest(to=to))

    def events(self, follow: bool | None = None, last: int | None = None, cluster: bool | None = None) -> Iterator[pb.Event]:
        return self._stream("Events", pb.EventsRequest(follow=follow, last=last, cluster=cluster))

    def logs(self, unit: str | None = None, lines: int | None = None, follow: bool | None = None, batched: bool | None = None) -> Iterator[pb.LogLine]:
        return self._stream("Logs", pb.LogsRequest(unit=unit, lines=lines, follow=follow, batched=batched))

    def node_logs(self, node: str | None = None, unit: str | None = None, lines: int | None = None, follow: bool | None = None, batched: bool | None = None) -> Iterator[pb.LogLine]:
        return self._stream("NodeLogs", pb.NodeLogsRequest(node=node, unit=unit, lines=lines, follow=follow, batched=batched))

    def control_unit(self, unit: str | None = None, action: pb.ControlUnitRequest.Action | str | None = None, wait_seconds: float | None = None, force: bool | None = None, now: bool | None = None, ignore_halt: bool | None = None, follows_starts: bool | None = None) -> pb.ControlUnitReply:
        return self._call("ControlUnit", pb.ControlUnitRequest(unit=unit, action=action, wait_seconds=wait_seconds, force=force, now=now, ignore_halt=ignore_halt, follows_starts=follows_starts))

    def stop_all(self, wait_seconds: float | None = None) -> pb.StopAllReply:
        return self._call("StopAll", pb.StopAllRequest(wait_seconds=wait_seconds))

    def purge(self) -> pb.PurgeReply:
        return self._call("Purge", pb.PurgeRequest())

    def switch_l3(self, unit: str | None = None, on: bool | None = None, wait_seconds: float | None = None) -> pb.SwitchL3Reply:
        return self._call("SwitchL3", pb.SwitchL3Request(unit=unit, on=on, wait_seconds=wait_seconds))

    def probe_key(self, unit: str | None = None) -> pb.ProbeKeyReply:
        return self._call("ProbeKey", pb.ProbeKeyRequest(unit=unit))

    def flush_engine(self, unit: str | None = None) -> pb.FlushEngineReply:
        return self._call("FlushEngine", pb.FlushEngineRequest(unit=unit))

    def peers(self) -> pb.PeersReply:
        return self._call("Peers", pb.PeersRequest())

    def cluster_status(self) -> pb.ClusterStatusReply:
        return self._call("ClusterStatus", pb.ClusterStatusRequest())

    def forward(self, node: str | None = None, rpc: str | None = None, request: bytes | None = None, timeout_seconds: float | None = None, user: str | None = None, command_id: str | None = None) -> pb.ForwardReply:
        return self._call("Forward", pb.ForwardRequest(node=node, rpc=rpc, request=request, timeout_seconds=timeout_seconds, user=user, command_id=command_id))

    def engines(self) -> pb.NodeEngines:
        return self._call("Engines", pb.EnginesRequest())

    def prompt_counts(self, unit: str | None = None) -> pb.PromptCountsReply:
        return self._call("PromptCounts", pb.PromptCountsRequest(unit=unit))

    def cluster_engines(self) -> pb.ClusterEnginesReply:
        return self._call("ClusterEngines", pb.ClusterEnginesRequest())

    def switchover(self, node: str | None = None, wait_seconds: float | None = None, max_wait_seconds: float | None = None, user: str | None = None) -> pb.SwitchoverReply:
        return self._call("Switchover", pb.SwitchoverRequest(node=node, wait_seconds=wait_seconds, max_wait_seconds=max_wait_seconds, user=user))

    def promote(self, force: bool | None = None) -> pb.PeersReply:
        return self._call("Promote", pb.PromoteRequest(force=force))

    def pause(self, on: bool | None = None, reason: str | None = None) -> pb.PeersReply:
        return self._call("Pause", pb.PauseRequest(on=on, reason=reason))

    def maintenance(self, node: str | None = None, is_out: bool | None = None, by: str | None = None, reason: str | None = None) -> pb.MaintenanceReply:
        return self._call("Maintenance", pb.MaintenanceRequest(node=node, is_out=is_out, by=by, reason=reason))

    def why(self, unit: str | None = None, last: int | None = None) -> pb.WhyReply:
        return self._call("Why", pb.WhyRequest(unit=unit, last=last))

    def policy(self) -> pb.PolicyReply:
        return self._call("Policy", pb.PolicyRequest())

    def reset_policy(self) -> pb.PolicyReply:
        return self._call("ResetPolicy", pb.ResetPolicyRequest())

    def pictures(self) -> Iterator[pb.Picture]:
        return self._stream("Pictures", pb.PicturesRequest())

    def revisions(self) -> pb.RevisionsReply:
        return self._call("Revisions", pb.RevisionsRequest())

    def plugins(self) -> pb.PluginsReply:
        return self._call("Plugins", pb.PluginsRequest())

    def version(self) -> pb.VersionReply:
        return self._call("Version", pb.VersionRequest())
