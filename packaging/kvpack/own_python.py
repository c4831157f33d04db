"""Stages conda-forge's Pythons, so that the packages need none of the host's. As a program, it renews the pins."""

import hashlib
import json
import os
import re
import shutil
import subprocess
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from packaging.version import Version

from kvpack.environments import KVTIERD, MEMCACHE, Environment
from kvpack.wheels import GLIBC

LOCK = Path(__file__).resolve().parent.parent / "python.lock"
PLATFORMS = {"x86_64": "linux-64", "aarch64": "linux-aarch64"}
# The packages whose libraries the kept modules load. The C and C++ libraries are the host's, as for the NPU's driver.
PACKAGES = (
    "python",
    "bzip2",
    "libexpat",
    "libffi",
    "liblzma",
    "libmpdec",
    "libsqlite",
    "libuuid",
    "libzlib",
    "openssl",
    "zstd",
)
# For terminals, windows, compiling against Python, and its own tests.
NOT_KEPT = (
    "site-packages", "__pycache__", "test", "tests", "idlelib", "tkinter", "turtle*", "ensurepip", "venv",
    "pydoc_data", "config-3*", "*.orig", "_sysconfigdata_*conda*", "_tkinter*", "readline.*", "_curses*",
    "_test*", "_ctypes_test*", "xx*", "_xx*", "*.exe", "fetch_macholib*",
)  # fmt: skip
# Where each family of distributions keeps its certificate authorities, by the name under which OpenSSL looks here.
AUTHORITIES = {
    "deb": {"cert.pem": "/etc/ssl/certs/ca-certificates.crt", "certs": "/etc/ssl/certs"},
    "rpm": {"cert.pem": "/etc/pki/tls/certs/ca-bundle.crt", "certs": "/etc/pki/tls/certs"},
}
_CHANNEL = ("--override-channels", "--channel", "conda-forge")
HEADER = "# The Pythons in the packages, from conda-forge: platform, Python, name, version, build, SHA-256. See README.md.\n"


def stage(root: Path, environment: Environment, arch: str, cache: Path) -> None:
    """Copies the pinned Python under ``root``: interpreter, standard library, their shared objects and licences.

    Downloads the packages into ``cache`` first if needed.
    """
    source = _ensure_pinned_environment(environment, arch, cache)
    home = root / environment.home
    library = f"lib/python{environment.x_y}"
    shutil.copytree(
        source / library, home / library, ignore=shutil.ignore_patterns(*NOT_KEPT), dirs_exist_ok=True
    )
    waiting = [Path(shutil.copy(source / f"bin/python{environment.x_y}", home / "bin"))]
    waiting += (home / library / "lib-dynload").glob("*.so")
    while waiting:
        # The names that a file loads are among its strings, whatever its architecture.
        for name in map(
            bytes.decode, re.findall(rb"(?<=\0)lib[\w+-]+\.so[\d.]*(?=\0)", waiting.pop().read_bytes())
        ):
            if (
                (source / "lib" / name).exists()
                and not (home / "lib" / name).exists()
                and "python" not in name
            ):
                waiting.append(Path(shutil.copy(source / "lib" / name, home / "lib" / name)))
    shutil.copytree(source / "licenses", home / "licenses")


def link_authorities(root: Path, environment: Environment, form: str) -> None:
    """Links the host's certificate authorities under ``root``, so that the bundled OpenSSL trusts them."""
    directory = root / environment.home / "ssl"
    directory.mkdir(parents=True)
    for name, target in AUTHORITIES[form].items():
        # Relative: nfpm would look at an absolute target on the building machine, and pack a directory for it.
        (directory / name).symlink_to(os.path.relpath(target, f"{environment.prefix}/ssl"))


def read_pins(x_y: str, arch: str) -> list[list[str]]:
    """Returns name, version, build and hash of each package that python.lock pins for this Python and architecture."""
    rows = [line.split() for line in LOCK.read_text(encoding="ascii").splitlines()]
    return [row[2:] for row in rows if row[:2] == [PLATFORMS[arch], x_y]]


def _ensure_pinned_environment(environment: Environment, arch: str, cache: Path) -> Path:
    """Returns a directory in ``cache`` with the pinned packages, unpacked for their final path.

    Downloads the packages, unless a directory for the same pins is complete. Raises ``ValueError`` if a downloaded
    package's hash differs from the pin.
    """
    pinned = read_pins(environment.x_y, arch)
    prefix = cache.resolve() / f"python-{arch}-{hashlib.sha256(str(pinned).encode()).hexdigest()[:16]}"
    if not (prefix / ".complete").exists():
        shutil.rmtree(prefix, ignore_errors=True)
        specs = [f"{name}={version}={build}" for name, version, build, _ in pinned]
        _run_micromamba_create(
            prefix, arch, ["--no-deps", "--no-pyc", "--relocate-prefix", environment.prefix, *specs]
        )
        for name, version, build, sha256 in pinned:
            record = json.loads((prefix / f"conda-meta/{name}-{version}-{build}.json").read_bytes())
            if record["sha256"] != sha256:
                raise ValueError(f"{name} {version} has the hash {record['sha256']}, not that in {LOCK.name}")
            licences = Path(record["extracted_package_dir"], "info/licenses")
            target = prefix / f"licenses/{name}-{version}"
            if licences.exists():
                shutil.copytree(licences, target)
            else:  # SQLite is in the public domain
                target.mkdir(parents=True)
                (target / "LICENSE").write_text(f"{record['license']}\n", encoding="utf-8")
        (prefix / ".complete").touch()
    return prefix


def _run_micromamba_create(prefix: Path, arch: str, arguments: Sequence[str]) -> Any:
    """Runs ``micromamba create`` and returns the parsed JSON output.

    On a failure, prints the end of the output and raises ``subprocess.CalledProcessError``.
    """
    command = [
        "micromamba",
        "create",
        "--yes",
        "--json",
        "--prefix",
        str(prefix),
        "--platform",
        PLATFORMS[arch],
    ]
    command += [*_CHANNEL, *arguments]
    environment = {**os.environ, "CONDA_OVERRIDE_GLIBC": GLIBC}
    done = subprocess.run(command, env=environment, stdout=subprocess.PIPE, text=True, check=False)
    if done.returncode:
        print(done.stdout[-2000:])
    done.check_returncode()
    return json.loads(done.stdout)


def _search_sqlite_spec(platform: str) -> str:
    """Returns the spec of conda-forge's newest SQLite build that does not load ICU, which is larger than Python."""
    command = ["micromamba", "search", "--json", "--platform", platform, *_CHANNEL, "libsqlite"]
    builds = json.loads(subprocess.check_output(command))["result"]["pkgs"]
    plain = [each for each in builds if not any(name.startswith("icu") for name in each["depends"])]
    newest = max(plain, key=lambda each: Version(each["version"]))
    return f"libsqlite={newest['version']}={newest['build']}"


def _find_newest_pins(x_y: str, arch: str) -> list[str]:
    platform = PLATFORMS[arch]
    specs = [f"python={x_y}", _search_sqlite_spec(platform)]
    with tempfile.TemporaryDirectory() as directory:
        answer = _run_micromamba_create(Path(directory, "python"), arch, ["--dry-run", *specs])
    found = {package["name"]: package for package in answer["actions"]["LINK"]}
    rows = [[found[name][key] for key in ("name", "version", "build", "sha256")] for name in PACKAGES]
    return [f"{platform} {x_y} {' '.join(row)}\n" for row in rows]


def renew_pins() -> None:
    """Rewrites python.lock with conda-forge's newest builds of both Pythons and the matching libraries."""
    lines = [HEADER]
    for arch in PLATFORMS:
        for environment in (KVTIERD, MEMCACHE):
            lines += _find_newest_pins(environment.x_y, arch)
    LOCK.write_text("".join(lines), encoding="ascii")


if __name__ == "__main__":
    renew_pins()
