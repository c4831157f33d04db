"""Converts the services of a compose file to ``docker run`` commands. Pure."""

import re
import shlex
from collections.abc import Iterator, Mapping
from typing import Any, Final

import yaml

from kvtierd.command_lines.unknown_parts import NOT_READ, NOT_SET, UnknownPart
from kvtierd.tools.shell.budget import ExpansionBudget
from kvtierd.tools.shell.script import Command, Script

_STEPS_PER_NODE: Final = 12  # what parsing one value of YAML costs
# Compose keys of a service, and their options of docker run. Those in the set below keep their name, with dashes.
_OPTION_BY_COMPOSE_KEY: Final = {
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
_SAME_NAME_KEYS: Final = frozenset(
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
_BOOLEAN_KEYS: Final = frozenset({"privileged", "read_only", "init", "tty"})
# $$, $NAME, ${NAME:-default} with one level of braces in the default, or any other "${".
_VARIABLE: Final = re.compile(
    r"\$(?:\$|(?P<bare_name>[A-Za-z_]\w*)"
    r"|\{(?P<name>\w++)(?:(?P<operator>:?[-?+])(?P<operand>(?:[^{}]++|\{[^{}]*+\})*+))?\}"
    r"|\{[^}]*\}?)"
)


def is_compose(text: str) -> bool:
    """Returns whether the text is a compose file, judged by a line that begins with ``services:``."""
    return re.search(r"""^[ \t]*+\{?[ \t]*+["']?services["']?[ \t]*:""", text, re.MULTILINE) is not None


def read_compose(
    text: str, variables: Mapping[str, str] = {}, *, budget: ExpansionBudget | None = None
) -> Script:
    """Returns one ``docker run`` command for each service. Raises ``ValueError`` for an invalid file.

    ``variables`` are those of the ``.env`` file.
    """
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
    reader = _ComposeReader(variables, budget)
    services = reader.read_mapping(reader.read_mapping(root).get("services"))
    return Script(
        [reader.convert_service(node) for node in services.values()], list(dict.fromkeys(reader.assumed))
    )


def _line_of(node: Any) -> int:
    return int(node.start_mark.line) + 1


def _normalize_boolean(text: str) -> str:
    """Returns ``true`` or ``false`` for each of YAML's spellings of a boolean, and any other text unchanged."""
    if text.lower() in {"true", "yes", "y", "on"}:
        return "true"
    if text.lower() in {"false", "no", "n", "off"}:
        return "false"
    return text


def _format_volume(fields: Mapping[str, Any]) -> str:
    """Converts a volume's long form to ``SOURCE:TARGET[:ro]``, dropping its other options.

    A bind mount's bare source gets ``./`` in front.
    """
    source = str(fields["source"])
    if fields.get("type") == "bind" and not source.startswith(("/", ".", "~")):
        source = f"./{source}"  # in the short form, it would be the name of a volume
    mode = ":ro" if _normalize_boolean(str(fields.get("read_only"))) == "true" else ""
    return f"{source}:{fields.get('target')}{mode}"


class _BoundedLoader(yaml.SafeLoader):
    def __init__(self, text: str, budget: ExpansionBudget) -> None:
        super().__init__(text)
        self._budget = budget

    def fetch_more_tokens(self) -> None:
        """Scans like PyYAML, but raises ``ValueError`` with the line for an escape whose number is out of range."""
        try:
            super().fetch_more_tokens()
        except OverflowError, ValueError:  # PyYAML passes the number of "\UFFFFFFFF" to chr()
            raise ValueError(f"line {self.line + 1} is not YAML: a number in it is out of range") from None

    def compose_node(self, parent: Any, index: Any) -> Any:
        """Composes like PyYAML, but raises ``ValueError`` beyond the budget's steps or depth."""
        self._budget.spend(self.line + 1, steps=_STEPS_PER_NODE)
        with self._budget.enter_level(self.line + 1):
            return super().compose_node(parent, index)


class _ComposeReader:
    """Takes every scalar as the text that the file has: YAML would read 0123 and ``no`` otherwise."""

    def __init__(self, variables: Mapping[str, str], budget: ExpansionBudget) -> None:
        self.assumed: list[UnknownPart] = []
        self._variables = variables
        self._budget = budget

    def read_mapping(self, node: Any) -> dict[str, Any]:
        """Returns a mapping's value nodes by name, with those that ``<<`` merges in; empty for any other node."""
        if not isinstance(node, yaml.MappingNode):
            return {}
        line = _line_of(node)
        merged: dict[str, Any] = {}
        own = {}
        with self._budget.enter_level(line):
            for key, value in node.value:
                name = self._read_scalar(key)
                if name != "<<":
                    own[name] = value
                    continue
                for other in value.value if isinstance(value, yaml.SequenceNode) else [value]:
                    # As YAML defines it, an earlier merged mapping wins over a later one, and own keys over both.
                    merged = self.read_mapping(other) | merged
                    self._budget.spend(line, steps=4, chars=len(merged))
        return merged | own

    def convert_service(self, node: Any) -> Command:
        """Returns the ``docker run`` command of a service. Unsupported entries become ``--compose-key=NAME``.

        ``extends`` and a missing image become marks of unknown parts.
        """
        entries = self.read_mapping(node)
        words = ["docker", "run"]
        for key, value in entries.items():
            if key in _OPTION_BY_COMPOSE_KEY or key in _SAME_NAME_KEYS:
                option = _OPTION_BY_COMPOSE_KEY.get(key, key.replace("_", "-"))
                words += [
                    f"--{option}={item}"
                    for item in self._format_option_values(key, self._read_value(value), value)
                ]
            elif key == "extends":
                words.append(f"--label={UnknownPart(_line_of(value), key, 'is not read').to_mark()}")
            elif key not in {"image", "entrypoint", "command"}:
                words.append(f"--compose-key={key}")
        line = _line_of(node)
        entrypoint = self._read_command_words(entries.get("entrypoint"))
        command = self._read_command_words(entries.get("command"))
        # --entrypoint takes only the program; its arguments go after the image, before the command.
        words += [f"--entrypoint={program}" for program in entrypoint[:1]]
        image = (
            self._read_value(entries["image"])
            if "image" in entries
            else UnknownPart(line, "image", "is not named").to_mark()
        )
        line = _line_of(entries["command"]) if "command" in entries else line
        return Command(line, (*words, str(image), *entrypoint[1:], *command))

    def _read_command_words(self, node: Any) -> list[str]:
        """Returns the words of ``command`` or ``entrypoint``: a list's items, or a text split as by a shell.

        ``None`` gives no words. Raises ``ValueError`` for an unclosed quote.
        """
        value = self._read_value(node) if node is not None else None
        if isinstance(value, str):
            self._budget.spend(_line_of(node), steps=len(value))  # shlex goes character by character
        try:
            return shlex.split(value) if isinstance(value, str) else [str(word) for word in value or ()]
        except ValueError:
            raise ValueError(f"a quote of the command in line {_line_of(node)} is not closed") from None

    def _format_option_values(self, key: str, value: Any, node: Any) -> Iterator[str]:
        """Yields the values of the ``docker run`` option for a compose key, one for each item of a list or mapping.

        Null yields nothing, and a port's long form loses its protocol. An unsupported long form becomes a mark;
        ``node`` only gives that mark's line.
        """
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
                yield _normalize_boolean(str(item)) if key in _BOOLEAN_KEYS else str(item)
            elif key == "volumes" and item.get("source"):
                yield _format_volume(item)
            elif key == "ports" and not any(isinstance(field, list | dict) for field in item.values()):
                yield ":".join(filter(None, (item.get(name) for name in ("host_ip", "published", "target"))))
            else:
                yield (
                    item.get("path")
                    or UnknownPart(_line_of(node), key, "has a form that is not read").to_mark()
                )

    def _read_value(self, node: Any) -> Any:
        """Converts a node to dicts, lists, ``None`` and strings, with variables interpolated."""
        with self._budget.enter_level(_line_of(node)):
            if isinstance(node, yaml.MappingNode):
                return {key: self._read_value(value) for key, value in self.read_mapping(node).items()}
            if isinstance(node, yaml.SequenceNode):
                return [self._read_value(item) for item in node.value]
        if node.tag.endswith(":null"):
            return None
        return self._interpolate_variables(self._read_scalar(node), _line_of(node))

    def _read_scalar(self, node: Any) -> str:
        """Returns a scalar's text without the control characters of marks. Raises ``ValueError`` for another node."""
        if not isinstance(node, yaml.ScalarNode):
            raise ValueError(f"line {_line_of(node)} has a list or mapping where a text belongs")
        self._budget.spend_on_word(_line_of(node), node.value)
        if re.search(r"[\ud800-\udfff]", node.value):
            raise ValueError(f"line {_line_of(node)} has an escape that stands for no character")
        # These characters are reserved for the marks of unknown parts.
        return re.sub(r"[\0-\4]", "", node.value)

    def _interpolate_variables(self, text: str, line: int) -> str:
        def expand_within_budget(reference: re.Match[str]) -> str:
            value = self._expand_reference(reference, line)
            self._budget.spend_on_word(line, value)
            return value

        result = _VARIABLE.sub(expand_within_budget, text)
        self._budget.spend_on_word(line, result)
        return result

    def _expand_reference(self, reference: re.Match[str], line: int) -> str:
        """Returns the value of one ``$`` reference, or a mark if unknown. A default that is taken goes to ``assumed``."""
        written = reference[0]
        name = reference["bare_name"] or reference["name"]
        if name is None:
            return "$" if written == "$$" else UnknownPart(line, written, NOT_READ).to_mark()
        operator = reference["operator"] or ""
        value = self._variables.get(name)
        if value is not None and (value or not operator.startswith(":")):
            return (
                self._interpolate_variables(reference["operand"], line) if operator.endswith("+") else value
            )
        if operator.endswith("-"):
            self.assumed.append(UnknownPart(line, written, f"{NOT_SET}, so its default is taken"))
            return self._interpolate_variables(reference["operand"], line)
        return UnknownPart(line, written, NOT_SET).to_mark()
