"""Sums up what a set of links is doing, to decide whether a drain or a quiesce is complete. Pure."""

import math
from collections.abc import Sequence
from typing import NamedTuple

from kvtierd.base.wording import pluralize
from kvtierd.endpoint.relay.actions import HIT_LIFE_SECONDS, LATE_LOAD_SECONDS, LOAD_SECONDS, LinkState
from kvtierd.endpoint.relay.link import Link
from kvtierd.memcache.framing import LOOKUP_OPCODES

QUIET_SECONDS = 0.5  # a client that does not answer the MetaService counts as done after so long a silence


class ActivitySummary(NamedTuple):
    """A snapshot of the work under way on a set of links.

    Times are monotonic, which is one clock for all processes of a host.
    """

    taken_at: float = 0.0
    in_flight: int = 0
    plain: bool = False
    traffic_at: float = 0.0
    unfinished_traffic_at: float | None = None  # of links whose client owes the MetaService an answer
    copying_since: float = math.inf  # of the oldest open save or load
    layerwise_until: float = -math.inf  # see ``Link``
    hit_at: float = -math.inf
    read_at: float = -math.inf
    looking_up: bool = False  # a lookup is in flight, and may still hit
    unloaded_hit_at: float = -math.inf  # the last hit of a client with a rank that has not read since
    loading_since: float = math.inf  # of the oldest load that waits for an answer or copies
    loaded_at: float = -math.inf
    replicated_at: float = -math.inf

    @property
    def is_copying(self) -> bool:
        return self.copying_since < math.inf

    def is_quiet(self, started: float, quiet_seconds: float, settled_seconds: float) -> bool:
        """Returns whether no request, copy or unparsed link was open, and the traffic had paused long enough.

        A client that owes an answer must be idle for ``quiet_seconds``, counted from ``started`` at the earliest.
        For the others ``settled_seconds`` is enough.
        """
        if self.in_flight or self.plain or self.is_copying:
            return False
        unfinished_at = self.unfinished_traffic_at
        if unfinished_at is not None and self.taken_at - max(started, unfinished_at) < quiet_seconds:
            return False
        return self.taken_at - max(started, self.traffic_at) >= min(quiet_seconds, settled_seconds)


def summarize_activity(links: Sequence[Link], now: float) -> ActivitySummary:
    """Returns the work under way on the links. An unconfirmed replication counts as a request in flight.

    A load whose end is not reported stops counting after ``HIT_LIFE_SECONDS``.
    """
    activities = [link.activity for link in links]
    of_ranks = [link.activity for link in links if link.client.has_rank]
    waiting_since = [a.requests.oldest_load_at for a in activities]
    # A client that never reports the end of a copy must not hold up every later drain.
    reading_since = [a.read_at for a in activities if a.reading_keys and now < a.loaded_at + HIT_LIFE_SECONDS]
    return ActivitySummary(
        taken_at=now,
        # Behind a change that a provider has not answered, the MetaService may have queued removals for all of them.
        in_flight=sum(len(link.in_flight) + link.owes_replication for link in links),
        plain=any(link.state is LinkState.PLAIN for link in links),
        traffic_at=max((link.traffic_at for link in links), default=0.0),
        unfinished_traffic_at=max(
            (link.traffic_at for link in links if link.activity.server_requests), default=None
        ),
        copying_since=min((a.copies.oldest_granted_at(now) for a in activities), default=math.inf),
        layerwise_until=max((link.layerwise_until for link in links), default=-math.inf),
        hit_at=max((a.hit_at for a in activities), default=-math.inf),
        read_at=max((a.read_at for a in activities), default=-math.inf),
        looking_up=any(opcode in LOOKUP_OPCODES for link in links for _, opcode in link.in_flight),
        unloaded_hit_at=max((a.hit_at for a in of_ranks if a.hit_at > a.read_at), default=-math.inf),
        loading_since=min(waiting_since + reading_since, default=math.inf),
        loaded_at=max((a.loaded_at for a in activities), default=-math.inf),
        replicated_at=max((a.replicated_at for a in activities), default=-math.inf),
    )


def describe_activity(requests_in_flight: int, summaries: Sequence[ActivitySummary]) -> str:
    """Returns why the links are not quiet. ``summaries`` is empty while a relay process has not reported."""
    if requests_in_flight:
        return f"{pluralize(requests_in_flight, 'request')} in flight"
    if not summaries:
        return "a relay process has not reported"
    if any(s.in_flight for s in summaries):
        return "a provider has not confirmed a change of its list of keys"
    if any(s.plain for s in summaries):
        return "a client's traffic is not understood, so its end cannot be seen"
    if any(s.is_copying or s.unfinished_traffic_at is not None for s in summaries):
        return "a client has not finished a save or load"
    return "the traffic has not paused for long enough"


def is_drained(summaries: Sequence[ActivitySummary]) -> bool:
    """Returns whether the loads of all answered lookups have ended, and no layer-wise copy is open.

    False while a lookup is in flight, for ``LOAD_SECONDS`` after a hit's last load, and for ``LATE_LOAD_SECONDS`` after
    a hit without a load. Counting keys would not tell: any number of ranks may load a key that was found once, or none.
    """
    now = min(s.taken_at for s in summaries)
    if any(s.looking_up or now < s.layerwise_until for s in summaries):
        return False

    hit_at = max(s.hit_at for s in summaries)
    hits_expire_at = hit_at + HIT_LIFE_SECONDS
    if any(s.loading_since < hits_expire_at for s in summaries):
        return False

    # A scheduler has no rank, so the load of its hit comes on another link.
    read_has_followed = any(s.read_at > hit_at for s in summaries)
    unloaded_hit_at = max(s.unloaded_hit_at for s in summaries) if read_has_followed else hit_at
    loaded_at = min(max(s.loaded_at for s in summaries), hits_expire_at)
    return now >= max(unloaded_hit_at + LATE_LOAD_SECONDS, loaded_at + LOAD_SECONDS)
