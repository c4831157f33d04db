"""Runs the programs that read an engine's weights: in a child, with the engine's rights, and never on the event loop."""

import asyncio
import contextlib
import dataclasses
import json
import sys
from collections.abc import Callable, Sequence
from typing import Any

from kvtierd.base.system_calls import system_call
from kvtierd.errors import HostError
from kvtierd.host import weight_hashes, weight_samples
from kvtierd.host.mounted_paths import reader_ids


@dataclasses.dataclass(frozen=True, slots=True)
class WeightFile:
    """One state of a file.

    Attributes:
        stamp: Changes with the file; "" if the file was too young for that to be certain.
        fingerprint: A hash of its samples.
        whole_hash: A hash of all its bytes; "" until that is made.
    """

    stamp: str
    fingerprint: str
    real_path: str
    size_bytes: int
    modified_ns: int
    whole_hash: str = ""


WeightFiles = dict[str, dict[str, WeightFile]]  # path of a model or adapter -> name of a file -> its state


def list_hashes(hashed: WeightFiles) -> dict[str, dict[str, str]]:
    """Returns the whole hash of each file, by path and name."""
    return {path: {name: file.whole_hash for name, file in files.items()} for path, files in hashed.items()}


@system_call
async def sample_weights(files: WeightFiles, cache: dict[str, str], user: str | None) -> None:
    """Fills ``files``, for each path, with the state of each file by name.

    ``cache`` has the fingerprints by stamp, and is updated too. Raises ``HostError`` if the reader fails.
    """

    def take_line(path: str, name: str, *state: Any) -> None:
        files[path][name] = file = WeightFile(*state)
        # Each fingerprint is cached as it comes, so that a try after a timeout goes on where this one ends.
        cache.pop(file.stamp, None)  # moves it to the end, which is pruned last
        if file.stamp:
            cache[file.stamp] = file.fingerprint

    await _run_reader(weight_samples.__file__, [list(files), cache, reader_ids(user)], take_line)


@system_call
async def hash_weights(
    files: Sequence[WeightFile], user: str | None, note_progress: Callable[[int, int, str], None]
) -> None:
    """Hashes the files whole. Raises ``HostError`` if the reader fails, or a file is no longer in this state.

    ``note_progress`` gets a file's index, how many of its bytes are done, and its hash once all are.
    """
    request = [[(file.real_path, file.stamp) for file in files], reader_ids(user)]
    await _run_reader(weight_hashes.__file__, request, note_progress)


async def _run_reader(program: str, request: object, take_line: Callable[..., None]) -> None:
    """Sends the request to the program as JSON, and calls ``take_line`` with the items of each line that it prints."""
    pipe = asyncio.subprocess.PIPE
    command = (sys.executable, "-I", "-S", program)
    child = await asyncio.create_subprocess_exec(*command, stdin=pipe, stdout=pipe, stderr=pipe)
    assert child.stdin and child.stdout and child.stderr  # noqa: PT018 - they are pipes
    try:
        child.stdin.write(json.dumps(request).encode())
        child.stdin.close()
        async for line in child.stdout:
            take_line(*json.loads(line))
        error_lines = (await child.stderr.read()).decode(errors="replace").splitlines()
        if await child.wait():
            raise HostError(error_lines[-1] if error_lines else "their reader was killed")
    finally:
        with contextlib.suppress(ProcessLookupError):
            child.kill()
