"""Sends a client to its next link without losing a call. Pure; ``link`` explains the terms and states.

A FIN sends the client to the next server: it dials and registers again within milliseconds.
The FIN races with the client's threads. One that begins a call at that moment may take a sequence number for a request
that never gets out, and then waits 60 s (seen in 3 of 4 runs with four busy threads). So a cut has these steps:

1. LEAVING waits until the client is quiet.
2. If it never is, HOLDING holds its requests until all of its threads wait. A thread that waits begins no call.
3. The FIN is sent. The answers are carried, since they would wake the threads at the very moment of the FIN.
4. LEFT reads the requests that crossed the FIN, and carries their answers too (``ClientProcess.carry_answer``).
5. The next link wakes the callers whose numbers have never arrived (``SequenceTracker``).

**The client is layer-wise.** A cut takes two more precautions:

- A save or load copies for a whole forward pass without a frame. An ORPHAN is not cut meanwhile, since the end
  of the copy would fail while the client has no link.
- Step 5 can only answer with an error, since the kind of the request is unknown, and that ends a layer-wise engine.
  So if a lookup is likely to come, the FIN waits until it is held. A stopping endpoint does the same, and leaves the
  answer to its successor in the state file.
"""

from kvtierd.endpoint.relay import routing
from kvtierd.endpoint.relay.actions import (
    Action,
    DropServer,
    FinishClient,
    LinkState,
    Mode,
)
from kvtierd.endpoint.relay.link_context import LinkContext
from kvtierd.memcache.framing import Frame


def leave_if_quiet(link: LinkContext, now: float) -> list[Action]:
    """Sends the FIN and drops the server if the client is quiet, or begins HOLDING if that takes too long.

    Does neither while a layer-wise client's call is expected. In mode HOLD, first answers the held requests that are
    about to expire.
    """
    if _expects_call(link, now):
        link.state_since = now  # this wait does not count towards ``force_after``
        return []
    actions: list[Action] = []
    if link.mode is Mode.HOLD:
        # What would expire between two links is answered now. That moves ``client_spoke_at``.
        actions += routing.expire_held(link, now, early_seconds=link.times.reconnect)
        quiet_since = link.client_spoke_at
    else:
        quiet_since = max(link.client_spoke_at, link.state_since)
    is_idle = not link.in_flight and not link.owes_replication
    if is_idle and now - quiet_since >= link.times.quiet_gap:
        actions += leave(link, now)
    elif now - link.state_since >= link.times.force_after:
        link.enter_state(LinkState.HOLDING, now)
    return actions


def _expects_call(link: LinkContext, now: float) -> bool:
    """Returns whether the FIN should wait for the next call of a layer-wise client.

    A cut waits only if the client has looked up keys a moment ago, and not yet since. A shutdown waits for
    ``LinkTimes.last_call``, unless the client has left the pool. False in mode HOLD, and if the link carries no
    answers.
    """
    if link.mode is Mode.HOLD or not link.carries_answers:
        return False
    if link.shutdown_at is not None:
        return now < link.shutdown_at + link.times.last_call and not link.client.left
    queried_at = link.accounting.activity.queried_at
    queried_recently = queried_at > now - link.times.next_query
    queried_while_leaving = queried_at > link.state_since
    return queried_recently and not queried_while_leaving


def leave(link: LinkContext, now: float) -> list[Action]:
    """Enters LEFT, and returns the actions that send the client the FIN and drop the server.

    Pending requests get their misses just before the FIN, or are carried to the client's next link.
    """
    link.client.detach_link(link)
    if link.carries_loads:
        carry_requests(link, link.requests.take_held_loads(), now)
    else:
        for load in link.requests.take_held_loads():
            link.requests.hold(*load)  # to be answered with the others
    if not link.carries_answers:
        actions = link.send_answers(link.requests.take_as_misses())
    else:
        actions = []
        if link.mode is Mode.HOLD:
            carry_requests(link, link.requests.take_held(), now)
        for answer in link.requests.take_as_misses():
            link.client.carry_answer(answer, now)
    actions.append(FinishClient())
    if link.has_server:
        actions.append(DropServer())
        link.has_server = False
    link.enter_state(LinkState.LEFT, now)
    return actions


def carry_requests(link: LinkContext, requests: list[tuple[Frame, int, float]], now: float) -> None:
    """Queues the requests for the client's next link, and notes the time if the client has no live link."""
    link.client.carried_requests += requests
    if requests and link.client.deliver is None:
        link.client.carried_since = now
