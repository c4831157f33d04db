"""The practice guide's deployment under the real daemon, on a CPU over the emulated driver.

Node a runs vllm-ascend 0.13's unchanged connector: two ranks an engine, from card 2 on, asynchronous scheduling, and
the pool in the engines' memory over device_rdma. The gateway stands in front of them.

    with GuideLab(engines=1, model=generated_model("100m"), engine={"args": {"max-model-len": 8192}}) as lab:
        kvtierctl(lab.node, "status")  # requests for MODEL_NAME go to lab.gateway_port or lab.ports["vllm1"]
"""

import contextlib
import sys
import tomllib
from unittest import mock

from kvtierd.base.events import NO_PLAN_EVENT
from kvtierd.pool.state_machine import LOST_ROLE_REMEDY
from kvtierd.workload.demo import LONG_TIMEOUT_ENGINE, free_ports
from tests.guide import programs
from tests.support.cluster_lab import STATIC, Cluster
from tests.support.environments import STAND_INS, VLLM_ASCEND_0_13, environment
from tests.support.nodes import merge
from tests.support.waiting import wait_until

MODEL_NAME = "guide"
NEIGHBOUR = "ref"
RANKS = 2
FIRST_CARD = 2
IDLE_SECONDS = 120  # a wait fails after so long without work, or five times as long with it
WITHOUT_GUARD = {"node": {"patch_engines": False}}


class GuideLab:
    """A context manager. The engines are called vllm1, vllm2, and so on. Each rank gives 1 GiB to the pool.

    Args:
        settings: Merged into those of each node.
        model: The model's directory; by default the tiny one.
        memcache: "1.0.0", which is the guide's, or "1.3.0".
        neighbour: Adds the node b, whose reference engine holds 1 GiB of the pool and gets no requests.
        engine: Merged into the settings of each vLLM: ``{"args": {"max-num-seqs": 1}}``.
    """

    def __init__(self, *settings, engines=2, model=None, memcache="1.0.0", neighbour=False, engine=None):
        self.model = model or programs.generated_model()
        self.memcache = memcache
        self.ports = {f"vllm{number}": port for number, port in enumerate(free_ports(engines), start=1)}
        (self.gateway_port,) = free_ports(1)
        self.cluster = Cluster(2 if neighbour else 1, STATIC, {"cluster": {"relay_processes": 1}})
        self.node = self.cluster["a"]
        self.directory = self.cluster.memory
        self.stall_file = self.directory / "stalled"  # the MetaService stalls while it exists
        self._delay_file = self.directory / "load-delay"
        try:
            self.delay_loads(0)
            self._configure(engine or {}, settings)
        except BaseException:
            self.cluster.close()
            raise

    def _configure(self, engine, settings):
        own_python = programs.own_python(self.memcache, self.directory)
        preload = {"env": {"LD_PRELOAD": programs.ordinary_pages(self.directory)}}
        common = {
            "pool": {"dram": "1GiB", "placement": "engine", "protocol": "device_rdma"},
            "meta": {"python": programs.stalling_python(own_python, self.stall_file), "host_alias": False},
            "engine": {NEIGHBOUR: None},
        }
        self.cluster.configure(common, *settings)
        # In turn, so that each engine loads what the other has saved.
        gateway = {"policy": "round_robin", "port": self.gateway_port, "model": self.model, "nodes": ["a"]}
        self.node.configure(
            {
                "pool": {"dram": f"{RANKS * len(self.ports)}GiB"},
                "engine": self._vllm_settings(merge(preload, engine)),
                "gateway": gateway,
            }
        )
        if len(self.cluster.nodes) == 1:
            self.node.configure({"cluster": None})
            return
        neighbour = merge(
            tomllib.loads(LONG_TIMEOUT_ENGINE), {"python": own_python, "args": {"preset": "tiny"}}
        )
        self.cluster["b"].configure({"engine": {NEIGHBOUR: merge(neighbour, preload)}})
        if self.node.read_settings()["meta"].get("endpoint") == "direct":
            # Clients then expect the same ports on every node.
            ports = {"port": self.node.port, "config_store_port": self.node.store_port}
            self.cluster.configure({"meta": ports})

    def _vllm_settings(self, changes):
        defaults = {
            "plugin": "vllm-ascend",
            "python": programs.vllm_python(self.memcache, self.directory),
            "model": self.model,
            "args": {
                "served-model-name": MODEL_NAME,
                "tensor-parallel-size": RANKS,
                "async-scheduling": True,
                "max-model-len": 2048,
                "dtype": "float32",
                "enforce-eager": True,
                "enable-prompt-tokens-details": True,
            },
            "env": {
                "ASCEND_STAND_INS": STAND_INS,
                "ASCEND_LOAD_DELAY_FILE": self._delay_file,
                "VLLM_CACHE_ROOT": environment(VLLM_ASCEND_0_13) / "cache",
            },
        }
        engines = {}
        for index, (name, port) in enumerate(self.ports.items()):
            cards = [FIRST_CARD + RANKS * index + rank for rank in range(RANKS)]
            engines[name] = merge({"port": port, "devices": cards, **defaults}, changes)
        return engines

    def __enter__(self):
        try:
            python = programs.daemon_python(self.directory)
            # Away from the checkout, which "python -m" would prefer to a release.
            with mock.patch.object(sys, "executable", python), contextlib.chdir("/"):
                self.cluster.__enter__()
            self.wait_ready()
            self.wait_for_all_memory()
        except BaseException:
            self.cluster.close()
            raise
        return self

    def __exit__(self, *_):
        self.cluster.close()

    def delay_loads(self, seconds):
        """Makes each further load of the vLLMs begin so much later."""
        new_file = self._delay_file.with_suffix(".new")
        new_file.write_text(str(seconds))
        new_file.replace(self._delay_file)  # an engine must not read an empty file

    def wait_until(self, condition, what):
        return wait_until(
            condition,
            what=lambda: f"{what}\n{self.describe()}",
            max_poll_seconds=0.2,
            idle_seconds=IDLE_SECONDS,
        )

    def wait_ready(self):
        """Until the pool accepts clients, all engines serve, and the gateway routes to those of node a."""
        self.wait_until(self._is_ready, "the lab is ready")

    def wait_for_all_memory(self):
        planned_bytes = sum(map(dram_gib_of, self.cluster.nodes.values())) * 2**30
        self.wait_until(lambda: self.pool().capacity_bytes == planned_bytes, "the pool has all its memory")

    def _is_ready(self):
        # Without the endpoint, nothing mends a lost role report. The engines that run do not need it.
        reasons = [reason for node in self.cluster.living() for reason in node.status().tier_reasons]
        wanted_state = "pool_ready" if LOST_ROLE_REMEDY in reasons else "joinable"
        for node in self.cluster.nodes.values():
            assert node.alive, node.log()
            status = node.status()
            assert status.units or not self.events(NO_PLAN_EVENT), status.problems
            states = {unit.state for unit in status.units if unit.kind == "engine"}
            assert "failed" not in states, self.describe()
            if status.tier_state != wanted_state or not states or states - {"ready", "degraded"}:
                return False
            if status.pending_restarts:  # or the next event would hit an engine that is joining
                return False
        return sum(worker.state == "in" for worker in self.node.status().gateway.workers) == len(self.ports)

    def events(self, kind):
        """Of all nodes."""
        nodes = self.cluster.nodes.values()
        return [event for node in nodes for event in node.client.events(last=1000) if event.kind == kind]

    def master(self):
        return self.cluster[self.cluster.master()] if len(self.cluster.nodes) > 1 else self.node

    def pool(self):
        """Its row of the status."""
        return next(tier for tier in self.master().status().tiers if tier.name == "L3")

    def log_file(self, engine):
        return self.node.directory / "logs" / "units" / f"kvtier-engine-{engine}.log"

    def describe(self):
        """The nodes' states and events, and the engines' last output."""
        logs = [self.log_file(engine) for engine in self.ports]
        tails = [log.read_text(errors="replace")[-3000:] for log in logs if log.exists()]
        return "\n".join([self.cluster.told(), *tails])


def dram_gib_of(node):
    return int(node.read_settings()["pool"]["dram"].removesuffix("GiB"))
