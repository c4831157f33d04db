"""Tells where a script lies when it runs, so that it can find its own directory. Blocking."""

import functools
import os
import re
from pathlib import Path
from typing import Final

from kvtierd.tools.importing.invocation import Invocation
from kvtierd.tools.shell.bash.tree import ScriptLocation

DIRECTORY_OF_STREAMS: Final = re.compile(r"/dev|/dev/fd|/proc/\w+/fd")  # as in /dev/stdin
_MAX_PATH_CHARS: Final = 4096


def locate_script(caller: Invocation, file: Path, name: str, started: str | None = None) -> ScriptLocation:
    """Returns the location of the script whose text is in ``file``, which may be a copy.

    The path by which ``caller`` names the script counts. Without one, a script on the host is taken to run where
    ``file`` lies, and that of a container or from a pipe has no known path.

    Args:
        name: The caller's word for the script; "" if there is none.
        started: For a sourced file, the path of the script that the shell runs.
    """
    is_on_host = caller.container is None
    path = caller.absolute_path(name) if name else ""
    is_stream = DIRECTORY_OF_STREAMS.fullmatch(str(file.absolute().parent)) or not file.is_file()
    if not path and is_on_host and not is_stream:
        path = os.path.normpath(file.absolute())
    started = path if started is None else started
    if not is_on_host:  # this host does not show a container's links
        return ScriptLocation(started, path)
    scripts = [Path(script) for script in (started, path) if script]
    return ScriptLocation(started, path, functools.partial(_follow_links, scripts))


def _follow_links(scripts: list[Path], path: str) -> str:
    """Returns the path without links if it leads to one of the scripts or a directory above; else "".

    No other link is shown, since the script's owner may not have the right to see it.
    """
    if not path.startswith("/") or len(path) > _MAX_PATH_CHARS:
        return ""
    try:
        real = os.path.realpath(path, strict=True)
        own = [
            Path(os.path.realpath(each, strict=True))
            for script in scripts
            for each in (script, script.parent)
        ]
    except OSError:  # the script runs on another host, or was moved
        return ""
    return real if any(each.is_relative_to(real) for each in own) else ""
