"""Renders typed models as mmc-meta.conf and mmc-local.conf.

The output goes through the validator, so nothing is written that MemCache refuses or misreads. Only keys that the
release supports are written, since it exits on any other.
"""

from collections.abc import Mapping

from kvtierd.errors import ConfError
from kvtierd.mmc_conf.check import check_local, check_meta
from kvtierd.mmc_conf.keyspec import FILE_NAME_BY_KIND, V1_5, FileKind
from kvtierd.mmc_conf.lookup import find_key_spec
from kvtierd.mmc_conf.model import LocalConf, MetaConf
from kvtierd.mmc_conf.parse import escape_for_message
from kvtierd.mmc_conf.problems import raise_first_error
from kvtierd.mmc_conf.rules import (
    CEILING_OF,
    DRAM_SIZE,
    EVICT_THRESHOLD_HIGH,
    EVICT_THRESHOLD_LOW,
    HBM_SIZE,
    HCOM_URL,
    LOCAL_STORE_URL,
    META_STORE_URL,
    META_URL,
    METRICS_URL,
    PROTOCOL,
)
from kvtierd.mmc_conf.sizes import format_mmc_size
from kvtierd.mmc_conf.values import BARE_METRICS_VERSION, LOG_PATH
from kvtierd.mmc_conf.versions import MmcVersion, resolve_version

BATCH_LIMIT_KEY = "ock.mmc.storage.async_flush.batch_limit"
LEASE_TTL = "ock.mmc.meta.lease_ttl_ms"
LOG_LEVEL = "ock.mmc.log_level"
LOG_TARGET = "ock.mmc.log_output_target"
WORLD_SIZE = "ock.mmc.local_service.world_size"
_HTTP = "http://"
# These are warnings in an operator's file, but errors in a generated one.
_FATAL_WARNING_CODES = frozenset(
    {"size-unaligned", "url-form", "url-old-form", "url-trailing", "odd-character", "path-form"}
)


def render_meta(
    conf: MetaConf,
    version: str | MmcVersion,
    *,
    allow_exposed: bool = False,
) -> str:
    """Returns the validated text of an mmc-meta.conf for this release of MemCache.

    Args:
        conf: What to set.
        version: The MemCache that will read the file.
        allow_exposed: Allow an HTTP service on all interfaces or a public address. It has no authentication and can
            write, so that is refused otherwise.

    Raises:
        ConfError: ``conf.<code>`` with the checker's code: the version is unknown, a value is wrong, or a key of
            ``extra`` is unknown, of another release, of the other file, or one that ``conf`` sets itself.
    """
    release = resolve_version(version)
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
        EVICT_THRESHOLD_HIGH: str(conf.evict_threshold_high),
        EVICT_THRESHOLD_LOW: str(conf.evict_threshold_low),
        LEASE_TTL: None if conf.lease_ttl_ms is None else str(conf.lease_ttl_ms),
    }
    if conf.batch_limit is not None:
        settings[BATCH_LIMIT_KEY] = str(conf.batch_limit)
    if release >= V1_5 and conf.world_size is not None:
        settings[WORLD_SIZE] = str(conf.world_size)
    if release >= V1_5 and LOG_TARGET not in conf.extra:
        settings[LOG_TARGET] = "file"  # as before 1.5; otherwise the unit's log would repeat MemCache's own
    text = _format_conf("meta", release, settings, conf.extra)
    raise_first_error(
        FILE_NAME_BY_KIND["meta"],
        check_meta(text.encode(), release, allow_exposed=allow_exposed),
        _FATAL_WARNING_CODES,
    )
    return text


def render_local(
    conf: LocalConf, version: str | MmcVersion, *, a3: bool = False, assume_version: str | None = None
) -> str:
    """Returns the validated text of an mmc-local.conf for this release of MemCache.

    ``a3`` says that the host is an A3, where all sizes align to 1 GB.

    Raises:
        ConfError: as for ``render_meta``; also for a size that is not aligned, since MemCache would take more.
    """
    release = resolve_version(version, assume=assume_version)
    limit_bytes = conf.dram_size_bytes if conf.max_dram_size_bytes is None else conf.max_dram_size_bytes
    hbm = find_key_spec("local", HBM_SIZE)
    hbm_is_wanted = conf.hbm_size_bytes != 0 or (hbm is not None and hbm.is_required_in(release))
    settings = {
        META_URL: conf.meta_service_url,
        LOCAL_STORE_URL: conf.config_store_url,
        HCOM_URL: conf.hcom_url,
        LOG_LEVEL: conf.log_level,
        WORLD_SIZE: str(conf.world_size),
        PROTOCOL: conf.protocol,
        DRAM_SIZE: _format_size(DRAM_SIZE, conf.dram_size_bytes),
        CEILING_OF[DRAM_SIZE]: _format_size(CEILING_OF[DRAM_SIZE], limit_bytes),
        HBM_SIZE: _format_size(HBM_SIZE, conf.hbm_size_bytes) if hbm_is_wanted else None,
    }
    text = _format_conf("local", release, settings, conf.extra)
    raise_first_error(
        FILE_NAME_BY_KIND["local"], check_local(text.encode(), release, a3=a3), _FATAL_WARNING_CODES
    )
    return text


def _format_conf(
    kind: FileKind, version: MmcVersion, settings: Mapping[str, str | None], extra: Mapping[str, str]
) -> str:
    """Returns a conf file's text: a heading, the set values that this release knows, and then ``extra``.

    Raises ``ConfError`` if ``extra`` repeats a conf key of ``settings``.
    """
    overlap = sorted(settings.keys() & extra.keys())
    if overlap:
        raise ConfError(
            f"{overlap[0]} is set by kvtierd and cannot be set again as an extra key of {FILE_NAME_BY_KIND[kind]}",
            hint="use kvtierd's own setting for it",
            code="conf.extra-conflict",
        )
    lines = [
        f"# {FILE_NAME_BY_KIND[kind]} for MemCache {version}, written by kvtierd. Changes made here are overwritten."
    ]
    for name, value in settings.items():
        spec = find_key_spec(kind, name)
        if value is not None and spec is not None and spec.is_known_in(version):
            lines.append(_format_entry(name, value))
    if extra:
        lines += [
            "# From the settings, as they are.",
            *(_format_entry(name, extra[name]) for name in sorted(extra)),
        ]
    return "\n".join(lines) + "\n"


def _format_entry(name: str, value: str) -> str:
    """Returns ``name = value``. Raises ``ConfError`` if either would end the line, begin a comment or lose blanks."""
    for what, text in (("key", name), ("value", value)):
        would_be_misread = not text.isprintable() or text != text.strip() or "#" in text
        is_invalid_key = what == "key" and ("=" in text or not text)
        if would_be_misread or is_invalid_key:
            shown = escape_for_message(name)
            spec = find_key_spec("meta", name) or find_key_spec("local", name)
            is_secret = spec is not None and spec.secret
            about = repr(escape_for_message(value)) if what == "value" and not is_secret else f"the {what}"
            raise ConfError(
                f"{shown}: {about} cannot be written to MemCache's files",
                why="'#', line ends, control characters and blanks at the ends cannot be escaped there",
                hint=f"choose another {what}",
                code="conf.unwritable",
            )
    return f"{name} = {value}" if value else f"{name} ="


def _format_size(name: str, size_bytes: int) -> str:
    """Returns a size in MemCache's notation. Raises ``ConfError``, with the conf key's name, if it is negative."""
    if size_bytes < 0:
        raise ConfError(
            f"{name} cannot be negative ({size_bytes})", hint="give 0 or more bytes", code="conf.bad-size"
        )
    return format_mmc_size(size_bytes)
