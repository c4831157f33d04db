"""Lays out the manual as the package installs it, with links that work there.

The pages of docs/ lie at the top, where alerts and man pages look for them. All other files keep their path, and the
manual's index becomes index.md, because the project's README has its name.
"""

import os.path
import re
from pathlib import Path

from kvpack.stage import write_text

FILES = (
    "README.md",
    "README.zh-CN.md",
    "docs/*.md",
    "docs/*.svg",
    "docs/dashboards/*",
    "docs/design/*.md",
    "examples/**/*",
    "plugins/*/README.md",
)
BITMAPS = "docs/*.png"
INDEX = Path("docs/README.md")
_RELATIVE_LINK = re.compile(r"\[(?P<label>[^\[\]]+)\]\((?P<path>[\w./-]+)(?P<anchor>#[\w-]*)?\)")


def installed_files(source: Path) -> dict[Path, str]:
    """Returns the content of each text file, with links rewritten, by path below the package's doc directory."""
    texts = {
        path.relative_to(source): path.read_text(encoding="utf-8")
        for pattern in FILES
        for path in sorted(source.glob(pattern))
        if path.is_file()
    }
    shipped = {*texts, *(directory for path in texts for directory in path.parents)}
    shipped.update(path.relative_to(source) for path in source.glob(BITMAPS))
    return {
        _installed_path(path): _rewrite_links(path, text, shipped) if path.suffix == ".md" else text
        for path, text in texts.items()
    }


def install(source: Path, documents: Path) -> None:
    """Writes the manual with its pictures into the package's directory of documents."""
    for path, text in installed_files(source).items():
        write_text(documents / path, text)
    for bitmap in source.glob(BITMAPS):
        copy = documents / _installed_path(bitmap.relative_to(source))
        copy.write_bytes(bitmap.read_bytes())
        copy.chmod(0o644)


def _installed_path(path: Path) -> Path:
    """Returns the path below the package's doc directory: the source path without a leading docs/."""
    if path == INDEX:
        return Path("index.md")
    return path.relative_to("docs") if path.is_relative_to("docs") else path


def _rewrite_links(page: Path, text: str, shipped: set[Path]) -> str:
    """Returns the page with each link pointing to the installed file, or else naming the file in the source."""

    def rewrite_link(link: re.Match[str]) -> str:
        target = Path(os.path.normpath(page.parent / link["path"]))
        if target not in shipped:
            place = f"`{target}` in the source"
            return place if link["label"] == str(target) else f"{link['label']} [{place}]"
        path = os.path.relpath(_installed_path(target), _installed_path(page).parent)
        return f"[{link['label']}]({path}{link['anchor'] or ''})"

    return _RELATIVE_LINK.sub(rewrite_link, text)
