"""Keeps a node's secrets out of its support bundle, also when its settings are not valid."""

import contextlib
import re
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

from kvtierd.base.secrets.files import read_secret
from kvtierd.base.secrets.harmless import hidden_values, mask_arguments, mask_value
from kvtierd.base.text_files import TextFileError, read_text
from kvtierd.checks import CheckContext
from kvtierd.doctor.stored_node import StoredNode
from kvtierd.errors import StateError
from kvtierd.plan.engines.config_file import parse_option_file
from kvtierd.plan.engines.identity import path_on_host
from kvtierd.settings import EngineSettings
from kvtierd.settings.hidden import hidden_in_settings
from kvtierd.settings.quoting import hidden_in_tables, mask_tables
from kvtierd.settings.sources import MAX_FILE_BYTES, drop_ins
from kvtierd.settings.syntax import SyntaxFault, parse_toml
from kvtierd.settings.toml_text import format_settings_toml

_KEY_FILE_SETTING: Final = re.compile(r"""key_file\W*?(/[^"'\n#]*)""")

# The six columns before a process's arguments, and its program.
_PROCESS_LINE: Final = re.compile(r"^(\s*(?:\S+ +){6}\S+ )(.+)$", re.MULTILINE)
_UNIT_VARIABLES: Final = re.compile(r"^(\s*Environment\s*=\s*\"?(\w*)=?)((?:.*\\\n)*.*)", re.MULTILINE)


class SettingsFile(NamedTuple):
    """A settings file or drop-in. With a ``fault``, its secrets cannot be recognised, so no text of it may be shown."""

    path: Path
    text: str
    values: dict[str, Any]
    fault: str = ""


def read_settings_sources(main_file: Path) -> list[SettingsFile]:
    """Reads and parses the file and its drop-ins. Never raises."""
    return [_read_settings_file(path) for path in (main_file, *drop_ins(main_file))]


def _read_settings_file(path: Path) -> SettingsFile:
    try:
        size_bytes = path.stat().st_size
    except OSError as error:
        return SettingsFile(path, "", {}, f"cannot be read ({error.strerror})")
    try:
        text = read_text(path, max_bytes=MAX_FILE_BYTES)
    except TextFileError as error:
        place = f" at line {error.line}" if error.line else ""
        return SettingsFile(path, "", {}, f"has {size_bytes} bytes, and cannot be read{place} ({error.kind})")
    parsed = parse_toml(text)
    if isinstance(parsed, SyntaxFault):
        return SettingsFile(path, text, {}, f"has {size_bytes} bytes, and is not TOML at line {parsed.line}")
    return SettingsFile(path, text, parsed)


def format_masked_settings(file: SettingsFile) -> str:
    """Returns the file's values as TOML, as far as they are harmless. Comments are left out."""
    return format_settings_toml(mask_tables(file.values))


def mask_command_output(argv: Sequence[str], output: str) -> str:
    """Returns a command's output without the values that may be secrets in processes' arguments and units' variables."""
    if argv[0] == "ps":
        return _PROCESS_LINE.sub(lambda line: line[1] + " ".join(mask_arguments(line[2].split(" "))), output)
    return _UNIT_VARIABLES.sub(lambda line: line[1] + mask_value(line[2], line[3]), output)


def without_settings_errors(value: Any, main_file: Path) -> Any:
    """Returns text or JSON values in which each error of a settings file has only its position.

    Logs outlast upgrades, and up to 0.6.0 such an error quotes the file, also in the indented hint below it. In the
    system's journal that hint follows the name of the process.
    """
    if isinstance(value, dict):
        return {key: without_settings_errors(inner, main_file) for key, inner in value.items()}
    if isinstance(value, list | tuple):
        return [without_settings_errors(inner, main_file) for inner in value]
    if not isinstance(value, str):
        return value
    position = rf"(?:\.toml|/{re.escape(main_file.name)})(?::\d+)?"
    return re.sub(
        rf"({position}): .*(?:\n(?:.*?\]: )? {{4}}.*)*", r"\1 (the error's text is left out)", value
    )


def find_known_secrets(
    context: CheckContext, node: StoredNode, files: Iterable[SettingsFile], state_files: Iterable[Path]
) -> set[str]:
    """Returns what may be a secret in the present and earlier settings, the stored plan, and the files that they name.

    The logs may have those of earlier settings, and nothing else names them while the present ones are not valid.
    """
    secret_values = set[str]()
    key_files = set[str | None]()
    for file in files:
        if context.settings is None:
            secret_values.update(hidden_in_tables(file.values))
        key_files.update(name.strip() for name in _KEY_FILE_SETTING.findall(file.text))
    for settings in filter(None, (context.settings, *node.earlier_settings())):
        secret_values.update(hidden_in_settings(settings))
        for engine in settings.engine:
            secret_values.update(_hidden_in_option_file(context, engine))
        key_files.update(engine.api_key_file for engine in settings.engine)
        if settings.gateway is not None:
            key_files |= {settings.gateway.api_key_file, settings.gateway.tls_key_file}
    with contextlib.suppress(StateError):
        plan = node.plan()
        for unit in plan.units if plan else ():
            secret_values |= unit.masked_values
    for name in filter(None, key_files):
        # Not read_secret: an operator's key is masked whatever its mode and characters.
        secret_values.update(_key_words(context.view.text(name) or ""))
    for path in state_files:
        if any(word in path.name.lower() for word in ("key", "secret", "token")):
            with contextlib.suppress(OSError, ValueError):
                secret_values.add(read_secret(str(path)))
    return secret_values


def _hidden_in_option_file(context: CheckContext, engine: EngineSettings) -> Iterator[str]:
    """Yields what may be a secret in the engine's ``config`` file; nothing if it has none that can be parsed."""
    path = engine.args.get("config")
    if isinstance(path, str) and path.startswith("/"):
        with contextlib.suppress(ValueError):
            text = context.view.text(path_on_host(path, engine.mounts))
            yield from hidden_values("", parse_option_file(text or ""))


def _key_words(text: str) -> Iterator[str]:
    """Yields the last word of each line, except the -----BEGIN and -----END lines of a PEM file."""
    for line in text.splitlines():
        if not line.startswith("-----"):
            yield from line.split()[-1:]
            yield from line.partition("#")[0].replace(":", " ").split()[-1:]  # NAME:KEY, or before a comment
