"""Runs vLLM 0.13's scheduler and two ranks of the guarded connector step by step, and prints what went wrong as JSON.

Usage, in the engine's Python: ``stepped_engine.py MODEL``. Nothing runs by itself here, so each scenario chooses its order
of events. The KV of a token is the token, in caches of MLA's shape, and the pool is a dictionary.
"""

import contextlib
import copy
import ctypes
import json
import sys
from types import SimpleNamespace
from unittest import mock

import torch
from vllm.config import KVTransferConfig
from vllm.engine.arg_utils import EngineArgs
from vllm.plugins import load_general_plugins

load_general_plugins()  # the stand-ins, without which vllm-ascend cannot be imported

# ruff: noqa: E402
from kvtierd_vllm.load_guard import connector as guard
from kvtierd_vllm.load_guard.admission import LoadAdmission
from vllm.distributed.kv_transfer.kv_connector.utils import KVOutputAggregator
from vllm.sampling_params import SamplingParams
from vllm.utils.hashing import sha256
from vllm.v1.core.kv_cache_utils import get_request_block_hasher, init_none_hash
from vllm.v1.core.sched.scheduler import Scheduler
from vllm.v1.kv_cache_interface import FullAttentionSpec, KVCacheConfig, KVCacheGroupSpec
from vllm.v1.outputs import KVConnectorOutput, ModelRunnerOutput
from vllm.v1.request import Request, RequestStatus
from vllm_ascend.distributed.kvpool import ascend_store_connector, kv_transfer, pool_scheduler, pool_worker
from vllm_ascend.distributed.kvpool.backend.memcache_backend import MemcacheBackend

BLOCK_TOKENS = 32
BLOCKS = 12
Guarded = guard.GuardedAscendStoreConnector


class HarmError(Exception):
    """Ends a scenario at the first thing that goes wrong."""


class DictionaryStore:
    """One rank's client of the pool. It finds the keys in ``unreadable``, but cannot load them."""

    def __init__(self, pool):
        self.pool = pool
        self.unreadable = set()

    def batch_is_exist(self, keys):
        return [int(key in self.pool) for key in keys]

    def batch_put_from_layers(self, keys, addresses, sizes, _direction):
        for key, places, lengths in zip(keys, addresses, sizes, strict=True):
            self.pool.setdefault(key, list(map(ctypes.string_at, places, lengths)))
        return [0] * len(keys)

    def batch_get_into_layers(self, keys, addresses, _sizes, _direction):
        return list(map(self._get, keys, addresses))

    def _get(self, key, places):
        if key in self.unreadable or key not in self.pool:
            return -1
        for place, data in zip(places, self.pool[key], strict=True):
            ctypes.memmove(place, data, len(data))
        return 0


class SteppedRank:
    def __init__(self, config, number, pool):
        self.store = DictionaryStore(pool)
        backend = object.__new__(MemcacheBackend)
        backend.store = self.store
        backend.register_buffer = mock.Mock()
        with mock.patch.multiple(
            pool_worker,
            get_tensor_model_parallel_rank=lambda: number,
            get_tensor_model_parallel_world_size=lambda: 2,
            get_decode_context_model_parallel_world_size=lambda: 1,
            get_pcp_group=lambda: SimpleNamespace(world_size=1),
            backend_map={"memcache": lambda _: backend},
        ):
            self.connector = Guarded(config, guard.KVConnectorRole.WORKER)
        self.worker = self.connector.connector_worker
        self.caches = [torch.zeros(BLOCKS + 1, BLOCK_TOKENS, 1, width) for width in (4, 1)]
        self.connector.register_kv_caches({"layer": self.caches})

    def load(self):
        work_off(self.worker.kv_recv_thread)


def work_off(thread):
    while not thread.request_queue.empty():
        thread._handle_request(thread.request_queue.get())


class SteppedEngine:
    def __init__(self, config):
        self.pool = {}
        self.computed_tokens = 0
        self.ranks = [SteppedRank(config, number, self.pool) for number in range(2)]
        layers = KVCacheGroupSpec(["layer"], FullAttentionSpec(BLOCK_TOKENS, 1, 1, torch.float32))
        no_grammars = mock.Mock(**{"should_advance.return_value": False})
        self.scheduler = Scheduler(config, KVCacheConfig(BLOCKS + 1, [], [layers]), no_grammars, BLOCK_TOKENS)
        lookup = self.ranks[0].worker.lookup_scheduler
        self.scheduler.connector.connector_scheduler.client.lookup = lambda *query: lookup(*query, False)
        self.aggregator = KVOutputAggregator(2)

    def ask(self, name, document, blocks, answer_tokens=1):
        tokens = [1000 * document + at for at in range(blocks * BLOCK_TOKENS + 3)]
        hasher = get_request_block_hasher(BLOCK_TOKENS, sha256)
        sampling = SamplingParams(max_tokens=answer_tokens)
        self.scheduler.add_request(Request(name, tokens, sampling, None, None, block_hasher=hasher))

    def store(self, document, blocks):
        """Leaves the document in the pool, and nothing in the engine. Returns its keys in their order."""
        self.ask("stored", document, blocks)
        hashes = self.scheduler.requests["stored"].block_hashes
        self.finish()
        self.empty_cache()
        chunks = self.ranks[0].worker.token_database.process_tokens(blocks * BLOCK_TOKENS, hashes)
        return [key.to_string() for _, _, key in chunks]

    def empty_cache(self):
        assert self.scheduler.reset_prefix_cache()
        self.computed_tokens = 0
        for rank in self.ranks:
            for cache in rank.caches:
                cache.zero_()

    def step(self, after_lookups=lambda: None):
        scheduled = self.scheduler.schedule()
        after_lookups()
        self.computed_tokens += scheduled.total_num_scheduled_tokens
        if any(self.scheduler.requests[new.req_id].num_output_tokens for new in scheduled.scheduled_new_reqs):
            raise HarmError("generated tokens lost")
        outputs = [self._execute(rank, scheduled) for rank in self.ranks]
        self.scheduler.update_from_output(scheduled, self.aggregator.aggregate(outputs))

    def _execute(self, rank, scheduled):
        """Makes the calls of the NPU's model runner."""
        connector = rank.connector
        connector.bind_connector_metadata(copy.deepcopy(scheduled.kv_connector_metadata))
        connector.start_load_kv(None)
        sampled = [self._forward(rank, *each) for each in scheduled.num_scheduled_tokens.items()]
        if sampled:
            connector.wait_for_save()
            work_off(rank.worker.kv_send_thread)
            saved, loaded = connector.get_finished(scheduled.finished_req_ids)
            output = KVConnectorOutput(finished_sending=saved, finished_recving=loaded)
        else:
            output = KVConnectorOutput()
            output.finished_sending, output.finished_recving = connector.get_finished(
                scheduled.finished_req_ids
            )
            output.invalid_block_ids = connector.get_block_ids_with_load_errors()
        names = list(scheduled.num_scheduled_tokens)
        indexes = {name: at for at, name in enumerate(names)}
        return ModelRunnerOutput(names, indexes, sampled, None, {}, [], output)

    def _forward(self, rank, name, new_tokens):
        request = self.scheduler.requests[name]
        (blocks,) = self.scheduler.kv_cache_manager.get_block_ids(name)
        tokens = torch.tensor(request.all_token_ids[: request.num_computed_tokens]).float().view(-1, 1)
        slots = [blocks[at // BLOCK_TOKENS] * BLOCK_TOKENS + at % BLOCK_TOKENS for at in range(len(tokens))]
        for cache in rank.caches:
            by_slot = cache.flatten(0, 2)
            by_slot[slots[-new_tokens:]] = tokens[-new_tokens:]
            if (by_slot[slots] != tokens).any():
                raise HarmError("wrong KV")
        return [7] if len(tokens) == request.num_tokens else []

    def finish(self):
        for _ in range(400):
            for rank in self.ranks:
                rank.load()
            self.step()
            if not self.scheduler.requests:
                return
        raise HarmError("stuck" if self.scheduler.has_unfinished_requests() else "blocks never freed")


def load_succeeds(engine):
    engine.store(1, 4)
    engine.ask("a", 1, 4)
    engine.finish()
    if engine.computed_tokens != 3:
        raise HarmError("hit not used")


def ranks_fail_differently(engine):
    keys = engine.store(1, 4)
    engine.ranks[0].store.unreadable = {keys[3]}
    engine.ranks[1].store.unreadable = {keys[1]}
    engine.ask("a", 1, 4)
    engine.step()
    engine.ranks[0].load()
    engine.step()
    engine.step()
    engine.finish()
    if engine.computed_tokens > 3 * BLOCK_TOKENS + 3:
        raise HarmError("hit not used")


def load_fails_beside_a_forward_pass(engine):
    keys = engine.store(1, 4)
    engine.ranks[1].store.unreadable = {keys[2]}
    engine.ask("busy", 2, 0, answer_tokens=9)
    engine.ask("a", 1, 4)
    engine.finish()


def keys_go_after_the_lookup(engine):
    engine.store(1, 4)
    engine.ask("busy", 2, 0, answer_tokens=9)
    engine.ask("a", 1, 4)
    engine.step(after_lookups=engine.pool.clear)
    engine.finish()
    engine.empty_cache()
    engine.ask("later", 1, 4)
    engine.finish()


def keys_stay_unreadable(engine):
    engine.ranks[0].store.unreadable = set(engine.store(1, 4))
    engine.ask("a", 1, 4)
    engine.finish()


def client_leaves_during_the_load(engine):
    engine.store(1, 8)
    engine.ask("a", 1, 8)
    engine.step()
    engine.scheduler.finish_requests("a", RequestStatus.FINISHED_ABORTED)
    engine.ask("next", 2, 8, answer_tokens=9)
    engine.ranks[0].load()
    engine.step()
    engine.step()
    engine.finish()


def request_is_preempted(engine):
    engine.ask("a", 1, 4, answer_tokens=4 * BLOCK_TOKENS + 9)
    engine.ask("b", 2, 5, answer_tokens=2 * BLOCK_TOKENS)
    engine.finish()


def loads_fill_the_cache(engine):
    for document in (1, 2, 3):
        engine.store(document, 4)
    for document in (1, 2, 3):
        engine.ask(str(document), document, 4)
    engine.finish()


def as_upstream(method):
    return mock.patch.object(Guarded, method, getattr(guard.AscendStoreConnector, method))


# Each scenario with its control, which takes one part of the guard away.
SCENARIOS = {
    load_succeeds: mock.patch.object(LoadAdmission, "may_load", return_value=False),
    ranks_fail_differently: mock.patch.object(guard.CheckedLoader, "take_failed_blocks", return_value=set()),
    load_fails_beside_a_forward_pass: mock.patch.object(guard, "_report_with_finished_loads"),
    keys_go_after_the_lookup: as_upstream("build_connector_meta"),
    keys_stay_unreadable: mock.patch.object(LoadAdmission, "may_load", return_value=True),
    client_leaves_during_the_load: as_upstream("request_finished"),
    request_is_preempted: mock.patch.object(LoadAdmission, "may_load", return_value=True),
    loads_fill_the_cache: mock.patch.object(LoadAdmission, "must_wait", return_value=False),
}


def harm_of(config, scenario, change):
    with (
        change,
        mock.patch.object(KVConnectorOutput, "__init__", KVConnectorOutput.__init__),  # restored afterwards
        mock.patch.object(type(config.model_config), "use_mla", True),
        mock.patch.object(ascend_store_connector, "LookupKeyServer"),
        mock.patch.object(pool_scheduler, "LookupKeyClient"),
        mock.patch.object(kv_transfer.KVTransferThread, "start", lambda thread: thread.ready_event.set()),
    ):
        try:
            scenario(SteppedEngine(config))
        except HarmError as error:
            return str(error)
    return None


def start_with_other_code(config):
    edited = guard.installed_fingerprints() | {"vllm/v1/outputs.py": "0"}
    try:
        harm_of(
            config, load_succeeds, mock.patch.object(guard, "installed_fingerprints", return_value=edited)
        )
    except RuntimeError as error:
        return str(error)
    return "it started"


def main():
    transfer = KVTransferConfig(
        kv_connector=Guarded.__name__,
        kv_connector_module_path=guard.__name__,
        kv_role="kv_both",
        kv_connector_extra_config={"backend": "memcache", "load_async": True},
    )
    arguments = EngineArgs(
        model=sys.argv[1],
        block_size=BLOCK_TOKENS,
        max_model_len=BLOCKS * BLOCK_TOKENS,
        kv_transfer_config=transfer,
    )
    config = arguments.create_engine_config()
    config.cache_config.num_gpu_blocks = BLOCKS + 1
    init_none_hash(sha256)
    results = {"other code": start_with_other_code(config)}
    for scenario, control in SCENARIOS.items():
        results[scenario.__name__] = {
            "guard": harm_of(config, scenario, contextlib.nullcontext()),
            "control": harm_of(config, scenario, control),
        }
    print(json.dumps(results))


if __name__ == "__main__":
    main()
