"""kvtierctl history and kvtierctl revisions."""

import json
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from kvtierd.cli.common import (
    CaOption,
    JsonOption,
    SettingsOption,
    SocketOption,
    connect,
    load_selected_settings,
    print_json,
    print_text,
    settings_path,
    warn_of_ignored,
)
from kvtierd.cli.rollback.listing import entry_lines, format_time
from kvtierd.errors import StateError, UsageError

if TYPE_CHECKING:
    from kvtierd.revisions.model import HistoryRow

ALLOWED_TEXT = (
    "kvtierctl apply --cluster may change this host's settings now, so whoever has the CA's key is root here"
)

revisions_app = typer.Typer(
    help="Let the CA's key change this host's settings or not, and update the CA's copy.",
    no_args_is_help=True,
)


def history(
    context: typer.Context,
    cluster: Annotated[
        bool, typer.Option("--cluster", help="Ask all nodes from the CA's directory, not this host's daemon.")
    ] = False,
    ca: CaOption = Path(),
    settings: SettingsOption = None,
    socket: SocketOption = None,
    as_json: JsonOption = False,
) -> None:
    """List the settings that this node was given, newest first, with what each changed and how it fared.

    The cluster's last 20 revisions follow, with who signed each. --cluster lists only those.

    JSON: history [{id, at, source, revision, outcome ("unapplied", "applied", "ready", "good", "bad"), has_files, changes}].
    Of those that proved good: entries [{id, at, changes (against the newest)}] and in_force (an id, or null).
    revisions [{number, author, at, changes, returns_to (null unless it is a rollback), outcome ("taken", "failed",
    "withdrawn"), why}].
    """
    from kvtierd.revisions.model import History

    listing = {}
    if cluster:
        from kvtierd.cli.revisions.nodes import ClusterNodes, find_cluster_file

        warn_of_ignored(context, "with --cluster", "socket")
        file = find_cluster_file(settings, ca)
        with ClusterNodes(load_selected_settings(file).cluster, ca, file) as nodes:
            histories = list(nodes.ask_histories().values())
    else:
        warn_of_ignored(context, "without --cluster", "ca")
        with connect(settings, socket) as client:
            reply = client.revisions()
        histories = [History.decode(reply.history_json.encode())]
        listing = json.loads(reply.entries_json or "{}")
    # A node that was off may have missed a failure, so the row that has one comes last and wins.
    known = sorted((row for each in histories for row in each.rows), key=lambda row: bool(row.why))
    distinct = {(row.number, row.at_unix_seconds): row for row in known}
    rows = [distinct[key] for key in sorted(distinct, reverse=True)]
    if as_json:
        revisions = [
            {"at": row.at_unix_seconds} | row.model_dump(exclude={"at_unix_seconds"}) for row in rows
        ]
        print_json(listing | {"revisions": revisions})
        return
    lines = [line for row in rows for line in _history_lines(row)]
    if listing:
        lines = entry_lines(listing) + (["", "the cluster's revisions:", *lines] if lines else [])
    print_text(*lines or ["there is no revision yet; kvtierctl apply --cluster signs the first"])


def _history_lines(row: HistoryRow) -> list[str]:
    head = f"{row.number:<4}{format_time(row.at_unix_seconds)} by {row.author}"
    if row.returns_to is not None:
        head += f", back to {f'revision {row.returns_to}' if row.returns_to else 'the files from before revision 1'}"
    failure = [f"      {row.outcome.upper()}: {row.why}"] if row.why else []
    return [head, *(f"      {change}" for change in row.changes or ["no setting changed"]), *failure]


@revisions_app.command()
def fetch(ca: CaOption = Path(), settings: SettingsOption = None, as_json: JsonOption = False) -> None:
    """Bring the CA's copy of the settings up to the cluster's newest revision, and keep its own edits.

    Run it in the CA's directory. What the copy had is kept under another name. If an edit conflicts with the revision,
    the copy gets the signed text alone, and the exit status is 1.

    JSON: revision, kept_as (null if nothing has changed), has_own_edits_merged.
    """
    from kvtierd.cli.revisions.nodes import ClusterNodes, find_cluster_file
    from kvtierd.cli.revisions.own_copy import OwnCopy

    file = find_cluster_file(settings, ca)
    with ClusterNodes(load_selected_settings(file).cluster, ca, file) as nodes:
        head = nodes.find_head()
        kept, is_merged = OwnCopy(file, nodes).fetch(head)
    source = (
        f"the settings from before the withdrawn revision {head.number}"
        if head.is_withdrawn
        else f"revision {head.number}"
    )
    if as_json:
        print_json(
            {"revision": head.number, "kept_as": kept and str(kept), "has_own_edits_merged": is_merged}
        )
    elif kept is None:
        print_text(f"{file} has {source} already")
    elif is_merged:
        print_text(f"{file} now has {source}, with your own edits; what it had is kept as {kept}")
    else:
        print_text(f"{file} now has {source}. Your edits do not fit onto that; make them again from {kept}")
    if not is_merged:
        raise typer.Exit(1)


@revisions_app.command()
def allow(settings: SettingsOption = None, as_json: JsonOption = False) -> None:
    """Let kvtierctl apply --cluster replace this host's settings file. Whoever has the CA's key is then root here.

    kvtierctl join does this too. Nothing restarts, and the host takes the cluster's newest revision by itself.

    JSON: allowed.
    """
    from kvtierd.revisions.main_file import allow_revisions

    file = settings_path(settings)[0].absolute()
    cluster = load_selected_settings(settings).cluster
    if not cluster.peers or cluster.insecure:
        raise UsageError(
            f"{file} describes no cluster with TLS, so no CA could sign a revision",
            hint="docs/cluster.md#set-it-up sets one up",
        )
    allow_revisions(file)
    _print_permission(ALLOWED_TEXT, is_allowed=True, as_json=as_json)


@revisions_app.command()
def deny(settings: SettingsOption = None, as_json: JsonOption = False) -> None:
    """Keep revisions from changing this host. It still passes them on, and status says if it runs other settings.

    JSON: allowed.
    """
    from kvtierd.revisions.main_file import deny_revisions

    try:
        deny_revisions(settings_path(settings)[0].absolute())
    except OSError as error:
        raise StateError(
            f"{error.filename} cannot be removed", why=error.strerror or "", hint="run it as root"
        ) from None
    _print_permission(
        "only kvtierctl apply on this host changes its settings now", is_allowed=False, as_json=as_json
    )


def _print_permission(text: str, *, is_allowed: bool, as_json: bool) -> None:
    if as_json:
        print_json({"allowed": is_allowed})
    else:
        print_text(text)
