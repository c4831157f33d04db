"""What bash's own commands do to its variables, options and directory."""

import posixpath
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Final, NamedTuple

from kvtierd.command_lines.unknown_parts import UnknownPart, UnknownWords, as_written, first_mark, is_known
from kvtierd.tools.shell.bash.arithmetic import assigned_names
from kvtierd.tools.shell.bash.conditions import evaluate_test
from kvtierd.tools.shell.bash.state import (
    ARGUMENTS,
    ASSUMED_DIRECTORY,
    DIRECTORY,
    DIRECTORY_STACK,
    EXIT_ON_ERROR,
    EXPORT_ALL,
    IGNORE_CASE,
    ON,
    CommandOutcome,
    ExpandedAssignment,
    ShellState,
    ShellVariable,
)
from kvtierd.tools.shell.bash.syntax import DECLARATION_BUILTINS
from kvtierd.tools.shell.budget import ExpansionBudget

_SET_OPTIONS: Final = {"a": EXPORT_ALL, "allexport": EXPORT_ALL, "e": EXIT_ON_ERROR, "errexit": EXIT_ON_ERROR}
_ASSIGNMENT: Final = re.compile(r"([A-Za-z_]\w*)(\+?)=(.*)", re.DOTALL | re.ASCII)


class BuiltinCall(NamedTuple):
    """A command after expansion. ``declared`` has the assignments after ``export`` and its like."""

    line: int
    program: str
    arguments: Sequence[str]
    declared: Sequence[ExpandedAssignment]
    budget: ExpansionBudget

    @property
    def operands(self) -> list[str]:
        """The arguments that do not begin with ``-`` or ``+``, and a lone ``-``."""
        return [word for word in self.arguments if word == "-" or not word.startswith(("-", "+"))]

    def flags(self, sign: str = "-") -> set[str]:
        """Returns the letters of all arguments that begin with ``sign``."""
        return {letter for word in self.arguments if word.startswith(sign) for letter in word[1:]} - {"-"}


def _simulate_declare(call: BuiltinCall, state: ShellState) -> CommandOutcome:
    """Returns the outcome of ``declare``, ``typeset``, ``local``, ``export`` or ``readonly``."""
    flags = call.flags()
    removed_flags = call.flags("+")
    if flags & set("fFp"):
        return CommandOutcome.from_status(call.line, state, None)
    if call.program == "local" and not state.hidden:
        return CommandOutcome(call.line, failure=state)
    if call.program == "export" and "n" in flags:
        flags.remove("n")
        removed_flags.add("x")
    elif call.program == "export":
        flags.add("x")
    elif call.program == "readonly":
        flags.add("r")

    entries: list[tuple[str, ExpandedAssignment | None]] = [(new.name, new) for new in call.declared]
    for word in call.operands:
        if assignment := _ASSIGNMENT.fullmatch(word):  # export "NAME=value"
            name, plus, value = assignment.groups()
            entries.append((name, ExpandedAssignment(name, value, bool(plus))))
        elif word.isidentifier():
            entries.append((word, None))
        else:
            state = _with_unknown_names(word, state)
    may_fail = any(state.get(name).read_only or state.get(name).stays_unknown for name, _ in entries)
    for name, new in entries:
        if state.hidden and call.program not in {"export", "readonly"}:
            state = _prepare_declaration_scope(name, call.line, state, is_global="g" in flags)
        state = _declare_variable(name, new, flags, call, state)
        if state.get(name).is_temporary and flags & set("xr"):
            # Some versions of bash then let the value outlast the command.
            state = state.with_untracked(name, call.line).with_variable(name, state.get(name))
        if "x" in flags | removed_flags:
            state = state.with_export(name, exported="x" in flags)
        if "x" in removed_flags and new and state.get_text(EXPORT_ALL):
            state = state.with_untracked(name, call.line)
    return CommandOutcome.from_status(call.line, state, None if may_fail else True)


def _prepare_declaration_scope(name: str, line: int, state: ShellState, *, is_global: bool) -> ShellState:
    """Returns the state with the variable made local, for a declaration within a function.

    With ``is_global`` nothing becomes local, and a variable that a local one hides becomes unknown for good.
    """
    outer = state.get(name)
    if is_global:
        is_hidden = any(name in scope for scope in state.hidden)
        return state.with_untracked(name, line) if is_hidden else state
    if name in state.hidden[-1]:
        return state
    state = state.with_local(name)
    if outer.read_only or outer.stays_unknown:
        return state
    if outer.is_temporary:  # it may inherit the value
        return state.with_unknown(name, line)
    return state.with_variable(name, ShellVariable((), outer.exported, export_doubt=outer.export_doubt))


def _declare_variable(
    name: str, new: ExpandedAssignment | None, flags: set[str], call: BuiltinCall, state: ShellState
) -> ShellState:
    """Returns the state with one variable's value and flags applied; an unsupported flag makes it unknown."""
    if "n" in flags and new and isinstance(new.value, str):
        state = state.with_untracked(new.value, call.line)  # the variable that it refers to
    if flags - set("agirx"):
        state = state.with_unknown(name, call.line)
        items = (UnknownWords(state.get_text(name)),)
        return state.with_variable(
            name, state.get(name)._replace(items=items, is_array="A" in flags, stays_unknown=True)
        )
    if "a" in flags:
        state = state.with_variable(
            name, state.get(name)._replace(items=state.get(name).items or (), is_array=True)
        )
    if "i" in flags:
        state = state.with_variable(name, state.get(name)._replace(is_integer=True))
    if new:
        state = state.assign(new, call.line, call.budget)
    if "r" in flags:
        state = state.with_variable(name, state.get(name)._replace(read_only=True))
    return state


def _with_unknown_names(word: str, state: ShellState) -> ShellState:
    """Returns the state with an exported stand-in variable for an unknown word; unchanged for a known word.

    After ``export $(cat FILE)``, the environment of every later command so has that word's mark.
    """
    if is_known(word):
        return state
    return state.with_variable(as_written(word), ShellVariable((first_mark(word),), exported=True))


def _simulate_unset(call: BuiltinCall, state: ShellState) -> CommandOutcome:
    """Returns the outcome of ``unset`` for variables and functions; a read-only variable stays.

    Unsetting an array's item, a caller's local variable or a temporary one makes the variable unknown for good.
    """
    flags = call.flags()
    succeeds: bool | None = True
    for word in call.operands:
        name, has_subscript, _ = word.partition("[")
        variable = state.get(name)
        is_own_local = bool(state.hidden) and name in state.hidden[-1]
        uncovers_outer = not is_own_local and any(name in scope for scope in state.hidden)
        if "f" in flags or (not flags and not variable.items and name in state.functions):
            state = state.with_function(name, None)
        elif not name.isidentifier():
            state = _with_unknown_names(word, state)
        elif variable.read_only or variable.stays_unknown:
            succeeds = None
        elif has_subscript or uncovers_outer or variable.is_temporary:
            state = state.with_untracked(name, call.line)
        else:
            state = state.with_variable(name, ShellVariable(()))
    return CommandOutcome.from_status(call.line, state, succeeds)


def _simulate_set(call: BuiltinCall, state: ShellState) -> CommandOutcome:
    """Returns the outcome of ``set``, of which only ``-a``, ``-e`` and new positional arguments are tracked."""
    words = iter(call.arguments)
    for word in words:
        if word == "--":
            state = state.with_array(ARGUMENTS, list(words))
        elif not word.startswith(("-", "+")):
            state = state.with_array(ARGUMENTS, [word, *words])
        else:
            for letter in dict.fromkeys(word[1:]):
                option = next(words, "") if letter == "o" else letter
                if option in _SET_OPTIONS:
                    state = state.with_variable(
                        _SET_OPTIONS[option], ShellVariable((ON,) if word.startswith("-") else None)
                    )
    return CommandOutcome(call.line, state)


def _simulate_shopt(call: BuiltinCall, state: ShellState) -> CommandOutcome:
    """Tracks ``shopt -s nocasematch``. Raises ``ValueError`` for an option that changes how variables are set."""
    if "s" in call.flags():
        for option in call.operands:
            if option in {"lastpipe", "localvar_inherit", "allexport"}:
                raise ValueError(f"line {call.line} sets {option} with shopt, which is not read")
            if option == "nocasematch":
                state = state.with_text(IGNORE_CASE, ON)
    return CommandOutcome.from_status(call.line, state, None)


def _simulate_shift(call: BuiltinCall, state: ShellState) -> CommandOutcome:
    items = state.get(ARGUMENTS).items
    count = call.arguments[0] if call.arguments else "1"
    if items is None:
        return CommandOutcome.from_status(call.line, state, None)
    call.budget.spend(call.line, chars=len(items))
    if not re.fullmatch(r"[0-9]{1,2}", count):
        return CommandOutcome.from_status(call.line, state.with_unknown(ARGUMENTS, call.line), None)
    for item in items[: int(count)]:
        if isinstance(item, UnknownWords):
            return CommandOutcome.from_status(call.line, state.with_array(ARGUMENTS, [item]), None)
    if int(count) > len(items):
        return CommandOutcome(call.line, failure=state)
    return CommandOutcome(call.line, state.with_array(ARGUMENTS, items[int(count) :]))


def _with_directory(target: str | None, call: BuiltinCall, state: ShellState) -> ShellState:
    """Returns the state after a change to ``target``, with ``PWD`` and ``OLDPWD``; ``None`` is an unknown target.

    A relative target leads from an assumed directory to another that is only assumed.
    """
    unknown = UnknownPart(call.line, "$PWD", "is a directory that is not known").to_mark()
    directory = unknown
    if target is not None:
        path = posixpath.join(state.directory or state.assumed_directory, target)
        is_searched = bool(state.get_text("CDPATH")) and not target.startswith(("/", "./", "../"))
        if path.startswith("/") and is_known(path) and not is_searched:
            directory = posixpath.normpath(path)
    call.budget.spend(call.line, steps=directory.count("/"), chars=len(directory))
    state = state.with_text("OLDPWD", state.directory or unknown)
    is_assumed = state.assumed_directory and is_known(directory) and not posixpath.isabs(target or "")
    if is_assumed:
        return state.with_text(ASSUMED_DIRECTORY, directory).with_variable("PWD", ShellVariable())
    return state.with_text(DIRECTORY, directory).with_text("PWD", directory)


def _target_directory(call: BuiltinCall, state: ShellState) -> str | None:
    """Returns the directory that ``cd`` or ``pushd`` goes to; ``None`` if it is not known."""
    match call.operands:
        case []:
            return state.get_text("HOME") or None
        case ["-"]:
            return state.get_text("OLDPWD") or None
        case [path] if not ("P" in call.flags() and ".." in path):
            return path
    return None


def _simulate_cd(call: BuiltinCall, state: ShellState) -> CommandOutcome:
    """Returns both outcomes of ``cd``, which may always fail and leave the directory unchanged."""
    return CommandOutcome(call.line, _with_directory(_target_directory(call, state), call, state), state)


def _simulate_pushd_or_popd(call: BuiltinCall, state: ShellState) -> CommandOutcome:
    """Returns the outcome of ``pushd DIR`` or a bare ``popd``; other forms make the directory and stack unknown."""
    stack = state.get(DIRECTORY_STACK).items or ()  # the top is first
    call.budget.spend(call.line, chars=len(stack))
    if call.program == "pushd" and len(call.arguments) == len(call.operands) == 1:
        target = _target_directory(call, state)
        stack = (state.directory, *stack)
    elif call.program == "popd" and not call.arguments and is_known(*stack[:1]):
        if not stack:
            return CommandOutcome(call.line, failure=state)
        target = stack[0] or None
        stack = stack[1:]
    else:
        target = None
        stack = (UnknownWords(UnknownPart(call.line, call.program, "is not read").to_mark()),)
    return CommandOutcome(
        call.line, _with_directory(target, call, state).with_array(DIRECTORY_STACK, stack), state
    )


def _simulate_read(call: BuiltinCall, state: ShellState) -> CommandOutcome:
    """Returns the outcome of ``read``, ``mapfile`` and their like: the variables that they name become unknown."""
    reads_array = call.program in {"mapfile", "readarray"} or "a" in call.flags()
    for name in filter(str.isidentifier, call.operands):
        if reads_array:
            state = state.with_array(name, ())
        state = state.with_unknown(name, call.line, "is read when the script runs")
    return CommandOutcome.from_status(call.line, state, None)


def _simulate_printf(call: BuiltinCall, state: ShellState) -> CommandOutcome:
    """Returns the outcome of ``printf``: the variable of ``-v`` becomes unknown."""
    match call.arguments:
        case ["-v", variable, *_]:
            state = state.with_unknown(variable.partition("[")[0], call.line)
    return CommandOutcome.from_status(call.line, state, None)


def _simulate_let(call: BuiltinCall, state: ShellState) -> CommandOutcome:
    """Returns the outcome of ``let``: the variables that it assigns become unknown."""
    for name in assigned_names(" ".join(call.arguments)):
        call.budget.spend(call.line, steps=3, chars=state.size)
        state = state.with_unknown(name, call.line)
    return CommandOutcome.from_status(call.line, state, None)


def _simulate_test(call: BuiltinCall, state: ShellState) -> CommandOutcome:
    match [call.program, *call.arguments]:
        case ["test", *arguments] | ["[", *arguments, "]"]:
            return CommandOutcome.from_status(call.line, state, evaluate_test(arguments))
    return CommandOutcome.from_status(call.line, state, None)


def _simulate_true_or_false(call: BuiltinCall, state: ShellState) -> CommandOutcome:
    return CommandOutcome.from_status(call.line, state, call.program != "false")


BUILTINS: Final[Mapping[str, Callable[[BuiltinCall, ShellState], CommandOutcome]]] = {
    **dict.fromkeys(DECLARATION_BUILTINS, _simulate_declare),
    **dict.fromkeys(("read", "mapfile", "readarray", "getopts"), _simulate_read),
    **dict.fromkeys(("pushd", "popd"), _simulate_pushd_or_popd),
    **dict.fromkeys(("test", "["), _simulate_test),
    **dict.fromkeys(("true", "false", ":"), _simulate_true_or_false),
    "unset": _simulate_unset,
    "set": _simulate_set,
    "shopt": _simulate_shopt,
    "shift": _simulate_shift,
    "cd": _simulate_cd,
    "printf": _simulate_printf,
    "let": _simulate_let,
}
