"""What the guard makes of MemCache's calls that take long, raise or fail. The store's answers are given by the test."""

import pytest
from kvtierd_vllm.pool_guard import copies, memcache, report
from kvtierd_vllm.pool_guard.copies import DEFAULT_LEASE_SECONDS
from pool_guard_lab import deliver_lease, open_access
from pool_guard_stand_ins import Clock, read_report

KEYS = ["a", "b"]
TO_POOL, FROM_POOL = 0, 1
LONG_LEASE_MS = 300_000
IN_TIME, TOO_LONG = DEFAULT_LEASE_SECONDS - 0.1, DEFAULT_LEASE_SECONDS + 0.1


class Store:
    """Each copy takes ``seconds``, and then returns ``answer`` or raises it."""

    def __init__(self, clock):
        self.clock = clock
        self.seconds = 0.0
        self.answer = 0
        self.copies = 0
        self.published = []

    def _copy(self, *_):
        self.copies += 1
        self.clock.now += self.seconds
        if isinstance(self.answer, Exception):
            raise self.answer
        return self.answer

    batch_get_into_layers = batch_put_from_layers = batch_copy = batch_add_lease = _copy

    def batch_is_exist(self, keys):
        return [1] * len(keys)

    def batch_get_key_info(self, keys):
        return [None] * len(keys)

    def batch_alloc(self, keys, sizes, *_):
        return [4096] * len(keys)

    def batch_write_finish(self, keys, codes):
        self.published += [key for key, code in zip(keys, codes, strict=True) if code == 0]
        return [0] * len(keys)


@pytest.fixture
def access(monkeypatch, tmp_path):
    monkeypatch.setattr(report, "path", tmp_path / "report")
    monkeypatch.setattr(memcache, "time", Clock())
    monkeypatch.setattr(copies, "time", memcache.time)
    report.create()
    return memcache.PoolAccess()


@pytest.fixture
def store(access):
    return access.guard_class(Store)(memcache.time)


@pytest.fixture
def supervisor(access):
    return open_access(access)


def copy_layer(store, direction, answer=0):
    store.answer = answer
    return store.batch_copy([4096], [8192], [128], direction)


def lease(store, codes=(0, 0), keys=KEYS):
    store.answer = list(codes)
    return store.batch_add_lease(keys, LONG_LEASE_MS)


def test_the_pool_is_closed_until_a_half_opens_it(access, store):
    store.answer = [0, 0]
    assert store.batch_is_exist(KEYS) == [0, 0]
    assert store.batch_put_from_layers(KEYS) == [0, 0]
    assert store.batch_alloc(KEYS, [128, 128]) == [0, 0]
    assert store.copies == 0

    open_access(access)
    assert store.batch_is_exist(KEYS) == [1, 1]
    store.batch_put_from_layers(KEYS)
    assert store.copies == 1


def test_a_lookup_that_fails_is_a_miss(access):
    class Unconnected(Store):
        def batch_is_exist(self, keys):
            return [-3014] * len(keys)

        def batch_get_key_info(self, keys):
            return []

    open_access(access)
    store = access.guard_class(Unconnected)(memcache.time)

    assert store.batch_is_exist(KEYS) == [0, 0]
    assert [place.size() for place in store.batch_get_key_info(KEYS)] == [0, 0]


def test_a_save_that_the_worker_forbids_is_dropped_and_looks_done(store, supervisor):
    supervisor.allows_saves = False
    assert store.batch_put_from_layers(KEYS) == [0, 0]
    assert store.copies == 0


@pytest.mark.parametrize(
    ("answer", "seconds", "failures"),
    [([0, 0], IN_TIME, 0), ([0, 0], TOO_LONG, 1), ([0, -1], 0, 1), ([0], 0, 1), ([], 0, 1), (None, 0, 1)],
)
def test_a_load_has_arrived_only_with_a_success_for_each_key_in_time(
    store, supervisor, answer, seconds, failures
):
    store.answer, store.seconds = answer, seconds
    assert store.batch_get_into_layers(KEYS) == answer
    assert supervisor.failed_loads == failures


def test_a_load_that_raises_has_failed(store, supervisor):
    store.answer = RuntimeError("the copy")
    with pytest.raises(RuntimeError, match="the copy"):
        store.batch_get_into_layers(KEYS)
    assert supervisor.failed_loads == 1


@pytest.mark.usefixtures("supervisor")
@pytest.mark.parametrize(
    ("answer", "seconds", "late_saves"),
    [
        ([0, 0], IN_TIME, 0),
        ([0, 0], TOO_LONG, 1),
        ([-1, -1], TOO_LONG, 1),
    ],
)
def test_a_save_is_late_if_it_may_have_copied_after_its_lease(store, answer, seconds, late_saves):
    store.answer, store.seconds = answer, seconds
    assert store.batch_put_from_layers(KEYS) == answer
    assert read_report()["late_saves"] == late_saves


@pytest.mark.parametrize(
    ("seconds_since_lease", "seconds", "answer", "failures"),
    [(200, IN_TIME, 0, 0), (0, 0, -1, 1), (0, TOO_LONG, 0, 1), (299, 2, 0, 1)],
)
def test_a_layer_has_arrived_only_within_its_lease(
    store, supervisor, seconds_since_lease, seconds, answer, failures
):
    lease(store)
    store.clock.now += seconds_since_lease
    store.seconds = seconds
    assert copy_layer(store, FROM_POOL, answer) == 0  # any other code would end some engines
    assert supervisor.failed_loads == failures


@pytest.mark.parametrize(("second_try", "failures"), [(0, 0), (-1, 1)])
def test_a_layerwise_load_fails_if_a_key_gets_no_lease_in_the_end(
    access, store, supervisor, second_try, failures
):
    with access.preparing_loads():
        lease(store, [0, -1])
        lease(store, [second_try], keys=KEYS[1:])
    assert supervisor.failed_loads == failures


def test_a_key_that_is_gone_is_hidden_from_a_load_which_then_copies_nothing(access, store, supervisor):
    assert store.batch_get_key_info(["a"])[0].size() == 0  # a lookup
    with access.preparing_loads():
        (place,) = store.batch_get_key_info(["a"])
        assert place.size() > 0
        assert lease(store, [-1], keys=["a"]) == [0]
    assert supervisor.failed_loads == 1
    store.copies = 0
    copy_layer(store, FROM_POOL)
    assert store.copies == 0

    access.begin_step(None)
    with access.preparing_loads():
        lease(store)
    store.copies = 0
    copy_layer(store, FROM_POOL)
    assert store.copies == 1


@pytest.mark.parametrize("earlier", ["a key was gone", "the worker's own lease has ended"])
def test_an_earlier_step_costs_no_load_that_the_scheduler_has_leased(access, store, supervisor, earlier):
    with access.preparing_loads():
        lease(store, [0, -1] if earlier == "a key was gone" else [0, 0])
    store.clock.now += 301
    supervisor.failed_loads = store.copies = 0

    access.begin_step(store.clock.time() + 300)
    copy_layer(store, FROM_POOL)
    assert (store.copies, supervisor.failed_loads) == (1, 0)


@pytest.mark.parametrize("leases_more_keys", [False, True])
@pytest.mark.parametrize(("seconds_left", "failures"), [(3, 0), (1, 1), (-1, 1)])
def test_a_load_is_not_trusted_after_the_schedulers_lease(
    access, store, supervisor, leases_more_keys, seconds_left, failures
):
    access.begin_step(store.clock.time() + seconds_left)
    if leases_more_keys:
        lease(store)
    store.seconds = 2
    copy_layer(store, FROM_POOL)
    assert supervisor.failed_loads == failures


def test_a_load_without_a_known_lease_fails(access, store, supervisor):
    access.begin_step(None)
    copy_layer(store, FROM_POOL)
    assert (store.copies, supervisor.failed_loads) == (0, 1)


@pytest.mark.usefixtures("supervisor")
@pytest.mark.parametrize(("is_same_step", "published"), [(True, []), (False, ["b"])])
def test_a_steps_layerwise_saves_end_with_its_first_lease(access, store, is_same_step, published):
    store.batch_alloc(["a"], [128], 1, LONG_LEASE_MS)
    store.clock.now += 301
    if not is_same_step:
        access.begin_step(None)
    store.batch_alloc(["b"], [128], 1, LONG_LEASE_MS)
    copy_layer(store, TO_POOL)
    store.batch_write_finish(["b"], [0])
    assert store.published == published


@pytest.mark.parametrize("fault", [None, "fails", "is dropped", "comes after the lease"])
def test_a_layerwise_save_is_published_only_if_every_layer_has_arrived(store, supervisor, fault):
    store.batch_alloc(KEYS, [128, 128], 1, LONG_LEASE_MS)
    copy_layer(store, TO_POOL)
    supervisor.allows_saves = fault != "is dropped"
    store.clock.now += 301 if fault == "comes after the lease" else 200
    assert copy_layer(store, TO_POOL, -1 if fault == "fails" else 0) == 0
    assert store.copies == (2 if fault in {None, "fails"} else 1)
    supervisor.allows_saves = True
    copy_layer(store, TO_POOL)

    assert store.batch_write_finish(KEYS, [0, 0]) == [0, 0]
    assert store.published == ([] if fault else KEYS)
    assert read_report()["late_saves"] == 0


def test_a_layerwise_save_is_not_published_once_its_step_is_spoilt(store, supervisor):
    store.batch_alloc(KEYS, [128, 128])
    copy_layer(store, TO_POOL)
    supervisor.allows_saves = False
    store.batch_write_finish(KEYS, [0, 0])
    assert store.published == []


@pytest.mark.usefixtures("supervisor")
def test_a_failed_layer_costs_no_later_save(store):
    store.batch_alloc(["a"], [128])
    copy_layer(store, TO_POOL, -1)
    store.batch_alloc(["b"], [128])
    copy_layer(store, TO_POOL)
    store.batch_write_finish(KEYS, [0, 0])
    assert store.published == ["b"]


@pytest.mark.usefixtures("supervisor")
def test_a_layer_whose_copy_ends_after_the_lease_is_a_late_save(store):
    store.batch_alloc(KEYS, [128, 128], 1, LONG_LEASE_MS)
    store.clock.now += 299
    store.seconds = 2
    copy_layer(store, TO_POOL)
    assert read_report()["late_saves"] == 1


@pytest.mark.usefixtures("supervisor")
def test_no_layer_is_begun_that_would_end_after_the_lease(access, store):
    store.batch_alloc(KEYS, [128, 128])
    store.seconds = 3
    for _ in range(4):
        copy_layer(store, TO_POOL)
    store.batch_write_finish(KEYS, [0, 0])
    assert (store.copies, store.published, read_report()["late_saves"]) == (2, [], 0)

    access.begin_step(None)
    store.batch_alloc(KEYS, [128, 128])
    copy_layer(store, TO_POOL)
    store.batch_write_finish(KEYS, [0, 0])
    assert store.published == KEYS


@pytest.mark.parametrize(("are_leases_lost_meanwhile", "late"), [(False, 0), (True, 1)])
def test_a_long_layer_is_late_only_if_its_own_lease_may_be_lost(
    store, supervisor, are_leases_lost_meanwhile, late
):
    for direction in (FROM_POOL, TO_POOL):
        store.seconds = 0
        lease(store)
        store.batch_alloc(KEYS, [128, 128], 1, LONG_LEASE_MS)
        deliver_lease(10, since_unix_seconds=store.clock.time() + (5 if are_leases_lost_meanwhile else -5))
        store.seconds = 20
        copy_layer(store, direction)
    assert (supervisor.failed_loads, read_report()["late_saves"]) == (late, late)


@pytest.mark.usefixtures("supervisor")
@pytest.mark.parametrize(("lease_seconds", "published"), [(10, []), (30, KEYS)])
def test_a_layerwise_save_that_asks_for_no_lease_has_the_pools(store, lease_seconds, published):
    deliver_lease(lease_seconds)
    store.batch_alloc(KEYS, [128, 128])
    store.clock.now += 20
    copy_layer(store, TO_POOL)
    store.batch_write_finish(KEYS, [0, 0])
    assert store.published == published
