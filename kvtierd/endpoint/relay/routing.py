"""Decides whether a client's request is forwarded, held or answered with a miss. Pure; ``link`` explains the terms.

**Loads wait.** An engine that was told of a hit may fail, or compute with wrong KV, if the load misses. So unless the
client is known to recompute, a load gets no miss while this server or its planned successor may answer, up to a deadline.
"""

import math

from kvtierd.endpoint.relay.accounting import (
    FORWARDED,
)
from kvtierd.endpoint.relay.actions import (
    LOAD_SECONDS,
    Action,
    LinkState,
    Mode,
    SendServer,
)
from kvtierd.endpoint.relay.in_flight import URGENT_OPCODES, make_miss
from kvtierd.endpoint.relay.link_context import LinkContext
from kvtierd.memcache import framing
from kvtierd.memcache.framing import Frame, Opcode

_BATCH_UPDATE = int(Opcode.BATCH_UPDATE)
_BATCH_QUERY = int(Opcode.BATCH_QUERY)


def handle_data_request(link: LinkContext, frame: Frame, key_count: int, now: float) -> list[Action]:
    """Holds a lookup, read or write, forwards it, or answers it with a miss, as state and mode demand.

    HOLD, HOLDING and QUIESCE with a server hold the request. Paused saves and new work in DRAIN miss. If data cannot
    pass, only a load that may still succeed is held. The call that a LEAVING link awaits begins HOLDING.
    """
    if link.state is LinkState.LEAVING and link.carries_answers:
        orphan_looks_up = frame.opcode == _BATCH_QUERY and not link.has_server
        if orphan_looks_up or link.shutdown_at is not None:
            # This is the call that ``reconnect._expects_call`` waited for: the FIN is safe while it is held.
            link.enter_state(LinkState.HOLDING, now)
    mode_holds = link.mode is Mode.HOLD or (link.mode is Mode.QUIESCE and link.has_server)
    if mode_holds or link.state is LinkState.HOLDING:
        return hold_request(link, frame, key_count, now)
    is_paused_save = link.saves_paused and frame.opcode in framing.WRITE_OPCODES
    if is_paused_save or (link.mode is Mode.DRAIN and _begins_work(link, frame, now)):
        return [link.send_answer(make_miss(frame, key_count))]
    if link.relays_data:
        return forward_request(link, frame, key_count, now)
    if is_protected_load(link, frame, now) and _can_load_succeed(link, now):
        return hold_request(link, frame, key_count, now)
    return [link.send_answer(make_miss(frame, key_count))]


def _begins_work(link: LinkContext, frame: Frame, now: float) -> bool:
    """Returns whether a request leads to a new load or layer-wise save.

    BATCH_QUERY is both the lookup of a layer-wise scheduler and a part of its worker's load, and an engine with
    one rank has both in one process. So a client with a rank may go on until it is between two loads.
    """
    if frame.opcode == _BATCH_QUERY and link.client.has_rank:
        activity = link.accounting.activity
        loading = activity.hit_at > activity.read_at or now < link.layerwise_until
        hit_during_drain = activity.hit_at > link.mode_since
        earlier_hits_had_time = now > link.mode_since + LOAD_SECONDS
        return not loading and hit_during_drain and earlier_hits_had_time
    if frame.opcode in framing.LOOKUP_OPCODES:
        return True
    is_write = frame.opcode in framing.WRITE_OPCODES
    return is_write and framing.begins_layerwise_copy(frame.opcode, frame.raw)


def hold_request(link: LinkContext, frame: Frame, key_count: int, now: float) -> list[Action]:
    """Adds the request to the link's held loads or other held requests, and returns no actions."""
    if is_protected_load(link, frame, now):
        link.requests.hold_load(frame, key_count, now)
    else:
        link.requests.hold(frame, key_count, now)
    return []


def forward_request(link: LinkContext, frame: Frame, key_count: int, now: float) -> list[Action]:
    """Returns the actions that send the request, or that answer with a miss if the server is lost or silent.

    Waiting loads and the ends of copies go to a silent server all the same. Without a server, HOLDING holds the
    request.
    """
    if not link.has_server:
        if link.state is LinkState.HOLDING:
            return hold_request(link, frame, key_count, now)
        return [link.send_answer(make_miss(frame, key_count))]
    if link.silent and frame.opcode in URGENT_OPCODES and not _is_waiting_load(link, frame):
        answer = link.send_answer(make_miss(frame, key_count))
        finishes = frame.opcode == _BATCH_UPDATE or framing.count_finished_keys(frame.opcode, frame.raw)
        if finishes and link.requests.mark_abandoned(frame.sequence, frame.opcode):
            return [SendServer(frame.raw), answer]  # it ends what the server has begun
        return [answer]
    link.accounting.record(FORWARDED, frame.raw, now)
    return [SendServer(frame.raw)]


def expire_held(link: LinkContext, now: float, early_seconds: float = 0.0) -> list[Action]:
    """Answers all held requests with misses once the oldest has waited long enough, which briefly delays a FIN.

    ``early_seconds`` shortens that wait. Held loads stay.
    """
    held = link.requests.held
    if not held:
        return []
    _, _, held_since = held[0]
    if now - held_since < link.times.hold - early_seconds:
        return []
    # The misses wake callers, and a client that is reconnecting fails their next calls at once. So the
    # client counts as speaking for a little longer, which delays the FIN until its next call is held.
    link.client_spoke_at = now + link.times.next_call
    return [
        link.send_answer(make_miss(frame, key_count)) for frame, key_count, _ in link.requests.take_held()
    ]


def _is_waiting_load(link: LinkContext, frame: Frame) -> bool:
    """Returns whether the request is part of a load, of a client whose loads wait for a silent server."""
    has_rank = bool(link.client.has_rank)
    return link.loads_wait and framing.is_part_of_load(frame.opcode, frame.raw, has_rank=has_rank)


def is_protected_load(link: LinkContext, frame: Frame, now: float) -> bool:
    """Returns whether a request that cannot be forwarded is held as a load.

    True for each part of a load if the client's loads wait, except for the end of a copy and a BATCH_QUERY in a planned
    pause.
    """
    if frame.opcode == _BATCH_QUERY and now < link.client.planned_pause_until:
        return False  # the drain has ended between two loads, so this is a lookup; see ``_begins_work``
    # The end of a copy means something only to the server that has granted it.
    return _is_waiting_load(link, frame) and not framing.finishes_read(frame.opcode, frame.raw)


def _can_load_succeed(link: LinkContext, now: float) -> bool:
    """Returns whether this server or its planned successor may still answer a load.

    Not after a crash, under a master that was deposed, or since a load has waited in vain.
    """
    has_waited_in_vain = link.gave_up_at > link.accounting.activity.read_at
    if has_waited_in_vain:
        return False  # ranks can stay stale for good, and each load would then wait in full
    if link.has_server and link.mode is not Mode.RECOVER:
        return link.loads_wait
    return link.carries_loads and now < link.client.planned_pause_until


def update_planned_pause(link: LinkContext, now: float) -> None:
    """Extends the client's ``planned_pause_until`` in QUIESCE and HOLD, and clears it once a server serves.

    The pause outlasts its mode and this link, since a slow switchover ends like a recovery.
    """
    if link.mode in (Mode.QUIESCE, Mode.HOLD):
        link.client.planned_pause_until = now + link.times.load_wait
    elif link.mode is not Mode.RECOVER and link.has_server:
        link.client.planned_pause_until = -math.inf


def review_held_loads(link: LinkContext, now: float) -> list[Action]:
    """Forwards each held load if data can pass, keeps it while it may succeed, or answers it with a miss.

    No load is kept beyond ``LinkTimes.load_wait``. Does nothing outside RELAY and ORPHAN.
    """
    if link.state not in (LinkState.RELAY, LinkState.ORPHAN):
        return []  # ``reconnect.leave`` passes them to the next link
    actions: list[Action] = []
    for frame, key_count, since in link.requests.take_held_loads():
        overdue = now >= since + link.times.load_wait
        if link.relays_data:
            actions += forward_request(link, frame, key_count, now)
        elif _can_load_succeed(link, now) and not overdue:
            link.requests.hold_load(frame, key_count, since)
        else:
            pause_is_overdue = since < link.client.planned_pause_until <= now
            if overdue or pause_is_overdue:
                link.client.counters.overdue_loads += 1
                link.gave_up_at = now
            actions.append(link.send_answer(make_miss(frame, key_count)))
    return actions
