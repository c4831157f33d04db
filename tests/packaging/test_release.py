"""What make release builds, in a guest without a network: the manual's commands for such a host."""

import os
import re
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest
from kvpack import licences, offline, wheels
from kvpack.environments import KVTIERD, MEMCACHE

from kvtierd.emulator.build import ensure_driver
from tests.packaging.systems import assert_hits, system
from tests.support.debian import Debian, build_packages, commands

EVERYTHING = (
    "kvtierd[memcache,workload,gateway,stacks]",  # gateway is in 0.7.0's manual; pip only warns of it
    "kvtierd-refengine",
    "kvtierd-vllm",
    "kvtierd-sglang",
)


@pytest.fixture(scope="module")
def release(dist: Path) -> Path:
    if os.environ.get("KVTIERD_TEST_DIST") and not (dist / offline.CHECKSUMS).exists():
        pytest.skip("KVTIERD_TEST_DIST names only packages: run make release, and name dist/release")
    return dist


def carry_over(release: Path, debian: Debian) -> None:
    assert debian.shell("tail --lines +2 /proc/net/route") == "", "the guest has a network"
    shutil.copytree(release, debian.path("/release"))


def add_python(debian: Debian, version: str) -> None:
    prefix = f"/opt/python{version}"
    create = ["micromamba", "create", "--yes", "--quiet", "--override-channels", "--channel", "conda-forge"]
    place = ["--prefix", debian.path(prefix), "--relocate-prefix", prefix]
    subprocess.run([*create, *place, f"python={version}"], check=True)
    debian.path(f"/usr/bin/python{version}").symlink_to(f"{prefix}/bin/python{version}")


def test_every_file_has_a_checksum(release: Path) -> None:
    checksums = release / offline.CHECKSUMS
    listed = {release / line.split()[1] for line in checksums.read_text().splitlines()}
    assert listed == set(filter(Path.is_file, release.rglob("*"))) - {checksums}
    others = {path.name for path in release.iterdir() if path.suffix not in (".deb", ".rpm")}
    assert others == {offline.CHECKSUMS, "README.md", "LICENSE", "manual", "minimal", "wheels"}


def test_the_readme_says_who_needs_each_package(release: Path) -> None:
    named = re.findall(r"`(\S+\.(?:deb|rpm))`", (release / "README.md").read_text())
    assert {release / name for name in named} == {*release.rglob("*.deb"), *release.rglob("*.rpm")}


def test_every_wheel_has_a_licence_text_inside_or_beside_it(release: Path) -> None:
    lacking = set()
    for wheel in release.glob("wheels/*.whl"):
        with zipfile.ZipFile(wheel) as archive:
            files = "\n".join(archive.namelist())
        if not re.search(r"\.dist-info/.*(LICEN[CS]E|COPYING)", files):
            lacking.add(licences.dist_info_stem(wheel))
    assert lacking == {text.parent.name for text in release.glob("wheels/licenses/*/LICENSE")}


def test_a_host_without_python_checks_the_files_installs_and_runs_the_demo(
    release: Path, tmp_path: Path
) -> None:
    debian = system(12, tmp_path)
    carry_over(release, debian)
    enter, check, install, demo = commands("offline")
    debian.shell(f"{enter}; {check}; {install}")
    assert_hits(debian.shell(f"{demo} --json", timeout_seconds=600))

    (damaged,) = debian.path("/release").glob("kvtierd-plugin-vllm_*.deb")
    damaged.write_bytes(damaged.read_bytes()[:-1])
    done = debian.run("bash", "-euc", f"{enter}; {check}", check=False)
    assert done.returncode == 1
    assert done.stdout == f"{damaged.name}: FAILED\n"


def test_the_wheels_install_and_run_the_demo(release: Path, debian: Debian) -> None:
    carry_over(release, debian)
    ensure_driver(debian.path("/root/.cache/kvtierd/emulator"))  # this guest has no compiler
    for version in (KVTIERD.x_y, MEMCACHE.x_y):
        add_python(debian, version)
    *installation, demo = commands("wheels")
    debian.shell("\n".join(["cd /release", *installation]))
    assert_hits(debian.shell(f"cd /release; {demo} --no-compare --json"))


@pytest.mark.parametrize("arch", wheels.PLATFORMS)
def test_the_wheels_suffice_for_all_extras_and_plugins(arch: str, release: Path, tmp_path: Path) -> None:
    pip = [sys.executable, "-m", "pip", "download", "--dest", tmp_path, "--only-binary", ":all:"]
    only_the_release = ["--no-index", "--find-links", release / "wheels"]
    subprocess.run(
        [*pip, *only_the_release, *wheels.target_options(KVTIERD.x_y, arch), *EVERYTHING], check=True
    )
    assert set(os.listdir(tmp_path)) <= set(os.listdir(release / "wheels"))


@pytest.mark.parametrize("name", sorted(wheels.SOURCE_ONLY))
def test_a_library_built_from_source_does_not_hold_the_time_of_the_build(name: str, release: Path) -> None:
    (wheel,) = release.glob(f"wheels/{name}-*.whl")
    with zipfile.ZipFile(wheel) as archive:
        assert {member.date_time[0] for member in archive.infolist()} == {1980}


def test_no_older_file_becomes_part_of_a_release(tmp_path: Path, capfd) -> None:
    older = tmp_path / "kvtierd_0.1.0-1_amd64.deb"
    older.touch()
    with pytest.raises(subprocess.CalledProcessError):
        build_packages(tmp_path, "--complete")
    assert "is not empty" in capfd.readouterr().err
    assert list(tmp_path.iterdir()) == [older]
