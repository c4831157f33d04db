"""Plans the plugins ``key_patch`` and ``copy_patch``, and brings them to the engine."""

from collections.abc import Mapping
from importlib import resources
from typing import Final

from kvtierd.plugin_api import (
    EngineContext,
    EngineLaunch,
    EnginePatch,
    FileSpec,
    entry_point_files,
    merge_env,
    version_of,
)
from kvtierd_sglang import copy_patch, key_patch
from kvtierd_sglang.flags import SglangOptions

_GROUP: Final = "sglang.srt.plugins"
_ALLOWED_PLUGINS: Final = "SGLANG_PLUGINS"  # unless it is empty, SGLang loads no others
KEY_PLUGIN_NAME: Final = "kvtierd_key_patch"
KEY_PATCH: Final = EnginePatch(
    name="key patch",
    marker_name=key_patch.MARKER_NAME,
    harm="every client can empty the engine's caches and the pool, and abort all requests",
)
# Read at import: after an upgrade, the files may no longer fit the code that this process has loaded.
_KEY_SOURCE: Final = resources.files("kvtierd_sglang").joinpath("key_patch.py").read_text(encoding="utf-8")
COPY_PLUGIN_NAME: Final = "kvtierd_copy_patch"
COPY_PATCH: Final = EnginePatch(
    name="copy patch",
    marker_name=copy_patch.REPORT_NAME,
    harm="a load or save that outlasts its lease can give wrong answers unnoticed",
    times_copies=True,
)
_COPY_SOURCES: Final = {
    file.name: file.read_text(encoding="utf-8")
    for file in resources.files(copy_patch).iterdir()
    if file.name.endswith(".py")
}


def may_expose_admin_key(context: EngineContext) -> bool:
    """Returns whether this SGLang answers /server_info with its admin key. An unknown version may."""
    return (version_of(context.version) or (0,)) < (1,)


def why_not_key_patch(context: EngineContext, options: SglangOptions) -> str | None:
    """Returns why the engine cannot get a drawn admin key through the key patch, or ``None``."""
    if not context.allows_patches:
        return "[node] patch_engines is off"
    if may_expose_admin_key(context):
        return "SGLang before 1.0 would show an admin key to its clients"
    if "grpc-port" in options.flags or context.env.get("SGLANG_GRPC_PORT"):
        return "SGLang takes no key with a gRPC port"
    return None


def key_patch_files(context: EngineContext) -> tuple[FileSpec, ...]:
    return entry_point_files(_key_patch_directory(context), KEY_PLUGIN_NAME, _KEY_SOURCE, group=_GROUP)


def with_key_patch_env(context: EngineContext, env: Mapping[str, str]) -> dict[str, str]:
    """Returns the environment with which SGLang finds the key patch and may load it."""
    return _with_plugin_env(env, KEY_PLUGIN_NAME, _key_patch_directory(context))


def copy_patch_files(context: EngineContext) -> tuple[FileSpec, ...]:
    """Returns a copy of the patch's package, with the metadata of an installed one."""
    directory = _copy_patch_directory(context)
    as_module = entry_point_files(directory, COPY_PLUGIN_NAME, "", group=_GROUP)
    modules = [
        FileSpec(path=f"{directory}/{COPY_PLUGIN_NAME}/{name}", content=text)
        for name, text in sorted(_COPY_SOURCES.items())
    ]
    return (*modules, *(file for file in as_module if ".dist-info/" in file.path))


def with_copy_patch_env(context: EngineContext, env: Mapping[str, str]) -> dict[str, str]:
    """Returns the environment with which SGLang finds the copy patch and may load it."""
    return _with_plugin_env(env, COPY_PLUGIN_NAME, _copy_patch_directory(context))


def with_plugin(launch: EngineLaunch, name: str, source: str, directory: str) -> EngineLaunch:
    """Returns the launch with a plugin of one module."""
    files = (*launch.files, *entry_point_files(directory, name, source, group=_GROUP))
    return launch.model_copy(update={"files": files, "env": _with_plugin_env(launch.env, name, directory)})


def _with_plugin_env(env: Mapping[str, str], name: str, directory: str) -> dict[str, str]:
    patched = merge_env(env, {"PYTHONPATH": directory})
    if patched.get(_ALLOWED_PLUGINS):
        patched[_ALLOWED_PLUGINS] = ",".join(dict.fromkeys([*patched[_ALLOWED_PLUGINS].split(","), name]))
    return patched


def _copy_patch_directory(context: EngineContext) -> str:
    return f"{context.patch_directory}/copy-patch"  # an entry of its own, as the key patch has


def _key_patch_directory(context: EngineContext) -> str:
    # Its own entry of PYTHONPATH: in the one above, SGLang could find another patch of an earlier start.
    return f"{context.patch_directory}/admin-patch"
