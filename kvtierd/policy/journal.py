"""The journal of actions, their reasons and outcomes: one SQLite file that survives kill -9.

An action is recorded before it starts and after it ends. One that has no end when the journal is opened was
interrupted and is marked as partially applied (state ``half done``). The size is bounded: the oldest rows are deleted
first, partially applied ones later, running ones never.

Write errors (a full disk) lose entries but never stop the daemon: ``problem`` reports them and later writes retry. A
damaged file is renamed, never deleted.
"""

import contextlib
import dataclasses
import json
import sqlite3
import threading
from collections.abc import Callable, Mapping
from pathlib import Path
from types import MappingProxyType
from typing import Any

import structlog

from kvtierd.base.clock import monotonic_seconds, unix_seconds
from kvtierd.base.files import unused_backup_path
from kvtierd.policy.proposals import ActionState, Proposal, proposal_to_json

log = structlog.get_logger(__name__)

FILE_NAME = "actions.sqlite"
VERSION = 1
KEPT_ROWS = 10_000
_PRUNE_EVERY = 500
_BUSY_SECONDS = 1.0
_MAX_TEXT = 4000  # characters of a text; a longer one is cut
_REOPEN_SECONDS = 30.0


# The states that the SQL in this file names are values of ``ActionState``.
_SCHEMA = """
CREATE TABLE IF NOT EXISTS actions (
    id INTEGER PRIMARY KEY AUTOINCREMENT,
    at_unix_seconds REAL NOT NULL,
    ended_unix_seconds REAL,
    node TEXT NOT NULL,
    rule TEXT NOT NULL,
    target TEXT NOT NULL,
    what TEXT NOT NULL,
    why TEXT NOT NULL,
    proposal TEXT NOT NULL,
    precondition TEXT NOT NULL DEFAULT '',
    state TEXT NOT NULL,
    step TEXT NOT NULL DEFAULT '',
    outcome TEXT NOT NULL DEFAULT '',
    undo TEXT NOT NULL DEFAULT ''
);
CREATE INDEX IF NOT EXISTS actions_open ON actions (state) WHERE state IN ('under way', 'half done');
CREATE INDEX IF NOT EXISTS actions_target ON actions (target, id);
"""


@dataclasses.dataclass(frozen=True, slots=True)
class JournaledAction:
    """One row of the journal.

    Attributes:
        id: Sequence number.
        at_unix_seconds: When it began.
        ended_unix_seconds: When it ended; ``None`` while it has not.
        node: The node that executed it.
        rule: Which rule wanted it; "operator" when a person did.
        target: What it changes.
        what: The action as text.
        why: The reason, with the measurements.
        proposal: All of the proposal, as JSON values.
        precondition: The pool's state before the action.
        state: The value of an ``ActionState``, as this or another release stored it.
        step: A column of the stored format that kvtierd leaves empty.
        outcome: The result as text.
        undo: Left empty, like ``step``.
    """

    id: int
    at_unix_seconds: float
    ended_unix_seconds: float | None
    node: str
    rule: str
    target: str
    what: str
    why: str
    proposal: Mapping[str, Any]
    precondition: str
    state: str
    step: str
    outcome: str
    undo: str


# Each field must be a column of ``_SCHEMA``. An existing file that lacks one is set aside, not migrated.
_COLUMNS = ", ".join(field.name for field in dataclasses.fields(JournaledAction))


class ActionJournal:
    """The journal of a node's actions. Open it once; one process at a time (the state directory's lock sees to that).

    Args:
        directory: Where the file lives; made when needed.
        node: This node's name.
        kept_rows: How many rows to retain.
        now: Wall clock, unix seconds.
        on_problem: Receives messages about problems of the journal itself.
    """

    def __init__(
        self,
        directory: Path,
        node: str,
        *,
        kept_rows: int = KEPT_ROWS,
        now: Callable[[], float] = unix_seconds,
        on_problem: Callable[[str], None] | None = None,
    ) -> None:
        self.path = directory / FILE_NAME
        self.problem = ""
        """Why the journal cannot be written now; "" when it can."""
        self.unwritten = 0
        """Entries and changes of entries that were lost."""
        self.interrupted: tuple[JournaledAction, ...] = ()
        """Actions that were still running when the previous process ended."""
        self._node = node
        self._kept_rows = kept_rows
        self._now = now
        self._report = on_problem or (lambda text: log.error(text, kind="act.journal"))
        # Several threads share the connection. ``__init__``, ``close``, ``_write`` and ``_read`` take this
        # lock, and the other methods that use ``_db`` expect it held. ``on_problem`` runs under it, so it must not
        # call the journal.
        self._lock = threading.Lock()
        self._db: sqlite3.Connection | None = None
        self._since_prune = 0
        self._next_try = 0.0
        with self._lock:
            self._open()
            self._mark_interrupted()

    # -- writing; none of these raises

    def begin(self, proposal: Proposal, *, precondition: str = "") -> int:
        """Records the start of an action. Returns the entry's id, or 0 if it could not be written."""
        return self._insert(proposal, ActionState.UNDER_WAY, precondition=precondition)

    def record_instant(self, proposal: Proposal, state: ActionState, outcome: str = "") -> int:
        """Records an entry without a duration: a dry run, advice or a refused action. Returns its id, or 0."""
        return self._insert(proposal, state, outcome=outcome, ended=True)

    def end(self, entry_id: int, state: ActionState, outcome: str) -> None:
        """Records the final state, outcome and end time of an action. The id 0 is ignored."""
        self._update(entry_id, state=state, outcome=outcome, ended_unix_seconds=self._now())

    def close(self) -> None:
        """Closes the database. A later write may open it again."""
        with self._lock:
            self._disconnect()

    # -- reading

    def newest_entries(self, count: int = 100, *, target: str = "") -> list[JournaledAction]:
        """Returns the newest entries, oldest first; only of ``target`` if given. Empty if the file is unreadable."""
        if target:
            newest_first = self._read("WHERE target = ? ORDER BY id DESC LIMIT ?", (target, count))
        else:
            newest_first = self._read("ORDER BY id DESC LIMIT ?", (count,))
        return newest_first[::-1]

    # -- internals

    def _insert(
        self,
        proposal: Proposal,
        state: ActionState,
        *,
        precondition: str = "",
        outcome: str = "",
        ended: bool = False,
    ) -> int:
        """Inserts a row for the proposal. Returns the row's id, or 0 if it could not be written."""
        now = self._now()
        values = {
            "at_unix_seconds": now,
            "ended_unix_seconds": now if ended else None,
            "node": self._node,
            "rule": proposal.rule,
            "target": proposal.target,
            "what": proposal.action.text,
            "why": proposal.reason,
            "proposal": json.dumps(proposal_to_json(proposal)),
            "precondition": precondition,
            "state": state,
            "outcome": outcome,
        }
        marks = ", ".join("?" * len(values))
        cursor = self._write(
            f"INSERT INTO actions ({', '.join(values)}) VALUES ({marks})",  # noqa: S608 - our own column names
            tuple(_truncate_column_value(name, v) for name, v in values.items()),
        )
        return 0 if cursor is None or cursor.lastrowid is None else cursor.lastrowid

    def _update(self, entry_id: int, **values: Any) -> None:
        """Sets the given columns of an entry. The id 0 is ignored."""
        # 0 means that ``begin`` could not write the entry.
        if entry_id:
            assignments = ", ".join(f"{name} = ?" for name in values)
            self._write(
                f"UPDATE actions SET {assignments} WHERE id = ?",  # noqa: S608 - our own column names
                (*(_truncate_column_value(name, v) for name, v in values.items()), entry_id),
            )

    def _write(self, statement: str, values: tuple[Any, ...]) -> sqlite3.Cursor | None:
        """Executes the statement in a transaction and returns the cursor; ``None`` if the write was lost.

        Reopens the database if needed, prunes it now and then, and reports a failure and the recovery from it.
        """
        with self._lock:
            try:
                if self._db is None:
                    self._reopen_if_due()
                if self._db is None:
                    self.unwritten += 1
                    return None
                with self._db:  # one transaction, rolled back when it fails
                    cursor = self._db.execute(statement, values)
                self._since_prune += 1
                if self._since_prune >= _PRUNE_EVERY:
                    self._prune()
            except (sqlite3.Error, OSError) as error:
                self.unwritten += 1
                self._record_failure(error)
                return None
            if self.problem:
                self._report(
                    f"the journal of actions can be written again; {self.unwritten} changes are missing in it"
                )
                self.problem = ""
            return cursor

    def _read(self, clauses: str, values: tuple[Any, ...]) -> list[JournaledAction]:
        """Returns the entries that the SQL clauses select; none if the database cannot be read."""
        with self._lock:
            if self._db is None:
                return []
            try:
                rows = self._db.execute(
                    f"SELECT {_COLUMNS} FROM actions {clauses}",  # noqa: S608 - our own column names
                    values,
                ).fetchall()
            except (sqlite3.Error, OSError) as error:
                self._record_failure(error)
                return []
        return [_entry_from_row(row) for row in rows]

    def _open(self) -> None:
        """Opens the database, replacing a damaged file with a new one. A failure is reported, not raised."""
        try:
            self.path.parent.mkdir(parents=True, exist_ok=True)
            self._db = self._connect()
        except sqlite3.DatabaseError as error:
            # A lock, a full disk or missing rights are no fault of the file, so it stays in place.
            if isinstance(error, sqlite3.OperationalError) and not _is_corruption(error):
                self._record_failure(error)
                return
            self._set_aside(error)
            try:
                self._db = self._connect()
            except (sqlite3.Error, OSError) as again:
                self._record_failure(again)
        except OSError as error:
            self._record_failure(error)

    def _connect(self) -> sqlite3.Connection:
        """Returns a new connection, and creates a missing schema.

        Raises ``sqlite3.DatabaseError`` if the file is damaged or is no journal of actions.
        """
        db = sqlite3.connect(self.path, timeout=_BUSY_SECONDS, check_same_thread=False)
        try:
            # With WAL a commit is one append; "NORMAL" loses nothing when the process is killed, and at a power cut at
            # most the last commits, never the file's integrity.
            db.execute("PRAGMA journal_mode = WAL")
            db.execute("PRAGMA synchronous = NORMAL")
            db.execute("PRAGMA journal_size_limit = 4194304")
            (intact,) = db.execute("PRAGMA quick_check(1)").fetchone()
            (version,) = db.execute("PRAGMA user_version").fetchone()
            if intact != "ok":
                raise sqlite3.DatabaseError(f"it is damaged: {intact}")
            if db.execute("SELECT 1 FROM sqlite_master WHERE name = 'actions'").fetchone():
                self._check_columns(db)  # before anything is written to it
            with db:
                db.executescript(_SCHEMA)
                # A later version only adds columns that have defaults: it is written to as it is.
                db.execute(f"PRAGMA user_version = {max(version, VERSION)}")
        except BaseException:
            # On success the connection becomes ``_db``, which ``_disconnect`` closes.
            db.close()
            raise
        return db

    @staticmethod
    def _check_columns(db: sqlite3.Connection) -> None:
        """Raises ``sqlite3.DatabaseError`` if the table of actions lacks a column."""
        try:
            db.execute(f"SELECT {_COLUMNS} FROM actions LIMIT 1")  # noqa: S608 - our own column names
        except sqlite3.OperationalError as error:
            # Not an ``OperationalError``, so that ``_open`` sets the file aside.
            raise sqlite3.DatabaseError(f"it is not a journal of actions: {error}") from error

    def _set_aside(self, error: Exception) -> None:
        """Renames the unusable database together with its WAL files, and reports that."""
        target = unused_backup_path(self.path, "set-aside", self._now())
        try:
            self.path.replace(target)
        except OSError as moving:
            self._report(f"{self.path} cannot be used ({error}) and cannot be set aside: {moving}")
            return
        # The log belongs to the file: beside a new one it would be mistaken for that one's.
        for suffix in ("-wal", "-shm"):
            with contextlib.suppress(OSError):
                Path(f"{self.path}{suffix}").replace(f"{target}{suffix}")
        self._report(
            f"{self.path} cannot be used ({error}); it was set aside as {target}, and a new one begun"
        )

    def _reopen_if_due(self) -> None:
        """Tries to open the database, at most once every ``_REOPEN_SECONDS``."""
        now = monotonic_seconds()
        if now >= self._next_try:
            self._next_try = now + _REOPEN_SECONDS
            self._open()

    def _record_failure(self, error: Exception) -> None:
        """Sets ``problem`` and reports the error if it is new. Closes a damaged file, so the next write reopens it."""
        text = f"{self.path} cannot be used: {error}"
        if text != self.problem:
            self.problem = text
            self._report(f"{text}; actions go on without being written down")
        if _is_corruption(error):
            self._disconnect()
            self._next_try = 0.0

    def _disconnect(self) -> None:
        if self._db is not None:
            with contextlib.suppress(sqlite3.Error):
                self._db.close()
            self._db = None

    def _mark_interrupted(self) -> None:
        """Marks the entries still under way as half done, lists them in ``interrupted``, and prunes old rows."""
        if self._db is None:
            return
        try:
            rows = self._db.execute(
                f"SELECT {_COLUMNS} FROM actions WHERE state = 'under way' ORDER BY id"  # noqa: S608 - our own names
            ).fetchall()
            self.interrupted = tuple(_entry_from_row(row) for row in rows)
            with self._db:
                self._db.execute(
                    "UPDATE actions SET state = 'half done', outcome = 'kvtierd ended while this was under way'"
                    " WHERE state = 'under way'"
                )
            self._prune()
        except (sqlite3.Error, OSError) as error:
            self._record_failure(error)

    def _prune(self) -> None:
        """Deletes the rows beyond ``kept_rows``. Half-done actions stay twice as long, and running actions always."""
        assert self._db is not None
        self._since_prune = 0
        with self._db:
            self._db.execute(
                "DELETE FROM actions WHERE state NOT IN ('under way', 'half done')"
                " AND id <= (SELECT max(id) FROM actions) - ?",
                (self._kept_rows,),
            )
            # Partially applied actions are retained twice as long.
            self._db.execute(
                "DELETE FROM actions WHERE state = 'half done' AND id <= (SELECT max(id) FROM actions) - ?",
                (2 * self._kept_rows,),
            )


def _is_corruption(error: Exception) -> bool:
    """Returns whether the file itself is at fault, and not the disk, a lock or missing rights."""
    code = getattr(error, "sqlite_errorcode", None)
    # The low byte of an extended result code is SQLite's primary code.
    return code is not None and (code & 0xFF) in {sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB}


def _truncate_column_value(name: str, value: Any) -> Any:
    """Returns the value, cut to ``_MAX_TEXT`` characters if it is a text of any column but ``proposal``."""
    # The proposal is JSON, which a cut would make unreadable.
    long = isinstance(value, str) and name != "proposal" and len(value) > _MAX_TEXT
    return f"{value[:_MAX_TEXT]}..." if long else value


def _entry_from_row(row: tuple[Any, ...]) -> JournaledAction:
    """Converts a row to an entry with a read-only proposal, which is empty if its JSON is unreadable."""
    values = dict(zip((field.name for field in dataclasses.fields(JournaledAction)), row, strict=True))
    try:
        proposal = json.loads(values["proposal"])
    except ValueError:
        proposal = {}
    return JournaledAction(**{**values, "proposal": MappingProxyType(proposal)})
