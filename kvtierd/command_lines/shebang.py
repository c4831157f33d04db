"""Reads which Python runs an installed program such as ``vllm``. Pure."""

import posixpath
import re
import shlex
from typing import Final

_MAX_HEAD_CHARS: Final = 4096
_PYTHON: Final = re.compile(r"python[\d.]*t?")


def parse_interpreter(program_text: str) -> str:
    """Returns the Python that a program's first lines name: an absolute path, a name to find on PATH, or ""."""
    first, _, rest = program_text[:_MAX_HEAD_CHARS].partition("\n")
    if not first.startswith("#!"):
        return ""
    words = first.removeprefix("#!").split()
    # For a path that is long or has blanks, installers write a shell's command into the second line.
    if rest.startswith("'''exec' "):
        try:
            words = shlex.split(rest.partition("\n")[0])[1:]
        except ValueError:
            return ""
    elif words and posixpath.basename(words[0]) == "env":
        words = [word for word in words[1:] if not word.startswith("-") and "=" not in word]
    interpreter = words[0] if words else ""
    name = posixpath.basename(interpreter) if interpreter.startswith("/") else interpreter
    return interpreter if _PYTHON.fullmatch(name) else ""
