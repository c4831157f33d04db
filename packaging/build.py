"""Builds the packages: python packaging/build.py [--arch x86_64] [--out dist]

Needs micromamba on PATH, the development environment (make setup) and what packaging/requirements.txt lists;
`make packages` installs the last two.

SOURCE_DATE_EPOCH is the time written into the packages; without it, the time of the last commit. Two builds of the
same commit with the same Python are the same, byte for byte.
"""

import argparse
import dataclasses
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from kvpack import closure, contents, hosts, memcache, nfpm, offline, own_python, stage, wheels
from kvpack.environments import KVTIERD, MEMCACHE
from kvpack.licences import MissingLicenceError
from kvpack.nfpm import Package, Release

from kvtierd.base.installer import MICROMAMBA_PAGE

SOURCE = Path(__file__).resolve().parent.parent
PLACEHOLDER_MAINTAINER = "kvtierd <kvtierd@example.org>"
DESCRIPTION = """\
kvtierd makes tiered KV caches real on Ascend hosts without Kubernetes: HBM
in the inference engine and a shared DRAM pool over MemCache, for vLLM,
SGLang and other engines. It plans, reserves hugepages, writes MemCache's
settings, runs MetaService, pool, engines and a gateway in front of them,
and shows what they do."""
MINIMAL = """
This minimal build lacks NumPy, Matplotlib and the other libraries of
kvtierctl's workload tools."""
MEMCACHE_PACKAGE = "kvtierd-memcache"
MEMCACHE_DESCRIPTION = """\
MemCache and MemFabric with a Python of their own, for the MetaService and
the pool holders that kvtierd runs."""
# Each package that carries a Python, and its environment.
ENVIRONMENTS = {"kvtierd": KVTIERD, MEMCACHE_PACKAGE: MEMCACHE}
VLLM = "The engine drivers vllm-ascend and vllm-cpu. vLLM itself is not in here."
SGLANG = """\
The engine drivers sglang and sglang-cpu, with MemCache as the L3 of the
hierarchical cache. SGLang itself is not in here."""
REFENGINE = """\
A small engine that needs no NPU: for kvtierctl demo, for tests and as an
example. Not for serving."""
GATEWAY = """\
The gateway is part of the package kvtierd. This transitional package is
empty, and can be removed."""
PLUGINS = {
    "vllm": ("Runs vLLM and vLLM Ascend under kvtierd", VLLM),
    "sglang": ("Runs SGLang under kvtierd", SGLANG),
    "refengine": ("Reference engine for kvtierd", REFENGINE),
}


def main() -> None:
    parser = argparse.ArgumentParser(description="Builds kvtierd's .deb and .rpm.")
    parser.add_argument("--arch", action="append", choices=sorted(wheels.PLATFORMS), help="default: all")
    parser.add_argument("--form", action="append", choices=nfpm.FORMS, help="default: both")
    parser.add_argument("--out", type=Path, default=SOURCE / "dist")
    parser.add_argument("--cache", type=Path, default=SOURCE / ".cache/packages", help="for downloads")
    parser.add_argument("--package-version", help="default: the version of kvtierd")
    parser.add_argument("--release", default="1", help="counts packages of one version")
    parser.add_argument(
        "--maintainer", default=os.environ.get("KVTIERD_MAINTAINER") or PLACEHOLDER_MAINTAINER
    )
    parser.add_argument("--sign-with", type=Path, metavar="KEY", help="file with an OpenPGP secret key")
    parser.add_argument("--fast", action="store_true", help="little or no compression: for tests")
    parser.add_argument(
        "--memcache",
        metavar="VERSION",
        default=memcache.locked_version(),
        help=f"of {MEMCACHE_PACKAGE}; default: %(default)s",
    )
    parser.add_argument(
        "--complete", action="store_true", help="add wheels, manual and checksums, for a release"
    )
    arguments = parser.parse_args()
    out = arguments.out.resolve()
    if arguments.complete and any(out.glob("*")):
        parser.error(
            f"{out} is not empty, and its files would become part of the release. Name another --out."
        )
    architectures = arguments.arch or sorted(wheels.PLATFORMS, reverse=True)
    forms = arguments.form or list(nfpm.FORMS)
    if shutil.which("micromamba") is None:
        parser.error(
            f"the packages carry a Python that micromamba fetches. Put it on PATH: {MICROMAMBA_PAGE}"
        )
    os.umask(0o022)
    release = Release(
        version=arguments.package_version or contents.project_version(SOURCE),
        release=arguments.release,
        epoch=build_time(),
        maintainer=arguments.maintainer,
        signing_key=arguments.sign_with.resolve() if arguments.sign_with else None,
        fast=arguments.fast,
    )
    suited_hosts = hosts.describe_hosts(architectures, forms)
    announce_build(release, suited_hosts, with_wheels=arguments.complete)
    with tempfile.TemporaryDirectory(prefix="kvtierd-packages-") as work:
        for index, arch in enumerate(architectures):
            build_memcache(arguments.memcache, arch, forms, release, Path(work), out, arguments.cache)
            build(arch, forms, release, Path(work), out, arguments.cache, noarch=index == 0)
    if arguments.complete:
        offline.collect_wheels(SOURCE, architectures, out / "wheels", arguments.cache, release.epoch)
        offline.write_documents(SOURCE, out, release, suited_hosts)
        offline.write_checksums(out)  # last, so that an interrupted build has none
        print(f"The release is in {out}. Its README.md says which files a host needs.")


def announce_build(release: Release, suited_hosts: str, *, with_wheels: bool) -> None:
    """Says what the result will be good for, while stopping the build still saves its minutes."""
    print(suited_hosts)
    if with_wheels:
        print(f"The release's wheels are for Python {KVTIERD.x_y} only.")
    if release.maintainer == PLACEHOLDER_MAINTAINER:
        print(f"The packages' maintainer is a placeholder, {PLACEHOLDER_MAINTAINER}, which reaches nobody.")
        print('For packages that you pass on, set KVTIERD_MAINTAINER="Name <address>".')
    print("Building, which takes minutes.", flush=True)


def build_time() -> int:
    """The Unix timestamp for reproducible builds."""
    given = os.environ.get("SOURCE_DATE_EPOCH")
    if given:
        return int(given)
    git = subprocess.run(
        ["git", "-C", str(SOURCE), "log", "-1", "--format=%ct"], check=False, capture_output=True, text=True
    )
    if git.returncode == 0:
        return int(git.stdout)
    return int((SOURCE / "CHANGELOG.md").stat().st_mtime)


def build_memcache(
    version: str, arch: str, forms: list[str], release: Release, work: Path, out: Path, cache: Path
) -> None:
    """MemCache's package. It has MemCache's version, and kvtierd's in its release, so a later build is an upgrade."""
    root = work / arch / MEMCACHE_PACKAGE
    memcache.stage_memcache(root, version, arch, cache)
    package = Package(
        MEMCACHE_PACKAGE,
        arch,
        "MemCache for kvtierd",
        MEMCACHE_DESCRIPTION,
        provides=(MEMCACHE.feature,),
        licence="MulanPSL-2.0",
    )
    own_release = dataclasses.replace(
        release, version=version, release=f"{release.version}.{release.release}"
    )
    write(package, forms, own_release, [root], work, out)


def build(
    arch: str, forms: list[str], release: Release, work: Path, out: Path, cache: Path, *, noarch: bool
) -> None:
    """The other packages of one architecture, with ``noarch`` also those without machine code."""

    def download(names: Iterable[str]) -> list[Path]:
        entries = closure.read_lock_entries(SOURCE / "requirements.lock", names)
        return wheels.download(entries, KVTIERD.x_y, arch, cache) if entries else []

    daemon = closure.dependency_closure(["kvtierd"])
    base = closure.dependency_closure(["kvtierd"], extras=frozenset({"workload"}))
    root = work / arch / "kvtierd"
    stage.stage_interpreter(root, KVTIERD, arch, cache)
    stage.stage_programs(root)
    own = wheels.build([SOURCE], work / "own", release.epoch)
    libraries = download(daemon - {"uv"})  # it makes MemCache's environment, which here is a package
    pip = download(["pip"])  # for third parties' plugins
    stage.stage_distributions(root, KVTIERD, [*libraries, *pip, *own], arch)
    stage.stage_paths_of_running_units(root)
    contents.stage_system(root, SOURCE, version=release.version, epoch=release.epoch)
    package = Package(
        "kvtierd",
        arch,
        "Node daemon for a tiered KV cache on Ascend hosts",
        DESCRIPTION,
        with_scripts=True,
        depends=(MEMCACHE_PACKAGE,),
        provides=(KVTIERD.feature,),
    )
    workload = work / arch / "workload"
    stage.stage_distributions(workload, KVTIERD, download(base - daemon), arch)
    # The same name with a lower version: changing to the full package is an upgrade, which stops no engine.
    # Without a pool, the reference engine uses the full package's NumPy.
    minimal = dataclasses.replace(
        package, description=DESCRIPTION + MINIMAL, conflicts=("kvtierd-plugin-refengine",)
    )
    lower = dataclasses.replace(release, release=f"{release.release}~minimal")
    with ThreadPoolExecutor() as threads:  # compressing these two takes most of a build's time
        full = threads.submit(write, package, forms, release, [root, workload], work, out)
        write(minimal, forms, lower, [root], work / "minimal", out / "minimal")
        full.result()
    for name, (summary, description) in PLUGINS.items():
        has_engine = name == "refengine"  # with libraries that have machine code
        if not has_engine and not noarch:
            continue
        plugin = Package(
            f"kvtierd-plugin-{name}",
            arch if has_engine else "noarch",
            summary,
            description,
            depends_on_base=True,
            depends=(MEMCACHE.feature,) if has_engine else (),
        )
        (wheel,) = wheels.build([SOURCE / f"plugins/kvtierd-{name}"], work / f"own-{name}", release.epoch)
        libraries = download(closure.dependency_closure([f"kvtierd-{name}"]) - base)
        root = work / arch / plugin.name
        stage.stage_distributions(root, KVTIERD, [*libraries, wheel], arch)
        if has_engine:
            memcache.stage_reference_engine(root, wheel, arch, cache)
        write(plugin, forms, release, [root], work, out)
    write_transitional_gateway(arch, forms, release, work, out)


def write_transitional_gateway(arch: str, forms: list[str], release: Release, work: Path, out: Path) -> None:
    """Writes the empty package that takes the place of 0.7.0's kvtierd-gateway.

    That one stops the gateway when it is removed, but not when it is upgraded. So kvtierd must not conflict with it,
    break it or obsolete it. The file names keep the architecture, which scripts rely on.
    """
    package = Package(
        "kvtierd-gateway",
        arch,
        "Transitional package for the gateway of kvtierd",
        GATEWAY,
        depends_on_base=True,
        section="oldlibs",
    )
    write(package, forms, release, [], work, out)


def write(
    package: Package, forms: list[str], release: Release, roots: list[Path], work: Path, out: Path
) -> None:
    """One package in each format."""
    for form in forms:
        extra = work / package.arch / f"{package.name}-{form}"
        shutil.rmtree(extra, ignore_errors=True)
        contents.stage_format(
            extra, SOURCE, package=package.name, form=form, full_version=release.full_version,
            maintainer=release.maintainer, epoch=release.epoch,
        )  # fmt: skip
        if environment := ENVIRONMENTS.get(package.name):
            own_python.link_authorities(extra, environment, form)
        path = nfpm.build_package(
            package, release, form, [*roots, extra], SOURCE / "packaging/scripts", work / "nfpm", out
        )
        print(f"{path.stat().st_size / 1_000_000:8.1f} MB  {path}")


if __name__ == "__main__":
    try:
        main()
    except MissingLicenceError as error:
        sys.exit(str(error))
