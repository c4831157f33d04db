"""Mode static: persists the current master. The record overrides the settings, which name the master of epoch 1."""

import dataclasses
from pathlib import Path

from kvtierd.base.state_file import StateFile
from kvtierd.base.state_formats import MASTER
from kvtierd.cluster.election.epoch_store import read_verified
from kvtierd.errors import ClusterError


@dataclasses.dataclass(frozen=True, slots=True)
class MasterRecord:
    """The latest master that this node knows of.

    Attributes:
        master: The master's name; "" if the settings now name another node, which has not announced itself yet.
        named: The master in the settings when this was written; another name there later counts as a promotion.
    """

    epoch: int
    master: str
    named: str


class MasterStore:
    """Reads and writes this node's ``MasterRecord``.

    Args:
        path: The file; its directory is made when needed.
        cluster: Whose file it is; one of another cluster is refused.
    """

    def __init__(self, path: Path, cluster: str) -> None:
        self.path = path
        self._file = StateFile(path, MASTER)
        self._cluster = cluster

    def load(self) -> MasterRecord | None:
        """Returns the stored record, or ``None`` without a file: then the settings name the master, in epoch 1.

        Raises:
            ClusterError: ``cluster.epoch-damaged``, ``cluster.epoch-foreign``.
            StateError: The file cannot be read.
        """
        content = read_verified(
            self._file,
            "master",
            remedy="look at kvtierctl status on the other nodes for the master and its epoch, then move the file away: this "
            "node asks the others when it starts, and follows the settings only if none of them can be reached",
        )
        if content is None:
            return None
        if content["cluster"] != self._cluster:
            raise ClusterError(
                f"{self.path} belongs to cluster {content['cluster']}, not to {self._cluster}",
                hint="move it away if this node has changed clusters",
                code="cluster.epoch-foreign",
            )
        return MasterRecord(content["epoch"], content["master"], content["named"])

    def save(self, record: MasterRecord) -> None:
        """Writes and syncs the record. After an error the old record is still on disk.

        Raises:
            StateError: It cannot be written.
        """
        self._file.write({"kind": "master", "cluster": self._cluster, **dataclasses.asdict(record)})
