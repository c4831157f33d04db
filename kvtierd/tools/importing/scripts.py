"""Finds the engines that start scripts, systemd units, ``docker run`` lines and compose files would start.

Each command is followed through its wrappers, shells, containers and scripts. Every word on the way to an engine is
taken over, listed as dropped, or stops the import. Every other command with an effect is listed too.
"""

import dataclasses
import functools
import posixpath
import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

from kvtierd.command_lines.docker import CLIENT_PROGRAMS, DockerLine, read_docker_line
from kvtierd.command_lines.unknown_parts import (
    MISSING_ARGUMENT,
    NOT_SET,
    OWN_ADDRESS,
    PASTE_ARTIFACT,
    as_written,
    find_unknown_parts,
)
from kvtierd.errors import KvtierError
from kvtierd.plan.environment import is_search_path
from kvtierd.tools.importing.container import resolve_mounts
from kvtierd.tools.importing.container_client import parse_env_file, pass_into_container
from kvtierd.tools.importing.engine import LOCAL_CONF_VARIABLE
from kvtierd.tools.importing.found_engine import (
    MAX_POSSIBLE_HOLDERS,
    FoundEngine,
    StartsEngine,
    read_referenced_file,
    unknown_input_error,
)
from kvtierd.tools.importing.given_files import GivenFiles
from kvtierd.tools.importing.given_meta_conf import with_given_meta_conf
from kvtierd.tools.importing.invocation import Invocation
from kvtierd.tools.importing.left_out import LeftOutCommands
from kvtierd.tools.importing.plain_scripts import find_script_directory, strip_fixed_identity
from kvtierd.tools.importing.pool import is_local_conf, is_meta_conf, sort_conf_files
from kvtierd.tools.importing.script_arguments import ARGUMENTS_HINT, arguments_error, may_need_arguments
from kvtierd.tools.importing.script_locations import DIRECTORY_OF_STREAMS, locate_script
from kvtierd.tools.importing.service_files import file_or_template, has_unit_text, is_drop_in, is_unit
from kvtierd.tools.importing.services import read_service
from kvtierd.tools.importing.setup_commands import (
    LIBRARY_SCRIPT,
    TOOLKIT_SCRIPT,
    context_after_source,
    flag_conditional_python,
    is_non_launcher,
    merge_conditional_cann,
    resolve_program_on_path,
)
from kvtierd.tools.importing.wrappers import (
    SHELL,
    match_engine_command,
    parse_shell_call,
    steps_to_unwrap,
    unwrap,
)
from kvtierd.tools.shell.bash.tree import NOWHERE, ScriptLocation
from kvtierd.tools.shell.budget import ExpansionBudget
from kvtierd.tools.shell.compose import is_compose, read_compose
from kvtierd.tools.shell.script import BlockKind, Command, Script, read_script

MAX_NESTING: Final = 24
_STEPS_PER_PROGRAM: Final = 50  # each plugin is asked whether it is an engine
_STEPS_PER_ENGINE: Final = 2000  # it is converted and planned
_STEPS_PER_ARGUMENT: Final = 20  # of an engine
_STEPS_PER_READ: Final = 2000  # reading as another user starts a process
# What guides leave to be filled in: xx.xx.xx.1, xxxx, /path/to/model, <node ip>.
_PLACEHOLDER: Final = re.compile(r"\bx{1,3}\.x{1,3}\.|^x{3,}\d*$|/path/to/|<[\w -]+>$", re.IGNORECASE)
# What a search path may refer to: kvtierd expands these at the engine's start.
_KNOWN_AT_START: Final = re.compile(r"\$\{?(\w*PATH|LD_PRELOAD|(ASCEND|ATB)_\w+)(:?-)?\}?")
_API_KEY_OR_DEVICES_VARIABLE: Final = re.compile(r"\w*API_KEY|ASCEND_RT_VISIBLE_DEVICES")
_COMMAND_IN_VARIABLE: Final = re.compile(r'((exec|eval|nohup) )?"?\$[{\w]')
_SHEBANG: Final = re.compile(rf"#!.*\b{SHELL.pattern}\b")


def find_engines_in_files(
    paths: Sequence[Path],
    starts_engine: StartsEngine,
    argument_lists: Sequence[Sequence[str]] = (),
    host_addresses: Sequence[str] = (),
) -> list[FoundEngine]:
    """Returns the engines that these files start; the files may be given in any order.

    If exactly one container with cards starts no engine, and no engine has a container, the scripts are taken to run in
    it.

    The first file is read once with each of ``argument_lists``. ``host_addresses`` are what ``hostname -I`` prints.

    Raises:
        KvtierError: ``import.unknown``, ``import.arguments``, ``import.no-engine``, or a file cannot be read.
    """
    files = GivenFiles(paths)
    confs, meta_confs = sort_conf_files({path: files.texts[path] for path in files.paths})
    start_files = [path for path in files.paths if path not in confs and path not in meta_confs]
    outermost = start_files
    new_search = functools.partial(_EngineSearch, files, starts_engine, argument_lists, host_addresses)
    search = new_search().read_files(outermost)
    if argument_lists:
        _check_takes_arguments(files, search.started_files)
    if search.started_files:
        # A file that another one starts counts only there, with the variables and arguments that it gets.
        outermost = [path for path in start_files if path not in search.started_files]
        if not outermost:
            raise unknown_input_error(
                [f"{', '.join(map(str, paths))} start each other, so none is known to be the first"]
            )
        search = new_search().read_files(outermost)
    # Among the scripts that plan has written, a container without an engine is a pool holder's.
    is_from_plan = any(map(find_script_directory, files.texts.values()))
    if (
        len(search.idle_containers) == 1
        and not is_from_plan
        and not any(engine.container for engine in search.engines)
    ):
        ((name, idle),) = search.idle_containers.items()
        remark = f"it is taken to run in the container of {idle.where}"
        inside = dataclasses.replace(idle, remarks=(*idle.remarks, remark), is_conditional=False)
        search = new_search(inside).read_files(outermost)
        if any(engine.container for engine in search.engines):
            search.without_engine.pop(name, None)
    if search.faults:
        needs_arguments = may_need_arguments(search.faults, search.texts_without_arguments)
        raise unknown_input_error(search.faults, first_hint=ARGUMENTS_HINT if needs_arguments else "")
    idle_remarks = [
        f"{idle.where} starts a container, but what runs in it is not there"
        for idle in search.idle_containers.values()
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
            why="; ".join([*search.dead_ends[:5], *idle_remarks[:5], *search.assumed_addresses[:5]])
            or "it has no command such as vllm serve or python -m sglang.launch_server",
            hint=hint,
            code="import.no-engine",
        )
    engines: list[FoundEngine] = []
    left_out = search.describe_left_out()
    for engine in search.engines:
        found = dataclasses.replace(
            engine,
            env=_env_as_written(engine.env),
            remarks=engine.all_remarks(),
            files_read=[],
            possible_holders=tuple(search.possible_holders.values()),
            given_confs=confs,
            left_out=left_out,
        )
        engines.append(strip_fixed_identity(found, files.texts.get(engine.file, "")))
    unused = [remark for path in start_files if (remark := _unused_file_remark(path, engines))]
    if places := ", ".join(search.without_engine.values()):
        unused.append(f"not taken over, since no engine was found in them: the containers of {places}")
    engines[-1] = dataclasses.replace(
        engines[-1], remarks=(*engines[-1].remarks, *search.dead_ends[:5], *unused)
    )
    return with_given_meta_conf(engines, meta_confs)


def _check_takes_arguments(files: GivenFiles, started: Collection[Path]) -> None:
    """Raises ``KvtierError`` (``import.arguments``) if the first file is no script, or another file starts it."""
    first = files.paths[0]
    text = files.texts[first]
    is_conf = is_local_conf(text) or is_meta_conf(text, first.name)
    if is_drop_in(first, text) or is_unit(first, text) or is_compose(text) or is_conf:
        raise arguments_error(f"it is for the first file, and {first} is not a script")
    if first in started:
        raise arguments_error(f"it is for the first file, but another given file starts or sources {first}")


def _unused_file_remark(path: Path, engines: Sequence[FoundEngine]) -> str:
    """Returns a remark that a given file starts no engine; "" if an engine has come from the file."""
    if any(file_or_template(path) in engine.sources for engine in engines):
        return ""
    for engine in engines:
        for word in (*engine.argv, *engine.env.values()):
            if re.split(r"[/=@]", word)[-1] == path.name:
                return f"{path} starts no engine; a file of that name is read only where the engine finds it"
    return f"nothing is taken from {path}: it starts no engine, and no engine's script sources it"


class _EngineSearch:
    """One pass over the given files, which collects engines and faults. Nothing is executed.

    Attributes:
        idle_containers: The containers with cards in which no engine starts, by their names or places.
        without_engine: The places of all containers that no engine is known to run in, likewise.
        started_files: The given files that another one starts or reads.
        dead_ends: Where an engine may be that the search has not reached.
        possible_holders: The other commands that name a mmc-local.conf, one for each way to find that file.
        texts_without_arguments: The scripts whose arguments are not known.
        assumed_addresses: What the host's address was taken to be, which may be why no engine is reached.
    """

    def __init__(
        self,
        files: GivenFiles,
        starts_engine: StartsEngine,
        argument_lists: Sequence[Sequence[str]],
        host_addresses: Sequence[str],
        inside: Invocation | None = None,
    ) -> None:
        self.engines: list[Invocation] = []
        self.idle_containers: dict[str, Invocation] = {}
        self.without_engine: dict[str, str] = {}
        self.started_files: set[Path] = set()
        self.dead_ends: list[str] = []
        self.faults: list[str] = []
        self.possible_holders: dict[tuple[str, str, DockerLine | None], Invocation] = {}
        self.texts_without_arguments: list[str] = []
        self.assumed_addresses: list[str] = []
        self._argument_lists = argument_lists
        self._host_addresses = host_addresses
        self._files = files
        self._starts_engine = starts_engine
        self._enclosing_container = inside  # the container in which the scripts are run
        self._budget = ExpansionBudget(files.texts.values())
        self._open_files: list[Path] = []  # the scripts and compose files that are being read
        self._containers: dict[str, Invocation] = {}
        self._services: list[Invocation] = []  # the last command of each unit
        self._container_shells: list[str] = []  # the places of "docker exec -it NAME bash"
        self._deferred_execs: list[Invocation] = []  # "docker exec" into containers that are not known yet
        self._left_out = LeftOutCommands()
        self._unread_sources: dict[
            str, Invocation
        ] = {}  # each "source" of an unknown file, by the remark on it

    def describe_left_out(self) -> tuple[str, ...]:
        """Returns remarks on the commands that start no engine, wherever they stand in the files."""
        on_engines = {remark for engine in self.engines for remark in engine.remarks}
        for remark, command in self._unread_sources.items():
            if remark not in on_engines:
                self._left_out.add(command)
        scripts = {file for engine in self.engines for file in engine.sources}
        scripts.update(
            file for file, text in self._files.texts.items() if file.suffix == ".sh" or _SHEBANG.match(text)
        )
        return tuple(self._left_out.remarks(scripts))

    def read_files(self, paths: Sequence[Path]) -> _EngineSearch:
        """Searches the files and their deferred ``docker exec`` lines, records errors as faults, and returns ``self``.

        A conditional engine among several is a fault too, and so is an engine on the host beside a container's shell.
        """
        for path in paths:
            try:
                self.read_file(path)
            except ValueError as error:
                self.faults.append(self._files.format_error(error, path))
        for command in list(self._deferred_execs):
            try:
                self._follow_docker_exec(command, may_defer=False)
            except ValueError as error:
                self.faults.append(self._files.format_error(error, command.file))
        for engine in self.engines:
            if engine.is_conditional and len(self.engines) > 1:
                self.faults.append(f"{engine.where}: whether this engine starts depends on a condition")
        if any(engine.container is None for engine in self.engines):
            self.faults += [
                f"{where}: the engine may be meant to run in this container's shell; give that container's docker run"
                " line and no other, or remove this line"
                for where in self._container_shells
            ]
        self._flag_services_without_engine()
        return self

    def read_file(self, file: Path) -> None:
        """Follows the commands of a unit, compose file or script. A lone drop-in is recorded as a fault."""
        text = self._files.texts[file]
        self._open_files = []
        start = Invocation(f"{file}:1", (), {}, sources=(file,))
        if is_drop_in(file, text):
            self.faults.append(
                f"{file}: this is a drop-in; give its unit too, and keep it in that unit's .d directory"
            )
        elif is_unit(file, text):
            self._follow_service(file)
        elif is_compose(text):
            start, variables = self._read_env_file(start, ".env", may_be_copy=False) or (start, {})
            self._open_files = [file]
            self._follow_commands(read_compose(text, variables, budget=self._budget), start)
        else:
            if has_unit_text(text):
                self.dead_ends.append(
                    f"{file} writes a unit, which is not read there; import the unit's own file"
                )
            self._follow_outermost_script(self._enclosing_container or start, file)

    def _follow_outermost_script(self, start: Invocation, file: Path) -> None:
        """Follows the first given file once for each ``--args``; otherwise, the script once with unknown arguments.

        A script on the host is taken to be started in its own directory.
        """
        own_directory = posixpath.dirname(locate_script(start, file, "").current)
        start = dataclasses.replace(start, assumed_directory=own_directory)
        if self._argument_lists and file == self._files.paths[0]:
            for arguments in self._argument_lists:
                self._follow_script_file(start, file, arguments)
        else:
            self.texts_without_arguments.append(self._files.texts[file])
            self._follow_script_file(start, file, None)

    def _follow_service(self, file: Path) -> None:
        """Follows the commands of a systemd service, and records its engines without the login variables."""
        service = read_service(file, self._files, self._budget)
        self._services.append(service.commands[-1])
        first = len(self.engines)
        for command in service.commands:
            self.started_files.update(command.sources[1:])
            self._follow_or_leave_out(command)
        self.engines[first:] = map(service.without_login_variables, self.engines[first:])

    def _flag_services_without_engine(self) -> None:
        """Records a dead end for each unit that reaches no engine, and a fault too if some engine has no unit.

        Such a unit may start the engine of another file, with its own user and variables.
        """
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
            The command without its wrappers, if that is another program and so is not taken over; else ``None``.

        Raises:
            ValueError: A script cannot be read.
        """
        self._budget.spend(self._global_line(command), steps=steps_to_unwrap(command))
        if command.depth > MAX_NESTING:
            raise ValueError(
                f"line {self._global_line(command)} has more than {MAX_NESTING} wrappers and shells"
            )
        if is_non_launcher(command):
            return command
        self._budget.spend(self._global_line(command), steps=_STEPS_PER_PROGRAM)
        if command.program in CLIENT_PROGRAMS:
            return self._follow_docker(command)
        try:
            inner = unwrap(command)
            shell = parse_shell_call(command)
        except ValueError as error:
            return self._record_unfollowed_command(
                command, f"the engine is started through {command.program}, and {error}"
            )
        if inner is not None:
            return self.follow(_with_incremented_depth(inner))
        if shell is not None and shell.text:
            self._follow_script_text(
                _with_incremented_depth(shell.command),
                shell.text,
                self._global_line(command),
                shell.arguments,
            )
            return command
        if shell is not None and shell.file:
            self._follow_script_call(shell.command, shell.file, shell.arguments)
            return command
        if engine := match_engine_command(command, self._starts_engine):
            if any(word.partition("=")[0] == "--help" for word in engine.argv):
                return command
            self._add_engine(engine)
            return None
        if shell is not None or self._follow_script_call(command, command.argv[0], command.argv[1:]):
            return command
        return self._record_unfollowed_command(
            command, f"the engine is started through {command.program}, which is not read"
        )

    def _follow_or_leave_out(
        self, command: Invocation, redirections: Sequence[str] = ()
    ) -> Invocation | None:
        """Follows a command like ``follow``, and records what is returned as left out unless it starts an engine."""
        engines_before = len(self.engines)
        other = self.follow(command)
        if other is not None and len(self.engines) == engines_before:
            opens_container = other.container is not None and _is_interactive_shell(other)
            if not opens_container:
                self._left_out.add(other, redirections)
        return other

    def find_word_faults(
        self, command: Invocation, words: Iterable[str], env: Mapping[str, str]
    ) -> Iterator[str]:
        """Yields a message for each unknown value, placeholder or pasted odd character in these words and variables.

        ``command`` only gives the messages their place. A search path may refer to the unset variables that kvtierd
        expands at the engine's start.
        """
        nameless_words = [("", word) for word in words]
        for name, word in (*nameless_words, *env.items()):
            for unknown in find_unknown_parts(word):
                is_unset_in_path = is_search_path(name) and unknown.why == NOT_SET
                is_expanded_at_start = is_unset_in_path and _KNOWN_AT_START.fullmatch(unknown.text)
                if not is_expanded_at_start:
                    yield f"{self._files.format_place(unknown.line, command.file)}: {unknown.text} {unknown.why}"
            if len(word) < 200 and _PLACEHOLDER.search(word) and not find_unknown_parts(word):
                yield f"{self._locate_word(word, command)}: {word} is a placeholder"
            if odd := PASTE_ARTIFACT.search(word):
                yield f"{command.where}: the command has the character U+{ord(odd[0]):04X}; retype that word"

    def _locate_word(self, word: str, command: Invocation) -> str:
        """Returns ``FILE:LINE`` of the word's first occurrence in the command's sources, else the command's place."""
        for file in command.sources:
            before, occurrence, _ = self._files.texts.get(file, "").partition(word)
            if occurrence:
                return f"{file}:{before.count(chr(10)) + 1}"
        return command.where

    def _global_line(self, command: Invocation) -> int:
        """Returns the command's line number within the range that ``GivenFiles`` assigns to its file."""
        return self._files.first_line(command.file) - 1 + int(command.where.rpartition(":")[2])

    def _add_engine(self, engine: Invocation) -> None:
        """Appends the engine, with its program's path resolved, to ``engines``, and its faults to ``faults``."""
        steps = _STEPS_PER_ENGINE + _STEPS_PER_ARGUMENT * (len(engine.argv) + len(engine.env))
        self._budget.spend(self._global_line(engine), steps=steps)
        self.faults += engine.faults
        self.faults += self.find_word_faults(engine, engine.argv, engine.env)
        for name in filter(_API_KEY_OR_DEVICES_VARIABLE.fullmatch, engine.variables_removed_by("sudo")):
            self.faults.append(
                f"{engine.where}: sudo removes {name} unless sudoers keeps it;"
                f" write sudo --preserve-env={name}, or remove the variable"
            )
        program = engine.argv[0]
        if "/" in program and (path := engine.absolute_path(program)):
            engine = engine.with_argv((path, *engine.argv[1:]))
        elif "/" in program or (re.fullmatch(r"python3\.\d+", program) and not engine.python):
            engine = engine.with_remark(
                f"where {program} is installed is not known; write its interpreter as python in [[engine]] and [meta]"
            )
        self.engines.append(resolve_program_on_path(engine))

    def _record_possible_holder(self, command: Invocation) -> None:
        """Adds the command to ``possible_holders`` if its variables name a mmc-local.conf and there is room."""
        path = as_written(command.env.get(LOCAL_CONF_VARIABLE, ""))
        if path and len(self.possible_holders) < MAX_POSSIBLE_HOLDERS:
            holder = dataclasses.replace(
                command, env={LOCAL_CONF_VARIABLE: command.absolute_path(path) or path}
            )
            self.possible_holders.setdefault(
                (holder.env[LOCAL_CONF_VARIABLE], command.user, command.container), holder
            )

    def _record_unfollowed_command(self, command: Invocation, why: str) -> Invocation:
        """Records faults if a command that cannot be followed names an engine, or a given script with one.

        Also records the command as a possible pool holder, and an unknown program as a dead end. Returns ``command``.
        """
        self._record_possible_holder(command)
        words = _split_roughly(command.argv)
        reasons = [
            *command.faults,
            *self.find_word_faults(command, command.argv, {}),
            f"{command.where}: {why}",
        ]
        if self._starts_engine(words):
            is_garbled = PASTE_ARTIFACT.search(" ".join(command.argv[:3])) or find_unknown_parts(
                command.argv[0]
            )
            self.faults += reasons[:-1] if is_garbled else reasons
        elif command.container is not None or re.fullmatch(r"vllm|sglang|python3?", command.program):
            # A broken line continuation may be the reason why no engine was recognised.
            self._flag_broken_continuations(command)
        self.dead_ends += [
            f"{self._files.format_place(part.line, command.file)}: {part.text} {part.why}, and {command.where} runs it"
            for part in find_unknown_parts(posixpath.basename(command.argv[0]))
        ]
        for word in dict.fromkeys(words[1:]):
            if (file := self._find_given_file(command, word)) and not is_compose(self._files.texts[file]):
                self.started_files.add(file)
                self._follow_script_file(_with_incremented_depth(command).with_faults(*reasons), file, ())
        return command

    def _flag_broken_continuations(self, command: Invocation) -> None:
        """Records a fault for each word at which a broken line continuation cuts the command short."""
        broken_words = [
            word for word in command.argv if any(part.cuts_short for part in find_unknown_parts(word))
        ]
        self.faults += self.find_word_faults(command, broken_words, {})

    def _find_given_file(self, command: Invocation, name: str) -> Path | None:
        """Returns the given file that the command means by ``name``, or ``None``.

        Files being read do not count. Raises ``ValueError`` if several fit equally well.
        """
        directory = command.directory or str(command.file.absolute().parent)
        return self._files.find(name, directory, exclude=(*self._open_files, command.file))

    def _record_file_use(self, command: Invocation, name: str, file: Path) -> Invocation:
        """Marks a given file as started or read, and returns the command with the file among its sources.

        The command gets a remark if the file may be a copy.
        """
        self.started_files.add(file)
        named = command.absolute_path(name) or command.file.absolute().parent / name
        if posixpath.normpath(named) != posixpath.normpath(file.absolute()):
            remark = f"{file} is taken for {as_written(name)} of {command.file}"
            command = dataclasses.replace(command, remarks=(*command.remarks, remark))
        return command.with_source(file)

    def _read_referenced_file(self, command: Invocation, path: Path) -> str | None:
        """Returns the text of a file that the command names; ``None`` unless all its sources' owners can read it.

        Any of those sources may have chosen the path.
        """
        self._budget.spend(self._global_line(command), steps=_STEPS_PER_READ * len(command.sources))
        texts = {read_referenced_file(path, source) for source in command.sources}
        return texts.pop() if len(texts) == 1 else None

    def _follow_script_call(self, command: Invocation, name: str, arguments: Sequence[str]) -> bool:
        """Follows a command into a given script, or one on disk that a unit names.

        Returns whether ``name`` is a script. A script that is not available is recorded as a dead end.
        """
        path = command.absolute_path(name)
        is_script = SHELL.fullmatch(command.program) or name.endswith(".sh")
        if file := self._find_given_file(command, name):
            command = self._record_file_use(command, name, file)
        elif path and not self._open_files and command.container is None:
            text = self._read_referenced_file(command, Path(path))
            if text and (is_script or _SHEBANG.match(text)):
                file = Path(path)
                self._files.add(file, text)
        if file is not None:
            is_found_on_path = "/" not in name and not SHELL.fullmatch(command.program)
            self._follow_script_file(
                _with_incremented_depth(command), file, arguments, "" if is_found_on_path else name
            )
        elif is_script:
            self.dead_ends.append(f"{command.where} starts {as_written(name)}, which was not given")
            self._record_unfollowed_command(
                command, f"the engine is started through {as_written(name)}; give that file too"
            )
        return bool(file or is_script)

    def _follow_script_file(
        self, command: Invocation, file: Path, arguments: Sequence[str] | None, name: str = ""
    ) -> None:
        """Follows the script in ``file``. ``name`` is the path by which the command starts it, if it has one."""
        self._open_files.append(file)
        location = locate_script(command, file, name)
        command = dataclasses.replace(command.with_source(file), where=f"{file}:1")
        self._follow_script_text(
            command, self._files.texts[file], self._files.first_line(file), arguments, location
        )
        self._open_files.pop()

    def _follow_script_text(
        self,
        command: Invocation,
        text: str,
        first_line: int,
        arguments: Sequence[str] | None,
        location: ScriptLocation = NOWHERE,
    ) -> None:
        """Evaluates a script's text, with the given files that it sources, and follows each of its commands."""
        sourced_files: dict[Path, str] = {}

        def load_sourced(name: str, directory: str) -> tuple[str, int, ScriptLocation] | None:
            """Returns the text, first line and location of the given file to source, and notes its use; else ``None``."""
            caller = dataclasses.replace(command, directory=directory)
            file = self._find_given_file(caller, name)
            # CANN's set_env.sh is not meant by a given file that happens to have its name.
            if file is None or TOOLKIT_SCRIPT.search(name) or LIBRARY_SCRIPT.search(name):
                return None
            sourced_files[file] = posixpath.join(directory, name)
            sourced_location = locate_script(caller, file, name, location.started)
            return self._files.texts[file], self._files.first_line(file), sourced_location

        has_host_network = command.container is None or command.container.network == "host"
        script = read_script(
            text,
            first_line,
            command.env,
            arguments=arguments,
            directory=command.directory,
            assumed_directory=command.assumed_directory,
            host_addresses=self._host_addresses if has_host_network else (),
            location=location,
            budget=self._budget,
            sourced=load_sourced,
        )
        for file, name in sourced_files.items():
            command = self._record_file_use(command, name, file)
        self._follow_commands(script, command)

    def _follow_commands(self, script: Script, context: Invocation) -> None:
        """Follows each command of an evaluated script, and records unreached engine commands as dead ends."""
        file = context.file
        assumed = {
            part: f"{self._files.format_place(part.line, file)}: {_without_operand(part.text)} {part.why}"
            for part in script.assumed
        }
        missing = [remark for part, remark in assumed.items() if part.why == MISSING_ARGUMENT]
        self.assumed_addresses += [
            remark for part, remark in assumed.items() if part.why.endswith(OWN_ADDRESS)
        ]
        context = dataclasses.replace(
            context,
            remarks=(*context.remarks, *assumed.values()),
            missing_arguments=(*context.missing_arguments, *missing),
        )
        # An environment that a subshell has activated ends with it.
        pythons: dict[tuple[int, ...], str] = {(): context.python}
        toolkits: dict[tuple[int, ...], tuple[str, ...]] = {(): context.sourced_cann}
        for command in script.commands:
            if command.words:
                shell = command.subshells
                while shell not in pythons:
                    shell = shell[:-1]
                where = self._files.format_place(command.line, file)
                here = dataclasses.replace(
                    context, where=where, python=pythons[shell], sourced_cann=toolkits[shell]
                )
                context = self._follow_script_command(command, here)
                if command.within and context.python != here.python:
                    context = flag_conditional_python(context, here.python)
                if command.within and context.sourced_cann != here.sourced_cann:
                    context = merge_conditional_cann(context, here.sourced_cann)
                pythons[command.subshells] = context.python
                toolkits[command.subshells] = context.sourced_cann
        for command in script.unreached:
            is_mention = is_non_launcher(context.with_argv(command.words))
            place = self._files.format_place(command.line, file)
            self._budget.spend(command.line, steps=1 if is_mention else _STEPS_PER_PROGRAM)
            if not is_mention and self._starts_engine(command.words):
                self.dead_ends.append(f"the script never reaches the engine's command at {place}")
            elif not self.engines and _COMMAND_IN_VARIABLE.match(" ".join(command.words)):
                self.dead_ends.append(f"the script never reaches the command at {place}")

    def _follow_script_command(self, command: Command, context: Invocation) -> Invocation:
        """Records the engines and faults of one command of a script, and returns the context for the next command.

        The context carries the activated Python and the sourced CANN. An engine in a loop or in an executed
        here-document is a fault.
        """
        invocation = dataclasses.replace(
            context,
            argv=command.words,
            env=command.env,
            directory=command.directory,
            assumed_directory=command.assumed_directory,
            is_conditional=context.is_conditional or command.within is BlockKind.CONDITION,
        )
        if command.words[0] in {"source", "."} or command.words[1:2] == ("activate",):
            after = context_after_source(context, invocation)
            self._unread_sources |= dict.fromkeys(after.remarks[len(context.remarks) :], invocation)
            return after
        if command.words in {("deactivate",), ("conda", "deactivate")}:
            return dataclasses.replace(context, python="")
        if command.within is BlockKind.LOOP:
            invocation = invocation.with_faults(f"{invocation.where}: the engine is started in a loop")
        engines_before = len(self.engines)
        redirected = invocation.with_dropped(*command.redirections) if command.redirections else invocation
        other = self._follow_or_leave_out(redirected, command.redirections)
        document = " ".join(command.document)
        self._budget.spend(command.line, chars=8 * (len(document) + sum(map(len, command.redirections))))
        why = "an engine's command is in a here-document; save that as a script"
        if document and (other is None or not is_non_launcher(other)):
            self._record_unfollowed_command(invocation.with_argv((command.words[0], document)), why)
        elif document and self._starts_engine(_split_roughly([document])):
            self.dead_ends.append(f"{invocation.where}: {why}")
        if other is None or len(self.engines) > engines_before:
            return context
        changes_user = (other.user, other.container) != (context.user, context.container)
        own_names = ("$0", "${0}", "BASH_SOURCE", other.file.name)
        starts_itself = not is_non_launcher(other) and any(
            name in as_written(" ".join(other.argv)) for name in own_names
        )
        if changes_user and (starts_itself or _is_interactive_shell(other)):
            return context.with_faults(
                f"{other.where}: this opens a shell of another user, in which the engine may be meant to run;"
                " write runuser -u USER -- before the engine's command instead"
            )
        is_wrapped = other.depth > context.depth
        if is_wrapped and other.program in {"export", "unset"}:
            return context.with_faults(
                f"{other.where}: {other.program} has no effect behind a prompt or a wrapper; remove what is before it"
            )
        if is_wrapped and other.program == "cd":  # which then changes nothing for the engine
            self._left_out.add_named(other, "cd")
        return context

    def _follow_docker(self, command: Invocation) -> Invocation | None:
        """Follows a command that makes or enters a container, and returns ``None``; returns any other command.

        An engine behind ``docker compose run`` or ``exec`` is recorded as a fault.
        """
        if container := read_docker_line(command.argv):
            self._follow_docker_run(command, container)
            return None
        if read_docker_line(command.argv, verbs={"exec"}):
            self._follow_docker_exec(command, may_defer=True)
            return None
        if {"run", "exec"}.isdisjoint(command.argv):
            return command
        return self._record_unfollowed_command(
            command, f"the engine is started through {command.program} compose, which is not read"
        )

    def _find_mount_directory(self, command: Invocation) -> str:
        """Returns the host's directory from which the command's relative mounts count; "" if it is not known."""
        if command.container is not None:
            return ""
        if not is_compose(self._files.texts.get(command.file, "")):
            return command.directory
        directory = command.file.absolute().parent
        return "" if DIRECTORY_OF_STREAMS.fullmatch(str(directory)) else str(directory.resolve())

    def _follow_docker_run(self, command: Invocation, written: DockerLine) -> None:
        """Records the container by name and follows its command; notes the container if that starts no engine."""
        made = self._container_context(command, written)
        directory = self._find_mount_directory(command)
        container = resolve_mounts(written, directory)
        if container != written:
            made = made.with_remark(f"its relative mounts are taken from {directory}")
        made = dataclasses.replace(
            made.with_faults(*self.find_word_faults(command, [container.image], {})),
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
        other = self.follow(made.with_argv((*entrypoint, *container.command)))
        if len(self.engines) == engines_before:
            self._left_out.add_container(made, other)
            self._flag_broken_continuations(command)
            self.without_engine[name] = made.where
            if made.container and made.container.has_npus:
                self.idle_containers[name] = self._containers[name]

    def _follow_docker_exec(self, command: Invocation, *, may_defer: bool) -> None:
        """Follows the command of ``docker exec`` with the options and variables of the container that it names.

        For an unknown container, the command is deferred if ``may_defer``, and otherwise followed with a fault.
        """
        entered = read_docker_line(command.argv, verbs={"exec"})
        assert entered is not None
        name = as_written(entered.image)
        if _is_interactive_shell(command.with_argv(entered.command)):
            self._container_shells.append(command.where)
        made = self._containers.get(name)
        if made is None:
            if may_defer:
                self._deferred_execs.append(command)
            else:
                unknown = command.with_faults(
                    f"{command.where}: how the container {name} was made is not in the files"
                )
                self._follow_or_leave_out(
                    dataclasses.replace(
                        _with_incremented_depth(unknown), argv=entered.command, container=entered
                    )
                )
            return
        inner = self._container_context(command, entered)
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
            missing_arguments=(*made.missing_arguments, *inner.missing_arguments),
            dropped={**made.dropped, **inner.dropped},
        )
        for option, value in entered.options:
            if option == "user":
                inner = inner.with_user(value)
            elif not re.fullmatch(r"env|env-file|workdir|detach|interactive|tty|[dit]+", option):
                inner = inner.with_dropped(f"{command.program} exec --{option}")
        engines_before = len(self.engines)
        other = self._follow_or_leave_out(inner)
        if len(self.engines) > engines_before:
            self.without_engine.pop(name, None)
        if name in self.idle_containers and other is not None and _is_interactive_shell(other):
            self.idle_containers[name] = other  # the operator types the engine's command into this shell

    def _container_context(self, command: Invocation, line: DockerLine) -> Invocation:
        """Returns the invocation with what ``docker run`` or ``docker exec`` passes into the container.

        Reads each ``--env-file``. Unreadable files and unknown option values become the invocation's faults.
        """
        # The container's name does not matter, and its variables are checked by their names.
        values = [value for option, value in line.options if option not in {"env", "name"}]
        faults = list(self.find_word_faults(command, values, {}))
        env: dict[str, str] = {}
        for name in line.values("env-file"):
            if found := self._read_env_file(command, name, may_be_copy=True):
                command, variables = found
                env |= variables
            else:
                faults.append(f"{command.where}: the file of variables {as_written(name)} cannot be read")
        return pass_into_container(_with_incremented_depth(command).with_faults(*faults), line, env)

    def _read_env_file(
        self, command: Invocation, name: str, *, may_be_copy: bool
    ) -> tuple[Invocation, dict[str, str]] | None:
        """Returns the command with the env file among its sources, and the file's variables; ``None`` if unreadable.

        With ``may_be_copy``, a given file of that base name is taken in place of the file at the named path.
        """
        path = Path(command.absolute_path(name) or command.file.parent / as_written(name))
        given = self._find_given_file(command, name)
        if given and (may_be_copy or given.absolute() == path.absolute()):
            text: str | None = self._files.texts[given]
            command = self._record_file_use(command, name, given)
        else:
            text = self._read_referenced_file(command, path)
            command = command.with_source(path)
        if text is None:
            return None
        self._budget.spend(self._global_line(command), steps=text.count("\n"), chars=len(text))
        for_compose = is_compose(self._files.texts.get(command.file, ""))
        return command, parse_env_file(text, command.env, for_compose=for_compose)


def _without_operand(written: str) -> str:
    """Returns ``${NAME:-...}`` for ``${NAME:-default}`` and its like, since the default may be a secret."""
    return re.sub(r"^(\$\{\w+:?[-=+]).+\}$", r"\1...}", written, flags=re.DOTALL)


def _split_roughly(words: Sequence[str]) -> tuple[str, ...]:
    """Splits words that may be whole scripts at blanks, quotes and operators, only to see what they name."""
    return tuple(PASTE_ARTIFACT.sub(" ", re.sub(r"[;&|'\"]", " ", " ".join(words))).split())


def _with_incremented_depth(command: Invocation) -> Invocation:
    return dataclasses.replace(command, depth=command.depth + 1)


def _is_interactive_shell(command: Invocation) -> bool:
    """Returns whether the command is a shell with nothing but options after it; ``-i`` is not needed."""
    return bool(SHELL.fullmatch(command.program)) and all(word.startswith("-") for word in command.argv[1:])


def _env_as_written(env: Mapping[str, str]) -> dict[str, str]:
    """Returns the variables with each unknown part restored to its source text, such as ``$PATH``."""
    return {name: as_written(value) for name, value in env.items()}
