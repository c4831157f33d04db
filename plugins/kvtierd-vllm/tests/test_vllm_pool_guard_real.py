"""The guard reads the real MemCache's answers rightly. A client without the guard sees what is in the pool."""

import contextlib
import os
import time
import uuid
from pathlib import Path

import pytest
from kvtierd_vllm.pool_guard import identity, report
from kvtierd_vllm.pool_guard.copies import DEFAULT_LEASE_SECONDS
from pool_guard_lab import deliver_identity, deliver_lease

from kvtierd.emulator.build import ensure_driver
from kvtierd.node.planning.inputs import emulator_cache_directory
from tests.support.delays import is_waiting, set_delays
from tests.support.real_tier import DEVICE_MEMORY_START, RealTier
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.slow]

SIZE = 4096
OUTSIDE_THE_POOL = 1 << 50  # as an offset
LEASE_SECONDS = 2.0
KEY_GONE = -3102
HERE = Path(__file__).parent


@pytest.fixture(scope="module")
def tier(tmp_path_factory):
    tier = RealTier(tmp_path_factory.mktemp("guard") / "tier", ensure_driver(emulator_cache_directory()))
    with contextlib.closing(tier):
        tier.start_meta(conf={"ock.mmc.meta.lease_ttl_ms": f"{LEASE_SECONDS * 1000:.0f}"})
        tier.start_pool()
        # So each key is a call of the driver, and a delay of those makes a slow link.
        tier.local_keys = {"ock.mmc.client.aggregate.num": "1", "ock.mmc.client.write_thread_pool.size": "1"}
        tier.local_keys["ock.mmc.client.read_thread_pool.size"] = "1"
        yield tier


@pytest.fixture(scope="module")
def clients(tier):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", os.pathsep.join(map(str, (HERE, HERE.parent / "src", HERE.parents[2]))))
        guarded = tier.client(program=["-m", "pool_guard_client"])
    both = tier.client(), guarded
    for client in both:
        assert client.register_device_memory(address=DEVICE_MEMORY_START, size=1 << 21) == 0
    return both


@pytest.fixture
def plain(clients):
    return clients[0]


@pytest.fixture
def guarded(clients, tmp_path, monkeypatch):
    monkeypatch.setattr(report, "path", tmp_path / "report")  # kvtierd delivers beside it
    monkeypatch.setattr(identity, "path", identity.path)
    deliver_identity("", "")
    clients[1].reset(report_file=str(tmp_path / "report"), is_open=True)
    return clients[1]


@pytest.fixture
def key():
    return uuid.uuid4().hex


@pytest.mark.parametrize("is_open", [False, True])
def test_only_an_opened_store_finds_and_saves(plain, guarded, key, tmp_path, is_open):
    guarded.reset(report_file=str(tmp_path / "report"), is_open=is_open)
    assert plain.put(key, size=SIZE) == 0
    assert guarded.exist(key) == is_open
    assert guarded.exist_many([key]) == [is_open]
    assert guarded.readable_many([key]) == [is_open]

    assert guarded.put(f"{key}-one", size=SIZE) == 0
    assert guarded.put_many([f"{key}-many"], size=SIZE) == [0]
    assert plain.exist_many([f"{key}-one", f"{key}-many"]) == [is_open] * 2
    assert guarded.begin_layerwise_save(keys=[f"{key}-layers"], size=SIZE) == [is_open]


def test_without_the_identity_nothing_is_found_loaded_or_saved(plain, guarded, key):
    deliver_identity(provisional="samples", whole=None)
    assert plain.put(key, size=SIZE) == 0
    assert guarded.exist_many([key]) == guarded.readable_many([key]) == [False]
    assert guarded.get_many([key], size=SIZE) == ["miss"]
    assert guarded.failed_loads() == 1

    guarded.put(f"{key}-new", size=SIZE)
    assert plain.exist_many([f"{key}-new", f"identity-unknown@{key}-new"]) == [False] * 2
    assert guarded.begin_layerwise_save(keys=[f"{key}-layers"], size=SIZE) == [False]


@pytest.mark.parametrize(("start", "in_pool"), [("samples", "whole"), ("Qwen3", "whole@Qwen3")])
def test_every_call_has_the_identity_in_its_keys(plain, guarded, key, start, in_pool):
    deliver_identity(provisional="samples", whole="whole")
    guarded.put(f"{start}@{key}", size=SIZE)
    save_layers(guarded, f"{start}@{key}-layers")

    for name in (key, f"{key}-layers"):
        assert plain.exist_many([f"{start}@{name}", f"{in_pool}@{name}"]) == [False, True]
        assert guarded.exist_many([f"{start}@{name}"]) == [True]
        assert guarded.get_many([f"{start}@{name}"], size=SIZE) == ["ok"]
        assert guarded.load_layerwise(f"{start}@{name}", size=SIZE)
    assert guarded.failed_loads() == 0


@pytest.mark.parametrize("later", [None, "other"])
def test_an_identity_that_is_withdrawn_allows_only_loads(guarded, key, later):
    deliver_identity(provisional="samples", whole="whole")
    guarded.put(key, size=SIZE)
    deliver_identity(provisional="samples", whole=later)
    guarded.put(f"{key}-later", size=SIZE)
    assert guarded.exist_many([key, f"{key}-later"]) == [True, False]
    assert guarded.get_many([key], size=SIZE) == ["ok"]


def test_a_load_fails_if_one_of_its_keys_is_gone(plain, guarded, key):
    keys = [key, f"{key}-2"]
    plain.put_many(keys, size=SIZE)
    assert guarded.get_many(keys, size=SIZE) == ["ok", "ok"]
    assert guarded.get_into(key, size=SIZE) == "ok"
    assert guarded.failed_loads() == 0

    assert plain.remove(keys[1]) == 0
    assert guarded.get_many(keys, size=SIZE) == ["ok", "miss"]
    assert guarded.failed_loads() == 1


def save_layers(guarded, key, second_layer="arrives"):
    assert guarded.begin_layerwise_save(keys=[key], size=SIZE) == [True]
    for layer in range(4):
        fate = second_layer if layer == 1 else "arrives"
        guarded.allow_saves(allowed=fate != "is dropped")
        offset = OUTSIDE_THE_POOL if fate == "fails" else 0
        assert guarded.save_layer(key, size=SIZE, layer=layer, layers=4, offset=offset) == 0
    assert guarded.publish(key) == [0]


def test_a_whole_layerwise_save_is_published(plain, guarded, key):
    save_layers(guarded, key)
    assert plain.get_into(key, size=SIZE) == "ok"


@pytest.mark.parametrize("fate", ["fails", "is dropped"])
def test_a_layerwise_save_that_lacks_a_layer_cannot_be_read(plain, guarded, key, fate):
    save_layers(guarded, key, second_layer=fate)
    assert plain.readable_many([key]) == [False]
    assert plain.get_into(key, size=SIZE) == "miss"


def test_without_the_guard_memcache_publishes_a_save_that_lacks_a_layer(plain, key):
    plain.begin_layerwise_save(keys=[key], size=SIZE)
    assert plain.end_layerwise_save(keys=[key], size=SIZE // 4) == [0, 0]
    assert plain.get_into(key, size=SIZE) == "wrong"


def test_a_layerwise_load_fails_with_its_copy_or_its_key(plain, guarded, key):
    save_layers(guarded, key)
    assert guarded.load_layerwise(key, size=SIZE)
    assert guarded.failed_loads() == 0
    assert not guarded.load_layerwise(key, size=SIZE, offset=OUTSIDE_THE_POOL)
    assert guarded.failed_loads() == 1
    assert not guarded.load_layerwise(f"{key}-gone", size=SIZE)
    assert guarded.failed_loads() > 1


def test_a_copy_that_succeeds_after_its_lease_is_a_late_save_or_a_failed_load(guarded, key):
    guarded.put_many([key], size=SIZE)
    assert guarded.late_saves() == 0
    guarded.set_seconds_a_call(seconds=DEFAULT_LEASE_SECONDS + 1)
    assert guarded.put_many([f"{key}-late"], size=SIZE) == [0]
    assert guarded.get_many([key], size=SIZE) == ["ok"]
    assert (guarded.late_saves(), guarded.failed_loads()) == (1, 1)


@pytest.mark.parametrize("way", ["synchronous", "asynchronous", "layer-wise"])
@pytest.mark.parametrize("admits_zeroing", [True, False])
def test_a_load_is_right_only_if_it_waits_for_the_zeroing_of_its_block(
    plain, guarded, key, way, admits_zeroing
):
    plain.put_many([key], size=SIZE)
    assert guarded.load_in_step(key, size=SIZE, way=way, admits_zeroing=admits_zeroing) == admits_zeroing
    assert guarded.failed_loads() == 0  # so nothing else would notice


@pytest.fixture
def timed(guarded, tmp_path):
    """The guarded client, with the real clock and the MetaService's lease."""
    guarded.reset(report_file=str(tmp_path / "report"), is_open=True, has_real_clock=True)
    deliver_lease(seconds=LEASE_SECONDS)
    return guarded


@contextlib.contextmanager
def slow_copies(tier, client, seconds):
    set_delays(tier.root, copy_seconds=seconds, pid=client.unit.process.pid)
    try:
        yield
    finally:
        set_delays(tier.root, copy_seconds=0, pid=client.unit.process.pid)


def test_a_long_prompt_on_a_slow_link_outlasts_its_lease_only_without_the_guard(tier, plain, timed, key):
    keys = [f"{key}-{number}" for number in range(40)]
    with slow_copies(tier, timed, LEASE_SECONDS / 30):
        assert timed.save_many(keys, size=SIZE, layers=1) == [0] * 40
        assert timed.load_many(keys, size=SIZE, layers=1) == ["ok"] * 40
    assert (timed.late_saves(), timed.failed_loads()) == (0, 0)

    with slow_copies(tier, plain, LEASE_SECONDS / 30):
        assert "miss" in plain.load_many(keys, size=SIZE, layers=1)  # MemCache itself gives it up


def stall_save(tier, client, key, meanwhile):
    """Returns the code of a save whose copy begins only after its lease."""
    with slow_copies(tier, client, 60):
        save = client.submit("save_many", keys=[key], size=SIZE)
        wait_until(lambda: is_waiting(tier.root, "copy", client.unit.process.pid), what="the copy begins")
        time.sleep(LEASE_SECONDS + 0.2)  # real time: the MetaService counts the lease
        meanwhile()
    (code,) = save.result(30)["result"]
    return code


def test_a_save_that_overwrites_another_block_fails_as_one_to_a_lost_provider_does(tier, plain, timed, key):
    others = [f"{key}-{number}" for number in range(32)]

    def give_memory_away():
        assert plain.remove(key) == 0
        wait_until(lambda: plain.put_many(others, size=SIZE) == [0] * 32, what="other blocks are saved")

    assert stall_save(tier, timed, key, give_memory_away) == KEY_GONE
    assert "wrong" in plain.get_many(others, size=SIZE)
    assert (timed.late_saves(), timed.timed_out_saves()) == (1, 1)
