"""The daemon's part of a rollback. It writes no settings file, and no reply has the content of one."""

import dataclasses

from kvtierd.control.handlers import shielded, verb
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.node.apply import SettingsApplier
from kvtierd.node.preview.drain_cost import shorten_drains_for_rollback
from kvtierd.node.state import Node
from kvtierd.rollout.settings_recorder import DOWN_STATES, SettingsRecorder
from kvtierd.rollout.way_back import WayBack, plan_way_back


@dataclasses.dataclass(frozen=True, slots=True)
class SettingsHistoryVerbs:
    """The RPCs about the node's history."""

    node: Node
    recorder: SettingsRecorder
    applier: SettingsApplier

    @verb("SaveHistory")
    @shielded
    async def save_history(self, returning_to: int) -> pb.HistoryReply:
        """Updates and saves the history. A non-zero ``returning_to`` is noted as a rollback's target."""
        await self.recorder.update(
            lambda history: history.with_values(returned_to=returning_to or history.returned_to)
        )
        return pb.HistoryReply(
            state_directory=str(self.node.state_dir), change=self.recorder.history.in_force.id
        )

    @verb("PreviewRollback")
    async def preview_rollback(self, to: int) -> pb.ReloadReply:
        """Returns what a rollback to the settings with this id would do. Raises ``SettingsError`` for an unknown id."""
        way = await plan_way_back(self.recorder.refreshed_history(), to)
        if self.node.witness:
            return pb.ReloadReply(dry_run=True)
        reply = await self.applier.preview(way.entry.files, self.find_relinked(way))
        shorten_drains_for_rollback(reply)
        return reply

    def find_relinked(self, way: WayBack) -> frozenset[str]:
        """Returns the engines that a restart gives their earlier weights. One that is down may have an unread start."""
        relinked = set()
        for unit, earlier in way.entry.engines.items():
            last = self.recorder.history.in_force.engines.get(unit, earlier).paths
            is_down = (view := self.node.view(unit)) is not None and view.state in DOWN_STATES
            for path, target in earlier.paths.items() if unit not in way.lost_weights else ():
                if last.get(path, target) != target or (is_down and path != target):
                    relinked.add(unit)
        return frozenset(relinked)
