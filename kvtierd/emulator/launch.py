"""Runs a command so that MemCache finds the emulated driver and shares none of its fixed paths with the host.

``python -m kvtierd.emulator.launch --root DIR [--] ARGV...`` becomes ARGV: same process id, no process in between. The
environment is passed on; it must hold what ``EmulatedDriver.env`` gives. A preloaded library (``redirect.c``), which
needs no privilege, gives these paths another place. Everything launched with the same DIR shares them:

====================================  ==========================================================================
/etc/ascend_install.info              names the emulated driver
/tmp/mmc_meta_service.lock            DIR/mmc_meta_service.lock: one MetaService per DIR instead of one per host
/dev/shm                              ``shm_dir_for(DIR)``, where the pool's memory is
/dev/hugepages                        an empty directory: the emulation never takes the host's hugepages
MemCache's directories in /var/log    DIR/log/...
/run/ascend-emulator-delays           DIR/delays: see ``delays.h``
$TMPDIR, unless it is set             DIR/tmp: engines of different emulated hosts give their sockets one name
====================================  ==========================================================================
"""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NoReturn

from kvtierd.emulator import REDIRECT_LIBRARY
from kvtierd.emulator.memory import SHM, make_memory, make_shared_directory, shm_dir_for, short_link_for
from kvtierd.errors import EmulatorError, KvtierError, UsageError

EXIT_CANNOT_ENTER = 77
"""The emulation could not be prepared, or the command could not be run (sysexits EX_NOPERM)."""

META_LOCK_NAME = "mmc_meta_service.lock"
INSTALL_INFO_NAME = "ascend_install.info"
LOG_DIR_NAMES = ("memfabric_hybrid", "memcache_hybrid", "ubsio")


def delays_dir_for(root: Path) -> Path:
    """Returns the directory of the delays. It exists only once a delay has been set."""
    return root / "delays"


def redirected_paths(root: Path) -> dict[str, Path]:
    """Maps each of MemCache's fixed paths to its place in the emulation of ``root``."""
    root = root.resolve()
    return {
        f"/etc/{INSTALL_INFO_NAME}": root / INSTALL_INFO_NAME,
        f"/tmp/{META_LOCK_NAME}": root / META_LOCK_NAME,  # noqa: S108 - where MemCache looks
        str(SHM): shm_dir_for(root),
        "/dev/hugepages": root / "hugepages",
        **{f"/var/log/{name}": root / "log" / name for name in LOG_DIR_NAMES},
        "/run/ascend-emulator-delays": delays_dir_for(root),
    }


def prepare(root: Path, ascend_home: Path) -> None:
    """Creates the emulation's TMPDIR and all that ``redirected_paths`` names, except the directory of the delays.

    Each launch does so. Where units run as other users, who may not write to ``root``, its owner has to do it first.

    Raises:
        EmulatorError: ``ascend_home`` has no driver, or ``root`` or its shared memory cannot be used.
    """
    root = root.resolve()
    if not (ascend_home / "driver" / "version.info").is_file():
        raise EmulatorError(
            f"{ascend_home} holds no emulated driver: driver/version.info is missing",
            why="ASCEND_HOME_PATH names it",
            hint="pass the environment of kvtierd.emulator.build.EmulatedDriver.env",
            code="emulator.driver",
        )
    if root.is_relative_to(SHM):
        raise EmulatorError(
            f"the emulation root {root} lies in {SHM}, which the emulation replaces",
            hint="choose another directory",
            code="emulator.root",
        )
    lock = root / META_LOCK_NAME
    try:
        (root / "hugepages").mkdir(parents=True, exist_ok=True)
        # Units of one root may run as different users, as they share /tmp, /dev/shm and /var/log on a real host.
        for name in LOG_DIR_NAMES:
            make_shared_directory(root / "log" / name)
        lock.touch(exist_ok=True)
        if lock.lstat().st_uid == os.geteuid():
            lock.chmod(0o666)
        _write_install_info(root / INSTALL_INFO_NAME, ascend_home)
        make_memory(root, cache_dir=ascend_home.parent)
        make_shared_directory(root / "tmp")
        with contextlib.suppress(FileExistsError):
            short_link_for(root).symlink_to(root / "tmp")
    except OSError as error:
        raise EmulatorError(
            f"cannot prepare the emulation root {root}: {error.strerror}: {error.filename}",
            hint="choose a directory that this user may write",
            code="emulator.root",
        ) from error


def _write_install_info(path: Path, ascend_home: Path) -> None:
    """Writes the ascend_install.info that names ``ascend_home``, unless the file has that content already.

    Units start at the same time and write the same content: each renames a whole file into place.
    """
    content = f"Driver_Install_Path_Param={ascend_home}\n"
    if path.is_file() and path.read_text(encoding="utf-8") == content:
        return
    written = path.with_name(f".{path.name}.{os.getpid()}")
    written.write_text(content, encoding="utf-8")
    written.replace(path)


def _parse_arguments(argv: Sequence[str]) -> tuple[Path, list[str]]:
    """Returns the root and the command from ``--root DIR [--] ARGV...``. Raises ``UsageError``.

    argparse would double the time that every launch takes.
    """
    rest = list(argv)
    if len(rest) >= 2 and rest[0] == "--root":
        root = Path(rest[1])
        rest = rest[2:]
        if rest and rest[0] == "--":
            rest = rest[1:]
        if rest:
            return root, rest
    raise UsageError(
        "the emulation needs its directory and a command",
        hint="python -m kvtierd.emulator.launch --root DIR [--] COMMAND [ARGUMENT ...]",
    )


def _with_redirection(env: Mapping[str, str], root: Path, library: Path) -> dict[str, str]:
    """Returns a copy of ``env`` with the variables that load ``library`` and tell it the paths, and TMPDIR if unset."""
    # TMPDIR is a link because the path of a socket may have only 107 bytes.
    result = {"TMPDIR": str(short_link_for(root)), **env}

    def append_path_entry(variable: str, entry: str) -> None:
        """Sets a colon-separated variable in ``result`` to its value in ``env``, followed by ``entry``."""
        result[variable] = f"{env[variable]}:{entry}" if env.get(variable) else entry

    if " " in str(library):  # the loader splits LD_PRELOAD at spaces, but not its search path
        append_path_entry("LD_LIBRARY_PATH", str(library.parent))
        append_path_entry("LD_PRELOAD", library.name)
    else:
        append_path_entry("LD_PRELOAD", str(library))
    for number, (fixed, actual) in enumerate(redirected_paths(root).items()):
        result[f"EMULATED_PATH_{number}"] = f"{fixed}={actual}"
    return result


def launch(root: Path, argv: Sequence[str], env: Mapping[str, str]) -> NoReturn:
    """Prepares ``root``, and replaces this process with ``argv`` in the emulation.

    Raises ``EmulatorError`` if ``env`` has no ASCEND_HOME_PATH, or if the preparation or the exec fails.
    """
    home = env.get("ASCEND_HOME_PATH", "")
    if not home:
        raise EmulatorError(
            "ASCEND_HOME_PATH is not set: where is the emulated driver?",
            hint="pass the environment of kvtierd.emulator.build.EmulatedDriver.env",
            code="emulator.driver",
        )
    prepare(root, Path(home))
    library = Path(home) / REDIRECT_LIBRARY
    # The loader would only warn of a missing library, and MemCache would use the host's paths.
    if not library.is_file():
        raise EmulatorError(
            f"the emulated driver lacks {library}",
            hint=f"remove {home} and run kvtierctl apply, which builds the driver again",
            code="emulator.driver",
        )
    env = _with_redirection(env, root, library)
    try:
        os.execvpe(argv[0], list(argv), env)  # noqa: S606 - becoming the command is the point
    except OSError as error:
        raise EmulatorError(f"cannot run {argv[0]!r}: {error.strerror}", code="emulator.exec") from error


def main() -> NoReturn:
    """Executes the command line's command in the emulation. Exits 77 if that fails, and 2 on a usage error."""
    try:
        root, command = _parse_arguments(sys.argv[1:])
        launch(root, command, os.environ)
    except KvtierError as error:
        # One line: the last one is what the status shows of a unit that ended at once.
        print(f"kvtierd emulator: {'; '.join(str(error).splitlines())}", file=sys.stderr)
        sys.exit(error.exit_code if isinstance(error, UsageError) else EXIT_CANNOT_ENTER)


if __name__ == "__main__":
    main()
