"""What follows from a verdict: how each kind of engine loses the pool, and what its other parts and peers do."""

import asyncio
import json
import signal
import time
from types import SimpleNamespace

import pytest

from kvtierd.cluster.peers.facts import NodeFacts, ProofFacts, Replica
from kvtierd.engines.l3 import L3Control
from kvtierd.engines.pool_wait import PoolWait
from kvtierd.engines.verify import prover
from kvtierd.engines.verify.asking import Asker
from kvtierd.engines.verify.convictions import Remedy, choose_remedy
from kvtierd.engines.verify.guard_orders import ORDERS_NAME
from kvtierd.engines.verify.proof_filter import MAX_HIDDEN_REQUESTS
from kvtierd.engines.verify.trust import ProofFinding
from kvtierd.engines.verify.watch import HitProofWatch
from kvtierd.node.stores.hit_proofs import HitProofs, ProofVerdict
from kvtierd.plan.engine import EngineObservation
from kvtierd.plan.model import EnginePatch, EngineTalk, HttpCall, KeyPlan
from kvtierd.plugins import PluginSet
from kvtierd.settings import EngineSettings
from kvtierd.units.backend import ProcessExit
from tests.support.mocks import mock_of
from tests.support.node_lab import change_plan, make_node, make_pool, unit_spec
from tests.support.waiting import until

UNIT = "kvtier-engine-e"
HTTP = EngineTalk(base_url="http://127.0.0.1:1")
GUARDED = {"patches": (EnginePatch(name="guard", marker_name="report", harm="", guards_pool=True),)}
SWITCH = {"talk": HTTP.model_copy(update={"l3_detach": (HttpCall(path="/detach"),)})}
FIXED_POOL = {"argv": ("serve",)}
PART = {"argv": ("serve", "--pool", "x", "--node-rank", "1")}


class Lab:
    """Node a with one engine. If that has ``--node-rank``, its head is on b."""

    def __init__(self, directory, **fields):
        usual = {"argv": ("serve", "--pool", "x"), "uses_pool": True, "plugin": "p", "talk": HTTP}
        self.spec = unit_spec(UNIT, **usual | fields)
        driver = SimpleNamespace(pool_options=("--pool",), multi_host_options=("--node-rank",))
        self.node = make_node(directory, self.spec, plugins=mock_of(PluginSet, drivers={"p": driver}))
        engine = EngineSettings(name="e", plugin="p", nodes=("b", "a"))
        self.node.settings = self.node.settings.model_copy(update={"engine": (engine,)})
        self.peers = {}
        self.node.membership = SimpleNamespace(name="a", is_clustered=False, peer_facts=lambda _: self.peers)
        self.healed = []
        self.why_hung = ""
        self.watch = HitProofWatch(
            self.node, mock_of(L3Control), lambda _: "", self.healed.append, lambda _: self.why_hung
        )
        self.wait = PoolWait(self.node, make_pool(self.node), lambda *_: None)
        self.watch.prepare(self.spec)

    def convict(self):
        self.node.proofs.update(UNIT, verdict=ProofVerdict.WRONG, detail="L3 gives wrong answers")

    def is_stopped(self):
        (spec,) = self.wait.update_units(self.node.plan)
        *_, why_suspended = self.node.supervisor.calls[-1]
        assert bool(why_suspended) == bool(self.wait.begin_or_check_wait(spec, {}))
        return bool(why_suspended)

    def hear_head(self, verdict):
        self.peers["b"] = NodeFacts("b", proofs=(ProofFacts(UNIT, verdict, "its evidence", "digest"),))
        self.watch.run_round(self.node.plan)
        return self.read_orders()

    def read_orders(self):
        return json.loads((self.node.state_dir / "engines" / "e" / ORDERS_NAME).read_text())


@pytest.mark.parametrize(
    ("fields", "remedy"),
    [
        (GUARDED, Remedy.CLOSE),
        (GUARDED | {"kv_keys": KeyPlan(needs_pool=True)}, Remedy.RESTART),
        (SWITCH, Remedy.DETACH),
        ({}, Remedy.RESTART),
        (FIXED_POOL, Remedy.STOP),
        (PART, Remedy.STOP),
        (PART | GUARDED, Remedy.CLOSE),
        (PART | {"talk": EngineTalk()}, None),
    ],
)
def test_each_kind_of_engine_loses_the_pool_in_its_way(tmp_path, fields, remedy):
    lab = Lab(tmp_path, **fields)
    assert choose_remedy(lab.node, lab.spec) is None
    lab.convict()
    assert choose_remedy(lab.node, lab.spec) is remedy
    assert lab.is_stopped() == (remedy is Remedy.STOP)
    assert bool(lab.node.restarts.pending()) == (remedy is Remedy.RESTART)
    assert bool(lab.watch.why_unfit(UNIT)) == (remedy is not Remedy.CLOSE)


@pytest.mark.parametrize("fields", [GUARDED, SWITCH])
def test_an_engine_whose_l1_is_wrong_is_restarted_without_the_connector(tmp_path, fields):
    lab = Lab(tmp_path, **fields)
    lab.convict()
    lab.node.proofs.update(UNIT, is_l1_wrong=True)
    assert choose_remedy(lab.node, lab.spec) is Remedy.RESTART
    assert lab.watch.why_unfit(UNIT)


@pytest.mark.parametrize("way_out", ["overrule", "change"])
def test_an_engine_that_needs_the_pool_stays_stopped_until_an_operator_acts(tmp_path, way_out):
    lab = Lab(tmp_path, **FIXED_POOL)
    lab.convict()
    lab.node.supervisor.show(UNIT, "stopped", pid=None)
    (problem,) = lab.watch.problems()
    assert (problem.code, problem.unit) == ("engine.wrong-hits", UNIT)
    assert "is stopped: L3 gives wrong answers; kvtierctl l3 attach engine-e overrules" in problem.text
    assert lab.is_stopped()

    if way_out == "overrule":
        assert "started with the pool" in lab.watch.overrule(UNIT)
    else:
        change_plan(lab.node, units=(lab.spec.model_copy(update={"argv": ("serve", "--mended")}),))

    assert not lab.is_stopped()
    assert list(lab.watch.problems()) == []


def test_a_part_without_http_takes_the_key_and_the_verdict_of_its_head(tmp_path):
    lab = Lab(tmp_path, **PART | GUARDED | {"talk": EngineTalk()})
    pending = lab.hear_head("")
    assert pending["key_digest"] == "digest"
    assert pending["is_closed"]

    assert lab.hear_head("right") == pending | {"is_closed": False}
    assert lab.healed == []

    assert lab.hear_head("wrong")["is_closed"]
    assert lab.healed == [UNIT]
    assert "kvtierctl l3 attach engine-e on b overrules" in next(lab.watch.problems()).hint

    del lab.peers["b"]
    lab.watch.run_round(lab.node.plan)
    assert lab.node.proofs.why_convicted(UNIT), "a silent head lifts nothing"
    assert not lab.hear_head("overruled")["is_closed"]


def test_a_difference_from_another_host_is_a_problem_while_that_engine_runs(tmp_path):
    lab = Lab(tmp_path, **GUARDED)
    for name in "bc":
        proof = ProofFacts(UNIT, "right", seed=1, length=750)
        lab.peers[name] = NodeFacts(
            name, proofs=(proof,), replicas=(Replica(UNIT, (), True, lab.spec.served_name),)
        )
    lab.node.proofs.update(UNIT, foreign_evidence={f"{UNIT} on b": "by 3.00", f"{UNIT} on c": ""})

    (problem,) = lab.watch.problems()
    assert (problem.code, problem.subject, problem.cause) == (
        "engine.hosts-differ",
        f"{UNIT} on b",
        "by 3.00",
    )

    del lab.peers["b"]
    assert list(lab.watch.problems()) == []


class ProvingLab(Lab):
    """Its guard reports ``block_tokens``, and each proof finds what the test says."""

    def __init__(self, directory, monkeypatch, block_tokens=128):
        super().__init__(directory, **GUARDED)
        self.node.plugins.driver = self.node.plugins.drivers.get
        report = {"in_effect": True, "probe_field": "salt", "block_tokens": block_tokens}
        (self.node.state_dir / "engines" / "e" / "report").write_text(json.dumps(report))
        self.node.guards.track(self.spec)
        self.node.guards.refresh()
        self.finding = None
        self.proofs = 0
        self.seconds = 0.0
        monkeypatch.setattr(prover, "prove_stored_and_new_blocks", self._prove)
        monkeypatch.setattr("kvtierd.engines.verify.watch.monotonic_seconds", lambda: self.seconds)

    async def _prove(self, *_, **__):
        self.proofs += 1
        return self.finding

    async def run_round(self, finding, after_seconds=0.0):
        self.finding = finding
        self.seconds += after_seconds
        self.watch.run_round(self.node.plan)
        for _ in range(5):
            await asyncio.sleep(0)
        self.watch.run_round(self.node.plan)

    def restart(self, code=None, signal=None, requested=False):
        self.node.supervisor.change(UNIT, last_exit=ProcessExit(code, signal, time.time(), requested))
        self.watch.prepare(self.spec)


RIGHT = ProofFinding(ProofVerdict.RIGHT, "fine")
NO_HIT = ProofFinding(ProofVerdict.UNDECIDED, "L3 gave back 0 tokens")
NO_ANSWER = ProofFinding(ProofVerdict.UNDECIDED, "no answer", is_cut_short=True)


@pytest.mark.parametrize("way_out", ["proof", "overrule"])
async def test_a_proof_that_fails_is_tried_again_and_becomes_a_problem(tmp_path, monkeypatch, way_out):
    lab = ProvingLab(tmp_path, monkeypatch)
    await lab.run_round(NO_HIT)
    assert (lab.proofs, lab.read_orders()["is_closed"], list(lab.watch.problems())) == (1, True, [])

    await lab.run_round(NO_HIT, after_seconds=10**6)
    (problem,) = lab.watch.problems()
    assert (lab.proofs, lab.read_orders()["is_closed"]) == (2, True)
    assert (problem.code, problem.cause) == ("engine.unproved", NO_HIT.detail)
    assert "kvtierctl l3 attach engine-e" in problem.hint
    assert lab.watch.local_facts()[0].verdict == "", "its other parts withhold the pool too"

    if way_out == "proof":
        await lab.run_round(RIGHT, after_seconds=10)
    else:
        assert lab.watch.overrule(UNIT)
        await lab.run_round(NO_HIT, after_seconds=10)
    assert (lab.proofs, lab.read_orders()["is_closed"], list(lab.watch.problems())) == (3, False, [])


async def test_an_engine_whose_guard_cannot_take_all_steps_keeps_the_pool(tmp_path, monkeypatch):
    lab = ProvingLab(tmp_path, monkeypatch, block_tokens=0)
    await lab.run_round(NO_HIT)
    assert lab.read_orders() == lab.read_orders() | {"is_closed": False, "withhold_until_unix_seconds": 0}
    assert "are not proved" in next(lab.watch.notes())


async def test_a_running_engine_whose_record_is_lost_is_proved_anew(tmp_path, monkeypatch):
    lab = ProvingLab(tmp_path, monkeypatch)
    lab.node.proofs.records.clear()
    await lab.run_round(RIGHT)
    assert (lab.proofs, lab.read_orders()["is_closed"]) == (1, False)


@pytest.mark.parametrize(
    ("finding", "why_hung", "end", "is_convicted"),
    [
        (NO_ANSWER, "", {"code": 1}, True),
        (NO_ANSWER, "", {"signal": signal.SIGSEGV}, True),
        (NO_ANSWER, "it makes no progress", {"code": 0, "requested": True}, True),
        (NO_ANSWER, "", {"code": 0, "requested": True}, False),
        (NO_ANSWER, "", {"signal": signal.SIGKILL}, False),
        (NO_ANSWER, "", {}, False),  # the host has restarted
        (NO_HIT, "", {"code": 1}, False),
        (RIGHT, "", {"code": 1}, False),
    ],
)
async def test_only_probes_that_end_an_engine_twice_convict_it(
    tmp_path, monkeypatch, finding, why_hung, end, is_convicted
):
    lab = ProvingLab(tmp_path, monkeypatch)
    lab.why_hung = why_hung
    for _ in range(2):
        await lab.run_round(finding)
        assert not lab.node.proofs.why_convicted(UNIT)
        lab.restart(**end)
    await lab.run_round(RIGHT)
    assert bool(lab.node.proofs.why_convicted(UNIT)) == lab.read_orders()["is_closed"] == is_convicted


@pytest.mark.parametrize(("requests", "proof_tokens"), [(20, 2000), (MAX_HIDDEN_REQUESTS + 1, 0)])
async def test_the_probes_of_a_killed_daemon_are_not_taken_for_clients(
    tmp_path, monkeypatch, requests, proof_tokens
):
    counters = [EngineObservation(l1_query_tokens=7, ttft_count=1)]
    subjects = []

    async def scrape(_):
        return counters[-1]

    async def prove(subject, *_, **__):
        subjects.append(subject)
        if len(subjects) == 1:
            counters.append(EngineObservation(l1_query_tokens=7 + 100 * requests, ttft_count=1 + requests))
            await asyncio.Event().wait()
        return RIGHT

    monkeypatch.setattr(Asker, "scrape", scrape)
    monkeypatch.setattr(prover, "prove_stored_and_new_blocks", prove)
    lab = Lab(tmp_path)
    node = lab.node
    node.plugins.driver = node.plugins.drivers.get
    lab.watch.run_round(node.plan)
    await until(lambda: subjects)

    node.proofs = HitProofs(node.state_dir)
    successor = HitProofWatch(node, mock_of(L3Control), lambda _: "", lab.healed.append, lambda _: "")
    successor.run_round(node.plan)
    await until(lambda: node.proofs.verdict_of(UNIT) is ProofVerdict.RIGHT)
    lab.watch.cancel()

    assert subjects[1].proof_tokens == proof_tokens
    record = node.proofs.records[UNIT]
    assert (record.was_open, record.counts_before_proof) == (True, None)
