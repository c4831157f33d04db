"""Persists a node's two epochs, each in its own file.

- ``EpochStore``: the epoch that a voter has *granted*, synced before its reply is sent.
- ``SeenEpochStore``: the highest epoch that any node has *followed*. It fences off replaced masters.

Writes are atomic (temporary file, fsync, rename, directory fsync), so they survive kill -9 and power loss. A file
with a wrong checksum is rejected, never reset or guessed. A *missing* voter file may mean a first start or a lost
disk; ``EpochRecovery`` makes both safe without an operator, unless a majority lost their files
(``EpochStore.recover``).

A checksum cannot detect a *stale* file: restoring the state directory from a backup or snapshot loses the votes
cast since. Exclude these files from backups; without them the voter recovers from its peers.
"""

import contextlib
import dataclasses
import secrets
from collections.abc import Collection
from pathlib import Path
from typing import Any

from kvtierd.base.state_file import StateFile
from kvtierd.base.state_formats import SEEN_EPOCH, VOTER_EPOCH
from kvtierd.cluster.election.config import MAX_LEASE_SECONDS, ElectorConfig
from kvtierd.cluster.election.messages import EpochState
from kvtierd.cluster.election.voter_change import find_former_config, why_epochs_are_lost
from kvtierd.errors import ClusterError, StateError

VOTER_FILE = "epoch.json"
SEEN_FILE = "seen-epoch.json"


class EpochStore:
    """Reads and writes a voter's ``EpochState``.

    Args:
        path: The file; its directory is made when needed.
        config: Whose file it is: one of another node or cluster, or from a time with other voters, is refused.
        node: The file's owner if that is a former voter, which has no config of its own.
    """

    def __init__(self, path: Path, config: ElectorConfig, node: str = "") -> None:
        self.path = path
        self._node = node or config.node
        self._file = StateFile(path, VOTER_EPOCH)
        self._config = config
        # The epoch last read or written. ``save`` compares with this, not with the file, so read before saving.
        self._epoch = 0

    def load(self) -> EpochState | None:
        """Returns the stored voter state, or ``None`` without a file, as after a first start or a lost disk.

        Raises:
            ClusterError: ``cluster.epoch-damaged``, ``cluster.epoch-foreign``, ``cluster.voters-changed``.
            StateError: The file cannot be read.
        """
        content = self._read_content()
        if content is None:
            return None
        if content["digest"] != self._config.digest:
            raise ClusterError(
                f"{self.path} was written with other voters than the settings have now",
                why="voters that go by the old list and voters that go by the new one could both elect a master",
                hint="stop kvtierd on every old and new voter, run kvtierctl voters accept on each, then start them;"
                " or write the old list again",
                code="cluster.voters-changed",
            )
        return self._parse_state(content)

    def save(self, state: EpochState) -> None:
        """Writes and syncs the state. After an error the old state is still on disk.

        Raises:
            StateError: It cannot be written. The elector that asked for it must be discarded.
            ClusterError: ``cluster.epoch-backwards``; a voter's epoch never falls.
        """
        if state.epoch < self._epoch:
            raise ClusterError(
                f"{self.path} holds epoch {self._epoch}; {state.epoch} must not be written over it",
                why="a voter that forgets an epoch could grant it a second time",
                hint="this is a fault of kvtierd: restart it, and please report it",
                code="cluster.epoch-backwards",
            )
        self._file.write({"kind": "voter", **self._owner_fields(), **dataclasses.asdict(state)})
        self._epoch = state.epoch

    def granted_epoch(self) -> int:
        """Reads the highest epoch granted, under any list of voters; 0 without a file. Raises for an unusable file."""
        content = self._read_content()
        return 0 if content is None else int(content["epoch"])

    def recover(self, epoch: int) -> EpochState:
        """Saves and returns a fresh state at ``epoch``; the operator asserts that no higher epoch was ever used.

        On a former voter the file is removed instead.

        Too high an epoch is harmless, too low a one is unsafe. Promises may have been lost too, so the voter
        is silent for the longest possible one after its start.

        Raises:
            ClusterError: ``cluster.epoch-exists``: the file has a higher epoch; or it is damaged or another node's.
        """
        granted = self.granted_epoch()
        if epoch < granted:
            raise ClusterError(
                f"{self.path} is there already, with epoch {granted}",
                hint="give a higher epoch",
                code="cluster.epoch-exists",
            )
        state = EpochState(
            epoch, promise_seconds=MAX_LEASE_SECONDS * self._config.stretch, incarnation=secrets.randbits(53)
        )
        self._save_if_voter(state)
        return state

    def accept_voters(self, names: Collection[str] = ()) -> tuple[str, ...]:
        """Rewrites the epoch file for a changed list of voters. All old and new voters must be stopped.

        The epoch is kept. On a former voter the file is removed instead. A missing file raises
        ``cluster.epoch-missing``.

        Args:
            names: Nodes that may have been voters, beside those that are now.

        Returns:
            The former voters; none if the list has not changed.

        Raises:
            ClusterError: ``cluster.voters-unknown``, ``cluster.voters-unsafe``; or the file cannot be used.
        """
        content = self._read_content()
        if content is None:
            raise ClusterError(
                f"{self.path} is missing, so there is nothing to accept",
                hint="start kvtierd: a voter without a file asks the others",
                code="cluster.epoch-missing",
            )
        if content["digest"] == self._config.digest:
            return ()
        former = find_former_config(self._config, self._node, content["digest"], names)
        if former is None:
            raise ClusterError(
                "one of the former voters is not in the settings any more",
                why="whether the change is safe depends on who voted before",
                hint="name each one that you removed: kvtierctl voters accept --removed NAME",
                code="cluster.voters-unknown",
            )
        why = why_epochs_are_lost(former, self._config)
        if why is not None:
            raise ClusterError(
                f"the voters cannot change from {', '.join(sorted(former.voters))} and keep their epochs",
                why=why,
                hint="run kvtierctl voters recover on every old and new voter instead, which costs the cached blocks."
                f" If this node has missed a change that the others have made, only remove {self.path}",
                code="cluster.voters-unsafe",
            )
        self._save_if_voter(self._parse_state(content))
        return tuple(sorted(former.voters))

    def _save_if_voter(self, state: EpochState) -> None:
        """Saves the state, or removes the epoch file if this node is no longer a voter.

        A former voter's votes would be out of date if it became a voter again.
        """
        if self._node in self._config.voters:
            self.save(state)
        else:
            self._file.remove()

    def _read_content(self) -> dict[str, Any] | None:
        """Returns the file's content (``None``: no file) and remembers its epoch. Raises if it is damaged or foreign."""
        content = read_verified(
            self._file,
            "voter",
            remedy="move it away and start kvtierd: a voter without a file does not vote until the other voters have told "
            "it the epoch, and needs a majority of them with their files for that",
        )
        if content is None:
            return None
        whose = (content.get("cluster"), content.get("node"))
        if whose != (self._config.cluster, self._node):
            raise ClusterError(
                f"{self.path} belongs to node {whose[1]} of cluster {whose[0]}; this is {self._node} of "
                f"{self._config.cluster}",
                why="two nodes with the same epoch file would be one voter that votes twice",
                hint="if this host was copied from another one or renamed, move the file away: without it the voter asks "
                "the others",
                code="cluster.epoch-foreign",
            )
        self._epoch = content["epoch"]
        return content

    def _owner_fields(self) -> dict[str, Any]:
        """Returns the cluster, node and digest that mark the epoch file as this voter's."""
        config = self._config
        return {"cluster": config.cluster, "node": self._node, "digest": config.digest}

    @staticmethod
    def _parse_state(content: dict[str, Any]) -> EpochState:
        # The field names of ``EpochState`` are the file's keys: a new or renamed field is missing in existing files.
        return EpochState(**{field.name: content[field.name] for field in dataclasses.fields(EpochState)})


class SeenEpochStore:
    """The fence: a node follows no master of an earlier epoch than the latest it has followed.

    A missing file counts as "none seen yet": the fence of a node without an epoch file rests on what the voters say.
    """

    def __init__(self, path: Path, cluster: str) -> None:
        self.path = path
        self._file = StateFile(path, SEEN_EPOCH)
        self.epoch = 0
        self.master = ""
        self._cluster = cluster

    def load(self) -> int:
        """Loads ``epoch`` and ``master`` from the file and returns that epoch, the highest followed; 0 without a file.

        Raises:
            ClusterError: ``cluster.epoch-damaged``, ``cluster.epoch-foreign``.
            StateError: The file cannot be read.
        """
        content = read_verified(
            self._file,
            "seen",
            remedy="move it away when the other nodes agree on who the master is; this node then follows the same one",
        )
        if content is None:
            return 0
        if content["cluster"] != self._cluster:
            raise ClusterError(
                f"{self.path} belongs to cluster {content['cluster']}, not to {self._cluster}",
                hint="move it away if this node has changed clusters",
                code="cluster.epoch-foreign",
            )
        epoch: int = content["epoch"]
        self.epoch = epoch
        self.master = content["master"]
        return epoch

    def try_follow(self, epoch: int, master: str) -> bool:
        """Returns whether the fence lets this node follow the master, and first persists a higher epoch.

        The fence refuses a lower epoch, and another master in the same epoch.

        Call ``load`` first: this compares with the epoch in memory, not with the file.

        Raises:
            StateError: It cannot be written; the master must not be followed then.
        """
        if epoch < self.epoch or (epoch == self.epoch and master != self.master):
            return False
        if epoch > self.epoch:
            self._file.write({"kind": "seen", "cluster": self._cluster, "epoch": epoch, "master": master})
            self.epoch = epoch
            self.master = master
        return True


def read_verified(file: StateFile, kind: str, *, remedy: str) -> dict[str, Any] | None:
    """Returns the file's content without its ``kind``, or ``None`` if there is no file.

    Raises ``cluster.epoch-damaged`` unless the file is exactly as written and of this kind. Also deletes the temporary
    files of interrupted writes.
    """

    def check_and_strip_kind(content: dict[str, Any]) -> dict[str, Any]:
        if content.pop("kind", None) != kind:
            raise ValueError(f"it does not hold what a file of kind {kind!r} holds")
        return content

    _remove_temporary_files(Path(file.path))
    try:
        return file.read(check_and_strip_kind)
    except StateError as error:
        if error.stable_code != "state.damaged":
            raise
        raise ClusterError(
            error.message,
            why=f"{error.why}; what it held decides whom this node may vote for or follow, so no guesses",
            hint=remedy,
            code="cluster.epoch-damaged",
        ) from error


def _remove_temporary_files(path: Path) -> None:
    """Deletes the leftovers of interrupted writes to ``path``; only one kvtierd works on a state directory."""
    with contextlib.suppress(OSError):
        # The pattern must match the temporary names that ``kvtierd.base.files`` uses.
        for leftover in path.parent.glob(f".{path.name}.*"):
            leftover.unlink()
