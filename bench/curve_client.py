"""The client of ``bench.curve``. It runs in MemCache's interpreter."""

import ctypes
import hashlib
import itertools
import os
import sys
import time

from memcache_hybrid import DistributedObjectStore


def main() -> None:
    store, value = DistributedObjectStore(), ctypes.create_string_buffer(64)
    if store.init(0) != 0:
        raise SystemExit("init failed")
    print("ready", flush=True)
    keys = (hashlib.sha256(b"%d" % n).hexdigest().rjust(100, "m") for n in itertools.count())
    old: list[str] = []
    for line in sys.stdin:
        count, requests = map(int, line.split())
        if not requests:  # room for more
            store.remove_all()
            time.sleep(0.1)
        failed = 0
        for _ in range(requests or 1):
            new = list(itertools.islice(keys, count // 2))
            store.batch_is_exist(old + new)
            for call, some in ((store.batch_get_into, old), (store.batch_put_from, new)):
                if some is new:
                    store.batch_is_exist(new)
                if some:
                    failed += any(call(some, [ctypes.addressof(value)] * len(some), [len(value)] * len(some)))
            old = new
        print(failed, flush=True)
    os._exit(0)


if __name__ == "__main__":
    main()
