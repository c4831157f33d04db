"""Reads and writes stored files: versioned JSON objects, replaced atomically.

The same rules hold for all of them (``kvtierd.base.state_formats`` lists them):

- A file without a version number is of version 1.
- A lower version is migrated when it is read. A higher one is read as far as it is understood: its readers leave out the
  fields that they do not know.
- A damaged file counts as lost, which is reported once. It stays where it is until it is written again, and is then
  renamed.
- A *sealed* file guards the cluster's safety. It carries a checksum, and a damaged or newer one is refused, never guessed.

Keep the imports light: the shim of a unit reads and writes its record with this.
"""

import contextlib
import json
import os

from kvtierd.base.clock import unix_seconds
from kvtierd.base.files import unused_backup_path, write_atomic
from kvtierd.errors import StateError

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from pathlib import Path
    from typing import Any

    Content = dict[str, Any]
    Migration = Callable[[Content], Content]

MAX_BYTES = 16 * 1024 * 1024


class StateFormat:
    """One kind of stored file.

    Args:
        name: The file's name; ``*`` stands for a unit's id.
        holds: What is in it.
        when_lost: The consequence of a damaged or missing file, as the end of a sentence.
        numbered: Version 1 has its number in the file. Later versions always have.
        sealed: It carries a checksum.
        migrations: The n-th one converts version n to version n + 1.
    """

    def __init__(
        self,
        name: str,
        *,
        holds: str,
        when_lost: str,
        numbered: bool = True,
        sealed: bool = False,
        migrations: tuple[Migration, ...] = (),
    ) -> None:
        self.name = name
        self.holds = holds
        self.when_lost = when_lost
        self.numbered = numbered
        self.sealed = sealed
        self.migrations = migrations

    @property
    def version(self) -> int:
        """The version that this kvtierd writes."""
        return 1 + len(self.migrations)

    def encode(self, content: Content) -> bytes:
        """Returns the file's bytes: the content as JSON, with version number and checksum if the format has them."""
        if self.numbered or self.version > 1:
            content = {"version": self.version, **content}
        text = json.dumps(content, sort_keys=self.sealed)
        return (_append_checksum(text) if self.sealed else f"{text}\n").encode()

    def decode(self, data: bytes) -> Content:
        """Returns the content without the version number, migrated to the present version unless it is newer.

        Raises:
            ValueError: the data is invalid, or a sealed file has a wrong checksum or a newer version.
        """
        text = data.decode()
        if self.sealed:
            whole = text
            text = whole.partition("\n")[0]
            if whole != _append_checksum(text):
                raise ValueError("it is damaged: its checksum does not fit")
        content = json.loads(text)
        if not isinstance(content, dict):
            raise ValueError("it holds no JSON object")
        version = content.pop("version", 1)
        if type(version) is not int or version < 1:
            raise ValueError(f"{version!r} is no format version")
        if self.sealed and version > self.version:
            raise ValueError(f"a newer kvtierd wrote it: format {version}, this one knows {self.version}")
        loaded: Content = content
        for migrate in self.migrations[version - 1 :]:
            loaded = migrate(loaded)
        return loaded


class StateFile:
    """A stored file of a known format.

    Args:
        path: Where it is.
        kind: Its format.
        on_problem: Called once with each problem of the file.

    Attributes:
        problem: What is wrong with it, and what follows; "" when nothing is.
    """

    def __init__(
        self, path: Path | str, kind: StateFormat, on_problem: Callable[[str], object] = lambda _: None
    ) -> None:
        self.path = path
        self.kind = kind
        self.problem = ""
        self._on_problem = on_problem
        self._is_damaged = False

    def read[T](self, parse: Callable[[Content], T]) -> T | None:
        """Returns the content as converted by ``parse``; ``None`` if there is no file.

        Raises:
            StateError: ``state.not-readable``; or ``state.damaged``, also when ``parse`` cannot use the content.
        """
        self._is_damaged = False
        try:
            with open(self.path, "rb") as stream:
                data = stream.read(MAX_BYTES + 1)
        except FileNotFoundError:
            return None
        except OSError as error:
            raise StateError(
                f"{self.path} cannot be read",
                why=error.strerror or str(error),
                hint="check owner and mode of the file and its directory",
                code="state.not-readable",
            ) from error
        try:
            if len(data) > MAX_BYTES:
                raise ValueError(f"it is larger than {MAX_BYTES} bytes")
            return parse(self.kind.decode(data))
        except Exception as error:  # a parser may raise anything for damaged content, such as zlib.error
            self._is_damaged = True
            why = _summarise_error(error) if data else "it is empty"
            raise StateError(f"{self.path} cannot be used", why=why, code="state.damaged") from error

    def load[T](self, parse: Callable[[Content], T], default: T, *, if_damaged: T | None = None) -> T:
        """Returns the parsed content, and reports errors through ``on_problem`` and ``problem`` instead of raising.

        ``default`` is given when there is no file, and also for one that cannot be used unless there is ``if_damaged``.
        """
        try:
            loaded = self.read(parse)
            problem = ""
        except StateError as error:
            loaded = if_damaged
            problem = f"{error.message} ({error.why}): {self.kind.when_lost}"
        if problem and problem != self.problem:
            self._on_problem(problem)
        self.problem = problem
        return default if loaded is None else loaded

    def parse_part[T](self, part: Content, parse: Callable[[Content], T]) -> T | None:
        """Returns a part of the loaded content as converted by ``parse``. ``None`` makes the file count as damaged."""
        try:
            return parse(part)
        except Exception as error:  # noqa: BLE001 - as in ``read``
            self._is_damaged = True
            self._on_problem(f"a part of {self.path} cannot be used ({_summarise_error(error)}), and is lost")
            return None

    def write(self, content: Content) -> None:
        """Replaces the file durably, with mode 0600. On ``StateError`` the old content remains.

        A file that the last read found damaged is renamed first.
        """
        self._rename_if_damaged()
        write_atomic(self.path, self.kind.encode(content), mode=0o600)
        self.problem = ""

    def remove(self) -> None:
        """Deletes the file if it exists; a damaged file is renamed instead. Raises ``StateError``."""
        self._rename_if_damaged()
        try:
            os.unlink(self.path)
        except FileNotFoundError:
            pass
        except OSError as error:
            raise StateError(f"{self.path} cannot be removed: {error.strerror}") from error
        self.problem = ""

    def _rename_if_damaged(self) -> None:
        """Renames the file to ``NAME.damaged-DATE`` if the last read found it damaged. Errors are ignored."""
        if self._is_damaged:
            from pathlib import Path  # lazy, to keep the shims small

            with contextlib.suppress(OSError):
                os.rename(self.path, unused_backup_path(Path(self.path), "damaged", unix_seconds()))
            self._is_damaged = False


def as_stored(content: Content) -> Content:
    """Returns the content unchanged, as a parser for ``StateFile.load``."""
    return content


def from_stored[T](kind: type[T], values: Mapping[str, Any]) -> T:
    """Builds a dataclass from stored values, without the fields that this release does not know."""
    field_names = kind.__dataclass_fields__  # type: ignore[attr-defined]
    return kind(**{name: value for name, value in values.items() if name in field_names})


def _append_checksum(text: str) -> str:
    import hashlib  # lazy, to keep the shims small

    return f"{text}\n{hashlib.sha256(text.encode()).hexdigest()}\n"


def _summarise_error(error: Exception) -> str:
    if isinstance(error, KeyError):
        return f"it has no {error}"
    lines = str(error).splitlines() or [type(error).__name__]
    # An error of pydantic has a heading, then the first field and its message in the next two lines.
    return " ".join(line.strip() for line in lines[1:3]) or lines[0]
