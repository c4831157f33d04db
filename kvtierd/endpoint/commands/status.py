"""Builds the reply to the "status" command."""

import dataclasses
import time
from typing import TYPE_CHECKING, Any

from kvtierd import __version__
from kvtierd.base.tasks import repeated_failures
from kvtierd.endpoint.connect.process_lookup import is_alive
from kvtierd.endpoint.relay.actions import LinkState
from kvtierd.endpoint.relay.link import Link
from kvtierd.endpoint.targets import PeerTarget, target_dict

if TYPE_CHECKING:
    from kvtierd.endpoint.service import EndpointService

PROTOCOL = 2  # the version of the control protocol
REPLAY_GAP_SECONDS = 10.0  # a replay without a request for so long has stalled


def build_status(service: EndpointService) -> dict[str, Any]:
    """Returns the endpoint's status, after dropping ended processes from the survivors.

    - ``protocol``: 2; ``version``: the release whose code this process runs.
    - ``mode``, ``mode_reason``, ``quiesced``, ``quarantined``, ``admission``.
    - ``target``: as in the configuration, null without a master; ``epoch``: the assigned one, 0 before the first;
      ``epoch_seen``: the highest known; ``deposed``: this host's MetaService was master and a higher epoch has begun;
      ``suspended``: there is no master, and existing links are kept.
    - ``backend`` {reachable, reachable_since_unix_seconds, last_error, handshake_timed_out, deaths, life}: ``life`` is
      the instance id of the MetaService process, the same on all nodes.
    - ``survivors`` {expected, back}: processes that had joined, still run and can come back, and how many of them have a
      link to the present MetaService and have replayed their keys; ``stranded``: fenced ones, which have to be restarted.
    - ``connections``, ``waiting``, ``orphans`` (links without a MetaService), ``silent`` (links whose MetaService says
      nothing), ``plain_relay`` {count, reasons}, ``refused``, ``started_unix_seconds``.
    - ``outbound`` {peer, address, refused}: the hop this endpoint takes, and why the other side said no the last time; null
      without one.
    - "inbound" {listen, listen_error, links, refused {reason: count}, peers: [{name, address, links, links_total,
      bytes_from, bytes_to, refused {reason: count}, last_seen_unix_seconds}], relay_processes: [{pid, meta_links,
      requests}], relay_failures}: links that come from peers. Without relay processes the endpoint carries them.
    - ``tls`` {loaded_unix_seconds, problem}, null without.
    - ``clients``: a list of ``ClientProcess.as_dict``, connected ones first; ``back``: it has a link to the present
      MetaService; and ``totals`` in the same counters.
    - ``access_log_bytes``: all that was written to the ``access_log``.
    - ``failing_tasks``: [{name, count, error, at_seconds}]: its background work that keeps failing.
    - ``drains``: how many are in force; ``overdue_drains``: how many have passed their deadline; ``waiting_loads``: links
      on which a load waits for the MetaService.
    - ``draining_seconds``: for how long drains have been in force without a break; ``saves_paused_seconds``: for how much
      longer at most saves get misses.
    - ``gate`` {on, off_reason, was_overloaded, load, in_doubt, doubt_reason, has_seen_ssds, keys, ranks, replaying,
      outdated_lists, and the ``GateCounters``}: the reuse gate, which works on the master. ``ranks``: those whose
      providers have a link; ``load``: of the endpoint's thread, from 0 to 1.
    - ``replaying``: this node's providers whose replay is advancing; ``awaiting_store``: those that have dialled the
      config store and have no answer yet.
    """
    state = service.state
    # This changes the state on purpose: the daemon must not wait for survivors that have ended.
    state.clients.forget_ended(is_alive)
    now = time.monotonic()
    links = service.links()
    plain = [link for _, link in links if link.state is LinkState.PLAIN]
    back = {id(c.client) for c, _ in links if c.server is not None}
    returned = {id(c.client) for c, link in links if c.server is not None and not _is_replaying(link)}
    joined = state.clients.survivors()
    survivors = [client for client in joined if not client.fenced]
    rows = sorted(state.clients, key=lambda c: (-c.links, c.connected_unix_seconds))
    return {
        "protocol": PROTOCOL,
        "version": __version__,
        "mode": state.ordered_mode.value,
        "mode_reason": state.order_reason,
        "quiesced": state.quiesced,
        "quarantined": state.quarantined,
        "admission": state.admission.value,
        "target": None if state.suspended else target_dict(state.target),
        "epoch": state.epochs.assigned,
        "epoch_seen": state.epochs.seen,
        "deposed": state.epochs.is_outdated and not isinstance(state.target, PeerTarget | None),
        "suspended": state.suspended,
        "backend": state.meta.as_dict(),
        "survivors": {
            "expected": len(survivors),
            "back": sum(id(c) in returned and not c.ranks_stale for c in survivors),
        },
        "stranded": len(joined) - len(survivors),
        "connections": service.connection_count,
        "waiting": service.admission_control.waiting,
        "orphans": sum(c.server is None for c, _ in links),
        "silent": sum(link.silent for _, link in links),
        "plain_relay": {
            "count": len(plain),
            "reasons": sorted({link.plain_reason for link in plain})[:8],
        },
        "gate": state.gate.as_dict() | {"load": service.gate.load.load},
        "replaying": sum(_is_replay_advancing(link) for c, link in links if c.server is not None),
        "awaiting_store": service.providers_awaiting_store,
        "drains": len(state.drains),
        "draining_seconds": 0.0 if state.draining_since is None else now - state.draining_since,
        "saves_paused_seconds": max(0.0, state.gate.lost_leases.expire_at - now)
        if service.gate.pauses_saves
        else 0.0,
        "overdue_drains": service.overdue_drains,
        "waiting_loads": sum(link.has_waiting_load(now) for _, link in links),
        "refused": service.refused,
        "failing_tasks": [dataclasses.asdict(failure) for failure in repeated_failures()],
        "started_unix_seconds": service.started_unix_seconds,
        "outbound": _outbound_status(service),
        "inbound": service.peer_listener.as_dict(),
        "tls": None if service.certificates is None else service.certificates.as_dict(),
        # A dead process's config-store connection stays until the MetaService releases it.
        "clients": [
            row | {"connected": row["connected"] and is_alive(client.identity), "back": id(client) in back}
            for client, row in ((client, client.as_dict()) for client in rows)
        ],
        "totals": state.clients.totals().as_dict(),
        "access_log_bytes": service.access_log.written_bytes,
    }


def _is_replaying(link: Link) -> bool:
    """Returns whether the link is a provider's parsed link whose registration is not complete."""
    return link.client.provider and link.state is not LinkState.PLAIN and not link.is_registered


def _is_replay_advancing(link: Link) -> bool:
    """Returns whether an unfinished replay has sent a request within ``REPLAY_GAP_SECONDS``."""
    return _is_replaying(link) and time.monotonic() < link.activity.registering_at + REPLAY_GAP_SECONDS


def _outbound_status(service: EndpointService) -> dict[str, Any] | None:
    """Returns the master's name, address and last refusal; ``None`` unless the target is a peer."""
    target = service.state.target
    if not isinstance(target, PeerTarget):
        return None
    peer = service.config.find_peer(target.peer)
    return {
        "peer": target.peer,
        "address": None if peer is None else str(peer.address),
        "refused": service.dialer.last_refusal,
    }
