"""A node's engines, its restart queue and the worker file. The gateway's answers are mocked."""

import json
import time
from unittest import mock

import pytest

from kvtierd.base import tasks
from kvtierd.cluster.peers.link import PeerLink
from kvtierd.errors import ClusterError
from kvtierd.gateway import local as local_gateway
from kvtierd.gateway import membership as gateway
from kvtierd.gateway.client import GatewayError
from kvtierd.gateway.driver import RelayDriver
from kvtierd.gateway.wire import report_from_wire, report_to_wire
from kvtierd.gateway.workers import EngineEntry, WorkerReport, count_engines
from kvtierd.node.restart_queue import Restart
from kvtierd.plan.gateway import GatewayPlan, Worker, WorkerState
from kvtierd.plan.model import EngineTalk
from kvtierd.plugins import PluginSet
from tests.support.mocks import mock_of
from tests.support.node_lab import change_plan, event_kinds, event_messages, make_node, set_settings
from tests.support.scheduler_lab import SchedulerLab
from tests.support.waiting import until

A, B, GATEWAY = "kvtier-engine-a", "kvtier-engine-b", "kvtier-gateway-main"
PEERS = [
    {"name": "a", "address": "near"},
    {"name": "b", "address": "far"},
    {"name": "w", "address": "w", "witness": True},
]
CLUSTER = {"mode": "lease", "peers": PEERS}


class NodeBehindGateway:
    """``frozen``: the ids that the gateway routes to, whatever its file says."""

    def __init__(self, directory):
        self.file, self.frozen, self.asked = directory / "workers.json", None, 0
        self.new_daemon()

    def new_daemon(self):
        plugins = mock_of(PluginSet, gateways={"smg": RelayDriver()}, drivers={})
        self.node = make_node(self.file.parent, A, B, GATEWAY, plugins=plugins)
        self.being_proved = set()
        self.gateway = gateway.GatewayMembership(
            self.node, lambda _: "", awaits_proof=self.being_proved.__contains__
        )
        self.scheduler = SchedulerLab(self.node, self.gateway).scheduler
        workers = {unit: Worker(id=unit[-1], url=f"http://{unit}:1") for unit in (A, B)}
        change_plan(
            self.node,
            gateway=GatewayPlan(
                driver="smg", nodes=("a",), workers=workers, unit=GATEWAY, workers_file=str(self.file)
            ),
        )

    def written(self):
        return [worker["id"] for worker in json.loads(self.file.read_text())["workers"]]

    async def list_workers(self, *_, **__):
        self.asked += 1
        return dict.fromkeys(self.frozen or self.written(), WorkerState(routable=True))

    async def reach(self, *states):
        self.gateway.run_round()
        await until(lambda: tuple(w.state for w in self.gateway.status().workers) == states)

    def step(self):
        self.gateway.run_round()
        return [restart.unit for restart in self.scheduler.step()]


@pytest.fixture
async def lab(tmp_path, monkeypatch):
    made = NodeBehindGateway(tmp_path)
    monkeypatch.setattr(local_gateway, "list_workers", made.list_workers)
    monkeypatch.setattr(gateway, "POLL_SECONDS", 0.001)
    monkeypatch.setattr(gateway, "CONFIRM_SECONDS", 600)
    monkeypatch.setattr(gateway, "REFRESH_SECONDS", 600)
    await made.reach("in", "in")
    yield made
    await made.gateway.close()


async def test_the_next_restart_waits_until_the_gateway_routes_to_the_last(lab):
    first, _ = (lab.node.queue_restart(Restart(unit, "operator", "", drain=False)) for unit in (A, B))
    assert (lab.step(), first.drain) == ([A], True)
    lab.frozen = ["b/1"]
    lab.node.supervisor.show(A, run="2")
    assert (lab.step(), first.state) == ([], "running")
    lab.frozen = None
    await lab.reach("in", "in")
    assert (lab.step(), first.state) == ([B], "done")


async def test_the_next_restart_waits_while_the_last_engine_is_left_out_for_its_proof(lab):
    first, _ = (lab.node.queue_restart(Restart(unit, "operator", "", drain=False)) for unit in (A, B))
    assert lab.step() == [A]
    lab.being_proved.add(A)
    lab.node.supervisor.show(A, run="2")
    await lab.reach("out", "in")
    assert (lab.step(), first.state) == ([], "running")
    lab.being_proved.clear()
    await lab.reach("in", "in")
    assert (lab.step(), first.state) == ([B], "done")


async def test_a_late_proof_takes_no_engine_from_its_clients(lab):
    lab.being_proved.add(A)
    lab.gateway.run_round()
    assert lab.gateway.is_listed(A)
    assert not lab.gateway.is_joining(A)


async def test_a_draining_engine_goes_back_in_when_the_other_one_crashes(lab):
    restart = lab.node.queue_restart(Restart(A, "operator", ""))
    assert lab.step() == [A]
    with lab.gateway.withdraw_temporarily(A):
        lab.node.supervisor.show(B, "backoff", pid=None)
        await lab.reach("out", "out")
        assert not lab.scheduler.confirm_stop(restart)
    await lab.reach("in", "out")


async def test_a_withdrawn_engine_is_not_its_own_stand_in(lab):
    with lab.gateway.withdraw_temporarily(A):
        assert lab.gateway.has_stand_in(A) is None
        await lab.reach("out", "in")
        assert lab.gateway.has_stand_in(A) is True
        lab.node.supervisor.show(B, "backoff", pid=None)
        await lab.reach("out", "out")
        await until(lambda: lab.gateway.has_stand_in(A) is False)


async def test_a_stop_waits_for_the_confirmation_but_not_for_ever(lab, monkeypatch):
    monkeypatch.setattr(gateway, "DRAIN_SECONDS", 0)
    lab.frozen = lab.written()
    assert lab.gateway.drain_before_stop(A)
    lab.node.supervisor.show(A, "stopping")
    await lab.reach("leaving", "in")
    await until(lambda: lab.written() == ["b/1"])
    assert lab.gateway.drain_before_stop(A)
    monkeypatch.setattr(gateway, "CONFIRM_SECONDS", 0)
    await until(lambda: not lab.gateway.drain_before_stop(A))
    assert event_kinds(lab.node) == ["gateway.unconfirmed", "engine.drained"]


@pytest.mark.parametrize(("damaged", "state"), [(False, "in"), (True, "out")])
async def test_the_next_daemon_lists_adopted_engines_and_repairs_the_file(lab, tmp_path, damaged, state):
    await lab.gateway.close()
    lab.file.write_text("{")
    if damaged:
        (tmp_path / "gateway-workers.json").write_text('{"nodes": {"a": {"engines": [1]}}}')
    lab.new_daemon()
    lab.node.supervisor.show(A, "planned")
    await lab.reach(state, "in")


async def test_an_old_engine_stays_listed_while_the_next_daemon_probes_it(lab):
    await lab.gateway.close()
    lab.new_daemon()
    lab.node.supervisor.show(A, "starting")
    lab.node.supervisor.change(A, since_unix_seconds=time.time() - 7 * 86400)
    lab.gateway.run_round()
    await lab.gateway.refresh()
    assert lab.written() == ["a/1", "b/1"]


async def test_without_a_gateway_nothing_is_written_or_delayed(tmp_path):
    alone = gateway.GatewayMembership(make_node(tmp_path, A), lambda _: "")
    alone.run_round()
    assert (alone.drain_before_stop(A), alone.status()) == (None, None)
    await alone.close()
    assert not list(tmp_path.glob("gateway*"))


async def test_a_peers_unchanged_report_reaches_the_gateway_only_until_it_is_confirmed(lab):
    await lab.gateway.close()
    set_settings(lab.node, cluster=CLUSTER)
    report = WorkerReport((EngineEntry(A, "1", Worker(id="b/far", url="http://far:1"), "in"),))
    lab.frozen, lab.asked = lab.written(), 0
    accept = lab.gateway.local.accept_report
    assert not (await accept("b", report)).routed
    lab.frozen = None
    assert [list((await accept("b", report)).routed) for _ in range(10)] == [["b/far"]] * 10
    assert lab.asked == 2
    await accept("b", WorkerReport())
    assert (lab.asked, lab.written()) == (3, ["a/1", "b/1"])


async def test_a_witness_lists_no_worker(lab):
    set_settings(lab.node, cluster=CLUSTER)
    report = WorkerReport((EngineEntry(A, "1", Worker(id="w/e", url="http://w:1"), "in"),))
    await lab.gateway.local.accept_report("w", report)
    assert lab.written() == ["a/1", "b/1"]


async def test_only_a_worker_that_was_not_listed_lately_is_reported(lab, monkeypatch):
    await lab.gateway.close()
    local = lab.gateway.local
    monkeypatch.setattr(local, "_started_seconds", -600.0)
    lab.frozen = [*lab.written(), "stranger"]
    for _ in range(2):  # the gateway still has the two engines that have just left
        await local.accept_report("a", WorkerReport())
    (message,) = event_messages(lab.node, "gateway.unlisted-worker")
    assert "stranger; its driver cannot remove it" in message


async def test_a_node_without_a_gateway_learns_how_many_engines_all_nodes_have(lab, tmp_path):
    set_settings(lab.node, cluster=CLUSTER)

    async def report_workers(request, read, _seconds):
        request.sender = "b"
        return read(await lab.gateway.local.accept_from_peer("b", request))

    (directory := tmp_path / "b").mkdir()
    far = make_node(directory, A, B)
    far.supervisor.show(B, "failed", pid=None)
    workers = {unit: Worker(id=f"b/{unit}", url="http://far:1", served_name="code") for unit in (A, B)}
    plan = GatewayPlan(driver="smg", nodes=("a",), workers=workers)
    far.plan = far.plan.model_copy(update={"node": "b", "gateway": plan})
    far.membership.network.links["a"] = mock_of(PeerLink, report_workers=report_workers)
    follower = gateway.GatewayMembership(far, lambda _: "")
    follower.run_round()
    await until(lambda: follower.status().workers[0].state == "in")
    counts = [(count.model, count.routed, count.engines) for count in follower.status().counts]
    assert [worker.state for worker in follower.all_workers() if not worker.node] == ["in", "in"]
    lab.node.supervisor.show(B, "backoff", pid=None)
    lab.gateway.run_round()
    await lab.gateway.refresh()
    await follower.refresh()
    assert [worker.state for worker in follower.all_workers() if not worker.node] == ["in", "out"]
    await follower.close()
    assert counts == [("", 2, 2), ("code", 1, 2)]
    assert not lab.gateway.status().counts, "it lists them all"


async def test_reports_go_on_after_a_failure(lab, monkeypatch):
    monkeypatch.setattr(tasks, "_failures", {})
    with mock.patch.object(lab.gateway.local, "accept_report", side_effect=RuntimeError("a bug")):
        lab.node.supervisor.show(A, run="2")
        await lab.reach("unknown", "unknown")
        await until(tasks.repeated_failures)
    await lab.reach("in", "in")
    assert tasks.repeated_failures() == []


def lose_all_engines(lab):
    plan = lab.node.plan.gateway
    workers = {unit: worker.model_copy(update={"served_name": "m"}) for unit, worker in plan.workers.items()}
    change_plan(lab.node, gateway=plan.model_copy(update={"workers": workers}))
    for unit in (A, B):
        lab.node.supervisor.show(unit, "backoff", run="2", pid=None)
    lab.gateway.run_round()


def told_to_relay(lab):
    return json.loads(lab.file.with_name("relay.json").read_text())


async def test_the_relay_is_told_of_a_model_without_an_engine(lab):
    lose_all_engines(lab)
    await until(lambda: not lab.written())
    assert told_to_relay(lab)["models"] == ["m"]


async def test_a_plugins_gateway_gets_a_placeholder_for_a_model_without_an_engine(lab):
    lab.node.plugins.gateways["other"] = RelayDriver()
    change_plan(lab.node, gateway=lab.node.plan.gateway.model_copy(update={"driver": "other"}))
    lose_all_engines(lab)
    await until(lambda: "a/1" not in lab.written())
    assert [name.rpartition("-")[0] for name in lab.written()] == ["no-engine"]


async def test_the_relay_keeps_the_key_of_an_instance_while_the_file_has_that_of_the_next(lab, tmp_path):
    (key_file := tmp_path / "a.key").write_text(first := "first-" * 4)
    key_file.chmod(0o600)
    set_settings(lab.node, engine=[{"name": "a", "plugin": "x", "model": "m", "api_key_file": str(key_file)}])
    lab.node.supervisor.show(A, run="2")
    await lab.reach("in", "in")
    key_file.write_text(second := "second-" * 4)
    await lab.gateway.refresh()
    assert told_to_relay(lab)["engine_keys"] == {f"http://{A}:1": first, f"http://{B}:1": ""}
    assert lab.file.with_name("relay.json").stat().st_mode & 0o777 == 0o600

    lab.node.supervisor.show(A, run="3")
    await lab.reach("in", "in")
    assert told_to_relay(lab)["engine_keys"][f"http://{A}:1"] == second


@pytest.mark.parametrize("key", [None, "", "a-key-" * 4])
def test_a_report_carries_an_engines_key_and_does_not_show_it(key):
    report = WorkerReport((EngineEntry(A, api_key=key),))
    assert report_from_wire(report_to_wire(report)) == report
    assert "a-key" not in repr(report)


async def test_an_engine_with_a_port_for_each_rank_is_one_and_leaves_with_all(lab):
    plan = lab.node.plan.gateway
    with_ranks = plan.workers[A].model_copy(update={"rank_ports": (1, 2, 3)})
    change_plan(lab.node, gateway=plan.model_copy(update={"workers": plan.workers | {A: with_ranks}}))
    lab.node.supervisor.show(A, run="2")
    await lab.reach("in", "in")
    await until(lambda: lab.gateway.local.further_ranks == 2)
    urls = [worker["url"] for worker in json.loads(lab.file.read_text())["workers"]]
    assert urls == [f"http://{A}:1", f"http://{A}:2", f"http://{A}:3", f"http://{B}:1"]

    *_, last_rank, other_engine = lab.written()
    lab.frozen = [last_rank, other_engine]
    with lab.gateway.withdraw_temporarily(A):
        await lab.reach("leaving", "in")
        await until(lambda: lab.written() == [other_engine])
        lab.frozen = None
        await lab.reach("out", "in")


def test_a_peer_learns_the_ranks_ports_and_refuses_one_that_is_none():
    def send(*ports):
        worker = Worker(id="b/e/1", url="http://far:8000", rank_ports=ports)
        request = report_to_wire(WorkerReport((EngineEntry("e", "1", worker, "in"),)))
        request.sender = "b"
        return report_from_wire(request).engines[0].worker

    assert send(8000, 8001).rank_ports == (8000, 8001)
    with pytest.raises(ClusterError):
        send(8000, 70000)


def problem_codes(membership):
    return [(problem.code, problem.subject or problem.unit) for problem in membership.problems()]


async def test_a_gateway_that_an_operator_has_stopped_is_a_note(lab, monkeypatch):
    monkeypatch.setattr(gateway, "UNUSABLE_SECONDS", 0)
    assert lab.gateway.notes() == []
    lab.node.supervisor.show(GATEWAY, "stopped", pid=None)
    await lab.reach("out", "out")
    lab.gateway.run_round()
    (note,) = lab.gateway.notes()
    assert note.endswith("kvtierctl start gateway")
    assert problem_codes(lab.gateway) == []


async def test_a_gateway_without_engines_or_answers_is_a_problem(lab, monkeypatch):
    monkeypatch.setattr(gateway, "UNUSABLE_SECONDS", 0)
    lab.frozen = ["no engine of ours"]
    with mock.patch.object(lab.gateway.local.placeholders, "record_routable", return_value=set()):
        await lab.gateway.refresh()
        lab.gateway.run_round()
    assert problem_codes(lab.gateway) == [("gateway.no-engines", GATEWAY)]
    monkeypatch.setattr(local_gateway, "list_workers", mock.AsyncMock(side_effect=GatewayError("refused")))
    await lab.gateway.refresh()
    lab.gateway.run_round()
    monkeypatch.setattr(gateway, "CONFIRM_SECONDS", 0)
    assert problem_codes(lab.gateway) == [("gateway.unconfirmed", "a")]


async def test_reports_that_cannot_be_saved_are_a_problem(lab):
    saved = lab.node.state_dir / "gateway-workers.json"
    saved.unlink()
    saved.mkdir()
    await lab.gateway.local.accept_report("a", WorkerReport())
    assert problem_codes(lab.gateway) == [("gateway.workers-not-saved", str(saved))]


async def test_a_headless_part_is_not_counted_as_an_engine_by_any_node(lab):
    plan = lab.node.plan
    units = [
        unit.model_copy(update={"talk": EngineTalk(base_url="http://a:1" if unit.id == A else None)})
        for unit in plan.units
    ]
    excluded = {"workers": {}, "excluded": dict.fromkeys((A, B), "any reason")}
    change_plan(lab.node, units=tuple(units), gateway=plan.gateway.model_copy(update=excluded))
    for unit in (A, B):
        lab.node.supervisor.show(unit, run="2")
    lab.gateway.run_round()
    await lab.gateway.refresh()
    received = report_from_wire(report_to_wire(lab.gateway.local.reports["a"]))
    assert [entry.is_headless for entry in received.engines] == [False, True]
    assert count_engines([received], ()) == (("", "", 0, 1),)
