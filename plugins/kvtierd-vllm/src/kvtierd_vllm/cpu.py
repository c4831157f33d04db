"""``vllm-cpu``: the launch of ``vllm-ascend``, with defaults for a host that has no NPU.

For development, tests and demonstrations. The pool needs an environment of ``engine-env/setup_ascend.py``, in which
vllm-ascend's connector runs on a CPU. Without the pool, vLLM alone is enough.
"""

from typing import Final

from kvtierd.plugin_api import EngineContext, EngineLaunch, ProfileSource, Remarks, recorded_profile
from kvtierd_vllm.arguments import options_in_effect
from kvtierd_vllm.ascend import TABLES, VllmAscendDriver
from kvtierd_vllm.hosts import count_workers
from kvtierd_vllm.serving import VllmServer
from kvtierd_vllm.transfer import L3_KEY, STORE_OPTIONS

_MAX_DEVICES: Final = 16  # as on the largest Ascend host
_DEFAULT_ENV: Final = {
    "VLLM_CPU_KVCACHE_SPACE": "1",  # GiB
    "VLLM_NO_USAGE_STATS": "1",
    "DO_NOT_TRACK": "1",
}


class VllmCpuDriver(VllmServer):
    """Drives vLLM on a CPU. Its version is vLLM's, whose numbers vllm-ascend follows."""

    name = "vllm-cpu"
    package: str | None = "vllm"

    def profile(self, version: str | None) -> ProfileSource:
        return ProfileSource(
            start=("vllm", "serve"),
            tables={STORE_OPTIONS: TABLES[STORE_OPTIONS]},
            recorded=recorded_profile("kvtierd_vllm.profiles", "vllm", version),
        )

    def launch(self, context: EngineContext) -> EngineLaunch:
        """Returns the launch of ``vllm-ascend``, with a refusal if it needs a connector that is not installed."""
        context = _with_cpu_defaults(context)
        launch = VllmAscendDriver().launch(context)
        if launch.clients and _has_only_vllm(context):
            return _refuse_pool(context)
        return launch


def _with_cpu_defaults(context: EngineContext) -> EngineContext:
    """Returns the context with the CPU's variables, and an emulated device for each worker.

    What the operator has written wins.
    """
    options = options_in_effect(context)
    workers = count_workers(options, Remarks()) or 1
    is_directory = context.model.startswith("/")
    offline = {"HF_HUB_OFFLINE": "1"} if is_directory else {}
    changes = {
        "devices": context.devices or tuple(range(min(workers, _MAX_DEVICES))),
        "env": _DEFAULT_ENV | offline | context.env,
    }
    return context.model_copy(update=changes)


def _has_only_vllm(context: EngineContext) -> bool:
    """Returns whether the engine's interpreter is known to have vLLM without vllm-ascend."""
    install = context.inventory.install_in(context.python)
    packages = install.packages if install else {}
    return "vllm" in packages and "vllm-ascend" not in packages


def _refuse_pool(context: EngineContext) -> EngineLaunch:
    """Returns a launch with the refusal. It lacks the pool, or the plan would also warn of each connector option."""
    without_pool = context.model_copy(update={"args": context.args | {L3_KEY: "off"}})
    launch = VllmAscendDriver().launch(without_pool)
    remarks = Remarks(refusals=list(launch.refusals))
    remarks.refuse(
        "engine.no-connector",
        f"{context.python} has vLLM without vllm-ascend, whose connector the pool needs; install the environment anew",
        "run plugins/kvtierd-vllm/engine-env/setup_ascend.py of a checkout, and use the bin/python that it makes;"
        f' or write args.{L3_KEY} = "off"',
    )
    return launch.model_copy(update={"refusals": tuple(remarks.refusals)})
