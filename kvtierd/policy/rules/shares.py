"""Grows and shrinks a pool that the engines hold, one engine at a time.

An engine's share is the memory that it gives to the pool. Changing it restarts the engine and loses its blocks. So a
share grows only when the hit-rate curve predicts a gain, and then by as much as is useful and allowed.
"""

import dataclasses
from collections.abc import Sequence

from kvtierd.mmc_conf.sizes import align_up
from kvtierd.observe.curve import FACTORS, POINTS_PER_POOL, PoolCurve
from kvtierd.observe.snapshot import HostSnapshot
from kvtierd.plan.shares import EngineShare
from kvtierd.policy.action_history import ActionHistory
from kvtierd.policy.proposals import Advise, ResizeEngine
from kvtierd.policy.rules.growth import format_prediction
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


@dataclasses.dataclass(frozen=True, slots=True)
class _GrowthCandidate:
    """An engine that can be restarted now with up to ``room_bytes`` more."""

    node: str
    share: EngineShare
    room_bytes: int


@dataclasses.dataclass(frozen=True, slots=True)
class _HostSize:
    """A larger ``[pool] dram`` to advise for a host."""

    host: HostSnapshot
    dram_bytes: int

    @property
    def added_bytes(self) -> int:
        return self.dram_bytes - _held_bytes(self.host)

    @property
    def fits_running_pool(self) -> bool:
        """Whether the size is within the sum of the ceilings of the host's engines."""
        return self.dram_bytes <= sum(share.ceiling_bytes for share in self.host.shares)


def plan_engine_growth(
    hosts: Sequence[HostSnapshot], curve: PoolCurve, policy: PolicySettings, history: ActionHistory
) -> EngineGrowth:
    """Returns the next restart that pays, else advice with the size to write, else why the pool stays as it is."""
    candidates = _find_growth_candidates(hosts, history)
    restart = _next_restart(candidates, curve, policy)
    if restart is not None:
        return restart
    advice = _advise_larger_setting(hosts, curve, policy, has_candidates=bool(candidates))
    if advice is not None:
        return advice
    return _explain_no_growth(hosts, curve, policy)


def plan_engine_shrink(host: HostSnapshot, hosts: Sequence[HostSnapshot]) -> ResizeEngine | Advise | None:
    """Returns the action that shrinks the host's most grown restartable engine to its minimum share.

    Returns advice if no grown engine can be restarted, and ``None`` if the policy has grown no engine there.
    """
    grown_shares = [share for share in host.shares if share.added_bytes > 0]
    if not grown_shares:
        return None
    grown_shares.sort(key=lambda share: share.added_bytes, reverse=True)
    for share in grown_shares:
        if _can_restart(share, hosts):
            return ResizeEngine(host.node, share.unit, share.dram_bytes, share.min_bytes)
    return Advise(
        f"{host.node} is short of memory, and no other engine could take the requests of one that has grown:"
        " kvtierctl policy reset there gives it back"
    )


# -- restarts


def _can_restart(share: EngineShare, hosts: Sequence[HostSnapshot]) -> bool:
    """Returns whether the engine serves, and another engine of its group does too."""
    if not share.serving or not share.group:
        return False
    group = [member for host in hosts for member in host.shares if member.group == share.group]
    return sum(member.serving for member in group) > 1


def _find_growth_candidates(hosts: Sequence[HostSnapshot], history: ActionHistory) -> list[_GrowthCandidate]:
    """Returns the engines that can grow now, sorted by their room, the largest first.

    A host's room is handed out only once, beginning with the engine that is furthest below its limit.
    """
    candidates = []
    for host in hosts:
        if host.node in history.short_nodes:
            continue  # it was short of memory lately
        host_room_bytes = host.room_bytes or 0
        for share in sorted(host.shares, key=_bytes_below_limit, reverse=True):
            allowed_bytes = min(_bytes_below_limit(share), host_room_bytes)
            room_bytes = align_down(allowed_bytes, share.step_bytes)
            if room_bytes > 0 and _can_restart(share, hosts):
                host_room_bytes -= room_bytes
                candidates.append(_GrowthCandidate(host.node, share, room_bytes))
    return sorted(candidates, key=lambda candidate: candidate.room_bytes, reverse=True)


def _bytes_below_limit(share: EngineShare) -> int:
    return share.max_bytes - share.dram_bytes


def _next_restart(
    candidates: Sequence[_GrowthCandidate], curve: PoolCurve, policy: PolicySettings
) -> EngineGrowth | None:
    """Returns the first restart of the shortest series that gains ``grow_gain`` per restart, or ``None``.

    A series is judged as a whole, because the curve may be flat at first and rise only after several restarts.
    """
    room_bytes = sum(candidate.room_bytes for candidate in candidates)
    wanted_bytes = _worthwhile_bytes(curve, room_bytes, policy)
    if not wanted_bytes:
        return None
    series_bytes = 0
    for restarts, candidate in enumerate(candidates, 1):
        series_bytes = min(wanted_bytes, series_bytes + candidate.room_bytes)
        series_pays = _hit_rate_gain(curve, series_bytes) >= restarts * policy.grow_gain
        if series_pays:
            # Only the first restart is proposed; the rule judges the rest again on later snapshots.
            action = _build_resize_action(candidates[0], wanted_bytes)
            text = _describe_gain(curve, series_bytes)
            if restarts > 1:
                text += f" in {restarts} restarts"
            return EngineGrowth(action, text, _hit_rate_gain(curve, action.bytes - action.before_bytes))
    return None


def _build_resize_action(candidate: _GrowthCandidate, added_bytes: int) -> ResizeEngine:
    """Returns the action that adds ``added_bytes`` to the engine, rounded up to its step, within its room."""
    share = candidate.share
    wanted_bytes = align_up(share.dram_bytes + added_bytes, share.step_bytes)
    largest_bytes = share.dram_bytes + candidate.room_bytes
    return ResizeEngine(candidate.node, share.unit, share.dram_bytes, min(wanted_bytes, largest_bytes))


# -- reading the curve


def _predicted_hit_rate(curve: PoolCurve, added_bytes: int) -> float:
    """Returns the hit rate with ``added_bytes`` more memory. Beyond its last point, the curve counts as flat."""
    # Every curve in this module comes from ``growth.usable_curve``, which passes none of capacity 0.
    size_factor = 1 + added_bytes / curve.capacity_bytes
    return curve.hit_rate_at(min(size_factor, FACTORS[-1])) or 0.0


def _hit_rate_gain(curve: PoolCurve, added_bytes: int) -> float:
    return _predicted_hit_rate(curve, added_bytes) - _predicted_hit_rate(curve, 0)


def _worthwhile_bytes(curve: PoolCurve, most_bytes: int, policy: PolicySettings) -> int:
    """Returns the least memory that gains nearly as much as ``most_bytes`` would; 0 if that gains too little."""
    best_gain = _hit_rate_gain(curve, most_bytes)
    if best_gain <= 0 or best_gain < policy.grow_gain:
        return 0
    # Up to half of ``grow_gain`` is given up to save memory. The search goes from one point of the curve to the next.
    sufficient_gain = max(policy.grow_gain, best_gain - policy.grow_gain / 2)
    step_bytes = max(1, curve.capacity_bytes // POINTS_PER_POOL)
    for added_bytes in range(step_bytes, most_bytes, step_bytes):
        if _hit_rate_gain(curve, added_bytes) >= sufficient_gain:
            return added_bytes
    return most_bytes


def _describe_gain(curve: PoolCurve, added_bytes: int) -> str:
    """Returns a sentence on how ``added_bytes`` more memory would change the hit rate."""
    return format_prediction(
        format_size(added_bytes), _predicted_hit_rate(curve, 0), _predicted_hit_rate(curve, added_bytes)
    )


# -- advice


def _advise_larger_setting(
    hosts: Sequence[HostSnapshot], curve: PoolCurve, policy: PolicySettings, *, has_candidates: bool
) -> EngineGrowth | None:
    """Returns advice to raise ``[pool] dram`` if the hosts have room for a size that gains enough, or ``None``.

    ``has_candidates`` only changes the wording.
    """
    wanted_bytes = _worthwhile_bytes(curve, _total_room_bytes(hosts), policy)
    if not wanted_bytes:
        return None
    sizes = _grown_host_sizes(hosts, wanted_bytes / curve.capacity_bytes)
    added_bytes = sum(size.added_bytes for size in sizes)
    if _hit_rate_gain(curve, added_bytes) < policy.grow_gain:
        return None
    advice = _advice_text(sizes, hosts, has_candidates=has_candidates)
    return EngineGrowth(Advise(advice), _describe_gain(curve, added_bytes))


def _explain_no_growth(
    hosts: Sequence[HostSnapshot], curve: PoolCurve, policy: PolicySettings
) -> EngineGrowth:
    """Returns advice that memory is lacking or would not help, or no action if it is too early to tell."""
    bytes_to_end_of_curve = int((FACTORS[-1] - 1) * curve.capacity_bytes)
    wanted_bytes = _worthwhile_bytes(curve, bytes_to_end_of_curve, policy)
    if wanted_bytes:
        advice = (
            f"the pool is too small, and the hosts have only {format_size(_total_room_bytes(hosts))} to spare"
        )
        return EngineGrowth(Advise(advice), _describe_gain(curve, wanted_bytes))
    # More memory is called useless only once the traffic would have filled ``FACTORS[-2]`` times the pool.
    too_early_to_tell = curve.settled_factor < FACTORS[-2]
    if too_early_to_tell:
        return EngineGrowth(None, "a larger pool would not have gained enough so far")
    advice = "the pool is not grown: prefixes repeat too rarely, or too far apart"
    return EngineGrowth(Advise(advice), _describe_gain(curve, curve.capacity_bytes))


def _total_room_bytes(hosts: Sequence[HostSnapshot]) -> int:
    return sum(host.room_bytes or 0 for host in hosts)


def _held_bytes(host: HostSnapshot) -> int:
    """Returns the pool memory that the host's engines provide together."""
    return sum(share.dram_bytes for share in host.shares)


def _grown_host_sizes(hosts: Sequence[HostSnapshot], growth_fraction: float) -> list[_HostSize]:
    """Returns the new size of each host that can grow, if all grow by this fraction as far as they have room."""
    sizes = []
    for host in hosts:
        if not host.shares:
            continue
        held_bytes = _held_bytes(host)
        # The host's size moves by one step of each of its engines.
        step_bytes = sum(share.step_bytes for share in host.shares)
        wanted_bytes = align_up(int(held_bytes * (1 + growth_fraction)), step_bytes)
        largest_bytes = align_down(held_bytes + (host.room_bytes or 0), step_bytes)
        size_bytes = min(wanted_bytes, largest_bytes)
        if size_bytes > held_bytes:
            sizes.append(_HostSize(host, size_bytes))
    return sizes


def _advice_text(sizes: Sequence[_HostSize], hosts: Sequence[HostSnapshot], *, has_candidates: bool) -> str:
    """Returns the advice on which ``[pool] dram`` to write on each host, and which restarts that costs.

    ``has_candidates`` only makes the text say to raise ``dram_max`` instead of to write it.
    """
    values = [f'"{size_setting(size.dram_bytes)}" on {size.host.node}' for size in sizes[:MAX_NAMED_HOSTS]]
    advice = f"write [pool] dram = {', '.join(values)}"
    if len(sizes) > MAX_NAMED_HOSTS:
        advice += f" and as much more on {len(sizes) - MAX_NAMED_HOSTS} further hosts"
    if not all(size.fits_running_pool for size in sizes):
        return f"{advice}; the running pool takes no rank that large, so that needs a restart of all engines at once"
    shares = [share for size in sizes for share in size.host.shares]
    engines = "the engine" if len(shares) == 1 else f"{len(shares)} engines, one at a time,"
    advice += f" and run kvtierctl apply, which restarts {engines} and loses the cached blocks there"
    for share in shares:
        if not _can_restart(share, hosts):
            return f"{advice}; no other engine takes the requests of {share.unit} meanwhile"
    has_dram_max = has_candidates or any(share.max_bytes > share.min_bytes for share in shares)
    verb = "raise" if has_dram_max else "write"
    return f"{advice}; or {verb} dram_max, and kvtierd does it"
