"""What the daemon tells its door. Pure. The file is private, and a running door of an earlier release reads it too."""

import dataclasses
import json
from typing import Final

ROSTER_FILE: Final = "door-roster.json"


@dataclasses.dataclass(frozen=True, slots=True)
class DoorRoster:
    """Who may pass the door, and to where.

    Attributes:
        certificate: The host's own.
        callers: The certificates of the gateways.
        engines: By a worker's id, its URL on this host.
        engine_keys: By a worker's id, if it requires one.
        forwards: Each port on loopback that is to be open at the door's address too, with the run that listens on it.
    """

    certificate: str = ""
    callers: list[str] = dataclasses.field(default_factory=list)
    engines: dict[str, str] = dataclasses.field(default_factory=dict)
    engine_keys: dict[str, str] = dataclasses.field(default_factory=dict, repr=False)
    forwards: list[tuple[int, str]] = dataclasses.field(default_factory=list)

    def encode(self) -> bytes:
        return json.dumps({"version": 1, **dataclasses.asdict(self)}, sort_keys=True).encode()

    @classmethod
    def decode(cls, data: bytes) -> DoorRoster:
        content = json.loads(data)
        return cls(
            content["certificate"],
            content["callers"],
            content["engines"],
            content["engine_keys"],
            [(port, run) for port, run in content["forwards"]],
        )
