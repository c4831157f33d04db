"""Reads the words of a unit's directives as systemd does: quotes and escapes, then specifiers, then variables. Pure.

Errors are ``ValueError``s that begin with ``FILE:LINE``. They quote no value, since any may be a secret.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from kvtierd.command_lines.budget import ExpansionBudget
from kvtierd.command_lines.unit_file import VARIABLE_NAME, Assignment
from kvtierd.command_lines.words import PASTE_MARK

_STEPS_PER_VALUE: Final = 20  # each word goes through several readers after this one
_PART: Final = re.compile(
    r"""'((?>(?:[^'\\]++|\\.)*))'|"((?>(?:[^"\\]++|\\.)*))"|((?>(?:[^ \t\n\r'"\\]++|\\.)+))""", re.DOTALL
)
_WORD: Final = re.compile(rf"""(?:{_PART.pattern})+|(?P<unclosed>['"\\])""", re.DOTALL)
_ESCAPE: Final = re.compile(
    rb"\\(?:(?P<of_c>[abfnrtv\\\"']|x[0-9a-fA-F]{2}|[0-3][0-7]{2})|(?P<unicode>u[0-9a-fA-F]{4}|U[0-9a-fA-F]{8})"
    rb"|s|(?P<unknown>.))"
)
_REFERENCE: Final = re.compile(r"\$\$|\$\{([^}:$]*+)\}")
_OF_A_SHELL: Final = re.compile(r"&&?|\|\|?|[12&]?>|#")
# By custom these hold further options, and are left unset when there are none.
_FURTHER_OPTIONS: Final = re.compile(r"\w*(ARGS|OPTS|OPTIONS|FLAGS|EXTRA)")
_SHELL: Final = re.compile(r"(^|/)(ba|da|z)?sh$")


class UnitCommand(NamedTuple):
    """The command of ``ExecStart`` or a similar directive. With ``ignores_user`` it runs as root."""

    words: tuple[str, ...]
    ignores_user: bool


def name_specifiers(name: str) -> dict[str, str]:
    """The specifiers that follow from a unit's name."""
    stem = name.removesuffix(".service")
    prefix, _, instance = stem.partition("@")
    escaped = {"p": prefix, "j": prefix.rpartition("-")[2], "i": instance}
    specifiers = {"n": name, "N": stem, "f": "/" + _unescaped_name(instance or prefix)}
    return specifiers | escaped | {letter.upper(): _unescaped_name(part) for letter, part in escaped.items()}


def _unescaped_name(part: str) -> str:
    return _ESCAPE.sub(_escaped_bytes, part.replace("-", "/").encode()).decode(errors="replace")


def _escaped_bytes(escape: re.Match[bytes]) -> bytes:
    if escape["of_c"]:
        return escape[0].decode("unicode_escape").encode("latin-1")
    if escape["unicode"]:
        return escape[0].decode("unicode_escape").encode()
    return escape[0] if escape["unknown"] else b" "


def _written_words(text: str, where: str) -> Iterator[str]:
    for word in _WORD.finditer(text):
        if word["unclosed"]:
            raise ValueError(f"{where}: a quote is not closed, or a backslash escapes nothing")
        yield word[0]


def _unquoted(word: str) -> str:
    return _PART.sub(r"\1\2\3", word)


class DirectiveReader:
    """Reads the values of one unit, and adds what it assumes to ``remarks``.

    Attributes:
        specifiers: The values of ``%i`` and the like, by letter.
    """

    def __init__(self, specifiers: Mapping[str, str], budget: ExpansionBudget, remarks: list[str]) -> None:
        self.specifiers = {**specifiers, "%": "%"}
        self._budget = budget
        self._remarks = remarks

    def text(self, directive: Assignment) -> str:
        """A value that is taken whole, such as a path. Quotes are a part of it."""
        return self._with_specifiers(directive.value, directive.where)

    def words(self, directive: Assignment) -> list[str]:
        """A value that is a list."""
        return [
            self._word(word, directive.where) for word in _written_words(directive.value, directive.where)
        ]

    def variables(self, directive: Assignment) -> Iterator[Assignment]:
        """What an ``Environment`` line sets."""
        where = directive.where
        # A command keeps an unknown escape as it is, but here systemd gives up the rest of the line.
        if any(escape["unknown"] for escape in _ESCAPE.finditer(directive.value.encode())):
            raise ValueError(
                f"{where}: systemd ignores a variable with an unknown escape; double the backslash"
            )
        in_comment = False
        for number, word in enumerate(self.words(directive), 1):
            in_comment = in_comment or word.startswith(("#", ";"))
            name, has_value, value = word.partition("=")
            is_variable = bool(has_value and VARIABLE_NAME.fullmatch(name))
            if is_variable and in_comment:
                raise ValueError(f"{where}: systemd sets {name}, since a comment needs a line of its own")
            if is_variable:
                yield self.accepted(directive._replace(key=name, value=value))
            elif not in_comment:
                raise ValueError(
                    f"{where}: systemd ignores word {number} of Environment, which is not NAME=VALUE;"
                    ' a value with blanks needs plain quotes: "NAME=a b"'
                )

    def accepted(self, variable: Assignment) -> Assignment:
        """A variable of the unit or of an environment file, unless a word processor has changed it."""
        if odd := PASTE_MARK.search(self._checked(variable.value, variable.where)):
            raise ValueError(
                f"{variable.where}: {variable.key} has the character U+{ord(odd[0]):04X}; retype it"
            )
        return variable

    def command(self, directive: Assignment, env: Mapping[str, str]) -> UnitCommand:
        """The words that the program gets."""
        where = directive.where
        words: list[str] = []
        for written in _written_words(directive.value, where):
            if written == ";":
                raise ValueError(
                    f"{where}: systemd takes ; for the start of another command; keep one a line"
                )
            if words and (operator := _OF_A_SHELL.match(written)):
                raise ValueError(
                    f"{where}: systemd is no shell, and gives {operator[0]} and what follows to the program; remove that"
                )
            words.append(";" if written == r"\;" else self._word(written, where))
        first, *arguments = words
        program = first.lstrip("-@:+!")
        prefixes = first.removesuffix(program)
        if not re.fullmatch(r"/[^$]+|[\w.+-]+", program):
            raise ValueError(
                f"{where}: {directive.key} must begin with a program's absolute path, without variables"
            )
        if ":" not in prefixes:
            if not any(_SHELL.search(word) for word in (program, *arguments)):
                _refuse_shell_references(arguments, env, where)
            arguments = [
                word for argument in arguments for word in self._with_variables(argument, env, where)
            ]
        if "@" in prefixes:
            arguments = arguments[1:]  # the first is only the name that the process shows
        # "!!" has an effect only on kernels without ambient capabilities.
        return UnitCommand((program, *arguments), "+" in prefixes or prefixes.count("!") == 1)

    def _word(self, written: str, where: str) -> str:
        try:
            word = _ESCAPE.sub(_escaped_bytes, _unquoted(written).encode()).decode()
        except UnicodeError:
            raise ValueError(f"{where}: an escape stands for something that is not UTF-8") from None
        return self._with_specifiers(word, where)

    def _with_specifiers(self, text: str, where: str) -> str:
        def value_of(specifier: re.Match[str]) -> str:
            if specifier[1] in self.specifiers:
                return self._checked(self.specifiers[specifier[1]], where)
            raise ValueError(
                f"{where}: what {specifier[0]} stands for is not known; write its value, or %% for a %"
            )

        return self._checked(re.sub(r"%([%A-Za-z0-9])", value_of, text), where)

    def _with_variables(self, word: str, env: Mapping[str, str], where: str) -> list[str]:
        """``$NAME`` counts only as a whole word, and is split at blanks. ``${NAME}`` counts anywhere, and is not."""
        if not word.startswith("$") or word.startswith(("${", "$$")):
            return [
                _REFERENCE.sub(lambda ref: "$" if ref[1] is None else self._value(ref[1], env, where), word)
            ]
        name = word[1:]
        if name not in env and _FURTHER_OPTIONS.fullmatch(name):
            self._remarks.append(f"{where}: ${name} is not set in the unit, so it is taken to be empty")
            return []
        parts = _written_words(self._value(name, env, where), f"{where}: in ${name}")
        return [self._checked(re.sub(r"(?s)\\(.)", r"\1", _unquoted(part)), where) for part in parts]

    def _value(self, name: str, env: Mapping[str, str], where: str) -> str:
        if not VARIABLE_NAME.fullmatch(name):
            raise ValueError(
                f"{where}: systemd drops a $ that is followed by more than a name; write ${{NAME}}, or $$ for a $"
            )
        if name not in env:
            raise ValueError(f"{where}: ${name} is not set by the unit's Environment or EnvironmentFile")
        return self._checked(env[name], where)

    def _checked(self, value: str, where: str) -> str:
        """Pays for a value. Control characters are refused, since the reader of scripts keeps its marks in some."""
        if control := re.search(r"[\0-\x08\x0e-\x1f]", value):
            raise ValueError(f"{where}: a value has the control character U+{ord(control[0]):04X}")
        try:
            self._budget.spend(0, steps=_STEPS_PER_VALUE, chars=len(value))
        except ValueError:
            raise ValueError(f"{where}: the unit expands to more than kvtierctl reads") from None
        return value


def _refuse_shell_references(arguments: list[str], env: Mapping[str, str], where: str) -> None:
    """Raises ``ValueError`` for ``--port=$PORT`` and ``${PORT:-8000}``, which only a shell would expand."""
    for argument in arguments:
        for reference in re.finditer(r"\$\$|(?<=.)\$(?P<bare>\w+)|\$\{(?P<with_default>\w+):", argument):
            if reference["with_default"] or reference["bare"] in env:
                name = reference["with_default"] or reference["bare"]
                raise ValueError(f"{where}: systemd does not expand {name} in this form; write ${{{name}}}")
