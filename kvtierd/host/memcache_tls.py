"""Copies certificate, key and OpenSSL libraries into the form that MemCache's TLS accepts.

MemCache refuses links, a key that others can read, and libraries with a mode above 0500. They are copies in the runtime
directory, so that the originals keep whatever modes and links the renewal tool uses. The copies belong to MemCache's
user, their directories to kvtierd.
"""

import sysconfig
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from kvtierd.base.files import is_file_up_to_date, write_atomic
from kvtierd.base.openat import make_directory, opener
from kvtierd.errors import HostError
from kvtierd.plan.model import MemcacheTls
from kvtierd.plan.network.tls import CA, CERT, KEY, LIBRARIES, OPENSSL

MAX_BYTES: Final = 64 * 1024 * 1024
# Suffixes of the libraries' file names, the preferred one first.
VERSIONS: Final = (".3", "", ".1.1")
SYSTEM_DIRECTORIES: Final = ("/usr/lib64", "/usr/lib", "/lib64", "/usr/local/lib64", "/usr/local/lib")


def prepare_tls(
    tls: MemcacheTls, owner: tuple[int, int] | None, *, directories: Iterable[str] | None = None
) -> list[str]:
    """Updates the copies that differ from their originals, and returns the paths written.

    Args:
        tls: The source files and the target directory.
        owner: The uid and gid that MemCache runs as; ``None``: ours.
        directories: Where to look for OpenSSL; default: the settings' directory, else the system's.

    Raises:
        HostError: ``tls.unreadable``, ``tls.no-openssl``, ``host.directory``.
        StateError: a copy cannot be written.
    """
    directory = Path(tls.directory)
    libraries = directory / OPENSSL
    openssl_files = _choose_openssl(tls, directories)
    # Another user must be able to enter kvtierd's directories. The modes of the copies keep them private.
    mode = 0o700 if owner is None else 0o755
    make_directory(str(directory), mode=mode)
    if libraries.is_symlink():
        libraries.unlink()  # put there while the directory was the user's
    make_directory(str(libraries), mode=mode)
    # In this order: the key comes last, so that a certificate without its key is seen for the shortest time.
    copies = [(Path(tls.ca), directory / CA, 0o400), (Path(tls.cert), directory / CERT, 0o400)]
    copies += [
        (source, libraries / name, 0o500) for name, source in zip(LIBRARIES, openssl_files, strict=True)
    ]
    copies.append((Path(tls.key), directory / KEY, 0o400))
    return [str(target) for source, target, mode in copies if _copy_if_changed(source, target, mode, owner)]


def check_tls(tls: MemcacheTls) -> None:
    """Raises the ``HostError`` that ``prepare_tls`` would raise for its sources. Changes nothing."""
    for source in (*_choose_openssl(tls, None), tls.ca, tls.cert, tls.key):
        _read_source(Path(source))


def _choose_openssl(tls: MemcacheTls, directories: Iterable[str] | None) -> tuple[Path, Path]:
    """Returns libssl and libcrypto from ``tls.openssl`` if set, else from ``directories``, else from the system."""
    return find_openssl((tls.openssl,) if tls.openssl else (directories or _system_library_directories()))


def find_openssl(directories: Iterable[str]) -> tuple[Path, Path]:
    """Returns the first libssl and libcrypto that have one version and lie in one of these directories.

    Raises:
        HostError: ``tls.no-openssl``.
    """
    searched = list(directories)
    for directory in searched:
        for version in VERSIONS:
            ssl, crypto = (Path(directory) / f"{name}{version}" for name in LIBRARIES)
            if ssl.is_file() and crypto.is_file():
                return ssl, crypto
    raise HostError(
        f"libssl.so.3 and libcrypto.so.3 are not in {', '.join(searched)}",
        why="MemCache's TLS loads OpenSSL from a directory of its own",
        hint="install OpenSSL 3's libraries, or name where they are: [meta] openssl",
        code="tls.no-openssl",
    )


def _system_library_directories() -> tuple[str, ...]:
    multiarch = sysconfig.get_config_var("MULTIARCH")
    return (*((f"/usr/lib/{multiarch}",) if multiarch else ()), *SYSTEM_DIRECTORIES)


def _read_source(source: Path) -> bytes:
    """Returns the file's content. Raises ``HostError`` if the file is unreadable or larger than ``MAX_BYTES``."""
    try:
        with open(source, "rb", opener=opener) as stream:
            data = stream.read(MAX_BYTES + 1)
    except OSError as error:
        raise HostError(
            f"{source} cannot be read: {error.strerror}",
            hint="certificates are made by: kvtierctl certs; their places are in [cluster] tls",
            code="tls.unreadable",
        ) from error
    if len(data) > MAX_BYTES:
        raise HostError(f"{source} is too large for a certificate, key or library", code="tls.unreadable")
    return data


def _copy_if_changed(source: Path, target: Path, mode: int, owner: tuple[int, int] | None) -> bool:
    """Copies the file unless the target has this content, mode and owner; returns whether it wrote."""
    data = _read_source(source)
    if is_file_up_to_date(target, data, mode=mode, owner=owner):
        return False
    write_atomic(target, data, mode=mode, owner=owner)
    return True
