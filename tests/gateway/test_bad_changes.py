"""Bad changes on all of three nodes under load: one engine is lost, no request fails, and there is a way back."""

import contextlib
import itertools
import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from kvtierd.node.history.reading import read_history
from tests.e2e.model_files import write_model
from tests.support.cluster_lab import STATIC, Cluster
from tests.support.demo_node import kvtierctl
from tests.support.gateway_clients import Load, errors, reference_texts
from tests.support.gateway_lab import wait_for_workers
from tests.support.nodes import gateway_ports, merge
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.timeout(600)]

ENGINE = "engine-ref"
# Python runs it before the engine's own code.
BAD_LIBRARY = """import os, sys, time
if sys.orig_argv[1] == "-c" and "kvtierd_refengine.server" in sys.orig_argv:
    time.sleep(float(os.environ["LOAD_SECONDS"]))
    print("RuntimeError: NPU out of memory", flush=True)
    os._exit(1)
"""
# By kind of bad change, what the other nodes must quote.
CAUSES = {
    "exits-at-once": "PYTHONMALLOC",
    "fails-late": "NPU out of memory",
    "never-ready": "not ready",
    "truncated-weights": "cannot build the engine",
}
# The checks have each cause once. make search has it in the other order.
MARKS_OF_CHECKED_CASE = {
    ("truncated-weights", "at-once"): (),
    ("exits-at-once", "in-turn"): pytest.mark.release,
    ("fails-late", "at-once"): pytest.mark.release,
    ("never-ready", "in-turn"): pytest.mark.release,
}
EXITS_AT_ONCE = {"env": {"PYTHONMALLOC": "jemalloc"}}


class Lab(Cluster):
    """The nodes share their weights, as over NFS.

    Attributes:
        bad_changes: By kind, the engine's new settings, or ``None`` for new weights.
    """

    def __init__(self, *, gateway):
        super().__init__(3)
        self.gateway = gateway
        self.link = self.memory / "model"
        self.numbers = itertools.count(100)
        self.bad_changes = {
            "exits-at-once": EXITS_AT_ONCE,
            "fails-late": {"env": {"PYTHONPATH": self.memory, "LOAD_SECONDS": "6"}},
            "never-ready": {"env": {"PYTHONPATH": self.memory, "LOAD_SECONDS": "9999"}, "ready_within": "5s"},
            "truncated-weights": None,
        }
        (self.memory / "sitecustomize.py").write_text(BAD_LIBRARY)
        write_model(self.memory / "good")
        self.link_to("good")
        ports = gateway_ports()
        self.url = f"http://127.0.0.1:{ports['port']}"
        for name, node in self.nodes.items():
            settings = {"engine": {"ref": {"model": self.link, "host": self.addresses[name]}}}
            if gateway:
                settings["gateway"] = {"nodes": ["a"], **ports}
            node.write_drop_in("00-lab", settings)

    def write_truncated_weights(self):
        """Returns a directory with damaged weights. They are new ones, since an earlier test's are still halted."""
        number = next(self.numbers)
        directory = self.memory / f"truncated-{number}"
        write_model(directory, tuned=True)
        os.truncate(directory / "model.safetensors", 5000 + number)
        return directory

    def link_to(self, directory):
        self.link.with_name("next").symlink_to(directory)
        self.link.with_name("next").rename(self.link)

    def texts(self, node):
        return reference_texts(f"http://{self.addresses[node.name]}:{node.engine_port}", str(self.link))

    def pids(self):
        return {name: node.pid(ENGINE) for name, node in self.nodes.items()}

    def change(self, node, settings):
        if settings is None:
            node.kvtierctl("restart", ENGINE)
        else:
            node.write_drop_in("change", {"engine": {"ref": settings}})
            kvtierctl(node, "apply")

    def change_all(self, settings, *, together):
        """Returns the node whose engine is lost, and the two that are halted."""
        if settings is None:
            self.link_to(self.write_truncated_weights())
        else:  # an earlier test's failure would halt the same values on all three nodes
            settings = merge(settings, {"env": {"CHANGE": str(next(self.numbers))}})
        with ThreadPoolExecutor(3 if together else 1) as threads:
            list(threads.map(lambda node: self.change(node, settings), self.nodes.values()))
        wait_until(lambda: len(self.halted()) == 2, 90, self.told, 0.3)
        halted = self.halted()
        (first,) = (node for node in self.nodes.values() if node not in halted)
        return first, halted

    def halted(self):
        return [node for node in self.nodes.values() if node.status().halted_restarts]

    def wait_ready(self, node, old_pid=0):
        def is_ready():
            unit = node.unit(ENGINE)
            return unit and unit.state == "ready" and unit.pid != old_pid

        wait_until(is_ready, 90, self.told, 0.3)

    def settle(self):
        def is_idle():
            return not any(node.status().pending_restarts for node in self.nodes.values())

        wait_until(is_idle, 120, self.told, 0.3)
        self.wait_well()
        assert not any(node.unit(ENGINE).stale for node in self.nodes.values())
        if self.gateway:
            wait_for_workers(self["a"], 3)

    def assert_a_good_change_goes_through(self):
        before = self.pids()
        settings = {"engine": {"ref": {"args": {"max-queue": next(self.numbers)}}}}
        for node in self.nodes.values():
            node.write_drop_in("good", settings)
        with ThreadPoolExecutor(3) as threads:
            verb = ("apply", "--wait", "--window", "0")
            list(threads.map(lambda node: kvtierctl(node, *verb), self.nodes.values()))
        self.settle()
        assert not before.items() & self.pids().items()

    def requests(self):
        return Load(self.url, self.texts(self["a"]), clients=2, pause_seconds=0.2, model=str(self.link))


@contextlib.contextmanager
def running_lab(*, gateway):
    with Lab(gateway=gateway) as lab:
        lab.settle()
        yield lab


def assert_still_halted(lab, halted, pids):
    time.sleep(6)  # longer than a waiting restart takes to look again
    assert lab.halted() == halted, lab.told()
    assert all(node.pid(ENGINE) == pids[node.name] for node in halted)


@pytest.fixture(scope="class")
def lab():
    with running_lab(gateway=True) as running:
        yield running


@pytest.mark.e2e
def test_a_bad_change_halts_on_the_second_node_and_a_rollback_undoes_it():
    with Cluster(2, STATIC) as lab:

        def is_recorded(node):
            return read_history(node.directory / "state", node.settings).good

        def is_settled(node):
            unit = node.unit(ENGINE)
            return unit.state == "ready" and not unit.stale and not node.status().pending_restarts

        lab.wait_well()
        wait_until(lambda: all(map(is_recorded, lab.nodes.values())), 10, lab.told, 0.3)
        spared = lab["b"].pid(ENGINE)
        lab.configure({"engine": {"ref": EXITS_AT_ONCE}})
        lab["a"].client.reload(restart_changed=True)
        wait_until(lambda: lab["a"].unit(ENGINE).state in {"backoff", "failed"}, 15, lab.told, 0.3)
        lab["b"].client.reload(restart_changed=True)
        wait_until(lambda: lab["b"].status().halted_restarts, 15, lab.told, 0.3)
        assert CAUSES["exits-at-once"] in " ".join(lab["b"].status().problems)

        for node in lab.nodes.values():
            kvtierctl(node, "rollback")
        wait_until(lambda: all(map(is_settled, lab.nodes.values())), 30, lab.told, 0.3)
        assert lab["b"].pid(ENGINE) == spared
        assert lab["a"].ask("after the rollback").text


class TestBehindAGateway:
    @pytest.mark.parametrize(
        ("kind", "order"),
        [
            pytest.param(*case, marks=MARKS_OF_CHECKED_CASE.get(case, pytest.mark.search))
            for case in itertools.product(CAUSES, ("in-turn", "at-once"))
        ],
    )
    def test_a_bad_change_costs_one_engine(self, lab, kind, order, record_property):
        settings = lab.bad_changes[kind]
        cause = CAUSES[kind]
        before = lab.pids()
        with lab.requests() as load:
            load.wait_for_more(4)
            first, halted = lab.change_all(settings, together=order == "at-once")
            for node in halted:
                status = node.kvtierctl("status")
                assert status.returncode == 1
                for words in (f"{ENGINE} on {first.name}", cause, "kvtierctl rollback"):
                    assert words in " ".join(status.stdout.split())
                assert "--ignore-halt" in node.kvtierctl("why").stdout

            if settings is None:
                assert_still_halted(lab, halted, before)
                lab.link_to("good")
                kvtierctl(first, "restart", ENGINE)
            else:
                kvtierctl(first, "rollback")
                lab.wait_ready(first)
                assert_still_halted(lab, halted, before)
                for node in halted:
                    kvtierctl(node, "rollback")
            lab.settle()
            lost = [name for name, pid in lab.pids().items() if pid != before[name]]
            assert lost == [first.name]
            lab.assert_a_good_change_goes_through()
            load.wait_for_more(4)
        failed = errors(load.answers)
        figures = f"{len(lost)} engine lost, {len(failed)} of {len(load.answers)} requests failed"
        record_property(f"bad change, {kind}, {order}", figures)
        assert failed == [], lab.told()

    def test_a_crash_brings_the_old_engine_back_and_force_shows_the_harm(self, lab):
        """The model's name and the weights behind the old name both change."""
        expected = lab.texts(lab["a"])
        truncated = lab.write_truncated_weights()
        first, (second, third) = lab.change_all({"model": truncated}, together=True)
        lab.link_to(truncated)
        assert f"{ENGINE} on {first.name}" in " ".join(kvtierctl(second, "apply", "--dry-run").split())
        pid = second.pid(ENGINE)
        os.kill(pid, signal.SIGKILL)
        lab.wait_ready(second, pid)
        wait_for_workers(lab["a"], 2)
        assert lab.halted() == [second, third]

        assert third.kvtierctl("restart", "--force", ENGINE).returncode == 1
        assert reference_texts(lab.url, str(lab.link)) == expected
        assert second.kvtierctl("restart", "--force", ENGINE).returncode == 1
        with Load(lab.url, expected, clients=1, model=str(lab.link)) as load:
            load.wait_for_more(1)
        assert len(errors(load.answers)) == len(load.answers)


@pytest.mark.release
def test_without_a_gateway_the_hold_outlasts_the_daemons_and_ends_when_the_change_works():
    with running_lab(gateway=False) as lab:
        before = lab.pids()
        first, halted = lab.change_all({"model": lab.write_truncated_weights()}, together=True)
        wait_until(lambda: first.unit(ENGINE).state == "failed", 60, lab.told)
        for node in lab.nodes.values():
            node.stop_daemon(signal.SIGKILL)
        for node in halted:
            node.start_daemon()
        wait_until(lambda: all(node.status().halted_restarts for node in halted), 90, lab.told, 0.3)
        first.start_daemon()
        wait_until(first.status, 60, first.log)
        assert_still_halted(lab, halted, before)

        for node in lab.nodes.values():
            lab.change(node, {"model": lab.memory / "good"})
        lab.settle()
        assert not before.items() & lab.pids().items()

        before = lab.pids()
        first, halted = lab.change_all(lab.bad_changes["fails-late"], together=False)
        (lab.memory / "sitecustomize.py").unlink()
        kvtierctl(first, "restart", ENGINE)
        lab.settle()
        assert not before.items() & lab.pids().items()
