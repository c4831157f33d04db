"""Faults and planned actions while a load or a layer-wise save is under way, with the real MetaService and clients.

The clients make the calls of vLLM Ascend's connector, which ends its engine for any error of a layer-wise save.
"""

import concurrent.futures
import random
import signal
import threading
import time

import pytest
from kvtierd_vllm.pool_faults import RECONNECT_KEYS

from kvtierd.endpoint.relay.pump import RECONNECT_SECONDS
from kvtierd.memcache.rest import MetaClient
from tests.e2e.real_endpoint import SIZE
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real]
# Between a client's calls. Without pauses, a stop of the endpoint is sure to meet a call.
PAUSES_SECONDS = {"MetaService": (0.03, 0.09), "endpoint": (0.0, 0.002)}


@pytest.fixture
def front(real_tier, endpoint):
    return endpoint()


@pytest.fixture
def meta(real_tier, front):
    unit = real_tier.start_meta()
    real_tier.start_pool()
    return unit


def test_a_quiesce_lets_loads_and_saves_end_and_no_new_ones_begin(real_tier, front, meta):
    worker, scheduler = real_tier.client(), real_tier.client(init_bm=False)
    assert worker.put_many(["a", "b"], size=SIZE) == [0, 0]
    assert worker.call("begin_layerwise_save", keys=["open"], size=SIZE) == [True]
    assert scheduler.readable_many(["a", "b"]) == [True, True]
    with concurrent.futures.ThreadPoolExecutor(1) as threads:
        quiet = threads.submit(front.do, "quiesce", 15.0)
        wait_until(lambda: scheduler.readable_many(["a"]) == [False], what="lookups miss", limit_seconds=5)
        assert worker.exist_many(["a"]) == [0]
        assert worker.call("begin_layerwise_save", keys=["late"], size=SIZE) == [False]
        assert worker.get_many(["a"], size=SIZE) == ["ok"]
        assert worker.readable_many(["b"]) == [True]
        assert worker.lease_many(["b"]) == [0]
        assert worker.call("end_layerwise_save", keys=["open"], size=SIZE) == [0, 0]
        assert not concurrent.futures.wait([quiet], 3.0).done, "the load still has its lease"
        assert worker.release_many(["b"]) == 0
        quiet.result(5)
    front.do("serve")
    assert worker.get_many(["open"], size=SIZE) == ["ok"]


def test_a_quiesce_stops_an_engine_with_one_rank_between_two_loads(real_tier, front, meta):
    """Its scheduler's lookup is the same call as the one that begins a load, from the same process."""
    engine = real_tier.client()
    assert engine.put_many(["a"], size=SIZE) == [0]

    def lookup_misses():
        if engine.readable_many(["a"]) == [False]:
            return True
        load = engine.readable_many(["a"]), engine.lease_many(["a"]), engine.readable_many(["a"])
        assert (*load, engine.release_many(["a"])) == ([True], [0], [True], 0)
        return False

    assert not lookup_misses()
    with concurrent.futures.ThreadPoolExecutor(1) as threads:
        quiet = threads.submit(front.do, "quiesce", 60.0)
        wait_until(lookup_misses, what="lookups miss before the drain's deadline", limit_seconds=20)
        quiet.result(20)


def test_lookups_miss_until_the_last_drain_has_ended(real_tier, front, meta):
    worker = real_tier.client()
    assert worker.put_many(["a"], size=SIZE) == [0]
    front.do("begin_drain", "first", 60.0)
    front.do("begin_drain", "second", 60.0)
    front.do("wait_drained")
    front.do("end_drain", "first")
    assert (worker.exist_many(["a"]), worker.get_many(["a"], size=SIZE)) == ([0], ["ok"])
    front.do("end_drain", "second")
    assert worker.exist_many(["a"]) == [1]


@pytest.mark.cluster
def test_a_load_outlasts_a_stall_unless_its_engine_recomputes(real_tier, front, meta):
    unknown = real_tier.client()
    recomputing = real_tier.client()
    front.give_quick_misses(recomputing)
    assert unknown.put_many(["a"], size=SIZE) == [0]
    meta.signal(signal.SIGSTOP)
    loads = [unknown.submit("get_many", keys=["a"], size=SIZE)]
    assert recomputing.get_many(["a"], size=SIZE) == ["miss"]
    wait_until(
        lambda: not front.status()["backend"]["reachable"], what="the stall is noticed", limit_seconds=8
    )
    loads.append(unknown.submit("get_many", keys=["a"], size=SIZE))
    assert unknown.exist_many(["a"]) == [0]
    assert front.status()["waiting_loads"] == 1
    meta.signal(signal.SIGCONT)
    assert [load.result(15)["result"] for load in loads] == [["ok"], ["ok"]]


@pytest.mark.cluster
def test_a_load_outlasts_a_planned_restart(real_tier, front, meta):
    worker = real_tier.client()
    assert worker.put_many(["a"], size=SIZE) == [0]
    front.do("quiesce", 15.0)
    load = worker.submit("get_many", keys=["a"], size=SIZE)
    meta.kill()
    real_tier.start_meta()
    front.await_back(2)
    wait_until(lambda: "a" in real_tier.ask(MetaClient.keys), what="the holder has registered")
    front.do("serve")
    assert load.result(15)["result"] == ["ok"]


def test_a_save_that_a_purge_has_overtaken_ends_as_a_miss(real_tier, front, meta):
    worker = real_tier.client()
    assert worker.call("begin_layerwise_save", keys=["open"], size=SIZE) == [True]
    assert real_tier.purge().wait(15) == 0
    assert worker.call("end_layerwise_save", keys=["open"], size=SIZE) == [0, 0]
    assert worker.get_many(["open"], size=SIZE) == ["miss"]


def test_the_next_metaservice_waits_for_a_save_that_outlives_its_own(real_tier, front, meta):
    """The end of the save would fail while its client has no link."""
    worker = real_tier.client()
    assert worker.call("begin_layerwise_save", keys=["open"], size=SIZE) == [True]
    meta.kill()
    real_tier.start_meta()
    front.await_back(1)
    time.sleep(3.0)  # longer than a survivor takes
    assert front.status()["survivors"] == {"expected": 2, "back": 1}
    assert worker.call("end_layerwise_save", keys=["open"], size=SIZE) == [0, 0]
    front.await_back(2, 5.0)


def test_a_cut_leaves_a_provider_the_time_to_reconnect(real_tier, front):
    """A client that is back first must not release the provider's memory: its blocks still hit."""
    real_tier.start_meta()
    holder, worker = real_tier.start_pool(), real_tier.client()
    assert worker.put_many(["a"], size=SIZE) == [0]
    time.sleep(RECONNECT_SECONDS)  # the wait after the MetaService's start is over
    holder.signal(signal.SIGSTOP)
    front.do("cut")
    wait_until(
        lambda: "Reconnect to server successful" in worker.unit.output(),
        what="the client is back",
        limit_seconds=10,
    )
    time.sleep(0.4)
    assert "REMWLST" not in worker.unit.output()
    holder.signal(signal.SIGCONT)
    wait_until(lambda: worker.get_many(["a"], size=SIZE) == ["ok"], what="it hits again", limit_seconds=20)


def test_a_killed_endpoint_leaves_no_caller_waiting(real_tier, endpoint):
    """The client's own timeout is 60 s. One without a rank sends nothing when it reconnects."""
    front = endpoint(silence_seconds=30.0)
    meta = real_tier.start_meta()
    real_tier.start_pool()
    clients = [real_tier.client(), real_tier.client(init_bm=False)]
    assert [client.exist_many(["a"]) for client in clients] == [[0], [0]]
    time.sleep(1.0)  # the endpoint has saved its clients
    meta.signal(signal.SIGSTOP)
    calls = [client.submit("exist_many", keys=["a"]) for client in clients]
    wait_until(lambda: front.status()["totals"]["lookups"] == 4, what="both are in flight", limit_seconds=5)
    front.close()
    meta.signal(signal.SIGCONT)
    front.launch()
    assert [1 in call.result(15)["result"] for call in calls] == [False, False]


def test_a_layerwise_engine_gets_no_error_while_the_endpoint_restarts(real_tier, front, meta):
    real_tier.local_keys = dict(RECONNECT_KEYS)
    worker = real_tier.client()
    front.process.terminate()
    assert front.process.wait(15) == 0
    call = worker.submit("exist_many", keys=["a"])
    front.launch()
    assert call.result(15)["result"] == [0]


@pytest.mark.parametrize("restarted", ["MetaService", "endpoint"])
def test_a_layerwise_lookup_is_not_lost_in_a_planned_restart(real_tier, front, meta, restarted):
    """A lost call is woken with an error, and so was one that MemCache repeats 200 ms after a closed connection."""
    real_tier.local_keys = dict(RECONNECT_KEYS)
    workers = [real_tier.client(), real_tier.client(), real_tier.client(init_bm=False)]
    done = threading.Event()

    def malformed_answers(worker):
        pauses, malformed = random.Random(workers.index(worker)), []
        while not done.wait(pauses.uniform(*PAUSES_SECONDS[restarted])):
            answers = worker.readable_many(["a", "b"]), worker.exist_many(["a", "b"])
            if answers != ([False, False], [0, 0]):
                malformed.append(answers)
        return malformed

    with concurrent.futures.ThreadPoolExecutor(len(workers)) as threads:
        results = [threads.submit(malformed_answers, worker) for worker in workers]
        try:
            for _ in range(4):
                time.sleep(0.7)  # the wake-ups are due, and every client has called
                if restarted == "endpoint":
                    front.process.terminate()
                    assert front.process.wait(20) == 0
                    front.launch()
                else:
                    front.do("quiesce", 5.0)
                    meta.kill()
                    meta = real_tier.start_meta()
                front.await_back(4 if restarted == "endpoint" else 3)
                front.do("serve")
            time.sleep(0.7)
        finally:
            done.set()
        assert [result.result(15) for result in results] == [[], [], []]
