"""Defines the engine ``args`` of each cache mode and renders them as a settings drop-in. No I/O."""

from __future__ import annotations

import json
from collections.abc import Mapping
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from kvtierd.errors import WorkloadError

DROP_IN: Final = "zz-kvtierctl-bench.toml"
Args = Mapping[str, Any]


class CacheMode(NamedTuple):
    """A cache mode: its display label, its name in paths, and the overrides of the engine's args."""

    label: str
    name: str
    args: Args


# Driver family -> (args that disable all caches, args that leave only the prefix cache).
_CACHE_ARGS: Final[Mapping[str, tuple[Args, Args]]] = MappingProxyType(
    {
        "refengine": ({"l3": "off", "prefix-cache": "off"}, {"l3": "off"}),
        "vllm": ({"l3": "off", "enable-prefix-caching": False}, {"l3": "off", "enable-prefix-caching": True}),
        "sglang": ({"l3": "off", "l2": "off", "disable-radix-cache": True}, {"l3": "off", "l2": "off"}),
    }
)


def modes_for(plugin: str) -> tuple[CacheMode, CacheMode, CacheMode]:
    """Returns a driver's three cache modes in running order. The last is the engine as configured.

    Raises:
        WorkloadError: the args that disable this driver's caches are unknown.
    """
    family, _, _ = plugin.partition("-")
    switches = _CACHE_ARGS.get(family)
    if switches is None:
        raise WorkloadError(
            f"kvtierctl does not know how to disable the caches of a {plugin!r} engine",
            hint="put it into each mode by hand, kvtierctl bench run in each, then kvtierctl bench report DIR DIR DIR",
            code="compare.driver",
        )
    no_cache_args, prefix_cache_args = switches
    return (
        CacheMode("no cache", "no-cache", no_cache_args),
        CacheMode("prefix cache", "prefix-cache", prefix_cache_args),
        CacheMode("prefix cache + pool", "prefix-cache-and-pool", {}),
    )


def render_drop_in(engine: str, args: Args, configured_args: Args) -> str:
    """Returns the TOML drop-in that overrides an engine's args, each spelled as in the settings.

    The drop-in turns ``l3_switch`` off, which the planner refuses for an engine without L3.

    Args:
        engine: the engine's name in the settings.
        args: the overrides.
        configured_args: the engine's args in the settings; only the spelling of their names is used.
    """
    spelled = {name.replace("_", "-"): name for name in configured_args}
    lines = [f"{json.dumps(spelled.get(name, name))} = {json.dumps(value)}" for name, value in args.items()]
    return (
        "# Written by kvtierctl bench compare for as long as it runs. If it is still here afterwards, remove it and run\n"
        f"# kvtierctl apply.\n[[engine]]\nname = {json.dumps(engine)}\nl3_switch = false\n[engine.args]\n"
        + "\n".join(lines)
        + "\n"
    )
