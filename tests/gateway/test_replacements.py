"""Three real nodes behind one gateway: no request fails while every part is replaced in turn."""

from __future__ import annotations

import itertools
import shutil
import signal
import time
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import kvtierd
from tests.support.cluster_lab import Cluster, ClusterNode, Loopback
from tests.support.gateway_clients import REFUSED, Answer, Load, errors, reference_texts
from tests.support.gateway_lab import (
    edit_settings,
    kvtierctl,
    replace_gateway,
    unused_ports,
    wait_for_workers,
)
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.timeout(1200)]

REQUESTS = 10_000
CLIENTS = 8
NEW_VERSION = f"{kvtierd.__version__}.post1"


class Installations(Loopback):
    """Each daemon runs its own copy of the package: ``python -m`` imports from the working directory."""

    def __init__(self, root: Path) -> None:
        super().__init__(net=122)
        self._root = root

    def enter(self, number: int) -> list[str]:
        return ["env", "--chdir", str(self._root / str(number))]

    def install(self, number: int, version: str) -> None:
        """Replaces the files under a running daemon, as a package manager does."""
        installed = self._root / str(number) / "kvtierd"
        new = shutil.copytree(Path(kvtierd.__file__).parent, installed.with_suffix(".new"))
        module = new / "__init__.py"
        module.write_text(module.read_text().replace(kvtierd.__version__, version))
        if installed.exists():
            installed.rename(installed.with_suffix(".old"))
        new.rename(installed)
        shutil.rmtree(installed.with_suffix(".old"), ignore_errors=True)


class GatewayCluster(Cluster):
    """An engine on each of three nodes, and the gateway on node a."""

    hosts: Installations

    def __init__(self, root: Path) -> None:
        super().__init__(3, hosts=Installations(root))
        port, metrics_port = unused_ports(2, *self.nodes.values())
        self.url = f"http://127.0.0.1:{port}"
        gateway = f'[gateway]\nnodes = ["a"]\nport = {port}\nmetrics_port = {metrics_port}\n'
        for name, node in self.nodes.items():
            self.hosts.install(node.number, kvtierd.__version__)
            edit_settings(node, "[[engine]]\n", f'{gateway}\n[[engine]]\nhost = "{self.addresses[name]}"\n')

    def settle(self) -> None:
        def ready() -> bool:
            return all(
                status.tier_state == "joinable" and all(u.state in {"ready", "stopped"} for u in status.units)
                for status in (node.status() for node in self.nodes.values())
            )

        wait_until(ready, 150, self.told)
        wait_for_workers(self["a"], 3)

    def replace_engine(self, node: ClusterNode, *verb: str) -> None:
        """Runs the verb, which must lead to a new process."""
        before = node.pid("engine-ref")
        kvtierctl(node, *verb)
        wait_until(
            lambda: (u := node.unit("engine-ref")) and u.state == "ready" and u.pid != before, 90, self.told
        )

    def replace_daemon(self, node: ClusterNode, number: signal.Signals) -> None:
        before = node.pid("engine-ref"), node.pid("gateway-main")
        node.stop_daemon(number)
        node.start_daemon()
        self.settle()
        assert (node.pid("engine-ref"), node.pid("gateway-main")) == before


@pytest.fixture
def lab(tmp_path: Path) -> Iterator[GatewayCluster]:
    with GatewayCluster(tmp_path) as running:
        running.settle()
        yield running


def restart_engines(lab: GatewayCluster) -> None:
    for node in lab.nodes.values():
        lab.replace_engine(node, "restart", "ref")


def apply_new_settings(lab: GatewayCluster) -> None:
    for node in lab.nodes.values():
        edit_settings(node, 'l1 = "640KiB"', 'l1 = "1MiB"')
        lab.replace_engine(node, "apply", "--yes")


def drain_engines(lab: GatewayCluster) -> None:
    for node in lab.nodes.values():
        kvtierctl(node, "drain", "ref")
        lab.replace_engine(node, "start", "ref")


def kill_daemons(lab: GatewayCluster) -> None:
    for node in lab.nodes.values():
        lab.replace_daemon(node, signal.SIGKILL)


def move_master(lab: GatewayCluster) -> None:
    old = lab.master()
    new = lab.others(old)[0].name
    kvtierctl(lab[old], "switchover", new)
    assert lab.master() == new


def upgrade_packages(lab: GatewayCluster) -> None:
    for node in lab.nodes.values():
        lab.hosts.install(node.number, NEW_VERSION)
        lab.replace_daemon(node, signal.SIGTERM)
        assert node.status().version == NEW_VERSION


def restart_gateway(lab: GatewayCluster) -> None:
    replace_gateway(lab["a"])


STEPS = {
    "3 engines restarted": restart_engines,
    "3 daemons killed and started": kill_daemons,
    "3 engines changed by apply": apply_new_settings,
    "master moved": move_master,
    "3 packages upgraded": upgrade_packages,
    "gateway restarted": restart_gateway,
    "3 engines drained and started": drain_engines,
}


def summary(answers: list[Answer]) -> str:
    refused = [answer.sent_at for answer in answers if answer.error == REFUSED]
    text = f"{len(errors(answers)) - len(refused)} of {len(answers) - len(refused):,} failed"
    text += f", slowest {max(answer.seconds for answer in answers):.2f} s, {len(refused)} refused"
    return text + (f" for {max(refused) - min(refused):.2f} s" if refused else "")


def test_no_request_fails_while_everything_is_replaced(
    lab: GatewayCluster, record_property: Callable[[str, object], None]
) -> None:
    expected = reference_texts(f"http://{lab.addresses['a']}:{lab['a'].engine_port}")
    times = [time.monotonic()]
    with Load(lab.url, expected, clients=CLIENTS, pause_seconds=0.06) as load:
        for step in STEPS.values():
            step(lab)
            lab.settle()
            load.wait_for_more(50)
            times.append(time.monotonic())
        # Requests at rest would prove nothing, so the count is filled up under further restarts.
        while len(load.answers) < REQUESTS:
            restart_engines(lab)
    times.append(time.monotonic())

    failed = {}
    for name, (start, end) in zip(
        [*STEPS, "further engine restarts"], itertools.pairwise(times), strict=True
    ):
        if answers := [answer for answer in load.answers if start <= answer.sent_at < end]:
            record_property(f"{name} ({end - start:.0f} s)", summary(answers))
            failed[name] = Counter(errors(answers))
    record_property("all replacements", summary(load.answers))
    assert not any(failed.values()), f"{failed}\n{lab.told()}"
