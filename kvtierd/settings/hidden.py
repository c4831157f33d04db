"""Finds what may be a secret in the settings whose values the operator chooses freely. Pure.

Imports no pydantic: kvtierctl prints differences without it.
"""

from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any, Final

from kvtierd.base.secrets.files import MASK
from kvtierd.base.secrets.harmless import hidden_arguments, hidden_values, mask_arguments, mask_value

if TYPE_CHECKING:
    from kvtierd.settings.model import Settings

FREE_SETTINGS: Final = frozenset({"args", "env", "docker_args", "conf", "local_conf", "api_key_file"})
"""``api_key_file`` is among them because a key may begin with a slash, and is then taken for a path."""


def hidden_in_settings(settings: Settings) -> set[str]:
    """Returns the freely chosen values that are not known to be harmless."""
    hidden = set[str]()
    for section in (settings.meta, settings.gateway, *settings.engine):
        for name in FREE_SETTINGS:
            hidden.update(hidden_in_free_setting(name, getattr(section, name, None)))
    # A variable may repeat these, which are shown in any case.
    return hidden - {text for engine in settings.engine for text in (engine.name, engine.model, engine.image)}


def hidden_in_free_setting(name: str, value: Any) -> Iterator[str]:
    """Yields the texts in a setting's value that are not known to be harmless."""
    return hidden_arguments(value) if _is_command_line(name, value) else hidden_values(name, value)


def mask_free_setting(name: str, value: Any, mask: str = MASK) -> Any:
    """Returns a setting's value with ``mask`` for each part that is not known to be harmless."""
    return mask_arguments(value, mask) if _is_command_line(name, value) else mask_value(name, value, mask)


def mask_options(options: Mapping[str, Any]) -> dict[str, Any]:
    """Returns an engine's options with a mask for each part that is not known to be harmless."""
    # More names mean a secret when they are options: --openai-key.
    return {name: mask_value(f"--{name}", value) for name, value in options.items()}


def mask_section(values: Mapping[str, Any]) -> dict[str, Any]:
    """Returns a section's values, with a mask for each freely chosen part that is not known to be harmless."""
    masked = dict(values)
    for name in FREE_SETTINGS.intersection(values):
        masked[name] = mask_options(values[name]) if name == "args" else mask_free_setting(name, values[name])
    return masked


def _is_command_line(name: str, value: Any) -> bool:
    is_list = name == "docker_args" and isinstance(value, list | tuple)
    return is_list and all(isinstance(word, str) for word in value)
