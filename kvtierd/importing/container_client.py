"""What passes from docker's client into a container, and what stays outside."""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Mapping
from typing import Final

from kvtierd.command_lines.docker import DockerLine
from kvtierd.command_lines.words import NOT_SET, as_written
from kvtierd.importing.invocation import Invocation
from kvtierd.importing.wrappers import ASSIGNMENT

_OTHER_DAEMON: Final = re.compile(r"-H|-c|--(host|context|remote|url)\b|DOCKER_(HOST|CONTEXT)$")


def beyond_client(command: Invocation, line: DockerLine, from_files: Mapping[str, str]) -> Invocation:
    """The surroundings of the command in ``docker run`` or ``docker exec``. ``from_files`` are ``--env-file``'s."""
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
        command = command.dropping(command.program, *line.client_options)
    # Limits before the client hold for the client only.
    limits = [*command.settings, *(["NUMA nodes"] if command.numa_nodes else [])]
    if limits:
        command = command.dropping(f"{' and '.join(limits)} of {command.program}'s client")
    command = command.with_faults(*(f"{command.where}: {fault}" for fault in faults))
    return dataclasses.replace(
        command, env=env, python="", sourced_cann=(), settings={}, numa_nodes=(), lost_variables={}
    )


def file_variables(text: str, client_env: Mapping[str, str], *, for_compose: bool) -> dict[str, str]:
    """The variables of an ``--env-file``. A bare name takes the client's value."""
    variables = {}
    for line in map(str.strip, re.sub(r"[\0-\4]", "", text).splitlines()):
        if assignment := ASSIGNMENT.fullmatch(line.removeprefix("export ")):
            variables[assignment[1]] = _compose_value(assignment[2]) if for_compose else assignment[2]
        elif line in client_env:
            variables[line] = client_env[line]
    return variables


def _compose_value(text: str) -> str:
    """Unlike docker, compose removes quotes and comments from the values in a file."""
    quoted = re.fullmatch(r"""(['"])(.*?)\1(\s+#.*)?""", text)
    return quoted[2] if quoted else text.partition(" #")[0].strip()
