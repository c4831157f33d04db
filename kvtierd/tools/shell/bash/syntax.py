"""Parses a script into its tree.

People import what they have pasted from guides, so Markdown's fences, a stray ``)`` or a missing ``fi`` are passed over.
"""

import re
from typing import Final

from kvtierd.tools.shell.bash import tree
from kvtierd.tools.shell.bash.word_syntax import PLACEHOLDER, WordParser
from kvtierd.tools.shell.budget import STEPS_PER_COMMAND, ExpansionBudget

DECLARATION_BUILTINS: Final = frozenset({"export", "local", "declare", "readonly", "typeset"})
_WORD_ENDS: Final = r"(?![^ \t\n;&|<>()])"
# Blanks, continued lines, comments and Markdown's fences.
_BLANKS: Final = re.compile(r"(?:[ \t]+|\\\n|#[^\n]*|(?<![^\n])```\w*(?![^\n]))*+")
_OPENING: Final = re.compile(rf"(?:if|case|for|select|while|until|\{{|\[\[){_WORD_ENDS}|\(")
_CLOSING: Final = re.compile(rf"(?:then|elif|else|fi|esac|do|done|\}}){_WORD_ENDS}|\)|;;&?|;&")
_CASE_ENDING: Final = re.compile(r";;&?|;&")
_NEGATION: Final = re.compile(rf"!{_WORD_ENDS}")
_AND_OR: Final = re.compile(r"&&|\|\|")
_PIPE: Final = re.compile(r"\|(?!\|)&?")
_FUNCTION: Final = re.compile(r"function[ \t]+([\w:.-]+)(?:[ \t]*\([ \t]*\))?|([\w:.-]++)[ \t]*\([ \t]*\)")
_TEST_OPERATOR: Final = re.compile(r"&&|\|\||[;&|<>()]")
# <<EOF, <<-'EOF'
_HERE_DOCUMENT: Final = re.compile(r"\d?<<(?!<)-?[ \t]*")
# The operator without its target: the "2>&" of 2>&1, the ">>" of >> log.
_REDIRECTION: Final = re.compile(r"\d{0,4}(?:>>|<<<|<>|[<>](?!\()[&|]?)|&>>?")
_ASSIGNMENT: Final = re.compile(r"([A-Za-z_]\w*+)(\[[^\]\n]{0,200}\]{1,2})?(\+?)=", re.ASCII)
_LINE: Final = re.compile(r"[^\n]*\n|[^\n]+")


class ScriptParser(WordParser):
    """Parses one text.

    Attributes:
        simple_commands: All simple commands parsed so far, in the order of the text.
    """

    def __init__(
        self,
        text: str,
        first_line: int,
        budget: ExpansionBudget,
        location: tree.ScriptLocation = tree.NOWHERE,
    ) -> None:
        super().__init__(text, first_line, budget, location)
        self.simple_commands: list[tree.SimpleCommand] = []
        # The last line of each document that begins in the next line, and the list that gets its lines.
        self._here_document_ends: list[tuple[str, list[str]]] = []

    def parse(self) -> tree.CommandList:
        """Returns the tree of the whole text. Raises ``ValueError`` with what is wrong and its line."""
        self._budget.spend(self._line_number, chars=len(self._text))
        script = self._parse_command_list()
        while self._take(_CLOSING):
            script.commands += self._parse_command_list().commands
        return script

    def _parse_inner_commands(self) -> list[tree.ShellNode]:
        """Parses up to the bracket that closes ``$(``, without adding the commands to ``simple_commands``."""
        outer_commands = self.simple_commands
        self.simple_commands = []
        inner = self._parse_command_list()
        self.simple_commands = outer_commands
        return inner.commands

    def _parse_backticks(self, text: str, line: int) -> list[tree.ShellNode]:
        unescaped = re.sub(r"\\([\\`$])", r"\1", text)
        try:
            return ScriptParser(unescaped, line, self._budget, self._location).parse().commands
        except ValueError:  # its output stays unknown, and a budget that is used up fails the next step too
            return []

    def _skip_empty_lines(self) -> None:
        """Moves past blanks, comments and line ends, and collects the lines of pending here-documents."""
        self._take(_BLANKS)
        while self._take_text("\n"):
            for end, document in self._here_document_ends:
                while (line := self._take(_LINE)) and line[0].strip() != end:
                    document.append(line[0])
            self._here_document_ends.clear()
            self._budget.spend(self._line_number)
            self._take(_BLANKS)

    def _take_closing(self, keyword: str) -> bool:
        """Consumes this closing keyword if it comes next, and returns whether it did."""
        closing = self._peek(_CLOSING)
        return closing is not None and closing[0] == keyword and self._take_text(keyword)

    def _parse_command_list(self, closing: str = "") -> tree.CommandList:
        """Parses commands up to any closing keyword, and consumes that keyword if it is ``closing``."""
        result = tree.CommandList(self._line_number, [])
        with self._budget.enter_level(result.line):
            self._skip_empty_lines()
            while not self._is_at_end and not self._peek(_CLOSING):
                if not self._take_text(";"):
                    command = self._parse_and_or_list()
                    if self._take_text("&"):
                        command = tree.Subshell(command.line, command, in_background=True)
                    result.commands.append(command)
                self._budget.spend(self._line_number)
                self._skip_empty_lines()
        self._take_closing(closing)
        return result

    def _parse_and_or_list(self) -> tree.ShellNode:
        first = self._parse_pipeline()
        rest = []
        while operator := self._take(_AND_OR):
            self._skip_empty_lines()
            rest.append((operator[0], self._parse_pipeline()))
        return tree.AndOrList(first.line, first, rest) if rest else first

    def _parse_pipeline(self) -> tree.ShellNode:
        line = self._line_number
        is_negated = False
        while self._take(_NEGATION):
            is_negated = not is_negated
            self._take(_BLANKS)
        commands = [self._parse_command()]
        while self._take(_PIPE):
            self._skip_empty_lines()
            commands.append(self._parse_command())
        pipeline = tree.ShellPipeline(line, commands) if len(commands) > 1 else commands[0]
        return tree.NegatedCommand(line, pipeline) if is_negated else pipeline

    def _parse_command(self) -> tree.ShellNode:
        """Parses one command or function definition; a group's redirections go to each simple command in the group."""
        commands_before = len(self.simple_commands)
        line = self._line_number
        self._budget.spend(line, steps=STEPS_PER_COMMAND)
        if function := self._take(_FUNCTION):
            self._skip_empty_lines()
            with self._budget.enter_level(line):
                body = tree.CommandList(line, [self._parse_command()])
            return tree.FunctionDefinition(line, function[1] or function[2], body)
        command: tree.ShellNode
        if self._is_next("(("):
            command = tree.ArithmeticCommand(line, self._parse_arithmetic())
        elif opening := self._take(_OPENING):
            self._take(_BLANKS)
            command = self._parse_compound_command(opening[0], line)
        else:
            return self._parse_simple_command()
        redirections = self._parse_redirections([])
        for inner in self.simple_commands[commands_before:] if redirections else ():
            self._budget.spend(line, steps=len(redirections))
            inner.redirections += redirections
        return command

    def _parse_compound_command(self, keyword: str, line: int) -> tree.ShellNode:
        """Parses what follows the opening ``keyword``; ``until`` becomes a loop with a negated condition."""
        match keyword:
            case "(":
                return tree.Subshell(line, self._parse_command_list(")"))
            case "{":
                return self._parse_command_list("}")
            case "[[":
                return tree.BracketTest(line, self._parse_bracket_test(line))
            case "if":
                return self._parse_if(line)
            case "case":
                return self._parse_case(line)
            case "while":
                return tree.LoopCommand(
                    line, self._parse_command_list("do"), self._parse_command_list("done")
                )
            case "until":
                return tree.LoopCommand(
                    line,
                    tree.NegatedCommand(line, self._parse_command_list("do")),
                    self._parse_command_list("done"),
                )
            case _:
                return self._parse_for_or_select(keyword, line)

    def _parse_if(self, line: int) -> tree.IfCommand:
        branches = [(self._parse_command_list("then"), self._parse_command_list())]
        while self._take_closing("elif"):
            branches.append((self._parse_command_list("then"), self._parse_command_list()))
        self._take_closing("else")
        return tree.IfCommand(line, branches, self._parse_command_list("fi"))

    def _parse_for_or_select(self, keyword: str, line: int) -> tree.LoopCommand:
        """Parses the loop after its keyword; the items of ``select`` are dropped."""
        condition: tree.ShellNode
        if self._is_next("(("):
            condition = tree.ArithmeticCommand(line, self._parse_arithmetic())
        else:
            variable = self._parse_word().written
            items = self._parse_loop_items()
            condition = tree.NextLoopItem(line, variable, items if keyword == "for" else [])
        self._skip_empty_lines()
        self._take_text(";")
        self._skip_empty_lines()
        if self._take_text("{"):
            return tree.LoopCommand(line, condition, self._parse_command_list("}"))
        self._take_closing("do")
        return tree.LoopCommand(line, condition, self._parse_command_list("done"))

    def _parse_loop_items(self) -> list[tree.ShellWord]:
        items = []
        self._skip_empty_lines()
        if self._take_text("in"):
            self._take(_BLANKS)
            while (item := self._parse_word()).written:
                items.append(item)
                self._take(_BLANKS)
        return items

    def _parse_case(self, line: int) -> tree.CaseCommand:
        command = tree.CaseCommand(line, self._parse_word(), [])
        self._skip_empty_lines()
        self._take_text("in")
        self._skip_empty_lines()
        while not self._is_at_end and not self._take_closing("esac"):
            patterns = self._parse_case_patterns()
            body = self._parse_command_list()
            ending = self._take(_CASE_ENDING)
            command.branches.append(tree.CaseBranch(patterns, body, ending[0] if ending else ";;"))
            self._skip_empty_lines()
        return command

    def _parse_case_patterns(self) -> list[tree.ShellWord]:
        """Parses one branch's patterns and their ``)``. Raises ``ValueError`` if that bracket is missing."""
        patterns: list[tree.ShellWord] = []
        self._take_text("(")
        while not patterns or self._take_text("|"):
            self._take(_BLANKS)
            patterns.append(self._parse_word())
            self._take(_BLANKS)
        if not self._take_text(")"):
            raise ValueError(f"line {self._line_number} has a pattern of case that is not read")
        return patterns

    def _parse_bracket_test(self, line: int) -> list[tree.ShellWord]:
        """Parses up to and including ``]]``, and returns the words and operators before it.

        Raises ``ValueError`` if ``]]`` is missing.
        """
        words = []
        self._skip_empty_lines()
        while not self._take_delimiter("]]", "[[", line):
            if operator := self._take(_TEST_OPERATOR):
                words.append(tree.ShellWord(line, operator[0], ()))
            else:
                words.append(self._parse_word())
            if not self._take_text("#"):  # as in the regular expression ^(#|$), where it begins no comment
                self._skip_empty_lines()
        return words

    def _parse_redirections(self, document: list[str]) -> list[str]:
        """Parses the next redirections and returns them as written, except here-strings and here-documents.

        A here-string is appended to ``document`` at once, and a here-document's lines once the line ends.
        """
        written = []
        self._take(_BLANKS)
        while not self._peek(PLACEHOLDER):
            if self._take(_HERE_DOCUMENT):
                self._here_document_ends.append(
                    (re.sub(r"['\"\\]", "", self._parse_word().written), document)
                )
            elif operator := self._take(_REDIRECTION):
                self._take(_BLANKS)
                target = self._parse_word().written
                if operator[0].endswith("<<<"):
                    document.append(target)
                else:
                    written.append(operator[0] + target)
            else:
                break
            self._budget.spend(self._line_number)
            self._take(_BLANKS)
        return written

    def _parse_simple_command(self) -> tree.SimpleCommand:
        """Parses assignments, words and redirections into a command, and appends it to ``simple_commands``."""
        command = tree.SimpleCommand(self._line_number)
        while True:
            command.redirections += self._parse_redirections(command.document)
            if not command.words and (assignment := self._parse_assignment()):
                command.assignments.append(assignment)
            elif (
                command.words
                and command.words[0].written in DECLARATION_BUILTINS
                and (assignment := self._parse_assignment())
            ):
                command.declared.append(assignment)
            elif (word := self._parse_word()).written:
                command.words.append(word)
            else:
                break
        if self.simple_commands:
            self.simple_commands[-1].following = command
        self.simple_commands.append(command)
        return command

    def _parse_assignment(self) -> tree.ShellAssignment | None:
        """Parses ``NAME=value`` or ``NAME=(items)``; returns ``None`` and consumes nothing if neither comes next."""
        if not (head := self._take(_ASSIGNMENT)):
            return None
        name, subscript, plus = head.groups()
        value = self._parse_array_items() if self._take_text("(") else self._parse_word()
        return tree.ShellAssignment(name, value, appends=bool(plus), has_subscript=bool(subscript))

    def _parse_array_items(self) -> list[tree.ShellWord]:
        """Parses an array's items and their ``)``. Raises ``ValueError`` if that bracket is missing."""
        line = self._line_number
        items = []
        self._skip_empty_lines()
        while (item := self._parse_word()).written:
            items.append(item)
            self._skip_empty_lines()
        if not self._take_text(")"):
            raise ValueError(f"the ( of line {line} is not closed")
        return items
