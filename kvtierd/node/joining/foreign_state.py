"""Sets aside what a state directory holds in another node's name, after a host was cloned or renamed.

All else stays. The ledgers of disks and hugepages are about the host. The last master and epoch are true on every node,
and fence off replaced masters. The stored plan keeps ports and page sizes, until the first plan replaces it.
"""

from __future__ import annotations

from pathlib import Path

from kvtierd.base.clock import unix_seconds
from kvtierd.base.files import unused_backup_path
from kvtierd.base.state_formats import CHANGES, ENDPOINT, GOOD_SETTINGS, VOTER_EPOCH
from kvtierd.cluster.coordination import LEASE_EPOCH_FILE
from kvtierd.cluster.preflight import read_stored_voter
from kvtierd.errors import StateError
from kvtierd.node.host_setup import load_stored_plan
from kvtierd.plan.changes.cluster_binding import is_cluster_plan
from kvtierd.settings import Settings


def state_owner(settings: Settings) -> str:
    """Returns the node of a cluster that has last used the state directory; "" if none has."""
    plan = load_stored_plan(settings, lambda _: None)
    if plan is None:
        return read_stored_voter(Path(settings.paths.state))
    return plan.node if is_cluster_plan(plan) else ""


def set_aside_votes(settings: Settings, node: str) -> str:
    """Sets aside another node's votes, and returns that node's name, or "". Raises ``StateError``."""
    state = Path(settings.paths.state)
    voter = read_stored_voter(state)
    if voter in {"", node}:
        return ""
    _set_aside_file(state / VOTER_EPOCH.name, voter)
    return voter


def set_aside_records(settings: Settings, owner: str, *, endpoint_runs: bool) -> None:
    """Sets aside the files, other than the votes, by which this node would act as ``owner``. Raises ``StateError``."""
    state = Path(settings.paths.state)
    files = [
        Path(settings.paths.runtime) / LEASE_EPOCH_FILE,  # the daemon would resume the owner's lease
        state / CHANGES.name,  # units would fall back on the owner's addresses
        state / GOOD_SETTINGS.name,  # a rollback would bring the owner's name back
    ]
    if not endpoint_runs:
        files.append(state / ENDPOINT.name)  # it may say that the master of this epoch is on this host
    for file in files:
        _set_aside_file(file, owner)


def _set_aside_file(file: Path, owner: str) -> None:
    """Renames the file, if it exists, to a name with ``owner`` and the time. Raises ``StateError``."""
    try:
        file.rename(unused_backup_path(file, f"of-{owner}", unix_seconds()))
    except FileNotFoundError:
        return
    except OSError as error:
        raise StateError(
            f"{file} belongs to the node {owner}, and cannot be set aside: {error.strerror}",
            hint="move it away",
        ) from None
