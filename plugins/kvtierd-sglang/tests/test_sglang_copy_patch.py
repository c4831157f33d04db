"""Who gets the copy patch, and what it does once it is loaded. tests/engines/test_late_copies.py runs it in SGLang."""

import json
import subprocess
import sys

import pytest
from kvtierd_sglang.driver import SglangDriver
from kvtierd_sglang.patch_plan import COPY_PATCH
from sglang_contexts import context

from kvtierd.node.host_setup import sync_files
from kvtierd.plan.pool.lease import LEASE_FILE_NAME, LeaseTerms

DRIVER = SglangDriver()
MEMCACHE = """
import time

class DistributedObjectStore:
    def batch_get_into(self, keys, buffers, sizes):
        time.sleep(0.02)
        return [0] * len(keys)

    batch_put_from = batch_get_into
"""
LOAD_AND_SAVE = """
import importlib.metadata
for point in importlib.metadata.entry_points(group="sglang.srt.plugins", name="kvtierd_copy_patch"):
    point.load()()
from memcache_hybrid import DistributedObjectStore
store = DistributedObjectStore()
print([store.batch_get_into(["a"], [1], [8]), store.batch_put_from(["a"], [1], [8])])
"""


@pytest.mark.parametrize(("lease_seconds", "load_code", "late"), [(600, 0, 0), (0.01, -1, 1)])
def test_a_late_load_fails_and_a_late_save_is_reported(tmp_path, lease_seconds, load_code, late):
    launch = DRIVER.launch(context(work_dir=str(tmp_path)))
    sync_files(launch.files)
    (tmp_path / "memcache_hybrid.py").write_text(MEMCACHE)
    (tmp_path / LEASE_FILE_NAME).write_text(LeaseTerms(lease_seconds, 0.0, 10.0).format())

    # Without site, kvtierd cannot be imported.
    done = subprocess.run(
        [sys.executable, "-S", "-c", LOAD_AND_SAVE],
        env=launch.env,
        cwd=tmp_path,
        capture_output=True,
        check=True,
    )

    assert json.loads(done.stdout) == [[load_code], [0]]
    report = json.loads((tmp_path / COPY_PATCH.marker_name).read_text())
    assert (report["in_effect"], report["failed_loads"], report["late_saves"]) == (True, late, late)


def test_an_engine_with_the_pool_gets_the_patch_or_a_note():
    assert COPY_PATCH in DRIVER.launch(context()).patches
    assert COPY_PATCH not in DRIVER.launch(context(args={"l3": "off"})).patches

    unpatched = DRIVER.launch(context(allows_patches=False))
    assert unpatched.patches == ()
    assert any(COPY_PATCH.harm in note.message for note in unpatched.notes)
