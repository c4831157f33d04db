"""Identifies the change that one ``apply --wait --rollback`` makes, so that the command takes back no other."""

from kvtierd.base.wording import join_names
from kvtierd.cli.rollback.steps import Rollback
from kvtierd.cli.rollback.store import SettingsHistoryAccess
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.errors import SettingsError
from kvtierd.rollout.way_back import OTHER_SETTINGS_HINT
from kvtierd.settings.difference import replaced_gateway_keys


class OwnChangeTracker:
    """Tracks the change that this command applies, so that a rollback takes back no other.

    Attributes:
        change: What the daemon has said of the change so far.
    """

    def __init__(self) -> None:
        self.change = pb.AppliedChange()

    @property
    def is_withheld(self) -> bool:
        """Whether the change is only in the files, and is to be taken back without having been applied."""
        return self.change.reply.dry_run

    @property
    def rollback_command(self) -> str:
        """The command with which an operator takes this change back, and no earlier one."""
        return (
            f"kvtierctl rollback --to {self.change.earlier_id}"
            if self.change.earlier_id
            else "kvtierctl rollback"
        )

    def plan_rollback(self, store: SettingsHistoryAccess) -> Rollback:
        """Returns the rollback of this change. Raises ``KvtierError`` if there is none, or it would take back another.

        Also raises if the rollback would give the gateway a key that was replaced, since whoever replaces one may be
        locking somebody out.
        """
        way_back = self._find_way_back(store)
        if keys := replaced_gateway_keys(way_back.preview.changed_settings):
            raise SettingsError(
                f"nothing was rolled back: that would bring back the earlier {join_names(keys)}",
                hint=f"correct the settings and apply; if the old key may be valid again, run {self.rollback_command}",
                code="rollback.old-key",
            )
        return way_back

    def _find_way_back(self, store: SettingsHistoryAccess) -> Rollback:
        history = store.history
        self.check_still_in_force(store)
        earlier = history.entry(self.change.earlier_id)
        if earlier is None:
            raise SettingsError(
                "nothing was rolled back: the settings from before this command are not kept",
                hint=OTHER_SETTINGS_HINT,
                code="rollback.no-earlier",
            )
        if earlier.digest == history.in_force.digest and not self.is_withheld:
            raise SettingsError(
                "nothing was rolled back: these settings had been applied before this command",
                hint="kvtierctl rollback takes the last change back",
                code="rollback.no-own-change",
            )
        return Rollback(store, to=earlier.id)

    def check_still_in_force(self, store: SettingsHistoryAccess) -> None:
        """Raises ``SettingsError`` unless the settings in force are known to be those that this command applied."""
        if store.fetch_change_number() != self.change.number:
            why = "other settings were applied meanwhile, and the verdict may be about those"
        elif self.change.were_files_edited:
            why = "the files were edited while this command applied them"
        else:
            return
        raise SettingsError(
            f"nothing was rolled back: {why}",
            hint=f"kvtierctl history lists the last changes; kvtierctl rollback --to {self.change.earlier_id or 'ID'}"
            " returns to the settings from before this command, and takes back all later changes",
            code="rollback.superseded",
        )
