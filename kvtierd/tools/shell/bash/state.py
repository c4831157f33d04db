"""What a shell remembers between commands.

A state never changes, so a subshell or a branch simply goes on from the same one. Where two branches meet, ``merge``
keeps what they agree on and puts a mark in place of the rest.
"""

import re
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from kvtierd.command_lines.unknown_parts import NOT_SET, UnknownPart, UnknownWords, first_mark, is_known
from kvtierd.tools.shell.bash.tree import CommandList
from kvtierd.tools.shell.budget import ExpansionBudget

# These are kept like variables, under names that no script can assign to.
ARGUMENTS: Final = "@"
SCRIPT_PATH: Final = "the path of the script"
DIRECTORY: Final = "the directory"
ASSUMED_DIRECTORY: Final = "the directory that is assumed while none is known"
HOST_ADDRESSES: Final = "the addresses of the host"
DIRECTORY_STACK: Final = "the stack of directories"
EXPORT_ALL: Final = "set -a"
EXIT_ON_ERROR: Final = "set -e"
IGNORE_CASE: Final = "shopt nocasematch"
ON: Final = "on"

DEFAULT_IFS: Final = " \t\n"
DEPENDS_ON_CONDITION: Final = "depends on the condition of this line"
_NOT_FOLLOWED: Final = "is changed in a way that is not read"
# The login and CANN's set_env.sh export these, so a new value reaches the engine without "export".
_ALREADY_EXPORTED: Final = ("HOME", "PATH", "LD_LIBRARY_PATH", "PYTHONPATH")


class ShellVariable(NamedTuple):
    """A variable.

    Attributes:
        items: One for a text, none after ``unset``, and ``None`` if the file does not say.
        is_temporary: It was set in front of a command, as in ``NAME=value function``.
        stays_unknown: Assignments do not give it a known value, as after ``declare -n``.
        export_doubt: A mark, if it is exported only under a condition.
        hiding_doubt: A mark, if a local variable hides it only under a condition. Changes may then be its own.
    """

    items: tuple[str, ...] | None = None
    exported: bool = False
    is_array: bool = False
    is_integer: bool = False
    read_only: bool = False
    is_temporary: bool = False
    stays_unknown: bool = False
    export_doubt: str = ""
    hiding_doubt: str = ""

    @property
    def is_in_environment(self) -> bool:
        """Whether programs get the variable: it is exported, has a value and is no array."""
        return self.exported and bool(self.items) and not self.is_array


_NOT_IN_FILE: Final = ShellVariable()


class ExpandedAssignment(NamedTuple):
    """An assignment after expansion. The value of an array is a tuple."""

    name: str
    value: str | tuple[str, ...]
    appends: bool = False


class ShellState(NamedTuple):
    """The state at one place of a script.

    Attributes:
        variables: The visible variables, by name.
        hidden: For each open scope, the variables that its local ones hide. The innermost is last.
        functions: Each body that a name may have; ``None`` among them if it may also be no function.
    """

    variables: dict[str, ShellVariable]
    hidden: tuple[dict[str, ShellVariable], ...]
    functions: dict[str, tuple[CommandList | None, ...]]

    @classmethod
    def at_start(cls, env: Mapping[str, str], arguments: Sequence[str] | None, directory: str) -> ShellState:
        """Returns a script's initial state, with ``env`` exported. ``None`` and "" mean that a value is unknown."""
        variables = {name: ShellVariable(exported=True) for name in _ALREADY_EXPORTED}
        variables |= {name: ShellVariable((value,), exported=True) for name, value in env.items()}
        state = cls(variables, (), {}).with_text("IFS", DEFAULT_IFS)
        if arguments is not None:
            words = [word if is_known(word) else UnknownWords(word) for word in arguments]
            state = state.with_array(ARGUMENTS, words)
        if directory:
            state = state.with_text(DIRECTORY, directory).with_text("PWD", directory)
        return state

    @property
    def size(self) -> int:
        """The number of variables (hidden ones too) and functions, which is what a change copies."""
        return len(self.variables) + len(self.functions) + sum(map(len, self.hidden))

    @property
    def directory(self) -> str:
        """The working directory; "" if it is not known."""
        return self.get_text(DIRECTORY) if is_known(self.get_text(DIRECTORY)) else ""

    @property
    def assumed_directory(self) -> str:
        """What ``$PWD`` and ``pwd`` are taken to give while the working directory is not known; "" for nothing."""
        assumed = self.get_text(ASSUMED_DIRECTORY)
        return assumed if is_known(assumed) and not self.get_text(DIRECTORY) else ""

    def get(self, name: str) -> ShellVariable:
        """Returns the visible variable; one whose ``items`` is ``None`` if the file does not set it."""
        return self.variables.get(name, _NOT_IN_FILE)

    def get_text(self, name: str) -> str:
        """Returns a variable's value, or an array's first item; "" if it has none."""
        items = self.get(name).items
        return items[0] if items else ""

    def environment(self, line: int) -> dict[str, str]:
        """Returns the exported variables that a program gets, with a mark as the value where the export is uncertain.

        Arrays and variables without a value are left out. ``line`` is only the place that a new mark names.
        """
        env = {
            name: variable.export_doubt or " ".join(variable.items or ())
            for name, variable in self.variables.items()
            if variable.is_in_environment
        }
        for scope in self.hidden:
            for name, variable in scope.items():
                if variable.is_in_environment and name not in env:
                    # Whether the outer one shows through depends on bash's version.
                    env[name] = _unknown_variable_mark(
                        line, name, "is exported, but hidden by a local variable that is not"
                    )
        return env

    def with_variable(self, name: str, variable: ShellVariable) -> ShellState:
        return ShellState(self.variables | {name: variable}, self.hidden, self.functions)

    def with_text(self, name: str, text: str) -> ShellState:
        """Returns the state with the variable replaced by an unexported one with this text."""
        return self.with_variable(name, ShellVariable((text,)))

    def with_array(self, name: str, items: Sequence[str]) -> ShellState:
        """Returns the state with the variable replaced by an unexported array of these items."""
        return self.with_variable(name, ShellVariable(tuple(items), is_array=True))

    def with_export(self, name: str, *, exported: bool = True) -> ShellState:
        return self.with_variable(name, self.get(name)._replace(exported=exported, export_doubt=""))

    def with_function(self, name: str, body: CommandList | None) -> ShellState:
        """Returns the state with the function defined, or removed for ``None``."""
        return self._replace(functions=self.functions | {name: (body,)})

    def with_unknown(self, name: str, line: int, why: str = _NOT_FOLLOWED) -> ShellState:
        """Returns the state with the variable's value replaced by a mark that says why it is unknown."""
        old = self.get(name)
        mark = _unknown_variable_mark(line, name, why)
        items = (UnknownWords(mark) if old.is_array else mark,)
        return self._with_assigned(name, old._replace(items=items))

    def with_untracked(self, name: str, line: int) -> ShellState:
        """Returns the state with the variable unknown in every scope, whatever is assigned to it later."""
        exported = any(scope[name].exported for scope in (self.variables, *self.hidden) if name in scope)
        items = (UnknownWords(_unknown_variable_mark(line, name, _NOT_FOLLOWED)),)
        unknown = ShellVariable(items, exported, stays_unknown=True)
        hidden = tuple(scope | {name: unknown} if name in scope else scope for scope in self.hidden)
        return self._replace(hidden=hidden)._with_assigned(name, unknown)

    def assign(self, new: ExpandedAssignment, line: int, budget: ExpansionBudget) -> ShellState:
        """Returns the state after ``NAME=value`` or ``NAME+=value``.

        An untracked variable stays unknown. A changed read-only variable becomes unknown, and so does an integer
        variable unless it is set to a plain number.
        """
        name, value, appends = new
        old = self.get(name)
        items = old.items or ()
        budget.spend(line, chars=self.size + len(items))
        if old.stays_unknown:
            return self._with_assigned(name, old)
        if old.read_only:
            is_same = items == (value,) and not appends
            return self if is_same else self.with_unknown(name, line, "is read-only, but is set again")
        if old.is_integer and (appends or not re.fullmatch(r"0|-?[1-9][0-9]{0,17}", str(value))):
            return self.with_unknown(name, line)
        if isinstance(value, tuple):
            if not old.is_array and not is_known(*items):  # it may have been unset
                items = tuple(map(UnknownWords, items))
            return self.with_variable(
                name, old._replace(items=items + value if appends else value, is_array=True)
            )

        if appends and old.items is None and name in _ALREADY_EXPORTED:
            value = UnknownPart(line, f"${{{name}}}", NOT_SET).to_mark() + value
        elif appends:
            value = self.get_text(name) + value
        budget.spend_on_word(line, value)
        # A text replaces only the first item of an array.
        further_items = items if items and isinstance(items[0], UnknownWords) else items[1:]
        return self._with_assigned(name, old._replace(items=(value, *further_items)))

    def _with_assigned(self, name: str, variable: ShellVariable) -> ShellState:
        """Returns the state with this variable, which is also exported if ``set -a`` is or may be on."""
        export_all = self.get_text(EXPORT_ALL)
        if export_all and not variable.exported:
            variable = variable._replace(exported=True, export_doubt=first_mark(export_all))
        return self.with_variable(name, variable)

    def enter_scope(self) -> ShellState:
        return self._replace(hidden=(*self.hidden, {}))

    def with_local(self, name: str) -> ShellState:
        """Returns the state with the variable's present value saved, to be restored when the innermost scope ends."""
        innermost = {name: self.get(name)} | self.hidden[-1]
        return self._replace(hidden=(*self.hidden[:-1], innermost))

    def with_temporary(self, name: str) -> ShellState:
        """Returns the state with the variable local, exported and temporary, as for ``NAME=value command``."""
        variable = self.get(name)._replace(exported=True, export_doubt="", is_temporary=True)
        return self.with_local(name).with_variable(name, variable)

    def leave_scope(self) -> ShellState:
        """Returns the state without the innermost scope, and with the variables that this scope hid restored."""
        variables = self.variables | self.hidden[-1]
        for name, outer in self.hidden[-1].items():
            if outer.hiding_doubt and self.get(name).exported != outer.exported:
                variables[name] = outer._replace(exported=True, export_doubt=outer.hiding_doubt)
        return ShellState(variables, self.hidden[:-1], self.functions)

    def merge(self, other: ShellState, line: int, budget: ExpansionBudget) -> ShellState:
        """Returns the state where two branches meet: what differs becomes a mark for the condition in ``line``."""
        budget.spend(line, steps=(self.size + other.size) // 16)
        variables = {
            name: _merge_variable(name, self.get(name), other.get(name), line, budget)
            for name in self.variables | other.variables
        }
        hidden = []
        for ours, theirs in zip(self.hidden, other.hidden, strict=True):
            scope = {}
            for name in ours | theirs:
                if name in ours and name in theirs:
                    scope[name] = _merge_variable(name, ours[name], theirs[name], line, budget)
                else:
                    mark = _unknown_variable_mark(line, name, DEPENDS_ON_CONDITION)
                    unhidden = variables[name]._replace(items=(UnknownWords(mark),), hiding_doubt=mark)
                    scope[name] = _merge_variable(
                        name, ours.get(name) or theirs[name], unhidden, line, budget
                    )
            budget.spend(line, steps=len(scope))
            hidden.append(scope)
        functions = self.functions | other.functions
        if self.functions is not other.functions:
            for name in functions:
                bodies = self.functions.get(name, (None,)) + other.functions.get(name, (None,))
                budget.spend(line, chars=len(bodies))
                functions[name] = tuple(dict.fromkeys(bodies))
        return ShellState(
            variables, tuple(hidden), self.functions if functions == self.functions else functions
        )


class CommandOutcome(NamedTuple):
    """The state if a command succeeds, and if it fails; ``None`` for what cannot happen. ``line`` decides between them."""

    line: int
    success: ShellState | None = None
    failure: ShellState | None = None

    @classmethod
    def from_status(cls, line: int, state: ShellState, succeeds: bool | None) -> CommandOutcome:
        """Returns an outcome with ``state`` as its success, its failure, or both if ``succeeds`` is ``None``."""
        success = None if succeeds is False else state
        failure = None if succeeds is True else state
        return cls(line, success, failure)


def _unknown_variable_mark(line: int, name: str, why: str) -> str:
    is_variable = name.isidentifier() or name == ARGUMENTS
    return UnknownPart(line, f"${name}" if is_variable else name, why).to_mark()


def _merge_variable(
    name: str, one: ShellVariable, other: ShellVariable, line: int, budget: ExpansionBudget
) -> ShellVariable:
    """Returns the variable after two branches: unchanged if equal, else their common first words and a mark.

    The common words are kept so that a command in a variable is still recognised.
    """
    if one == other:
        return one
    ours = one.items or ()
    theirs = other.items or ()
    budget.spend(line, steps=4 + len(ours), chars=sum(map(len, ours + theirs)))
    mark = _unknown_variable_mark(line, name, DEPENDS_ON_CONDITION)
    if one.is_array or other.is_array or any(isinstance(item, UnknownWords) for item in ours + theirs):
        items = (*_common_known_prefix(ours, theirs), UnknownWords(mark))
    else:
        words = _common_known_prefix("".join(ours).split(" "), "".join(theirs).split(" "))
        budget.spend(line, steps=len(words))
        items = (" ".join([*words, mark]),)
    return ShellVariable(
        items,
        exported=one.exported or other.exported,
        is_array=one.is_array and other.is_array,
        is_integer=one.is_integer or other.is_integer,
        is_temporary=one.is_temporary or other.is_temporary,
        hiding_doubt=one.hiding_doubt or other.hiding_doubt,
        stays_unknown=any(variable.stays_unknown or variable.read_only for variable in (one, other)),
        export_doubt=one.export_doubt
        or other.export_doubt
        or (mark if one.exported != other.exported else ""),
    )


def _common_known_prefix(ours: Sequence[str], theirs: Sequence[str]) -> list[str]:
    common = []
    for our_word, their_word in zip(ours, theirs, strict=False):
        if our_word != their_word or not is_known(our_word):
            break
        common.append(our_word)
    return common
