"""The combinations of version, model and options with which vllm-ascend is known to fail.

``plan`` and ``doctor`` both go by these rules. Each has its evidence in the plugin's README.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from kvtierd.plugin_api import ModelCache, Remarks
from kvtierd_vllm.arguments import read_count, read_table
from kvtierd_vllm.forms import parse_release

_KEYS_HAVE_STAGE_SINCE: Final = (0, 23)
_REJECTS_RECURRENT_RECOMPUTE_SINCE: Final = (0, 21)
_ASKS_FOR_PIECEWISE_GRAPHS_SINCE: Final = (0, 18)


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
        "engine.pipeline-parallel",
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
        "engine.recompute-hybrid",
        f'the model {evidence} recurrent layers, with which kv_load_failure_policy = "recompute" ends the start',
        'write kv_load_failure_policy = "fail"',
        is_certain=bool(model.family) and release is not None,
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
