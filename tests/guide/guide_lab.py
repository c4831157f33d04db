"""The practice guide's deployment under the real daemon, on a CPU over the emulated driver.

Node a runs vllm-ascend 0.13's unchanged connector: two ranks an engine, from card 2 on, asynchronous scheduling, and
the pool in the engines' memory over device_rdma. The gateway stands in front of them.

    with GuideLab(engines=1, model=generated_model("100m"), engine={"args.max-model-len": 8192}) as lab:
        kvtierctl(lab.node, "status")  # requests for MODEL_NAME go to lab.gateway_port or lab.ports["vllm1"]
"""

import contextlib
import json
import os
import sys
import tomllib
from unittest import mock

from kvtierd.base.events import NO_PLAN_EVENT
from kvtierd.pool.machine import LOST_ROLE_REMEDY
from kvtierd.workload.demo import PATIENT_ENGINE, free_ports
from tests.guide import programs
from tests.support.cluster_lab import Cluster
from tests.support.environments import STAND_INS, VLLM_ASCEND_0_13, environment
from tests.support.waiting import wait_until

MODEL_NAME = "guide"
NEIGHBOUR = "ref"
RANKS = 2
FIRST_CARD = 2
# Labs that run side by side need loopback addresses of their own.
NET = 151 + int(os.environ.get("PYTEST_XDIST_WORKER", "0").removeprefix("gw"))
IDLE_SECONDS = 120  # a wait fails after so long without work, or five times as long with it


class GuideLab:
    """A context manager. The engines are called vllm1, vllm2, and so on. Each rank gives 1 GiB to the pool.

    Args:
        model: The model's directory; by default the tiny one.
        memcache: "1.0.0", which is the guide's, or "1.3.0".
        neighbour: Adds the node b, whose reference engine holds 1 GiB of the pool and gets no requests.
        engine, pool, meta: Further keys of these tables, dotted: ``{"args.load-guard": True}``.
        extra: TOML for the end of each node's settings.
    """

    def __init__(
        self,
        *,
        engines=2,
        model=None,
        memcache="1.0.0",
        neighbour=False,
        engine=(),
        pool=(),
        meta=(),
        extra="",
    ):
        self.model = model or programs.generated_model()
        self.memcache = memcache
        self.ports = {f"vllm{number}": port for number, port in enumerate(free_ports(engines), start=1)}
        (self.gateway_port,) = free_ports(1)
        self.cluster = Cluster(
            2 if neighbour else 1, 'mode = "static"\nmaster = "a"', net=NET, pool="1GiB", relay_processes=1
        )
        self.node = self.cluster["a"]
        self.directory = self.cluster.memory
        self.stall_file = self.directory / "stalled"  # the MetaService stalls while it exists
        try:
            self._write_settings(dict(engine), dict(pool), dict(meta), extra)
        except BaseException:
            self.cluster.close()
            raise

    def _write_settings(self, engine, pool, meta, extra):
        own_python = programs.own_python(self.memcache, self.directory)
        preload = {"env.LD_PRELOAD": programs.ordinary_pages(self.directory)}
        pool = {"placement": "engine", "protocol": "device_rdma", **pool}
        meta = {"python": programs.stalling_python(own_python, self.stall_file), "host_alias": False, **meta}
        for node in self.cluster.nodes.values():
            text, _, rest = node.settings.read_text().partition("[[engine]]")
            text = text.replace("[meta]\n", f"[meta]\n{_lines(meta)}")
            if meta.get("endpoint") == "direct":  # clients then expect the same ports on every node
                text = text.replace(f"port = {node.port}\n", f"port = {self.node.port}\n")
                text = text.replace(f"port = {node.store_port}\n", f"port = {self.node.store_port}\n")
            if node is self.node:
                dram_gib = RANKS * len(self.ports)
                text += self._vllm_tables(preload | engine) + self._gateway_table()
            else:
                dram_gib = 1
                keys = {
                    "name": NEIGHBOUR,
                    "python": own_python,
                    "port": node.engine_port,
                    "args.preset": "tiny",
                }
                text += f"[[engine]]\n{PATIENT_ENGINE}{_lines(keys | preload)}\n"
            text = text.replace('dram = "1GiB"\n', _lines({"dram": f"{dram_gib}GiB", **pool}))
            if len(self.cluster.nodes) > 1:
                text += rest[rest.index("[cluster]") :]
            node.settings.write_text(text + extra)

    def _vllm_tables(self, further_keys):
        common = {
            "plugin": "vllm-ascend",
            "python": programs.vllm_python(self.memcache, self.directory),
            "model": self.model,
            "args.served-model-name": MODEL_NAME,
            "args.tensor-parallel-size": RANKS,
            "args.async-scheduling": True,
            "args.max-model-len": 2048,
            "args.dtype": "float32",
            "args.enforce-eager": True,
            "args.enable-prompt-tokens-details": True,
            "env.ASCEND_STAND_INS": STAND_INS,
            "env.VLLM_CACHE_ROOT": environment(VLLM_ASCEND_0_13) / "cache",
        }
        tables = ""
        for index, (name, port) in enumerate(self.ports.items()):
            cards = [FIRST_CARD + RANKS * index + rank for rank in range(RANKS)]
            keys = {"name": name, "port": port, "devices": cards, **common, **further_keys}
            tables += f"[[engine]]\n{_lines(keys)}\n"
        return tables

    def _gateway_table(self):
        keys = {
            "port": self.gateway_port,
            "metrics_port": free_ports(1)[0],
            "model": self.model,
            "nodes": ["a"],
        }
        # In turn, so that each engine loads what the other has saved.
        return f'[gateway]\npolicy = "round_robin"\n{_lines(keys)}\n'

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
    return int(tomllib.loads(node.settings.read_text())["pool"]["dram"].removesuffix("GiB"))


def _lines(keys):
    return "".join(f"{key} = {json.dumps(value, default=str)}\n" for key, value in keys.items())
