"""Runs inside an engine, and places a test's fault just before a call of MemCache.

The test creates one of these files in ``$LAB_HOOKS``:

- ``METHOD``: the next call of that method renames it to ``paused``, and waits until the test has removed that.
- ``lose-RANK``: that rank's next load first removes one of its keys from the pool, and replaces the file by ``lost-RANK``.
- ``lose-scheduler``: likewise before the scheduler leases the keys of a layer-wise load, which only some engines do.
- ``keep-leases``: the guard does not forget the leases of earlier steps, for the control that shows the harm.
- ``lose-save``: the next save finds no room, and the file is removed. With ``lose-saves`` none does.
- ``slow-saves``: each save begins later by the seconds in this file.
- ``hide-failures``: loads of vllm-ascend report success, for the control that shows the harm.
- ``skip-loads``: loads copy nothing and report success, for the proof of hits.
- ``fail-transfer``: SGLang's next handover fails, and the file is removed. With ``fail-transfers`` all do, also on vLLM.
- ``skip-transfers``: vLLM's handovers copy nothing and report success, for the control that shows the harm.

With ``$LAB_FORGET_MISSES``, a layer-wise scheduler does not remember a miss for 30 s. With ``$LAB_LOADS_AFTER_PASS``, the
guard's mend of balance scheduling has no effect. Each variable of ``RECURRENT_MENDS`` takes out one of its mends for
recurrent layers. ``$LAB_MULTIPLIES_IN_FLOAT32`` makes bfloat16 fast on any CPU.

The engine creates ``pid-RANK`` for each worker, ``saved-RANK`` after each save, and ``scheduled-ahead`` when vLLM
schedules a request's next step before it has the token of the previous one. ``scheduler`` has the classes of vLLM's
scheduler.
"""

import contextlib
import dataclasses
import functools
import importlib.machinery
import os
import sys
import time
from pathlib import Path

HOOKS = Path(os.environ["LAB_HOOKS"])
LONGEST_PAUSE_SECONDS = 60
LOADS = ("batch_get_into_layers", "batch_get_into")
SAVES = ("batch_put_from_layers", "batch_put_from", "batch_write_finish")
REFUSALS = {
    "batch_put_from_layers": -1,
    "batch_alloc": 0,
}  # what the first call of a save gets from a full pool
RECURRENT_MENDS = {
    "LAB_CHUNKS_END_ANYWHERE": "end_chunks_at_blocks",
    "LAB_HITS_END_ANYWHERE": "end_hits_before_last_token",
    "LAB_EARLIER_KEYS": "keep_keys_apart",
}


def pause_if_asked(method):
    try:
        paused = (HOOKS / method).rename(HOOKS / "paused")
    except FileNotFoundError:
        return
    deadline = time.monotonic() + LONGEST_PAUSE_SECONDS
    while paused.exists() and time.monotonic() < deadline:
        time.sleep(0.01)


def own_rank():
    import torch

    return torch.distributed.get_rank()


def initialise(store, method, device_id, init_bm=True):
    store.is_worker = init_bm
    if init_bm:
        (HOOKS / f"pid-{own_rank()}").write_text(str(os.getpid()))
    return method(device_id) if init_bm else method(device_id, init_bm)


def lose_if_asked(store, keys):
    rank = own_rank() if store.is_worker else "scheduler"
    asked = HOOKS / f"lose-{rank}"
    if asked.exists() and store.remove(keys[-1]) == 0:  # a sliding window needs only the last blocks
        asked.unlink(missing_ok=True)  # the test may have taken its order back
        (HOOKS / f"lost-{rank}").touch()


def locate(store, method, keys, *arguments):
    """In a worker, that is the first call of a layer-wise load."""
    if store.is_worker:
        pause_if_asked("layer-wise-load")
    lose_if_asked(store, keys)
    return method(keys, *arguments)


def load(store, method, keys, *arguments, **named):
    if (HOOKS / "skip-loads").exists():
        return [0] * len(keys)
    lose_if_asked(store, keys)
    results = method(keys, *arguments, **named)
    return [0] * len(results) if (HOOKS / "hide-failures").exists() else results


def begin_save(method, refusal, keys, *arguments, **named):
    with contextlib.suppress(FileNotFoundError):
        (HOOKS / "lose-save").unlink()
        return [refusal] * len(keys)
    if (HOOKS / "lose-saves").exists():
        return [refusal] * len(keys)
    return method(keys, *arguments, **named)


def save(method, keys, *arguments, **named):
    with contextlib.suppress(FileNotFoundError):
        time.sleep(float((HOOKS / "slow-saves").read_text()))
    results = method(keys, *arguments, **named)
    (HOOKS / f"saved-{own_rank()}").touch()
    return results


def watch_store(module):
    class WatchedStore(module.DistributedObjectStore):
        def __getattribute__(self, name):
            pause_if_asked(name)
            attribute = super().__getattribute__(name)
            if name == "init":
                return functools.partial(initialise, self, attribute)
            if name == "batch_get_key_info":
                return functools.partial(locate, self, attribute)
            if name in LOADS:
                return functools.partial(load, self, attribute)
            if name in REFUSALS:
                attribute = functools.partial(begin_save, attribute, REFUSALS[name])
            if name in SAVES:
                return functools.partial(save, attribute)
            return attribute

    module.DistributedObjectStore = WatchedStore


def watch_scheduler(module):
    update = module.Scheduler._update_after_schedule

    def watched_update(scheduler, step):
        if not (HOOKS / "scheduler").exists():
            (HOOKS / "scheduler").write_text(str(type(scheduler).__mro__))
        if any(scheduler.requests[name].num_output_placeholders for name in step.num_scheduled_tokens):
            (HOOKS / "scheduled-ahead").touch()
        update(scheduler, step)

    module.Scheduler._update_after_schedule = watched_update


def forget_misses(module):
    if os.environ.get("LAB_FORGET_MISSES"):
        module.KVPoolScheduler._lw_hit_cache_ttl = property(lambda _: 0.0, lambda *_: None)


def ignore_synchronous_loads(module):
    if os.environ.get("LAB_LOADS_AFTER_PASS"):
        module.SchedulerOutput.has_sync_kv_loads = property(lambda _: False, lambda *_: None)


def take_out_recurrent_mends(module):
    for variable, function in RECURRENT_MENDS.items():
        if os.environ.get(variable):
            assert hasattr(module, function)
            setattr(module, function, lambda *_: None)


def keep_leases_if_asked(module):
    begin_step = module._StepLeases.begin_step

    def begin_step_unless_asked(leases):
        if not (HOOKS / "keep-leases").exists():
            begin_step(leases)

    module._StepLeases.begin_step = begin_step_unless_asked


def watch_transfers(module):
    class WatchedEngine(module.TransferEngine):
        def batch_transfer_sync_write(self, *arguments):
            pause_if_asked("transfer")
            must_fail = any(HOOKS.glob("fail-transfer*"))
            (HOOKS / "fail-transfer").unlink(missing_ok=True)
            return -1 if must_fail else super().batch_transfer_sync_write(*arguments)

    module.TransferEngine = WatchedEngine


def watch_mooncake(module):
    class WatchedEngine(module.TransferEngine):
        def batch_transfer_sync_read(self, *arguments):
            pause_if_asked("transfer")
            if (HOOKS / "skip-transfers").exists():
                return 0
            return -1 if (HOOKS / "fail-transfers").exists() else super().batch_transfer_sync_read(*arguments)

    module.TransferEngine = WatchedEngine


def multiply_in_float32(module):
    """An NPU too adds the products in float32, and rounds the sum. A CPU without bfloat16 is far slower otherwise."""

    def prepare(layer, remove_weight):
        import torch

        weight = layer.weight.float()
        layer.cpu_linear = lambda x, _, bias: torch.nn.functional.linear(x.float(), weight, bias).to(x.dtype)

    if os.environ.get("LAB_MULTIPLIES_IN_FLOAT32"):
        module.dispatch_cpu_unquantized_gemm = prepare


def add_old_pixtral_names(module):
    """vLLM 0.30's LLaVA imports these for a Pixtral, which no test serves. The environment's transformers lacks them."""
    for name in ("PixtralRotaryEmbedding", "position_ids_in_meshgrid"):
        vars(module).setdefault(name, None)


def push_plain_attention(module):
    """The NPU's runner gives layers of full attention a class of its own, and the CPU's runner does not."""
    module.FullAttentionSpec = module.FullAttentionSpec.__base__


def share_buffers_of_any_model(module):
    """0.35 shares buffers only with sparse attention, which no CPU runs. The file ``shared`` shows that it does."""
    from vllm.v1.kv_cache_interface import AttentionSpec

    policy = module.CacheReusePolicy({AttentionSpec: True}, ("memcache",))
    plan = module.plan_layerwise_cache_reuse

    def plan_and_tell(*arguments):
        layout = plan(*arguments)
        if layout is not None:
            (HOOKS / "shared").touch()
        return layout

    module.get_cache_reuse_policy = lambda _config: policy
    module.plan_layerwise_cache_reuse = plan_and_tell


def view_shared_buffers(module):
    """Layers that share a buffer are 0 bytes apart, which only the NPU's runner takes."""
    if not hasattr(module, "create_kv_cache_views"):
        return
    create = module.create_kv_cache_views

    def create_shared(raw, spec, blocks, layout, tensor, **named):
        if tensor.layer_stride:
            return create(raw, spec, blocks, layout, tensor, **named)
        first = dataclasses.replace(tensor, layers=tensor.layers[:1], layer_stride=tensor.size)
        return create(raw, spec, blocks, layout, first, **named) * len(tensor.layers)

    module.create_kv_cache_views = create_shared


WATCHERS = {
    "vllm.model_executor.layers.utils": multiply_in_float32,
    "vllm.v1.worker.utils": view_shared_buffers,
    "vllm_ascend.distributed.kv_transfer.kv_pool.ascend_store.layerwise.cache_planner": share_buffers_of_any_model,
    "vllm_ascend.distributed.kv_transfer.kv_p2p.mooncake.push_worker": push_plain_attention,
    "transformers.models.pixtral.modeling_pixtral": add_old_pixtral_names,
    "kvtierd_pool_guard.recurrent_states": take_out_recurrent_mends,
    "kvtierd_pool_guard.memcache": keep_leases_if_asked,
    "memcache_hybrid": watch_store,
    "mooncake.engine": watch_mooncake,
    "sglang.srt.disaggregation.ascend.transfer_engine": watch_transfers,
    "vllm.v1.core.sched.output": ignore_synchronous_loads,
    "vllm.v1.core.sched.scheduler": watch_scheduler,
    "vllm_ascend.distributed.kv_transfer.kv_pool.ascend_store.pool_scheduler": forget_misses,
}


class WatchingFinder:
    """Gives each module of ``WATCHERS`` to its watcher when the engine imports it."""

    def find_spec(self, name, path, target=None):
        spec = importlib.machinery.PathFinder.find_spec(name, path) if name in WATCHERS else None
        if spec is not None:
            execute = spec.loader.exec_module

            def exec_module(module):
                execute(module)
                WATCHERS[name](module)

            spec.loader.exec_module = exec_module
        return spec


def install():
    sys.meta_path.insert(0, WatchingFinder())
