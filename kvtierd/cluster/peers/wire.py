"""The peer protocol's limits, gRPC options and protobuf conversions.

An authenticated peer may still be faulty, so numbers and strings are validated here, once for all callers.
"""

from __future__ import annotations

import dataclasses
import functools
import math
from collections.abc import Mapping, Sequence
from typing import Any, TypeVar

from kvtierd.base.problems import ProblemKind
from kvtierd.cluster.election.messages import (
    AnyMessage,
    EpochAnswer,
    EpochQuery,
    Grant,
    LeaseRefusal,
    LeaseRequest,
    PreVoteGranted,
    Probe,
    Release,
    VoteRefusalReason,
)
from kvtierd.cluster.leadership import ClusterView, PoolRank
from kvtierd.cluster.peers.facts import (
    MAX_DISPROVED,
    MAX_FAILED_VALUES,
    MAX_INCIDENTS,
    MAX_PROOF_CHARS,
    Attempt,
    EngineFacts,
    EngineKeys,
    EnginePart,
    HostMemory,
    Incident,
    NodeFacts,
    OwnRank,
    PartRun,
    PlacedEngine,
    ProofFacts,
    Replica,
)
from kvtierd.cluster.peers.marks import (
    MAX_MARK_CHARS,
    MAX_MARK_MODELS,
    MAX_MARK_NUMBER,
    MaintenanceMark,
    ServedModel,
)
from kvtierd.cluster.v1 import peers_pb2 as pb
from kvtierd.errors import ClusterError
from kvtierd.plan.network.closed_ports import PortFacts
from kvtierd.plan.shares import EngineShare
from kvtierd.plan.unit_memory import UnitMemory
from kvtierd.settings.engine import MAX_NETWORKS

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
MAX_ATTEMPTS = 512  # of a node; above what ``rollout.records`` keeps for that many engines
MAX_CLOSED_PORTS = 256  # of a node: its engines and their ranks
MAX_ADDRESSES = 64  # of a node
MAX_PLACED_ENGINES = 256  # in the settings of a node
MAX_PLACEMENTS = 1024  # the names in the ``nodes`` of all those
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

PEER_PROBLEM = ProblemKind(
    "cluster.peer-problem", "A node of the previous release reports a problem without a code."
)
# 0.6.0 misjudges a node that omits these, or ``why_crash_purges``, ``max_rank_bytes`` or ``EngineKeys.version``.
_CONSTANT_FACTS: Mapping[str, Any] = {"takes_turns": True}
PROBLEM_TEXTS = ("code", "message", "cause", "hint", "unit", "subject")


def _milliseconds(seconds: float) -> int:
    return int(seconds * 1000)


_COMMON_OPTIONS: tuple[tuple[str, Any], ...] = (
    ("grpc.max_receive_message_length", MAX_MESSAGE_BYTES),
    ("grpc.max_send_message_length", MAX_MESSAGE_BYTES),
    ("grpc.max_metadata_size", 8 * 1024),
)
SERVER_OPTIONS: tuple[tuple[str, Any], ...] = (
    *_COMMON_OPTIONS,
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
    """Returns the gRPC options of a channel to a peer.

    gRPC reconnects by itself, with a jittered back-off of up to ``max_backoff_seconds``.
    """
    return (
        *_COMMON_OPTIONS,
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


def malformed_error(what: str) -> ClusterError:
    """Returns the ``cluster.malformed`` error, for a message that no kvtierd would send."""
    return ClusterError(f"a message from a peer is malformed: {what}", code="cluster.malformed")


# -- elections


def election_to_wire(message: AnyMessage) -> pb.ElectionMessage:
    """Returns the protobuf form of an election message."""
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
    getattr(wire, _BODY_FIELDS[type(message)]).SetInParent()
    return wire


_BODY_FIELDS: dict[type, str] = {
    Probe: "probe",
    PreVoteGranted: "willing",
    LeaseRequest: "request",
    Grant: "grant",
    LeaseRefusal: "refusal",
    Release: "release",
    EpochQuery: "epoch_query",
    EpochAnswer: "epoch_answer",
}


def election_from_wire(wire: pb.ElectionMessage) -> AnyMessage:
    """Validates and decodes an election message.

    Raises:
        ClusterError: ``cluster.malformed``.
    """
    # In the order of the fields of ``Message``, with which every message class begins.
    base = (
        validate_text("cluster", wire.cluster),
        validate_text("digest", wire.digest),
        validate_text("sender", wire.sender),
        validate_epoch("epoch", wire.epoch),
        wire.number,
    )
    body = wire.WhichOneof("body")
    if body == "probe":
        return Probe(*base, wire.probe.incarnation, validate_seconds("lease", wire.probe.lease_seconds))
    if body == "willing":
        return PreVoteGranted(*base)
    if body == "request":
        return LeaseRequest(
            *base, wire.request.incarnation, validate_seconds("lease", wire.request.lease_seconds)
        )
    if body == "grant":
        return Grant(*base, validate_seconds("idle", wire.grant.idle_seconds))
    if body == "refusal":
        refusal = wire.refusal
        if refusal.reason not in tuple(VoteRefusalReason):
            raise malformed_error(f"{refusal.reason[:40]!r} is no reason")
        return LeaseRefusal(
            *base,
            VoteRefusalReason(refusal.reason),
            validate_text("holder", refusal.holder),
            validate_seconds("remaining", refusal.remaining_seconds),
        )
    if body == "release":
        return Release(*base, wire.release.incarnation, validate_text("successor", wire.release.successor))
    if body == "epoch_query":
        return EpochQuery(*base)
    if body == "epoch_answer":
        answer = wire.epoch_answer
        return EpochAnswer(*base, answer.remembers, validate_seconds("promise", answer.promise_seconds))
    raise malformed_error("it says nothing")


# -- views


def view_to_wire(cluster: str, view: ClusterView | None, revision: int, age_seconds: float) -> pb.View:
    """Returns the protobuf form of a view. ``None`` gives epoch 0, which means that no master is known.

    ``why`` and the pool's ranks are cut to the protocol's limits.
    """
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
        lease_seconds=view.lease_seconds,
        keeps_unfinished_saves=view.keeps_unfinished_saves,
        served_life=view.served_life,
        revision=revision,
        age_seconds=age_seconds,
        pool_ranks=[
            pb.PoolRank(rank=r.rank, role=r.role, active=r.active, memory_bytes=r.memory_bytes)
            for r in view.pool_ranks[:MAX_RANKS]
        ],
    )


def view_from_wire(wire: pb.View) -> ClusterView | None:
    """Validates and decodes a view, without its revision and age; ``None`` if the sender knows of no master.

    Endpoint problems beyond ``MAX_PROBLEMS`` are dropped.

    Raises:
        ClusterError: ``cluster.malformed``.
    """
    if wire.epoch == 0:
        return None
    validate_seconds("age", wire.age_seconds)
    if len(wire.pool_ranks) > MAX_RANKS:
        raise malformed_error(f"a view with {len(wire.pool_ranks)} ranks")
    # A master may count on from a revision that it receives, so the bound leaves room in the uint64.
    if not wire.master or wire.revision > 2**62:
        raise malformed_error("a view without a master, or with an impossible revision")
    return ClusterView(
        epoch=validate_epoch("epoch", wire.epoch),
        master=validate_text("master", wire.master),
        address=validate_text("address", wire.address),
        meta_service_url=validate_text("meta_service_url", wire.meta_service_url),
        config_store_url=validate_text("config_store_url", wire.config_store_url),
        since_unix_seconds=validate_seconds("since", wire.since_unix_seconds),
        why=validate_text("why", wire.why),
        tier_state=validate_text("tier_state", wire.tier_state),
        tier_progress=validate_text("tier_progress", wire.tier_progress),
        tier_reason=validate_text("tier_reason", wire.tier_reason),
        endpoint_problems=tuple(
            validate_text("problem", problem) for problem in wire.endpoint_problems[:MAX_PROBLEMS]
        ),
        saves_paused=wire.saves_paused,
        lease_seconds=validate_seconds("the lease of a copy", wire.lease_seconds),
        keeps_unfinished_saves=wire.keeps_unfinished_saves,
        served_life=validate_text("served_life", wire.served_life),
        pool_ranks=tuple(
            PoolRank(r.rank, validate_text("role", r.role), r.active, r.memory_bytes) for r in wire.pool_ranks
        ),
    )


# -- facts


def facts_to_wire(facts: NodeFacts) -> pb.NodeFacts:
    """Returns the protobuf form of a node's facts, with lists of ranks and engines cut to the protocol's limits."""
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
            pb.EngineIdentity(unit=e.unit, group=e.group, hash_seed=e.hash_seed)
            for e in facts.engines[:MAX_ENGINES]
        ],
        busy_groups=facts.busy_groups[:MAX_ENGINES],
        engine_parts=[_part_to_wire(part) for part in facts.engine_parts[:MAX_ENGINES]],
        engine_keys=[_keys_to_wire(keys) for keys in facts.engine_keys[:MAX_ENGINES]],
        part_runs=[_part_run_to_wire(run) for run in facts.part_runs[:MAX_ENGINES]],
        proofs=[pb.ProofFacts(**proof._asdict()) for proof in facts.proofs[:MAX_ENGINES]],
        ports=None if facts.ports is None else _ports_to_wire(facts.ports),
        shared_settings=facts.shared_settings,
        max_rank_bytes=facts.max_rank_bytes,
        members_run=facts.members_run,
        meta_runs=facts.meta_runs,
        farewell=facts.farewell,
        why_crash_purges=facts.why_crash_purges,
        attempts=[_attempt_to_wire(attempt) for attempt in facts.attempts],
        disproved_attempts=facts.disproved_attempts,
        replicas=[pb.Replica(**replica._asdict()) for replica in facts.replicas[:MAX_ENGINES]],
        linked_ranks=facts.linked_ranks[:MAX_RANKS],
        follower_halts={
            unit: why[:MAX_TEXT_CHARS] for unit, why in list(facts.follower_halts.items())[:MAX_ENGINES]
        },
        incidents=[_incident_to_wire(incident) for incident in facts.incidents],
        placed_engines=_placed_engines_to_wire(facts.placed_engines),
        gateway_name=facts.gateway_name,
        gateway_key_digests=facts.gateway_key_digests,
        marks=[_mark_to_wire(mark) for mark in facts.marks[:MAX_RANKS]],
        **_CONSTANT_FACTS,
    )


def _mark_to_wire(mark: MaintenanceMark) -> pb.MaintenanceMark:
    fields = mark._asdict()
    fields["models"] = [model._asdict() for model in mark.models]
    return pb.MaintenanceMark(**fields)


def _placed_engines_to_wire(engines: Sequence[PlacedEngine]) -> list[pb.PlacedEngine]:
    """Returns the protobuf forms, cut to the protocol's limits. The node's own engines come first."""
    wires = []
    room = MAX_PLACEMENTS
    for engine in sorted(engines, key=lambda engine: not engine.served_name)[:MAX_PLACED_ENGINES]:
        nodes = engine.nodes[:room]
        room -= len(nodes)
        wires.append(pb.PlacedEngine(**engine._replace(nodes=nodes)._asdict()))
    return wires


def _attempt_to_wire(attempt: Attempt) -> pb.Attempt:
    """Returns the protobuf form without ``node``, which the receiver takes from the sender's facts."""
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
        absence=attempt.absence,
    )


def _part_to_wire(part: EnginePart) -> pb.EnginePart:
    return pb.EnginePart(unit=part.unit, state=part.state, pool_ready=part.pool_ready)


def _keys_to_wire(keys: EngineKeys) -> pb.EngineKeys:
    return pb.EngineKeys(**keys._asdict())


def _part_run_to_wire(run: PartRun) -> pb.PartRun:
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
    """Returns the protobuf form, with only the first ``MAX_ENGINES`` suspects."""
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
    """Returns the protobuf form, with holders, shares and units cut to the protocol's limits.

    With shares, the room goes into ``shares_room_bytes`` (0 if unknown), and ``room_bytes`` is 0.
    """
    return pb.HostMemory(
        available_bytes=memory.available_bytes,
        total_bytes=memory.total_bytes,
        headroom_bytes=memory.headroom_bytes,
        room_bytes=0 if memory.shares else memory.room_bytes,
        holders=memory.holders[:MAX_HOLDERS],
        shares=[_share_to_wire(share) for share in memory.shares[:MAX_ENGINES]],
        shares_room_bytes=(memory.room_bytes or 0) if memory.shares else 0,
        grown_units=[
            pb.GrownUnit(unit=each.unit, memory_bytes=each.memory_bytes, ready_bytes=each.ready_bytes)
            for each in memory.grown_units[:MAX_ENGINES]
        ],
    )


def facts_from_wire(wire: pb.NodeFacts) -> NodeFacts:
    """Validates and decodes the facts that a node reports about itself.

    Raises:
        ClusterError: ``cluster.malformed``.
    """
    # Only these two change from one heartbeat of a node at rest to the next.
    lasting = pb.NodeFacts()
    lasting.CopyFrom(wire)
    lasting.ClearField("uptime_seconds")
    lasting.ClearField("memory")
    return dataclasses.replace(
        _decode_lasting_facts(lasting.SerializeToString(deterministic=True)),
        uptime_seconds=validate_seconds("uptime", wire.uptime_seconds),
        memory=_memory_from_wire(wire.memory) if wire.HasField("memory") else None,
    )


@functools.lru_cache(maxsize=128)  # one for each host of the largest pool
def _decode_lasting_facts(data: bytes) -> NodeFacts:
    """Validates and decodes serialized facts, but for uptime and memory. Callers must not change the result's tables."""
    wire = pb.NodeFacts.FromString(data)
    return NodeFacts(
        node=validate_text("node", wire.node),
        version=validate_text("version", wire.version),
        memcache_version=validate_text("memcache_version", wire.memcache_version),
        hash_seed=validate_text("hash_seed", wire.hash_seed),
        world_size=wire.world_size,
        protocol=validate_text("protocol", wire.protocol),
        settings_digest=validate_text("settings_digest", wire.settings_digest),
        role=validate_text("role", wire.role),
        epoch=validate_epoch("epoch", wire.epoch),
        master=validate_text("master", wire.master),
        endpoint_life=validate_text("endpoint_life", wire.endpoint_life),
        survivors_missing=wire.survivors_missing,
        clean_epoch=validate_epoch("clean_epoch", wire.clean_epoch),
        ranks=tuple(
            OwnRank(r.rank, validate_text("unit", r.unit))
            for r in validate_count("ranks", wire.ranks, MAX_RANKS)
        ),
        engines=tuple(
            EngineFacts(
                validate_text("unit", e.unit),
                validate_text("group", e.group),
                validate_text("hash_seed", e.hash_seed) if e.HasField("hash_seed") else None,
            )
            for e in validate_count("engines", wire.engines, MAX_ENGINES)
        ),
        busy_groups=tuple(
            validate_text("group", g) for g in validate_count("busy groups", wire.busy_groups, MAX_ENGINES)
        ),
        engine_parts=tuple(
            EnginePart(validate_text("unit", p.unit), validate_text("state", p.state), p.pool_ready)
            for p in validate_count("engine parts", wire.engine_parts, MAX_ENGINES)
        ),
        engine_keys=tuple(
            EngineKeys(*(validate_text(name, getattr(keys, name)) for name in EngineKeys._fields))
            for keys in validate_count("engine keys", wire.engine_keys, MAX_ENGINES)
        ),
        part_runs=tuple(
            map(_part_run_from_wire, validate_count("runs of parts", wire.part_runs, MAX_ENGINES))
        ),
        proofs=tuple(map(_proof_from_wire, validate_count("proofs", wire.proofs, MAX_ENGINES))),
        ports=_ports_from_wire(wire.ports) if wire.HasField("ports") else None,
        shared_settings={
            validate_text("key", key): validate_text("value", value)
            for key, value in validate_count(
                "shared settings", list(wire.shared_settings.items()), MAX_SETTINGS
            )
        },
        max_rank_bytes=wire.max_rank_bytes,
        members_run=wire.members_run,
        meta_runs=wire.meta_runs,
        farewell=validate_text("farewell", wire.farewell),
        why_crash_purges=validate_text("why_crash_purges", wire.why_crash_purges),
        attempts=tuple(
            _attempt_from_wire(wire.node, attempt)
            for attempt in validate_count("attempts", wire.attempts, MAX_ATTEMPTS)
        ),
        disproved_attempts=tuple(
            validate_text("id", name)
            for name in validate_count("disproved attempts", wire.disproved_attempts, MAX_DISPROVED)
        ),
        linked_ranks=tuple(validate_count("linked ranks", wire.linked_ranks, MAX_RANKS)),
        follower_halts={
            validate_text("unit", unit): validate_text("halt", why)
            for unit, why in validate_count(
                "halted followers", list(wire.follower_halts.items()), MAX_ENGINES
            )
        },
        replicas=tuple(
            Replica(
                validate_text("unit", replica.unit),
                _services_from_wire(replica.services),
                replica.serving,
                validate_text("name", replica.served_name),
                validate_text("role", replica.role),
                replica.has_process,
                replica.runs_old,
            )
            for replica in validate_count("replicas", wire.replicas, MAX_ENGINES)
        ),
        incidents=tuple(map(_incident_from_wire, validate_count("incidents", wire.incidents, MAX_INCIDENTS))),
        placed_engines=tuple(
            map(_placed_engine_from_wire, validate_count("engines", wire.placed_engines, MAX_PLACED_ENGINES))
        ),
        gateway_name=validate_text("gateway_name", wire.gateway_name),
        gateway_key_digests=_values_from_wire(wire.gateway_key_digests),
        marks=tuple(map(_mark_from_wire, validate_count("marks", wire.marks, MAX_RANKS))),
    )


def _mark_from_wire(wire: pb.MaintenanceMark) -> MaintenanceMark:
    """Validates and decodes a mark, cut to the limits since it is passed on. Raises ``cluster.malformed``."""

    def short_text(value: str) -> str:
        return validate_text("a mark's text", value)[:MAX_MARK_CHARS]

    models = validate_count("models", wire.models, MAX_MARK_MODELS)
    return MaintenanceMark(
        node=validate_text("node", wire.node),
        number=min(wire.number, MAX_MARK_NUMBER),
        is_out=wire.is_out,
        since_unix_seconds=validate_seconds("since", wire.since_unix_seconds),
        by=short_text(wire.by),
        reason=short_text(wire.reason),
        models=tuple(ServedModel(short_text(model.name), short_text(model.role)) for model in models),
    )


def _placed_engine_from_wire(wire: pb.PlacedEngine) -> PlacedEngine:
    """Validates and decodes an engine of the sender's settings. Raises ``cluster.malformed``."""
    texts = ("unit", "served_name", "role", "weights_digest")
    nodes = validate_count("nodes", wire.nodes, MAX_PLACEMENTS)
    return PlacedEngine(
        nodes=tuple(validate_text("node", name) for name in nodes),
        spans_hosts=wire.spans_hosts,
        **{name: validate_text(name, getattr(wire, name)) for name in texts},
    )


def _attempt_from_wire(node: str, wire: pb.Attempt) -> Attempt:
    """Decodes an attempt of the sender ``node``. Raises ``cluster.malformed`` for invalid text or too many items."""
    return Attempt(
        id=validate_text("id", wire.id),
        node=node,
        unit=validate_text("unit", wire.unit),
        stage=validate_text("stage", wire.stage),
        services=_services_from_wire(wire.services),
        revision=validate_text("revision", wire.revision),
        change=validate_text("change", wire.change),
        cause=validate_text("cause", wire.cause),
        serves_with=validate_text("serves_with", wire.serves_with),
        turns_clients_away=wire.turns_clients_away,
        values=_values_from_wire(wire.values),
        absence=validate_text("absence", wire.absence),
    )


def _values_from_wire(values: Mapping[str, str]) -> dict[str, str]:
    """Returns a copy of an attempt's values. Raises ``cluster.malformed`` for invalid text or too many values."""
    pairs = validate_count("values", list(values.items()), MAX_FAILED_VALUES)
    return {validate_text("key", key): validate_text("value", value) for key, value in pairs}


def _services_from_wire(services: Sequence[str]) -> tuple[str, ...]:
    """Returns the names. Raises ``cluster.malformed`` for invalid text or more than ``MAX_SERVICES`` names."""
    return tuple(
        validate_text("service", name) for name in validate_count("services", services, MAX_SERVICES)
    )


def _incident_from_wire(wire: pb.Incident) -> Incident:
    """Validates and decodes an incident. Raises ``cluster.malformed``."""
    suspects = validate_count("suspects", list(wire.suspects.items()), MAX_ENGINES)
    return Incident(
        plugin=validate_text("plugin", wire.plugin),
        weights=validate_text("weights", wire.weights),
        cause=validate_text("cause", wire.cause),
        number=validate_epoch("number", wire.number),
        opened_by=validate_text("opened_by", wire.opened_by),
        healed=wire.healed,
        suspects={
            validate_text("unit", unit): validate_text("instance", instance) for unit, instance in suspects
        },
        hands_over=wire.hands_over,
    )


def _ports_to_wire(facts: PortFacts) -> pb.PortFacts:
    ports = [
        pb.PortFacts.ClosedPort(
            unit=port.unit, address=port.address, port=port.port, allow_from=port.allow_from
        )
        for port in facts.ports[:MAX_CLOSED_PORTS]
    ]
    return pb.PortFacts(addresses=facts.addresses[:MAX_ADDRESSES], ports=ports)


def _ports_from_wire(wire: pb.PortFacts) -> PortFacts:
    """Validates and decodes a node's addresses and closed ports. Raises ``cluster.malformed``."""
    ports = [
        {
            "unit": validate_text("unit", port.unit),
            "address": port.address,
            "port": port.port,
            "allow_from": tuple(validate_count("networks", port.allow_from, MAX_NETWORKS)),
        }
        for port in validate_count("closed ports", wire.ports, MAX_CLOSED_PORTS)
    ]
    addresses = tuple(validate_count("addresses", wire.addresses, MAX_ADDRESSES))
    try:
        return PortFacts.model_validate({"addresses": addresses, "ports": ports})
    except ValueError:
        raise malformed_error("an address or a port of the packet filter is invalid") from None


def _proof_from_wire(wire: pb.ProofFacts) -> ProofFacts:
    """Validates and decodes a proof. Raises ``cluster.malformed``."""
    texts = {
        name: validate_text(name, getattr(wire, name)) for name in ("unit", "verdict", "detail", "key_digest")
    }
    return ProofFacts(**texts, seed=wire.seed, length=min(wire.length, MAX_PROOF_CHARS))


def _part_run_from_wire(wire: pb.PartRun) -> PartRun:
    """Validates and decodes a part's run, with ``order_number`` capped at 2**62. Raises ``cluster.malformed``."""
    texts = ("unit", "instance", "state", "reason", "options", "weights", "asks", "order")
    partners = validate_count("partners", list(wire.partners.items()), MAX_RANKS)
    return PartRun(
        running=wire.running,
        partners={
            validate_text("node", name): validate_text("instance", instance) for name, instance in partners
        },
        # The bound leaves room in the uint64 for later orders.
        order_number=min(wire.order_number, 2**62),
        **{name: validate_text(name, getattr(wire, name)) for name in texts},
    )


def _memory_from_wire(wire: pb.HostMemory) -> HostMemory:
    """Validates and decodes a host's memory. Raises ``cluster.malformed``.

    The room is the sum of both room fields, or ``None`` if ``room_bytes`` is unset.
    """
    return HostMemory(
        wire.available_bytes,
        wire.total_bytes,
        wire.headroom_bytes,
        # ``_memory_to_wire`` puts the room in one of the two fields, and 0 in the other.
        wire.room_bytes + wire.shares_room_bytes if wire.HasField("room_bytes") else None,
        tuple(validate_text("holder", h) for h in validate_count("holders", wire.holders, MAX_HOLDERS)),
        tuple(map(_share_from_wire, validate_count("shares", wire.shares, MAX_ENGINES))),
        tuple(
            UnitMemory(validate_text("unit", each.unit), each.memory_bytes, each.ready_bytes)
            for each in validate_count("grown_units", wire.grown_units, MAX_ENGINES)
        ),
    )


def _share_from_wire(wire: pb.EngineShare) -> EngineShare:
    """Decodes a share; a ``ranks`` or ``step_bytes`` of 0 becomes 1. Raises ``cluster.malformed`` for invalid text."""
    return EngineShare(
        validate_text("unit", wire.unit),
        max(1, wire.ranks),
        wire.dram_bytes,
        wire.min_bytes,
        wire.max_bytes,
        wire.ceiling_bytes,
        max(1, wire.step_bytes),
        validate_text("group", wire.group),
        wire.serving,
    )


# -- summaries


def validate_summary(wire: pb.NodeSummary) -> pb.NodeSummary:
    """Returns a node's summary, or raises ``ClusterError`` (``cluster.malformed``).

    Problems that came only as lines get records.
    """
    for line in validate_count("problems", wire.problem_lines, MAX_PROBLEMS):
        validate_text("problem", line)
    if not wire.problems:
        wire.problems.extend(
            pb.NodeSummary.Problem(code=PEER_PROBLEM.code, message=line) for line in wire.problem_lines
        )
    for problem in validate_count("problems", wire.problems, MAX_PROBLEMS):
        _validate_problem(problem)
    for note in validate_count("notes", wire.notes, MAX_PROBLEMS):
        validate_text("note", note)
    for engine in validate_count("engines", wire.engines, MAX_ENGINES):
        for name in ("unit", "model", "role", "weights", "weights_digest", "image", "image_digest"):
            validate_text(name, getattr(engine, name))
        for option, digest in engine.options.items():
            validate_text("option", option)
            if not digest:
                raise malformed_error("an option without a digest")
    for tier in validate_count("tiers", wire.tiers, MAX_TIERS):
        if max(tier.query_tokens, tier.hit_tokens) > MAX_TOKENS:
            raise malformed_error("an impossible number of tokens")
    validate_seconds("an age of the evictions", wire.evictions.age_seconds)
    validate_seconds("an age of the last eviction", wire.evictions.last_seconds_ago)
    validate_traffic(wire.gateway_traffic)
    validate_traffic(wire.engine_traffic)
    return wire


def _validate_problem(wire: pb.NodeSummary.Problem) -> None:
    for name in PROBLEM_TEXTS:
        validate_text(f"a problem's {name}", getattr(wire, name))


def validate_traffic(wire: pb.Traffic) -> pb.Traffic:
    """Returns a node's client traffic figures unchanged, or raises ``ClusterError`` (``cluster.malformed``)."""
    for row in validate_count("models", wire.models, MAX_MODELS):
        validate_text("model", row.model)
        validate_count("classes", list(row.responses), MAX_CLASSES)
        validate_count("buckets", row.ttft_counts, MAX_BUCKETS)
        is_too_many = max((0, *row.responses.values(), *row.ttft_counts)) > MAX_REQUESTS
        if is_too_many or len(row.ttft_counts) != len(row.ttft_bounds_seconds):
            raise malformed_error("an impossible number of requests")
        if max(row.engines, row.ready_engines) > MAX_RANKS * MAX_ENGINES:
            raise malformed_error("an impossible number of engines")
    for outage in validate_count("outages", wire.outages, MAX_MODELS):
        validate_seconds("the age of a change", outage.change_age_seconds)
        for line in (outage.model, outage.failure, outage.text):
            validate_text("outage", line)
        _validate_problem(outage.problem)
        for name in validate_count("nodes", outage.changed_nodes, MAX_CHANGED_NODES):
            validate_text("node", name)
    return wire


# -- checks


def validate_text(what: str, value: str) -> str:
    """Returns ``value``, or raises ``cluster.malformed`` if it is too long or unprintable: it may reach a terminal."""
    if len(value) > MAX_TEXT_CHARS or not value.isprintable():
        raise malformed_error(f"{what} is too long, or not printable")
    return value


def validate_count(what: str, values: Sequence[_T], limit: int) -> Sequence[_T]:
    """Returns ``values``, or raises ``cluster.malformed`` if there are more than ``limit``."""
    if len(values) > limit:
        raise malformed_error(f"{len(values)} {what}")
    return values


def validate_seconds(what: str, value: float) -> float:
    """Returns ``value``, or raises ``cluster.malformed`` if it is negative or not finite."""
    if not math.isfinite(value) or value < 0:
        raise malformed_error(f"{what} of {value} seconds")
    return value


def validate_epoch(what: str, value: int) -> int:
    """Returns ``value``, or raises ``cluster.malformed`` above ``MAX_EPOCH``, which leaves room for later epochs."""
    if value > MAX_EPOCH:
        raise malformed_error(f"{what} {value}")
    return value


def validate_permit_seconds(what: str, value: float) -> float:
    """Returns ``value``, or raises ``cluster.malformed`` unless it is above 0 and at most ``MAX_PERMIT_SECONDS``."""
    if not 0.0 < validate_seconds(what, value) <= MAX_PERMIT_SECONDS:
        raise malformed_error(f"{what} = {value}")
    return value
