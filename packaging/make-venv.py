"""make-venv.py DIRECTORY: makes a virtual environment with pip, like ``python -m venv`` in a tenth of the time.

That spends its time on running pip from its wheel, and on compiling it. Unpacking the same wheel is enough.
"""

from __future__ import annotations

import ensurepip
import sys
import sysconfig
import venv
import zipfile
from pathlib import Path

PIP_COMMAND = '#!/bin/sh\nexec "$(dirname "$0")/python" -m pip "$@"\n'


def main(directory: Path) -> None:
    wheel = find_pip_wheel()
    venv.create(directory, symlinks=True, with_pip=wheel is None)
    if wheel is None:
        return
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(sysconfig.get_path("purelib", "venv", {"base": directory}))
    for name in ("pip", "pip3"):
        command = directory / "bin" / name
        command.write_text(PIP_COMMAND)
        command.chmod(0o755)


def find_pip_wheel() -> Path | None:
    """Returns the wheel that ensurepip would install, or ``None`` if this Python keeps it in an unusual place."""
    places = (sysconfig.get_config_var("WHEEL_PKG_DIR"), Path(ensurepip.__file__).with_name("_bundled"))
    name = f"pip-{ensurepip.version()}-*.whl"
    return next((wheel for place in places if place for wheel in Path(place).glob(name)), None)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
