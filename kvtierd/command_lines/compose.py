"""Converts the services of a compose file to ``docker run`` commands. Pure."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator, Mapping
from typing import Any, Final

import yaml

from kvtierd.command_lines.script import Command, Script
from kvtierd.command_lines.words import NOT_SET, Unknown

MAX_NODES: Final = 100_000  # an alias can make a small file huge
# Keys of a service, and their options of docker run. Those in _SAME keep their name, with dashes.
_OPTIONS: Final = {
    "container_name": "name",
    "volumes": "volume",
    "devices": "device",
    "environment": "env",
    "ports": "publish",
    "network_mode": "network",
    "working_dir": "workdir",
    "extra_hosts": "add-host",
    "mem_limit": "memory",
    "ulimits": "ulimit",
    "labels": "label",
    "sysctls": "sysctl",
    "cpuset": "cpuset-cpus",
}
_SAME: Final = frozenset(
    {
        "privileged",
        "ipc",
        "pid",
        "runtime",
        "shm_size",
        "env_file",
        "user",
        "cap_add",
        "security_opt",
        "tmpfs",
        "restart",
    }
    | {"hostname", "group_add", "dns", "init", "tty"}
)
# $$, $NAME or ${NAME:-default}. The groups are the bare name, the braced name, the modifier and the default.
_VARIABLE: Final = re.compile(r"\$(?:\$|([A-Za-z_]\w*)|\{(\w+)(?:(:?[-?+])([^{}]*))?\})")


def is_compose(text: str) -> bool:
    """Whether the text is a compose file and no script."""
    return re.search(r"""^(\s*\{)?\s*["']?services["']?\s*:""", text, re.MULTILINE) is not None


def read_compose(text: str, variables: Mapping[str, str] = {}) -> Script:
    """One command for each service. ``variables`` are those of the ``.env`` file. Raises ``ValueError``."""
    reader = _Reader(variables)
    try:
        # Markdown fences become empty lines, so that line numbers stay right.
        root = yaml.compose(re.sub(r"(?m)^```\w*\s*?$", "", text), yaml.SafeLoader)
        services = _entries(root).get("services")
        return Script([reader.service(node) for node in _entries(services).values()], reader.assumed)
    except yaml.MarkedYAMLError as error:
        line = error.problem_mark.line + 1 if error.problem_mark else 1
        raise ValueError(f"line {line} is not YAML: {error.problem}") from None
    except (yaml.YAMLError, RecursionError) as error:
        raise ValueError(f"it is not YAML: {str(error).splitlines()[0]}") from None


def _entries(node: Any) -> dict[str, Any]:
    """A mapping's nodes by key, with those that ``<<`` merges in."""
    if not isinstance(node, yaml.MappingNode):
        return {}
    merged: dict[str, Any] = {}
    for key, value in node.value:
        if key.value == "<<":
            for other in value.value if isinstance(value, yaml.SequenceNode) else [value]:
                # As YAML defines it, an earlier merged mapping wins over a later one, and own keys over both.
                merged = _entries(other) | merged
    return merged | {str(key.value): value for key, value in node.value if key.value != "<<"}


class _Reader:
    """Takes every scalar as the text that the file has: YAML would read 0123 and ``no`` otherwise."""

    def __init__(self, variables: Mapping[str, str]) -> None:
        self.assumed: list[Unknown] = []
        self._variables = variables
        self._nodes = 0

    def service(self, node: Any) -> Command:
        entries = _entries(node)
        words = ["docker", "run"]
        for key, value in entries.items():
            if key in _OPTIONS or key in _SAME:
                option = _OPTIONS.get(key, key.replace("_", "-"))
                words += [f"--{option}={item}" for item in self._items(key, self._value(value), value)]
            elif key == "extends":
                words.append(f"--label={Unknown(value.start_mark.line + 1, key, 'is not read').mark()}")
            elif key not in {"image", "entrypoint", "command"}:
                words.append(f"--compose-key={key}")
        line = node.start_mark.line + 1
        entrypoint = self._words(entries.get("entrypoint"))
        command = self._words(entries.get("command"))
        # --entrypoint takes only the program; its arguments go after the image, before the command.
        words += [f"--entrypoint={program}" for program in entrypoint[:1]]
        image = (
            self._value(entries["image"])
            if "image" in entries
            else Unknown(line, "image", "is not named").mark()
        )
        line = entries["command"].start_mark.line + 1 if "command" in entries else line
        return Command(line, (*words, str(image), *entrypoint[1:], *command))

    def _words(self, node: Any) -> list[str]:
        value = self._value(node) if node is not None else None
        try:
            return shlex.split(value) if isinstance(value, str) else [str(word) for word in value or ()]
        except ValueError:
            raise ValueError(
                f"a quote of the command in line {node.start_mark.line + 1} is not closed"
            ) from None

    def _items(self, key: str, value: Any, node: Any) -> Iterator[str]:
        if isinstance(value, dict):
            for name, item in value.items():
                text = f"{item.get('soft')}:{item.get('hard')}" if isinstance(item, dict) else item
                separator = ":" if key == "extra_hosts" else "="
                yield name if text is None else f"{name}{separator}{text}"
            return
        if value is None:
            return
        items = value if isinstance(value, list) else [value]
        for item in items:
            if not isinstance(item, dict):
                yield str(item).lower() if key == "privileged" else str(item)
            elif key == "volumes" and item.get("source"):
                yield f"{item['source']}:{item.get('target')}{':ro' if item.get('read_only') == 'true' else ''}"
            elif key == "ports":
                yield ":".join(filter(None, (item.get(name) for name in ("host_ip", "published", "target"))))
            else:
                yield (
                    item.get("path")
                    or Unknown(node.start_mark.line + 1, key, "has a form that is not read").mark()
                )

    def _value(self, node: Any) -> Any:
        self._nodes += 1
        if self._nodes > MAX_NODES:
            raise ValueError(f"it has more than {MAX_NODES:,} values")
        if isinstance(node, yaml.MappingNode):
            return {key: self._value(value) for key, value in _entries(node).items()}
        if isinstance(node, yaml.SequenceNode):
            return [self._value(item) for item in node.value]
        if node.tag.endswith(":null"):
            return None
        # The words module reserves these characters for its marks.
        text = re.sub(r"[\0-\4]", "", node.value)
        return _VARIABLE.sub(lambda reference: self._variable(reference, node.start_mark.line + 1), text)

    def _variable(self, reference: re.Match[str], line: int) -> str:
        name = reference[1] or reference[2]
        modifier = reference[3] or ""
        if name is None:
            return "$"
        if self._variables.get(name) and not modifier.endswith("+"):
            return self._variables[name]
        if modifier.endswith("-"):
            self.assumed.append(Unknown(line, reference[0], f"{NOT_SET}, so its default is taken"))
            return reference[4]
        return Unknown(line, reference[0], NOT_SET).mark()
