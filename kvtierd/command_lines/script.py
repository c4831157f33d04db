"""Reads a shell script into the commands that it would run, with their variables expanded. Nothing is run. Pure.

A condition that the script's own values decide is followed. Of any other, both branches are read: what they set
differently is unknown afterwards, and their commands say so. So is what a loop changes, unless the loop only unsets
known names.
"""

from __future__ import annotations

import dataclasses
import enum
import itertools
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from kvtierd.command_lines.bash import tree
from kvtierd.command_lines.bash.builtin_commands import BUILTINS, BuiltinCall
from kvtierd.command_lines.bash.conditions import decide_brackets, matches_any
from kvtierd.command_lines.bash.expansion import WordExpander
from kvtierd.command_lines.bash.state import (
    ARGUMENTS,
    EXIT_ON_ERROR,
    ON,
    CommandOutcome,
    NewValue,
    ShellState,
)
from kvtierd.command_lines.bash.syntax import ScriptParser
from kvtierd.command_lines.budget import STEPS_PER_COMMAND, ExpansionBudget
from kvtierd.command_lines.words import Unknown, is_known, unknowns

MAX_SCRIPT_CHARS: Final = 256 * 1024
# These are taken to succeed unless the script provides for their failure: what follows "cd /x &&" always runs.
_PREPARATIONS: Final = frozenset(
    {"cd", "pushd", "popd", "source", ".", "conda", "ulimit", "umask", "echo", "printf", "sleep", "sysctl"}
    | {"mkdir", "rm", "cp", "mv", "ln", "touch", "chmod", "chown", "pip", "pip3"}
)
# What follows these and "&&" is meant to run only sometimes.
_QUESTIONS: Final = frozenset({"[", "test", "grep", "pgrep", "which", "type", "command"})
_LOST_OPTION: Final = re.compile(r"--?[A-Za-z]|\{\s*\"")
SourcedFiles = Callable[[str, str], tuple[str, int] | None]
"""For the name after ``source`` and the directory: the file's text and first line, or ``None`` if it is not read."""


class BlockKind(enum.Enum):
    """Why a command may not run exactly once."""

    CONDITION = enum.auto()
    LOOP = enum.auto()


@dataclasses.dataclass(frozen=True, slots=True)
class Command:
    """One command.

    Attributes:
        words: They may have marks of what is unknown; see ``words.unknowns``.
        env: The variables that the script has exported to it, if it is a program.
        directory: Where it runs; empty if that is not known.
        within: ``LOOP`` if it stands in one, else ``CONDITION`` if it stands in one that the script does not decide.
        assigned: ``NAME=VALUE`` in front of it, or of ``export``.
        piped: It reads the output of the command before it.
        redirections: As they are written.
        document: The lines of its here-documents, as they are written.
        subshells: A number for each subshell that it runs in. The innermost is last.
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


class Script(NamedTuple):
    """What a script does.

    Attributes:
        commands: In the order in which they run.
        assumed: The defaults that were taken for variables, and what else may differ in a real run.
        unreached: The commands that never run, with their words as they are written.
    """

    commands: list[Command]
    assumed: list[Unknown]
    unreached: Sequence[Command] = ()


def read_script(
    text: str,
    first_line: int = 1,
    env: Mapping[str, str] = {},
    *,
    arguments: Sequence[str] | None = None,
    directory: str = "",
    budget: ExpansionBudget | None = None,
    sourced: SourcedFiles = lambda _name, _directory: None,
) -> Script:
    """Reads a script that starts with these variables. Raises ``ValueError`` with what is wrong and its line.

    ``arguments`` are ``$1`` and the following, if they are known. A script that another starts shares its ``budget``.
    """
    if len(text) > MAX_SCRIPT_CHARS:
        raise ValueError(f"it has more than {MAX_SCRIPT_CHARS:,} characters")
    budget = budget or ExpansionBudget()
    budget.spend(first_line, steps=len(env) // 4)
    parser = ScriptParser(re.sub(r"\r\n?", "\n", text), first_line, budget)
    follower = _ScriptFollower(budget, sourced)
    follower.run(parser.parse(), ShellState.at_start(env, arguments, directory), _ScriptPlace())
    unreached = [
        Command(command.line, tuple(word.written for word in command.words))
        for command in parser.simple_commands
        if command not in follower.reached
    ]
    return Script(follower.commands, list(dict.fromkeys(follower.assumed)), unreached)


def shell_script(words: Sequence[str]) -> int | None:
    """Returns the index of the script in ``... bash -c SCRIPT``; ``None`` for any other command."""
    after_shell = False
    for at, word in enumerate(words[:-1]):
        if after_shell and re.fullmatch(r"-[eilux]*c[eilux]*", word):
            return at + 1
        if re.search(r"(^|[/=])(ba|da|z)?sh$", word):
            after_shell = True
    return None


class _ScriptPlace(NamedTuple):
    """What encloses a command.

    Attributes:
        is_tested: The script provides for the failure of this very command.
        survives_errors: ``set -e`` does not apply, as anywhere within a condition.
        loops: How many of them ``break`` can leave.
    """

    within: BlockKind | None = None
    piped: bool = False
    is_tested: bool = False
    survives_errors: bool = False
    loops: int = 0
    in_sourced_file: bool = False
    subshells: tuple[int, ...] = ()

    def as_condition(self) -> _ScriptPlace:
        return self._replace(is_tested=True, survives_errors=True)

    def as_branch(self) -> _ScriptPlace:
        return self._replace(within=self.within or BlockKind.CONDITION)


class _Jump(NamedTuple):
    """An ``exit``, ``return``, ``break`` or ``continue`` on its way to what it ends. ``loop`` counts from the outside."""

    keyword: str
    outcome: CommandOutcome
    loop: int = 0


class _ScriptFollower:
    """Goes every way that a shell might go through a script."""

    def __init__(self, budget: ExpansionBudget, sourced: SourcedFiles) -> None:
        self.commands: list[Command] = []
        self.assumed: list[Unknown] = []
        self.reached: set[tree.SimpleCommand] = set()
        self._budget = budget
        self._sourced = sourced
        self._jumps: list[_Jump] = []
        self._subshell_numbers = itertools.count()

    def run(self, node: tree.ShellNode, state: ShellState | None, place: _ScriptPlace) -> CommandOutcome:
        """Follows one command. ``state`` is ``None`` if no way leads to it."""
        line = node.line
        self._budget.spend(line, chars=state.size if state else 0)
        if state is None:
            return CommandOutcome(line)
        match node:
            case tree.CommandList():
                return self._list(node, state, place)
            case tree.AndOrList():
                return self._and_or_list(node, state, place)
            case tree.IfCommand():
                return self._if(node, state, place)
            case tree.CaseCommand():
                return self._case(node, state, place)
            case tree.LoopCommand():
                return self._unroll_unset_loop(node, state, place) or self._loop(node, state, place)
            case tree.NextLoopItem():
                return CommandOutcome(
                    line, state.with_unknown(node.variable, line, "is the variable of a loop"), state
                )
            case tree.FunctionDefinition():
                return CommandOutcome(line, state.with_function(node.name, node.body))
            case tree.NegatedCommand():
                outcome = self.run(node.command, state, place.as_condition())
                return CommandOutcome(outcome.line, success=outcome.failure, failure=outcome.success)
        outcome = self._run_fallible(node, state, place)
        if outcome.failure and outcome.failure.text(EXIT_ON_ERROR) and not place.survives_errors:
            self._jumps.append(_Jump("exit", outcome._replace(success=None)))
            if outcome.failure.text(EXIT_ON_ERROR) == ON:
                return outcome._replace(failure=None)
        return outcome

    def _run_fallible(self, node: tree.ShellNode, state: ShellState, place: _ScriptPlace) -> CommandOutcome:
        """Follows a command whose failure ends the script after ``set -e``."""
        expander = WordExpander(state, self._budget, self.assumed)
        succeeds = None
        match node:
            case tree.SimpleCommand():
                return self._simple_command(node, expander, place)
            case tree.Subshell():
                succeeds = self._subshell(node.body, state, place)
                if node.in_background:
                    succeeds = True
            case tree.ShellPipeline():
                for number, command in enumerate(node.commands):
                    self._subshell(command, state, place._replace(piped=place.piped or number > 0))
            case tree.BracketTest():
                succeeds = decide_brackets(node.words, expander)
            case tree.ArithmeticCommand():
                result = expander.arithmetic(node.arithmetic)
                succeeds = result != "0" if is_known(result) else None
        return CommandOutcome.of(node.line, expander.state, succeeds)

    def _merged(self, line: int, states: Iterable[ShellState | None]) -> ShellState | None:
        result = None
        for state in states:
            if result is None:
                result = state
            elif state is not None and state is not result:
                result = result.merged(state, line, self._budget)
        return result

    def _after(self, outcome: CommandOutcome) -> ShellState | None:
        return self._merged(outcome.line, (outcome.success, outcome.failure))

    def _one_of(self, line: int, outcomes: Sequence[CommandOutcome]) -> CommandOutcome:
        possible = [outcome for outcome in outcomes if outcome.success or outcome.failure]
        if len(possible) == 1:
            return possible[0]
        success = self._merged(line, (outcome.success for outcome in possible))
        failure = self._merged(line, (outcome.failure for outcome in possible))
        return CommandOutcome(line, success, failure)

    def _take_jumps(self, since: int, keyword: str, loop: int = 0) -> list[CommandOutcome]:
        """Removes the jumps that end here, and returns their outcomes."""
        recent = self._jumps[since:]
        self._jumps[since:] = [jump for jump in recent if (jump.keyword, jump.loop) != (keyword, loop)]
        return [jump.outcome for jump in recent if (jump.keyword, jump.loop) == (keyword, loop)]

    def _list(self, node: tree.CommandList, state: ShellState, place: _ScriptPlace) -> CommandOutcome:
        outcome = CommandOutcome(node.line, state)
        untested = place._replace(is_tested=False)
        with self._budget.nested(node.line):
            for command in node.commands:
                outcome = self.run(
                    command, self._after(outcome), place if command is node.commands[-1] else untested
                )
        return outcome

    def _and_or_list(self, node: tree.AndOrList, state: ShellState, place: _ScriptPlace) -> CommandOutcome:
        steps = [("&&", node.first), *node.rest]
        last_or = max((number for number, (operator, _) in enumerate(steps) if operator == "||"), default=0)
        outcome = CommandOutcome(node.line, state)
        has_asked = False
        for number, (operator, command) in enumerate(steps):
            here = place._replace(
                is_tested=place.is_tested or number < last_or,
                survives_errors=place.survives_errors or number < len(node.rest),
            )
            if outcome.success and outcome.failure and (has_asked or operator == "||"):
                here = here.as_branch()
            if operator == "&&":
                ways = [self.run(command, outcome.success, here), outcome._replace(success=None)]
            else:
                ways = [self.run(command, outcome.failure, here), outcome._replace(failure=None)]
            outcome = self._one_of(node.line, ways)
            has_asked = has_asked or _is_question(command)
        return outcome

    def _if(self, node: tree.IfCommand, state: ShellState, place: _ScriptPlace) -> CommandOutcome:
        outcomes = []
        remaining: ShellState | None = state
        for condition, body in node.branches:
            answer = self.run(condition, remaining, place.as_condition())
            if answer.success and answer.failure:
                place = place.as_branch()
            outcomes.append(self.run(body, answer.success, place))
            remaining = answer.failure
        outcomes.append(self.run(node.otherwise, remaining, place))
        return self._one_of(node.line, outcomes)

    def _case(self, node: tree.CaseCommand, state: ShellState, place: _ScriptPlace) -> CommandOutcome:
        expander = WordExpander(state, self._budget, self.assumed)
        subject = expander.text(node.subject.parts, node.line)
        outcomes = []
        unmatched = CommandOutcome(node.line, expander.state)
        falling_through = CommandOutcome(node.line)
        for patterns, body, ending in node.branches:
            entering = [self._after(falling_through)]
            if remaining := self._after(unmatched):
                matches = matches_any(subject, patterns, WordExpander(remaining, self._budget, self.assumed))
                if matches is not False:
                    entering.append(remaining)
                if matches is None:
                    place = place.as_branch()
                elif matches:
                    unmatched = CommandOutcome(node.line)
            outcome = self.run(body, self._merged(node.line, entering), place)
            falling_through = outcome if ending == ";&" else CommandOutcome(node.line)
            if ending == ";;&":
                unmatched = self._one_of(node.line, [unmatched, outcome])
            elif ending == ";;":
                outcomes.append(outcome)
        return self._one_of(node.line, [*outcomes, unmatched, falling_through])

    def _unroll_unset_loop(
        self, node: tree.LoopCommand, state: ShellState, place: _ScriptPlace
    ) -> CommandOutcome | None:
        """Follows ``for v in A B; do unset $v; done`` item by item. Returns ``None`` for any other loop."""
        head = node.condition
        only_unsets = all(map(_is_unset, node.body.commands)) and "unset" not in state.functions
        if not isinstance(head, tree.NextLoopItem) or not only_unsets:
            return None
        expander = WordExpander(state, self._budget, self.assumed)
        items = expander.words(head.items)
        if not items or not all(item.isidentifier() for item in items):
            return None
        outcome = CommandOutcome(node.line, expander.state)
        for item in items:
            if before := self._after(outcome):
                with_item = before.assign(NewValue(head.variable, item), node.line, self._budget)
                outcome = self.run(node.body, with_item, place)
        return outcome

    def _loop(self, node: tree.LoopCommand, state: ShellState, place: _ScriptPlace) -> CommandOutcome:
        """Reads the body again until a round makes nothing more unknown. That round stands for all of them."""
        place = place._replace(within=BlockKind.LOOP, is_tested=False, loops=place.loops + 1)
        commands_before = len(self.commands)
        jumps_before = len(self._jumps)
        while True:
            answer = self.run(node.condition, state, place.as_condition())
            ends = [self.run(node.body, answer.success, place)]
            ends += self._take_jumps(jumps_before, "continue", place.loops)
            next_state = self._merged(node.line, [state, *map(self._after, ends)]) or state
            if next_state == state:
                break
            state = next_state
            del self.commands[commands_before:]
            del self._jumps[jumps_before:]
        breaks = self._take_jumps(jumps_before, "break", place.loops)
        after = self._merged(node.line, [answer.failure, *map(self._after, breaks)])
        return CommandOutcome(node.line, after, after)

    def _subshell(self, body: tree.ShellNode, state: ShellState, place: _ScriptPlace) -> bool | None:
        """Returns whether it succeeds, since nothing else gets out of it."""
        jumps_before = len(self._jumps)
        inside = place._replace(loops=0, subshells=(*place.subshells, next(self._subshell_numbers)))
        ends = [self.run(body, state, inside)]
        ends += [jump.outcome for jump in self._jumps[jumps_before:]]
        del self._jumps[jumps_before:]
        may_succeed = any(end.success for end in ends)
        may_fail = any(end.failure for end in ends)
        return None if may_succeed == may_fail else may_succeed

    def _simple_command(
        self, node: tree.SimpleCommand, expander: WordExpander, place: _ScriptPlace
    ) -> CommandOutcome:
        self.reached.add(node)
        line = node.line
        self._budget.spend(line, steps=STEPS_PER_COMMAND)
        # The words come first: in "A=1 B=$A program $A", B sees the new A, but the argument does not.
        words = expander.words(node.words)
        declared = [expander.new_value(assignment, line) for assignment in node.declared]
        has_own_scope = bool(words and node.assignments)
        if has_own_scope:
            expander.state = expander.state.enter_scope()
        for assignment in node.assignments:
            new = expander.new_value(assignment, line)
            if has_own_scope:
                expander.state = expander.state.with_temporary(new.name)
            elif expander.state.get(new.name).read_only:
                raise ValueError(f"line {line} sets {new.name}, which is read-only")
            expander.state = expander.state.assign(new, line, self._budget)
        state = expander.state
        if not words:
            self._record(node, words, state, place)
            # The status of "A=$(command)" is the command's.
            is_plain = is_known(*(state.text(assignment.name) for assignment in node.assignments))
            return CommandOutcome.of(line, state, True if is_plain else None)

        jumps_before = len(self._jumps)
        if words[0] == "time" and words[1:] and words[1] in state.functions:
            words = words[1:]
        bodies = state.functions.get(words[0], (None,))
        if len(bodies) > 1:
            place = place.as_branch()
        outcomes = [
            self._call(body, words[1:], state, place)
            if body
            else self._program(node, words, declared, state, place)
            for body in bodies
        ]
        outcome = self._one_of(line, outcomes)
        if not has_own_scope:
            return outcome
        self._jumps[jumps_before:] = [
            jump if jump.keyword == "exit" else jump._replace(outcome=self._leave_scope(jump.outcome))
            for jump in self._jumps[jumps_before:]
        ]
        return self._leave_scope(outcome)

    def _leave_scope(self, outcome: CommandOutcome) -> CommandOutcome:
        line, success, failure = outcome
        self._budget.spend(line, chars=sum(state.size for state in (success, failure) if state))
        if success and success is failure:
            return CommandOutcome.of(line, success.leave_scope(), None)
        return CommandOutcome(
            line, success.leave_scope() if success else None, failure.leave_scope() if failure else None
        )

    def _call(
        self, body: tree.CommandList, arguments: list[str], state: ShellState, place: _ScriptPlace
    ) -> CommandOutcome:
        jumps_before = len(self._jumps)
        state = state.enter_scope().with_local(ARGUMENTS).with_array(ARGUMENTS, arguments)
        at_end = self.run(body, state, place._replace(loops=0))
        ends = [*self._take_jumps(jumps_before, "return"), at_end]
        return self._one_of(ends[0].line, [self._leave_scope(end) for end in ends])

    def _program(
        self,
        node: tree.SimpleCommand,
        words: list[str],
        declared: list[NewValue],
        state: ShellState,
        place: _ScriptPlace,
    ) -> CommandOutcome:
        """Follows a command that is no function."""
        line = node.line
        if words[0] in {"builtin", "command", "time"} and words[1:] and words[1] in BUILTINS:
            words = words[1:]
        program, *arguments = words
        if program in {"exit", "return", "break", "continue"}:
            return self._jump(program, arguments, line, state, place)
        if (
            program in {"source", "."}
            and arguments
            and (file := self._sourced(arguments[0], state.directory))
        ):
            return self._source(*file, arguments[1:], state, place)
        if program == "eval" and (body := self._parse_eval(" ".join(arguments), line)):
            return self.run(body, state, place)
        if program in BUILTINS:
            # Each argument may add a variable, and each change copies them all.
            changes = len(arguments) + len(declared)
            self._budget.spend(line, steps=changes, chars=changes * (state.size + changes))
            outcome = BUILTINS[program](BuiltinCall(line, program, arguments, declared, self._budget), state)
            # Without the arguments: "set -- vllm serve" starts nothing.
            self._record(node, [program], outcome.success or state, place)
        else:
            outcome = CommandOutcome.of(line, state, None)
            self._record(node, words, state, place)
        if program == "exec" and arguments:
            if node.following:
                following = WordExpander(state, self._budget, []).words(node.following.words[:1])
                self._join_lost_option(node.following.line, following)
            self._jumps.append(_Jump("exit", outcome))
            return CommandOutcome(line)
        if program in _PREPARATIONS and outcome.success and not place.is_tested:
            return outcome._replace(failure=None)
        return outcome

    def _source(
        self, text: str, first_line: int, arguments: list[str], state: ShellState, place: _ScriptPlace
    ) -> CommandOutcome:
        body = ScriptParser(re.sub(r"\r\n?", "\n", text), first_line, self._budget).parse()
        jumps_before = len(self._jumps)
        inside = state.with_array(ARGUMENTS, arguments) if arguments else state
        at_end = self.run(body, inside, place._replace(in_sourced_file=True))
        ends = [*self._take_jumps(jumps_before, "return"), at_end]
        outcome = self._one_of(ends[0].line, ends)
        if not arguments:
            return outcome
        # No scope is opened for the arguments, since that would make the file's "declare" local.
        success, failure = (
            end._replace(variables=end.variables | {ARGUMENTS: state.get(ARGUMENTS)}) if end else None
            for end in (outcome.success, outcome.failure)
        )
        return CommandOutcome(outcome.line, success, failure)

    def _parse_eval(self, text: str, line: int) -> tree.CommandList | None:
        """``None`` if the text is incomplete without its unknown parts, which may close a quote."""
        for unknown in unknowns(text):
            self.assumed.append(
                Unknown(line, f"eval {unknown.text}", "may set variables, which are not read")
            )
        try:
            return ScriptParser(text, line, self._budget).parse()
        except ValueError:
            if is_known(text):
                raise
            return None

    def _jump(
        self, keyword: str, arguments: list[str], line: int, state: ShellState, place: _ScriptPlace
    ) -> CommandOutcome:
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
            self._jumps.append(_Jump(keyword, CommandOutcome.of(line, state, succeeds)))
        return CommandOutcome(line)

    def _record(
        self, node: tree.SimpleCommand, words: list[str], state: ShellState, place: _ScriptPlace
    ) -> None:
        if self._join_lost_option(node.line, words):
            return
        names = dict.fromkeys(assignment.name for assignment in (*node.assignments, *node.declared))
        assigned = tuple(f"{name}={state.text(name)}" for name in names)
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
            )
        )

    def _join_lost_option(self, line: int, words: list[str]) -> bool:
        """If a command begins with an option or JSON, turns it into a mark on the previous one."""
        if not (self.commands and words and _LOST_OPTION.match(words[0])):
            return False
        why = "follows a line without a backslash, so a shell would start the command without it and the rest"
        mark = Unknown(line, words[0].split()[0], why, cuts_short=True).mark()
        previous = self.commands[-1]
        self._budget.spend(line, chars=len(previous.words))
        self.commands[-1] = dataclasses.replace(previous, words=(*previous.words, mark))
        return True


def _is_unset(command: tree.ShellNode) -> bool:
    words = command.words if isinstance(command, tree.SimpleCommand) else []
    return bool(words) and words[0].written == "unset"


def _is_question(command: tree.ShellNode) -> bool:
    """Whether a command before ``&&`` is there for its answer, and not as a step that is expected to work."""
    if isinstance(command, tree.ShellPipeline):
        command = command.commands[-1]
    if not isinstance(command, tree.SimpleCommand):
        return isinstance(command, tree.BracketTest | tree.ArithmeticCommand | tree.NegatedCommand)
    program = command.words[0].written if command.words else ""
    return program in _QUESTIONS or program.startswith(("$", '"$'))
