"""Joins the options of an engine's ``--config`` file with those of its command line. Pure.

vLLM and SGLang turn the file into words and put them in front of the command's own, so the command line wins.
"""

import json
import re
from typing import Any, NamedTuple

from kvtierd.base.secrets.files import MASK
from kvtierd.base.secrets.harmless import is_plain_name
from kvtierd.base.secrets.redact import redact
from kvtierd.command_lines.engine import EngineLine, with_option_words
from kvtierd.command_lines.imported import EngineCommand
from kvtierd.command_lines.options import Options, split_options
from kvtierd.plan.engine_profile import EngineProfile
from kvtierd.plan.engines.config_file import parse_option_file


class JoinedOptions(NamedTuple):
    """A command as the engine reads it.

    Attributes:
        line, options: With the options of the file among them.
        file_secrets: The names of the options whose secrets are in the file. They must not get onto a command line.
        remarks: What the operator should know.
    """

    line: EngineLine
    options: Options
    file_secrets: list[str]
    remarks: list[str]


def join_config_file(line: EngineLine, command: EngineCommand, profile: EngineProfile) -> JoinedOptions:
    """Returns the line's options, joined with those of its ``--config`` file if ``command.files`` has that file.

    The command line wins, and ``config`` stays among the options.

    Raises ``ValueError`` for an invalid or empty file, or unless the option is written once as ``--config FILE``.
    """
    own = split_options(line.words, profile)
    remarks = [f"--{name} is given more than once; the last one is kept" for name in own.repeated]
    if "config" not in own.values:
        return JoinedOptions(line, own, [], remarks)
    if "config" in own.repeated or not own.values["config"]:
        raise ValueError("--config must name exactly one file")
    (path,) = own.values["config"]
    if "--config" not in line.words:
        raise ValueError(f"the engine ignores --config={path}; write --config {path}, or leave it out")
    if path not in command.files:
        return JoinedOptions(line, own, [], remarks)
    file_words = []
    try:
        in_file = parse_option_file(command.files[path])
        if not in_file:
            raise ValueError("it has no options; check that it is the right file, or leave out --config")
        for key, value in in_file.items():
            file_words += _entry_to_words(key, value, line.kind, profile, remarks)
    except ValueError as error:
        raise ValueError(f"{path}: {error}") from None
    # --config ends a list at the end of the file, which would otherwise take the model for one of its values.
    words = (*file_words, "--config", path, *line.words)
    options = split_options(words, profile)
    file_secrets = [
        name
        for name, texts in options.values.items()
        if name not in own.values and any(redact({name: text}) != {name: text} for text in texts)
    ]
    remarks.append(f"the options of {path} are in the settings now, and that file is no longer read")
    return JoinedOptions(with_option_words(line, words), options, file_secrets, remarks)


def _entry_to_words(key: str, value: Any, kind: str, profile: EngineProfile, remarks: list[str]) -> list[str]:
    """Returns the command-line words that the engine makes of one entry of the file.

    True gives ``--KEY``. False gives ``--no-KEY`` if the engine has that switch, and otherwise no words. An SGLang
    option that takes a value gets either as its value. An empty list, and null for vLLM, give no words and a remark.
    Raises ``ValueError`` for an invalid name, or a value of the wrong kind.
    """
    if not re.fullmatch(r"[a-z][a-z0-9_-]*(\.[^=\s]+)?", key):
        shown = key[:60] if is_plain_name(key) else MASK
        raise ValueError(f"{shown!a} is not the name of an option; write NAME: VALUE, as in port: 8000")
    option = profile.option(key.replace("_", "-"))
    is_known = option is not None and not option.removed
    takes_value = option is not None and is_known and bool(option.accepts)
    if value == [] or (value is None and kind == "vllm"):  # vLLM takes None for "not set"
        remarks.append(f"{key} has no value in the file, and is left out")
        return []
    if isinstance(value, bool):
        if takes_value and kind == "sglang":
            return [f"--{key}={json.dumps(value)}"]
        if value:
            return [f"--{key}"]
        return _words_for_false(key, profile, remarks)
    if is_known and not takes_value:
        raise ValueError(f"{key} is a switch; write true or false, without quotes")
    if isinstance(value, list):
        if option is not None and not option.count and len(value) > 1:
            raise ValueError(f"{key} takes one value, not a list")
        return [f"--{key}", *map(str, value)]
    return [f"--{key}={json.dumps(value) if isinstance(value, dict) else value}"]


def _words_for_false(key: str, profile: EngineProfile, remarks: list[str]) -> list[str]:
    """Returns ``["--no-KEY"]`` and adds a remark if the engine has that switch; else returns no words.

    vLLM looks for the opposite switch by the name as it is written, and so finds none for a name with underscores. That
    case gets a remark too.
    """
    if profile.has(f"no-{key}"):
        remarks.append(f"{key}: false becomes --no-{key}, as in vLLM 0.30; 0.23 and older ignored that line")
        return [f"--no-{key}"]
    if profile.has(f"no-{key.replace('_', '-')}"):
        remarks.append(f"{key}: false is left out, since vLLM ignores false for a name with underscores")
    return []
