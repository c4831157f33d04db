"""Diagnoses an ended run from its exit status and last output: cause, whether a retry can help, and remedy. Pure.

The cause is a fatal pattern of the driver, else the first error of an announced crash, the newest error or the last line.
After a failed start, fatal patterns are searched for in the last ``START_LINES``. A unit that has been ready has
survived its older lines, so only its last ``RECENT_LINES`` are searched. A failed start also names MemCache's first error.
"""

import re
import signal
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from kvtierd.base.wording import unit_name
from kvtierd.memcache.start_errors import FirstMemcacheError, find_start_error, parse_start_error
from kvtierd.plan.docker import container_of
from kvtierd.plan.model import UnitSpec
from kvtierd.units.backend import ProcessExit
from kvtierd.units.crash.tracebacks import REFERS_BACK, ErrorReaders, ErrorRole
from kvtierd.units.output.lines import (
    COLOUR,
    LOG_PREFIX,
    MAX_CAUSE_CHARS,
    is_routine,
    parse_output_line,
    shorten_line,
)
from kvtierd.units.output.progress import informative_line

START_LINES: Final = 1000  # searched after a failed start: each worker adds a traceback after the cause
CRASH_LINES: Final = 100  # searched for an exception when the run had been ready
RECENT_LINES: Final = 20

_EXIT_USAGE: Final = 2  # argparse
_EXIT_CANNOT_ENTER_NAMESPACE: Final = 77  # EXIT_CANNOT_ENTER in emulator/launch.py
_EXIT_CONTAINER_FATAL: Final = 78  # EXIT_FATAL in engines/docker_run.py
_EXIT_NOT_EXECUTABLE: Final = 126  # a shell
_EXIT_COMMAND_NOT_FOUND: Final = 127  # a shell

_ERROR: Final = re.compile(r"\w(Error|Exception): |\b(error|fatal): |\[Errno \d+\]|^kvtierd[- ]\w+: ")
_COMPLAINT: Final = re.compile(r"\b(error|fatal|failed|cannot|denied|not found|already)\b", re.IGNORECASE)
# The first word that tells a line's level counts: the text behind it may name any other.
_LEVEL: Final = re.compile(
    r"(?P<harmless>\b(TRACE|DEBUG|INFO|WARN|WARNING)\b|Warning: |ERROR: ld\.so: .*: ignored)|\bERROR\b|[Ee]rror: "
)
_CHILD_DIED: Final = re.compile(r"\(PID: (?P<pid>\d+)\) died with exit code")
_BAD_OPTION: Final = re.compile(r"error: (argument |unrecognized arguments|the following arguments)")
# No remedy follows from a quoted statement or from an exception that was handled.
_BACKGROUND: Final = re.compile(r" at `[^`]*` \([^)]*\)|; raised after .*")
_REMEDIES: Final = (
    (_BAD_OPTION, "correct its options in the settings and run kvtierctl reload"),
    (
        re.compile(r"max seq len|context_length|must be divisible by"),
        "change the option that the engine names, under [engine.args], and run kvtierctl reload",
    ),
    (
        re.compile(r"cannot (run|execute) |: (command )?not found"),
        "install the program, or correct its path in the settings and run kvtierctl reload",
    ),
    (
        re.compile(r"No module named|cannot open shared object|no usable memcache_hybrid"),
        "install what is missing in the environment that it runs in",
    ),
    (
        re.compile(r"already running|mmc_meta_service\.lock"),
        "stop any other MetaService on this host and remove /tmp/mmc_meta_service.lock",
    ),
)


class Diagnosis(NamedTuple):
    """Why a run has ended.

    ``cause`` is a line of the output, or "" when no line says anything. ``fatal``: a retry cannot help.
    """

    cause: str
    fatal: bool


def diagnose(
    spec: UnitSpec,
    end: ProcessExit,
    output: Sequence[str],
    *,
    during_start: bool,
    crash: str = "",
    may_quote_clients: bool = False,
) -> Diagnosis:
    """Returns the cause of a run's end and whether a retry is useless, from exit status and output.

    A retry is useless after a fatal pattern, a fatal exit code, or a permanent launch error during the start. A kill
    from outside has no cause, unless a fatal pattern matches.

    Args:
        during_start: The run was never ready.
        crash: The first error of the crash, if the engine has announced one. SGLang kills itself after a crash,
            so SIGKILL or SIGTERM then does not count as a kill from outside.
        may_quote_clients: A client may have written any line, so no line rules out another try. A lasting fault shows
            again in the next start.
    """
    fatal_patterns = () if may_quote_clients else spec.restart.fatal_patterns
    diagnosis = _diagnose_end(spec, end, output, fatal_patterns, during_start=during_start, crash=crash)
    # Without a cause the run was ended from outside, and had survived its errors.
    if not during_start or may_quote_clients or not diagnosis.cause:
        return diagnosis
    error = find_start_error(COLOUR.sub("", line) for line in output[-START_LINES:])
    if error is None:
        return diagnosis
    return diagnosis._replace(cause=_with_start_error(spec, diagnosis, error))


def _with_start_error(spec: UnitSpec, diagnosis: Diagnosis, error: FirstMemcacheError) -> str:
    """Returns the cause with MemCache's first error, which replaces a line that only follows from it."""
    is_from_memcache = parse_start_error(diagnosis.cause) is not None
    # An engine may have survived MemCache's error and failed for another reason.
    is_explained = spec.kind != "engine" and bool(error.cause)
    if (is_from_memcache or is_explained) and not diagnosis.fatal:
        return error.describe()
    if error.line in diagnosis.cause:
        return "; ".join(filter(None, (diagnosis.cause, error.cause, error.remedy)))
    return f"{diagnosis.cause.rstrip('.')}; {error.describe()}"


def _diagnose_end(
    spec: UnitSpec,
    end: ProcessExit,
    output: Sequence[str],
    fatal_patterns: Sequence[str],
    *,
    during_start: bool,
    crash: str,
) -> Diagnosis:
    """Returns the diagnosis from fatal patterns, crash, output and exit status, without MemCache's first error."""
    if during_start and crash and any(pattern in crash for pattern in fatal_patterns):
        return Diagnosis(crash, fatal=True)

    output = output[-(START_LINES if during_start else CRASH_LINES) :]
    lines = _normalise_lines(output)
    killed_from_outside = end.signal in {signal.SIGKILL, signal.SIGTERM} and not end.requested and not crash
    start_failed = during_start and not killed_from_outside
    searched = lines if start_failed else lines[-RECENT_LINES:]
    fatal_line = _find_newest_fatal_line(
        fatal_patterns, _drop_survived_lines(searched) if crash else searched
    )
    if fatal_line is not None:
        return Diagnosis(fatal_line, fatal=True)
    if killed_from_outside:  # the output does not show the cause
        return Diagnosis("", fatal=False)

    cause = crash or _newest_error(_extract_clues(output, lines))
    if end.requested:
        return Diagnosis(cause, fatal=False)
    if not cause:
        cause = _guess_cause(lines[-RECENT_LINES:])
    fatal = end.code in spec.restart.fatal_exit_codes or (
        during_start and _is_launch_failure(spec, end, cause)
    )
    return Diagnosis(cause, fatal)


def choose_remedy(spec: UnitSpec, reason: str, hint: str = "") -> str:
    """Returns a failed unit's remedy: the error's own ``hint``, else the first known one that fits ``reason``."""
    if hint:
        return hint[:1].lower() + hint[1:].rstrip(".")
    own_words = _BACKGROUND.sub("", reason)
    for pattern, remedy in _REMEDIES:
        if pattern.search(own_words):
            return remedy
    return f"fix the cause (kvtierctl logs {unit_name(spec.id)})"


def _is_launch_failure(spec: UnitSpec, end: ProcessExit, cause: str) -> bool:
    """Returns whether the exit status is a permanent error of a shell, argparse or kvtierd's launchers.

    These statuses mean the same for every driver.
    """
    if end.code == _EXIT_USAGE:
        return _BAD_OPTION.search(cause) is not None
    if end.code == _EXIT_CANNOT_ENTER_NAMESPACE:
        return spec.namespace is not None
    if end.code == _EXIT_CONTAINER_FATAL:
        return container_of(spec.argv) is not None
    return end.code in {_EXIT_NOT_EXECUTABLE, _EXIT_COMMAND_NOT_FOUND}


def _is_serious(line: str) -> bool:
    """Returns whether the line's log level is an error or is missing."""
    level = _LEVEL.search(line)
    return level is None or not level["harmless"]


def _normalise_lines(output: Sequence[str]) -> list[str]:
    """Returns the lines without colours, and with field and message appended to each pydantic error heading."""
    lines = [COLOUR.sub("", line) for line in output]
    for index, line in enumerate(lines):
        if re.search(r"validation errors? for \w+$", line):
            lines[index] = _join_validation_error(line, lines[index + 1 : index + 3])
    return lines


def _join_validation_error(heading: str, lines_below: Sequence[str]) -> str:
    """Joins an error of pydantic into one line.

    These lines become ``1 validation error for Config: port: Field required``::

        1 validation error for Config
        port
          Field required [type=missing, input_value={}, input_type=dict]
    """
    parts = [heading]
    for line in lines_below:
        detail, _, _ = LOG_PREFIX.sub("", line).partition(" [type=")
        detail = detail.strip()
        is_link_to_manual = detail.startswith("For further")
        if not is_link_to_manual:
            parts.append(detail)
    return ": ".join(parts)


def _drop_survived_lines(lines: Sequence[str]) -> list[str]:
    """Returns only the lines after which the same process has logged nothing routine.

    A process survives some errors: an optional module may fail to load, for example.
    """
    survivors = set()
    kept = []
    for line in reversed(lines):
        process = parse_output_line(line).process
        if is_routine(line):
            survivors.add(process)
        elif process not in survivors:
            kept.append(line)
    return kept[::-1]


class _Clue(NamedTuple):
    """What a line of the output says about an error; ``text`` is "" if it says nothing."""

    line: str
    text: str
    role: ErrorRole


def _extract_clues(output: Sequence[str], normalised_lines: Sequence[str]) -> Iterator[_Clue]:
    """Yields a clue for each line of the output, newest first. Both sequences must have the same length."""
    readers = ErrorReaders()
    errors = [readers.reader_for(line.process).read(line) for line in map(parse_output_line, output)]
    for line, error in zip(reversed(normalised_lines), reversed(errors), strict=True):
        if error is None:
            yield _Clue(line, _find_newest_match(_ERROR, [line]), ErrorRole.EXCEPTION)
        elif error.role is ErrorRole.NOISE:
            yield _Clue(line, _find_newest_match(_ERROR, [line]), error.role)
        else:
            yield _Clue(line, error.cann.annotate(error.describe()), error.role)


def _newest_error(clues: Iterator[_Clue]) -> str:
    """Returns the text of the newest exception or abort, as the cause of an unannounced end; "" if none.

    An error that only follows from another is the last choice.
    """
    abort = ""
    last_choice = ""
    for clue in clues:
        if (abort or last_choice) and is_routine(clue.line):  # what came before has been survived
            break
        if clue.role is ErrorRole.ABORT:
            abort = clue.text
        elif clue.role is not ErrorRole.EXCEPTION:
            last_choice = last_choice or clue.text
        elif clue.text:
            error = _error_of_dead_child(clue.text, clues) or clue.text
            # Native libraries often abort while Python exits after an exception.
            return f"{abort}; before that: {error}" if abort else error
    return abort or last_choice


def _error_of_dead_child(error: str, earlier: Iterator[_Clue]) -> str:
    """Returns the child's own error if ``error`` only says that a child has died; else "".

    Consumes ``earlier``. The parent may notice the death minutes later.
    """
    if died := _CHILD_DIED.search(error):
        for clue in earlier:
            is_of_child = parse_output_line(clue.line).process.endswith(f" pid={died['pid']})")
            if is_of_child and is_routine(clue.line):
                break
            if is_of_child and clue.text and clue.role is not ErrorRole.NOISE:
                return clue.text
    return ""


def _guess_cause(recent_lines: Sequence[str]) -> str:
    """Returns the newest line with a word such as "failed", else the last informative line, else ""."""
    complaint = _find_newest_match(_COMPLAINT, recent_lines)
    if complaint:
        return complaint
    last_line = informative_line(recent_lines)
    return f"last output: {last_line}" if last_line else ""


def _find_newest_fatal_line(fatal_patterns: Sequence[str], lines: Sequence[str]) -> str | None:
    """Returns an excerpt of the newest serious line that contains a fatal pattern, or ``None``."""
    for line in filter(_is_serious, reversed(lines)):
        for pattern in fatal_patterns:
            if pattern in line:
                return _excerpt(line, pattern)
    return None


def _find_newest_match(pattern: re.Pattern[str], lines: Sequence[str]) -> str:
    """Returns an excerpt of the newest serious line that matches and does not just refer back, or ""."""
    for line in filter(_is_serious, reversed(lines)):
        match = pattern.search(line)
        if match and not REFERS_BACK.search(line):
            return _excerpt(line, match[0])
    return ""


def _excerpt(line: str, match: str) -> str:
    """Returns the line without the logger's prefix; of a long line, the part around ``match``."""
    text = LOG_PREFIX.sub("", line).strip()
    start = max(0, text.find(match) - MAX_CAUSE_CHARS // 3) if len(text) > MAX_CAUSE_CHARS else 0
    return shorten_line(text[start:])
