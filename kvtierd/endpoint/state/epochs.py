"""Epoch fencing in the endpoint. Pure.

Each master has an epoch, and the higher one wins. The daemon *assigns* the endpoint a target with its epoch. If the
endpoint *sees* a higher epoch from a peer, it stops relaying until the next assignment. The highest epoch persists
across restarts and reboots.
"""

import dataclasses
from typing import Any

from kvtierd.endpoint.peers.hop import MAX_EPOCH
from kvtierd.endpoint.targets import AnyTarget, parse_target, target_dict
from kvtierd.errors import EndpointError


@dataclasses.dataclass(slots=True)
class Epochs:
    """The epochs that the endpoint knows.

    ``assigned`` is the current target's epoch, 0 before the first. ``seen`` is the highest from any source.

    ``master`` is the target of the assigned epoch. It is ``None``, and may be set again, if there was none or the
    configuration has changed since.
    """

    cluster: str = ""
    assigned: int = 0
    seen: int = 0
    master: AnyTarget | None = None

    @property
    def is_outdated(self) -> bool:
        """Whether a higher epoch than the assigned one has been seen."""
        return self.seen > self.assigned

    def assign(self, epoch: int | None, target: AnyTarget | None) -> Epochs:
        """Returns the state after ``set_target``, which the caller must persist before using it.

        Omitting the epoch changes nothing, and is allowed only before the first epoch. Within an epoch the target
        may change to ``None`` (its master is away) and back.

        Raises:
            EndpointError: ``endpoint.stale-epoch``, or ``endpoint.epoch-conflict`` for two masters of one epoch.
        """
        if epoch is None:
            if self.seen:
                raise EndpointError(
                    f"set_target without an epoch, after epoch {self.seen}",
                    hint="give the epoch of this master",
                    code="endpoint.stale-epoch",
                )
            return self
        if epoch < self.seen:
            raise EndpointError(
                f"epoch {epoch} is over: epoch {self.seen} is known here",
                hint="ask the cluster who is master now. After recreating the cluster, stop the endpoint and remove "
                "its state file",
                code="endpoint.stale-epoch",
            )
        if epoch > self.assigned:
            return dataclasses.replace(self, assigned=epoch, seen=epoch, master=target)
        # ``assigned`` never exceeds ``seen``, so from here on ``epoch`` equals both.
        if target is not None and self.master is not None and target != self.master:
            raise EndpointError(
                f"epoch {epoch} has another master: {self.master}",
                why="one epoch never has two masters",
                code="endpoint.epoch-conflict",
            )
        return dataclasses.replace(self, master=self.master or target)

    def with_seen_epoch(self, epoch: int) -> Epochs:
        """Returns a copy whose ``seen`` is at least the epoch that a peer has reported, up to ``MAX_EPOCH``."""
        return dataclasses.replace(self, seen=max(self.seen, min(epoch, MAX_EPOCH)))

    def as_saved_dict(self) -> dict[str, Any]:
        return {
            "cluster": self.cluster,
            # The state file's released name for ``assigned``.
            "told": self.assigned,
            "seen": self.seen,
            "master": target_dict(self.master),
        }

    @classmethod
    def restore(cls, saved: object, cluster: str, *, same_configuration: bool) -> Epochs:
        """Returns the saved epochs, or fresh epochs if they are missing, damaged or of another cluster.

        The saved master is kept only with ``same_configuration``.
        """
        fresh = cls(cluster)
        if not isinstance(saved, dict) or saved.get("cluster") != cluster:
            return fresh
        assigned = saved.get("told")
        highest_epoch = saved.get("seen")
        if not (
            isinstance(assigned, int)
            and isinstance(highest_epoch, int)
            and 0 <= assigned <= highest_epoch <= MAX_EPOCH
        ):
            return fresh
        try:
            master = parse_target(saved.get("master")) if same_configuration else None
        except EndpointError:
            master = None
        return cls(cluster, assigned, highest_epoch, master)
