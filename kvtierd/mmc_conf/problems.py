"""The validator's result type, and its interface for looking up paths."""

from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass
from typing import Any, Literal

from kvtierd.errors import ConfError

Severity = Literal["error", "warning"]


@dataclass(frozen=True, slots=True)
class ConfProblem:
    """One thing that is wrong in a configuration file.

    Attributes:
        line: Where it is, counted from 1; None when it is about what the file does not say.
        key: The key as the file has it, or the key that is missing.
        code: Stable, for scripts: "inline-comment", "unknown-key", ...
        message: What is wrong and what MemCache does with it.
        hint: How to fix it.
        severity: "error": MemCache refuses it, or misreads it. "warning": it works,
            but not as well or as safely as it could.
        column: For JSON, counted from 1.
        replacement: The corrected line that the hint shows; empty: the line is to be removed.
    """

    line: int | None
    key: str | None
    code: str
    message: str
    hint: str
    severity: Severity = "error"
    column: int | None = None
    replacement: str | None = None

    def as_dict(self) -> dict[str, Any]:
        """Returns the documented JSON fields: line, column, key, code, message, hint and severity."""
        names = ("line", "column", "key", "code", "message", "hint", "severity")
        return {name: getattr(self, name) for name in names}


@dataclass(frozen=True, slots=True)
class PathInfo:
    """What is at a path. ``symlink_target`` is set when the path itself is a symbolic link."""

    exists: bool
    symlink_target: str | None = None


PathLookup = Callable[[str], PathInfo]
"""How the pure checker asks about the file system; the caller decides what it may see."""


def sort_problems(problems: Iterable[ConfProblem]) -> tuple[ConfProblem, ...]:
    """Returns the problems by line and column, without duplicates; those without a line come last."""
    unique = dict.fromkeys(problems)
    return tuple(sorted(unique, key=lambda p: (p.line is None, p.line or 0, p.column or 0)))


def raise_first_error(what: str, problems: Iterable[ConfProblem], fatal_codes: Collection[str]) -> None:
    """Raises ``ConfError`` for the first error in the generated text ``what``, or warning with a fatal code."""
    for problem in problems:
        if problem.severity == "error" or problem.code in fatal_codes:
            where = f"{problem.key}: " if problem.key and problem.key not in problem.message else ""
            raise ConfError(
                f"{what}: {where}{problem.message}", hint=problem.hint, code=f"conf.{problem.code}"
            )


def check_conf_path(path: str, path_info: PathLookup) -> tuple[ConfProblem, ...]:
    """Returns an error if the path is a symbolic link, which MemCache refuses for a conf file; else empty.

    Kubernetes' ``..data`` and ``/etc/alternatives`` make such links.
    """
    info = path_info(path)
    if info.symlink_target is None:
        return ()
    return (
        ConfProblem(
            line=None,
            key=None,
            code="symlink",
            message=f"{path} is a symbolic link to {info.symlink_target}; MemCache refuses to read it",
            hint="name the real file, or copy it to one",
        ),
    )
