"""Takes off the programs that stand before a command and start it, such as ``sudo``, ``env`` and ``taskset``.

Each word of a wrapper changes the invocation, is listed as dropped, or raises ``ValueError``.
"""

from __future__ import annotations

import collections
import dataclasses
import itertools
import posixpath
import re
import shlex
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Final, NamedTuple

from kvtierd.command_lines.words import as_written, unknowns
from kvtierd.importing.found import StartsEngine
from kvtierd.importing.invocation import Invocation
from kvtierd.quantities import format_cpu_list, parse_cpu_list

MAX_OPTIONS: Final = 100
ASSIGNMENT: Final = re.compile(r"([A-Za-z_]\w*)=(.*)", re.DOTALL)
SHELL: Final = re.compile(r"(a|ba|da|k|z)?sh")
_INTERPRETER: Final = re.compile(r".{0,40}python.{0,40}|py(py)?[\d.]*")
# $, root@host:/srv# and [root@host srv]#
_PROMPT: Final = re.compile(r"(\$|\w++@[^ ]*[#$]|\[\w++@[^ ]++ [^ ]*\][#$]) ")
# What the sudoers of the common distributions let through, and what they remove even with -E.
_SUDO_KEEPS: Final = re.compile(r"TZ|TERM|LANG|LANGUAGE|LC_\w+")
_SUDO_ALWAYS_REMOVES: Final = re.compile(r"PATH|LD_\w+|PYTHON(PATH|HOME|INSPECT|USERBASE)|(BASH_)?ENV")
_SET_BY_SU: Final = ("HOME", "SHELL", "USER", "LOGNAME")


class ShellCall(NamedTuple):
    """``sh -c TEXT`` or ``sh FILE``. With neither, the shell reads its commands from its input."""

    command: Invocation
    text: str = ""
    file: str = ""
    arguments: Sequence[str] = ()


class _Syntax(NamedTuple):
    """The words that a program takes before the command.

    Attributes:
        options: Separated by blanks, each with its spellings. In ``-u|--user=`` the last spelling is the option's
            name, and ``=`` says that it needs a value.
        operands: The number of plain words after them.
    """

    options: str = ""
    operands: int = 0


# Wrappers that change nothing for which [[engine]] has a key.
_DROPPED_WHOLE: Final = {
    "nohup": _Syntax(),
    "setsid": _Syntax("-c|--ctty -f|--fork -w|--wait"),
    "stdbuf": _Syntax("-i|--input= -o|--output= -e|--error="),
    "unbuffer": _Syntax("-p"),
    "timeout": _Syntax("-k|--kill-after= -s|--signal= -v|--verbose --foreground --preserve-status", 1),
    "time": _Syntax("-p|--portability -v|--verbose -q|--quiet -a|--append -f|--format= -o|--output="),
    "ionice": _Syntax("-c|--class= -n|--classdata= -t|--ignore"),
    "chrt": _Syntax("-b|--batch -f|--fifo -i|--idle -o|--other -r|--rr -R|--reset-on-fork", 1),
    "prlimit": _Syntax("--nofile --memlock --nproc --core --stack"),
    "tini": _Syntax("-s -g -v -w -p= -e="),
    "dumb-init": _Syntax("-c|--single-child -v|--verbose"),
}


def unwrap(command: Invocation) -> Invocation | None:
    """The command that a wrapper starts; ``None`` if the program is no known wrapper.

    Raises:
        ValueError: The wrapper has an option or a value that is not understood.
    """
    if prompt := _PROMPT.match(as_written(" ".join(command.argv[:3]))):  # the line was copied from a terminal
        return _after_assignments(command, command.argv[prompt[0].count(" ") :])
    if command.program in _DROPPED_WHOLE:
        return _drop_whole(command, _DROPPED_WHOLE[command.program])
    reader = _READERS.get(command.program)
    return reader(command) if reader else None


def steps_to_unwrap(command: Invocation) -> int:
    """What ``unwrap`` may cost of the budget. Each option can copy the variables, and each range lists its CPUs."""
    text = " ".join(command.argv)
    steps = 4 + len(command.argv) // 4 + len(text) // 32
    if command.program in _READERS:
        steps += min(len(text), MAX_OPTIONS) * (1 + len(command.env) // 100)
    if command.program in {"taskset", "numactl"}:
        steps += 200 * len(re.findall(r"[0-9]-[0-9]", text))
    return steps


def bare_engine(command: Invocation, starts_engine: StartsEngine) -> Invocation | None:
    """The command without its interpreter's options; ``None`` unless its own program is an engine."""
    program_words = 1
    if _INTERPRETER.fullmatch(command.program):
        try:
            command = _without_interpreter_options(command)
        except ValueError:
            return None
        program_words = 3 if command.argv[1:2] == ("-m",) else 2
    # Drivers look past what stands before an engine. If they find it without the program, that is a wrapper.
    if not command.argv or not starts_engine(command.argv) or starts_engine(command.argv[program_words:]):
        return None
    return command


def shell_call(command: Invocation) -> ShellCall | None:
    """What a shell is told to run; ``None`` for another program. Raises ``ValueError`` for an unknown option."""
    if not SHELL.fullmatch(command.program):
        return None
    known = "-c -l|--login -i -a -e -u -x -v -E -m -o= --norc --noprofile"
    options, operands = _split_options(command.argv[1:], known)
    names = dict(options).keys()
    if names & {"--login", "-i"}:
        command = _with_unread_profile(command)
    if "-a" in names or {("-o", "allexport"), ("-o", "noexec")} & set(options):
        raise ValueError("its options change what the script does; write them there with set")
    if not operands:
        return ShellCall(command)
    if "-c" in names:
        return ShellCall(command, text=operands[0], arguments=operands[2:])  # between them is $0
    return ShellCall(command, file=operands[0], arguments=operands[1:])


def _split_options(
    words: Sequence[str], known: str, *, anywhere: bool = False, last: Collection[str] = ()
) -> tuple[list[tuple[str, str]], list[str]]:
    """Splits words as getopt does, into (name, value) of each option and the other words.

    Args:
        known: As ``_Syntax.options``.
        anywhere: Options may also follow plain words.
        last: The names of options after which no other is read.
    """
    entries = {spelling: entry for entry in known.split() for spelling in entry.rstrip("=").split("|")}
    options = []
    plain = []
    rest = collections.deque(words)
    while rest and (word := rest.popleft()) != "--":
        if not word.startswith("-"):
            plain.append(word)
            if anywhere:
                continue
            break
        if unknowns(word):
            raise ValueError("one of its options is not known")
        is_long = word.startswith("--")
        spelling = word.partition("=")[0] if is_long else word[:2]
        if spelling not in entries:
            raise ValueError(f"its option {spelling} is not understood")
        value = word.partition("=")[2] if is_long else word[2:]
        needs_value = entries[spelling].endswith("=")
        if needs_value and word == spelling:
            if not rest:
                raise ValueError(f"its option {spelling} has no value")
            value = rest.popleft()
        elif value and not needs_value and not is_long:
            rest.appendleft(f"-{value}")  # the further letters of -iu
            value = ""
        name = entries[spelling].rstrip("=").rpartition("|")[2]
        options.append((name, value))
        if len(options) > MAX_OPTIONS:
            raise ValueError(f"it has more than {MAX_OPTIONS} options")
        if name in last:
            break
    return options, [*plain, *rest]


def _known(word: str) -> str:
    if unknowns(word):
        raise ValueError("one of its values is not known")
    return word


def _user(word: str) -> str:
    user = _known(word).removeprefix("#")
    if not user:
        raise ValueError("its user is empty")  # which must not be taken for root
    return user


def _after_assignments(command: Invocation, words: Sequence[str]) -> Invocation:
    """Runs ``NAME=VALUE... PROGRAM...``."""
    env = dict(command.env)
    rest = collections.deque(words)
    while rest and (assignment := ASSIGNMENT.fullmatch(rest[0])):
        env[assignment[1]] = assignment[2]
        rest.popleft()
    return dataclasses.replace(command, argv=tuple(rest), env=env)


def _drop_whole(command: Invocation, syntax: _Syntax) -> Invocation:
    _, rest = _split_options(command.argv[1:], syntax.options)
    inner = rest[syntax.operands :]
    command = command.dropping(*map(_known, command.argv[: len(command.argv) - len(inner)]))
    is_keyword = command.argv[0] == "time"
    return _after_assignments(command, inner) if is_keyword else command.running(inner)


def _flock(command: Invocation) -> Invocation:
    """Drops the lock of ``flock FILE COMMAND`` and of ``flock FILE -c SCRIPT``."""
    known = (
        "-s|--shared -x|-e|--exclusive -u|--unlock -n|--nb|--nonblocking|--nonblock -w|--wait|--timeout="
        " -E|--conflict-exit-code= -o|--close -F|--no-fork --verbose"
    )
    inner = _drop_whole(command, _Syntax(known, 1))
    match inner.argv:
        case ("-c" | "--command", script):
            return inner.running(("sh", "-c", script))
        case ("-c" | "--command", *_):
            raise ValueError("its -c takes exactly one word")
    return inner


def _exec(command: Invocation) -> Invocation:
    """The shell's ``exec`` and ``command``."""
    options, inner = _split_options(command.argv[1:], "-c -l -a= -p")
    if "-c" in dict(options):
        command = command.without_variables(command.env)
    for name, value in options:
        if name != "-c":
            command = command.dropping(command.program, name, value)
    return command.running(inner)


def _env(command: Invocation) -> Invocation:
    known = "-|-i|--ignore-environment -u|--unset= -C|--chdir= -S|--split-string= -v|--debug"
    options, inner = _split_options(command.argv[1:], known, last={"--split-string"})
    if directory := dict(options).get("--chdir"):
        command = command.in_directory(directory)
    for name, value in options:
        if name == "--ignore-environment":
            command = command.without_variables(command.env)
        elif name == "--unset":
            command = command.without_variables([_known(value)])
        elif name == "--debug":
            command = command.dropping("env", name)
        elif name == "--split-string":
            if re.search(r"[\\$#]", _known(value)):
                raise ValueError("escapes, variables and comments in its -S are not read")
            return command.running(("env", *shlex.split(value), *inner))
    return _after_assignments(command, inner)


def _sudo(command: Invocation) -> Invocation:
    known = (
        "-u|--user= -g|--group= -D|--chdir= -E|--preserve-env -i|--login -s|--shell -H|--set-home -b|--background"
        " -n|--non-interactive -S|--stdin -A|--askpass -k|--reset-timestamp -P|--preserve-groups -p|--prompt="
    )
    options, inner = _split_options(command.argv[1:], known)
    assignments = list(itertools.takewhile(ASSIGNMENT.fullmatch, inner))
    if assignments:  # options may follow them too
        later_options, inner = _split_options(inner[len(assignments) :], known)
        options += later_options
    user = "root"
    kept = {name for name in command.env if _SUDO_KEEPS.fullmatch(name)}
    if "--login" in dict(options):
        command = _logged_in(command)
    for name, value in options:
        if name == "--user":
            user = _user(value)
        elif name == "--chdir":
            command = command.in_directory(value)
        elif name == "--preserve-env" and value:
            kept.update(value.split(","))
        elif name == "--preserve-env":
            kept.update(variable for variable in command.env if not _SUDO_ALWAYS_REMOVES.fullmatch(variable))
        elif name != "--login":
            command = command.dropping("sudo", name, value)
    names = dict(options).keys()
    changes_only_group = "--group" in names and "--user" not in names
    if not changes_only_group:
        command = command.as_user(user)
    if not inner and names & {"--login", "--shell"}:
        inner = ["sh"]
    command = command.without_variables(name for name in command.env if name not in kept)
    return _after_assignments(command, [*assignments, *inner])


def _su(command: Invocation) -> Invocation:
    """``su`` and ``runuser``."""
    known = (
        "-u|--user= -|-l|--login -c|--session-command|--command= -m|-p|--preserve-environment -s|--shell="
        " -w|--whitelist-environment= -g|--group= -G|--supp-group= -f|--fast -P|--pty"
    )
    pairs, plain = _split_options(command.argv[1:], known, anywhere=True)
    options = dict(pairs)
    kept = {"TERM"}
    for name, value in pairs:
        if name == "--whitelist-environment":
            kept.update(_known(value).split(","))
        elif name in {"--group", "--supp-group", "--fast", "--pty"}:
            command = command.dropping(command.program, name, value)
    if "--login" in options:
        command = _logged_in(command).without_variables(name for name in command.env if name not in kept)
    elif "--preserve-environment" not in options:
        command = command.without_variables(_SET_BY_SU)
    if "--user" in options:
        if options.keys() & {"--command", "--shell", "--login"}:
            raise ValueError("it does not take -u together with -c, -s or -l")
        return command.as_user(_user(options["--user"])).running(plain)
    user, *arguments = plain or ["root"]
    script = ("-c", options["--command"]) if "--command" in options else ()
    return command.as_user(_user(user)).running((options.get("--shell", "sh"), *script, *arguments))


def _logged_in(command: Invocation) -> Invocation:
    """A login starts in the user's home, and with that user's own search path."""
    return _with_unread_profile(dataclasses.replace(command, directory="", python=""))


def _with_unread_profile(command: Invocation) -> Invocation:
    return command.with_remark(
        "what the shell's profile sets is not read; write what the engine needs under [engine.env]"
    )


def _gosu(command: Invocation) -> Invocation:
    if len(command.argv) < 2:
        return command.running(())
    user = _user(command.argv[1])
    if command.container is None and ":" in user:
        user, _, group = user.partition(":")
        command = command.dropping("the group", group)
    return command.as_user(user).running(command.argv[2:])


def _taskset(command: Invocation) -> Invocation:
    options, rest = _split_options(command.argv[1:], "-c|--cpu-list -a|--all-tasks")
    if not rest:
        return command.running(())
    text = _known(rest[0])
    cpus: set[int] = set()
    if "--cpu-list" in dict(options):
        for part in text.split(","):
            span, colon, stride = part.partition(":")
            if colon and not re.fullmatch(r"[1-9][0-9]{0,3}", stride):
                raise ValueError(f"{part!r} is not a range of CPUs")
            cpus.update(parse_cpu_list(span)[:: int(stride or 1)])
    elif re.fullmatch(r"(0x)?[0-9a-fA-F][0-9a-fA-F,]{0,1000}", text):
        mask = int(text.replace(",", ""), 16)
        cpus = {cpu for cpu in range(mask.bit_length()) if mask >> cpu & 1}
    if not cpus:
        raise ValueError(f"{text!r} is not a mask of CPUs")
    return _on_cpus(command, cpus).running(rest[1:])


def _on_cpus(command: Invocation, cpus: Collection[int]) -> Invocation:
    return dataclasses.replace(command, numa_nodes=()).with_setting("cpus", format_cpu_list(cpus))


def _numactl(command: Invocation) -> Invocation:
    known = (
        "-C|--physcpubind= -N|-c|--cpubind|--cpunodebind= -m|--membind= -i|--interleave= -p|--preferred="
        " -P|--preferred-many= -l|--localalloc -b|--balancing -a|--all"
    )
    options, inner = _split_options(command.argv[1:], known)
    for name, value in options:
        if name not in {"--physcpubind", "--cpunodebind"} or value == "all":
            command = command.dropping("numactl", name, value)
        elif not re.fullmatch(r"[0-9,-]+", _known(value)):
            raise ValueError(f"its {name} is not a plain list of numbers")
        elif name == "--physcpubind":
            command = _on_cpus(command, parse_cpu_list(value))
        else:
            command = dataclasses.replace(command, numa_nodes=parse_cpu_list(value))
    return command.running(inner)


def _nice(command: Invocation) -> Invocation:
    words = list(command.argv[1:])
    if words and re.fullmatch(r"-[-+]?[0-9]+", words[0]):  # the old form: -5 is 5, and --5 is -5
        words[0] = f"-n{words[0][1:]}"
    options, inner = _split_options(words, "-n|--adjustment=")
    adjustment = _known(dict(options).get("--adjustment", "10"))
    if not re.fullmatch(r"[-+]?[0-9]{1,9}", adjustment):
        raise ValueError(f"{adjustment!r} is not a number")
    # Only root can raise a priority; for others nice warns and goes on. docker has no option for a priority.
    is_denied = command.user and int(adjustment) < 0
    if is_denied or command.container is not None:
        return command.dropping("nice -n", adjustment).running(inner)
    nice = command.settings.get("nice", 0) + int(adjustment)
    return command.with_setting("nice", max(-20, min(nice, 19))).running(inner)


def _conda(command: Invocation) -> Invocation | None:
    if command.argv[1:2] != ("run",):
        return None
    known = (
        "-n|--name= -p|--prefix= -r|--root-prefix= --cwd= -s|--live-stream|--no-capture-output -v|--verbose"
    )
    pairs, inner = _split_options(command.argv[2:], known)
    options = dict(pairs)
    command = _in_environment(command, options.pop("--prefix", ""))
    if "--cwd" in options:
        command = command.in_directory(options.pop("--cwd"))
    for name, value in options.items():
        command = command.dropping(command.program, "run", name, value)
    return command.running(inner)


def _uv(command: Invocation) -> Invocation | None:
    if command.argv[1:2] != ("run",):
        return None
    known = (
        "--directory= --project= -m|--module --active -p|--python= -w|--with= --extra= --group= --all-extras"
        " --no-dev --no-project --no-sync --frozen --locked --offline -n|--no-cache -q|--quiet -v|--verbose"
    )
    options, inner = _split_options(command.argv[2:], known)
    for name, value in options:
        if name == "--directory":
            command = command.in_directory(value)
        elif name == "--module":
            inner = ["python3", "-m", *inner]
        elif name != "--active":
            command = command.dropping("uv run", name, value)
    uses_active_environment = "--active" in dict(options) and command.python
    if not uses_active_environment:
        command = _in_environment(command, "")  # uv searches for its project, also in the directories above
    return command.running(inner)


def _in_environment(command: Invocation, prefix: str) -> Invocation:
    """Takes the interpreter of the environment with this directory, or asks for it."""
    if prefix and (path := command.path_of(prefix)):
        return dataclasses.replace(command, python=posixpath.join(path, "bin/python3"))
    return dataclasses.replace(command, python="").with_remark(
        f"the interpreter that {command.program} run chooses is not known; write it as python in [[engine]] and [meta]"
    )


def _without_interpreter_options(command: Invocation) -> Invocation:
    known = "-b -B -d -E -I -O -P -q -s -S -u -v -W= -X= -m="
    options, arguments = _split_options(command.argv[1:], known, last={"-m"})
    for name, value in options:
        if name == "-m":
            arguments = [name, value, *arguments]
        else:
            command = command.dropping(command.program, name, value)
        if name in {"-E", "-I"}:
            command = command.without_variables(key for key in command.env if key.startswith("PYTHON"))
    return command.running((command.argv[0], *arguments))


_READERS: Final[Mapping[str, Callable[[Invocation], Invocation | None]]] = {
    "exec": _exec,
    "command": _exec,
    "env": _env,
    "flock": _flock,
    "sudo": _sudo,
    "su": _su,
    "runuser": _su,
    "gosu": _gosu,
    "taskset": _taskset,
    "numactl": _numactl,
    "nice": _nice,
    "conda": _conda,
    "mamba": _conda,
    "micromamba": _conda,
    "uv": _uv,
}
