"""Reads Python's exceptions and native aborts from output in which the lines of many processes are mixed. Pure.

Memory is bounded, and the work for a line depends only on its length.
"""

import dataclasses
import enum
import re
from typing import Final

from kvtierd.units.crash.cann_report import CannReport
from kvtierd.units.output.lines import OutputLine, shorten_line

MAX_PROCESSES: Final = 256
CANN_LINES: Final = 100  # after an error, in which CANN may still explain it
MAX_GAP_LINES: Final = 20  # foreign lines after which a traceback is taken to have broken off
MAX_STATEMENT_CHARS: Final = 200
MAX_ORIGIN_CHARS: Final = 500
FEW_WORDS: Final = 6  # such as "ValueError: not supported", which means little without its place

TRACEBACK: Final = "Traceback (most recent call last):"
REFERS_BACK: Final = re.compile(
    r"\b[Ss]ee .{0,30}(above|root cause)|in the lines above|most recent call last"
    r"|^RuntimeError: (cancelled|Executor failed\.)$"
)
_CHAINED: Final = ("During handling of the above exception", "The above exception was the direct cause")
_IGNORED_BY_PYTHON: Final = ("Exception ignored ", "--- Logging error ---")
_HARMLESS_LEVELS: Final = frozenset({"DEBUG", "INFO", "WARNING"})
_FRAME: Final = re.compile(
    r'File "(?P<path>[^"]{1,500})", line (?P<line>\d{1,9})(?:,? in (?P<function>\S{1,100}))?'
)
_EXCEPTION: Final = re.compile(r"[\w.]*(Error|Exception): \S")
# Below a frame, any name of a class will do: "AssertionError", "queue.Empty", "socket.gaierror: ...".
_CLASS: Final = re.compile(r"([A-Za-z_]\w*\.[\w.<>]*\w|[A-Z]+[a-z]+[A-Z]\w*|[A-Z]*(Error|Exception))(: |:?$)")
_NATIVE: Final = re.compile(
    r"terminate called after |what\(\): |Fatal Python error: |LLVM ERROR: |!+ Segfault encountered"
    r"|\S+: \S+:\d+: .{1,500}: Assertion `"
)
_STOPPED: Final = re.compile(r"[\w.]*(KeyboardInterrupt|SystemExit|GeneratorExit|CancelledError)\b")
_MISSES_ANOTHER_PROCESS: Final = re.compile(
    r"^(EOFError$|TimeoutError$|BrokenPipeError|RuntimeError: Worker failed)"
    r"|Connection (closed|reset) by peer|RPC call to \w+ timed out|scheduler died during"
)
_VALIDATION: Final = re.compile(r"validation errors? for \w+$")

_BANNER: Final = re.compile(r"\[ERROR\]\[Triton\w{0,20}\]\[(?P<edge>BEG|END)\]")
_STAGE: Final = re.compile(r"(\[\w{1,100}\]) encounters error:$")
# The place is in a temporary file of intermediate code.
_PLACE: Final = re.compile(r"^loc\(.{1,500}?\): ")
_ERROR: Final = re.compile(r"\berror: |^\[ERROR\] |Assertion `", re.IGNORECASE)
_ONLY_SAYS_FAILED: Final = re.compile(r"Failed to run .{1,60} pipeline|^\[ERROR\] Executing")


class ErrorRole(enum.Enum):
    """What an error can say about a crash."""

    EXCEPTION = enum.auto()
    ABORT = enum.auto()  # of native code; its process has not survived it
    CONSEQUENCE = enum.auto()  # another process has gone or does not answer
    NOISE = enum.auto()  # a warning, a requested stop, or a reference to an earlier error


@dataclasses.dataclass(slots=True)
class SourceFrame:
    """A frame of a traceback. ``indentation`` is that of its line "File ..."."""

    place: str
    indentation: int
    statement: str = ""

    def add_source(self, text: str) -> None:
        """Appends a source line, but no ``^^^`` underline, to a short, unfinished statement.

        Since 3.13, Python prints all lines of a statement.
        """
        is_underline = not text.strip("^~ ")
        is_unfinished = not self.statement or self.statement.count("(") > self.statement.count(")")
        if is_unfinished and not is_underline and len(self.statement) < MAX_STATEMENT_CHARS:
            self.statement = f"{self.statement} {text}".lstrip()

    @property
    def is_raise_statement(self) -> bool:
        """Whether the statement raises the error on purpose, and so only repeats it."""
        return self.statement.partition(" ")[0] == "raise"

    def describe(self) -> str:
        """Returns the quoted statement and the place; only the place for a ``raise`` or an unknown statement."""
        if not self.statement or self.is_raise_statement:
            return f"({self.place})"
        statement = shorten_line(f"at `{self.statement}", MAX_STATEMENT_CHARS)
        return f"{statement}` ({self.place})"


@dataclasses.dataclass(slots=True, eq=False)
class LoggedError:
    """An exception or abort. The lines that follow it may still add to it.

    Attributes:
        header: The logger's header of its line.
        frame: The innermost frame.
        origin: The first exception of its chain.
    """

    message: str
    role: ErrorRole
    header: str
    frame: SourceFrame | None = None
    origin: LoggedError | None = None
    cann: CannReport = dataclasses.field(default_factory=CannReport)

    def describe(self) -> str:
        """Returns the message with its frame and origin where they help, as one line without CANN's report."""
        text = shorten_line(self.message).rstrip(".:")
        says_little = len(text.split()) <= FEW_WORDS
        # CANN runs operators asynchronously, so its errors come up at some later statement.
        needs_no_place = bool(self.cann) or (self.frame is not None and self.frame.is_raise_statement)
        if self.frame and (says_little or not needs_no_place):
            text = f"{text} {self.frame.describe()}"
        if self.origin and not self._contains_message_of(self.origin):
            text = f"{text}; raised after {shorten_line(self.origin.describe(), MAX_ORIGIN_CHARS)}"
        return text

    def _contains_message_of(self, other: LoggedError) -> bool:
        name, _, words = other.message.partition(": ")
        return (words or name) in self.message


class ProcessErrorReader:
    """Reads the lines of one process. ``frame`` is the innermost one so far of a traceback that has not ended."""

    def __init__(self) -> None:
        self.frame: SourceFrame | None = None
        self._assertion: SourceFrame | None = None
        self._lines_after_frame = 0
        self._error: LoggedError | None = None  # the newest, until another traceback begins
        self._lines_after_error = 0
        self._detail_lines_left = 0
        self._triton: TritonReport | None = None  # of the newest error, until its closing banner
        self._in_crashed_thread = False
        # What the lines before a traceback have said about its exception.
        self._origin: LoggedError | None = None
        self._is_ignored = False

    def read(self, line: OutputLine) -> LoggedError | None:
        """Parses the next line, and returns the error that the line begins or adds to, or ``None``."""
        if not line.text:
            return None
        self._count_line()
        if self._read_heading(line.text) or self._read_frame(line):
            return None
        # This comes first, since an abort within the report is the compiler's and not the engine's.
        if self._read_triton_report(line):
            return self._error
        if _NATIVE.match(line.text):
            return self._read_abort(line)
        ends_traceback = self.frame is not None and _CLASS.match(line.text)
        if ends_traceback or (_EXCEPTION.match(line.text) and not self._continues_message(line)):
            return self._read_exception(line)
        return self._read_detail(line)

    def end_error(self) -> None:
        """Closes the newest error, so that further lines do not add to it."""
        self._error = None
        self._triton = None

    def _count_line(self) -> None:
        """Counts a line, and closes the open traceback or error if that lies too many lines back."""
        self._lines_after_frame += 1
        if self._lines_after_frame > MAX_GAP_LINES:
            self._reset_traceback()
        self._lines_after_error += 1
        if self._lines_after_error > CANN_LINES:
            self.end_error()

    def _reset_traceback(self) -> None:
        self.frame = None
        self._assertion = None
        self._origin = None
        self._is_ignored = False

    def _read_heading(self, text: str) -> bool:
        """Records what a heading says about the traceback below, and returns whether the text is a heading."""
        if text.startswith(_CHAINED):
            if self._error and self._error.role is not ErrorRole.NOISE:
                self._origin = self._error.origin or self._error
        elif text.startswith(_IGNORED_BY_PYTHON):
            self._is_ignored = True
        elif text.endswith(TRACEBACK):
            self.end_error()
        elif text.startswith("Current thread 0x"):
            self._in_crashed_thread = True
        else:
            return False
        self._lines_after_frame = 0
        return True

    def _read_frame(self, line: OutputLine) -> bool:
        """Updates ``frame`` from a ``File`` line or a source line, and returns whether the line is either."""
        if match := _FRAME.match(line.text):
            self.frame = SourceFrame(_format_location(match), line.indentation)
            # After a signal, Python lists the frames of every thread, the innermost first.
            if self._in_crashed_thread and self._error and self._error.frame is None:
                self._error.frame = self.frame
            self._in_crashed_thread = False
            self._lines_after_error = 0
        elif self.frame and line.indentation > self.frame.indentation:
            self.frame.add_source(line.text)
            if self.frame.statement.startswith("assert"):
                self._assertion = self.frame
        else:
            return False
        self._lines_after_frame = 0
        return True

    def _read_triton_report(self, line: OutputLine) -> bool:
        """Updates the newest error's message from a Triton report, and returns whether the line is part of one."""
        error = self._error
        if error is None or line.header not in {"", error.header}:
            return False
        if self._triton is None and self._detail_lines_left and begins_triton_report(line.text):
            self._triton = TritonReport(error.message)
            self._detail_lines_left = 0
        if self._triton is None:
            return False
        self._triton.read_line(line.text)
        error.message = self._triton.describe()
        if self._triton.is_complete:
            self._triton = None
        return True

    def _read_exception(self, line: OutputLine) -> LoggedError:
        """Ends the traceback, and returns the line's exception as the newest error."""
        is_harmless = self._is_ignored or line.level in _HARMLESS_LEVELS
        role = ErrorRole.NOISE if is_harmless else _classify_exception(line.text)
        error = LoggedError(line.text, role, line.header, self.frame, self._origin)
        # Ranks without a name write into each other's tracebacks, so the last frame may be another's.
        if line.text.startswith("AssertionError") and self._assertion and not line.process:
            error.frame = self._assertion
        if self._origin:
            error.cann = self._origin.cann
        self._reset_traceback()
        return self._begin_error(error)

    def _read_abort(self, line: OutputLine) -> LoggedError:
        """Begins or continues a native abort, and returns that error.

        C++ names the type, then gives ``what()``, and then Python may report the signal.
        """
        error = self._error
        if error is None or error.role is not ErrorRole.ABORT:
            error = self._begin_error(LoggedError(line.text, ErrorRole.ABORT, line.header))
        lacks_words = error.message.startswith(("terminate called", "what():"))
        if lacks_words and line.text.startswith("what():"):
            error.message = f"C++ exception: {line.text.removeprefix('what():').lstrip()}"
            self._begin_error(error)
        return error

    def _begin_error(self, error: LoggedError) -> LoggedError:
        """Makes ``error`` the newest error, to which later lines may add, and returns it."""
        self._error = error
        self._triton = None
        self._lines_after_error = 0
        error.cann.read_line(error.message)
        if _VALIDATION.search(error.message):
            self._detail_lines_left = 2  # pydantic's field and message
        else:
            self._detail_lines_left = 1 if error.message.endswith(":") else 0
        return error

    def _continues_message(self, line: OutputLine) -> bool:
        return self._error is not None and self._detail_lines_left > 0 and line.header == self._error.header

    def _read_detail(self, line: OutputLine) -> LoggedError | None:
        """Adds the line to the newest error's CANN report or message and returns that error; ``None`` if unrelated.

        A line of another log record closes the error, except an abort.
        """
        error = self._error
        if error is None:
            return None
        begins_another_record = line.header not in {"", error.header}
        if begins_another_record and error.role is not ErrorRole.ABORT:
            self.end_error()
            return None
        continues = self._continues_message(line) and not line.text.startswith("For further")
        self._detail_lines_left = max(0, self._detail_lines_left - 1)
        if error.cann.read_line(line.text):
            return error
        if continues:
            error.message = f"{error.message.rstrip(':')}: {line.text.partition(' [type=')[0]}"
            return error
        return None


class ErrorReaders:
    """A reader for each of the newest ``MAX_PROCESSES`` processes."""

    def __init__(self) -> None:
        self._readers: dict[str, ProcessErrorReader] = {}

    def reader_for(self, process: str) -> ProcessErrorReader:
        """Returns the process's reader. A new process gets a new reader, and may evict the oldest."""
        if process not in self._readers:
            if len(self._readers) >= MAX_PROCESSES:
                del self._readers[next(iter(self._readers))]
            self._readers[process] = ProcessErrorReader()
        return self._readers[process]


def _classify_exception(exception: str) -> ErrorRole:
    """Returns the role of an exception's text: NOISE, CONSEQUENCE or EXCEPTION, and never ABORT."""
    if REFERS_BACK.search(exception) or _STOPPED.match(exception):
        return ErrorRole.NOISE
    return ErrorRole.CONSEQUENCE if _MISSES_ANOTHER_PROCESS.search(exception) else ErrorRole.EXCEPTION


def _format_location(frame: re.Match[str]) -> str:
    """Returns text such as "sched/scheduler.py:7 in step". The directory tells the many utils.py apart."""
    file = "/".join(frame["path"].split("/")[-2:])
    function = f" in {frame['function']}" if frame["function"] else ""
    return shorten_line(f"{file}:{frame['line']}{function}")


# -- Finds the compiler's own message in the many lines of an exception from Triton.


class _Relevance(enum.IntEnum):
    NONE = enum.auto()
    ANY_LINE = enum.auto()
    FAILED_STEP = enum.auto()
    ERROR = enum.auto()


def begins_triton_report(text: str) -> bool:
    banner = _BANNER.search(text)
    return banner is not None and banner["edge"] == "BEG"


class TritonReport:
    """Reads the lines between Triton's two banners, and keeps the first of the most relevant lines."""

    def __init__(self, exception: str) -> None:
        self.is_complete = False
        self._exception = exception.rstrip(":")
        self._stage = ""
        self._message = ""
        self._relevance = _Relevance.NONE

    def read_line(self, text: str) -> None:
        """Updates the stage, the most relevant message and ``is_complete`` from a line without logger prefix."""
        if banner := _BANNER.search(text):
            self.is_complete = banner["edge"] == "END"
            # The compiler's output need not end with a line break.
            text = text[: banner.start()].rstrip("/- ")
        relevance = _rate_line(text)
        if stage := _STAGE.match(text):
            self._stage = stage[1]
        elif relevance > self._relevance:
            self._relevance = relevance
            self._message = shorten_line(_PLACE.sub("", text))

    def describe(self) -> str:
        """Returns the exception with the compiler's stage and message, as far as they have been read."""
        return " ".join(filter(None, (f"{self._exception}:", self._stage, self._message)))


def _rate_line(text: str) -> _Relevance:
    if not text:
        return _Relevance.NONE
    if _ONLY_SAYS_FAILED.search(text):
        return _Relevance.FAILED_STEP
    return _Relevance.ERROR if _ERROR.search(text) else _Relevance.ANY_LINE
