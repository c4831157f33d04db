"""Chooses the path under which vllm-ascend gets its model.

The connector's keys have the last part of that path and nothing else that could name the weights. So the engine gets a
link that ends in their identity, unless something in it needs the real path. Then only the guard can add the identity.
"""

import json
from collections.abc import Mapping
from typing import Any, Final

from kvtierd.plugin_api import EngineContext, Remarks
from kvtierd_vllm.arguments import canonical_name, with_canonical_names
from kvtierd_vllm.hosts import ray_spans_hosts

KEEP_PATH_KEY: Final = "keep-model-path"
_RESOLVER_VARIABLES: Final = ("VLLM_LORA_RESOLVER_CACHE_DIR", "VLLM_LORA_RESOLVER_HF_REPO_LIST")
_DRAFT_TABLE: Final = "speculative-config"
_DRAFT_PATHS: Final = (f"{_DRAFT_TABLE}.model", "spec-model")


def find_link_obstacle(
    context: EngineContext, args_by_name: Mapping[str, Any], remarks: Remarks
) -> str | None:
    """Returns why the engine must get the model's own path, or ``None`` if it can have the link.

    A boolean ``keep-model-path`` decides alone, and another value is refused. Otherwise, Ray over several hosts and a
    LoRA resolver need the path.
    """
    keeps_path = args_by_name.get(KEEP_PATH_KEY)
    if isinstance(keeps_path, bool):
        return f"args.{KEEP_PATH_KEY} is true" if keeps_path else None
    if keeps_path is not None:
        remarks.refuse(
            "engine.bad-argument", f"args.{KEEP_PATH_KEY} is {keeps_path!r}", "write true or false"
        )
    if ray_spans_hosts(context, args_by_name):
        return "Ray's workers load it on other hosts"
    if any(context.env.get(variable) for variable in _RESOLVER_VARIABLES):
        return "the LoRA resolver compares it with each adapter's base model"
    return None


def note_kept_path(context: EngineContext, why: str, remarks: Remarks) -> None:
    """Adds a note that the keys have no identity, and which weights can therefore share them."""
    name = context.model.rpartition("/")[2]
    remarks.note(
        "engine.path-kept",
        f"it keeps the path {context.model}, since {why}. Its keys name only {name!r}, so use that last part for one"
        " set of weights and options in the pool, and rename the directory when they change",
    )


def args_for_linked_model(context: EngineContext, args: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the arguments with which an engine that gets the link behaves as it would with the path.

    ``served-model-name`` and, without a ``config`` file, ``tokenizer`` default to the real path. A draft at the model's
    path gets the link.
    """
    given = with_canonical_names(args)
    linked_args = {
        key: _with_linked_draft(context, canonical_name(key), value) for key, value in args.items()
    }
    if "served-model-name" not in given:
        linked_args["served-model-name"] = context.model
    # vLLM chooses some chat templates by the end of the tokenizer's path. A file of options may name another tokenizer,
    # and the command line would win over it.
    if "tokenizer" not in given and "config" not in given:
        linked_args["tokenizer"] = context.model
    return linked_args


def _with_linked_draft(context: EngineContext, name: str, value: Any) -> Any:
    """Returns the option's value with the link in place of a draft path that equals the model's path.

    vLLM finds that a draft lies in the model's own files by comparing the two paths as text.
    """
    if name in _DRAFT_PATHS and value == context.model:
        return context.model_link
    if name != _DRAFT_TABLE:
        return value
    try:
        table = json.loads(value) if isinstance(value, str) else value
    except ValueError:
        return value
    if isinstance(table, Mapping) and table.get("model") == context.model:
        return {**table, "model": context.model_link}
    return value
