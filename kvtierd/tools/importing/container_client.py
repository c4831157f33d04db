"""What passes from docker's client into a container, and what stays outside."""

import dataclasses
import re
from collections.abc import Mapping
from typing import Final

from kvtierd.command_lines.docker import DockerLine
from kvtierd.command_lines.unknown_parts import NOT_SET, as_written
from kvtierd.tools.importing.invocation import Invocation
from kvtierd.tools.importing.wrappers import ASSIGNMENT

_OTHER_DAEMON: Final = re.compile(r"-H|-c|--(host|context|remote|url)\b|DOCKER_(HOST|CONTEXT)$")


def pass_into_container(command: Invocation, line: DockerLine, from_files: Mapping[str, str]) -> Invocation:
    """Returns the invocation with only the variables that ``docker run`` or ``docker exec`` passes inside.

    The client's interpreter, CANN and limits are cleared. Unknown variables and a remote daemon become faults.
    ``from_files`` has the variables of each ``--env-file``.
    """
    faults = [f"{word} {NOT_SET}" for word in line.values("variable")]
    matches = map(_OTHER_DAEMON.match, (*line.client_options, *command.env))
    faults += [f"with {match[0]}, the container may be on another host" for match in matches if match]
    env = dict(from_files)
    for entry in line.values("env"):
        if assignment := ASSIGNMENT.fullmatch(entry.strip()):
            env[assignment[1]] = assignment[2]
        elif entry in command.env:
            env[entry] = command.env[entry]
        elif entry in command.lost_variables:
            faults.append(f"{command.lost_variables[entry]} removes {entry}; write its value")
        else:
            faults.append(f"{as_written(entry).partition('=')[0]} {NOT_SET}")
    if line.client_options:
        command = command.with_dropped(command.program, *line.client_options)
    # Limits before the client hold for the client only.
    limits = [*command.settings, *(["NUMA nodes"] if command.numa_nodes else [])]
    if limits:
        command = command.with_dropped(f"{' and '.join(limits)} of {command.program}'s client")
    command = command.with_faults(*(f"{command.where}: {fault}" for fault in faults))
    return dataclasses.replace(
        command,
        env=env,
        python="",
        sourced_cann=(),
        settings={},
        numa_nodes=(),
        lost_variables={},
        assumed_directory="",
    )


def parse_env_file(text: str, client_env: Mapping[str, str], *, for_compose: bool) -> dict[str, str]:
    """Returns the variables of an ``--env-file``, skipping invalid lines.

    A bare name takes its value from ``client_env``, or is left out. Quotes and trailing comments are removed only with
    ``for_compose``.
    """
    variables = {}
    for line in map(str.strip, re.sub(r"[\0-\4]", "", text).splitlines()):
        if assignment := ASSIGNMENT.fullmatch(line.removeprefix("export ")):
            variables[assignment[1]] = _unquote_compose_value(assignment[2]) if for_compose else assignment[2]
        elif line in client_env:
            variables[line] = client_env[line]
    return variables


def _unquote_compose_value(text: str) -> str:
    """Returns an env file's value without quotes and comment, which compose removes and docker does not."""
    quoted = re.fullmatch(r"""(['"])(.*?)\1(\s+#.*)?""", text)
    return quoted[2] if quoted else text.partition(" #")[0].strip()
