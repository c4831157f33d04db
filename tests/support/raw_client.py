"""A MemCache client driven over a pipe: JSON requests on stdin, JSON answers on the descriptor given as argv[1].

Run by ``lab.RawClient`` in a process of its own, since MemCache allows one client a process and can block or crash it.
Each request runs in a thread, so that one call that hangs does not keep others from being made. The value of a
key is computed from the key, a version and the size on both ends: nothing large crosses the pipe, and every
value that is read is checked.
"""

from __future__ import annotations

import contextlib
import ctypes
import hashlib
import json
import mmap
import os
import random
import sys
import threading
import time
from collections import Counter
from typing import Any

OK, MISS, WRONG = "ok", "miss", "wrong"
DEVICE_TO_POOL, POOL_TO_DEVICE = 0, 1
HOST_TO_POOL = 3


def value_of(key: str, size: int, version: int = 0) -> bytes:
    return random.Random(f"{key}\0{version}").randbytes(size)


def map_memory(address: int, size: int) -> None:
    """Maps zeroed memory at this address; Python's ``mmap`` cannot choose one."""
    libc = ctypes.CDLL(None, use_errno=True)
    libc.mmap.restype = ctypes.c_void_p
    access, flags = mmap.PROT_READ | mmap.PROT_WRITE, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS
    if (
        libc.mmap(ctypes.c_void_p(address), ctypes.c_size_t(size), access, flags, -1, ctypes.c_long(0))
        != address
    ):
        raise OSError(ctypes.get_errno(), f"cannot map memory at {address:#x}")


class Load:
    """Threads that put new keys and read old ones back until told to stop."""

    def __init__(self, client: Client, prefix: str, size: int, threads: int, pause_seconds: float) -> None:
        self._client, self._prefix, self._size, self._pause = client, prefix, size, pause_seconds
        self._stop = threading.Event()
        self._lock = threading.Lock()
        self.counts: Counter[str] = Counter()
        self.longest_seconds = {"put": 0.0, "get_into": 0.0}
        self.written: list[str] = []
        self._threads = [threading.Thread(target=self._run, args=(n,), daemon=True) for n in range(threads)]
        for thread in self._threads:
            thread.start()

    def _timed(self, function: Any, *arguments: Any) -> Any:
        started = time.monotonic()
        try:
            return function(*arguments)
        finally:
            seconds = time.monotonic() - started
            call = function.__name__
            with self._lock:
                self.longest_seconds[call] = max(self.longest_seconds[call], seconds)

    def _run(self, number: int) -> None:
        rng, count, mine = random.Random(number), 0, []
        while not self._stop.is_set():
            key = f"{self._prefix}-{number}-{count}"
            count += 1
            result = self._timed(self._client.put, key, self._size)
            with self._lock:
                self.counts["puts" if result == 0 else "failed_puts"] += 1
            if result == 0:
                mine.append(key)
                self.written.append(key)
            if mine:
                got = self._timed(self._client.get_into, rng.choice(mine), self._size)
                with self._lock:
                    self.counts[f"gets_{got}"] += 1
            time.sleep(self._pause)

    def stop(self, timeout_seconds: float) -> dict[str, Any]:
        self._stop.set()
        deadline = time.monotonic() + timeout_seconds
        for thread in self._threads:
            thread.join(max(0.0, deadline - time.monotonic()))
        stuck = sum(thread.is_alive() for thread in self._threads)
        return {
            **self.counts,
            "longest_seconds": max(self.longest_seconds.values()),
            "longest_put_seconds": self.longest_seconds["put"],
            "stuck": stuck,
            "written": self.written,
        }


def block_key(prefix: str, number: int, size: int) -> str:
    """A key as long as an engine's, which ends in its size."""
    digest = hashlib.sha256(f"{prefix}-{number}".encode()).hexdigest()
    return f"block@{'model' * 7}@{digest}@{size}"


def block_value(key: str) -> bytes:
    """Much quicker than ``value_of``, for pools with a million keys."""
    return hashlib.sha256(key.encode()).digest() * (int(key.rpartition("@")[2]) // 32)


class Churn:
    """A thread that acts like an engine: it loads the blocks of a random prompt, and saves them if they are missing."""

    BLOCKS = 16  # of a prompt

    def __init__(self, client: Client, prompts: int, sizes: list[int], pause_seconds: float) -> None:
        self.counts: Counter[str] = Counter(dict.fromkeys((OK, MISS, WRONG, "saved"), 0))
        self.stopping = threading.Event()
        self.thread = threading.Thread(
            target=self._run, args=(client, prompts, sizes, pause_seconds), daemon=True
        )
        self.thread.start()

    def _run(self, client: Client, prompts: int, sizes: list[int], pause_seconds: float) -> None:
        while not self.stopping.wait(pause_seconds):
            prompt = random.randrange(prompts)
            keys = [block_key(f"prompt{prompt}", n, sizes[prompt % len(sizes)]) for n in range(self.BLOCKS)]
            present = [key for key, exists in zip(keys, client.exist_many(keys), strict=True) if exists == 1]
            self.counts.update(client.read_blocks(present))
            if missing := [key for key in keys if key not in present]:
                saved = client.write_blocks(missing)
                self.counts.update({MISS: len(missing), "saved": saved})
                if not saved:
                    time.sleep(0.02)


class Client:
    def __init__(self) -> None:
        from memcache_hybrid import DistributedObjectStore  # not for those who only import the values

        self.store = DistributedObjectStore()
        self.load: Load | None = None
        self.device_memory = 0
        self.allocated: dict[str, int] = {}

    def init(self, device: int = 0, init_bm: bool = True) -> int:
        return int(self.store.init(device, init_bm=init_bm))

    def rank(self) -> int:
        return int(self.store.get_local_service_id())

    def put(self, key: str, size: int, version: int = 0) -> int:
        return int(self.store.put(key, value_of(key, size, version)))

    def get_into(self, key: str, size: int, version: int = 0) -> str:
        """``ok``, ``wrong`` or ``miss``. Never the library's ``get``: it keeps the GIL for up to 60 s."""
        buffer = ctypes.create_string_buffer(size)
        if self.store.get_into(key, ctypes.addressof(buffer), size) != 0:
            return MISS
        return OK if buffer.raw == value_of(key, size, version) else WRONG

    def exist(self, key: str) -> int:
        return int(self.store.is_exist(key))

    def put_many(self, keys: list[str], size: int, version: int = 0) -> list[int]:
        values = [ctypes.create_string_buffer(value_of(key, size, version), size) for key in keys]
        addresses = [ctypes.addressof(value) for value in values]
        return [int(r) for r in self.store.batch_put_from(keys, addresses, [size] * len(keys))]

    def get_many(self, keys: list[str], size: int, version: int = 0) -> list[str]:
        buffers = [ctypes.create_string_buffer(size) for _ in keys]
        addresses = [ctypes.addressof(buffer) for buffer in buffers]
        results = self.store.batch_get_into(keys, addresses, [size] * len(keys))
        return [
            MISS if result != 0 else OK if buffer.raw == value_of(key, size, version) else WRONG
            for key, buffer, result in zip(keys, buffers, results, strict=True)
        ]

    def register_device_memory(self, address: int, size: int) -> int:
        """What an engine does with its KV cache. ``save_many`` and ``load_many`` copy from and to it."""
        map_memory(address, size)
        self.device_memory = address
        return int(self.store.register_buffer(address, size))

    def _layers(self, blocks: int, size: int, layers: int) -> tuple[list[list[int]], list[list[int]]]:
        """The addresses and sizes of each block's layers. As in a KV cache, a layer's blocks lie together."""
        part = size // layers
        addresses = [
            [self.device_memory + (layer * blocks + block) * part for layer in range(layers)]
            for block in range(blocks)
        ]
        return addresses, [[part] * layers] * blocks

    def save_many(self, keys: list[str], size: int, layers: int = 4) -> list[int]:
        addresses, sizes = self._layers(len(keys), size, layers)
        part = size // layers
        for key, block in zip(keys, addresses, strict=True):
            value = value_of(key, size)
            for layer, address in enumerate(block):
                ctypes.memmove(address, value[layer * part :], part)
        return [int(r) for r in self.store.batch_put_from_layers(keys, addresses, sizes, DEVICE_TO_POOL)]

    def load_many(self, keys: list[str], size: int, layers: int = 4) -> list[str]:
        addresses, sizes = self._layers(len(keys), size, layers)
        ctypes.memset(self.device_memory, 0, len(keys) * size)
        results = self.store.batch_get_into_layers(keys, addresses, sizes, POOL_TO_DEVICE)
        values = [b"".join(ctypes.string_at(at, size // layers) for at in block) for block in addresses]
        return [
            MISS if result != 0 else OK if value == value_of(key, size) else WRONG
            for key, value, result in zip(keys, values, results, strict=True)
        ]

    def exist_many(self, keys: list[str]) -> list[int]:
        return [int(r) for r in self.store.batch_is_exist(keys)]

    def alloc_many(self, keys: list[str], size: int) -> list[int]:
        """Allocates without ever finishing the write: what a client that died in a put leaves behind."""
        return [int(r) for r in self.store.batch_alloc(keys, [size] * len(keys))]

    def begin_layerwise_save(self, keys: list[str], size: int) -> list[bool]:
        addresses = self.store.batch_alloc(keys, [size] * len(keys), 1, 300_000)
        self.allocated |= dict(zip(keys, addresses, strict=True))
        return [address > 0 for address in addresses]

    def end_layerwise_save(self, keys: list[str], size: int) -> list[int]:
        """The result of the copy, then that of the finish for each key. vLLM Ascend raises unless all are 0."""
        values = [ctypes.create_string_buffer(value_of(key, size), size) for key in keys]
        targets, sources = [self.allocated[key] for key in keys], list(map(ctypes.addressof, values))
        copied = self.store.batch_copy(targets, sources, [size] * len(keys), HOST_TO_POOL)
        return [int(copied), *map(int, self.store.batch_write_finish(keys, [0] * len(keys)))]

    def readable_many(self, keys: list[str]) -> list[bool]:
        """The lookup of a layer-wise scheduler, and the first call of a layer-wise load."""
        return [info is not None and info.size() > 0 for info in self.store.batch_get_key_info(keys)]

    def lease_many(self, keys: list[str]) -> list[int]:
        """How a layer-wise load begins."""
        return [int(r) for r in self.store.batch_add_lease(keys, 300_000)]

    def release_many(self, keys: list[str]) -> int:
        return int(self.store.batch_remove_lease(keys))

    def remove(self, key: str) -> int:
        return int(self.store.remove(key))

    def remove_all(self) -> int:
        return int(self.store.remove_all())

    def close(self) -> int:
        return int(self.store.close())

    def write_blocks(self, keys: list[str]) -> int:
        """How many were saved."""
        values = [block_value(key) for key in keys]
        buffers = [ctypes.create_string_buffer(value, len(value)) for value in values]
        addresses = list(map(ctypes.addressof, buffers))
        return list(self.store.batch_put_from(keys, addresses, list(map(len, values)))).count(0)

    def read_blocks(self, keys: list[str]) -> dict[str, int]:
        counts = {OK: 0, MISS: 0, WRONG: 0}
        for start in range(0, len(keys), 128):
            batch = keys[start : start + 128]
            values = [block_value(key) for key in batch]
            buffers = [ctypes.create_string_buffer(len(value)) for value in values]
            addresses = list(map(ctypes.addressof, buffers))
            results = self.store.batch_get_into(batch, addresses, list(map(len, values)))
            for value, buffer, result in zip(values, buffers, results, strict=True):
                if result != 0:
                    counts[MISS] += 1
                else:
                    counts[OK if buffer.raw == value else WRONG] += 1
        return counts

    def fill(self, prefix: str, count: int, size: int, batch: int = 64) -> int:
        keys = [block_key(prefix, number, size) for number in range(count)]
        return sum(self.write_blocks(keys[start : start + batch]) for start in range(0, count, batch))

    def start_churn(self, prompts: int, sizes: list[int], pause_seconds: float) -> None:
        self.churn = Churn(self, prompts, sizes, pause_seconds)

    def churn_counts(self) -> dict[str, int]:
        return dict(self.churn.counts)

    def stop_churn(self) -> dict[str, int]:
        self.churn.stopping.set()
        self.churn.thread.join()
        return self.churn_counts()

    def start_load(self, prefix: str, size: int, threads: int = 1, pause_seconds: float = 0.0) -> bool:
        self.load = Load(self, prefix, size, threads, pause_seconds)
        return True

    def written_so_far(self) -> list[str]:
        assert self.load is not None
        return list(self.load.written)

    def stop_load(self, timeout_seconds: float = 5.0) -> dict[str, Any]:
        assert self.load is not None
        return self.load.stop(timeout_seconds)


def main(client: Client) -> None:
    answers = os.fdopen(int(sys.argv[1]), "w", encoding="utf-8")
    lock = threading.Lock()

    def handle(request: dict[str, Any]) -> None:
        started = time.monotonic()
        answer: dict[str, Any] = {"id": request["id"]}
        try:
            answer["result"] = getattr(client, request["op"])(**request["arguments"])
        except Exception as error:
            answer["error"] = f"{type(error).__name__}: {error}"
        answer["seconds"] = time.monotonic() - started
        with lock, contextlib.suppress(BrokenPipeError):
            print(json.dumps(answer), file=answers, flush=True)

    for line in sys.stdin:
        threading.Thread(target=handle, args=(json.loads(line),), daemon=True).start()


if __name__ == "__main__":
    main(Client())
    os._exit(0)
