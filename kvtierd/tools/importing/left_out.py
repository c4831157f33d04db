"""Names the commands that start no engine and so are not taken over, and says what takes a router's place.

Any argument may be a secret. So a name has only the program, and arguments that are known to be harmless.
"""

import itertools
import posixpath
import re
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Final

from kvtierd.base.secrets.redact import secrets_in
from kvtierd.base.wording import join_names
from kvtierd.command_lines.unknown_parts import as_written
from kvtierd.mmc_conf.urls import is_ip_address
from kvtierd.tools.importing.container import find_published_address
from kvtierd.tools.importing.invocation import MAX_SHOWN_CHARS, Invocation
from kvtierd.tools.importing.setup_commands import is_without_effect
from kvtierd.tools.importing.wrappers import find_python_arguments

# These tune the process or the host. Their arguments are shown, since they say what to set elsewhere.
_TUNES_PROCESS_OR_HOST: Final = re.compile(r"ulimit|umask|renice|sysctl|cpupower|swapoff|modprobe")
_KERNEL_SETTING: Final = re.compile(r"(^|[> \"'])/(proc/)?sys/")
# A path has no colon or equals sign, unlike a URL with a password or an option with its value.
_VERB_OR_SCRIPT: Final = re.compile(r"start|stop|install|[^\s:=]+\.(sh|py)")
# The name of a program, module, script, image or process. vllm-ascend's examples are scripts such as hybrid_proxy_server.py.
_ROUTER: Final = re.compile(
    r"((sglang|vllm)(-|_|::)router|smg)(\.\w+)*|sgl-model-gateway|nginx|haproxy|[\w-]{0,80}(proxy|router)[\w-]{0,80}\.py"
)
_ENCODER_PROXY: Final = re.compile(r"(^|_)epd_")  # for encode, prefill and decode


class LeftOutCommands:
    """Collects the commands of the given files that start no engine."""

    def __init__(self) -> None:
        self._lines: dict[Path, dict[str, set[int]]] = {}  # by file and name
        self._router_remarks: list[str] = []

    def add(self, command: Invocation, redirections: Sequence[str] = ()) -> None:
        """Records a command, which comes without its wrappers, unless it has no effect."""
        if remark := describe_router(command):
            self._router_remarks.append(remark)
        elif name := _name_command(command, redirections):
            self.add_named(command, name)

    def add_named(self, command: Invocation, name: str) -> None:
        """Records a command under this name, which must hold no secret."""
        shown = name if len(name) <= MAX_SHOWN_CHARS else f"{name[:MAX_SHOWN_CHARS]}..."
        line = int(command.where.rpartition(":")[2])
        self._lines.setdefault(command.file, {}).setdefault(shown, set()).add(line)

    def add_container(self, started: Invocation, command: Invocation | None) -> None:
        """Records a router that a new container runs, as its ``command`` or as the entrypoint of its image."""
        assert started.container is not None
        image = posixpath.basename(started.container.image).partition(":")[0]
        entrypoint = started.with_argv((image, *started.container.command))
        if remark := (describe_router(command) if command else "") or describe_router(entrypoint):
            self._router_remarks.append(remark)

    def remarks(self, scripts: Collection[Path]) -> list[str]:
        """Returns a remark that lists the commands of each of these files, and one for each router in any file.

        Another file may be no script at all, and what was read as its commands may be a key.
        """
        listings = [
            f"not taken over from {file}: {', '.join(_with_lines(name, lines) for name, lines in names.items())}"
            for file, names in self._lines.items()
            if file in scripts
        ]
        return [*listings, *dict.fromkeys(self._router_remarks)]


def _with_lines(name: str, lines: Collection[int]) -> str:
    numbers = join_names([str(line) for line in sorted(lines)])
    return f"{name} ({'line' if len(lines) == 1 else 'lines'} {numbers})"


def _name_command(command: Invocation, redirections: Sequence[str]) -> str:
    """Returns the words by which the operator knows the command; "" if it leaves nothing behind."""
    targets = {"echo": redirections, "printf": redirections, "tee": command.argv}.get(command.program, ())
    writes_to_kernel = any(map(_KERNEL_SETTING.search, targets))
    if writes_to_kernel or (redirections and not command.argv):  # the latter is "exec > log"
        return as_written(" ".join((*command.argv, *redirections)))
    if _TUNES_PROCESS_OR_HOST.fullmatch(command.program):
        return as_written(" ".join(command.argv))
    if is_without_effect(command):
        return ""
    # The first word may be a whole command in quotes, a misplaced assignment, or an option that has lost its line.
    first_word = re.split(r"[\s:=]", as_written(command.argv[0]), maxsplit=1)[0]
    program = posixpath.basename(first_word)
    match [as_written(word) for word in find_python_arguments(command) or command.argv[1:2]]:
        case ["-m", module, *_] if re.fullmatch(r"[\w.]+", module):
            return f"{program} -m {module}"
        case [word, *_] if _VERB_OR_SCRIPT.fullmatch(word):
            return f"{program} {word}"
    return program


def describe_router(command: Invocation) -> str:
    """Returns a remark on what takes the place of a router or proxy; "" for any other command."""
    match find_python_arguments(command):
        case ["-m", word, *_] | [word, *_]:
            name = posixpath.basename(as_written(word))
        case _:
            name = command.program
    if not _ROUTER.fullmatch(name):
        return ""
    keep = (
        f"{command.where}: the router {name} is not taken over, but clients need it."
        " Keep it running when you stop the old engine's script or container"
    )
    if _ENCODER_PROXY.search(name):
        return f"{keep}; [gateway] cannot take its place, since it has no role for encoders"
    host, port = _find_listen_address(command)
    settings = []
    if host:
        settings.append(f'host = "{host}"')
    if port:
        settings.append(f"port = {port}")
    if secrets_in(command.argv):
        settings.append("its key in api_key_file")
    with_settings = f" with {join_names(settings)}" if settings else ""
    return f"{keep}, or let [gateway] take its port{with_settings} (docs/gateway.md)"


def _find_listen_address(router: Invocation) -> tuple[str, int]:
    """Returns the address and port of ``--host`` and ``--port`` as clients see them; "" or 0 for what is not known."""
    words = [part for word in router.argv for part in word.split("=", 1)]
    values = dict(itertools.pairwise(words))
    host = values.get("--host", "")
    port = values.get("--port", "")
    port_number = int(port) if re.fullmatch(r"[0-9]{1,5}", port) else 0
    if router.container and router.container.network != "host":
        host, port_number = find_published_address(router.container, port_number) or ("", 0)
    return host if is_ip_address(host) else "", port_number
