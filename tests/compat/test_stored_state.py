"""Today's daemon over a node that an earlier release left in the middle of its work: it knows everything, and takes over
what runs. The units that may still run after an upgrade do so under that release's own shims."""

import contextlib
import hashlib
import json
import signal
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from kvtierd.base.liveness import is_running
from kvtierd.endpoint.control import EndpointControl
from kvtierd.units import procfs
from tests.compat.stored_sample import STORED, has_policy, open_sample
from tests.support.demo_node import kvtierctl
from tests.support.nodes import RealNode
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.real, pytest.mark.timeout(120)]

ENGINE, ENDPOINT = "kvtier-engine-ref", "kvtier-endpoint-main"
SAMPLES = ("d7d3cdf", "8dcd927", "db51fff", "3d34c8b", "19439cf", "f36681c")
LIVE_SAMPLES = (
    "f36681c",
)  # their endpoint and engine run; of the others, the upgrade's step has stopped all
with_running_units = pytest.mark.parametrize("node", LIVE_SAMPLES, indirect=True, scope="module")
each_sample = pytest.mark.parametrize("node", SAMPLES, indirect=True, scope="module")
LAUNCHER = "import sys; sys.path.append(sys.argv[1]); from kvtierd.units.shim.start import main; main()"
IN_DIGEST = ("id", "argv", "env", "user", "cwd", "devices", "namespace", "files_digest")

STORED_EVENT = ("id", "at_unix_seconds", "severity", "kind", "unit", "message")
ACTION = "id at ended node rule target what why precondition state step outcome undo".split()
STORED_ACTIONS = """
    SELECT id, at_unix_seconds, coalesce(ended_unix_seconds, 0.0), node, rule, target, what, why, precondition, state,
    step, outcome, undo FROM actions ORDER BY id"""


def events_in(sample: str) -> list[tuple[Any, ...]]:
    lines = (STORED / sample / "node/state/events.jsonl").read_text().splitlines()
    return [tuple(event[name] for name in STORED_EVENT) for event in map(json.loads, lines)]


def actions_in(sample: str) -> list[tuple[Any, ...]]:
    with contextlib.closing(sqlite3.connect(":memory:")) as journal:
        journal.executescript((STORED / sample / "node/state/actions.sql").read_text())
        return journal.execute(STORED_ACTIONS).fetchall()


def digest(value: object) -> str:
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()[:16]


def start_as_then(sample: str, root: Path, unit_id: str) -> dict[str, Any]:
    """Starts a unit as that release did, as the run that the sample knows; the shim's record."""
    code = str(STORED / sample / "units.zip")
    plan_file, directory = root / "state" / "plan.json", root / "run" / "units" / unit_id
    kept, plan = json.loads((directory / "record.json").read_text()), json.loads(plan_file.read_text())
    unit = next(u for u in plan["units"] if u["id"] == unit_id)
    # Paths and ports are others than in the sample, and so are the digests over them.
    unit["files_digest"] = digest(
        sorted([f["path"], f["content"]] for f in plan["files"] if f["path"] in unit["files"])
    )
    plan_file.write_text(json.dumps(plan))
    kept["spec_digest"] = digest({name: unit[name] for name in IN_DIGEST})
    argv, env = unit["argv"], unit["env"]
    if unit_id == ENGINE:  # it runs without L3, so it needs no emulated device either
        argv = argv[argv.index("--") + 1 :]
        argv[argv.index("--l3") + 1] = argv[argv.index("--l3-switch") + 1] = "off"
    else:
        env = env | {"PYTHONPATH": code}
    names = ("unit_id", "instance", "spec_digest", "watch", "secret_files", "guard_file", "stop_signal")
    request = {name: kept[name] for name in (*names, "stop_timeout_seconds")} | {
        "directory": str(directory), "root": code, "adopt": False, "argv": argv, "env": env, "cwd": "/", "user": None,
        "cpus": [], "nice": 0, "note": "", "log": str(root / "logs" / "units" / f"{unit_id}.log"),
        "log_max_bytes": 16 << 20, "log_keep": 4,
    }  # fmt: skip
    done = subprocess.run(
        [sys.executable, "-I", "-S", "-c", LAUNCHER, code, unit_id],
        input=json.dumps(request), env={"LC_ALL": "C.UTF-8"}, cwd="/", capture_output=True, text=True, timeout=30,
    )  # fmt: skip
    answer = json.loads(done.stdout)
    assert answer["ok"], answer
    record: dict[str, Any] = answer["record"]
    return record


class Upgraded(RealNode):
    """The sample's node with its engine and its endpoint running, and today's daemon over it."""

    def __init__(self, sample: str) -> None:
        super().__init__()
        self.sample = sample
        open_sample(f"{sample}/node", self.directory)
        (self.directory / "logs" / "units").mkdir(parents=True)
        self.runs: dict[str, dict[str, Any]] = {}

    def start_daemon(self) -> None:
        file = self.directory / "run" / "stopped-by-operator.json"
        stopped = json.loads(file.read_text())["stopped"]
        for unit in (ENDPOINT, ENGINE):
            if self.sample in LIVE_SAMPLES:
                self.runs[unit] = start_as_then(self.sample, self.directory, unit)
            else:
                stopped.append(unit)
        file.write_text(json.dumps({"stopped": stopped}))
        super().start_daemon()

    def wait_ready(self) -> None:
        """Until those units are ready and the policy has begun to look."""

        def is_ready() -> bool:
            assert self.alive, self.log()
            states = {unit.id: unit.state for unit in self.status().units}
            return all(states.get(unit) == "ready" for unit in self.runs) and has_policy(self)

        wait_until(is_ready, 60, self.describe)


@pytest.fixture(scope="module")
def node(request: pytest.FixtureRequest) -> Iterator[Upgraded]:
    upgraded = Upgraded(request.param)
    try:
        with upgraded:
            yield upgraded
    finally:  # what today's shim backend should have ended, and would not if it did not know those shims
        for record in upgraded.runs.values():
            if left := procfs.find_process(record["pid"], record["start_ticks"]):
                procfs.send_signal(left, signal.SIGKILL)


@with_running_units
def test_what_runs_is_taken_over(node: Upgraded) -> None:
    for unit_id, run in node.runs.items():
        unit = node.unit(unit_id)
        assert (unit.state, unit.pid, unit.restarts) == ("ready", run["pid"], 0)
    # Said only of the very run that had its L3 taken off.
    assert node.unit(ENGINE).remark == "without L3: detached by an operator; kvtierctl l3 attach engine-ref"


@each_sample
def test_what_was_stopped_stays_stopped(node: Upgraded) -> None:
    stopped = {u.id: (u.state, u.last_exit) for u in node.status().units if u.id not in {ENDPOINT, ENGINE}}
    names = ("kvtier-meta-main", "kvtier-pool-0", "kvtier-pool-added-0")
    assert stopped == dict.fromkeys(names, ("stopped", "exit 0"))


@each_sample
def test_the_pause_and_its_reason(node: Upgraded) -> None:
    status = node.status()
    assert status.paused
    assert "paused by an operator: its DIMMs are being replaced; kvtierctl resume" in status.notes


@each_sample
def test_events(node: Upgraded) -> None:
    stored = [(e.id, e.at, e.severity, e.kind, e.unit, e.message) for e in node.client.events()]
    events = events_in(node.sample)
    assert "state.damaged" not in {event.kind for event in node.client.events()}
    assert len(events) == 5
    assert stored[: len(events)] == events
    assert stored[len(events)][0] == events[-1][0] + 1, "numbers go on"


@each_sample
def test_what_the_policy_has_changed_and_why(node: Upgraded) -> None:
    adjusted = json.loads(node.client.policy().adjustments_json)
    assert (adjusted["evict_high"], adjusted["evict_low"]) == (92, 91)
    assert adjusted["holders"] == [{"index": 0, "dram_bytes": 2 << 20}]
    why = node.client.why(last=20)
    assert [tuple(getattr(a, name) for name in ACTION) for a in why.actions] == actions_in(node.sample)
    assert [action.state for action in why.actions] == ["done", "done", "half done"]
    last = node.status().last_decision
    assert (last.rule, last.what) == ("meta-hung", "restart kvtier-meta-main in place")
    assert last.outcome == "failed: kvtierd ended while it was under way"


@with_running_units
async def test_the_endpoint_of_then_obeys(node: Upgraded) -> None:
    assert not node.unit(ENDPOINT).stale, "an upgrade alone is no reason to restart it"
    node.wait_for("the note", lambda reply: "kvtierctl restart endpoint" in str(reply.notes))
    assert node.status().endpoint_mode == "quiesce", "as it was left"
    control = EndpointControl(node.directory / "run" / "endpoint.sock")
    try:
        await control.recover()
        assert (await control.status())["mode"] == "recover"
    finally:
        await control.close()


@with_running_units
def test_its_output_goes_on_and_it_can_be_stopped(node: Upgraded) -> None:
    begin = [line.text for line in node.client.logs(ENGINE, lines=50)]
    assert any("ready: model tiny" in line for line in begin)
    kvtierctl(node, "stop", "ref")
    unit = node.unit(ENGINE)
    assert (unit.state, unit.last_exit) == ("stopped", "exit 0")
    assert "told to stop by SIGTERM" in "".join(
        [line.text for line in node.client.logs(ENGINE, lines=50)][len(begin) :]
    )
    assert not is_running(node.runs[ENGINE]["pid"])


def test_a_node_of_0_2_0_with_a_gateway() -> None:
    upgraded = RealNode(wait=False)
    state = open_sample("cd3b8ac/node", upgraded.directory) / "state"
    units = [unit["id"] for unit in json.loads((state / "plan.json").read_text())["units"]]
    (upgraded.directory / "run" / "stopped-by-operator.json").write_text(json.dumps({"stopped": units}))
    events = [json.loads(line)["message"] for line in (state / "events.jsonl").read_text().splitlines()]
    (state / "gateway" / "admin.key").chmod(0o600)  # as it was stored; git keeps no such mode
    key = (state / "gateway" / "admin.key").read_text()
    with upgraded:
        wait_until(lambda: "made_by" in (state / "plan.json").read_text(), 60, upgraded.describe)
        wait_until(lambda: has_policy(upgraded), 60, upgraded.describe)
        status = upgraded.status()
        assert {unit.id for unit in status.units} == set(units)
        assert "paused by an operator: sample: its DIMMs are being replaced; kvtierctl resume" in status.notes
        assert [event.message for event in upgraded.client.events()][: len(events)] == events
        assert [(a.rule, a.state) for a in upgraded.client.why(last=20).actions] == [
            ("thresholds", "done"), ("pool-small", "done")
        ]  # fmt: skip
        assert json.loads(upgraded.client.policy().adjustments_json)["holders"] == [
            {"index": 0, "dram_bytes": 2 << 20}
        ]
        assert (state / "gateway" / "admin.key").read_text() == key
        assert not list(upgraded.directory.rglob("*.damaged*"))
