"""All rules by name, the most urgent first: the decider evaluates them in this order."""

from collections.abc import Mapping

from kvtierd.policy.finding import Rule
from kvtierd.policy.rules import engines, healing, hits, meta, pool, repairs, thresholds
from kvtierd.settings.policy import RuleName

RULES: Mapping[RuleName, Rule] = {
    # Hangs need no hold time: the snapshot has timed them already.
    "meta-hung": Rule(meta.evaluate_meta_hung),
    "engine-hung": Rule(repairs.evaluate_engine_hung, needs_master=False, target_is_down=True),
    # The rule itself prevents a futile restart, and requests fail while it waits.
    "handover-failing": Rule(
        repairs.evaluate_handover_failing, cooldown_factor=0.005, needs_master=False, target_is_down=True
    ),
    # Answers are wrong until it has acted, so only the budgets block it for long.
    "wrong-blocks": Rule(healing.evaluate_wrong_blocks, cooldown_factor=0.005),
    "failed-loads": Rule(engines.evaluate_failed_loads),
    "failed-loads-everywhere": Rule(engines.evaluate_failed_loads_everywhere),
    # A host that is short of memory cannot wait a whole cool-down for the next holder to go.
    "host-short": Rule(pool.evaluate_host_short, lambda policy: policy.short_hold, cooldown_factor=0.2),
    "engine-unregistered": Rule(
        engines.evaluate_engine_unregistered, lambda policy: policy.unregistered_hold
    ),
    "alloc-failing": Rule(meta.evaluate_alloc_failing, lambda policy: policy.alloc_hold),
    "thresholds": Rule(thresholds.evaluate_thresholds, lambda policy: policy.alloc_hold),
    "pool-small": Rule(pool.evaluate_pool_small, lambda policy: policy.grow_hold),
    "pool-idle": Rule(pool.evaluate_pool_idle, lambda policy: policy.idle_hold),
    "l3-attach": Rule(engines.evaluate_l3_attach),
    "idle-memory": Rule(pool.evaluate_idle_memory, lambda policy: policy.idle_hold),
    "zero-hits": Rule(hits.evaluate_zero_hits, lambda policy: policy.grow_hold),
    "l2-costs": Rule(hits.evaluate_l2_costs, lambda policy: policy.idle_hold),
    "pool-harms": Rule(hits.evaluate_pool_harms),
}
