"""Converts the options of ``docker run`` to an engine's settings. Pure."""

from __future__ import annotations

import posixpath
import re
from pathlib import PurePosixPath
from typing import Any, Final

from kvtierd.command_lines.docker import DockerLine, mount_fields
from kvtierd.plan.device_files import dies_given_by
from kvtierd.plan.docker import A5_NETWORK_FILES, DRIVER_MOUNTS, NETWORK_FILES

_SETTINGS: Final = {"shm-size": "shm_size", "ipc": "ipc", "runtime": "container_runtime"}
_OF_THE_DRIVER: Final = (*DRIVER_MOUNTS, *NETWORK_FILES, *A5_NETWORK_FILES, "/usr/local/Ascend/driver")
_SHARED_DEVICE: Final = re.compile(r"/dev/(davinci_manager|devmm_svm|hisi_hdc)")
# Options that need no word: kvtierd does the same, or they are about the terminal.
_SILENT: Final = re.compile(
    r"[ditPq]+(=\w+)?|detach|interactive|tty|rm|init|name|env|env-file|workdir|entrypoint|publish|log-driver|log-opt|quiet"
)


def container_settings(line: DockerLine, remarks: list[str]) -> dict[str, Any]:
    """The keys of ``[[engine]]`` for this container. What is left out is added to ``remarks``."""
    settings: dict[str, Any] = {"runner": "docker", "image": line.image}
    lists: dict[str, list[str]] = {"mounts": [], "extra_devices": [], "docker_args": []}
    for name, value in line.options:
        if name in _SETTINGS:
            settings[_SETTINGS[name]] = value
        elif name == "privileged":
            settings[name] = value == "true"
        elif name == "device":
            if not dies_given_by([value]) and not _SHARED_DEVICE.match(value):
                lists["extra_devices"].append(value)
        elif name in {"volume", "mount"}:
            _add_mount(name, value, lists)
        elif name == "restart":
            remarks.append(
                "docker restarts the old container by itself: remove it, or it takes the cards at the next boot"
            )
        elif name == "compose-key":
            remarks.append(f"the compose key {value} is left out")
        elif name != "network" and not _SILENT.fullmatch(name):
            lists["docker_args"].append(f"{'--' if len(name) > 1 else '-'}{name}={value}")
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


def container_dies(line: DockerLine, env: dict[str, str]) -> list[int] | None:
    """The driver's numbers of the dies in the container, in the order of their numbers there. ``None``: it has all."""
    for_runtime = f"ASCEND_VISIBLE_DEVICES={env.get('ASCEND_VISIBLE_DEVICES', '')}"
    dies = dies_given_by([*line.values("device"), for_runtime])
    return None if line.value("privileged") == "true" or not dies else sorted(dies)


def published(line: DockerLine, port: int) -> tuple[str, int] | None:
    """The host's address and port for a port of a container that has a network of its own."""
    for value in line.values("publish") if line.network != "host" else ():
        # 9000:8000, 127.0.0.1:9000:8000/tcp or [::1]:9000:8000
        if match := re.fullmatch(rf"(?:\[?(.*?)\]?:)?(\d{{1,5}}):{port}(?:/tcp)?", value):
            return match[1] or "0.0.0.0", int(match[2])
    return None


def _add_mount(name: str, value: str, lists: dict[str, list[str]]) -> None:
    # A volume is SOURCE:TARGET:MODE; missing parts become "".
    source, target, mode = mount_fields(value) if name == "mount" else (*value.split(":"), "", "")[:3]
    if source.startswith("."):
        raise ValueError(
            f"the mount {value} is relative to a directory that is not known; write its absolute path"
        )
    if not (source.startswith("/") and target):
        lists["docker_args"].append(f"--{name}={value}")
    elif not any(PurePosixPath(target).is_relative_to(driver_path) for driver_path in _OF_THE_DRIVER):
        read_only = ":ro" if "ro" in mode.split(",") else ""
        lists["mounts"].append(f"{posixpath.normpath(source)}:{posixpath.normpath(target)}{read_only}")
