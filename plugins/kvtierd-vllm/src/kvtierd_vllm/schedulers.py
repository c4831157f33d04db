"""Finds the scheduler that an engine's options choose, and whether asynchronous loads can deadlock it.

An asynchronous load holds blocks of L1 and cannot be preempted. A scheduler must therefore admit one only if all
earlier ones can still finish. Otherwise a burst of hits fills L1 with loaded requests of which none can run, and the
engine stays so after its clients have left. tests/engines/test_schedulers.py steps upstream's schedulers to show it.
"""

from collections.abc import Mapping
from typing import Any, Final

from kvtierd_vllm.arguments import read_table
from kvtierd_vllm.forms import parse_release

_BALANCE_VARIABLE: Final = "VLLM_ASCEND_BALANCE_SCHEDULING"
# Keys of additional-config, or of its table scheduler_config, with which vllm-ascend replaces vLLM's scheduler.
_SCHEDULER_KEYS: Final = frozenset(
    {
        "enable_balance_scheduling",
        "recompute_scheduler_enable",
        "decoder_append_prefill_enable",
        "SLO_limits_for_dynamic_batch",
        "profiling_chunk_config.enabled",
        "batch_job_sched_config.enabled",
        "dyntra_lb_config.enabled",
    }
)
_OFF_VALUES: Final = frozenset({"false", "0", "-1", "none"})
# These drafters write no KV, so a request needs no block beyond its prompt to begin.
_METHODS_WITHOUT_KV: Final = frozenset({"ngram", "ngram_gpu", "suffix"})

_VLLM_RESERVES_SINCE: Final = (0, 23)
_REPLACES_PREFILL_SCHEDULER: Final = (0, 23)
_ASCEND_RESERVES_SINCE: Final = (0, 30)
_RESERVES_FOR_DRAFTS_SINCE: Final = (0, 32)  # vLLM pull request 57104


def _find_other_scheduler(options: Mapping[str, Any], env: Mapping[str, str]) -> str:
    """Returns the option or variable that replaces vLLM's scheduler; "" if none does."""
    if options.get("scheduler-cls"):
        return "scheduler-cls"
    if env.get(_BALANCE_VARIABLE, "0") != "0":
        return _BALANCE_VARIABLE
    for key, value in read_table(options, "additional-config").items():
        is_on = str(value).lower() not in _OFF_VALUES
        if is_on and key.removeprefix("scheduler_config.") in _SCHEDULER_KEYS:
            return f"additional-config.{key}"
    return ""


def describe_deadlock(
    version: str | None, role: str, options: Mapping[str, Any], env: Mapping[str, str]
) -> str:
    """Returns how this engine would hang with ``load_async``; "" if no hang is known.

    ``options`` are by canonical name.
    """
    release = parse_release(version)
    # A decode engine's handover is asynchronous in any case, so the pool's option adds no risk.
    if release is None or role == "decode":
        return ""
    other_scheduler = _find_other_scheduler(options, env)
    if release < _VLLM_RESERVES_SINCE:
        engine = f"vllm-ascend {version}"
    elif release == _REPLACES_PREFILL_SCHEDULER and role == "prefill":
        engine = f"a prefill engine of vllm-ascend {version}"
    elif release < _ASCEND_RESERVES_SINCE and other_scheduler:
        engine = f"vllm-ascend {version} with {other_scheduler}"
    elif release < _RESERVES_FOR_DRAFTS_SINCE and _has_draft_kv(options):
        engine = f"vllm-ascend {version} with speculative decoding"
    else:
        return ""
    return f"under load_async, {engine} can hang for good once hits from the pool fill its L1"


def _has_draft_kv(options: Mapping[str, Any]) -> bool:
    """Returns whether the engine decodes speculatively, unless with a drafter that is known to write no KV."""
    config = read_table(options, "speculative-config")
    is_speculative = bool(config) or "spec-method" in options or "spec-model" in options
    method = options.get("spec-method") or config.get("method") or config.get("model")
    return is_speculative and str(method) not in _METHODS_WITHOUT_KV
