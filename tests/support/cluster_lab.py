"""Clusters of real daemons on one machine: each node with an address of its own, one emulated memory under all of them.

On loopback addresses (``Cluster``) they need no root; in network namespaces (``hosts``) they can be cut off as well.
"""

import contextlib
import json
import os
import random
import shutil
import socket
import subprocess
import sys
import tempfile
import time
import weakref
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Any, Protocol, Self

from kvtierd.cluster.certificates.authority import make_authority, write_certificate_and_key
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.emulator.build import ensure_driver
from kvtierd.emulator.memory import MEMORY_OF, cleanup
from kvtierd.errors import KvtierError
from kvtierd.node.planning.inputs import emulator_cache_directory
from kvtierd.plan.units import LEASE_FILE
from kvtierd.tools.load.stream import Completion, complete
from kvtierd.units.guard_file import read_deadline
from tests.support.nodes import RealNode, SettingsData, gateway_ports, is_failing, timeout_ignored, to_toml
from tests.support.waiting import wait_until

NAMES = ("a", "b", "c", "d", "e", "f")
LEASE = {"cluster": {"mode": "lease", "lease": "6s"}}
STATIC = {"cluster": {"mode": "static", "master": "a"}}
# The first level holds one prompt and a bit, so that one that comes again has to come from the pool; and the engine's own
# pause after a failed call is short, since it is not what is measured.
ENGINE = {"args": {"preset": "tiny", "l1": "640KiB", "l3-cooldown": "500ms"}}
CLOCK = Path(__file__).parent / "clock"
NETS = range(1, 255)


class Hosts(Protocol):
    """Where nodes run, beside the machine's own network; ``number`` counts from 1."""

    def address(self, number: int) -> str: ...

    def enter(self, number: int) -> list[str]: ...

    def inside(self, number: int, function: Callable[[], Any]) -> Any: ...


class Loopback:
    """Hosts at 127.77.NET.NUMBER, in a net that no other instance has, in any process.

    Peers listen on the default ports, so clusters that run side by side need different addresses. A net is claimed by
    binding an abstract unix socket, as ``PortClaims`` claims ports; the claim ends with the instance.
    """

    def __init__(self) -> None:
        self._claim = socket.socket(socket.AF_UNIX)
        weakref.finalize(self, self._claim.close)
        for net in random.SystemRandom().sample(NETS, len(NETS)):
            with contextlib.suppress(OSError):  # the net is another's
                self._claim.bind(f"\0kvtierd-test-net-{net}")
                self._net = net
                return
        raise AssertionError("all loopback nets are claimed")

    def address(self, number: int) -> str:
        return f"127.77.{self._net}.{number}"

    def enter(self, number: int) -> list[str]:
        return []

    def inside(self, number: int, function: Callable[[], Any]) -> Any:
        return function()


class ClusterNode(RealNode):
    """A node at an address of ``hosts``, whose pool is in the cluster's emulated memory."""

    def __init__(self, name: str, memory: Path, hosts: Hosts, number: int, *settings: SettingsData) -> None:
        super().__init__({"node": {"name": name}, "engine": {"ref": ENGINE}}, *settings, wait=False)
        self.name = name
        self.own_clock = False
        self.hosts = hosts
        self.number = number
        self.root = self.directory / "run" / "emulation"
        self.root.mkdir(parents=True)
        (self.root / MEMORY_OF).symlink_to(memory)
        self.ports = {key: port for key, port in self.read_settings()["meta"].items() if key.endswith("port")}

    def start_daemon(self) -> None:
        env = {k: v for k, v in os.environ.items() if not k.startswith("KVTIERD_")}
        if self.own_clock:
            env |= {"PYTHONPATH": str(CLOCK), "LAB_CLOCK": str(self.directory / "clock")}
        with self._log.open("ab") as log:
            self._daemon = subprocess.Popen(
                [*self.hosts.enter(self.number), sys.executable, "-m", "kvtierd.daemon", "--settings", str(self.settings)],
                stdin=subprocess.DEVNULL, stdout=log, stderr=subprocess.STDOUT, start_new_session=True, env=env,
            )  # fmt: skip

    def set_clock(self, ahead_seconds: float) -> None:
        """Steps the wall clock of this node's daemon; ``own_clock`` was set before it started."""
        file = self.directory / "clock"
        file.with_suffix(".new").write_text(str(ahead_seconds), encoding="ascii")
        file.with_suffix(".new").rename(file)

    def inside(self, function: Callable[[], Any]) -> Any:
        """Calls it where this node's loopback is."""
        return self.hosts.inside(self.number, function)

    def ask(self, prompt: str, tokens: int = 4) -> Completion:
        """One request to the engine. Call it ``inside``."""
        return complete(
            "127.0.0.1", self.engine_port, model="refengine", prompt=prompt, max_tokens=tokens, timeout_seconds=30
        )  # fmt: skip

    def peers(self) -> pb.PeersReply | None:
        with contextlib.suppress(KvtierError):
            return self.client.peers()
        return None

    def peers_json(self) -> dict[str, Any]:
        done = self.kvtierctl("peers", "--json")
        assert done.returncode in {0, 1}, done.stderr
        told: dict[str, Any] = json.loads(done.stdout)
        return told

    def guard_deadline_seconds(self) -> float:
        """When the guard kills the MetaService, by CLOCK_BOOTTIME."""
        return read_deadline(str(self.directory / "run" / LEASE_FILE)) or 0.0


class Cluster:
    """Nodes a, b, ... with the same settings. Entering starts their daemons; leaving ends all their processes.

    ``settings`` are merged as for ``RealNode``. The mode is ``LEASE`` unless they name one. The last ``observers``
    nodes have no vote. A gateway has the same ports on all nodes.
    """

    def __init__(
        self,
        count: int,
        *settings: SettingsData,
        observers: int = 0,
        hosts: Hosts | None = None,
        tls: bool = False,
    ) -> None:
        ensure_driver(emulator_cache_directory())  # here, since all daemons would build it at the same time
        self.memory = Path(tempfile.mkdtemp(prefix="kvtierd-cluster-"))
        self.hosts = hosts or Loopback()
        names = NAMES[: count + observers]
        self.addresses = {name: self.hosts.address(number) for number, name in enumerate(names, start=1)}
        peers: list[dict[str, Any]] = [{"name": name, "address": self.addresses[name]} for name in names]
        for observer in peers[count:]:
            observer["voter"] = False
        defaults: list[SettingsData] = [
            {"cluster": {"name": "lab", "insecure": True, "relay_processes": 2, "peers": peers}}
        ]
        if not any("mode" in each.get("cluster", {}) for each in settings):
            defaults.append(LEASE)
        if any("gateway" in each for each in settings):
            defaults.append({"gateway": gateway_ports()})
        self.nodes = {
            name: ClusterNode(name, self.memory, self.hosts, number, *defaults, *settings)
            for number, name in enumerate(names, start=1)
        }
        if tls:
            self._use_tls()

    def configure(self, *changes: SettingsData) -> None:
        """Merges the changes into the settings file of every node."""
        for node in self.nodes.values():
            node.configure(*changes)

    def _use_tls(self) -> None:
        self._authority = make_authority(self.memory / "ca")
        for node in self.nodes.values():
            self.issue_certificate(node)
            files = {
                "ca": self.memory / "ca" / "ca.pem",
                "cert": node.directory / "node.pem",
                "key": node.directory / "node.key",
            }
            node.configure({"cluster": {"insecure": None, "tls": files}})

    def run_in_ca_directory(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Runs kvtierctl as on an operator's machine, which has the CA and the cluster's settings, but no daemon."""
        directory = self.memory / "ca"
        settings = {"cluster": self["a"].read_settings()["cluster"], "pool": {"dram": "64MiB"}}
        settings["paths"] = {"runtime": directory / "no-daemon"}
        (directory / "kvtierd.toml").write_text(to_toml(settings))
        argv = [sys.executable, "-m", "kvtierd.cli", "--settings", "kvtierd.toml", *arguments]
        return subprocess.run(argv, cwd=directory, capture_output=True, text=True, timeout=120, check=False)

    def issue_certificate(self, node: ClusterNode) -> None:
        issued = self._authority.issue(node.name, "lab", [self.addresses[node.name]])
        write_certificate_and_key(
            node.directory / "node.pem", issued.certificate_pem, node.directory / "node.key", issued.key_pem
        )

    def __enter__(self) -> Self:
        try:
            for node in self.nodes.values():
                node.start_daemon()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Ends all nodes, and keeps their logs if an exception is being handled."""
        with timeout_ignored(), contextlib.ExitStack() as stack:
            stack.callback(shutil.rmtree, self.memory, ignore_errors=True)
            stack.callback(cleanup, self.memory)
            for node in self.nodes.values():
                stack.callback(node.close)
            for node in self.nodes.values():
                stack.callback(node.kill_host)
            # Before any node is killed, which the others would report.
            if is_failing():
                print(*(node.keep_logs() for node in self.nodes.values()), sep="\n")

    def __getitem__(self, name: str) -> ClusterNode:
        return self.nodes[name]

    def others(self, name: str) -> list[ClusterNode]:
        return [node for node in self.nodes.values() if node.name != name]

    def living(self, *, but: Collection[str] = ()) -> list[ClusterNode]:
        """Nodes whose daemon runs, without those."""
        return [node for node in self.nodes.values() if node.alive and node.name not in but]

    def masters(self) -> list[str]:
        """Who says of itself that it is the master."""
        told = {node.name: node.peers() for node in self.living()}
        return [name for name, reply in told.items() if reply is not None and reply.role == "master"]

    def master(self, idle_seconds: float = 40.0, *, but: Collection[str] = ()) -> str:
        """Waits for one master that all nodes follow, and returns its name. The nodes in ``but`` do not count."""

        def agreed_master() -> str | None:
            replies = {node.name: node.peers() for node in self.living(but=but)}
            masters = [
                name for name, reply in replies.items() if reply is not None and reply.role == "master"
            ]
            followed = {reply and reply.master for reply in replies.values()}
            return masters[0] if len(masters) == 1 and followed == set(masters) else None

        master: str = wait_until(agreed_master, idle_seconds, self.told)
        return master

    def epoch(self) -> int:
        """The highest that anybody knows."""
        return max((r.epoch for node in self.living() if (r := node.peers()) is not None), default=0)

    def wait_well(self, idle_seconds: float = 90.0, *, but: Collection[str] = ()) -> str:
        """Until there is a master and everything runs everywhere with nothing to complain of. The master."""

        def well() -> bool:
            nodes = self.living(but=but)
            told = [(node.status(), node.peers()) for node in nodes]
            masters = [n.name for n, (_, p) in zip(nodes, told, strict=True) if p and p.role == "master"]
            return len(masters) == 1 and all(
                s.tier_state == "joinable"
                and not [t for t in s.problems if not _of_the_missing(t)]
                and sum(u.kind not in {"gateway", "door"} for u in s.units) == 4
                and all(u.state in {"ready", "stopped"} for u in s.units)
                and all(u.hit_proof.verdict != "running" for u in s.units)
                and p is not None
                and p.master == masters[0]
                for s, p in told
            )

        wait_until(well, idle_seconds, self.told)
        return self.master(but=but)

    def told(self) -> str:
        return "\n".join(node.describe() for node in self.nodes.values())


def _of_the_missing(problem: str) -> bool:
    """Whether the problem is one that the test has made: a node that is down, or a mix of releases."""
    return any(text in problem for text in ("not heard of", "cannot be reached", "fine during an upgrade"))


def hits(lab: Cluster, writer: str, reader: str) -> bool:
    """Whether what one node's engine computes is read from the pool by the other's."""
    prompt = f"{time.monotonic()} what one has computed the other reads " * 12
    lab[writer].ask(prompt)
    time.sleep(0.5)
    return int(lab[reader].ask(prompt).usage.get("kvtier", {}).get("l3_tokens", 0)) > 0
