"""Builds the command that adds an extra or a plugin to this installation. kvtierd itself is on no package index."""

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
    """Returns whether this kvtierd comes from a .deb or an .rpm."""
    return sys.prefix == PACKAGE_PREFIX


def pip_command(*arguments: str) -> str:
    """Returns the shell command that installs these requirements where this kvtierd finds them.

    For a .deb or an .rpm, the command leaves out the requirements' dependencies.
    """
    if is_packaged():
        pip = [f"{PACKAGE_PREFIX}/bin/python", "-Im", "pip"]
        return shlex.join([*pip, "install", "--no-deps", "--upgrade", "--target", LOCAL_PLUGINS, *arguments])
    if importlib.util.find_spec("pip") is not None:
        return shlex.join([sys.executable, "-m", "pip", "install", *arguments])
    if _read_metadata_file("INSTALLER").strip() == "uv":
        return shlex.join(["uv", "pip", "install", "--python", sys.executable, *arguments])
    return shlex.join(["pip", "--python", sys.executable, "install", *arguments])


def install_hint(*extras: str, plugin: str = "") -> str:
    """Returns one command that adds these extras and one of kvtierd's own plugins, such as ``refengine``."""
    if is_packaged():
        if extras == ("stacks",):  # py-spy is in no package
            return pip_command(*_requirements_of_extras(extras))
        return package_hint(f"plugin-{plugin}" if plugin else "")
    origin = json.loads(_read_metadata_file("direct_url.json") or "{}")  # PEP 610
    url = origin.get("url", "")
    parts = urlsplit(url)
    path = Path(unquote(parts.path))
    source_is_gone = not url or (parts.scheme == "file" and not path.exists())
    url_may_hold_token = bool(parts.query)
    source_lacks_plugin = bool(plugin) and path.suffix == ".whl"
    if source_is_gone or url_may_hold_token or source_lacks_plugin:
        return _hint_without_source(extras, plugin)
    if "dir_info" in origin:
        return _directory_hint(path, extras, plugin, editable=bool(origin["dir_info"].get("editable")))
    if vcs := origin.get("vcs_info"):
        url = f"{vcs['vcs']}+{url}@{vcs['commit_id']}"
    return _url_hint(url, extras, plugin)


def _hint_without_source(extras: tuple[str, ...], plugin: str) -> str:
    """Returns the install command for when kvtierd's own source cannot be used again.

    Libraries come from the index, but a plugin needs a checkout.
    """
    requirements = _requirements_of_extras(extras)
    if requirements and not plugin:
        return pip_command(*requirements)
    arguments = [_with_extras(".", extras)]
    if plugin:
        arguments.append(f"./{_plugin_directory(plugin)}")
    return f"in a checkout of kvtierd: {pip_command(*arguments)}"


def _directory_hint(checkout: Path, extras: tuple[str, ...], plugin: str, *, editable: bool) -> str:
    """Returns the pip command that installs the extras and the plugin from a local directory."""
    arguments = ["--editable"] if editable else []
    arguments.append(_with_extras(str(checkout), extras))
    if plugin:
        arguments.append(str(checkout / _plugin_directory(plugin)))
    return pip_command(*arguments)


def _url_hint(url: str, extras: tuple[str, ...], plugin: str) -> str:
    """Returns the pip command that installs the extras and the plugin from an archive or a repository."""
    arguments = [f"{_with_extras('kvtierd', extras)} @ {url}"]
    if plugin:
        arguments.append(f"kvtierd-{plugin} @ {url}#subdirectory={_plugin_directory(plugin)}")
    return pip_command(*arguments)


def _with_extras(project: str, extras: tuple[str, ...]) -> str:
    return f"{project}[{','.join(extras)}]" if extras else project


def _plugin_directory(plugin: str) -> str:
    return f"plugins/kvtierd-{plugin}"


def package_hint(part: str, verb: str = "install") -> str:
    """Returns the apt or dnf command for kvtierd and its package ``kvtierd-PART``, as packaging/build.py names the files."""
    import platform

    machine = platform.machine()
    arch_by_package = {"kvtierd": machine}
    if part:
        arch_by_package[f"kvtierd-{part}"] = machine if part in {"memcache", "plugin-refengine"} else "noarch"
    packages = arch_by_package.items()
    if Path("/var/lib/dpkg/info/kvtierd.list").exists():
        debian = {"x86_64": "amd64", "aarch64": "arm64", "noarch": "all"}
        command = [f"apt {verb}", *(f"./{name}_*_{debian[arch]}.deb" for name, arch in packages)]
    else:
        command = [f"dnf {verb}", *(f"./{name}-[0-9]*.{arch}.rpm" for name, arch in packages)]
    return f"in the directory of the full packages (dist): {' '.join(command)}"


def _read_metadata_file(file: str) -> str:
    """Returns the text of a file in kvtierd's distribution metadata; "" if the file is missing."""
    try:
        return importlib.metadata.distribution("kvtierd").read_text(file) or ""
    except importlib.metadata.PackageNotFoundError:
        return ""


def _requirements_of_extras(extras: tuple[str, ...]) -> list[str]:
    """Returns the libraries that these extras require, with their version specifiers."""
    from email import message_from_string

    from packaging.requirements import Requirement

    requirements = map(
        Requirement, message_from_string(_read_metadata_file("METADATA")).get_all("Requires-Dist", [])
    )
    return [
        f"{requirement.name}{requirement.specifier}"
        for requirement in requirements
        if requirement.marker and any(requirement.marker.evaluate({"extra": extra}) for extra in extras)
    ]
