"""Takes off the programs that stand before a command and start it, such as ``sudo``, ``env`` and ``taskset``.

Each word of a wrapper changes the invocation, is listed as dropped, or raises ``ValueError``.
"""

import collections
import dataclasses
import itertools
import posixpath
import re
import shlex
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Final, NamedTuple

from kvtierd.command_lines.unknown_parts import as_written, find_unknown_parts
from kvtierd.quantities import format_cpu_list, parse_cpu_list
from kvtierd.tools.importing.found_engine import StartsEngine
from kvtierd.tools.importing.invocation import Invocation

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


class _WrapperSyntax(NamedTuple):
    """The words that a program takes before the command.

    Attributes:
        options: Separated by blanks, each with its spellings. In ``-u|--user=`` the last spelling is the option's
            name, and ``=`` says that it needs a value.
        operands: The number of plain words after them.
    """

    options: str = ""
    operands: int = 0


# Wrappers that change nothing for which [[engine]] has a key.
_DROPPED_WRAPPERS: Final = {
    "nohup": _WrapperSyntax(),
    "setsid": _WrapperSyntax("-c|--ctty -f|--fork -w|--wait"),
    "stdbuf": _WrapperSyntax("-i|--input= -o|--output= -e|--error="),
    "unbuffer": _WrapperSyntax("-p"),
    "timeout": _WrapperSyntax("-k|--kill-after= -s|--signal= -v|--verbose --foreground --preserve-status", 1),
    "time": _WrapperSyntax("-p|--portability -v|--verbose -q|--quiet -a|--append -f|--format= -o|--output="),
    "ionice": _WrapperSyntax("-c|--class= -n|--classdata= -t|--ignore"),
    "chrt": _WrapperSyntax("-b|--batch -f|--fifo -i|--idle -o|--other -r|--rr -R|--reset-on-fork", 1),
    "prlimit": _WrapperSyntax("--nofile --memlock --nproc --core --stack"),
    "tini": _WrapperSyntax("-s -g -v -w -p= -e="),
    "dumb-init": _WrapperSyntax("-c|--single-child -v|--verbose"),
}


def unwrap(command: Invocation) -> Invocation | None:
    """Returns the command behind one wrapper or pasted prompt; ``None`` if the program is no known wrapper.

    Raises:
        ValueError: The wrapper has an option or a value that is not understood.
    """
    if prompt := _PROMPT.match(as_written(" ".join(command.argv[:3]))):  # the line was copied from a terminal
        return _apply_leading_assignments(command, command.argv[prompt[0].count(" ") :])
    if command.program in _DROPPED_WRAPPERS:
        return _drop_wrapper(command, _DROPPED_WRAPPERS[command.program])
    reader = _UNWRAPPERS.get(command.program)
    return reader(command) if reader else None


def steps_to_unwrap(command: Invocation) -> int:
    """Returns how many steps of the budget ``unwrap`` may cost.

    Each option can copy the variables, and each range lists its CPUs.
    """
    text = " ".join(command.argv)
    steps = 4 + len(command.argv) // 4 + len(text) // 32
    if command.program in _UNWRAPPERS:
        steps += min(len(text), MAX_OPTIONS) * (1 + len(command.env) // 100)
    if command.program in {"taskset", "numactl"}:
        steps += 200 * len(re.findall(r"[0-9]-[0-9]", text))
    return steps


def match_engine_command(command: Invocation, starts_engine: StartsEngine) -> Invocation | None:
    """Returns the command without its interpreter's options; ``None`` unless its own program is an engine."""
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


def find_python_arguments(command: Invocation) -> tuple[str, ...]:
    """Returns the words from ``-m`` or the script on; none for another program than Python, or an unknown option."""
    if not _INTERPRETER.fullmatch(command.program):
        return ()
    try:
        return _without_interpreter_options(command).argv[1:]
    except ValueError:
        return ()


def parse_shell_call(command: Invocation) -> ShellCall | None:
    """Returns what a shell is told to run; ``None`` for another program.

    Raises ``ValueError`` for an option that is unknown or changes what the script does.
    """
    if not SHELL.fullmatch(command.program):
        return None
    known = "-c -l|--login -i -a -e -u -x -v -E -m -o= --norc --noprofile"
    options, operands = _split_options(command.argv[1:], known)
    names = dict(options).keys()
    if names & {"--login", "-i"}:
        command = _with_unread_profile_remark(command)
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

    Raises ``ValueError`` for an unknown option, a missing value, or too many options.

    Args:
        known: As ``_WrapperSyntax.options``.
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
        if find_unknown_parts(word):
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


def _require_known(word: str) -> str:
    """Returns the word. Raises ``ValueError`` if a part of its value is unknown."""
    if find_unknown_parts(word):
        raise ValueError("one of its values is not known")
    return word


def _parse_user(word: str) -> str:
    """Returns a user's name or uid without a leading ``#``. Raises ``ValueError`` if it is empty or unknown."""
    user = _require_known(word).removeprefix("#")
    if not user:
        raise ValueError("its user is empty")  # which must not be taken for root
    return user


def _apply_leading_assignments(command: Invocation, words: Sequence[str]) -> Invocation:
    """Returns the command with the leading ``NAME=VALUE`` words added to ``env``, and the rest as ``argv``."""
    env = dict(command.env)
    rest = collections.deque(words)
    while rest and (assignment := ASSIGNMENT.fullmatch(rest[0])):
        env[assignment[1]] = assignment[2]
        rest.popleft()
    return dataclasses.replace(command, argv=tuple(rest), env=env)


def _drop_wrapper(command: Invocation, syntax: _WrapperSyntax) -> Invocation:
    """Returns the inner command, with the wrapper and all its options listed as dropped.

    Assignments after ``time`` go to ``env``. Raises ``ValueError`` for an unknown option or value.
    """
    _, rest = _split_options(command.argv[1:], syntax.options)
    inner = rest[syntax.operands :]
    command = command.with_dropped(*map(_require_known, command.argv[: len(command.argv) - len(inner)]))
    is_keyword = command.argv[0] == "time"
    return _apply_leading_assignments(command, inner) if is_keyword else command.with_argv(inner)


def _unwrap_flock(command: Invocation) -> Invocation:
    """Returns the inner command of ``flock FILE COMMAND`` or ``flock FILE -c SCRIPT``; the lock is dropped.

    A script becomes ``sh -c SCRIPT``. Raises ``ValueError`` unless ``-c`` has exactly one word.
    """
    known = (
        "-s|--shared -x|-e|--exclusive -u|--unlock -n|--nb|--nonblocking|--nonblock -w|--wait|--timeout="
        " -E|--conflict-exit-code= -o|--close -F|--no-fork --verbose"
    )
    inner = _drop_wrapper(command, _WrapperSyntax(known, 1))
    match inner.argv:
        case ("-c" | "--command", script):
            return inner.with_argv(("sh", "-c", script))
        case ("-c" | "--command", *_):
            raise ValueError("its -c takes exactly one word")
    return inner


def _unwrap_exec(command: Invocation) -> Invocation:
    """Returns the command behind the shell's ``exec`` or ``command``; ``-c`` removes all its variables."""
    options, inner = _split_options(command.argv[1:], "-c -l -a= -p")
    if "-c" in dict(options):
        command = command.without_variables(command.env)
    for name, value in options:
        if name != "-c":
            command = command.with_dropped(command.program, name, value)
    return command.with_argv(inner)


def _unwrap_env(command: Invocation) -> Invocation:
    """Returns the command behind ``env``, with the variables and directory that ``env`` gives it.

    For ``-S``, returns another ``env`` command with the string split, or raises ``ValueError`` if the string has an
    escape, a variable or a comment.
    """
    known = "-|-i|--ignore-environment -u|--unset= -C|--chdir= -S|--split-string= -v|--debug"
    options, inner = _split_options(command.argv[1:], known, last={"--split-string"})
    if directory := dict(options).get("--chdir"):
        command = command.with_directory(directory)
    for name, value in options:
        if name == "--ignore-environment":
            command = command.without_variables(command.env)
        elif name == "--unset":
            command = command.without_variables([_require_known(value)])
        elif name == "--debug":
            command = command.with_dropped("env", name)
        elif name == "--split-string":
            if re.search(r"[\\$#]", _require_known(value)):
                raise ValueError("escapes, variables and comments in its -S are not read")
            return command.with_argv(("env", *shlex.split(value), *inner))
    return _apply_leading_assignments(command, inner)


def _unwrap_sudo(command: Invocation) -> Invocation:
    """Returns the command behind ``sudo``, with its new user and only the variables that sudo passes on.

    The usual sudoers rules are assumed. A group is dropped, and ``-i`` or ``-s`` without a command gives ``sh``.
    """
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
        command = _after_login(command)
    for name, value in options:
        if name == "--user":
            user = _parse_user(value)
        elif name == "--chdir":
            command = command.with_directory(value)
        elif name == "--preserve-env" and value:
            kept.update(value.split(","))
        elif name == "--preserve-env":
            kept.update(variable for variable in command.env if not _SUDO_ALWAYS_REMOVES.fullmatch(variable))
        elif name != "--login":
            command = command.with_dropped("sudo", name, value)
    names = dict(options).keys()
    changes_only_group = "--group" in names and "--user" not in names
    if not changes_only_group:
        command = command.with_user(user)
    if not inner and names & {"--login", "--shell"}:
        inner = ["sh"]
    command = command.without_variables(name for name in command.env if name not in kept)
    return _apply_leading_assignments(command, [*assignments, *inner])


def _unwrap_su(command: Invocation) -> Invocation:
    """Returns the command or shell that ``su`` or ``runuser`` starts, with its new user and remaining variables.

    Groups are dropped. Raises ``ValueError`` for ``-u`` together with ``-c``, ``-s`` or ``-l``.
    """
    known = (
        "-u|--user= -|-l|--login -c|--session-command|--command= -m|-p|--preserve-environment -s|--shell="
        " -w|--whitelist-environment= -g|--group= -G|--supp-group= -f|--fast -P|--pty"
    )
    pairs, plain = _split_options(command.argv[1:], known, anywhere=True)
    options = dict(pairs)
    kept = {"TERM"}
    for name, value in pairs:
        if name == "--whitelist-environment":
            kept.update(_require_known(value).split(","))
        elif name in {"--group", "--supp-group", "--fast", "--pty"}:
            command = command.with_dropped(command.program, name, value)
    if "--login" in options:
        command = _after_login(command).without_variables(name for name in command.env if name not in kept)
    elif "--preserve-environment" not in options:
        command = command.without_variables(_SET_BY_SU)
    if "--user" in options:
        if options.keys() & {"--command", "--shell", "--login"}:
            raise ValueError("it does not take -u together with -c, -s or -l")
        return command.with_user(_parse_user(options["--user"])).with_argv(plain)
    user, *arguments = plain or ["root"]
    script = ("-c", options["--command"]) if "--command" in options else ()
    return command.with_user(_parse_user(user)).with_argv((options.get("--shell", "sh"), *script, *arguments))


def _after_login(command: Invocation) -> Invocation:
    """Returns the command with its directory and interpreter unknown, and a remark on the unread profile.

    A login starts in the user's home, and with that user's own search path.
    """
    logged_in = dataclasses.replace(command, directory="", assumed_directory="", python="")
    return _with_unread_profile_remark(logged_in)


def _with_unread_profile_remark(command: Invocation) -> Invocation:
    return command.with_remark(
        "what the shell's profile sets is not read; write what the engine needs under [engine.env]"
    )


def _unwrap_gosu(command: Invocation) -> Invocation:
    """Returns the command behind ``gosu``, with its new user. On the host, a group is dropped."""
    if len(command.argv) < 2:
        return command.with_argv(())
    user = _parse_user(command.argv[1])
    if command.container is None and ":" in user:
        user, _, group = user.partition(":")
        command = command.with_dropped("the group", group)
    return command.with_user(user).with_argv(command.argv[2:])


def _unwrap_taskset(command: Invocation) -> Invocation:
    """Returns the command behind ``taskset``, with its ``cpus`` setting. Raises ``ValueError`` for invalid CPUs."""
    options, rest = _split_options(command.argv[1:], "-c|--cpu-list -a|--all-tasks")
    if not rest:
        return command.with_argv(())
    text = _require_known(rest[0])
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
    return _with_cpus(command, cpus).with_argv(rest[1:])


def _with_cpus(command: Invocation, cpus: Collection[int]) -> Invocation:
    """Returns the command with its ``cpus`` setting in place of any binding to NUMA nodes."""
    return dataclasses.replace(command, numa_nodes=()).with_setting("cpus", format_cpu_list(cpus))


def _unwrap_numactl(command: Invocation) -> Invocation:
    """Returns the command behind ``numactl``, bound to the CPUs of ``--physcpubind`` or ``--cpunodebind``.

    Other options, ``--membind`` too, and the value ``all`` are listed as dropped. Raises ``ValueError`` for a CPU
    binding that is no plain list of numbers.
    """
    known = (
        "-C|--physcpubind= -N|-c|--cpubind|--cpunodebind= -m|--membind= -i|--interleave= -p|--preferred="
        " -P|--preferred-many= -l|--localalloc -b|--balancing -a|--all"
    )
    options, inner = _split_options(command.argv[1:], known)
    for name, value in options:
        if name not in {"--physcpubind", "--cpunodebind"} or value == "all":
            command = command.with_dropped("numactl", name, value)
        elif not re.fullmatch(r"[0-9,-]+", _require_known(value)):
            raise ValueError(f"its {name} is not a plain list of numbers")
        elif name == "--physcpubind":
            command = _with_cpus(command, parse_cpu_list(value))
        else:
            command = dataclasses.replace(command, numa_nodes=parse_cpu_list(value))
    return command.with_argv(inner)


def _unwrap_nice(command: Invocation) -> Invocation:
    """Returns the command behind ``nice``, with the adjustment added to its ``nice`` setting, within -20 to 19.

    The adjustment is dropped in a container, and if it is negative for a user other than root. Raises ``ValueError`` if
    the adjustment is not a number.
    """
    words = list(command.argv[1:])
    if words and re.fullmatch(r"-[-+]?[0-9]+", words[0]):  # the old form: -5 is 5, and --5 is -5
        words[0] = f"-n{words[0][1:]}"
    options, inner = _split_options(words, "-n|--adjustment=")
    adjustment = _require_known(dict(options).get("--adjustment", "10"))
    if not re.fullmatch(r"[-+]?[0-9]{1,9}", adjustment):
        raise ValueError(f"{adjustment!r} is not a number")
    # Only root can raise a priority; for others nice warns and goes on. docker has no option for a priority.
    is_denied = command.user and int(adjustment) < 0
    if is_denied or command.container is not None:
        return command.with_dropped("nice -n", adjustment).with_argv(inner)
    nice = command.settings.get("nice", 0) + int(adjustment)
    return command.with_setting("nice", max(-20, min(nice, 19))).with_argv(inner)


def _unwrap_conda_run(command: Invocation) -> Invocation | None:
    """Returns the command behind ``conda run``; ``None`` for another subcommand.

    Only ``--prefix`` tells the interpreter; without it, the command gets none and a remark.
    """
    if command.argv[1:2] != ("run",):
        return None
    known = (
        "-n|--name= -p|--prefix= -r|--root-prefix= --cwd= -s|--live-stream|--no-capture-output -v|--verbose"
    )
    pairs, inner = _split_options(command.argv[2:], known)
    options = dict(pairs)
    command = _with_python_of_prefix(command, options.pop("--prefix", ""))
    if "--cwd" in options:
        command = command.with_directory(options.pop("--cwd"))
    for name, value in options.items():
        command = command.with_dropped(command.program, "run", name, value)
    return command.with_argv(inner)


def _unwrap_uv_run(command: Invocation) -> Invocation | None:
    """Returns the command behind ``uv run``; ``None`` for another subcommand.

    The command loses its interpreter and gets a remark, unless ``--active`` keeps an activated one.
    """
    if command.argv[1:2] != ("run",):
        return None
    known = (
        "--directory= --project= -m|--module --active -p|--python= -w|--with= --extra= --group= --all-extras"
        " --no-dev --no-project --no-sync --frozen --locked --offline -n|--no-cache -q|--quiet -v|--verbose"
    )
    options, inner = _split_options(command.argv[2:], known)
    for name, value in options:
        if name == "--directory":
            command = command.with_directory(value)
        elif name == "--module":
            inner = ["python3", "-m", *inner]
        elif name != "--active":
            command = command.with_dropped("uv run", name, value)
    uses_active_environment = "--active" in dict(options) and command.python
    if not uses_active_environment:
        # uv searches for its project, also in the directories above.
        command = _with_python_of_prefix(command, "")
    return command.with_argv(inner)


def _with_python_of_prefix(command: Invocation, prefix: str) -> Invocation:
    """Returns the command with ``PREFIX/bin/python3``; for an unknown prefix, with no interpreter and a remark."""
    if prefix and (path := command.absolute_path(prefix)):
        return dataclasses.replace(command, python=posixpath.join(path, "bin/python3"))
    return dataclasses.replace(command, python="").with_remark(
        f"the interpreter that {command.program} run chooses is not known; write it as python in [[engine]] and [meta]"
    )


def _without_interpreter_options(command: Invocation) -> Invocation:
    """Returns the command with Python's options, except ``-m``, listed as dropped.

    ``-E`` and ``-I`` also remove the ``PYTHON*`` variables. Raises ``ValueError`` for an unknown option.
    """
    known = "-b -B -d -E -I -O -P -q -s -S -u -v -W= -X= -m="
    options, arguments = _split_options(command.argv[1:], known, last={"-m"})
    for name, value in options:
        if name == "-m":
            arguments = [name, value, *arguments]
        else:
            command = command.with_dropped(command.program, name, value)
        if name in {"-E", "-I"}:
            command = command.without_variables(key for key in command.env if key.startswith("PYTHON"))
    return command.with_argv((command.argv[0], *arguments))


_UNWRAPPERS: Final[Mapping[str, Callable[[Invocation], Invocation | None]]] = {
    "exec": _unwrap_exec,
    "command": _unwrap_exec,
    "env": _unwrap_env,
    "flock": _unwrap_flock,
    "sudo": _unwrap_sudo,
    "su": _unwrap_su,
    "runuser": _unwrap_su,
    "gosu": _unwrap_gosu,
    "taskset": _unwrap_taskset,
    "numactl": _unwrap_numactl,
    "nice": _unwrap_nice,
    "conda": _unwrap_conda_run,
    "mamba": _unwrap_conda_run,
    "micromamba": _unwrap_conda_run,
    "uv": _unwrap_uv_run,
}
