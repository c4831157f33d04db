"""Writes a unit's command as a bash script, with every value quoted and its secrets in a file of their own."""

import re
from collections.abc import Iterator, Sequence
from typing import Final

from kvtierd.base.docker_variables import read_env_options, split_off_env_options
from kvtierd.base.secrets.redact import Redactor
from kvtierd.engines.docker_run import make_mounts_strict
from kvtierd.plan.environment import SEARCH_PATHS
from kvtierd.plan.model import FileSpec
from kvtierd.tools.plain.commands import PlainCommand, PlainContainer, PlainNode, group_by_option

# ``import`` recognises the scripts by this line, also those that an earlier release has written.
ORIGIN_PREFIX: Final = "# Written by kvtierctl plan --scripts "
_OPTION: Final = re.compile(r"--?[A-Za-z][A-Za-z0-9_.-]*")
# Bash cannot export other names, nor its own read-only variables.
_EXPORTABLE: Final = re.compile(r"(?!(E?UID|PPID|SHELLOPTS|BASHOPTS)$)[A-Za-z_][A-Za-z0-9_]*")
_PURPOSES: Final = {
    "meta": (
        "Runs MemCache's MetaService, the index of the pool.",
        "Stop every engine and pool holder before you start it again: they would bring back keys with WRONG KV.",
    ),
    "pool": ("Runs a pool holder, which gives its memory to the pool. The MetaService must be ready.",),
    "engine": ("Runs an inference engine. README.md says what must run first, and how to avoid wrong KV.",),
}


def quote(text: str) -> str:
    """Quotes a value for the shell. Unlike ``shlex.quote`` it always does, so that the value is safe to edit."""
    return "'" + text.replace("'", r"'\''") + "'"


def make_script(directory: str, name: str, purpose: Sequence[str], lines: Sequence[str]) -> FileSpec:
    """Returns a script that only its owner can read, since not every secret can be recognised.

    ``purpose`` becomes the leading comment, and ``lines`` run under ``set -e``.
    """
    comments = [f"# {line}" for line in purpose]
    head = ["#!/bin/bash", *comments, f"{ORIGIN_PREFIX}{directory}", "set -e", ""]
    return FileSpec(path=f"{directory}/{name}.sh", mode="0700", content="\n".join((*head, *lines, "")))


def make_start_script(command: PlainCommand, node: PlainNode, redactor: Redactor) -> list[FileSpec]:
    """Returns the unit's script, followed by the file with its secrets if it has any."""
    words = _ShellWords(redactor)
    lines = list(_format_chown_lines(command, node))
    if command.report:
        lines.append(f"rm -f -- {quote(command.report)}  # the report of the last run")
    if command.container is None:
        lines += _format_host_start(command, words)
    else:
        lines += _format_container_start(command, command.container, words)
    secret_files = []
    if words.secret_lines:
        path = f"{node.directory}/secrets/{command.name}.env"
        secret_files.append(FileSpec(path=path, mode="0600", content="\n".join((*words.secret_lines, ""))))
        lines.insert(0, f"source {quote(path)}")
    return [make_script(node.directory, command.name, _PURPOSES[command.unit.kind], lines), *secret_files]


class _ShellWords:
    """Quotes words, and collects those with a secret as assignments in ``secret_lines``."""

    def __init__(self, redactor: Redactor) -> None:
        self.secret_lines: list[str] = []
        self._redactor = redactor

    def export_if_secret(self, name: str, value: str) -> bool:
        """Appends an ``export`` to ``secret_lines`` for an exportable secret, and returns whether it did."""
        if self._redactor({name: value}) == {name: value} or not _EXPORTABLE.fullmatch(name):
            return False
        self.secret_lines.append(f"export {name}={quote(value)}")
        return True

    def format_lines(self, argv: Sequence[str]) -> list[str]:
        """Returns a quoted line for each option with its values. Secrets go to ``secret_lines`` as variables."""
        masked_words = iter(self._redactor(list(argv)))
        return [
            " ".join(self._format_word(word, next(masked_words)) for word in group)
            for group in group_by_option(argv)
        ]

    def _format_word(self, word: str, masked: str) -> str:
        """Returns the word with its value quoted; a value that ``masked`` hides goes to ``secret_lines`` as a variable."""
        option, equals, value = word.partition("=")
        has_option = _OPTION.fullmatch(option) and masked.startswith(option)
        if has_option and not equals:
            return word
        prefix = f"{option}=" if has_option else ""
        quoted = quote(value if has_option else word)
        if masked == word:
            return f"{prefix}{quoted}"
        variable = f"secret_{len(self.secret_lines) + 1}"
        self.secret_lines.append(f"{variable}={quoted}")
        return f'{prefix}"${variable}"'


def _format_chown_lines(command: PlainCommand, node: PlainNode) -> Iterator[str]:
    """Yields the lines that give the unit's user its directories and private files; none without a user."""
    unit = command.unit
    if unit.user is None:
        return
    private_files = [file.path for file in node.plan.files if file.private and file.path in unit.files]
    for path in (*command.directories, *private_files):
        yield f"chown -h -- {quote(unit.user)} {quote(path)}"


def _format_host_start(command: PlainCommand, words: _ShellWords) -> Iterator[str]:
    """Yields the script's lines that set variables and limits and exec the program. Secrets go to ``words``."""
    unit = command.unit
    assignments = []
    for name, value in sorted(command.env.items()):
        if not _EXPORTABLE.fullmatch(name):
            assignments.append(f"{name}={value}")
        elif not words.export_if_secret(name, value):
            yield f"export {name}={quote(value)}"
    yield ""
    if unit.devices:
        yield "ulimit -l unlimited || echo 'The limit of locked memory stays; the pool may not fit.' >&2"
    if unit.kind == "meta":
        yield "ulimit -Sn hard  # each rank takes two descriptors"
    yield f"cd {quote(unit.cwd)}"
    wrappers = []
    if unit.resources.cpus:
        wrappers.append(f"taskset -c {quote(unit.resources.cpus)}")
    if unit.resources.nice:
        wrappers.append(f"nice -n {quote(str(unit.resources.nice))}")
    wrappers += _runuser_prefix(command)
    if assignments:
        wrappers += words.format_lines(["env", *assignments])
    yield _format_exec_command([*wrappers, *words.format_lines(command.argv)])


def _format_container_start(
    command: PlainCommand, container: PlainContainer, words: _ShellWords
) -> Iterator[str]:
    """Yields the script's lines that exec ``docker run`` with the program. Secrets go to ``words``."""
    options, env_options = split_off_env_options(container.options)
    inner_lines = []
    for name, value in sorted(command.env.items()):
        if name in SEARCH_PATHS:
            escaped = re.sub(r'[\\"$`]', r"\\\g<0>", value)
            inner_lines.append(f'export {name}="{escaped}:${name}"')
    own = {name: value for name, value in sorted(command.env.items()) if name not in SEARCH_PATHS}
    variables = []
    # With a name alone, docker takes the value from its own environment, which other users cannot read.
    for name, given in (own | read_env_options(env_options)).items():
        if given is None or words.export_if_secret(name, given):
            variables += ["-e", name]
        elif given in command.unit.hidden_values and _EXPORTABLE.fullmatch(name):
            yield f"export {name}={quote(given)}"
            variables += ["-e", name]
        else:
            variables += ["-e", f"{name}={given}"]
    parts = [*_runuser_prefix(command), f"{quote(container.client)} run"]
    parts += words.format_lines([*variables, *make_mounts_strict(options)])
    parts.append(quote(container.image))
    if inner_lines:
        yield "# The shell in the container puts these search paths before the image's own."
        (inner_script,) = words.format_lines(["\n         ".join((*inner_lines, 'exec "$@"'))])
        parts.append(f"sh -c {inner_script} sh")
    yield _format_exec_command([*parts, *words.format_lines(command.argv)])


def _runuser_prefix(command: PlainCommand) -> list[str]:
    return [f"runuser -u {quote(command.unit.user)} --"] if command.unit.user else []


def _format_exec_command(parts: Sequence[str]) -> str:
    return "exec " + " \\\n  ".join(parts)
