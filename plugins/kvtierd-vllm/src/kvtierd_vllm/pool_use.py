"""Decides whether a vLLM engine uses the pool. Prefix caching plays no part: the connector works without it."""

from collections.abc import Mapping
from typing import Any, Final
from urllib.parse import urlsplit

from kvtierd.plugin_api import EngineContext, PoolSupport, Remarks
from kvtierd_vllm.arguments import options_in_effect
from kvtierd_vllm.forms import FIRST_WITH_CONNECTOR
from kvtierd_vllm.hosts import ray_spans_hosts
from kvtierd_vllm.transfer import L3_KEY, read_l3_option

# The values of --convert, and of --task in older versions, with which the engine generates no text.
_POOLING_TASKS: Final = ("embed", "embedding", "classify", "score", "reward")
_LOOPBACK: Final = "127.0.0.1"


def decide_pool_use(
    context: EngineContext,
    args_by_name: Mapping[str, Any],
    remarks: Remarks,
    *,
    has_connector: bool = True,
    support: PoolSupport | None = None,
) -> bool:
    """Returns whether the engine uses the pool: as ``args.l3`` says, or else if the node has one that it can use.

    An engine that embeds, has an obstacle in ``support`` or lacks the connector cannot, and gets a note. ``l3 = "on"``
    overrides the first two, and is refused without the connector.
    """
    if not read_l3_option(args_by_name, remarks, has_pool=bool(context.local_conf_path)):
        return False
    is_demanded = L3_KEY in args_by_name
    if not has_connector:
        why = f"vllm-ascend {context.version} is older than the pool's connector, which came in {FIRST_WITH_CONNECTOR}"
        if is_demanded:
            remarks.refuse("engine.no-connector", why, f"remove args.{L3_KEY}, or run a newer vllm-ascend")
    elif (sign := embedding_sign(options_in_effect(context), context.embedding_file)) and not is_demanded:
        why = f"it embeds or reranks, as {sign} shows"
    elif support is not None and support.obstacle and not is_demanded:
        why = f"{support.obstacle}; for the pool, {support.remedy}"
    else:
        return True
    remarks.note("engine.no-pool", f"it runs without the pool: {why}")
    return False


def find_option_obstacle(context: EngineContext) -> PoolSupport | None:
    """Returns an obstacle to the pool for ``kv-offloading-size``, or Ray over several hosts without a cluster.

    Returns ``None`` otherwise. The model plays no part.
    """
    options = options_in_effect(context)
    if options.get("kv-offloading-size") is not None:
        return PoolSupport(
            obstacle="with kv-offloading-size, vLLM replaces the pool's connector by its own",
            remedy="remove kv-offloading-size",
        )
    is_clustered = len(context.addresses) > 1
    if ray_spans_hosts(context, options) and not is_clustered:
        return PoolSupport(
            obstacle="Ray starts workers on other hosts, which cannot reach this host's pool",
            remedy="run kvtierd on all these hosts as one [cluster]",
        )
    return None


def refuse_pool_beyond_loopback(context: EngineContext, remarks: Remarks) -> None:
    """Adds a refusal if Ray would hand the pool's loopback address to workers on hosts that have no endpoint."""
    is_for_this_host = (
        len(context.addresses) <= 1 and urlsplit(context.meta_service_url).hostname == _LOOPBACK
    )
    if not is_for_this_host or not ray_spans_hosts(context, options_in_effect(context)):
        return
    without_pool = f'write args.{L3_KEY} = "off"'
    if context.pool_placement == "engine":
        without_pool += ", and remove [pool] if no other engine uses it"
    remarks.refuse(
        "engine.pool-out-of-reach",
        f"Ray starts workers on other hosts, and the pool is only on this host's loopback ({context.meta_service_url})",
        f"run kvtierd on all these hosts as one [cluster]; or {without_pool}",
    )


def embedding_sign(args_by_name: Mapping[str, Any], embedding_file: str = "") -> str:
    """Returns the option or file that shows that the engine generates no text, in vLLM's order; "" if none does.

    ``embedding_file`` names a model file that is already known to show this. Options can overrule that file.
    """
    runner = args_by_name.get("runner", "auto")
    if runner == "pooling":
        return "--runner pooling"
    if runner != "auto" or args_by_name.get("task") == "generate":
        return ""
    for name in ("convert", "task"):
        if args_by_name.get(name) in _POOLING_TASKS:
            return f"--{name} {args_by_name[name]}"
    overrides = str({name: value for name, value in args_by_name.items() if name.startswith("hf-overrides")})
    if "ForSequenceClassification" in overrides:
        return "--hf-overrides"
    is_overridden = embedding_file == "config.json" and "architectures" in overrides
    return f"the model's {embedding_file}" if embedding_file and not is_overridden else ""
