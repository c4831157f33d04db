"""What the operator has asked of each unit, and has allowed."""

import dataclasses

# A daemon takes this long at most to see that a run serves.
NOTICE_SECONDS = 4.0


@dataclasses.dataclass
class Wish:
    """The open requests for one unit; the parts of a multi-host engine share one.

    Attributes:
        asked_seconds: When the operator last asked for something that may restart the unit; ``None`` once that is done.
        restart_seconds: When a ``restart`` was accepted.
        acceptable_values: By host and key, the value that was applied and all that were written since.
        starts_freely: The next start is the operator's or follows a reboot, so it may bring any change.
        is_advised: The operator has only typed what ``status`` said.
    """

    asked_seconds: float | None = None
    restart_seconds: float | None = None
    acceptable_values: dict[tuple[str, str], set[str]] = dataclasses.field(default_factory=dict)
    is_stopped: bool = False
    skips_turn: bool = False
    ignores_halt: bool = False
    starts_freely: bool = False
    is_advised: bool = False

    def owe_values(self, host, keys):
        for key in keys:
            self.acceptable_values[host.name, key] = {host.settings.values[key]}

    def accept_written_values(self, host):
        for key, value in host.settings.values.items():
            self.acceptable_values.get((host.name, key), set()).add(value)

    def drop_if_edited(self, host, keys):
        """Owes nothing for the host's last apply if one of these keys has got another value since."""
        if any(len(self.acceptable_values.get((host.name, key), ())) > 1 for key in keys):
            for key in "XYCP":
                self.acceptable_values.pop((host.name, key), None)

    def owe_nothing(self):
        self.restart_seconds = None
        self.acceptable_values.clear()

    def end_permissions(self):
        self.skips_turn = self.ignores_halt = self.starts_freely = self.is_advised = False

    def why_unfulfilled(self, run):
        """Returns what the serving run lacks, or ``None``."""
        for key, value in run.values.items():
            acceptable = self.acceptable_values.get((run.host.name, key), {value})
            if value not in acceptable:
                return f"has {key}={value} instead of {' or '.join(sorted(acceptable))}"
        # A start that is under way at the request counts as that restart.
        if self.restart_seconds is not None and run.loaded_seconds < self.restart_seconds - NOTICE_SECONDS:
            return "has not been restarted"
        return None
