"""Lets the nodes run the product of a commit instead of the checkout's."""

import contextlib
import shutil
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

from tests.support import releases


@contextlib.contextmanager
def product_of(commit: str) -> Iterator[None]:
    """Nodes that start in this block run that commit, on the checkout's emulator, whose delays the search needs."""
    with tempfile.TemporaryDirectory(prefix="kvtierd-release-") as directory:
        source = releases.unpack(commit, Path(directory, "source"))
        emulator = Path("kvtierd", "emulator")
        shutil.copytree(releases.CHECKOUT / emulator, source / emulator, dirs_exist_ok=True)
        python = releases.install(source, Path(directory, "venv"))
        # "python -m" imports from the working directory first.
        with mock.patch.object(sys, "executable", python), contextlib.chdir(directory):
            yield
