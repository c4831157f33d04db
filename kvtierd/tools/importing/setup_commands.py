"""Accounts for the commands that a script runs before its engine."""

import dataclasses
import itertools
import os
import posixpath
import re
from collections.abc import Sequence
from typing import Final

from kvtierd.command_lines.unknown_parts import as_written
from kvtierd.host.npu.ascend import DEFAULT_HOME
from kvtierd.plan.environment import ascend_root, normalize_cann_home
from kvtierd.tools.importing.invocation import MAX_RECORDED_ITEMS, Invocation

# These leave nothing behind that the engine could miss, or the script's reader has followed them.
_WITHOUT_EFFECT: Final = re.compile(
    r"|:|\[|test|true|false|echo|printf|logger|sleep|wait|date|pwd|which|type|ls|cat|tail|head|[ep]?grep|awk|wc|cut|ps"
    r"|export|local|declare|readonly|typeset|unset|set|shift|read|getopts|let|shopt|cd|pushd|popd|disown"
)
_HANDLES_TEXT_OR_FILES: Final = re.compile(
    r"p?kill|killall|trap|alias|sed|tee|cp|scp|rsync|mv|rm|ln|install|touch|chmod|chown|dos2unix|vim?|nano|curl|wget"
    r"|systemctl|journalctl"
)
SYSTEM_PATH: Final = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
# Only the installer's own names: kvtierd runs the set_env.sh of a cann_home, and import runs no script of the operator's.
TOOLKIT_SCRIPT: Final = re.compile(
    r"(^|/)(?P<home>ascend-toolkit(/(latest|\d[^/]{0,60}))?|cann(-\d[^/]{0,60})?(/latest)?)"
    r"(/\w{1,20}-linux)?(/bin|/script)?/(set_env\.sh|setenv\.bash)$"
)
LIBRARY_SCRIPT: Final = re.compile(
    r"(atb|memcache_hybrid|memfabric_hybrid|ascendnpu-ir/bin)/(latest/)?set_env\.sh"
)


def is_non_launcher(command: Invocation) -> bool:
    """Returns whether the program never starts what its arguments name, like ``echo``, ``cp`` or ``pkill``."""
    return is_without_effect(command) or bool(_HANDLES_TEXT_OR_FILES.fullmatch(command.program))


def is_without_effect(command: Invocation) -> bool:
    """Returns whether the command leaves nothing behind that the settings could lack, like ``echo`` or ``sleep``."""
    return bool(_WITHOUT_EFFECT.fullmatch(command.program))


def flag_conditional_python(context: Invocation, python_before: str) -> Invocation:
    """Returns the context with a remark that its Python depends on a condition, or a fault if it had one before.

    The only environment that a script may activate is taken; import does not choose between two.
    """
    doubt = "which Python runs the engine depends on a condition"
    if python_before:
        return context.with_faults(f"{context.where}: {doubt}")
    return context.with_remark(f"{doubt}; {context.python} is taken")


def merge_conditional_cann(context: Invocation, homes_before: Sequence[str]) -> Invocation:
    """Returns the context with the earlier toolkits still possible, since the replacing command may not run."""
    homes = tuple(dict.fromkeys((*homes_before, *context.sourced_cann)))
    return dataclasses.replace(context, sourced_cann=homes[:MAX_RECORDED_ITEMS])


def context_after_source(context: Invocation, command: Invocation) -> Invocation:
    """Returns the context after ``conda activate``, or ``source`` of a file that was not given.

    Takes the Python or CANN home that the path shows. For an unknown file, adds a remark that it is not read.
    """
    arguments = command.argv[1:]
    is_conda = arguments[:1] == ("activate",)
    what = " ".join(command.argv if is_conda else arguments)
    if is_conda and arguments[-1].startswith("/") and (prefix := command.absolute_path(arguments[-1])):
        return dataclasses.replace(context, python=f"{prefix}/bin/python3")
    if what.endswith("/bin/activate") and (script := command.absolute_path(what)):
        return dataclasses.replace(context, python=f"{posixpath.dirname(script)}/python3")
    script = (command.absolute_path(arguments[0]) or as_written(arguments[0])) if arguments else ""
    if toolkit := TOOLKIT_SCRIPT.search(script):
        home = normalize_cann_home(script[: toolkit.end("home")])
        return dataclasses.replace(context, sourced_cann=(home,))
    if _is_atb_of_another_cann(script, context):
        return context.with_dropped(*command.argv)
    if LIBRARY_SCRIPT.search(what):
        return context  # kvtierd gives every engine what these set
    if len(context.remarks) >= MAX_RECORDED_ITEMS:
        return context.with_dropped(*command.argv)
    advice = "give that file too, or write what the engine needs under [engine.env]"
    if is_conda or "bin/activate" in what:
        context = dataclasses.replace(context, python="")
        advice = "write its interpreter as python in [[engine]] and [meta]"
    return context.with_remark(f"what {as_written(what)} sets is not read; {advice}")


def _is_atb_of_another_cann(script: str, context: Invocation) -> bool:
    """Returns whether the script is ATB's, but under neither the default Ascend root nor a sourced toolkit's root."""
    roots = (DEFAULT_HOME, *map(ascend_root, context.sourced_cann))
    return "/atb/" in script and not any(script.startswith(f"{root}/nnal/") for root in roots)


def resolve_program_on_path(engine: Invocation) -> Invocation:
    """Returns the engine with the interpreter, or else the program, from a directory at the front of its PATH.

    Adds a remark if no such directory has the program. The engine is unchanged if PATH does not choose its Python.
    """
    # systemd ignores the unit's PATH when it looks for the program.
    is_started_by_systemd = bool(engine.disable_command) and engine.depth == 0
    if engine.python or engine.container or "/" in engine.argv[0] or is_started_by_systemd:
        return engine
    system = SYSTEM_PATH.split(":")
    entries = as_written(engine.env.get("PATH", "")).split(":")
    own = list(itertools.takewhile(lambda entry: entry.startswith("/") and entry not in system, entries))
    for directory in own:
        if all(os.access(f"{directory}/{name}", os.X_OK) for name in (engine.program, "python3")):
            return dataclasses.replace(engine, python=posixpath.join(directory, "python3"))
        program = posixpath.join(directory, engine.program)
        if os.access(program, os.X_OK):  # as after pip install --user
            return engine.with_argv((program, *engine.argv[1:]))
    if not own:
        return engine
    return engine.with_remark(
        f"if {engine.program} comes from {own[0]}, write its interpreter as python in [[engine]] and [meta]"
    )
