"""kvtierctl voters: changes who votes in mode lease, in the epoch files of stopped daemons."""

import contextlib
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated

import typer

from kvtierd.base.files import DirectoryLock
from kvtierd.cli.common import JsonOption, SettingsOption, load_selected_settings, print_json, print_text
from kvtierd.cluster.certificates.tls import PeerTls
from kvtierd.cluster.certificates.validation import resolve_node_name
from kvtierd.cluster.coordinators.lease import elector_config
from kvtierd.cluster.election.epoch_store import (
    SEEN_FILE,
    VOTER_FILE,
    EpochStore,
    SeenEpochStore,
)
from kvtierd.cluster.preflight import read_stored_voter
from kvtierd.errors import ClusterError, StateError, UsageError
from kvtierd.settings import Settings
from kvtierd.settings.cluster import ClusterSettings, PeerSettings

CONNECT_SECONDS = 2.0
MAX_EPOCH = 2**40
_STOP_FIRST_HINT = "systemctl stop kvtierd on every voter, the master first; engines go on"
_FORMER_VOTER_TEXT = "{} is none of them, and has forgotten its votes"
_START_HINT = "when that is done on every voter, start kvtierd on them"

voters_app = typer.Typer(
    help="Change the voters of mode lease, or recover a lost majority.", no_args_is_help=True
)


@voters_app.command()
def accept(
    removed: Annotated[
        list[str] | None,
        typer.Option(metavar="NAME", help="A former voter that the settings no longer list; repeatable."),
    ] = None,
    settings: SettingsOption = None,
    as_json: JsonOption = False,
) -> None:
    """Accept the voters that the settings list now. Run it on every old and new voter, while kvtierd is stopped on all.

    JSON: node, voters, former (empty if this node had nothing to accept).
    """
    loaded = load_selected_settings(settings)
    node = resolve_node_name(loaded)
    cluster = loaded.cluster
    former: tuple[str, ...] = ()
    with _require_voters_stopped(loaded, node) as directory:
        # A renamed voter is a new one. Its daemon sets the votes of the old name aside.
        is_renamed = node in cluster.voters and read_stored_voter(directory.parent) not in {"", node}
        has_voted = (directory / VOTER_FILE).exists() and not is_renamed
        if has_voted:
            names = [*(peer.name for peer in cluster.peers), *(removed or ())]
            former = _make_epoch_store(loaded, node, directory).accept_voters(names)
    if node not in cluster.voters:
        outcome = _FORMER_VOTER_TEXT.format(node)
    elif not has_voted:
        outcome = f"{node} is a new one, and will learn the epoch from the others"
    else:
        outcome = f"accepted, in place of {', '.join(former)}" if former else "they were accepted before"
    if as_json:
        print_json({"node": node, "voters": cluster.voters, "former": former})
    else:
        print_text(f"the voters are {', '.join(cluster.voters)}: {outcome}", _START_HINT)


@voters_app.command()
def recover(
    epoch: Annotated[
        int | None,
        typer.Option(
            min=1, max=MAX_EPOCH, help="At least the highest epoch ever used; too high is harmless."
        ),
    ] = None,
    settings: SettingsOption = None,
    as_json: JsonOption = False,
) -> None:
    """Begin anew with the voters that the settings list, after a majority was lost.

    Run it on every old and new voter, while all are stopped.
    Former voters on which it cannot run must be off for good, or have kvtierd's state directory removed.

    JSON: node, voters, epoch, silent_seconds.
    """
    loaded = load_selected_settings(settings)
    node = resolve_node_name(loaded)
    cluster = loaded.cluster
    with _require_voters_stopped(loaded, node) as directory:
        store = _make_epoch_store(loaded, node, directory)
        highest_epoch = max(store.granted_epoch(), SeenEpochStore(directory / SEEN_FILE, cluster.name).load())
        if epoch is None or epoch < highest_epoch:
            raise UsageError(
                f"recover needs an epoch that is not below any that was used; this node knows of epoch {highest_epoch}",
                hint="see what kvtierctl voters recover says on the other nodes, and give the highest plus 1000"
                " as --epoch on each voter",
            )
        silent_seconds = store.recover(epoch).promise_seconds
    if as_json:
        print_json({"node": node, "voters": cluster.voters, "epoch": epoch, "silent_seconds": silent_seconds})
    else:
        outcome = (
            f"{node} goes on from epoch {epoch}"
            if node in cluster.voters
            else _FORMER_VOTER_TEXT.format(node)
        )
        print_text(
            f"the voters are {', '.join(cluster.voters)}; {outcome}",
            f"{_START_HINT}; they elect a master after {silent_seconds:.0f} s, when every old lease has ended",
        )


def _make_epoch_store(settings: Settings, node: str, directory: Path) -> EpochStore:
    cluster = settings.cluster
    # ``elector_config`` refuses a node that is no voter, as this one may now be. Any voter's name serves instead, since
    # the store takes the file's owner from ``node``.
    return EpochStore(directory / VOTER_FILE, elector_config(cluster, cluster.voters[0]), node)


@contextlib.contextmanager
def _require_voters_stopped(settings: Settings, node: str) -> Iterator[Path]:
    """Checks that no voter's daemon runs, locks this node's daemon out, and yields the epoch files' directory.

    Raises:
        ClusterError: ``cluster.no-voters``, ``cluster.no-such-node``, ``cluster.voter-runs``.
    """
    cluster = settings.cluster
    if cluster.mode != "lease":
        raise ClusterError(f"mode {cluster.mode} has no voters", code="cluster.no-voters")
    state = Path(settings.paths.state)
    # A voter that was removed is not listed, but has a file, which names its owner.
    if node not in {peer.name for peer in cluster.peers} and not (state / "cluster" / VOTER_FILE).exists():
        raise ClusterError(
            f"this node ({node}) is not among the peers",
            hint="write [node] name; a former voter that has forgotten its votes needs nothing more",
            code="cluster.no-such-node",
        )
    with contextlib.ExitStack() as stack:
        lock = DirectoryLock(state)
        # Releasing a lock that was never acquired does nothing.
        stack.callback(lock.release)
        running = [
            p.name for p in cluster.peers if p.voter and p.name != node and _is_peer_listening(cluster, p)
        ]
        try:
            lock.acquire()
        except StateError as error:
            if error.stable_code != "state.locked":
                raise
            running.insert(0, node)
        if running:
            raise ClusterError(
                f"kvtierd still runs on {', '.join(running)}; nothing was changed",
                why="voters that go by different lists could elect two masters",
                hint=_STOP_FIRST_HINT,
                code="cluster.voter-runs",
            )
        # This must be the directory that ``kvtierd.cluster.coordination`` uses.
        yield state / "cluster"


def _is_peer_listening(cluster: ClusterSettings, peer: PeerSettings) -> bool:
    """Returns whether the peer answers a health probe, or only accepts a TCP connection on the cluster's port."""
    if PeerTls(cluster).probe_health(peer.name, CONNECT_SECONDS):
        return True
    # A daemon that is frozen, or does not trust this node, still counts.
    try:
        socket.create_connection((peer.address, cluster.port), CONNECT_SECONDS).close()
    except OSError:
        return False
    return True
