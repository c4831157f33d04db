"""Says why an SGLang engine has no use for the pool."""

from typing import Final

from kvtierd.plugin_api import EngineContext, version_of
from kvtierd_sglang.flags import BACKEND_FLAG, L1_OFF, SglangOptions
from kvtierd_sglang.storage import BACKEND

_FIRST_WITH_BACKEND: Final = (0, 5, 23)


def why_not_pool(context: EngineContext, options: SglangOptions) -> str | None:
    """Returns why the engine cannot use the pool: L1 or L2 is off, it embeds, or it lacks the back end; else ``None``."""
    if options.is_l1_off:
        return f"{L1_OFF} turns off the prefix cache, which L2 and L3 depend on"
    if options.l2 is False:
        return "L2 is off, through which SGLang moves KV between L1 and L3"
    if options.is_on("is-embedding"):
        return "it embeds or reranks, as --is-embedding shows"
    is_overridden = "architectures" in str(options.flags.get("json-model-override-args"))
    # SGLang does not look at modules.json: without --is-embedding, such a model generates.
    if context.embedding_file == "config.json" and not is_overridden:
        return "it embeds or reranks, as the model's config.json shows"
    if _lacks_backend(context):
        first = ".".join(map(str, _FIRST_WITH_BACKEND))
        return f"this SGLang lacks the back end {BACKEND}, which came in {first}"
    return None


def _lacks_backend(context: EngineContext) -> bool:
    """Returns whether this SGLang is known to lack the MemCache back end.

    The installed engine's own answer decides, else its version. The version of a build from source tells nothing.
    """
    option = context.profile.option(BACKEND_FLAG)
    if option and option.choices and not context.profile.recorded:
        return BACKEND not in option.choices
    version = version_of(context.version) or ()
    is_release = len(version) == 3 and any(version) and "dev" not in str(context.version)
    return is_release and version < _FIRST_WITH_BACKEND
