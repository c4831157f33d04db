"""Fixtures for all unit tests."""

import asyncio
import gc
from pathlib import Path

import pytest
import structlog
from hypothesis import HealthCheck, settings

from kvtierd.host import weight_hashes, weight_samples
from kvtierd.host.weight_readers import WeightFile
from tests.support.virtual_time import virtual_clocks
from tests.unit import any_machine, caches

GC_THRESHOLD_OBJECTS = 50_000

# The same examples in every run, however slow the machine is. --hypothesis-profile default tries new ones.
settings.register_profile(
    "seeded", derandomize=True, deadline=None, suppress_health_check=[HealthCheck.too_slow]
)
settings.load_profile("seeded")
# By default structlog draws a traceback with rich, and all its local variables, which takes a second.
structlog.get_config()["processors"][-1].exception_formatter = structlog.dev.plain_traceback


def pytest_configure():
    gc.set_threshold(GC_THRESHOLD_OBJECTS)  # at Python's default, a third of collecting the tests is the GC


def pytest_collection_finish():
    gc.freeze()  # otherwise each full garbage collection walks through all modules and thousands of tests


@pytest.fixture(scope="module", autouse=True)
def on_any_machine():
    with pytest.MonkeyPatch.context() as patch:
        any_machine.fix_inventory(patch)
        any_machine.lengthen_deadlines(patch)
        caches.cache_installation(patch)
        patch.setattr(gc, "unfreeze", lambda: None)  # the end of a load run would undo the freeze above
        yield


@pytest.fixture
async def virtual_time():
    """Runs an async test in virtual time. Not for tests with real processes or sockets."""
    with virtual_clocks(asyncio.get_running_loop()):
        yield


@pytest.fixture(scope="module")
def short_keys():
    """Has the certificate authority make keys of 2048 bits, which takes a quarter of the time."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("kvtierd.cluster.certificates.authority.KEY_BITS", 2048)
        yield


@pytest.fixture
def quick_keys(short_keys):
    """Has the certificate authority reuse the short keys of earlier tests. Fixtures of a wider scope get new keys."""
    with pytest.MonkeyPatch.context() as patch:
        caches.reuse_rsa_keys(patch)
        yield


@pytest.fixture
def weights_read_in_process(monkeypatch):
    """Reads weights without starting the readers' programs each time. node/test_identities.py starts them."""

    def describe(path):
        files = weight_samples.model_files(Path(path))
        return {name: WeightFile(*weight_samples.describe_file(file, {})) for name, file in files.items()}

    async def sample(files, _cache, user):
        assert user is None, "only the reader's program can read as another user"
        for path in files:
            files[path] = await asyncio.to_thread(describe, path)

    async def hash_whole(files, _user, note_progress):
        for index, file in enumerate(files):
            assert file.size_bytes <= weight_hashes.PIECE_BYTES
            digest = await asyncio.to_thread(weight_hashes.hash_piece, file.real_path, file.stamp, 0)
            note_progress(index, file.size_bytes, digest.hex())

    monkeypatch.setattr("kvtierd.node.stores.identities.sample_weights", sample)
    monkeypatch.setattr("kvtierd.node.weight_hasher.hash_weights", hash_whole)
