"""Stages the non-Python files of the packages: units, man pages, completion, documentation and settings."""

import datetime
import re
from pathlib import Path

from kvpack import completion, conffile, man, manual
from kvpack.stage import write_gzip, write_text

SYSTEMD_FILES = {
    "kvtierd.service": "usr/lib/systemd/system/kvtierd.service",
    "kvtierd-hugepages.service": "usr/lib/systemd/system/kvtierd-hugepages.service",
    "kvtierd.slice": "usr/lib/systemd/system/kvtierd.slice",
    "kvtierd.preset": "usr/lib/systemd/system-preset/80-kvtierd.preset",
    "kvtierd.sysusers": "usr/lib/sysusers.d/kvtierd.conf",
    "kvtierd.tmpfiles": "usr/lib/tmpfiles.d/kvtierd.conf",
}
IN_CONTAINER = "usr/lib/kvtierd/in-container"
DEBIAN_ONLY, RPM_ONLY = "deb", "rpm"
# dpkg stops to ask about a conffile that both sides changed, even with DEBIAN_FRONTEND=noninteractive. So the .deb has a
# template, which postinst copies at the first installation. rpm never asks.
SETTINGS_FILE = {DEBIAN_ONLY: "usr/share/kvtierd/kvtierd.toml", RPM_ONLY: "etc/kvtierd/kvtierd.toml"}


def stage_system(root: Path, source: Path, *, version: str, epoch: int) -> None:
    """Stages the files common to the kvtierd .deb and .rpm. ``epoch`` is the man pages' date, in Unix seconds."""
    for name, target in SYSTEMD_FILES.items():
        write_text(root / target, (source / "systemd" / name).read_text(encoding="utf-8"))
    text = (source / "packaging/in-container.sh").read_text(encoding="utf-8")
    write_text(root / IN_CONTAINER, text, 0o755)
    (root / "etc/kvtierd/conf.d").mkdir(parents=True)
    date = datetime.datetime.fromtimestamp(epoch, datetime.UTC).strftime("%Y-%m-%d")
    for name, text in man.render_pages(version, date).items():
        write_gzip(root / f"usr/share/man/man{name[-1]}" / f"{name}.gz", text)
    write_text(root / "usr/share/bash-completion/completions/kvtierctl", completion.render_bash_script())
    manual.install(source, root / "usr/share/doc/kvtierd")


def stage_format(
    root: Path, source: Path, *, package: str, form: str, full_version: str, maintainer: str, epoch: int
) -> None:
    """Stages the format-specific files: licence and changelog; for kvtierd also settings and zsh completion.

    A .deb also gets its lintian overrides. ``full_version``, ``maintainer`` and ``epoch`` (Unix seconds) serve only
    Debian's changelog.
    """
    if package == "kvtierd":
        zsh = "vendor-completions" if form == DEBIAN_ONLY else "site-functions"
        write_text(root / f"usr/share/zsh/{zsh}/_kvtierctl", completion.render_zsh_script())
        write_text(root / SETTINGS_FILE[form], conffile.render())
    documents = root / "usr/share/doc" / package
    changes = (source / "CHANGELOG.md").read_text(encoding="utf-8")
    if form == RPM_ONLY:
        write_text(
            root / "usr/share/licenses" / package / "LICENSE",
            (source / "LICENSE").read_text(encoding="utf-8"),
        )
        write_text(documents / "CHANGELOG.md", changes)
        return
    write_gzip(documents / "changelog.gz", changes)
    when = datetime.datetime.fromtimestamp(epoch, datetime.UTC).strftime("%a, %d %b %Y %H:%M:%S +0000")
    write_gzip(
        documents / "changelog.Debian.gz",
        f"{package} ({full_version}) unstable; urgency=medium\n\n  * What changed is in changelog.gz.\n\n"
        f" -- {maintainer}  {when}\n",
    )
    write_text(
        documents / "copyright",
        render_debian_copyright(package, bundled=BUNDLED_LICENCE_NOTES.get(package, "")),
    )
    overrides = source / "packaging/lintian" / f"{package}.overrides"
    if overrides.exists():
        write_text(root / "usr/share/lintian/overrides" / package, overrides.read_text(encoding="utf-8"))


BUNDLED_LICENCE_NOTES = {
    "kvtierd": "Libraries from the Python package index: each with its own licence, in *.dist-info beside it."
    " The licences of its Python and of that one's libraries are in /usr/lib/kvtierd/licenses.",
    "kvtierd-memcache": "MemCache and MemFabric are under the Mulan Permissive Software License v2, in *.dist-info."
    " The file NOTICE beside their licences lists the libraries inside them, of which libzmq is under MPL-2.0."
    " The licences of their Python and of that one's libraries are in /usr/lib/kvtierd/memcache/licenses.",
    "kvtierd-plugin-refengine": "Libraries from the Python package index: each with its own licence, in *.dist-info.",
}


def render_debian_copyright(package: str, *, bundled: str) -> str:
    """Returns a copyright file that declares Apache-2.0 for all files. ``bundled``, if any, becomes a comment."""
    text = (
        "Format: https://www.debian.org/doc/packaging-manuals/copyright-format/1.0/\n"
        f"Upstream-Name: {package}\n\n"
        "Files: *\nCopyright: 2026 the authors of kvtierd\nLicense: Apache-2.0\n"
    )
    if bundled:
        text = text.replace("\n\nFiles", f"\nComment: {bundled}\n\nFiles", 1)
    return text + (
        "\nLicense: Apache-2.0\n On Debian systems the full text of the Apache License, Version 2.0, is in\n"
        " /usr/share/common-licenses/Apache-2.0.\n"
    )


def project_version(source: Path) -> str:
    text = (source / "kvtierd/__init__.py").read_text(encoding="utf-8")
    match = re.search(r'__version__ = "([^"]+)"', text)
    assert match is not None, "kvtierd/__init__.py has no __version__"
    return match[1]
