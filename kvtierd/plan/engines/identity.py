"""Plans how the identity of an engine's weights gets into its keys."""

from __future__ import annotations

import hashlib
import json
from pathlib import PurePosixPath

from kvtierd.plan.engine import EngineLaunch
from kvtierd.plan.engines.hub_names import describe_named_weights
from kvtierd.plan.model import IDENTITY_MARK, KeyPlan
from kvtierd.plan.remarks import Remarks
from kvtierd.settings import EngineSettings

KEYS_MAY_CLASH = "engine.keys-may-clash"
_RISK = "it may get the blocks of other weights and answer wrongly"


def short_hash(*values: object) -> str:
    """Returns 24 hex digits of the SHA-256 of the values as JSON, with sorted keys. Other types count by their text."""
    return hashlib.sha256(json.dumps(values, sort_keys=True, default=str).encode()).hexdigest()[:24]


def plan_identity(
    engine: EngineSettings, model_link: str, launch: EngineLaunch, remarks: Remarks
) -> KeyPlan | None:
    """Returns what the engine's identity is made from, and adds a note if its keys may clash with others.

    Returns ``None`` for an engine whose KV no other gets, or whose keys name its weights without kvtierd. An engine
    that uses the pool without ``kv_inputs`` gets the note, and a plan with only its ``weights_id``.
    """
    inputs = launch.kv_inputs
    stated = engine.weights_id or ""
    launch_text = " ".join((*launch.argv, *launch.env.values()))
    name_costs = [launch.cost_of_model_name] if launch.cost_of_model_name else []
    if inputs is None and launch.clients != 0:
        if name_costs:
            remarks.note(KEYS_MAY_CLASH, describe_named_weights(engine, engine.model, [_RISK, *name_costs]))
        else:
            remarks.note(
                KEYS_MAY_CLASH,
                f"engine {engine.name}: {_RISK}, since its driver cannot identify {engine.model!r};"
                " give other weights another pool",
            )
        return KeyPlan(stated=stated)
    if inputs is None or not inputs.weights:
        return None
    has_identity_in_keys = IDENTITY_MARK in launch_text
    hands_kv_over = engine.role != "both"
    if not has_identity_in_keys and not hands_kv_over:
        return None
    names = [name for name in inputs.weights if not name.startswith("/")]
    if names and (name_costs or not stated):
        costs = name_costs if stated else [_RISK, *name_costs]
        remarks.note(KEYS_MAY_CLASH, describe_named_weights(engine, names[0], costs))
    weights, options = _identity_inputs(engine, inputs.weights, inputs.options)
    version_1 = _identity_inputs(engine, *inputs.version_1) if inputs.version_1 else None
    return KeyPlan(
        weights=weights,
        image=engine.image or "",
        stated=stated,
        options=options,
        long_rope_options={name: str(value) for name, value in inputs.long_rope_options.items()},
        option_file=inputs.option_file and path_on_host(inputs.option_file, engine.mounts),
        file_options=inputs.file_options,
        version_1=None if version_1 == (weights, options) else version_1,
        link=(model_link, engine.model) if model_link in launch_text else None,
    )


def _identity_inputs(
    engine: EngineSettings, weights: tuple[str, ...], options: object
) -> tuple[tuple[str, ...], str]:
    """Returns the paths of the weights on the host, and the hash of the plugin's name and the options."""
    return tuple(path_on_host(path, engine.mounts) for path in weights), short_hash(engine.plugin, options)


def path_on_host(inside: str, mounts: tuple[str, ...]) -> str:
    """Returns the host's path of what a container sees at ``inside``; the same path if no mount covers it."""
    path = PurePosixPath(inside)
    sources = {}
    for mount in mounts:
        source, target, *_ = mount.split(":")
        sources[PurePosixPath(target)] = source
    for mount_point in (path, *path.parents):  # the innermost mount counts
        if mount_point in sources:
            return str(sources[mount_point] / path.relative_to(mount_point))
    return str(path)
