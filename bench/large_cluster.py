"""A cluster with many engines or many nodes on one machine, with TLS and a CA that can sign revisions."""

import json
import shlex
import subprocess
import sys
from pathlib import Path
from typing import Any, Self

from bench import stand_in_engine
from kvtierd.cli.revisions.nodes import CLUSTER_FILE
from kvtierd.cluster.certificates.authority import write_certificate_and_key
from kvtierd.revisions.main_file import allow_revisions
from kvtierd.workload.demo import free_ports
from tests.support.cluster_lab import STATIC, Cluster, ClusterNode
from tests.support.nodes import SettingsData, from_toml, gateway_ports, merge, to_toml
from tests.support.waiting import wait_until

MODEL_CONFIG = {"model_type": "qwen3", "num_hidden_layers": 2, "num_attention_heads": 2, "hidden_size": 128}
PATIENCE_SECONDS = 120


class LargeCluster(Cluster):
    """Two real nodes: the master ``a`` with the gateway and stand-ins for vllm-ascend, and ``b`` without engines.

    All further nodes are simulated, and claim the same engines as ``a``. The engines load until ``finish_loading``.
    """

    def __init__(self, *, engines: int, nodes: int) -> None:
        super().__init__(2, STATIC, {"cluster": {"relay_processes": 1}}, tls=True)
        self.ca = self.memory / "ca"
        self.file = self.ca / CLUSTER_FILE
        self._engine_count = engines
        self._loaded_file = self.memory / "loaded"
        self._simulated = {f"host-{number}": self.hosts.address(number) for number in range(3, nodes + 1)}
        self._peers_process: subprocess.Popen[str] | None = None
        gateway = {"nodes": ["a"], **gateway_ports()}
        self.gateway_port = gateway["port"]
        shared = {
            "node": {
                "patch_engines": False
            },  # a stand-in loads no guard, and would count as without the pool
            "cluster": self._cluster_table(),
            "pool": self["a"].read_settings()["pool"],
            "gateway": gateway,
            "engine": self._engine_tables(),
        }
        self.file.write_text(to_toml(shared))
        for node in self.nodes.values():
            self._use_shared_file(node)
        for name, address in self._simulated.items():
            issued = self._authority.issue(name, "lab", [address])
            files = self.ca / name
            write_certificate_and_key(
                files.with_suffix(".pem"), issued.certificate_pem, files.with_suffix(".key"), issued.key_pem
            )

    def _cluster_table(self) -> dict[str, Any]:
        peers = [{"name": name, "address": at} for name, at in (self.addresses | self._simulated).items()]
        return merge(self["a"].read_settings()["cluster"], {"tls": None, "peers": peers})

    def _engine_tables(self) -> dict[str, Any]:
        model = self.memory / stand_in_engine.MODEL
        model.mkdir()
        (model / "config.json").write_text(json.dumps(MODEL_CONFIG))
        common = {
            "plugin": "vllm-ascend",
            "version": "0.23.0",
            "python": self._write_interpreter(),
            "model": model,
            "args": {"served-model-name": stand_in_engine.MODEL},
            "weights_id": "bench",
            "nodes": ["a", *self._simulated],
        }
        ports = free_ports(self._engine_count)
        return {f"e{die}": common | {"devices": [die], "port": port} for die, port in enumerate(ports)}

    def _write_interpreter(self) -> Path:
        """Writes a ``python`` that runs the stand-in when it is to serve, and else the real one."""
        stand_in = shlex.join([sys.executable, "-I", "-S", stand_in_engine.__file__, str(self._loaded_file)])
        lines = [
            "#!/bin/sh",
            f'if [ "${{*#*--port}}" != "$*" ]; then exec {stand_in} "$@"; fi',
            f'exec {shlex.quote(sys.executable)} "$@"',
        ]
        file = self.memory / "python"
        file.write_text("\n".join(lines) + "\n")
        file.chmod(0o755)
        return file

    def _use_shared_file(self, node: ClusterNode) -> None:
        """Moves what sets the node apart into a drop-in, so that a revision can replace its main file."""
        own = node.read_settings()
        tls = own.pop("cluster")["tls"]
        node.write_drop_in("host", merge(own, {"engine": None, "pool": None, "cluster": {"tls": tls}}))
        node.settings.write_text(self.file.read_text())
        allow_revisions(node.settings)

    def edit(self, changes: SettingsData) -> None:
        """Merges the changes into the CA's copy of the settings."""
        self.file.write_text(to_toml(merge(from_toml(self.file.read_text()), changes)))

    def __enter__(self) -> Self:
        if self._simulated:
            argv = [sys.executable, "-m", "bench.simulated_peers", str(self.ca), *self._simulated]
            self._peers_process = subprocess.Popen(
                argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
            )
        return super().__enter__()

    def close(self) -> None:
        if self._peers_process is not None:
            self._peers_process.kill()
            self._peers_process.communicate()
        super().close()

    def wait_for_engines(self, state: str) -> None:
        def is_reached() -> bool:
            has_plan = self["a"].unit("engine-e0") is not None
            units = self["a"].status().units if has_plan else []
            engines = [u for u in units if u.kind == "engine" and u.hit_proof.verdict != "running"]
            return sum(bool(unit.pid) and unit.state == state for unit in engines) == self._engine_count

        wait_until(is_reached, PATIENCE_SECONDS, self["a"].describe, max_poll_seconds=2)

    def finish_loading(self) -> None:
        """Lets the engines answer, waits until they are ready, and has the simulated nodes say the same."""
        self._loaded_file.touch()
        self.wait_for_engines("ready")
        if (process := self._peers_process) is not None:
            assert process.stdin is not None
            assert process.stdout is not None
            print("refresh", file=process.stdin, flush=True)
            assert process.stdout.readline(), "the simulated peers have ended"
