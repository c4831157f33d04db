"""Puts the values of variables into words, and splits the result as bash does."""

import enum
import posixpath
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from kvtierd.base.secrets.rules import is_secret_name
from kvtierd.command_lines.unknown_parts import (
    IS_ARGUMENT,
    MISSING_ARGUMENT,
    NOT_READ,
    NOT_SET,
    OWN_ADDRESS,
    UnknownPart,
    UnknownWords,
    first_mark,
    is_known,
)
from kvtierd.plan.environment import is_search_path
from kvtierd.tools.shell.bash import own_address, tree
from kvtierd.tools.shell.bash.arithmetic import assigned_names, evaluate_arithmetic
from kvtierd.tools.shell.bash.state import (
    ARGUMENTS,
    DEFAULT_IFS,
    EXPORT_ALL,
    HOST_ADDRESSES,
    SCRIPT_PATH,
    ExpandedAssignment,
    ShellState,
)
from kvtierd.tools.shell.budget import ExpansionBudget

_IS_PATTERN: Final = "is a pattern that the shell expands"
# *.jinja, /dev/davinci*, /dev/davinci[0-3]. Other words with these characters, such as [1,2,4], match no file.
_FILE_PATTERN: Final = re.compile(r"[\w.][\w.-]*+\*|\*|[^/\"]*+/.*\*|[./].*[?\[]")
_NAMES_SCRIPT: Final = re.compile(r"\$\{?(0|BASH_SOURCE)")
_INDEX: Final = re.compile(r"0|[1-9][0-9]{0,3}")
_MARK_STEPS: Final = 3

_PROGRAMS: Final = frozenset({"cd", "pwd", "dirname", "readlink", "realpath"})


class _PieceOrigin(enum.Enum):
    QUOTED = enum.auto()
    LITERAL = enum.auto()  # may be a pattern
    EXPANDED = enum.auto()  # may also fall into several words
    BETWEEN_ITEMS = enum.auto()


class _WordPiece(NamedTuple):
    text: str
    origin: _PieceOrigin


class WordExpander:
    """Expands the words of one command.

    Attributes:
        state: With what the words have assigned so far, as ``${NAME:=default}`` does.
    """

    def __init__(self, state: ShellState, budget: ExpansionBudget, assumed: list[UnknownPart]) -> None:
        """Keeps ``assumed``, to which expansions append the defaults taken for variables that the file does not set."""
        self.state = state
        self.budget = budget
        self._assumed = assumed

    def expand_words(self, words: Iterable[tree.ShellWord]) -> list[str]:
        """Returns the arguments that the words become after expansion and splitting; unknown parts are marks.

        File patterns and ``{a,b}`` are not expanded, and become marks too.
        """
        result: list[str] = []
        for word in words:
            if _has_brace_pattern(word):
                result.append(UnknownWords(self._make_mark(word.line, word.written, _IS_PATTERN)))
            else:
                result += [
                    self._join_argument(pieces, word.line)
                    for pieces in self._expand_and_split(word)
                    if pieces
                ]
        return result

    def expand_text(self, parts: Sequence[tree.WordPart], line: int) -> str:
        """Returns the parts expanded to one text without splitting, as after ``NAME=``."""
        return "".join(piece.text for piece in self._expand_parts(parts, line))

    def expand_pattern(self, word: tree.ShellWord) -> str | None:
        """Returns the word as a pattern for ``fnmatch``; ``None`` if that would read it otherwise than bash."""
        pattern = ""
        for text, origin in self._expand_parts(word.parts, word.line):
            if origin is _PieceOrigin.QUOTED:
                pattern += re.sub(r"[*?\[]", r"[\g<0>]", text)
            elif re.search(r"[\\(\[]", re.sub(r"\[!?[\w-]+\]", "", text)):
                return None
            else:
                pattern += text
        return pattern

    def expand_assignment(self, assignment: tree.ShellAssignment, line: int) -> ExpandedAssignment:
        """Returns the assignment with its value expanded, without applying it. A subscript makes the value unknown."""
        name, value, appends, has_subscript = assignment
        if isinstance(value, list):
            has_subscript |= any(item.written.startswith("[") and "]=" in item.written for item in value)
        if has_subscript:
            mark = self._make_mark(line, f"${name}", "is set item by item, which is not read")
            return ExpandedAssignment(name, (UnknownWords(mark),))
        if isinstance(value, list):
            return ExpandedAssignment(name, tuple(self.expand_words(value)), appends)
        return ExpandedAssignment(name, self.expand_text(value.parts, line), appends)

    def expand_arithmetic(self, part: tree.ArithmeticPart) -> str:
        """Returns the result as text, or a mark if it is unknown. Variables that it assigns become unknown."""
        expression = self.expand_text(part.expression, part.line)
        self.budget.spend(part.line, steps=len(expression))
        result = evaluate_arithmetic(expression, self.state)
        for name in assigned_names(expression):
            self.budget.spend(part.line, chars=self.state.size)
            self.state = self.state.with_unknown(name, part.line)
        return result or self._make_mark(part.line, part.written, NOT_READ)

    def _make_mark(self, line: int, written: str, why: str) -> str:
        """Returns the mark for an unknown part, and charges the budget for it."""
        self.budget.spend(line, steps=_MARK_STEPS, chars=len(written))
        return UnknownPart(line, written, why).to_mark()

    @property
    def _ifs(self) -> str:
        """The value of ``IFS``, or bash's default if it is unset."""
        return self.state.get_text("IFS") if self.state.get("IFS").items else DEFAULT_IFS

    def _expand_and_split(self, word: tree.ShellWord) -> list[list[_WordPiece]]:
        """Returns the pieces of each argument that the word becomes; an empty list between two separators."""
        arguments: list[list[_WordPiece]] = [[]]
        for piece in self._expand_parts(word.parts, word.line):
            if piece.origin is _PieceOrigin.BETWEEN_ITEMS:
                arguments.append([])
            elif piece.origin is _PieceOrigin.EXPANDED:
                for number, text in enumerate(self._split_by_ifs(piece.text, word)):
                    self.budget.spend(word.line)
                    if number:
                        arguments.append([])
                    if text:
                        arguments[-1].append(_WordPiece(text, piece.origin))
            else:
                arguments[-1].append(piece)
        return arguments

    def _split_by_ifs(self, text: str, word: tree.ShellWord) -> list[str]:
        """Returns the text split at the whitespace in ``IFS``; one mark if ``IFS`` is unknown or splits at more."""
        self.budget.spend(word.line, steps=0, chars=len(self._ifs))
        if mark := first_mark(self._ifs):
            return [mark]
        separators = set(self._ifs).intersection(text)
        if not separators:
            return [text]
        if separators.issubset(DEFAULT_IFS):
            return re.split(f"[{''.join(separators)}]+", text)
        return [self._make_mark(word.line, word.written, "is split by a changed IFS, which is not read")]

    def _join_argument(self, pieces: list[_WordPiece], line: int) -> str:
        """Joins pieces to one argument; an unquoted unknown part or a file pattern gives ``UnknownWords``."""
        text = "".join(piece.text for piece in pieces)
        self.budget.spend_on_word(line, text)
        unquoted = "".join(piece.text for piece in pieces if piece.origin is not _PieceOrigin.QUOTED)
        if not is_known(unquoted) or any(isinstance(piece.text, UnknownWords) for piece in pieces):
            return UnknownWords(text)
        if re.search(r"[*?\[]", unquoted) and _FILE_PATTERN.match(text):
            return UnknownWords(self._make_mark(line, text, _IS_PATTERN))
        return text

    def _expand_parts(self, parts: Sequence[tree.WordPart], line: int) -> Iterator[_WordPiece]:
        for part in parts:
            if isinstance(part, tree.LiteralPart):
                pieces = [_WordPiece(part.text, _PieceOrigin.QUOTED if part.quoted else _PieceOrigin.LITERAL)]
            elif isinstance(part, tree.ArithmeticPart):
                pieces = [
                    _WordPiece(
                        self.expand_arithmetic(part),
                        _PieceOrigin.QUOTED if part.quoted else _PieceOrigin.EXPANDED,
                    )
                ]
            elif isinstance(part, tree.OutputPart):
                pieces = [self._expand_output(part)]
            else:
                pieces = self._expand_variable(part)
            self.budget.spend(line, steps=len(pieces) or 1, chars=sum(len(piece.text) for piece in pieces))
            yield from pieces

    def _expand_output(self, part: tree.OutputPart) -> _WordPiece:
        """Returns the address or path that the commands print; a mark for any other output."""
        self.budget.spend(part.line, steps=len(part.commands), chars=self.state.size + len(part.written))
        output = self._find_address_output(part)
        if output is None:
            output = self._find_path_output(part) or None
        if output is None:
            return _WordPiece(part.mark, _PieceOrigin.QUOTED if part.quoted else _PieceOrigin.LITERAL)
        return _WordPiece(output, _PieceOrigin.QUOTED if part.quoted else _PieceOrigin.EXPANDED)

    def _find_address_output(self, part: tree.OutputPart) -> str | None:
        """Returns the host's addresses that the commands print, and records them as assumed; else ``None``."""
        steps = _plain_pipeline(part, own_address.PROGRAMS - self.state.functions.keys())
        if not steps:
            return None
        expander = WordExpander(self.state, self.budget, self._assumed)
        pipeline = [expander.expand_words(step.words) for step in steps]
        output = own_address.find_printed_addresses(pipeline, self.state.get(HOST_ADDRESSES).items or ())
        if output is not None:
            shown = " ".join(output.split()) or "empty"
            self._assumed.append(
                UnknownPart(part.line, part.written, f"is taken to be {shown}, {OWN_ADDRESS}")
            )
        return output

    def _find_path_output(self, part: tree.OutputPart) -> str:
        """Returns the path that the commands print, and records it as assumed if it comes from the script's own path.

        Returns "" for any other output. ``$0`` and ``BASH_SOURCE`` have a value only here: the caller may have
        spelt them in any way, which does not change the directory that they lead to.
        """
        steps = _plain_pipeline(part, {"pwd"} - self.state.functions.keys())
        if self.state.assumed_directory and [len(step.words) for step in steps] == [1]:
            return self._assume_directory(part)
        state = self.state.with_text(SCRIPT_PATH, part.location.started or part.mark)
        state = state.with_array("BASH_SOURCE", [part.location.current or part.mark])
        assumed: list[UnknownPart] = []
        path = find_printed_path(part, state, WordExpander(state, self.budget, assumed).expand_words)
        if not path:
            return ""
        self.budget.spend(part.line, steps=path.count("/"))
        self._assumed += assumed
        is_outermost = not self.state.get_text(SCRIPT_PATH)
        if is_outermost and _NAMES_SCRIPT.search(part.written):
            why = f"is taken to be {path}; if this script is a copy, correct the paths that come from it"
            self._assumed.append(UnknownPart(part.line, part.written, why))
        return path

    def _assume_directory(self, part: tree.VariablePart | tree.OutputPart) -> str:
        """Returns the assumed working directory, and records the assumption."""
        directory = self.state.assumed_directory
        why = f"is taken to be {directory}, assuming that the script starts in its own directory; if not, add a cd"
        self._assumed.append(UnknownPart(part.line, part.written, why))
        return directory

    def _expand_variable(self, part: tree.VariablePart) -> list[_WordPiece]:
        """Returns the pieces of ``$NAME`` or ``${...}``, or a mark if unknown; records the defaults that it assumes."""
        items = self._selected_items(part)
        action = part.operator.removeprefix(":")
        if _extends_search_path(part) and (items is None or not is_known(*items)):
            # As with a plain ":$PATH", kvtierd puts in what the variable has at the engine's start.
            why = "is taken to add the directories that the variable has when the engine starts"
            self._assumed.append(UnknownPart(part.line, part.written, why))
            return self._expand_operand(part)
        if items is None:
            if not part.name.isidentifier():
                return self._make_unknown_pieces(part, IS_ARGUMENT)
            if action not in {"-", "=", "+"} or (action == "+" and _may_pass_secret(part)):
                return self._make_unknown_pieces(part, NOT_SET)
            outcome = "it is taken to be empty" if action == "+" else "its default is taken"
            self._assumed.append(UnknownPart(part.line, part.written, f"{NOT_SET}, so {outcome}"))
            items = ()
        if action == "indexes":
            if not self.state.get(part.name).is_array or _unknown_count_mark(items):
                return self._make_unknown_pieces(part, NOT_READ)
            return self._items_to_pieces(part, [str(index) for index in range(len(items))])
        if part.name == "#" or (action == "length" and _selects_all_items(part)):
            return self._items_to_pieces(part, [_unknown_count_mark(items) or str(len(items))])
        if action == "length":
            text = "".join(items)
            return self._items_to_pieces(part, [first_mark(text) or str(len(text))])
        if action.isdigit():  # ${@:2}, ${NAME[@]:1}
            skipped = int(action) if part.subscript else int(action) - 1
            is_list = _selects_all_items(part) and (not part.subscript or self.state.get(part.name).is_array)
            if not is_list or _unknown_count_mark(items[:skipped]):
                return self._make_unknown_pieces(part, NOT_READ)
            return self._items_to_pieces(part, items[skipped:])
        if action:
            return self._expand_with_operand(part, items)
        is_outside_functions = not any(ARGUMENTS in scope for scope in self.state.hidden)
        if part.name.isdigit() and not items and is_outside_functions:
            self._assumed.append(UnknownPart(part.line, part.written, MISSING_ARGUMENT))
        return self._items_to_pieces(part, items)

    def _expand_with_operand(self, part: tree.VariablePart, items: Sequence[str]) -> list[_WordPiece]:
        """Expands ``${NAME:-operand}`` and the forms with ``+``, ``?`` and ``=``; the last may assign to ``state``."""
        action = part.operator[-1]
        if not is_known(*items):
            if action == "+":
                items = [UnknownWords(first_mark("".join(items)))]
            elif action == "=" and self.state.get_text(EXPORT_ALL):
                self.state = self.state.with_untracked(part.name, part.line)  # it may get exported
            return self._items_to_pieces(part, items)
        has_value = bool(" ".join(items)) if part.operator.startswith(":") else bool(items)
        takes_operand = has_value if action == "+" else not has_value
        if not takes_operand:
            return self._items_to_pieces(part, items)
        if action == "?":
            return self._make_unknown_pieces(part, "has no value, which ends the script")
        if action == "=":
            if part.subscript or not part.name.isidentifier():
                return self._make_unknown_pieces(part, NOT_READ)
            new = ExpandedAssignment(part.name, self.expand_text(part.operand, part.line))
            self.state = self.state.assign(new, part.line, self.budget)
            return self._items_to_pieces(part, [self.state.get_text(part.name)])
        return self._expand_operand(part)

    def _expand_operand(self, part: tree.VariablePart) -> list[_WordPiece]:
        pieces = self._items_to_pieces(part, [""])
        for text, origin in self._expand_parts(part.operand, part.line):
            pieces.append(
                _WordPiece(text, _PieceOrigin.EXPANDED if origin is _PieceOrigin.LITERAL else origin)
            )
        return pieces

    def _selected_items(self, part: tree.VariablePart) -> Sequence[str] | None:
        """Returns the items that the name and subscript stand for; ``None`` if the file does not set the variable."""
        is_position = part.name.isdigit()
        if part.name == "0" and (script_path := self.state.get_text(SCRIPT_PATH)):
            return [script_path]
        if part.name in {"?", "$", "!", "-"} or (is_position and int(part.name) == 0):
            return [self._make_mark(part.line, part.written, "is known only when the script runs")]
        items = self.state.get(part.name if part.name.isidentifier() else ARGUMENTS).items
        if items is None and part.name == "PWD" and self.state.assumed_directory:
            items = (self._assume_directory(part),)
        if items is None:
            return None
        self.budget.spend(part.line, steps=len(items) // 8, chars=sum(map(len, items)))
        if part.name == "#" or _selects_all_items(part):
            return items
        subscript = (
            self.state.get_text(part.subscript) if part.subscript.isidentifier() else part.subscript or "0"
        )
        if not _INDEX.fullmatch(subscript):
            return [first_mark(subscript) or self._make_mark(part.line, part.written, NOT_READ)]
        position = int(part.name) - 1 if is_position else int(subscript)
        if mark := _unknown_count_mark(items[: position + 1]):
            return [mark]
        return items[position : position + 1]

    def _items_to_pieces(self, part: tree.VariablePart, items: Sequence[str]) -> list[_WordPiece]:
        """Returns the first item as a piece, or for ``@`` and ``*`` all items with separators between them."""
        origin = _PieceOrigin.QUOTED if part.quoted else _PieceOrigin.EXPANDED
        if not _selects_all_items(part):
            return [_WordPiece(items[0] if items else "", origin)]
        between = _WordPiece(" ", _PieceOrigin.BETWEEN_ITEMS)
        if "*" in {part.name, part.subscript}:
            separator = first_mark(self._ifs) or self._ifs[:1]
            between = _WordPiece(
                separator, _PieceOrigin.QUOTED if part.quoted else _PieceOrigin.BETWEEN_ITEMS
            )
            items = items or [""]
        elif not is_known(*items) and not self.state.get(part.name).is_array:  # it may be unset
            items = [UnknownWords(item) if not is_known(item) else item for item in items]
        pieces = []
        for item in items:
            pieces += [between, _WordPiece(item, origin)]
        return pieces[1:]

    def _make_unknown_pieces(self, part: tree.VariablePart, why: str) -> list[_WordPiece]:
        """Returns one piece with a mark that says why the variable's value is unknown."""
        mark = self._make_mark(part.line, part.written, why)
        return self._items_to_pieces(part, [UnknownWords(mark) if _selects_all_items(part) else mark])


def _selects_all_items(part: tree.VariablePart) -> bool:
    """Returns whether the part is ``$@``, ``$*``, ``${NAME[@]}`` or ``${NAME[*]}``."""
    return part.name in {"@", "*"} or part.subscript in {"@", "*"}


def _extends_search_path(part: tree.VariablePart) -> bool:
    """Returns whether the part is ``${NAME:+:$NAME}`` or ``${NAME:+$NAME:}`` for a search path."""
    if not part.operator.endswith("+") or not is_search_path(part.name):
        return False
    operand = re.sub(r'["{}]', "", part.written.partition("+")[2])
    return operand in {f":${part.name}", f"${part.name}:"}


def _may_pass_secret(part: tree.VariablePart) -> bool:
    """Returns whether the part names a secret, as ``${KEY:+--api-key $KEY}`` does. Without it an engine would be open."""
    return any(map(is_secret_name, re.findall(r"\w[\w-]*", part.written)))


def _plain_pipeline(part: tree.OutputPart, programs: Collection[str]) -> list[tree.SimpleCommand]:
    """Returns the commands of ``$(a | b)`` or ``$(a)`` if each runs one of the programs and prints its output; else []."""
    if len(part.commands) != 1:
        return []
    (node,) = part.commands
    steps = []
    for step in node.commands if isinstance(node, tree.ShellPipeline) else [node]:
        if (
            not isinstance(step, tree.SimpleCommand)
            or not step.words
            or step.words[0].written not in programs
        ):
            return []
        if not all(text.startswith("2>") for text in step.redirections):
            return []
        steps.append(step)
    return steps


def _unknown_count_mark(items: Sequence[str]) -> str:
    """Returns the mark of the first item that may stand for any number of words; "" if the count is known."""
    return next((first_mark(item) for item in items if isinstance(item, UnknownWords)), "")


def _has_brace_pattern(word: tree.ShellWord) -> bool:
    """Returns whether the word has ``{a,b}`` or ``{0..7}`` outside quotes."""
    unquoted = "".join(
        part.text for part in word.parts if isinstance(part, tree.LiteralPart) and not part.quoted
    )
    _, _, after_opening = unquoted.partition("{")
    inside, _, _ = after_opening.rpartition("}")
    return "," in inside or ".." in inside


# -- Works out what the commands print with which a script finds its own directory.


def find_printed_path(
    part: tree.OutputPart, state: ShellState, expand_words: Callable[[Sequence[tree.ShellWord]], list[str]]
) -> str:
    """Returns the output of ``dirname``, ``readlink -f``, ``realpath`` or ``pwd``, which any ``cd`` may precede.

    Returns "" for other commands, and if the path is not known.
    """
    steps = list(_steps_that_succeed(part.commands))
    follow_links = part.location.follow_links
    directory = state.directory
    for step in steps:
        if not isinstance(step, tree.SimpleCommand) or not step.words:
            return ""
        program = step.words[0].written
        if program not in _PROGRAMS or program in state.functions:
            return ""
        words = [word for word in expand_words(step.words) if word != "--"]
        if not is_known(*words):
            return ""
        is_printed = step is steps[-1] and all(text.startswith("2>") for text in step.redirections)
        match words:
            case ["cd", path] if _is_searched_nowhere(path):
                directory = posixpath.normpath(posixpath.join(directory, path))
            case ["cd", "-P", path] if _is_searched_nowhere(path):
                directory = follow_links(posixpath.join(directory, path))
            case ["pwd"] | ["pwd", "-L"] if is_printed:
                return directory if directory.startswith("/") else ""
            case ["pwd", "-P"] if is_printed:
                return follow_links(directory)
            case ["dirname", path] if is_printed and path.startswith("/"):
                return posixpath.dirname(path.rstrip("/")) or "/"
            case ["readlink", "-f" | "-e" | "-m", path] | ["realpath", path] if is_printed and path:
                return follow_links(posixpath.join(directory, path))
            case _:
                return ""
    return ""


def _steps_that_succeed(commands: Sequence[tree.ShellNode]) -> Iterator[tree.ShellNode]:
    """Yields the commands that run if none fails, which leaves out the ``exit`` of ``cd DIR || exit``."""
    for command in commands:
        if isinstance(command, tree.AndOrList):
            yield command.first
            yield from (step for operator, step in command.rest if operator == "&&")
        else:
            yield command


def _is_searched_nowhere(path: str) -> bool:
    """Returns whether ``cd`` takes the path as it stands, and not as an option or a name in ``CDPATH``."""
    return path in {".", ".."} or path.startswith(("/", "./", "../"))
