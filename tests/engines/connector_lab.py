"""Nodes under the real daemon whose engines use upstream's connectors, on a CPU over the emulated driver.

    with ConnectorLab([Wanted("bulk", "bulk"), Wanted("async", "async")]) as lab:
        lab["bulk"].ask(prompt(1))
        print(lab["async"].ask(prompt(1)).pool_tokens)

To keep such a node running until Ctrl-C or SIGTERM:

    .venv/bin/python tests/engines/connector_lab.py bulk layer async v023 sglang [--placement engine]
        [--ranks 2] [--data-ranks 2]
"""

import argparse
import contextlib
import dataclasses
import functools
import http.client
import itertools
import json
import os
import random
import signal
import time
import tomllib
import urllib.request
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from kvtierd.base.secrets.files import read_secret
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.plan.model import NodePlan, UnitSpec
from kvtierd.workload.demo import free_ports, readiness_obstacle
from tests.engines.model_kinds import model_of_kind
from tests.support.cluster_lab import STATIC, Cluster, ClusterNode, Hosts
from tests.support.environments import (
    SGLANG,
    STAND_INS,
    VLLM_ASCEND,
    VLLM_ASCEND_0_35,
    environment,
    make_model,
)
from tests.support.nodes import SettingsData, merge
from tests.support.waiting import wait_until

IN_ENGINE = Path(__file__).resolve().parent / "in_engine"
VLLM_ASCEND_0_23 = "vllm-ascend-cpu-0.23"

BLOCK_TOKENS = 128
ANSWER_TOKENS = 4
BYTE_TOKENS = range(3, 259)  # of the generated models
READY_SECONDS = 900.0  # several engines at once on a busy machine
REQUEST_SECONDS = 90.0
POLL_SECONDS = 0.5  # asking for the status more often takes a good part of a core from the starting engines
SAMPLE_SECONDS = 1.0  # the daemon's interval: a sample that ends this much later has begun later too

# Without vLLM's own prefix cache, all cached tokens are the pool's.
_VLLM = {
    "args": {"max-model-len": 4096, "enable-prefix-caching": False},
    "env": {"ASCEND_STAND_INS": STAND_INS},
}
CONNECTORS: dict[str, tuple[str, SettingsData]] = {
    "bulk": (VLLM_ASCEND, merge(_VLLM, {"args": {"kv-transfer": {"load_async": False}}})),
    "layer": (VLLM_ASCEND, merge(_VLLM, {"args": {"kv-transfer": {"use_layerwise": True}}})),
    "async": (VLLM_ASCEND, _VLLM),  # the defaults
    "v023": (VLLM_ASCEND_0_23, _VLLM),
    "v035": (VLLM_ASCEND_0_35, _VLLM),
    "sglang": (SGLANG, {}),
}
# For an engine's args.kv-transfer: a second connector, which has no blocks.
IDLE_CONNECTOR = {"kv_connector": "IdleConnector", "kv_connector_module_path": "idle_connector"}
# For the lab of a control, which the proof of hits would spare its harm too.
WITHOUT_GUARD = {"node": {"patch_engines": False}, "policy": {"prove_hits": False}}


@dataclasses.dataclass(frozen=True)
class Wanted:
    """An engine that the lab is to run.

    Attributes:
        connector: A key of ``CONNECTORS``.
        model: Where its model is put, below the lab's directory.
        kind: A key of ``model_kinds.KINDS``, for another model than the Llama.
        seed: Of the model's weights.
        ranks: Its tensor-parallel size.
        data_ranks: Its data-parallel size. Each of these ranks has ``ranks`` devices and an L1 of its own.
        settings: Merged into its ``[[engine]]`` table: ``{"args": {"max-num-seqs": 1}}``.
    """

    name: str
    connector: str
    node: str = "a"
    model: str = "tiny"
    kind: str = ""
    seed: int = 0
    ranks: int = 1
    data_ranks: int = 1
    settings: SettingsData = dataclasses.field(default_factory=dict)


@dataclasses.dataclass(frozen=True)
class Answer:
    """The generated tokens, their log-probabilities, and how many of the prompt's tokens came from the pool."""

    tokens: tuple[int, ...]
    logprobs: tuple[float, ...]
    pool_tokens: int
    own_tokens: tuple[int, int] | None = None  # from L1 and L2, which only SGLang tells


class RequestError(Exception):
    """The engine gave no answer."""


def prompt(seed: int | str, blocks: int = 4, vocabulary: range = BYTE_TOKENS) -> list[int]:
    """Tokens for so many whole blocks and a few more. Prompts of one seed begin alike."""
    return random.Random(seed).choices(vocabulary, k=blocks * BLOCK_TOKENS + 8)


@dataclasses.dataclass(eq=False)
class EngineClient:
    """Sends requests to an engine or a gateway. ``headers`` go with each request, and ``fields`` with each ``ask``."""

    name: str
    connector: str
    model: Path
    port: int
    headers: dict[str, str] = dataclasses.field(default_factory=dict)
    fields: dict[str, Any] = dataclasses.field(default_factory=dict)
    timeout_seconds: float = REQUEST_SECONDS

    def request(
        self, method: str, path: str, body: Any = None, headers: dict[str, str] | None = None
    ) -> bytes:
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=self.timeout_seconds)
        try:
            with contextlib.closing(connection):
                text = None if body is None else json.dumps(body)
                connection.request(
                    method,
                    path,
                    text,
                    {"Content-Type": "application/json", **self.headers, **(headers or {})},
                )
                response = connection.getresponse()
                content = response.read()
        except (OSError, http.client.HTTPException) as error:
            raise RequestError(f"{self.name}: {error!r}") from error
        if response.status != 200:
            raise RequestError(f"{self.name}: HTTP {response.status}: {content[:200]!r}")
        return content

    def ask(self, tokens: Sequence[int], **fields: Any) -> Answer:
        send = self._ask_sglang if self.connector == "sglang" else self._ask_vllm
        return send(tokens, self.fields | fields)

    def _ask_vllm(self, tokens: Sequence[int], fields: dict[str, Any]) -> Answer:
        body = {"prompt": tokens, "max_tokens": ANSWER_TOKENS, "temperature": 0, "ignore_eos": True}
        body |= {"logprobs": 0, "return_tokens_as_token_ids": True}
        got = json.loads(self.request("POST", "/v1/completions", body | fields))
        logprobs = got["choices"][0]["logprobs"]
        if got["choices"][0]["finish_reason"] != "length":
            raise RequestError(f"{self.name}: {got['choices'][0]}")
        cached = (got["usage"].get("prompt_tokens_details") or {}).get("cached_tokens") or 0
        ids = tuple(int(token.removeprefix("token_id:")) for token in logprobs["tokens"])
        return Answer(ids, tuple(logprobs["token_logprobs"]), cached)

    def _ask_sglang(self, tokens: Sequence[int], fields: dict[str, Any]) -> Answer:
        sampling = {"max_new_tokens": ANSWER_TOKENS, "temperature": 0, "ignore_eos": True}
        body = {"input_ids": tokens, "sampling_params": sampling, "return_logprob": True}
        told = json.loads(self.request("POST", "/generate", body | fields))["meta_info"]
        if told["finish_reason"]["type"] != "length":
            raise RequestError(f"{self.name}: {told['finish_reason']}")
        logprobs, ids, _texts = zip(*told["output_token_logprobs"], strict=True)
        tiers = told.get("cached_tokens_details") or {}
        return Answer(
            ids, logprobs, tiers.get("storage") or 0, (tiers.get("device", 0), tiers.get("host", 0))
        )

    def empty_own_tiers(self) -> None:
        """The lab's vLLM has none, unless its settings turn the prefix cache on. SGLang needs an ``Engine``."""
        assert self.connector != "sglang"


class Engine(EngineClient):
    """A running engine of the lab."""

    def __init__(self, wanted: Wanted, node: ClusterNode, models: Path) -> None:
        model = (
            model_of_kind(wanted.kind) if wanted.kind else make_model(models / wanted.model, seed=wanted.seed)
        )
        super().__init__(wanted.name, wanted.connector, model, consecutive_ports(wanted.data_ranks))
        self.node = node
        self.ranks = wanted.ranks
        self.hooks = node.directory / "hooks" / wanted.name  # see in_engine/lab_hooks.py
        self.hooks.mkdir(parents=True)

    def empty_own_tiers(self) -> None:
        if self.connector == "sglang":
            key_file = self._flush_key_file
            headers = {"Authorization": f"Bearer {read_secret(key_file)}"} if key_file else {}
            self.request("POST", "/flush_cache?timeout=10", headers=headers)

    @functools.cached_property
    def _flush_key_file(self) -> str | None:
        """From the stored plan, since some tests flush while no daemon runs."""
        state = Path(self.node.read_settings()["paths"]["state"])
        plan = NodePlan.from_stored(json.loads((state / "plan.json").read_text()))
        return plan.unit(f"kvtier-engine-{self.name}").talk.flush["L1+L2"][0].bearer_file

    @contextlib.contextmanager
    def hold_next_lookup(self) -> Iterator[None]:
        """Keeps the engine's next lookup in the pool from beginning until the block is left."""
        (self.hooks / "batch_is_exist").touch()
        yield
        wait_until((self.hooks / "paused").exists, 60, f"{self.name} begins a lookup")
        (self.hooks / "paused").unlink()

    @contextlib.contextmanager
    def lose_a_key(self, ranks: Sequence[int] = (0,)) -> Iterator[None]:
        """Within the block, one key of each of these ranks is removed from the pool between a lookup and its load."""
        for rank in ranks:
            (self.hooks / f"lose-{rank}").touch()
        yield
        for rank in ranks:
            (self.hooks / f"lost-{rank}").unlink()  # raises if nothing was removed

    def wait_for_proof(self, verdict: str) -> None:
        """Waits until the engine is ready, and its proof of hits has this verdict."""

        def has_verdict() -> bool:
            unit = self.node.unit(f"engine-{self.name}")
            return unit is not None and unit.state == "ready" and unit.hit_proof.verdict == verdict

        wait_until(has_verdict, READY_SECONDS, self.node.describe, POLL_SECONDS)

    def failed_loads(self) -> int:
        return self.wait_for_sample()["failed_loads"] or 0

    def count_loads(self) -> int:
        """Returns how many keys MemCache has loaded for the node's engines, as the endpoint has seen it."""
        self.wait_for_sample()
        return sum(client.loads for client in self.node.status().clients)

    def wait_for_sample(self) -> dict[str, Any]:
        """Returns the engine's figures, once the daemon has sampled all that has happened until now."""
        exporter = self.node.read_settings()["observe"]["exporter"]
        called_at = time.time()

        def fresh_status() -> dict[str, Any] | None:
            with urllib.request.urlopen(
                f"http://{exporter}/status.json", timeout=REQUEST_SECONDS
            ) as response:
                status = json.load(response)
            sampled_at = status["at"] - status["age_seconds"]
            return status if sampled_at > called_at + SAMPLE_SECONDS else None

        status = wait_until(fresh_status, 60, "the daemon takes a sample")
        return next(each for each in status["engines"] if each["unit"] == self.unit.id)

    @property
    def has_scheduled_ahead(self) -> bool:
        """Whether vLLM has scheduled a request's next step before it had the token of the previous one."""
        return (self.hooks / "scheduled-ahead").exists()

    @property
    def has_async_loads(self) -> bool:
        return '"load_async":true' in " ".join(self.planned.argv)

    @property
    def planned(self) -> UnitSpec:
        plan = NodePlan.model_validate_json(self.node.client.get_plan().plan_json)
        return plan.unit(self.unit.id)

    @property
    def unit(self) -> pb.Unit:
        return next(unit for unit in self.node.status().units if unit.id == f"kvtier-engine-{self.name}")

    def log(self) -> str:
        """Of all its starts."""
        file = self.node.directory / "logs" / "units" / f"kvtier-engine-{self.name}.log"
        return file.read_text(errors="replace")


class ConnectorLab:
    """One node, or a cluster of the nodes a and b with a as its master. Use it as a context manager.

    ``settings`` are merged into those of each node.
    """

    def __init__(self, wanted: Sequence[Wanted], *settings: SettingsData, hosts: Hosts | None = None) -> None:
        count = len({each.node for each in wanted})
        pool = {"dram": "1GiB", "protocol": "device_sdma"}
        self.cluster = Cluster(count, STATIC, {"pool": pool, "engine": {"ref": None}}, hosts=hosts)
        self.node = self.cluster["a"]
        try:
            self.engines = {
                each.name: Engine(each, self.cluster[each.node], self.cluster.memory) for each in wanted
            }
            if count == 1:
                self.node.configure({"cluster": None})
            for node in self.cluster.nodes.values():
                here = [each for each in wanted if each.node == node.name]
                free_devices = itertools.count()
                engines = {each.name: self._engine_settings(each, free_devices) for each in here}
                node.configure({"engine": engines}, *settings)
        except BaseException:
            self.cluster.close()
            raise

    def _engine_settings(self, wanted: Wanted, free_devices: Iterator[int]) -> SettingsData:
        name, options = CONNECTORS[wanted.connector]
        engine = self.engines[wanted.name]
        own = {
            "model": engine.model,
            "port": engine.port,
            "devices": [next(free_devices) for _ in range(wanted.ranks * wanted.data_ranks)],
            "env": {
                "PYTHONPATH": IN_ENGINE,
                "LAB_FORK": "1",
                "LAB_MODEL": wanted.kind if wanted.kind in {"window", "mla"} else "llama",
                "LAB_HOOKS": engine.hooks,
                "VLLM_RPC_BASE_PATH": engine.node.directory,  # the nodes share a host, and so /tmp
            },
        }
        layers = [own, _parallel_options(wanted), options, wanted.settings]
        return functools.reduce(merge, layers, engine_settings_of(name))

    def __getitem__(self, name: str) -> Engine:
        return self.engines[name]

    def __enter__(self) -> ConnectorLab:
        self.cluster.__enter__()
        try:
            self.wait_ready()
        except BaseException:
            self.cluster.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.cluster.close()

    def find_notes(self, code: str) -> list[str]:
        plan = NodePlan.model_validate_json(self.node.client.get_plan().plan_json)
        return [note.message for note in plan.notes if note.code == code]

    def wait_ready(self, *, tolerated_problems: tuple[str, ...] = ()) -> None:
        """Waits until all units are ready, and no node reports a problem but those that begin with a tolerated text."""

        def is_ready(status: pb.StatusReply) -> bool:
            status.problems[:] = [text for text in status.problems if not text.startswith(tolerated_problems)]
            return not readiness_obstacle(status)

        self.node._ready_seconds = READY_SECONDS
        self.node._say = lambda _obstacle: time.sleep(POLL_SECONDS)
        self.node.wait_for("the node to be ready", is_ready)
        for node in self.cluster.others("a"):
            wait_until(functools.partial(_follows, node), READY_SECONDS, self.cluster.told, POLL_SECONDS)


class StartingLab(ConnectorLab):
    """For tests that watch the engines start."""

    def wait_ready(self, **_options: Any) -> None:
        pass


def consecutive_ports(count: int) -> int:
    """Claims that many unused ports in a row, as ranks with a port each need them, and returns the first."""
    while True:
        ports = sorted(free_ports(count))
        if ports[-1] - ports[0] == count - 1:
            return ports[0]


def engine_settings_of(name: str) -> dict[str, Any]:
    """Returns the settings that an engine needs to run in this cached environment."""
    return tomllib.loads((environment(name) / "engine.toml").read_text())


def _parallel_options(wanted: Wanted) -> dict[str, Any]:
    processes = wanted.ranks * wanted.data_ranks
    if processes == 1:
        return {}
    if wanted.connector == "sglang":
        # Without a list of cores for each rank, SGLang wants a NUMA node for each.
        cores = itertools.islice(itertools.cycle(sorted(os.sched_getaffinity(0))), processes)
        return {
            "args": {"tp-size": wanted.ranks, "dp-size": wanted.data_ranks},
            "env": {"SGLANG_CPU_OMP_THREADS_BIND": "|".join(map(str, cores))},
        }
    sizes = {"tensor-parallel-size": wanted.ranks, "data-parallel-size": wanted.data_ranks}
    return {"args": {**sizes, "distributed-executor-backend": "mp"}}


def _follows(node: ClusterNode) -> bool:
    """Whether a node that is not the master is ready. Its own MetaService stays stopped."""
    status = node.status()
    states = {unit.state for unit in status.units if unit.kind != "meta"}
    is_proving = any(unit.hit_proof.verdict in {"waiting", "running"} for unit in status.units)
    return states == {"ready"} and not status.problems and not is_proving


def main() -> None:
    parser = argparse.ArgumentParser(description="Keep a node with upstream's connectors running.")
    parser.add_argument(
        "engines", nargs="+", help=f"{', '.join(CONNECTORS)}; more of one as layer-2, layer-3"
    )
    parser.add_argument("--placement", default="standalone")
    parser.add_argument("--protocol", default="device_sdma")
    parser.add_argument("--ranks", type=int, default=1)
    parser.add_argument("--data-ranks", type=int, default=1)
    options = parser.parse_args()
    wanted = [
        Wanted(name, name.partition("-")[0], ranks=options.ranks, data_ranks=options.data_ranks)
        for name in options.engines
    ]
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    lab = ConnectorLab(wanted, {"pool": {"placement": options.placement, "protocol": options.protocol}})
    print(f"kvtierctl --settings {lab.node.settings} status", flush=True)
    with contextlib.suppress(KeyboardInterrupt), lab:
        for engine in lab.engines.values():
            print(f"{engine.name} is ready on http://127.0.0.1:{engine.port}", flush=True)
        signal.pause()


if __name__ == "__main__":
    main()
