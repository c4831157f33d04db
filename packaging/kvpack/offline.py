"""Adds to the packages what a release for hosts without internet needs: wheels, documents and checksums."""

import hashlib
import importlib.metadata
import shutil
import string
from collections.abc import Sequence
from pathlib import Path

from kvpack import closure, licences, manual, nfpm, stage, wheels
from kvpack.environments import KVTIERD, MEMCACHE
from kvtierd.memcache.install import LOCK as MEMCACHE_LOCK

CHECKSUMS = "SHA256SUMS"
# Which hosts need each package, by its directory and name.
NEEDED_BY = {
    "kvtierd": "every host",
    "minimal/kvtierd": "instead of that file, a host that runs neither the demo nor the workload tools",
    "kvtierd-memcache": "every host",
    "kvtierd-plugin-vllm": "a host that runs vLLM",
    "kvtierd-plugin-sglang": "a host that runs SGLang",
    "kvtierd-plugin-refengine": "a host that runs `kvtierctl demo`",
    "kvtierd-gateway": "only a host that has an earlier `kvtierd-gateway`, to upgrade that; it is empty",
}


def collect_wheels(source: Path, architectures: Sequence[str], out: Path, cache: Path, epoch: int) -> None:
    """Puts kvtierd, its plugins and the libraries of all extras into ``out``, and those of MemCache's environment.

    The architectures share the directory, since pip chooses by a wheel's name. Missing licence texts go beside the
    wheels, which so keep the hashes that their makers published.
    """
    plugins = [source / "plugins" / name for name in sorted(closure.OWN_DISTRIBUTIONS - {"kvtierd"})]
    wheels.build([source, *plugins], out, epoch)
    extras = frozenset(importlib.metadata.metadata("kvtierd").get_all("Provides-Extra", []))
    libraries = closure.read_lock_entries(
        source / "requirements.lock", closure.dependency_closure(closure.OWN_DISTRIBUTIONS, extras=extras)
    )
    for arch in architectures:
        own = wheels.download(libraries, KVTIERD.x_y, arch, cache)
        of_memcache = wheels.download(closure.read_lock(MEMCACHE_LOCK), MEMCACHE.x_y, arch, cache)
        for wheel in (*own, *of_memcache):
            shutil.copyfile(wheel, out / wheel.name)
    for wheel in sorted(out.glob("*.whl")):
        licences.add_texts(wheel, out / "licenses" / licences.dist_info_stem(wheel))


def write_documents(source: Path, out: Path, release: nfpm.Release, hosts: str) -> None:
    """Adds the manual, and a README.md that begins with ``hosts`` and says which of the packages a host needs."""
    manual.install(source, out / "manual")
    shutil.copyfile(source / "CHANGELOG.md", out / "manual/CHANGELOG.md")
    shutil.copyfile(source / "LICENSE", out / "LICENSE")
    tables = [
        _tabulate_packages(out, arch, form)
        for arch in wheels.PLATFORMS
        for form in nfpm.FORMS
        if _find_packages(out, "kvtierd", arch, form)
    ]
    template = string.Template((source / "packaging/release-readme.md.tmpl").read_text(encoding="utf-8"))
    text = template.substitute(
        version=release.full_version,
        hosts=hosts,
        tables="\n\n".join(tables),
        python=KVTIERD.x_y,
        memcache_python=MEMCACHE.x_y,
    )
    stage.write_text(out / "README.md", text)


def _tabulate_packages(out: Path, arch: str, form: str) -> str:
    lines = [f"### {arch}, .{form}", "", "| file | needed by |", "|---|---|"]
    for name, needed_by in NEEDED_BY.items():
        files = _find_packages(out, name, arch, form) or _find_packages(out, name, "noarch", form)
        lines += [f"| `{file.relative_to(out)}` | {needed_by} |" for file in files]
    return "\n".join(lines)


def _find_packages(out: Path, name: str, arch: str, form: str) -> list[Path]:
    any_version = "[0-9]*"
    return sorted(out.glob(nfpm.file_name(name, any_version, arch, form)))


def write_checksums(directory: Path) -> None:
    """Writes SHA256SUMS into ``directory``, for every file below, in the form that ``sha256sum --check`` reads."""
    lines = []
    for path in sorted(filter(Path.is_file, directory.rglob("*"))):
        with path.open("rb") as stream:
            digest = hashlib.file_digest(stream, "sha256").hexdigest()
        lines.append(f"{digest}  {path.relative_to(directory)}\n")
    (directory / CHECKSUMS).write_text("".join(lines), encoding="utf-8")
