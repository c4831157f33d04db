"""The combinations of version, model and options with which vllm-ascend is known to fail.

``plan`` and ``doctor`` both go by these rules. Each has its evidence in the plugin's README.
"""

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from kvtierd.plugin_api import ModelCache, Remarks
from kvtierd_vllm.arguments import read_count, read_table
from kvtierd_vllm.forms import parse_release
from kvtierd_vllm.transfer import DEFAULT_CONNECTOR, OPTIONS_KEY, TransferOptions

STAGES_FAIL: Final = "engine.pipeline-parallel"
RECOMPUTE_ENDS_START: Final = "engine.recompute-hybrid"
RECOMPUTE_GARBLES: Final = "engine.recompute-garbles"

_KEYS_HAVE_STAGE_SINCE: Final = (0, 23)
_REJECTS_RECURRENT_RECOMPUTE_SINCE: Final = (0, 21)
_ASKS_FOR_PIECEWISE_GRAPHS_SINCE: Final = (0, 18)
_DENSE_RANKS_STAND_ALONE_SINCE: Final = (0, 14)


class KnownFailure(NamedTuple):
    """A failure and its remedy. Unless it ``is_certain``, it is only a warning."""

    code: str
    message: str
    hint: str
    is_certain: bool

    def add_to(self, remarks: Remarks) -> None:
        """Adds a refusal, or a note if the failure is not certain."""
        if self.is_certain:
            remarks.refuse(self.code, self.message, self.hint)
        else:
            remarks.note(self.code, f"{self.message}; {self.hint}")


def find_stage_failure(version: str | None, options: Mapping[str, Any]) -> KnownFailure | None:
    """Returns a failure for pipeline stages with the pool before 0.23; only a warning for an unknown version."""
    release = parse_release(version)
    stages = read_count(options, "pipeline-parallel-size", Remarks())
    if stages == 1 or (release is not None and release >= _KEYS_HAVE_STAGE_SINCE):
        return None
    return KnownFailure(
        STAGES_FAIL,
        f"pipeline-parallel-size is {stages}: before 0.23, the memcache back end of vllm-ascend does not work with it",
        "use tensor or data parallelism, or vllm-ascend 0.23 or later",
        is_certain=release is not None,
    )


def find_recompute_failure(version: str | None, model: ModelCache) -> KnownFailure | None:
    """Returns a failure if the policy "recompute" would end the start; only a warning if model or version is a guess."""
    release = parse_release(version)
    if model.kind != "recurrent" or (release is not None and release < _REJECTS_RECURRENT_RECOMPUTE_SINCE):
        return None
    evidence = "has" if model.family else "by its name has"
    return KnownFailure(
        RECOMPUTE_ENDS_START,
        f'the model {evidence} recurrent layers, with which kv_load_failure_policy = "recompute" ends the start',
        'write kv_load_failure_policy = "fail"',
        is_certain=bool(model.family) and release is not None,
    )


def find_garbling_failure(options: Mapping[str, Any], *, loads_asynchronously: bool) -> KnownFailure | None:
    """Returns a warning if the policy "recompute" can garble the text of an engine that has no pool guard."""
    schedules_in_step = "no-async-scheduling" in options or options.get("async-scheduling") is False
    if loads_asynchronously or schedules_in_step:
        return None
    return KnownFailure(
        RECOMPUTE_GARBLES,
        "recompute after synchronous loads, with asynchronous scheduling, can garble the text (vllm-ascend 12522)",
        'write kv_load_failure_policy = "fail"',
        is_certain=False,
    )


def find_layerwise_failure(version: str | None, options: Mapping[str, Any]) -> KnownFailure | None:
    """Returns a failure for a layer-wise engine whose graphs would skip the loads between the layers.

    Later versions make vLLM cut its graphs there.
    """
    release = parse_release(version)
    has_full_graphs = read_table(options, "compilation-config").get("cudagraph_mode") == "FULL"
    is_eager = options.get("enforce-eager", False) is not False
    if release is None or release >= _ASKS_FOR_PIECEWISE_GRAPHS_SINCE or is_eager or not has_full_graphs:
        return None
    return KnownFailure(
        "engine.layerwise-graphs",
        f"with cudagraph_mode FULL, vllm-ascend {version} would skip the loads of use_layerwise and answer wrongly",
        "set cudagraph_mode to PIECEWISE or FULL_DECODE_ONLY",
        is_certain=True,
    )


def find_split_failure(
    version: str | None, role: str, transfer: TransferOptions, options: Mapping[str, Any], model: ModelCache
) -> KnownFailure | None:
    """Returns a warning if a prefill or decode engine would not start with the sizes in ``kv-transfer``."""
    side = {"prefill": transfer.prefill, "decode": transfer.decode}.get(role)
    if side is None:
        return None

    def warn(cause: str, hint: str) -> KnownFailure:
        return KnownFailure("engine.kv-split", f"it will not start, because {cause}", hint, is_certain=False)

    for option, key in (("tensor-parallel-size", "tp_size"), ("data-parallel-size", "dp_size")):
        size = read_count(options, option, Remarks())
        written = getattr(side, key)
        if size != written:
            return warn(f"{option} is {size}, but {OPTIONS_KEY}.{role}.{key} is {written}", "make them equal")
    # vLLM sets the data-parallel size of such a rank to 1, and vllm-ascend then compares it with dp_size again.
    release = parse_release(version)
    is_dense = bool(model.family) and not model.has_experts
    if side.dp_size > 1 and is_dense and (release is None or release >= _DENSE_RANKS_STAND_ALONE_SINCE):
        return warn(
            f"with role {role}, only a model with experts can have data-parallel ranks",
            "write an [[engine]] for each rank, with dp_size = 1",
        )
    has_default_connector = transfer.kv_connector in {None, DEFAULT_CONNECTOR}
    prefill = transfer.prefill
    decode = transfer.decode
    if has_default_connector and prefill and decode and prefill.tp_size < decode.tp_size:
        return warn(
            f"{DEFAULT_CONNECTOR} cannot hand over from tp_size {prefill.tp_size} to {decode.tp_size}",
            "give prefill at least the tensor-parallel size of decode",
        )
    return None
