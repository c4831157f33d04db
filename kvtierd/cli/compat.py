"""Recognises what a daemon up to 0.3.0 says only in words, and later ones in a field."""


def says_switchover_failed(note: str) -> bool:
    """Returns whether a switchover's note tells of a failure. The words are the same when another node has won."""
    return "does not serve yet" in note


def says_standby(reason: str) -> bool:
    """Returns whether the reason for a unit's state says that the unit is suspended."""
    return reason.startswith("standby: ")


def says_how_to_start(reason: str) -> bool:
    """Returns whether the reason for a unit's failure has the advice to start the unit."""
    return "kvtierctl start" in reason
