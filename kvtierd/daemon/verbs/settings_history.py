"""The daemon's part of a rollback. It writes no settings file, and no reply has the content of one."""

from kvtierd.control.handlers import shielded, verb
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.errors import SettingsError
from kvtierd.node.apply import SettingsApplier
from kvtierd.node.preview.drain_cost import shorten_drains_for_rollback
from kvtierd.node.state import Node
from kvtierd.rollout.settings_recorder import SettingsRecorder


class SettingsHistoryVerbs:
    """The RPCs about the settings that proved good."""

    def __init__(self, node: Node, recorder: SettingsRecorder, applier: SettingsApplier) -> None:
        self._node = node
        self._recorder = recorder
        self._applier = applier

    @verb("SaveHistory")
    @shielded
    async def save_history(self, returning_to: int) -> pb.HistoryReply:
        """Updates and saves the settings history. A non-zero ``returning_to`` is noted as a rollback's target."""
        await self._recorder.update(
            lambda history: history.with_returned_to(returning_to or history.returned_to)
        )
        return self._make_reply()

    @verb("PreviewRollback")
    async def preview_rollback(self, to: int) -> pb.ReloadReply:
        """Returns what a rollback to the settings with this id would do. Raises ``SettingsError`` for an unknown id."""
        entry = self._recorder.history.entry(to)
        if entry is None:
            raise SettingsError(
                f"no settings with the id {to} are kept",
                hint="kvtierctl rollback --list",
                code="rollback.no-such-id",
            )
        if self._node.witness:
            return pb.ReloadReply(dry_run=True)
        reply = await self._applier.preview(entry.files)
        shorten_drains_for_rollback(reply)
        return reply

    def _make_reply(self) -> pb.HistoryReply:
        """Returns a reply with the state directory and the number of the latest change."""
        return pb.HistoryReply(
            state_directory=str(self._node.state_dir), change=self._recorder.history.change
        )
