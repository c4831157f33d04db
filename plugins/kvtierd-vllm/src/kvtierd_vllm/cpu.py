"""``vllm-cpu``: the real vLLM on a CPU, with kvtierd's own KV connector over the MemCache pool.

For development, tests and demonstrations: the whole tier without an NPU.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any, Final

from packaging.specifiers import SpecifierSet

from kvtierd.plugin_api import (
    IDENTITY_MARK,
    EngineContext,
    EngineLaunch,
    FileSpec,
    HttpCall,
    ProfileSource,
    Readiness,
    Remarks,
    Tier,
    recorded_profile,
)
from kvtierd_vllm.api_access import flush_calls, note_open_routes, with_api_guard, with_secrets_in_env
from kvtierd_vllm.arguments import render_args, with_canonical_names
from kvtierd_vllm.ascend_env import DEFAULT_HASH_SEED, check_env, complete_env
from kvtierd_vllm.connector.options import Options
from kvtierd_vllm.hosts import follower_readiness, place_part
from kvtierd_vllm.kv_inputs import kv_inputs
from kvtierd_vllm.pool_use import decide_pool_use
from kvtierd_vllm.rank_servers import (
    identify_whole_engine,
    list_rank_ports,
    list_supervisor_ports,
    with_rank_servers,
)
from kvtierd_vllm.serving import (
    VllmServer,
    plan_graceful_stop,
    program_beside,
    quiet_access_log_argv,
    restart_policy,
)
from kvtierd_vllm.transfer import L3_KEY, OPTIONS_KEY, KvTransferConfig

CONNECTOR: Final = "KvtierConnector"
CONNECTOR_MODULE: Final = "kvtierd_vllm.connector"
_STOP_SECONDS: Final = 30
_DOWNLOAD_SECONDS: Final = 1800.0
_DETAILS_OPTION: Final = "enable-prompt-tokens-details"
_PACKAGE_DIRECTORY: Final = Path(__file__).parent


class VllmCpuDriver(VllmServer):
    """``vllm serve`` on the CPU. One MemCache client: the worker (the scheduler's has no rank)."""

    name = "vllm-cpu"
    package: str | None = "vllm"
    versions = ">=0.32,<0.37"
    ready_seconds = 300.0
    joins_in_background = True

    def profile(self, version: str | None) -> ProfileSource:
        return ProfileSource(
            start=("vllm", "serve"),
            tables={"kv-transfer-config": "vllm/config/kv_transfer.py"},
            recorded=recorded_profile("kvtierd_vllm.profiles", "vllm", version),
        )

    def launch(self, context: EngineContext) -> EngineLaunch:
        remarks = Remarks()
        context = with_secrets_in_env(context, remarks)
        context = with_rank_servers(context, remarks)
        args_by_name = with_canonical_names(context.args)
        self._check_version(context.version, remarks)
        check_env(context, remarks)
        uses_pool = decide_pool_use(context, args_by_name, remarks)
        transfer = _build_transfer_config(args_by_name.get(OPTIONS_KEY), remarks)
        placement = place_part(context, args_by_name, remarks)
        readiness = self.readiness(context)
        python_path, files = _connector_path(context)
        driver_env = {
            "PYTHONPATH": python_path,
            "MMC_LOCAL_CONFIG_PATH": context.local_conf_path,
            "PYTHONHASHSEED": DEFAULT_HASH_SEED,
            "VLLM_CPU_KVCACHE_SPACE": "1",  # GiB
            **({} if _is_from_hub(context.model) else {"HF_HUB_OFFLINE": "1"}),
            "VLLM_NO_USAGE_STATS": "1",
            "DO_NOT_TRACK": "1",
        }
        if not context.model:
            remarks.refuse("engine.no-model", "vLLM needs a model", 'write model = "/path/of/the/model"')
        if context.devices:
            remarks.note("engine.devices-unused", "vLLM on a CPU leaves its devices alone")
        stop_argv, stop = plan_graceful_stop(context, remarks, default_seconds=_STOP_SECONDS)
        if not placement.headless:
            note_open_routes(context, remarks)
        launch = EngineLaunch(
            argv=(
                program_beside(context.python, "vllm"),
                "serve",
                context.model or "MODEL",  # refused above
                "--host",
                context.host,
                "--port",
                str(context.port),
                *placement.argv,
                *render_args(context.args, remarks, handled={OPTIONS_KEY, L3_KEY, *placement.handled}),
                *quiet_access_log_argv(context),
                *stop_argv,
                *(() if _DETAILS_OPTION in args_by_name else (f"--{_DETAILS_OPTION}",)),
                *(("--kv-transfer-config", transfer.to_json()) if uses_pool else ()),
            ),
            env=complete_env(context, context.memcache_env, driver_env),
            files=files,
            clients=1 if uses_pool else 0,
            on_failed_load="recomputes",
            kv_inputs=kv_inputs(context),
            extra_ports={**placement.ports, **list_supervisor_ports(context)},
            serves_http=not placement.headless,
            rank_ports=list_rank_ports(context),
            rank_of=identify_whole_engine(args_by_name),
            readiness=follower_readiness(placement, readiness.deadline_seconds)
            if placement.headless
            else readiness,
            restart=restart_policy(first_seconds=1.0, longest_seconds=60.0),
            stop=stop,
            notes=tuple(remarks.notes),
            refusals=tuple(remarks.refusals),
        )
        return with_api_guard(context, launch)

    def readiness(self, context: EngineContext) -> Readiness:
        """Returns the /health probe, with a longer deadline for a model that may have to be downloaded."""
        readiness = super().readiness(context)
        download_seconds = _DOWNLOAD_SECONDS if _is_from_hub(context.model) else 0.0
        return readiness.model_copy(
            update={"deadline_seconds": readiness.deadline_seconds + download_seconds}
        )

    def flush(self, context: EngineContext, tiers: frozenset[Tier]) -> tuple[HttpCall, ...]:
        """Returns the request that empties L1, or L1 and L3 together."""
        return flush_calls(context, tiers, can_reset_pool=True)

    def _check_version(self, version: str | None, remarks: Remarks) -> None:
        """Notes an untested version: the connector uses vLLM internals that the profile does not cover."""
        if version is None or not SpecifierSet(self.versions).contains(version, prereleases=True):
            remarks.note(
                "engine.version-unknown",
                f"{f'vLLM {version}' if version else 'the version of vLLM'} is not known to this driver"
                f" (it knows {self.versions}): its interface for KV connectors may differ",
            )


def _build_transfer_config(table: Any, remarks: Remarks) -> KvTransferConfig:
    """Returns the connector's config with the operator's table as its options, and the identity as ``weights``.

    Failed loads are computed again. An invalid table, or one that sets ``weights``, adds a refusal.
    """
    extra = table if isinstance(table, dict) else {}
    if table is not None and not isinstance(table, dict):
        remarks.refuse("engine.kv-transfer", f"args.{OPTIONS_KEY} is {table!r}, not a table")
    if "weights" in extra:
        remarks.refuse(
            "engine.kv-transfer", f"kvtierd sets args.{OPTIONS_KEY}.weights", "write weights_id in [[engine]]"
        )
    try:
        Options.read(extra)
    except ValueError as error:
        remarks.refuse("engine.kv-transfer", f"args.{OPTIONS_KEY}: {error}")
    return KvTransferConfig(
        kv_connector=CONNECTOR,
        kv_connector_module_path=CONNECTOR_MODULE,
        kv_role="kv_both",
        kv_load_failure_policy="recompute",
        kv_connector_extra_config={"namespace": Options().namespace, **extra, "weights": IDENTITY_MARK},
    )


def _is_from_hub(model: str) -> bool:
    """Returns whether the model is no absolute path, and so a name on huggingface.co that the engine downloads once."""
    return not model.startswith("/")


def _connector_path(context: EngineContext) -> tuple[str, tuple[FileSpec, ...]]:
    """Returns a PYTHONPATH entry with ``kvtierd_vllm`` and nothing else of kvtierd, and the files to write for it.

    In a source tree the package's own parent is one. An installed package sits among all of kvtierd's libraries, which
    would hide the engine's: then a package of one line stands in for it and points at the real directory.
    """
    parent = _PACKAGE_DIRECTORY.parent
    if parent.name not in {"site-packages", "dist-packages"}:
        return str(parent), ()
    directory = f"{context.work_dir}/python"
    content = (
        '"""Stands in for the package of this name: its modules are where kvtierd is installed."""\n'
        f"__path__ = [{json.dumps(str(_PACKAGE_DIRECTORY))}]\n"
    )
    return directory, (FileSpec(path=f"{directory}/kvtierd_vllm/__init__.py", content=content),)
