"""A changed pool size while the pool runs, and what a change of plan costs."""

import random

import pytest

from kvtierd.errors import PlanError
from kvtierd.plan.adjustments import NO_ADJUSTMENTS
from kvtierd.plan.changes import compare_plans
from kvtierd.plan.pool import pool_holders
from kvtierd.plan.resize import resize_in_place
from tests.support.plan_lab import GIB, configured, engine, host, plan

HOST = host("a2-8cards")


def sized(gib, before=None, *, placement="standalone", pool=None, meta=None, **options):
    pool = {"dram": gib * GIB, "placement": placement, **(pool or {})}
    settings = configured(pool=pool, meta=meta or {}, engine=[engine()])
    return plan(settings, HOST, running=before and before.pool, **options)


def cost(before, after, running=None):
    assert not after.refusals
    digests = {u.id: u.digest for u in (running or before).units}
    return compare_plans(before, after, digests, purge_on_unclean=True)


@pytest.mark.parametrize("placement", ["standalone", "engine"])
@pytest.mark.parametrize("gib", [8, 40])
def test_a_reload_keeps_the_pool_that_runs(placement, gib):
    first = sized(16, placement=placement)
    held = sized(gib, first, placement=placement)
    assert (held.files, held.units, held.hugepages) == (first.files, first.units, first.hugepages)
    assert held.pool.pending_bytes == gib * GIB
    assert sized(16, held, placement=placement) == first


def test_a_reload_refuses_a_size_that_the_host_cannot_have():
    assert "memory.host-starves" in {r.code for r in sized(100_000, sized(16)).refusals}


def test_growing_restarts_nothing_and_lasts():
    first = sized(16)
    grown = sized(40, first, resize=True)
    changes = cost(first, grown)
    assert (changes.stale_units, changes.cached_blocks) == ([], "kept")
    assert changes.new_units == ["kvtier-pool-1", "kvtier-pool-2"]
    assert grown.hugepages == sized(40).hugepages
    assert sized(40, grown) == sized(40, grown, resize=True) == grown
    back = cost(grown, sized(32, grown, resize=True))
    assert (back.removed_units, back.stale_units, back.cached_blocks) == (
        ["kvtier-pool-2"],
        [],
        "partly_lost",
    )


@pytest.mark.parametrize(
    ("gib", "how"), [(8, {}), (16 * 9, {}), (32, {"placement": "engine"}), (32, {"pool": {"world_size": 3}})]
)
def test_what_extra_holders_cannot_do_empties_the_pool_and_says_why(gib, how):
    first = sized(16, **how)
    after = sized(gib, first, resize=True, **how)
    assert after.pool == sized(gib, **how).pool
    assert cost(first, after).cached_blocks == "lost"
    assert "pool.rebuilt" in {n.code for n in after.notes}


def test_a_cluster_is_told_how_to_keep_its_blocks_and_that_works():
    first = sized(16)
    with pytest.raises(PlanError, match=r"holders.*16 GiB.*world_size = 16"):
        resize_in_place(first.pool, sized(128).pool, (), dies=8, clustered=True)
    advised = sized(128, first, pool={"holders": 8, "world_size": 16}, resize=True)
    assert cost(first, advised).stale_units == []


@pytest.mark.parametrize("seed", range(5))
def test_holders_of_apply_and_of_the_policy_never_displace_each_other(seed):
    rng, gib, adjusted, before = random.Random(seed), 16, NO_ADJUSTMENTS, sized(16)
    for _ in range(7):
        if by_apply := rng.random() < 0.5:
            gib += rng.randint(1, 16)
        else:
            adjusted, _ = adjusted.with_holder(GIB)
        after = sized(gib, before, resize=by_apply, adjustments=adjusted)
        holders, changes = pool_holders(after.pool, adjusted), cost(before, after)
        assert (changes.stale_units, len(changes.new_units)) == ([], 1)
        assert len({h.die for h in holders}) == len(holders)
        assert sum(h.dram_bytes for h in holders) == gib * GIB + adjusted.added_bytes
        before = after


@pytest.mark.parametrize(("endpoint", "blocks"), [("relay", "kept"), ("direct", "lost")])
def test_a_restart_of_the_meta_service_keeps_blocks_only_behind_the_endpoint(endpoint, blocks):
    first = sized(16, meta={"endpoint": endpoint})
    running = {u.id: "older" if u.kind == "meta" else u.digest for u in first.units}
    assert compare_plans(first, first, running, purge_on_unclean=True).cached_blocks == blocks


def test_a_change_that_was_taken_back_restarts_nothing():
    first, changed = sized(16), sized(16, meta={"log_level": "debug"})
    assert cost(first, changed).stale_units
    assert cost(changed, first, running=first).stale_units == []
