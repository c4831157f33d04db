"""A client process that saves and loads blocks as an engine does, plainly and layer-wise, and checks every byte.

A block's value follows from its key. The client reports through a file, which the search can read while the client is
paused or after it was killed.
"""

from __future__ import annotations

import collections
import ctypes
import itertools
import json
import os
import random
import threading
import time
from pathlib import Path

from kvtierd.emulator import DEVICE_MEMORY_START
from tests.support import raw_client
from tests.support.delays import set_delays
from tests.support.raw_client import DEVICE_TO_POOL, POOL_TO_DEVICE, block_value

DRAM = 1
LAYERWISE_LEASE_MILLISECONDS = 300_000  # vllm-ascend's
LATEST_COPY_SECONDS = 9.0  # after its request
EXIT_BUG = 70
SLOW_TRIES_SECONDS = 5.0
LAYERS = 2
TICK_SECONDS = 0.05
SHARED_TICKS = 8  # at each such tick, all clients save the same prompt
REPORT_SECONDS = 0.25
COUNTED_SECONDS = 120  # more than the judge looks back
MAX_EXAMPLES = 5
BUFFER_BYTES = 8 << 20  # for the largest call
BULK_KEYS = 256
# Mostly tiny blocks, so that a replay is long. The larger ones overlap several earlier blocks.
BLOCK_BYTES = (64,) * 8 + (1024, 4096, 8192, 12288)
PROMPT_BLOCKS = 32
PAGE_BYTES = 4096  # the least that a block takes in the pool
ABILITIES = ("save", "load", "layerwise-save", "layerwise-load")


def keys_of(prompt: str) -> list[str]:
    size = random.Random(prompt).choice(BLOCK_BYTES)
    return [f"block@{prompt}@{number}@{size}" for number in range(PROMPT_BLOCKS)]


def size_of(key: str) -> int:
    return int(key.rpartition("@")[2])


def bytes_in_pool(keys: list[str]) -> int:
    return sum(max(PAGE_BYTES, size_of(key)) for key in keys)


class Buffers:
    """Device memory from ``start`` on for the blocks of some keys: zeroed, or filled with their values."""

    def __init__(self, start: int, keys: list[str], *, filled: bool) -> None:
        self.sizes = [size_of(key) for key in keys]
        *self.addresses, end = itertools.accumulate(self.sizes, initial=start)
        assert end - start <= BUFFER_BYTES
        content = b"".join(map(block_value, keys)) if filled else bytes(end - start)
        ctypes.memmove(start, content, len(content))

    def read_blocks(self) -> list[bytes]:
        return list(map(ctypes.string_at, self.addresses, self.sizes))


class Report:
    """The counts of checked blocks, examples of wrong ones, and each ability's recent ``shares.Counts``."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self._lock = threading.Lock()
        self._written_at = 0.0
        self._content = {"hits": 0, "wrong": 0, "examples": [], "counts": {}}

    def count(self, ability: str, tried: int, worked: int) -> None:
        second = int(time.monotonic())
        with self._lock:
            counts = self._content["counts"].setdefault(ability, {})
            tried_before, worked_before = counts.get(second, (0, 0))
            counts[second] = tried_before + tried, worked_before + worked
            if len(counts) > COUNTED_SECONDS:
                del counts[min(counts)]

    def check(self, how: str, key: str, loaded: bytes) -> None:
        is_right = loaded == block_value(key)
        with self._lock:
            self._content["hits" if is_right else "wrong"] += 1
            if not is_right and len(self._content["examples"]) < MAX_EXAMPLES:
                what = "other bytes" if any(loaded) else "zeros"
                self._content["examples"].append(f"{time.strftime('%T')} {how} of {key} gave {what}")
                self._write()

    def write(self, *, at_once: bool = False) -> None:
        with self._lock:
            if at_once or time.monotonic() > self._written_at + REPORT_SECONDS:
                self._write()

    def _write(self) -> None:
        self._written_at = time.monotonic()
        written = self._file.with_suffix(".new")
        written.write_text(json.dumps(self._content))
        written.replace(self._file)


class Client(raw_client.Client):
    """The public methods are called through ``real_tier.RawClient``."""

    def start_traffic(self, root: str, report: str) -> None:
        assert self.register_device_memory(DEVICE_MEMORY_START, 2 * BUFFER_BYTES) == 0
        self._root = Path(root)
        self._report = Report(Path(report))
        self._rng = random.Random()
        self._prompts: collections.deque[str] = collections.deque(maxlen=2000)
        self._slow_copy = "", 0.0
        self._slow_until = 0.0
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def stop_traffic(self) -> None:
        self._stopping.set()
        self._thread.join()

    def slow_down(self, kind: str, seconds: float) -> None:
        """Makes one of the next calls one of this kind, whose bytes move ``seconds`` after its request."""
        self._slow_copy = kind, seconds
        self._slow_until = time.monotonic() + SLOW_TRIES_SECONDS

    def save_prompts(self, count: int) -> int:
        """Saves new prompts at once. Returns how many blocks the pool took."""
        prompts = [self._new_prompt() for _ in range(count)]
        self._prompts.append(prompts[0])
        _, saved = self._save([key for prompt in prompts for key in keys_of(prompt)])
        return saved

    def read_back(self, keys: list[str], seconds_per_byte: float) -> list[str]:
        """Loads and checks the keys, with a pause for each loaded byte. Returns those that could be loaded."""
        loaded = []
        for start in range(0, len(keys), BULK_KEYS):
            batch = self._load_keys(self._look_up(keys[start : start + BULK_KEYS]), "read-back")
            time.sleep(seconds_per_byte * bytes_in_pool(batch))
            loaded += batch
        self._report.write(at_once=True)
        return loaded

    # -- the loop

    def _run(self) -> None:
        # The ticks of all clients coincide, since they share the clock.
        while not self._stopping.wait(TICK_SECONDS - time.monotonic() % TICK_SECONDS):
            tick = round(time.monotonic() / TICK_SECONDS)
            if tick % 2 and time.monotonic() < self._slow_until:
                self._call_slowly(tick, *self._slow_copy)
            elif tick % SHARED_TICKS == 0:
                self._call(self._rng.choice(("save", "layerwise-save")), f"shared{tick}")
            else:
                ability = self._rng.choice(ABILITIES)
                self._call(ability, self._new_prompt() if "save" in ability else self._old_prompt())
            self._report.write()

    def _new_prompt(self) -> str:
        return f"{self._rng.getrandbits(48):x}"

    def _old_prompt(self, among_last: int = 0) -> str:
        if not self._prompts:
            return "none"
        count = min(len(self._prompts), among_last or self._rng.choice((4, 64, 2000)))
        return self._prompts[-self._rng.randint(1, count)]

    def _call(self, ability: str, prompt: str) -> None:
        tried, worked = getattr(self, f"_{ability.replace('-', '_')}")(keys_of(prompt))
        is_saving = "save" in ability
        may_exist_already = is_saving and prompt.startswith("shared")
        if not may_exist_already:
            self._report.count(ability, tried, worked)
        if worked and is_saving:
            self._prompts.append(prompt)

    def _call_slowly(self, tick: int, kind: str, seconds: float) -> None:
        """A call that misses or is refused copies nothing, and is then tried again at a later tick."""
        if kind == "shared-save":  # the other clients end their saves of it while this one is open
            ability, prompt = "layerwise-save", f"shared{tick - tick % SHARED_TICKS + SHARED_TICKS}"
        else:
            ability, prompt = kind, self._new_prompt() if "save" in kind else self._old_prompt(among_last=4)
        # The driver's delay counts for each of its calls. The timer ends them all at one time.
        release = threading.Timer(seconds, self._set_copy_delay, [0])
        self._set_copy_delay(3600)
        release.start()
        self._call(ability, prompt)
        if release.finished.is_set():
            self._slow_until = 0.0
        release.cancel()
        release.join()
        self._set_copy_delay(0)

    def _set_copy_delay(self, seconds: float) -> None:
        set_delays(self._root, copy_seconds=seconds, pid=os.getpid())

    # -- the four abilities. Each returns how many blocks it has tried and how many worked. A load tries only its hits.

    def _buffers(self, keys: list[str], *, filled: bool) -> Buffers:
        """The loop has one half of the registered memory. The search's calls, which come one at a time, have the other."""
        is_in_loop = threading.current_thread() is self._thread
        return Buffers(DEVICE_MEMORY_START + (0 if is_in_loop else BUFFER_BYTES), keys, filled=filled)

    def _save(self, keys: list[str]) -> tuple[int, int]:
        buffers = self._buffers(keys, filled=True)
        results = self.store.batch_put_from(keys, buffers.addresses, buffers.sizes, DEVICE_TO_POOL)
        return len(keys), list(results).count(0)

    def _load(self, keys: list[str]) -> tuple[int, int]:
        present = self._look_up(keys)
        return len(present), len(self._load_keys(present, "load"))

    def _look_up(self, keys: list[str]) -> list[str]:
        """An engine looks keys up before it loads them. MemCache would wait for each one that is still being written."""
        return [key for key, exists in zip(keys, self.exist_many(keys), strict=False) if exists == 1]

    def _load_keys(self, keys: list[str], how: str) -> list[str]:
        if not keys:
            return []
        buffers = self._buffers(keys, filled=False)
        results = self.store.batch_get_into(keys, buffers.addresses, buffers.sizes, POOL_TO_DEVICE)
        loaded = []
        for key, block, result in zip(keys, buffers.read_blocks(), results, strict=False):
            if result == 0:
                self._report.check(how, key, block)
                loaded.append(key)
        return loaded

    def _layerwise_save(self, keys: list[str]) -> tuple[int, int]:
        requested_at = time.monotonic()
        sizes = [size_of(key) for key in keys]
        addresses = self.store.batch_alloc(keys, sizes, DRAM, LAYERWISE_LEASE_MILLISECONDS)
        places = {key: address for key, address in zip(keys, addresses, strict=False) if address > 0}
        if not places:
            return len(keys), 0
        buffers = self._buffers(list(places), filled=True)
        is_copied = self._copy_layers(places, buffers, DEVICE_TO_POOL, requested_at)
        results = self.store.batch_write_finish(list(places), [0 if is_copied else -1] * len(places))
        return len(keys), list(results).count(0) if is_copied else 0

    def _layerwise_load(self, keys: list[str]) -> tuple[int, int]:
        present = list(self._find_places(keys))
        return len(present), self._load_layers(present) if present else 0

    def _load_layers(self, keys: list[str]) -> int:
        requested_at = time.monotonic()
        results = self.store.batch_add_lease(keys, LAYERWISE_LEASE_MILLISECONDS)
        leased = [key for key, result in zip(keys, results, strict=False) if result == 0]
        if not leased:
            return 0
        places = self._find_places(leased)  # a block may have moved before the lease
        buffers = self._buffers(list(places), filled=False)
        is_copied = bool(places) and self._copy_layers(places, buffers, POOL_TO_DEVICE, requested_at)
        self.store.batch_remove_lease(leased)
        if not is_copied:
            return 0
        for key, block in zip(places, buffers.read_blocks(), strict=True):
            self._report.check("layer-wise load", key, block)
        return len(places)

    def _find_places(self, keys: list[str]) -> dict[str, int]:
        places = {}
        for key, info in zip(keys, self.store.batch_get_key_info(keys), strict=False):
            if info is not None and info.size() > 0:
                places[key] = max(info.gva_list(), default=0)
        return {key: address for key, address in places.items() if address > 0}

    def _copy_layers(
        self, places: dict[str, int], buffers: Buffers, direction: int, requested_at: float
    ) -> bool:
        """Whether all layers were copied. No copy begins so late that kvtierd promises nothing for it."""
        sizes = [size // LAYERS for size in buffers.sizes]
        for layer in range(LAYERS):
            in_pool = [start + layer * size for start, size in zip(places.values(), sizes, strict=True)]
            on_device = [start + layer * size for start, size in zip(buffers.addresses, sizes, strict=True)]
            is_late = time.monotonic() > requested_at + LATEST_COPY_SECONDS
            if is_late or self.store.batch_copy(in_pool, on_device, sizes, direction) != 0:
                return False
        return True


if __name__ == "__main__":
    # A client whose traffic has died would look like a pool that does not work.
    threading.excepthook = lambda failure: (threading.__excepthook__(failure), os._exit(EXIT_BUG))
    raw_client.main(Client())
    os._exit(0)
