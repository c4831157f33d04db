"""All rules by name, the most urgent first: the decider evaluates them in this order."""

from __future__ import annotations

from collections.abc import Mapping

from kvtierd.policy.finding import Rule
from kvtierd.policy.rules import benefit, engines, handovers, hangs, healing, hits, meta, pool, thresholds
from kvtierd.settings.policy import RuleName

RULES: Mapping[RuleName, Rule] = {
    # Hangs need no hold time: the snapshot has timed them already.
    "meta-hung": Rule(meta.meta_hung),
    "engine-hung": Rule(hangs.engine_hung, needs_master=False, target_is_down=True),
    # The rule itself prevents a futile restart, and requests fail while it waits.
    "handover-failing": Rule(
        handovers.handover_failing, cooldown_factor=0.005, needs_master=False, target_is_down=True
    ),
    # Answers are wrong until it has acted, so only the budgets hold it back for long.
    "wrong-blocks": Rule(healing.wrong_blocks, cooldown_factor=0.005),
    "failed-loads": Rule(engines.failed_loads),
    "failed-loads-everywhere": Rule(engines.failed_loads_everywhere),
    # A host that is short of memory cannot wait a whole cool-down for the next holder to go.
    "host-short": Rule(pool.host_short, lambda policy: policy.short_hold, cooldown_factor=0.2),
    "engine-unregistered": Rule(engines.engine_unregistered, lambda policy: policy.unregistered_hold),
    "alloc-failing": Rule(meta.alloc_failing, lambda policy: policy.alloc_hold),
    "thresholds": Rule(thresholds.thresholds, lambda policy: policy.alloc_hold),
    "pool-small": Rule(pool.pool_small, lambda policy: policy.grow_hold),
    "pool-idle": Rule(pool.pool_idle, lambda policy: policy.idle_hold),
    "l3-attach": Rule(engines.l3_attach),
    "idle-memory": Rule(pool.idle_memory, lambda policy: policy.idle_hold),
    "zero-hits": Rule(hits.zero_hits, lambda policy: policy.grow_hold),
    "l2-costs": Rule(hits.l2_costs, lambda policy: policy.idle_hold),
    "pool-harms": Rule(benefit.pool_harms),
}
