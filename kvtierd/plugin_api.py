"""Everything that a plugin may import from kvtierd, beside ``kvtierd.quantities`` and ``kvtierd.testing``.

These names keep working in every later release, and so do the modules that define them. docs/plugin-api.md lists them.
"""

from kvtierd.checks import (
    CannotTellError,
    Check,
    CheckContext,
    CommandRule,
    Group,
    Outcome,
    absent,
    fail,
    note,
    ok,
    unknown,
    warn,
)
from kvtierd.command_lines.config_file import JoinedOptions, join_config_file
from kvtierd.command_lines.engine import EngineLine, version_of
from kvtierd.command_lines.engine import read_line as read_engine_line
from kvtierd.command_lines.imported import EngineCommand, ImportedEngine
from kvtierd.command_lines.options import split_options
from kvtierd.drivers import recorded_profile
from kvtierd.errors import ConfError, KvtierError
from kvtierd.hookspecs import hookimpl
from kvtierd.mmc_conf.model import LocalConf, MetaConf
from kvtierd.mmc_conf.render import render_local
from kvtierd.mmc_conf.sglang import (
    SglangMetaConf,
    SglangStorageConf,
    render_sglang_meta,
    render_sglang_storage,
)
from kvtierd.mmc_conf.sglang_check import check_sglang_storage
from kvtierd.mmc_conf.versions import KNOWN_VERSIONS, MmcVersion, resolve_version
from kvtierd.plan.engine import (
    API_VERSION,
    ENGINE_BASE_ENV,
    IDENTITY_MARK,
    MEDIA_DOMAINS_OPTION,
    NO_MEDIA_DOMAIN,
    EmbeddingApi,
    EngineContext,
    EngineDriver,
    EngineLaunch,
    EngineObservation,
    EngineProfile,
    HttpCall,
    KvInputs,
    PrefillEngine,
    ProfileSource,
    Remarks,
    Sample,
    Tier,
    TierTokens,
    only_samples,
    read_buckets,
    read_samples,
)
from kvtierd.plan.engine_start import StartFacts
from kvtierd.plan.entry_points import entry_point_files
from kvtierd.plan.environment import MAX_HASH_SEED, SEARCH_PATHS, check_hash_seed, is_hash_seed, merge_env
from kvtierd.plan.gateway import (
    GatewayContext,
    GatewayDriver,
    GatewayLaunch,
    GatewayObservation,
    Worker,
    WorkerState,
)
from kvtierd.plan.hardware import uses_hcom
from kvtierd.plan.interfaces import interface_env
from kvtierd.plan.inventory import Inventory, Record
from kvtierd.plan.model import (
    SECRET_MARK,
    EnginePatch,
    FailedLoad,
    FileSpec,
    Handover,
    Hazard,
    HttpProbe,
    LogProbe,
    Note,
    Probe,
    Readiness,
    Refusal,
    RestartPolicy,
    StopPolicy,
    TcpProbe,
)
from kvtierd.plan.model_cache import LayerSizes, ModelCache, PoolSupport
from kvtierd.plan.series import detect_series

__all__ = [
    "API_VERSION",
    "ENGINE_BASE_ENV",
    "IDENTITY_MARK",
    "KNOWN_VERSIONS",
    "MAX_HASH_SEED",
    "MEDIA_DOMAINS_OPTION",
    "NO_MEDIA_DOMAIN",
    "SEARCH_PATHS",
    "SECRET_MARK",
    "CannotTellError",
    "Check",
    "CheckContext",
    "CommandRule",
    "ConfError",
    "EmbeddingApi",
    "EngineCommand",
    "EngineContext",
    "EngineDriver",
    "EngineLaunch",
    "EngineLine",
    "EngineObservation",
    "EnginePatch",
    "EngineProfile",
    "FailedLoad",
    "FileSpec",
    "GatewayContext",
    "GatewayDriver",
    "GatewayLaunch",
    "GatewayObservation",
    "Group",
    "Handover",
    "Hazard",
    "HttpCall",
    "HttpProbe",
    "ImportedEngine",
    "Inventory",
    "JoinedOptions",
    "KvInputs",
    "KvtierError",
    "LayerSizes",
    "LocalConf",
    "LogProbe",
    "MetaConf",
    "MmcVersion",
    "ModelCache",
    "Note",
    "Outcome",
    "PoolSupport",
    "PrefillEngine",
    "Probe",
    "ProfileSource",
    "Readiness",
    "Record",
    "Refusal",
    "Remarks",
    "RestartPolicy",
    "Sample",
    "SglangMetaConf",
    "SglangStorageConf",
    "StartFacts",
    "StopPolicy",
    "TcpProbe",
    "Tier",
    "TierTokens",
    "Worker",
    "WorkerState",
    "absent",
    "check_hash_seed",
    "check_sglang_storage",
    "detect_series",
    "entry_point_files",
    "fail",
    "hookimpl",
    "interface_env",
    "is_hash_seed",
    "join_config_file",
    "merge_env",
    "note",
    "ok",
    "only_samples",
    "read_buckets",
    "read_engine_line",
    "read_samples",
    "recorded_profile",
    "render_local",
    "render_sglang_meta",
    "render_sglang_storage",
    "resolve_version",
    "split_options",
    "unknown",
    "uses_hcom",
    "version_of",
    "warn",
]
