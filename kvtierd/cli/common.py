"""Shared by all verbs: common options, locating the daemon, and printing."""

import json
import os
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from kvtierd.base.sanitize import sanitize
from kvtierd.base.wording import join_names, with_unit_names
from kvtierd.cli.node_advice import address_commands
from kvtierd.cli.wait_option import BARE_WAIT

if TYPE_CHECKING:
    from kvtierd.control.client import ControlClient
    from kvtierd.settings import Settings

DEFAULT_SETTINGS = Path("/etc/kvtierd/kvtierd.toml")
DEFAULT_SOCKET = Path("/run/kvtierd/kvtierd.sock")
UNLIMITED_COLUMNS = 1_000_000
_RESTORE_HINT = "restore the last good settings with kvtierctl rollback --last-good, or correct the file"

SettingsOption = Annotated[
    Path | None,
    typer.Option(
        "--settings", "-s", metavar="FILE", help="Settings file; default /etc/kvtierd/kvtierd.toml."
    ),
]
SocketOption = Annotated[
    Path | None,
    typer.Option("--socket", metavar="PATH", help="Control socket; default: from the settings."),
]
CaOption = Annotated[Path, typer.Option("--ca", metavar="DIR", help="Where ca.pem and ca.key are.")]
JsonOption = Annotated[bool, typer.Option("--json", help="Print JSON with documented fields.")]

# Options given before the verb; the verb's own win.
global_options: dict[str, Path | None] = {"settings": None, "socket": None}
# Warnings that are printed when the verb has ended.
final_warnings: set[str] = set()
# With --node: the node that the printed texts are about, so that their advice is for that node.
advised: dict[str, str | None] = {"node": None}


def was_given(context: typer.Context, parameter: str) -> bool:
    """Returns whether the operator has given this option, even if with the default value."""
    source = context.get_parameter_source(parameter)
    return source is not None and source.name != "DEFAULT"


def warn_of_ignored(context: typer.Context, condition: str, *parameters: str) -> None:
    """Warns that those of these parameters that the operator has given have no effect, as in "without --url"."""
    by_name = {parameter.name: parameter for parameter in context.command.params}
    ignored = []
    for name in parameters:
        parameter = by_name[name]
        if was_given(context, name):
            is_option = parameter.param_type_name == "option"
            ignored.append(parameter.opts[0] if is_option else parameter.metavar or name)
    if ignored:
        verb = "has" if len(ignored) == 1 else "have"
        warn(f"{join_names(ignored, at_most=len(ignored))} {verb} no effect {condition}")


def is_wait_bare(context: typer.Context) -> bool:
    """Returns whether the operator has written --wait without seconds, and so has set no limit for a start."""
    return bool(context.meta.get(BARE_WAIT))


def settings_path(option: Path | None) -> tuple[Path, bool]:
    """Returns the settings file to use, and whether an option or ``KVTIERD_SETTINGS`` has named the file."""
    explicit_file = option or global_options["settings"]
    if explicit_file is None and os.environ.get("KVTIERD_SETTINGS"):
        explicit_file = Path(os.environ["KVTIERD_SETTINGS"])
    return (explicit_file, True) if explicit_file else (DEFAULT_SETTINGS, False)


def load_selected_settings(option: Path | None) -> Settings:
    """Loads and validates the file that ``settings_path`` selects. Raises ``InvalidSettingsError``."""
    from kvtierd.settings import load_settings

    return load_settings(settings_path(option)[0].absolute())


def explicit_socket(option: Path | None) -> Path | None:
    """Returns the socket that an option or ``KVTIERD_SOCKET`` names, if any."""
    variable = os.environ.get("KVTIERD_SOCKET")
    return option or global_options["socket"] or (Path(variable) if variable else None)


def socket_path(settings: Path | None, socket: Path | None, *, needs_settings: bool = False) -> Path:
    """Returns the daemon's socket: from an option or ``KVTIERD_SOCKET``, else the settings, else the default.

    Adds to ``final_warnings`` if the socket is found although the settings are invalid.

    Raises:
        InvalidSettingsError: the settings are wrong, and either lead to no socket or the verb ``needs_settings``.
    """
    if explicit := explicit_socket(socket):
        return explicit
    file, is_explicit = settings_path(settings)
    if not is_explicit and not file.exists():
        return DEFAULT_SOCKET
    from kvtierd.settings.runtime_dir import find_runtime_dir, validated_runtime_dir

    if runtime := validated_runtime_dir(file, os.environ):
        return runtime / DEFAULT_SOCKET.name
    from kvtierd.settings.load import InvalidSettingsError, summarize_problems
    from kvtierd.settings.sources import unreadable_drop_ins

    try:
        return Path(load_selected_settings(settings).paths.runtime) / DEFAULT_SOCKET.name
    except InvalidSettingsError as error:
        runtime = find_runtime_dir(file, os.environ) or (None if is_explicit else DEFAULT_SOCKET.parent)
        # A file that this user may not read is no mistake, and the daemon checks it.
        private = {str(path) for path in unreadable_drop_ins(file.absolute())}
        if not is_explicit and not os.access(file, os.R_OK):
            private.add(str(file))
        problems = [problem for problem in error.problems if problem.file not in private]
        if runtime is not None and not problems:
            return runtime / DEFAULT_SOCKET.name
        if runtime is not None and _is_absent(runtime / DEFAULT_SOCKET.name):
            error.why = f"kvtierd does not run either: there is no control socket in {runtime}"
            error.hint = f"{_RESTORE_HINT}; then systemctl start kvtierd"
        if needs_settings or runtime is None or not os.access(runtime / DEFAULT_SOCKET.name, os.F_OK):
            raise
        # The verb goes on with a warning, so that a typo in the settings does not cut the operator off from the daemon.
        more = f"; kvtierctl conf check {file} lists all" if len(problems) > 1 else ""
        final_warnings.add(f"the settings are not valid: {summarize_problems(problems)}{more}")
        return runtime / DEFAULT_SOCKET.name


def drop_repeated_warning(problem_codes: Iterable[str]) -> None:
    """Clears ``final_warnings`` if the daemon's problems already say that the settings are invalid."""
    if "settings.not-in-force" in problem_codes:
        final_warnings.clear()


def _is_absent(socket: Path) -> bool:
    """Returns whether the socket is surely missing, and not just hidden by permissions."""
    try:
        return not socket.exists()
    except OSError:
        return False


def is_node_specified(settings: Path | None, socket: Path | None) -> bool:
    """Returns whether an option or an environment variable names a settings file or a control socket."""
    _, has_settings = settings_path(settings)
    return has_settings or explicit_socket(socket) is not None


def connect(
    settings: Path | None,
    socket: Path | None,
    *,
    needs_settings: bool = False,
    any_release: bool = False,
    node: str | None = None,
) -> ControlClient:
    """Returns a client for the daemon, or through it for the daemon of ``node``. It connects at the first call.

    Raises ``InvalidSettingsError`` as ``socket_path`` does; with ``needs_settings``, also where a warning would do.
    ``any_release`` is for the verbs that the refusal of too old a daemon itself asks for.
    """
    from kvtierd.control.client import ControlClient

    path = socket_path(settings, socket, needs_settings=needs_settings)
    if node is None:
        return ControlClient(path, checks_release=not any_release)
    from kvtierd.control.node_client import NodeClient

    def set_advised_node(is_from_node: bool) -> None:
        advised["node"] = node if is_from_node else None

    set_advised_node(True)
    return NodeClient(path, sanitize(node), operator_name(), set_advised_node)


def operator_name() -> str:
    """Returns the name of the user who runs kvtierctl; under sudo, with that of the user who has called sudo."""
    import pwd

    try:
        name = pwd.getpwuid(os.getuid()).pw_name
    except KeyError:
        name = f"uid {os.getuid()}"
    caller = os.environ.get("SUDO_USER", name)
    return sanitize(name if caller == name else f"{caller} (as {name})")


def is_interactive() -> bool:
    """Returns whether a question can be asked on a terminal."""
    return sys.stdin is not None and sys.stdin.isatty() and sys.stdout.isatty()


def piped_width(*, stderr: bool = False) -> int | None:
    """Returns a width at which nothing wraps, for a pipe or file; ``None`` for a terminal or with ``COLUMNS``."""
    is_terminal = os.isatty(2 if stderr else 1)
    return None if is_terminal or os.environ.get("COLUMNS") else UNLIMITED_COLUMNS


def warn(text: str) -> None:
    """Prints a warning on stderr."""
    print_text(f"kvtierctl: warning: {text}", error=True)


def print_text(*lines: str, error: bool = False) -> None:
    """Prints human-readable lines on stdout, or with ``error`` on stderr.

    Control characters and newlines within a line are escaped, and unit ids are replaced by names.
    """
    print(*map(format_for_display, lines), sep="\n", file=sys.stderr if error else sys.stdout, flush=True)


def format_for_display(text: str) -> str:
    """Returns the text as one line, with control characters escaped and unit ids replaced by names."""
    return with_unit_names(sanitize(with_advised_node(text)))


def with_advised_node(value: Any) -> Any:
    """Returns a text or JSON value whose commands are for the node of --node. The output of units is unchanged."""
    node = advised["node"]
    if node is None:
        return value
    if isinstance(value, dict):
        return {key: part if key == "last_lines" else with_advised_node(part) for key, part in value.items()}
    if isinstance(value, list):
        return [with_advised_node(part) for part in value]
    return address_commands(value, node) if isinstance(value, str) else value


def print_quoted(line: str) -> None:
    """Prints a line that is not kvtierd's own wording, such as a unit's output: escaped, and otherwise unchanged."""
    print_raw(sanitize(line))


def print_raw(text: str) -> None:
    """Prints text without escaping, for programs to read."""
    print(text, flush=True)


def print_json(value: Any) -> None:
    """Prints the value as one indented JSON document on stdout."""
    print_raw(json.dumps(with_advised_node(value), indent=2))
