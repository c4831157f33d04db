"""What a node remembers of a switchover, as the old master or as its successor. Pure."""

import enum


class SwitchoverPhase(enum.Enum):
    """This node's part in a switchover."""

    NONE = enum.auto()
    PERMITTED = enum.auto()  # it is the successor, and may run its MetaService before it is the master
    HANDING_OVER = enum.auto()  # it is the old master, and its MetaService must not start again


class SwitchoverState:
    """This node's state in a switchover. Other classes read the attributes; only the methods change them.

    The successor calls ``begin_permit``, ``record_prepared`` if its MetaService comes up, and ``end_permit``. A permit that
    merely runs out leaves the phase as it is, so compare ``permit_until_seconds`` with the clock.

    The old master calls ``begin``, ``record_meta_end`` if it learns of the end early, ``record_failure`` on any error (even
    before ``begin``), and always ``end``. Without ``end`` its MetaService stays stopped, also after a failure.

    Nothing here checks the order or keeps two switchovers apart: ``begin_permit`` and ``begin`` overwrite the phase.

    Attributes:
        permit_until_seconds: When the successor's permit ends; 0 without one.
        prepared_instance: The MetaService that this node started under a permit. It outlives the permit: as the
            master, the node counts the switchover as clean only while this same instance runs.
        clean_epoch: The last epoch that this node ended as the master with nothing in flight.
        ended_instance: A MetaService that is known to have ended, though the supervisor may not have seen that yet.
        previous_epoch: The last epoch of another master; 0 if none was heard of.
    """

    def __init__(self) -> None:
        self.phase = SwitchoverPhase.NONE
        self.permit_until_seconds = 0.0
        self.prepared_instance: str | None = None
        self.clean_epoch = 0
        self.ended_instance: str | None = None
        self.previous_epoch = 0

    @property
    def is_handing_over(self) -> bool:
        return self.phase is SwitchoverPhase.HANDING_OVER

    def record_other_master(self, epoch: int) -> None:
        """Stores another master's epoch as ``previous_epoch``."""
        self.previous_epoch = epoch

    def begin_permit(self, until_seconds: float) -> None:
        """Records that this node is the chosen successor, and may run its MetaService until ``until_seconds``."""
        self.phase = SwitchoverPhase.PERMITTED
        self.permit_until_seconds = until_seconds

    def record_prepared(self, instance: str | None) -> None:
        """Records that the successor's MetaService is ready."""
        self.prepared_instance = instance

    def end_permit(self) -> None:
        """Withdraws the permit, because the successor has become the master or its MetaService did not come up."""
        if self.phase is SwitchoverPhase.PERMITTED:
            self.phase = SwitchoverPhase.NONE
            self.permit_until_seconds = 0.0

    def begin(self, clean_epoch: int) -> None:
        """Records that the old master is about to kill its MetaService.

        ``clean_epoch`` is 0 if the pool could not be quiesced.
        """
        self.phase = SwitchoverPhase.HANDING_OVER
        self.clean_epoch = clean_epoch

    def record_meta_end(self, instance: str | None) -> None:
        """Stores ``instance`` as ``ended_instance``; the phase stays as it is."""
        self.ended_instance = instance

    def record_failure(self) -> None:
        """Records that the switchover failed. The old master's epoch may go on, so it does not count as cleanly ended."""
        self.clean_epoch = 0

    def end(self) -> None:
        """Records that the old master's part is over, with or without success."""
        if self.is_handing_over:
            self.phase = SwitchoverPhase.NONE
