"""Finds the error that began an engine's crash, line by line and in bounded memory. Pure.

A crash writes many errors: each worker, the scheduler and every open request adds a traceback. An engine also logs errors
that it survives, such as a bad request. An error is therefore kept until its process logs something routine again, and
counts only once the engine's driver has seen the *sign*, a line that announces the end. An error that the engine has
probably survived is named only for want of a better one, after the words "before that".
"""

from typing import Final, NamedTuple

from kvtierd.units.crash.cann_report import CannReport
from kvtierd.units.crash.tracebacks import (
    CANN_LINES,
    MAX_PROCESSES,
    REFERS_BACK,
    TRACEBACK,
    ErrorReaders,
    ErrorRole,
    LoggedError,
    SourceFrame,
)
from kvtierd.units.output.client_text import without_request
from kvtierd.units.output.lines import OutputLine, is_routine, parse_output_line, shorten_line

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


class FirstErrorFinder:
    """Reads the output of one run of an engine, and keeps the errors that may have begun a crash."""

    def __init__(self) -> None:
        self._readers = ErrorReaders()
        self._suspects: dict[tuple[str, ErrorRole], _Suspect] = {}  # by process and role, oldest first
        self._doubtful: LoggedError | None = None
        self._cann = CannReport()  # its lines that belong to no error
        self._routine_lines = 0
        self._forget_at_routine_line = 0
        self._lines_after_error = 0
        self._sign: _FatalSign | None = None

    def read(self, line: str, fatal: str | None) -> None:
        """Updates the suspected errors from the next line; does nothing once ``is_complete``.

        ``fatal`` is the fatal sign that the driver found in the line. The first sign makes ``crash`` available.
        """
        if self.is_complete:
            return
        if self._sign and self._oldest_suspect(ErrorRole.EXCEPTION, ErrorRole.ABORT):
            self._lines_after_error += 1
        if fatal is None and is_routine(line):
            if not self._sign and (self._suspects or self._cann):
                self._record_routine_line(parse_output_line(line).process)
            return
        parts = parse_output_line(without_request(line))
        if fatal and not self._sign:
            self._set_doubtful_aside(parts.process)
            follows_error = self._oldest_suspect(ErrorRole.EXCEPTION, ErrorRole.ABORT) is not None
            self._sign = _FatalSign(fatal, parts.process, follows_error=follows_error)
        reader = self._readers.reader_for(parts.process)
        error = reader.read(parts)
        if self._sign:
            self._sign.read(parts, reader.frame, error)
        if error and error.role is not ErrorRole.NOISE:
            self._add_suspect(parts.process, error)
        elif self._lines_after_error <= CANN_LINES and self._cann.read_line(parts.text):
            self._forget_at_routine_line = self._routine_lines + NEAR_LINES

    @property
    def is_complete(self) -> bool:
        """Whether further lines change nothing."""
        return self._lines_after_error > CHAIN_LINES

    @property
    def crash(self) -> Crash | None:
        """The crash's cause as far as known; ``None`` while the engine has not announced its end."""
        if not self._sign:
            return None
        if error := self._oldest_suspect(ErrorRole.EXCEPTION, ErrorRole.ABORT):
            parts = [self._sign.describe()] if self._sign.precedes_all_errors else []
            parts.append(error.cann.merge(self._cann).annotate(error.describe()))
        else:
            parts = self._describe_weak_evidence(self._sign)
        errors = (self._doubtful, *(suspect.error for suspect in self._suspects.values()))
        of_device = bool(self._cann) or any(error.cann for error in errors if error)
        return Crash("; ".join(filter(None, parts)), of_device)

    def _describe_weak_evidence(self, sign: _FatalSign) -> list[str]:
        """Returns texts for a crash without a sure cause: CANN's report, the sign, a consequence, a doubtful error."""
        parts = [self._cann.annotate(""), sign.describe()]
        consequence = self._oldest_suspect(ErrorRole.CONSEQUENCE)
        if consequence and sign.text in consequence.message:
            parts.pop()
        if consequence:
            parts.append(consequence.cann.annotate(consequence.describe()))
        if self._doubtful:
            parts.append(f"before that: {self._doubtful.cann.annotate(self._doubtful.describe())}")
        return parts

    def _oldest_suspect(self, *roles: ErrorRole) -> LoggedError | None:
        """Returns the oldest suspected error that has one of these roles, or ``None``."""
        return next((error for error, _ in self._suspects.values() if error.role in roles), None)

    def _add_suspect(self, process: str, error: LoggedError) -> None:
        """Stores the error as the suspect of its process and role, up to ``MAX_PROCESSES`` suspects.

        An earlier suspect of another chain stays if the end has been announced, or the new error is an abort or has the
        same log header.
        """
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

    def _record_routine_line(self, process: str) -> None:
        """Drops the suspects of a process that logged a routine line, and all suspects after ``NEAR_LINES`` such lines.

        The process's abort stays, because the line must then be another process's.
        """
        for role in (ErrorRole.EXCEPTION, ErrorRole.CONSEQUENCE):
            if self._suspects.pop((process, role), None):
                self._readers.reader_for(process).end_error()
        self._routine_lines += 1
        if self._routine_lines > self._forget_at_routine_line:
            self._suspects.clear()
            self._readers = ErrorReaders()
            self._cann = CannReport()

    def _set_doubtful_aside(self, announcer: str) -> None:
        """Removes the suspects that were probably survived, and keeps the last such exception as ``_doubtful``.

        The process that announces the end has lived to do so, and the API server survives its requests' errors.
        """
        for (process, role), suspect in list(self._suspects.items()):
            has_survived = process == announcer or process.lower().startswith("(apiserver")
            is_old = self._routine_lines - suspect.routine_lines_before > DOUBT_LINES
            if role is not ErrorRole.ABORT and (has_survived or is_old):
                del self._suspects[process, role]
                if role is ErrorRole.EXCEPTION:
                    self._doubtful = suspect.error


class _FatalSign:
    """The line that has announced the end, and the traceback below it, if it is the heading of one."""

    def __init__(self, text: str, process: str, *, follows_error: bool) -> None:
        self.text = shorten_line(text.removesuffix(TRACEBACK)).rstrip(".: ") or text
        self._process = process
        self._follows_error = follows_error
        self._is_heading = False
        self._lines = 0  # of its process, with its own
        self._frame: SourceFrame | None = None
        self._traceback_has_ended = False

    @property
    def precedes_all_errors(self) -> bool:
        """Whether the sign reports something that came before every error, such as a killed worker."""
        return not (self._follows_error or self._is_heading or REFERS_BACK.search(self.text))

    def read(self, line: OutputLine, frame: SourceFrame | None, error: LoggedError | None) -> None:
        """Tracks whether a traceback follows the sign, and that traceback's innermost frame.

        Takes the sign's own line and all later lines, with the frame and error that the process's reader has found.
        """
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
        """Returns the sign's text, with the innermost frame of a traceback that breaks off or ends unrecognised."""
        return f"{self.text} {self._frame.describe()}" if self._frame else self.text
