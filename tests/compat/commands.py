"""The options of kvtierctl's verbs and of kvtierd."""

import argparse
import enum
import importlib.metadata
import inspect
import typing
from collections.abc import Iterator
from typing import Any
from unittest import mock

import typer

from kvtierd.cli.app import app
from tests.compat.words import hints, plain, type_words


def every_verb() -> Iterator[tuple[str, Any]]:
    """Each command of kvtierctl with its whole name; "" is kvtierctl itself."""

    def below(command: Any, name: str) -> Iterator[tuple[str, Any]]:
        yield name, command
        for word, one in getattr(command, "commands", {}).items():
            yield from below(one, f"{name} {word}".strip())

    return below(typer.main.get_command(app), "")


def kvtierctl_options() -> dict[str, Any]:
    """What each verb takes, by every name that an option has; arguments by their place."""
    return {name or "kvtierctl": _options(command) for name, command in every_verb()}


def _options(command: Any) -> dict[str, Any]:
    found = {}
    kinds = hints(command.callback) if command.callback else {}
    places = 0
    for one in command.params:
        if one.name not in kinds:  # typer's own, like --install-completion
            found |= {name: {} for name in one.opts}
            continue
        kind, info = typing.get_args(kinds[one.name])[:2]
        default = inspect.signature(command.callback).parameters[one.name].default
        entry = {
            "type": sorted(_taken(kind)),
            "min": getattr(info, "min", None),
            "max": getattr(info, "max", None),
            "required": one.required,
            "default": None if one.required else plain(default),
            "nargs": one.nargs if one.nargs > 1 else None,
            "env": [one.envvar] if isinstance(one.envvar, str) else one.envvar,
        }
        if one.param_type_name == "argument":
            places += 1
            found[f"argument {places}"] = entry
        for name in one.opts if one.param_type_name == "option" else ():
            found[name] = entry
        for name in one.secondary_opts:
            found[name] = entry | {"type": ["off"]}
    return found


def _taken(kind: Any) -> set[str]:
    """What may stand on the command line: a choice by its words, one of several without the list around it."""
    if isinstance(kind, type) and issubclass(kind, enum.Enum):
        return {str(member.value) for member in kind}
    if arguments := typing.get_args(kind):
        many = {"several"} if typing.get_origin(kind) is list else set()
        return many.union(*(_taken(one) for one in arguments if one is not type(None)))
    return type_words(kind)


def kvtierd_options() -> dict[str, Any]:
    """What the daemon takes, as it tells argparse when it is started."""
    (daemon,) = importlib.metadata.entry_points(group="console_scripts", name="kvtierd")
    with mock.patch.object(
        argparse.ArgumentParser, "parse_args", autospec=True, side_effect=SystemExit
    ) as parse:
        try:
            daemon.load()()
        except SystemExit:
            parser = parse.call_args.args[0]
    found = {}
    for action in parser._actions:
        default = None if action.default == argparse.SUPPRESS else plain(action.default)
        for name in action.option_strings or [action.dest]:
            found[name] = {
                "type": sorted(type_words(action.type or str)),
                "required": action.required,
                "default": default,
                "nargs": action.nargs,
            }
    return found
