"""Keeps an SGLang from fetching URLs and opening files for its clients, unless the operator has named the domains."""

from importlib import resources
from typing import Final

from kvtierd.plugin_api import MEDIA_DOMAINS_OPTION, NO_MEDIA_DOMAIN, EngineContext, EngineLaunch, version_of
from kvtierd_sglang.flags import SglangOptions
from kvtierd_sglang.patch_plan import with_plugin

_PLUGIN_NAME: Final = "kvtierd_media_patch"
# Read at import, as the other patches are.
_SOURCE: Final = resources.files("kvtierd_sglang").joinpath("media_patch.py").read_text(encoding="utf-8")


def plan_media_argv(context: EngineContext, options: SglangOptions) -> list[str]:
    is_written = any(
        context.profile.meanings(name, [MEDIA_DOMAINS_OPTION])
        for name in (*options.flags, *context.file_args)
    )
    # An engine exits on an option that it does not know.
    is_too_old = (version_of(context.version) or (1,)) < (0, 5, 23)
    if is_written or is_too_old or context.profile.has(MEDIA_DOMAINS_OPTION) is False:
        return []
    return [f"--{MEDIA_DOMAINS_OPTION}", NO_MEDIA_DOMAIN]


def with_media_patch(context: EngineContext, options: SglangOptions, launch: EngineLaunch) -> EngineLaunch:
    """Before 1.0, that option leaves files open."""
    opens_files = (version_of(context.version) or (1,)) < (1,)
    allows_all = options.flags.get(MEDIA_DOMAINS_OPTION) is False
    if not opens_files or allows_all or not context.allows_patches or not launch.serves_http:
        return launch
    return with_plugin(launch, _PLUGIN_NAME, _SOURCE, f"{context.patch_directory}/media-patch")
