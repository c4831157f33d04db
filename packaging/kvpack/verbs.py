"""Extracts kvtierctl's commands, options and help texts from its typer application."""

import dataclasses
import enum
import functools
import inspect
from pathlib import Path
from typing import Any, Literal, get_args, get_origin

import typer

from kvtierd.cli.app import app
from kvtierd.cli.examples import example_lines

PROGRAM = "kvtierctl"


@dataclasses.dataclass(frozen=True, slots=True)
class Param:
    """One option (``opts`` begin with a dash) or argument of a verb."""

    opts: tuple[str, ...]
    help: str
    metavar: str
    takes_value: bool
    choices: tuple[str, ...] = ()
    required: bool = False
    multiple: bool = False
    is_file: bool = False
    is_name: bool = False  # of a unit, engine or node: kvtierctl completes it
    default: str = ""

    @property
    def description(self) -> str:
        """The help text, with the default or that the option is required."""
        if self.required and self.is_option:
            return f"{self.help} Required."
        return f"{self.help} Default: {self.default}." if self.default else self.help

    @property
    def is_option(self) -> bool:
        """Whether the parameter is an option, written with dashes, and not a positional argument."""
        return self.opts[0].startswith("-")


@dataclasses.dataclass(frozen=True, slots=True)
class Verb:
    """One verb: its words ("status", or "conf check"), its help text, and what it takes."""

    words: tuple[str, ...]
    help: str
    params: tuple[Param, ...]

    @property
    def options(self) -> tuple[Param, ...]:
        """The options, including --help."""
        return (*(p for p in self.params if p.is_option), HELP)

    @property
    def arguments(self) -> tuple[Param, ...]:
        """The positional arguments."""
        return tuple(p for p in self.params if not p.is_option)

    @property
    def usage(self) -> str:
        """The verb and its arguments, as in ``stop [UNIT] [MORE...]``."""
        words = list(self.words)
        for param in self.arguments:
            word = param.metavar.strip("[].") + ("..." if param.multiple else "")
            words.append(word if param.required else f"[{word}]")
        return " ".join(words)

    @property
    def example_lines(self) -> list[str]:
        """The examples as --help prints them."""
        return example_lines(" ".join(self.words))

    @property
    def summary(self) -> str:
        """The first sentence of the help text."""
        first = " ".join(self.help.split("\n\n")[0].split())
        return first.split(". ")[0].rstrip(".")


HELP = Param(("--help", "-h"), "Show help.", "", takes_value=False)


def program_help() -> str:
    return str(typer.main.get_command(app).help or "")


def global_params() -> tuple[Param, ...]:
    """Returns the options before the verb, except typer's completion options: the packages bring completion."""
    params: list[Any] = typer.main.get_command(app).params
    return tuple(_convert_typer_param(p) for p in params if "completion" not in str(p.name))


@functools.cache
def list_verbs() -> tuple[Verb, ...]:
    """Returns all verbs in the order in which kvtierctl lists them."""
    return tuple(_collect_leaf_verbs(typer.main.get_command(app), ()))


def _collect_leaf_verbs(command: Any, words: tuple[str, ...]) -> list[Verb]:
    children = getattr(command, "commands", None)
    if children is None:
        return [
            Verb(
                words,
                inspect.cleandoc(command.help or ""),
                tuple(_convert_typer_param(p) for p in command.params),
            )
        ]
    return [verb for name, child in children.items() for verb in _collect_leaf_verbs(child, (*words, name))]


def _list_choices(kind: Any) -> tuple[str, ...]:
    """Returns the words of an enum or a ``Literal``, also within a union or a list."""
    if get_origin(kind) is Literal:
        return get_args(kind)
    if isinstance(kind, type) and issubclass(kind, enum.Enum):
        return tuple(str(member.value) for member in kind)
    return tuple(choice for each in get_args(kind) for choice in _list_choices(each))


def _convert_typer_param(param: Any) -> Param:
    kind = param.type_descriptor.annotation
    kinds = get_args(kind) or (kind,)
    choices = _list_choices(kind)
    flag = bool(getattr(param, "is_flag", False))
    opts = (*param.opts, *param.secondary_opts)
    metavar = param.metavar or ("|".join(choices) if choices else str(param.name).upper())
    return Param(
        opts=opts,
        help=" ".join(str(param.help or "").split()),
        metavar="" if flag else metavar,
        takes_value=not flag,
        choices=choices,
        required=bool(param.required),
        multiple=param.nargs == -1 or bool(param.multiple),
        is_file=Path in kinds,
        is_name=param._custom_shell_complete is not None,
        default="" if flag or param.default is None else str(param.default),
    )
