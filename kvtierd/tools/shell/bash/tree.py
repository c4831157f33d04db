"""A script as it is written, before any variable has a value."""

import dataclasses
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple


class LiteralPart(NamedTuple):
    """Text without its quotes, or a mark."""

    text: str
    quoted: bool


class VariablePart(NamedTuple):
    """``$NAME``, or ``${NAME[subscript] operator operand}``.

    The operator of ``${#NAME}`` is ``length``, and that of ``${!NAME[@]}`` is ``indexes``. A subscript is ``@``, ``*``,
    a number or a variable's name.
    """

    line: int
    written: str
    quoted: bool
    name: str
    subscript: str = ""
    operator: str = ""
    operand: tuple[WordPart, ...] = ()


class ArithmeticPart(NamedTuple):
    """``$((expression))``."""

    line: int
    written: str
    quoted: bool
    expression: tuple[WordPart, ...]


@dataclasses.dataclass(frozen=True, slots=True)
class ScriptLocation:
    """Where a script lies. Each path is absolute, or "" if it is not known.

    Attributes:
        started: The script that the shell runs, which is ``$0``.
        current: That script or a file that it sources, which is ``BASH_SOURCE``.
        follow_links: Returns a path without its symbolic links.
    """

    started: str = ""
    current: str = ""
    follow_links: Callable[[str], str] = lambda _path: ""


NOWHERE: Final = ScriptLocation()


class OutputPart(NamedTuple):
    """``$(commands)``, or the same in backticks. ``mark`` stands for it if its output is not known."""

    line: int
    written: str
    quoted: bool
    commands: Sequence[ShellNode]
    location: ScriptLocation
    mark: str


WordPart = LiteralPart | VariablePart | ArithmeticPart | OutputPart


class ShellWord(NamedTuple):
    """What stands between blanks or operators."""

    line: int
    written: str
    parts: tuple[WordPart, ...]


class ShellAssignment(NamedTuple):
    """``NAME=value``, ``NAME+=value``, ``NAME[1]=value``, or ``NAME=(items)`` with a list as its value."""

    name: str
    value: ShellWord | list[ShellWord]
    appends: bool
    has_subscript: bool


@dataclasses.dataclass(eq=False)
class ShellNode:
    """A command of any form."""

    line: int


@dataclasses.dataclass(eq=False)
class SimpleCommand(ShellNode):
    """A program with its arguments.

    Attributes:
        assignments: The assignments in front of the program.
        declared: The assignments after ``export`` and its like.
        redirections: As they are written, with those of the groups around it.
        document: The lines of its here-documents.
        following: The next simple command in the text.
    """

    words: list[ShellWord] = dataclasses.field(default_factory=list)
    assignments: list[ShellAssignment] = dataclasses.field(default_factory=list)
    declared: list[ShellAssignment] = dataclasses.field(default_factory=list)
    redirections: list[str] = dataclasses.field(default_factory=list)
    document: list[str] = dataclasses.field(default_factory=list)
    following: SimpleCommand | None = dataclasses.field(default=None, repr=False)


@dataclasses.dataclass(eq=False)
class CommandList(ShellNode):
    """Commands one after the other."""

    commands: list[ShellNode]


@dataclasses.dataclass(eq=False)
class AndOrList(ShellNode):
    """``a && b || c``. Each of the rest comes with the operator before it."""

    first: ShellNode
    rest: list[tuple[str, ShellNode]]


@dataclasses.dataclass(eq=False)
class ShellPipeline(ShellNode):
    """``a | b``."""

    commands: list[ShellNode]


@dataclasses.dataclass(eq=False)
class NegatedCommand(ShellNode):
    """``! command``."""

    command: ShellNode


@dataclasses.dataclass(eq=False)
class Subshell(ShellNode):
    """``(body)`` or ``body &``."""

    body: ShellNode
    in_background: bool = False


@dataclasses.dataclass(eq=False)
class IfCommand(ShellNode):
    """The condition and body of ``if`` and each ``elif``, and the body of ``else``."""

    branches: list[tuple[CommandList, CommandList]]
    otherwise: CommandList


class CaseBranch(NamedTuple):
    """``a | b) body ;;``."""

    patterns: list[ShellWord]
    body: CommandList
    ending: str


@dataclasses.dataclass(eq=False)
class CaseCommand(ShellNode):
    """``case subject in branches esac``."""

    subject: ShellWord
    branches: list[CaseBranch]


@dataclasses.dataclass(eq=False)
class LoopCommand(ShellNode):
    """``while condition; do body; done``, and the other loops in that form."""

    condition: ShellNode
    body: CommandList


@dataclasses.dataclass(eq=False)
class NextLoopItem(ShellNode):
    """The condition of ``for variable in items``. ``items`` is empty without ``in``, and for ``select``."""

    variable: str
    items: list[ShellWord]


@dataclasses.dataclass(eq=False)
class BracketTest(ShellNode):
    """``[[ words ]]``, whose operators are words too."""

    words: list[ShellWord]


@dataclasses.dataclass(eq=False)
class ArithmeticCommand(ShellNode):
    """``((expression))``."""

    arithmetic: ArithmeticPart


@dataclasses.dataclass(eq=False)
class FunctionDefinition(ShellNode):
    """``name() body``."""

    name: str
    body: CommandList
