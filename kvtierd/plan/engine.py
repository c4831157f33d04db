"""The engine driver protocol and its value types: the context passed in, the launch and observations returned.

The plugin API proper is ``kvtierd.hookspecs``; the value types live here because the planner owns them.
"""

from collections.abc import Mapping
from typing import Any, Final, Literal, Protocol

from pydantic import Field

from kvtierd.mmc_conf.model import LocalConf, MetaConf
from kvtierd.plan.engine_profile import EngineProfile, ProfileSource
from kvtierd.plan.inventory import Inventory, Record
from kvtierd.plan.model import (
    IDENTITY_MARK,
    EnginePatch,
    FailedLoad,
    FileSpec,
    Handover,
    Hazard,
    HttpCall,
    Note,
    PoolPlan,
    Readiness,
    Refusal,
    RestartPolicy,
    StopPolicy,
    Tier,
)
from kvtierd.plan.model_cache import ModelCache, PoolSupport
from kvtierd.plan.network.addresses import local_address
from kvtierd.plan.remarks import Remarks
from kvtierd.plan.samples import Sample, only_samples, read_buckets, read_samples

__all__ = [
    "API_VERSION",
    "ENGINE_BASE_ENV",
    "IDENTITY_MARK",
    "OLDEST_API_VERSION",
    "EmbeddingApi",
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

MEDIA_DOMAINS_OPTION: Final = "allowed-media-domains"
"""The option with which vLLM and SGLang fetch media only from some domains."""
NO_MEDIA_DOMAIN: Final = "none-until-args.allowed-media-domains-is-set.invalid"
"""Its value for none, since an empty list allows all. The engines quote it in their refusals."""


class PrefillEngine(Record):
    """The first prefill engine of a plugin in the settings, with its first node, that node's address and its ``env``."""

    name: str
    node: str
    address: str = "127.0.0.1"
    env: dict[str, str] = Field(default_factory=dict)


class EngineContext(Record):
    """Everything a driver may use to launch one engine. All paths are absolute.

    Attributes:
        name, node: The engine's name in the settings, which is unique on its node, and the name of this node.
        series: The hardware: ``300I-A2``, ``800I-A2``, ``A3``, ``A5``, or ``emulated`` (no NPU).
        model: The model's path or name, as the settings say; it may be empty.
        embedding_file: The model's file which shows that it embeds or reranks: ``config.json`` by its architecture, or
            ``modules.json`` of Sentence Transformers. It is empty if neither does, or if they cannot be read.
        cache_by_config: What the model's config.json says of its cache, if that is understood. Read ``model_cache``.
        devices: The dies that it may use. Set ``ASCEND_RT_VISIBLE_DEVICES`` to them; kvtierd adapts that to a container.
        host, port: Where its HTTP server must listen; ``0.0.0.0`` and ``::`` are every address. The port has no collision.
        python: The interpreter that the settings name for the engine, else the one for MemCache or the image's own.
        args: The engine's own options from the settings: name to value, as TOML gives them.
        file_args: Those in the YAML file that ``args`` names with ``config``, by their main names and with secrets
            masked. The engine reads that file itself, so they must not go onto the command line.
        env: The environment from the settings. It must reach the engine, and wins over the driver's. Search paths that
            refer to variables are not in it: kvtierd adds them to the launch.
        memcache_env: Library paths and variables that MemCache needs in ``python``; merge them into the launch's ``env``.
        local_conf_path: The mmc-local.conf that this engine must use, as ``MMC_LOCAL_CONFIG_PATH``.
        local_conf, meta_conf: What that file and the MetaService's say, for an engine that takes it in another form.
            ``meta_conf`` has the addresses behind the local endpoint.
        meta_service_url, config_store_url: How this node's clients reach MemCache's two services: ``tcp://HOST:PORT``.
        pool_placement: ``standalone``: a process of its own holds the pool's DRAM; ``engine``: the engine's workers do.
        pool: This node's plan of the pool (bytes per provider, protocol, world size), for engines that take it as options.
        work_dir: A directory of the engine's own, for the files of the launch.
        inventory: What the host has: memory, NUMA nodes, NPUs, interfaces and installations of MemCache.
        version: Of the driver's ``package``, as installed or set. ``None`` is unknown: say so in a note, do not guess.
        index: Differs between the engines of this node, for ports and names that must differ. It counts their tables
            from 0. A replica named ``NAME-npuN`` has 64 + N, whichever others there are.
        nodes, node_index: The engine's nodes in the settings' order, head first, and this node's place among them from 0.
        addresses, nic: All nodes' addresses by name, and this node's interface for traffic between them (``None``: unknown).
        role: ``prefill`` or ``decode`` where those are separate engines.
        l2_bytes: Host memory for the engine's own second tier, for the whole engine; ``None``: the engine's default.
        runner: With ``docker``, ``argv`` is what runs inside the image, and kvtierd wraps it.
        l3_switch: The operator wants to detach and attach L3 while the engine runs, so the launch must allow that.
        allows_patches: ``[node] patch_engines``: the launch may bring an ``EnginePatch``.
        profile: What the installed engine reports about its options. The launch is checked against it.
        first_prefill: For what all prefill and decode engines of this plugin must share; ``None``: there is none.
        ready_within_seconds: The operator's ``ready_within``, which replaces the launch's deadline; ``None``: not set.
        gateway_host: Where this node's gateway listens, if it serves this model. It passes some routes on without a key.
        route_to_ranks: ``[gateway] route_to_ranks``, for a model that the gateway serves. If the gateway cannot choose a
            data-parallel rank through the engine's one port, give each rank a port (``rank_ports``).
        earlier_ports: The ports in the last plan that this node applied, by engine name and purpose. With them a driver
            can change a default without moving the engines that exist.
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
    embedding_file: str = ""
    profile: EngineProfile = EngineProfile()
    first_prefill: PrefillEngine | None = None
    ready_within_seconds: float | None = None
    gateway_host: str | None = None
    earlier_ports: dict[str, dict[str, int]] = Field(default_factory=dict)
    file_args: dict[str, Any] = Field(default_factory=dict)
    cache_by_config: ModelCache | None = None
    allows_patches: bool = True
    route_to_ranks: bool = False

    @property
    def model_cache(self) -> ModelCache:
        """What the model's layers cache: by its config.json, or else by its name."""
        return self.cache_by_config or ModelCache.from_name(self.model)

    @property
    def url(self) -> str:
        """The engine's API as seen from this host, without a slash at the end."""
        return f"http://{local_address(self.host, self.port)}"

    @property
    def model_link(self) -> str:
        """A path of the model whose last part is the identity; kvtierd makes this symlink if the launch has it."""
        parts = (part for part in self.model.split("/") if part not in {"", ".", ".."})
        return "/".join((self.work_dir, "link-to", *parts, IDENTITY_MARK))

    @property
    def patch_directory(self) -> str:
        """The entry of PYTHONPATH for an ``EnginePatch``, whose marker belongs in the parent of this directory."""
        return f"{self.work_dir}/patches"


class KvInputs(Record):
    """What an engine's KV depends on besides the tokens, as far as its own keys lack it.

    ``weights`` are the model and its adapters, as the engine is given them. Absolute paths are hashed, and anything else
    counts as a name on Hugging Face's hub; leave it empty if the engine's own keys name its weights. ``options`` are those
    that change KV, as JSON values, without what differs between hosts or copies. kvtierd adds the engine's version.

    Attributes:
        long_rope_options: Options that count unless the model's config.json shows that it has no LongRoPE.
        option_file: The absolute path of a YAML file with further options. It is read at each start.
        file_options: The names of the options that count in that file. NAME.KEY is one key of a table.
        revision: The model's branch, tag or commit, if it is on the hub.
        needs_pool: The engine cannot serve while its guard keeps the pool closed, so its start waits for the hash.
        version_1, version_2_options: Have no effect.
    """

    weights: tuple[str, ...] = ()
    options: dict[str, Any] = Field(default_factory=dict)
    long_rope_options: dict[str, Any] = Field(default_factory=dict)
    option_file: str = ""
    file_options: tuple[str, ...] = ()
    revision: str = ""
    needs_pool: bool = False
    version_1: tuple[tuple[str, ...], dict[str, Any]] | None = None
    version_2_options: dict[str, Any] | None = None


class EngineLaunch(Record):
    """How to run the engine, as returned by its driver.

    Attributes:
        argv: The command line, for execve: no shell reads it again. It is public (ps, status), so it holds no secret.
        env: The complete environment; nothing is inherited. Omit ``NOTIFY_SOCKET`` and ``WATCHDOG_*``.
        files: Files to write before the start. Secrets belong here, with mode ``0600``.
        unprinted_secrets: The paths of those ``files`` whose drawn secret the engine never prints. Any other is masked in
            its output, which is not possible under systemd.
        extra_ports: Its TCP ports besides ``port``, by purpose. kvtierd refuses collisions between the engines of a host.
        rank_ports: If each data-parallel rank has an HTTP server of its own: their ports by rank, beginning with ``port``.
            kvtierd claims them, lists them in the gateway, and gives ``observe`` their metrics as one text.
        rank_of: If it is a single data-parallel rank of a larger engine: a text that is equal for all ranks of that engine.
            The plan warns of several on one host.
        bootstrap_port: Role prefill: the port that a gateway passes on to decode engines. List it in ``extra_ports`` too.
        handover: How a gateway gets KV from prefill to decode: ``transfer-params`` if the engines pass
            ``kv_transfer_params`` as vLLM does, ``bootstrap`` as SGLang does, or empty if it cannot.
        handover_ports: Where engines of the other role connect to it, besides ``bootstrap_port``. Behind a gateway, the
            packet filter closes them to all but the cluster's units.
        max_running_requests: How many one data-parallel rank works on at once; 0 if that is not known. With it, the
            gateway keeps a team's further requests out of the engine's own queue.
        reports_cached_tokens: Its answers count the cached tokens whenever there are some.
        serves_http: ``False`` for a part without an HTTP interface, such as the headless follower of a multi-host engine.
        clients: The MemCache ranks that it opens (``init_bm=False`` has none). ``None``: one a device, and at least one.
        follows_conf: All its MemCache clients are full ones and read ``local_conf_path`` themselves, so it follows new
            addresses in that file while it runs (``endpoint = "direct"``). Say ``False`` when in doubt.
        kv_inputs: What ``IDENTITY_MARK`` is made from. ``None``: it cannot separate the keys of different weights.
        on_failed_load: What a failed load from the pool does to it. Unless it ``recomputes``, its loads wait for a stalled
            MetaService instead of missing. If it ``ignores`` the failure, kvtierd empties the caches afterwards.
        pool_support: What the pool can do for its model. If it uses the pool, ``plan`` and ``verify`` tell the operator.
        patches: Those among ``files`` that this node's part of the engine must load.
        hazards: Options that can harm this engine, also if ``argv`` lacks them: an earlier release may have set them.
        cost_of_model_name: What the engine loses because ``model`` is a hub's name and no directory, as a clause. It
            goes into the plan's one note on such a model.
        readiness, restart, stop: When it counts as ready, how it is restarted, and how it is stopped.
        notes, refusals: What ``kvtierctl plan`` tells the operator. The plan is not applied while there is a refusal.
    """

    argv: tuple[str, ...]
    env: dict[str, str] = Field(default_factory=dict)
    files: tuple[FileSpec, ...] = ()
    extra_ports: dict[str, int] = Field(default_factory=dict)
    bootstrap_port: int | None = None
    handover: Handover = ""
    serves_http: bool = True
    clients: int | None = None
    follows_conf: bool = False
    kv_inputs: KvInputs | None = None
    on_failed_load: FailedLoad = "unknown"
    readiness: Readiness = Readiness()
    restart: RestartPolicy = RestartPolicy()
    stop: StopPolicy = StopPolicy()
    notes: tuple[Note, ...] = ()
    refusals: tuple[Refusal, ...] = ()
    pool_support: PoolSupport = PoolSupport()
    patches: tuple[EnginePatch, ...] = ()
    hazards: tuple[Hazard, ...] = ()
    cost_of_model_name: str = ""
    rank_ports: dict[int, int] = Field(default_factory=dict)
    rank_of: str = ""
    unprinted_secrets: tuple[str, ...] = ()
    handover_ports: tuple[int, ...] = ()
    max_running_requests: int = Field(default=0, ge=0, lt=2**32)
    reports_cached_tokens: bool = False


class EmbeddingApi(Record):
    """How to probe an engine that embeds or reranks, and so generates no token. The requests get the engine's key.

    Attributes:
        calls: Small requests, tried in turn if the engine has no route for ``generation``. The first with a result is kept.
        result_fields: The fields of their JSON answers, one of which holds the result.
        info_paths: For an engine that ``generation`` could harm: pages that are read first, until one tells its kind.
        generates_field: The field of such a page that is ``false`` if the engine generates no text.
    """

    calls: tuple[HttpCall, ...] = ()
    result_fields: tuple[str, ...] = ("data",)
    info_paths: tuple[str, ...] = ()
    generates_field: str = ""


class EngineObservation(Record):
    """An engine's metrics in a form common to all engines. ``None`` is unknown, never zero.

    Counters count since the engine's start. Leave out what your engine does not have.

    Attributes:
        l1_query_tokens, l2_query_tokens, l3_query_tokens: Prompt tokens looked up in HBM, its host memory and the pool.
        l1_hit_tokens, l2_hit_tokens, l3_hit_tokens: Those of them that were found.
        l3_written_tokens: Tokens that L3 has taken. ``kvtierctl verify`` waits for them instead of a fixed time.
        l1_capacity_tokens, l2_capacity_tokens, l1_used_ratio: The tiers' room by the metrics, summed over data-parallel
            ranks, and the used share (0 to 1) of the fullest L1.
        running, waiting, queued: Requests being worked on, in the queue, and in the queue without waiting for a load.
        unfinished: All requests in the engine, if some can be neither running nor waiting. A drain waits for them.
        l1_window_rate, l3_window_rate: Recent hit rates (0 to 1) from the engine's log; for display, never for decisions.
        kv_tokens, kv_blocks: The room of the KV cache by the log at the start; in blocks if it does not say their size.
        kv_tokens_by_concurrency: The same by the log's "maximum concurrency", where the two can differ (hybrid models).
        kv_memory_bytes: The memory of the KV cache by the log: of one card, or of one of its pools.
        kv_pool_tokens: The room of that pool, for an engine with several (hybrid models).
        failed_loads: Loads from L2 or L3 that failed. From ``read_line``: those that the line tells of; kvtierd sums them.
            Only those from ``read_line`` begin the healing of an engine that ``ignores`` them.
        failed_load_source: From ``read_line``: which rank or "scheduler" tells of them, if several report one load. The
            source that has reported most counts.
        failed_load_id, failed_load_lines: From ``read_line``: what is equal in the successive lines that a source writes for
            one load, and their number if it is known. Without a source, the id is the same on all ranks and counts once.
        l3_failed_tokens: Tokens that were found in L3 but whose transfer failed. For a driver with ``logs_client_text``,
            its growth confirms the failed loads from ``read_line``.
        ttft_buckets, l3_load_buckets: Histograms of the time to the first token and of one load from L3: upper bound in
            seconds (infinity last) to how many took at most that. ``read_buckets`` makes them.
        ttft_count, ttft_sum_seconds: The first histogram's count and sum. With ``prefill_*`` they show if the pool pays.
        prefill_computed_tokens, prefill_local_tokens, prefill_l3_tokens: Prompt tokens that were computed, found in L1 or
            L2, and loaded from L3. Count them with the first token or shortly before, not at a request's end.
        l3_load_keys: Keys that the loads from L3 asked for.
        l3_saving_requests, l3_saving_blocks: Requests that have ended, and the blocks they keep in L1 until L3 has them.
        fatal: A sign that the engine cannot go on, in its own words; an ordinary error line is none. It makes the
            exception before or after it the reason of the crash.
        failed_requests: Requests refused or ended with an error, without aborts by clients. ``apply --wait`` compares it.
        responses: The answers to requests for the model by HTTP status, such as "200", or "4xx" if the engine tells no
            more. Without it, ``status`` goes by ``ttft_buckets`` and ``failed_requests``.
        progress: The sum of the counters that grow only while it computes (tokens, steps); no queue length, clock or count
            of HTTP requests. Without it, an engine is found hung only when its processes are seen not to compute.
        rank_progress: ``progress`` by data-parallel rank, with every rank from the start; ``None`` for a single one.
        failed_handovers, aborted_requests: Transfers of KV from prefill to decode that failed, and the requests that
            clients gave up if the first counts those too. A decode engine that gives no first token meanwhile is restarted.
        handed_over_tokens: Prompt tokens that a decode engine has received. If set, it shows a successful handover in
            place of a first token, which some engines also count for a failed request.
        weights_replaced: Its API has been used to load other weights. kvtierd then takes it off the pool.
        paused: Why the engine computes nothing on purpose (sleep mode). It then gets no probe and does not count as hung.
        draft_tokens, accepted_draft_tokens: Tokens that speculative decoding has proposed, and those of them that were
            kept, by data-parallel rank ("" for a single one).
        accepted_draft_shares: In place of the second, each rank's latest share (0 to 1). It counts only as far as
            ``draft_tokens`` grows, which may then be another count of tokens that grows only while the rank decodes.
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
    failed_load_source: str | None = None
    failed_load_id: str | None = None
    failed_load_lines: int | None = None
    l3_failed_tokens: int | None = None
    responses: dict[str, int] | None = None
    failed_handovers: int | None = None
    aborted_requests: int | None = None
    weights_replaced: bool | None = None
    handed_over_tokens: int | None = None
    draft_tokens: dict[str, int] | None = None
    accepted_draft_tokens: dict[str, int] | None = None
    accepted_draft_shares: dict[str, float] | None = None


class TierTokens(Record):
    """Which tier served how many prompt tokens of one request. ``None`` is unknown."""

    prompt: int | None = None
    l1: int | None = None
    l2: int | None = None
    l3: int | None = None
    computed: int | None = None


class EngineDriver(Protocol):
    """One kind of engine. Methods are pure or bounded: the daemon calls them with a time limit.

    Attributes:
        name: What ``[[engine]] plugin`` selects: lower-case words joined by hyphens, 40 characters at most.
        api_version: The version of this API that the driver was written for. Write the number, do not import it.
        default_port: The engine's HTTP port when the settings name none, from 1024 to 32767.
        package: The distribution whose version in the engine's interpreter counts, such as ``"vllm-ascend"``, or ``None``.
        versions: The versions of it that the driver knows, as a PEP 440 specifier; empty for any.
    """

    name: str
    api_version: int
    default_port: int
    package: str | None
    versions: str

    def launch(self, context: EngineContext) -> EngineLaunch:
        """Returns how to run one engine. Pure: no I/O."""
        ...

    def metrics_url(self, context: EngineContext) -> str | None:
        """Returns where this host reaches the engine's Prometheus metrics, or ``None`` when it has none."""
        ...

    def observe(self, metrics_text: str) -> EngineObservation:
        """Reads one scrape (Prometheus text format). Pure. Raises ValueError on a body it cannot read."""
        ...

    def read_line(self, line: str) -> EngineObservation | None:
        """Parses a line of output; ``None`` if irrelevant. It must be pure and fast and never raise: it sees every line."""
        ...

    def generation(self, context: EngineContext) -> HttpCall:
        """Returns a request that makes the engine generate one token: readiness is proved by its answer."""
        ...

    def generated(self, body: bytes) -> str:
        """Returns the text in the answer to ``generation``. Pure. Raises ValueError when there is none."""
        ...

    def tokens(self, body: bytes) -> TierTokens:
        """Returns the prompt tokens that each tier served, from an unstreamed answer. Raises ValueError if unreadable."""
        ...

    def flush(self, context: EngineContext, tiers: frozenset[Tier]) -> tuple[HttpCall, ...]:
        """Returns the requests that empty these tiers of this engine; none for a tier that it lacks.

        Raises:
            ValueError: it cannot flush one of them without the others; the text says which.
        """
        ...

    def l3_switch(self, context: EngineContext, *, on: bool) -> tuple[HttpCall, ...]:
        """Returns the requests that attach (``on``) or detach L3 while the engine runs. They must be idempotent.

        Raises:
            ValueError: it cannot, with this context (``context.l3_switch`` is off) or ever; the text says why.
        """
        ...
