"""Grows and shrinks a pool that the engines hold, one engine at a time.

Each step restarts an engine and loses its blocks. So it is taken only on the word of the hit-rate curve, and it is
as large as the curve and the engine's limit allow.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence

from kvtierd.observe.curve import FACTORS, POINTS_PER_POOL, PoolCurve
from kvtierd.observe.snapshot import HostSnapshot
from kvtierd.plan.shares import EngineShare
from kvtierd.policy.history import ActionHistory
from kvtierd.policy.proposals import Advise, ResizeEngine
from kvtierd.policy.rules.growth import prediction
from kvtierd.quantities import align_down, format_size, size_setting
from kvtierd.settings.policy import PolicySettings

MAX_NAMED_HOSTS = 4


@dataclasses.dataclass(frozen=True, slots=True)
class EngineGrowth:
    """What to do about a pool that is too small.

    Attributes:
        action: ``None`` while the traffic has yet to show what a larger pool gains.
        text: The prediction, in words.
        gain: In hit rate, by this action alone.
    """

    action: ResizeEngine | Advise | None
    text: str
    gain: float = 0.0


def grow_engines(
    hosts: Sequence[HostSnapshot], curve: PoolCurve, policy: PolicySettings, history: ActionHistory
) -> EngineGrowth:
    """The next restart that pays, else advice with the size to write."""
    spare_bytes = sum(host.room_bytes or 0 for host in hosts)
    steps = _possible_steps(hosts, history)
    wanted_bytes = _worthwhile_bytes(curve, sum(s.bytes - s.before_bytes for s, _ in steps), policy)
    added_bytes = 0
    for count, (step, _) in enumerate(steps, 1):
        added_bytes = min(wanted_bytes, added_bytes + step.bytes - step.before_bytes)
        if _gain(curve, added_bytes) >= count * policy.grow_gain and added_bytes:
            first, share = steps[0]
            size_bytes = min(first.bytes, -align_down(-(first.before_bytes + wanted_bytes), share.step_bytes))
            text = _prediction(curve, added_bytes) + (f" in {count} restarts" if count > 1 else "")
            gain = _gain(curve, size_bytes - first.before_bytes)
            return EngineGrowth(dataclasses.replace(first, bytes=size_bytes), text, gain)
    if wanted_bytes := _worthwhile_bytes(curve, spare_bytes, policy):
        sizes = _host_sizes(hosts, wanted_bytes / curve.capacity_bytes)
        added_bytes = sum(size - _part_bytes(host) for host, size in sizes)
        if _gain(curve, added_bytes) >= policy.grow_gain:
            return EngineGrowth(
                Advise(_advice(sizes, hosts, has_steps=bool(steps))), _prediction(curve, added_bytes)
            )
    most_bytes = int((FACTORS[-1] - 1) * curve.capacity_bytes)
    if wanted_bytes := _worthwhile_bytes(curve, most_bytes, policy):
        advice = f"the pool is too small, and the hosts have only {format_size(spare_bytes)} to spare"
        return EngineGrowth(Advise(advice), _prediction(curve, wanted_bytes))
    if curve.settled_factor < FACTORS[-2]:
        return EngineGrowth(None, "a larger pool would not have gained enough so far")
    advice = "the pool is not grown: prefixes repeat too rarely, or too far apart"
    return EngineGrowth(Advise(advice), _prediction(curve, curve.capacity_bytes))


def shrink_engine(host: HostSnapshot, hosts: Sequence[HostSnapshot]) -> ResizeEngine | Advise | None:
    """Takes back from one engine of the host what the policy has added; ``None`` if it has added nothing."""
    grown = sorted((s for s in host.shares if s.added_bytes > 0), key=lambda s: -s.added_bytes)
    if share := next((s for s in grown if _can_restart(s, hosts)), None):
        return ResizeEngine(host.node, share.unit, share.dram_bytes, share.min_bytes)
    advice = (
        f"{host.node} is short of memory, and no other engine could take the requests of one that has grown"
    )
    return Advise(f"{advice}: kvtierctl policy reset there gives it back") if grown else None


def _can_restart(share: EngineShare, hosts: Sequence[HostSnapshot]) -> bool:
    """Whether the engine serves, and another one of its group does too."""
    serving = sum(s.serving and s.group == share.group for host in hosts for s in host.shares)
    return bool(share.serving and share.group and serving > 1)


def _possible_steps(
    hosts: Sequence[HostSnapshot], history: ActionHistory
) -> list[tuple[ResizeEngine, EngineShare]]:
    """Each engine that can grow now, with its largest size; the largest step first."""
    steps = []
    for host in hosts:
        room_bytes = 0 if host.node in history.short_nodes else host.room_bytes or 0
        for share in sorted(host.shares, key=lambda s: s.dram_bytes - s.max_bytes):
            added_bytes = align_down(
                max(0, min(share.max_bytes - share.dram_bytes, room_bytes)), share.step_bytes
            )
            if added_bytes and _can_restart(share, hosts):
                room_bytes -= added_bytes
                action = ResizeEngine(host.node, share.unit, share.dram_bytes, share.dram_bytes + added_bytes)
                steps.append((action, share))
    return sorted(steps, key=lambda step: step[0].before_bytes - step[0].bytes)


def _rate(curve: PoolCurve, added_bytes: int) -> float:
    return curve.at(min(1 + added_bytes / curve.capacity_bytes, FACTORS[-1])) or 0.0


def _gain(curve: PoolCurve, added_bytes: int) -> float:
    return _rate(curve, added_bytes) - _rate(curve, 0)


def _worthwhile_bytes(curve: PoolCurve, most_bytes: int, policy: PolicySettings) -> int:
    """The least memory that gains nearly as much as ``most_bytes`` would; 0 if that gains too little."""
    best = _gain(curve, most_bytes)
    if best <= 0 or best < policy.grow_gain:
        return 0
    step_bytes = max(1, curve.capacity_bytes // POINTS_PER_POOL)
    enough = max(policy.grow_gain, best - policy.grow_gain / 2)
    return next(
        (size for size in range(step_bytes, most_bytes, step_bytes) if _gain(curve, size) >= enough),
        most_bytes,
    )


def _prediction(curve: PoolCurve, added_bytes: int) -> str:
    return prediction(format_size(added_bytes), _rate(curve, 0), _rate(curve, added_bytes))


def _part_bytes(host: HostSnapshot) -> int:
    return sum(share.dram_bytes for share in host.shares)


def _host_sizes(hosts: Sequence[HostSnapshot], growth: float) -> list[tuple[HostSnapshot, int]]:
    """The new ``[pool] dram`` of each host that can grow, if all grow by this share as far as they have room."""
    sizes = []
    for host in (host for host in hosts if host.shares):
        part_bytes = _part_bytes(host)
        step_bytes = sum(share.step_bytes for share in host.shares)
        wanted_bytes = -align_down(-int(part_bytes * (1 + growth)), step_bytes)
        size_bytes = min(wanted_bytes, align_down(part_bytes + (host.room_bytes or 0), step_bytes))
        if size_bytes > part_bytes:
            sizes.append((host, size_bytes))
    return sizes


def _advice(
    sizes: Sequence[tuple[HostSnapshot, int]], hosts: Sequence[HostSnapshot], *, has_steps: bool
) -> str:
    """Says what to write and what that costs."""
    named = [f'"{size_setting(size)}" on {host.node}' for host, size in sizes[:MAX_NAMED_HOSTS]]
    more = f" and as much more on {len(sizes) - len(named)} further hosts" if len(sizes) > len(named) else ""
    advice = f"write [pool] dram = {', '.join(named)}{more}"
    if any(size > sum(share.ceiling_bytes for share in host.shares) for host, size in sizes):
        return f"{advice}; the running pool takes no rank that large, so that needs a restart of all engines at once"
    shares = [share for host, _ in sizes for share in host.shares]
    alone = [share.unit for share in shares if not _can_restart(share, hosts)]
    engines = "the engine" if len(shares) == 1 else f"{len(shares)} engines, one at a time,"
    advice += f" and run kvtierctl apply, which restarts {engines} and loses the cached blocks there"
    if alone:
        return f"{advice}; no other engine takes the requests of {alone[0]} meanwhile"
    has_limit = has_steps or any(share.max_bytes > share.min_bytes for share in shares)
    return f"{advice}; or {'raise' if has_limit else 'write'} dram_max, and kvtierd does it"
