"""Makes sure that every wheel is passed on with its licence texts."""

import re
import shutil
import zipfile
from pathlib import Path

ADDED_TEXTS = Path(__file__).resolve().parent.parent / "licences/wheels"
_LICENCE_NAME = re.compile(r"licen[cs]e|copying", re.IGNORECASE)


class MissingLicenceError(Exception):
    """Something would be passed on without its licence text. The message says what to add."""


def dist_info_stem(wheel: Path) -> str:
    """Returns the wheel's NAME-VERSION, as in the name of its .dist-info directory."""
    name, version, *_ = wheel.name.split("-")
    return f"{name}-{version}"


def add_texts(wheel: Path, target: Path, source: Path | None = None) -> None:
    """Copies the licence texts that the wheel lacks, if any, into the directory ``target``.

    They come from ``source``, by default the wheel's directory in ``ADDED_TEXTS``.

    Raises:
        MissingLicenceError: neither the wheel nor ``ADDED_TEXTS`` has a licence text.
    """
    directory = source or ADDED_TEXTS / dist_info_stem(wheel)
    licence = directory / "LICENSE"
    is_added = licence.is_file() and licence.stat().st_size > 0
    if not is_added and not _has_licence(wheel):
        raise MissingLicenceError(
            f"{wheel.name} has no licence text, and may not be passed on without one. Copy the text from its"
            f" makers' source to {licence}, and build again. {ADDED_TEXTS / 'README.md'} says what else to check."
        )
    for text in directory.glob("*"):
        target.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(text, target / text.name)


def _has_licence(wheel: Path) -> bool:
    """Returns whether the wheel's .dist-info has a licence text. A text elsewhere may be a vendored library's."""
    with zipfile.ZipFile(wheel) as archive:
        files = [Path(member.filename) for member in archive.infolist() if member.file_size]
    metadata = [file for file in files if file.parts[0].endswith(".dist-info")]
    return any(_LICENCE_NAME.search(file.name) for file in metadata)
