"""Reads the words of a unit's directives as systemd does: quotes and escapes, then specifiers, then variables. Pure.

Errors are ``ValueError``s that begin with ``FILE:LINE``. They quote no value, since any may be a secret.
"""

import re
from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from kvtierd.command_lines.unit_file import VARIABLE_NAME, Assignment
from kvtierd.command_lines.unknown_parts import PASTE_ARTIFACT
from kvtierd.tools.shell.budget import ExpansionBudget

_STEPS_PER_VALUE: Final = 20  # each word goes through several readers after this one
_PART: Final = re.compile(
    r"""'((?:[^'\\]++|\\.)*+)'|"((?:[^"\\]++|\\.)*+)"|((?:[^ \t\n\r'"\\]++|\\.)++)""", re.DOTALL
)
_WORD: Final = re.compile(rf"""(?:{_PART.pattern})+|(?P<unclosed>['"\\])""", re.DOTALL)
_ESCAPE: Final = re.compile(
    rb"\\(?:(?P<of_c>[abfnrtv\\\"']|x[0-9a-fA-F]{2}|[0-3][0-7]{2})|(?P<unicode>u[0-9a-fA-F]{4}|U[0-9a-fA-F]{8})"
    rb"|s|(?P<unknown>.))"
)
_REFERENCE: Final = re.compile(r"\$\$|\$\{([^}:$]*+)\}")
_SHELL_OPERATOR: Final = re.compile(r"&&?|\|\|?|[12&]?>|#")
# By custom these contain further options, and are left unset when there are none.
_FURTHER_OPTIONS: Final = re.compile(r"\w*(ARGS|OPTS|OPTIONS|FLAGS|EXTRA)")
_SHELL: Final = re.compile(r"(^|/)(ba|da|z)?sh$")


class UnitCommand(NamedTuple):
    """The command of ``ExecStart`` or a similar directive. With ``ignores_user`` it runs as root."""

    words: tuple[str, ...]
    ignores_user: bool


def name_specifiers(name: str) -> dict[str, str]:
    """Returns the values of the specifiers that follow from a unit's name, such as %n and %i, by letter."""
    stem = name.removesuffix(".service")
    prefix, _, instance = stem.partition("@")
    escaped = {"p": prefix, "j": prefix.rpartition("-")[2], "i": instance}
    specifiers = {"n": name, "N": stem, "f": "/" + _unescape_unit_name(instance or prefix)}
    return (
        specifiers | escaped | {letter.upper(): _unescape_unit_name(part) for letter, part in escaped.items()}
    )


def _unescape_unit_name(part: str) -> str:
    return _ESCAPE.sub(_decode_escape, part.replace("-", "/").encode()).decode(errors="replace")


def _decode_escape(escape: re.Match[bytes]) -> bytes:
    """Returns the bytes that a backslash escape stands for; an unknown escape stays as written."""
    if escape["of_c"]:
        return escape[0].decode("unicode_escape").encode("latin-1")
    if escape["unicode"]:
        return escape[0].decode("unicode_escape").encode()
    return escape[0] if escape["unknown"] else b" "


def _split_raw_words(text: str, where: str) -> Iterator[str]:
    """Yields the words with their quotes and escapes. Raises ``ValueError`` for an unclosed quote."""
    for word in _WORD.finditer(text):
        if word["unclosed"]:
            raise ValueError(f"{where}: a quote is not closed, or a backslash escapes nothing")
        yield word[0]


def _remove_quotes(word: str) -> str:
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

    def read_text(self, directive: Assignment) -> str:
        """Returns a value that is taken whole, such as a path, with specifiers expanded and quotes kept."""
        return self._expand_specifiers(directive.value, directive.where)

    def read_words(self, directive: Assignment) -> list[str]:
        """Returns the words of a list value, with quotes, escapes and specifiers resolved."""
        return [
            self._decode_word(word, directive.where)
            for word in _split_raw_words(directive.value, directive.where)
        ]

    def read_variables(self, directive: Assignment) -> Iterator[Assignment]:
        """Yields each variable that an ``Environment`` line sets. Raises ``ValueError`` where systemd misreads it."""
        where = directive.where
        # A command keeps an unknown escape as it is, but here systemd gives up the rest of the line.
        if any(escape["unknown"] for escape in _ESCAPE.finditer(directive.value.encode())):
            raise ValueError(
                f"{where}: systemd ignores a variable with an unknown escape; double the backslash"
            )
        in_comment = False
        for number, word in enumerate(self.read_words(directive), 1):
            in_comment = in_comment or word.startswith(("#", ";"))
            name, has_value, value = word.partition("=")
            is_variable = bool(has_value and VARIABLE_NAME.fullmatch(name))
            if is_variable and in_comment:
                raise ValueError(f"{where}: systemd sets {name}, since a comment needs a line of its own")
            if is_variable:
                yield self.validate_variable(directive._replace(key=name, value=value))
            elif not in_comment:
                raise ValueError(
                    f"{where}: systemd ignores word {number} of Environment, which is not NAME=VALUE;"
                    ' a value with blanks needs plain quotes: "NAME=a b"'
                )

    def validate_variable(self, variable: Assignment) -> Assignment:
        """Returns the variable, or raises ``ValueError`` for a control character or a word processor's character."""
        if odd := PASTE_ARTIFACT.search(self._validate_and_charge(variable.value, variable.where)):
            raise ValueError(
                f"{variable.where}: {variable.key} has the character U+{ord(odd[0]):04X}; retype it"
            )
        return variable

    def read_command(self, directive: Assignment, env: Mapping[str, str]) -> UnitCommand:
        """Returns the command of an ``Exec`` directive, with specifiers and variables expanded.

        The program's prefixes are removed: ``:`` leaves variables unexpanded, and ``@`` drops the first argument.
        Raises ``ValueError`` for shell syntax, an invalid program path, or an unset variable unless it is one like
        ``$EXTRA_ARGS``.
        """
        where = directive.where
        words: list[str] = []
        for written in _split_raw_words(directive.value, where):
            if written == ";":
                raise ValueError(
                    f"{where}: systemd takes ; for the start of another command; keep one a line"
                )
            if words and (operator := _SHELL_OPERATOR.match(written)):
                raise ValueError(
                    f"{where}: systemd is no shell, and gives {operator[0]} and what follows to the program; remove that"
                )
            words.append(";" if written == r"\;" else self._decode_word(written, where))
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
                word for argument in arguments for word in self._expand_variables(argument, env, where)
            ]
        if "@" in prefixes:
            arguments = arguments[1:]  # the first is only the name that the process shows
        # "!!" has an effect only on kernels without ambient capabilities.
        return UnitCommand((program, *arguments), "+" in prefixes or prefixes.count("!") == 1)

    def _decode_word(self, written: str, where: str) -> str:
        """Returns the word with its quotes, escapes and specifiers resolved.

        Raises ``ValueError`` for an escape that is not UTF-8, an unknown specifier or a control character.
        """
        try:
            word = _ESCAPE.sub(_decode_escape, _remove_quotes(written).encode()).decode()
        except UnicodeError:
            raise ValueError(f"{where}: an escape stands for something that is not UTF-8") from None
        return self._expand_specifiers(word, where)

    def _expand_specifiers(self, text: str, where: str) -> str:
        """Returns the text with ``%i`` and the like replaced. Raises ``ValueError`` for an unknown specifier."""

        def look_up_specifier(specifier: re.Match[str]) -> str:
            if specifier[1] in self.specifiers:
                return self._validate_and_charge(self.specifiers[specifier[1]], where)
            raise ValueError(
                f"{where}: what {specifier[0]} stands for is not known; write its value, or %% for a %"
            )

        return self._validate_and_charge(re.sub(r"%([%A-Za-z0-9])", look_up_specifier, text), where)

    def _expand_variables(self, word: str, env: Mapping[str, str], where: str) -> list[str]:
        """Returns the words that one word becomes once its variables are replaced.

        ``$NAME`` counts only as a whole word, and is split at blanks. ``${NAME}`` counts anywhere, and is not. An unset
        variable raises ``ValueError``, except that one like ``$EXTRA_ARGS`` gives no words and a remark.
        """
        if not word.startswith("$") or word.startswith(("${", "$$")):
            return [
                _REFERENCE.sub(
                    lambda ref: "$" if ref[1] is None else self._look_up_variable(ref[1], env, where), word
                )
            ]
        name = word[1:]
        if name not in env and _FURTHER_OPTIONS.fullmatch(name):
            self._remarks.append(f"{where}: ${name} is not set in the unit, so it is taken to be empty")
            return []
        parts = _split_raw_words(self._look_up_variable(name, env, where), f"{where}: in ${name}")
        return [
            self._validate_and_charge(re.sub(r"(?s)\\(.)", r"\1", _remove_quotes(part)), where)
            for part in parts
        ]

    def _look_up_variable(self, name: str, env: Mapping[str, str], where: str) -> str:
        """Returns the variable's value. Raises ``ValueError`` if the name is invalid or not in ``env``."""
        if not VARIABLE_NAME.fullmatch(name):
            raise ValueError(
                f"{where}: systemd drops a $ that is followed by more than a name; write ${{NAME}}, or $$ for a $"
            )
        if name not in env:
            raise ValueError(f"{where}: ${name} is not set by the unit's Environment or EnvironmentFile")
        return self._validate_and_charge(env[name], where)

    def _validate_and_charge(self, value: str, where: str) -> str:
        """Charges the budget for a value and returns it. Raises ``ValueError`` at the limit or for a control character.

        The reader of scripts keeps its marks in some control characters.
        """
        if control := re.search(r"[\0-\x08\x0e-\x1f]", value):
            raise ValueError(f"{where}: a value has the control character U+{ord(control[0]):04X}")
        try:
            self._budget.spend(0, steps=_STEPS_PER_VALUE, chars=len(value))
        except ValueError:
            raise ValueError(f"{where}: the unit expands to more than kvtierctl reads") from None
        return value


def _refuse_shell_references(arguments: list[str], env: Mapping[str, str], where: str) -> None:
    """Raises ``ValueError`` for ``--port=$PORT`` and ``${PORT:-8000}``, which only a shell would expand.

    The first form is refused only if ``env`` has that variable.
    """
    for argument in arguments:
        for reference in re.finditer(r"\$\$|(?<=.)\$(?P<bare>\w+)|\$\{(?P<with_default>\w+):", argument):
            if reference["with_default"] or reference["bare"] in env:
                name = reference["with_default"] or reference["bare"]
                raise ValueError(f"{where}: systemd does not expand {name} in this form; write ${{{name}}}")
