"""Writes and reads a run's files: requests.jsonl as requests finish, result.json at the start and the end.

A run that is killed, or whose disk fills up, leaves what was measured and a result that says that it is not complete.
"""

import contextlib
import json
import os
from pathlib import Path
from typing import IO, Any, Final

from kvtierd.base.files import PRIVATE_MODE, write_atomic
from kvtierd.base.migrations import migrate_bench_result
from kvtierd.base.text_files import TextFileError, read_json, read_lines, reraise_file_errors
from kvtierd.errors import KvtierError, StateError, WorkloadError
from kvtierd.tools.load.measure import RequestRecord

RESULT_KIND: Final = "kvtierd-bench-run"
RESULT_FILE: Final = "result.json"
REQUESTS_FILE: Final = "requests.jsonl"
MAX_RESULT_BYTES: Final = 64 * 1024**2


class RunFiles:
    """Writes one run's files. A disk that is full does not end the run: ``problem`` says what could not be written.

    The files are private, since an engine's error may quote the prompt.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.problem: KvtierError | None = None
        self._requests: IO[str] | None = None

    def begin(self, result: dict[str, Any]) -> None:
        """Creates the directory, writes the initial, incomplete result, and opens requests.jsonl.

        Raises:
            WorkloadError: ``load.output-taken``: an earlier run's files are there.
            StateError: a file cannot be written.
        """
        taken = [name for name in (RESULT_FILE, REQUESTS_FILE) if (self.directory / name).exists()]
        if taken:
            raise WorkloadError(
                f"{self.directory} already holds a run ({', '.join(taken)})",
                hint="give each run a directory of its own; they can be compared with kvtierctl bench report DIR DIR",
                code="load.output-taken",
            )
        self._write_result(result)
        try:
            (self.directory / REQUESTS_FILE).touch(PRIVATE_MODE)
            self._requests = (self.directory / REQUESTS_FILE).open("w", encoding="utf-8")
        except OSError as error:
            raise StateError(
                f"{self.directory / REQUESTS_FILE} cannot be written", why=str(error), code="state.io"
            ) from error

    def add(self, record: RequestRecord) -> None:
        """Appends a finished request (buffered). A write error goes to ``problem``, and later requests are dropped."""
        if self._requests is None:
            return
        try:
            self._requests.write(json.dumps(record.as_dict(), ensure_ascii=False) + "\n")
        except OSError as error:
            self._record_write_error(REQUESTS_FILE, error)

    def flush(self) -> None:
        """Flushes the buffer, so that a killed run loses few records. An error goes to ``problem``."""
        if self._requests is None:
            return
        try:
            self._requests.flush()
        except OSError as error:
            self._record_write_error(REQUESTS_FILE, error)

    def discard(self) -> None:
        """Removes the files of a run that never started, and the directory if it is then empty."""
        self._close_requests_file()
        for name in (REQUESTS_FILE, RESULT_FILE):
            with contextlib.suppress(OSError):
                (self.directory / name).unlink()
        with contextlib.suppress(OSError):
            self.directory.rmdir()

    def end(self, result: dict[str, Any]) -> None:
        """Closes requests.jsonl and writes the result. Errors are stored in ``problem``, not raised.

        After an earlier write error, ``result`` is first marked as incomplete, in place.
        """
        self.flush()
        self._close_requests_file()
        if self.problem is not None:
            result["complete"] = False
            result["ended"] = "disk"
            result["notes"] = [*result["notes"], self.problem.message]
        try:
            self._write_result(result)
        except StateError as error:
            self.problem = self.problem or error

    def _write_result(self, result: dict[str, Any]) -> None:
        text = json.dumps(result, indent=2, ensure_ascii=False) + "\n"
        write_atomic(self.directory / RESULT_FILE, text.encode("utf-8", errors="replace"), mode=PRIVATE_MODE)

    def _record_write_error(self, name: str, error: OSError) -> None:
        """Stores the error in ``problem`` and closes requests.jsonl, so that later records are dropped."""
        self.problem = WorkloadError(
            f"{self.directory / name} is cut off: {error.strerror or error}",
            hint="free space on that file system; what was measured is in the result that was printed",
            code="load.results-not-written",
        )
        self._close_requests_file()

    def _close_requests_file(self) -> None:
        stream = self._requests
        self._requests = None
        if stream is None:
            return
        try:
            stream.close()
        except OSError as error:
            if self.problem is None:
                self._record_write_error(REQUESTS_FILE, error)
            with contextlib.suppress(OSError):  # what is in the buffer is lost; the descriptor must not be
                os.close(stream.fileno())


def read_result(directory: Path) -> dict[str, Any]:
    """Reads a run's result.json.

    Raises:
        WorkloadError: ``report.no-run``: there is none, or it is damaged.
    """
    path = directory / RESULT_FILE
    hint = "name the directory that was given to kvtierctl bench run --output"
    try:
        value = read_json(path, max_bytes=MAX_RESULT_BYTES)
    except TextFileError as error:
        hint = hint if error.kind in {"missing", "unreadable"} else error.hint
        raise WorkloadError(error.message, why=error.why, hint=hint, code="report.no-run") from None
    if not isinstance(value, dict) or value.get("kind") != RESULT_KIND:
        raise WorkloadError(f"{path} is not the result of a run", hint=hint, code="report.no-run")
    return migrate_bench_result(value)


def read_requests(directory: Path) -> list[RequestRecord]:
    """Reads requests.jsonl, skipping truncated and invalid lines; a missing file gives an empty list.

    Raises:
        WorkloadError: ``report.no-run``: it cannot be read as UTF-8 text.
    """
    path = directory / REQUESTS_FILE
    records: list[RequestRecord] = []
    with reraise_file_errors(WorkloadError, "report.no-run"):
        for _, line in read_lines(path) if path.exists() else ():
            with contextlib.suppress(ValueError, TypeError, AttributeError):
                records.append(RequestRecord.from_dict(json.loads(line)))
    return records
