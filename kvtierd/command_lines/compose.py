"""Converts the services of a compose file to ``docker run`` commands. Pure."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator, Mapping
from typing import Any, Final

import yaml

from kvtierd.command_lines.budget import ExpansionBudget
from kvtierd.command_lines.script import Command, Script
from kvtierd.command_lines.words import NOT_READ, NOT_SET, Unknown

_STEPS_PER_NODE: Final = 12  # what parsing one value of YAML costs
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
    "userns_mode": "userns",
    "device_cgroup_rules": "device-cgroup-rule",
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
    | {"cap_drop", "read_only", "cpus", "cpu_shares", "pids_limit", "oom_score_adj", "platform"}
)
# $$, $NAME, ${NAME:-default} with one level of braces in the default, or any other "${".
_VARIABLE: Final = re.compile(
    r"\$(?:\$|(?P<bare_name>[A-Za-z_]\w*)"
    r"|\{(?P<name>\w++)(?:(?P<operator>:?[-?+])(?P<operand>(?>(?:[^{}]++|\{[^{}]*+\})*)))?\}"
    r"|\{[^}]*\}?)"
)


def is_compose(text: str) -> bool:
    """Whether the text is a compose file and no script."""
    return re.search(r"""^[ \t]*+\{?[ \t]*+["']?services["']?[ \t]*:""", text, re.MULTILINE) is not None


def read_compose(
    text: str, variables: Mapping[str, str] = {}, *, budget: ExpansionBudget | None = None
) -> Script:
    """One command for each service. ``variables`` are those of the ``.env`` file. Raises ``ValueError``."""
    budget = budget or ExpansionBudget()
    budget.spend(1, steps=text.count("\n"), chars=len(text))
    try:
        # Markdown fences become empty lines, so that line numbers stay right.
        root = _BoundedLoader(re.sub(r"(?m)^```\w*+[ \t\r]*$", "", text), budget).get_single_node()
    except yaml.MarkedYAMLError as error:
        line = error.problem_mark.line + 1 if error.problem_mark else 1
        raise ValueError(f"line {line} is not YAML: {error.problem}") from None
    except yaml.YAMLError as error:
        raise ValueError(f"it is not YAML: {str(error).splitlines()[0]}") from None
    reader = _Reader(variables, budget)
    services = reader.entries(reader.entries(root).get("services"))
    return Script([reader.service(node) for node in services.values()], list(dict.fromkeys(reader.assumed)))


def _line_of(node: Any) -> int:
    return int(node.start_mark.line) + 1


def _format_volume(fields: Mapping[str, Any]) -> str:
    """Converts a volume's long form to ``SOURCE:TARGET[:ro]``."""
    source = str(fields["source"])
    if fields.get("type") == "bind" and not source.startswith(("/", ".", "~")):
        source = f"./{source}"  # in the short form, it would be the name of a volume
    mode = ":ro" if fields.get("read_only") == "true" else ""
    return f"{source}:{fields.get('target')}{mode}"


class _BoundedLoader(yaml.SafeLoader):
    def __init__(self, text: str, budget: ExpansionBudget) -> None:
        super().__init__(text)
        self._budget = budget

    def fetch_more_tokens(self) -> None:
        try:
            super().fetch_more_tokens()
        except (OverflowError, ValueError):  # PyYAML passes the number of "\UFFFFFFFF" to chr()
            raise ValueError(f"line {self.line + 1} is not YAML: a number in it is out of range") from None

    def compose_node(self, parent: Any, index: Any) -> Any:
        self._budget.spend(self.line + 1, steps=_STEPS_PER_NODE)
        with self._budget.nested(self.line + 1):
            return super().compose_node(parent, index)


class _Reader:
    """Takes every scalar as the text that the file has: YAML would read 0123 and ``no`` otherwise."""

    def __init__(self, variables: Mapping[str, str], budget: ExpansionBudget) -> None:
        self.assumed: list[Unknown] = []
        self._variables = variables
        self._budget = budget

    def entries(self, node: Any) -> dict[str, Any]:
        """A mapping's nodes by key, with those that ``<<`` merges in."""
        if not isinstance(node, yaml.MappingNode):
            return {}
        line = _line_of(node)
        merged: dict[str, Any] = {}
        own = {}
        with self._budget.nested(line):
            for key, value in node.value:
                name = self._scalar(key)
                if name != "<<":
                    own[name] = value
                    continue
                for other in value.value if isinstance(value, yaml.SequenceNode) else [value]:
                    # As YAML defines it, an earlier merged mapping wins over a later one, and own keys over both.
                    merged = self.entries(other) | merged
                    self._budget.spend(line, steps=4, chars=len(merged))
        return merged | own

    def service(self, node: Any) -> Command:
        entries = self.entries(node)
        words = ["docker", "run"]
        for key, value in entries.items():
            if key in _OPTIONS or key in _SAME:
                option = _OPTIONS.get(key, key.replace("_", "-"))
                words += [f"--{option}={item}" for item in self._items(key, self._value(value), value)]
            elif key == "extends":
                words.append(f"--label={Unknown(_line_of(value), key, 'is not read').mark()}")
            elif key not in {"image", "entrypoint", "command"}:
                words.append(f"--compose-key={key}")
        line = _line_of(node)
        entrypoint = self._words(entries.get("entrypoint"))
        command = self._words(entries.get("command"))
        # --entrypoint takes only the program; its arguments go after the image, before the command.
        words += [f"--entrypoint={program}" for program in entrypoint[:1]]
        image = (
            self._value(entries["image"])
            if "image" in entries
            else Unknown(line, "image", "is not named").mark()
        )
        line = _line_of(entries["command"]) if "command" in entries else line
        return Command(line, (*words, str(image), *entrypoint[1:], *command))

    def _words(self, node: Any) -> list[str]:
        value = self._value(node) if node is not None else None
        if isinstance(value, str):
            self._budget.spend(_line_of(node), steps=len(value))  # shlex goes character by character
        try:
            return shlex.split(value) if isinstance(value, str) else [str(word) for word in value or ()]
        except ValueError:
            raise ValueError(f"a quote of the command in line {_line_of(node)} is not closed") from None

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
                yield _format_volume(item)
            elif key == "ports" and not any(isinstance(field, list | dict) for field in item.values()):
                yield ":".join(filter(None, (item.get(name) for name in ("host_ip", "published", "target"))))
            else:
                yield (item.get("path") or Unknown(_line_of(node), key, "has a form that is not read").mark())

    def _value(self, node: Any) -> Any:
        with self._budget.nested(_line_of(node)):
            if isinstance(node, yaml.MappingNode):
                return {key: self._value(value) for key, value in self.entries(node).items()}
            if isinstance(node, yaml.SequenceNode):
                return [self._value(item) for item in node.value]
        if node.tag.endswith(":null"):
            return None
        return self._interpolated(self._scalar(node), _line_of(node))

    def _scalar(self, node: Any) -> str:
        if not isinstance(node, yaml.ScalarNode):
            raise ValueError(f"line {_line_of(node)} has a list or mapping where a text belongs")
        self._budget.spend_on_word(_line_of(node), node.value)
        if re.search(r"[\ud800-\udfff]", node.value):
            raise ValueError(f"line {_line_of(node)} has an escape that stands for no character")
        # The words module reserves these characters for its marks.
        return re.sub(r"[\0-\4]", "", node.value)

    def _interpolated(self, text: str, line: int) -> str:
        def replacement(reference: re.Match[str]) -> str:
            value = self._variable(reference, line)
            self._budget.spend_on_word(line, value)
            return value

        result = _VARIABLE.sub(replacement, text)
        self._budget.spend_on_word(line, result)
        return result

    def _variable(self, reference: re.Match[str], line: int) -> str:
        written = reference[0]
        name = reference["bare_name"] or reference["name"]
        if name is None:
            return "$" if written == "$$" else Unknown(line, written, NOT_READ).mark()
        operator = reference["operator"] or ""
        value = self._variables.get(name)
        if value is not None and (value or not operator.startswith(":")):
            return self._interpolated(reference["operand"], line) if operator.endswith("+") else value
        if operator.endswith("-"):
            self.assumed.append(Unknown(line, written, f"{NOT_SET}, so its default is taken"))
            return self._interpolated(reference["operand"], line)
        return Unknown(line, written, NOT_SET).mark()
