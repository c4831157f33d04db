from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class WhyRequest(_message.Message):
    __slots__ = ("unit", "last")
    UNIT_FIELD_NUMBER: _ClassVar[int]
    LAST_FIELD_NUMBER: _ClassVar[int]
    unit: str
    last: int
    def __init__(self, unit: _Optional[str] = ..., last: _Optional[int] = ...) -> None: ...

class Explanation(_message.Message):
    __slots__ = ("rule", "about", "state", "sees", "verdict", "next_in_seconds", "would", "advice")
    RULE_FIELD_NUMBER: _ClassVar[int]
    ABOUT_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    SEES_FIELD_NUMBER: _ClassVar[int]
    VERDICT_FIELD_NUMBER: _ClassVar[int]
    NEXT_IN_SECONDS_FIELD_NUMBER: _ClassVar[int]
    WOULD_FIELD_NUMBER: _ClassVar[int]
    ADVICE_FIELD_NUMBER: _ClassVar[int]
    rule: str
    about: str
    state: str
    sees: str
    verdict: str
    next_in_seconds: float
    would: str
    advice: str
    def __init__(self, rule: _Optional[str] = ..., about: _Optional[str] = ..., state: _Optional[str] = ..., sees: _Optional[str] = ..., verdict: _Optional[str] = ..., next_in_seconds: _Optional[float] = ..., would: _Optional[str] = ..., advice: _Optional[str] = ...) -> None: ...

class ActionEntry(_message.Message):
    __slots__ = ("id", "at", "ended", "rule", "target", "what", "why", "precondition", "state", "outcome", "undo", "node", "step")
    ID_FIELD_NUMBER: _ClassVar[int]
    AT_FIELD_NUMBER: _ClassVar[int]
    ENDED_FIELD_NUMBER: _ClassVar[int]
    RULE_FIELD_NUMBER: _ClassVar[int]
    TARGET_FIELD_NUMBER: _ClassVar[int]
    WHAT_FIELD_NUMBER: _ClassVar[int]
    WHY_FIELD_NUMBER: _ClassVar[int]
    PRECONDITION_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    UNDO_FIELD_NUMBER: _ClassVar[int]
    NODE_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    id: int
    at: float
    ended: float
    rule: str
    target: str
    what: str
    why: str
    precondition: str
    state: str
    outcome: str
    undo: str
    node: str
    step: str
    def __init__(self, id: _Optional[int] = ..., at: _Optional[float] = ..., ended: _Optional[float] = ..., rule: _Optional[str] = ..., target: _Optional[str] = ..., what: _Optional[str] = ..., why: _Optional[str] = ..., precondition: _Optional[str] = ..., state: _Optional[str] = ..., outcome: _Optional[str] = ..., undo: _Optional[str] = ..., node: _Optional[str] = ..., step: _Optional[str] = ...) -> None: ...

class WhyReply(_message.Message):
    __slots__ = ("unit", "rules", "actions", "events", "state", "reason", "restarts", "workers", "settings_changes", "ways_out")
    UNIT_FIELD_NUMBER: _ClassVar[int]
    RULES_FIELD_NUMBER: _ClassVar[int]
    ACTIONS_FIELD_NUMBER: _ClassVar[int]
    EVENTS_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    RESTARTS_FIELD_NUMBER: _ClassVar[int]
    WORKERS_FIELD_NUMBER: _ClassVar[int]
    SETTINGS_CHANGES_FIELD_NUMBER: _ClassVar[int]
    WAYS_OUT_FIELD_NUMBER: _ClassVar[int]
    unit: str
    rules: _containers.RepeatedCompositeFieldContainer[Explanation]
    actions: _containers.RepeatedCompositeFieldContainer[ActionEntry]
    events: _containers.RepeatedCompositeFieldContainer[Event]
    state: str
    reason: str
    restarts: _containers.RepeatedScalarFieldContainer[str]
    workers: _containers.RepeatedCompositeFieldContainer[GatewayWorker]
    settings_changes: _containers.RepeatedCompositeFieldContainer[SettingsChange]
    ways_out: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, unit: _Optional[str] = ..., rules: _Optional[_Iterable[_Union[Explanation, _Mapping]]] = ..., actions: _Optional[_Iterable[_Union[ActionEntry, _Mapping]]] = ..., events: _Optional[_Iterable[_Union[Event, _Mapping]]] = ..., state: _Optional[str] = ..., reason: _Optional[str] = ..., restarts: _Optional[_Iterable[str]] = ..., workers: _Optional[_Iterable[_Union[GatewayWorker, _Mapping]]] = ..., settings_changes: _Optional[_Iterable[_Union[SettingsChange, _Mapping]]] = ..., ways_out: _Optional[_Iterable[str]] = ...) -> None: ...

class RevisionsRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class RevisionsReply(_message.Message):
    __slots__ = ("history_json", "entries_json")
    HISTORY_JSON_FIELD_NUMBER: _ClassVar[int]
    ENTRIES_JSON_FIELD_NUMBER: _ClassVar[int]
    history_json: str
    entries_json: str
    def __init__(self, history_json: _Optional[str] = ..., entries_json: _Optional[str] = ...) -> None: ...

class PolicyRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class PolicyReply(_message.Message):
    __slots__ = ("policy_json", "adjustments_json", "problems", "undone")
    POLICY_JSON_FIELD_NUMBER: _ClassVar[int]
    ADJUSTMENTS_JSON_FIELD_NUMBER: _ClassVar[int]
    PROBLEMS_FIELD_NUMBER: _ClassVar[int]
    UNDONE_FIELD_NUMBER: _ClassVar[int]
    policy_json: str
    adjustments_json: str
    problems: _containers.RepeatedScalarFieldContainer[str]
    undone: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, policy_json: _Optional[str] = ..., adjustments_json: _Optional[str] = ..., problems: _Optional[_Iterable[str]] = ..., undone: _Optional[_Iterable[str]] = ...) -> None: ...

class ResetPolicyRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class PicturesRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class Picture(_message.Message):
    __slots__ = ("line",)
    LINE_FIELD_NUMBER: _ClassVar[int]
    line: str
    def __init__(self, line: _Optional[str] = ...) -> None: ...

class Decision(_message.Message):
    __slots__ = ("rule", "what", "why", "age_seconds", "outcome", "in_seconds")
    RULE_FIELD_NUMBER: _ClassVar[int]
    WHAT_FIELD_NUMBER: _ClassVar[int]
    WHY_FIELD_NUMBER: _ClassVar[int]
    AGE_SECONDS_FIELD_NUMBER: _ClassVar[int]
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    IN_SECONDS_FIELD_NUMBER: _ClassVar[int]
    rule: str
    what: str
    why: str
    age_seconds: float
    outcome: str
    in_seconds: float
    def __init__(self, rule: _Optional[str] = ..., what: _Optional[str] = ..., why: _Optional[str] = ..., age_seconds: _Optional[float] = ..., outcome: _Optional[str] = ..., in_seconds: _Optional[float] = ...) -> None: ...

class PeersRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class Peer(_message.Message):
    __slots__ = ("name", "address", "voter", "witness", "this_node", "role", "epoch", "last_contact_seconds", "version", "memcache_version", "clock_offset_seconds", "settings_digest", "differences", "differing_facts", "problem", "uptime_seconds", "stopped", "maintenance")
    NAME_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    VOTER_FIELD_NUMBER: _ClassVar[int]
    WITNESS_FIELD_NUMBER: _ClassVar[int]
    THIS_NODE_FIELD_NUMBER: _ClassVar[int]
    ROLE_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    LAST_CONTACT_SECONDS_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    MEMCACHE_VERSION_FIELD_NUMBER: _ClassVar[int]
    CLOCK_OFFSET_SECONDS_FIELD_NUMBER: _ClassVar[int]
    SETTINGS_DIGEST_FIELD_NUMBER: _ClassVar[int]
    DIFFERENCES_FIELD_NUMBER: _ClassVar[int]
    DIFFERING_FACTS_FIELD_NUMBER: _ClassVar[int]
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    UPTIME_SECONDS_FIELD_NUMBER: _ClassVar[int]
    STOPPED_FIELD_NUMBER: _ClassVar[int]
    MAINTENANCE_FIELD_NUMBER: _ClassVar[int]
    name: str
    address: str
    voter: bool
    witness: bool
    this_node: bool
    role: str
    epoch: int
    last_contact_seconds: float
    version: str
    memcache_version: str
    clock_offset_seconds: float
    settings_digest: str
    differences: _containers.RepeatedScalarFieldContainer[str]
    differing_facts: _containers.RepeatedScalarFieldContainer[str]
    problem: str
    uptime_seconds: float
    stopped: bool
    maintenance: HostMaintenance
    def __init__(self, name: _Optional[str] = ..., address: _Optional[str] = ..., voter: _Optional[bool] = ..., witness: _Optional[bool] = ..., this_node: _Optional[bool] = ..., role: _Optional[str] = ..., epoch: _Optional[int] = ..., last_contact_seconds: _Optional[float] = ..., version: _Optional[str] = ..., memcache_version: _Optional[str] = ..., clock_offset_seconds: _Optional[float] = ..., settings_digest: _Optional[str] = ..., differences: _Optional[_Iterable[str]] = ..., differing_facts: _Optional[_Iterable[str]] = ..., problem: _Optional[str] = ..., uptime_seconds: _Optional[float] = ..., stopped: _Optional[bool] = ..., maintenance: _Optional[_Union[HostMaintenance, _Mapping]] = ...) -> None: ...

class HostMaintenance(_message.Message):
    __slots__ = ("by", "since", "reason", "text")
    BY_FIELD_NUMBER: _ClassVar[int]
    SINCE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    by: str
    since: float
    reason: str
    text: str
    def __init__(self, by: _Optional[str] = ..., since: _Optional[float] = ..., reason: _Optional[str] = ..., text: _Optional[str] = ...) -> None: ...

class MaintenanceRequest(_message.Message):
    __slots__ = ("node", "is_out", "by", "reason")
    NODE_FIELD_NUMBER: _ClassVar[int]
    IS_OUT_FIELD_NUMBER: _ClassVar[int]
    BY_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    node: str
    is_out: bool
    by: str
    reason: str
    def __init__(self, node: _Optional[str] = ..., is_out: _Optional[bool] = ..., by: _Optional[str] = ..., reason: _Optional[str] = ...) -> None: ...

class MaintenanceReply(_message.Message):
    __slots__ = ("node", "is_out", "was_out", "is_master", "not_told", "sole_models")
    NODE_FIELD_NUMBER: _ClassVar[int]
    IS_OUT_FIELD_NUMBER: _ClassVar[int]
    WAS_OUT_FIELD_NUMBER: _ClassVar[int]
    IS_MASTER_FIELD_NUMBER: _ClassVar[int]
    NOT_TOLD_FIELD_NUMBER: _ClassVar[int]
    SOLE_MODELS_FIELD_NUMBER: _ClassVar[int]
    node: str
    is_out: bool
    was_out: bool
    is_master: bool
    not_told: _containers.RepeatedScalarFieldContainer[str]
    sole_models: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, node: _Optional[str] = ..., is_out: _Optional[bool] = ..., was_out: _Optional[bool] = ..., is_master: _Optional[bool] = ..., not_told: _Optional[_Iterable[str]] = ..., sole_models: _Optional[_Iterable[str]] = ...) -> None: ...

class PeersReply(_message.Message):
    __slots__ = ("cluster", "mode", "role", "epoch", "master", "since", "why", "view_age_seconds", "lease_left_seconds", "paused", "peers", "problems")
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    MODE_FIELD_NUMBER: _ClassVar[int]
    ROLE_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    MASTER_FIELD_NUMBER: _ClassVar[int]
    SINCE_FIELD_NUMBER: _ClassVar[int]
    WHY_FIELD_NUMBER: _ClassVar[int]
    VIEW_AGE_SECONDS_FIELD_NUMBER: _ClassVar[int]
    LEASE_LEFT_SECONDS_FIELD_NUMBER: _ClassVar[int]
    PAUSED_FIELD_NUMBER: _ClassVar[int]
    PEERS_FIELD_NUMBER: _ClassVar[int]
    PROBLEMS_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    mode: str
    role: str
    epoch: int
    master: str
    since: float
    why: str
    view_age_seconds: float
    lease_left_seconds: float
    paused: bool
    peers: _containers.RepeatedCompositeFieldContainer[Peer]
    problems: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, cluster: _Optional[str] = ..., mode: _Optional[str] = ..., role: _Optional[str] = ..., epoch: _Optional[int] = ..., master: _Optional[str] = ..., since: _Optional[float] = ..., why: _Optional[str] = ..., view_age_seconds: _Optional[float] = ..., lease_left_seconds: _Optional[float] = ..., paused: _Optional[bool] = ..., peers: _Optional[_Iterable[_Union[Peer, _Mapping]]] = ..., problems: _Optional[_Iterable[str]] = ...) -> None: ...

class ClusterStatusRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ClusterNode(_message.Message):
    __slots__ = ("name", "role", "voter", "witness", "this_node", "version", "state", "engines_ready", "engines_planned", "pool_bytes", "planned_pool_bytes", "problems", "notes", "stopped", "problem_records", "maintenance")
    NAME_FIELD_NUMBER: _ClassVar[int]
    ROLE_FIELD_NUMBER: _ClassVar[int]
    VOTER_FIELD_NUMBER: _ClassVar[int]
    WITNESS_FIELD_NUMBER: _ClassVar[int]
    THIS_NODE_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    ENGINES_READY_FIELD_NUMBER: _ClassVar[int]
    ENGINES_PLANNED_FIELD_NUMBER: _ClassVar[int]
    POOL_BYTES_FIELD_NUMBER: _ClassVar[int]
    PLANNED_POOL_BYTES_FIELD_NUMBER: _ClassVar[int]
    PROBLEMS_FIELD_NUMBER: _ClassVar[int]
    NOTES_FIELD_NUMBER: _ClassVar[int]
    STOPPED_FIELD_NUMBER: _ClassVar[int]
    PROBLEM_RECORDS_FIELD_NUMBER: _ClassVar[int]
    MAINTENANCE_FIELD_NUMBER: _ClassVar[int]
    name: str
    role: str
    voter: bool
    witness: bool
    this_node: bool
    version: str
    state: str
    engines_ready: int
    engines_planned: int
    pool_bytes: int
    planned_pool_bytes: int
    problems: _containers.RepeatedScalarFieldContainer[str]
    notes: _containers.RepeatedScalarFieldContainer[str]
    stopped: bool
    problem_records: _containers.RepeatedCompositeFieldContainer[ProblemRecord]
    maintenance: HostMaintenance
    def __init__(self, name: _Optional[str] = ..., role: _Optional[str] = ..., voter: _Optional[bool] = ..., witness: _Optional[bool] = ..., this_node: _Optional[bool] = ..., version: _Optional[str] = ..., state: _Optional[str] = ..., engines_ready: _Optional[int] = ..., engines_planned: _Optional[int] = ..., pool_bytes: _Optional[int] = ..., planned_pool_bytes: _Optional[int] = ..., problems: _Optional[_Iterable[str]] = ..., notes: _Optional[_Iterable[str]] = ..., stopped: _Optional[bool] = ..., problem_records: _Optional[_Iterable[_Union[ProblemRecord, _Mapping]]] = ..., maintenance: _Optional[_Union[HostMaintenance, _Mapping]] = ...) -> None: ...

class ClusterTier(_message.Message):
    __slots__ = ("name", "query_tokens", "hit_tokens", "hit_rate")
    NAME_FIELD_NUMBER: _ClassVar[int]
    QUERY_TOKENS_FIELD_NUMBER: _ClassVar[int]
    HIT_TOKENS_FIELD_NUMBER: _ClassVar[int]
    HIT_RATE_FIELD_NUMBER: _ClassVar[int]
    name: str
    query_tokens: int
    hit_tokens: int
    hit_rate: float
    def __init__(self, name: _Optional[str] = ..., query_tokens: _Optional[int] = ..., hit_tokens: _Optional[int] = ..., hit_rate: _Optional[float] = ...) -> None: ...

class ClusterStatusReply(_message.Message):
    __slots__ = ("cluster", "mode", "master", "epoch", "nodes", "tiers", "pool_capacity_bytes", "pool_used_bytes", "at", "notes", "emulated", "models", "teams", "pool_evicted_keys", "pool_evicted_keys_age_seconds")
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    MODE_FIELD_NUMBER: _ClassVar[int]
    MASTER_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    NODES_FIELD_NUMBER: _ClassVar[int]
    TIERS_FIELD_NUMBER: _ClassVar[int]
    POOL_CAPACITY_BYTES_FIELD_NUMBER: _ClassVar[int]
    POOL_USED_BYTES_FIELD_NUMBER: _ClassVar[int]
    AT_FIELD_NUMBER: _ClassVar[int]
    NOTES_FIELD_NUMBER: _ClassVar[int]
    EMULATED_FIELD_NUMBER: _ClassVar[int]
    MODELS_FIELD_NUMBER: _ClassVar[int]
    TEAMS_FIELD_NUMBER: _ClassVar[int]
    POOL_EVICTED_KEYS_FIELD_NUMBER: _ClassVar[int]
    POOL_EVICTED_KEYS_AGE_SECONDS_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    mode: str
    master: str
    epoch: int
    nodes: _containers.RepeatedCompositeFieldContainer[ClusterNode]
    tiers: _containers.RepeatedCompositeFieldContainer[ClusterTier]
    pool_capacity_bytes: int
    pool_used_bytes: int
    at: float
    notes: _containers.RepeatedScalarFieldContainer[str]
    emulated: bool
    models: _containers.RepeatedCompositeFieldContainer[ModelTraffic]
    teams: _containers.RepeatedCompositeFieldContainer[TeamTraffic]
    pool_evicted_keys: int
    pool_evicted_keys_age_seconds: float
    def __init__(self, cluster: _Optional[str] = ..., mode: _Optional[str] = ..., master: _Optional[str] = ..., epoch: _Optional[int] = ..., nodes: _Optional[_Iterable[_Union[ClusterNode, _Mapping]]] = ..., tiers: _Optional[_Iterable[_Union[ClusterTier, _Mapping]]] = ..., pool_capacity_bytes: _Optional[int] = ..., pool_used_bytes: _Optional[int] = ..., at: _Optional[float] = ..., notes: _Optional[_Iterable[str]] = ..., emulated: _Optional[bool] = ..., models: _Optional[_Iterable[_Union[ModelTraffic, _Mapping]]] = ..., teams: _Optional[_Iterable[_Union[TeamTraffic, _Mapping]]] = ..., pool_evicted_keys: _Optional[int] = ..., pool_evicted_keys_age_seconds: _Optional[float] = ...) -> None: ...

class SwitchoverRequest(_message.Message):
    __slots__ = ("node", "wait_seconds", "max_wait_seconds", "user")
    NODE_FIELD_NUMBER: _ClassVar[int]
    WAIT_SECONDS_FIELD_NUMBER: _ClassVar[int]
    MAX_WAIT_SECONDS_FIELD_NUMBER: _ClassVar[int]
    USER_FIELD_NUMBER: _ClassVar[int]
    node: str
    wait_seconds: float
    max_wait_seconds: float
    user: str
    def __init__(self, node: _Optional[str] = ..., wait_seconds: _Optional[float] = ..., max_wait_seconds: _Optional[float] = ..., user: _Optional[str] = ...) -> None: ...

class ForwardRequest(_message.Message):
    __slots__ = ("node", "rpc", "request", "timeout_seconds", "user", "command_id")
    NODE_FIELD_NUMBER: _ClassVar[int]
    RPC_FIELD_NUMBER: _ClassVar[int]
    REQUEST_FIELD_NUMBER: _ClassVar[int]
    TIMEOUT_SECONDS_FIELD_NUMBER: _ClassVar[int]
    USER_FIELD_NUMBER: _ClassVar[int]
    COMMAND_ID_FIELD_NUMBER: _ClassVar[int]
    node: str
    rpc: str
    request: bytes
    timeout_seconds: float
    user: str
    command_id: str
    def __init__(self, node: _Optional[str] = ..., rpc: _Optional[str] = ..., request: _Optional[bytes] = ..., timeout_seconds: _Optional[float] = ..., user: _Optional[str] = ..., command_id: _Optional[str] = ...) -> None: ...

class ForwardReply(_message.Message):
    __slots__ = ("code", "problem", "why", "hint", "reply")
    CODE_FIELD_NUMBER: _ClassVar[int]
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    WHY_FIELD_NUMBER: _ClassVar[int]
    HINT_FIELD_NUMBER: _ClassVar[int]
    REPLY_FIELD_NUMBER: _ClassVar[int]
    code: str
    problem: str
    why: str
    hint: str
    reply: bytes
    def __init__(self, code: _Optional[str] = ..., problem: _Optional[str] = ..., why: _Optional[str] = ..., hint: _Optional[str] = ..., reply: _Optional[bytes] = ...) -> None: ...

class EnginesRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class EngineRow(_message.Message):
    __slots__ = ("unit", "name", "model", "state", "reason", "cards", "running", "waiting", "ttft_p50_seconds", "ttft_p95_seconds")
    UNIT_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    MODEL_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    CARDS_FIELD_NUMBER: _ClassVar[int]
    RUNNING_FIELD_NUMBER: _ClassVar[int]
    WAITING_FIELD_NUMBER: _ClassVar[int]
    TTFT_P50_SECONDS_FIELD_NUMBER: _ClassVar[int]
    TTFT_P95_SECONDS_FIELD_NUMBER: _ClassVar[int]
    unit: str
    name: str
    model: str
    state: str
    reason: str
    cards: _containers.RepeatedScalarFieldContainer[int]
    running: int
    waiting: int
    ttft_p50_seconds: float
    ttft_p95_seconds: float
    def __init__(self, unit: _Optional[str] = ..., name: _Optional[str] = ..., model: _Optional[str] = ..., state: _Optional[str] = ..., reason: _Optional[str] = ..., cards: _Optional[_Iterable[int]] = ..., running: _Optional[int] = ..., waiting: _Optional[int] = ..., ttft_p50_seconds: _Optional[float] = ..., ttft_p95_seconds: _Optional[float] = ...) -> None: ...

class PromptCountsRequest(_message.Message):
    __slots__ = ("unit",)
    UNIT_FIELD_NUMBER: _ClassVar[int]
    unit: str
    def __init__(self, unit: _Optional[str] = ...) -> None: ...

class PromptCountsReply(_message.Message):
    __slots__ = ("computed_tokens", "received_tokens")
    COMPUTED_TOKENS_FIELD_NUMBER: _ClassVar[int]
    RECEIVED_TOKENS_FIELD_NUMBER: _ClassVar[int]
    computed_tokens: int
    received_tokens: int
    def __init__(self, computed_tokens: _Optional[int] = ..., received_tokens: _Optional[int] = ...) -> None: ...

class NodeEngines(_message.Message):
    __slots__ = ("name", "engines", "card_count", "free_cards", "witness", "emulated", "this_node", "error_code", "error")
    NAME_FIELD_NUMBER: _ClassVar[int]
    ENGINES_FIELD_NUMBER: _ClassVar[int]
    CARD_COUNT_FIELD_NUMBER: _ClassVar[int]
    FREE_CARDS_FIELD_NUMBER: _ClassVar[int]
    WITNESS_FIELD_NUMBER: _ClassVar[int]
    EMULATED_FIELD_NUMBER: _ClassVar[int]
    THIS_NODE_FIELD_NUMBER: _ClassVar[int]
    ERROR_CODE_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    name: str
    engines: _containers.RepeatedCompositeFieldContainer[EngineRow]
    card_count: int
    free_cards: _containers.RepeatedScalarFieldContainer[int]
    witness: bool
    emulated: bool
    this_node: bool
    error_code: str
    error: str
    def __init__(self, name: _Optional[str] = ..., engines: _Optional[_Iterable[_Union[EngineRow, _Mapping]]] = ..., card_count: _Optional[int] = ..., free_cards: _Optional[_Iterable[int]] = ..., witness: _Optional[bool] = ..., emulated: _Optional[bool] = ..., this_node: _Optional[bool] = ..., error_code: _Optional[str] = ..., error: _Optional[str] = ...) -> None: ...

class ClusterEnginesRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ClusterEnginesReply(_message.Message):
    __slots__ = ("nodes",)
    NODES_FIELD_NUMBER: _ClassVar[int]
    nodes: _containers.RepeatedCompositeFieldContainer[NodeEngines]
    def __init__(self, nodes: _Optional[_Iterable[_Union[NodeEngines, _Mapping]]] = ...) -> None: ...

class SwitchoverReply(_message.Message):
    __slots__ = ("epoch", "seconds", "note")
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    SECONDS_FIELD_NUMBER: _ClassVar[int]
    NOTE_FIELD_NUMBER: _ClassVar[int]
    epoch: int
    seconds: float
    note: str
    def __init__(self, epoch: _Optional[int] = ..., seconds: _Optional[float] = ..., note: _Optional[str] = ...) -> None: ...

class PromoteRequest(_message.Message):
    __slots__ = ("force",)
    FORCE_FIELD_NUMBER: _ClassVar[int]
    force: bool
    def __init__(self, force: _Optional[bool] = ...) -> None: ...

class PauseRequest(_message.Message):
    __slots__ = ("on", "reason")
    ON_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    on: bool
    reason: str
    def __init__(self, on: _Optional[bool] = ..., reason: _Optional[str] = ...) -> None: ...

class StatusRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class Tier(_message.Message):
    __slots__ = ("name", "where", "state", "capacity_bytes", "used_bytes", "query_tokens", "hit_tokens", "hit_rate", "age_seconds", "capacity_tokens", "reason", "hit_rate_5m", "read_share", "disks")
    NAME_FIELD_NUMBER: _ClassVar[int]
    WHERE_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    CAPACITY_BYTES_FIELD_NUMBER: _ClassVar[int]
    USED_BYTES_FIELD_NUMBER: _ClassVar[int]
    QUERY_TOKENS_FIELD_NUMBER: _ClassVar[int]
    HIT_TOKENS_FIELD_NUMBER: _ClassVar[int]
    HIT_RATE_FIELD_NUMBER: _ClassVar[int]
    AGE_SECONDS_FIELD_NUMBER: _ClassVar[int]
    CAPACITY_TOKENS_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    HIT_RATE_5M_FIELD_NUMBER: _ClassVar[int]
    READ_SHARE_FIELD_NUMBER: _ClassVar[int]
    DISKS_FIELD_NUMBER: _ClassVar[int]
    name: str
    where: str
    state: str
    capacity_bytes: int
    used_bytes: int
    query_tokens: int
    hit_tokens: int
    hit_rate: float
    age_seconds: float
    capacity_tokens: int
    reason: str
    hit_rate_5m: float
    read_share: float
    disks: _containers.RepeatedCompositeFieldContainer[SsdDevice]
    def __init__(self, name: _Optional[str] = ..., where: _Optional[str] = ..., state: _Optional[str] = ..., capacity_bytes: _Optional[int] = ..., used_bytes: _Optional[int] = ..., query_tokens: _Optional[int] = ..., hit_tokens: _Optional[int] = ..., hit_rate: _Optional[float] = ..., age_seconds: _Optional[float] = ..., capacity_tokens: _Optional[int] = ..., reason: _Optional[str] = ..., hit_rate_5m: _Optional[float] = ..., read_share: _Optional[float] = ..., disks: _Optional[_Iterable[_Union[SsdDevice, _Mapping]]] = ...) -> None: ...

class SsdDevice(_message.Message):
    __slots__ = ("name", "unit", "size_bytes", "off", "written_bytes", "written_bytes_per_day", "measured_seconds", "healthy", "wear_used_percent", "life_left_days", "health_problem", "summary")
    NAME_FIELD_NUMBER: _ClassVar[int]
    UNIT_FIELD_NUMBER: _ClassVar[int]
    SIZE_BYTES_FIELD_NUMBER: _ClassVar[int]
    OFF_FIELD_NUMBER: _ClassVar[int]
    WRITTEN_BYTES_FIELD_NUMBER: _ClassVar[int]
    WRITTEN_BYTES_PER_DAY_FIELD_NUMBER: _ClassVar[int]
    MEASURED_SECONDS_FIELD_NUMBER: _ClassVar[int]
    HEALTHY_FIELD_NUMBER: _ClassVar[int]
    WEAR_USED_PERCENT_FIELD_NUMBER: _ClassVar[int]
    LIFE_LEFT_DAYS_FIELD_NUMBER: _ClassVar[int]
    HEALTH_PROBLEM_FIELD_NUMBER: _ClassVar[int]
    SUMMARY_FIELD_NUMBER: _ClassVar[int]
    name: str
    unit: str
    size_bytes: int
    off: str
    written_bytes: int
    written_bytes_per_day: float
    measured_seconds: float
    healthy: bool
    wear_used_percent: int
    life_left_days: float
    health_problem: str
    summary: str
    def __init__(self, name: _Optional[str] = ..., unit: _Optional[str] = ..., size_bytes: _Optional[int] = ..., off: _Optional[str] = ..., written_bytes: _Optional[int] = ..., written_bytes_per_day: _Optional[float] = ..., measured_seconds: _Optional[float] = ..., healthy: _Optional[bool] = ..., wear_used_percent: _Optional[int] = ..., life_left_days: _Optional[float] = ..., health_problem: _Optional[str] = ..., summary: _Optional[str] = ...) -> None: ...

class Unit(_message.Message):
    __slots__ = ("id", "kind", "name", "state", "reason", "pid", "since", "restarts", "next_try_in_seconds", "last_lines", "stale", "last_exit", "remark", "other_parts", "standby", "automatic_restarts", "suspended", "advised", "blocked", "failed_starts", "hit_proof", "memory_bytes", "ready_memory_bytes", "old_process_serves", "cause", "remedy")
    ID_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    PID_FIELD_NUMBER: _ClassVar[int]
    SINCE_FIELD_NUMBER: _ClassVar[int]
    RESTARTS_FIELD_NUMBER: _ClassVar[int]
    NEXT_TRY_IN_SECONDS_FIELD_NUMBER: _ClassVar[int]
    LAST_LINES_FIELD_NUMBER: _ClassVar[int]
    STALE_FIELD_NUMBER: _ClassVar[int]
    LAST_EXIT_FIELD_NUMBER: _ClassVar[int]
    REMARK_FIELD_NUMBER: _ClassVar[int]
    OTHER_PARTS_FIELD_NUMBER: _ClassVar[int]
    STANDBY_FIELD_NUMBER: _ClassVar[int]
    AUTOMATIC_RESTARTS_FIELD_NUMBER: _ClassVar[int]
    SUSPENDED_FIELD_NUMBER: _ClassVar[int]
    ADVISED_FIELD_NUMBER: _ClassVar[int]
    BLOCKED_FIELD_NUMBER: _ClassVar[int]
    FAILED_STARTS_FIELD_NUMBER: _ClassVar[int]
    HIT_PROOF_FIELD_NUMBER: _ClassVar[int]
    MEMORY_BYTES_FIELD_NUMBER: _ClassVar[int]
    READY_MEMORY_BYTES_FIELD_NUMBER: _ClassVar[int]
    OLD_PROCESS_SERVES_FIELD_NUMBER: _ClassVar[int]
    CAUSE_FIELD_NUMBER: _ClassVar[int]
    REMEDY_FIELD_NUMBER: _ClassVar[int]
    id: str
    kind: str
    name: str
    state: str
    reason: str
    pid: int
    since: float
    restarts: int
    next_try_in_seconds: float
    last_lines: _containers.RepeatedScalarFieldContainer[str]
    stale: bool
    last_exit: str
    remark: str
    other_parts: _containers.RepeatedCompositeFieldContainer[OtherPart]
    standby: bool
    automatic_restarts: int
    suspended: bool
    advised: bool
    blocked: bool
    failed_starts: FailedStarts
    hit_proof: HitProof
    memory_bytes: int
    ready_memory_bytes: int
    old_process_serves: bool
    cause: str
    remedy: str
    def __init__(self, id: _Optional[str] = ..., kind: _Optional[str] = ..., name: _Optional[str] = ..., state: _Optional[str] = ..., reason: _Optional[str] = ..., pid: _Optional[int] = ..., since: _Optional[float] = ..., restarts: _Optional[int] = ..., next_try_in_seconds: _Optional[float] = ..., last_lines: _Optional[_Iterable[str]] = ..., stale: _Optional[bool] = ..., last_exit: _Optional[str] = ..., remark: _Optional[str] = ..., other_parts: _Optional[_Iterable[_Union[OtherPart, _Mapping]]] = ..., standby: _Optional[bool] = ..., automatic_restarts: _Optional[int] = ..., suspended: _Optional[bool] = ..., advised: _Optional[bool] = ..., blocked: _Optional[bool] = ..., failed_starts: _Optional[_Union[FailedStarts, _Mapping]] = ..., hit_proof: _Optional[_Union[HitProof, _Mapping]] = ..., memory_bytes: _Optional[int] = ..., ready_memory_bytes: _Optional[int] = ..., old_process_serves: _Optional[bool] = ..., cause: _Optional[str] = ..., remedy: _Optional[str] = ...) -> None: ...

class HitProof(_message.Message):
    __slots__ = ("verdict", "detail", "at", "takes_probes", "prompt_tokens")
    VERDICT_FIELD_NUMBER: _ClassVar[int]
    DETAIL_FIELD_NUMBER: _ClassVar[int]
    AT_FIELD_NUMBER: _ClassVar[int]
    TAKES_PROBES_FIELD_NUMBER: _ClassVar[int]
    PROMPT_TOKENS_FIELD_NUMBER: _ClassVar[int]
    verdict: str
    detail: str
    at: float
    takes_probes: bool
    prompt_tokens: int
    def __init__(self, verdict: _Optional[str] = ..., detail: _Optional[str] = ..., at: _Optional[float] = ..., takes_probes: _Optional[bool] = ..., prompt_tokens: _Optional[int] = ...) -> None: ...

class FailedStarts(_message.Message):
    __slots__ = ("count", "error", "advice")
    COUNT_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    ADVICE_FIELD_NUMBER: _ClassVar[int]
    count: int
    error: str
    advice: str
    def __init__(self, count: _Optional[int] = ..., error: _Optional[str] = ..., advice: _Optional[str] = ...) -> None: ...

class OtherPart(_message.Message):
    __slots__ = ("node", "state", "reason")
    NODE_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    node: str
    state: str
    reason: str
    def __init__(self, node: _Optional[str] = ..., state: _Optional[str] = ..., reason: _Optional[str] = ...) -> None: ...

class EndpointClient(_message.Message):
    __slots__ = ("pid", "process", "kind", "lookups", "lookup_hits", "writes", "connected", "loads", "unit", "rank")
    PID_FIELD_NUMBER: _ClassVar[int]
    PROCESS_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    LOOKUPS_FIELD_NUMBER: _ClassVar[int]
    LOOKUP_HITS_FIELD_NUMBER: _ClassVar[int]
    WRITES_FIELD_NUMBER: _ClassVar[int]
    CONNECTED_FIELD_NUMBER: _ClassVar[int]
    LOADS_FIELD_NUMBER: _ClassVar[int]
    UNIT_FIELD_NUMBER: _ClassVar[int]
    RANK_FIELD_NUMBER: _ClassVar[int]
    pid: int
    process: str
    kind: str
    lookups: int
    lookup_hits: int
    writes: int
    connected: bool
    loads: int
    unit: str
    rank: int
    def __init__(self, pid: _Optional[int] = ..., process: _Optional[str] = ..., kind: _Optional[str] = ..., lookups: _Optional[int] = ..., lookup_hits: _Optional[int] = ..., writes: _Optional[int] = ..., connected: _Optional[bool] = ..., loads: _Optional[int] = ..., unit: _Optional[str] = ..., rank: _Optional[int] = ...) -> None: ...

class Hugepages(_message.Message):
    __slots__ = ("page_size_bytes", "asked_pages", "got_pages", "problem")
    PAGE_SIZE_BYTES_FIELD_NUMBER: _ClassVar[int]
    ASKED_PAGES_FIELD_NUMBER: _ClassVar[int]
    GOT_PAGES_FIELD_NUMBER: _ClassVar[int]
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    page_size_bytes: int
    asked_pages: int
    got_pages: int
    problem: str
    def __init__(self, page_size_bytes: _Optional[int] = ..., asked_pages: _Optional[int] = ..., got_pages: _Optional[int] = ..., problem: _Optional[str] = ...) -> None: ...

class PoolBenefit(_message.Message):
    __slots__ = ("unit", "verdict", "reason", "summary", "advice", "hit_saving_seconds", "hit_share", "net_saving_seconds", "miss_cost_seconds", "error_seconds", "pairs", "saved_ratio", "min_load_tokens", "min_load_setting")
    UNIT_FIELD_NUMBER: _ClassVar[int]
    VERDICT_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    SUMMARY_FIELD_NUMBER: _ClassVar[int]
    ADVICE_FIELD_NUMBER: _ClassVar[int]
    HIT_SAVING_SECONDS_FIELD_NUMBER: _ClassVar[int]
    HIT_SHARE_FIELD_NUMBER: _ClassVar[int]
    NET_SAVING_SECONDS_FIELD_NUMBER: _ClassVar[int]
    MISS_COST_SECONDS_FIELD_NUMBER: _ClassVar[int]
    ERROR_SECONDS_FIELD_NUMBER: _ClassVar[int]
    PAIRS_FIELD_NUMBER: _ClassVar[int]
    SAVED_RATIO_FIELD_NUMBER: _ClassVar[int]
    MIN_LOAD_TOKENS_FIELD_NUMBER: _ClassVar[int]
    MIN_LOAD_SETTING_FIELD_NUMBER: _ClassVar[int]
    unit: str
    verdict: str
    reason: str
    summary: str
    advice: str
    hit_saving_seconds: float
    hit_share: float
    net_saving_seconds: float
    miss_cost_seconds: float
    error_seconds: float
    pairs: int
    saved_ratio: float
    min_load_tokens: int
    min_load_setting: str
    def __init__(self, unit: _Optional[str] = ..., verdict: _Optional[str] = ..., reason: _Optional[str] = ..., summary: _Optional[str] = ..., advice: _Optional[str] = ..., hit_saving_seconds: _Optional[float] = ..., hit_share: _Optional[float] = ..., net_saving_seconds: _Optional[float] = ..., miss_cost_seconds: _Optional[float] = ..., error_seconds: _Optional[float] = ..., pairs: _Optional[int] = ..., saved_ratio: _Optional[float] = ..., min_load_tokens: _Optional[int] = ..., min_load_setting: _Optional[str] = ...) -> None: ...

class HitRateCurve(_message.Message):
    __slots__ = ("reason", "summary", "points", "measured_hit_rate", "sampling_rate", "error")
    class Point(_message.Message):
        __slots__ = ("factor", "pool_bytes", "hit_rate", "lower_bound")
        FACTOR_FIELD_NUMBER: _ClassVar[int]
        POOL_BYTES_FIELD_NUMBER: _ClassVar[int]
        HIT_RATE_FIELD_NUMBER: _ClassVar[int]
        LOWER_BOUND_FIELD_NUMBER: _ClassVar[int]
        factor: float
        pool_bytes: int
        hit_rate: float
        lower_bound: bool
        def __init__(self, factor: _Optional[float] = ..., pool_bytes: _Optional[int] = ..., hit_rate: _Optional[float] = ..., lower_bound: _Optional[bool] = ...) -> None: ...
    REASON_FIELD_NUMBER: _ClassVar[int]
    SUMMARY_FIELD_NUMBER: _ClassVar[int]
    POINTS_FIELD_NUMBER: _ClassVar[int]
    MEASURED_HIT_RATE_FIELD_NUMBER: _ClassVar[int]
    SAMPLING_RATE_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    reason: str
    summary: str
    points: _containers.RepeatedCompositeFieldContainer[HitRateCurve.Point]
    measured_hit_rate: float
    sampling_rate: float
    error: float
    def __init__(self, reason: _Optional[str] = ..., summary: _Optional[str] = ..., points: _Optional[_Iterable[_Union[HitRateCurve.Point, _Mapping]]] = ..., measured_hit_rate: _Optional[float] = ..., sampling_rate: _Optional[float] = ..., error: _Optional[float] = ...) -> None: ...

class StatusReply(_message.Message):
    __slots__ = ("node", "series", "emulated", "epoch", "master", "backend", "version", "memcache_version", "tier_state", "tier_reasons", "tiers", "units", "clients", "hugepages", "problems", "endpoint_mode", "started", "at", "role", "master_why", "view_age_seconds", "paused", "last_decision", "next_decision", "dry_run", "notes", "gateway", "pending_restarts", "halted_restarts", "relay_processes", "relay_failures", "planning", "ignored_figures", "saves_paused", "awaits_turn", "curve", "benefits", "models", "outages", "waiting_restarts", "draining_restarts", "edit_note", "problem_records")
    NODE_FIELD_NUMBER: _ClassVar[int]
    SERIES_FIELD_NUMBER: _ClassVar[int]
    EMULATED_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    MASTER_FIELD_NUMBER: _ClassVar[int]
    BACKEND_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    MEMCACHE_VERSION_FIELD_NUMBER: _ClassVar[int]
    TIER_STATE_FIELD_NUMBER: _ClassVar[int]
    TIER_REASONS_FIELD_NUMBER: _ClassVar[int]
    TIERS_FIELD_NUMBER: _ClassVar[int]
    UNITS_FIELD_NUMBER: _ClassVar[int]
    CLIENTS_FIELD_NUMBER: _ClassVar[int]
    HUGEPAGES_FIELD_NUMBER: _ClassVar[int]
    PROBLEMS_FIELD_NUMBER: _ClassVar[int]
    ENDPOINT_MODE_FIELD_NUMBER: _ClassVar[int]
    STARTED_FIELD_NUMBER: _ClassVar[int]
    AT_FIELD_NUMBER: _ClassVar[int]
    ROLE_FIELD_NUMBER: _ClassVar[int]
    MASTER_WHY_FIELD_NUMBER: _ClassVar[int]
    VIEW_AGE_SECONDS_FIELD_NUMBER: _ClassVar[int]
    PAUSED_FIELD_NUMBER: _ClassVar[int]
    LAST_DECISION_FIELD_NUMBER: _ClassVar[int]
    NEXT_DECISION_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    NOTES_FIELD_NUMBER: _ClassVar[int]
    GATEWAY_FIELD_NUMBER: _ClassVar[int]
    PENDING_RESTARTS_FIELD_NUMBER: _ClassVar[int]
    HALTED_RESTARTS_FIELD_NUMBER: _ClassVar[int]
    RELAY_PROCESSES_FIELD_NUMBER: _ClassVar[int]
    RELAY_FAILURES_FIELD_NUMBER: _ClassVar[int]
    PLANNING_FIELD_NUMBER: _ClassVar[int]
    IGNORED_FIGURES_FIELD_NUMBER: _ClassVar[int]
    SAVES_PAUSED_FIELD_NUMBER: _ClassVar[int]
    AWAITS_TURN_FIELD_NUMBER: _ClassVar[int]
    CURVE_FIELD_NUMBER: _ClassVar[int]
    BENEFITS_FIELD_NUMBER: _ClassVar[int]
    MODELS_FIELD_NUMBER: _ClassVar[int]
    OUTAGES_FIELD_NUMBER: _ClassVar[int]
    WAITING_RESTARTS_FIELD_NUMBER: _ClassVar[int]
    DRAINING_RESTARTS_FIELD_NUMBER: _ClassVar[int]
    EDIT_NOTE_FIELD_NUMBER: _ClassVar[int]
    PROBLEM_RECORDS_FIELD_NUMBER: _ClassVar[int]
    node: str
    series: str
    emulated: bool
    epoch: int
    master: str
    backend: str
    version: str
    memcache_version: str
    tier_state: str
    tier_reasons: _containers.RepeatedScalarFieldContainer[str]
    tiers: _containers.RepeatedCompositeFieldContainer[Tier]
    units: _containers.RepeatedCompositeFieldContainer[Unit]
    clients: _containers.RepeatedCompositeFieldContainer[EndpointClient]
    hugepages: Hugepages
    problems: _containers.RepeatedScalarFieldContainer[str]
    endpoint_mode: str
    started: float
    at: float
    role: str
    master_why: str
    view_age_seconds: float
    paused: bool
    last_decision: Decision
    next_decision: Decision
    dry_run: bool
    notes: _containers.RepeatedScalarFieldContainer[str]
    gateway: Gateway
    pending_restarts: _containers.RepeatedScalarFieldContainer[str]
    halted_restarts: _containers.RepeatedCompositeFieldContainer[HaltedRestart]
    relay_processes: int
    relay_failures: int
    planning: bool
    ignored_figures: _containers.RepeatedScalarFieldContainer[str]
    saves_paused: bool
    awaits_turn: bool
    curve: HitRateCurve
    benefits: _containers.RepeatedCompositeFieldContainer[PoolBenefit]
    models: _containers.RepeatedCompositeFieldContainer[ModelTraffic]
    outages: _containers.RepeatedCompositeFieldContainer[Outage]
    waiting_restarts: _containers.RepeatedCompositeFieldContainer[WaitingRestart]
    draining_restarts: _containers.RepeatedCompositeFieldContainer[WaitingRestart]
    edit_note: str
    problem_records: _containers.RepeatedCompositeFieldContainer[ProblemRecord]
    def __init__(self, node: _Optional[str] = ..., series: _Optional[str] = ..., emulated: _Optional[bool] = ..., epoch: _Optional[int] = ..., master: _Optional[str] = ..., backend: _Optional[str] = ..., version: _Optional[str] = ..., memcache_version: _Optional[str] = ..., tier_state: _Optional[str] = ..., tier_reasons: _Optional[_Iterable[str]] = ..., tiers: _Optional[_Iterable[_Union[Tier, _Mapping]]] = ..., units: _Optional[_Iterable[_Union[Unit, _Mapping]]] = ..., clients: _Optional[_Iterable[_Union[EndpointClient, _Mapping]]] = ..., hugepages: _Optional[_Union[Hugepages, _Mapping]] = ..., problems: _Optional[_Iterable[str]] = ..., endpoint_mode: _Optional[str] = ..., started: _Optional[float] = ..., at: _Optional[float] = ..., role: _Optional[str] = ..., master_why: _Optional[str] = ..., view_age_seconds: _Optional[float] = ..., paused: _Optional[bool] = ..., last_decision: _Optional[_Union[Decision, _Mapping]] = ..., next_decision: _Optional[_Union[Decision, _Mapping]] = ..., dry_run: _Optional[bool] = ..., notes: _Optional[_Iterable[str]] = ..., gateway: _Optional[_Union[Gateway, _Mapping]] = ..., pending_restarts: _Optional[_Iterable[str]] = ..., halted_restarts: _Optional[_Iterable[_Union[HaltedRestart, _Mapping]]] = ..., relay_processes: _Optional[int] = ..., relay_failures: _Optional[int] = ..., planning: _Optional[bool] = ..., ignored_figures: _Optional[_Iterable[str]] = ..., saves_paused: _Optional[bool] = ..., awaits_turn: _Optional[bool] = ..., curve: _Optional[_Union[HitRateCurve, _Mapping]] = ..., benefits: _Optional[_Iterable[_Union[PoolBenefit, _Mapping]]] = ..., models: _Optional[_Iterable[_Union[ModelTraffic, _Mapping]]] = ..., outages: _Optional[_Iterable[_Union[Outage, _Mapping]]] = ..., waiting_restarts: _Optional[_Iterable[_Union[WaitingRestart, _Mapping]]] = ..., draining_restarts: _Optional[_Iterable[_Union[WaitingRestart, _Mapping]]] = ..., edit_note: _Optional[str] = ..., problem_records: _Optional[_Iterable[_Union[ProblemRecord, _Mapping]]] = ...) -> None: ...

class ProblemRecord(_message.Message):
    __slots__ = ("code", "message", "cause", "hint", "unit", "subject", "cluster_wide", "text")
    CODE_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    CAUSE_FIELD_NUMBER: _ClassVar[int]
    HINT_FIELD_NUMBER: _ClassVar[int]
    UNIT_FIELD_NUMBER: _ClassVar[int]
    SUBJECT_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_WIDE_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    code: str
    message: str
    cause: str
    hint: str
    unit: str
    subject: str
    cluster_wide: bool
    text: str
    def __init__(self, code: _Optional[str] = ..., message: _Optional[str] = ..., cause: _Optional[str] = ..., hint: _Optional[str] = ..., unit: _Optional[str] = ..., subject: _Optional[str] = ..., cluster_wide: _Optional[bool] = ..., text: _Optional[str] = ...) -> None: ...

class TeamTraffic(_message.Message):
    __slots__ = ("team", "model", "requests", "prompt_tokens", "cached_tokens", "generated_tokens", "mean_wait_seconds", "mean_ttft_seconds", "misses")
    class Misses(_message.Message):
        __slots__ = ("reason", "requests")
        REASON_FIELD_NUMBER: _ClassVar[int]
        REQUESTS_FIELD_NUMBER: _ClassVar[int]
        reason: str
        requests: int
        def __init__(self, reason: _Optional[str] = ..., requests: _Optional[int] = ...) -> None: ...
    TEAM_FIELD_NUMBER: _ClassVar[int]
    MODEL_FIELD_NUMBER: _ClassVar[int]
    REQUESTS_FIELD_NUMBER: _ClassVar[int]
    PROMPT_TOKENS_FIELD_NUMBER: _ClassVar[int]
    CACHED_TOKENS_FIELD_NUMBER: _ClassVar[int]
    GENERATED_TOKENS_FIELD_NUMBER: _ClassVar[int]
    MEAN_WAIT_SECONDS_FIELD_NUMBER: _ClassVar[int]
    MEAN_TTFT_SECONDS_FIELD_NUMBER: _ClassVar[int]
    MISSES_FIELD_NUMBER: _ClassVar[int]
    team: str
    model: str
    requests: int
    prompt_tokens: int
    cached_tokens: int
    generated_tokens: int
    mean_wait_seconds: float
    mean_ttft_seconds: float
    misses: _containers.RepeatedCompositeFieldContainer[TeamTraffic.Misses]
    def __init__(self, team: _Optional[str] = ..., model: _Optional[str] = ..., requests: _Optional[int] = ..., prompt_tokens: _Optional[int] = ..., cached_tokens: _Optional[int] = ..., generated_tokens: _Optional[int] = ..., mean_wait_seconds: _Optional[float] = ..., mean_ttft_seconds: _Optional[float] = ..., misses: _Optional[_Iterable[_Union[TeamTraffic.Misses, _Mapping]]] = ...) -> None: ...

class ModelTraffic(_message.Message):
    __slots__ = ("model", "gateway", "ready_engines", "engines", "source", "requests", "failures", "ttft_p50_seconds", "ttft_p95_seconds", "outage")
    class Failures(_message.Message):
        __slots__ = ("status", "requests")
        STATUS_FIELD_NUMBER: _ClassVar[int]
        REQUESTS_FIELD_NUMBER: _ClassVar[int]
        status: str
        requests: int
        def __init__(self, status: _Optional[str] = ..., requests: _Optional[int] = ...) -> None: ...
    MODEL_FIELD_NUMBER: _ClassVar[int]
    GATEWAY_FIELD_NUMBER: _ClassVar[int]
    READY_ENGINES_FIELD_NUMBER: _ClassVar[int]
    ENGINES_FIELD_NUMBER: _ClassVar[int]
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    REQUESTS_FIELD_NUMBER: _ClassVar[int]
    FAILURES_FIELD_NUMBER: _ClassVar[int]
    TTFT_P50_SECONDS_FIELD_NUMBER: _ClassVar[int]
    TTFT_P95_SECONDS_FIELD_NUMBER: _ClassVar[int]
    OUTAGE_FIELD_NUMBER: _ClassVar[int]
    model: str
    gateway: str
    ready_engines: int
    engines: int
    source: str
    requests: int
    failures: _containers.RepeatedCompositeFieldContainer[ModelTraffic.Failures]
    ttft_p50_seconds: float
    ttft_p95_seconds: float
    outage: bool
    def __init__(self, model: _Optional[str] = ..., gateway: _Optional[str] = ..., ready_engines: _Optional[int] = ..., engines: _Optional[int] = ..., source: _Optional[str] = ..., requests: _Optional[int] = ..., failures: _Optional[_Iterable[_Union[ModelTraffic.Failures, _Mapping]]] = ..., ttft_p50_seconds: _Optional[float] = ..., ttft_p95_seconds: _Optional[float] = ..., outage: _Optional[bool] = ...) -> None: ...

class Outage(_message.Message):
    __slots__ = ("model", "status", "changed_nodes", "text")
    MODEL_FIELD_NUMBER: _ClassVar[int]
    STATUS_FIELD_NUMBER: _ClassVar[int]
    CHANGED_NODES_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    model: str
    status: str
    changed_nodes: _containers.RepeatedScalarFieldContainer[str]
    text: str
    def __init__(self, model: _Optional[str] = ..., status: _Optional[str] = ..., changed_nodes: _Optional[_Iterable[str]] = ..., text: _Optional[str] = ...) -> None: ...

class Gateway(_message.Message):
    __slots__ = ("name", "url", "nodes", "workers", "counts")
    NAME_FIELD_NUMBER: _ClassVar[int]
    URL_FIELD_NUMBER: _ClassVar[int]
    NODES_FIELD_NUMBER: _ClassVar[int]
    WORKERS_FIELD_NUMBER: _ClassVar[int]
    COUNTS_FIELD_NUMBER: _ClassVar[int]
    name: str
    url: str
    nodes: _containers.RepeatedScalarFieldContainer[str]
    workers: _containers.RepeatedCompositeFieldContainer[GatewayWorker]
    counts: _containers.RepeatedCompositeFieldContainer[WorkerCount]
    def __init__(self, name: _Optional[str] = ..., url: _Optional[str] = ..., nodes: _Optional[_Iterable[str]] = ..., workers: _Optional[_Iterable[_Union[GatewayWorker, _Mapping]]] = ..., counts: _Optional[_Iterable[_Union[WorkerCount, _Mapping]]] = ...) -> None: ...

class WorkerCount(_message.Message):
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

class GatewayWorker(_message.Message):
    __slots__ = ("node", "unit", "url", "role", "state", "reason", "requests", "model", "handover", "rank_urls", "headless")
    NODE_FIELD_NUMBER: _ClassVar[int]
    UNIT_FIELD_NUMBER: _ClassVar[int]
    URL_FIELD_NUMBER: _ClassVar[int]
    ROLE_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    REQUESTS_FIELD_NUMBER: _ClassVar[int]
    MODEL_FIELD_NUMBER: _ClassVar[int]
    HANDOVER_FIELD_NUMBER: _ClassVar[int]
    RANK_URLS_FIELD_NUMBER: _ClassVar[int]
    HEADLESS_FIELD_NUMBER: _ClassVar[int]
    node: str
    unit: str
    url: str
    role: str
    state: str
    reason: str
    requests: int
    model: str
    handover: str
    rank_urls: _containers.RepeatedScalarFieldContainer[str]
    headless: bool
    def __init__(self, node: _Optional[str] = ..., unit: _Optional[str] = ..., url: _Optional[str] = ..., role: _Optional[str] = ..., state: _Optional[str] = ..., reason: _Optional[str] = ..., requests: _Optional[int] = ..., model: _Optional[str] = ..., handover: _Optional[str] = ..., rank_urls: _Optional[_Iterable[str]] = ..., headless: _Optional[bool] = ...) -> None: ...

class WaitingRestart(_message.Message):
    __slots__ = ("unit", "why")
    UNIT_FIELD_NUMBER: _ClassVar[int]
    WHY_FIELD_NUMBER: _ClassVar[int]
    unit: str
    why: str
    def __init__(self, unit: _Optional[str] = ..., why: _Optional[str] = ...) -> None: ...

class HaltedRestart(_message.Message):
    __slots__ = ("unit", "why")
    UNIT_FIELD_NUMBER: _ClassVar[int]
    WHY_FIELD_NUMBER: _ClassVar[int]
    unit: str
    why: str
    def __init__(self, unit: _Optional[str] = ..., why: _Optional[str] = ...) -> None: ...

class GetPlanRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class GetPlanReply(_message.Message):
    __slots__ = ("plan_json",)
    PLAN_JSON_FIELD_NUMBER: _ClassVar[int]
    plan_json: str
    def __init__(self, plan_json: _Optional[str] = ...) -> None: ...

class SaveHistoryRequest(_message.Message):
    __slots__ = ("returning_to",)
    RETURNING_TO_FIELD_NUMBER: _ClassVar[int]
    returning_to: int
    def __init__(self, returning_to: _Optional[int] = ...) -> None: ...

class VerdictLimits(_message.Message):
    __slots__ = ("timeout_seconds", "window_seconds", "warmup_seconds", "min_requests", "max_failure_increase", "max_ttft_ratio", "max_hit_rate_drop", "timeout_follows_starts")
    TIMEOUT_SECONDS_FIELD_NUMBER: _ClassVar[int]
    WINDOW_SECONDS_FIELD_NUMBER: _ClassVar[int]
    WARMUP_SECONDS_FIELD_NUMBER: _ClassVar[int]
    MIN_REQUESTS_FIELD_NUMBER: _ClassVar[int]
    MAX_FAILURE_INCREASE_FIELD_NUMBER: _ClassVar[int]
    MAX_TTFT_RATIO_FIELD_NUMBER: _ClassVar[int]
    MAX_HIT_RATE_DROP_FIELD_NUMBER: _ClassVar[int]
    TIMEOUT_FOLLOWS_STARTS_FIELD_NUMBER: _ClassVar[int]
    timeout_seconds: float
    window_seconds: float
    warmup_seconds: float
    min_requests: int
    max_failure_increase: float
    max_ttft_ratio: float
    max_hit_rate_drop: float
    timeout_follows_starts: bool
    def __init__(self, timeout_seconds: _Optional[float] = ..., window_seconds: _Optional[float] = ..., warmup_seconds: _Optional[float] = ..., min_requests: _Optional[int] = ..., max_failure_increase: _Optional[float] = ..., max_ttft_ratio: _Optional[float] = ..., max_hit_rate_drop: _Optional[float] = ..., timeout_follows_starts: _Optional[bool] = ...) -> None: ...

class ApplyAndJudgeRequest(_message.Message):
    __slots__ = ("limits", "retired_names", "is_rollback", "withhold_loss", "resumed")
    LIMITS_FIELD_NUMBER: _ClassVar[int]
    RETIRED_NAMES_FIELD_NUMBER: _ClassVar[int]
    IS_ROLLBACK_FIELD_NUMBER: _ClassVar[int]
    WITHHOLD_LOSS_FIELD_NUMBER: _ClassVar[int]
    RESUMED_FIELD_NUMBER: _ClassVar[int]
    limits: VerdictLimits
    retired_names: _containers.RepeatedScalarFieldContainer[str]
    is_rollback: bool
    withhold_loss: bool
    resumed: AppliedChange
    def __init__(self, limits: _Optional[_Union[VerdictLimits, _Mapping]] = ..., retired_names: _Optional[_Iterable[str]] = ..., is_rollback: _Optional[bool] = ..., withhold_loss: _Optional[bool] = ..., resumed: _Optional[_Union[AppliedChange, _Mapping]] = ...) -> None: ...

class AppliedChange(_message.Message):
    __slots__ = ("reply", "number", "earlier_id", "were_files_edited")
    REPLY_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    EARLIER_ID_FIELD_NUMBER: _ClassVar[int]
    WERE_FILES_EDITED_FIELD_NUMBER: _ClassVar[int]
    reply: ReloadReply
    number: int
    earlier_id: int
    were_files_edited: bool
    def __init__(self, reply: _Optional[_Union[ReloadReply, _Mapping]] = ..., number: _Optional[int] = ..., earlier_id: _Optional[int] = ..., were_files_edited: _Optional[bool] = ...) -> None: ...

class VerdictCheck(_message.Message):
    __slots__ = ("name", "result", "detail", "before", "after", "limit", "model")
    NAME_FIELD_NUMBER: _ClassVar[int]
    RESULT_FIELD_NUMBER: _ClassVar[int]
    DETAIL_FIELD_NUMBER: _ClassVar[int]
    BEFORE_FIELD_NUMBER: _ClassVar[int]
    AFTER_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    MODEL_FIELD_NUMBER: _ClassVar[int]
    name: str
    result: str
    detail: str
    before: float
    after: float
    limit: float
    model: str
    def __init__(self, name: _Optional[str] = ..., result: _Optional[str] = ..., detail: _Optional[str] = ..., before: _Optional[float] = ..., after: _Optional[float] = ..., limit: _Optional[float] = ..., model: _Optional[str] = ...) -> None: ...

class ChangeVerdict(_message.Message):
    __slots__ = ("verdict", "checks", "warnings")
    VERDICT_FIELD_NUMBER: _ClassVar[int]
    CHECKS_FIELD_NUMBER: _ClassVar[int]
    WARNINGS_FIELD_NUMBER: _ClassVar[int]
    verdict: str
    checks: _containers.RepeatedCompositeFieldContainer[VerdictCheck]
    warnings: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, verdict: _Optional[str] = ..., checks: _Optional[_Iterable[_Union[VerdictCheck, _Mapping]]] = ..., warnings: _Optional[_Iterable[str]] = ...) -> None: ...

class VerdictUpdate(_message.Message):
    __slots__ = ("progress", "applying", "applied", "verdict")
    PROGRESS_FIELD_NUMBER: _ClassVar[int]
    APPLYING_FIELD_NUMBER: _ClassVar[int]
    APPLIED_FIELD_NUMBER: _ClassVar[int]
    VERDICT_FIELD_NUMBER: _ClassVar[int]
    progress: str
    applying: AppliedChange
    applied: AppliedChange
    verdict: ChangeVerdict
    def __init__(self, progress: _Optional[str] = ..., applying: _Optional[_Union[AppliedChange, _Mapping]] = ..., applied: _Optional[_Union[AppliedChange, _Mapping]] = ..., verdict: _Optional[_Union[ChangeVerdict, _Mapping]] = ...) -> None: ...

class HistoryReply(_message.Message):
    __slots__ = ("state_directory", "change")
    STATE_DIRECTORY_FIELD_NUMBER: _ClassVar[int]
    CHANGE_FIELD_NUMBER: _ClassVar[int]
    state_directory: str
    change: int
    def __init__(self, state_directory: _Optional[str] = ..., change: _Optional[int] = ...) -> None: ...

class PreviewRollbackRequest(_message.Message):
    __slots__ = ("to",)
    TO_FIELD_NUMBER: _ClassVar[int]
    to: int
    def __init__(self, to: _Optional[int] = ...) -> None: ...

class PreviewApplyRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ReloadRequest(_message.Message):
    __slots__ = ("restart_changed", "retired_names", "is_rollback")
    RESTART_CHANGED_FIELD_NUMBER: _ClassVar[int]
    RETIRED_NAMES_FIELD_NUMBER: _ClassVar[int]
    IS_ROLLBACK_FIELD_NUMBER: _ClassVar[int]
    restart_changed: bool
    retired_names: _containers.RepeatedScalarFieldContainer[str]
    is_rollback: bool
    def __init__(self, restart_changed: _Optional[bool] = ..., retired_names: _Optional[_Iterable[str]] = ..., is_rollback: _Optional[bool] = ...) -> None: ...

class ReloadReply(_message.Message):
    __slots__ = ("changed_files", "new_units", "removed_units", "stale_units", "notes", "changed_down_units", "cached_blocks", "cached_blocks_why", "pool_before_bytes", "pool_after_bytes", "pool_pending", "dry_run", "failing_requests", "cut_requests", "long_drain_seconds", "known_notes", "changed_settings", "key_changes", "other_engines", "halted_restarts", "not_serving", "lost_names", "halts", "deadlocked_restarts")
    CHANGED_FILES_FIELD_NUMBER: _ClassVar[int]
    NEW_UNITS_FIELD_NUMBER: _ClassVar[int]
    REMOVED_UNITS_FIELD_NUMBER: _ClassVar[int]
    STALE_UNITS_FIELD_NUMBER: _ClassVar[int]
    NOTES_FIELD_NUMBER: _ClassVar[int]
    CHANGED_DOWN_UNITS_FIELD_NUMBER: _ClassVar[int]
    CACHED_BLOCKS_FIELD_NUMBER: _ClassVar[int]
    CACHED_BLOCKS_WHY_FIELD_NUMBER: _ClassVar[int]
    POOL_BEFORE_BYTES_FIELD_NUMBER: _ClassVar[int]
    POOL_AFTER_BYTES_FIELD_NUMBER: _ClassVar[int]
    POOL_PENDING_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    FAILING_REQUESTS_FIELD_NUMBER: _ClassVar[int]
    CUT_REQUESTS_FIELD_NUMBER: _ClassVar[int]
    LONG_DRAIN_SECONDS_FIELD_NUMBER: _ClassVar[int]
    KNOWN_NOTES_FIELD_NUMBER: _ClassVar[int]
    CHANGED_SETTINGS_FIELD_NUMBER: _ClassVar[int]
    KEY_CHANGES_FIELD_NUMBER: _ClassVar[int]
    OTHER_ENGINES_FIELD_NUMBER: _ClassVar[int]
    HALTED_RESTARTS_FIELD_NUMBER: _ClassVar[int]
    NOT_SERVING_FIELD_NUMBER: _ClassVar[int]
    LOST_NAMES_FIELD_NUMBER: _ClassVar[int]
    HALTS_FIELD_NUMBER: _ClassVar[int]
    DEADLOCKED_RESTARTS_FIELD_NUMBER: _ClassVar[int]
    changed_files: _containers.RepeatedScalarFieldContainer[str]
    new_units: _containers.RepeatedScalarFieldContainer[str]
    removed_units: _containers.RepeatedScalarFieldContainer[str]
    stale_units: _containers.RepeatedScalarFieldContainer[str]
    notes: _containers.RepeatedScalarFieldContainer[str]
    changed_down_units: _containers.RepeatedScalarFieldContainer[str]
    cached_blocks: str
    cached_blocks_why: str
    pool_before_bytes: int
    pool_after_bytes: int
    pool_pending: bool
    dry_run: bool
    failing_requests: _containers.RepeatedScalarFieldContainer[str]
    cut_requests: _containers.RepeatedScalarFieldContainer[str]
    long_drain_seconds: float
    known_notes: _containers.RepeatedScalarFieldContainer[str]
    changed_settings: _containers.RepeatedCompositeFieldContainer[ChangedSetting]
    key_changes: _containers.RepeatedScalarFieldContainer[str]
    other_engines: _containers.RepeatedScalarFieldContainer[str]
    halted_restarts: _containers.RepeatedScalarFieldContainer[str]
    not_serving: _containers.RepeatedScalarFieldContainer[str]
    lost_names: _containers.RepeatedScalarFieldContainer[str]
    halts: _containers.RepeatedCompositeFieldContainer[WaitingRestart]
    deadlocked_restarts: _containers.RepeatedCompositeFieldContainer[WaitingRestart]
    def __init__(self, changed_files: _Optional[_Iterable[str]] = ..., new_units: _Optional[_Iterable[str]] = ..., removed_units: _Optional[_Iterable[str]] = ..., stale_units: _Optional[_Iterable[str]] = ..., notes: _Optional[_Iterable[str]] = ..., changed_down_units: _Optional[_Iterable[str]] = ..., cached_blocks: _Optional[str] = ..., cached_blocks_why: _Optional[str] = ..., pool_before_bytes: _Optional[int] = ..., pool_after_bytes: _Optional[int] = ..., pool_pending: _Optional[bool] = ..., dry_run: _Optional[bool] = ..., failing_requests: _Optional[_Iterable[str]] = ..., cut_requests: _Optional[_Iterable[str]] = ..., long_drain_seconds: _Optional[float] = ..., known_notes: _Optional[_Iterable[str]] = ..., changed_settings: _Optional[_Iterable[_Union[ChangedSetting, _Mapping]]] = ..., key_changes: _Optional[_Iterable[str]] = ..., other_engines: _Optional[_Iterable[str]] = ..., halted_restarts: _Optional[_Iterable[str]] = ..., not_serving: _Optional[_Iterable[str]] = ..., lost_names: _Optional[_Iterable[str]] = ..., halts: _Optional[_Iterable[_Union[WaitingRestart, _Mapping]]] = ..., deadlocked_restarts: _Optional[_Iterable[_Union[WaitingRestart, _Mapping]]] = ...) -> None: ...

class ChangedSetting(_message.Message):
    __slots__ = ("key", "old", "new")
    KEY_FIELD_NUMBER: _ClassVar[int]
    OLD_FIELD_NUMBER: _ClassVar[int]
    NEW_FIELD_NUMBER: _ClassVar[int]
    key: str
    old: str
    new: str
    def __init__(self, key: _Optional[str] = ..., old: _Optional[str] = ..., new: _Optional[str] = ...) -> None: ...

class SettingsChange(_message.Message):
    __slots__ = ("at", "settings")
    AT_FIELD_NUMBER: _ClassVar[int]
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    at: float
    settings: _containers.RepeatedCompositeFieldContainer[ChangedSetting]
    def __init__(self, at: _Optional[float] = ..., settings: _Optional[_Iterable[_Union[ChangedSetting, _Mapping]]] = ...) -> None: ...

class EventsRequest(_message.Message):
    __slots__ = ("follow", "last", "cluster")
    FOLLOW_FIELD_NUMBER: _ClassVar[int]
    LAST_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    follow: bool
    last: int
    cluster: bool
    def __init__(self, follow: _Optional[bool] = ..., last: _Optional[int] = ..., cluster: _Optional[bool] = ...) -> None: ...

class Event(_message.Message):
    __slots__ = ("id", "at", "severity", "kind", "unit", "message", "node")
    ID_FIELD_NUMBER: _ClassVar[int]
    AT_FIELD_NUMBER: _ClassVar[int]
    SEVERITY_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    UNIT_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    NODE_FIELD_NUMBER: _ClassVar[int]
    id: int
    at: float
    severity: str
    kind: str
    unit: str
    message: str
    node: str
    def __init__(self, id: _Optional[int] = ..., at: _Optional[float] = ..., severity: _Optional[str] = ..., kind: _Optional[str] = ..., unit: _Optional[str] = ..., message: _Optional[str] = ..., node: _Optional[str] = ...) -> None: ...

class LogsRequest(_message.Message):
    __slots__ = ("unit", "lines", "follow", "batched")
    UNIT_FIELD_NUMBER: _ClassVar[int]
    LINES_FIELD_NUMBER: _ClassVar[int]
    FOLLOW_FIELD_NUMBER: _ClassVar[int]
    BATCHED_FIELD_NUMBER: _ClassVar[int]
    unit: str
    lines: int
    follow: bool
    batched: bool
    def __init__(self, unit: _Optional[str] = ..., lines: _Optional[int] = ..., follow: _Optional[bool] = ..., batched: _Optional[bool] = ...) -> None: ...

class NodeLogsRequest(_message.Message):
    __slots__ = ("node", "unit", "lines", "follow", "batched")
    NODE_FIELD_NUMBER: _ClassVar[int]
    UNIT_FIELD_NUMBER: _ClassVar[int]
    LINES_FIELD_NUMBER: _ClassVar[int]
    FOLLOW_FIELD_NUMBER: _ClassVar[int]
    BATCHED_FIELD_NUMBER: _ClassVar[int]
    node: str
    unit: str
    lines: int
    follow: bool
    batched: bool
    def __init__(self, node: _Optional[str] = ..., unit: _Optional[str] = ..., lines: _Optional[int] = ..., follow: _Optional[bool] = ..., batched: _Optional[bool] = ...) -> None: ...

class LogLine(_message.Message):
    __slots__ = ("text", "further_lines")
    TEXT_FIELD_NUMBER: _ClassVar[int]
    FURTHER_LINES_FIELD_NUMBER: _ClassVar[int]
    text: str
    further_lines: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, text: _Optional[str] = ..., further_lines: _Optional[_Iterable[str]] = ...) -> None: ...

class ControlUnitRequest(_message.Message):
    __slots__ = ("unit", "action", "wait_seconds", "force", "now", "ignore_halt", "follows_starts")
    class Action(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        ACTION_UNSPECIFIED: _ClassVar[ControlUnitRequest.Action]
        ACTION_START: _ClassVar[ControlUnitRequest.Action]
        ACTION_STOP: _ClassVar[ControlUnitRequest.Action]
        ACTION_RESTART: _ClassVar[ControlUnitRequest.Action]
        ACTION_DRAIN: _ClassVar[ControlUnitRequest.Action]
    ACTION_UNSPECIFIED: ControlUnitRequest.Action
    ACTION_START: ControlUnitRequest.Action
    ACTION_STOP: ControlUnitRequest.Action
    ACTION_RESTART: ControlUnitRequest.Action
    ACTION_DRAIN: ControlUnitRequest.Action
    UNIT_FIELD_NUMBER: _ClassVar[int]
    ACTION_FIELD_NUMBER: _ClassVar[int]
    WAIT_SECONDS_FIELD_NUMBER: _ClassVar[int]
    FORCE_FIELD_NUMBER: _ClassVar[int]
    NOW_FIELD_NUMBER: _ClassVar[int]
    IGNORE_HALT_FIELD_NUMBER: _ClassVar[int]
    FOLLOWS_STARTS_FIELD_NUMBER: _ClassVar[int]
    unit: str
    action: ControlUnitRequest.Action
    wait_seconds: float
    force: bool
    now: bool
    ignore_halt: bool
    follows_starts: bool
    def __init__(self, unit: _Optional[str] = ..., action: _Optional[_Union[ControlUnitRequest.Action, str]] = ..., wait_seconds: _Optional[float] = ..., force: _Optional[bool] = ..., now: _Optional[bool] = ..., ignore_halt: _Optional[bool] = ..., follows_starts: _Optional[bool] = ...) -> None: ...

class ControlUnitReply(_message.Message):
    __slots__ = ("unit", "note", "loss_note", "sole_models")
    UNIT_FIELD_NUMBER: _ClassVar[int]
    NOTE_FIELD_NUMBER: _ClassVar[int]
    LOSS_NOTE_FIELD_NUMBER: _ClassVar[int]
    SOLE_MODELS_FIELD_NUMBER: _ClassVar[int]
    unit: Unit
    note: str
    loss_note: str
    sole_models: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, unit: _Optional[_Union[Unit, _Mapping]] = ..., note: _Optional[str] = ..., loss_note: _Optional[str] = ..., sole_models: _Optional[_Iterable[str]] = ...) -> None: ...

class StopAllRequest(_message.Message):
    __slots__ = ("wait_seconds",)
    WAIT_SECONDS_FIELD_NUMBER: _ClassVar[int]
    wait_seconds: float
    def __init__(self, wait_seconds: _Optional[float] = ...) -> None: ...

class StopAllReply(_message.Message):
    __slots__ = ("units", "sole_models")
    UNITS_FIELD_NUMBER: _ClassVar[int]
    SOLE_MODELS_FIELD_NUMBER: _ClassVar[int]
    units: _containers.RepeatedCompositeFieldContainer[Unit]
    sole_models: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, units: _Optional[_Iterable[_Union[Unit, _Mapping]]] = ..., sole_models: _Optional[_Iterable[str]] = ...) -> None: ...

class PurgeRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class PurgeReply(_message.Message):
    __slots__ = ("removed_keys", "seconds")
    REMOVED_KEYS_FIELD_NUMBER: _ClassVar[int]
    SECONDS_FIELD_NUMBER: _ClassVar[int]
    removed_keys: int
    seconds: float
    def __init__(self, removed_keys: _Optional[int] = ..., seconds: _Optional[float] = ...) -> None: ...

class SwitchL3Request(_message.Message):
    __slots__ = ("unit", "on", "wait_seconds")
    UNIT_FIELD_NUMBER: _ClassVar[int]
    ON_FIELD_NUMBER: _ClassVar[int]
    WAIT_SECONDS_FIELD_NUMBER: _ClassVar[int]
    unit: str
    on: bool
    wait_seconds: float
    def __init__(self, unit: _Optional[str] = ..., on: _Optional[bool] = ..., wait_seconds: _Optional[float] = ...) -> None: ...

class SwitchL3Reply(_message.Message):
    __slots__ = ("unit", "on", "seconds", "note")
    UNIT_FIELD_NUMBER: _ClassVar[int]
    ON_FIELD_NUMBER: _ClassVar[int]
    SECONDS_FIELD_NUMBER: _ClassVar[int]
    NOTE_FIELD_NUMBER: _ClassVar[int]
    unit: str
    on: bool
    seconds: float
    note: str
    def __init__(self, unit: _Optional[str] = ..., on: _Optional[bool] = ..., seconds: _Optional[float] = ..., note: _Optional[str] = ...) -> None: ...

class ProbeKeyRequest(_message.Message):
    __slots__ = ("unit",)
    UNIT_FIELD_NUMBER: _ClassVar[int]
    unit: str
    def __init__(self, unit: _Optional[str] = ...) -> None: ...

class ProbeKeyReply(_message.Message):
    __slots__ = ("key", "field", "block_tokens")
    KEY_FIELD_NUMBER: _ClassVar[int]
    FIELD_FIELD_NUMBER: _ClassVar[int]
    BLOCK_TOKENS_FIELD_NUMBER: _ClassVar[int]
    key: str
    field: str
    block_tokens: int
    def __init__(self, key: _Optional[str] = ..., field: _Optional[str] = ..., block_tokens: _Optional[int] = ...) -> None: ...

class FlushEngineRequest(_message.Message):
    __slots__ = ("unit",)
    UNIT_FIELD_NUMBER: _ClassVar[int]
    unit: str
    def __init__(self, unit: _Optional[str] = ...) -> None: ...

class FlushEngineReply(_message.Message):
    __slots__ = ("why_not",)
    WHY_NOT_FIELD_NUMBER: _ClassVar[int]
    why_not: str
    def __init__(self, why_not: _Optional[str] = ...) -> None: ...

class PluginsRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class Plugin(_message.Message):
    __slots__ = ("name", "distribution", "version", "drivers", "problem")
    NAME_FIELD_NUMBER: _ClassVar[int]
    DISTRIBUTION_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    DRIVERS_FIELD_NUMBER: _ClassVar[int]
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    name: str
    distribution: str
    version: str
    drivers: _containers.RepeatedScalarFieldContainer[str]
    problem: str
    def __init__(self, name: _Optional[str] = ..., distribution: _Optional[str] = ..., version: _Optional[str] = ..., drivers: _Optional[_Iterable[str]] = ..., problem: _Optional[str] = ...) -> None: ...

class PluginsReply(_message.Message):
    __slots__ = ("plugins",)
    PLUGINS_FIELD_NUMBER: _ClassVar[int]
    plugins: _containers.RepeatedCompositeFieldContainer[Plugin]
    def __init__(self, plugins: _Optional[_Iterable[_Union[Plugin, _Mapping]]] = ...) -> None: ...

class VersionRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class VersionReply(_message.Message):
    __slots__ = ("version", "api_version")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    API_VERSION_FIELD_NUMBER: _ClassVar[int]
    version: str
    api_version: int
    def __init__(self, version: _Optional[str] = ..., api_version: _Optional[int] = ...) -> None: ...
