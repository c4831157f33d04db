"""The client of ``bench.endpoint``. It runs in MemCache's interpreter."""

import json
import os
import sys
import time
from typing import Any

from memcache_hybrid import DistributedObjectStore


def main(kind: str) -> None:
    """A client process: asks for calls on stdin, answers with a JSON list of microseconds (or a count)."""
    store = DistributedObjectStore()
    if store.init(0, init_bm=kind != "S") != 0:
        raise SystemExit("init failed")
    print("ready", flush=True)
    value, counter = bytes(1024), 0
    for line in sys.stdin:
        call, _, amount = line.strip().partition(" ")
        if call == "load":
            end, done = time.perf_counter() + float(amount), 0
            while time.perf_counter() < end:
                store.batch_is_exist(["warm"])
                done += 1
            print(json.dumps(done), flush=True)
            continue
        times = []
        for _ in range(int(amount)):
            counter += 1
            started = time.perf_counter()
            if call == "exist":
                result: Any = store.is_exist("warm") == 1
            elif call == "batch-exist":
                result = list(store.batch_is_exist(["warm"])) == [1]
            elif call == "seed":
                result = store.put("warm", value) == 0
            elif call == "put":
                # Always a new key: the put of a known key ends after the first of its two round trips.
                result = store.put(f"{os.getpid()}-{counter}", value) == 0
            else:
                result = len(store.get_batch(["warm"])[0]) == len(value)
            times.append((time.perf_counter() - started) * 1e6)
            if not result:
                raise SystemExit(f"{call} failed")
        print(json.dumps(times), flush=True)
    os._exit(0)


if __name__ == "__main__":
    main(sys.argv[1])
