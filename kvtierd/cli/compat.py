"""Recognises what an older daemon says only in words or figures, and later ones in a field."""


def keeps_failing(state: str, starts: int) -> bool:
    """Returns whether a unit of a daemon up to 0.5.0, which counts no failed starts, has surely had one.

    The first of the ``starts`` since a change may still have had the old settings.
    """
    return state == "backoff" and starts > 1


def says_switchover_failed(note: str) -> bool:
    """Returns whether a switchover's note tells of a failure. The words are the same when another node has won."""
    return "does not serve yet" in note


def says_standby(reason: str) -> bool:
    """Returns whether the reason for a unit's state says that the unit is suspended."""
    return reason.startswith("standby: ")


def says_how_to_start(reason: str) -> bool:
    """Returns whether the reason for a unit's failure has the advice to start the unit."""
    return "kvtierctl start" in reason
