"""Converts the options of ``docker run`` to an engine's settings. Pure."""

import dataclasses
import posixpath
import re
from pathlib import PurePosixPath
from typing import Any, Final

from kvtierd.command_lines.docker import DockerLine, parse_mount
from kvtierd.plan.docker import A5_NETWORK_FILES, DRIVER_MOUNTS, NETWORK_FILES
from kvtierd.plan.runner.device_files import dies_in_docker_args

_SETTING_BY_OPTION: Final = {
    "shm-size": "shm_size",
    "ipc": "ipc",
    "runtime": "container_runtime",
    "cpuset-cpus": "cpus",
}
_DRIVER_PATHS: Final = (*DRIVER_MOUNTS, *NETWORK_FILES, *A5_NETWORK_FILES, "/usr/local/Ascend/driver")
_SHARED_DEVICE: Final = re.compile(r"/dev/(davinci_manager|devmm_svm|hisi_hdc)")
# Options that are read elsewhere, that kvtierd gives too, or that are about the terminal.
_IGNORED_OPTION: Final = re.compile(
    r"[ditq]+(=\w+)?|detach|interactive|tty|quiet|init|env|env-file|entrypoint|network|publish"
)
# kvtierd names, logs, restarts and removes the container itself, and docker refuses the others on the host's network.
_DROPPED_OPTION: Final = re.compile(
    r"name|rmi?|restart|replace|cidfile|workdir|log-driver|log-opt|a|attach|sig-proxy"
    r"|[ditPq]+(=\w+)?|publish-all|expose|link|ip6?|net(work)?-alias|mac-address"
)

_STARTS_FROM_IMAGE: Final = (
    "it starts from the image, without what was installed or edited inside the old container; to keep that, run"
    " docker commit CONTAINER NEW_IMAGE, and write that image wherever the settings name the old one"
)

_RELATIVE_SOURCES: Final = {
    "volume": re.compile(r"(?P<key>^)(?P<path>\.[^:]*)"),
    "mount": re.compile(r"(?P<key>(^|,)(source|src)=)(?P<path>\.[^,]*)"),
}


def container_settings(line: DockerLine, remarks: list[str]) -> dict[str, Any]:
    """Returns the ``[[engine]]`` settings for a container, and adds what is lost or changed to ``remarks``.

    Variables, published ports, terminal options, and the Ascend driver's devices and mounts are left out without a
    remark. Unknown options go to ``docker_args``. Raises ``ValueError`` for a mount with a relative source.
    """
    settings: dict[str, Any] = {"runner": "docker", "image": line.image}
    lists: dict[str, list[str]] = {"mounts": [], "extra_devices": [], "docker_args": []}
    remarks.append(_STARTS_FROM_IMAGE)
    dropped = []
    for name, value in line.options:
        if name in _SETTING_BY_OPTION:
            settings[_SETTING_BY_OPTION[name]] = value
        elif name == "privileged":
            settings[name] = value == "true"
        elif name == "device":
            if not dies_in_docker_args([value]) and not _SHARED_DEVICE.match(value):
                lists["extra_devices"].append(value)
        elif name in {"volume", "mount"}:
            _add_mount(name, value, lists)
            dropped += _dropped_mount_options(name, value)
        elif name == "compose-key":
            remarks.append(f"the compose key {value} is left out")
        elif not _IGNORED_OPTION.fullmatch(name):
            option = f"{'--' if len(name) > 1 else '-'}{name}"
            if name == "sysctl" and value.startswith("net."):  # these belong to a network of its own
                dropped.append(f"{option} {value}")
            elif _DROPPED_OPTION.fullmatch(name):
                dropped.append("-P" if "P" in name else option)
            else:
                lists["docker_args"].append(f"{option}={value}")
    if dropped:
        remarks.append(f"not taken over from its container: {', '.join(dict.fromkeys(dropped))}")
    if line.value("user").partition(":")[0] not in {"", "0", "root"}:
        remarks.append(
            f"in its container it stays user {line.value('user')}, but its home and key files belong to the user of"
            " [[engine]]; set that to an account with the same uid that may run docker"
        )
    if line.network != "host":
        remarks.append(
            f"its container gets the host's network in place of {line.network}: the pool needs that"
        )
    if "shm_size" not in settings and settings.get("ipc") != "host":
        remarks.append(
            "its container's /dev/shm gets kvtierd's default size: the workers exchange data there"
        )
    if line.values("entrypoint"):
        lists["docker_args"].append("--entrypoint=")  # the old one was a part of the command
    return settings | {key: values for key, values in lists.items() if values}


def resolve_mounts(line: DockerLine, directory: str) -> DockerLine:
    """Returns the line with the relative sources of its mounts made absolute.

    The line is unchanged if ``directory`` is unknown (""), relative, or contains a colon or comma.
    """
    has_separator = re.search("[:,]", directory)  # it would split the option's value
    if not directory.startswith("/") or has_separator:
        return line

    def resolve_source(match: re.Match[str]) -> str:
        return match["key"] + posixpath.normpath(posixpath.join(directory, match["path"]))

    options = []
    for name, value in line.options:
        pattern = _RELATIVE_SOURCES.get(name)
        options.append((name, pattern.sub(resolve_source, value) if pattern else value))
    return dataclasses.replace(line, options=tuple(options))


def container_dies(line: DockerLine, env: dict[str, str]) -> list[int] | None:
    """Returns the driver's numbers of the container's dies, in the order of their numbers inside.

    Both ``--device`` and ``ASCEND_VISIBLE_DEVICES`` in ``env`` name dies. ``None`` means no limit: the container is
    privileged or names no die.
    """
    for_runtime = f"ASCEND_VISIBLE_DEVICES={env.get('ASCEND_VISIBLE_DEVICES', '')}"
    dies = dies_in_docker_args([*line.values("device"), for_runtime])
    return None if line.value("privileged") == "true" or not dies else sorted(dies)


def find_published_address(line: DockerLine, port: int) -> tuple[str, int] | None:
    """Returns the host's address and port under which a container's port is published.

    Returns ``None`` if it is not published under one fixed number, or the container uses the host's network.
    """
    for value in line.values("publish") if line.network != "host" else ():
        # 9000:8000, 127.0.0.1:9000:8000/tcp or [::1]:9000:8000
        if match := re.fullmatch(rf"(?:\[?(.*?)\]?:)?(\d{{1,5}}):{re.escape(str(port))}(?:/tcp)?", value):
            return match[1] or "0.0.0.0", int(match[2])
    return None


def port_remarks(line: DockerLine, port: int) -> list[str]:
    """Returns remarks on how the move to the host's network affects the engine's port and other published ports."""
    if line.network == "host":
        return []
    remarks = []
    others = line.values("publish")
    own = [value for value in others if find_published_address(DockerLine((("publish", value),), ""), port)]
    if own:
        others.remove(own[0])
    else:
        remarks.append(
            f"its port {port} was not published under one fixed number, so it listens on the host's 127.0.0.1;"
            " to open it to a network, write the host's address there as host. A proxy in a container must be"
            f" repointed: give it the host's network, and 127.0.0.1:{port} as the engine's address"
        )
    if others:
        remarks.append(f"not taken over: the published ports {', '.join(others)}")
    return remarks


def _dropped_mount_options(name: str, value: str) -> list[str]:
    """Returns one phrase that names a bind mount's lost options, if any: ``mounts`` supports only ``ro``."""
    source, target, mode = _split_mount(name, value)
    fields = (value if name == "mount" else mode).split(",")
    kept = {"", "ro", "rw", "readonly", "type", "source", "src", "target", "destination", "dst"}
    lost = [field for field in fields if field.partition("=")[0] not in kept]
    return [f"{','.join(lost)} of the mount {target}"] if lost and source.startswith("/") else []


def _split_mount(name: str, value: str) -> tuple[str, ...]:
    """Returns the source, target and mode in the value of ``--volume`` or ``--mount``."""
    # A volume is SOURCE:TARGET:MODE; missing parts become "".
    return parse_mount(value) if name == "mount" else (*value.split(":"), "", "")[:3]


def _add_mount(name: str, value: str, lists: dict[str, list[str]]) -> None:
    """Appends a bind mount to ``lists["mounts"]``, and any other mount to ``lists["docker_args"]``.

    Skips bind mounts of the Ascend driver's paths. Raises ``ValueError`` for a relative source.
    """
    source, target, mode = _split_mount(name, value)
    if source.startswith((".", "~")):
        raise ValueError(
            f"the mount {value} is relative to a directory that is not known; write its absolute path"
        )
    if not (source.startswith("/") and target):
        lists["docker_args"].append(f"--{name}={value}")
    elif not any(PurePosixPath(target).is_relative_to(driver_path) for driver_path in _DRIVER_PATHS):
        read_only = ":ro" if "ro" in mode.split(",") else ""
        lists["mounts"].append(f"{posixpath.normpath(source)}:{posixpath.normpath(target)}{read_only}")
