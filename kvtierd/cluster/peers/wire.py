"""The peer protocol's limits, gRPC options and protobuf conversions.

An authenticated peer may still be faulty, so numbers and strings are validated here, once for all callers.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any, TypeVar

from kvtierd.cluster.election.messages import (
    AnyMessage,
    EpochAnswer,
    EpochQuery,
    Grant,
    LeaseRefusal,
    LeaseRequest,
    Probe,
    Reason,
    Release,
    Willing,
)
from kvtierd.cluster.leadership import ClusterView, PoolRank
from kvtierd.cluster.peers.facts import (
    MAX_DISPROVED,
    MAX_FAILED_VALUES,
    MAX_INCIDENTS,
    Attempt,
    EngineFacts,
    EngineKeys,
    EnginePart,
    HostMemory,
    Incident,
    NodeFacts,
    OwnRank,
    PartRun,
    Replica,
)
from kvtierd.cluster.v1 import peers_pb2 as pb
from kvtierd.errors import ClusterError
from kvtierd.plan.shares import EngineShare

# The package and service name in peers.proto.
SERVICE = "kvtierd.v1.Peers"
_T = TypeVar("_T")
SENDER_KEY = "kvtierd-node"  # metadata: who calls, for the record when the message itself cannot be read
MAX_MESSAGE_BYTES = 256 * 1024
MAX_TEXT_CHARS = 2048
MAX_SETTINGS = 128
MAX_RANKS = 1024  # the largest world_size
MAX_HOLDERS = 64  # added ones, of a node
MAX_ENGINES = 64  # of a node
MAX_ATTEMPTS = 512  # of a node; above what ``rollout.history`` keeps for that many engines
MAX_SERVICES = 16
MAX_PROBLEMS = 8  # in a node's summary, which has at most as many notes
MAX_TIERS = 8
MAX_MODELS = 65  # of a gateway, with the row of the requests that name none
MAX_BUCKETS = 48  # of a histogram
MAX_CLASSES = 16  # of responses
MAX_CHANGED_NODES = 8  # of an outage
MAX_REQUESTS = 2**40  # in a minute, so that sums fit their fields
MAX_TOKENS = 2**50  # of a node, so that the sum of all fits its field
MAX_EPOCH = 2**53
# The longest that a standby MetaService may be asked to run. ``PERMIT_SECONDS`` in ``daemon.verbs.cluster`` must not
# exceed it, or every ``Prepare`` is refused.
MAX_PERMIT_SECONDS = 60.0
KEEPALIVE_SECONDS = 1.0  # a dead peer is found within this and the next one
PING_TIMEOUT_SECONDS = 1.0
# In a large cluster a master is pinged by hundreds; there it may take two seconds longer.
LARGE_CLUSTER = 50
LARGE_CLUSTER_KEEPALIVE_SECONDS = 3.0
# The interval at which an unchanged view is resent. Pings detect dead hosts and frozen processes; this detects a
# hung daemon whose gRPC threads still answer pings, and refreshes the view's age.
HEARTBEAT_SECONDS = 20.0
# Must stay well above ``HEARTBEAT_SECONDS``, or a healthy stream without changes counts as silent.
SILENCE_SECONDS = 50.0  # after this the stream is given up


def _milliseconds(seconds: float) -> int:
    return int(seconds * 1000)


_BOTH: tuple[tuple[str, Any], ...] = (
    ("grpc.max_receive_message_length", MAX_MESSAGE_BYTES),
    ("grpc.max_send_message_length", MAX_MESSAGE_BYTES),
    ("grpc.max_metadata_size", 8 * 1024),
)
SERVER_OPTIONS: tuple[tuple[str, Any], ...] = (
    *_BOTH,
    ("grpc.so_reuseport", 0),  # or two daemons could share the port and each get half of the calls
    ("grpc.max_concurrent_streams", 16),  # a connection
    ("grpc.server_handshake_timeout_ms", 5000),
    # Clients ping often by our own choice; by default a server takes that for abuse and disconnects.
    ("grpc.http2.max_ping_strikes", 0),
    # Followers find a dead master, so a server need not be quick in finding dead followers.
    ("grpc.keepalive_time_ms", 20_000),
    ("grpc.keepalive_timeout_ms", 5000),
    ("grpc.keepalive_permit_without_calls", 1),  # or every network outage leaves an idle connection for ever
    ("grpc.http2.ping_timeout_ms", 5000),
    ("grpc.http2.max_pings_without_data", 0),
)


def channel_options(*, max_backoff_seconds: float, keepalive_seconds: float) -> tuple[tuple[str, Any], ...]:
    """For a channel to a peer; gRPC connects again by itself, after a time with jitter that grows up to the longest."""
    return (
        *_BOTH,
        ("grpc.enable_http_proxy", 0),
        ("grpc.use_local_subchannel_pool", 1),
        ("grpc.keepalive_time_ms", _milliseconds(keepalive_seconds)),
        ("grpc.keepalive_timeout_ms", _milliseconds(PING_TIMEOUT_SECONDS)),
        ("grpc.http2.ping_timeout_ms", _milliseconds(PING_TIMEOUT_SECONDS)),
        ("grpc.http2.max_pings_without_data", 0),
        ("grpc.keepalive_permit_without_calls", 0),
        ("grpc.initial_reconnect_backoff_ms", 200),
        ("grpc.min_reconnect_backoff_ms", 2000),  # and so long an attempt may take, TLS included
        ("grpc.max_reconnect_backoff_ms", _milliseconds(max_backoff_seconds)),
        ("grpc.client_idle_timeout_ms", 60_000),
    )


def malformed(what: str) -> ClusterError:
    """A message that no kvtierd would send."""
    return ClusterError(f"a message from a peer is malformed: {what}", code="cluster.malformed")


# -- elections


def election_to_wire(message: AnyMessage) -> pb.ElectionMessage:
    """The protobuf form of a voter's message."""
    wire = pb.ElectionMessage(
        cluster=message.cluster,
        digest=message.digest,
        sender=message.sender,
        epoch=message.epoch,
        number=message.number,
    )
    if isinstance(message, Probe):
        wire.probe.incarnation = message.incarnation
        wire.probe.lease_seconds = message.lease_seconds
    elif isinstance(message, LeaseRequest):
        wire.request.incarnation = message.incarnation
        wire.request.lease_seconds = message.lease_seconds
    elif isinstance(message, Grant):
        wire.grant.idle_seconds = message.idle_seconds
    elif isinstance(message, LeaseRefusal):
        wire.refusal.reason = message.reason
        wire.refusal.holder = message.holder
        wire.refusal.remaining_seconds = message.remaining_seconds
    elif isinstance(message, Release):
        wire.release.incarnation = message.incarnation
        wire.release.successor = message.successor
    elif isinstance(message, EpochAnswer):
        wire.epoch_answer.remembers = message.remembers
        wire.epoch_answer.promise_seconds = message.promise_seconds
    # A message that is all defaults would otherwise not say what it is.
    getattr(wire, _BODIES[type(message)]).SetInParent()
    return wire


_BODIES: dict[type, str] = {
    Probe: "probe",
    Willing: "willing",
    LeaseRequest: "request",
    Grant: "grant",
    LeaseRefusal: "refusal",
    Release: "release",
    EpochQuery: "epoch_query",
    EpochAnswer: "epoch_answer",
}


def election_from_wire(wire: pb.ElectionMessage) -> AnyMessage:
    """A voter's message.

    Raises:
        ClusterError: ``cluster.malformed``.
    """
    # In the order of the fields of ``Message``, with which every message class begins.
    base = (
        text("cluster", wire.cluster),
        text("digest", wire.digest),
        text("sender", wire.sender),
        epoch("epoch", wire.epoch),
        wire.number,
    )
    body = wire.WhichOneof("body")
    if body == "probe":
        return Probe(*base, wire.probe.incarnation, seconds("lease", wire.probe.lease_seconds))
    if body == "willing":
        return Willing(*base)
    if body == "request":
        return LeaseRequest(*base, wire.request.incarnation, seconds("lease", wire.request.lease_seconds))
    if body == "grant":
        return Grant(*base, seconds("idle", wire.grant.idle_seconds))
    if body == "refusal":
        refusal = wire.refusal
        if refusal.reason not in tuple(Reason):
            raise malformed(f"{refusal.reason[:40]!r} is no reason")
        return LeaseRefusal(
            *base,
            Reason(refusal.reason),
            text("holder", refusal.holder),
            seconds("remaining", refusal.remaining_seconds),
        )
    if body == "release":
        return Release(*base, wire.release.incarnation, text("successor", wire.release.successor))
    if body == "epoch_query":
        return EpochQuery(*base)
    if body == "epoch_answer":
        answer = wire.epoch_answer
        return EpochAnswer(*base, answer.remembers, seconds("promise", answer.promise_seconds))
    raise malformed("it says nothing")


# -- views


def view_to_wire(cluster: str, view: ClusterView | None, revision: int, age_seconds: float) -> pb.View:
    """The protobuf form of a view; without one, of "I know of no master"."""
    if view is None:
        return pb.View(cluster=cluster)
    return pb.View(
        cluster=cluster,
        epoch=view.epoch,
        master=view.master,
        address=view.address,
        meta_service_url=view.meta_service_url,
        config_store_url=view.config_store_url,
        since_unix_seconds=view.since_unix_seconds,
        why=view.why[:MAX_TEXT_CHARS],
        tier_state=view.tier_state,
        tier_progress=view.tier_progress,
        tier_reason=view.tier_reason,
        endpoint_problems=view.endpoint_problems,
        saves_paused=view.saves_paused,
        served_life=view.served_life,
        revision=revision,
        age_seconds=age_seconds,
        pool_ranks=[
            pb.PoolRank(rank=r.rank, role=r.role, active=r.active, memory_bytes=r.memory_bytes)
            for r in view.pool_ranks[:MAX_RANKS]
        ],
    )


def view_from_wire(wire: pb.View) -> ClusterView | None:
    """The view; ``None`` when the sender knows of no master. Its revision and age stay where they are.

    Raises:
        ClusterError: ``cluster.malformed``.
    """
    if wire.epoch == 0:
        return None
    seconds("age", wire.age_seconds)
    if len(wire.pool_ranks) > MAX_RANKS:
        raise malformed(f"a view with {len(wire.pool_ranks)} ranks")
    # A master may count on from a revision that it receives, so the bound leaves room in the uint64.
    if not wire.master or wire.revision > 2**62:
        raise malformed("a view without a master, or with an impossible revision")
    return ClusterView(
        epoch=epoch("epoch", wire.epoch),
        master=text("master", wire.master),
        address=text("address", wire.address),
        meta_service_url=text("meta_service_url", wire.meta_service_url),
        config_store_url=text("config_store_url", wire.config_store_url),
        since_unix_seconds=seconds("since", wire.since_unix_seconds),
        why=text("why", wire.why),
        tier_state=text("tier_state", wire.tier_state),
        tier_progress=text("tier_progress", wire.tier_progress),
        tier_reason=text("tier_reason", wire.tier_reason),
        endpoint_problems=tuple(
            text("problem", problem) for problem in wire.endpoint_problems[:MAX_PROBLEMS]
        ),
        saves_paused=wire.saves_paused,
        served_life=text("served_life", wire.served_life),
        pool_ranks=tuple(
            PoolRank(r.rank, text("role", r.role), r.active, r.memory_bytes) for r in wire.pool_ranks
        ),
    )


# -- facts


def facts_to_wire(facts: NodeFacts) -> pb.NodeFacts:
    """The protobuf form of what a node says of itself."""
    return pb.NodeFacts(
        node=facts.node,
        version=facts.version,
        memcache_version=facts.memcache_version,
        hash_seed=facts.hash_seed,
        world_size=facts.world_size,
        protocol=facts.protocol,
        settings_digest=facts.settings_digest,
        role=facts.role,
        epoch=facts.epoch,
        master=facts.master,
        uptime_seconds=facts.uptime_seconds,
        endpoint_life=facts.endpoint_life,
        survivors_missing=facts.survivors_missing,
        clean_epoch=facts.clean_epoch,
        memory=None if facts.memory is None else _memory_to_wire(facts.memory),
        ranks=[pb.OwnRank(rank=r.rank, unit=r.unit) for r in facts.ranks[:MAX_RANKS]],
        engines=[
            pb.EngineIdentity(
                unit=e.unit,
                group=e.group,
                hash_seed=e.hash_seed,
                model=e.model[:MAX_TEXT_CHARS],
                block_tokens=e.block_tokens,
            )
            for e in facts.engines[:MAX_ENGINES]
        ],
        busy_groups=facts.busy_groups[:MAX_ENGINES],
        engine_parts=[_part_to_wire(part) for part in facts.engine_parts[:MAX_ENGINES]],
        engine_keys=[_keys_to_wire(keys) for keys in facts.engine_keys[:MAX_ENGINES]],
        part_runs=[_run_to_wire(run) for run in facts.part_runs[:MAX_ENGINES]],
        shared_settings=facts.shared_settings,
        max_rank_bytes=facts.max_rank_bytes,
        members_run=facts.members_run,
        meta_runs=facts.meta_runs,
        farewell=facts.farewell,
        why_crash_purges=facts.why_crash_purges,
        attempts=[_attempt_to_wire(attempt) for attempt in facts.attempts],
        takes_turns=facts.takes_turns,
        disproved_attempts=facts.disproved_attempts,
        replicas=[pb.Replica(**replica._asdict()) for replica in facts.replicas[:MAX_ENGINES]],
        linked_ranks=facts.linked_ranks[:MAX_RANKS],
        follower_halts={
            unit: why[:MAX_TEXT_CHARS] for unit, why in list(facts.follower_halts.items())[:MAX_ENGINES]
        },
        incidents=[_incident_to_wire(incident) for incident in facts.incidents],
    )


def _attempt_to_wire(attempt: Attempt) -> pb.Attempt:
    return pb.Attempt(
        id=attempt.id,
        unit=attempt.unit,
        stage=attempt.stage,
        services=attempt.services,
        revision=attempt.revision,
        change=attempt.change,
        cause=attempt.cause,
        serves_with=attempt.serves_with,
        values=attempt.values,
        turns_clients_away=attempt.turns_clients_away,
        earlier_values=attempt.earlier_values,
    )


def _part_to_wire(part: EnginePart) -> pb.EnginePart:
    return pb.EnginePart(unit=part.unit, state=part.state, pool_ready=part.pool_ready)


def _keys_to_wire(keys: EngineKeys) -> pb.EngineKeys:
    return pb.EngineKeys(**keys._asdict())


def _run_to_wire(run: PartRun) -> pb.PartRun:
    return pb.PartRun(
        unit=run.unit,
        instance=run.instance,
        running=run.running,
        state=run.state,
        reason=run.reason,
        partners=run.partners,
        options=run.options,
        weights=run.weights,
        asks=run.asks,
        order=run.order,
        order_number=run.order_number,
    )


def _incident_to_wire(incident: Incident) -> pb.Incident:
    return pb.Incident(
        plugin=incident.plugin,
        weights=incident.weights,
        cause=incident.cause,
        number=incident.number,
        opened_by=incident.opened_by,
        healed=incident.healed,
        suspects=dict(list(incident.suspects.items())[:MAX_ENGINES]),
        hands_over=incident.hands_over,
    )


def _share_to_wire(share: EngineShare) -> pb.EngineShare:
    return pb.EngineShare(
        unit=share.unit,
        ranks=share.ranks,
        dram_bytes=share.dram_bytes,
        min_bytes=share.min_bytes,
        max_bytes=share.max_bytes,
        ceiling_bytes=share.ceiling_bytes,
        step_bytes=share.step_bytes,
        group=share.group,
        serving=share.serving,
    )


def _memory_to_wire(memory: HostMemory) -> pb.HostMemory:
    return pb.HostMemory(
        available_bytes=memory.available_bytes,
        total_bytes=memory.total_bytes,
        headroom_bytes=memory.headroom_bytes,
        # A master before 0.3 would ask for a pool holder.
        room_bytes=0 if memory.shares else memory.room_bytes,
        holders=memory.holders[:MAX_HOLDERS],
        shares=[_share_to_wire(share) for share in memory.shares[:MAX_ENGINES]],
        shares_room_bytes=(memory.room_bytes or 0) if memory.shares else 0,
    )


def facts_from_wire(wire: pb.NodeFacts) -> NodeFacts:
    """The facts that a node reports about itself.

    Raises:
        ClusterError: ``cluster.malformed``.
    """
    return NodeFacts(
        node=text("node", wire.node),
        version=text("version", wire.version),
        memcache_version=text("memcache_version", wire.memcache_version),
        hash_seed=text("hash_seed", wire.hash_seed),
        world_size=wire.world_size,
        protocol=text("protocol", wire.protocol),
        settings_digest=text("settings_digest", wire.settings_digest),
        role=text("role", wire.role),
        epoch=epoch("epoch", wire.epoch),
        master=text("master", wire.master),
        uptime_seconds=seconds("uptime", wire.uptime_seconds),
        endpoint_life=text("endpoint_life", wire.endpoint_life),
        survivors_missing=wire.survivors_missing,
        clean_epoch=epoch("clean_epoch", wire.clean_epoch),
        memory=_memory_from_wire(wire.memory) if wire.HasField("memory") else None,
        ranks=tuple(OwnRank(r.rank, text("unit", r.unit)) for r in bounded("ranks", wire.ranks, MAX_RANKS)),
        engines=tuple(
            EngineFacts(
                text("unit", e.unit),
                text("group", e.group),
                text("hash_seed", e.hash_seed) if e.HasField("hash_seed") else None,
                text("model", e.model),
                e.block_tokens if e.HasField("block_tokens") else None,
            )
            for e in bounded("engines", wire.engines, MAX_ENGINES)
        ),
        busy_groups=tuple(text("group", g) for g in bounded("busy groups", wire.busy_groups, MAX_ENGINES)),
        engine_parts=tuple(
            EnginePart(text("unit", p.unit), text("state", p.state), p.pool_ready)
            for p in bounded("engine parts", wire.engine_parts, MAX_ENGINES)
        ),
        engine_keys=tuple(
            EngineKeys(*(text(name, getattr(keys, name)) for name in EngineKeys._fields))
            for keys in bounded("engine keys", wire.engine_keys, MAX_ENGINES)
        ),
        part_runs=tuple(map(_run_from_wire, bounded("runs of parts", wire.part_runs, MAX_ENGINES))),
        shared_settings={
            text("key", key): text("value", value)
            for key, value in bounded("shared settings", list(wire.shared_settings.items()), MAX_SETTINGS)
        },
        max_rank_bytes=wire.max_rank_bytes,
        members_run=wire.members_run,
        meta_runs=wire.meta_runs,
        farewell=text("farewell", wire.farewell),
        why_crash_purges=text("why_crash_purges", wire.why_crash_purges)
        if wire.HasField("why_crash_purges")
        else None,
        attempts=tuple(
            _attempt_from_wire(wire.node, attempt)
            for attempt in bounded("attempts", wire.attempts, MAX_ATTEMPTS)
        ),
        takes_turns=wire.takes_turns,
        disproved_attempts=tuple(
            text("id", name) for name in bounded("disproved attempts", wire.disproved_attempts, MAX_DISPROVED)
        ),
        linked_ranks=tuple(bounded("linked ranks", wire.linked_ranks, MAX_RANKS)),
        follower_halts={
            text("unit", unit): text("halt", why)
            for unit, why in bounded("halted followers", list(wire.follower_halts.items()), MAX_ENGINES)
        },
        replicas=tuple(
            Replica(
                text("unit", replica.unit),
                _services_from_wire(replica.services),
                replica.serving,
                text("name", replica.served_name),
                text("role", replica.role),
                replica.has_process,
                replica.runs_old,
            )
            for replica in bounded("replicas", wire.replicas, MAX_ENGINES)
        ),
        incidents=tuple(map(_incident_from_wire, bounded("incidents", wire.incidents, MAX_INCIDENTS))),
    )


def _attempt_from_wire(node: str, wire: pb.Attempt) -> Attempt:
    return Attempt(
        id=text("id", wire.id),
        node=node,
        unit=text("unit", wire.unit),
        stage=text("stage", wire.stage),
        services=_services_from_wire(wire.services),
        revision=text("revision", wire.revision),
        change=text("change", wire.change),
        cause=text("cause", wire.cause),
        serves_with=text("serves_with", wire.serves_with),
        turns_clients_away=wire.turns_clients_away,
        values=_values_from_wire(wire.values),
        earlier_values=_values_from_wire(wire.earlier_values),
    )


def _values_from_wire(values: Mapping[str, str]) -> dict[str, str]:
    pairs = bounded("values", list(values.items()), MAX_FAILED_VALUES)
    return {text("key", key): text("value", value) for key, value in pairs}


def _services_from_wire(services: Sequence[str]) -> tuple[str, ...]:
    return tuple(text("service", name) for name in bounded("services", services, MAX_SERVICES))


def _incident_from_wire(wire: pb.Incident) -> Incident:
    suspects = bounded("suspects", list(wire.suspects.items()), MAX_ENGINES)
    return Incident(
        plugin=text("plugin", wire.plugin),
        weights=text("weights", wire.weights),
        cause=text("cause", wire.cause),
        number=epoch("number", wire.number),
        opened_by=text("opened_by", wire.opened_by),
        healed=wire.healed,
        suspects={text("unit", unit): text("instance", instance) for unit, instance in suspects},
        hands_over=wire.hands_over,
    )


def _run_from_wire(wire: pb.PartRun) -> PartRun:
    texts = ("unit", "instance", "state", "reason", "options", "weights", "asks", "order")
    partners = bounded("partners", list(wire.partners.items()), MAX_RANKS)
    return PartRun(
        running=wire.running,
        partners={text("node", name): text("instance", instance) for name, instance in partners},
        # The bound leaves room in the uint64 for later orders.
        order_number=min(wire.order_number, 2**62),
        **{name: text(name, getattr(wire, name)) for name in texts},
    )


def _memory_from_wire(wire: pb.HostMemory) -> HostMemory:
    return HostMemory(
        wire.available_bytes,
        wire.total_bytes,
        wire.headroom_bytes,
        # ``_memory_to_wire`` puts the room in one of the two fields, and 0 in the other.
        wire.room_bytes + wire.shares_room_bytes if wire.HasField("room_bytes") else None,
        tuple(text("holder", h) for h in bounded("holders", wire.holders, MAX_HOLDERS)),
        tuple(map(_share_from_wire, bounded("shares", wire.shares, MAX_ENGINES))),
    )


def _share_from_wire(wire: pb.EngineShare) -> EngineShare:
    return EngineShare(
        text("unit", wire.unit),
        max(1, wire.ranks),
        wire.dram_bytes,
        wire.min_bytes,
        wire.max_bytes,
        wire.ceiling_bytes,
        max(1, wire.step_bytes),
        text("group", wire.group),
        wire.serving,
    )


def checked_summary(wire: pb.NodeSummary) -> pb.NodeSummary:
    """Validates a node's summary. Raises ``ClusterError`` ``cluster.malformed``."""
    for problem in bounded("problems", wire.problems, MAX_PROBLEMS):
        text("problem", problem)
    for note in bounded("notes", wire.notes, MAX_PROBLEMS):
        text("note", note)
    for engine in bounded("engines", wire.engines, MAX_ENGINES):
        for name in ("unit", "model", "role", "weights", "weights_digest", "image", "image_digest"):
            text(name, getattr(engine, name))
        for option, digest in engine.options.items():
            text("option", option)
            if not digest:
                raise malformed("an option without a digest")
    for tier in bounded("tiers", wire.tiers, MAX_TIERS):
        if max(tier.query_tokens, tier.hit_tokens) > MAX_TOKENS:
            raise malformed("an impossible number of tokens")
    checked_traffic(wire.gateway_traffic)
    checked_traffic(wire.engine_traffic)
    return wire


def checked_traffic(wire: pb.Traffic) -> pb.Traffic:
    """Validates a node's figures of its clients. Raises ``ClusterError`` ``cluster.malformed``."""
    for row in bounded("models", wire.models, MAX_MODELS):
        text("model", row.model)
        bounded("classes", list(row.responses), MAX_CLASSES)
        bounded("buckets", row.ttft_counts, MAX_BUCKETS)
        is_too_many = max((0, *row.responses.values(), *row.ttft_counts)) > MAX_REQUESTS
        if is_too_many or len(row.ttft_counts) != len(row.ttft_bounds_seconds):
            raise malformed("an impossible number of requests")
        if max(row.engines, row.ready_engines) > MAX_RANKS * MAX_ENGINES:
            raise malformed("an impossible number of engines")
    for outage in bounded("outages", wire.outages, MAX_MODELS):
        seconds("the age of a change", outage.change_age_seconds)
        for line in (outage.model, outage.failure, outage.text):
            text("outage", line)
        for name in bounded("nodes", outage.changed_nodes, MAX_CHANGED_NODES):
            text("node", name)
    return wire


# -- checks


def text(what: str, value: str) -> str:
    """A text of sensible length that has no control characters in it: it may end up on a terminal."""
    if len(value) > MAX_TEXT_CHARS or not value.isprintable():
        raise malformed(f"{what} is too long, or not printable")
    return value


def bounded(what: str, values: Sequence[_T], limit: int) -> Sequence[_T]:
    """Validates the length of a repeated field."""
    if len(values) > limit:
        raise malformed(f"{len(values)} {what}")
    return values


def seconds(what: str, value: float) -> float:
    """A time that is a number, and not negative."""
    if not math.isfinite(value) or value < 0:
        raise malformed(f"{what} of {value} seconds")
    return value


def epoch(what: str, value: int) -> int:
    """An epoch that leaves room for later ones."""
    if value > MAX_EPOCH:
        raise malformed(f"{what} {value}")
    return value


def permitted(what: str, value: float) -> float:
    """Validates the duration of a permit from another node."""
    if not 0.0 < seconds(what, value) <= MAX_PERMIT_SECONDS:
        raise malformed(f"{what} = {value}")
    return value
