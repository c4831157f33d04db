"""Which nodes could reach each other, and when."""

import dataclasses
import math

# A peer loses its turn after 30 s of silence, and its last heartbeat may be 12.5 s older than the outage.
LONG_OUTAGE_SECONDS = 15.0
# The time from the decision to stop an engine to the stop, with the drain.
DECISION_SECONDS = 10.0


@dataclasses.dataclass
class Outage:
    """A time in which the nodes in ``listeners`` could not hear ``speaker``."""

    speaker: str
    listeners: frozenset[str]
    began_seconds: float
    ended_seconds: float = math.inf


class Contact:
    def __init__(self, world):
        self._world = world
        self._outages = []
        self._open_outages = {}  # by cause

    def begin_outage(self, cause, speaker, listeners):
        if cause not in self._open_outages:
            self._open_outages[cause] = Outage(speaker, frozenset(listeners), self._world.now_seconds)
            self._outages.append(self._open_outages[cause])

    def end_outage(self, cause):
        if outage := self._open_outages.pop(cause, None):
            outage.ended_seconds = self._world.now_seconds

    def may_have_missed(self, listener, speaker, news_seconds):
        """Whether the host ``listener`` may act now without regard to what ``speaker`` began at ``news_seconds``."""
        now_seconds = self._world.now_seconds
        for outage in self._outages:
            is_recent = outage.ended_seconds >= now_seconds - DECISION_SECONDS
            if not is_recent or outage.speaker != speaker.name or listener.name not in outage.listeners:
                continue
            began_before_news = outage.began_seconds <= news_seconds
            is_long = min(outage.ended_seconds, now_seconds) - outage.began_seconds >= LONG_OUTAGE_SECONDS
            listener_is_new = listener.daemon_started_seconds >= news_seconds - DECISION_SECONDS
            if began_before_news or is_long or listener_is_new:
                return True
        return False
