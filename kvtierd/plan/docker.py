"""Builds the docker command line of a unit. No shell is used, and no environment value appears in argv.

The container is the one of the vLLM Ascend practice guide: host network, the cards' devices, the driver's tools and
libraries from the host. The directory of MemCache's files is mounted as a directory, so that a file replaced in it is
seen inside; a single mounted file would keep its old content.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from pathlib import PurePosixPath
from typing import Final

from kvtierd.plan.device_files import die_devices, shared_devices
from kvtierd.plan.inventory import AscendInstall, Npu
from kvtierd.plan.model import NO_RESOURCES, Resources
from kvtierd.plan.toolchain import Toolchain
from kvtierd.settings.section import RunnerSettings

DRIVER_MOUNTS = (
    "/usr/local/dcmi",
    "/usr/local/Ascend/driver/tools/hccn_tool",
    "/usr/local/bin/npu-smi",
    "/usr/local/Ascend/driver/lib64/",
    "/usr/local/Ascend/driver/version.info",
    "/etc/ascend_install.info",
)
NETWORK_FILES = ("/etc/hccn.conf",)
A5_NETWORK_FILES = (
    "/etc/hccl_rootinfo.json",
    "/etc/hixlep",
    "/lib/route.conf",
    "/usr/bin/urma_admin",
    "/usr/local/Ascend/driver/topo",
)
IMAGE_CANN_HOME: Final = "/usr/local/Ascend/ascend-toolkit/latest"  # in vllm-ascend's container images
IMAGE_ASCEND: Final = AscendInstall(driver_home="/usr/local/Ascend", cann_home=IMAGE_CANN_HOME)
IMAGE_PYTHON: Final = "python3"  # by the image's own PATH

_VISIBLE_DEVICES: Final = "ASCEND_RT_VISIBLE_DEVICES"
_WRAPPER: Final = "kvtierd.engines.docker_run"


def docker_argv(
    toolchain: Toolchain,
    settings: RunnerSettings,
    *,
    name: str,
    command: Sequence[str],
    env: Mapping[str, str],
    devices: Iterable[int] = (),
    npus: Sequence[Npu] = (),
    series: str | None = None,
    disks: Iterable[str] = (),
    model: str = "",
    directories: Iterable[str] = (),
    read_only: Iterable[str] = (),
    shm_size: str | None = None,
    stop_seconds: float = 20.0,
    stop_signal: str = "SIGTERM",
    resources: Resources = NO_RESOURCES,
) -> tuple[str, ...]:
    """The command line that runs ``command`` in a container.

    Args:
        toolchain: for the wrapper that removes a leftover container and stops this one gracefully.
        settings: the image, and what the operator wants of the container.
        name: the container's name; the unit's id.
        command: what runs inside.
        env: its environment. Only the names go into argv; docker takes the values from its own environment.
        devices: logical NPU numbers.
        npus: the host's dies, for the device file of each number.
        series: the hardware, for the devices and files that all dies share.
        disks: block devices that the unit owns.
        model: an engine's model; mounted read-only if it is a path of the host.
        directories: kvtierd's own directories that must be seen inside under the same path.
        read_only: the same, and the container may not write to them.
        shm_size: of the container's /dev/shm; ``None``: docker's default.
        stop_seconds: the timeout of ``docker stop``.
        stop_signal: what ``docker stop`` sends.
        resources: CPU and memory limits; docker cannot set a priority.
    """
    program = ("--docker", toolchain.docker) if toolchain.docker else ()
    cards = die_devices(devices, npus)
    volumes = [f"{path}:{path}" for path in (*(DRIVER_MOUNTS if cards else ()), *directories)]
    volumes = _overridden([*volumes, *(f"{path}:{path}:ro" for path in read_only)], settings.mounts)
    network = (*NETWORK_FILES, *(A5_NETWORK_FILES if series == "A5" else ())) if cards else ()
    optional = [
        path
        for path in (*network, *_model_paths(model))
        if not any(PurePosixPath(path).is_relative_to(_target(volume)) for volume in volumes)
    ]
    conditions = [word for path in optional for word in ("--if-present", path)]
    if settings.ipc == "host":
        shm_size = None  # /dev/shm is the host's, and podman refuses a size for it
    argv = [
        toolchain.python, "-m", _WRAPPER, "--name", name, *program, "--stop-seconds", f"{stop_seconds:g}",
        *conditions, "--",
        "run", "--rm", "--name", name, *([f"--shm-size={shm_size}"] if shm_size else []), "--net=host",
    ]  # fmt: skip
    if stop_signal != "SIGTERM":
        argv.append(f"--stop-signal={stop_signal}")
    if cards:
        # Memory that is registered with a card is locked, and docker's daemon passes on a limit of 8 MiB.
        argv += ["--ulimit", "memlock=-1"]
    files = [f"/dev/{file}" for file in (*cards, *(shared_devices(series) if cards else ()))]
    for device in _overridden(files, (*settings.extra_devices, *disks)):
        argv += ["--device", device]
    for volume in (*volumes, *(f"{path}:{path}:ro" for path in optional)):
        argv += ["-v", volume]
    if resources.cpus:
        argv.append(f"--cpuset-cpus={resources.cpus}")
    if resources.memory_max_bytes is not None:
        argv.append(f"--memory={resources.memory_max_bytes}b")
    for variable in sorted(env):
        argv += ["-e", variable]
    return (*argv, *operator_options(settings), settings.image or "", *command)


def operator_options(settings: RunnerSettings) -> tuple[str, ...]:
    """The options of ``docker run`` that the operator asks for. They come last, so that they win."""
    named = {"--ipc": settings.ipc, "--runtime": settings.container_runtime}
    return (
        *(["--privileged"] if settings.privileged else []),
        *(f"{option}={value}" for option, value in named.items() if value),
        *settings.docker_args,
    )


def renumbers_dies(settings: RunnerSettings) -> bool:
    """Whether the driver numbers the unit's dies from 0. A privileged container has the host's numbers."""
    return settings.runner == "docker" and not settings.privileged


def _target(mapping: str) -> PurePosixPath:
    """Where ``source[:target][:mode]`` appears in the container."""
    source, _, rest = mapping.partition(":")
    return PurePosixPath(rest.partition(":")[0] if rest.startswith("/") else source)


def _overridden(defaults: Iterable[str], overrides: Iterable[str]) -> list[str]:
    """One mapping for each target, the last one: docker refuses a mount point that is named twice."""
    return list({_target(mapping): mapping for mapping in (*defaults, *overrides)}.values())


def _model_paths(model: str) -> tuple[str, ...]:
    """What to mount for a model: nothing for a hub's name, or for a path that ``-v`` cannot express."""
    path = PurePosixPath(model)
    if not path.is_absolute() or not path.name or ":" in model:
        return ()
    # The files of a snapshot in Hugging Face's cache are links to ../../blobs.
    return (str(path.parents[1] if path.match("models--*/snapshots/*") else path),)


def container_env(env: Mapping[str, str], devices: Sequence[int]) -> dict[str, str]:
    """An engine's environment for a container, in which the driver numbers the dies from 0.

    The host's numbers would name other dies there, or none. The variable is left out unless it gives an order:
    vllm-ascend on a 950 takes its values for physical ids.
    """
    result, ordered = dict(env), sorted(devices)
    inside = [ordered.index(device) for device in devices]
    if inside != list(devices) and env.get(_VISIBLE_DEVICES) == ",".join(map(str, devices)):
        del result[_VISIBLE_DEVICES]
        if ordered != list(devices):
            result[_VISIBLE_DEVICES] = ",".join(map(str, inside))
    return result


def exec_argv(
    toolchain: Toolchain, *, name: str, command: Sequence[str], variables: Iterable[str] = ()
) -> tuple[str, ...]:
    """The ``docker exec`` command line for a running container; ``variables`` are passed through."""
    argv = [toolchain.docker or "docker", "exec"]
    for variable in variables:
        argv += ["-e", variable]
    return (*argv, name, *command)


def container_of(argv: Sequence[str]) -> tuple[str, str] | None:
    """The container that a unit's command runs in: its name and the docker program; ``None``: it runs in none."""
    words = list(argv)
    if _WRAPPER not in words:
        return None
    own = words[words.index(_WRAPPER) + 1 :]
    own = own[: own.index("--")] if "--" in own else own
    options = dict(zip(own[::2], own[1::2], strict=False))
    return (options["--name"], options.get("--docker", "docker")) if "--name" in options else None
