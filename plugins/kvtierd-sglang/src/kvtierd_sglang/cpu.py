"""The driver ``sglang-cpu``: the real SGLang on a CPU, for development and tests, with files as L3."""

import json
from collections.abc import Mapping

from kvtierd.plugin_api import IDENTITY_MARK, EngineContext, Remarks
from kvtierd_sglang.driver import EnabledTiers, SglangDriver, count_hosts
from kvtierd_sglang.flags import SglangOptions
from kvtierd_sglang.sizing import count_ranks


class SglangCpuDriver(SglangDriver):
    """Drives the real SGLang on a CPU, with files as L3: for development and tests, without MemCache."""

    name = "sglang-cpu"
    ready_deadline_seconds = 600.0
    drain_seconds = 60.0
    defaults: Mapping[str, str | bool] = {
        "device": "cpu",
        "attention-backend": "torch_native",
        "sampling-backend": "pytorch",
        "disable-overlap-schedule": True,
        "disable-decode-cuda-graph": True,
        "disable-prefill-cuda-graph": True,
    }
    l2_defaults: Mapping[str, str | bool] = {
        "hicache-io-backend": "direct",
        "hicache-mem-layout": "layer_first",
    }
    backend = "file"
    uses_memcache = False
    one_rank_a_device = False

    def _has_l3_by_default(self, context: EngineContext) -> bool:
        """Returns False: on a CPU, L3 must be asked for."""
        return False

    def _count_local_ranks(self, context: EngineContext, options: SglangOptions, remarks: Remarks) -> int:
        """Returns the number of ranks on this host, at least 1. Ignores the devices and adds no remarks."""
        return max(1, count_ranks(options) // count_hosts(options))

    def _render_storage_json(
        self, context: EngineContext, options: SglangOptions, remarks: Remarks
    ) -> str | None:
        """Returns the operator's storage options as JSON, or ``None`` without any."""
        return json.dumps(dict(options.storage)) if options.storage else None

    def _build_env(self, context: EngineContext, tiers: EnabledTiers, remarks: Remarks) -> dict[str, str]:
        """Returns the environment for a CPU, without MemCache and devices, and with the directory of L3's files."""
        cpu_env = {"CUDA_VISIBLE_DEVICES": "", "SGLANG_USE_CPU_ENGINE": "1"}
        if tiers.l3:
            cpu_env["SGLANG_HICACHE_FILE_BACKEND_STORAGE_DIR"] = f"{context.work_dir}/hicache/{IDENTITY_MARK}"
        plain = context.model_copy(update={"memcache_env": {}, "devices": ()})
        return cpu_env | super()._build_env(plain, EnabledTiers(l2=tiers.l2, l3=False), remarks)

    def _add_notes(
        self, context: EngineContext, options: SglangOptions, tiers: EnabledTiers, remarks: Remarks
    ) -> None:
        """Adds the general notes, and a note that this engine is for development and tests."""
        super()._add_notes(context, options, EnabledTiers(l2=tiers.l2, l3=False), remarks)
        l3 = f", L3 is files in {context.work_dir}/hicache" if tiers.l3 else ""
        remarks.note(
            "engine.cpu", f"for development and tests: SGLang computes on the CPU{l3}, MemCache is not used"
        )
