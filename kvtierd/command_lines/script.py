"""Reads a shell script into the commands that it would run, with their variables expanded. Nothing is run. Pure.

Conditions and loops are not evaluated: a variable that they set is unknown afterwards, and their commands say so.
"""

from __future__ import annotations

import dataclasses
import posixpath
import re
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from kvtierd.command_lines.words import BREAK, QUOTED, Unknown, WordReader, split_words

MAX_SCRIPT_CHARS: Final = 256 * 1024
MAX_COMMANDS: Final = 10_000
MAX_VARIABLES: Final = 1000
MAX_DEPTH: Final = 20
_BLANK: Final = re.compile(r"(?:[ \t]|\\\n)+|#[^\n]*|(?<![^\n])```\w*(?=\n|$)")
_SEPARATOR: Final = re.compile(r";;|&&|\|\||\|&?|&(?!>)|[;\n]|\(\s*\)|[()]")
_HERE_DOCUMENT: Final = re.compile(r"<<(?!<)-?[ \t]*['\"\\]?(\w+)['\"]?")
_REDIRECTION: Final = re.compile(r"(?:\d*(?:>>|<<<|[<>][&|]?)|&>>?)[ \t]*(?:\\\n[ \t]*)?")
_PLACEHOLDER: Final = re.compile(r"<[\w ./-]+>")
_ASSIGNMENT: Final = re.compile(r"([A-Za-z_]\w*)(\+?)=(\(?)")
_ARRAY_END: Final = re.compile(r"\)")
_LINE_END: Final = re.compile(r"\n")
_DECLARES: Final = frozenset({"export", "local", "declare", "readonly", "typeset"})
_OPENS: Final = {
    "if": "condition",
    "case": "condition",
    "for": "loop",
    "while": "loop",
    "until": "loop",
    "{": "",
}
_KEYWORDS: Final = frozenset({*_OPENS, "then", "elif", "else", "fi", "esac", "do", "done", "}", "!"})


@dataclasses.dataclass(frozen=True, slots=True)
class Command:
    """One command.

    Attributes:
        words: They may have marks of what is unknown; see ``words.unknowns``.
        env: The variables that the script has exported to it.
        directory: Where it runs, if the script has changed to an absolute path.
        within: "condition" or "loop" if it stands in one.
        assigned: ``NAME=VALUE`` in front of it, or of ``export``.
        piped: It reads the output of the command before it.
    """

    line: int
    words: tuple[str, ...]
    env: Mapping[str, str] = dataclasses.field(default_factory=dict)
    directory: str = ""
    within: str = ""
    assigned: tuple[str, ...] = ()
    piped: bool = False


class Script(NamedTuple):
    """The commands in order, and the defaults that were taken for variables."""

    commands: list[Command]
    assumed: list[Unknown]


class _Block(NamedTuple):
    kind: str
    line: int
    variables: dict[str, str]
    function: str = ""
    start: tuple[int, int] = (0, 0)  # of a function: its position in the text, and in the commands


def read_script(text: str, first_line: int = 1, env: Mapping[str, str] = {}) -> Script:
    """Reads a script that starts with these variables. Raises ``ValueError`` with what is wrong and its line."""
    if len(text) > MAX_SCRIPT_CHARS:
        raise ValueError(f"it has more than {MAX_SCRIPT_CHARS:,} characters")
    reader = _Reader(dict(env))
    reader.run(re.sub(r"\r\n?", "\n", text), first_line)
    return Script(reader.commands, reader.assumed)


def shell_script(words: Sequence[str]) -> int | None:
    """The place of the script in ``... bash -c SCRIPT``."""
    shell = next(
        (at for at, word in enumerate(words) if re.search(r"(^|[/=])(ba|da|z)?sh$", word)), len(words)
    )
    places = range(shell + 1, len(words) - 1)
    return next((at + 1 for at in places if re.fullmatch(r"-[eilux]*c[eilux]*", words[at])), None)


class _Reader:
    def __init__(self, variables: dict[str, str]) -> None:
        self.commands: list[Command] = []
        self.assumed: list[Unknown] = []
        self._variables = variables
        self._exported = set(variables)
        self._directory = ""
        self._blocks: list[_Block] = []
        self._functions: dict[str, tuple[str, int]] = {}
        self._defined = ""  # the function whose body comes next
        self._depth = self._count = 0
        self._piped = False

    def run(self, text: str, first_line: int) -> None:
        source = WordReader(text, first_line, self._variables)
        uncertain = False
        while source.at < len(text):
            before = len(self.commands)
            if uncertain:
                self._open("condition", source.line)
            separator, words = self._command(source)
            self._piped = separator in {"|", "|&"}
            if uncertain:
                self._close(source)
            if len(self.commands) > before:
                self._join_lost_options(before)
            uncertain = separator == "||" or (separator == "&&" and words[:1] in (["["], ["[["], ["test"]))
            if separator == "(":
                self._open("subshell", source.line)
            elif separator == ")" and self._blocks and self._blocks[-1].kind == "subshell":
                self._close(source)
            elif separator == ";;":
                self._next_branch()
        self.assumed += source.assumed

    def _command(self, source: WordReader) -> tuple[str, list[str]]:
        """Reads and takes one command. Returns what ends it, and its words."""
        words: list[str] = []
        assigned: dict[str, str] = {}
        documents = []
        separator = ""
        line = source.line
        while source.at < len(source.text):
            if source.take(_BLANK):
                continue
            line = line if words or assigned else source.line
            if found := source.take(_PLACEHOLDER):
                words.append(Unknown(source.line, found[0], "is a placeholder").mark())
            elif found := source.take(_HERE_DOCUMENT):
                documents.append(found[1])
            elif source.take(_REDIRECTION):
                source.word()
            elif found := source.take(_SEPARATOR):
                separator = found[0]
                break
            elif (not words or words[0] in _DECLARES) and (found := source.take(_ASSIGNMENT)):
                assigned[found[1]] = self._value(source, found, assigned)
            else:
                words += split_words(source.word())
                if len(words) == 1 and words[0] in _KEYWORDS:
                    self._keyword(words[0], source)
                    words = words if words[0] in {"for", "case"} else []
                elif words[:1] == ["function"] and len(words) == 2:
                    self._defined = words[1]
                    words = []
        if separator.startswith("(") and separator.endswith(")"):
            self._defined = self._defined or "".join(words[-1:])
        else:
            self._take(line, words, assigned)
        for end in documents:
            source.take(re.compile(rf"(?sm).*?^\s*{end}$"))
        return separator, words

    def _value(self, source: WordReader, found: re.Match[str], assigned: dict[str, str]) -> str:
        name, appends, is_array = found.groups()
        if len(self._variables) > MAX_VARIABLES:
            raise ValueError(f"it sets more than {MAX_VARIABLES:,} variables")
        before = assigned.get(name, self._variables.get(name, "")) if appends else ""
        if not is_array:
            source.variables = self._variables | assigned if assigned else self._variables
            value = source.word(split=False).replace(QUOTED, "").replace(BREAK, " ")
            source.variables = self._variables
            return before + value
        items = [before]
        line = source.line
        while not source.take(_ARRAY_END):
            at = source.at
            items.append("" if source.take(_BLANK) or source.take(_LINE_END) else source.word())
            if source.at == at:
                raise ValueError(f"the ( of line {line} is not closed")
        return BREAK.join(filter(None, items))

    def _keyword(self, word: str, source: WordReader) -> None:
        if word == "{" and self._defined:
            start = (source.at, len(self.commands))
            self._blocks.append(_Block("function", source.line, dict(self._variables), self._defined, start))
            self._defined = ""
        elif word in _OPENS:
            self._open(_OPENS[word], source.line)
        elif word in {"elif", "else"}:
            self._next_branch()
        elif word in {"fi", "esac", "done", "}"}:
            self._close(source)

    def _open(self, kind: str, line: int) -> None:
        if len(self._blocks) > MAX_DEPTH:
            raise ValueError(f"line {line} is nested more than {MAX_DEPTH} deep")
        self._blocks.append(_Block(kind, line, dict(self._variables)))

    def _next_branch(self) -> None:
        if self._blocks and (block := self._blocks[-1]).kind == "condition":
            for name, value in self._variables.items():
                if block.variables.get(name) != value:
                    unknown = Unknown(block.line, f"${name}", "depends on the condition of this line")
                    self._variables[name] = block.variables[name] = unknown.mark()

    def _close(self, source: WordReader) -> None:
        if not self._blocks:
            return
        if self._blocks[-1].kind == "loop":
            self._blocks[-1] = self._blocks[-1]._replace(kind="condition")
        self._next_branch()
        block = self._blocks.pop()
        if block.kind in {"function", "subshell"}:
            self._variables.clear()
            self._variables |= block.variables
        if block.function:
            self._functions[block.function] = (source.text[block.start[0] : source.at - 1], block.line)
            del self.commands[block.start[1] :]

    def _take(self, line: int, words: list[str], assigned: dict[str, str]) -> None:
        self._count += bool(words or assigned)
        if self._count > MAX_COMMANDS:
            raise ValueError(f"it runs more than {MAX_COMMANDS:,} commands")
        program, *rest = words or [""]
        if not words or program in _DECLARES:
            self._variables |= assigned
            if program == "export" or "-x" in rest or "-a" in self._exported:
                self._exported |= {*assigned, *rest}
        elif program == "unset":
            self._exported -= set(rest)
            self._variables |= dict.fromkeys(rest, "")
        elif program == "set" and {"-a", "allexport"} & set(rest):
            self._exported.add("-a")
        elif program in {"for", "read"}:
            why = "is the variable of a loop" if program == "for" else "is read when the script runs"
            self._variables |= {
                name: Unknown(line, f"${name}", why).mark()
                for name in rest[: 1 if program == "for" else None]
            }
        elif program == "cd":
            directory = posixpath.join(self._directory, *rest[-1:])
            self._directory = directory if directory.startswith("/") and "\0" not in directory else ""
        elif program in self._functions:
            self._call(program, rest)
        if words or assigned:
            kinds = {block.kind for block in self._blocks}
            env = {
                name: value for name, value in self._variables.items() if name in self._exported
            } | assigned
            within = next((kind for kind in ("loop", "condition") if kind in kinds), "")
            texts = tuple(f"{name}={value}" for name, value in assigned.items())
            self.commands.append(
                Command(line, tuple(words), env, self._directory, within, texts, self._piped)
            )

    def _call(self, name: str, arguments: list[str]) -> None:
        if self._depth > MAX_DEPTH:
            raise ValueError(f"the function {name} calls itself")
        outer = {
            key: self._variables.pop(key) for key in list(self._variables) if key.isdigit() or key == "@"
        }
        own = {str(number): value for number, value in enumerate(arguments, 1)}
        own["@"] = BREAK.join(QUOTED + argument for argument in arguments)
        self._variables |= own
        self._depth += 1
        self.run(*self._functions[name])
        self._depth -= 1
        for key in own:
            self._variables.pop(key, None)
        self._variables |= outer

    def _join_lost_options(self, at: int) -> None:
        """Marks the command before one that begins with an option or JSON: it lacks a backslash."""
        lost = self.commands[at]
        if at and lost.words and re.match(r"--?[A-Za-z]|\{\s*\"", lost.words[0]):
            why = "follows a line without a backslash, so a shell would start the command without it and the rest"
            mark = Unknown(lost.line, lost.words[0].split()[0], why, cuts_short=True).mark()
            before = self.commands[at - 1]
            self.commands[at - 1 :] = [dataclasses.replace(before, words=(*before.words, mark))]
