"""The packages with their own Python, on systems that have none: install, demo, removal."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest
import trustme

from tests.packaging.built import base_debs, deb, needs, rpm
from tests.packaging.systems import RELEASES, assert_hits, system
from tests.support.debian import Debian

PYTHON = "/usr/lib/kvtierd/bin/python"


def assert_the_demo_hits(debian: Debian) -> None:
    assert_hits(debian.shell("kvtierctl demo --no-compare --json"))


@pytest.mark.parametrize("release", RELEASES)
def test_the_deb(release: int, dist: Path, tmp_path: Path) -> None:
    debian = system(release, tmp_path)
    debian.install(*base_debs(dist, "refengine"))
    assert_the_demo_hits(debian)
    debian.run(
        PYTHON,
        "-Ic",
        "import bz2, compression.zstd, ctypes, _decimal, lzma, pyexpat, sqlite3, ssl, uuid, zlib",
    )
    debian.run(PYTHON, "-Ic", "import aiohttp, httptools, msgspec, uvloop, xxhash")

    authority = trustme.CA()
    authority.cert_pem.write_to_path(str(debian.path("/usr/local/share/ca-certificates/own.crt")))
    trusted = "import ssl; print(ssl.create_default_context().get_ca_certs())"
    assert "trustme" not in debian.run(PYTHON, "-Ic", trusted).stdout
    debian.run("update-ca-certificates")
    assert "trustme" in debian.run(PYTHON, "-Ic", trusted).stdout

    debian.run("dpkg", "--purge", "kvtierd-plugin-refengine", "kvtierd", "kvtierd-memcache")
    assert not debian.path("/usr/lib/kvtierd").exists()


def test_the_rpm(dist: Path, tmp_path: Path) -> None:
    """rpm knows nothing of Debian's libraries, so it does not check for them."""
    debian = system(11, tmp_path)
    names = ("kvtierd", "kvtierd-memcache", "kvtierd-plugin-refengine")
    for name in names:
        shutil.copy(rpm(dist, name), debian.path("/srv"))
    debian.shell("rpm --install --nodeps /srv/*.rpm")
    assert_the_demo_hits(debian)
    debian.run("rpm", "--erase", *names)
    assert not debian.path("/usr/lib/kvtierd").exists()


@pytest.mark.parametrize("arch", ["amd64", "arm64"])
def test_they_need_only_what_they_declare(arch: str, dist: Path, tmp_path: Path) -> None:
    needs("readelf", "binutils")
    for name in ("kvtierd", "kvtierd-memcache", "kvtierd-plugin-refengine"):
        subprocess.run(["dpkg-deb", "--extract", deb(dist, name, arch), tmp_path], check=True)
    files = [path for path in tmp_path.rglob("*") if ".so" in path.name or path.name.startswith("python3.")]
    files = [path for path in files if path.is_file() and path.read_bytes()[:4] == b"\x7fELF"]
    said = subprocess.check_output(["readelf", "--dynamic", "--version-info", "--wide", *files], text=True)
    of_glibc = re.compile(r"lib(c|m|dl|rt|pthread|util)\.so|ld-linux")
    needed = {name for name in re.findall(r"NEEDED.*\[(.*)\]", said) if not of_glibc.match(name)}
    assert needed - {path.name for path in files} <= {"libstdc++.so.6", "libgcc_s.so.1", "libz.so.1"}
    for library, declared in (("GLIBC", (2, 28)), ("GLIBCXX", (3, 4, 22))):
        versions = re.findall(rf"Name: {library}_([\d.]+) +Flags", said)
        assert max(tuple(map(int, version.split("."))) for version in versions) <= declared
    licensed = {path.name.rsplit("-", 1)[0] for path in (tmp_path / "usr/lib/kvtierd/licenses").iterdir()}
    assert {"python", "openssl"} <= licensed
