"""Finds the Python of an imported engine. Blocking."""

from __future__ import annotations

import posixpath
import shutil
from collections.abc import Callable

from kvtierd.command_lines.shebang import parse_interpreter
from kvtierd.importing.found_engine import FoundEngine
from kvtierd.importing.setup_commands import SYSTEM_PATH


def find_interpreter(
    engine: FoundEngine, from_driver: str, read_file: Callable[[str], str | None], remarks: list[str]
) -> str:
    """Returns the engine's interpreter; "" for the default one.

    ``from_driver`` is the interpreter in the command; unless that is an absolute path, returns ``engine.python``. For a
    program such as ``/opt/bin/vllm`` it is only a guess, so the program's shebang decides. If the guess must do, a
    remark is added.
    """
    if not from_driver.startswith("/"):
        return engine.python
    if from_driver in engine.argv:
        return from_driver
    program = engine.argv[0]
    text = read_file(program)
    named = parse_interpreter(text or "")
    if named.startswith("/"):
        return named
    if named and (on_path := engine.python or _find_on_engine_path(engine, named)):
        return on_path
    problem = "cannot be read here" if text is None else "does not name the path of its Python"
    remarks.append(
        f"{program} {problem}, so {from_driver} is assumed; if another Python runs it, write that as python in"
        " [[engine]] and [meta]"
    )
    return from_driver


def _find_on_engine_path(engine: FoundEngine, name: str) -> str | None:
    """Returns the program's path in the engine's ``PATH``; ``None`` if it is missing, or for a container."""
    if engine.container is not None:
        return None
    path = engine.env.get("PATH", SYSTEM_PATH)
    for reference in ("$PATH", "${PATH}"):
        path = path.replace(reference, SYSTEM_PATH)
    directories = filter(posixpath.isabs, path.split(":"))
    return shutil.which(name, path=":".join(directories))
