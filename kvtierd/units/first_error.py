"""Finds the error that began an engine's crash, line by line and in bounded memory. Pure.

A crash writes many errors: each worker, the scheduler and every open request adds a traceback. An engine also logs errors
that it survives, such as a bad request. An error is therefore kept until its process logs something routine again, and
counts only once the engine's driver has seen the *sign*, a line that announces the end. An error that the engine has
probably survived is named only for want of a better one, after the words "before that".
"""

from __future__ import annotations

from typing import Final, NamedTuple

from kvtierd.units.cann_report import CannReport
from kvtierd.units.client_text import without_request
from kvtierd.units.output_lines import OutputLine, is_routine, shortened, split_line
from kvtierd.units.tracebacks import (
    CANN_LINES,
    MAX_PROCESSES,
    REFERS_BACK,
    TRACEBACK,
    ErrorReaders,
    ErrorRole,
    LoggedError,
    SourceFrame,
)

# Routine lines of other processes, after which an error has probably been survived, and after which it is forgotten.
DOUBT_LINES: Final = 20
NEAR_LINES: Final = 200
# After the first error, its chain may go on between the tracebacks of all other ranks.
CHAIN_LINES: Final = 5000


class Crash(NamedTuple):
    """Why an engine has crashed. ``of_device``: CANN has reported an error of a card or link."""

    cause: str
    of_device: bool = False


class _Suspect(NamedTuple):
    error: LoggedError
    routine_lines_before: int


class FirstError:
    """Reads the output of one run of an engine."""

    def __init__(self) -> None:
        self._readers = ErrorReaders()
        self._suspects: dict[tuple[str, ErrorRole], _Suspect] = {}  # by process and role, oldest first
        self._doubtful: LoggedError | None = None
        self._cann = CannReport()  # its lines that belong to no error
        self._routine_lines = 0
        self._forget_at_routine_line = 0
        self._lines_after_error = 0
        self._sign: _Sign | None = None

    def read(self, line: str, fatal: str | None) -> None:
        """Takes the next line. ``fatal`` is what the engine's driver has found in it."""
        if self.is_complete:
            return
        if self._sign and self._first(ErrorRole.EXCEPTION, ErrorRole.ABORT):
            self._lines_after_error += 1
        if fatal is None and is_routine(line):
            if not self._sign and (self._suspects or self._cann):
                self._forget(split_line(line).process)
            return
        parts = split_line(without_request(line))
        if fatal and not self._sign:
            self._set_doubtful_aside(parts.process)
            follows_error = self._first(ErrorRole.EXCEPTION, ErrorRole.ABORT) is not None
            self._sign = _Sign(fatal, parts.process, follows_error=follows_error)
        reader = self._readers.of(parts.process)
        error = reader.read(parts)
        if self._sign:
            self._sign.read(parts, reader.frame, error)
        if error and error.role is not ErrorRole.NOISE:
            self._suspect(parts.process, error)
        elif self._lines_after_error <= CANN_LINES and self._cann.read(parts.text):
            self._forget_at_routine_line = self._routine_lines + NEAR_LINES

    @property
    def is_complete(self) -> bool:
        """Whether further lines change nothing."""
        return self._lines_after_error > CHAIN_LINES

    @property
    def crash(self) -> Crash | None:
        """What is known so far; ``None`` while the engine has not announced its end."""
        if not self._sign:
            return None
        if error := self._first(ErrorRole.EXCEPTION, ErrorRole.ABORT):
            parts = [self._sign.describe()] if self._sign.is_first_news else []
            parts.append(error.cann.completed_by(self._cann).added_to(error.describe()))
        else:
            parts = self._hints(self._sign)
        errors = (self._doubtful, *(suspect.error for suspect in self._suspects.values()))
        of_device = bool(self._cann) or any(error.cann for error in errors if error)
        return Crash("; ".join(filter(None, parts)), of_device)

    def _hints(self, sign: _Sign) -> list[str]:
        """What can be said without an error that is surely the cause."""
        parts = [self._cann.added_to(""), sign.describe()]
        consequence = self._first(ErrorRole.CONSEQUENCE)
        if consequence and sign.text in consequence.message:
            parts.pop()
        if consequence:
            parts.append(consequence.cann.added_to(consequence.describe()))
        if self._doubtful:
            parts.append(f"before that: {self._doubtful.cann.added_to(self._doubtful.describe())}")
        return parts

    def _first(self, *roles: ErrorRole) -> LoggedError | None:
        return next((error for error, _ in self._suspects.values() if error.role in roles), None)

    def _suspect(self, process: str, error: LoggedError) -> None:
        key = (process, error.role)
        if key in self._suspects:
            earlier = self._suspects[key].error
            is_same_chain = (error.origin or error) is (earlier.origin or earlier)
            # A worker whose step has failed fails the next one too, within the same second.
            is_same_moment = bool(error.header) and error.header == earlier.header
            if not is_same_chain:
                if self._sign or is_same_moment or error.role is ErrorRole.ABORT:
                    return
                del self._suspects[key]  # it has survived the earlier one
        elif len(self._suspects) >= MAX_PROCESSES:
            return
        self._suspects[key] = _Suspect(error, self._routine_lines)
        self._forget_at_routine_line = self._routine_lines + NEAR_LINES

    def _forget(self, process: str) -> None:
        """The process has logged a routine line. An abort stays, because that line must be another's."""
        for role in (ErrorRole.EXCEPTION, ErrorRole.CONSEQUENCE):
            if self._suspects.pop((process, role), None):
                self._readers.of(process).end_error()
        self._routine_lines += 1
        if self._routine_lines > self._forget_at_routine_line:
            self._suspects.clear()
            self._readers = ErrorReaders()
            self._cann = CannReport()

    def _set_doubtful_aside(self, announcer: str) -> None:
        """The process that announces the end has lived to do so, and the API server survives its requests' errors."""
        for (process, role), suspect in list(self._suspects.items()):
            has_survived = process == announcer or process.lower().startswith("(apiserver")
            is_old = self._routine_lines - suspect.routine_lines_before > DOUBT_LINES
            if role is not ErrorRole.ABORT and (has_survived or is_old):
                del self._suspects[process, role]
                if role is ErrorRole.EXCEPTION:
                    self._doubtful = suspect.error


class _Sign:
    """The line that has announced the end, and the traceback below it, if it is the heading of one."""

    def __init__(self, text: str, process: str, *, follows_error: bool) -> None:
        self.text = shortened(text.removesuffix(TRACEBACK)).rstrip(".: ") or text
        self._process = process
        self._follows_error = follows_error
        self._is_heading = False
        self._lines = 0  # of its process, with its own
        self._frame: SourceFrame | None = None
        self._traceback_has_ended = False

    @property
    def is_first_news(self) -> bool:
        """Whether it tells of something that came before every error, such as a worker that was killed."""
        return not (self._follows_error or self._is_heading or REFERS_BACK.search(self.text))

    def read(self, line: OutputLine, frame: SourceFrame | None, error: LoggedError | None) -> None:
        """Takes its own line and all further ones, with what the reader of the line's process has made of it."""
        if line.process != self._process or self._traceback_has_ended:
            return
        self._lines += 1
        begins_traceback = line.text == TRACEBACK or (self._lines == 1 and "Traceback" in line.text)
        if self._lines <= 2 and (begins_traceback or error):
            self._is_heading = True
        if error:
            self._frame = None
            self._traceback_has_ended = True
        elif self._frame and begins_traceback:
            self._traceback_has_ended = True
        elif self._is_heading and frame:
            self._frame = frame

    def describe(self) -> str:
        """Its text, with the innermost frame of a traceback that breaks off or ends in an unknown form."""
        return f"{self.text} {self._frame.describe()}" if self._frame else self.text
