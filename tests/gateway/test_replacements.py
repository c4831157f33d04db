"""Three real nodes behind one gateway: no request fails while every part is replaced in turn."""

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
from tests.support.demo_node import kvtierctl
from tests.support.gateway_clients import REFUSED, Answer, Load, errors, reference_texts
from tests.support.gateway_lab import replace_gateway, wait_for_workers
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.timeout(1200)]

CLIENTS = 8
NEW_VERSION = f"{kvtierd.__version__}.post1"


class Installations(Loopback):
    """Each daemon runs its own copy of the package: ``python -m`` imports from the working directory."""

    def __init__(self, root: Path) -> None:
        super().__init__()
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
    """An engine on each of three nodes, and the gateway on node a. The steps act on ``replaced_nodes``."""

    hosts: Installations

    def __init__(self, root: Path, replaced_names: str) -> None:
        super().__init__(3, {"gateway": {"nodes": ["a"]}}, hosts=Installations(root))
        self.replaced_nodes = [self[name] for name in replaced_names]
        self.url = f"http://127.0.0.1:{self['a'].read_settings()['gateway']['port']}"
        for name, node in self.nodes.items():
            self.hosts.install(node.number, kvtierd.__version__)
            node.configure({"engine": {"ref": {"host": self.addresses[name]}}})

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
def lab(tmp_path: Path, replaced_names: str) -> Iterator[GatewayCluster]:
    with GatewayCluster(tmp_path, replaced_names) as running:
        running.settle()
        yield running


def restart_engines(lab: GatewayCluster) -> None:
    for node in lab.replaced_nodes:
        lab.replace_engine(node, "restart", "ref")


def apply_new_settings(lab: GatewayCluster) -> None:
    for node in lab.replaced_nodes:
        node.configure({"engine": {"ref": {"args": {"l1": "1MiB"}}}})
        lab.replace_engine(node, "apply", "--yes")


def drain_engines(lab: GatewayCluster) -> None:
    for node in lab.replaced_nodes:
        kvtierctl(node, "drain", "ref")
        lab.replace_engine(node, "start", "ref")


def kill_daemons(lab: GatewayCluster) -> None:
    for node in lab.replaced_nodes:
        lab.replace_daemon(node, signal.SIGKILL)


def move_master(lab: GatewayCluster) -> None:
    old = lab.master()
    new = lab.others(old)[0].name
    kvtierctl(lab[old], "switchover", new)
    assert lab.master() == new


def upgrade_packages(lab: GatewayCluster) -> None:
    for node in lab.replaced_nodes:
        lab.hosts.install(node.number, NEW_VERSION)
        lab.replace_daemon(node, signal.SIGTERM)
        assert node.status().version == NEW_VERSION


def restart_gateway(lab: GatewayCluster) -> None:
    replace_gateway(lab["a"])


STEPS = {
    "engines restarted": restart_engines,
    "daemons killed and started": kill_daemons,
    "engines changed by apply": apply_new_settings,
    "master moved": move_master,
    "packages upgraded": upgrade_packages,
    "gateway restarted": restart_gateway,
    "engines drained and started": drain_engines,
}


def summary(answers: list[Answer]) -> str:
    refused = [answer.sent_at for answer in answers if answer.error == REFUSED]
    text = f"{len(errors(answers)) - len(refused)} of {len(answers) - len(refused):,} failed"
    text += f", slowest {max(answer.seconds for answer in answers):.2f} s, {len(refused)} refused"
    return text + (f" for {max(refused) - min(refused):.2f} s" if refused else "")


@pytest.mark.parametrize(
    ("replaced_names", "min_requests"), [("a", 0), pytest.param("abc", 10_000, marks=pytest.mark.search)]
)
def test_no_request_fails_while_everything_is_replaced(
    lab: GatewayCluster, min_requests: int, record_property: Callable[[str, object], None]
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
        while len(load.answers) < min_requests:
            restart_engines(lab)
    times.append(time.monotonic())

    failed = {}
    where = f"{len(lab.replaced_nodes)} of 3 nodes"
    for name, (start, end) in zip(
        [*STEPS, "further engine restarts"], itertools.pairwise(times), strict=True
    ):
        if answers := [answer for answer in load.answers if start <= answer.sent_at < end]:
            record_property(f"{where}: {name} ({end - start:.0f} s)", summary(answers))
            failed[name] = Counter(errors(answers))
    record_property(f"{where}: all replacements", summary(load.answers))
    assert not any(failed.values()), f"{failed}\n{lab.told()}"
