"""Parses a script into its tree.

People import what they have pasted from guides, so Markdown's fences, a stray ``)`` or a missing ``fi`` are passed over.
"""

from __future__ import annotations

import re
from typing import Final

from kvtierd.command_lines.bash import tree
from kvtierd.command_lines.bash.word_syntax import PLACEHOLDER, WordParser
from kvtierd.command_lines.budget import STEPS_PER_COMMAND, ExpansionBudget

DECLARES: Final = frozenset({"export", "local", "declare", "readonly", "typeset"})
_WORD_ENDS: Final = r"(?![^ \t\n;&|<>()])"
# Blanks, continued lines, comments and Markdown's fences.
_BLANKS: Final = re.compile(r"(?>(?:[ \t]+|\\\n|#[^\n]*|(?<![^\n])```\w*(?![^\n]))*)")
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
        simple_commands: All that it has parsed, in the order of the text.
    """

    def __init__(self, text: str, first_line: int, budget: ExpansionBudget) -> None:
        super().__init__(text, first_line, budget)
        self.simple_commands: list[tree.SimpleCommand] = []
        # The last line of each document that begins in the next line, and the list that gets its lines.
        self._here_document_ends: list[tuple[str, list[str]]] = []

    def parse(self) -> tree.CommandList:
        """Raises ``ValueError`` with what is wrong and its line."""
        self._budget.spend(self._line, chars=len(self._text))
        script = self._list()
        while self._take(_CLOSING):
            script.commands += self._list().commands
        return script

    def _skip_commands(self) -> None:
        outer_commands = self.simple_commands
        self.simple_commands = []
        self._list()
        self.simple_commands = outer_commands

    def _skip_empty_lines(self) -> None:
        self._take(_BLANKS)
        while self._take_text("\n"):
            for end, document in self._here_document_ends:
                while (line := self._take(_LINE)) and line[0].strip() != end:
                    document.append(line[0])
            self._here_document_ends.clear()
            self._budget.spend(self._line)
            self._take(_BLANKS)

    def _take_closing(self, keyword: str) -> bool:
        closing = self._peek(_CLOSING)
        return closing is not None and closing[0] == keyword and self._take_text(keyword)

    def _list(self, closing: str = "") -> tree.CommandList:
        """Reads commands up to any closing keyword, and takes that if it is the given one."""
        result = tree.CommandList(self._line, [])
        with self._budget.nested(result.line):
            self._skip_empty_lines()
            while not self._at_end and not self._peek(_CLOSING):
                if not self._take_text(";"):
                    command = self._and_or_list()
                    if self._take_text("&"):
                        command = tree.Subshell(command.line, command, in_background=True)
                    result.commands.append(command)
                self._budget.spend(self._line)
                self._skip_empty_lines()
        self._take_closing(closing)
        return result

    def _and_or_list(self) -> tree.ShellNode:
        first = self._pipeline()
        rest = []
        while operator := self._take(_AND_OR):
            self._skip_empty_lines()
            rest.append((operator[0], self._pipeline()))
        return tree.AndOrList(first.line, first, rest) if rest else first

    def _pipeline(self) -> tree.ShellNode:
        line = self._line
        is_negated = False
        while self._take(_NEGATION):
            is_negated = not is_negated
            self._take(_BLANKS)
        commands = [self._command()]
        while self._take(_PIPE):
            self._skip_empty_lines()
            commands.append(self._command())
        pipeline = tree.ShellPipeline(line, commands) if len(commands) > 1 else commands[0]
        return tree.NegatedCommand(line, pipeline) if is_negated else pipeline

    def _command(self) -> tree.ShellNode:
        commands_before = len(self.simple_commands)
        line = self._line
        self._budget.spend(line, steps=STEPS_PER_COMMAND)
        if function := self._take(_FUNCTION):
            self._skip_empty_lines()
            with self._budget.nested(line):
                body = tree.CommandList(line, [self._command()])
            return tree.FunctionDefinition(line, function[1] or function[2], body)
        command: tree.ShellNode
        if self._sees("(("):
            command = tree.ArithmeticCommand(line, self._arithmetic())
        elif opening := self._take(_OPENING):
            self._take(_BLANKS)
            command = self._compound_command(opening[0], line)
        else:
            return self._simple_command()
        redirections = self._redirections([])
        for inner in self.simple_commands[commands_before:] if redirections else ():
            self._budget.spend(line, steps=len(redirections))
            inner.redirections += redirections
        return command

    def _compound_command(self, keyword: str, line: int) -> tree.ShellNode:
        match keyword:
            case "(":
                return tree.Subshell(line, self._list(")"))
            case "{":
                return self._list("}")
            case "[[":
                return tree.BracketTest(line, self._test_words(line))
            case "if":
                return self._if(line)
            case "case":
                return self._case(line)
            case "while":
                return tree.LoopCommand(line, self._list("do"), self._list("done"))
            case "until":
                return tree.LoopCommand(line, tree.NegatedCommand(line, self._list("do")), self._list("done"))
            case _:
                return self._for(keyword, line)

    def _if(self, line: int) -> tree.IfCommand:
        branches = [(self._list("then"), self._list())]
        while self._take_closing("elif"):
            branches.append((self._list("then"), self._list()))
        self._take_closing("else")
        return tree.IfCommand(line, branches, self._list("fi"))

    def _for(self, keyword: str, line: int) -> tree.LoopCommand:
        condition: tree.ShellNode
        if self._sees("(("):
            condition = tree.ArithmeticCommand(line, self._arithmetic())
        else:
            variable = self._word().written
            items = self._read_loop_items()
            condition = tree.NextLoopItem(line, variable, items if keyword == "for" else [])
        self._skip_empty_lines()
        self._take_text(";")
        self._skip_empty_lines()
        if self._take_text("{"):
            return tree.LoopCommand(line, condition, self._list("}"))
        self._take_closing("do")
        return tree.LoopCommand(line, condition, self._list("done"))

    def _read_loop_items(self) -> list[tree.ShellWord]:
        items = []
        self._skip_empty_lines()
        if self._take_text("in"):
            self._take(_BLANKS)
            while (item := self._word()).written:
                items.append(item)
                self._take(_BLANKS)
        return items

    def _case(self, line: int) -> tree.CaseCommand:
        command = tree.CaseCommand(line, self._word(), [])
        self._skip_empty_lines()
        self._take_text("in")
        self._skip_empty_lines()
        while not self._at_end and not self._take_closing("esac"):
            patterns = self._case_patterns()
            body = self._list()
            ending = self._take(_CASE_ENDING)
            command.branches.append(tree.CaseBranch(patterns, body, ending[0] if ending else ";;"))
            self._skip_empty_lines()
        return command

    def _case_patterns(self) -> list[tree.ShellWord]:
        patterns: list[tree.ShellWord] = []
        self._take_text("(")
        while not patterns or self._take_text("|"):
            self._take(_BLANKS)
            patterns.append(self._word())
            self._take(_BLANKS)
        if not self._take_text(")"):
            raise ValueError(f"line {self._line} has a pattern of case that is not read")
        return patterns

    def _test_words(self, line: int) -> list[tree.ShellWord]:
        words = []
        self._skip_empty_lines()
        while not self._closes("]]", "[[", line):
            if operator := self._take(_TEST_OPERATOR):
                words.append(tree.ShellWord(line, operator[0], ()))
            else:
                words.append(self._word())
            if not self._take_text("#"):  # as in the regular expression ^(#|$), where it begins no comment
                self._skip_empty_lines()
        return words

    def _redirections(self, document: list[str]) -> list[str]:
        """Returns them as they are written. The lines of here-documents are later added to ``document``."""
        written = []
        self._take(_BLANKS)
        while not self._peek(PLACEHOLDER):
            if self._take(_HERE_DOCUMENT):
                self._here_document_ends.append((re.sub(r"['\"\\]", "", self._word().written), document))
            elif operator := self._take(_REDIRECTION):
                self._take(_BLANKS)
                target = self._word().written
                if operator[0].endswith("<<<"):
                    document.append(target)
                else:
                    written.append(operator[0] + target)
            else:
                break
            self._budget.spend(self._line)
            self._take(_BLANKS)
        return written

    def _simple_command(self) -> tree.SimpleCommand:
        command = tree.SimpleCommand(self._line)
        while True:
            command.redirections += self._redirections(command.document)
            if not command.words and (assignment := self._assignment()):
                command.assignments.append(assignment)
            elif (
                command.words and command.words[0].written in DECLARES and (assignment := self._assignment())
            ):
                command.declared.append(assignment)
            elif (word := self._word()).written:
                command.words.append(word)
            else:
                break
        if self.simple_commands:
            self.simple_commands[-1].following = command
        self.simple_commands.append(command)
        return command

    def _assignment(self) -> tree.ShellAssignment | None:
        if not (head := self._take(_ASSIGNMENT)):
            return None
        name, subscript, plus = head.groups()
        value = self._array_items() if self._take_text("(") else self._word()
        return tree.ShellAssignment(name, value, appends=bool(plus), has_subscript=bool(subscript))

    def _array_items(self) -> list[tree.ShellWord]:
        line = self._line
        items = []
        self._skip_empty_lines()
        while (item := self._word()).written:
            items.append(item)
            self._skip_empty_lines()
        if not self._take_text(")"):
            raise ValueError(f"the ( of line {line} is not closed")
        return items
