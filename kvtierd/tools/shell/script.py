"""Reads a shell script into the commands that it would run, with their variables expanded. Nothing is run. Pure.

A condition that the script's own values decide is followed. Of any other, both branches are read: what they set
differently is unknown afterwards, and their commands say so. So is what a loop changes, unless the loop only unsets
known names, or goes over the indexes of a known array.
"""

import dataclasses
import enum
import itertools
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from kvtierd.command_lines.unknown_parts import UnknownPart, find_unknown_parts, is_known
from kvtierd.tools.shell.bash import tree
from kvtierd.tools.shell.bash.builtin_commands import BUILTINS, BuiltinCall
from kvtierd.tools.shell.bash.conditions import evaluate_double_brackets, matches_any
from kvtierd.tools.shell.bash.expansion import WordExpander
from kvtierd.tools.shell.bash.state import (
    ARGUMENTS,
    ASSUMED_DIRECTORY,
    EXIT_ON_ERROR,
    HOST_ADDRESSES,
    ON,
    CommandOutcome,
    ExpandedAssignment,
    ShellState,
)
from kvtierd.tools.shell.bash.syntax import ScriptParser
from kvtierd.tools.shell.budget import STEPS_PER_COMMAND, ExpansionBudget

MAX_SCRIPT_CHARS: Final = 256 * 1024
# These are taken to succeed unless the script provides for their failure: what follows "cd /x &&" always runs.
_ASSUMED_TO_SUCCEED: Final = frozenset(
    {"cd", "pushd", "popd", "source", ".", "conda", "ulimit", "umask", "echo", "printf", "sleep", "sysctl"}
    | {"mkdir", "rm", "cp", "mv", "ln", "touch", "chmod", "chown", "pip", "pip3"}
)
# What follows these and "&&" is meant to run only sometimes.
_TEST_PROGRAMS: Final = frozenset({"[", "test", "grep", "pgrep", "which", "type", "command"})
_LOST_OPTION: Final = re.compile(r"--?[A-Za-z]|\{\s*\"")
SourcedFiles = Callable[[str, str], tuple[str, int, tree.ScriptLocation] | None]
"""For the name after ``source`` and the directory: the file's text, first line and location; ``None`` if not read."""


class BlockKind(enum.Enum):
    """Why a command may not run exactly once."""

    CONDITION = enum.auto()
    LOOP = enum.auto()


@dataclasses.dataclass(frozen=True, slots=True)
class Command:
    """One command.

    Attributes:
        words: They may have marks of what is unknown; see ``find_unknown_parts``.
        env: The variables that the script has exported to it, if it is a program.
        directory: Where it runs; empty if that is not known.
        within: ``LOOP`` if it stands in one, else ``CONDITION`` if it stands in one that the script does not decide.
        assigned: ``NAME=VALUE`` in front of it, or of ``export``.
        piped: It reads the output of the command before it.
        redirections: As they are written.
        document: The lines of its here-documents, as they are written.
        subshells: A number for each subshell that it runs in. The innermost is last.
        assumed_directory: Where it is taken to run if ``directory`` is not known.
    """

    line: int
    words: tuple[str, ...]
    env: Mapping[str, str] = dataclasses.field(default_factory=dict)
    directory: str = ""
    within: BlockKind | None = None
    assigned: tuple[str, ...] = ()
    piped: bool = False
    redirections: Sequence[str] = ()
    document: Sequence[str] = ()
    subshells: tuple[int, ...] = ()
    assumed_directory: str = ""


class Script(NamedTuple):
    """What a script does.

    Attributes:
        commands: In the order in which they run.
        assumed: The defaults that were taken for variables, and what else may differ in a real run.
        unreached: The commands that never run, with their words as they are written.
    """

    commands: list[Command]
    assumed: list[UnknownPart]
    unreached: Sequence[Command] = ()


def read_script(
    text: str,
    first_line: int = 1,
    env: Mapping[str, str] = {},
    *,
    arguments: Sequence[str] | None = None,
    directory: str = "",
    assumed_directory: str = "",
    host_addresses: Sequence[str] = (),
    location: tree.ScriptLocation = tree.NOWHERE,
    budget: ExpansionBudget | None = None,
    sourced: SourcedFiles = lambda _name, _directory: None,
) -> Script:
    """Returns the commands that a script would run with these variables, without running any.

    Raises ``ValueError`` with what is wrong and its line.

    ``arguments`` are ``$1`` and the following, if they are known. A script that another starts shares its ``budget``.
    ``assumed_directory`` is what ``$PWD`` gives without a ``directory``, and ``host_addresses`` what ``hostname -I`` does.
    """
    if len(text) > MAX_SCRIPT_CHARS:
        raise ValueError(f"it has more than {MAX_SCRIPT_CHARS:,} characters")
    budget = budget or ExpansionBudget()
    budget.spend(first_line, steps=len(env) // 4)
    parser = ScriptParser(re.sub(r"\r\n?", "\n", text), first_line, budget, location)
    follower = _ScriptSimulator(budget, sourced)
    state = ShellState.at_start(env, arguments, directory)
    state = state.with_text(ASSUMED_DIRECTORY, assumed_directory).with_array(HOST_ADDRESSES, host_addresses)
    follower.simulate(parser.parse(), state, _CommandContext())
    unreached = [
        Command(command.line, tuple(word.written for word in command.words))
        for command in parser.simple_commands
        if command not in follower.reached
    ]
    return Script(follower.commands, list(dict.fromkeys(follower.assumed)), unreached)


def find_inline_script_index(words: Sequence[str]) -> int | None:
    """Returns the index of the script in ``... bash -c SCRIPT``; ``None`` for any other command."""
    after_shell = False
    for at, word in enumerate(words[:-1]):
        if after_shell and re.fullmatch(r"-[eilux]*c[eilux]*", word):
            return at + 1
        if re.search(r"(^|[/=])(ba|da|z)?sh$", word):
            after_shell = True
    return None


class _CommandContext(NamedTuple):
    """What encloses a command.

    Attributes:
        is_tested: The script provides for the failure of this very command.
        survives_errors: ``set -e`` does not apply, as anywhere within a condition.
        loops: How many loops ``break`` can leave.
    """

    within: BlockKind | None = None
    piped: bool = False
    is_tested: bool = False
    survives_errors: bool = False
    loops: int = 0
    in_sourced_file: bool = False
    subshells: tuple[int, ...] = ()

    def as_condition(self) -> _CommandContext:
        """Returns the context of a condition, whose failure is provided for and does not trigger ``set -e``."""
        return self._replace(is_tested=True, survives_errors=True)

    def as_branch(self) -> _CommandContext:
        """Returns the context of a command that may not run: ``within`` is ``CONDITION``, unless it is ``LOOP``."""
        return self._replace(within=self.within or BlockKind.CONDITION)


class _Jump(NamedTuple):
    """An ``exit``, ``return``, ``break`` or ``continue`` on its way to what it ends. ``loop`` counts from the outside."""

    keyword: str
    outcome: CommandOutcome
    loop: int = 0


class _ScriptSimulator:
    """Follows every path that a shell might take through a script, and collects the commands on them."""

    def __init__(self, budget: ExpansionBudget, sourced: SourcedFiles) -> None:
        self.commands: list[Command] = []
        self.assumed: list[UnknownPart] = []
        self.reached: set[tree.SimpleCommand] = set()
        self._budget = budget
        self._load_sourced = sourced
        self._jumps: list[_Jump] = []
        self._subshell_numbers = itertools.count()

    def simulate(
        self, node: tree.ShellNode, state: ShellState | None, place: _CommandContext
    ) -> CommandOutcome:
        """Records the commands of a node, and returns the states after its success and its failure.

        ``state`` is ``None`` if no path leads to the node.
        """
        line = node.line
        self._budget.spend(line, chars=state.size if state else 0)
        if state is None:
            return CommandOutcome(line)
        match node:
            case tree.CommandList():
                return self._simulate_list(node, state, place)
            case tree.AndOrList():
                return self._simulate_and_or_list(node, state, place)
            case tree.IfCommand():
                return self._simulate_if(node, state, place)
            case tree.CaseCommand():
                return self._simulate_case(node, state, place)
            case tree.LoopCommand():
                return self._unroll_loop(node, state, place) or self._simulate_loop(node, state, place)
            case tree.NextLoopItem():
                return CommandOutcome(
                    line, state.with_unknown(node.variable, line, "is the variable of a loop"), state
                )
            case tree.FunctionDefinition():
                return CommandOutcome(line, state.with_function(node.name, node.body))
            case tree.NegatedCommand():
                outcome = self.simulate(node.command, state, place.as_condition())
                return CommandOutcome(outcome.line, success=outcome.failure, failure=outcome.success)
        outcome = self._simulate_fallible(node, state, place)
        if outcome.failure and outcome.failure.get_text(EXIT_ON_ERROR) and not place.survives_errors:
            self._jumps.append(_Jump("exit", outcome._replace(success=None)))
            if outcome.failure.get_text(EXIT_ON_ERROR) == ON:
                return outcome._replace(failure=None)
        return outcome

    def _simulate_fallible(
        self, node: tree.ShellNode, state: ShellState, place: _CommandContext
    ) -> CommandOutcome:
        """Simulates a simple command, subshell, pipeline or test, whose failure ends the script after ``set -e``."""
        expander = WordExpander(state, self._budget, self.assumed)
        succeeds = None
        match node:
            case tree.SimpleCommand():
                return self._simulate_simple_command(node, expander, place)
            case tree.Subshell():
                succeeds = self._simulate_subshell(node.body, state, place)
                if node.in_background:
                    succeeds = True
            case tree.ShellPipeline():
                for number, command in enumerate(node.commands):
                    self._simulate_subshell(command, state, place._replace(piped=place.piped or number > 0))
            case tree.BracketTest():
                succeeds = evaluate_double_brackets(node.words, expander)
            case tree.ArithmeticCommand():
                result = expander.expand_arithmetic(node.arithmetic)
                succeeds = result != "0" if is_known(result) else None
        return CommandOutcome.from_status(node.line, expander.state, succeeds)

    def _merge_states(self, line: int, states: Iterable[ShellState | None]) -> ShellState | None:
        """Merges the states that are not ``None``, so that differences become unknown; ``None`` if there is no state."""
        result = None
        for state in states:
            if result is None:
                result = state
            elif state is not None and state is not result:
                result = result.merge(state, line, self._budget)
        return result

    def _state_after(self, outcome: CommandOutcome) -> ShellState | None:
        """Returns the merged states of success and failure; ``None`` if execution does not go on after the command."""
        return self._merge_states(outcome.line, (outcome.success, outcome.failure))

    def _merge_outcomes(self, line: int, outcomes: Sequence[CommandOutcome]) -> CommandOutcome:
        """Merges alternative outcomes: all their success states into one, and all their failure states into one."""
        possible = [outcome for outcome in outcomes if outcome.success or outcome.failure]
        if len(possible) == 1:
            return possible[0]
        success = self._merge_states(line, (outcome.success for outcome in possible))
        failure = self._merge_states(line, (outcome.failure for outcome in possible))
        return CommandOutcome(line, success, failure)

    def _take_jumps(self, since: int, keyword: str, loop: int = 0) -> list[CommandOutcome]:
        """Removes the pending jumps with this keyword and loop, from index ``since`` on, and returns their outcomes."""
        recent = self._jumps[since:]
        self._jumps[since:] = [jump for jump in recent if (jump.keyword, jump.loop) != (keyword, loop)]
        return [jump.outcome for jump in recent if (jump.keyword, jump.loop) == (keyword, loop)]

    def _simulate_list(
        self, node: tree.CommandList, state: ShellState, place: _CommandContext
    ) -> CommandOutcome:
        outcome = CommandOutcome(node.line, state)
        untested = place._replace(is_tested=False)
        with self._budget.enter_level(node.line):
            for command in node.commands:
                outcome = self.simulate(
                    command, self._state_after(outcome), place if command is node.commands[-1] else untested
                )
        return outcome

    def _simulate_and_or_list(
        self, node: tree.AndOrList, state: ShellState, place: _CommandContext
    ) -> CommandOutcome:
        steps = [("&&", node.first), *node.rest]
        last_or = max((number for number, (operator, _) in enumerate(steps) if operator == "||"), default=0)
        outcome = CommandOutcome(node.line, state)
        follows_test = False
        for number, (operator, command) in enumerate(steps):
            here = place._replace(
                is_tested=place.is_tested or number < last_or,
                survives_errors=place.survives_errors or number < len(node.rest),
            )
            if outcome.success and outcome.failure and (follows_test or operator == "||"):
                here = here.as_branch()
            if operator == "&&":
                ways = [self.simulate(command, outcome.success, here), outcome._replace(success=None)]
            else:
                ways = [self.simulate(command, outcome.failure, here), outcome._replace(failure=None)]
            outcome = self._merge_outcomes(node.line, ways)
            follows_test = follows_test or _is_test_command(command)
        return outcome

    def _simulate_if(self, node: tree.IfCommand, state: ShellState, place: _CommandContext) -> CommandOutcome:
        outcomes = []
        remaining: ShellState | None = state
        for condition, body in node.branches:
            answer = self.simulate(condition, remaining, place.as_condition())
            if answer.success and answer.failure:
                place = place.as_branch()
            outcomes.append(self.simulate(body, answer.success, place))
            remaining = answer.failure
        outcomes.append(self.simulate(node.otherwise, remaining, place))
        return self._merge_outcomes(node.line, outcomes)

    def _simulate_case(
        self, node: tree.CaseCommand, state: ShellState, place: _CommandContext
    ) -> CommandOutcome:
        expander = WordExpander(state, self._budget, self.assumed)
        subject = expander.expand_text(node.subject.parts, node.line)
        outcomes = []
        unmatched = CommandOutcome(node.line, expander.state)
        falling_through = CommandOutcome(node.line)
        for patterns, body, ending in node.branches:
            entering = [self._state_after(falling_through)]
            if remaining := self._state_after(unmatched):
                matches = matches_any(subject, patterns, WordExpander(remaining, self._budget, self.assumed))
                if matches is not False:
                    entering.append(remaining)
                if matches is None:
                    place = place.as_branch()
                elif matches:
                    unmatched = CommandOutcome(node.line)
            outcome = self.simulate(body, self._merge_states(node.line, entering), place)
            falling_through = outcome if ending == ";&" else CommandOutcome(node.line)
            if ending == ";;&":
                unmatched = self._merge_outcomes(node.line, [unmatched, outcome])
            elif ending == ";;":
                outcomes.append(outcome)
        return self._merge_outcomes(node.line, [*outcomes, unmatched, falling_through])

    def _unroll_loop(
        self, node: tree.LoopCommand, state: ShellState, place: _CommandContext
    ) -> CommandOutcome | None:
        """Follows ``for v in A B; do unset $v; done`` and ``for i in "${!LIST[@]}"`` item by item.

        Returns ``None`` for any other loop, and if the script does not decide a ``break`` or ``continue``: the commands
        after that would seem to run for every item.
        """
        head = node.condition
        if not isinstance(head, tree.NextLoopItem):
            return None
        only_unsets = all(map(_is_unset_command, node.body.commands)) and "unset" not in state.functions
        if not only_unsets and not _is_list_of_indexes(head.items):
            return None
        expander = WordExpander(state, self._budget, self.assumed)
        items = expander.expand_words(head.items)
        if not items or not all(item.isidentifier() or item.isdecimal() for item in items):
            return None
        inside = place._replace(is_tested=False, loops=place.loops + 1)
        commands_before = len(self.commands)
        jumps_before = len(self._jumps)
        outcome = CommandOutcome(node.line, expander.state)
        for item in items:
            if not (before := self._state_after(outcome)):
                break
            with_item = before.assign(ExpandedAssignment(head.variable, item), node.line, self._budget)
            at_end = self.simulate(node.body, with_item, inside)
            continues = self._take_jumps(jumps_before, "continue", inside.loops)
            breaks = self._take_jumps(jumps_before, "break", inside.loops)
            ends = [end for end in (at_end, *continues, *breaks) if end.success or end.failure]
            leaves_outer_loop = any(jump.loop for jump in self._jumps[jumps_before:])
            if len(ends) > 1 or leaves_outer_loop:
                del self.commands[commands_before:]
                del self._jumps[jumps_before:]
                return None
            outcome = self._merge_outcomes(node.line, ends)
            if breaks:
                break
        return outcome

    def _simulate_loop(
        self, node: tree.LoopCommand, state: ShellState, place: _CommandContext
    ) -> CommandOutcome:
        """Simulates the body until a round makes nothing more unknown. Only that round's commands are kept."""
        place = place._replace(within=BlockKind.LOOP, is_tested=False, loops=place.loops + 1)
        commands_before = len(self.commands)
        jumps_before = len(self._jumps)
        while True:
            answer = self.simulate(node.condition, state, place.as_condition())
            ends = [self.simulate(node.body, answer.success, place)]
            ends += self._take_jumps(jumps_before, "continue", place.loops)
            next_state = self._merge_states(node.line, [state, *map(self._state_after, ends)]) or state
            if next_state == state:
                break
            state = next_state
            del self.commands[commands_before:]
            del self._jumps[jumps_before:]
        breaks = self._take_jumps(jumps_before, "break", place.loops)
        after = self._merge_states(node.line, [answer.failure, *map(self._state_after, breaks)])
        return CommandOutcome(node.line, after, after)

    def _simulate_subshell(
        self, body: tree.ShellNode, state: ShellState, place: _CommandContext
    ) -> bool | None:
        """Records a subshell's commands and returns whether it succeeds; ``None`` if unknown. No state gets out."""
        jumps_before = len(self._jumps)
        inside = place._replace(loops=0, subshells=(*place.subshells, next(self._subshell_numbers)))
        ends = [self.simulate(body, state, inside)]
        ends += [jump.outcome for jump in self._jumps[jumps_before:]]
        del self._jumps[jumps_before:]
        may_succeed = any(end.success for end in ends)
        may_fail = any(end.failure for end in ends)
        return None if may_succeed == may_fail else may_succeed

    def _simulate_simple_command(
        self, node: tree.SimpleCommand, expander: WordExpander, place: _CommandContext
    ) -> CommandOutcome:
        """Applies the command's assignments, simulates its function or program, and returns the outcome.

        Adds the node to ``reached``. Raises ``ValueError`` if a bare assignment sets a read-only variable.
        """
        self.reached.add(node)
        line = node.line
        self._budget.spend(line, steps=STEPS_PER_COMMAND)
        # The words come first: in "A=1 B=$A program $A", B sees the new A, but the argument does not.
        words = expander.expand_words(node.words)
        declared = [expander.expand_assignment(assignment, line) for assignment in node.declared]
        has_own_scope = bool(words and node.assignments)
        if has_own_scope:
            expander.state = expander.state.enter_scope()
        for assignment in node.assignments:
            new = expander.expand_assignment(assignment, line)
            if has_own_scope:
                expander.state = expander.state.with_temporary(new.name)
            elif expander.state.get(new.name).read_only:
                raise ValueError(f"line {line} sets {new.name}, which is read-only")
            expander.state = expander.state.assign(new, line, self._budget)
        state = expander.state
        if not words:
            self._record_command(node, words, state, place)
            # The status of "A=$(command)" is the command's.
            is_plain = is_known(*(state.get_text(assignment.name) for assignment in node.assignments))
            return CommandOutcome.from_status(line, state, True if is_plain else None)

        jumps_before = len(self._jumps)
        if words[0] == "time" and words[1:] and words[1] in state.functions:
            words = words[1:]
        bodies = state.functions.get(words[0], (None,))
        if len(bodies) > 1:
            place = place.as_branch()
        outcomes = [
            self._simulate_function_call(body, words[1:], state, place)
            if body
            else self._simulate_program(node, words, declared, state, place)
            for body in bodies
        ]
        outcome = self._merge_outcomes(line, outcomes)
        if not has_own_scope:
            return outcome
        self._jumps[jumps_before:] = [
            jump if jump.keyword == "exit" else jump._replace(outcome=self._leave_scope(jump.outcome))
            for jump in self._jumps[jumps_before:]
        ]
        return self._leave_scope(outcome)

    def _leave_scope(self, outcome: CommandOutcome) -> CommandOutcome:
        """Returns the outcome with the innermost variable scope closed in both of its states."""
        line, success, failure = outcome
        self._budget.spend(line, chars=sum(state.size for state in (success, failure) if state))
        if success and success is failure:
            return CommandOutcome.from_status(line, success.leave_scope(), None)
        return CommandOutcome(
            line, success.leave_scope() if success else None, failure.leave_scope() if failure else None
        )

    def _simulate_function_call(
        self, body: tree.CommandList, arguments: list[str], state: ShellState, place: _CommandContext
    ) -> CommandOutcome:
        jumps_before = len(self._jumps)
        state = state.enter_scope().with_local(ARGUMENTS).with_array(ARGUMENTS, arguments)
        at_end = self.simulate(body, state, place._replace(loops=0))
        ends = [*self._take_jumps(jumps_before, "return"), at_end]
        return self._merge_outcomes(ends[0].line, [self._leave_scope(end) for end in ends])

    def _simulate_program(
        self,
        node: tree.SimpleCommand,
        words: list[str],
        declared: list[ExpandedAssignment],
        state: ShellState,
        place: _CommandContext,
    ) -> CommandOutcome:
        """Simulates a command that is no function: a jump, ``source``, ``eval``, a builtin or an external program.

        Builtins (without their arguments) and programs are appended to ``commands``. ``exec PROGRAM`` ends the script.
        """
        line = node.line
        if words[0] in {"builtin", "command", "time"} and words[1:] and words[1] in BUILTINS:
            words = words[1:]
        program, *arguments = words
        if program in {"exit", "return", "break", "continue"}:
            return self._simulate_jump(program, arguments, line, state, place)
        if (
            program in {"source", "."}
            and arguments
            and (file := self._load_sourced(arguments[0], state.directory))
        ):
            return self._simulate_source(*file, arguments[1:], state, place)
        if program == "eval" and (body := self._parse_eval(" ".join(arguments), line)):
            return self.simulate(body, state, place)
        if program in BUILTINS:
            # Each argument may add a variable, and each change copies them all.
            changes = len(arguments) + len(declared)
            self._budget.spend(line, steps=changes, chars=changes * (state.size + changes))
            outcome = BUILTINS[program](BuiltinCall(line, program, arguments, declared, self._budget), state)
            # Without the arguments: "set -- vllm serve" starts nothing.
            self._record_command(node, [program], outcome.success or state, place)
        else:
            outcome = CommandOutcome.from_status(line, state, None)
            self._record_command(node, words, state, place)
        if program == "exec" and arguments:
            if node.following:
                following = WordExpander(state, self._budget, []).expand_words(node.following.words[:1])
                self._flag_lost_continuation(node.following.line, following)
            self._jumps.append(_Jump("exit", outcome))
            return CommandOutcome(line)
        if program in _ASSUMED_TO_SUCCEED and outcome.success and not place.is_tested:
            return outcome._replace(failure=None)
        return outcome

    def _simulate_source(
        self,
        text: str,
        first_line: int,
        location: tree.ScriptLocation,
        arguments: list[str],
        state: ShellState,
        place: _CommandContext,
    ) -> CommandOutcome:
        body = ScriptParser(re.sub(r"\r\n?", "\n", text), first_line, self._budget, location).parse()
        jumps_before = len(self._jumps)
        inside = state.with_array(ARGUMENTS, arguments) if arguments else state
        at_end = self.simulate(body, inside, place._replace(in_sourced_file=True))
        ends = [*self._take_jumps(jumps_before, "return"), at_end]
        outcome = self._merge_outcomes(ends[0].line, ends)
        if not arguments:
            return outcome
        # No scope is opened for the arguments, since that would make the file's "declare" local.
        success, failure = (
            end._replace(variables=end.variables | {ARGUMENTS: state.get(ARGUMENTS)}) if end else None
            for end in (outcome.success, outcome.failure)
        )
        return CommandOutcome(outcome.line, success, failure)

    def _parse_eval(self, text: str, line: int) -> tree.CommandList | None:
        """Parses the text of ``eval``, and adds each unknown part to ``assumed``.

        If the text cannot be parsed, raises ``ValueError``, or returns ``None`` if the text has unknown parts, which
        may close a quote.
        """
        for unknown in find_unknown_parts(text):
            self.assumed.append(
                UnknownPart(line, f"eval {unknown.text}", "may set variables, which are not read")
            )
        try:
            return ScriptParser(text, line, self._budget).parse()
        except ValueError:
            if is_known(text):
                raise
            return None

    def _simulate_jump(
        self, keyword: str, arguments: list[str], line: int, state: ShellState, place: _CommandContext
    ) -> CommandOutcome:
        """Records ``exit``, ``return``, ``break`` or ``continue`` as pending, and returns an outcome without states.

        Outside the loop or function that the keyword needs, nothing is recorded and the script goes on.
        """
        has_number = bool(arguments) and re.fullmatch(r"[0-9]{1,2}", arguments[0])
        number = int(arguments[0]) if has_number else None
        if keyword in {"break", "continue"}:
            if not place.loops:
                return CommandOutcome(line, state)
            loop = max(1, place.loops + 1 - (number or 1))
            self._jumps.append(_Jump(keyword, CommandOutcome(line, state), loop))
        elif keyword == "return" and not (state.hidden or place.in_sourced_file):
            return CommandOutcome(line, failure=state)  # outside a function, bash complains and goes on
        else:
            succeeds = None if number is None else number == 0
            self._jumps.append(_Jump(keyword, CommandOutcome.from_status(line, state, succeeds)))
        return CommandOutcome(line)

    def _record_command(
        self, node: tree.SimpleCommand, words: list[str], state: ShellState, place: _CommandContext
    ) -> None:
        """Appends the command to ``commands``, unless it is an option that has lost its line continuation.

        Such an option adds a mark to the previous command instead.
        """
        if self._flag_lost_continuation(node.line, words):
            return
        names = dict.fromkeys(assignment.name for assignment in (*node.assignments, *node.declared))
        assigned = tuple(f"{name}={state.get_text(name)}" for name in names)
        env = {}
        if words and words[0] not in BUILTINS:
            env = state.environment(node.line)
            self._budget.spend(node.line, steps=state.size // 16, chars=sum(map(len, env.values())) // 8)
        self._budget.spend(node.line, chars=sum(map(len, assigned)))
        self.commands.append(
            Command(
                node.line,
                tuple(map(str, words)),
                env,
                state.directory,
                place.within,
                assigned,
                place.piped,
                node.redirections,
                node.document,
                place.subshells,
                state.assumed_directory,
            )
        )

    def _flag_lost_continuation(self, line: int, words: list[str]) -> bool:
        """Appends a mark to the previous command if the words begin with an option or JSON; returns whether it did."""
        if not (self.commands and words and _LOST_OPTION.match(words[0])):
            return False
        why = "follows a line without a backslash, so a shell would start the command without it and the rest"
        mark = UnknownPart(line, words[0].split()[0], why, cuts_short=True).to_mark()
        previous = self.commands[-1]
        self._budget.spend(line, chars=len(previous.words))
        self.commands[-1] = dataclasses.replace(previous, words=(*previous.words, mark))
        return True


def _is_list_of_indexes(items: Sequence[tree.ShellWord]) -> bool:
    """Returns whether a loop's items are ``"${!NAME[@]}"``, with which a script finds its host in a list."""
    parts = [part for item in items for part in item.parts]
    return len(parts) == 1 and isinstance(parts[0], tree.VariablePart) and parts[0].operator == "indexes"


def _is_unset_command(command: tree.ShellNode) -> bool:
    words = command.words if isinstance(command, tree.SimpleCommand) else []
    return bool(words) and words[0].written == "unset"


def _is_test_command(command: tree.ShellNode) -> bool:
    """Returns whether a command before ``&&`` is there for its exit status, and not as a step expected to work."""
    if isinstance(command, tree.ShellPipeline):
        command = command.commands[-1]
    if not isinstance(command, tree.SimpleCommand):
        return isinstance(command, tree.BracketTest | tree.ArithmeticCommand | tree.NegatedCommand)
    program = command.words[0].written if command.words else ""
    return program in _TEST_PROGRAMS or program.startswith(("$", '"$'))
