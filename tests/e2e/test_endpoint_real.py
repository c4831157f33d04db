"""The endpoint between the real MetaService and real clients. P: pool holder, F: full client, S: lookups only.

Each test measures the longest time a call took. Without the endpoint a call in flight when the MetaService goes
away blocks for 60 s.
"""

import contextlib
import signal
import time
from collections.abc import Callable
from typing import Any

import pytest

from kvtierd.errors import MemcacheError
from kvtierd.memcache.rest import MetaClient
from tests.e2e.real_endpoint import SIZE, Endpoint, await_roles
from tests.support.real_tier import Lookups, RawClient, RealTier, Unit
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real

LONGEST_CALL_SECONDS = 1.0


def start_all(
    tier: RealTier, front: Endpoint, *, threads: int = 4
) -> tuple[Unit, RawClient, RawClient, Lookups]:
    """MetaService, pool holder, a full client that recomputes under load, a lookup client under load."""
    meta = tier.start_meta()
    tier.start_pool()
    full = tier.client()
    front.give_quick_misses(full)
    lookup = tier.client(init_bm=False)
    keys = [f"seed-{n}" for n in range(20)]
    assert full.put_many(keys, size=SIZE) == [0] * len(keys)
    full.start_load("load", size=SIZE, threads=threads, pause_seconds=0.002)
    return meta, full, lookup, Lookups(lookup, keys)


def check_load(
    full: RawClient, lookups: Lookups, longest_seconds: float = LONGEST_CALL_SECONDS
) -> dict[str, Any]:
    lookups.stop()
    load = full.stop_load(timeout_seconds=70.0)
    print(
        f"\nlongest F call {load['longest_seconds']:.3f} s, S call {lookups.longest_seconds:.3f} s, {lookups.calls} calls"
    )
    assert load["stuck"] == 0
    assert load.get("gets_wrong", 0) == 0
    assert load["longest_seconds"] <= longest_seconds
    assert lookups.longest_seconds <= longest_seconds
    return dict(load)


@pytest.mark.parametrize("attempt", range(2))
def test_kill_and_restart_blocks_nobody(
    real_tier: RealTier, endpoint: Callable[..., Endpoint], attempt: int
) -> None:
    front = endpoint()
    meta, full, _, lookups = start_all(real_tier, front)
    time.sleep(1.0)
    roles = real_tier.ask(MetaClient.cluster_status).roles()
    assert sorted(roles.values()) == ["provider", "proxy"]
    meta.kill()
    real_tier.start_meta()
    healthy = time.monotonic()
    front.await_back(3)
    front.do("serve")  # as kvtierd does, since the gate is on
    wait_until(lambda: lookups.hits_at > healthy, what="the tier hits again", limit_seconds=4.0)
    await_roles(real_tier, front, roles)
    print(f"\nall back, in their roles, {time.monotonic() - healthy:.3f} s after /health")
    time.sleep(1.0)
    check_load(full, lookups)
    status = front.status()
    assert (status["backend"]["deaths"], status["admission"]) == (1, "survivors")
    assert full.put("after", size=SIZE) == 0
    assert full.get_into("after", size=SIZE) == "ok"


def test_a_frozen_metaservice_blocks_nobody(real_tier: RealTier, endpoint: Callable[..., Endpoint]) -> None:
    front = endpoint()
    meta, full, _, lookups = start_all(real_tier, front, threads=2)
    time.sleep(0.5)
    meta.signal(signal.SIGSTOP)
    time.sleep(3.0)
    meta.signal(signal.SIGCONT)
    front.await_back(3)
    time.sleep(1.5)
    check_load(full, lookups)
    assert front.status()["backend"]["deaths"] == 0


@pytest.mark.parametrize("fault", ["hangs", "dies"])
def test_calls_in_flight_end_as_misses_and_leases_count_as_reads(
    real_tier: RealTier, endpoint: Callable[..., Endpoint], fault: str
) -> None:
    """vLLM Ascend's layer-wise connector ends its engine when a lookup returns an error."""
    front = endpoint(silence_seconds=1.0 if fault == "hangs" else 30.0)
    meta = real_tier.start_meta()
    real_tier.start_pool()
    client, keys = real_tier.client(), ["a", "b", "absent"]
    front.give_quick_misses(client)
    assert client.put_many(keys[:2], size=SIZE) == [0, 0]
    not_found = client.lease_many(keys)[2]
    assert not_found < 0
    client.release_many(keys[:2])

    def counters() -> dict[str, Any]:
        return next(one for one in front.status()["clients"] if one["pid"] == client.unit.pid)

    assert (counters()["reads"], counters()["read_hits"]) == (3, 2)

    meta.signal(signal.SIGSTOP)
    calls = [client.submit(op, keys=keys) for op in ("exist_many", "lease_many")]
    if fault == "dies":
        wait_until(lambda: (counters()["lookups"], counters()["reads"]) == (3, 6), what="both are in flight")
        meta.kill()
    assert [call.result(10)["result"] for call in calls] == [[0, 0, 0], [not_found] * 3]


def test_recover_withholds_lookups_until_serve(
    real_tier: RealTier, endpoint: Callable[..., Endpoint]
) -> None:
    front = endpoint()
    meta = real_tier.start_meta()
    real_tier.start_pool()
    full, lookup = real_tier.client(), real_tier.client(init_bm=False)
    assert full.put("key", size=SIZE) == 0
    assert lookup.exist_many(["key"]) == [1]
    time.sleep(0.5)  # the pool has been told of the key
    meta.kill()
    real_tier.start_meta()
    front.await_back(3)
    time.sleep(0.5)
    assert front.status()["mode"] == "recover"
    assert lookup.exist_many(["key"]) == [0]
    assert full.exist("key") == 0
    assert full.get_into("key", size=SIZE) == "miss"
    assert full.put("other", size=SIZE) != 0
    assert "key" in real_tier.ask(MetaClient.keys)
    front.do("serve")
    assert lookup.exist_many(["key"]) == [1]  # it was withheld, not lost: the purge is the daemon's
    assert full.get_into("key", size=SIZE) == "ok"


def test_a_planned_stop_is_quiet(real_tier: RealTier, endpoint: Callable[..., Endpoint]) -> None:
    front = endpoint()
    meta, full, _, lookups = start_all(real_tier, front, threads=2)
    time.sleep(0.5)
    took = front.do("quiesce", 5.0)
    meta.kill()  # everything was answered and replicated: no need to wait 5 s for its own shutdown
    real_tier.start_meta()
    front.await_back(3)
    assert front.status()["mode"] == "quiesce"
    front.do("serve")
    print(f"\nquiet after {took:.3f} s")
    time.sleep(1.0)
    load = check_load(full, lookups)
    assert load.get("gets_ok", 0) > 0
    assert front.status()["quiesced"] is False
    written = load["written"][:200]
    assert full.get_many(written, size=SIZE).count("wrong") == 0
    assert full.get_many(written, size=SIZE).count("ok") >= len(written) * 0.9


def test_an_early_joiner_waits_and_joins(real_tier: RealTier, endpoint: Callable[..., Endpoint]) -> None:
    front = endpoint()
    meta = real_tier.start_meta()
    real_tier.start_pool()
    full = real_tier.client()
    assert full.put("key", size=SIZE) == 0
    ranks = {full.rank()}
    time.sleep(0.5)
    roles = real_tier.ask(MetaClient.cluster_status).roles()
    assert sorted(roles.values()) == ["provider", "proxy"]
    meta.kill()
    joiner = real_tier.client(init=False, device=0)
    joining = joiner.submit("init", device=0, init_bm=True)  # while nobody is there
    wait_until(lambda: front.status()["waiting"] >= 1, what="the joiner waits")
    real_tier.start_meta()
    front.await_back(2)
    await_roles(real_tier, front, roles)
    assert not joining.done()
    front.do("serve")
    front.do("admit", "all")
    assert joining.result(5)["result"] == 0
    assert joiner.rank() not in ranks
    assert joiner.get_into("key", size=SIZE) == "ok"
    assert joiner.put("joined", size=SIZE) == 0
    assert joiner.leave() == 0
    time.sleep(2.5)  # a zombie's exit would take the pool away
    assert full.get_into("key", size=SIZE) == "ok"
    assert full.put("still here", size=SIZE) == 0


def test_a_cut_keeps_keys_and_roles(real_tier: RealTier, endpoint: Callable[..., Endpoint]) -> None:
    front = endpoint()
    _, full, _, lookups = start_all(real_tier, front, threads=2)
    time.sleep(0.5)
    assert front.do("cut") == 5
    front.await_back(3)
    time.sleep(1.5)
    check_load(full, lookups)
    assert full.get_into("seed-1", size=SIZE) == "ok"


def test_a_closing_client_is_neither_reconnected_nor_waited_for(
    real_tier: RealTier, endpoint: Callable[..., Endpoint]
) -> None:
    """The MetaService drops its link in the middle of ``close``. A reconnect then blocks for 60 s now and then."""
    front = endpoint()
    real_tier.start_meta()
    real_tier.start_pool()
    client = real_tier.client()
    assert client.put("kept", size=SIZE) == 0
    for _ in range(2):
        assert front.status()["survivors"]["expected"] == 2
        client.close()
        status = front.status()
        assert status["survivors"] == {"expected": 1, "back": 1}
        (row,) = (row for row in status["clients"] if row["pid"] == client.unit.pid)
        assert (row["joined"], row["back"]) == (True, False), "the daemon sees it as disconnected"
        assert client.init() == 0
        wait_until(
            lambda: client.get_into("kept", size=SIZE) == "ok", what="it reads again", limit_seconds=10
        )
    assert "MetaClientCommon link broken" not in client.unit.output()
    assert "Traceback" not in (front.folder / "endpoint.log").read_text()


def test_the_endpoint_itself_may_be_killed(real_tier: RealTier, endpoint: Callable[..., Endpoint]) -> None:
    front = endpoint()
    real_tier.start_meta()
    real_tier.start_pool()
    full = real_tier.client()
    assert full.put("key", size=SIZE) == 0
    time.sleep(1.0)
    front.close()
    front.launch()
    front.await_back(2)
    wait_until(lambda: full.get_into("key", size=SIZE) == "ok", what="the key is there", limit_seconds=5.0)
    assert front.status()["admission"] == "survivors"


def test_a_pool_holder_that_hangs_and_is_killed(
    real_tier: RealTier, endpoint: Callable[..., Endpoint]
) -> None:
    """The MetaService asks pool holders, and waits 60 s for an answer: also for that of one that is gone."""
    front = endpoint()
    real_tier.start_meta()
    pool = real_tier.start_pool()
    real_tier.start_pool(device=1)
    full = real_tier.client()
    front.give_quick_misses(full)
    full.start_load("load", size=SIZE, threads=2, pause_seconds=0.002)
    time.sleep(1.0)
    pool.signal(signal.SIGSTOP)
    time.sleep(2.0)
    pool.kill()
    killed = time.monotonic()

    def gone() -> bool:
        with contextlib.suppress(MemcacheError):
            return len(real_tier.ask(MetaClient.cluster_status).roles()) == 2
        return False

    wait_until(gone, what="the MetaService has let go of it", limit_seconds=8.0)
    print(f"\nlet go of after {time.monotonic() - killed:.2f} s")
    time.sleep(1.0)
    load = full.stop_load(timeout_seconds=70.0)
    assert (load["stuck"], load.get("gets_wrong", 0)) == (0, 0)
    assert load["longest_seconds"] <= LONGEST_CALL_SECONDS
    assert full.put("after", size=SIZE) == 0
    assert full.get_into("after", size=SIZE) == "ok"
    assert front.status()["backend"]["deaths"] == 0


def test_counters_are_right(real_tier: RealTier, endpoint: Callable[..., Endpoint]) -> None:
    front = endpoint()
    real_tier.start_meta()
    pool = real_tier.start_pool()
    full, lookup = real_tier.client(), real_tier.client(init_bm=False)
    assert full.put_many(["a", "b", "c"], size=SIZE) == [0, 0, 0]
    assert full.put("a", size=SIZE) == 0  # there already: not a write
    assert full.get_into("a", size=SIZE) == "ok"
    assert full.get_into("none", size=SIZE) == "miss"
    assert lookup.exist_many(["a", "b", "x", "y", "z"]) == [1, 1, 0, 0, 0]
    assert lookup.exist("c") == 1
    status = front.status()
    rows = {row["kind"]: row for row in status["clients"]}
    assert {kind: row["pid"] for kind, row in rows.items()} == {
        "P": pool.pid,
        "F": full.unit.pid,
        "S": lookup.unit.pid,
    }
    assert full.exist("none") == 0
    rows = {row["kind"]: row for row in front.status()["clients"]}
    assert (rows["F"]["writes"], rows["F"]["reads"], rows["F"]["read_hits"]) == (3, 2, 1)
    assert (rows["F"]["lookups"], rows["F"]["lookup_hits"]) == (1, 0)
    assert (rows["S"]["writes"], rows["S"]["lookups"], rows["S"]["lookup_hits"]) == (0, 6, 3)
    assert (rows["P"]["writes"], rows["P"]["lookups"]) == (0, 0)
    totals = front.status()["totals"]
    assert (totals["lookups"], totals["synthetic_answers"]) == (7, 0)
    assert all(row["bytes_from_client"] > 0 for row in rows.values())
