"""The facts that nodes exchange in heartbeats, mismatches between them, and clock offset estimation. Pure."""

import dataclasses
import enum
from collections import deque
from collections.abc import Mapping
from typing import NamedTuple

from kvtierd.cluster.peers.marks import MaintenanceMark
from kvtierd.plan.network.closed_ports import PortFacts
from kvtierd.plan.shares import EngineShare
from kvtierd.plan.unit_memory import UnitMemory

UNNAMED_WEIGHTS = "unnamed"  # in place of an id of version 3: the weights cannot be hashed or named
NO_IDENTITY = "none"  # likewise: kvtierd gives this engine no identity
DIGEST_MARK = "#"  # begins a shared setting that goes as a digest
# It may differ between nodes, and is in the digest only because the digest must stay as it is between releases.
UNSHARED_SETTING = "[pool] purge_on_unclean"
# The pool's limits, by the names that they have in the table of ``describe_mismatches``.
CEILINGS = ("world_size", "max_rank_bytes")
MAX_INCIDENTS = 32
MAX_PROOF_CHARS = 2_000_000  # of a prompt that a peer has saved
MAX_FAILED_VALUES = 32  # of an attempt
MAX_DISPROVED = 64  # attempts
MAX_SAMPLES = 8
CLOCK_STEP_SECONDS = 0.5  # two samples that differ by more indicate a clock step
WRONG_CLOCK_SECONDS = 2.0  # harmless for leases, but confusing when comparing logs


@dataclasses.dataclass(frozen=True, slots=True)
class PoolDrain:
    """One drain of the pool. It ends by itself after ``seconds``; ``ranks`` are those whose memory leaves."""

    name: str
    seconds: float
    ranks: tuple[int, ...] = ()


@dataclasses.dataclass(frozen=True, slots=True)
class HostMemory:
    """What the master must know of a host to grow the pool there.

    Attributes:
        available_bytes, total_bytes: Memory of the host.
        headroom_bytes: What must stay for it.
        room_bytes: What one more pool holder could take, or the engines if they hold the pool; ``None``: not known.
        holders: Units of pool holders that were added beside the settings.
        shares: The engines that hold the pool.
        grown_units: The units whose own memory has grown, the most grown first.
    """

    available_bytes: int = 0
    total_bytes: int = 0
    headroom_bytes: int = 0
    room_bytes: int | None = None
    holders: tuple[str, ...] = ()
    shares: tuple[EngineShare, ...] = ()
    grown_units: tuple[UnitMemory, ...] = ()


class EnginePart(NamedTuple):
    """A node's part of a multi-host engine."""

    unit: str
    state: str  # "l3-on" or "l3-off" while it runs, else "waiting"
    pool_ready: bool


@dataclasses.dataclass(frozen=True, slots=True)
class PartRun:
    """The current or last run of a node's part of a multi-host engine; peers.proto explains the fields."""

    unit: str
    instance: str = ""
    running: bool = False
    state: str = ""
    reason: str = ""
    partners: Mapping[str, str] = dataclasses.field(default_factory=dict)
    options: str = ""
    asks: str = ""
    order: str = ""
    order_number: int = 0
    weights: str = ""


class ProofFacts(NamedTuple):
    """The proof of an engine's hits; peers.proto explains the fields."""

    unit: str
    verdict: str = ""
    detail: str = ""
    key_digest: str = ""
    seed: int = 0
    length: int = 0


class WeightIds(NamedTuple):
    """The ids of an engine's weights in one version of identities. Each is a hash, or "" if it is not known."""

    running: str  # its own and its partners' weights at its start
    loaded: str  # its own weights at its start
    on_disk: str  # its own weights when they were last read


class EngineKeys(NamedTuple):
    """The weights in an engine's keys; see peers.proto."""

    unit: str
    running_v2: str = ""
    unchecked: str = ""
    stated: str = ""
    problem: str = ""
    version: str = ""
    loaded_v2: str = ""
    on_disk_v2: str = ""
    running_v3: str = ""
    loaded_v3: str = ""
    on_disk_v3: str = ""

    @property
    def id_in_use(self) -> str:
        """The id of the samples in the engine's keys. Engines with different ids share no blocks."""
        return self.running_v2

    def weight_ids(self, version: int) -> WeightIds:
        """Returns the ids of the running, loaded and on-disk weights in this version of identities."""
        if version == 2:
            return WeightIds(self.running_v2, self.loaded_v2, self.on_disk_v2)
        reported = (self.running_v3, self.loaded_v3, self.on_disk_v3)
        return WeightIds(*("" if text in {UNNAMED_WEIGHTS, NO_IDENTITY} else text for text in reported))


@dataclasses.dataclass(frozen=True, slots=True)
class Incident:
    """Wrong blocks under some keys, as one node knows of them; peers.proto explains the fields, which are also stored."""

    plugin: str
    weights: str
    cause: str = ""
    number: int = 0
    opened_by: str = ""
    healed: bool = False
    suspects: Mapping[str, str] = dataclasses.field(default_factory=dict)
    hands_over: bool = False

    @property
    def keys(self) -> tuple[str, str]:
        """The pair (plugin, weights), which selects the affected keys."""
        return (self.plugin, self.weights)

    @property
    def id(self) -> tuple[int, str]:
        """The pair (number, opened_by), unique in the cluster. Of two incidents on the same keys the higher id wins."""
        return (self.number, self.opened_by)


@dataclasses.dataclass(frozen=True, slots=True)
class Attempt:
    """A unit's claim to the turn, or its failed change; peers.proto explains the fields, which are also stored.

    Attributes:
        hidden_keys: Those of its change whose values may be secrets. Only its own node has them.
    """

    id: str
    node: str
    unit: str
    stage: str
    services: tuple[str, ...] = ()
    revision: str = ""
    change: str = ""
    cause: str = ""
    serves_with: str = ""
    values: Mapping[str, str] = dataclasses.field(default_factory=dict)
    turns_clients_away: bool = False
    absence: str = ""
    hidden_keys: tuple[str, ...] = ()


class Replica(NamedTuple):
    """An engine that serves or loads. Engines that share one of ``services`` are of one model and role.

    Attributes:
        runs_old: It was started with its last good revision in place of a change. Meaningless without ``has_process``.
    """

    unit: str
    services: tuple[str, ...]
    serving: bool
    served_name: str = ""
    role: str = ""
    has_process: bool = False
    runs_old: bool = False


class PlacedEngine(NamedTuple):
    """An engine in a node's settings, also if it runs elsewhere; peers.proto explains the fields."""

    unit: str
    nodes: tuple[str, ...] = ()
    served_name: str = ""
    role: str = ""
    spans_hosts: bool = False
    weights_digest: str = ""


class ShutdownNotice(enum.StrEnum):
    """The scope of a planned stop, which a daemon sends in its last heartbeat. A crashing daemon sends none."""

    HOST = "host"  # no unit runs on
    DAEMON = "daemon"


class OwnRank(NamedTuple):
    """A pool rank and the local unit that owns it."""

    rank: int
    unit: str


@dataclasses.dataclass(frozen=True, slots=True)
class EngineFacts:
    """The group and hash seed of an engine with the pool; an unknown value is ``None`` or ""."""

    unit: str
    group: str = ""
    hash_seed: str | None = None


@dataclasses.dataclass(frozen=True, slots=True)
class NodeFacts:
    """The facts that a node reports about itself.

    Attributes:
        hash_seed: PYTHONHASHSEED that its engines get. With another one the same prompt has other keys.
        world_size: How many ranks it expects in the pool.
        max_rank_bytes: How much memory it allows a rank.
        members_run, meta_runs: Whether a member of the pool is running there now, and whether a MetaService is.
        farewell: A ``ShutdownNotice`` once its kvtierd has been told to stop, else "".
        settings_digest: Of the settings that must agree.
        shared_settings: Their values as JSON, by ``[section] key``.
        role, epoch, master: Its leadership state.
        uptime_seconds: Of its kvtierd.
        endpoint_life: Instance id of the MetaService that its endpoint reaches; "" for none.
        survivors_missing: Its processes that knew the MetaService before and are not back yet.
        clean_epoch: The last epoch that it ended as the master in order, with nothing in flight; 0 for none.
        memory: Of its host; ``None``: not known (yet).
        ranks: The ranks of its units.
        linked_ranks: The ranks that reach the MetaService through its endpoint, also those of other programs.
        engines: Its engines that use the pool.
        busy_groups: Groups of engines in which its policy does something disruptive now; "*": in the whole pool.
        why_crash_purges: "" if it lets the pool keep its blocks through a crash.
        disproved_attempts: The ids of failed attempts with whose values a unit has served.
        follower_halts: By unit, why the change of a multi-host engine's follower on this node is halted.
        ports: For the peers' packet filters; ``None`` until it has looked.
        gateway_name: Of its running gateway; "" if it compares no API keys.
        gateway_key_digests: One digest of all API keys of that gateway, under the name of each peer that may get it.
    """

    node: str
    version: str = ""
    memcache_version: str = ""
    hash_seed: str = ""
    world_size: int = 0
    protocol: str = ""
    settings_digest: str = ""
    role: str = "unknown"
    epoch: int = 0
    master: str = ""
    uptime_seconds: float = 0.0
    endpoint_life: str = ""
    survivors_missing: int = 0
    clean_epoch: int = 0
    memory: HostMemory | None = None
    ranks: tuple[OwnRank, ...] = ()
    engines: tuple[EngineFacts, ...] = ()
    busy_groups: tuple[str, ...] = ()
    engine_parts: tuple[EnginePart, ...] = ()
    engine_keys: tuple[EngineKeys, ...] = ()
    part_runs: tuple[PartRun, ...] = ()
    shared_settings: Mapping[str, str] = dataclasses.field(default_factory=dict)
    max_rank_bytes: int = 0
    members_run: bool = False
    meta_runs: bool = False
    farewell: str = ""
    incidents: tuple[Incident, ...] = ()
    attempts: tuple[Attempt, ...] = ()
    why_crash_purges: str = ""
    disproved_attempts: tuple[str, ...] = ()
    replicas: tuple[Replica, ...] = ()
    linked_ranks: tuple[int, ...] = ()
    follower_halts: Mapping[str, str] = dataclasses.field(default_factory=dict)
    proofs: tuple[ProofFacts, ...] = ()
    ports: PortFacts | None = None
    placed_engines: tuple[PlacedEngine, ...] = ()
    marks: tuple[MaintenanceMark, ...] = ()
    gateway_name: str = ""
    gateway_key_digests: Mapping[str, str] = dataclasses.field(default_factory=dict, repr=False)

    def for_peer(self, peer: str) -> NodeFacts:
        """Returns the facts without what only other peers may get."""
        digests = {name: digest for name, digest in self.gateway_key_digests.items() if name == peer}
        return dataclasses.replace(self, gateway_key_digests=digests)


def describe_mismatches(mine: NodeFacts, theirs: NodeFacts, *, in_version: bool = True) -> dict[str, str]:
    """Returns a line for each mismatch of two nodes, worst first, with the fact's name. Unknown values are not compared.

    The pool's ceilings count only if members run on both nodes. Any other node adopts its peers' ceilings.

    ``in_version``: whether different versions of kvtierd count as one.
    """
    mismatches: dict[str, str] = {}
    for name, mine_is, theirs_is, matters in (
        ("hash_seed", mine.hash_seed, theirs.hash_seed, "no hit of the one's KV by the other"),
        ("world_size", mine.world_size, theirs.world_size, "ranks do not find each other"),
        ("max_rank_bytes", mine.max_rank_bytes, theirs.max_rank_bytes, "ranks do not find each other"),
        ("protocol", mine.protocol, theirs.protocol, "ranks do not find each other"),
        ("memcache_version", mine.memcache_version, theirs.memcache_version, "not known to work together"),
        (
            "settings_digest",
            mine.settings_digest,
            theirs.settings_digest,
            "the settings files are not the same",
        ),
        ("version", in_version and mine.version, theirs.version, "fine during an upgrade, not for long"),
    ):
        if name in CEILINGS and not (mine.members_run and theirs.members_run):
            continue
        if name == "settings_digest" and _differing_settings(mine, theirs) == [UNSHARED_SETTING]:
            continue
        if mine_is and theirs_is and mine_is != theirs_is:
            by_key = _describe_differing_settings(mine, theirs) if name == "settings_digest" else []
            lines = by_key or [f"{name} is {theirs_is} there and {mine_is} here: {matters}"]
            mismatches |= dict.fromkeys(lines, name)
    return mismatches


def _differing_settings(mine: NodeFacts, theirs: NodeFacts) -> list[str]:
    """Returns the keys of the shared settings that differ. A key that only one node reports counts as equal."""
    return [
        key for key, here in mine.shared_settings.items() if theirs.shared_settings.get(key, here) != here
    ]


def _describe_differing_settings(mine: NodeFacts, theirs: NodeFacts) -> list[str]:
    """Returns a line for each shared setting that differs and must not."""
    mismatches = []
    for key in _differing_settings(mine, theirs):
        if key != UNSHARED_SETTING:
            here = mine.shared_settings[key]
            there = theirs.shared_settings[key]
            values = f"is {there} there and {here} here".replace("null", "not set")
            mismatches.append(
                f"{key} {'differs' if here.startswith(DIGEST_MARK) else values}: all nodes need the same"
            )
    return mismatches


def key_notes(engines: list[tuple[str, EngineKeys]]) -> list[str]:
    """Returns notes on engines whose keys have a problem or may clash.

    ``engines`` pairs each engine's node name with its keys.
    """
    keys_by_engine = {f"{keys.unit} on {node}": keys for node, keys in engines}
    notes = [f"{name} {keys.problem}" for name, keys in keys_by_engine.items() if keys.problem]
    for unchecked in sorted({keys.unchecked for keys in keys_by_engine.values()} - {""}):
        # An engine without a ``weights_id`` gets its own name in that place, so that it matches no other.
        stated = {
            name: keys.stated or name for name, keys in keys_by_engine.items() if keys.unchecked == unchecked
        }
        if len(set(stated.values())) > 1:
            advice = "if their weights are equal, give them one weights_id, else use separate pools"
            notes.append(f"{', '.join(stated)} may share blocks without a check of their weights; {advice}")
    return notes


class _ClockSample(NamedTuple):
    offset_seconds: float
    delay_seconds: float


class ClockOffset:
    """Estimates a peer's wall clock offset, as NTP does.

    The four timestamps of an exchange give an offset accurate to half the round trip. Of the recent samples, the
    one with the shortest round trip is used.
    """

    def __init__(self) -> None:
        self._samples: deque[_ClockSample] = deque(maxlen=MAX_SAMPLES)

    def add_sample(self, asked: float, received: float, sent: float, elapsed_seconds: float) -> None:
        """Records the offset measured by one exchange.

        An implausible sample is ignored, and a clock step discards the earlier samples.

        Args:
            asked: Wall clock here when the request was sent.
            received, sent: Wall clock there when it arrived and when the answer left.
            elapsed_seconds: Round-trip time, by a clock here that is not set.
        """
        delay = elapsed_seconds - (sent - received)
        if not 0.0 <= delay <= elapsed_seconds + WRONG_CLOCK_SECONDS:
            return  # a clock was set in the middle of it
        # The mean of the clock differences on the way there and back, in which equal travel times cancel out.
        offset = ((received - asked) + (sent - (asked + elapsed_seconds))) / 2
        estimate = self.seconds
        # The sample may be wrong by half its delay, and the estimate by its own error. Only the rest is a step.
        if (
            estimate is not None
            and abs(offset - estimate) > delay / 2 + self.error_seconds + CLOCK_STEP_SECONDS
        ):
            self._samples.clear()  # a clock was set since: what was measured before says nothing any more
        self._samples.append(_ClockSample(offset, delay))

    @property
    def seconds(self) -> float | None:
        """The estimated offset, positive if the peer's clock is ahead; ``None`` without samples."""
        if not self._samples:
            return None
        return min(self._samples, key=lambda sample: sample.delay_seconds).offset_seconds

    @property
    def error_seconds(self) -> float:
        """The error bound of the estimate: half the shortest round trip, or 0 without samples."""
        return min((sample.delay_seconds for sample in self._samples), default=0.0) / 2

    def problem(self) -> str:
        """Returns a warning if the offset is too large, else ""."""
        offset = self.seconds
        if offset is None or abs(offset) - self.error_seconds <= WRONG_CLOCK_SECONDS:
            return ""
        return f"its clock is {abs(offset):.1f} s {'ahead' if offset > 0 else 'behind'}"
