"""Brings one of this package's guards to an engine that cannot see kvtierd, as a general plugin of vLLM."""

from collections.abc import Mapping
from importlib import resources
from typing import Final

from kvtierd.plugin_api import FileSpec, entry_point_files, merge_env

_ALLOWED_PLUGINS: Final = "VLLM_PLUGINS"  # if it is set, vLLM loads no others


class GeneralPlugin:
    """A package of ours, under the name that it has in the engine.

    Make it at import: a daemon whose packages are being upgraded must not plan with the next release's files, since it
    would take them for a change by the operator.
    """

    def __init__(self, name: str, package: str) -> None:
        self._name = name
        self._sources = {
            file.name: file.read_text(encoding="utf-8")
            for file in resources.files(package).iterdir()
            if file.name.endswith(".py")
        }

    def list_files(self, directory: str) -> tuple[FileSpec, ...]:
        """Returns a copy of it with the metadata of an installed package."""
        as_module = entry_point_files(directory, self._name, "", group="vllm.general_plugins")
        metadata = [file for file in as_module if ".dist-info/" in file.path]
        modules = [
            FileSpec(path=f"{directory}/{self._name}/{name}", content=text)
            for name, text in sorted(self._sources.items())
        ]
        return (*modules, *metadata)

    def add_to_env(self, env: Mapping[str, str], directory: str) -> dict[str, str]:
        """Returns the environment with which vLLM finds that copy and may load it."""
        merged = merge_env(env, {"PYTHONPATH": directory})
        if _ALLOWED_PLUGINS in merged:
            names = [*filter(None, merged[_ALLOWED_PLUGINS].split(",")), self._name]
            merged[_ALLOWED_PLUGINS] = ",".join(dict.fromkeys(names))
        return merged
