"""On an engine's PYTHONPATH, lets a test hold the engine just before a call of MemCache, to place a fault there.

The test creates ``$LAB_PAUSES/METHOD``. The next call of that method renames the file to ``paused`` and waits until
the test has removed it. Calls and their results are not changed.
"""

import importlib.machinery
import os
import sys
import time

PAUSES = os.environ.get("LAB_PAUSES")
LONGEST_PAUSE_SECONDS = 60


def pause_if_asked(method):
    try:
        os.rename(f"{PAUSES}/{method}", f"{PAUSES}/paused")
    except FileNotFoundError:
        return
    deadline = time.monotonic() + LONGEST_PAUSE_SECONDS
    while os.path.exists(f"{PAUSES}/paused") and time.monotonic() < deadline:
        time.sleep(0.01)


def pausing(store_class):
    class PausingStore(store_class):
        def __getattribute__(self, name):
            pause_if_asked(name)
            return super().__getattribute__(name)

    return PausingStore


class Finder:
    """Puts the pausing store into memcache_hybrid when the engine imports it."""

    def find_spec(self, name, path, target=None):
        spec = importlib.machinery.PathFinder.find_spec(name, path) if name == "memcache_hybrid" else None
        if spec is not None:
            execute = spec.loader.exec_module

            def exec_module(module):
                execute(module)
                module.DistributedObjectStore = pausing(module.DistributedObjectStore)

            spec.loader.exec_module = exec_module
        return spec


if PAUSES:
    sys.meta_path.insert(0, Finder())
