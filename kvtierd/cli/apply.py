"""kvtierctl apply, reload and rollback: put changed settings into effect, or take them back."""

import dataclasses
import math
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from kvtierd.base.deadline import WaitLimit
from kvtierd.base.sanitize import sanitize
from kvtierd.cli.apply_text import cost_lines, dry_run_lines, held_back_units, outcome_lines
from kvtierd.cli.common import (
    JsonOption,
    SettingsOption,
    SocketOption,
    connect,
    is_interactive,
    print_json,
    print_text,
    warn,
    warn_of_ignored,
    was_given,
)
from kvtierd.cli.interruption import set_interrupt_notice
from kvtierd.cli.rollback.failure import FailureNotice
from kvtierd.cli.wait_option import WAIT_SECONDS
from kvtierd.control.messages import message_dict
from kvtierd.errors import DaemonUnreachableError, KvtierError, UsageError

if TYPE_CHECKING:
    from kvtierd.cli.revisions.change import ClusterOptions
    from kvtierd.cli.rollback.own_change import OwnChangeTracker
    from kvtierd.cli.rollback.steps import Rollback
    from kvtierd.control.client import ControlClient
    from kvtierd.control.v1 import control_pb2 as pb
    from kvtierd.rollout.verdict.checks import Thresholds

_WAIT_PANEL = "With --wait"
_DAY_SECONDS = 86400
_FAILED_VERDICTS = {"bad", "unproven"}
_WAIT_SECONDS_HELP = "--wait SECONDS also sets --timeout."
_TIMEOUT_HELP = "Time for all units to become ready. Unless given, it counts from the end of the last start."
_CLUSTER_PANEL = "For the whole cluster"
_ClusterOption = Annotated[
    bool,
    typer.Option(
        "--cluster",
        help="Sign a revision for all hosts; run it in the CA's directory, whose kvtierd.toml it takes.",
        rich_help_panel=_CLUSTER_PANEL,
    ),
]
_CaOption = Annotated[
    Path, typer.Option("--ca", metavar="DIR", help="That directory.", rich_help_panel=_CLUSTER_PANEL)
]
_ForceOption = Annotated[
    bool,
    typer.Option(
        "--force",
        help="Drop the hosts' own edits of kvtierd.toml, and sign although most voters are silent.",
        rich_help_panel=_CLUSTER_PANEL,
    ),
]
RetireOption = Annotated[
    list[str] | None,
    typer.Option(
        "--retire",
        metavar="NAME",
        help="A served name in use that is meant to lose its last engine; repeatable.",
    ),
]


def _wait_option(metavar: str, text: str, low: float, high: float) -> Any:
    """Declares a numeric option that needs --wait. ``_check_usage`` recognizes these options by their help panel."""
    return typer.Option(metavar=metavar, help=text, min=low, max=high, rich_help_panel=_WAIT_PANEL)


def apply(
    context: typer.Context,
    settings: SettingsOption = None,
    socket: SocketOption = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only show what would change.")] = False,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Do not ask.")] = False,
    retire: RetireOption = None,
    wait: Annotated[
        bool, typer.Option("--wait", help=f"Wait until the node is proven good or not. {_WAIT_SECONDS_HELP}")
    ] = False,
    take_back: Annotated[
        bool,
        typer.Option("--rollback", help='Roll back if the verdict is "bad".', rich_help_panel=_WAIT_PANEL),
    ] = False,
    timeout: Annotated[float, _wait_option("SECONDS", _TIMEOUT_HELP, 1, _DAY_SECONDS)] = WAIT_SECONDS,
    window: Annotated[
        float, _wait_option("SECONDS", "Length of one measurement; 0: only wait for the units.", 0, 3600)
    ] = 60,
    warmup: Annotated[
        float, _wait_option("SECONDS", "Time for TTFT and hit rate to recover.", 0, _DAY_SECONDS)
    ] = 300,
    min_requests: Annotated[int, _wait_option("N", "Requests that two windows need.", 1, 1_000_000)] = 30,
    max_failure_increase: Annotated[
        float, _wait_option("RATE", "Allowed rise of the share of failed requests.", 0, 1)
    ] = 0.01,
    max_ttft_ratio: Annotated[
        float, _wait_option("FACTOR", "Allowed TTFT, as a multiple of before.", 1, 1000)
    ] = 1.5,
    max_hit_rate_drop: Annotated[float, _wait_option("RATE", "Allowed fall of the hit rate.", 0, 1)] = 0.1,
    cluster: _ClusterOption = False,
    ca: _CaOption = Path(),
    force: _ForceOption = False,
    link: Annotated[
        list[str] | None,
        typer.Option(
            metavar="PATH=TARGET",
            help="Switch a symlink to new weights, on each host in its turn; repeatable.",
            rich_help_panel=_CLUSTER_PANEL,
        ),
    ] = None,
    as_json: JsonOption = False,
) -> None:
    """Apply the settings to this host, restarting the units that changed.

    First shows which settings changed, which units restart, whether cached blocks are lost and which requests fail. It
    returns while the restarts go on. On a terminal it asks before the pool is emptied, or a name in use loses its last
    engine, unless --yes or --json is given; exit 1 when the answer is no.

    With --wait it measures the traffic, applies, waits for the units and compares each affected model's failed requests,
    TTFT and hit rate with before. A failed start is "bad", and so is losing a name in use without --retire. A change
    that has not been tried within the time is "unproven". Exit 1 when the verdict is "bad" or "unproven"; the new
    settings stay in force, unless --rollback takes bad ones back. --rollback takes back only this command's change, and
    nothing once other settings were applied.

    With --cluster one host tries the change first, and the others follow unless its verdict is "bad". The hosts do that
    and --rollback by themselves, also if this command ends. A name in use that would lose its last engine is refused.

    JSON: changed_files, new_units, removed_units, stale_units (restarted now), changed_down_units, cached_blocks ("kept",
    "partly_lost", "lost"), cached_blocks_why, pool_before_bytes, pool_after_bytes, failing_requests,
    cut_requests (long ones that may be cut off), long_drain_seconds (how long the others may finish),
    changed_settings [{key, old, new}], key_changes, other_engines, halted_restarts,
    deadlocked_restarts [{unit, why}], not_serving, lost_names, notes,
    known_notes (those that the earlier plan had too), dry_run. With --wait also
    verdict ("good", "bad", "unproven", "ready", "unchanged"), why,
    checks [{name, result, detail, before, after, limit, model}], thresholds.
    After a rollback also rollback: what rollback --wait prints, or {error, bad_settings_in_force}.
    With --cluster: revision, dry_run, changed_settings, hosts [{name, and the fields of a dry run}], left_out [{name, why}].
    With --wait also verdict, why, checks (each with its node), and after a rollback rollback {verdict, why}.
    """
    from kvtierd.rollout.verdict.checks import Thresholds

    _check_usage(context)
    wait_limit = _wait_limit(context, timeout)
    # The arguments are in the order of the fields of ``Thresholds``.
    limits = Thresholds(
        timeout,
        window if wait else 0,
        warmup,
        min_requests,
        max_failure_increase,
        max_ttft_ratio,
        max_hit_rate_drop,
        wait_limit.follows_starts,
    )
    if cluster:
        from kvtierd.cli.revisions.change import apply_to_cluster

        options = _cluster_options(context, limits)
        apply_to_cluster(
            dataclasses.replace(options, takes_back=take_back, retired_names=retire or ()), link or ()
        )
        return
    set_interrupt_notice("nothing was changed")
    with connect(settings, socket, needs_settings=True) as client:
        own_change = _prepare_auto_rollback(settings, socket) if take_back else None
        announced_lines: list[str] = []
        retired_names = list(retire or ())
        if not dry_run and not as_json:
            announced_lines = _print_cost_and_confirm(
                client, retired_names, may_ask=not yes and is_interactive()
            )
        if wait:
            report = _apply_and_wait(
                client, limits, announced_lines, retired_names, own_change, as_json=as_json
            )
            if not as_json:
                print_text(f"verdict: {report['verdict']}")
            if own_change is not None and report["verdict"] == "bad":
                report["rollback"] = _roll_back_own_change(
                    own_change, settings, socket, wait_limit, as_json=as_json
                )
            elif report["why"] and not as_json:
                print_text("the settings stay in force; kvtierctl rollback takes the last change back")
            if as_json:
                print_json(report)
            raise typer.Exit(1 if report["verdict"] in _FAILED_VERDICTS else 0)
        if not dry_run:
            set_interrupt_notice(
                "kvtierd goes on applying the settings", "kvtierctl apply --wait waits for the units"
            )
        reply = (
            client.preview_apply()
            if dry_run
            else client.reload(restart_changed=True, retired_names=retired_names)
        )
    if as_json:
        print_json(message_dict(reply))
    elif dry_run:
        print_text(*dry_run_lines(reply))
    else:
        _print_applied(reply, announced_lines)
        has_restarts = not held_back_units(reply).issuperset(reply.stale_units)
        if has_restarts or reply.new_units or reply.removed_units:
            print_text(
                "this is still under way: kvtierctl status shows how far it is; apply --wait waits for it"
            )


def reload(
    settings: SettingsOption = None,
    socket: SocketOption = None,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Do not ask.")] = False,
    retire: RetireOption = None,
    as_json: JsonOption = False,
) -> None:
    """Reload the settings; units that changed are marked stale but not restarted.

    A running pool keeps its size until apply. On a terminal it asks before a name in use loses its last engine.

    JSON: changed_files, new_units, removed_units, stale_units (waiting for a restart), notes, pool_pending (a new size waits
    for apply), and the other fields of apply.
    """
    with connect(settings, socket, needs_settings=True) as client:
        retired_names = list(retire or ())
        if not yes and not as_json and is_interactive():
            _confirm_lost_names(_try_preview(client), retired_names)
        set_interrupt_notice(
            "kvtierd goes on reloading the settings", "kvtierctl reload says what is left to do"
        )
        reply = client.reload(restart_changed=False, retired_names=retired_names)
    if as_json:
        print_json(message_dict(reply))
        return
    print_text(*outcome_lines(reply, "restart needed"))
    if reply.stale_units:
        print_text("to restart what changed: kvtierctl apply")


def rollback(
    context: typer.Context,
    settings: SettingsOption = None,
    socket: SocketOption = None,
    show_list: Annotated[
        bool, typer.Option("--list", help="Only list the entries, as history does.")
    ] = False,
    to: Annotated[
        int | None, typer.Option(metavar="ID", help="Return to these settings of the list.")
    ] = None,
    last_good: Annotated[
        bool,
        typer.Option(
            "--last-good",
            help="Return to the newest settings that proved good, which may be the present ones.",
        ),
    ] = False,
    state: Annotated[
        Path | None,
        typer.Option(
            metavar="DIR", help="State directory of a daemon that is down; default: from the settings."
        ),
    ] = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only show what would change.")] = False,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Do not ask.")] = False,
    wait: Annotated[
        bool, typer.Option("--wait", help=f"Wait until the units are ready. {_WAIT_SECONDS_HELP}")
    ] = False,
    timeout: Annotated[float, _wait_option("SECONDS", _TIMEOUT_HELP, 1, _DAY_SECONDS)] = WAIT_SECONDS,
    cluster: _ClusterOption = False,
    ca: _CaOption = Path(),
    force: _ForceOption = False,
    as_json: JsonOption = False,
) -> None:
    """Take back the last change of the settings: restore the files and links from before it, and apply them.

    First shows the difference and the cost. The files that it replaces are kept beside them. A second rollback goes no
    further back; --to does. On a terminal it asks before it empties the pool or leaves settings that proved good.

    Exit 1 when deleted weights, an image's tag or the voters are left for you to take back, or with --wait when the units
    do not get ready. If the daemon is down, it restores the files and exits with 3.

    With --cluster it signs the settings from before the last revision, or those of revision --to, as a new one, and
    restores the CA's copy. Its JSON is that of apply --cluster.

    JSON: to, changed (false if those settings were in the files and in force), settings_files [{path, action, kept_as}],
    links, file_differences [{key, old, new}], not_taken_back, and the fields of apply. With --list: history, entries and
    in_force, as kvtierctl history has them.
    """
    from kvtierd.cli.rollback.listing import entry_lines
    from kvtierd.cli.rollback.steps import Rollback
    from kvtierd.cli.rollback.store import open_settings_history
    from kvtierd.node.history.differences import describe_history

    _check_usage(context)
    if cluster:
        from kvtierd.cli.revisions.change import roll_cluster_back
        from kvtierd.rollout.verdict.checks import Thresholds

        if show_list or last_good:
            hint = "kvtierctl history --cluster lists the revisions, and --to returns to any of them"
            raise UsageError("--list and --last-good are for one host", hint=hint)
        warn_of_ignored(context, "with --cluster", "state")
        limits = Thresholds(timeout, 0, 0, 1, 0, 1, 0, _wait_limit(context, timeout).follows_starts)
        roll_cluster_back(_cluster_options(context, limits), to)
        return
    if show_list and (to is not None or last_good or wait):
        raise UsageError("--list only lists", hint="leave out --to, --last-good and --wait")
    if to is not None and last_good:
        raise UsageError("--to and --last-good both choose the settings", hint="leave one out")
    set_interrupt_notice("nothing was changed")
    failure = FailureNotice("" if show_list or dry_run else "the settings to be taken back stay in force")
    with failure, open_settings_history(settings, socket, state) as store:
        if store.client is not None:
            warn_of_ignored(context, "while the daemon runs", "state")
        if show_list:
            report = describe_history(store.history, store.main_file)
            if as_json:
                print_json(report)
            else:
                print_text(*entry_lines(report))
            return
        way_back = Rollback(store, to=to, last_good=last_good)
        if not as_json:
            print_text(*way_back.announcement_lines(cost_lines(way_back.preview)))
        if dry_run:
            if as_json:
                print_json(message_dict(way_back.preview) | way_back.json_fields())
            else:
                print_text("dry run: nothing was changed")
            return
        may_ask = not yes and not as_json and is_interactive()
        if may_ask and way_back.confirmation_prompt and not typer.confirm(way_back.confirmation_prompt):
            raise KvtierError("not rolled back: nothing was changed", code="rollback.declined")
        wait_limit = _wait_limit(context, timeout) if wait else None
        report = _roll_back(way_back, store.client, wait_limit, failure, as_json=as_json)
    if wait and not as_json:
        print_text(f"verdict: {report['verdict']}")
    if as_json:
        print_json(report)
    elif way_back.leftovers:
        print_text('the way back is not complete: follow the lines that begin with "not taken back"')
    if way_back.leftovers or report.get("verdict") in _FAILED_VERDICTS:
        raise typer.Exit(1)


def _wait_limit(context: typer.Context, timeout_seconds: float) -> WaitLimit:
    """Returns the limit for --wait, which counts from the end of the last start unless --timeout is given."""
    return WaitLimit(timeout_seconds, follows_starts=not was_given(context, "timeout"))


def _cluster_options(context: typer.Context, limits: Thresholds) -> ClusterOptions:
    """Returns the options that apply and rollback share."""
    from kvtierd.cli.revisions.change import ClusterOptions

    warn_of_ignored(context, "with --cluster", "socket")
    given = context.params
    return ClusterOptions(
        settings=given["settings"] and Path(given["settings"]),
        ca=Path(given["ca"]),
        limits=limits,
        **{name: given[name] for name in ("dry_run", "yes", "force", "wait", "as_json")},
    )


def _check_usage(context: typer.Context) -> None:
    """Raises ``UsageError`` for --wait with --dry-run, or for an option of --wait without --wait.

    Also raises for the value "nan", and for a --window between 0 and 1. Warns of limits that will not be used.
    """
    # The keys are the names of the parameters of ``apply``.
    given = context.params
    for name in ("force", "ca", "link"):
        if not given["cluster"] and name in given and was_given(context, name):
            raise UsageError(f"--{name} needs --cluster")
    if given["wait"] and given["dry_run"]:
        raise UsageError("--dry-run changes nothing to wait for", hint="leave out --wait or --dry-run")
    for option in context.command.params:
        if getattr(option, "rich_help_panel", None) == _WAIT_PANEL and option.name:
            # "nan" passes the option's min and max, since every comparison with it is false.
            if math.isnan(given[option.name]):
                raise UsageError(f"{option.opts[0]} must be a number")
            if given[option.name] != option.default and not given["wait"]:
                raise UsageError(f"{option.opts[0]} needs --wait")
            if not given["wait"]:
                warn_of_ignored(context, "without --wait", option.name)
    if 0 < given.get("window", 0) < 1:
        raise UsageError("--window must be 0, or at least 1 second")
    limits = ("warmup", "min_requests", "max_failure_increase", "max_ttft_ratio", "max_hit_rate_drop")
    if given.get("window") == 0:
        warn_of_ignored(context, "with --window 0", *limits)
    elif given["wait"] and given.get("retire"):
        warn_of_ignored(context, "with --retire, since the traffic is not compared then", *limits)


def _try_preview(client: ControlClient) -> pb.ReloadReply:
    """Returns what apply would do, or an empty reply on an error. The change itself then reports a refusal."""
    from kvtierd.control.v1 import control_pb2

    try:
        return client.preview_apply()
    except KvtierError:
        return control_pb2.ReloadReply()


def _apply_and_wait(
    client: ControlClient,
    limits: Thresholds,
    announced_lines: list[str],
    retired_names: list[str],
    own_change: OwnChangeTracker | None,
    *,
    as_json: bool,
) -> dict[str, Any]:
    """Has the daemon apply and judge the settings, and returns the fields for --json.

    Unless ``as_json``, prints the checks, and the changes that are not in ``announced_lines``. ``own_change`` is only
    told of the change: nothing is rolled back here.
    """
    from kvtierd.cli.apply_wait import VerdictWait, report_judgement
    from kvtierd.cli.progress import ProgressLine

    def on_applying(change: pb.AppliedChange) -> None:
        if own_change is not None:
            own_change.change = change
        _set_wait_interrupt_notice(own_change)

    def on_applied(change: pb.AppliedChange) -> None:
        if own_change is not None:
            own_change.change = change
        if not as_json and not change.reply.dry_run:
            _print_applied(change.reply, announced_lines)

    wait = VerdictWait(
        limits,
        retired_names,
        withhold_loss=own_change is not None,
        on_applying=on_applying,
        on_applied=on_applied,
    )
    with ProgressLine(quiet=as_json) as say:
        judgement = wait.run(client, say)
    return report_judgement(judgement, as_json=as_json) | {"thresholds": dataclasses.asdict(limits)}


def _set_wait_interrupt_notice(own_change: OwnChangeTracker | None) -> None:
    lacking = "no verdict and no rollback" if own_change else "no verdict"
    way_back = own_change.rollback_command if own_change else "kvtierctl rollback"
    set_interrupt_notice(
        f"the change goes on, with {lacking}",
        f"kvtierctl apply --wait waits for the units; {way_back} takes the change back",
    )


def _prepare_auto_rollback(settings: Path | None, socket: Path | None) -> OwnChangeTracker:
    """Returns the tracker of this command's change, and warns if there are no settings to return to.

    Raises before anything is applied if this user, or this daemon, could not roll back.
    """
    from kvtierd.cli.rollback.own_change import OwnChangeTracker
    from kvtierd.cli.rollback.store import open_settings_history

    with open_settings_history(settings, socket) as store:
        if store.client is not None and not store.history.applied:
            warn("no settings have proved good on this node yet, so --rollback has none to return to")
    return OwnChangeTracker()


def _roll_back_own_change(
    own_change: OwnChangeTracker,
    settings: Path | None,
    socket: Path | None,
    wait_limit: WaitLimit,
    *,
    as_json: bool,
) -> dict[str, Any]:
    """Rolls this command's change back, waits for the units and returns the fields for --json.

    With ``as_json``, an error is returned under "error" instead of being raised.
    """
    from kvtierd.cli.rollback.store import open_settings_history

    set_interrupt_notice(
        "the bad settings stay in force: the rollback has not begun", f"{own_change.rollback_command} --wait"
    )
    remains = (
        "the bad settings stay in the files" if own_change.is_withheld else "the bad settings stay in force"
    )
    failure = FailureNotice(remains, f"{own_change.rollback_command} --wait")
    try:
        with failure, open_settings_history(settings, socket) as store:
            way_back = own_change.plan_rollback(store)
            if not as_json:
                print_text("", *way_back.announcement_lines(cost_lines(way_back.preview)))
            own_change.check_still_in_force(store)  # again, since planning the way back takes seconds
            return _roll_back(way_back, store.client, wait_limit, failure, as_json=as_json)
    except KvtierError as error:
        if not as_json:
            raise
        # The verdict must be printed all the same.
        return {
            "error": error.as_dict(),
            "bad_settings_in_force": not (failure.is_applied or own_change.is_withheld),
        }


def _roll_back(
    way_back: Rollback,
    client: ControlClient | None,
    wait_limit: WaitLimit | None,
    failure: FailureNotice,
    *,
    as_json: bool,
) -> dict[str, Any]:
    """Restores and applies the files, prints the outcome unless ``as_json``, and returns the fields for --json.

    With a ``wait_limit``, waits for the units. Without a ``client``, restores the files and raises
    ``DaemonUnreachableError``. Tells ``failure`` how far it has come.
    """
    from kvtierd.cli.apply_wait import VerdictWait, report_judgement
    from kvtierd.cli.progress import ProgressLine
    from kvtierd.rollout.verdict.checks import Thresholds

    failure.retry_command = f"kvtierctl rollback --to {way_back.settings_id} --wait"
    set_interrupt_notice("the rollback is not finished", failure.retry_command)
    kept_lines = way_back.restore_files()
    if not as_json:
        print_text("", *kept_lines)
    if client is None:
        raise DaemonUnreachableError(
            "the files are restored, but neither planned nor applied, because kvtierd does not run",
            hint="systemctl start kvtierd, then kvtierctl apply",
            code="rollback.not-applied",
        )
    failure.are_files_restored = True
    retired_names = list(way_back.preview.lost_names)  # or the outage would advise another rollback

    def on_applied(reply: pb.ReloadReply) -> None:
        failure.is_applied = True
        if not as_json:
            _print_applied(reply, cost_lines(way_back.preview))

    if wait_limit is None:
        reply = client.reload(restart_changed=True, retired_names=retired_names, is_rollback=True)
        on_applied(reply)
        if not as_json and (
            reply.stale_units or reply.changed_down_units or reply.new_units or reply.removed_units
        ):
            print_text(
                "this is still under way: kvtierctl status shows how far it is; rollback --wait waits for it"
            )
        return message_dict(reply) | way_back.json_fields()
    # The traffic before a rollback is no measure, so only the units are waited for.
    limits = Thresholds(wait_limit.seconds, 0, 0, 1, 0, 1, 0, wait_limit.follows_starts)
    wait = VerdictWait(
        limits, retired_names, is_rollback=True, on_applied=lambda change: on_applied(change.reply)
    )
    with ProgressLine(quiet=as_json) as say:
        judgement = wait.run(client, say)
    report = report_judgement(judgement, as_json=as_json)
    if not as_json:
        print_text(_describe_rollback_result(judgement.verdict, way_back.settings_id))
    return report | way_back.json_fields()


def _describe_rollback_result(verdict: str, settings_id: int) -> str:
    """Returns the sentence that says how a rollback has ended.

    The verdict is "unchanged" if no unit had to restart, which alone reads like a failure.
    """
    if verdict in _FAILED_VERDICTS:
        return (
            f"the settings {settings_id} are in force, but not all units are ready; kvtierctl status says why"
        )
    return f"the rollback is finished: the settings {settings_id} are in force"


def _print_applied(reply: pb.ReloadReply, announced_lines: list[str]) -> None:
    """Prints what apply has done, without repeating the settings, reasons and notes in ``announced_lines``."""
    print_text(*outcome_lines(reply, "unit restarting", announced_lines))


def _print_cost_and_confirm(client: ControlClient, retired_names: list[str], *, may_ask: bool) -> list[str]:
    """Prints what apply costs, and returns the printed lines.

    With ``may_ask``, asks before the pool is emptied or a name in use is lost, and adds the confirmed names to
    ``retired_names``. Raises ``KvtierError`` if the answer is no.

    A failed preview is raised with ``may_ask`` or if the daemon is unreachable, and otherwise gives no lines.
    """
    try:
        preview = client.preview_apply()
    except KvtierError as error:
        if may_ask or isinstance(error, DaemonUnreachableError):
            raise
        return []  # a refusal comes again from apply itself, which also leaves it in status
    lines = cost_lines(preview)
    if lines:
        print_text(*lines, "")
    if may_ask and preview.cached_blocks == "lost" and not typer.confirm("Empty the pool and apply?"):
        raise KvtierError("not applied: nothing was changed", code="apply.declined")
    if may_ask:
        _confirm_lost_names(preview, retired_names)
    return lines


def _confirm_lost_names(preview: pb.ReloadReply, retired_names: list[str]) -> None:
    """Asks about each name in use that would lose its last engine, and adds the name to ``retired_names``.

    Skips names that are already in the list. Raises ``KvtierError`` if the answer is no.
    """
    for name in preview.lost_names:
        if name in retired_names:
            continue
        if not typer.confirm(f"Clients use {sanitize(name)}. Take its last engine away?"):
            raise KvtierError("not applied: nothing was changed", code="apply.declined")
        retired_names.append(name)
