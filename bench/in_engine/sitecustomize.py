"""On an engine's PYTHONPATH, makes each save to the pool ``BENCH_SAVE_SECONDS`` longer, and then adds a byte to the
file ``BENCH_SAVES_FILE``."""

import importlib.machinery
import os
import sys
import time
from pathlib import Path


def slow_down(module):
    class SlowStore(module.DistributedObjectStore):
        def batch_put_from_layers(self, *arguments, **named):
            time.sleep(float(os.environ["BENCH_SAVE_SECONDS"]))
            codes = super().batch_put_from_layers(*arguments, **named)
            with Path(os.environ["BENCH_SAVES_FILE"]).open("ab") as saves:
                saves.write(b".")
            return codes

    module.DistributedObjectStore = SlowStore


class SlowingFinder:
    """Waits for the engine's own import, so that native libraries load in the usual order."""

    def find_spec(self, name, path, target=None):
        spec = importlib.machinery.PathFinder.find_spec(name, path) if name == "memcache_hybrid" else None
        if spec is not None:
            execute = spec.loader.exec_module

            def exec_module(module):
                execute(module)
                slow_down(module)

            spec.loader.exec_module = exec_module
        return spec


sys.meta_path.insert(0, SlowingFinder())
