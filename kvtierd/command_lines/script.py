"""Reads a shell script into the commands that it would run, with their variables expanded. Nothing is run. Pure.

Conditions and loops are not evaluated: a variable that they set is unknown afterwards, and their commands say so.
"""

from __future__ import annotations

import dataclasses
import enum
import posixpath
import re
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from kvtierd.command_lines.words import BREAK, MARK_EDGE, QUOTED, Unknown, WordReader, split_words

MAX_SCRIPT_CHARS: Final = 256 * 1024
MAX_COMMANDS: Final = 10_000
MAX_VARIABLES: Final = 1000
MAX_DEPTH: Final = 20
_BLANK: Final = re.compile(
    r"(?:[ \t]|\\\n)+|#[^\n]*|(?<![^\n])```\w*(?=\n|$)"
)  # also comments, Markdown fences
# What ends a command. Longer forms come first; "()" follows a function's name, and "&>" is a redirection.
_SEPARATOR: Final = re.compile(r";;|&&|\|\||\|&?|&(?!>)|[;\n]|\(\s*\)|[()]")
# <<EOF, <<-'EOF'
_HERE_DOCUMENT: Final = re.compile(r"<<(?!<)-?[ \t]*['\"\\]?(\w+)['\"]?")
# The operator without its target: the "2>&" of 2>&1, the ">> " of >> log.
_REDIRECTION: Final = re.compile(r"(?:\d*(?:>>|<<<|[<>][&|]?)|&>>?)[ \t]*(?:\\\n[ \t]*)?")
# <model path>
_PLACEHOLDER: Final = re.compile(r"<[\w ./-]+>")
# NAME=, NAME+=, and NAME=( for an array.
_ASSIGNMENT: Final = re.compile(r"([A-Za-z_]\w*)(\+?)=(\(?)")
_ARRAY_END: Final = re.compile(r"\)")
_LINE_END: Final = re.compile(r"\n")
_DECLARES: Final = frozenset({"export", "local", "declare", "readonly", "typeset"})
_TESTS: Final = frozenset({"[", "[[", "test"})
_EXPORT_ALL: Final = "-a"  # stands among the exported names after "set -a"


class BlockKind(enum.Enum):
    """A construct that encloses commands."""

    CONDITION = enum.auto()
    LOOP = enum.auto()
    GROUP = enum.auto()
    SUBSHELL = enum.auto()
    FUNCTION = enum.auto()


_OPENS: Final = {
    "if": BlockKind.CONDITION,
    "case": BlockKind.CONDITION,
    "for": BlockKind.LOOP,
    "while": BlockKind.LOOP,
    "until": BlockKind.LOOP,
    "{": BlockKind.GROUP,
}
_KEYWORDS: Final = frozenset({*_OPENS, "then", "elif", "else", "fi", "esac", "do", "done", "}", "!"})


@dataclasses.dataclass(frozen=True, slots=True)
class Command:
    """One command.

    Attributes:
        words: They may have marks of what is unknown; see ``words.unknowns``.
        env: The variables that the script has exported to it.
        directory: Where it runs, if the script has changed to an absolute path.
        within: ``LOOP`` if it stands in one, else ``CONDITION`` if it stands in one.
        assigned: ``NAME=VALUE`` in front of it, or of ``export``.
        piped: It reads the output of the command before it.
    """

    line: int
    words: tuple[str, ...]
    env: Mapping[str, str] = dataclasses.field(default_factory=dict)
    directory: str = ""
    within: BlockKind | None = None
    assigned: tuple[str, ...] = ()
    piped: bool = False


class Script(NamedTuple):
    """The commands in order, and the defaults that were taken for variables."""

    commands: list[Command]
    assumed: list[Unknown]


class _Block(NamedTuple):
    """A block that has been opened and not yet closed."""

    kind: BlockKind
    line: int
    variables_before: dict[str, str]
    # Only for the definition of a function:
    function_name: str = ""
    body_start: int = 0  # an index into the text
    commands_before: int = 0


class _Function(NamedTuple):
    body: str
    line: int


def read_script(text: str, first_line: int = 1, env: Mapping[str, str] = {}) -> Script:
    """Reads a script that starts with these variables. Raises ``ValueError`` with what is wrong and its line."""
    if len(text) > MAX_SCRIPT_CHARS:
        raise ValueError(f"it has more than {MAX_SCRIPT_CHARS:,} characters")
    reader = _Reader(dict(env))
    reader.run(re.sub(r"\r\n?", "\n", text), first_line)
    return Script(reader.commands, reader.assumed)


def shell_script(words: Sequence[str]) -> int | None:
    """Returns the index of the script in ``... bash -c SCRIPT``; ``None`` for any other command."""
    after_shell = False
    for at, word in enumerate(words[:-1]):
        if after_shell and re.fullmatch(r"-[eilux]*c[eilux]*", word):
            return at + 1
        if re.search(r"(^|[/=])(ba|da|z)?sh$", word):
            after_shell = True
    return None


def _array_items(source: WordReader) -> list[str]:
    """Reads the words of an array and its closing bracket."""
    items = []
    line = source.line
    while not source.take(_ARRAY_END):
        if source.take(_BLANK) or source.take(_LINE_END):
            continue
        start = source.at
        items.append(source.word())
        if source.at == start:  # at an operator, or at the end of the text
            raise ValueError(f"the ( of line {line} is not closed")
    return items


class _Reader:
    """Follows a script as a shell would, but goes through every branch and every loop exactly once."""

    def __init__(self, variables: dict[str, str]) -> None:
        self.commands: list[Command] = []
        self.assumed: list[Unknown] = []
        self._variables = variables  # shared with each WordReader, so it is only changed in place
        self._exported = set(variables)
        self._directory = ""
        self._blocks: list[_Block] = []  # the innermost is last
        self._functions: dict[str, _Function] = {}
        self._pending_function = ""  # the function whose body comes next
        self._call_depth = 0
        self._commands_read = 0
        self._after_pipe = False

    def run(self, text: str, first_line: int) -> None:
        """Reads the script, or the body of a function that it calls."""
        source = WordReader(text, first_line, self._variables)
        is_conditional = False
        while source.at < len(text):
            commands_before = len(self.commands)
            if is_conditional:
                self._open(BlockKind.CONDITION, source.line)
            separator, words = self._command(source)
            self._after_pipe = separator in {"|", "|&"}
            if is_conditional:
                self._close(source)
            if len(self.commands) > commands_before:
                self._join_lost_options(commands_before)
            # Commands other than tests are taken to succeed: what follows "cd /x &&" always runs.
            was_test = bool(words) and words[0] in _TESTS
            is_conditional = separator == "||" or (separator == "&&" and was_test)
            if separator == "(":
                self._open(BlockKind.SUBSHELL, source.line)
            elif separator == ")" and self._directly_in(
                BlockKind.SUBSHELL
            ):  # ")" also ends a pattern of "case"
                self._close(source)
            elif separator == ";;":
                self._next_branch()
        self.assumed += source.assumed

    def _command(self, source: WordReader) -> tuple[str, list[str]]:
        """Reads and records one command. Returns what ends it, and its words."""
        words: list[str] = []
        assigned: dict[str, str] = {}
        here_document_ends = []
        separator = ""
        line = source.line
        while source.at < len(source.text):
            if source.take(_BLANK):
                continue
            if not words and not assigned:
                line = source.line
            may_assign = not words or words[0] in _DECLARES
            # A take() that matches consumes the text. A placeholder and a here-document begin like a redirection, so
            # they are tried before it.
            if placeholder := source.take(_PLACEHOLDER):
                words.append(Unknown(source.line, placeholder[0], "is a placeholder").mark())
            elif here_document := source.take(_HERE_DOCUMENT):
                here_document_ends.append(here_document[1])
            elif source.take(_REDIRECTION):
                source.word()  # skips the file's name
            elif ending := source.take(_SEPARATOR):
                separator = ending[0]
                break
            elif may_assign and (assignment := source.take(_ASSIGNMENT)):
                name = assignment[1]
                assigned[name] = self._assigned_value(source, assignment, assigned)
            else:
                words += split_words(source.word())
                words = self._consume_keyword(words, source)
        defines_function = separator.startswith("(") and separator.endswith(")")  # NAME()
        if defines_function:
            if words and not self._pending_function:
                self._pending_function = words[-1]
        elif words or assigned:
            self._commands_read += 1
            if self._commands_read > MAX_COMMANDS:
                raise ValueError(f"it runs more than {MAX_COMMANDS:,} commands")
            # Applied first: the record has the variables and the directory that the command leaves behind.
            self._apply(line, words, assigned)
            self._record(line, words, assigned)
        for end in here_document_ends:
            source.take(re.compile(rf"(?sm).*?^\s*{end}$"))  # skips the document
        return separator, words

    def _assigned_value(self, source: WordReader, assignment: re.Match[str], assigned: dict[str, str]) -> str:
        """Reads what follows ``NAME=`` or ``NAME+=``. ``assigned`` has the command's earlier assignments."""
        name, appends, is_array = assignment.groups()
        if len(self._variables) > MAX_VARIABLES:
            raise ValueError(f"it sets more than {MAX_VARIABLES:,} variables")
        old_value = ""
        if appends:
            old_value = assigned.get(name, self._variables.get(name, ""))
        if is_array:
            items = [old_value, *_array_items(source)]
            return BREAK.join(item for item in items if item)
        if assigned:
            # In "A=1 B=$A program", B sees A, but the rest of the script does not.
            source.variables = self._variables | assigned
        value = source.word(split=False)
        source.variables = self._variables
        return old_value + value.replace(QUOTED, "").replace(BREAK, " ")

    def _consume_keyword(self, words: list[str], source: WordReader) -> list[str]:
        """Acts on a keyword, if that is all that the command has so far. Returns the words that remain."""
        if len(words) == 2 and words[0] == "function":
            self._pending_function = words[1]
            return []
        if len(words) != 1 or words[0] not in _KEYWORDS:
            return words
        keyword = words[0]
        if keyword == "{" and self._pending_function:
            definition = _Block(
                BlockKind.FUNCTION,
                source.line,
                dict(self._variables),
                function_name=self._pending_function,
                body_start=source.at,
                commands_before=len(self.commands),
            )
            self._blocks.append(definition)
            self._pending_function = ""
        elif keyword in _OPENS:
            self._open(_OPENS[keyword], source.line)
        elif keyword in {"elif", "else"}:
            self._next_branch()
        elif keyword in {"fi", "esac", "done", "}"}:
            self._close(source)
        # These two stay, or the word after them would be taken for a program.
        return words if keyword in {"for", "case"} else []

    def _directly_in(self, kind: BlockKind) -> bool:
        return bool(self._blocks) and self._blocks[-1].kind is kind

    def _open(self, kind: BlockKind, line: int) -> None:
        if len(self._blocks) > MAX_DEPTH:
            raise ValueError(f"line {line} is nested more than {MAX_DEPTH} deep")
        self._blocks.append(_Block(kind, line, dict(self._variables)))

    def _next_branch(self) -> None:
        if self._directly_in(BlockKind.CONDITION):
            self._make_changes_unknown(self._blocks[-1])

    def _make_changes_unknown(self, block: _Block) -> None:
        """Replaces each value that the block has changed by a mark, since the block may not run."""
        for name, value in self._variables.items():
            if block.variables_before.get(name) != value:
                mark = Unknown(block.line, f"${name}", "depends on the condition of this line").mark()
                self._variables[name] = mark
                block.variables_before[name] = mark  # a later branch that sets the old value is a change too

    def _close(self, source: WordReader) -> None:
        if not self._blocks:
            return
        block = self._blocks.pop()
        if block.kind in {BlockKind.CONDITION, BlockKind.LOOP}:
            self._make_changes_unknown(block)
        elif block.kind in {BlockKind.FUNCTION, BlockKind.SUBSHELL}:
            self._variables.clear()
            self._variables.update(block.variables_before)
        if block.kind is BlockKind.FUNCTION:
            # A definition runs nothing: the body was read to find its end, and each call reads it again.
            body = source.text[block.body_start : source.at - len("}")]
            self._functions[block.function_name] = _Function(body, block.line)
            del self.commands[block.commands_before :]

    def _apply(self, line: int, words: list[str], assigned: dict[str, str]) -> None:
        """Does what the command would do to the shell's variables and directory."""
        program = words[0] if words else ""
        arguments = words[1:]
        if not words or program in _DECLARES:
            self._variables.update(assigned)
            if program == "export" or "-x" in arguments or _EXPORT_ALL in self._exported:
                self._exported.update(assigned, arguments)
        elif program == "unset":
            for name in arguments:
                self._exported.discard(name)
                self._variables[name] = ""
        elif program == "set" and ("-a" in arguments or "allexport" in arguments):
            self._exported.add(_EXPORT_ALL)
        elif program == "for":
            self._make_unknown(arguments[:1], line, "is the variable of a loop")
        elif program == "read":
            self._make_unknown(arguments, line, "is read when the script runs")
        elif program == "cd":
            directory = posixpath.join(self._directory, *arguments[-1:])
            is_known = directory.startswith("/") and MARK_EDGE not in directory
            self._directory = directory if is_known else ""
        elif program in self._functions:
            self._call(program, arguments)

    def _make_unknown(self, names: list[str], line: int, why: str) -> None:
        for name in names:
            self._variables[name] = Unknown(line, f"${name}", why).mark()

    def _record(self, line: int, words: list[str], assigned: dict[str, str]) -> None:
        exported = {name: value for name, value in self._variables.items() if name in self._exported}
        command = Command(
            line,
            tuple(words),
            env=exported | assigned,
            directory=self._directory,
            within=self._loop_or_condition(),
            assigned=tuple(f"{name}={value}" for name, value in assigned.items()),
            piped=self._after_pipe,
        )
        self.commands.append(command)

    def _loop_or_condition(self) -> BlockKind | None:
        for kind in (BlockKind.LOOP, BlockKind.CONDITION):
            if any(block.kind is kind for block in self._blocks):
                return kind
        return None

    def _call(self, name: str, arguments: list[str]) -> None:
        """Reads a function's body with ``$1``, ``$2``, ... and ``$@`` set to the arguments."""
        if self._call_depth > MAX_DEPTH:
            raise ValueError(f"the function {name} calls itself")
        caller_parameters = {}
        for key in list(self._variables):
            if key.isdigit() or key == "@":
                caller_parameters[key] = self._variables.pop(key)
        parameters = {str(number): value for number, value in enumerate(arguments, 1)}
        # Set even without arguments: WordReader tells by this key that it is inside a function call.
        parameters["@"] = BREAK.join(QUOTED + argument for argument in arguments)
        self._variables.update(parameters)

        function = self._functions[name]
        self._call_depth += 1
        self.run(function.body, function.line)
        self._call_depth -= 1

        for key in parameters:
            self._variables.pop(key, None)
        self._variables.update(caller_parameters)

    def _join_lost_options(self, at: int) -> None:
        """If the command at this index begins with an option or JSON, turns it into a mark on the previous one."""
        lost = self.commands[at]
        if at and lost.words and re.match(r"--?[A-Za-z]|\{\s*\"", lost.words[0]):
            why = "follows a line without a backslash, so a shell would start the command without it and the rest"
            mark = Unknown(lost.line, lost.words[0].split()[0], why, cuts_short=True).mark()
            before = self.commands[at - 1]
            self.commands[at - 1 :] = [dataclasses.replace(before, words=(*before.words, mark))]
