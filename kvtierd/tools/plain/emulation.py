"""Gives the scripts of an emulated node what the emulation's launcher would, all within their directory."""

from collections.abc import Mapping
from pathlib import Path

from kvtierd.emulator import REDIRECT_LIBRARY
from kvtierd.emulator.launch import INSTALL_INFO_NAME, LOG_DIR_NAMES, redirected_paths
from kvtierd.emulator.memory import SHM
from kvtierd.plan.environment import merge_env
from kvtierd.plan.model import FileSpec
from kvtierd.plan.runner.toolchain import Emulation


def emulation_in_directory(emulation: Emulation, directory: str) -> Emulation:
    """Returns the emulation without its launcher, and with its root in the directory."""
    root = f"{directory}/emulation"
    home = _driver_home(emulation)
    mounts = (
        f"{home}:{home}:ro",
        f"{root}/{INSTALL_INFO_NAME}:/etc/{INSTALL_INFO_NAME}:ro",
        f"{root}/shm:{SHM}",
    )
    return Emulation(root=root, prefix=(), env=emulation.env, mounts=mounts)


def redirect_paths(env: Mapping[str, str], emulation: Emulation) -> dict[str, str]:
    """Returns the environment with the variables that move MemCache's fixed paths into the emulation's root."""
    root = Path(emulation.root)
    library = Path(_driver_home(emulation), REDIRECT_LIBRARY)
    # The library goes by its name, since the loader splits LD_PRELOAD at spaces.
    result = merge_env({"LD_LIBRARY_PATH": str(library.parent)}, env)
    result["LD_PRELOAD"] = ":".join(filter(None, (env.get("LD_PRELOAD"), library.name)))
    paths = redirected_paths(root) | {str(SHM): root / "shm"}
    for number, (fixed, actual) in enumerate(paths.items()):
        result[f"EMULATED_PATH_{number}"] = f"{fixed}={actual}"
    return result


def list_shared_directories(emulation: Emulation) -> list[str]:
    """Returns the directories that stand for /tmp, /dev/shm and /var/log, to which units of any user write."""
    names = ("shm", "hugepages", *(f"log/{name}" for name in LOG_DIR_NAMES))
    return [emulation.root, *(f"{emulation.root}/{name}" for name in names)]


def make_install_info(emulation: Emulation) -> FileSpec:
    content = f"Driver_Install_Path_Param={_driver_home(emulation)}\n"
    return FileSpec(path=f"{emulation.root}/{INSTALL_INFO_NAME}", content=content)


def _driver_home(emulation: Emulation) -> str:
    return emulation.env["ASCEND_HOME_PATH"]
