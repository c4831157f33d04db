"""Builds the environment variables of units. Units inherit none, so everything they need is set here."""

import re
from collections.abc import Mapping
from pathlib import PurePosixPath

from kvtierd.plan.docker import IMAGE_ASCEND, IMAGE_PYTHON
from kvtierd.plan.hardware import series_env
from kvtierd.plan.inventory import Inventory, MemcacheInstall, StartEnvironment
from kvtierd.plan.model import Series
from kvtierd.plan.remarks import Remarks
from kvtierd.plan.runner.toolchain import UNIT_PATH, Toolchain
from kvtierd.settings import EngineSettings, MetaSettings, Settings

UnitSettings = EngineSettings | MetaSettings

MAX_HASH_SEED = 2**32 - 1
CANN_VARIABLE = "ASCEND_OPP_PATH"  # the toolkit's script sets it, and torch_npu does not load without it
# For whatever imports MemCache without the driver: MemFabric 1.1.5 to 1.2.0 import torch, which would load torch_npu.
# run_meta.py and run_purge.py set it themselves.
WITHOUT_TORCH_NPU = {"TORCH_DEVICE_BACKEND_AUTOLOAD": "0"}
SEARCH_PATHS = frozenset({"LD_LIBRARY_PATH", "PATH", "PYTHONPATH"})
# $NAME, ${NAME} or ${NAME:-}, but for the three names that the dynamic linker replaces itself.
# The name is in group 1 without braces, and in group 2 with them.
_REFERENCE = re.compile(r"\$(?!\{?(?:ORIGIN|LIB|PLATFORM)\b)(?:([A-Za-z_]\w*)|\{([^}]*?)(?::?-)?\})")


def merge_env(*parts: Mapping[str, str]) -> dict[str, str]:
    """Merges environments; a later value wins. Search paths are joined instead: later first, each directory once."""
    merged: dict[str, str] = {}
    for part in parts:
        for name, value in part.items():
            if name in SEARCH_PATHS and merged.get(name):
                entries = [*value.split(":"), *merged[name].split(":")]
                merged[name] = ":".join(dict.fromkeys(e for e in entries if e))
            else:
                merged[name] = value
    return merged


def is_hash_seed(text: str) -> bool:
    """Returns whether Python takes this as a fixed PYTHONHASHSEED (not ``random``)."""
    return re.fullmatch(r"[0-9]{1,10}", text) is not None and int(text) <= MAX_HASH_SEED


def is_random_seed(text: str) -> bool:
    """Returns whether Python starts with this PYTHONHASHSEED, and chooses another seed in each process."""
    return text in {"", "random"}


def check_hash_seed(seed: str, remarks: Remarks) -> None:
    """Adds a note for a random PYTHONHASHSEED, and a refusal for one with which Python does not start."""
    advice = f"leave it out (kvtierd sets 0), or give all engines one number up to {MAX_HASH_SEED}"
    if is_random_seed(seed):
        remarks.note(
            "engine.hash-seed",
            f"with PYTHONHASHSEED = {seed!r}, it may share no blocks with other engines; {advice}",
        )
    elif not is_hash_seed(seed):
        remarks.refuse("engine.hash-seed", f"Python does not start with PYTHONHASHSEED = {seed!r}", advice)


def is_same_version(written: str, installed: str) -> bool:
    """Returns whether the installed version is the written one, or a more exact form such as 1.3.0 of 1.3."""
    return installed == written or installed.startswith((f"{written}.", f"{written}+"))


def find_memcache_install(meta: MetaSettings, inventory: Inventory) -> MemcacheInstall | None:
    """Returns the host's MemCache that the settings name, else the first that works, else the first broken one.

    For a MetaService in a container, the named runtime and interpreter are ignored, and any wheel counts.

    Returns ``None`` if the inventory lacks the named installation, or has none at all.
    """
    # For a container the settings name what is in the image. The host's MemCache is then only for engines.
    in_container = meta.runner == "docker"
    runtime = "wheel" if in_container else meta.runtime
    wanted = [i for i in inventory.memcache if i.runtime == runtime]
    if runtime == "binary":
        return next((i for i in wanted if i.home == meta.home), None)
    if meta.python and not in_container:
        return next((i for i in wanted if i.python == meta.python), None)
    usable = [i for i in wanted if i.problem is None]
    if usable:
        return usable[0]
    return wanted[0] if wanted else None


def find_start_environment(
    settings: Settings, unit: UnitSettings, inventory: Inventory | None
) -> StartEnvironment:
    """Returns the inventory's record of the environment in which this engine or MemCache starts.

    If the inventory has none, the result has only the identifying fields from the settings.
    """
    wanted = StartEnvironment(user=unit.user)
    if isinstance(unit, EngineSettings) and unit.cann_home:
        wanted = StartEnvironment(user=unit.user, cann_home=normalize_cann_home(unit.cann_home))
    if unit.runner == "docker":
        python = unit.python or settings.meta.python or IMAGE_PYTHON
        wanted = StartEnvironment(image=unit.image or "", python=python, user=unit.user, mounts=unit.mounts)
    if inventory is not None:
        for environment in inventory.environments:
            if environment.full_key == wanted.full_key:
                return environment
    return wanted


def memcache_env(
    toolchain: Toolchain,
    series: Series,
    protocol: str,
    ascend: Mapping[str, str],
    install: MemcacheInstall | None,
) -> dict[str, str]:
    """Returns the variables that MemCache needs in any process.

    They are its library paths, those of the series, and ``ascend`` (from ``ascend_env``) or the emulated driver's.
    """
    libraries = (
        {"LD_LIBRARY_PATH": ":".join(install.library_dirs)} if install and install.library_dirs else {}
    )
    if toolchain.emulation is not None and series == "emulated":
        return merge_env(toolchain.emulation.env, libraries, series_env(series, protocol))
    return merge_env(ascend, libraries, series_env(series, protocol))


def ascend_env(start: StartEnvironment, inventory: Inventory) -> dict[str, str]:
    """Returns the driver's library path and CANN's variables, as far as a unit lacks them where it starts."""
    ascend = IMAGE_ASCEND if start.image else inventory.ascend
    base = f"{ascend.driver_home}/driver/lib64"
    driver = {"LD_LIBRARY_PATH": f"{base}:{base}/common:{base}/driver"} if ascend.driver_home else {}
    has_answered = start.install is not None or start.cann_env
    cann_home = start.cann_home or ascend.cann_home
    if has_answered or cann_home is None:
        return merge_env(driver, start.cann_env)
    return merge_env(driver, usual_cann_env(cann_home, inventory.machine))


def normalize_cann_home(directory: str) -> str:
    """Returns the toolkit's home, also for the directory of its set_env.sh. Up to CANN 8.3, these two differ."""
    path = PurePosixPath(directory)
    return str(path / "latest" if path.name == "ascend-toolkit" else path)


def usual_cann_env(cann_home: str, machine: str) -> dict[str, str]:
    """Returns the variables that CANN's scripts usually export, for where the scripts could not be run.

    ATB is the build for the C++11 ABI, which torch wheels have since 2.6.
    """
    tbe = f"{cann_home}/opp/built-in/op_impl/ai_core/tbe"
    atb_home = f"{ascend_root(cann_home)}/nnal/atb/latest/atb/cxx_abi_1"
    libraries = (
        f"{atb_home}/lib",
        f"{cann_home}/lib64",
        f"{cann_home}/lib64/plugin/opskernel",
        f"{cann_home}/lib64/plugin/nnengine",
        f"{tbe}/op_tiling/lib/linux/{machine}",
    )
    return {
        "ASCEND_TOOLKIT_HOME": cann_home,
        "ASCEND_HOME_PATH": cann_home,
        "ASCEND_AICPU_PATH": cann_home,
        "ASCEND_OPP_PATH": f"{cann_home}/opp",
        "TOOLCHAIN_HOME": f"{cann_home}/toolkit",
        "ATB_HOME_PATH": atb_home,
        "LD_LIBRARY_PATH": ":".join(libraries),
        "PATH": f"{cann_home}/bin:{cann_home}/compiler/ccec_compiler/bin:{cann_home}/tools/ccec_compiler/bin",
        "PYTHONPATH": f"{cann_home}/python/site-packages:{tbe}",
    }


def ascend_root(cann_home: str) -> str:
    """Returns the directory that CANN was installed into, which also has ATB: usually ``/usr/local/Ascend``."""
    parent = PurePosixPath(cann_home).parent
    return str(parent.parent if parent.name == "ascend-toolkit" else parent)


def with_npu_env(env: Mapping[str, str], ascend: Mapping[str, str], python: str) -> dict[str, str]:
    """Returns ``env`` merged over ``ascend``, with the interpreter's directory on PATH.

    Engines start its programs by name.
    """
    merged = merge_env(ascend, env)
    programs = [str(PurePosixPath(python).parent)] if python.startswith("/") else []
    entries = dict.fromkeys([*programs, *filter(None, merged.get("PATH", "").split(":"))])
    # The system's directories come last, as after CANN's scripts.
    return merged | {"PATH": ":".join(sorted(entries, key=lambda entry: entry in UNIT_PATH.split(":")))}


def is_search_path(name: str) -> bool:
    """Returns whether the name ends in PATH or LD_PRELOAD. Only in such a variable is ``$NAME`` expanded."""
    return name.endswith(("PATH", "LD_PRELOAD"))


def split_references(env: Mapping[str, str]) -> tuple[dict[str, str], dict[str, str]]:
    """Splits the operator's variables into (plain ones, search paths that refer to other variables)."""
    referring = {n: v for n, v in env.items() if is_search_path(n) and _REFERENCE.search(v)}
    return {n: v for n, v in env.items() if n not in referring}, referring


def expand_references(
    env: Mapping[str, str], referring: Mapping[str, str], start: StartEnvironment
) -> tuple[dict[str, str], list[str]]:
    """Returns ``env`` with these search paths expanded as a shell would, and the entries that were left out.

    An entry is left out if it refers to a variable that is unset or empty.
    """
    result = dict(env)
    unknown = []
    for name, text in referring.items():
        values = merge_env(start.env, result)
        entries = []
        # Splits at the colons outside ${...}: "/opt/bin:${PATH:-}" has two entries.
        for entry in re.findall(r"(?:\$\{[^}]*\}|[^:])+", text):
            if all(values.get(reference[1] or reference[2]) for reference in _REFERENCE.finditer(entry)):
                entries += _substitute_variables(entry, values).split(":")
            else:
                unknown.append(f"{entry} in {name}")
        result = merge_env(result, {name: ":".join(dict.fromkeys(filter(None, entries)))})
    return {name: value for name, value in result.items() if value or name not in referring}, unknown


def with_operator_env(
    env: Mapping[str, str], written: Mapping[str, str], start: StartEnvironment
) -> tuple[dict[str, str], list[str]]:
    """Returns ``env`` plus the operator's expanded variables, and the entries left out for an unset reference."""
    plain, referring = split_references(written)
    return expand_references(merge_env(env, plain), referring, start)


def _substitute_variables(text: str, values: Mapping[str, str]) -> str:
    # expand_references has checked that values has every name.
    return _REFERENCE.sub(lambda reference: values[reference[1] or reference[2]], text)
