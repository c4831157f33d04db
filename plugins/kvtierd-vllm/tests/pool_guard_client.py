"""A raw client whose real MemCache is behind the pool guard, with a clock that the test moves."""

import ctypes
import os
import sys
import threading
import time
from pathlib import Path
from types import SimpleNamespace

from kvtierd_vllm.pool_guard import copies, memcache, report
from kvtierd_vllm.pool_guard import identity as identity_file
from kvtierd_vllm.pool_guard.zeroing import Zeroing
from pool_guard_stand_ins import Clock, read_report, take_over

from tests.support import raw_client

POOL_TO_HOST = 2


class LaggingStream:
    """Stands for a card's stream that is behind: its work is done only when somebody waits for it."""

    def __init__(self):
        self.queued = []

    def run_until(self, event=None):
        while self.queued and (event is None or event in self.queued):
            self.queued.pop(0)()

    def make_event_class(self):
        stream = self

        class Event:
            def __call__(self):
                """It is no work."""

            def record(self):
                stream.queued.append(self)

            def synchronize(self):
                stream.run_until(self)

        return Event


class GuardedClient(raw_client.Client):
    def reset(self, report_file, is_open, has_real_clock=False):
        report.path = Path(report_file)
        report.create()
        identity_file.path = report.path.with_name("identity.json")
        memcache.time = copies.time = time if has_real_clock else Clock()
        identity = memcache.access.identity  # the store's class has its method
        identity.__init__()
        memcache.access.__init__()
        memcache.access.identity = identity
        if is_open:
            take_over(memcache.access)

    def timed_out_saves(self):
        return read_report()["timed_out_saves"]

    def load_in_step(self, key, size, way, admits_zeroing):
        """Runs a step that zeroes a block, loads it and computes. Returns whether the step has found the right bytes."""
        stream = LaggingStream()
        sys.modules["torch"] = SimpleNamespace(npu=SimpleNamespace(Event=stream.make_event_class()))
        store = SimpleNamespace(_kv_cache_config=SimpleNamespace(needs_kv_cache_zeroing=admits_zeroing))
        zeroing = memcache.access.supervisor.zeroing = Zeroing(store)
        block = ctypes.create_string_buffer(size)

        def load():
            if way == "layer-wise":
                self._copy_leased(key, block, size)
            else:
                self.store.batch_get_into([key], [ctypes.addressof(block)], [size])

        stream.queued.append(lambda: ctypes.memset(block, 0, size))
        zeroing.begin_step(SimpleNamespace(requests=[SimpleNamespace(load_spec="a load")]))
        if way == "synchronous":
            load()
        else:
            thread = threading.Thread(target=load)
            thread.start()
            thread.join()
        stream.run_until()  # the forward pass comes behind all that is queued
        return block.raw == raw_client.value_of(key, size)

    def set_seconds_a_call(self, seconds):
        memcache.time.seconds_a_reading = seconds

    def allow_saves(self, allowed):
        memcache.access.supervisor.allows_saves = allowed

    def failed_loads(self):
        return memcache.access.supervisor.failed_loads

    def late_saves(self):
        return read_report()["late_saves"]

    def save_layer(self, key, size, layer, layers, offset=0):
        """Copies one layer into what ``begin_layerwise_save`` has allocated, or ``offset`` bytes beside it."""
        part = size // layers
        value = ctypes.create_string_buffer(raw_client.value_of(key, size)[layer * part :][:part], part)
        target = self.allocated[key] + layer * part + offset
        return self.store.batch_copy([target], [ctypes.addressof(value)], [part], raw_client.HOST_TO_POOL)

    def publish(self, key):
        return self.store.batch_write_finish([key], [0])

    def load_layerwise(self, key, size, offset=0):
        """Returns whether the right bytes have arrived."""
        buffer = ctypes.create_string_buffer(size)
        self._copy_leased(key, buffer, size, offset)
        return buffer.raw == raw_client.value_of(key, size)

    def _copy_leased(self, key, buffer, size, offset=0):
        memcache.access.begin_step(None)
        with memcache.access.preparing_loads():
            (place,) = self.store.batch_get_key_info([key])
            (code,) = self.store.batch_add_lease([key], 300_000)
        assert code == 0, "some connectors end the engine at a key that is gone"
        source = place.gva_list()[0] + offset
        self.store.batch_copy([source], [ctypes.addressof(buffer)], [size], POOL_TO_HOST)
        self.store.batch_remove_lease([key])


if __name__ == "__main__":
    memcache.guard_when_imported()
    raw_client.main(GuardedClient())
    os._exit(0)
