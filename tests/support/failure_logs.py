"""Keeps the logs of a failed test's nodes in .cache/failures/TEST/NODE."""

import contextlib
import os
import re
import shutil
from pathlib import Path

DIRECTORY = Path(
    os.environ.get("TEST_FAILURES_DIRECTORY") or Path(__file__).parents[2] / ".cache" / "failures"
)
KEPT_FILES = ("*.toml", "*.log", "conf.d/*", "logs/**/*", "state/*.json*")
MAX_FILE_BYTES = 2 << 20  # the end of a longer file is kept
MAX_NAME_CHARS = 200


def keep(node_name: str, node_directory: Path, description: str) -> str:
    """Copies a node's logs, settings and state files, and returns a sentence that says where they are."""
    target = DIRECTORY / _current_test() / f"{node_name}-{node_directory.name}"
    try:
        shutil.rmtree(target, ignore_errors=True)
        target.mkdir(parents=True)
        (target / "status.txt").write_text(description)
    except OSError as error:  # a guest has the checkout read-only
        return f"the logs could not be kept: {error}"
    for pattern in KEPT_FILES:
        for file in filter(Path.is_file, node_directory.glob(pattern)):
            with contextlib.suppress(OSError):  # the node still runs, and may rotate a log
                _copy_end(file, target / file.relative_to(node_directory))
    return f"the logs are in {target}"


def _current_test() -> str:
    test = os.environ.get("PYTEST_CURRENT_TEST", "no test").rpartition(" (")[0] or "no test"
    return re.sub(r"[^\w.-]+", "-", test)[:MAX_NAME_CHARS]


def _copy_end(source: Path, target: Path) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    with source.open("rb") as file:
        file.seek(max(0, source.stat().st_size - MAX_FILE_BYTES))
        target.write_bytes(file.read(MAX_FILE_BYTES))
