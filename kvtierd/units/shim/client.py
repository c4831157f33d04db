"""The daemon's client for shims: launch, connect, request and response, each with a deadline."""

import asyncio
import contextlib
import json
import os
import sys
from pathlib import Path
from typing import Any

import kvtierd
from kvtierd.errors import UnitError
from kvtierd.units.shim import record as shim_record

START_LIMIT_SECONDS = 20.0
ANSWER_LIMIT_SECONDS = 3.0
_MAX_ANSWER_BYTES = 1 << 20
# The launcher runs without site-packages (``-I -S``), so its first argument says where kvtierd is.
_BOOT_LAUNCHER = "import sys; sys.path.append(sys.argv[1]); from kvtierd.units.shim.start import main; main()"
_IMPORT_ROOT = str(Path(kvtierd.__file__).parent.parent)

Record = dict[str, Any]  # see kvtierd.units.shim.record


class NoAnswerError(Exception):
    """The shim cannot be reached: it has gone or it hangs."""


async def connect(directory: Path) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Connects to the shim of the unit with this directory, or raises ``NoAnswerError``. The caller closes the writer.

    By way of the directory's descriptor, since a socket address holds only 107 bytes.
    """
    try:
        fd = os.open(directory, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    except OSError as error:
        raise NoAnswerError from error
    try:
        async with asyncio.timeout(ANSWER_LIMIT_SECONDS):
            path = f"/proc/self/fd/{fd}/{shim_record.SOCKET}"
            return await asyncio.open_unix_connection(path, limit=_MAX_ANSWER_BYTES)
    except (OSError, TimeoutError) as error:
        raise NoAnswerError from error
    finally:
        os.close(fd)


async def read_answer(reader: asyncio.StreamReader, limit_seconds: float | None) -> dict[str, Any]:
    """Returns the next JSON answer. Raises ``NoAnswerError`` on a timeout, a disconnect or an invalid answer."""
    try:
        async with asyncio.timeout(limit_seconds):
            answer = json.loads(await reader.readline())
    except (OSError, TimeoutError, ValueError) as error:
        raise NoAnswerError from error
    if not isinstance(answer, dict):
        raise NoAnswerError
    return answer


async def ask_shim(directory: Path, request: dict[str, Any], limit_seconds: float) -> dict[str, Any]:
    """Sends one request on a new connection and returns the answer. Raises ``NoAnswerError``."""
    reader, writer = await connect(directory)
    try:
        writer.write(json.dumps(request).encode() + b"\n")
        return await read_answer(reader, limit_seconds)
    finally:
        writer.close()


async def launch_shim(directory: Path, request: dict[str, Any]) -> Record:
    """Runs ``kvtierd.units.shim.start`` with this request and returns the new record.

    Raises:
        UnitError: with the launcher's code, or ``unit.start`` (too slow) or ``unit.shim-died`` (no answer at all).
    """
    unit_id = directory.name
    environment = {"LC_ALL": "C.UTF-8"}
    library_path = os.environ.get("LD_LIBRARY_PATH")
    if library_path:  # the interpreter itself may need it; the unit never sees it
        environment["LD_LIBRARY_PATH"] = library_path
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-I", "-S", "-c", _BOOT_LAUNCHER, _IMPORT_ROOT, unit_id),
        env=environment,
        cwd="/",
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    errors = b""
    try:
        async with asyncio.timeout(START_LIMIT_SECONDS):
            text = json.dumps({"directory": str(directory), "root": _IMPORT_ROOT, **request})
            output, errors = await process.communicate(text.encode())
        answer = json.loads(output)
    except TimeoutError:
        message = f"the shim of {unit_id} was not up after {START_LIMIT_SECONDS:.0f} s"
        raise UnitError(message, code="unit.start") from None
    except ValueError:
        last_error = errors.decode(errors="replace").strip().splitlines()[-1:]
        why = f"it said: {last_error[0]}" if last_error else ""
        raise UnitError(
            f"the shim of {unit_id} could not be started", why=why, code="unit.shim-died"
        ) from None
    finally:
        if process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
    if not answer["ok"]:
        raise UnitError(answer["message"], hint=answer["hint"], code=answer["code"])
    record: Record = answer["record"]
    return record
