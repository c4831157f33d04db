"""Exact copies of a settings file and its drop-ins, from which settings can be loaded and files restored."""

import contextlib
import errno
import os
import stat
from collections.abc import Iterable
from pathlib import Path

from pydantic import Base64Bytes, BaseModel, ConfigDict, Field

from kvtierd.settings.load import load_contents, load_settings
from kvtierd.settings.model import Settings
from kvtierd.settings.sources import DROP_IN_DIRECTORY, MAX_FILE_BYTES, drop_ins

ACL_ATTRIBUTE = "system.posix_acl_access"


class FileCopy(BaseModel):
    """One file, and who may read it.

    It has no path, so a stored copy can lead nowhere but to the main file that the caller names, or into its conf.d.

    Attributes:
        drop_in: Its name in conf.d; "" for the main file.
    """

    model_config = ConfigDict(frozen=True, hide_input_in_errors=True)

    drop_in: str = Field(pattern=r"^([^./\x00][^/\x00]*\.toml)?$")
    content: Base64Bytes = Field(repr=False)
    mode: int = Field(ge=0, le=0o777)
    uid: int = Field(ge=0, lt=2**32)
    gid: int = Field(ge=0, lt=2**32)
    acl: Base64Bytes = b""

    def path(self, main_file: Path) -> Path:
        """Returns where the copy belongs: ``main_file`` itself, or its drop-in in conf.d."""
        return main_file.parent / DROP_IN_DIRECTORY / self.drop_in if self.drop_in else main_file


def load_and_copy(main_file: Path) -> tuple[Settings, tuple[FileCopy, ...]]:
    """Returns the settings, and copies of the very bytes that they were made from.

    There are no copies if a file cannot be copied, such as a pipe. Raises ``InvalidSettingsError``.
    """
    try:
        copies = copy_settings_files(main_file)
    except OSError:
        return load_settings(main_file), ()  # it explains what is wrong with the file
    return load_copies(main_file, copies), copies


def copy_settings_files(main_file: Path) -> tuple[FileCopy, ...]:
    """Returns copies of the main file and then its drop-ins. Raises ``OSError``."""
    return _read_file_copy(main_file, ""), *(_read_file_copy(path, path.name) for path in drop_ins(main_file))


def load_copies(main_file: Path, copies: Iterable[FileCopy]) -> Settings:
    """Returns the settings that these files would give. Raises ``InvalidSettingsError``."""
    return load_contents(main_file, contents_by_path(main_file, copies))


def contents_by_path(main_file: Path, copies: Iterable[FileCopy]) -> dict[Path, bytes]:
    """Returns the content of each copy, by the path where it belongs."""
    return {copy.path(main_file): copy.content for copy in copies}


def read_settings_files(main_file: Path) -> dict[Path, bytes | None]:
    """Returns the content of each settings file that exists now, by path; ``None`` where it cannot be read."""
    contents: dict[Path, bytes | None] = {}
    for path in filter(os.path.lexists, (main_file, *drop_ins(main_file))):
        try:
            contents[path] = _read_file_copy(path, "").content
        except OSError:
            contents[path] = None
    return contents


def _read_file_copy(path: Path, drop_in: str) -> FileCopy:
    """Reads a file with its owner, mode and ACL. Raises ``OSError``, also for a pipe or too large a file.

    The copy's mode is owner-only if the file is not regular or is protected by its directory.
    """
    if path.is_fifo():
        raise OSError(errno.EINVAL, "a pipe can be read only once")
    acl = b""
    with path.open("rb") as stream:
        status = os.fstat(stream.fileno())
        content = stream.read(MAX_FILE_BYTES + 1)
        with contextlib.suppress(OSError):  # most files have none
            acl = os.getxattr(stream.fileno(), ACL_ATTRIBUTE)
    if len(content) > MAX_FILE_BYTES:
        raise OSError(errno.EFBIG, "it is too large")
    mode = status.st_mode & 0o777
    if _is_protected_by_directory(path, drop_in) or not stat.S_ISREG(status.st_mode):
        mode &= 0o700
    # Validation is for stored copies, whose bytes are in base64.
    return FileCopy.model_construct(
        drop_in=drop_in, content=content, mode=mode, uid=status.st_uid, gid=status.st_gid, acl=acl
    )


def _is_protected_by_directory(path: Path, drop_in: str) -> bool:
    """Returns whether the file is kept from other users by a directory that a restored file may not be in."""
    settings_directory = (path.parent.parent if drop_in else path.parent).resolve()
    others = set(path.resolve().parents) - {settings_directory, *settings_directory.parents}
    return any(not directory.stat().st_mode & stat.S_IXOTH for directory in others)
