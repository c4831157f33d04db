"""Stores what the next daemon needs, beside the plan, to make the same packet filter."""

from collections.abc import Callable
from pathlib import Path

from pydantic import Field

from kvtierd.base.state_file import StateFile
from kvtierd.base.state_formats import CLOSED_PORTS
from kvtierd.plan.network.closed_ports import ClosedPort, PortFacts
from kvtierd.plan.record import Record


class ContainerAccounts(Record):
    """The uids, on the host, of the processes in one run of a unit's container. ``is_final``: its start is over."""

    instance: str
    uids: tuple[int, ...] = ()
    is_final: bool = False


class FilterRecord(Record):
    """The stored file.

    Attributes:
        ports: Those that were last closed. A unit with replaced settings keeps its own.
        containers: By unit.
        peers: By node, what it last said.
    """

    ports: tuple[ClosedPort, ...] = ()
    containers: dict[str, ContainerAccounts] = Field(default_factory=dict)
    peers: dict[str, PortFacts] = Field(default_factory=dict)


class FilterStore:
    """Holds the record, and saves each change."""

    def __init__(self, state: Path, warn: Callable[[str], object]) -> None:
        self._file = StateFile(state / CLOSED_PORTS.name, CLOSED_PORTS, warn)
        self.record = self._file.load(FilterRecord.from_stored, FilterRecord())
        self._saved = self.record

    def update(self, **changes: object) -> None:
        self.record = self.record.model_copy(update=changes)

    @property
    def is_saved(self) -> bool:
        return self._saved == self.record

    def save(self) -> None:
        """Writes the record. Raises ``StateError``."""
        record = self.record
        self._file.write(record.model_dump(mode="json"))
        self._saved = record
