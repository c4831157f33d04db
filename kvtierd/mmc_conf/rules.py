"""Rules over several conf keys of one file: ports, thresholds, memory, TLS, exposure.

A rule applies only when the values it needs are readable; unreadable ones have been reported already. Values that
a file does not set take part with their defaults, since MemCache uses them: a port may collide with a default one.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field

from kvtierd.mmc_conf.keys import TLS_FILES, TLS_PREFIXES
from kvtierd.mmc_conf.keyspec import V1_1, FileKind, ValueType
from kvtierd.mmc_conf.lookup import find_key_spec, supported_key_specs
from kvtierd.mmc_conf.parse import ConfEntry
from kvtierd.mmc_conf.problems import ConfProblem, PathLookup, Severity
from kvtierd.mmc_conf.sizes import align_up, alignment_bytes, format_mmc_size, parse_mmc_size
from kvtierd.mmc_conf.urls import MAX_PORT, MmcUrl, Reach, UrlError, parse_url
from kvtierd.mmc_conf.values import parse_bool, parse_url_value
from kvtierd.mmc_conf.versions import MmcVersion

META_URL = "ock.mmc.meta_service_url"
META_STORE_URL = "ock.mmc.meta_service.config_store_url"
METRICS_URL = "ock.mmc.meta_service.metrics_url"
METRICS_TLS = "ock.mmc.metrics.tls.enable"
LOCAL_STORE_URL = "ock.mmc.local_service.config_store_url"
HCOM_URL = "ock.mmc.local_service.hcom_url"
EVICT_THRESHOLD_HIGH = "ock.mmc.evict_threshold_high"
EVICT_THRESHOLD_LOW = "ock.mmc.evict_threshold_low"
PROTOCOL = "ock.mmc.local_service.protocol"
DRAM_SIZE = "ock.mmc.local_service.dram.size"
HBM_SIZE = "ock.mmc.local_service.hbm.size"
CEILING_OF = {
    DRAM_SIZE: "ock.mmc.local_service.max.dram.size",
    HBM_SIZE: "ock.mmc.local_service.max.hbm.size",
}
NO_CLIENT_ONLY_RANKS_UNTIL = V1_1
"""Up to this release a rank must bring memory: dram.size and hbm.size must not both be 0."""

WHY_LOOPBACK = "MemCache's HTTP service has no authentication, and PUT and DELETE on it change the pool"


@dataclass
class ConfView:
    """The values of one file, with defaults, for the rules.

    ``entries`` is by key, what this release does not know left out. ``defaults`` go before those of the key table and
    make the keys optional that conf files must have; they are for SGLang's JSON.
    """

    kind: FileKind
    version: MmcVersion
    entries: Mapping[str, ConfEntry]
    defaults: Mapping[str, str] = field(default_factory=dict)
    path_info: PathLookup | None = None
    problems: list[ConfProblem] = field(default_factory=list)

    def get_text(self, name: str) -> str | None:
        """Returns a conf key's value as written, else its default; ``None`` if this release has no default for it."""
        entry = self.entries.get(name)
        if entry is not None:
            return entry.value
        if name in self.defaults:
            return self.defaults[name]
        spec = find_key_spec(self.kind, name)
        return spec.default_in(self.version) if spec is not None and spec.is_known_in(self.version) else None

    def get_int(self, name: str) -> int | None:
        """Returns the value or default as an integer; ``None`` if it is missing or no integer."""
        text = self.get_text(name)
        try:
            return int(text) if text is not None and len(text) < 20 else None
        except ValueError:
            return None

    def get_size(self, name: str) -> int | None:
        """Returns the value or default in bytes; ``None`` if it is missing or no size."""
        text = self.get_text(name)
        try:
            return parse_mmc_size(text) if text is not None else None
        except ValueError:
            return None

    def is_enabled(self, name: str) -> bool:
        """Returns whether a boolean conf key is true, as written or by default."""
        text = self.get_text(name)
        return text is not None and parse_bool(text) is True

    def get_url(self, name: str) -> MmcUrl | None:
        """Returns the value or default as an address, or ``None``. A bare metrics_url counts, as MemCache takes it."""
        text = self.get_text(name)
        spec = find_key_spec(self.kind, name)
        if text is None or spec is None:
            return None
        try:
            return parse_url_value(spec, text, self.kind, self.version)
        except UrlError:
            if spec.type is not ValueType.METRICS_URL:
                return None
        try:
            return parse_url(text, ("",), min_port=1)
        except UrlError:
            return None

    def add_problem(
        self, name: str, code: str, message: str, hint: str, severity: Severity = "error"
    ) -> None:
        """Adds a problem at the conf key's line, or without a line if the file does not set that conf key."""
        entry = self.entries.get(name)
        line, column, shown = (entry.line, entry.column, entry.shown) if entry else (None, None, name)
        self.problems.append(ConfProblem(line, shown, code, message, hint, severity, column))

    def conf_key_to_blame(self, *names: str) -> str:
        """Returns the name that stands last in the file; the first name if the file sets none of them."""
        present = [name for name in names if name in self.entries]
        return max(present, key=lambda n: self.entries[n].line or 0) if present else names[0]


def check_meta_rules(view: ConfView, *, allow_exposed: bool) -> None:
    """Applies all rules of mmc-meta.conf, and adds what they find to ``view.problems``.

    With ``allow_exposed``, an exposed address is still reported, as a warning.
    """
    _check_required(view)
    _check_thresholds(view)
    _check_meta_ports(view)
    _check_exposure(view, allow_exposed=allow_exposed)
    _check_tls(view)
    _check_https(view)
    _check_meta_details(view)


def all_defaults_warning(view: ConfView) -> ConfProblem:
    """Returns the warning for a meta file that sets nothing."""
    addresses = ", ".join(str(view.get_text(name)) for name in (META_URL, META_STORE_URL, METRICS_URL))
    message = f"the file sets nothing, so all values are defaults: the MetaService listens on {addresses}"
    return ConfProblem(None, None, "all-defaults", message, "check that it is the right file", "warning")


def check_local_rules(view: ConfView, *, a3: bool) -> None:
    """Applies all rules of mmc-local.conf, and adds what they find to ``view.problems``."""
    _check_required(view)
    _check_memory(view, a3=a3)
    _check_tls(view)
    store = view.get_url(LOCAL_STORE_URL)
    meta = view.get_url(META_URL)
    if store and meta and store.port == meta.port:
        _report_same_port(view, META_URL, LOCAL_STORE_URL, meta.port)
    if (
        view.is_enabled("ock.mmc.local_service.storage.enabled")
        and not (view.get_text("ubsio.disk.path") or "").strip()
    ):
        view.add_problem(
            "ock.mmc.local_service.storage.enabled",
            "ssd-without-disk",
            "the SSD tier is on but ubsio.disk.path is not set; UBS IO then uses memory only",
            "set ubsio.disk.path to the block devices, or storage.enabled to false",
            "warning",
        )


def _check_required(view: ConfView) -> None:
    """Adds an error to the view for each required conf key that is not set."""
    for spec in supported_key_specs(view.kind, view.version):
        if (
            spec.is_required_in(view.version)
            and spec.name not in view.entries
            and spec.name not in view.defaults
        ):
            view.add_problem(
                spec.name,
                "missing-key",
                f"{spec.name} is not set; MemCache {view.version} refuses a file without it",
                f"add a line '{spec.name} = ...'",
            )


def _check_thresholds(view: ConfView) -> None:
    """Adds an error to the view if the low eviction threshold is not below the high one."""
    high = view.get_int(EVICT_THRESHOLD_HIGH)
    low = view.get_int(EVICT_THRESHOLD_LOW)
    # A value out of range has been reported already.
    if high is None or low is None or low < high or not (1 <= high <= 99 and 1 <= low <= 98):
        return
    default = next(
        (name for name in (EVICT_THRESHOLD_HIGH, EVICT_THRESHOLD_LOW) if name not in view.entries), None
    )
    default_note = f" ({default.removeprefix('ock.mmc.')} is the default)" if default else ""
    view.add_problem(
        view.conf_key_to_blame(EVICT_THRESHOLD_HIGH, EVICT_THRESHOLD_LOW),
        "thresholds",
        f"evict_threshold_low {low} is not below evict_threshold_high {high}{default_note}; the MetaService does not start",
        f"set {EVICT_THRESHOLD_LOW} below {high}"
        if high > 1
        else f"set {EVICT_THRESHOLD_HIGH} to 2 or more and {EVICT_THRESHOLD_LOW} below it",
    )


def _check_meta_ports(view: ConfView) -> None:
    """Adds an error to the view for each of the MetaService's three addresses that repeats another's port."""
    names = (META_URL, META_STORE_URL, METRICS_URL)
    used: dict[int, str] = {}
    for name in names:
        url = view.get_url(name)
        if url is None:
            continue
        if url.port in used:
            _report_same_port(view, used[url.port], name, url.port)
        used.setdefault(url.port, name)


def _report_same_port(view: ConfView, first: str, second: str, port: int) -> None:
    """Adds an error at whichever of the two conf keys stands later in the file.

    The hint proposes a nearby port that none of the MetaService's addresses has; the host is not asked.
    """
    blamed = view.conf_key_to_blame(first, second)
    other = first if blamed == second else second
    other_entry = view.entries.get(other)
    where = f"line {other_entry.line}" if other_entry and other_entry.line else "the default"
    used = {url.port for name in (META_URL, META_STORE_URL, METRICS_URL) if (url := view.get_url(name))}
    free = next(p for p in (port + 1, port + 2, port - 1, port - 2) if p <= MAX_PORT and p not in used)
    view.add_problem(
        blamed,
        "same-port",
        f"port {port} is also used by {other} ({where}); the MetaService does not start",
        f"give each its own port, for example {free}",
    )


def _check_exposure(view: ConfView, *, allow_exposed: bool) -> None:
    """Adds a problem for each address that is public or on all interfaces, and for HTTP beyond loopback.

    The former is an error unless ``allow_exposed``. HTTP on a private address or a host name is a warning.
    """
    severity: Severity = "warning" if allow_exposed else "error"
    for name in (META_URL, META_STORE_URL, METRICS_URL):
        url = view.get_url(name)
        if url is None or url.reach == Reach.LOOPBACK:
            continue
        where = {Reach.ANY: "on every interface", Reach.PUBLIC: "on a public address"}.get(url.reach)
        if name == METRICS_URL:
            view.add_problem(
                name,
                "exposed",
                f"the HTTP service listens {where or 'beyond loopback'} ({url}). {WHY_LOOPBACK}",
                "write 127.0.0.1 as the host and let kvtierd export the metrics",
                severity if where else "warning",
            )
        elif where:
            view.add_problem(
                name,
                "exposed",
                f"the service listens {where} ({url}); without TLS everyone who reaches it can join the pool",
                "write 127.0.0.1 behind the endpoint, or the address of the cluster's own network",
                severity,
            )


def _check_tls(view: ConfView) -> None:
    """Adds errors for the missing or unusable files of enabled TLS blocks. Like MemCache, ignores disabled ones."""
    for prefix in TLS_PREFIXES:
        if not view.is_enabled(f"{prefix}.enable"):
            continue
        missing = [
            n
            for n in (f"{prefix}.{part}" for part in ("ca.path", "cert.path", "key.path"))
            if not view.get_text(n)
        ]
        if missing:
            view.add_problem(
                f"{prefix}.enable",
                "tls-incomplete",
                f"TLS is on but {', '.join(missing)} is not set; MemCache refuses to start",
                f"set {', '.join(missing)}, or turn TLS off",
            )
        for name in TLS_FILES:
            _check_tls_file(view, f"{prefix}.{name}")


def _check_https(view: ConfView) -> None:
    """Adds an error to the view if ``metrics_url`` has https while TLS for metrics is off."""
    url = view.get_url(METRICS_URL)
    # The text is None for a release without this conf key, to which the rule does not apply.
    if (
        url is not None
        and url.scheme == "https"
        and view.get_text(METRICS_TLS)
        and not view.is_enabled(METRICS_TLS)
    ):
        view.add_problem(
            METRICS_URL,
            "https-without-tls",
            f"the MetaService exits at the start: https needs an mmc-meta.conf with {METRICS_TLS} and certificates",
            f"write {url._replace(scheme='http')}",
        )


def _check_tls_file(view: ConfView, name: str) -> None:
    """Adds an error to the view if the conf key's path is relative, a symbolic link or missing.

    An empty value is fine. Without ``path_info``, only a relative path is found.
    """
    path = view.get_text(name)
    if path and not path.startswith("/"):
        message = "TLS is on, so MemCache starts only in a working directory where it finds this path"
        view.add_problem(name, "relative-path", message, "write an absolute path")
    if view.path_info is None or not path or not path.startswith("/"):
        return
    info = view.path_info(path)
    if info.symlink_target is not None:
        view.add_problem(
            name,
            "symlink",
            f"{path!r} is a symbolic link to {info.symlink_target!r}; MemCache refuses it",
            "write the path that the link leads to, or copy the file (certbot and Kubernetes use links)",
        )
    elif not info.exists:
        view.add_problem(
            name,
            "missing-file",
            f"{path!r} does not exist; MemCache refuses to start",
            "write the path of a file",
        )


def _check_meta_details(view: ConfView) -> None:
    """Adds errors to the view for a bad shard count or rewarm watermark.

    KV events without an address, and MemCache's own election, each add a warning.
    """
    shards = view.get_int("ock.mmc.meta_service.lru_shard_count")
    if shards is not None and 1 <= shards <= 1024 and shards & (shards - 1):
        view.add_problem(
            "ock.mmc.meta_service.lru_shard_count",
            "not-a-power-of-two",
            f"{shards} is not a power of two; the MetaService does not start",
            f"write {1 << (shards.bit_length() - 1)} or {1 << shards.bit_length()}",
        )
    if view.is_enabled("ock.mmc.kv_events.enable") and not view.get_text("ock.mmc.kv_events.endpoint"):
        view.add_problem(
            "ock.mmc.kv_events.enable",
            "events-without-endpoint",
            "KV events are on but have no endpoint; none are published",
            "set ock.mmc.kv_events.endpoint, or turn them off",
            "warning",
        )
    watermark = view.get_int("ock.mmc.rewarm.dram_watermark")
    high = view.get_int(EVICT_THRESHOLD_HIGH)
    if watermark is not None and high is not None and 5 <= watermark <= high:
        view.add_problem(
            "ock.mmc.rewarm.dram_watermark",
            "thresholds",
            f"dram_watermark {watermark} is not above evict_threshold_high {high}; the MetaService does not start",
            "raise it, or lower evict_threshold_high",
        )
    if view.is_enabled("ock.mmc.meta.ha.enable"):
        view.add_problem(
            "ock.mmc.meta.ha.enable",
            "foreign-election",
            "this turns on MemCache's election for Kubernetes; kvtierd elects the master itself",
            "write false",
            "warning",
        )


def _check_memory(view: ConfView, *, a3: bool) -> None:
    """Adds errors to the view for sizes that are above their ceiling, unusably 0, or HBM with ``host_shm``.

    An unaligned size adds a warning, or on A3 an error.
    """
    protocol = (view.get_text(PROTOCOL) or "").lower()
    dram = view.get_size(DRAM_SIZE)
    hbm = view.get_size(HBM_SIZE)
    step_bytes = alignment_bytes(protocol, a3=a3)
    if protocol:
        for name in (DRAM_SIZE, HBM_SIZE, *CEILING_OF.values()):
            _check_alignment(view, name, protocol, step_bytes, a3=a3)
    for name, limit_name in CEILING_OF.items():
        size = view.get_size(name)
        limit = view.get_size(limit_name)
        if size is None or limit is None:
            continue
        if align_up(size, step_bytes) > align_up(limit, step_bytes):
            view.add_problem(
                limit_name,
                "size-above-max",
                f"{name} is {format_mmc_size(size)}, more than {limit_name} ({format_mmc_size(limit)}); MemCache refuses it",
                f"set {limit_name} to the largest {name.rpartition('.local_service.')[2]} of all ranks",
            )
    if dram == 0 and hbm == 0:
        _check_client_only(view)
    for name in (HBM_SIZE, CEILING_OF[HBM_SIZE]):
        if protocol == "host_shm" and view.get_size(name):
            view.add_problem(
                name, "protocol-memory", "host_shm takes no HBM; MemCache refuses it", f"set {name} to 0"
            )


def _check_alignment(view: ConfView, name: str, protocol: str, step_bytes: int, *, a3: bool) -> None:
    """Adds a warning, or on A3 an error, if the file sets this size to no multiple of ``step_bytes``.

    ``protocol`` affects only the message.
    """
    size = view.get_size(name)
    entry = view.entries.get(name)
    if not size or entry is None or size % step_bytes == 0:
        return
    rounded = format_mmc_size(align_up(size, step_bytes))
    below = format_mmc_size(size - size % step_bytes)
    step = format_mmc_size(step_bytes)
    what = f"MemCache takes {rounded} in its place"
    if a3 and size % alignment_bytes(protocol) == 0:
        what = "on A3 the pool does not start with it"
    reason = "on A3" if a3 else f"for {protocol}"
    view.add_problem(
        name,
        "size-unaligned",
        f"{entry.value!r} is not a multiple of {step}, as it must be {reason}; {what}",
        f"write {below} or {rounded}" if below != "0" else f"write {rounded}",
        "error" if a3 else "warning",
    )


def _check_client_only(view: ConfView) -> None:
    """Adds an error for a rank without memory, if the release refuses such ranks or no ceiling is set."""
    limit = view.get_size(CEILING_OF[DRAM_SIZE])
    if view.version <= NO_CLIENT_ONLY_RANKS_UNTIL:
        view.add_problem(
            DRAM_SIZE,
            "no-memory",
            f"dram.size and hbm.size are both 0; MemCache {view.version} refuses a rank that brings no memory",
            "give the rank memory, or use 1.1.1 or later",
        )
    elif not limit and not view.get_size(CEILING_OF[HBM_SIZE]):
        view.add_problem(
            DRAM_SIZE,
            "no-memory",
            "dram.size and hbm.size are both 0 and no max.dram.size is set; the pool does not start with that",
            f"set {CEILING_OF[DRAM_SIZE]} to the dram.size of the ranks that bring memory",
        )
