"""Stages what runs in MemCache's environment: MemCache itself, and the reference engine."""

import shlex
import shutil
from pathlib import Path

from kvpack import closure, licences, stage, wheels
from kvpack.environments import MEMCACHE
from kvtierd.memcache.install import LOCK, find_reference_engine_files
from kvtierd.mmc_conf.versions import format_pip_requirements

DISTRIBUTIONS = ("memcache-hybrid", "memfabric-hybrid")


def locked_version() -> str:
    """Returns the version of MemCache that is tested."""
    (entry,) = closure.read_lock_entries(LOCK, DISTRIBUTIONS[:1]).values()
    return entry.split()[0].partition("==")[2]


def stage_memcache(root: Path, version: str, arch: str, cache: Path) -> None:
    """Stages the environment with this MemCache and its MemFabric. Only the locked version has hashes to check."""
    stage.stage_interpreter(root, MEMCACHE, arch, cache)
    if version == locked_version():
        files = wheels.download(closure.read_lock_entries(LOCK, DISTRIBUTIONS), MEMCACHE.x_y, arch, cache)
    else:
        requirements = shlex.split(format_pip_requirements(version))
        files = wheels.download_unlocked(requirements, MEMCACHE.x_y, arch, cache)
    # Another version gets the licence texts that were collected for the locked one.
    texts = {name: licences.ADDED_TEXTS / f"{name}-{locked_version()}" for name in _wheel_names()}
    stage.stage_distributions(root, MEMCACHE, files, arch, licence_texts=texts)


def stage_reference_engine(root: Path, own_wheel: Path, arch: str, cache: Path) -> None:
    """Stages the engine with its libraries, in a directory of their own: another MemCache may bring the same."""
    directory = "refengine"
    for module, source in find_reference_engine_files().items():
        if source.is_file():  # the engine's own package comes from its wheel
            target = root / MEMCACHE.site / directory / module
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(source, target)
    entries = closure.read_lock(LOCK)
    libraries = {name: entry for name, entry in entries.items() if name not in DISTRIBUTIONS}
    files = [*wheels.download(libraries, MEMCACHE.x_y, arch, cache), own_wheel]
    stage.stage_distributions(root, MEMCACHE, files, arch, directory=directory)


def _wheel_names() -> list[str]:
    return [name.replace("-", "_") for name in DISTRIBUTIONS]
