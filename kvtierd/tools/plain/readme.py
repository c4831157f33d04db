"""Writes the README of a directory of scripts: how to run them, and what they lack."""

import shlex
import textwrap
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from kvtierd import __version__
from kvtierd.base.extras import PACKAGE_PREFIX
from kvtierd.plan.engines.identity import KEYS_MAY_CLASH
from kvtierd.plan.model import HttpProbe, LogProbe, UnitSpec
from kvtierd.tools.plain.commands import PlainCommand, PlainNode, list_optional_mounts

_LINE_CHARS: Final = 120
_START: Final = """\
## Start and stop

If kvtierd runs on this host, free the ports and cards first, and keep it from starting at the next boot:

    kvtierctl stop --all
    systemctl disable --now kvtierd

Run the scripts in this order, each in a terminal of its own; they stay in the foreground and log there. Run them as
root if they use docker, hugepages or another user. Start each only when the one before it is ready.
"""
_STOP: Final = """
Stop them in the opposite order, with Ctrl-C or SIGTERM. To return to kvtierd, stop them all, then run
`systemctl enable --now kvtierd` and `kvtierctl start --all`.
"""
_WRONG_KV: Final = """\
## Wrong KV: what nothing protects you from

A wrong block gives a wrong answer without any error. To **empty the pool**, stop every engine, every pool holder and the
MetaService, on all hosts, before you start any of them again. Do so in each of these cases:

- **Weights, adapters or options such as the KV's data type change.** kvtierd puts an identity of them into the keys at each
  start. Here the keys have only the last part of the model's path, or a tag `fixed-...` that never changes.
  For the same reason, do not copy a script for another model, and keep the weights equal on all hosts.
- **The MetaService has ended, or a client was cut off from it.** A client that reconnects brings back old keys, whose
  memory may hold other blocks by then. There is no reuse gate and no purge.
- **An engine without the pool guard logs a failed load,** for example after a pool holder or another engine has ended.
  Some versions go on with whatever their memory held, and save the result. Nothing reads the logs.
"""
_GUARD: Final = """\
## The pool guard

The guard is a plugin in `engines/NAME/patches/` that keeps failed loads and slow saves from making answers wrong. The pool's
option is not on the engine's command line, but in `KVTIERD_POOL_ARGS`: the guard adds it, so an engine in which the guard
does not load serves without the pool. `in_effect` in its report must be true once the engine is ready, and `pool_lost`
empty. Otherwise the engine has no pool.
"""
_REPORTS: Final = """\
## Late saves

An engine counts the saves that outlast the lease in `engines/NAME/lease.json`. If you change `lease_ttl_ms` in
`conf/mmc-meta.conf`, change that file too. If `late_saves` in a report is above 0, a save may have overwritten any block:
**empty the pool**. Nothing reads the reports for you, and each start removes its own:
"""
_LEFT_OUT: Final = """\
## What has no plain form

- Supervision: nothing starts at boot, restarts after a crash, finds a hang, checks the cards or drains an engine.
- The endpoint: calls to a MetaService that has died block for a minute.
- The policy and what it has changed, such as added pool holders; kvtierd's status, metrics and alerts."""
_SHARING: Final = """\
## Before you pass this on

Leave out `secrets/`, if it is there, and any other file of mode 0600 but this one. Read the scripts too, since kvtierd
cannot recognise every secret. A secret that an engine takes as an option shows in `ps` while the engine runs.

## From the scripts to settings

`kvtierctl import engine-*.sh` turns the engines' scripts back into settings; add the files in `secrets/` to that command.
It does not read the other scripts, so keep your old `[node]`, `[pool]` and `[meta]`.
"""


def format_readme(
    commands: Sequence[PlainCommand],
    node: PlainNode,
    dropped: Sequence[str],
    notes: Sequence[str],
    *,
    prepares_memory: bool,
) -> Iterator[str]:
    """Yields the README's lines."""
    plan = node.plan
    memcache = f"MemCache {plan.memcache_version}" if plan.meta else "no pool"
    yield f"# Start scripts for {plan.node}\n"
    yield f"kvtierd {__version__} has written these scripts ({plan.series}, {memcache}). They run without it."
    yield f"They have absolute paths, so this directory must stay at `{node.directory}`.\n"
    yield _START
    if plan.meta and plan.master != plan.node:
        yield f"The MetaService must be ready on {plan.master} first.\n"
    yield "| script | it is ready when |\n|---|---|"
    if prepares_memory:
        yield "| `./memory.sh` | it has ended without an error |"
    for command in commands:
        yield f"| `./{command.name}.sh` | {_describe_readiness(command.unit)} |"
    yield _STOP
    if plan.meta:
        yield "MemCache's configuration is in `conf/`, and the MetaService logs to `logs/memcache/`.\n"
        yield _WRONG_KV
    if any(command.unit.pool_guard for command in commands):
        yield _GUARD
    if reports := [f"`{command.report}`" for command in commands if command.report]:
        yield _REPORTS
        yield from _format_list(reports)
    yield _LEFT_OUT
    yield from _format_list(dropped)
    if notes:
        yield "## Notes\n"
        yield from _format_list(notes)
    yield _SHARING


def list_notes(commands: Sequence[PlainCommand], node: PlainNode) -> Iterator[str]:
    """Yields the README's notes on what is peculiar to these scripts."""
    codes = {KEYS_MAY_CLASH, "engine.unpatched", "engine.key-partial"}
    yield from (f"{note.message}." for note in node.plan.notes if note.code in codes)
    if node.plan.emulated:
        yield "EMULATED: the scripts load a stand-in for the Ascend driver from kvtierd's cache directory."
    if any(command.container for command in commands):
        yield (
            "A container is removed when it ends, with its compile caches and the logs of CANN and MemFabric."
            " To keep them, take --rm out of its script."
        )
        if node.absent_paths is None:
            yield (
                "These scripts were planned for another host, or a recorded one. Remove each --mount whose source docker"
                " does not find, and add LD_PRELOAD if the image's shell sets it."
            )
    if any(command.container is None for command in commands):
        yield "A program on the host also inherits your shell's variables and home; under kvtierd it does not."
    for command in commands:
        yield from (f"{command.name}.sh {text}" for text in _list_script_notes(command, node))


def _list_script_notes(command: PlainCommand, node: PlainNode) -> Iterator[str]:
    unit = command.unit
    if command.link is not None:
        yield "names its model by a link, so that another model whose path ends alike gets other keys."
    if unit.user and unit.devices and command.container is None:
        yield f"gets the limits of the user {unit.user}; set memlock to unlimited in limits.conf."
    if command.argv[0].startswith(f"{PACKAGE_PREFIX}/"):
        yield (
            "runs the Python and MemCache of kvtierd's package. Before you remove that, set python, or runner and"
            " image, under [meta], and write the scripts again."
        )
    if any(path.endswith(".py") for path in unit.files):
        yield f"loads code that is not upstream's from engines/{unit.name}/."
    elif any("kvtierd_" in word.replace(node.directory, "") for word in command.argv):
        yield "runs code of a kvtierd plugin, which must stay installed."
    for path in list_optional_mounts(unit):
        if path in (node.absent_paths or ()) and any(path in word for word in command.argv):
            yield f"does not mount {path}, which this host lacks."
    flush_calls = (call for calls in unit.talk.flush.values() for call in calls) if unit.talk else ()
    key_files = {call.bearer_file for call in flush_calls}
    for path in unit.files:
        if path in key_files:
            yield f"empties its caches only for a request with the key at the end of {path}."
    option_file = unit.kv_keys.option_file if unit.kv_keys else ""
    if option_file:
        yield f"reads {option_file}, which is not copied."


def _describe_readiness(unit: UnitSpec) -> str:
    signs = []
    for probe in unit.readiness.probes:
        if isinstance(probe, HttpProbe):
            signs.append(f"`curl -f {shlex.quote(probe.url)}` succeeds")
        elif isinstance(probe, LogProbe):
            signs.append(f"it prints `{probe.contains.strip()}`")
        else:
            signs.append(f"port {probe.port} is open")
    return " and ".join(signs) or "it runs"


def _format_list(items: Iterable[str]) -> Iterator[str]:
    for item in items:
        yield textwrap.fill(
            f"- {item}", _LINE_CHARS, subsequent_indent="  ", break_long_words=False, break_on_hyphens=False
        )
    yield ""
