"""Compares the options in an engine's ``config`` file with its planned command line, which wins over them.

An option that kvtierd overrides gets a note and is not followed: engines have run so, and their clients know that address
and name.
"""

import json
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, Final

from kvtierd.base.secrets.harmless import mask_value
from kvtierd.plan.engine import EngineContext
from kvtierd.plan.engine_profile import EngineProfile, argument_problems, option_values
from kvtierd.plan.inventory import OptionFile
from kvtierd.plan.remarks import Remarks
from kvtierd.settings import EngineSettings

SERVED_NAME: Final = "served-model-name"
_MODEL_OPTIONS: Final = ("model", "model-path")
_ADDING_OPTIONS: Final = ("middleware",)  # the engine takes the file's value and the command line's
# Options that have a key of their own in [[engine]].
_SETTING_BY_OPTION: Final = {
    **dict.fromkeys(_MODEL_OPTIONS, "model"),
    "host": "host",
    "port": "port",
    "uds": "port",
    "disaggregation-mode": "role",
    "hicache-size": "l2",
    "hicache-storage-backend": "args.l3",
    "kv-transfer-config": "args.kv-transfer",
}
# By these the drivers choose an engine's program, hosts, ports and tiers, and they look for them only in the settings.
_ONLY_FROM_SETTINGS: Final = frozenset(
    {
        *("nnodes", "node-rank", "headless", "api-server-count", "uds", "disaggregation-mode"),
        *("data-parallel-size-local", "data-parallel-rank", "data-parallel-start-rank"),
        *("runner", "convert", "task", "is-embedding", "disable-radix-cache", "hicache-size"),
    }
)


def file_args(file: OptionFile | None, profile: EngineProfile) -> dict[str, Any]:
    """Returns the file's options by their main names; empty if the engine is not known to take ``--config``."""
    if file is None or not profile.has("config"):
        return {}
    return {_main_name(written, profile): value for written, value in file.options.items()}


def args_in_effect(context: EngineContext, argv: Sequence[str]) -> dict[str, Any]:
    """Returns the options of the config file that this command line does not override."""
    planned = _command_line_options(context, argv) if context.file_args else {}
    return {name: value for name, value in context.file_args.items() if name not in planned}


def served_names_in(args: Mapping[str, Any]) -> tuple[str, ...]:
    """Returns the values of ``served-model-name`` in these options; empty without that option."""
    return tuple(_value_as_words(args.get(SERVED_NAME, [])))


def note_config_file_problems(
    engine: EngineSettings, context: EngineContext, argv: Sequence[str], remarks: Remarks
) -> None:
    """Adds a note for each part of the engine's config file that does not work as it is written.

    Does nothing unless the engine is known to take ``--config``.
    """
    file = context.inventory.option_files.get(engine.name)
    if file is None or not context.profile.has("config"):
        return
    for problem in _config_file_problems(file, engine, context, argv):
        remarks.note("engine.config-file", f"engine {engine.name}: {engine.args['config']}: {problem}")


def refuse_pool_in_config_file(
    engine: EngineSettings, context: EngineContext, pool_options: Collection[str], remarks: Remarks
) -> None:
    """Adds a refusal if a guarded engine's config file has a dotted key within one of the pool's options.

    Such keys replace that option of the command line, so the engine could have the pool without its guard.
    """
    names = (name.partition(".")[0] for name in context.file_args if "." in name)
    for name in dict.fromkeys(name for name in names if f"--{name}" in pool_options):
        remarks.refuse(
            "engine.config-file-pool",
            f"engine {engine.name}: {engine.args['config']} has keys that begin with {name}., which would replace the"
            " pool's connector",
            "remove them from that file: kvtierd writes its own from"
            f" {_SETTING_BY_OPTION.get(name, 'args')} in [[engine]]",
        )


def _config_file_problems(
    file: OptionFile, engine: EngineSettings, context: EngineContext, argv: Sequence[str]
) -> Iterator[str]:
    """Yields a message for an unreadable file, and for each option that is wrong, overridden or misplaced."""
    if file.problem:
        yield f"it cannot be read ({file.problem}), so the command line may override its address, name or sizes"
    planned = _command_line_options(context, argv)
    for name, value in context.file_args.items():
        setting = _SETTING_BY_OPTION.get(name, f"args.{name}")
        words = [f"--{name}", "VALUE"]
        for problem in argument_problems(words, context.profile, is_known=lambda _: False):
            yield "; ".join(filter(None, (problem.text, problem.hint)))
        if name not in planned:
            if name in _ONLY_FROM_SETTINGS and value is not False:
                yield f"kvtierd plans as if {name} were not in it; write {setting} in [[engine]] instead"
        elif _is_overridden(name, value, planned[name]):
            yield (
                f"its {name} ({_format_option_value(name, _value_as_words(value))}) is overridden, and the engine gets"
                f" {_format_option_value(name, planned[name])}; write the right value as {setting} in [[engine]],"
                " and remove it from the file"
            )
    if "api-key" in context.file_args and not engine.api_key_file:
        yield "the engine cannot become ready unless kvtierd has its api-key too; write api_key_file in [[engine]]"
    if len(context.addresses) > 1 and served_names_in(args_in_effect(context, argv)):
        yield f"other nodes do not see its {SERVED_NAME}; write args.{SERVED_NAME} in [[engine]] instead"


def _is_overridden(name: str, value: Any, planned: list[str]) -> bool:
    """Returns whether these words of the command line take the place of another value in the file."""
    return name not in _ADDING_OPTIONS and not isinstance(value, bool) and _value_as_words(value) != planned


def _command_line_options(context: EngineContext, argv: Sequence[str]) -> dict[str, list[str]]:
    """Returns the values of the options in ``argv`` by main name. The model always counts as given."""
    profile = context.profile
    planned = {_main_name(name.lstrip("-"), profile): values for name, values in option_values(argv, profile)}
    # On the command line the model may be a plain word, or a link.
    return planned | {name: [context.model] for name in _MODEL_OPTIONS}


def _main_name(written: str, profile: EngineProfile) -> str:
    """Returns the option's first long name, without dashes, for an alias or abbreviation.

    A switch keeps the written name, since another of its names may be its opposite.
    """
    name, dot, key = written.partition(".")
    name = name.replace("_", "-")
    exact = profile.option(f"--{name}")
    fitting = [o for o in profile.options if any(full.startswith(f"--{name}") for full in o.names)]
    options = [exact] if exact else fitting
    if len(options) == 1 and options[0].accepts:
        name = next(full for full in options[0].names if full.startswith("--")).removeprefix("--")
    return name + dot + key


def _value_as_words(value: Any) -> list[str]:
    """Returns a value, or each item of a list, as a word of a command line. A table becomes compact JSON."""
    items = value if isinstance(value, list) else [value]
    return [
        json.dumps(item, separators=(",", ":")) if isinstance(item, dict) else str(item) for item in items
    ]


def _format_option_value(name: str, texts: list[str]) -> str:
    """Joins an option's words for a message, with secrets masked and cut after 80 characters.

    ``name`` is not shown; it only tells whether the value is a secret.
    """
    text = " ".join(mask_value(name, texts))
    return text if len(text) <= 80 else f"{text[:80]}..."
