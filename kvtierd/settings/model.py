"""The schema of the settings: every key, its type, its default, and what it is for.

Descriptions are for operators: error hints and the reference are made from them. A key exists only
when something reads it.
"""

from typing import Annotated, Any, Literal, Self

from pydantic import Field, field_validator, model_validator

from kvtierd.quantities import GIB, parse_duration
from kvtierd.settings.cluster import ClusterSettings
from kvtierd.settings.gateway import GatewaySettings
from kvtierd.settings.observe import ObserveSettings
from kvtierd.settings.policy import PolicySettings
from kvtierd.settings.replicas import Engines
from kvtierd.settings.section import AbsolutePath, Duration, Port, RunnerSettings, Section, Size, UnitName
from kvtierd.settings.sources import DEFAULT_STATE_DIRECTORY


class NodeSettings(Section):
    """[node]: this host."""

    name: UnitName | None = Field(
        None, description="name of this node; default: the host name", examples=["host-a"]
    )
    address: str | None = Field(
        None,
        description="address other nodes reach this one at; default: found by route",
        examples=["10.0.0.1"],
    )
    rdma_address: str | None = Field(
        None,
        description="IPv4 address of this host's RDMA interface, for host_rdma and host_urma; default: the node's address",
        examples=["10.1.0.1"],
    )
    nic: str | None = Field(
        None, description="network interface for engines that span hosts", examples=["enp1s0"]
    )
    series: Literal["auto", "300I-A2", "800I-A2", "A3", "A5", "emulated"] = Field(
        "auto", description="hardware series; auto: from npu-smi", examples=["auto", "800I-A2"]
    )
    container_client: str = Field(
        "docker",
        pattern=r"^(/[^\x00-\x1f]+|\w[\w.-]*)$",
        description="program that runs containers (runner = docker): a name or an absolute path",
        examples=["podman"],
    )
    device_share: bool = Field(
        False,
        description="states that npu-smi's device-share is on when units start, so that containers may share a card;"
        " default: the driver is asked",
        examples=[True],
    )
    patch_engines: bool = Field(
        True,
        description="lets drivers mend known faults of an engine with the pool or the gateway, through files in its"
        " work directory; false: upstream's code runs unchanged, so vllm-ascend has the pool without its guard and can"
        " answer wrongly, and vLLM's key covers only some routes",
        examples=[False],
    )


class PathsSettings(Section):
    """[paths]: the directories that kvtierd writes to."""

    state: AbsolutePath = Field(
        DEFAULT_STATE_DIRECTORY, description="directory for state that survives a reboot"
    )
    runtime: AbsolutePath = Field(
        "/run/kvtierd", description="directory for sockets and process records, which do not survive a reboot"
    )
    logs: AbsolutePath = Field(
        "/var/log/kvtierd", description="directory for the output of the units and MemCache's own logs"
    )


class PoolSettings(Section):
    """[pool]: the DRAM that this host gives to the shared tier.

    A standalone node with engines may leave the table out: it then runs its engines alone and needs no MemCache.
    """

    dram: Size = Field(
        description="DRAM of the whole HOST for the pool; kvtierd divides it by ranks", examples=["256GiB"]
    )
    dram_max: Size | None = Field(
        None,
        description="size up to which the policy may grow this host's part of the pool. Engines that hold the pool are"
        " restarted for size only if it is set",
        examples=["512GiB"],
    )
    placement: Literal["auto", "standalone", "engine"] = Field(
        "auto",
        description="which processes hold the memory; standalone: dedicated pool holders; engine: the engines; auto:"
        " chosen by the planner",
        examples=["auto"],
    )
    holders: int = Field(
        1, ge=1, le=16, description="number of pool holder processes (placement standalone)", examples=[1]
    )
    reserved_ranks: int = Field(
        0,
        ge=0,
        le=1024,
        description="ranks whose share of dram is kept for an engine that runs without the pool for a while (placement"
        " engine); bench compare sets it",
        examples=[8],
        exclude_if=lambda value: not value,
    )
    protocol: Literal[
        "auto",
        "device_rdma",
        "device_sdma",
        "device_urma",
        "device_uboe",
        "host_shm",
        "host_rdma",
        "host_urma",
    ] = Field("auto", description="MemCache's transport; auto: by series", examples=["auto", "device_rdma"])
    ssd: tuple[str, ...] = Field(
        (),
        max_length=16,
        description="block devices of this host for an SSD tier below the pool; each needs kvtierctl ssd prepare,"
        " and is overwritten",
        examples=[["/dev/nvme1n1"]],
    )
    ssd_memory: Size = Field(
        "10GiB",
        validate_default=True,
        description="buffer memory of each pool holder that has an SSD, in addition to dram; whole GiB, at least 5",
        examples=["10GiB"],
    )
    evict_high: int = Field(
        90,
        ge=1,
        le=99,
        description="pool usage in percent at which eviction starts; with an SSD and neither threshold set: 70",
        examples=[90],
    )
    evict_low: int = Field(
        80,
        ge=1,
        le=98,
        description="pool usage in percent at which eviction stops; with an SSD and neither threshold set: 60",
        examples=[80],
    )
    hugepages: Literal["auto", "off"] | Annotated[int, Field(ge=0)] = Field(
        "auto",
        description="hugepages to reserve; auto: when the protocol needs them; off: none; or a number of pages",
        examples=["auto", 133120],
    )
    hugepage_size: Size | None = Field(
        None,
        description="size of a hugepage: the kernel's default (if not set) or 1GiB; the pool takes no other",
        examples=["1GiB"],
    )
    numa: Literal["kernel", "spread"] = Field(
        "kernel",
        description="distribution of hugepages over NUMA nodes; kernel: left to the kernel; spread: even, and"
        " verified per node",
    )
    headroom: Size = Field(
        4 * 1024**3, description="hugepage memory to reserve in addition to the pool", examples=["4GiB"]
    )
    host_free: Size = Field(
        "4GiB",
        validate_default=True,
        description="minimum available memory at run time: below it the policy removes an added pool holder, and it"
        " adds one only if twice as much remains",
        examples=["4GiB"],
    )
    host_reserve: Size | None = Field(
        None,
        description="memory that the plan leaves to the host; default: the larger of 16 GiB and 10 % of all memory",
        examples=["8GiB"],
    )
    world_size: Annotated[int, Field(ge=1, le=1024)] | None = Field(
        None,
        description="maximum number of ranks in the pool; default: 256, or more for a large cluster. A running pool"
        " keeps its value",
        examples=[64],
    )
    max_rank_dram: Size | None = Field(
        None,
        gt=0,
        description="maximum memory of one rank (MemCache's max.dram.size); default: 1 TiB. A running pool keeps its"
        " value",
        examples=["128GiB"],
    )
    engine_wait: Duration | None = Field(
        None,
        description="how long an engine waits for the pool before it starts without it; default: 2 minutes, plus a second"
        " for each GiB of a pool holder, plus the start time of an SSD's owner",
        examples=["5m"],
    )
    ready_within: Duration | None = Field(
        None,
        gt=0,
        description="how long a pool holder may take to join the pool; default: 10 minutes, plus a second for each of"
        " its GiB, plus the start time of its SSDs",
        examples=["30m"],
    )
    purge_on_unclean: bool = Field(
        True,
        description="if you write true, every crash of the MetaService empties the pool. If you leave this out or write"
        " false, a crash does so only where the reuse gate cannot keep the blocks",
    )
    reuse_gate: bool = Field(
        True,
        description="reuse the pool's memory only after its provider has forgotten the old block,"
        " so that blocks can outlive a crash of the MetaService",
    )
    admitted_memcache: tuple[Annotated[str, Field(pattern=r"^\d+\.\d+\.\d+[\w.+]*$")], ...] = Field(
        (),
        description="further MemCache releases that get the reuse gate; name only one that has passed"
        " make admit-memcache, or a crash may leave wrong blocks",
        examples=[["1.3.1"]],
        exclude_if=lambda value: not value,
    )

    @field_validator("ssd")
    @classmethod
    def _check_ssd_names(cls, names: tuple[str, ...]) -> tuple[str, ...]:
        """Returns the names, or raises ``ValueError`` if one is repeated or is no path in /dev."""
        for name in names:
            if not name.startswith("/dev/") or not name.isprintable():
                raise ValueError(f"{name!r} is not a device in /dev")
            if names.count(name) > 1:
                raise ValueError(f"{name} is named twice")
        return names

    @field_validator("ssd_memory")
    @classmethod
    def _check_ssd_memory(cls, size_bytes: int) -> int:
        """Returns the size, or raises ``ValueError`` unless it is a whole number of GiB from 5 to 3072."""
        if size_bytes % GIB or not 5 <= size_bytes // GIB <= 3072:
            raise ValueError("it must be a whole number of GiB from 5 to 3072")
        return size_bytes

    @model_validator(mode="after")
    def _check_ranges(self) -> Self:
        """Raises ``ValueError`` unless ``evict_low`` is below ``evict_high`` and any ``dram_max`` is at least ``dram``."""
        if self.evict_low >= self.evict_high:
            raise ValueError(f"evict_low ({self.evict_low}) must be below evict_high ({self.evict_high})")
        if self.dram_max is not None and self.dram_max < self.dram:
            raise ValueError("dram_max must not be below dram")
        return self


class MetaSettings(RunnerSettings):
    """[meta]: the MetaService, and how it and the pool holders run."""

    port: Port = Field(
        5000, description="port engines reach the MetaService at, on loopback", examples=[5000]
    )
    config_store_port: Port = Field(
        6000, description="port engines reach the config store at", examples=[6000]
    )
    metrics_port: Port | None = Field(
        None,
        description="HTTP port of the MetaService, loopback only; default 8000 or the next free one",
        examples=[8000],
    )
    backend_port: Port | None = Field(
        None,
        description="port of the MetaService behind the endpoint; default: port + 1",
        examples=[5001],
    )
    backend_config_store_port: Port | None = Field(
        None,
        description="port of the config store behind the endpoint; default: config_store_port + 1",
        examples=[6001],
    )
    hcom_port: Port = Field(
        7000,
        description="first port for connections between ranks (hcom_url); each rank of the pool adds its number",
        examples=[7000],
    )
    endpoint: Literal["relay", "direct"] = Field(
        "relay",
        description="how engines reach the MetaService; relay: through kvtierd's local endpoint; direct: without it",
    )
    host_alias: bool = Field(
        True,
        description="let kvtierd keep an entry in /etc/hosts that points engines to the master (endpoint = direct in"
        " a cluster)",
    )
    tls: bool = Field(
        False,
        description="MemCache's own TLS, with the certificates of [cluster] tls; endpoint = direct only",
    )
    openssl: AbsolutePath | None = Field(
        None,
        description="directory with libssl.so.3 and libcrypto.so.3 for MemCache's TLS; default: the host's",
        examples=["/usr/lib64"],
    )
    runtime: Literal["wheel", "binary"] = Field(
        "wheel",
        description="how MemCache is installed; wheel: memcache-hybrid from PyPI; binary: the run package",
        examples=["wheel"],
    )
    python: AbsolutePath | None = Field(
        None,
        description="Python interpreter that has memcache-hybrid, usually that of the engines (inside the image with"
        " runner docker); default: MemCache's own environment (kvtierd's without a pool), or python3 in an image",
        examples=["/usr/local/python3.11.14/bin/python3"],
    )
    home: AbsolutePath = Field(
        "/usr/local/memcache_hybrid/latest",
        description="directory of MemCache's run package (runtime = binary; inside the image with runner docker)",
        examples=["/usr/local/memcache_hybrid/latest"],
    )
    fabric_home: AbsolutePath = Field(
        "/usr/local/memfabric_hybrid/latest",
        description="directory of MemFabric's run package (runtime = binary; inside the image with runner docker)",
    )
    version: str | None = Field(
        None,
        pattern=r"^\d+\.\d+(\.\d+)?$",
        description="MemCache version whose keys to write; default: as installed, also in an image",
        examples=["1.3.0"],
    )
    user: str | None = Field(
        None,
        description="user that runs the MetaService and pool holders (with runner docker: docker's client);"
        " default: kvtierd's own",
        examples=["kvtier-engine"],
    )
    client_users: tuple[str, ...] = Field(
        (),
        description="users, by name or number, whose own programs may use the pool, such as an engine that is run by hand",
        examples=[["alice"]],
        exclude_if=lambda value: not value,
    )
    log_level: Literal["debug", "info", "warn", "error"] = Field("info", description="MemCache's log level")
    lease_ttl: Duration = Field(10.0, description="how long one load or save may take", examples=["10s"])
    conf: dict[str, str] = Field(
        default_factory=dict,
        description="further keys for mmc-meta.conf, by their full name",
        examples=[{"ock.mmc.meta_service.lru_shard_count": "32"}],
    )
    local_conf: dict[str, str] = Field(
        default_factory=dict,
        description="further keys for mmc-local.conf, by their full name",
        examples=[{"ock.mmc.client.timeout.seconds": "30"}],
    )
    env: dict[str, str] = Field(
        default_factory=dict,
        description="environment variables of the MetaService and pool holders, in addition to those that kvtierd sets",
        examples=[{"MF_GROUP_JOIN_MAX_TIMEOUT": "600"}],
    )
    kill_silent_after: Literal["never"] | Duration = Field(
        10.0,
        description="how long a running MetaService may fail its health probe until it is killed and started again; at"
        " least 2s, or never. The rule meta-hung waits at least as long, unless [policy] meta_hung is written",
        examples=["1m", "never"],
    )

    @property
    def kill_silent_after_seconds(self) -> float | None:
        """``kill_silent_after`` in seconds, or ``None`` for "never"."""
        return None if self.kill_silent_after == "never" else self.kill_silent_after

    @field_validator("kill_silent_after", mode="before")
    @classmethod
    def _check_kill_silent_after(cls, value: Any) -> Any:
        """Returns the value, or raises ``ValueError`` unless it is "never" or a duration of at least 2 s."""
        if value != "never" and parse_duration(value) < 2:
            raise ValueError('it must be at least 2s, which one probe may take, or "never"')
        return value

    @field_validator("env")
    @classmethod
    def _check_env(cls, env: dict[str, str]) -> dict[str, str]:
        """Returns ``env``, or raises ``ValueError`` for an invalid name, a NUL, or a variable for MemCache's conf path."""
        for name, value in env.items():
            if not (name.isascii() and name.isidentifier()):
                raise ValueError(f"{name!r} is not the name of a variable")
            if "\0" in value:
                raise ValueError(f"the value of {name} has a NUL character")
            if name in {"MMC_META_CONFIG_PATH", "MMC_LOCAL_CONFIG_PATH"}:
                raise ValueError(f"kvtierd sets {name}; write MemCache's keys under conf or local_conf")
        return env


class DaemonSettings(Section):
    """[daemon]: kvtierd itself."""

    backend: Literal["auto", "systemd", "shim"] = Field(
        "auto",
        description="how units are run; systemd: as services; shim: under one shim process each; auto: systemd where"
        " available",
    )
    log_level: Literal["debug", "info", "warning", "error"] = Field(
        "info", description="level of kvtierd's own log"
    )
    log_format: Literal["auto", "json", "console"] = Field(
        "auto", description="format of kvtierd's own log; auto: console on a terminal, JSON elsewhere"
    )
    stop_units_on_exit: bool = Field(
        False,
        description="stop engines, pool and MetaService when kvtierd stops; the default leaves them running",
    )


class Settings(Section):
    """All settings of one node, validated and immutable. ``load`` merges in the environment."""

    node: NodeSettings = Field(NodeSettings(), description="name, address and hardware of this host")
    paths: PathsSettings = Field(PathsSettings(), description="directories that kvtierd writes to")
    pool: PoolSettings = Field(PoolSettings(dram=0), description="this host's share of the pool")
    meta: MetaSettings = Field(MetaSettings(), description="the MetaService and the pool holders")
    cluster: ClusterSettings = Field(ClusterSettings(), description="hosts that share the pool")
    engine: Engines = Field((), description="inference engines")
    gateway: GatewaySettings | None = Field(
        None,
        description="one address for clients in front of the engines",
        exclude_if=lambda value: value is None,
    )
    observe: ObserveSettings = Field(ObserveSettings(), description="metrics and the status page")
    policy: PolicySettings = Field(PolicySettings(), description="automatic actions and their limits")
    daemon: DaemonSettings = Field(DaemonSettings(), description="unit backend, logging and shutdown")

    @property
    def has_pool(self) -> bool:
        """Whether there is a ``[pool]`` table; without one, ``pool`` has the defaults and no memory."""
        return "pool" in self.model_fields_set

    @property
    def effective_policy(self) -> PolicySettings:
        """``[policy]``, with a default for the rule meta-hung that does not undercut ``[meta] kill_silent_after``.

        With "never" the rule is off, unless ``meta_hung`` is written.
        """
        policy = self.policy
        silent_seconds = self.meta.kill_silent_after_seconds
        if "meta_hung" in policy.model_fields_set or "meta-hung" in policy.off:
            return policy
        if silent_seconds is None:
            return policy.model_copy(update={"off": (*policy.off, "meta-hung")})
        if silent_seconds > policy.meta_hung:
            return policy.model_copy(update={"meta_hung": silent_seconds})
        return policy

    @property
    def unit_users(self) -> set[str]:
        """The users that are named for MemCache and the engines."""
        return set(filter(None, (self.meta.user, *(engine.user for engine in self.engine))))

    @model_validator(mode="before")
    @classmethod
    def _require_pool_or_engine(cls, values: Any) -> Any:
        """Adds an empty ``pool`` to values without pool and engines, so that ``pool.dram`` is reported as missing.

        An emptied file must not be a valid way to stop every unit.
        """
        return {"pool": {}, **values} if isinstance(values, dict) and not values.get("engine") else values

    @model_validator(mode="after")
    def _require_pool_in_cluster(self) -> Self:
        """Raises ``ValueError`` if the mode is not standalone and there is no [pool]."""
        if not self.has_pool and self.cluster.mode != "standalone":
            raise ValueError(
                'the nodes of a cluster share a pool: add [pool] with, for example, dram = "256GiB"'
            )
        return self

    @model_validator(mode="after")
    def _check_engine_nodes(self) -> Self:
        """Raises ``ValueError`` if a cluster has no peer for an engine's node."""
        peer_names = {p.name for p in self.cluster.peers}
        for engine in self.engine:
            unknown = [n for n in engine.nodes if peer_names and n not in peer_names]
            if unknown:
                raise ValueError(
                    f"engine {engine.table_name!r} names node {unknown[0]!r}, which is not among the peers"
                )
        return self

    @model_validator(mode="after")
    def _check_gateway_nodes(self) -> Self:
        """Raises ``ValueError`` if there is a cluster and [gateway] names a node that the cluster lacks."""
        node_names = [p.name for p in self.cluster.nodes]
        if not self.gateway or not node_names:
            return self
        for name in (*self.gateway.nodes, *self.gateway.engine_addresses):
            if name not in node_names:
                raise ValueError(
                    f"[gateway] names node {name!r}; the cluster's nodes are {', '.join(node_names)}"
                )
        return self
