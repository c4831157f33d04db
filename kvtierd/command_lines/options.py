"""Splits an engine's options as argparse would, and converts them to ``[engine.args]``. Pure."""

import json
import re
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from kvtierd.plan.engine_profile import EngineOption, EngineProfile
from kvtierd.plan.engines.config_file import MAX_DEPTH

# "-O2", or "--name.json_key=value", whose key and value are optional.
_OPTION = re.compile(
    r"-O=?(?P<level>\d)|(?P<name>--?[A-Za-z][\w-]*)(?P<json_key>\.[^=\s]*)?(?:=(?P<value>.*))?", re.DOTALL
)


class Options(NamedTuple):
    """An engine's options.

    Attributes:
        values: By long name without the dashes in front. A switch has no values.
        plain: The words that belong to no option, such as a model.
        repeated: The options of which only the last one counts.
    """

    values: dict[str, list[str]]
    plain: list[str]
    repeated: list[str]

    def as_args(self) -> dict[str, Any]:
        """Returns the options as ``[engine.args]``, with a number or table wherever the engine gets the same value.

        Raises:
            ValueError: The JSON in an option is nested too deeply.
        """
        for name, texts in self.values.items():
            if any(map(_is_json_too_deep, texts)):
                raise ValueError(f"the JSON of --{name} is nested more than {MAX_DEPTH} deep")
        return {name: _to_setting_value(texts) for name, texts in self.values.items()}


def _is_json_too_deep(text: str) -> bool:
    try:
        level = [json.loads(text)]
    except ValueError:
        return False
    except RecursionError:
        return True
    for _ in range(MAX_DEPTH + 1):
        collections = [value for value in level if isinstance(value, dict | list)]
        level = []
        for collection in collections:
            level += collection.values() if isinstance(collection, dict) else collection
    return bool(level)


def _to_setting_value(texts: list[str]) -> Any:
    """Returns ``True`` for no value, a table, number or text for one, and a list of numbers or texts for several."""
    if not texts:
        return True
    if len(texts) == 1:
        return _parse_option_value(texts[0])
    return [_to_number_if_lossless(text) for text in texts]


def split_options(words: Sequence[str], profile: EngineProfile) -> Options:
    """Splits the words after the program into options and positional words.

    Short and abbreviated names become long ones. A repeated option, an alias or the opposite switch replaces the
    earlier one. An option that the profile lacks takes all values that follow it.
    """
    options_by_name = {name: option for option in profile.options for name in option.names}
    options = Options({}, [], [])
    values: list[str] = []  # of the latest option
    values_left = 0  # how many more it may take
    for word in words:
        match = _OPTION.fullmatch(word)
        if match is None:
            if values_left:
                values.append(word)
                values_left -= 1
            else:
                options.plain.append(word)
            continue
        name, option = _resolve_option(match["name"] or "-O", options_by_name)
        name += match["json_key"] or ""
        value = match["level"] or match["value"]
        # An alias or the opposite switch also replaces what came before.
        spellings = (
            [other.lstrip("-") for other in option.names] if option and not match["json_key"] else [name]
        )
        for earlier in options.values.keys() & spellings:
            options.repeated.append(name)
            del options.values[earlier]
        values = [] if value is None else [value]
        # The same list, not a copy: the words that follow are appended to it above.
        options.values[name] = values
        if value is not None:
            values_left = 0
        elif match["json_key"] and not name.endswith("+"):
            values_left = 1
        else:
            values_left = _max_value_count(option, len(words))
    return options


def _resolve_option(
    written: str, options_by_name: dict[str, EngineOption]
) -> tuple[str, EngineOption | None]:
    """Returns the long name, without dashes, of a short or abbreviated option, and its profile entry or ``None``."""
    name = written.replace("_", "-")
    if name == "-O" and name not in options_by_name:
        return "optimization-level", None
    if name not in options_by_name:
        completions = [other for other in options_by_name if other.startswith(name)]
        if len(completions) == 1:  # argparse accepts an abbreviation that fits only one option
            name = completions[0]
    option = options_by_name.get(name)
    if option and not name.startswith("--"):
        name = next((other for other in option.names if other.startswith("--")), name)
    return name.lstrip("-"), option


def _max_value_count(option: EngineOption | None, many: int) -> int:
    """Returns the most values that an option takes: ``many`` for a list or unknown option, 0 for a switch, else 1."""
    if option is None or option.count not in {"", "?"}:
        return many
    return int(bool(option.accepts or option.count))


def _parse_option_value(text: str) -> Any:
    """Returns a dict for a non-empty JSON object that TOML can express, else a number or the text itself."""
    try:
        value = json.loads(text) if text.lstrip().startswith("{") else None
    except ValueError:
        value = None
    return value if value and _fits_toml(value) else _to_number_if_lossless(text)


def _fits_toml(value: Any) -> bool:
    """Returns whether TOML can express a JSON value: it has no null and no number beyond 64 bits."""
    if isinstance(value, dict | list):
        return all(map(_fits_toml, value.values() if isinstance(value, dict) else value))
    if isinstance(value, int | float):
        return abs(value) < 2**63
    return value is not None


def _to_number_if_lossless(text: str) -> int | float | str:
    """Returns the text as an int or float if that prints as the same text; else the text."""
    if re.fullmatch(r"0|-?[1-9][0-9]{0,17}", text):
        return int(text)
    return float(text) if re.fullmatch(r"-?[0-9]+\.[0-9]+", text) and str(float(text)) == text else text


def flatten_options(options: Mapping[str, list[str]]) -> dict[str, str]:
    """Returns one text for each option; an option with a JSON object gives one ``OPTION.KEY`` for each leaf."""
    flat: dict[str, str] = {}
    for name, values in options.items():
        try:
            is_object = len(values) == 1 and values[0].lstrip().startswith("{")
            flat |= _flatten_json(name, json.loads(values[0]) if is_object else " ".join(values))
        except ValueError, RecursionError:
            flat[name] = values[0]
    return flat


def _flatten_json(name: str, value: Any) -> dict[str, str]:
    """Returns the text of each leaf of a JSON value by its dotted path. A list without objects is one leaf."""
    if isinstance(value, list) and any(isinstance(item, dict) for item in value):
        value = dict(enumerate(value))
    if isinstance(value, dict):
        return {
            leaf: text
            for key, item in value.items()
            for leaf, text in _flatten_json(f"{name}.{key}", item).items()
        }
    return {name: value if isinstance(value, str) else json.dumps(value)}
