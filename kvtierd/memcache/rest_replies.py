"""PURE: models and parsers for the MetaService's REST responses.

The formats are those of memcache_hybrid 1.0 to 1.3, recorded in tests/fixtures/memcache. Unknown fields are ignored
for forward compatibility; a missing or ill-typed field is an error.
"""

import re
from collections.abc import Sequence
from typing import Annotated

from pydantic import AliasPath, BaseModel, ConfigDict, Field, RootModel, ValidationError

from kvtierd.errors import MemcacheError

Count = Annotated[int, Field(ge=0)]

PROVIDER = "provider"
"""The role of a rank that contributes memory: a pool holder, or an engine with dram.size set."""
PROXY = "proxy"
"""The role of a rank that contributes none: an engine with dram.size 0."""
UNKNOWN_ROLE = "unknown"
"""A rank that is back but whose role report was lost. New clients hang until its connection is cut."""
ACTIVE = "RANK_ACTIVE"

_IDLE_LINK = "LINK_IDLE"  # not begun, as after a reconnect, or given up
_NO_WORLD_SIZE = 2**32 - 1
_SEGMENT_NAME = re.compile(r"rank-(\d+)-(\w+)")
_MAX_SHOWN_CHARS = 200


class RestReply(BaseModel):
    """Base of all answers: immutable, unknown fields ignored."""

    model_config = ConfigDict(frozen=True, extra="ignore", populate_by_name=True, defer_build=True)


class MetaHealth(RestReply):
    """/health. It says nothing of capacity: a healthy MetaService can be an empty one."""

    status: str
    service_ready: bool

    @property
    def ok(self) -> bool:
        """Whether the MetaService reports that it is ready."""
        return self.status == "ok" and self.service_ready


class MediumUsage(RestReply):
    """One medium of the pool, in bytes, over all ranks."""

    total_bytes: Count
    used_bytes: Count
    free_bytes: Count


class Capacity(RestReply):
    """/api/v1/capacity/usage. ``dram`` and ``hbm`` are MemCache's ``cpu`` and ``npu``."""

    dram: MediumUsage = Field(alias="cpu")
    hbm: MediumUsage = Field(alias="npu")


class Segment(RestReply):
    """The part of the pool that one rank contributes, on one medium."""

    name: str = Field(alias="segment_name")
    medium: str
    total_bytes: Count
    used_bytes: Count
    remaining_bytes: Count

    @property
    def rank(self) -> int | None:
        """The rank that contributes it, from its name (``rank-0-dram``); ``None`` for a name of another form."""
        match = _SEGMENT_NAME.fullmatch(self.name)
        return int(match[1]) if match else None


class Rank(RestReply):
    """One member of the pool as the config store sees it. Clients without memory access have no rank."""

    rank: Count
    role: str
    state: str


class RankLink(RestReply):
    """One direction of the connection between two ranks. It lets ``source`` copy to and from ``target``'s memory."""

    source: Count = Field(alias="src")
    target: Count = Field(alias="dst")
    state: str


class ClusterStatus(RestReply):
    """/api/v1/mf/cluster_status: who is in the pool, in which role.

    ``alive`` are the ranks with a live connection. ``world_size`` is ``None`` until the first rank has joined.
    ``providers_only``: the MetaService has no such route (before 1.3), so ranks without memory are not known.
    ``pending_links`` are those that the config store is setting up now; it lists 256 at most.
    """

    ranks: tuple[Rank, ...] = ()
    alive: frozenset[int] = frozenset()
    world_size: int | None = None
    providers_only: bool = False
    # One each way between a provider and another rank, up to 32 s after a reconnect.
    unconnected_links: int = 0
    pending_links: tuple[RankLink, ...] = ()

    def rank(self, number: int) -> Rank | None:
        """Returns the member with this rank number, or ``None``."""
        return next((member for member in self.ranks if member.rank == number), None)

    def roles(self) -> dict[int, str]:
        """Returns each member's role by rank, which is what to expect again after a restart of the MetaService."""
        return {member.rank: member.role for member in self.ranks}


class _FailureReply(RestReply):
    success: bool
    error_message: str = ""


class _SegmentList(RestReply):
    segments: tuple[Segment, ...]


class _Allocator(RestReply):
    rank: Count
    medium: str
    total_bytes: Count = Field(alias="capacity")
    used_bytes: Count = Field(alias="allocatedSize")


class _AllocatorList(RootModel[tuple[_Allocator, ...]]):
    model_config = ConfigDict(defer_build=True)


class _Group(RestReply):
    unconnected_links: Count = Field(default=0, validation_alias=AliasPath("linkSummary", "abnormalLinks"))
    unstable_links: tuple[RankLink, ...] = Field(default=(), alias="unstableLinks")
    ranks: tuple[Rank, ...] = ()


class _StoreServer(RestReply):
    alive_ranks: tuple[int, ...] = Field(default=(), alias="aliveRanks")
    group: _Group = Field(default=_Group(), alias="groupManager")
    world_size: int = Field(default=_NO_WORLD_SIZE, alias="worldSize")


class _Store(RestReply):
    server: _StoreServer | None = None


class _ClusterReply(RestReply):
    stores: tuple[_Store, ...] = Field(alias="mf_cluster")


def parse_health(body: bytes) -> MetaHealth:
    """Parses the body of /health; MemCache 1.0's bare "OK" counts as ready. Raises ``MemcacheError`` if invalid."""
    if body == b"OK":  # 1.0 says no more
        return MetaHealth(status="ok", service_ready=True)
    return _parse_reply(MetaHealth, body, "/health")


def parse_capacity(body: bytes) -> Capacity:
    """Parses the body of /api/v1/capacity/usage. Raises ``MemcacheError`` if it is invalid."""
    return _parse_reply(Capacity, body, "/api/v1/capacity/usage")


def parse_segments(body: bytes) -> tuple[Segment, ...]:
    """Parses /api/v1/capacity/segment_remaining into segments sorted by name. Raises ``MemcacheError``."""
    segments = _parse_reply(_SegmentList, body, "/api/v1/capacity/segment_remaining").segments
    return tuple(sorted(segments, key=lambda segment: segment.name))


def parse_all_segments(body: bytes) -> tuple[Segment, ...]:
    """Parses /get_all_segments of MemCache 1.0 into segments sorted by name. Raises ``MemcacheError``."""
    segments = (
        Segment(
            name=f"rank-{entry.rank}-{entry.medium.lower()}",
            medium=entry.medium,
            total_bytes=entry.total_bytes,
            used_bytes=entry.used_bytes,
            remaining_bytes=max(0, entry.total_bytes - entry.used_bytes),
        )
        for entry in _parse_reply(_AllocatorList, body, "/get_all_segments").root
    )
    return tuple(sorted(segments, key=lambda segment: segment.name))


def capacity_from_segments(segments: Sequence[Segment]) -> Capacity:
    """Returns the sums of the DRAM and of the HBM segments, for a MetaService that does not report its capacity."""

    def sum_usage(medium: str) -> MediumUsage:
        of_medium = [segment for segment in segments if segment.medium == medium]
        return MediumUsage(
            total_bytes=sum(segment.total_bytes for segment in of_medium),
            used_bytes=sum(segment.used_bytes for segment in of_medium),
            free_bytes=sum(segment.remaining_bytes for segment in of_medium),
        )

    return Capacity(dram=sum_usage("DRAM"), hbm=sum_usage("HBM"))


def cluster_status_from_segments(segments: Sequence[Segment]) -> ClusterStatus:
    """Returns a status with the segments' owners as active providers, for a MetaService that lists no ranks.

    Segments of size 0, or without a rank in their name, are left out.
    """
    numbers = sorted(
        {segment.rank for segment in segments if segment.rank is not None and segment.total_bytes}
    )
    ranks = tuple(Rank(rank=number, role=PROVIDER, state=ACTIVE) for number in numbers)
    return ClusterStatus(ranks=ranks, alive=frozenset(numbers), providers_only=True)


def parse_cluster_status(body: bytes) -> ClusterStatus:
    """Parses /api/v1/mf/cluster_status, with the members sorted by rank. Raises ``MemcacheError``.

    The servers of all stores are merged, and a store without a server is left out.
    """
    answer = _parse_reply(_ClusterReply, body, "/api/v1/mf/cluster_status")
    servers = [store.server for store in answer.stores if store.server is not None]
    world_sizes = [server.world_size for server in servers if server.world_size != _NO_WORLD_SIZE]
    unstable_links = [link for server in servers for link in server.group.unstable_links]
    return ClusterStatus(
        ranks=tuple(
            sorted(
                (member for server in servers for member in server.group.ranks),
                key=lambda member: member.rank,
            )
        ),
        alive=frozenset(rank for server in servers for rank in server.alive_ranks),
        world_size=max(world_sizes, default=None),
        unconnected_links=sum(server.group.unconnected_links for server in servers),
        pending_links=tuple(link for link in unstable_links if link.state != _IDLE_LINK),
    )


def parse_keys(body: bytes) -> tuple[str, ...]:
    """Parses the body of /get_all_keys: one key a line, in no order."""
    return tuple(line for line in body.decode(errors="replace").splitlines() if line)


def _parse_reply[Reply: BaseModel](kind: type[Reply], body: bytes, path: str) -> Reply:
    """Parses a JSON body into the model ``kind``. Raises a ``MemcacheError`` that names ``path`` if it does not fit."""
    try:
        return kind.model_validate_json(body)
    except ValidationError as error:
        raise _response_error(body, path, error) from error


def _response_error(body: bytes, path: str, error: ValidationError) -> MemcacheError:
    """Returns the error for a body that failed validation: the MetaService's refusal, or the first invalid field."""
    try:
        failure = _FailureReply.model_validate_json(body)
    except ValidationError:
        failure = None
    if failure is not None and not failure.success:
        return MemcacheError(
            f"the MetaService refused {path}: {failure.error_message or 'no reason given'}",
            code="memcache.refused",
        )
    first = error.errors(include_url=False)[0]
    where = ".".join(str(part) for part in first["loc"]) or "the body"
    return MemcacheError(
        f"the MetaService's answer to {path} cannot be read: {where}: {first['msg']}",
        why=f"it begins with {body[:_MAX_SHOWN_CHARS].decode(errors='replace')!r}",
        hint="is something else listening on the metrics port, or is this an unknown MemCache version?",
        code="memcache.answer",
    )
