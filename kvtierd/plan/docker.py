"""Builds the docker command line of a unit. No shell is used.

A planned command has some variables with their values. ``hide_variables`` takes them out of what is executed.

The container is the one of the vLLM Ascend practice guide: host network, the cards' devices, the driver's tools and
libraries from the host. The directory of MemCache's files is mounted as a directory, so that a file replaced in it is
seen inside; a single mounted file would keep its old content.
"""

import json
from collections.abc import Iterable, Mapping, Sequence
from itertools import pairwise
from pathlib import PurePosixPath
from typing import Final

from kvtierd.base.docker_variables import CONTAINER_ONLY, ENV_OPTIONS_VARIABLE, split_off_env_options
from kvtierd.plan.inventory import AscendInstall, Npu
from kvtierd.plan.model import NO_RESOURCES, Resources, UnitSpec
from kvtierd.plan.runner.device_files import (
    die_device_names,
    dies_in_docker_args,
    driver_numbers,
    shared_devices,
)
from kvtierd.plan.runner.toolchain import UNIT_PATH, Toolchain
from kvtierd.settings import EngineSettings
from kvtierd.settings.section import RunnerSettings

DRIVER_MOUNTS = (
    "/usr/local/dcmi",
    "/usr/local/bin/npu-smi",
    "/usr/local/sbin/npu-smi",
    "/etc/ascend_install.info",
)
DRIVER_PARTS = ("driver/lib64", "driver/tools/hccn_tool", "driver/version.info")  # below the driver's home
NETWORK_FILES = ("/etc/hccn.conf",)
A5_NETWORK_FILES = ("/etc/hccl_rootinfo.json", "/etc/hixlep", "/lib/route.conf", "/usr/bin/urma_admin")
MEMFABRIC_LOGS: Final = "/var/log/memfabric_hybrid"  # whatever MemCache's log path is
IMAGE_CANN_HOME: Final = "/usr/local/Ascend/ascend-toolkit/latest"  # in vllm-ascend's container images
IMAGE_DRIVER_HOME: Final = "/usr/local/Ascend"
IMAGE_ASCEND: Final = AscendInstall(driver_home=IMAGE_DRIVER_HOME, cann_home=IMAGE_CANN_HOME)
IMAGE_PYTHON: Final = "python3"  # by the image's own PATH

_VISIBLE_DEVICES: Final = "ASCEND_RT_VISIBLE_DEVICES"
_WRAPPER: Final = "kvtierd.engines.docker_run"
# Those of the operator's docker_args that query_argv passes on, besides the variables.
_QUERY_OPTIONS: Final = frozenset(
    {"--entrypoint", "--user", "-u", "--security-opt", "--workdir", "-w", "--env-file"}
)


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
    ascend: AscendInstall = IMAGE_ASCEND,
    disks: Iterable[str] = (),
    model: str = "",
    inputs: Iterable[str] = (),
    directories: Iterable[str] = (),
    read_only: Iterable[str] = (),
    workdir: str | None = None,
    shm_size: str | None = None,
    stop_seconds: float = 20.0,
    stop_signal: str = "SIGTERM",
    resources: Resources = NO_RESOURCES,
) -> tuple[str, ...]:
    """Returns the command line that runs ``command`` in a container, through kvtierd's docker wrapper.

    Args:
        toolchain: for the wrapper that removes a leftover container and stops this one gracefully.
        settings: the image, and what the operator wants of the container.
        name: the container's name; the unit's id.
        command: what runs inside.
        env: its environment. Give the unit ``docker_client_env`` of it: docker takes most values from there.
        devices: logical NPU numbers.
        npus: the host's dies, for the device file of each number.
        series: the hardware, for the devices and files that all dies share.
        ascend: where the host has its driver.
        disks: block devices that the unit owns.
        model: an engine's model; mounted read-only if it is a path of the host.
        inputs: further paths that it reads; mounted like the model.
        directories: kvtierd's own directories that must be seen inside under the same path.
        read_only: the same, and the container may not write to them.
        workdir: its working directory. MemFabric's logs are kept beside it, in WORKDIR.memfabric.
        shm_size: of the container's /dev/shm; ``None``: docker's default.
        stop_seconds: the timeout of ``docker stop``.
        stop_signal: what ``docker stop`` sends.
        resources: CPU and memory limits; docker cannot set a priority.
    """
    cards = () if toolchain.emulation else die_device_names(devices, npus)
    volumes = [f"{path}:{path}" for path in directories]
    volumes += [f"{path}:{path}:ro" for path in read_only]
    if toolchain.emulation:
        volumes += toolchain.emulation.mounts
    volumes = _merge_mappings(volumes, settings.mounts)
    optional = driver_mounts(ascend, series) if cards else []
    optional += _input_mounts((model, *inputs))
    if workdir:
        optional.append(f"{workdir}.memfabric:{MEMFABRIC_LOGS}")
    set_by_operator = {option for option, _ in _split_by_option(operator_options(settings))}
    # Each option of the wrapper must have exactly one value: wrapper_options reads them back in pairs.
    wrapper_args = ["--name", name, "--stop-seconds", f"{stop_seconds:g}"]
    if cards and isinstance(settings, EngineSettings) and "LD_PRELOAD" not in env:
        wrapper_args += ["--preload-of", "bash"]
    # As process 1 a program ignores SIGTERM until it has a handler. The timeout is for a stop by docker's daemon.
    options = ["--name", name, "--init", f"--stop-timeout={int(stop_seconds)}"]
    if shm_size and settings.ipc != "host":  # podman refuses a size for the host's /dev/shm
        options.append(f"--shm-size={shm_size}")
    if set_by_operator.isdisjoint({"--net", "--network"}):
        options.append("--net=host")
    if "--log-driver" not in set_by_operator:
        options += ["--log-driver=json-file", "--log-opt=max-size=10m", "--log-opt=max-file=2"]
    if stop_signal != "SIGTERM":
        options.append(f"--stop-signal={stop_signal}")
    if workdir:
        options.append(f"--workdir={workdir}")
    if cards:
        # Memory that is registered with a card is locked, and docker's daemon passes on a limit of 8 MiB.
        options += ["--ulimit", "memlock=-1"]
    device_names = (*cards, *shared_devices(series)) if cards else ()
    files = [f"/dev/{device_name}" for device_name in device_names]
    for device in _merge_mappings(files, (*settings.extra_devices, *disks)):
        options += ["--device", device]
    if resources.cpus:
        options.append(f"--cpuset-cpus={resources.cpus}")
    if resources.memory_max_bytes is not None:
        options.append(f"--memory={resources.memory_max_bytes}b")
    argv = _wrapper_argv(toolchain, wrapper_args, options, volumes, optional)
    argv += _env_options(env)
    argv += operator_options(settings)
    return (*argv, "--", settings.image or "", *command)


def _input_mounts(inputs: Iterable[str]) -> list[str]:
    """Returns read-only mounts for the absolute paths among ``inputs``. A path below another of them gets none."""
    paths = dict.fromkeys(PurePosixPath(path) for source in inputs for path in _model_paths(source))
    outermost = [path for path in paths if paths.keys().isdisjoint(path.parents)]
    return [f"{path}:{path}:ro" for path in outermost]


def query_argv(
    toolchain: Toolchain,
    settings: RunnerSettings,
    *,
    command: Sequence[str],
    env: Mapping[str, str],
    ascend: AscendInstall | None,
    deadline_seconds: float,
) -> tuple[str, ...]:
    """Returns the argv that runs a short ``command`` in a unit's image, with its entrypoint and driver libraries.

    The container has no network and no cards, and is killed after ``deadline_seconds``. Without ``ascend`` it
    has no driver either, like the MetaService's. Run it with ``docker_client_env``, through ``hide_variables``.
    """
    wrapper_args = ["--stop-seconds", "0", "--deadline-seconds", f"{deadline_seconds:g}"]
    options = ["--rm", "--init", "--net=none", *_env_options(env)]
    other_options, env_options = split_off_env_options(settings.docker_args)
    for option, words in _split_by_option(other_options):
        if option in _QUERY_OPTIONS:
            options += words
    options += env_options
    options.append("--env=ASCEND_VISIBLE_DEVICES=")  # Ascend's container runtime would hand out these cards
    driver = driver_mounts(ascend) if ascend else []
    wrapped = _wrapper_argv(toolchain, wrapper_args, options, _merge_mappings((), settings.mounts), driver)
    return (*wrapped, "--", settings.image or "", *command)


def _wrapper_argv(
    toolchain: Toolchain,
    wrapper_args: Sequence[str],
    options: Sequence[str],
    volumes: Sequence[str],
    optional: Sequence[str],
) -> list[str]:
    """Returns the wrapper's command with its arguments, followed by docker's ``run`` with options and mounts.

    An ``optional`` mount is made only if the host has its source, and not if it is below one of the ``volumes``.
    """
    uncovered = [
        m for m in optional if not any(_mount_target(m).is_relative_to(_mount_target(v)) for v in volumes)
    ]
    argv = [toolchain.python, "-P", "-m", _WRAPPER, *wrapper_args, "--owner", toolchain.runtime_dir]
    if toolchain.docker:
        argv += ["--docker", toolchain.docker]
    for mount in uncovered:
        source, _, _ = mount.partition(":")
        argv += ["--if-present", source]
    argv += ["--", "run", *options]
    for mount in (*uncovered, *volumes):
        argv += ["-v", mount]
    return argv


def driver_mounts(ascend: AscendInstall, series: str | None = None) -> list[str]:
    """Returns the ``source:target:ro`` mounts of the host's driver. Hosts differ in which sources they have.

    A driver in another place than the default appears in both: images look in the default one, and
    /etc/ascend_install.info names the other.
    """
    home = ascend.driver_home or IMAGE_DRIVER_HOME
    parts = list(DRIVER_PARTS)
    files = [*DRIVER_MOUNTS, *NETWORK_FILES]
    if series == "A5":
        parts.append("driver/topo")
        files += A5_NETWORK_FILES
    homes = dict.fromkeys((home, IMAGE_DRIVER_HOME))
    mounts = [f"{home}/{part}:{inside}/{part}:ro" for inside in homes for part in parts]
    return [*mounts, *(f"{path}:{path}:ro" for path in files)]


def docker_client_env(toolchain: Toolchain, env: Mapping[str, str]) -> dict[str, str]:
    """Returns the environment of the wrapper and docker's client, which passes variables on by name.

    Variables that would change how those two work, such as PATH and LD_*, are not taken from ``env``.
    """
    return toolchain.base_env | {name: env[name] for name in env if not CONTAINER_ONLY.fullmatch(name)}


def _env_options(env: Mapping[str, str]) -> list[str]:
    """Returns docker's options that give the container these variables, most of them by name only.

    PATH, HOME, LD_* and the like are passed with their values. PATH loses the system's directories.
    """
    options = []
    for name, value in sorted(env.items()):
        if name == "PATH":
            # The wrapper adds the image's PATH behind ours, so the system's directories would hide the image's python.
            path = ":".join(entry for entry in value.split(":") if entry not in UNIT_PATH.split(":"))
            if path:
                options.append(f"--env=PATH={path}")
        elif CONTAINER_ONLY.fullmatch(name):
            options.append(f"--env={name}={value}")
        else:
            options += ["-e", name]
    return options


def _split_by_option(words: Sequence[str]) -> list[tuple[str, Sequence[str]]]:
    """Splits arguments of ``docker run`` into the name of each option and its one or two words."""
    starts = [at for at, word in enumerate(words) if word.startswith("-")]
    return [(words[at].partition("=")[0], words[at:end]) for at, end in pairwise([*starts, len(words)])]


def operator_options(settings: RunnerSettings) -> tuple[str, ...]:
    """Returns the options of ``docker run`` that the settings ask for. They come last, so that they win."""
    values = {"--ipc": settings.ipc, "--runtime": settings.container_runtime}
    return (
        *(["--privileged"] if settings.privileged else []),
        *(f"{option}={value}" for option, value in values.items() if value),
        *settings.docker_args,
    )


def device_numbers_in_unit(
    settings: RunnerSettings, devices: Sequence[int], npus: Sequence[Npu]
) -> list[int]:
    """Returns a unit's numbers for these devices of the host; unchanged on the host or if privileged.

    The driver counts all dies of an unprivileged container from 0, also those that the unit does not use.
    """
    if settings.runner == "host" or settings.privileged:
        return list(devices)
    used = driver_numbers(devices, npus)
    in_container = sorted({*used, *_spare_dies(settings, devices, npus)})
    return [in_container.index(number) for number in used]


def _spare_dies(settings: RunnerSettings, devices: Sequence[int], npus: Sequence[Npu]) -> set[int]:
    """Returns the driver's numbers of the dies that the container has beside ``devices``."""
    given = dies_in_docker_args((*settings.extra_devices, *settings.docker_args))
    return given.difference(driver_numbers(devices, npus))


def _mount_target(mapping: str) -> PurePosixPath:
    """Returns the path in the container of a ``source[:target][:mode]`` mapping."""
    source, _, rest = mapping.partition(":")
    return PurePosixPath(rest.partition(":")[0] if rest.startswith("/") else source)


def _merge_mappings(defaults: Iterable[str], overrides: Iterable[str]) -> list[str]:
    """Joins both lists and keeps the last mapping of each target: docker refuses a repeated mount point."""
    return list({_mount_target(mapping): mapping for mapping in (*defaults, *overrides)}.values())


def _model_paths(model: str) -> tuple[str, ...]:
    """Returns the path to mount for a model; none for a hub's name or a path that ``-v`` cannot express.

    For a snapshot in Hugging Face's cache, the path is the model's whole directory there.
    """
    path = PurePosixPath(model)
    if not path.is_absolute() or not path.name or ":" in model:
        return ()
    # The files of a snapshot in Hugging Face's cache are links to ../../blobs.
    return (str(path.parents[1] if path.match("models--*/snapshots/*") else path),)


def container_env(
    env: Mapping[str, str], engine: EngineSettings, npus: Sequence[Npu], series: str
) -> dict[str, str]:
    """Returns ``env`` with ASCEND_RT_VISIBLE_DEVICES translated to the dies' numbers in the engine's container.

    The host's numbers would name other dies there, or none. Nothing changes if the numbers are the same inside, or if
    the variable does not list exactly the engine's devices. Otherwise the variable is left out where the engine has all
    dies in their order. On a 950 it is enough that they come first, since vllm-ascend takes its values for physical ids
    there.
    """
    result = dict(env)
    inside = device_numbers_in_unit(engine, engine.devices, npus)
    numbers_change = inside != list(engine.devices)
    has_host_numbers = env.get(_VISIBLE_DEVICES) == ",".join(map(str, engine.devices))
    if numbers_change and has_host_numbers:
        del result[_VISIBLE_DEVICES]
        come_first = inside == list(range(len(inside)))
        hides_spare_dies = series != "A5" and bool(_spare_dies(engine, engine.devices, npus))
        if hides_spare_dies or not come_first:
            result[_VISIBLE_DEVICES] = ",".join(map(str, inside))
    return result


def exec_argv(
    toolchain: Toolchain, *, name: str, command: Sequence[str], variables: Iterable[str] = ()
) -> tuple[str, ...]:
    """Returns the ``docker exec`` command line for a running container; ``variables`` are passed through."""
    argv = [toolchain.docker or "docker", "exec"]
    for variable in variables:
        argv += ["-e", variable]
    return (*argv, name, *command)


def wrapper_options(argv: Sequence[str]) -> dict[str, str]:
    """Returns the docker wrapper's options in a unit's command; empty without wrapper.

    The names keep their dashes. Of a repeated option, only the last value is kept.
    """
    if _WRAPPER not in argv:
        return {}
    words = argv[argv.index(_WRAPPER) + 1 :]
    if "--" in words:
        words = words[: words.index("--")]
    # Every option of the wrapper takes one value.
    return dict(zip(words[::2], words[1::2], strict=False))


def with_passed_variable(argv: tuple[str, ...], name: str) -> tuple[str, ...]:
    """Returns a unit's command, changed so that its container, if it has one, gets this variable of the unit."""
    if container_of(argv) is None:
        return argv
    after_run = argv.index("run", argv.index("--", argv.index(_WRAPPER))) + 1
    return (*argv[:after_run], "-e", name, *argv[after_run:])


def hide_variables(argv: Sequence[str], env: Mapping[str, str]) -> tuple[tuple[str, ...], dict[str, str]]:
    """Returns the command and environment to execute: the wrapper gets the container's variables in its environment.

    A command without the wrapper is unchanged. So is a stored one without ``--owner``: its options have no marked end.
    """
    if "--owner" not in wrapper_options(argv):
        return tuple(argv), dict(env)
    wrapper_end = argv.index("--", argv.index(_WRAPPER))
    run_end = _image_index(argv) - 1
    run, env_options = split_off_env_options(argv[wrapper_end:run_end])
    hidden = (*argv[:wrapper_end], "--env-options-from", ENV_OPTIONS_VARIABLE, *run, *argv[run_end:])
    return hidden, {**env, ENV_OPTIONS_VARIABLE: json.dumps(env_options)}


def with_hidden_variables(spec: UnitSpec) -> UnitSpec:
    """Returns the unit as ``hide_variables`` changes it. The digest stays."""
    argv, env = hide_variables(spec.argv, spec.env)
    return spec.model_copy(update={"argv": argv, "env": env, "planned_digest": spec.digest})


def image_of(argv: Sequence[str]) -> str:
    """Returns the image in a unit's command; "" if the unit runs in no container."""
    return argv[_image_index(argv)] if container_of(argv) else ""


def with_image(argv: tuple[str, ...], image: str) -> tuple[str, ...]:
    """Returns the command of a unit in a container with another image."""
    at = _image_index(argv)
    return (*argv[:at], image, *argv[at + 1 :])


def _image_index(argv: Sequence[str]) -> int:
    # ``docker_argv`` writes: WRAPPER OPTION... -- run OPTION... -- IMAGE COMMAND...
    run_at = argv.index("--", argv.index(_WRAPPER)) + 1
    return argv.index("--", run_at) + 1


def container_of(argv: Sequence[str]) -> tuple[str, str] | None:
    """Returns (container name, docker program) from a unit's command, or ``None`` if it runs in no container."""
    options = wrapper_options(argv)
    return (options["--name"], options.get("--docker", "docker")) if "--name" in options else None
