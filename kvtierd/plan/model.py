"""The data model of a plan: the desired state of one node, serialisable as JSON.

The planner makes it, ``kvtierctl plan`` shows it, and the reconcile loop compares it with reality.
"""

import hashlib
import json
from collections.abc import Mapping, Sequence
from typing import Any, Final, Literal, Self

from pydantic import Field, model_validator

from kvtierd.base.frozen import computed_once
from kvtierd.base.problems import Problem, ProblemKind
from kvtierd.base.secrets.files import MASK
from kvtierd.base.secrets.redact import Redactor, secrets_in
from kvtierd.plan.model_cache import PoolSupport
from kvtierd.plan.record import Record
from kvtierd.plan.shares import EngineShare

Series = Literal["300I-A2", "800I-A2", "A3", "A5", "emulated"]
UnitKind = Literal["endpoint", "meta", "pool", "engine", "gateway", "door"]
PROXY_KINDS = frozenset({"gateway", "door"})  # the gateway's program: a new server starts beside the old one
FailedLoad = Literal["recomputes", "fails-request", "ends-engine", "ignores", "unknown"]
"""What an engine does when blocks that its lookup has found cannot be loaded. Only one that recomputes them survives that.

One that ignores the failure computes with whatever its memory held, so it can answer wrongly or save wrong blocks.
"""

SSD_OFF: Final = ProblemKind("ssd.off", "The pool runs without one of its SSDs.")
ENGINE_LEFT_OUT: Final = ProblemKind("engine.left-out", "An engine of the settings is not in the plan.")

SECRET_MARK: Final = "<secret>"  # noqa: S105 - a placeholder
"""Placeholder in a file's content for a random token that exists only in the file on disk."""
IDENTITY_MARK: Final = "<kvtierd-identity>"
"""Placeholder in an engine's argv, env and L3 calls for the identity of its KV, which is found at each start."""


class FileSpec(Record):
    """A file that kvtierd owns: written atomically with this content and mode (octal text, e.g. ``"0640"``).

    ``SECRET_MARK`` in the content stands for a token that is generated when the file is first written, is kept from
    then on, and appears in no plan or log. It must be the file's last word, and the mode must be owner-only
    (``"0600"``). ``user`` owns the file if kvtierd runs as root; ``None``: kvtierd's own user.
    """

    path: str
    mode: str = Field("0644", pattern=r"^0?[0-7]{3,4}$")
    content: str
    user: str | None = None

    @property
    def secret(self) -> bool:
        """Whether the file on disk contains a generated token."""
        return SECRET_MARK in self.content

    @property
    def private(self) -> bool:
        """Whether the mode lets nobody but the owner read it."""
        return not int(self.mode, 8) & 0o077

    @model_validator(mode="after")
    def _check_secret(self) -> Self:
        """Raises ``ValueError`` if ``SECRET_MARK`` is repeated, is not the last word, or others may read the file."""
        if self.secret and (self.content.count(SECRET_MARK) > 1 or self.content.split()[-1] != SECRET_MARK):
            raise ValueError(f"{self.path}: a file has one secret, and it is the last word")
        if self.secret and not self.private:
            raise ValueError(f"{self.path} holds a secret and its mode {self.mode} lets others read it")
        return self


class PortUse(Record):
    """A TCP port the plan uses, by whom and for what."""

    port: int
    address: str = "127.0.0.1"
    unit: str
    purpose: str


class HttpTls(Record):
    """TLS for an ``https://`` URL. The files ``cert`` and ``key`` are the client's; ``ca`` has signed ``server_name``."""

    ca: str
    cert: str
    key: str
    server_name: str


LOCAL_TLS: Final = HttpTls(ca="", cert="", key="", server_name="")
"""No verification: for a unit of this host whose certificate is meant for its clients."""


class HttpProbe(Record):
    """Ready when a GET of ``url`` answers ``status`` and (if set) the body contains ``body_contains``.

    ``tls`` belongs to an ``https://`` address.
    """

    kind: Literal["http"] = "http"
    url: str
    status: int = 200
    tls: HttpTls | None = None
    body_contains: str | None = None


class TcpProbe(Record):
    """Ready when ``address`` accepts a connection on ``port``. Weak: use it beside a stronger probe."""

    kind: Literal["tcp"] = "tcp"
    address: str = "127.0.0.1"
    port: int


class LogProbe(Record):
    """Ready when a line of output since the unit's start has the text ``contains``."""

    kind: Literal["log"] = "log"
    contains: str


Probe = HttpProbe | TcpProbe | LogProbe


class Readiness(Record):
    """When a started unit counts as ready: all probes hold, and still hold ``holdoff_seconds`` later.

    ``deadline_seconds`` is from the start or, later, from the last sign of progress (new output, processor time,
    memory); when it passes, and after ``longest_seconds`` whatever it does, the unit is stopped and has failed to start.

    Probes run every ``interval_seconds`` (at least 2 s once ready), and each may take ``timeout_seconds``. A ready unit
    whose probes fail is degraded, and is restarted after ``liveness_seconds`` if that is set. ``kill_when_hung`` is for a
    unit that needs no cleanup: it then gets SIGKILL at once, without the signal of its ``StopPolicy``.
    """

    probes: tuple[Probe, ...] = ()
    deadline_seconds: float = 30.0
    holdoff_seconds: float = 0.0
    interval_seconds: float = 0.2
    timeout_seconds: float = 2.0
    liveness_seconds: float | None = None
    kill_when_hung: bool = False

    @property
    def longest_seconds(self) -> float:
        """The longest that a start may take, however much progress it makes."""
        return 4 * self.deadline_seconds


class RestartPolicy(Record):
    """Whether and how soon a unit is restarted after it exits.

    The n-th delay is ``min(first_seconds * factor**n, longest_seconds)``, spread by +- ``jitter`` (a fraction). After
    ``reset_after_seconds`` in ready the count is reset. More than ``limit`` tries in a row: failed.
    ``fatal_patterns`` are texts in the last output lines, ``fatal_exit_codes`` statuses, that retrying cannot fix:
    failed at once.
    """

    first_seconds: float = 0.5
    factor: float = 2.0
    longest_seconds: float = 60.0
    jitter: float = 0.2
    limit: int = 10
    reset_after_seconds: float = 120.0
    fatal_patterns: tuple[str, ...] = ()
    fatal_exit_codes: tuple[int, ...] = ()


class StopPolicy(Record):
    """How a unit is stopped: ``signal`` to the main process, then SIGKILL to the whole tree after ``timeout_seconds``."""

    signal: str = "SIGTERM"
    timeout_seconds: float = 20.0


Tier = Literal["L1", "L2", "L3"]


class HttpCall(Record):
    """One request to an engine, as a value: the daemon sends it to the engine's host and port, with a deadline.

    ``path`` begins with a slash and may have a query, ``body`` is a JSON object, and ``ok`` are the statuses of success.
    ``bearer_file`` is the absolute path of a file of mode 0600 whose last word goes along as ``Authorization: Bearer WORD``.
    It is read when the request is made; the word itself is in no value. ``needs_idle``: the engine must have no request
    running or waiting, so kvtierd waits for such a moment, and again when the engine refuses.
    """

    method: Literal["GET", "POST", "PUT", "DELETE"] = "POST"
    path: str
    body: dict[str, Any] | None = None
    ok: tuple[int, ...] = (200,)
    bearer_file: str | None = None
    needs_idle: bool = False


UPPER_TIERS = ("L1+L2", "L1")
"""The flush targets for the tiers above L3, for engines with and without an L2."""


class EngineTalk(Record):
    """The HTTP calls that the daemon makes to an engine: generation check, cache flushes and the L3 switch.

    ``base_url`` ``None``: it serves no HTTP (the headless part of an engine that spans hosts). ``l3_detach`` and
    ``l3_attach`` switch L3 while it runs; both are empty when it cannot, and ``l3_fixed`` then says why.
    ``flush`` has the tiers that it can empty, joined by +; ``no_flush`` has the reason for each of the others.
    ``names_from_file`` are the names for clients, if they come from the engine's ``config`` file.
    ``rank_urls`` has the address of each data-parallel rank, if each has a server of its own. The first is ``base_url``.
    """

    base_url: str | None = None
    generation: HttpCall | None = None
    flush: dict[str, tuple[HttpCall, ...]] = Field(default_factory=dict)
    no_flush: dict[str, str] = Field(default_factory=dict)
    l3_detach: tuple[HttpCall, ...] = ()
    l3_attach: tuple[HttpCall, ...] = ()
    l3_fixed: str = ""
    names_from_file: tuple[str, ...] = ()
    rank_urls: dict[str, str] = Field(default_factory=dict)


def list_metrics_urls(
    metrics_url: str | None, base_url: str, rank_urls: Mapping[str, str]
) -> tuple[str, ...]:
    """Returns where an engine's metrics are: ``metrics_url``, or the same path on each rank's own server."""
    if not metrics_url:
        return ()
    path = metrics_url.removeprefix(base_url)
    return tuple(url + path for url in rank_urls.values()) or (metrics_url,)


class Resources(Record):
    """A unit's CPU affinity, priority and memory limit. Empty means the kernel's default.

    ``cpus`` is a list in the kernel's form ("0-23,96-119"). ``memory_max_bytes`` needs a control group: units of
    systemd and containers have one, those of a shim do not.
    """

    cpus: str = ""
    nice: int = 0
    memory_max_bytes: int | None = None


NO_RESOURCES = Resources()


class KeyPlan(Record):
    """What an engine's ``IDENTITY_MARK`` is made from.

    ``plain.identity`` hashes the fields as they are dumped, so a new one needs ``exclude_if``.
    """

    weights: tuple[str, ...] = ()  # paths of this host, or names; none: its driver cannot separate keys
    image: str = ""
    stated: str = ""  # [[engine]] weights_id
    options: str = ""  # a hash
    link: tuple[str, str] | None = None  # a symlink to make, and its target
    # The next five are those of ``KvInputs``, with the path of this host.
    long_rope_options: dict[str, str] = Field(default_factory=dict, exclude_if=lambda value: not value)
    option_file: str = Field(default="", exclude_if=lambda value: not value)
    file_options: tuple[str, ...] = Field(default=(), exclude_if=lambda value: not value)
    revision: str = Field(default="", exclude_if=lambda value: not value)
    needs_pool: bool = Field(default=False, exclude_if=lambda value: not value)
    engine_version: str = Field(default="", exclude_if=lambda value: not value)
    # Where that was found, since it may be upgraded before a start: an interpreter and its package, or an image's id.
    version_package: tuple[str, str] | None = Field(default=None, exclude_if=lambda value: not value)
    version_image: str = Field(default="", exclude_if=lambda value: not value)
    # Where this host has the cache of Hugging Face's hub that the engine uses; "" if it has none.
    hub_cache: str = Field(default="", exclude_if=lambda value: not value)
    # Those of ``weights`` and ``option_file`` that can only come from the image if this host lacks them.
    image_paths: tuple[str, ...] = Field(default=(), exclude_if=lambda value: not value)


class EngineSetup(Record):
    """The settings in which an engine is compared with the others of its model. It has no secrets."""

    model: str  # its served name
    role: str = "both"
    weights: str = ""  # [[engine]] weights_id, or else model
    image: str = ""
    options: dict[str, str] = Field(default_factory=dict)  # name -> a digest of the value


POOL_ARGS_VARIABLE: Final = "KVTIERD_POOL_ARGS"
IDENTITY_FILE_NAME: Final = "identity.json"


class EnginePatch(Record):
    """Code in a launch's files that mends a fault of the engine with the pool or a handover. It must never prevent a start.

    Attributes:
        name: For messages, after "kvtierd's".
        marker_name: A file in ``work_dir`` that the patch creates once it is in force. kvtierd removes the file before
            each start, and ``status`` has a note if a started engine lacks it. A patch for handovers may write
            ``{"late_handovers": N}`` into it: kvtierd reports those requests, and restarts nothing for them.
        harm: What happens without the patch.
        revision: Rises when earlier copies of a guard turn out to let wrong answers pass.
        harm_of_earlier: What a lower revision does to this engine, as a clause. ``status`` has a problem while it runs.
        guards_pool: The engine gets the pool only through the patch. kvtierd starts it as with L3 off, and passes the
            driver's ``pool_options`` with their values as a JSON list in ``KVTIERD_POOL_ARGS``, for the patch to put back.
            The marker is a JSON object: ``in_effect``, the counts ``failed_loads`` and ``late_saves``, and ``pool_lost``,
            which has the cause for each process that keeps the engine from the pool. With ``probe_field`` and
            ``block_tokens`` it takes the probes and orders of the proof of hits, as docs/design/hit-proof.md has them.
            With ``kv_inputs``, ``IDENTITY_MARK`` becomes only a provisional identity, and the patch allows no hit and no
            save while ``work_dir`` lacks ``identity.json``. That file has ``provisional``, and the ``identity`` which the
            patch puts in its place in each key, or before a key that lacks it.
        times_copies: The patch reports each save that outlasts its lease, and kvtierd heals; ``guards_pool`` implies this.
            The marker is a JSON object with the count ``late_saves``. ``timed_out_saves`` says how many of the latest,
            in a row, have failed within 75 s; a lost provider can excuse those. ``lease.json`` in ``work_dir`` has the
            ``lease_seconds`` of a call. One that began before ``since_unix_seconds``, or any if that is null, has only
            ``earlier_lease_seconds``, even if its keys have a longer lease of their own. So has any call while the
            file was last modified over 10 s ago: the daemon touches it in each round.
    """

    name: str
    marker_name: str = Field(pattern=r"^\w[\w.-]*$")
    harm: str
    revision: int = Field(default=0, exclude_if=lambda value: not value)
    harm_of_earlier: str = Field(default="", exclude_if=lambda value: not value)
    guards_pool: bool = False
    times_copies: bool = Field(default=False, exclude_if=lambda value: not value)


class Hazard(Record):
    """An option that can harm one engine. ``plan`` warns if the launch has it, and ``status`` if the running one does.

    Attributes:
        argv_text: What a word of the command line contains if the option is on.
        harm: What can happen then.
        remedy: What the operator can change in the settings.
    """

    argv_text: str = Field(min_length=1)
    harm: str
    remedy: str

    def is_in(self, argv: Sequence[str]) -> bool:
        """Returns whether this command line has the option."""
        return any(self.argv_text in word for word in argv)


class UnitSpec(Record):
    """A supervised process, complete: nothing else is needed to start it.

    ``id`` is ``kvtier-<kind>-<name>``. ``env`` is the whole environment: nothing is inherited.
    ``namespace`` is the root directory of the emulation that the unit runs in, or ``None``.
    ``after`` names units that must be ready first. ``files`` are the paths of plan files the unit reads;
    their content enters ``digest`` through ``files_digest``. ``secret_files`` are those of them
    whose last word must not show in the unit's captured output.
    """

    id: str
    kind: UnitKind
    name: str
    argv: tuple[str, ...]
    env: dict[str, str] = Field(default_factory=dict)
    user: str | None = None
    cwd: str = "/"
    devices: tuple[int, ...] = ()
    files: tuple[str, ...] = ()
    files_digest: str = ""
    secret_files: tuple[str, ...] = ()
    after: tuple[str, ...] = ()
    ports: tuple[int, ...] = ()
    namespace: str | None = None
    readiness: Readiness = Readiness()
    restart: RestartPolicy = RestartPolicy()
    stop: StopPolicy = StopPolicy()
    plugin: str | None = None  # engines: the driver's name
    metrics_url: str | None = None  # engines: where their Prometheus metrics are
    talk: EngineTalk | None = None  # engines: the daemon's HTTP calls
    group: str | None = None  # engines: members of a group are interchangeable
    uses_pool: bool = False  # engines: L3 is the pool
    l2_bytes: int | None = None  # engines: host memory of their own that L2 takes
    blocked: str | None = None  # why it cannot start now (a device is in use)
    resources: Resources = NO_RESOURCES
    # Its main process speaks the protocol of ``kvtierd.units.in_place``.
    restarts_in_place: bool = False
    # An engine with L3 off because the pool was missing at its start; never set in a plan.
    awaits_pool: bool = False
    # The block devices that it overwrites.
    disks: tuple[str, ...] = ()
    # The digest of a process that differs from this specification only by an upgrade, and so needs no restart.
    earlier_digest: str = ""
    kv_keys: KeyPlan | None = Field(default=None, exclude_if=lambda value: value is None)
    setup: EngineSetup | None = None
    on_failed_load: FailedLoad = "unknown"
    pool_support: PoolSupport = PoolSupport()
    patches: tuple[EnginePatch, ...] = ()
    hazards: tuple[Hazard, ...] = ()
    # Those of the plan's ``hidden_values`` that are in its command line, environment or file of options.
    hidden_values: tuple[str, ...] = Field(default=(), exclude_if=lambda value: not value, repr=False)
    planned_digest: str = Field(default="", exclude=True)  # the digest before IDENTITY_MARK was filled in
    # Holds the deadline after which the unit is killed, even if the daemon is down.
    guard_file: str | None = None

    @property
    @computed_once
    def digest(self) -> str:
        """A hash of the fields whose change needs a restart of the running process; ``planned_digest`` if set."""
        # Add a field only where it is set, as below; otherwise every running unit's digest changes with an upgrade.
        relevant = self.model_dump(
            include={"id", "argv", "env", "user", "cwd", "devices", "namespace", "files_digest"}, mode="json"
        )
        if self.resources != NO_RESOURCES:  # keeps the digest of units without limits stable
            relevant["resources"] = self.resources.model_dump()
        if self.guard_file is not None:
            relevant["guard_file"] = self.guard_file
        if self.kv_keys and self.kv_keys.weights and self.kv_keys.stated:
            relevant["weights_id"] = self.kv_keys.stated
        text = json.dumps(relevant, sort_keys=True)
        return self.planned_digest or hashlib.sha256(text.encode()).hexdigest()[:16]

    @property
    @computed_once
    def masked_values(self) -> frozenset[str]:
        """The values that are masked wherever the unit's output is shown."""
        return frozenset({*self.hidden_values, *secrets_in((self.argv, self.env))})

    @property
    def served_name(self) -> str:
        """An engine's name in clients' requests; "" if that is not known."""
        return self.setup.model if self.setup else ""

    @property
    def pool_guard(self) -> EnginePatch | None:
        """The patch through which alone the engine gets the pool; ``None`` also while it has L3 off."""
        guards = (patch for patch in self.patches if patch.guards_pool)
        return None if self.awaits_pool else next(guards, None)

    @property
    def copy_timer(self) -> EnginePatch | None:
        """The patch that reports late saves: the guard, or one with ``times_copies``."""
        return self.pool_guard or next((patch for patch in self.patches if patch.times_copies), None)

    @property
    def metrics_urls(self) -> tuple[str, ...]:
        """Where an engine's metrics are, on all its servers."""
        talk = self.talk or EngineTalk()
        return list_metrics_urls(self.metrics_url, talk.base_url or "", talk.rank_urls)

    def accepts(self, digest: str) -> bool:
        """Returns whether a process with this digest needs no restart: it is ``digest`` or ``earlier_digest``.

        An empty digest is never accepted.
        """
        return bool(digest) and digest in {self.digest, self.earlier_digest}


class HugepagePlan(Record):
    """Pages to reserve. ``pages`` 0 means that the plan needs none."""

    page_size_bytes: int = 2 * 1024 * 1024
    pages: int = 0
    per_numa_node: dict[int, int] = Field(default_factory=dict)


class Ceilings(Record):
    """The limits that all ranks of a pool must share: MemCache's ``world_size`` and ``max.dram.size``.

    ``rank_bytes`` is 0 if the limit is the size of one provider, and the node that tells it has no provider.
    """

    world_size: int
    rank_bytes: int = 0


class PoolPlan(Record):
    """What the pool of this node should look like to the MetaService."""

    placement: Literal["standalone", "engine"] = "engine"
    protocol: str = ""
    budget_bytes: int = 0  # [pool] dram
    capacity_bytes: int = 0  # what is left after alignment: the sum over this node's providers
    providers: int = 0  # ranks that contribute memory
    clients: int = 0  # ranks that contribute none
    dram_bytes_per_provider: int = 0
    alignment_bytes: int = 0
    world_size: int = 0
    added_bytes: int = 0  # what the policy added to holders or engines; not part of the capacity
    # The fields as they are dumped, this empty one too, make the stored hash ``rollout.revision.pool_id``.
    extra_holders: tuple[()] = ()
    pending_bytes: int = 0  # the capacity that the settings give, while a change of size waits
    # It waits for a full restart.
    pending_restart: bool = Field(default=False, exclude_if=lambda value: not value)
    max_rank_bytes: int = Field(default=0, exclude_if=lambda value: not value)  # 0: that of one provider
    shares: tuple[EngineShare, ...] = Field(default=(), exclude_if=lambda value: not value)
    # What a full restart would bring, if the pool runs with other ceilings.
    next_ceilings: Ceilings | None = Field(default=None, exclude_if=lambda value: value is None)

    @property
    def ceilings(self) -> Ceilings:
        """The limits that every rank's file has."""
        return Ceilings(
            world_size=self.world_size, rank_bytes=self.max_rank_bytes or self.dram_bytes_per_provider
        )

    def rank_bytes(self, unit_id: str) -> int:
        """Returns the memory of each rank of a provider: by its share if it has one, else the pool's usual size."""
        share = next((share for share in self.shares if share.unit == unit_id), None)
        # adjustments.engine_shares makes no share for an engine without ranks.
        return share.dram_bytes // share.ranks if share else self.dram_bytes_per_provider

    def is_provider(self, unit: UnitSpec) -> bool:
        """Returns whether the unit contributes memory to the pool."""
        return unit.kind == "pool" or (self.placement == "engine" and unit.uses_pool)


class SsdDisk(Record):
    """One disk of ``[pool] ssd``.

    Attributes:
        name, path: As written in the settings, and the device file that it resolves to ("" if it is missing).
        usable_bytes: About how much of it blocks can fill.
        unit: The pool holder that owns it; "" while it is off.
        off: Why the pool runs without it; "" while it is in use.
    """

    name: str
    path: str = ""
    identity: str = ""
    size_bytes: int = 0
    usable_bytes: int = 0
    unit: str = ""
    off: str = ""


class SsdPlan(Record):
    """This node's SSD tier. ``memory_bytes``: UBS IO's, in all owners; ``start_seconds``: what it may add to a start."""

    disks: tuple[SsdDisk, ...] = ()
    memory_bytes: int = 0
    start_seconds: float = 0.0

    @property
    def active(self) -> tuple[SsdDisk, ...]:
        """The disks that are not off."""
        return tuple(disk for disk in self.disks if not disk.off)

    def owned_by(self, unit_id: str) -> tuple[SsdDisk, ...]:
        """Returns the active disks of one pool holder."""
        return tuple(disk for disk in self.disks if disk.unit == unit_id)

    def problems(self) -> list[Problem]:
        """Returns a problem for each disk that is off."""
        hint = "kvtierctl plan checks the disk, and kvtierctl apply uses it again"
        return [
            SSD_OFF(
                f"the pool runs without the SSD {disk.name}", cause=disk.off, hint=hint, subject=disk.name
            )
            for disk in self.disks
            if disk.off
        ]


class Note(Record):
    """Something the operator should know about the plan; ``code`` is stable."""

    code: str
    message: str


class Refusal(Record):
    """A reason why this plan must not be applied, and what to do about it."""

    code: str
    message: str
    hint: str = ""


class MetaAddress(Record):
    """The MetaService's URLs: engines connect to ``client_*``, the MetaService binds ``server_*``."""

    client_meta_url: str
    client_config_store_url: str
    server_meta_url: str
    server_config_store_url: str
    metrics_url: str


Means = Literal["conf", "alias", "restart"]


class DirectClient(Record):
    """How one client without an endpoint follows a failover (see ``kvtierd.plan.network.direct``), and why."""

    unit: str
    means: Means
    why: str


class DirectPlan(Record):
    """A node of a cluster whose clients talk to the master's MetaService themselves.

    ``alias`` is the host name that stands for the master, "" where nobody uses one. ``master`` is the node that the
    files of this plan point to, ``addresses`` those of all nodes that may become it.
    """

    alias: str = ""
    master: str
    addresses: dict[str, str]
    port: int
    config_store_port: int
    clients: tuple[DirectClient, ...] = ()


class MemcacheTls(Record):
    """MemCache's own TLS. Its files are copies in ``directory``, made for ``user`` alone; no key is in the plan."""

    directory: str
    ca: str
    cert: str
    key: str
    openssl: str | None = None
    user: str | None = None
    http: HttpTls | None = None  # for kvtierd's own requests; None: its HTTP service has no TLS


Handover = Literal["", "transfer-params", "bootstrap"]
"""How a prefill engine's KV reaches a decode engine.

"transfer-params": the gateway marks the prefill request and passes its ``kv_transfer_params`` on, as vLLM's proxies do.
"bootstrap": both engines get the request with the prefill engine's ``bootstrap_port``, as in SGLang. "": neither.
"""


class Worker(Record):
    """An engine in a gateway's list.

    Attributes:
        id: ``NODE/ENGINE`` in a plan; in the list it is extended to differ for every start of the engine.
        model: ``[[engine]] model``, which need not be the name that clients use.
        bootstrap_port: Where decode engines contact this prefill engine.
        local_only: Only the gateway of its own node can reach ``url``.
        served_name: The model's name in clients' requests; "" if that is not known.
        rank_ports: If each data-parallel rank has a server of its own: their ports, the first of which is that of ``url``.
            A gateway's driver then gets one worker for each.
        on_loopback: It listens only there. Its node's door opens ``url`` for a gateway that cannot use doors.
        max_running_requests, reports_cached_tokens: As in its ``EngineLaunch``.
    """

    id: str
    url: str
    model: str = ""
    role: Literal["both", "prefill", "decode"] = "both"
    bootstrap_port: int | None = None
    local_only: bool = False
    served_name: str = ""
    handover: Handover = ""
    rank_ports: tuple[int, ...] = ()
    on_loopback: bool = Field(default=False, exclude_if=lambda value: not value)
    max_running_requests: int = Field(default=0, exclude_if=lambda value: not value)
    reports_cached_tokens: bool = Field(default=False, exclude_if=lambda value: not value)


class GatewayPlan(Record):
    """The gateway as one node sees it. ``unit`` and the fields after it are set only where it runs.

    Attributes:
        nodes: The nodes that run a gateway.
        model: ``[gateway] model``, else the only model of the settings; ``None`` if there are none or several.
        models: For each served name of the settings, the ``Worker.model`` that it stands for.
        disaggregated: It takes only prefill and decode workers; otherwise only those of role both.
        workers: This node's engines that may be listed, by unit id.
        excluded: Why each of its other engines may not, by unit id.
        handover_ports: Those of this node's prefill and decode engines, by unit id.
        url: The clients' API as seen from this host.
    """

    driver: str
    nodes: tuple[str, ...]
    model: str | None = None
    models: dict[str, str] = Field(default_factory=dict)
    disaggregated: bool = False
    workers: dict[str, Worker] = Field(default_factory=dict)
    excluded: dict[str, str] = Field(default_factory=dict)
    handover_ports: dict[str, tuple[int, ...]] = Field(
        default_factory=dict, exclude_if=lambda value: not value
    )
    unit: str | None = None
    url: str = ""
    metrics_url: str = ""
    workers_file: str = ""
    workers_call: HttpCall | None = None


class NodePlan(Record):
    """The desired state of one node, with notes and refusals for the operator."""

    node: str
    master: str = ""  # the node that runs the MetaService
    series: Series
    emulated: bool = False
    memcache_version: str = ""  # the MetaService's: as installed, else as written
    # Those of the pool's engines with which the reuse gate is untested; "unknown" if the MetaService's is only written.
    untested_memcache_versions: tuple[str, ...] = Field(default=(), exclude_if=lambda value: not value)
    hugepages: HugepagePlan = HugepagePlan()
    pool: PoolPlan = PoolPlan()
    meta: MetaAddress | None = None
    files: tuple[FileSpec, ...] = ()
    units: tuple[UnitSpec, ...] = ()
    ports: tuple[PortUse, ...] = ()
    notes: tuple[Note, ...] = ()
    refusals: tuple[Refusal, ...] = ()
    direct: DirectPlan | None = None  # only in a cluster without endpoints
    tls: MemcacheTls | None = None
    dies: int = 0  # of this node's NPUs
    left_out: dict[str, str] = Field(default_factory=dict)  # engines of this node that are not planned -> why
    gateway: GatewayPlan | None = None
    ssd: SsdPlan | None = Field(default=None, exclude_if=lambda value: value is None)
    # The versions of kvtierd and its plugins; only in a plan that a daemon has applied.
    made_by: str = ""
    # With device_sdma: how much of the host's memory can hold the pool, if that is known.
    fabric_memory_bytes: int | None = None
    # The messages of the refusals of ``validation.known_failures`` that this host has run with, newest first.
    tolerated_failures: tuple[str, ...] = ()
    # What the operator has supplied and is not known to be harmless. ``shown`` masks these values.
    hidden_values: tuple[str, ...] = Field(default=(), exclude_if=lambda value: not value, repr=False)
    # With ``direct``: the plan for each possible master. Neither shown nor stored.
    failover_plans: dict[str, NodePlan] = Field(default_factory=dict, exclude=True, repr=False)

    def for_master(self, master: str) -> NodePlan:
        """Returns this plan with its direct clients connecting to ``master``.

        The plan is unchanged if its clients use an endpoint, or if that node cannot be the master.
        """
        if self.direct is None or master == self.direct.master or master not in self.direct.addresses:
            return self
        # The planner makes one for every node in direct.addresses, unless the plan has refusals.
        other = self.failover_plans[master]
        return self.model_copy(
            update={name: getattr(other, name) for name in ("master", "meta", "files", "units", "direct")}
        )

    def unit(self, unit_id: str) -> UnitSpec | None:
        """Returns the specification with this id, or ``None``."""
        return self._units_by_id().get(unit_id)

    @computed_once
    def _units_by_id(self) -> dict[str, UnitSpec]:
        return {unit.id: unit for unit in self.units}

    def left_out_problems(self) -> list[Problem]:
        """Returns a problem for each engine that is left out."""
        hint = "check its settings and kvtierctl plugins, then run kvtierctl reload"
        return [ENGINE_LEFT_OUT(why, hint=hint, subject=name) for name, why in self.left_out.items()]

    def shown(self) -> Self:
        """Returns a copy that may leave the host: ``hidden_values`` and whatever looks like a secret are masked.

        So are the digests that they may have gone into. The copy has no failover plans.
        """
        values = self.model_dump(mode="json")
        # Field by field, since a hidden value may be a word that also occurs in a unit's id or kind.
        mask = Redactor(values.pop("hidden_values", ()))
        units = values["units"]
        files = values["files"]
        # All units in one call, and all files in another, so that a text which many have is masked once.
        unit_texts = mask(
            [{name: unit[name] for name in ("argv", "env", "kv_keys") if name in unit} for unit in units]
        )
        for unit, texts in zip(units, unit_texts, strict=True):
            unit.pop("hidden_values", None)
            unit.update(texts)
        for spec, unit in zip(self.units, units, strict=True):
            if self.hidden_values or spec.masked_values:
                _mask_digests(unit)
        for file, texts in zip(files, mask([{"content": file["content"]} for file in files]), strict=True):
            file.update(texts)
        for remark in (*values["notes"], *values["refusals"]):
            remark |= {name: mask(text) for name, text in remark.items() if name != "code"}
        return self.model_validate(Redactor()(values))


def _mask_digests(unit: dict[str, Any]) -> None:
    """Masks, in a dumped unit, the digests of its files, command and options, since they confirm guesses."""
    keys = unit.get("kv_keys", {})
    for table, name in ((unit, "files_digest"), (unit, "earlier_digest"), (keys, "options")):
        if table.get(name):
            table[name] = MASK
