"""One run of a unit: what it was started with, and what has become of it."""

import collections
import dataclasses
import re
from pathlib import Path

from kvtierd.units.backend import UnitProcess
from tests.rollouts.layout import values_in_env


def is_bad(value):
    """Whether a unit that is started with this value exits instead of serving."""
    return value.startswith("bad")


def service_of(slot):
    """Returns an engine's model, "pool" for the MetaService and the holders, or the kind of any other unit."""
    if slot in {"endpoint", "gateway", "door"}:
        return slot
    return "pool" if slot in {"pool", "meta"} else slot[0]


def option_of(spec, name):
    return spec.argv[spec.argv.index(name) + 1] if name in spec.argv else ""


@dataclasses.dataclass(eq=False)
class Run:
    """Times are those of the scheduler.

    Attributes:
        slot: The unit's name in the layout, which a rename keeps.
        values: What the process has got, by the keys of ``HostSettings.values``.
        previous: The run before this one in the same slot.
        ended_by: "stop" or "kill" from the daemon, or "exit", "crash", "partner" or "reboot".
        has_wrong_blocks: Its caches hold blocks from an ignored failed load.
        responses, model_responses: Its answers to clients by status, and a gateway's by model and status.
    """

    host: object
    spec: object
    slot: str
    process: UnitProcess
    values: dict[str, str]
    started_seconds: float
    previous: Run | None
    lines: list[str] = dataclasses.field(default_factory=list)
    loaded_seconds: float | None = None
    stopping_seconds: float | None = None
    ended_seconds: float | None = None
    ended_by: str = ""
    is_hung: bool = False
    has_long_load: bool = False
    generated_tokens: int = 0
    rank: int | None = None
    has_wrong_blocks: bool = False
    partners: tuple[Run, ...] = ()
    responses: collections.Counter = dataclasses.field(default_factory=collections.Counter)
    model_responses: collections.Counter = dataclasses.field(default_factory=collections.Counter)
    asks_for_key: bool = False

    def __str__(self):
        return f"{self.spec.name if self.kind == 'engine' else self.kind} on {self.host.name}"

    @property
    def kind(self):
        return self.spec.kind

    @property
    def service(self):
        return service_of(self.slot)

    @property
    def hosts(self):
        return self.host.settings.layout.hosts_of(self.host.name, self.slot)

    @property
    def identity(self):
        """Is equal for all runs of one unit, and for all parts of a multi-host engine."""
        return self.hosts[0], self.slot

    @property
    def is_head(self):
        return self.host.name == self.hosts[0]

    @property
    def is_running(self):
        return self.ended_seconds is None

    @property
    def is_active(self):
        """Whether it runs and has got no stop signal."""
        return self.is_running and self.stopping_seconds is None

    @property
    def is_in_long_load(self):
        return self.has_long_load and self.is_active and self.loaded_seconds is None

    @property
    def listens(self):
        return self.is_active and self.loaded_seconds is not None

    @property
    def has_lost_partner(self):
        return not all(partner.is_active for partner in self.partners)

    @property
    def is_stuck(self):
        """Whether requests to it get no answer."""
        return self.is_hung or self.has_lost_partner or any(partner.is_hung for partner in self.partners)

    @property
    def serves(self):
        return self.listens and not self.is_stuck

    @property
    def has_bad_value(self):
        return any(map(is_bad, self.values.values()))

    @property
    def uses_pool(self):
        return self.kind == "pool" or "--pool" in self.spec.argv


def read_values(host, spec):
    """Returns what a process that starts now finds in its command line, its environment and the host's files."""
    if spec.kind in {"meta", "pool"}:
        return {"P": re.search(r"/opt/python-(\w+)/", " ".join(spec.argv))[1]}
    if spec.kind != "engine":
        return {}
    weights = host.real_path(option_of(spec, "--model"))
    values = values_in_env(spec.env) | {"W": Path(weights).name}
    if option_file := option_of(spec, "--config"):
        values["C"] = host.read_file(option_file).split()[-1]
    return values
