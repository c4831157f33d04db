"""Builds the command that adds an extra or a plugin to this installation. kvtierd itself is on no package index."""

from __future__ import annotations

import importlib.metadata
import importlib.util
import json
import shlex
import sys
from pathlib import Path
from typing import Final
from urllib.parse import unquote, urlsplit

PACKAGE_PREFIX: Final = "/usr/lib/kvtierd"
LOCAL_PLUGINS: Final = "/usr/local/lib/kvtierd/plugins"


def is_packaged() -> bool:
    """Whether this kvtierd comes from a .deb or an .rpm."""
    return sys.prefix == PACKAGE_PREFIX


def pip_command(*arguments: str) -> str:
    """The shell command that installs these requirements where this kvtierd finds them."""
    if is_packaged():
        pip = [f"{PACKAGE_PREFIX}/bin/python", "-Im", "pip"]
        return shlex.join([*pip, "install", "--no-deps", "--upgrade", "--target", LOCAL_PLUGINS, *arguments])
    if importlib.util.find_spec("pip") is not None:
        return shlex.join([sys.executable, "-m", "pip", "install", *arguments])
    if _metadata("INSTALLER").strip() == "uv":
        return shlex.join(["uv", "pip", "install", "--python", sys.executable, *arguments])
    return shlex.join(["pip", "--python", sys.executable, "install", *arguments])


def install_hint(*extras: str, plugin: str = "") -> str:
    """One command that adds these extras and one of kvtierd's own plugins, such as ``refengine``."""
    if is_packaged():
        if extras == ("stacks",):  # py-spy is in no package
            return pip_command(*_requirements(extras))
        return _package_hint(extras, plugin)
    origin = json.loads(_metadata("direct_url.json") or "{}")  # PEP 610
    url = origin.get("url", "")
    parts = urlsplit(url)
    path = Path(unquote(parts.path))
    extras_suffix = f"[{','.join(extras)}]"
    subdirectory = f"plugins/kvtierd-{plugin}"
    # A query may hold a token, and a wheel holds no plugins.
    source_is_gone = not url or (parts.scheme == "file" and not path.exists())
    if source_is_gone or parts.query or (plugin and path.suffix == ".whl"):
        requirements = _requirements(extras)
        if requirements and not plugin:
            return pip_command(*requirements)
        command = pip_command(f".{extras_suffix}", *([f"./{subdirectory}"] if plugin else []))
        return f"in a checkout of kvtierd: {command}"
    if "dir_info" in origin:
        editable = ["--editable"] if origin["dir_info"].get("editable") else []
        return pip_command(
            *editable, f"{path}{extras_suffix}", *([str(path / subdirectory)] if plugin else [])
        )
    if vcs := origin.get("vcs_info"):
        url = f"{vcs['vcs']}+{url}@{vcs['commit_id']}"
    plugins = [f"kvtierd-{plugin} @ {url}#subdirectory={subdirectory}"] if plugin else []
    return pip_command(f"kvtierd{extras_suffix} @ {url}", *plugins)


def _package_hint(extras: tuple[str, ...], plugin: str) -> str:
    import platform

    machine = platform.machine()
    names = {} if extras == ("gateway",) else {"kvtierd": machine}
    if "gateway" in extras:
        names["kvtierd-gateway"] = machine
    if plugin:
        names[f"kvtierd-plugin-{plugin}"] = machine if plugin == "refengine" else "noarch"
    if Path("/var/lib/dpkg/info/kvtierd.list").exists():
        debian = {"x86_64": "amd64", "aarch64": "arm64", "noarch": "all"}
        command = ["apt install", *(f"./{name}_*_{debian[arch]}.deb" for name, arch in names.items())]
    else:
        command = ["dnf install", *(f"./{name}-[0-9]*.{arch}.rpm" for name, arch in names.items())]
    return f"in the directory of the full packages (dist): {' '.join(command)}"


def _metadata(file: str) -> str:
    try:
        return importlib.metadata.distribution("kvtierd").read_text(file) or ""
    except importlib.metadata.PackageNotFoundError:
        return ""


def _requirements(extras: tuple[str, ...]) -> list[str]:
    """The libraries that these extras stand for."""
    from email import message_from_string

    from packaging.requirements import Requirement

    requirements = map(Requirement, message_from_string(_metadata("METADATA")).get_all("Requires-Dist", []))
    return [
        f"{requirement.name}{requirement.specifier}"
        for requirement in requirements
        if requirement.marker and any(requirement.marker.evaluate({"extra": extra}) for extra in extras)
    ]
