"""Finds the engines that start scripts, systemd units, ``docker run`` lines and compose files would start.

Each command is followed through its wrappers, shells, containers and scripts. Every word on the way to an engine is
taken over, listed as dropped, or stops the import.
"""

from __future__ import annotations

import dataclasses
import posixpath
import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

from kvtierd.command_lines.budget import ExpansionBudget
from kvtierd.command_lines.compose import is_compose, read_compose
from kvtierd.command_lines.docker import CLIENT_PROGRAMS, DockerLine, read_docker_line
from kvtierd.command_lines.script import BlockKind, Command, Script, read_script
from kvtierd.command_lines.words import NOT_SET, PASTE_MARK, as_written, unknowns
from kvtierd.errors import KvtierError
from kvtierd.importing.container import resolve_mounts
from kvtierd.importing.container_client import beyond_client, file_variables
from kvtierd.importing.engine import LOCAL_CONF
from kvtierd.importing.found import MAX_POSSIBLE_HOLDERS, FoundEngine, StartsEngine, read_named, unknown_error
from kvtierd.importing.given_files import GivenFiles
from kvtierd.importing.invocation import Invocation
from kvtierd.importing.plain_scripts import find_script_directory, restore_command
from kvtierd.importing.pool import is_local_conf
from kvtierd.importing.preparations import (
    LIBRARY_SCRIPT,
    TOOLKIT_SCRIPT,
    after_command,
    after_conditional_activation,
    after_conditional_cann,
    after_source,
    only_mentions,
    with_interpreter_of_path,
)
from kvtierd.importing.script_arguments import ARGUMENTS_HINT, arguments_error, may_need_arguments
from kvtierd.importing.service_files import file_or_template, is_drop_in, is_unit, writes_unit
from kvtierd.importing.services import read_service
from kvtierd.importing.wrappers import SHELL, bare_engine, shell_call, steps_to_unwrap, unwrap
from kvtierd.plan.environment import is_search_path

MAX_NESTING: Final = 24
_STEPS_PER_PROGRAM: Final = 50  # each plugin is asked whether it is an engine
_STEPS_PER_ENGINE: Final = 2000  # it is converted and planned
_STEPS_PER_ARGUMENT: Final = 20  # of an engine
_STEPS_PER_READ: Final = 2000  # reading as another user starts a process
# What guides leave to be filled in: xx.xx.xx.1, xxxx, /path/to/model, <node ip>.
_PLACEHOLDER: Final = re.compile(r"\bx{1,3}\.x{1,3}\.|^x{3,}\d*$|/path/to/|<[\w -]+>$", re.IGNORECASE)
# What a search path may refer to: kvtierd expands these at the engine's start.
_KNOWN_AT_START: Final = re.compile(r"\$\{?(\w*PATH|LD_PRELOAD|(ASCEND|ATB)_\w+)(:?-)?\}?")
_KEY_OR_CARDS: Final = re.compile(r"\w*API_KEY|ASCEND_RT_VISIBLE_DEVICES")
_COMMAND_IN_VARIABLE: Final = re.compile(r'((exec|eval|nohup) )?"?\$[{\w]')
_DIRECTORY_OF_STREAMS: Final = re.compile(r"/dev|/dev/fd|/proc/\w+/fd")  # as in /dev/stdin
_SHEBANG: Final = re.compile(rf"#!.*\b{SHELL.pattern}\b")


def engines_in_files(
    paths: Sequence[Path], starts_engine: StartsEngine, argument_lists: Sequence[Sequence[str]] = ()
) -> list[FoundEngine]:
    """The engines of these files, in whatever order. A container without an engine takes those of the scripts.

    The first file is read once with each of ``argument_lists``.

    Raises:
        KvtierError: ``import.unknown``, ``import.arguments``, ``import.no-engine``, or a file cannot be read.
    """
    files = GivenFiles(paths)
    confs = {path: files.texts[path] for path in files.paths if is_local_conf(files.texts[path])}
    start_files = [path for path in files.paths if path not in confs]
    outermost = start_files
    search = _Search(files, starts_engine, argument_lists).read_files(outermost)
    if argument_lists:
        _check_takes_arguments(files, search.started)
    if search.started:
        # A file that another one starts counts only there, with the variables and arguments that it gets.
        outermost = [path for path in start_files if path not in search.started]
        if not outermost:
            raise unknown_error(
                [f"{', '.join(map(str, paths))} start each other, so none is known to be the first"]
            )
        search = _Search(files, starts_engine, argument_lists).read_files(outermost)
    # Among the scripts that plan has written, a container without an engine is a pool holder's.
    is_from_plan = any(map(find_script_directory, files.texts.values()))
    if len(search.idle) == 1 and not is_from_plan and not any(engine.container for engine in search.engines):
        ((name, idle),) = search.idle.items()
        remark = f"it is taken to run in the container of {idle.where}"
        inside = dataclasses.replace(idle, remarks=(*idle.remarks, remark), is_conditional=False)
        search = _Search(files, starts_engine, argument_lists, inside).read_files(outermost)
        if any(engine.container for engine in search.engines):
            search.without_engine.pop(name, None)
    if search.faults:
        needs_arguments = may_need_arguments(search.faults, search.texts_without_arguments)
        raise unknown_error(search.faults, first_hint=ARGUMENTS_HINT if needs_arguments else "")
    idle_remarks = [
        f"{idle.where} starts a container, but what runs in it is not there" for idle in search.idle.values()
    ]
    if not search.engines:
        hint = (
            "name the script with the engine's command as a further file, or run kvtierctl import without a file"
            " while the engine runs"
        )
        if argument_lists:
            hint = f"check that --args has all that {files.paths[0]} needs; otherwise {hint}"
        elif may_need_arguments(search.dead_ends, search.texts_without_arguments):
            hint = f"{ARGUMENTS_HINT}; otherwise {hint}"
        raise KvtierError(
            f"{', '.join(map(str, paths))} starts no engine that a plugin can import",
            why="; ".join([*search.dead_ends[:5], *idle_remarks[:5]])
            or "it has no command such as vllm serve or python -m sglang.launch_server",
            hint=hint,
            code="import.no-engine",
        )
    engines: list[FoundEngine] = []
    for engine in search.engines:
        found = dataclasses.replace(
            engine,
            env=_with_references(engine.env),
            remarks=engine.all_remarks(),
            files_read=[],
            possible_holders=tuple(search.possible_holders.values()),
            given_confs=confs,
        )
        engines.append(restore_command(found, files.texts.get(engine.file, "")))
    unused = [remark for path in start_files if (remark := _why_unused(path, engines))]
    if places := ", ".join(search.without_engine.values()):
        unused.append(f"not taken over, since no engine was found in them: the containers of {places}")
    engines[-1] = dataclasses.replace(
        engines[-1], remarks=(*engines[-1].remarks, *search.dead_ends[:5], *unused)
    )
    return engines


def _check_takes_arguments(files: GivenFiles, started: Collection[Path]) -> None:
    first = files.paths[0]
    text = files.texts[first]
    if is_drop_in(first, text) or is_unit(first, text) or is_compose(text) or is_local_conf(text):
        raise arguments_error(f"it is for the first file, and {first} is not a script")
    if first in started:
        raise arguments_error(f"it is for the first file, but another given file starts or sources {first}")


def _why_unused(path: Path, engines: Sequence[FoundEngine]) -> str:
    """A remark on a given file; "" if an engine has come from it."""
    if any(file_or_template(path) in engine.sources for engine in engines):
        return ""
    for engine in engines:
        for word in (*engine.argv, *engine.env.values()):
            if re.split(r"[/=@]", word)[-1] == path.name:
                return f"{path} starts no engine; a file of that name is read only where the engine finds it"
    return f"nothing is taken from {path}: it starts no engine, and no engine's script sources it"


class _Search:
    """Reads files once.

    Attributes:
        idle: The containers with cards in which no engine starts, by their names or places.
        without_engine: The places of all containers that no engine is known to run in, likewise.
        started: The given files that another one starts or reads.
        dead_ends: Where an engine may be that the search has not reached.
        possible_holders: The other commands that name a mmc-local.conf, one for each way to find that file.
        texts_without_arguments: The scripts whose arguments are not known.
    """

    def __init__(
        self,
        files: GivenFiles,
        starts_engine: StartsEngine,
        argument_lists: Sequence[Sequence[str]],
        inside: Invocation | None = None,
    ) -> None:
        self.engines: list[Invocation] = []
        self.idle: dict[str, Invocation] = {}
        self.without_engine: dict[str, str] = {}
        self.started: set[Path] = set()
        self.dead_ends: list[str] = []
        self.faults: list[str] = []
        self.possible_holders: dict[tuple[str, str, DockerLine | None], Invocation] = {}
        self.texts_without_arguments: list[str] = []
        self._argument_lists = argument_lists
        self._files = files
        self._starts_engine = starts_engine
        self._inside = inside  # the container in which the scripts are run
        self._budget = ExpansionBudget(files.texts.values())
        self._open_files: list[Path] = []  # the scripts and compose files that are being read
        self._containers: dict[str, Invocation] = {}
        self._services: list[Invocation] = []  # the last command of each unit
        self._container_shells: list[str] = []  # the places of "docker exec -it NAME bash"
        self._waiting: list[Invocation] = []  # "docker exec" into containers that are not known yet

    def read_files(self, paths: Sequence[Path]) -> _Search:
        for path in paths:
            try:
                self.read_file(path)
            except ValueError as error:
                self.faults.append(self._files.explain(error, path))
        for command in list(self._waiting):
            try:
                self._enter_container(command, may_wait=False)
            except ValueError as error:
                self.faults.append(self._files.explain(error, command.file))
        for engine in self.engines:
            if engine.is_conditional and len(self.engines) > 1:
                self.faults.append(f"{engine.where}: whether this engine starts depends on a condition")
        if any(engine.container is None for engine in self.engines):
            self.faults += [
                f"{where}: the engine may be meant to run in this container's shell; give that container's docker run"
                " line and no other, or remove this line"
                for where in self._container_shells
            ]
        self._check_services()
        return self

    def read_file(self, file: Path) -> None:
        text = self._files.texts[file]
        self._open_files = []
        start = Invocation(f"{file}:1", (), {}, sources=(file,))
        if is_drop_in(file, text):
            self.faults.append(
                f"{file}: this is a drop-in; give its unit too, and keep it in that unit's .d directory"
            )
        elif is_unit(file, text):
            self._read_service(file)
        elif is_compose(text):
            start, variables = self._env_file(start, ".env", may_be_copy=False) or (start, {})
            self._open_files = [file]
            self._read(read_compose(text, variables, budget=self._budget), start)
        else:
            if writes_unit(text):
                self.dead_ends.append(
                    f"{file} writes a unit, which is not read there; import the unit's own file"
                )
            self._run_outermost_script(self._inside or start, file)

    def _run_outermost_script(self, start: Invocation, file: Path) -> None:
        if self._argument_lists and file == self._files.paths[0]:
            for arguments in self._argument_lists:
                self._run_file(start, file, arguments)
        else:
            self.texts_without_arguments.append(self._files.texts[file])
            self._run_file(start, file, None)

    def _read_service(self, file: Path) -> None:
        service = read_service(file, self._files, self._budget)
        self._services.append(service.commands[-1])
        first = len(self.engines)
        for command in service.commands:
            self.started.update(command.sources[1:])
            self.follow(command)
        self.engines[first:] = map(service.completed, self.engines[first:])

    def _check_services(self) -> None:
        """A unit that seems to start no engine may start that of another file, with its own user and variables."""
        has_engine_without_unit = any(not engine.disable_command for engine in self.engines)
        for command in self._services:
            if not any(command.file in engine.sources for engine in self.engines):
                why = f"{command.where}: ExecStart runs {command.program}, from which no engine's command is reached"
                if not any(dead_end.startswith(f"{command.where} ") for dead_end in self.dead_ends):
                    self.dead_ends.append(why)
                if has_engine_without_unit:
                    self.faults.append(f"{why}; import the other files without this unit")

    def follow(self, command: Invocation) -> Invocation | None:
        """Records the engines that a command starts, through its wrappers, containers and scripts.

        Returns:
            The command without its wrappers, if that is another program and so is not taken over.

        Raises:
            ValueError: A script cannot be read.
        """
        self._budget.spend(self._line_of(command), steps=steps_to_unwrap(command))
        if command.depth > MAX_NESTING:
            raise ValueError(f"line {self._line_of(command)} has more than {MAX_NESTING} wrappers and shells")
        if only_mentions(command):
            return command
        self._budget.spend(self._line_of(command), steps=_STEPS_PER_PROGRAM)
        if command.program in CLIENT_PROGRAMS:
            return self._follow_docker(command)
        try:
            inner = unwrap(command)
            shell = shell_call(command)
        except ValueError as error:
            return self._stop_at(command, f"the engine is started through {command.program}, and {error}")
        if inner is not None:
            return self.follow(_deeper(inner))
        if shell is not None and shell.text:
            self._run_text(_deeper(shell.command), shell.text, self._line_of(command), shell.arguments)
            return command
        if shell is not None and shell.file:
            self._start_script(shell.command, shell.file, shell.arguments)
            return command
        if engine := bare_engine(command, self._starts_engine):
            if any(word.partition("=")[0] == "--help" for word in engine.argv):
                return command
            self._add_engine(engine)
            return None
        if shell is not None or self._start_script(command, command.argv[0], command.argv[1:]):
            return command
        return self._stop_at(command, f"the engine is started through {command.program}, which is not read")

    def faults_in(self, command: Invocation, words: Iterable[str], env: Mapping[str, str]) -> Iterator[str]:
        """What is not known in these words and variables of a command."""
        nameless_words = [("", word) for word in words]
        for name, word in (*nameless_words, *env.items()):
            for unknown in unknowns(word):
                is_unset_in_path = is_search_path(name) and unknown.why == NOT_SET
                is_expanded_at_start = is_unset_in_path and _KNOWN_AT_START.fullmatch(unknown.text)
                if not is_expanded_at_start:
                    yield f"{self._files.place(unknown.line, command.file)}: {unknown.text} {unknown.why}"
            if len(word) < 200 and _PLACEHOLDER.search(word) and not unknowns(word):
                yield f"{self._place_of(word, command)}: {word} is a placeholder"
            if odd := PASTE_MARK.search(word):
                yield f"{command.where}: the command has the character U+{ord(odd[0]):04X}; retype that word"

    def _place_of(self, word: str, command: Invocation) -> str:
        for file in command.sources:
            before, occurrence, _ = self._files.texts.get(file, "").partition(word)
            if occurrence:
                return f"{file}:{before.count(chr(10)) + 1}"
        return command.where

    def _line_of(self, command: Invocation) -> int:
        return self._files.first_line(command.file) - 1 + int(command.where.rpartition(":")[2])

    def _add_engine(self, engine: Invocation) -> None:
        steps = _STEPS_PER_ENGINE + _STEPS_PER_ARGUMENT * (len(engine.argv) + len(engine.env))
        self._budget.spend(self._line_of(engine), steps=steps)
        self.faults += engine.faults
        self.faults += self.faults_in(engine, engine.argv, engine.env)
        for name in filter(_KEY_OR_CARDS.fullmatch, engine.variables_removed_by("sudo")):
            self.faults.append(
                f"{engine.where}: sudo removes {name} unless sudoers keeps it;"
                f" write sudo --preserve-env={name}, or remove the variable"
            )
        program = engine.argv[0]
        if "/" in program and (path := engine.path_of(program)):
            engine = engine.running((path, *engine.argv[1:]))
        elif "/" in program or (re.fullmatch(r"python3\.\d+", program) and not engine.python):
            engine = engine.with_remark(
                f"where {program} is installed is not known; write its interpreter as python in [[engine]] and [meta]"
            )
        self.engines.append(with_interpreter_of_path(engine))

    def _note_possible_holder(self, command: Invocation) -> None:
        path = as_written(command.env.get(LOCAL_CONF, ""))
        if path and len(self.possible_holders) < MAX_POSSIBLE_HOLDERS:
            holder = dataclasses.replace(command, env={LOCAL_CONF: command.path_of(path) or path})
            self.possible_holders.setdefault(
                (holder.env[LOCAL_CONF], command.user, command.container), holder
            )

    def _stop_at(self, command: Invocation, why: str) -> Invocation:
        """Stops the import if a command that cannot be followed names an engine, or a given script with one."""
        self._note_possible_holder(command)
        words = _plain_words(command.argv)
        reasons = [*command.faults, *self.faults_in(command, command.argv, {}), f"{command.where}: {why}"]
        if self._starts_engine(words):
            is_garbled = PASTE_MARK.search(" ".join(command.argv[:3])) or unknowns(command.argv[0])
            self.faults += reasons[:-1] if is_garbled else reasons
        elif command.container is not None or re.fullmatch(r"vllm|sglang|python3?", command.program):
            # A broken line continuation may be the reason why no engine was recognised.
            self._check_continuations(command)
        self.dead_ends += [
            f"{self._files.place(part.line, command.file)}: {part.text} {part.why}, and {command.where} runs it"
            for part in unknowns(posixpath.basename(command.argv[0]))
        ]
        for word in dict.fromkeys(words[1:]):
            if (file := self._given(command, word)) and not is_compose(self._files.texts[file]):
                self.started.add(file)
                self._run_file(_deeper(command).with_faults(*reasons), file, ())
        return command

    def _check_continuations(self, command: Invocation) -> None:
        broken_words = [word for word in command.argv if any(part.cuts_short for part in unknowns(word))]
        self.faults += self.faults_in(command, broken_words, {})

    def _given(self, command: Invocation, name: str) -> Path | None:
        directory = command.directory or str(command.file.absolute().parent)
        return self._files.find(name, directory, besides=(*self._open_files, command.file))

    def _using(self, command: Invocation, name: str, file: Path) -> Invocation:
        """Notes that the command starts or reads a given file, and says so if that may be a copy."""
        self.started.add(file)
        named = command.path_of(name) or command.file.absolute().parent / name
        if posixpath.normpath(named) != posixpath.normpath(file.absolute()):
            remark = f"{file} is taken for {as_written(name)} of {command.file}"
            command = dataclasses.replace(command, remarks=(*command.remarks, remark))
        return command.with_source(file)

    def _read_named(self, command: Invocation, path: Path) -> str | None:
        """Any of the command's files may have chosen the path, so the owners of all must be able to read it."""
        self._budget.spend(self._line_of(command), steps=_STEPS_PER_READ * len(command.sources))
        texts = {read_named(path, source) for source in command.sources}
        return texts.pop() if len(texts) == 1 else None

    def _start_script(self, command: Invocation, name: str, arguments: Sequence[str]) -> bool:
        """Follows a command into a given script, or into that of a unit. Returns whether there is one."""
        path = command.path_of(name)
        is_script = SHELL.fullmatch(command.program) or name.endswith(".sh")
        if file := self._given(command, name):
            command = self._using(command, name, file)
        elif path and not self._open_files and command.container is None:
            text = self._read_named(command, Path(path))
            if text and (is_script or _SHEBANG.match(text)):
                file = Path(path)
                self._files.add(file, text)
        if file is not None:
            self._run_file(_deeper(command), file, arguments)
        elif is_script:
            self.dead_ends.append(f"{command.where} starts {as_written(name)}, which was not given")
            self._stop_at(command, f"the engine is started through {as_written(name)}; give that file too")
        return bool(file or is_script)

    def _run_file(self, command: Invocation, file: Path, arguments: Sequence[str] | None) -> None:
        self._open_files.append(file)
        command = dataclasses.replace(command.with_source(file), where=f"{file}:1")
        self._run_text(command, self._files.texts[file], self._files.first_line(file), arguments)
        self._open_files.pop()

    def _run_text(
        self, command: Invocation, text: str, first_line: int, arguments: Sequence[str] | None
    ) -> None:
        sourced_files: dict[Path, str] = {}

        def sourced(name: str, directory: str) -> tuple[str, int] | None:
            file = self._given(dataclasses.replace(command, directory=directory), name)
            # CANN's set_env.sh is not meant by a given file that happens to have its name.
            if file is None or TOOLKIT_SCRIPT.search(name) or LIBRARY_SCRIPT.search(name):
                return None
            sourced_files[file] = posixpath.join(directory, name)
            return self._files.texts[file], self._files.first_line(file)

        script = read_script(
            text,
            first_line,
            command.env,
            arguments=arguments,
            directory=command.directory,
            budget=self._budget,
            sourced=sourced,
        )
        for file, name in sourced_files.items():
            command = self._using(command, name, file)
        self._read(script, command)

    def _read(self, script: Script, surroundings: Invocation) -> None:
        file = surroundings.file
        assumed = [f"{self._files.place(u.line, file)}: {u.text} {u.why}" for u in script.assumed]
        surroundings = dataclasses.replace(surroundings, remarks=(*surroundings.remarks, *assumed))
        # An environment that a subshell has activated ends with it.
        pythons: dict[tuple[int, ...], str] = {(): surroundings.python}
        toolkits: dict[tuple[int, ...], tuple[str, ...]] = {(): surroundings.sourced_cann}
        for command in script.commands:
            if command.words:
                shell = command.subshells
                while shell not in pythons:
                    shell = shell[:-1]
                where = self._files.place(command.line, file)
                here = dataclasses.replace(
                    surroundings, where=where, python=pythons[shell], sourced_cann=toolkits[shell]
                )
                surroundings = self._read_command(command, here)
                if command.within and surroundings.python != here.python:
                    surroundings = after_conditional_activation(surroundings, here.python)
                if command.within and surroundings.sourced_cann != here.sourced_cann:
                    surroundings = after_conditional_cann(surroundings, here.sourced_cann)
                pythons[command.subshells] = surroundings.python
                toolkits[command.subshells] = surroundings.sourced_cann
        for command in script.unreached:
            is_mention = only_mentions(surroundings.running(command.words))
            place = self._files.place(command.line, file)
            self._budget.spend(command.line, steps=1 if is_mention else _STEPS_PER_PROGRAM)
            if not is_mention and self._starts_engine(command.words):
                self.dead_ends.append(f"the script never reaches the engine's command at {place}")
            elif not self.engines and _COMMAND_IN_VARIABLE.match(" ".join(command.words)):
                self.dead_ends.append(f"the script never reaches the command at {place}")

    def _read_command(self, command: Command, surroundings: Invocation) -> Invocation:
        """Follows one command of a script, and returns the surroundings of the next."""
        invocation = dataclasses.replace(
            surroundings,
            argv=command.words,
            env=command.env,
            directory=command.directory,
            is_conditional=surroundings.is_conditional or command.within is BlockKind.CONDITION,
        )
        if command.words[0] in {"source", "."} or command.words[1:2] == ("activate",):
            return after_source(surroundings, invocation)
        if command.words in {("deactivate",), ("conda", "deactivate")}:
            return dataclasses.replace(surroundings, python="")
        if command.within is BlockKind.LOOP:
            invocation = invocation.with_faults(f"{invocation.where}: the engine is started in a loop")
        engines_before = len(self.engines)
        redirected = invocation.dropping(*command.redirections) if command.redirections else invocation
        other = self.follow(redirected)
        document = " ".join(command.document)
        self._budget.spend(command.line, chars=8 * (len(document) + sum(map(len, command.redirections))))
        why = "an engine's command is in a here-document; save that as a script"
        if document and (other is None or not only_mentions(other)):
            self._stop_at(invocation.running((command.words[0], document)), why)
        elif document and self._starts_engine(_plain_words([document])):
            self.dead_ends.append(f"{invocation.where}: {why}")
        if other is None or len(self.engines) > engines_before:
            return surroundings
        changes_user = (other.user, other.container) != (surroundings.user, surroundings.container)
        own_names = ("$0", "${0}", "BASH_SOURCE", other.file.name)
        starts_itself = not only_mentions(other) and any(
            name in as_written(" ".join(other.argv)) for name in own_names
        )
        if changes_user and (starts_itself or _is_interactive(other)):
            return surroundings.with_faults(
                f"{other.where}: this opens a shell of another user, in which the engine may be meant to run;"
                " write runuser -u USER -- before the engine's command instead"
            )
        return after_command(surroundings, other, command.redirections)

    def _follow_docker(self, command: Invocation) -> Invocation | None:
        if container := read_docker_line(command.argv):
            self._make_container(command, container)
            return None
        if read_docker_line(command.argv, verbs={"exec"}):
            self._enter_container(command, may_wait=True)
            return None
        if {"run", "exec"}.isdisjoint(command.argv):
            return command
        return self._stop_at(
            command, f"the engine is started through {command.program} compose, which is not read"
        )

    def _find_mount_directory(self, command: Invocation) -> str:
        """Returns the host's directory from which the command's relative mounts count; "" if it is not known."""
        if command.container is not None:
            return ""
        if not is_compose(self._files.texts.get(command.file, "")):
            return command.directory
        directory = command.file.absolute().parent
        return "" if _DIRECTORY_OF_STREAMS.fullmatch(str(directory)) else str(directory.resolve())

    def _make_container(self, command: Invocation, written: DockerLine) -> None:
        made = self._through_client(command, written)
        directory = self._find_mount_directory(command)
        container = resolve_mounts(written, directory)
        if container != written:
            made = made.with_remark(f"its relative mounts are taken from {directory}")
        made = dataclasses.replace(
            made.with_faults(*self.faults_in(command, [container.image], {})),
            container=dataclasses.replace(
                container, options=(*container.options, *(("env", name) for name in made.env))
            ),
            directory=container.value("workdir"),
        )
        if command.program != "docker":
            made = made.with_remark(
                f'write container_client = "{command.program}" under [node] to keep that client'
            )
        name = as_written(container.value("name")) or command.where
        earlier = self._containers.get(name, made)
        if (earlier.container, earlier.env) != (made.container, made.env):
            ambiguity = f"{command.where}: {earlier.where} makes another container named {name}; remove one"
            self._containers[name] = made.with_faults(ambiguity)
        else:
            self._containers[name] = made
        engines_before = len(self.engines)
        entrypoint = [container.value("entrypoint")] if container.value("entrypoint") else []
        self.follow(made.running((*entrypoint, *container.command)))
        if len(self.engines) == engines_before:
            self._check_continuations(command)
            self.without_engine[name] = made.where
            if made.container and made.container.has_npus:
                self.idle[name] = self._containers[name]

    def _enter_container(self, command: Invocation, *, may_wait: bool) -> None:
        entered = read_docker_line(command.argv, verbs={"exec"})
        assert entered is not None
        name = as_written(entered.image)
        if _is_interactive(command.running(entered.command)):
            self._container_shells.append(command.where)
        made = self._containers.get(name)
        if made is None:
            if may_wait:
                self._waiting.append(command)
            else:
                unknown = command.with_faults(
                    f"{command.where}: how the container {name} was made is not in the files"
                )
                self.follow(dataclasses.replace(_deeper(unknown), argv=entered.command, container=entered))
            return
        inner = self._through_client(command, entered)
        inner = dataclasses.replace(
            inner.with_faults(*made.faults),
            argv=entered.command,
            env={**made.env, **inner.env},
            container=made.container,
            directory=entered.value("workdir") or made.directory,
            user=made.user,
            disable_command=inner.disable_command or made.disable_command,
            sources=tuple(dict.fromkeys((*made.sources, *inner.sources))),
            remarks=(*made.remarks, *inner.remarks),
            dropped={**made.dropped, **inner.dropped},
        )
        for option, value in entered.options:
            if option == "user":
                inner = inner.as_user(value)
            elif not re.fullmatch(r"env|env-file|workdir|detach|interactive|tty|[dit]+", option):
                inner = inner.dropping(f"{command.program} exec --{option}")
        engines_before = len(self.engines)
        other = self.follow(inner)
        if len(self.engines) > engines_before:
            self.without_engine.pop(name, None)
        if name in self.idle and other is not None and _is_interactive(other):
            self.idle[name] = other  # the operator types the engine's command into this shell

    def _through_client(self, command: Invocation, line: DockerLine) -> Invocation:
        """What a command in a container gets from ``docker run`` or ``docker exec``, and from what stands before it."""
        # The container's name does not matter, and its variables are checked by their names.
        values = [value for option, value in line.options if option not in {"env", "name"}]
        faults = list(self.faults_in(command, values, {}))
        env: dict[str, str] = {}
        for name in line.values("env-file"):
            if found := self._env_file(command, name, may_be_copy=True):
                command, variables = found
                env |= variables
            else:
                faults.append(f"{command.where}: the file of variables {as_written(name)} cannot be read")
        return beyond_client(_deeper(command).with_faults(*faults), line, env)

    def _env_file(
        self, command: Invocation, name: str, *, may_be_copy: bool
    ) -> tuple[Invocation, dict[str, str]] | None:
        """The command with this file among its sources, and the file's variables; ``None`` if it cannot be read."""
        path = Path(command.path_of(name) or command.file.parent / as_written(name))
        given = self._given(command, name)
        if given and (may_be_copy or given.absolute() == path.absolute()):
            text: str | None = self._files.texts[given]
            command = self._using(command, name, given)
        else:
            text = self._read_named(command, path)
            command = command.with_source(path)
        if text is None:
            return None
        self._budget.spend(self._line_of(command), steps=text.count("\n"), chars=len(text))
        for_compose = is_compose(self._files.texts.get(command.file, ""))
        return command, file_variables(text, command.env, for_compose=for_compose)


def _plain_words(words: Sequence[str]) -> tuple[str, ...]:
    """Splits words that may be whole scripts, only to see what they name."""
    return tuple(PASTE_MARK.sub(" ", re.sub(r"[;&|'\"]", " ", " ".join(words))).split())


def _deeper(command: Invocation) -> Invocation:
    return dataclasses.replace(command, depth=command.depth + 1)


def _is_interactive(command: Invocation) -> bool:
    return bool(SHELL.fullmatch(command.program)) and all(word.startswith("-") for word in command.argv[1:])


def _with_references(env: Mapping[str, str]) -> dict[str, str]:
    return {name: as_written(value) for name, value in env.items()}
