from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class RevisionRequest(_message.Message):
    __slots__ = ("cluster", "sender", "body")
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    SENDER_FIELD_NUMBER: _ClassVar[int]
    BODY_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    sender: str
    body: bytes
    def __init__(self, cluster: _Optional[str] = ..., sender: _Optional[str] = ..., body: _Optional[bytes] = ...) -> None: ...

class RevisionReply(_message.Message):
    __slots__ = ("code", "problem", "why", "hint", "body")
    CODE_FIELD_NUMBER: _ClassVar[int]
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    WHY_FIELD_NUMBER: _ClassVar[int]
    HINT_FIELD_NUMBER: _ClassVar[int]
    BODY_FIELD_NUMBER: _ClassVar[int]
    code: str
    problem: str
    why: str
    hint: str
    body: bytes
    def __init__(self, code: _Optional[str] = ..., problem: _Optional[str] = ..., why: _Optional[str] = ..., hint: _Optional[str] = ..., body: _Optional[bytes] = ...) -> None: ...

class ElectionMessage(_message.Message):
    __slots__ = ("cluster", "digest", "sender", "epoch", "number", "probe", "willing", "request", "grant", "refusal", "release", "epoch_query", "epoch_answer")
    class Probe(_message.Message):
        __slots__ = ("incarnation", "lease_seconds")
        INCARNATION_FIELD_NUMBER: _ClassVar[int]
        LEASE_SECONDS_FIELD_NUMBER: _ClassVar[int]
        incarnation: int
        lease_seconds: float
        def __init__(self, incarnation: _Optional[int] = ..., lease_seconds: _Optional[float] = ...) -> None: ...
    class Willing(_message.Message):
        __slots__ = ()
        def __init__(self) -> None: ...
    class Request(_message.Message):
        __slots__ = ("incarnation", "lease_seconds")
        INCARNATION_FIELD_NUMBER: _ClassVar[int]
        LEASE_SECONDS_FIELD_NUMBER: _ClassVar[int]
        incarnation: int
        lease_seconds: float
        def __init__(self, incarnation: _Optional[int] = ..., lease_seconds: _Optional[float] = ...) -> None: ...
    class Grant(_message.Message):
        __slots__ = ("idle_seconds",)
        IDLE_SECONDS_FIELD_NUMBER: _ClassVar[int]
        idle_seconds: float
        def __init__(self, idle_seconds: _Optional[float] = ...) -> None: ...
    class Refusal(_message.Message):
        __slots__ = ("reason", "holder", "remaining_seconds")
        REASON_FIELD_NUMBER: _ClassVar[int]
        HOLDER_FIELD_NUMBER: _ClassVar[int]
        REMAINING_SECONDS_FIELD_NUMBER: _ClassVar[int]
        reason: str
        holder: str
        remaining_seconds: float
        def __init__(self, reason: _Optional[str] = ..., holder: _Optional[str] = ..., remaining_seconds: _Optional[float] = ...) -> None: ...
    class Release(_message.Message):
        __slots__ = ("incarnation", "successor")
        INCARNATION_FIELD_NUMBER: _ClassVar[int]
        SUCCESSOR_FIELD_NUMBER: _ClassVar[int]
        incarnation: int
        successor: str
        def __init__(self, incarnation: _Optional[int] = ..., successor: _Optional[str] = ...) -> None: ...
    class EpochQuery(_message.Message):
        __slots__ = ()
        def __init__(self) -> None: ...
    class EpochAnswer(_message.Message):
        __slots__ = ("remembers", "promise_seconds")
        REMEMBERS_FIELD_NUMBER: _ClassVar[int]
        PROMISE_SECONDS_FIELD_NUMBER: _ClassVar[int]
        remembers: bool
        promise_seconds: float
        def __init__(self, remembers: _Optional[bool] = ..., promise_seconds: _Optional[float] = ...) -> None: ...
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    SENDER_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    PROBE_FIELD_NUMBER: _ClassVar[int]
    WILLING_FIELD_NUMBER: _ClassVar[int]
    REQUEST_FIELD_NUMBER: _ClassVar[int]
    GRANT_FIELD_NUMBER: _ClassVar[int]
    REFUSAL_FIELD_NUMBER: _ClassVar[int]
    RELEASE_FIELD_NUMBER: _ClassVar[int]
    EPOCH_QUERY_FIELD_NUMBER: _ClassVar[int]
    EPOCH_ANSWER_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    digest: str
    sender: str
    epoch: int
    number: int
    probe: ElectionMessage.Probe
    willing: ElectionMessage.Willing
    request: ElectionMessage.Request
    grant: ElectionMessage.Grant
    refusal: ElectionMessage.Refusal
    release: ElectionMessage.Release
    epoch_query: ElectionMessage.EpochQuery
    epoch_answer: ElectionMessage.EpochAnswer
    def __init__(self, cluster: _Optional[str] = ..., digest: _Optional[str] = ..., sender: _Optional[str] = ..., epoch: _Optional[int] = ..., number: _Optional[int] = ..., probe: _Optional[_Union[ElectionMessage.Probe, _Mapping]] = ..., willing: _Optional[_Union[ElectionMessage.Willing, _Mapping]] = ..., request: _Optional[_Union[ElectionMessage.Request, _Mapping]] = ..., grant: _Optional[_Union[ElectionMessage.Grant, _Mapping]] = ..., refusal: _Optional[_Union[ElectionMessage.Refusal, _Mapping]] = ..., release: _Optional[_Union[ElectionMessage.Release, _Mapping]] = ..., epoch_query: _Optional[_Union[ElectionMessage.EpochQuery, _Mapping]] = ..., epoch_answer: _Optional[_Union[ElectionMessage.EpochAnswer, _Mapping]] = ...) -> None: ...

class ElectionReply(_message.Message):
    __slots__ = ("answers",)
    ANSWERS_FIELD_NUMBER: _ClassVar[int]
    answers: _containers.RepeatedCompositeFieldContainer[ElectionMessage]
    def __init__(self, answers: _Optional[_Iterable[_Union[ElectionMessage, _Mapping]]] = ...) -> None: ...

class View(_message.Message):
    __slots__ = ("cluster", "epoch", "master", "address", "meta_service_url", "config_store_url", "since_unix_seconds", "why", "tier_state", "served_life", "revision", "age_seconds", "pool_ranks", "tier_progress", "tier_reason", "endpoint_problems", "saves_paused", "lease_seconds", "keeps_unfinished_saves")
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    MASTER_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    META_SERVICE_URL_FIELD_NUMBER: _ClassVar[int]
    CONFIG_STORE_URL_FIELD_NUMBER: _ClassVar[int]
    SINCE_UNIX_SECONDS_FIELD_NUMBER: _ClassVar[int]
    WHY_FIELD_NUMBER: _ClassVar[int]
    TIER_STATE_FIELD_NUMBER: _ClassVar[int]
    SERVED_LIFE_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    AGE_SECONDS_FIELD_NUMBER: _ClassVar[int]
    POOL_RANKS_FIELD_NUMBER: _ClassVar[int]
    TIER_PROGRESS_FIELD_NUMBER: _ClassVar[int]
    TIER_REASON_FIELD_NUMBER: _ClassVar[int]
    ENDPOINT_PROBLEMS_FIELD_NUMBER: _ClassVar[int]
    SAVES_PAUSED_FIELD_NUMBER: _ClassVar[int]
    LEASE_SECONDS_FIELD_NUMBER: _ClassVar[int]
    KEEPS_UNFINISHED_SAVES_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    epoch: int
    master: str
    address: str
    meta_service_url: str
    config_store_url: str
    since_unix_seconds: float
    why: str
    tier_state: str
    served_life: str
    revision: int
    age_seconds: float
    pool_ranks: _containers.RepeatedCompositeFieldContainer[PoolRank]
    tier_progress: str
    tier_reason: str
    endpoint_problems: _containers.RepeatedScalarFieldContainer[str]
    saves_paused: bool
    lease_seconds: float
    keeps_unfinished_saves: bool
    def __init__(self, cluster: _Optional[str] = ..., epoch: _Optional[int] = ..., master: _Optional[str] = ..., address: _Optional[str] = ..., meta_service_url: _Optional[str] = ..., config_store_url: _Optional[str] = ..., since_unix_seconds: _Optional[float] = ..., why: _Optional[str] = ..., tier_state: _Optional[str] = ..., served_life: _Optional[str] = ..., revision: _Optional[int] = ..., age_seconds: _Optional[float] = ..., pool_ranks: _Optional[_Iterable[_Union[PoolRank, _Mapping]]] = ..., tier_progress: _Optional[str] = ..., tier_reason: _Optional[str] = ..., endpoint_problems: _Optional[_Iterable[str]] = ..., saves_paused: _Optional[bool] = ..., lease_seconds: _Optional[float] = ..., keeps_unfinished_saves: _Optional[bool] = ...) -> None: ...

class PoolRank(_message.Message):
    __slots__ = ("rank", "role", "active", "memory_bytes")
    RANK_FIELD_NUMBER: _ClassVar[int]
    ROLE_FIELD_NUMBER: _ClassVar[int]
    ACTIVE_FIELD_NUMBER: _ClassVar[int]
    MEMORY_BYTES_FIELD_NUMBER: _ClassVar[int]
    rank: int
    role: str
    active: bool
    memory_bytes: int
    def __init__(self, rank: _Optional[int] = ..., role: _Optional[str] = ..., active: _Optional[bool] = ..., memory_bytes: _Optional[int] = ...) -> None: ...

class WatchRequest(_message.Message):
    __slots__ = ("cluster", "sender")
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    SENDER_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    sender: str
    def __init__(self, cluster: _Optional[str] = ..., sender: _Optional[str] = ...) -> None: ...

class NodeFacts(_message.Message):
    __slots__ = ("node", "version", "memcache_version", "hash_seed", "world_size", "protocol", "settings_digest", "role", "epoch", "master", "uptime_seconds", "endpoint_life", "survivors_missing", "clean_epoch", "memory", "ranks", "engines", "busy_groups", "engine_parts", "engine_keys", "part_runs", "shared_settings", "max_rank_bytes", "members_run", "meta_runs", "farewell", "incidents", "attempts", "why_crash_purges", "disproved_attempts", "replicas", "linked_ranks", "follower_halts", "proofs", "ports", "placed_engines", "marks", "gateway_name", "gateway_key_digests")
    class SharedSettingsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    class FollowerHaltsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    class GatewayKeyDigestsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    NODE_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    MEMCACHE_VERSION_FIELD_NUMBER: _ClassVar[int]
    HASH_SEED_FIELD_NUMBER: _ClassVar[int]
    WORLD_SIZE_FIELD_NUMBER: _ClassVar[int]
    PROTOCOL_FIELD_NUMBER: _ClassVar[int]
    SETTINGS_DIGEST_FIELD_NUMBER: _ClassVar[int]
    ROLE_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    MASTER_FIELD_NUMBER: _ClassVar[int]
    UPTIME_SECONDS_FIELD_NUMBER: _ClassVar[int]
    ENDPOINT_LIFE_FIELD_NUMBER: _ClassVar[int]
    SURVIVORS_MISSING_FIELD_NUMBER: _ClassVar[int]
    CLEAN_EPOCH_FIELD_NUMBER: _ClassVar[int]
    MEMORY_FIELD_NUMBER: _ClassVar[int]
    RANKS_FIELD_NUMBER: _ClassVar[int]
    ENGINES_FIELD_NUMBER: _ClassVar[int]
    BUSY_GROUPS_FIELD_NUMBER: _ClassVar[int]
    ENGINE_PARTS_FIELD_NUMBER: _ClassVar[int]
    ENGINE_KEYS_FIELD_NUMBER: _ClassVar[int]
    PART_RUNS_FIELD_NUMBER: _ClassVar[int]
    SHARED_SETTINGS_FIELD_NUMBER: _ClassVar[int]
    MAX_RANK_BYTES_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_RUN_FIELD_NUMBER: _ClassVar[int]
    META_RUNS_FIELD_NUMBER: _ClassVar[int]
    FAREWELL_FIELD_NUMBER: _ClassVar[int]
    INCIDENTS_FIELD_NUMBER: _ClassVar[int]
    ATTEMPTS_FIELD_NUMBER: _ClassVar[int]
    WHY_CRASH_PURGES_FIELD_NUMBER: _ClassVar[int]
    DISPROVED_ATTEMPTS_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    LINKED_RANKS_FIELD_NUMBER: _ClassVar[int]
    FOLLOWER_HALTS_FIELD_NUMBER: _ClassVar[int]
    PROOFS_FIELD_NUMBER: _ClassVar[int]
    PORTS_FIELD_NUMBER: _ClassVar[int]
    PLACED_ENGINES_FIELD_NUMBER: _ClassVar[int]
    MARKS_FIELD_NUMBER: _ClassVar[int]
    GATEWAY_NAME_FIELD_NUMBER: _ClassVar[int]
    GATEWAY_KEY_DIGESTS_FIELD_NUMBER: _ClassVar[int]
    node: str
    version: str
    memcache_version: str
    hash_seed: str
    world_size: int
    protocol: str
    settings_digest: str
    role: str
    epoch: int
    master: str
    uptime_seconds: float
    endpoint_life: str
    survivors_missing: int
    clean_epoch: int
    memory: HostMemory
    ranks: _containers.RepeatedCompositeFieldContainer[OwnRank]
    engines: _containers.RepeatedCompositeFieldContainer[EngineIdentity]
    busy_groups: _containers.RepeatedScalarFieldContainer[str]
    engine_parts: _containers.RepeatedCompositeFieldContainer[EnginePart]
    engine_keys: _containers.RepeatedCompositeFieldContainer[EngineKeys]
    part_runs: _containers.RepeatedCompositeFieldContainer[PartRun]
    shared_settings: _containers.ScalarMap[str, str]
    max_rank_bytes: int
    members_run: bool
    meta_runs: bool
    farewell: str
    incidents: _containers.RepeatedCompositeFieldContainer[Incident]
    attempts: _containers.RepeatedCompositeFieldContainer[Attempt]
    why_crash_purges: str
    disproved_attempts: _containers.RepeatedScalarFieldContainer[str]
    replicas: _containers.RepeatedCompositeFieldContainer[Replica]
    linked_ranks: _containers.RepeatedScalarFieldContainer[int]
    follower_halts: _containers.ScalarMap[str, str]
    proofs: _containers.RepeatedCompositeFieldContainer[ProofFacts]
    ports: PortFacts
    placed_engines: _containers.RepeatedCompositeFieldContainer[PlacedEngine]
    marks: _containers.RepeatedCompositeFieldContainer[MaintenanceMark]
    gateway_name: str
    gateway_key_digests: _containers.ScalarMap[str, str]
    def __init__(self, node: _Optional[str] = ..., version: _Optional[str] = ..., memcache_version: _Optional[str] = ..., hash_seed: _Optional[str] = ..., world_size: _Optional[int] = ..., protocol: _Optional[str] = ..., settings_digest: _Optional[str] = ..., role: _Optional[str] = ..., epoch: _Optional[int] = ..., master: _Optional[str] = ..., uptime_seconds: _Optional[float] = ..., endpoint_life: _Optional[str] = ..., survivors_missing: _Optional[int] = ..., clean_epoch: _Optional[int] = ..., memory: _Optional[_Union[HostMemory, _Mapping]] = ..., ranks: _Optional[_Iterable[_Union[OwnRank, _Mapping]]] = ..., engines: _Optional[_Iterable[_Union[EngineIdentity, _Mapping]]] = ..., busy_groups: _Optional[_Iterable[str]] = ..., engine_parts: _Optional[_Iterable[_Union[EnginePart, _Mapping]]] = ..., engine_keys: _Optional[_Iterable[_Union[EngineKeys, _Mapping]]] = ..., part_runs: _Optional[_Iterable[_Union[PartRun, _Mapping]]] = ..., shared_settings: _Optional[_Mapping[str, str]] = ..., max_rank_bytes: _Optional[int] = ..., members_run: _Optional[bool] = ..., meta_runs: _Optional[bool] = ..., farewell: _Optional[str] = ..., incidents: _Optional[_Iterable[_Union[Incident, _Mapping]]] = ..., attempts: _Optional[_Iterable[_Union[Attempt, _Mapping]]] = ..., why_crash_purges: _Optional[str] = ..., disproved_attempts: _Optional[_Iterable[str]] = ..., replicas: _Optional[_Iterable[_Union[Replica, _Mapping]]] = ..., linked_ranks: _Optional[_Iterable[int]] = ..., follower_halts: _Optional[_Mapping[str, str]] = ..., proofs: _Optional[_Iterable[_Union[ProofFacts, _Mapping]]] = ..., ports: _Optional[_Union[PortFacts, _Mapping]] = ..., placed_engines: _Optional[_Iterable[_Union[PlacedEngine, _Mapping]]] = ..., marks: _Optional[_Iterable[_Union[MaintenanceMark, _Mapping]]] = ..., gateway_name: _Optional[str] = ..., gateway_key_digests: _Optional[_Mapping[str, str]] = ...) -> None: ...

class MaintenanceMark(_message.Message):
    __slots__ = ("node", "number", "is_out", "since_unix_seconds", "by", "reason", "models")
    class Model(_message.Message):
        __slots__ = ("name", "role")
        NAME_FIELD_NUMBER: _ClassVar[int]
        ROLE_FIELD_NUMBER: _ClassVar[int]
        name: str
        role: str
        def __init__(self, name: _Optional[str] = ..., role: _Optional[str] = ...) -> None: ...
    NODE_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    IS_OUT_FIELD_NUMBER: _ClassVar[int]
    SINCE_UNIX_SECONDS_FIELD_NUMBER: _ClassVar[int]
    BY_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    MODELS_FIELD_NUMBER: _ClassVar[int]
    node: str
    number: int
    is_out: bool
    since_unix_seconds: float
    by: str
    reason: str
    models: _containers.RepeatedCompositeFieldContainer[MaintenanceMark.Model]
    def __init__(self, node: _Optional[str] = ..., number: _Optional[int] = ..., is_out: _Optional[bool] = ..., since_unix_seconds: _Optional[float] = ..., by: _Optional[str] = ..., reason: _Optional[str] = ..., models: _Optional[_Iterable[_Union[MaintenanceMark.Model, _Mapping]]] = ...) -> None: ...

class PlacedEngine(_message.Message):
    __slots__ = ("unit", "nodes", "served_name", "role", "spans_hosts", "weights_digest")
    UNIT_FIELD_NUMBER: _ClassVar[int]
    NODES_FIELD_NUMBER: _ClassVar[int]
    SERVED_NAME_FIELD_NUMBER: _ClassVar[int]
    ROLE_FIELD_NUMBER: _ClassVar[int]
    SPANS_HOSTS_FIELD_NUMBER: _ClassVar[int]
    WEIGHTS_DIGEST_FIELD_NUMBER: _ClassVar[int]
    unit: str
    nodes: _containers.RepeatedScalarFieldContainer[str]
    served_name: str
    role: str
    spans_hosts: bool
    weights_digest: str
    def __init__(self, unit: _Optional[str] = ..., nodes: _Optional[_Iterable[str]] = ..., served_name: _Optional[str] = ..., role: _Optional[str] = ..., spans_hosts: _Optional[bool] = ..., weights_digest: _Optional[str] = ...) -> None: ...

class PortFacts(_message.Message):
    __slots__ = ("addresses", "ports", "is_idle")
    class ClosedPort(_message.Message):
        __slots__ = ("unit", "address", "port", "allow_from", "further_ports")
        UNIT_FIELD_NUMBER: _ClassVar[int]
        ADDRESS_FIELD_NUMBER: _ClassVar[int]
        PORT_FIELD_NUMBER: _ClassVar[int]
        ALLOW_FROM_FIELD_NUMBER: _ClassVar[int]
        FURTHER_PORTS_FIELD_NUMBER: _ClassVar[int]
        unit: str
        address: str
        port: int
        allow_from: _containers.RepeatedScalarFieldContainer[str]
        further_ports: int
        def __init__(self, unit: _Optional[str] = ..., address: _Optional[str] = ..., port: _Optional[int] = ..., allow_from: _Optional[_Iterable[str]] = ..., further_ports: _Optional[int] = ...) -> None: ...
    ADDRESSES_FIELD_NUMBER: _ClassVar[int]
    PORTS_FIELD_NUMBER: _ClassVar[int]
    IS_IDLE_FIELD_NUMBER: _ClassVar[int]
    addresses: _containers.RepeatedScalarFieldContainer[str]
    ports: _containers.RepeatedCompositeFieldContainer[PortFacts.ClosedPort]
    is_idle: bool
    def __init__(self, addresses: _Optional[_Iterable[str]] = ..., ports: _Optional[_Iterable[_Union[PortFacts.ClosedPort, _Mapping]]] = ..., is_idle: _Optional[bool] = ...) -> None: ...

class ProofFacts(_message.Message):
    __slots__ = ("unit", "verdict", "detail", "key_digest", "seed", "length")
    UNIT_FIELD_NUMBER: _ClassVar[int]
    VERDICT_FIELD_NUMBER: _ClassVar[int]
    DETAIL_FIELD_NUMBER: _ClassVar[int]
    KEY_DIGEST_FIELD_NUMBER: _ClassVar[int]
    SEED_FIELD_NUMBER: _ClassVar[int]
    LENGTH_FIELD_NUMBER: _ClassVar[int]
    unit: str
    verdict: str
    detail: str
    key_digest: str
    seed: int
    length: int
    def __init__(self, unit: _Optional[str] = ..., verdict: _Optional[str] = ..., detail: _Optional[str] = ..., key_digest: _Optional[str] = ..., seed: _Optional[int] = ..., length: _Optional[int] = ...) -> None: ...

class Traffic(_message.Message):
    __slots__ = ("models", "outages", "teams")
    class Team(_message.Message):
        __slots__ = ("team", "model", "counts")
        class CountsEntry(_message.Message):
            __slots__ = ("key", "value")
            KEY_FIELD_NUMBER: _ClassVar[int]
            VALUE_FIELD_NUMBER: _ClassVar[int]
            key: str
            value: float
            def __init__(self, key: _Optional[str] = ..., value: _Optional[float] = ...) -> None: ...
        TEAM_FIELD_NUMBER: _ClassVar[int]
        MODEL_FIELD_NUMBER: _ClassVar[int]
        COUNTS_FIELD_NUMBER: _ClassVar[int]
        team: str
        model: str
        counts: _containers.ScalarMap[str, float]
        def __init__(self, team: _Optional[str] = ..., model: _Optional[str] = ..., counts: _Optional[_Mapping[str, float]] = ...) -> None: ...
    class Model(_message.Message):
        __slots__ = ("model", "ready_engines", "engines", "has_responses", "responses", "ttft_bounds_seconds", "ttft_counts")
        class ResponsesEntry(_message.Message):
            __slots__ = ("key", "value")
            KEY_FIELD_NUMBER: _ClassVar[int]
            VALUE_FIELD_NUMBER: _ClassVar[int]
            key: str
            value: int
            def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
        MODEL_FIELD_NUMBER: _ClassVar[int]
        READY_ENGINES_FIELD_NUMBER: _ClassVar[int]
        ENGINES_FIELD_NUMBER: _ClassVar[int]
        HAS_RESPONSES_FIELD_NUMBER: _ClassVar[int]
        RESPONSES_FIELD_NUMBER: _ClassVar[int]
        TTFT_BOUNDS_SECONDS_FIELD_NUMBER: _ClassVar[int]
        TTFT_COUNTS_FIELD_NUMBER: _ClassVar[int]
        model: str
        ready_engines: int
        engines: int
        has_responses: bool
        responses: _containers.ScalarMap[str, int]
        ttft_bounds_seconds: _containers.RepeatedScalarFieldContainer[float]
        ttft_counts: _containers.RepeatedScalarFieldContainer[int]
        def __init__(self, model: _Optional[str] = ..., ready_engines: _Optional[int] = ..., engines: _Optional[int] = ..., has_responses: _Optional[bool] = ..., responses: _Optional[_Mapping[str, int]] = ..., ttft_bounds_seconds: _Optional[_Iterable[float]] = ..., ttft_counts: _Optional[_Iterable[int]] = ...) -> None: ...
    class Outage(_message.Message):
        __slots__ = ("model", "failure", "text", "problem", "changed_nodes", "change_age_seconds", "is_current")
        MODEL_FIELD_NUMBER: _ClassVar[int]
        FAILURE_FIELD_NUMBER: _ClassVar[int]
        TEXT_FIELD_NUMBER: _ClassVar[int]
        PROBLEM_FIELD_NUMBER: _ClassVar[int]
        CHANGED_NODES_FIELD_NUMBER: _ClassVar[int]
        CHANGE_AGE_SECONDS_FIELD_NUMBER: _ClassVar[int]
        IS_CURRENT_FIELD_NUMBER: _ClassVar[int]
        model: str
        failure: str
        text: str
        problem: NodeSummary.Problem
        changed_nodes: _containers.RepeatedScalarFieldContainer[str]
        change_age_seconds: float
        is_current: bool
        def __init__(self, model: _Optional[str] = ..., failure: _Optional[str] = ..., text: _Optional[str] = ..., problem: _Optional[_Union[NodeSummary.Problem, _Mapping]] = ..., changed_nodes: _Optional[_Iterable[str]] = ..., change_age_seconds: _Optional[float] = ..., is_current: _Optional[bool] = ...) -> None: ...
    MODELS_FIELD_NUMBER: _ClassVar[int]
    OUTAGES_FIELD_NUMBER: _ClassVar[int]
    TEAMS_FIELD_NUMBER: _ClassVar[int]
    models: _containers.RepeatedCompositeFieldContainer[Traffic.Model]
    outages: _containers.RepeatedCompositeFieldContainer[Traffic.Outage]
    teams: _containers.RepeatedCompositeFieldContainer[Traffic.Team]
    def __init__(self, models: _Optional[_Iterable[_Union[Traffic.Model, _Mapping]]] = ..., outages: _Optional[_Iterable[_Union[Traffic.Outage, _Mapping]]] = ..., teams: _Optional[_Iterable[_Union[Traffic.Team, _Mapping]]] = ...) -> None: ...

class Replica(_message.Message):
    __slots__ = ("unit", "services", "serving", "served_name", "role", "has_process", "runs_old")
    UNIT_FIELD_NUMBER: _ClassVar[int]
    SERVICES_FIELD_NUMBER: _ClassVar[int]
    SERVING_FIELD_NUMBER: _ClassVar[int]
    SERVED_NAME_FIELD_NUMBER: _ClassVar[int]
    ROLE_FIELD_NUMBER: _ClassVar[int]
    HAS_PROCESS_FIELD_NUMBER: _ClassVar[int]
    RUNS_OLD_FIELD_NUMBER: _ClassVar[int]
    unit: str
    services: _containers.RepeatedScalarFieldContainer[str]
    serving: bool
    served_name: str
    role: str
    has_process: bool
    runs_old: bool
    def __init__(self, unit: _Optional[str] = ..., services: _Optional[_Iterable[str]] = ..., serving: _Optional[bool] = ..., served_name: _Optional[str] = ..., role: _Optional[str] = ..., has_process: _Optional[bool] = ..., runs_old: _Optional[bool] = ...) -> None: ...

class Attempt(_message.Message):
    __slots__ = ("id", "unit", "stage", "services", "change", "cause", "serves_with", "values", "turns_clients_away", "revision", "absence")
    class ValuesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    ID_FIELD_NUMBER: _ClassVar[int]
    UNIT_FIELD_NUMBER: _ClassVar[int]
    STAGE_FIELD_NUMBER: _ClassVar[int]
    SERVICES_FIELD_NUMBER: _ClassVar[int]
    CHANGE_FIELD_NUMBER: _ClassVar[int]
    CAUSE_FIELD_NUMBER: _ClassVar[int]
    SERVES_WITH_FIELD_NUMBER: _ClassVar[int]
    VALUES_FIELD_NUMBER: _ClassVar[int]
    TURNS_CLIENTS_AWAY_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    ABSENCE_FIELD_NUMBER: _ClassVar[int]
    id: str
    unit: str
    stage: str
    services: _containers.RepeatedScalarFieldContainer[str]
    change: str
    cause: str
    serves_with: str
    values: _containers.ScalarMap[str, str]
    turns_clients_away: bool
    revision: str
    absence: str
    def __init__(self, id: _Optional[str] = ..., unit: _Optional[str] = ..., stage: _Optional[str] = ..., services: _Optional[_Iterable[str]] = ..., change: _Optional[str] = ..., cause: _Optional[str] = ..., serves_with: _Optional[str] = ..., values: _Optional[_Mapping[str, str]] = ..., turns_clients_away: _Optional[bool] = ..., revision: _Optional[str] = ..., absence: _Optional[str] = ...) -> None: ...

class Incident(_message.Message):
    __slots__ = ("plugin", "weights", "cause", "number", "opened_by", "healed", "suspects", "hands_over")
    class SuspectsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    PLUGIN_FIELD_NUMBER: _ClassVar[int]
    WEIGHTS_FIELD_NUMBER: _ClassVar[int]
    CAUSE_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    OPENED_BY_FIELD_NUMBER: _ClassVar[int]
    HEALED_FIELD_NUMBER: _ClassVar[int]
    SUSPECTS_FIELD_NUMBER: _ClassVar[int]
    HANDS_OVER_FIELD_NUMBER: _ClassVar[int]
    plugin: str
    weights: str
    cause: str
    number: int
    opened_by: str
    healed: bool
    suspects: _containers.ScalarMap[str, str]
    hands_over: bool
    def __init__(self, plugin: _Optional[str] = ..., weights: _Optional[str] = ..., cause: _Optional[str] = ..., number: _Optional[int] = ..., opened_by: _Optional[str] = ..., healed: _Optional[bool] = ..., suspects: _Optional[_Mapping[str, str]] = ..., hands_over: _Optional[bool] = ...) -> None: ...

class PartRun(_message.Message):
    __slots__ = ("unit", "instance", "running", "state", "reason", "partners", "options", "asks", "order", "order_number", "weights")
    class PartnersEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    UNIT_FIELD_NUMBER: _ClassVar[int]
    INSTANCE_FIELD_NUMBER: _ClassVar[int]
    RUNNING_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    PARTNERS_FIELD_NUMBER: _ClassVar[int]
    OPTIONS_FIELD_NUMBER: _ClassVar[int]
    ASKS_FIELD_NUMBER: _ClassVar[int]
    ORDER_FIELD_NUMBER: _ClassVar[int]
    ORDER_NUMBER_FIELD_NUMBER: _ClassVar[int]
    WEIGHTS_FIELD_NUMBER: _ClassVar[int]
    unit: str
    instance: str
    running: bool
    state: str
    reason: str
    partners: _containers.ScalarMap[str, str]
    options: str
    asks: str
    order: str
    order_number: int
    weights: str
    def __init__(self, unit: _Optional[str] = ..., instance: _Optional[str] = ..., running: _Optional[bool] = ..., state: _Optional[str] = ..., reason: _Optional[str] = ..., partners: _Optional[_Mapping[str, str]] = ..., options: _Optional[str] = ..., asks: _Optional[str] = ..., order: _Optional[str] = ..., order_number: _Optional[int] = ..., weights: _Optional[str] = ...) -> None: ...

class EngineKeys(_message.Message):
    __slots__ = ("unit", "unchecked", "stated", "problem", "version", "running_v2", "loaded_v2", "on_disk_v2", "running_v3", "loaded_v3", "on_disk_v3")
    UNIT_FIELD_NUMBER: _ClassVar[int]
    UNCHECKED_FIELD_NUMBER: _ClassVar[int]
    STATED_FIELD_NUMBER: _ClassVar[int]
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    RUNNING_V2_FIELD_NUMBER: _ClassVar[int]
    LOADED_V2_FIELD_NUMBER: _ClassVar[int]
    ON_DISK_V2_FIELD_NUMBER: _ClassVar[int]
    RUNNING_V3_FIELD_NUMBER: _ClassVar[int]
    LOADED_V3_FIELD_NUMBER: _ClassVar[int]
    ON_DISK_V3_FIELD_NUMBER: _ClassVar[int]
    unit: str
    unchecked: str
    stated: str
    problem: str
    version: str
    running_v2: str
    loaded_v2: str
    on_disk_v2: str
    running_v3: str
    loaded_v3: str
    on_disk_v3: str
    def __init__(self, unit: _Optional[str] = ..., unchecked: _Optional[str] = ..., stated: _Optional[str] = ..., problem: _Optional[str] = ..., version: _Optional[str] = ..., running_v2: _Optional[str] = ..., loaded_v2: _Optional[str] = ..., on_disk_v2: _Optional[str] = ..., running_v3: _Optional[str] = ..., loaded_v3: _Optional[str] = ..., on_disk_v3: _Optional[str] = ...) -> None: ...

class EnginePart(_message.Message):
    __slots__ = ("unit", "state", "pool_ready")
    UNIT_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    POOL_READY_FIELD_NUMBER: _ClassVar[int]
    unit: str
    state: str
    pool_ready: bool
    def __init__(self, unit: _Optional[str] = ..., state: _Optional[str] = ..., pool_ready: _Optional[bool] = ...) -> None: ...

class HostMemory(_message.Message):
    __slots__ = ("available_bytes", "total_bytes", "headroom_bytes", "room_bytes", "holders", "shares", "shares_room_bytes", "grown_units")
    AVAILABLE_BYTES_FIELD_NUMBER: _ClassVar[int]
    TOTAL_BYTES_FIELD_NUMBER: _ClassVar[int]
    HEADROOM_BYTES_FIELD_NUMBER: _ClassVar[int]
    ROOM_BYTES_FIELD_NUMBER: _ClassVar[int]
    HOLDERS_FIELD_NUMBER: _ClassVar[int]
    SHARES_FIELD_NUMBER: _ClassVar[int]
    SHARES_ROOM_BYTES_FIELD_NUMBER: _ClassVar[int]
    GROWN_UNITS_FIELD_NUMBER: _ClassVar[int]
    available_bytes: int
    total_bytes: int
    headroom_bytes: int
    room_bytes: int
    holders: _containers.RepeatedScalarFieldContainer[str]
    shares: _containers.RepeatedCompositeFieldContainer[EngineShare]
    shares_room_bytes: int
    grown_units: _containers.RepeatedCompositeFieldContainer[GrownUnit]
    def __init__(self, available_bytes: _Optional[int] = ..., total_bytes: _Optional[int] = ..., headroom_bytes: _Optional[int] = ..., room_bytes: _Optional[int] = ..., holders: _Optional[_Iterable[str]] = ..., shares: _Optional[_Iterable[_Union[EngineShare, _Mapping]]] = ..., shares_room_bytes: _Optional[int] = ..., grown_units: _Optional[_Iterable[_Union[GrownUnit, _Mapping]]] = ...) -> None: ...

class GrownUnit(_message.Message):
    __slots__ = ("unit", "memory_bytes", "ready_bytes")
    UNIT_FIELD_NUMBER: _ClassVar[int]
    MEMORY_BYTES_FIELD_NUMBER: _ClassVar[int]
    READY_BYTES_FIELD_NUMBER: _ClassVar[int]
    unit: str
    memory_bytes: int
    ready_bytes: int
    def __init__(self, unit: _Optional[str] = ..., memory_bytes: _Optional[int] = ..., ready_bytes: _Optional[int] = ...) -> None: ...

class EngineShare(_message.Message):
    __slots__ = ("unit", "ranks", "dram_bytes", "min_bytes", "max_bytes", "ceiling_bytes", "step_bytes", "group", "serving")
    UNIT_FIELD_NUMBER: _ClassVar[int]
    RANKS_FIELD_NUMBER: _ClassVar[int]
    DRAM_BYTES_FIELD_NUMBER: _ClassVar[int]
    MIN_BYTES_FIELD_NUMBER: _ClassVar[int]
    MAX_BYTES_FIELD_NUMBER: _ClassVar[int]
    CEILING_BYTES_FIELD_NUMBER: _ClassVar[int]
    STEP_BYTES_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    SERVING_FIELD_NUMBER: _ClassVar[int]
    unit: str
    ranks: int
    dram_bytes: int
    min_bytes: int
    max_bytes: int
    ceiling_bytes: int
    step_bytes: int
    group: str
    serving: bool
    def __init__(self, unit: _Optional[str] = ..., ranks: _Optional[int] = ..., dram_bytes: _Optional[int] = ..., min_bytes: _Optional[int] = ..., max_bytes: _Optional[int] = ..., ceiling_bytes: _Optional[int] = ..., step_bytes: _Optional[int] = ..., group: _Optional[str] = ..., serving: _Optional[bool] = ...) -> None: ...

class OwnRank(_message.Message):
    __slots__ = ("rank", "unit")
    RANK_FIELD_NUMBER: _ClassVar[int]
    UNIT_FIELD_NUMBER: _ClassVar[int]
    rank: int
    unit: str
    def __init__(self, rank: _Optional[int] = ..., unit: _Optional[str] = ...) -> None: ...

class EngineIdentity(_message.Message):
    __slots__ = ("unit", "group", "hash_seed")
    UNIT_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    HASH_SEED_FIELD_NUMBER: _ClassVar[int]
    unit: str
    group: str
    hash_seed: str
    def __init__(self, unit: _Optional[str] = ..., group: _Optional[str] = ..., hash_seed: _Optional[str] = ...) -> None: ...

class HelloRequest(_message.Message):
    __slots__ = ("cluster", "facts", "view", "wants_summary")
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    FACTS_FIELD_NUMBER: _ClassVar[int]
    VIEW_FIELD_NUMBER: _ClassVar[int]
    WANTS_SUMMARY_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    facts: NodeFacts
    view: View
    wants_summary: bool
    def __init__(self, cluster: _Optional[str] = ..., facts: _Optional[_Union[NodeFacts, _Mapping]] = ..., view: _Optional[_Union[View, _Mapping]] = ..., wants_summary: _Optional[bool] = ...) -> None: ...

class HelloReply(_message.Message):
    __slots__ = ("facts", "view", "received_unix_seconds", "sent_unix_seconds", "summary")
    FACTS_FIELD_NUMBER: _ClassVar[int]
    VIEW_FIELD_NUMBER: _ClassVar[int]
    RECEIVED_UNIX_SECONDS_FIELD_NUMBER: _ClassVar[int]
    SENT_UNIX_SECONDS_FIELD_NUMBER: _ClassVar[int]
    SUMMARY_FIELD_NUMBER: _ClassVar[int]
    facts: NodeFacts
    view: View
    received_unix_seconds: float
    sent_unix_seconds: float
    summary: NodeSummary
    def __init__(self, facts: _Optional[_Union[NodeFacts, _Mapping]] = ..., view: _Optional[_Union[View, _Mapping]] = ..., received_unix_seconds: _Optional[float] = ..., sent_unix_seconds: _Optional[float] = ..., summary: _Optional[_Union[NodeSummary, _Mapping]] = ...) -> None: ...

class NodeSummary(_message.Message):
    __slots__ = ("engines_ready", "engines_planned", "pool_bytes", "planned_pool_bytes", "tiers", "problems", "notes", "stopped", "engines", "emulated", "gateway_traffic", "engine_traffic", "evictions")
    class Evictions(_message.Message):
        __slots__ = ("keys", "age_seconds", "last_seconds_ago", "has_ssd")
        KEYS_FIELD_NUMBER: _ClassVar[int]
        AGE_SECONDS_FIELD_NUMBER: _ClassVar[int]
        LAST_SECONDS_AGO_FIELD_NUMBER: _ClassVar[int]
        HAS_SSD_FIELD_NUMBER: _ClassVar[int]
        keys: int
        age_seconds: float
        last_seconds_ago: float
        has_ssd: bool
        def __init__(self, keys: _Optional[int] = ..., age_seconds: _Optional[float] = ..., last_seconds_ago: _Optional[float] = ..., has_ssd: _Optional[bool] = ...) -> None: ...
    class Problem(_message.Message):
        __slots__ = ("code", "message", "cause", "hint", "unit", "subject", "is_cluster_wide")
        CODE_FIELD_NUMBER: _ClassVar[int]
        MESSAGE_FIELD_NUMBER: _ClassVar[int]
        CAUSE_FIELD_NUMBER: _ClassVar[int]
        HINT_FIELD_NUMBER: _ClassVar[int]
        UNIT_FIELD_NUMBER: _ClassVar[int]
        SUBJECT_FIELD_NUMBER: _ClassVar[int]
        IS_CLUSTER_WIDE_FIELD_NUMBER: _ClassVar[int]
        code: str
        message: str
        cause: str
        hint: str
        unit: str
        subject: str
        is_cluster_wide: bool
        def __init__(self, code: _Optional[str] = ..., message: _Optional[str] = ..., cause: _Optional[str] = ..., hint: _Optional[str] = ..., unit: _Optional[str] = ..., subject: _Optional[str] = ..., is_cluster_wide: _Optional[bool] = ...) -> None: ...
    class RunningEngine(_message.Message):
        __slots__ = ("unit", "model", "role", "weights", "weights_digest", "image", "options", "image_digest")
        class OptionsEntry(_message.Message):
            __slots__ = ("key", "value")
            KEY_FIELD_NUMBER: _ClassVar[int]
            VALUE_FIELD_NUMBER: _ClassVar[int]
            key: str
            value: str
            def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
        UNIT_FIELD_NUMBER: _ClassVar[int]
        MODEL_FIELD_NUMBER: _ClassVar[int]
        ROLE_FIELD_NUMBER: _ClassVar[int]
        WEIGHTS_FIELD_NUMBER: _ClassVar[int]
        WEIGHTS_DIGEST_FIELD_NUMBER: _ClassVar[int]
        IMAGE_FIELD_NUMBER: _ClassVar[int]
        OPTIONS_FIELD_NUMBER: _ClassVar[int]
        IMAGE_DIGEST_FIELD_NUMBER: _ClassVar[int]
        unit: str
        model: str
        role: str
        weights: str
        weights_digest: str
        image: str
        options: _containers.ScalarMap[str, str]
        image_digest: str
        def __init__(self, unit: _Optional[str] = ..., model: _Optional[str] = ..., role: _Optional[str] = ..., weights: _Optional[str] = ..., weights_digest: _Optional[str] = ..., image: _Optional[str] = ..., options: _Optional[_Mapping[str, str]] = ..., image_digest: _Optional[str] = ...) -> None: ...
    class TierCounts(_message.Message):
        __slots__ = ("name", "query_tokens", "hit_tokens", "capacity_bytes", "used_bytes")
        NAME_FIELD_NUMBER: _ClassVar[int]
        QUERY_TOKENS_FIELD_NUMBER: _ClassVar[int]
        HIT_TOKENS_FIELD_NUMBER: _ClassVar[int]
        CAPACITY_BYTES_FIELD_NUMBER: _ClassVar[int]
        USED_BYTES_FIELD_NUMBER: _ClassVar[int]
        name: str
        query_tokens: int
        hit_tokens: int
        capacity_bytes: int
        used_bytes: int
        def __init__(self, name: _Optional[str] = ..., query_tokens: _Optional[int] = ..., hit_tokens: _Optional[int] = ..., capacity_bytes: _Optional[int] = ..., used_bytes: _Optional[int] = ...) -> None: ...
    ENGINES_READY_FIELD_NUMBER: _ClassVar[int]
    ENGINES_PLANNED_FIELD_NUMBER: _ClassVar[int]
    POOL_BYTES_FIELD_NUMBER: _ClassVar[int]
    PLANNED_POOL_BYTES_FIELD_NUMBER: _ClassVar[int]
    TIERS_FIELD_NUMBER: _ClassVar[int]
    PROBLEMS_FIELD_NUMBER: _ClassVar[int]
    NOTES_FIELD_NUMBER: _ClassVar[int]
    STOPPED_FIELD_NUMBER: _ClassVar[int]
    ENGINES_FIELD_NUMBER: _ClassVar[int]
    EMULATED_FIELD_NUMBER: _ClassVar[int]
    GATEWAY_TRAFFIC_FIELD_NUMBER: _ClassVar[int]
    ENGINE_TRAFFIC_FIELD_NUMBER: _ClassVar[int]
    EVICTIONS_FIELD_NUMBER: _ClassVar[int]
    engines_ready: int
    engines_planned: int
    pool_bytes: int
    planned_pool_bytes: int
    tiers: _containers.RepeatedCompositeFieldContainer[NodeSummary.TierCounts]
    problems: _containers.RepeatedCompositeFieldContainer[NodeSummary.Problem]
    notes: _containers.RepeatedScalarFieldContainer[str]
    stopped: bool
    engines: _containers.RepeatedCompositeFieldContainer[NodeSummary.RunningEngine]
    emulated: bool
    gateway_traffic: Traffic
    engine_traffic: Traffic
    evictions: NodeSummary.Evictions
    def __init__(self, engines_ready: _Optional[int] = ..., engines_planned: _Optional[int] = ..., pool_bytes: _Optional[int] = ..., planned_pool_bytes: _Optional[int] = ..., tiers: _Optional[_Iterable[_Union[NodeSummary.TierCounts, _Mapping]]] = ..., problems: _Optional[_Iterable[_Union[NodeSummary.Problem, _Mapping]]] = ..., notes: _Optional[_Iterable[str]] = ..., stopped: _Optional[bool] = ..., engines: _Optional[_Iterable[_Union[NodeSummary.RunningEngine, _Mapping]]] = ..., emulated: _Optional[bool] = ..., gateway_traffic: _Optional[_Union[Traffic, _Mapping]] = ..., engine_traffic: _Optional[_Union[Traffic, _Mapping]] = ..., evictions: _Optional[_Union[NodeSummary.Evictions, _Mapping]] = ...) -> None: ...

class TakeOverRequest(_message.Message):
    __slots__ = ("cluster", "sender", "epoch")
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    SENDER_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    sender: str
    epoch: int
    def __init__(self, cluster: _Optional[str] = ..., sender: _Optional[str] = ..., epoch: _Optional[int] = ...) -> None: ...

class TakeOverReply(_message.Message):
    __slots__ = ("epoch", "code", "problem", "why", "hint")
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    CODE_FIELD_NUMBER: _ClassVar[int]
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    WHY_FIELD_NUMBER: _ClassVar[int]
    HINT_FIELD_NUMBER: _ClassVar[int]
    epoch: int
    code: str
    problem: str
    why: str
    hint: str
    def __init__(self, epoch: _Optional[int] = ..., code: _Optional[str] = ..., problem: _Optional[str] = ..., why: _Optional[str] = ..., hint: _Optional[str] = ...) -> None: ...

class PrepareRequest(_message.Message):
    __slots__ = ("cluster", "sender", "epoch", "seconds")
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    SENDER_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    SECONDS_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    sender: str
    epoch: int
    seconds: float
    def __init__(self, cluster: _Optional[str] = ..., sender: _Optional[str] = ..., epoch: _Optional[int] = ..., seconds: _Optional[float] = ...) -> None: ...

class PrepareReply(_message.Message):
    __slots__ = ("code", "problem", "why", "hint")
    CODE_FIELD_NUMBER: _ClassVar[int]
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    WHY_FIELD_NUMBER: _ClassVar[int]
    HINT_FIELD_NUMBER: _ClassVar[int]
    code: str
    problem: str
    why: str
    hint: str
    def __init__(self, code: _Optional[str] = ..., problem: _Optional[str] = ..., why: _Optional[str] = ..., hint: _Optional[str] = ...) -> None: ...

class SwitchoverStepRequest(_message.Message):
    __slots__ = ("cluster", "sender", "epoch", "step", "successor")
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    SENDER_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    SUCCESSOR_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    sender: str
    epoch: int
    step: str
    successor: str
    def __init__(self, cluster: _Optional[str] = ..., sender: _Optional[str] = ..., epoch: _Optional[int] = ..., step: _Optional[str] = ..., successor: _Optional[str] = ...) -> None: ...

class SwitchoverStepReply(_message.Message):
    __slots__ = ("code", "problem", "why", "hint")
    CODE_FIELD_NUMBER: _ClassVar[int]
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    WHY_FIELD_NUMBER: _ClassVar[int]
    HINT_FIELD_NUMBER: _ClassVar[int]
    code: str
    problem: str
    why: str
    hint: str
    def __init__(self, code: _Optional[str] = ..., problem: _Optional[str] = ..., why: _Optional[str] = ..., hint: _Optional[str] = ...) -> None: ...

class DrainPoolRequest(_message.Message):
    __slots__ = ("cluster", "sender", "step", "name", "seconds", "ranks")
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    SENDER_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    SECONDS_FIELD_NUMBER: _ClassVar[int]
    RANKS_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    sender: str
    step: str
    name: str
    seconds: float
    ranks: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, cluster: _Optional[str] = ..., sender: _Optional[str] = ..., step: _Optional[str] = ..., name: _Optional[str] = ..., seconds: _Optional[float] = ..., ranks: _Optional[_Iterable[int]] = ...) -> None: ...

class DrainPoolReply(_message.Message):
    __slots__ = ("code", "problem", "why", "hint")
    CODE_FIELD_NUMBER: _ClassVar[int]
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    WHY_FIELD_NUMBER: _ClassVar[int]
    HINT_FIELD_NUMBER: _ClassVar[int]
    code: str
    problem: str
    why: str
    hint: str
    def __init__(self, code: _Optional[str] = ..., problem: _Optional[str] = ..., why: _Optional[str] = ..., hint: _Optional[str] = ...) -> None: ...

class PeerEventsRequest(_message.Message):
    __slots__ = ("cluster", "sender", "last", "after_id")
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    SENDER_FIELD_NUMBER: _ClassVar[int]
    LAST_FIELD_NUMBER: _ClassVar[int]
    AFTER_ID_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    sender: str
    last: int
    after_id: int
    def __init__(self, cluster: _Optional[str] = ..., sender: _Optional[str] = ..., last: _Optional[int] = ..., after_id: _Optional[int] = ...) -> None: ...

class PeerEventsReply(_message.Message):
    __slots__ = ("events",)
    EVENTS_FIELD_NUMBER: _ClassVar[int]
    events: _containers.RepeatedCompositeFieldContainer[PeerEvent]
    def __init__(self, events: _Optional[_Iterable[_Union[PeerEvent, _Mapping]]] = ...) -> None: ...

class PeerEvent(_message.Message):
    __slots__ = ("id", "at_unix_seconds", "severity", "kind", "unit", "message")
    ID_FIELD_NUMBER: _ClassVar[int]
    AT_UNIX_SECONDS_FIELD_NUMBER: _ClassVar[int]
    SEVERITY_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    UNIT_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    id: int
    at_unix_seconds: float
    severity: str
    kind: str
    unit: str
    message: str
    def __init__(self, id: _Optional[int] = ..., at_unix_seconds: _Optional[float] = ..., severity: _Optional[str] = ..., kind: _Optional[str] = ..., unit: _Optional[str] = ..., message: _Optional[str] = ...) -> None: ...

class PeerLogsRequest(_message.Message):
    __slots__ = ("cluster", "sender", "unit", "lines", "follow", "batched")
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    SENDER_FIELD_NUMBER: _ClassVar[int]
    UNIT_FIELD_NUMBER: _ClassVar[int]
    LINES_FIELD_NUMBER: _ClassVar[int]
    FOLLOW_FIELD_NUMBER: _ClassVar[int]
    BATCHED_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    sender: str
    unit: str
    lines: int
    follow: bool
    batched: bool
    def __init__(self, cluster: _Optional[str] = ..., sender: _Optional[str] = ..., unit: _Optional[str] = ..., lines: _Optional[int] = ..., follow: _Optional[bool] = ..., batched: _Optional[bool] = ...) -> None: ...

class PeerLogLine(_message.Message):
    __slots__ = ("code", "problem", "why", "hint", "text", "further_lines")
    CODE_FIELD_NUMBER: _ClassVar[int]
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    WHY_FIELD_NUMBER: _ClassVar[int]
    HINT_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    FURTHER_LINES_FIELD_NUMBER: _ClassVar[int]
    code: str
    problem: str
    why: str
    hint: str
    text: str
    further_lines: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, code: _Optional[str] = ..., problem: _Optional[str] = ..., why: _Optional[str] = ..., hint: _Optional[str] = ..., text: _Optional[str] = ..., further_lines: _Optional[_Iterable[str]] = ...) -> None: ...

class PeerForwardRequest(_message.Message):
    __slots__ = ("cluster", "sender", "rpc", "request", "user", "command_id")
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    SENDER_FIELD_NUMBER: _ClassVar[int]
    RPC_FIELD_NUMBER: _ClassVar[int]
    REQUEST_FIELD_NUMBER: _ClassVar[int]
    USER_FIELD_NUMBER: _ClassVar[int]
    COMMAND_ID_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    sender: str
    rpc: str
    request: bytes
    user: str
    command_id: str
    def __init__(self, cluster: _Optional[str] = ..., sender: _Optional[str] = ..., rpc: _Optional[str] = ..., request: _Optional[bytes] = ..., user: _Optional[str] = ..., command_id: _Optional[str] = ...) -> None: ...

class PeerForwardPiece(_message.Message):
    __slots__ = ("code", "problem", "why", "hint", "data")
    CODE_FIELD_NUMBER: _ClassVar[int]
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    WHY_FIELD_NUMBER: _ClassVar[int]
    HINT_FIELD_NUMBER: _ClassVar[int]
    DATA_FIELD_NUMBER: _ClassVar[int]
    code: str
    problem: str
    why: str
    hint: str
    data: bytes
    def __init__(self, code: _Optional[str] = ..., problem: _Optional[str] = ..., why: _Optional[str] = ..., hint: _Optional[str] = ..., data: _Optional[bytes] = ...) -> None: ...

class ChangeHoldersRequest(_message.Message):
    __slots__ = ("cluster", "sender", "epoch", "token", "reason", "add_bytes", "remove_unit", "resize_unit")
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    SENDER_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    ADD_BYTES_FIELD_NUMBER: _ClassVar[int]
    REMOVE_UNIT_FIELD_NUMBER: _ClassVar[int]
    RESIZE_UNIT_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    sender: str
    epoch: int
    token: str
    reason: str
    add_bytes: int
    remove_unit: str
    resize_unit: str
    def __init__(self, cluster: _Optional[str] = ..., sender: _Optional[str] = ..., epoch: _Optional[int] = ..., token: _Optional[str] = ..., reason: _Optional[str] = ..., add_bytes: _Optional[int] = ..., remove_unit: _Optional[str] = ..., resize_unit: _Optional[str] = ...) -> None: ...

class ChangeHoldersReply(_message.Message):
    __slots__ = ("code", "problem", "why", "hint", "unit", "memory_bytes")
    CODE_FIELD_NUMBER: _ClassVar[int]
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    WHY_FIELD_NUMBER: _ClassVar[int]
    HINT_FIELD_NUMBER: _ClassVar[int]
    UNIT_FIELD_NUMBER: _ClassVar[int]
    MEMORY_BYTES_FIELD_NUMBER: _ClassVar[int]
    code: str
    problem: str
    why: str
    hint: str
    unit: str
    memory_bytes: int
    def __init__(self, code: _Optional[str] = ..., problem: _Optional[str] = ..., why: _Optional[str] = ..., hint: _Optional[str] = ..., unit: _Optional[str] = ..., memory_bytes: _Optional[int] = ...) -> None: ...

class ReportWorkersRequest(_message.Message):
    __slots__ = ("cluster", "sender", "engines", "retired_names", "door", "is_door_only")
    class Door(_message.Message):
        __slots__ = ("port", "certificate", "is_running")
        PORT_FIELD_NUMBER: _ClassVar[int]
        CERTIFICATE_FIELD_NUMBER: _ClassVar[int]
        IS_RUNNING_FIELD_NUMBER: _ClassVar[int]
        port: int
        certificate: str
        is_running: bool
        def __init__(self, port: _Optional[int] = ..., certificate: _Optional[str] = ..., is_running: _Optional[bool] = ...) -> None: ...
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    SENDER_FIELD_NUMBER: _ClassVar[int]
    ENGINES_FIELD_NUMBER: _ClassVar[int]
    RETIRED_NAMES_FIELD_NUMBER: _ClassVar[int]
    DOOR_FIELD_NUMBER: _ClassVar[int]
    IS_DOOR_ONLY_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    sender: str
    engines: _containers.RepeatedCompositeFieldContainer[ReportedEngine]
    retired_names: _containers.RepeatedScalarFieldContainer[str]
    door: ReportWorkersRequest.Door
    is_door_only: bool
    def __init__(self, cluster: _Optional[str] = ..., sender: _Optional[str] = ..., engines: _Optional[_Iterable[_Union[ReportedEngine, _Mapping]]] = ..., retired_names: _Optional[_Iterable[str]] = ..., door: _Optional[_Union[ReportWorkersRequest.Door, _Mapping]] = ..., is_door_only: _Optional[bool] = ...) -> None: ...

class ReportedEngine(_message.Message):
    __slots__ = ("unit", "instance", "listing", "reason", "id", "url", "model", "role", "bootstrap_port", "local_only", "served_name", "handover", "rank_ports", "is_headless", "api_key", "lacks_pool", "max_running_requests", "reports_cached_tokens", "is_on_trial")
    UNIT_FIELD_NUMBER: _ClassVar[int]
    INSTANCE_FIELD_NUMBER: _ClassVar[int]
    LISTING_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    URL_FIELD_NUMBER: _ClassVar[int]
    MODEL_FIELD_NUMBER: _ClassVar[int]
    ROLE_FIELD_NUMBER: _ClassVar[int]
    BOOTSTRAP_PORT_FIELD_NUMBER: _ClassVar[int]
    LOCAL_ONLY_FIELD_NUMBER: _ClassVar[int]
    SERVED_NAME_FIELD_NUMBER: _ClassVar[int]
    HANDOVER_FIELD_NUMBER: _ClassVar[int]
    RANK_PORTS_FIELD_NUMBER: _ClassVar[int]
    IS_HEADLESS_FIELD_NUMBER: _ClassVar[int]
    API_KEY_FIELD_NUMBER: _ClassVar[int]
    LACKS_POOL_FIELD_NUMBER: _ClassVar[int]
    MAX_RUNNING_REQUESTS_FIELD_NUMBER: _ClassVar[int]
    REPORTS_CACHED_TOKENS_FIELD_NUMBER: _ClassVar[int]
    IS_ON_TRIAL_FIELD_NUMBER: _ClassVar[int]
    unit: str
    instance: str
    listing: str
    reason: str
    id: str
    url: str
    model: str
    role: str
    bootstrap_port: int
    local_only: bool
    served_name: str
    handover: str
    rank_ports: _containers.RepeatedScalarFieldContainer[int]
    is_headless: bool
    api_key: str
    lacks_pool: bool
    max_running_requests: int
    reports_cached_tokens: bool
    is_on_trial: bool
    def __init__(self, unit: _Optional[str] = ..., instance: _Optional[str] = ..., listing: _Optional[str] = ..., reason: _Optional[str] = ..., id: _Optional[str] = ..., url: _Optional[str] = ..., model: _Optional[str] = ..., role: _Optional[str] = ..., bootstrap_port: _Optional[int] = ..., local_only: _Optional[bool] = ..., served_name: _Optional[str] = ..., handover: _Optional[str] = ..., rank_ports: _Optional[_Iterable[int]] = ..., is_headless: _Optional[bool] = ..., api_key: _Optional[str] = ..., lacks_pool: _Optional[bool] = ..., max_running_requests: _Optional[int] = ..., reports_cached_tokens: _Optional[bool] = ..., is_on_trial: _Optional[bool] = ...) -> None: ...

class ReportWorkersReply(_message.Message):
    __slots__ = ("routed", "excluded", "running", "problem", "counts", "traffic", "certificate", "way")
    class RoutedEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    class ExcludedEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    class Count(_message.Message):
        __slots__ = ("model", "role", "routed", "engines")
        MODEL_FIELD_NUMBER: _ClassVar[int]
        ROLE_FIELD_NUMBER: _ClassVar[int]
        ROUTED_FIELD_NUMBER: _ClassVar[int]
        ENGINES_FIELD_NUMBER: _ClassVar[int]
        model: str
        role: str
        routed: int
        engines: int
        def __init__(self, model: _Optional[str] = ..., role: _Optional[str] = ..., routed: _Optional[int] = ..., engines: _Optional[int] = ...) -> None: ...
    ROUTED_FIELD_NUMBER: _ClassVar[int]
    EXCLUDED_FIELD_NUMBER: _ClassVar[int]
    RUNNING_FIELD_NUMBER: _ClassVar[int]
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    COUNTS_FIELD_NUMBER: _ClassVar[int]
    TRAFFIC_FIELD_NUMBER: _ClassVar[int]
    CERTIFICATE_FIELD_NUMBER: _ClassVar[int]
    WAY_FIELD_NUMBER: _ClassVar[int]
    routed: _containers.ScalarMap[str, int]
    excluded: _containers.ScalarMap[str, str]
    running: bool
    problem: str
    counts: _containers.RepeatedCompositeFieldContainer[ReportWorkersReply.Count]
    traffic: Traffic
    certificate: str
    way: str
    def __init__(self, routed: _Optional[_Mapping[str, int]] = ..., excluded: _Optional[_Mapping[str, str]] = ..., running: _Optional[bool] = ..., problem: _Optional[str] = ..., counts: _Optional[_Iterable[_Union[ReportWorkersReply.Count, _Mapping]]] = ..., traffic: _Optional[_Union[Traffic, _Mapping]] = ..., certificate: _Optional[str] = ..., way: _Optional[str] = ...) -> None: ...

class ReportAccessesRequest(_message.Message):
    __slots__ = ("cluster", "sender", "level", "asked_level", "accesses")
    class Access(_message.Message):
        __slots__ = ("age_seconds", "kind", "key", "amount")
        AGE_SECONDS_FIELD_NUMBER: _ClassVar[int]
        KIND_FIELD_NUMBER: _ClassVar[int]
        KEY_FIELD_NUMBER: _ClassVar[int]
        AMOUNT_FIELD_NUMBER: _ClassVar[int]
        age_seconds: float
        kind: int
        key: int
        amount: int
        def __init__(self, age_seconds: _Optional[float] = ..., kind: _Optional[int] = ..., key: _Optional[int] = ..., amount: _Optional[int] = ...) -> None: ...
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    SENDER_FIELD_NUMBER: _ClassVar[int]
    LEVEL_FIELD_NUMBER: _ClassVar[int]
    ASKED_LEVEL_FIELD_NUMBER: _ClassVar[int]
    ACCESSES_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    sender: str
    level: int
    asked_level: int
    accesses: _containers.RepeatedCompositeFieldContainer[ReportAccessesRequest.Access]
    def __init__(self, cluster: _Optional[str] = ..., sender: _Optional[str] = ..., level: _Optional[int] = ..., asked_level: _Optional[int] = ..., accesses: _Optional[_Iterable[_Union[ReportAccessesRequest.Access, _Mapping]]] = ...) -> None: ...

class ReportAccessesReply(_message.Message):
    __slots__ = ("level",)
    LEVEL_FIELD_NUMBER: _ClassVar[int]
    level: int
    def __init__(self, level: _Optional[int] = ...) -> None: ...
