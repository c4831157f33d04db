"""Stages a package's Python environment, or what it adds to one, under a root directory."""

import gzip
import os
import shutil
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path

from kvpack import licences, own_python, wheels
from kvpack.environments import KVTIERD, Environment
from kvtierd.base.extras import LOCAL_PLUGINS

# Where other packages and the administrator put plugins; both may be missing.
PLUGIN_DIRECTORIES = ("/usr/lib/kvtierd/plugins", LOCAL_PLUGINS)
PROGRAMS = {"kvtierctl": "kvtierd.cli", "kvtierd": "kvtierd.daemon"}
LAUNCHER = """\
#!/usr/lib/kvtierd/bin/python -I
import sys
from {module} import main

sys.exit(main())
"""
# Parts of libraries that only their own developers use.
NOT_INSTALLED = ("tests", "_pyinstaller", "conftest.py", "include", "pkgconfig", ".agents")
# Kept whole: MemFabric brings sources that it compiles on the host.
KEPT_WHOLE = ("kvtierd", "memcache_hybrid", "memfabric_hybrid")
SOURCES = frozenset({".c", ".h", ".hpp", ".pyx", ".pxd", ".pxi", ".in", ".cc", ".a", ".pc", ".exe"})
# Only for pip, or with the path of the machine that built it.
NOT_KEPT_OF_METADATA = ("RECORD", "direct_url.json", "REQUESTED", "INSTALLER")


def stage_interpreter(root: Path, environment: Environment, arch: str, cache: Path) -> None:
    """Creates the empty virtual environment, with its Python, under ``root``."""
    home = root / environment.home
    (home / "bin").mkdir(parents=True)
    (root / environment.site).mkdir(parents=True)
    own_python.stage(root, environment, arch, cache)
    _normalize_file_modes(home)
    # This keeps users' site directories out.
    settings = f"home = {environment.prefix}/bin\ninclude-system-site-packages = false\nversion = {environment.x_y}\n"
    write_text(home / "pyvenv.cfg", settings)
    (home / "bin" / "python").symlink_to(f"python{environment.x_y}")
    (home / "bin" / "python3").symlink_to("python")
    # Also in MemCache's environment, where a plugin's engine runs unless it names a python.
    write_text(root / environment.site / "kvtierd-plugins.pth", "\n".join(PLUGIN_DIRECTORIES) + "\n")


def stage_programs(root: Path) -> None:
    """Creates kvtierd's launchers, and their links on PATH."""
    home = root / KVTIERD.home
    for name, module in PROGRAMS.items():
        write_text(home / "bin" / name, LAUNCHER.format(module=module), 0o755)
    _create_symlink(root / "usr/bin/kvtierctl", "../lib/kvtierd/bin/kvtierctl")
    _create_symlink(root / "usr/sbin/kvtierd", "../lib/kvtierd/bin/kvtierd")


def stage_paths_of_running_units(root: Path) -> None:
    """Keeps the command that systemd runs when a holder of 0.7.0 stops, which ends its user's access to the disks.

    This goes when ``PREVIOUS_RELEASE`` is later than 0.7.0.
    """
    home = root / KVTIERD.home
    script = "kvtierd/units/systemd/disk_access.py"
    old_script = home / "lib/python3.11/site-packages" / script
    _create_symlink(home / "bin/python3.11", f"python{KVTIERD.x_y}")
    _create_symlink(old_script, os.path.relpath(root / KVTIERD.site / script, old_script.parent))


def stage_distributions(
    root: Path,
    environment: Environment,
    files: Sequence[Path],
    arch: str,
    *,
    directory: str = "",
    licence_texts: Mapping[str, Path] | None = None,
) -> None:
    """Unpacks, cleans and compiles wheels, and adds missing licences.

    Drops the wheels' programs. Raises ``MissingLicenceError`` if no licence text is found for a wheel.

    A ``directory`` is one below site-packages, and gets a .pth file that puts it on the import path.
    ``licence_texts`` has, by the name in a wheel's file name, another place for the texts that it lacks.
    """
    site = root / environment.site / directory
    if directory:
        write_text(root / environment.site / f"{directory}.pth", f"{directory}\n")
    wheels.install(files, site, environment.x_y, arch)
    for wheel in files:
        stem = licences.dist_info_stem(wheel)
        source = (licence_texts or {}).get(stem.partition("-")[0])
        licences.add_texts(wheel, site / f"{stem}.dist-info/licenses", source)
    shutil.rmtree(site / "bin", ignore_errors=True)  # programs of libraries: none of them is kvtierd's
    _remove_unneeded_files(site)
    _normalize_file_modes(site)
    _compile_bytecode(root, environment)


def _remove_unneeded_files(site: Path) -> None:
    """Deletes bytecode caches, pip's records and, outside ``KEPT_WHOLE``, tests and files for compiling."""
    for path in sorted(site.rglob("*"), key=lambda p: len(p.parts), reverse=True):
        relative = path.relative_to(site)
        whole = relative.parts[0].startswith(KEPT_WHOLE)
        in_metadata = relative.parts[0].endswith(".dist-info")
        unwanted = not whole and not in_metadata and (path.name in NOT_INSTALLED or path.suffix in SOURCES)
        if unwanted or (in_metadata and path.name in NOT_KEPT_OF_METADATA) or path.name == "__pycache__":
            if path.is_dir() and not path.is_symlink():
                shutil.rmtree(path)
            else:
                path.unlink()


def _normalize_file_modes(site: Path) -> None:
    """Sets mode 0755 on directories and ELF executables, and 0644 on all other files, including scripts."""
    for path in sorted(site.rglob("*")):
        if path.is_symlink():
            continue
        if path.is_dir():
            path.chmod(0o755)
            continue
        with path.open("rb") as stream:
            start = stream.read(4)
        # Only ELF executables keep the execute bit.
        program = start == b"\x7fELF" and ".so" not in path.name and path.stat().st_mode & 0o100
        path.chmod(0o755 if program else 0o644)


def _compile_bytecode(root: Path, environment: Environment) -> None:
    """Compiles all staged modules to unchecked bytecode, since packaging changes the mtimes of the sources.

    ``root`` is only stripped from the source paths that the bytecode records.
    """
    subprocess.run(
        [environment.compiler, "-m", "compileall", "-q", "-f", "--invalidation-mode", "unchecked-hash",
         "-s", str(root), "-p", "/", str(root / environment.home / "lib")],
        check=True,
        env={**os.environ, "PYTHONHASHSEED": "0"},
    )  # fmt: skip


def write_gzip(path: Path, text: str) -> None:
    """Writes a reproducible gzip file, without name and timestamp."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(gzip.compress(text.encode(), 9, mtime=0))


def write_text(path: Path, text: str, mode: int = 0o644) -> None:
    """Writes a text file, creating its parent directories."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text, encoding="utf-8")
    path.chmod(mode)


def _create_symlink(path: Path, target: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.symlink_to(target)
