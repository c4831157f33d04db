"""The [policy] section: every number that the rules and limits use. Durations are in seconds, sizes in bytes."""

from typing import Annotated, Literal, Self

from pydantic import Field, model_validator

from kvtierd.settings.section import Duration, Section, Size

RuleName = Literal[
    "meta-hung",
    "engine-hung",
    "handover-failing",
    "wrong-blocks",
    "failed-loads",
    "failed-loads-everywhere",
    "host-short",
    "engine-unregistered",
    "alloc-failing",
    "thresholds",
    "pool-unbalanced",
    "pool-small",
    "pool-idle",
    "l3-attach",
    "idle-memory",
    "zero-hits",
    "l2-costs",
    "pool-harms",
]
"""The names of ``policy.rules.registry.RULES``, in the same order, and ``pool-unbalanced``, which is only accepted."""

Percent = Annotated[int, Field(ge=1, le=99)]
Share = Annotated[float, Field(ge=0, le=1)]


class PolicySettings(Section):
    """[policy]: what kvtierd may change by itself, when, and how often. docs/design/policy.md explains each rule."""

    dry_run: bool = Field(False, description="report actions without executing them")
    off: tuple[RuleName, ...] = Field(
        (), description="rules that are switched off", examples=[["pool-small", "pool-idle"]]
    )
    window: Duration = Field(
        300.0, description="time window of the rates that rules use: 1m, 5m or 1h", examples=["1m"]
    )
    stale: Duration = Field(30.0, ge=1.0, description="samples older than this count as unknown")

    actions_per_hour: int = Field(6, ge=0, le=1000, description="maximum actions per hour, over all rules")
    disruptive_per_hour: int = Field(
        4, ge=0, le=1000, description="maximum actions per hour that restart a unit or discard keys"
    )
    engine_actions_per_hour: int = Field(
        3, ge=0, le=1000, description="maximum actions per hour on one engine"
    )
    repairs_per_hour: int = Field(
        32,
        ge=0,
        le=1000,
        description="maximum restarts of hung or frozen units per hour; these count against the three budgets above"
        " only where you set those",
    )
    cooldown: Duration = Field(
        900.0, description="minimum time between two actions of one rule on one target"
    )
    settle: Duration = Field(
        600.0, description="minimum time between any two actions on one target, unless the second is urgent"
    )
    reversal: Duration = Field(
        7200.0, description="minimum time before an action is reversed, unless that is urgent"
    )
    deadline: Duration = Field(
        900.0,
        description="time after which an unfinished action counts as failed; until then it blocks its target."
        " Unless written, it counts from the end of a start that the action waits for",
    )
    advise_every: Duration = Field(
        21600.0, description="interval at which advice is repeated while it applies"
    )

    prove_hits: bool = Field(
        True,
        description="after each start, compare an engine's hits with computed answers; it loses the pool if they are"
        " wrong, and with the pool guard gets it only once they are right",
    )
    prove_every: Duration = Field(
        900.0, ge=1.0, description="interval at which that proof is repeated in an engine with the pool guard"
    )

    grow_turnovers: float = Field(
        1.0, gt=0, description="pool-small: minimum turnovers per hour for the pool to count as too small"
    )
    grow_hit_rate: Share = Field(
        0.7, description="pool-small: hit rate below which the pool counts as too small"
    )
    grow_hit_rate_drop: Share = Field(
        0.1,
        description="pool-small: drop from the last hour's hit rate at which the pool counts as too small, whatever"
        " the hit rate",
    )
    grow_hold: Duration = Field(
        600.0,
        description="pool-small, zero-hits: how long the condition must hold",
    )
    grow_step: Size = Field(0, description="pool-small: size of an added holder; 0: a quarter of the pool")
    grow_holders: int = Field(
        4, ge=0, le=64, description="pool-small: maximum number of added holders per node"
    )
    grow_gain: Share = Field(
        0.02,
        description="pool-small: minimum gain in hit rate per added holder, predicted before and measured after;"
        " idle-memory: minimum predicted gain of a host's room",
    )
    futile: Duration = Field(
        21600.0,
        description="pool-small: how long growth is suspended after two ineffective growths, and on a host that was"
        " short of memory",
    )
    min_queries: int = Field(
        200, ge=1, description="minimum key lookups in the window for the pool's hit rate to be used"
    )

    idle_use: Share = Field(0.4, description="pool-idle: pool usage below which the pool counts as too large")
    idle_hold: Duration = Field(
        3600.0, description="pool-idle, idle-memory, l2-costs: how long the condition must hold"
    )
    short_hold: Duration = Field(
        30.0, description="host-short: how long available memory must be below [pool] host_free"
    )
    unbalanced: Share = Field(0.4, description="has no effect: MemCache uses the memory of all nodes alike")
    idle_room: Share = Field(
        0.25, description="idle-memory: unused share of a host's memory at which a larger pool is advised"
    )

    value_headroom: float = Field(
        4.0,
        gt=0,
        description="thresholds: number of mean-sized values that must fit above evict_high in a segment of mean size",
    )
    failed_allocations: Share = Field(
        0.01, description="thresholds: share of failed allocations in the window at which the rule acts"
    )
    evict_high_least: Percent = Field(70, description="thresholds: lowest evict_high that the rule sets")
    evict_high_most: Percent = Field(
        90, description="thresholds: highest value to which the rule raises evict_high"
    )

    meta_hung: Duration = Field(
        30.0, description="meta-hung: time without a response after which a running MetaService is restarted"
    )
    engine_hung: Duration = Field(
        30.0,
        ge=2.0,
        description="engine-hung: how long requests may wait without progress while the engine is not computing",
    )
    engine_hung_busy: Duration = Field(
        600.0,
        ge=2.0,
        description="engine-hung: how long requests may wait without progress while the engine may be computing; must"
        " exceed its longest prefill step",
    )
    alloc_failing: Share = Field(
        0.5,
        description="alloc-failing: share of allocations failing despite free space at which the rule acts",
    )
    alloc_hold: Duration = Field(
        120.0, description="alloc-failing, thresholds: how long the condition must hold"
    )

    unregistered: Literal["restart", "detach", "advise"] = Field(
        "restart", description="engine-unregistered: what to do with an engine that lost its registration"
    )
    unregistered_hold: Duration = Field(
        60.0, description="engine-unregistered: time that an engine gets to register again by itself"
    )
    failed_loads: Literal["detach", "restart", "advise"] = Field(
        "detach",
        description="failed-loads: what to do with an engine whose KV loads keep failing;"
        " advise also leaves wrong-blocks to the operator",
    )
    failed_loads_most: int = Field(
        10,
        ge=1,
        description="failed-loads: number of failed KV loads in the window at which the rule acts; the first failure"
        " is always reported",
    )
    failed_loads_everywhere: Literal["purge", "advise"] = Field(
        "advise", description="failed-loads-everywhere: what to do when all engines' KV loads fail"
    )
    attach_after: Duration = Field(
        1800.0,
        description="l3-attach: time until a detached L3 is attached again; doubles with each new detach",
    )

    zero_hits_tokens: int = Field(
        100_000,
        ge=1,
        description="zero-hits, l2-costs: minimum tokens looked up in the tier in the last hour",
    )
    repeat_hit_rate: Share = Field(
        0.05, description="zero-hits: minimum L1 or L2 hit rate that shows that prefixes repeat"
    )
    l2_hit_rate: Share = Field(
        0.02, description="l2-costs: hit rate of L2 over the last hour below which it counts as useless"
    )
    l2_ratio: float = Field(
        4.0, gt=1, description="l2-costs: factor by which the pool's hits per GiB must exceed those of L2"
    )

    @property
    def window_seconds(self) -> int:
        """``window`` as the key of a snapshot's windows."""
        return int(self.window)

    @model_validator(mode="after")
    def _check_window_and_bounds(self) -> Self:
        """Raises ``ValueError`` if ``window`` is not 1m, 5m or 1h, or if two related limits are in the wrong order."""
        if self.window not in {60.0, 300.0, 3600.0}:
            raise ValueError(f"window is 1m, 5m or 1h, not {self.window:g}s")
        if self.evict_high_least > self.evict_high_most:
            raise ValueError(
                f"evict_high_least ({self.evict_high_least}) must not be above evict_high_most ({self.evict_high_most})"
            )
        if self.engine_hung_busy < self.engine_hung:
            raise ValueError("engine_hung_busy must not be shorter than engine_hung")
        if self.reversal < self.settle:
            raise ValueError("reversal must not be shorter than settle")
        return self
