"""The driver ``sglang``: SGLang on Ascend, with MemCache as the L3 of its hierarchical cache."""

import dataclasses
import ipaddress
from collections.abc import Mapping
from typing import Any, Final

from packaging.specifiers import SpecifierSet

from kvtierd.plugin_api import (
    API_VERSION,
    ENGINE_BASE_ENV,
    EmbeddingApi,
    EngineCommand,
    EngineContext,
    EngineLaunch,
    EngineObservation,
    FileSpec,
    HttpCall,
    HttpProbe,
    ImportedEngine,
    LogProbe,
    ModelCache,
    PoolSupport,
    Probe,
    ProfileSource,
    Readiness,
    Remarks,
    RestartPolicy,
    StartFacts,
    StopPolicy,
    Tier,
    TierTokens,
    check_hash_seed,
    interface_env,
    recorded_profile,
    version_of,
)
from kvtierd_sglang import http_api, lines, metrics, start_lines
from kvtierd_sglang.cards import check_card_flags
from kvtierd_sglang.command_rules import RULES
from kvtierd_sglang.flags import BACKEND_FLAG, SglangOptions, read_options, render_flag
from kvtierd_sglang.importing import import_command
from kvtierd_sglang.key_patch import KEY_VARIABLE
from kvtierd_sglang.kv_inputs import kv_inputs
from kvtierd_sglang.media_access import plan_media_argv, with_media_patch
from kvtierd_sglang.model_support import SINGLE_CACHE_FLAG, judge_model
from kvtierd_sglang.patch_plan import (
    COPY_PATCH,
    KEY_PATCH,
    copy_patch_files,
    key_patch_files,
    may_expose_admin_key,
    why_not_key_patch,
    with_copy_patch_env,
    with_key_patch_env,
)
from kvtierd_sglang.pool_use import why_not_pool
from kvtierd_sglang.sizing import count_ranks, size_l2
from kvtierd_sglang.storage import (
    BACKEND,
    admin_key_file,
    attach_call,
    detach_call,
    metaservice_file,
    storage_json,
)
from kvtierd_sglang.transfer import STORE_PORT, STORE_PURPOSE, transfer_env

_BOOTSTRAP_PORT: Final = 8998
_BOOTSTRAP_PURPOSE: Final = "meeting point of prefill and decode"
_RENDEZVOUS_PORT: Final = 20000
_HEALTH_SECONDS: Final = 5.0  # /health always takes 1 s: it generates a token and polls once a second
_ARGUMENTS_EXIT: Final = 2
_LIBRARY_PATH: Final = "LD_LIBRARY_PATH"
_QUIET_LOG_FLAG: Final = "uvicorn-access-log-exclude-prefixes"
_HASH_SEED: Final = "PYTHONHASHSEED"
_EXTRA_CONFIG_VARIABLE: Final = "SGLANG_HICACHE_MEMCACHE_CONFIG_PATH"
_VERBOSE_LEVELS: Final = frozenset({"info", "debug"})


@dataclasses.dataclass(frozen=True, slots=True)
class EnabledTiers:
    """Which tiers the engine has. L1 is always there."""

    l2: bool
    l3: bool


class SglangDriver:
    """Drives ``python -m sglang.launch_server`` on Ascend."""

    name = "sglang"
    api_version = API_VERSION
    default_port = 30000
    package: str | None = "sglang"
    versions = ">=0.5.23,<1.1"
    command_rules = RULES

    ready_deadline_seconds = 1800.0  # loading weights takes minutes, and a port in use never becomes ready
    drain_seconds = 120.0
    # On an NPU SGLang itself sets the backends and the layout that work there.
    defaults: Mapping[str, str | bool] = {}
    l2_defaults: Mapping[str, str | bool] = {}
    backend = BACKEND
    uses_memcache = True
    one_rank_a_device = True
    pool_options = ("--hicache-storage-backend", "--hicache-storage-backend-extra-config")
    multi_host_options = ("--node-rank",)
    rank_field = "routed_dp_rank"  # /generate does not read the header X-Data-Parallel-Rank
    logs_client_text = True

    def profile(self, version: str | None) -> ProfileSource:
        recorded = recorded_profile("kvtierd_sglang.profiles", "sglang", version)
        return ProfileSource(start=("-m", "sglang.launch_server"), recorded=recorded)

    def import_command(self, command: EngineCommand) -> ImportedEngine | None:
        """Converts an SGLang command to settings; see :func:`kvtierd_sglang.importing.import_command`.

        The driver for CPUs always returns ``None``.
        """
        return import_command(command, self.profile(None).recorded) if self.uses_memcache else None

    def pool_support(self, model: ModelCache, version: str | None, **_sizes: int | None) -> PoolSupport:
        """Returns the model's obstacle to using the pool, if any, with SGLang's default options. Ignores the sizes."""
        return self._judge_model(model, version, has_single_cache=False)

    def _judge_model(self, model: ModelCache, version: str | None, *, has_single_cache: bool) -> PoolSupport:
        """Returns the model's obstacle to using the pool, if any. A driver without MemCache finds none."""
        if not self.uses_memcache:
            return PoolSupport()  # the known obstacles are those of SGLang's back end for MemCache
        return judge_model(model, version, has_single_cache=has_single_cache)

    # -- the launch

    def launch(self, context: EngineContext) -> EngineLaunch:
        remarks = Remarks()
        options = self._read_options(context, remarks)
        tiers = self._decide_tiers(context, options, remarks)
        # The methods below return arguments, and also add to `files`, `ports` and `remarks` in place.
        files: list[FileSpec] = []
        ports: dict[str, int] = {}
        ranks_here = self._count_local_ranks(context, _with_config_file_flags(context, options), remarks)
        serves_http = _node_rank(context, options) == 0
        argv = [
            *(context.python, "-m", "sglang.launch_server"),
            *("--model-path", context.model),
            *("--host", context.host, "--port", str(context.port)),
            *("--enable-metrics", "--enable-cache-report"),
        ]
        # Keeps kvtierd's own polling out of the log.
        if context.profile.has(_QUIET_LOG_FLAG) and _QUIET_LOG_FLAG not in options.flags:
            argv += [f"--{_QUIET_LOG_FLAG}", "/health", "/metrics", "/v1/loads"]
        if not context.model:
            remarks.refuse("engine.no-model", "the engine has no model", 'write model = "/path/to/weights"')
        argv += plan_media_argv(context, options)
        argv += self._plan_multi_host(context, options, ports, remarks)
        hosts_env = interface_env(context, remarks) if count_hosts(options) > 1 else {}
        argv += self._plan_role(context, options, ports)
        store_env = transfer_env(context, options, ports, remarks)
        argv += _default_arguments(self.defaults, options)
        if tiers.l2:
            argv += self._plan_l2(context, options, ranks_here, remarks)
        if tiers.l3:
            argv += self._plan_l3(context, options, remarks, files)
            if context.l3_switch and serves_http:
                argv += self._plan_admin_key(context, options, remarks, files)
        if count_hosts(options) == 1:  # this flag would tell kvtierd that the engine spans hosts
            options = dataclasses.replace(
                options, flags={k: v for k, v in options.flags.items() if k != "node-rank"}
            )
        argv += options.arguments()
        probes = self._plan_probes(context, options, remarks, serves_http=serves_http)
        self._add_notes(context, options, tiers, remarks)
        options_in_effect = _with_config_file_flags(context, options)
        has_single_cache = options_in_effect.is_on(SINGLE_CACHE_FLAG)
        env = hosts_env | store_env | self._build_env(context, tiers, remarks)
        patches = []
        has_pool = tiers.l3 and self.uses_memcache
        if has_pool and context.allows_patches:
            patches.append(COPY_PATCH)
            files += copy_patch_files(context)
            env = with_copy_patch_env(context, env)
        elif has_pool:
            text = f"it has no {COPY_PATCH.name}, since [node] patch_engines is off: {COPY_PATCH.harm}"
            remarks.note("engine.unpatched", text)
        launch = EngineLaunch(
            argv=tuple(argv),
            env=env,
            files=tuple(files),
            patches=tuple(patches),
            extra_ports=ports,
            bootstrap_port=ports.get(_BOOTSTRAP_PURPOSE),
            handover_ports=(STORE_PORT,) if STORE_PURPOSE in ports else (),
            handover="" if context.role == "both" else "bootstrap",
            serves_http=serves_http,
            reports_cached_tokens=True,
            clients=ranks_here if has_pool else 0,
            on_failed_load="recomputes",
            pool_support=self._judge_model(
                context.model_cache, context.version, has_single_cache=has_single_cache
            ),
            kv_inputs=kv_inputs(context, options),
            readiness=Readiness(
                probes=probes,
                deadline_seconds=options.ready_deadline_seconds,
                interval_seconds=1.0,
                timeout_seconds=_HEALTH_SECONDS,
            ),
            restart=RestartPolicy(
                limit=6,
                fatal_patterns=(
                    lines.PORT_TAKEN,
                    lines.NO_MODEL,
                    lines.NOT_CACHED,
                    lines.CONTEXT_TOO_LONG,
                    *lines.BAD_ARGUMENTS,
                ),
                fatal_exit_codes=(_ARGUMENTS_EXIT,),
            ),
            # SIGTERM waits for running requests, however long; then for its schedulers.
            stop=StopPolicy(timeout_seconds=options.drain_seconds),
            notes=tuple(remarks.notes),
            refusals=tuple(remarks.refusals),
        )
        launch = with_media_patch(context, options, launch)
        return _with_key_patch(context, launch) if self._gets_key_patch(context, options) else launch

    def _gets_key_patch(self, context: EngineContext, options: SglangOptions) -> bool:
        """Returns whether the drawn admin key comes through the key patch. With ``l3_switch`` it comes as ``--config``."""
        serves_http = _node_rank(context, options) == 0
        has_key_as_config = context.l3_switch and self._decide_tiers(context, options, Remarks()).l3
        obstacle = why_not_key_patch(context, _with_config_file_flags(context, options))
        return serves_http and not has_key_as_config and obstacle is None

    def _read_options(self, context: EngineContext, remarks: Remarks) -> SglangOptions:
        """Parses the engine's args for its version. Without flags for ranks, derives ``tp-size`` from the devices."""
        options = read_options(
            context.args,
            remarks,
            ready_deadline_seconds=self.ready_deadline_seconds,
            drain_seconds=self.drain_seconds,
        ).translated_for(context.profile, remarks)
        if self.one_rank_a_device and context.devices and not options.has_rank_flags():
            ranks = len(context.devices) * options.number("nnodes")
            derived = dataclasses.replace(options, flags={"tp-size": ranks, **options.flags})
            # With replicas or pipeline stages in its file, that would be more ranks than devices.
            if count_ranks(_with_config_file_flags(context, derived)) == ranks:
                return derived
        return options

    def _plan_probes(
        self, context: EngineContext, options: SglangOptions, remarks: Remarks, *, serves_http: bool
    ) -> tuple[Probe, ...]:
        """Returns the readiness probes: the server listens, has warmed up and answers /health.

        A log that is too quiet leaves only /health, and adds a note.

        If another SGLang holds the port, it answers both /health and the warm-up; only the HTTP server's log line
        shows the difference. Follower hosts have only a /health, which does not reflect the engine's state.
        """
        health = HttpProbe(url=f"{context.url}/health")
        if not serves_http:
            return (health,)
        level = options.flags.get("log-level", "info")
        http_level = options.flags.get("log-level-http", level)
        quiet = not {str(level), str(http_level)} <= _VERBOSE_LEVELS or options.is_on("enable-http2")
        if quiet:
            remarks.note(
                "engine.quiet-log",
                "with log-level, log-level-http or enable-http2 as they are, SGLang does not log that it listens:"
                " if another engine has its port, this one looks ready",
            )
            return (health,)
        return (LogProbe(contains=lines.LISTENS), LogProbe(contains=lines.READY), health)

    def _decide_tiers(self, context: EngineContext, options: SglangOptions, remarks: Remarks) -> EnabledTiers:
        """Returns whether the engine has L2 and L3. Adds notes and refusals to ``remarks``.

        By default, L3 follows ``_has_l3_by_default`` unless the engine cannot use the pool, and L2 is on with L3, a
        size or a store of its own. There is no L3 without L2. A decode engine receives its KV from prefill, so it has
        L1 only.
        """
        if context.role == "decode":
            remarks.note(
                "engine.decode-tiers", "role decode: L1 only, the L2 and L3 flags are on prefill engines"
            )
            return EnabledTiers(l2=False, l3=False)
        l3 = self._has_l3_by_default(context) if options.l3 is None else options.l3
        why = why_not_pool(context, _with_config_file_flags(context, options))
        if l3 and options.l3 is None and why:
            l3 = False
            remarks.note("engine.no-pool", f"it runs without the pool: {why}")
        has_sized_l2 = context.l2_bytes is not None and not options.is_l1_off
        l2_by_default = l3 or has_sized_l2 or BACKEND_FLAG in options.flags
        l2 = l2_by_default if options.l2 is None else options.l2
        if l3 and not l2:
            remarks.refuse(
                "engine.l3-needs-l2",
                "SGLang moves KV between L1 and L3 through L2: it cannot have L3 without L2",
                'remove l2 = "off", or write l3 = "off" too',
            )
        if not l2 and context.l2_bytes is not None:
            # Not refused: a drop-in, such as that of bench compare, can turn L2 off but cannot remove the size.
            remarks.note("engine.l2-off", "its args turn L2 off, so the size in l2 is not used")
        return EnabledTiers(l2=l2, l3=l3 and l2)

    def _has_l3_by_default(self, context: EngineContext) -> bool:
        """Returns whether the node has a pool."""
        return bool(context.local_conf_path)

    def _count_local_ranks(self, context: EngineContext, options: SglangOptions, remarks: Remarks) -> int:
        """Returns the number of ranks on this host. Notes idle devices, and refuses too few."""
        ranks = count_ranks(options)
        hosts = count_hosts(options)
        here = max(1, ranks // hosts)
        if context.devices and here < len(context.devices):
            idle = len(context.devices) - here
            remarks.note(
                "engine.devices-unused", f"{idle} of {len(context.devices)} devices stay idle: {here} rank(s)"
            )
        elif context.devices and here > len(context.devices):
            remarks.refuse(
                "engine.ranks",
                f"{ranks} ranks (tp-size x pp-size x dp-size) over {hosts} host{'s' if hosts > 1 else ''} are {here}"
                f" here, but the engine has {len(context.devices)} devices",
                f"write tp-size = {len(context.devices) * hosts} in args, or correct devices",
            )
        check_card_flags(options, here, len(context.devices), remarks)
        return here

    def _plan_multi_host(
        self, context: EngineContext, options: SglangOptions, ports: dict[str, int], remarks: Remarks
    ) -> list[str]:
        """Returns the rank and rendezvous arguments that a multi-host engine lacks; empty on one host.

        Unless the operator names the head's address, adds the rendezvous port to ``ports`` on the head, and refuses an
        ``nnodes`` that does not fit the engine's nodes.
        """
        hosts = count_hosts(options)
        if hosts == 1:
            return []
        rank = [] if "node-rank" in options.flags else ["--node-rank", str(context.node_index)]
        names_head = "dist-init-addr" in options.flags or "nccl-init-addr" in options.flags
        if names_head:  # the other hosts may be in other settings
            return rank
        if hosts != len(context.nodes):
            remarks.refuse(
                "engine.nodes",
                f"nnodes = {hosts}, but the engine runs on {len(context.nodes)} nodes: {', '.join(context.nodes)}",
                "name exactly those in [[engine]] nodes, or write dist-init-addr and node-rank",
            )
            return []
        head = context.nodes[0]
        address = context.addresses.get(head, head)
        if _node_rank(context, options) == 0:
            ports["rendezvous of its hosts"] = _RENDEZVOUS_PORT + context.index
        shown = f"[{address}]" if ":" in address else address
        return [
            *rank,
            *("--dist-init-addr", f"{shown}:{_RENDEZVOUS_PORT + context.index}"),
        ]

    def _plan_role(self, context: EngineContext, options: SglangOptions, ports: dict[str, int]) -> list[str]:
        """Returns the arguments of a prefill or decode engine. Adds a prefill engine's bootstrap port to ``ports``."""
        if context.role == "both":
            return []
        argv = ["--disaggregation-mode", context.role]
        if "disaggregation-transfer-backend" not in options.flags:
            argv += ["--disaggregation-transfer-backend", "ascend"]
        if context.role == "prefill":
            given = "disaggregation-bootstrap-port" in options.flags
            port = options.number("disaggregation-bootstrap-port", default=_BOOTSTRAP_PORT + context.index)
            # launch() reads this entry back as the bootstrap port.
            ports[_BOOTSTRAP_PURPOSE] = port
            if not given:
                argv += ["--disaggregation-bootstrap-port", str(port)]
        return argv

    def _plan_l2(
        self, context: EngineContext, options: SglangOptions, ranks_here: int, remarks: Remarks
    ) -> list[str]:
        """Returns the arguments that turn L2 on and size it, and adds the sizing's notes and refusals."""
        per_rank_gb = size_l2(context, options, ranks_here, remarks)
        argv = ["--enable-hierarchical-cache", *_default_arguments(self.l2_defaults, options)]
        if per_rank_gb is not None:
            argv += ["--hicache-size", str(per_rank_gb)]
        return argv

    def _plan_l3(
        self, context: EngineContext, options: SglangOptions, remarks: Remarks, files: list[FileSpec]
    ) -> list[str]:
        """Returns the storage back end's arguments. With MemCache, adds SGLang's MetaService file to ``files``."""
        storage = self._render_storage_json(context, options, remarks)
        file = metaservice_file(context, remarks) if self.uses_memcache else None
        if file is not None:
            files.append(file)
            remarks.note(
                "engine.metaservice",
                f"kvtierd's own unit runs the MetaService; {file.path} says the same addresses in SGLang's form",
            )
        argv = ["--hicache-storage-backend", self.backend]
        if storage is not None:
            argv += ["--hicache-storage-backend-extra-config", storage]
        return argv

    def _render_storage_json(
        self, context: EngineContext, options: SglangOptions, remarks: Remarks
    ) -> str | None:
        return storage_json(context, options.storage, remarks)

    def _plan_admin_key(
        self, context: EngineContext, options: SglangOptions, remarks: Remarks, files: list[FileSpec]
    ) -> list[str]:
        """Adds the admin key's file to ``files``, and returns the ``--config`` arguments that name it.

        SGLang requires that key to attach or detach L3. Settings that would expose it, or that name another ``config``,
        are refused.

        The key goes in a file. SGLang reads it from the environment only since 1.0.
        """
        if may_expose_admin_key(context) and not ipaddress.ip_address(context.host).is_loopback:
            remarks.refuse(
                "engine.key-exposed",
                "l3_switch gives SGLang an admin key, which SGLang before 1.0 shows at /server_info to everybody who"
                f" reaches {context.host}:{context.port}; whoever has it can make the engine load code",
                'write host = "127.0.0.1", use SGLang 1.0, or remove l3_switch from this engine',
            )
        elif (
            may_expose_admin_key(context)
            and not ipaddress.ip_address(context.gateway_host or "::1").is_loopback
        ):
            remarks.refuse(
                "engine.key-exposed",
                "l3_switch gives SGLang an admin key, which SGLang before 1.0 shows at /server_info, and the gateway"
                f" on {context.gateway_host} passes that on to everybody, without asking for its own key",
                'write [gateway] host = "127.0.0.1", use SGLang 1.0, or remove l3_switch from this engine',
            )
        if "config" in options.flags:
            remarks.refuse(
                "engine.config-twice",
                "l3_switch gives SGLang a --config file with its admin key, and SGLang reads one such file only",
                f"write the flags of {options.flags['config']} into args, or remove l3_switch from this engine",
            )
        if may_expose_admin_key(context):
            remarks.note(
                "engine.key-readable",
                "every user of this host can read the admin key that l3_switch gives SGLang: before 1.0 SGLang shows it at"
                f" {context.url}/server_info. With it they can have the engine load code, as the user that runs it",
            )
        file = admin_key_file(context)
        files.append(file)
        return ["--config", file.path]

    def _add_notes(
        self, context: EngineContext, options: SglangOptions, tiers: EnabledTiers, remarks: Remarks
    ) -> None:
        """Adds notes on an unknown version, a fixed L3, unprotected admin routes and an admin key in ``config``."""
        version = version_of(context.version)
        if version is None:
            taken = f"; its options are taken to be those of {context.profile.version}"
            remarks.note(
                "engine.version-unknown",
                f"the version of SGLang is not known{taken if context.profile.recorded else ''}"
                ' (say it: version = "..." in [[engine]])',
            )
        elif not SpecifierSet(self.versions).contains(".".join(map(str, version))):
            remarks.note(
                "engine.version-untested",
                f"SGLang {context.version} is not one that this driver knows ({self.versions})",
            )
        if tiers.l3 and not context.l3_switch:
            remarks.note(
                "engine.l3-at-run-time",
                "L3 is attached at the start and stays. l3_switch = true in [[engine]] lets kvtierctl take it off and on"
                + (
                    ", at a price: it needs SGLang's admin key, which SGLang before 1.0 shows at /server_info"
                    if may_expose_admin_key(context)
                    else ""
                ),
            )
        why_no_key = why_not_key_patch(context, _with_config_file_flags(context, options))
        has_admin_key = (context.l3_switch and tiers.l3) or _has_operators_admin_key(context)
        if why_no_key and not has_admin_key and context.host not in {"127.0.0.1", "::1"}:
            remarks.note(
                "engine.open-admin",
                f"every client of {context.host}:{context.port} can empty the engine's caches"
                + (" and the whole pool" if tiers.l3 and self.uses_memcache else "")
                + f": it has no admin key, since {why_no_key}",
            )
        if "config" in options.flags and (not context.file_args or "admin-api-key" in context.file_args):
            remarks.note(
                "engine.config-file",
                f"with an admin key in {options.flags['config']}, kvtierd cannot flush this engine",
            )

    # -- the environment

    def _build_env(self, context: EngineContext, tiers: EnabledTiers, remarks: Remarks) -> dict[str, str]:
        """Returns the engine's environment. The operator's variables win, but MemCache's library path stays first.

        Checks the hash seed. With L3, adds a note for the variable that names a MemCache file.
        """
        env = {**ENGINE_BASE_ENV, **context.memcache_env, _HASH_SEED: "0"}
        if context.devices:
            env["ASCEND_RT_VISIBLE_DEVICES"] = ",".join(str(d) for d in context.devices)
        env |= context.env
        library_path = context.memcache_env.get(_LIBRARY_PATH)
        if library_path and _LIBRARY_PATH in context.env:
            # The operator's own libraries must not hide MemCache's.
            env[_LIBRARY_PATH] = f"{library_path}:{context.env[_LIBRARY_PATH]}"
        check_hash_seed(env[_HASH_SEED], remarks)
        if tiers.l3 and _EXTRA_CONFIG_VARIABLE in context.env:
            remarks.note(
                "engine.env-ours",
                f"{_EXTRA_CONFIG_VARIABLE} adds keys to MemCache's configuration that kvtierd cannot check; it checks"
                " those of hicache-storage-backend-extra-config = { ... } in args",
            )
        return env

    # -- metrics, logs and requests

    def metrics_url(self, context: EngineContext) -> str | None:
        """Returns the URL of /metrics on the engine's first host; ``None`` on the others, which have no metrics."""
        return (
            None if _node_rank(context, self._read_options(context, Remarks())) else f"{context.url}/metrics"
        )

    def observe(self, metrics_text: str) -> EngineObservation:
        return metrics.observe(metrics_text)

    ignored_metrics = ("process_", "python_")
    start_markers = start_lines.MARKERS
    min_load_setting = "args.hicache-storage-backend-extra-config.prefetch_threshold"

    def read_start(self, line: str) -> StartFacts | None:
        return start_lines.read_start(line)

    def read_line(self, line: str) -> EngineObservation | None:
        return lines.read_line(line)

    def served_names(self, model: str, args: Mapping[str, Any]) -> tuple[str, ...]:
        """Returns the model's only name in requests: ``served-model-name``, or else ``model``."""
        for key, name in args.items():
            if key.strip("-").replace("_", "-") == "served-model-name":
                return (str(name or model),)
        return (model,)

    def generation(self, context: EngineContext) -> HttpCall:
        return http_api.generation_call(context)

    def embedding_api(self, _model: str) -> EmbeddingApi:
        return http_api.EMBEDDING_API

    def generated(self, body: bytes) -> str:
        return http_api.parse_generated_text(body)

    def tokens(self, body: bytes) -> TierTokens:
        return http_api.parse_tier_tokens(body)

    def flush(self, context: EngineContext, tiers: frozenset[Tier]) -> tuple[HttpCall, ...]:
        """Returns the requests that empty these tiers; see :func:`kvtierd_sglang.http_api.flush_calls`.

        If SGLang has an admin key, it wants that for these requests too.
        """
        options = self._read_options(context, Remarks())
        has = self._decide_tiers(context, options, Remarks())
        takes_patched_key = self._gets_key_patch(context, options) and not _has_operators_admin_key(context)
        has_drawn_key = takes_patched_key or (context.l3_switch and has.l3)
        key = admin_key_file(context).path if has_drawn_key else None
        return http_api.flush_calls(tiers, has_l2=has.l2, has_l3=has.l3, bearer_file=key)

    def l3_switch(self, context: EngineContext, *, on: bool) -> tuple[HttpCall, ...]:
        """Returns the request that attaches or detaches L3, which needs an idle engine and the admin key.

        Raises ``ValueError`` if the engine has no L3 or no ``l3_switch``.
        """
        options = self._read_options(context, Remarks())
        if not self._decide_tiers(context, options, Remarks()).l3:
            raise ValueError("it has no L3")
        if not context.l3_switch:
            raise ValueError(
                "SGLang needs an admin key for it, which l3_switch = true in [[engine]] sets at the next start"
            )
        key = admin_key_file(context).path
        if on:
            return (attach_call(key, self.backend, self._render_storage_json(context, options, Remarks())),)
        return (detach_call(key),)


def _with_key_patch(context: EngineContext, launch: EngineLaunch) -> EngineLaunch:
    """Returns the launch with a drawn admin key and the patch that hands it to SGLang."""
    key = admin_key_file(context)
    changes = {
        "env": with_key_patch_env(context, launch.env),
        "files": (*launch.files, key, *key_patch_files(context)),
        "patches": (*launch.patches, KEY_PATCH),
        "unprinted_secrets": (key.path,),
    }
    return launch.model_copy(update=changes)


def _with_config_file_flags(context: EngineContext, options: SglangOptions) -> SglangOptions:
    """Returns the options plus the flags of the ``config`` file that the command line lacks under every name.

    A flag that is false in the options is dropped, so the file's value applies.
    """
    on_command_line = {name: value for name, value in options.flags.items() if value is not False}
    in_file = dict(context.file_args)
    for written in on_command_line:
        for name in context.profile.meanings(written, list(in_file)):
            del in_file[name]
    return dataclasses.replace(options, flags=in_file | on_command_line)


def _default_arguments(defaults: Mapping[str, str | bool], options: SglangOptions) -> list[str]:
    """Returns the command-line words of the default flags that the operator has not written."""
    return [
        text
        for name, value in defaults.items()
        if name not in options.flags
        for text in render_flag(name, value)
    ]


def _has_operators_admin_key(context: EngineContext) -> bool:
    return "admin-api-key" in context.file_args or bool(context.env.get(KEY_VARIABLE))


def _node_rank(context: EngineContext, options: SglangOptions) -> int:
    """Returns this host's rank: always 0 on a single host, else ``node-rank`` or the node's index in the engine."""
    if count_hosts(options) == 1:
        return 0
    return options.number("node-rank", default=0) if "node-rank" in options.flags else context.node_index


def count_hosts(options: SglangOptions) -> int:
    """Returns the number of hosts that the engine spans."""
    return options.number("nnodes")
