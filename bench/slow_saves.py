"""Makes the saves of vllm-ascend slow, and says when they have ended."""

import contextlib
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

SAVE_SECONDS = 0.1
_QUIET_SECONDS = 4 * SAVE_SECONDS  # without the end of a save, after which none is taken to be queued
_LONGEST_SECONDS = 120.0


class SlowSaves:
    """Gives engines ``in_engine/sitecustomize.py`` through ``env``. Only one of them may save at a time."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self.env = {
            "PYTHONPATH": str(Path(__file__).with_name("in_engine")),
            "BENCH_SAVE_SECONDS": str(SAVE_SECONDS),
            "BENCH_SAVES_FILE": str(file),
        }

    @contextlib.contextmanager
    def awaited(self) -> Iterator[None]:
        """Ends when the saves that were caused within it have. Raises if there were none."""
        before = self._count()
        yield
        deadline = time.monotonic() + _LONGEST_SECONDS
        while time.monotonic() < deadline:
            seen = self._count()
            time.sleep(_QUIET_SECONDS)
            if before < seen == self._count():
                return
        raise TimeoutError(f"the engine has made no slow save, or still saves after {_LONGEST_SECONDS:.0f} s")

    def _count(self) -> int:
        return self._file.stat().st_size


@contextlib.contextmanager
def slow_saves() -> Iterator[SlowSaves]:
    with tempfile.NamedTemporaryFile(prefix="kvtierd-saves-") as file:
        yield SlowSaves(Path(file.name))
