"""Cleans up when a trial is killed, so that its units do not keep cards and MemCache's lock from the daemon's.

The trial starts ``python -m kvtierd.trial.watchdog STATE RUNTIME`` with a pipe as stdin, and kills it at its own end.
The watchdog inherits the lock of the workspace, so the next trial waits for it.
"""

import sys


def main() -> None:
    """Waits for the trial's death, and removes its workspace."""
    state, runtime = sys.argv[1:]
    sys.stdin.read()
    # Imported late: most watchdogs never get here.
    import asyncio

    from kvtierd.settings.model import PathsSettings
    from kvtierd.trial.workspace import Workspace

    asyncio.run(Workspace(PathsSettings(state=state, runtime=runtime)).remove())


if __name__ == "__main__":
    main()
