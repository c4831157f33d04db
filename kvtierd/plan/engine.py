"""The engine driver protocol and its value types: the context passed in, the launch and observations returned.

The plugin API proper is ``kvtierd.hookspecs``; the value types live here because the planner owns them.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, Literal, Protocol

from pydantic import Field

from kvtierd.mmc_conf.model import LocalConf, MetaConf
from kvtierd.plan.addresses import local_address
from kvtierd.plan.engine_profile import EngineProfile, ProfileSource
from kvtierd.plan.inventory import Inventory, Record
from kvtierd.plan.model import (
    IDENTITY_MARK,
    FileSpec,
    Handover,
    HttpCall,
    Note,
    PoolPlan,
    Readiness,
    Refusal,
    RestartPolicy,
    StopPolicy,
    Tier,
)
from kvtierd.plan.remarks import Remarks
from kvtierd.plan.samples import Sample, only_samples, read_buckets, read_samples

__all__ = [
    "API_VERSION",
    "ENGINE_BASE_ENV",
    "IDENTITY_MARK",
    "OLDEST_API_VERSION",
    "EngineContext",
    "EngineDriver",
    "EngineLaunch",
    "EngineObservation",
    "EngineProfile",
    "HttpCall",
    "KvInputs",
    "PrefillEngine",
    "ProfileSource",
    "Remarks",
    "Sample",
    "Tier",
    "TierTokens",
    "only_samples",
    "read_buckets",
    "read_samples",
]

API_VERSION = 1
OLDEST_API_VERSION = 1
"""Drivers written for this version or a later one work; an older one than ``API_VERSION`` works with a warning."""

ENGINE_BASE_ENV: Final[Mapping[str, str]] = {
    "PATH": "/usr/local/bin:/usr/bin:/bin",
    "LANG": "C.UTF-8",
    "PYTHONUNBUFFERED": "1",
}
"""The minimal environment of a Python engine; a launch's ``env`` inherits nothing."""


class PrefillEngine(Record):
    """The first prefill engine of a plugin in the settings, with its first node, that node's address and its ``env``."""

    name: str
    node: str
    address: str = "127.0.0.1"
    env: dict[str, str] = Field(default_factory=dict)


class EngineContext(Record):
    """Everything a driver may use to launch one engine. All paths are absolute.

    ``local_conf_path`` is the mmc-local.conf this engine must use (environment ``MMC_LOCAL_CONFIG_PATH``).
    ``local_conf`` and ``meta_conf`` are what that file and the MetaService's say, as values, for an engine that takes
    MemCache's configuration in a form of its own (``meta_conf`` has the addresses behind the endpoint).
    ``python`` is the interpreter the settings name for the engine, else the one kvtierd runs in.
    ``memcache_env`` holds the library paths MemCache needs in that interpreter; merge it into ``env``.

    ``version`` is that of the driver's ``package`` in ``python``, or what the settings say; ``None`` is unknown: say so
    in a note, do not guess. ``index`` counts the engines of this node from 0. ``nodes`` are the nodes that run this
    engine, in the settings' order (one that spans hosts has its head first), ``node_index`` is this node's place,
    ``addresses`` their addresses by name, ``nic`` this node's interface for traffic between them. ``role`` is for
    prefill/decode disaggregation. ``l2_bytes`` is the host memory for an engine's own second tier, for the whole engine.
    ``runner`` "docker": ``argv`` is what runs inside the image; kvtierd wraps it. ``l3_switch``: the operator wants to
    detach and attach L3 while the engine runs, so the launch has to make that possible. ``profile`` is what the installed
    engine reports about its options (``EngineProfile.has`` is ``None`` where that is unknown); the launch is checked by it.
    """

    name: str
    node: str
    series: str
    model: str
    devices: tuple[int, ...] = ()
    host: str = "127.0.0.1"
    port: int
    python: str
    args: dict[str, Any] = Field(default_factory=dict)
    env: dict[str, str] = Field(default_factory=dict)
    memcache_env: dict[str, str] = Field(default_factory=dict)
    local_conf_path: str
    local_conf: LocalConf = LocalConf(protocol="", dram_size_bytes=0)
    meta_conf: MetaConf = MetaConf()
    meta_service_url: str
    config_store_url: str
    pool_placement: str
    pool: PoolPlan = PoolPlan()
    work_dir: str
    inventory: Inventory
    version: str | None = None
    index: int = 0
    nodes: tuple[str, ...] = ()
    node_index: int = 0
    addresses: dict[str, str] = Field(default_factory=dict)
    nic: str | None = None
    role: Literal["both", "prefill", "decode"] = "both"
    l2_bytes: int | None = None
    runner: Literal["host", "docker"] = "host"
    l3_switch: bool = False
    profile: EngineProfile = EngineProfile()
    first_prefill: PrefillEngine | None = None  # for what all prefill and decode engines must share
    ready_within_seconds: float | None = None  # the operator's, which replaces the launch's deadline
    gateway_host: str | None = None  # where this node's gateway listens, if it serves this engine's model

    @property
    def url(self) -> str:
        """The engine's API as seen from this host, without a slash at the end."""
        return f"http://{local_address(self.host, self.port)}"

    @property
    def model_link(self) -> str:
        """A path of the model whose last part is the identity; kvtierd makes this symlink if the launch has it."""
        parts = (part for part in self.model.split("/") if part not in {"", ".", ".."})
        return "/".join((self.work_dir, "link-to", *parts, IDENTITY_MARK))


class KvInputs(Record):
    """What an engine's KV depends on besides the tokens, as far as its own keys lack it."""

    weights: tuple[str, ...] = ()  # the model and its adapters, as the engine is given them
    options: dict[str, Any] = Field(default_factory=dict)  # JSON values that are the same on every host


class EngineLaunch(Record):
    """How to run the engine, as returned by its driver. ``env`` is complete, nothing is inherited."""

    argv: tuple[str, ...]
    env: dict[str, str] = Field(default_factory=dict)
    files: tuple[FileSpec, ...] = ()
    extra_ports: dict[str, int] = Field(default_factory=dict)  # purpose -> port
    bootstrap_port: int | None = None  # role prefill: the port that a gateway passes on to decode engines
    handover: Handover = (
        ""  # roles prefill and decode: how a gateway must pass a request from one to the other
    )
    serves_http: bool = True  # False: a part without an API of its own, e.g. a headless follower
    clients: int | None = (
        None  # MemCache ranks it opens (init_bm=False has no rank); None: one a device, at least one
    )
    follows_conf: bool = (
        False  # all its MemCache clients are full ones and read local_conf_path: a change in it reaches them
    )
    kv_inputs: KvInputs | None = None  # what IDENTITY_MARK stands for; None: it cannot separate keys
    readiness: Readiness = Readiness()
    restart: RestartPolicy = RestartPolicy()
    stop: StopPolicy = StopPolicy()
    notes: tuple[Note, ...] = ()
    refusals: tuple[Refusal, ...] = ()


class EngineObservation(Record):
    """An engine's metrics in a form common to all engines. ``None`` is unknown, never zero.

    Token counters count since the engine's start. ``*_window_rate`` are the engine's own recent rates (0 to 1), as its
    log line reports them: for display, never for decisions. ``kv_tokens`` is the capacity of the L1 cache in tokens,
    ``kv_tokens_by_concurrency`` the same by its "maximum concurrency" figure where the two can differ (hybrid
    models). ``kv_blocks`` is that capacity in blocks, from an engine that does not say how many tokens a block has.
    ``kv_pool_tokens``: ``kv_memory_bytes`` is that of one of the engine's pools, which holds this many tokens (a
    hybrid model has several). ``l3_written_tokens`` are those that L3 has taken since the engine's start. ``ttft_buckets``
    is the histogram of the time to the first token since then: upper bound in seconds (infinity last) -> how many
    requests took at most that. ``l3_load_buckets`` is that of the time which one load from L3 took, ``l3_load_keys`` how
    many keys those loads asked for. ``l3_saving_requests`` have ended and keep ``l3_saving_blocks`` of L1 until L3 has
    taken them. ``fatal`` is the engine's own message for an unrecoverable error.

    ``progress`` is the sum of the engine's counters that grow only while it computes (tokens, steps); hangs are found by
    it. ``paused`` says why the engine computes nothing on purpose: it then gets no probe and does not count as hung.
    ``rank_progress`` is ``progress`` by data-parallel rank, for a driver with ``rank_header``.
    ``failed_requests`` were refused or ended with an error since the engine's start; aborts by clients do not count.

    Whether the pool pays is judged from ``ttft_count``, ``ttft_sum_seconds`` and the prompt tokens by source
    (``prefill_*``; local is L1 and L2), counted with the first token or shortly before. ``queued`` are the waiting
    requests that do not wait for a load. ``unfinished`` are all requests in the engine, if some can be neither
    ``running`` nor ``waiting``; a drain waits for them.
    """

    l1_query_tokens: int | None = None
    l1_hit_tokens: int | None = None
    l2_query_tokens: int | None = None
    l2_hit_tokens: int | None = None
    l3_query_tokens: int | None = None
    l3_hit_tokens: int | None = None
    l3_written_tokens: int | None = None
    l1_capacity_tokens: int | None = None
    l2_capacity_tokens: int | None = None
    l1_used_ratio: float | None = None
    running: int | None = None
    waiting: int | None = None
    l1_window_rate: float | None = None
    l3_window_rate: float | None = None
    kv_tokens: int | None = None
    kv_tokens_by_concurrency: int | None = None
    kv_memory_bytes: int | None = None
    kv_blocks: int | None = None
    kv_pool_tokens: int | None = None
    failed_loads: int | None = None
    ttft_buckets: dict[float, int] | None = None
    l3_load_buckets: dict[float, int] | None = None
    l3_load_keys: int | None = None
    l3_saving_requests: int | None = None
    l3_saving_blocks: int | None = None
    fatal: str | None = None
    progress: int | None = None
    paused: str | None = None
    failed_requests: int | None = None
    ttft_count: int | None = None
    ttft_sum_seconds: float | None = None
    prefill_computed_tokens: int | None = None
    prefill_local_tokens: int | None = None
    prefill_l3_tokens: int | None = None
    unfinished: int | None = None
    queued: int | None = None
    rank_progress: dict[str, int] | None = None


class TierTokens(Record):
    """Which tier served how many prompt tokens of one request. ``None`` is unknown."""

    prompt: int | None = None
    l1: int | None = None
    l2: int | None = None
    l3: int | None = None
    computed: int | None = None


class EngineDriver(Protocol):
    """One kind of engine. Methods are pure or bounded: the daemon calls them with a time limit."""

    name: str
    api_version: int
    default_port: int
    package: (
        str | None
    )  # the distribution whose version in the engine's interpreter counts, e.g. "vllm-ascend"
    versions: str  # the versions of it that this driver knows, a PEP 440 specifier; "" = any

    def launch(self, context: EngineContext) -> EngineLaunch:
        """The launch of one engine. Pure: no I/O."""
        ...

    def metrics_url(self, context: EngineContext) -> str | None:
        """Where the engine's Prometheus metrics are, or ``None`` when it has none."""
        ...

    def observe(self, metrics_text: str) -> EngineObservation:
        """Reads one scrape (Prometheus text format). Pure. Raises ValueError on a body it cannot read."""
        ...

    def read_line(self, line: str) -> EngineObservation | None:
        """Parses one line of the engine's output; ``None`` if irrelevant. Pure and fast: it is called for every line."""
        ...

    def generation(self, context: EngineContext) -> HttpCall:
        """A request that makes the engine generate one token: readiness is proved by its answer."""
        ...

    def generated(self, body: bytes) -> str:
        """The text in the answer to ``generation``. Pure. Raises ValueError when there is none."""
        ...

    def tokens(self, body: bytes) -> TierTokens:
        """Which tier served the prompt of a completed request, from its (unstreamed) answer. Pure."""
        ...

    def flush(self, context: EngineContext, tiers: frozenset[Tier]) -> tuple[HttpCall, ...]:
        """The requests that empty these tiers of this engine.

        Raises:
            ValueError: it cannot flush one of them without the others; the text says which.
        """
        ...

    def l3_switch(self, context: EngineContext, *, on: bool) -> tuple[HttpCall, ...]:
        """The requests that attach (``on``) or detach L3 while the engine runs. They must be idempotent.

        Raises:
            ValueError: it cannot, with this context (``context.l3_switch`` is off) or ever; the text says why.
        """
        ...
