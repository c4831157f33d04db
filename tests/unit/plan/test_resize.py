"""A changed pool size while the pool runs, and what a change of plan costs."""

import pytest

from kvtierd.plan.adjustments import NO_ADJUSTMENTS
from kvtierd.plan.changes.compare import compare_plans
from kvtierd.plan.model import Ceilings
from kvtierd.plan.pool.resize import pending_notes
from tests.support.plan_lab import GIB, configured, engine, host, plan

HOST = host("a2-8cards")


def sized(gib, before=None, *, placement="standalone", pool=None, meta=None, **options):
    pool = {"dram": gib * GIB, "placement": placement, **(pool or {})}
    settings = configured(pool=pool, meta=meta or {}, engine=[engine()])
    return plan(settings, HOST, running=before and before.pool, **options)


def cost(before, after, running=None):
    assert not after.refusals
    digests = {u.id: u.digest for u in (running or before).units}
    return compare_plans(before, after, digests, crash_purges=True)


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


def released(gib, **how):
    """The plan of a pool that a release before 0.3 has started."""
    return sized(gib, ceilings=Ceilings(world_size=16), **how)


def file_of(made, unit):
    return next(file.content for file in made.files if file.path == made.unit(unit).files[0])


def test_the_ceilings_are_upstream_s_whatever_the_size_and_the_settings_can_change_them():
    assert sized(16).pool.ceilings == sized(64, placement="engine").pool.ceilings
    assert sized(16).pool.ceilings == Ceilings(world_size=256, rank_bytes=1024 * GIB)
    written = sized(16, pool={"world_size": 32, "max_rank_dram": "64GiB"})
    assert written.pool.ceilings == Ceilings(world_size=32, rank_bytes=64 * GIB)
    assert sized(16, meta={"endpoint": "direct"}).pool.ceilings == Ceilings(
        world_size=16, rank_bytes=16 * GIB
    )


@pytest.mark.parametrize("limit", ["8GiB", "2048GiB"])
def test_a_ceiling_that_cannot_be_is_refused(limit):
    assert "pool.max-rank-dram" in {r.code for r in sized(16, pool={"max_rank_dram": limit}).refusals}


@pytest.mark.parametrize(("hosts", "world_size"), [(2, 256), (3, 256), (9, 256), (17, 512)])
def test_the_world_size_is_never_below_that_of_earlier_releases(hosts, world_size):
    peers = [{"name": f"n{n}", "address": f"10.0.0.{n + 1}"} for n in range(hosts)]
    cluster = {"mode": "static", "master": "n0", "peers": peers}
    settings = configured(cluster=cluster, engine=[engine(devices=list(range(8)))])
    assert plan(settings, HOST, node="n0").pool.world_size == world_size


@pytest.mark.parametrize("gib", [8, 40])
@pytest.mark.parametrize(("placement", "kind"), [("standalone", "pool"), ("engine", "engine")])
def test_apply_restarts_only_the_providers(placement, kind, gib):
    first = sized(16, placement=placement)
    after = sized(gib, first, placement=placement, resize=True)
    assert after == sized(gib, placement=placement)
    assert cost(first, after).stale_units == [u.id for u in first.units if u.kind == kind]


@pytest.mark.parametrize("resize", [False, True])
@pytest.mark.parametrize("placement", ["standalone", "engine"])
def test_a_pool_of_an_earlier_release_keeps_its_ceilings_and_a_larger_size_waits(placement, resize):
    first = released(16, placement=placement)
    same, larger = (sized(gib, first, placement=placement, resize=resize) for gib in (16, 40))
    assert (same.files, same.units) == (larger.files, larger.units) == (first.files, first.units)
    (note,) = pending_notes(same.pool)
    assert "stop --all" in note
    assert "256 ranks of up to 1 TiB" in note
    assert "start --all) makes it larger (40 GiB)" in pending_notes(larger.pool)[0]


def test_a_smaller_size_fits_under_an_old_ceiling():
    after = sized(8, released(16), resize=True)
    assert (after.pool.capacity_bytes, after.pool.ceilings) == (8 * GIB, released(16).pool.ceilings)
    assert not after.pool.pending_bytes


@pytest.mark.parametrize(("first", "rank_gib"), [(None, 16), (Ceilings(world_size=16), 8)])
def test_with_an_engine_fewer_the_other_can_still_join(first, rank_gib):
    engines = [engine(name=name, devices=[n], port=8100 + n) for n, name in enumerate("ab")]
    before = plan(configured(pool={"dram": 16 * GIB}, engine=engines), HOST, ceilings=first)
    after = plan(configured(pool={"dram": 16 * GIB}, engine=engines[:1]), HOST, running=before.pool)
    assert (after.pool.ceilings, after.pool.dram_bytes_per_provider) == (before.pool.ceilings, rank_gib * GIB)


def test_a_host_that_joins_an_old_pool_gives_what_fits():
    made = sized(40, ceilings=Ceilings(world_size=64, rank_bytes=16 * GIB))
    assert (made.pool.capacity_bytes, made.pool.pending_bytes, made.pool.world_size) == (
        16 * GIB,
        40 * GIB,
        64,
    )


def test_more_ranks_than_the_running_pool_takes_are_refused():
    assert "pool.world-size" in {r.code for r in sized(16, ceilings=Ceilings(world_size=1)).refusals}


def test_without_an_endpoint_apply_rebuilds_the_pool_as_before():
    direct = {"meta": {"endpoint": "direct"}}
    first = sized(16, **direct)
    assert "apply makes it larger" in pending_notes(sized(40, first, **direct).pool)[0]
    after = sized(40, first, resize=True, **direct)
    assert after.files == sized(40, **direct).files
    assert "pool.rebuilt" in {note.code for note in after.notes}


@pytest.mark.parametrize(("dram_max", "rank_gib"), [(None, 4), ("24GiB", 6), ("64GiB", 10)])
def test_the_policy_grows_one_engine_up_to_its_share_of_dram_max(dram_max, rank_gib):
    engines = [engine(name=name, devices=[2 * n, 2 * n + 1], port=8100 + n) for n, name in enumerate("ab")]
    settings = configured(pool={"dram": 16 * GIB, "dram_max": dram_max}, engine=engines)
    first = plan(settings, HOST)
    adjusted = NO_ADJUSTMENTS.with_engine_bytes("kvtier-engine-a", 20 * GIB)
    after = plan(settings, HOST, running=first.pool, adjustments=adjusted)
    assert f"local_service.dram.size = {rank_gib}GB" in file_of(after, "kvtier-engine-a")
    assert cost(first, after).stale_units == (["kvtier-engine-a"] if dram_max else [])
    assert (after.hugepages.pages - first.hugepages.pages) * (2 << 20) == 2 * (rank_gib - 4) * GIB


def test_a_dram_max_that_the_host_cannot_give_is_refused():
    assert "memory.dram-max" in {r.code for r in sized(16, pool={"dram_max": "100000GiB"}).refusals}


@pytest.mark.parametrize(("endpoint", "blocks"), [("relay", "kept"), ("direct", "lost")])
def test_a_restart_of_the_meta_service_keeps_blocks_only_behind_the_endpoint(endpoint, blocks):
    first = sized(16, meta={"endpoint": endpoint})
    running = {u.id: "older" if u.kind == "meta" else u.digest for u in first.units}
    assert compare_plans(first, first, running, crash_purges=True).cached_blocks == blocks


def test_a_change_that_was_taken_back_restarts_nothing():
    first, changed = sized(16), sized(16, meta={"log_level": "debug"})
    assert cost(first, changed).stale_units
    assert cost(changed, first, running=first).stale_units == []


@pytest.mark.parametrize(("placement", "kind"), [("standalone", "pool"), ("engine", "engine")])
def test_a_restart_of_a_follower_s_endpoint_costs_its_providers(placement, kind):
    made = sized(16, placement=placement)
    running = {u.id: "older" if u.kind == "endpoint" else u.digest for u in made.units}
    assert compare_plans(made, made, running, crash_purges=True).cached_blocks == "kept"
    changes = compare_plans(made, made, running, crash_purges=True, follower=True)
    assert changes.cached_blocks == "lost"
    assert [made.unit(unit).kind for unit in changes.stale_units] == ["endpoint", kind]
