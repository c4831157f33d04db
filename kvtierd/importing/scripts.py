"""Finds the engines that start scripts, ``docker run`` lines and compose files would start."""

from __future__ import annotations

import dataclasses
import posixpath
import re
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Final

from kvtierd.base.text_files import read_text
from kvtierd.command_lines.compose import is_compose, read_compose
from kvtierd.command_lines.docker import DockerLine, read_docker_line
from kvtierd.command_lines.script import BlockKind, Command, read_script, shell_script
from kvtierd.command_lines.words import NOT_SET, PASTE_MARK, as_written, unknowns
from kvtierd.errors import KvtierError
from kvtierd.importing.found import MAX_FILE_BYTES, FoundEngine, StartsEngine, read_small, unknown_error
from kvtierd.plan.environment import is_search_path

MAX_NESTING: Final = 4
_ONLY_MENTIONS: Final = frozenset({"echo", "printf", "pkill", "pgrep", "grep", "kill", "logger", ":"})
_ELSEWHERE: Final = frozenset({"ssh", "eval", "tmux", "screen", "su", "srun", "kubectl", "xargs"})
# What guides leave to be filled in: xx.xx.xx.1, xxxx, /path/to/model, <node ip>.
_PLACEHOLDER: Final = re.compile(r"\bx{1,3}\.x{1,3}\.|^x{3,}\d*$|/path/to/|<[\w -]+>$", re.IGNORECASE)
_VARIABLE: Final = re.compile(r"([A-Za-z_]\w*)=(.*)", re.DOTALL)
# What a search path may refer to: kvtierd expands these at the engine's start.
_KNOWN_AT_START: Final = re.compile(r"\$\{?(\w*PATH|LD_PRELOAD|(ASCEND|ATB)_\w+)(:?-)?\}?")


def engines_in_files(files: Sequence[Path], starts_engine: StartsEngine) -> list[FoundEngine]:
    """The engines of these files. A container without an engine takes those of the other files.

    Raises:
        KvtierError: ``import.unknown``, ``import.no-engine``, or a file cannot be read.
    """
    search = _Search(starts_engine)
    # The order counts: a "docker exec" finds only containers whose "docker run" has been read before.
    for file in files:
        search.read_file(file)
    engines = search.engines
    if len(search.idle) == 1 and all(engine.container is None for engine in engines):
        ((where, container, env),) = search.idle
        search.check(where, _words_of(container), env)
        remark = f"it is taken to run in the container of {where}"
        engines = [
            dataclasses.replace(e, container=container, env=env | dict(e.env), remarks=(*e.remarks, remark))
            for e in engines
        ]
    if search.faults:
        raise unknown_error(search.faults)
    if not engines:
        raise KvtierError(
            f"{', '.join(map(str, files))} starts no engine that a plugin can import",
            why="; ".join(
                f"{where} starts a container, but what runs in it is not there" for where, *_ in search.idle
            )
            or "it has no command such as vllm serve or python -m sglang.launch_server",
            hint="name the script with the engine's command as a further file, or run kvtierctl import without a file"
            " while the engine runs",
            code="import.no-engine",
        )
    return [dataclasses.replace(engine, env=_with_references(engine.env)) for engine in engines]


class _Search:
    def __init__(self, starts_engine: StartsEngine) -> None:
        self.engines: list[FoundEngine] = []
        self.idle: list[tuple[str, DockerLine, dict[str, str]]] = []  # containers in which no engine starts
        self.faults: list[str] = []
        self._starts_engine = starts_engine
        self._file = Path()
        self._text = ""
        # Where engines start under a condition. That is a fault only if there is more than one engine in all.
        self._conditional: list[str] = []

    def read_file(self, file: Path) -> None:
        text = read_text(file, max_bytes=MAX_FILE_BYTES)
        self._file = file
        self._text = text
        if control_character := re.search(r"[\0-\4]", text):
            raise unknown_error(
                [f"{file}:{text.count(chr(10), 0, control_character.start()) + 1}: this is not text"]
            )
        try:
            variables = _variables((read_small(file.parent / ".env") or "").splitlines())
            unquoted = {name: value.strip("'\"") for name, value in variables.items()}
            script = read_compose(text, unquoted) if is_compose(text) else read_script(text)
            remarks = tuple(f"{file}:{u.line}: {u.text} {u.why}" for u in script.assumed)
            self._read(script.commands, FoundEngine("", (), {}, remarks=remarks), 0)
        except ValueError as error:
            raise unknown_error([f"{file}: {error}"]) from None
        if len(self.engines) > 1:
            self.faults += [
                f"{where}: whether this engine starts depends on a condition" for where in self._conditional
            ]

    def check(self, where: str, words: Iterable[str], env: Mapping[str, str]) -> None:
        """Notes what is not known in these words and variables."""
        # `where` is FILE:LINE; each unknown part brings its own line.
        file = where.rpartition(":")[0]
        nameless_words = [("", word) for word in words]
        for name, word in (*nameless_words, *env.items()):
            for unknown in unknowns(word):
                is_unset_in_path = is_search_path(name) and unknown.why == NOT_SET
                is_expanded_at_start = is_unset_in_path and _KNOWN_AT_START.fullmatch(unknown.text)
                if not is_expanded_at_start:
                    self.faults.append(f"{file}:{unknown.line}: {unknown.text} {unknown.why}")
            if _PLACEHOLDER.search(word) and not unknowns(word) and len(word) < 200:
                before, occurrence, _ = self._text.partition(word)
                place = f"{self._file}:{len(before.splitlines()) or 1}" if occurrence else where
                self.faults.append(f"{place}: {word} is a placeholder")
            if odd := PASTE_MARK.search(word):
                self.faults.append(
                    f"{where}: the command has the character U+{ord(odd[0]):04X}; retype that word"
                )

    def _read(self, commands: Sequence[Command], surroundings: FoundEngine, depth: int) -> None:
        for command in commands:
            where = f"{self._file}:{command.line}"
            program, *rest = command.words or ("",)
            if rest[:1] == ["activate"]:
                surroundings = _after_source(surroundings, where, " ".join(command.words))
            elif program in {"source", "."}:
                surroundings = _after_source(surroundings, where, " ".join(rest))
            elif program not in _ONLY_MENTIONS and depth < MAX_NESTING:
                directory = command.directory or surroundings.directory
                candidate = dataclasses.replace(
                    surroundings, where=where, argv=command.words, env=command.env, directory=directory
                )
                self._take(self._in_container(candidate), command, depth)

    def _in_container(self, candidate: FoundEngine) -> FoundEngine:
        """The command within ``docker run`` or ``docker exec``; any other as it is."""
        if (container := read_docker_line(candidate.argv)) is not None:
            container = self._with_env_files(container, candidate.where)
            env = _variables(
                entry if "=" in entry or entry not in candidate.env else f"{entry}={candidate.env[entry]}"
                for entry in container.values("env")
            )
            self.faults += [
                f"{candidate.where}: {entry} {NOT_SET}"
                for entry in container.values("env")
                if entry.partition("=")[0] not in env
            ]
            argv = (*container.values("entrypoint")[-1:], *container.command)
            # Assumed defaults still matter in the container; files that the host's shell has sourced do not.
            remarks = tuple(remark for remark in candidate.remarks if NOT_SET in remark)
            return FoundEngine(
                candidate.where, argv, env, container, container.value("workdir"), remarks=remarks
            )
        if (entered := read_docker_line(candidate.argv, verbs={"exec"})) is None:
            return candidate
        env = _variables(entered.values("env"))
        for started in self.idle:
            where, container, container_env = started
            if container.value("name") == entered.image:
                self.check(where, _words_of(container), container_env)
                return FoundEngine(
                    candidate.where, entered.command, container_env | env, container, entered.value("workdir")
                )
        if self._starts_engine(tuple(" ".join(entered.command).split())):
            self.faults.append(
                f"{candidate.where}: how the container {as_written(entered.image)} was made is not in the files"
            )
        # The container is unknown. Without its words, _take cannot mistake the command for an engine on the host.
        return dataclasses.replace(candidate, argv=())

    def _with_env_files(self, container: DockerLine, where: str) -> DockerLine:
        options = []
        for name in container.values("env-file"):
            if (text := read_small(self._file.parent / name)) is None:
                self.faults.append(f"{where}: the file of variables {as_written(name)} cannot be read")
            options += [
                ("env", f"{key}={value}") for key, value in _variables((text or "").splitlines()).items()
            ]
        # The files' variables come first, so that an explicit --env wins, as in docker.
        return dataclasses.replace(container, options=(*options, *container.options))

    def _take(self, candidate: FoundEngine, command: Command, depth: int) -> None:
        """Records the command as an engine, as an idle container or as a fault, if it is one of these."""
        words = candidate.argv
        engines_before = len(self.engines)
        may_be_engine = any(posixpath.basename(word) in {"vllm", "python", "python3"} for word in words[:2])
        # _starts_engine looks past what stands in front of an engine, so wrappers are handled before it decides.
        if (at := shell_script(words)) is not None:
            self._read(read_script(words[at], command.line, candidate.env).commands, candidate, depth + 1)
        elif words and words[0] in _ELSEWHERE and self._starts_engine(tuple(" ".join(words).split())):
            self.faults.append(
                f"{candidate.where}: the engine is started through {words[0]}, which is not read"
            )
        elif self._starts_engine(tuple(PASTE_MARK.sub(" ", " ".join(words)).split())):
            # Skips a prefix such as "$ sudo -E env A=1", whose variables belong to the engine.
            program_index = next(
                at
                for at, word in enumerate(words)
                if not re.fullmatch(r"\w+=.*|env|sudo|exec|nohup|-\w|\$", word)
            )
            candidate = dataclasses.replace(
                candidate, env={**candidate.env, **_variables(words[:program_index])}
            )
            self.check(candidate.where, (*words, *_words_of(candidate.container)), candidate.env)
            self.engines.append(candidate)
        elif candidate.container is not None or may_be_engine:
            # A broken line continuation may be the reason why no engine was recognised.
            broken_words = [word for word in command.words if any(part.cuts_short for part in unknowns(word))]
            self.check(candidate.where, broken_words, {})
        if len(self.engines) == engines_before:
            if read_docker_line(command.words) and candidate.container and candidate.container.has_npus:
                self.idle.append((candidate.where, candidate.container, dict(candidate.env)))
        elif command.within is BlockKind.LOOP:
            self.faults.append(f"{candidate.where}: the engine is started in a loop")
        elif command.within is BlockKind.CONDITION:
            self._conditional.append(candidate.where)


def _after_source(surroundings: FoundEngine, where: str, what: str) -> FoundEngine:
    """The surroundings after ``source FILE`` or ``conda activate``."""
    if what.startswith("/") and what.endswith("/bin/activate") and not unknowns(what):
        return dataclasses.replace(surroundings, python=f"{posixpath.dirname(what)}/python3")
    if re.search(
        r"(ascend-toolkit|cann[^/]*|atb|memcache_hybrid|memfabric_hybrid)/(latest/)?set_env\.sh", what
    ):
        return surroundings  # kvtierd gives every engine what these set
    remark = (
        f"{where}: what {as_written(what)} sets is not read; write what the engine needs under [engine.env]"
    )
    return dataclasses.replace(surroundings, remarks=(*surroundings.remarks, remark))


def _words_of(container: DockerLine | None) -> list[str]:
    if container is None:
        return []
    # The container's name does not matter, and its variables are checked by their names.
    return [*(value for name, value in container.options if name not in {"env", "name"}), container.image]


def _variables(entries: Iterable[str]) -> dict[str, str]:
    return {match[1]: match[2] for entry in entries if (match := _VARIABLE.fullmatch(entry.strip()))}


def _with_references(env: Mapping[str, str]) -> dict[str, str]:
    return {name: as_written(value) for name, value in env.items()}
