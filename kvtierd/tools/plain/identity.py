"""Keeps the keys of different engines apart without a daemon that hashes their weights at each start.

A script gets a *fixed identity*, made from the paths and options in the settings. It does not change with the files.
"""

import re
from pathlib import PurePosixPath
from typing import Final

from kvtierd.plan.engines.identity import format_identity_file, short_hash
from kvtierd.plan.model import IDENTITY_FILE_NAME, FileSpec, KeyPlan, NodePlan, UnitSpec
from kvtierd.plan.units import engine_id
from kvtierd.settings import EngineSettings, Settings

_IDENTITY: Final = r"fixed-[0-9a-f]{24}"
_FIELDS_OF_THE_HOST: Final = {"link", "hub_cache", "version_package", "version_image"}


def make_fixed_identity(keys: KeyPlan | None) -> str:
    """Returns ``fixed-HASH`` from the plan's paths, options and version. Reads no file."""
    inputs = keys.model_dump(exclude=_FIELDS_OF_THE_HOST) if keys else None
    return f"fixed-{short_hash(inputs)}"


def make_identity_file(unit: UnitSpec, directory: str) -> FileSpec:
    """Returns the file from which the engine's guard takes the fixed identity."""
    identity = make_fixed_identity(unit.kv_keys)
    path = f"{directory}/engines/{unit.name}/{IDENTITY_FILE_NAME}"
    return FileSpec(path=path, content=format_identity_file(identity, identity), user=unit.user)


def may_have_namesake(engine: EngineSettings, settings: Settings, plan: NodePlan) -> bool:
    """Returns whether the pool may have an engine with other KV whose model's path ends in the same name.

    Always True in a cluster.
    """
    if settings.cluster.mode != "standalone":
        return True  # other hosts can have engines that these settings lack
    name = PurePosixPath(engine.model).name
    namesakes = [other for other in settings.engine if PurePosixPath(other.model).name == name]
    units = [plan.unit(engine_id(other.name)) for other in namesakes]
    return len({make_fixed_identity(unit.kv_keys) for unit in units if unit and unit.uses_pool}) > 1


def remove_fixed_identity(text: str, directory: str) -> str:
    """Returns a word of a script in this directory without the identity, and with the model in place of its link."""
    link = rf"{re.escape(directory)}/engines/[^/]+/link-to(/.{{1,4096}}?)/{_IDENTITY}"
    return re.sub(_IDENTITY, "", re.sub(link, r"\1", text))
