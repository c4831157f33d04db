"""Plans who may use a vLLM's API: takes its secrets off the command line, and brings it ``kvtierd_vllm.api_guard``.

The command line names the guard, so an engine whose copy is missing does not start, and never serves without it.
"""

from collections.abc import Mapping
from importlib import resources
from typing import Any, Final

from kvtierd.plugin_api import (
    MEDIA_DOMAINS_OPTION,
    NO_MEDIA_DOMAIN,
    SECRET_MARK,
    EngineContext,
    EngineLaunch,
    FileSpec,
    HttpCall,
    Remarks,
    Tier,
    merge_env,
    version_of,
)
from kvtierd_vllm.api_guard import KEY_PREFIX, KEY_VARIABLE, RESET_KEY_NAME, RESET_PATH
from kvtierd_vllm.api_servers import has_rust_frontend
from kvtierd_vllm.arguments import canonical_name, options_in_effect

MODULE_NAME: Final = "kvtierd_api_guard"
DETAILS_OPTION: Final = "enable-prompt-tokens-details"
_API_KEY: Final = "api-key"
_HF_TOKEN: Final = "hf-token"  # noqa: S105 - an option's name
# vLLM takes abbreviations. These are the shortest that mean no other option.
_SECRET_OPTIONS: Final = {_API_KEY: "api-k", _HF_TOKEN: "hf-t"}
# Read at import, as the pool guard's files are.
_SOURCE: Final = resources.files("kvtierd_vllm").joinpath("api_guard.py").read_text(encoding="utf-8")


def with_secrets_in_env(context: EngineContext, remarks: Remarks) -> EngineContext:
    """Returns the context with ``api-key`` and ``hf-token`` moved from its args to its variables.

    Adds a refusal or a note where a variable cannot do what the option would.
    """
    args = dict(context.args)
    env = dict(context.env)
    for written, value in context.args.items():
        option = _find_secret_option(written)
        if option is None or isinstance(value, bool):  # hf-token = true is no secret
            continue
        del args[written]
        secrets = _read_secrets(option, value, remarks)
        if option == _API_KEY:
            env |= _key_env(context, secrets, remarks)
        else:
            env |= _token_env(context, secrets, remarks)
    return context.model_copy(update={"args": args, "env": env})


def with_api_defaults(context: EngineContext) -> EngineContext:
    """Returns the context with options by which answers count cached tokens, and no client has a URL fetched.

    What the operator has written wins, and ``allowed-media-domains = false`` allows all.
    """
    written = options_in_effect(context)
    args = {
        name: value
        for name, value in context.args.items()
        if value is not False or canonical_name(name) != MEDIA_DOMAINS_OPTION
    }
    # An engine exits on an option that it does not know.
    is_too_old = (version_of(context.version) or (1,)) < (0, 11)
    for option, default in ((DETAILS_OPTION, True), (MEDIA_DOMAINS_OPTION, NO_MEDIA_DOMAIN)):
        is_written = any(context.profile.meanings(name.removeprefix("no-"), [option]) for name in written)
        if not is_written and not is_too_old and context.profile.has(option) is not False:
            args[option] = default
    return context.model_copy(update={"args": args})


def _find_secret_option(written: str) -> str | None:
    name = canonical_name(written)
    meant = (
        full for full, short in _SECRET_OPTIONS.items() if name.startswith(short) and full.startswith(name)
    )
    return next(meant, None)


def _read_secrets(option: str, value: Any, remarks: Remarks) -> list[str]:
    """Returns the option's values as texts. An unusable value gives none, and adds a refusal that does not show it."""
    values = value if isinstance(value, list | tuple) else [value]
    has_right_count = len(values) == 1 or (option == _API_KEY and len(values) > 1)
    if has_right_count and all(isinstance(each, str | int | float) for each in values):
        return [str(each) for each in values]
    wanted = "a text or a list of texts" if option == _API_KEY else "a text"
    remarks.refuse("engine.bad-argument", f"args.{option} is not {wanted}")
    return []


def _key_env(context: EngineContext, given: list[str], remarks: Remarks) -> dict[str, str]:
    """Returns the variables for these keys. vLLM's takes one key and yields to a file's, so the guard gets them all."""
    keys = [key for key in given if key]  # as in vLLM
    if not keys:
        return {}
    why_unguarded = why_not_guard(context)
    if why_unguarded and (len(keys) > 1 or _API_KEY in context.file_args):
        remarks.refuse(
            "engine.key-needs-file",
            f"args.{_API_KEY} can be only one key, and none beside that of a config file, since {why_unguarded}",
            f"move it into a YAML file of mode 0600 as {_API_KEY}: [KEY, ...], and name that file with args.config",
        )
    numbered = {f"{KEY_PREFIX}{number}": key for number, key in enumerate(keys, start=1)}
    return {KEY_VARIABLE: keys[0], **numbered}


def _token_env(context: EngineContext, tokens: list[str], remarks: Remarks) -> dict[str, str]:
    if _HF_TOKEN in context.file_args:
        remarks.note(
            "engine.config-file", f"the {_HF_TOKEN} of its config file wins over that of args; remove one"
        )
    return {"HF_TOKEN": tokens[0]} if tokens else {}


def why_not_guard(context: EngineContext) -> str | None:
    """Returns why the engine's API servers cannot have the guard, or ``None``."""
    if not context.allows_patches:
        return "[node] patch_engines is off"
    if has_rust_frontend(context.env):
        return "vLLM's Rust frontend takes no middleware"
    return None


def note_open_routes(context: EngineContext, remarks: Remarks) -> None:
    """Adds a note if an engine with a key has no guard."""
    has_key = bool(context.env.get(KEY_VARIABLE)) or _API_KEY in options_in_effect(context)
    if has_key and (why := why_not_guard(context)):
        remarks.note(
            "engine.key-partial",
            f"anybody who reaches its port can use routes such as /invocations without its key, since {why}",
        )


def with_api_guard(context: EngineContext, launch: EngineLaunch) -> EngineLaunch:
    """Returns the launch with the guard and a drawn key; unchanged if it serves no HTTP or cannot have the guard."""
    if not launch.serves_http or why_not_guard(context):
        return launch
    directory = _guard_directory(context)
    module = FileSpec(path=f"{directory}/{MODULE_NAME}.py", content=_SOURCE)
    key = FileSpec(path=_reset_key_path(context), mode="0600", content=f"{SECRET_MARK}\n")
    changes = {
        "argv": _with_middleware(launch.argv),
        "env": merge_env(launch.env, {"PYTHONPATH": directory}),
        "files": (*launch.files, module, key),
        "unprinted_secrets": (key.path,),
    }
    return launch.model_copy(update=changes)


def _with_middleware(argv: tuple[str, ...]) -> tuple[str, ...]:
    """Returns the command line with the guard's two classes around the operator's own middleware.

    A request meets the last one first. So the operator's middleware comes before the key's check, as with vLLM's own,
    and cannot turn kvtierd's reset away.
    """
    at = argv.index("--host")  # kvtierd's first option
    key_check = ("--middleware", f"{MODULE_NAME}.KeyCheck")
    cache_reset = ("--middleware", f"{MODULE_NAME}.CacheReset")
    return (*argv[:at], *key_check, *argv[at:], *cache_reset)


def without_middleware(argv: tuple[str, ...]) -> tuple[str, ...]:
    """Returns the command line without the guard's classes, which a script of ``plan --scripts`` names."""
    values = {at for at, word in enumerate(argv) if word.startswith(f"{MODULE_NAME}.")}
    return tuple(word for at, word in enumerate(argv) if values.isdisjoint({at, at + 1}))


def _guard_directory(context: EngineContext) -> str:
    # Its own entry of PYTHONPATH: in the one above, vLLM could find the pool guard of an earlier start.
    return f"{context.patch_directory}/api-guard"


def _reset_key_path(context: EngineContext) -> str:
    return f"{_guard_directory(context)}/{RESET_KEY_NAME}"


def flush_calls(context: EngineContext, tiers: frozenset[Tier]) -> tuple[HttpCall, ...]:
    """Returns the requests that empty these tiers.

    Raises:
        ValueError: for L2 and L3, and if the engine has no route for L1.
    """
    if not tiers:
        return ()
    if "L2" in tiers:
        raise ValueError("vLLM has no L2")
    if "L3" in tiers:
        raise ValueError("this engine cannot empty L3; kvtierctl purge empties the pool")
    if why_not_guard(context) is None:
        return (HttpCall(path=RESET_PATH, bearer_file=_reset_key_path(context)),)
    if _has_developer_routes(context.env):
        return (HttpCall(path=RESET_PATH),)
    raise ValueError("vLLM has no request for that without kvtierd's API guard")


def _has_developer_routes(env: Mapping[str, str]) -> bool:
    """Returns whether the operator has opened vLLM's own route, as on a server that ``verify --url --env`` describes."""
    return env.get("VLLM_SERVER_DEV_MODE") == "1"
