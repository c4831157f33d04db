"""Ends a check as unknown where it cannot see kvtierd's own part of the host."""

from pathlib import Path

from kvtierd.checks import CannotTellError, CheckContext
from kvtierd.units.ownership.owned_pids import are_units_hidden


class OwnUseUnknownError(CannotTellError):
    """Ends a check as unknown, without its usual advice, which may be to end a process."""

    FIX = "run kvtierctl doctor as root, with valid settings"


def require_known_use(context: CheckContext, things: str) -> None:
    """Raises ``OwnUseUnknownError`` if kvtierd's units cannot be told from other programs."""
    if context.view.root != Path("/"):
        return
    if context.settings_problems:
        raise OwnUseUnknownError(f"without the settings, it is unknown which {things} are kvtierd's own")
    if context.settings is not None and are_units_hidden(Path(context.settings.paths.runtime)):
        raise OwnUseUnknownError(f"only root can tell which {things} are kvtierd's own")


def require_daemon(context: CheckContext) -> None:
    """Raises ``CannotTellError`` if no daemon answers, except on a recorded host."""
    if context.daemon is None and context.view.root == Path("/"):
        raise CannotTellError("this needs the daemon, which does not answer")
