"""Plans how the identity of an engine's weights gets into its keys."""

import hashlib
import json
import re
from collections.abc import Mapping
from pathlib import PurePosixPath
from typing import Final

from kvtierd.plan.engine import EngineLaunch
from kvtierd.plan.model import IDENTITY_MARK, KeyPlan
from kvtierd.plan.remarks import Remarks
from kvtierd.settings import EngineSettings

_HUB_NAME: Final = re.compile(r"\w[\w.-]*/\w[\w.-]*", re.ASCII)

KEYS_MAY_CLASH = "engine.keys-may-clash"
_RISK = "it may get the blocks of other weights and answer wrongly"
_NEEDS_COMMIT = "it shares blocks only if Hugging Face's cache on this host names its commit"
_MOUNT_OPTIONS = ("-v", "--volume", "--mount")  # of docker run; also the beginning of --volumes-from
_HIDDEN_DIRECTORIES = ("/tmp/", "/var/tmp/")  # noqa: S108 - the daemon has its own, and does not see the host's
# The first of these variables that is set says where the hub's cache is, with the path below it.
_HUB_CACHE_VARIABLES = {
    "HF_HUB_CACHE": "",
    "HUGGINGFACE_HUB_CACHE": "",
    "HF_HOME": "hub",
    "XDG_CACHE_HOME": "huggingface/hub",
    "HOME": ".cache/huggingface/hub",
}


def short_hash(*values: object) -> str:
    """Returns 24 hex digits of the SHA-256 of the values as JSON, with sorted keys. Other types count by their text."""
    return hashlib.sha256(json.dumps(values, sort_keys=True, default=str).encode()).hexdigest()[:24]


def format_identity_file(provisional: str, identity: str) -> str:
    """Returns the text of the file that tells a guard the identity; see ``EnginePatch.guards_pool``."""
    return json.dumps({"provisional": provisional, "identity": identity}) + "\n"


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
    has_identity_in_keys = IDENTITY_MARK in launch_text or any(patch.guards_pool for patch in launch.patches)
    hands_kv_over = engine.role != "both"
    if not has_identity_in_keys and not hands_kv_over:
        return None
    names = [name for name in inputs.weights if not name.startswith("/")]
    if names and (name_costs or not stated):
        costs = name_costs if stated else [_NEEDS_COMMIT, *name_costs]
        remarks.note(KEYS_MAY_CLASH, describe_named_weights(engine, names[0], costs))
    weights = tuple(path_on_host(path, engine.mounts) for path in inputs.weights)
    options = short_hash(engine.plugin, inputs.options)
    return KeyPlan(
        weights=weights,
        image=engine.image or "",
        stated=stated,
        options=options,
        long_rope_options={name: str(value) for name, value in inputs.long_rope_options.items()},
        option_file=inputs.option_file and path_on_host(inputs.option_file, engine.mounts),
        file_options=inputs.file_options,
        revision=inputs.revision,
        needs_pool=inputs.needs_pool,
        image_paths=tuple(
            path for path in (*inputs.weights, inputs.option_file) if _may_be_in_image(path, engine)
        ),
        link=(model_link, engine.model) if model_link in launch_text else None,
    )


def with_hub_cache(keys: KeyPlan, engine: EngineSettings, env: Mapping[str, str]) -> KeyPlan:
    """Returns the plan with the hub's cache, if some of its weights are a name.

    ``env`` is all that the engine finds, with the variables of its image.
    """
    has_names = not all(path.startswith("/") for path in keys.weights)
    return keys.model_copy(update={"hub_cache": _find_hub_cache(engine, env)}) if has_names else keys


def _find_hub_cache(engine: EngineSettings, env: Mapping[str, str]) -> str:
    """Returns the host's path of the engine's cache of Hugging Face's hub; "" if it uses none that the host has."""
    variable = next(filter(env.get, _HUB_CACHE_VARIABLES), None)
    if variable is None or uses_modelscope(env):
        return ""
    cache = PurePosixPath(env[variable], _HUB_CACHE_VARIABLES[variable])
    is_mounted = any(cache.is_relative_to(target) for target in _mount_targets(engine))
    is_on_host = cache.is_absolute() and (engine.runner != "docker" or is_mounted)
    return path_on_host(str(cache), engine.mounts) if is_on_host else ""


def _may_be_in_image(inside: str, engine: EngineSettings) -> bool:
    """Returns whether a container gets this path from its image, unless kvtierd finds the path on the host."""
    if engine.runner != "docker" or not inside.startswith("/") or inside.startswith(_HIDDEN_DIRECTORIES):
        return False
    path = PurePosixPath(inside)
    meets_mount = any(
        path.is_relative_to(each) or each.is_relative_to(path) for each in _mount_targets(engine)
    )
    has_unknown_mounts = any(word.startswith(_MOUNT_OPTIONS) for word in engine.docker_args)
    return not meets_mount and not has_unknown_mounts


def _mount_targets(engine: EngineSettings) -> list[PurePosixPath]:
    return [PurePosixPath(mount.split(":")[1]) for mount in engine.mounts]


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


def describe_named_weights(engine: EngineSettings, name: str, costs: list[str]) -> str:
    """Returns the note: what the name costs the engine, and how to turn it into a directory."""
    return (
        f"engine {engine.name}: {name!r} is only a name, so kvtierd cannot read its files: {'; '.join(costs)}."
        f" {_advise_directory(engine, name)}"
    )


def uses_modelscope(env: Mapping[str, str]) -> bool:
    """Returns whether an engine with these variables takes names from ModelScope instead of Hugging Face."""
    return any(
        variable.endswith("_USE_MODELSCOPE") and value.lower() in {"1", "true"}
        for variable, value in env.items()
    )


def _advise_directory(engine: EngineSettings, name: str) -> str:
    if name != engine.model or not _HUB_NAME.fullmatch(name):
        return "Write an absolute path, or weights_id"
    if uses_modelscope(engine.env):
        download = f"Run modelscope download --model {name} --local_dir DIR, and write that absolute path"
    elif engine.runner == "docker":  # the hub's cache has links that lead out of the mounted directory
        download = f"Run hf download {name} --local-dir DIR, and write that absolute path"
    else:
        download = f"Run hf download {name}, and write the directory that it prints"
    has_served_name = any(key.replace("_", "-") == "served-model-name" for key in engine.args)
    keep_name = "" if has_served_name else f'; args.served-model-name = "{name}" keeps the name for clients'
    return f"{download} as model{keep_name}"
