"""kvtierctl why and policy: explain, show, reset and simulate automatic decisions."""

import json
import shutil
import textwrap
import time
from collections import Counter
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from kvtierd.base.wording import state_sentence
from kvtierd.cli.apply_text import setting_lines
from kvtierd.cli.common import (
    JsonOption,
    SettingsOption,
    SocketOption,
    connect,
    format_for_display,
    load_selected_settings,
    piped_width,
    print_json,
    print_raw,
    print_text,
)
from kvtierd.cli.completion import NodeOption, unit_names
from kvtierd.cli.from_disk import print_stored_state, show_without_daemon
from kvtierd.cli.interruption import set_interrupt_notice
from kvtierd.control.messages import message_dict
from kvtierd.errors import StateError, UsageError
from kvtierd.quantities import format_duration, format_size

if TYPE_CHECKING:
    from kvtierd.control.v1 import control_pb2 as pb
    from kvtierd.doctor.stored_node import StoredNode
    from kvtierd.policy.simulate import SimulationResult

ADVICE_OUTCOME = "said"  # ``ActionState.SAID``, whose module is slow to import
_LONG_CLAUSE_CHARS = 60
_QUOTED_CHARS = 36

policy_app = typer.Typer(
    help="Show, reset or simulate the policy for automatic actions.",
    no_args_is_help=True,
)


def why(
    unit: Annotated[
        str,
        typer.Argument(
            help="An engine, a pool holder, the MetaService or the gateway; default: all.",
            autocompletion=unit_names,
        ),
    ] = "",
    settings: SettingsOption = None,
    socket: SocketOption = None,
    last: Annotated[
        int, typer.Option("--last", "-n", min=1, max=500, help="Actions, and changes of settings, to show.")
    ] = 10,
    all_rules: Annotated[bool, typer.Option("--all", "-a", help="Include inactive rules.")] = False,
    node: NodeOption = None,
    as_json: JsonOption = False,
) -> None:
    """Explain a unit's state and why kvtierd does or does not act: rule evaluations and recent actions.

    It also names the settings that were changed last. Without the daemon, the text shows the stored events.

    JSON: unit, state, reason; rules [{rule, about, state, sees, verdict, next_in_seconds, would, advice}];
    actions [{id, at, ended, rule, target, what, why, precondition, state, outcome, undo, node, step}]; events;
    restarts; ways_out (of a halt); workers as in status;
    settings_changes [{at, settings [{key, old, new}]}].
    """

    def show_stored(stored: StoredNode) -> None:
        if node is None and not as_json:
            print_stored_state(stored, unit, last)

    with show_without_daemon(settings, socket, show_stored), connect(settings, socket, node=node) as client:
        reply = client.why(unit, last=last)
    if as_json:
        print_json(message_dict(reply))
        return
    lines = [format_for_display(line) for line in why_lines(reply, all_rules=all_rules)]
    # Not formatted again: a command that is wrapped before its --node would get a second one.
    print_raw("\n".join(wrap_to_terminal(lines)))


class _RepeatShortener:
    """Shortens long clauses that were printed before, such as the error that each try of a unit ends with."""

    def __init__(self) -> None:
        self._printed: list[str] = []

    def shorten(self, message: str) -> str:
        """Returns the message with repeated long clauses cut short, and remembers the message's long clauses."""
        clauses = []
        for clause in message.split("; "):
            repeated = max((earlier for earlier in self._printed if earlier in clause), key=len, default="")
            if repeated:
                beginning = textwrap.shorten(repeated, _QUOTED_CHARS, placeholder=" ...")
                clauses.append(clause.replace(repeated, f"{beginning} (as above)"))
            else:
                clauses.append(clause)
            if len(clause) >= _LONG_CLAUSE_CHARS:
                self._printed.append(clause)
        return "; ".join(clauses)


def why_lines(reply: pb.WhyReply, *, all_rules: bool) -> list[str]:
    """Returns the output of ``kvtierctl why``; without ``all_rules``, only rules in state "holds" or "between"."""
    lines = []
    repeats = _RepeatShortener()
    if reply.unit:
        lines.append(state_sentence(reply.unit, reply.state, repeats.shorten(reply.reason)))
        lines += [f"  {_format_local_time(e.at)}  {repeats.shorten(e.message)}" for e in reply.events] or [
            "  nothing happened to it lately"
        ]
        lines.append("")
    if reply.settings_changes:
        lines.append("changed settings:")
        for change in reply.settings_changes:
            lines += [f"  {_format_local_time(change.at)}  {line}" for line in setting_lines(change.settings)]
        lines.append("")
    if reply.workers:
        lines.append("gateway:")
        lines += [state_sentence(f"  {w.unit} on {w.node}", w.state, w.reason) for w in reply.workers]
        lines.append("")
    if reply.restarts:
        lines += ["restarts:", *(f"  {repeats.shorten(line)}" for line in reply.restarts), ""]
    if reply.ways_out:
        lines += ["ways out of the halt:", *(f"  {way}" for way in reply.ways_out), ""]
    shown = [r for r in reply.rules if all_rules or r.state in {"holds", "between"}]
    lines.append("what the rules see now:")
    for rule in shown:
        about = f" ({rule.about})" if rule.about and rule.about != rule.rule else ""
        lines.append(f"  {rule.rule}{about}: {rule.sees}")
        then = f"would {rule.would}; " if rule.would else ""
        later = f", in {format_duration(rule.next_in_seconds)}" if rule.HasField("next_in_seconds") else ""
        only_advises = rule.advice and not rule.would
        if not only_advises:
            lines.append(f"    {then}{rule.verdict}{later}")
        if rule.advice:
            lines.append(f"    advice: {rule.advice}")
    if not shown:
        quiet = len(reply.rules)
        lines.append(f"  nothing to act on ({quiet} evaluated; --all shows them)" if quiet else "  nothing")
    lines += ["", "what the rules have done:"]
    for action in reply.actions:
        is_advice = action.state == ADVICE_OUTCOME
        what = f"advised: {action.what}" if is_advice else f"{action.what}: {action.state}"
        lines.append(f"  {_format_local_time(action.at)}  {what}")
        lines.append(f"    because {action.rule}: {action.why}")
        if action.outcome and not is_advice:  # the outcome of advice repeats it
            lines.append(f"    {action.outcome}")
    if not reply.actions:
        lines.append("  nothing")
    return lines


@policy_app.command()
def show(
    settings: SettingsOption = None,
    socket: SocketOption = None,
    as_json: JsonOption = False,
) -> None:
    """Show the current policy and the adjustments it has made on top of the settings.

    JSON: policy {every key of [policy]}, adjustments {evict_high, evict_low, holders [{index, dram_bytes}]}, problems.
    """
    with connect(settings, socket) as client:
        reply = client.policy()
    policy = json.loads(reply.policy_json)
    adjusted = json.loads(reply.adjustments_json)
    if as_json:
        print_json({"policy": policy, "adjustments": adjusted, "problems": list(reply.problems)})
        return
    print_text(*wrap_to_terminal(policy_lines(policy, adjusted, list(reply.problems))))


def policy_lines(policy: dict[str, Any], adjusted: dict[str, Any], problems: list[str]) -> list[str]:
    """Returns the output of ``kvtierctl policy show``."""
    from kvtierd.settings.policy import PolicySettings

    defaults = PolicySettings().model_dump(mode="json")
    lines = ["[policy] in force (* not the default):"]
    width = max(map(len, policy))
    lines += [
        f"{'*' if policy[key] != defaults.get(key) else ' '} {key:<{width}}  {_format_policy_value(key, policy[key])}"
        for key in policy
    ]
    lines += ["", "adjustments on top of the settings:"]
    changed = []
    if adjusted.get("evict_high") is not None:
        changed.append(f"  thresholds {adjusted['evict_high']}/{adjusted['evict_low']} %")
    changed += [
        f"  pool holder added-{h['index']} of {format_size(h['dram_bytes'])}"
        for h in adjusted.get("holders", [])
    ]
    lines += [*changed, "  kvtierctl policy reset takes it back"] if changed else ["  nothing"]
    return [*lines, *(f"! {text}" for text in problems)]


def _format_policy_value(key: str, value: Any) -> str:
    """Formats a value as it is written in the settings."""
    from kvtierd.settings.policy import PolicySettings

    field = PolicySettings.model_fields.get(key)
    # Durations and sizes arrive as plain numbers. They are recognized by the name of the field's validator, so these
    # strings must follow a renaming of the functions. A daemon of another version may send an unknown key.
    kind = str(field.metadata) if field is not None else ""
    if "parse_duration" in kind:
        return format_duration(value)
    if "parse_size" in kind:
        return format_size(value)
    return json.dumps(value)


@policy_app.command()
def reset(settings: SettingsOption = None, socket: SocketOption = None, as_json: JsonOption = False) -> None:
    """Revert all adjustments made by the policy. Blocks in the pool holders it added are lost.

    JSON: undone, problems.
    """
    with connect(settings, socket) as client:
        set_interrupt_notice(
            "kvtierd goes on taking the adjustments back", "kvtierctl policy show lists those that are left"
        )
        reply = client.reset_policy()
    if as_json:
        print_json({"undone": list(reply.undone), "problems": list(reply.problems)})
        return
    print_text(*reply.undone or ["nothing was changed"])


@policy_app.command()
def record(
    file: Annotated[Path, typer.Argument(metavar="FILE", help="Output file; overwritten.")],
    settings: SettingsOption = None,
    socket: SocketOption = None,
) -> None:
    """Save this node's snapshots of the last hour, one per line, for kvtierctl policy simulate."""
    count = 0
    try:
        with connect(settings, socket) as client:
            lines = (snapshot.line for snapshot in client.pictures())
            # Before the file is opened, so that a failed call keeps an earlier recording.
            first = next(lines, None)
            with file.open("w", encoding="utf-8") as out:
                for line in chain(() if first is None else (first,), lines):
                    out.write(line + "\n")
                    count += 1
    except OSError as error:
        raise StateError(f"{file} cannot be written: {error.strerror}") from None
    print_text(f"{count} snapshots in {file}")


@policy_app.command()
def simulate(
    file: Annotated[Path, typer.Argument(metavar="FILE", help="From kvtierctl policy record.")],
    settings: SettingsOption = None,
    as_json: JsonOption = False,
) -> None:
    """Show what the policy of a settings file would have decided on a recording. Changes nothing.

    The effects of the actions are not simulated.

    JSON: pictures, first_seconds, last_seconds; decided [{at_seconds, rule, target, severity, disruptive, action, text,
    reason, numbers}]; kept_back {rule: {why: snapshots}}.
    """
    from kvtierd.base.text_files import read_lines, reraise_file_errors
    from kvtierd.policy.simulate import parse_recording, simulate_policy

    with reraise_file_errors(UsageError):
        lines = (line for _, line in read_lines(file))
        first = next(lines, "")  # a wrong FILE is reported before wrong settings
        played = simulate_policy(
            parse_recording(chain([first], lines)), load_selected_settings(settings).policy
        )
    if as_json:
        print_json(
            {
                "pictures": played.snapshots,
                "first_seconds": played.first_seconds,
                "last_seconds": played.last_seconds,
                "decided": [d.as_dict() for d in played.decided],
                "kept_back": played.kept_back,
            }
        )
        return
    print_text(*wrap_to_terminal(replay_lines(played)))


def replay_lines(played: SimulationResult) -> list[str]:
    """Returns the output of ``kvtierctl policy simulate``."""
    first = played.first_seconds or 0.0
    lines = [f"{played.snapshots} snapshots over {format_duration((played.last_seconds or 0.0) - first)}"]
    for decided in played.decided:
        label = "advice: " if decided.proposal.is_advice else ""
        lines.append(
            f"after {format_duration(decided.at_seconds - first)}: {label}{decided.proposal.action.text}"
        )
        lines.append(f"    because {decided.proposal.rule}: {decided.proposal.reason}")
    if not played.decided:
        lines.append("nothing would have been done")
    for rule, reasons in sorted(played.kept_back.items()):
        summary = "; ".join(f"{why} ({count} snapshots)" for why, count in Counter(reasons).most_common(3))
        lines.append(f"kept back: {rule}: {summary}")
    return lines


def wrap_to_terminal(lines: list[str]) -> list[str]:
    """Wraps lines to the terminal with a hanging indent; leaves them unchanged for a file or a pipe."""
    if piped_width():
        return lines
    width = max(40, shutil.get_terminal_size().columns)
    wrapped: list[str] = []
    for line in lines:
        indent = " " * (len(line) - len(line.lstrip()) + 4)
        pieces = textwrap.wrap(
            format_for_display(line), width, subsequent_indent=indent, break_on_hyphens=False
        )
        wrapped += pieces or [""]
    return wrapped


def _format_local_time(unix_seconds: float) -> str:
    return time.strftime("%m-%d %H:%M:%S", time.localtime(unix_seconds))
