"""Calculates with whole numbers as ``$((...))`` does."""

import ast
import operator
import re
from collections.abc import Callable, Mapping
from typing import Final

from kvtierd.command_lines.unknown_parts import as_written, first_mark
from kvtierd.tools.shell.bash.state import ShellState

_MAX_CHARS: Final = 200
_NAME: Final = re.compile(r"\b[A-Za-z_]\w*")
# a = 1, a[0] += 1, a++, --a
_ASSIGNED: Final = re.compile(
    r"\b([A-Za-z_]\w*+)(?:\[[^][]*\])?\s*+(?:(?:[-+*/%&|^]|<<|>>)?=(?!=)|\+\+|--)|(?:\+\+|--)\s*+([A-Za-z_]\w*)"
)


def _divide(dividend: int, divisor: int) -> int:
    """Returns the quotient rounded towards zero, as in bash and unlike Python."""
    quotient = abs(dividend) // abs(divisor)
    return quotient if (dividend < 0) == (divisor < 0) else -quotient


_OPERATORS: Final[Mapping[type, Callable[[int, int], int]]] = {
    ast.Add: operator.add,
    ast.Sub: operator.sub,
    ast.Mult: operator.mul,
    ast.Div: _divide,
    ast.Mod: lambda dividend, divisor: dividend - divisor * _divide(dividend, divisor),
    ast.Eq: operator.eq,
    ast.NotEq: operator.ne,
    ast.Lt: operator.lt,
    ast.LtE: operator.le,
    ast.Gt: operator.gt,
    ast.GtE: operator.ge,
}


def assigned_names(expression: str) -> list[str]:
    """Returns the names of the variables that the expression assigns, increments or decrements."""
    return [before or after for before, after in _ASSIGNED.findall(as_written(expression))]


def evaluate_arithmetic(expression: str, state: ShellState) -> str | None:
    """Returns the result as text, or the mark of an unknown part; ``None`` if it is unknown for another reason.

    Only ``+ - * / %`` and comparisons are calculated. An assignment, an unset variable or a division by zero gives
    ``None``.
    """
    if mark := first_mark(expression):
        return mark
    if len(expression) > _MAX_CHARS or assigned_names(expression):
        return None
    # A variable without a value leaves "()", which is no number.
    numbers = _NAME.sub(
        lambda name: f"({first_mark(state.get_text(name[0])) or state.get_text(name[0])[:_MAX_CHARS]})",
        expression,
    )
    if len(numbers) > _MAX_CHARS or not re.fullmatch(r"[-+*/%()<>=!0-9 \t\n]+", numbers):
        return first_mark(numbers) or None
    try:
        return str(_evaluate_node(ast.parse(numbers, mode="eval").body))
    except SyntaxError, ValueError, KeyError, ZeroDivisionError:
        return None


def _evaluate_node(node: ast.expr) -> int:
    """Returns the value of an integer expression; a comparison gives 0 or 1.

    Raises ``ValueError`` for unsupported syntax or overflow, ``KeyError`` for an unsupported binary operator, and
    ``ZeroDivisionError``.
    """
    match node:
        case ast.Constant(int(number)):
            result = number
        case ast.UnaryOp(ast.USub(), operand):
            result = -_evaluate_node(operand)
        case ast.BinOp(left, operation, right):
            result = _OPERATORS[type(operation)](_evaluate_node(left), _evaluate_node(right))
        case ast.Compare(left, [comparison], [right]):
            result = int(_OPERATORS[type(comparison)](_evaluate_node(left), _evaluate_node(right)))
        case _:
            raise ValueError("the expression is not simple arithmetic")
    if abs(result) >= 2**63:
        raise ValueError("the number overflows in a shell")
    return result
