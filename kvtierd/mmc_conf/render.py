"""Renders typed models as mmc-meta.conf and mmc-local.conf.

The output goes through the validator, so nothing is written that MemCache refuses or misreads. Only keys that the
release supports are written, since it exits on any other.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from kvtierd.errors import ConfError
from kvtierd.mmc_conf.check import check_local, check_meta
from kvtierd.mmc_conf.keyspec import KIND_NAMES, FileKind
from kvtierd.mmc_conf.lookup import find_key
from kvtierd.mmc_conf.model import LocalConf, MetaConf
from kvtierd.mmc_conf.parse import printable
from kvtierd.mmc_conf.problems import ConfProblem
from kvtierd.mmc_conf.rules import (
    DRAM,
    HBM,
    HCOM_URL,
    HIGH,
    LOCAL_STORE_URL,
    LOW,
    MAX_OF,
    META_STORE_URL,
    META_URL,
    METRICS_URL,
    PROTOCOL,
)
from kvtierd.mmc_conf.sizes import format_mmc_size
from kvtierd.mmc_conf.values import BARE_METRICS_VERSION, LOG_PATH
from kvtierd.mmc_conf.versions import MmcVersion, resolve_version

LEASE_TTL = "ock.mmc.meta.lease_ttl_ms"
LOG_LEVEL = "ock.mmc.log_level"
WORLD_SIZE = "ock.mmc.local_service.world_size"
_HTTP = "http://"
# These are warnings in an operator's file, but errors in a generated one.
_ALSO_REFUSED = frozenset(
    {"size-unaligned", "url-form", "url-old-form", "url-trailing", "odd-character", "path-form"}
)


def render_meta(
    conf: MetaConf,
    version: str | MmcVersion,
    *,
    allow_exposed: bool = False,
    assume_version: str | None = None,
) -> str:
    """The text of an mmc-meta.conf for this release of MemCache.

    Args:
        conf: What to set.
        version: The MemCache that will read the file.
        allow_exposed: Allow an HTTP service on all interfaces or a public address. It has no authentication and can
            write, so that is refused otherwise.
        assume_version: The known version whose keys to use when ``version`` is unknown.

    Raises:
        ConfError: ``conf.<code>`` with the checker's code: the version is unknown, a value is wrong, or a key of
            ``extra`` is unknown, of another release, of the other file, or one that ``conf`` sets itself.
    """
    release = resolve_version(version, assume=assume_version)
    metrics_url = conf.metrics_url
    if release <= BARE_METRICS_VERSION:
        metrics_url = metrics_url.removeprefix(_HTTP)
    elif not metrics_url.startswith((_HTTP, "https://")):
        metrics_url = _HTTP + metrics_url
    settings = {
        META_URL: conf.meta_service_url,
        META_STORE_URL: conf.config_store_url,
        METRICS_URL: metrics_url,
        LOG_LEVEL: conf.log_level,
        LOG_PATH: conf.log_path,
        HIGH: str(conf.evict_threshold_high),
        LOW: str(conf.evict_threshold_low),
        LEASE_TTL: None if conf.lease_ttl_ms is None else str(conf.lease_ttl_ms),
    }
    text = _render("meta", release, settings, conf.extra)
    _refuse("meta", check_meta(text.encode(), release, allow_exposed=allow_exposed))
    return text


def render_local(
    conf: LocalConf, version: str | MmcVersion, *, a3: bool = False, assume_version: str | None = None
) -> str:
    """The text of an mmc-local.conf for this release of MemCache. ``a3``: the host is an A3 (all sizes align to 1 GB).

    Raises:
        ConfError: as for ``render_meta``; also for a size that is not aligned, since MemCache would take more.
    """
    release = resolve_version(version, assume=assume_version)
    limit_bytes = conf.dram_size_bytes if conf.max_dram_size_bytes is None else conf.max_dram_size_bytes
    hbm = find_key("local", HBM)
    hbm_is_wanted = conf.hbm_size_bytes != 0 or (hbm is not None and hbm.required_in(release))
    settings = {
        META_URL: conf.meta_service_url,
        LOCAL_STORE_URL: conf.config_store_url,
        HCOM_URL: conf.hcom_url,
        LOG_LEVEL: conf.log_level,
        WORLD_SIZE: str(conf.world_size),
        PROTOCOL: conf.protocol,
        DRAM: _size(DRAM, conf.dram_size_bytes),
        MAX_OF[DRAM]: _size(MAX_OF[DRAM], limit_bytes),
        HBM: _size(HBM, conf.hbm_size_bytes) if hbm_is_wanted else None,
    }
    text = _render("local", release, settings, conf.extra)
    _refuse("local", check_local(text.encode(), release, a3=a3))
    return text


def _render(
    kind: FileKind, version: MmcVersion, settings: Mapping[str, str | None], extra: Mapping[str, str]
) -> str:
    overlap = sorted(settings.keys() & extra.keys())
    if overlap:
        raise ConfError(
            f"{overlap[0]} is set by kvtierd and cannot be set again as an extra key of {KIND_NAMES[kind]}",
            hint="use kvtierd's own setting for it",
            code="conf.extra-conflict",
        )
    lines = [
        f"# {KIND_NAMES[kind]} for MemCache {version}, written by kvtierd. Changes made here are overwritten."
    ]
    for name, value in settings.items():
        spec = find_key(kind, name)
        if value is not None and spec is not None and spec.known_in(version):
            lines.append(_line(name, value))
    if extra:
        lines += ["# From the settings, as they are.", *(_line(name, extra[name]) for name in sorted(extra))]
    return "\n".join(lines) + "\n"


def _line(name: str, value: str) -> str:
    """One entry. A value must not be able to end its line, begin a comment or lose blanks."""
    for what, text in (("key", name), ("value", value)):
        would_be_misread = not text.isprintable() or text != text.strip() or "#" in text
        is_invalid_key = what == "key" and ("=" in text or not text)
        if would_be_misread or is_invalid_key:
            shown = printable(name)
            spec = find_key("meta", name) or find_key("local", name)
            is_secret = spec is not None and spec.secret
            about = repr(printable(value)) if what == "value" and not is_secret else f"the {what}"
            raise ConfError(
                f"{shown}: {about} cannot be written to MemCache's files",
                why="'#', line ends, control characters and blanks at the ends cannot be escaped there",
                hint=f"choose another {what}",
                code="conf.unwritable",
            )
    return f"{name} = {value}" if value else f"{name} ="


def _size(name: str, size_bytes: int) -> str:
    if size_bytes < 0:
        raise ConfError(
            f"{name} cannot be negative ({size_bytes})", hint="give 0 or more bytes", code="conf.bad-size"
        )
    return format_mmc_size(size_bytes)


def _refuse(kind: FileKind, problems: Iterable[ConfProblem]) -> None:
    for problem in problems:
        if problem.severity == "error" or problem.code in _ALSO_REFUSED:
            where = f"{problem.key}: " if problem.key and problem.key not in problem.message else ""
            raise ConfError(
                f"{KIND_NAMES[kind]}: {where}{problem.message}",
                hint=problem.hint,
                code=f"conf.{problem.code}",
            )
