"""What releases stored about changed settings, wrong blocks and rollouts is still known, and a cut file is noticed."""

import json
import os
import re
from unittest import mock

import pytest

from kvtierd.errors import StateError
from kvtierd.node.history.store import HistoryStore
from kvtierd.rollout.way_back import plan_way_back
from tests.compat.stored_sample import has_policy, open_sample
from tests.support.demo_node import kvtierctl
from tests.support.nodes import RealNode

pytestmark = pytest.mark.slow

FACTS_OF_0_4_0 = {
    "applied-settings.json": ['"fails-1"', '"1"', '"fails-2"'],
    "changes.json": ["bc040fc04fe8a99b", "986e05ac29544dc7"],
    "good-settings.json": [1],
    "healing.json": ["kvtier-engine-ref2 on sample has ignored a failed load"],
}
FACTS_OF_0_5_0 = FACTS_OF_0_4_0 | {"changes.json": ["278c584d42a688ca", "b50be4a742288e6f"]}
# The sample's settings name this driver. No engine is started, so the reference engine's can stand in.
PLUGIN_FILES = {
    "stand_in-1.dist-info/METADATA": "Name: stand-in\nVersion: 1\n",
    "stand_in-1.dist-info/entry_points.txt": "[kvtierd.plugins]\nstand-in = stand_in\n",
    "stand_in.py": """
from kvtierd import plugin_api
from kvtierd_refengine import plugin

@plugin_api.hookimpl
def kvtierd_engine_drivers():
    driver = plugin.RefengineDriver()
    driver.name = "careless"
    return [driver]
""",
}


@pytest.fixture
def node(sample, tmp_path, monkeypatch):
    """The sample ``trouble`` with all units stopped. Its daemon has not been started."""
    for name, text in PLUGIN_FILES.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    node = RealNode(wait=False)
    open_sample(f"{sample}/trouble", node.directory)
    (node.directory / "state/gateway/admin.key").chmod(0o600)  # git keeps no such mode
    units = [unit["id"] for unit in read_state(node, "plan.json")["units"]]
    (node.directory / "run/stopped-by-operator.json").write_text(json.dumps({"stopped": units}))
    return node


def read_state(node, name):
    return json.loads((node.directory / "state" / name).read_text())


def cut_in_half(file):
    os.truncate(file, file.stat().st_size // 2)


def collect_facts(node):
    """Asks the daemon for what it knows from each file."""
    node.wait_for("a new plan", lambda _: "stand-in" in read_state(node, "plan.json")["made_by"])
    node.wait_for("the policy", lambda _: has_policy(node))
    good = json.loads(kvtierctl(node, "rollback", "--list", "--json"))["entries"]
    changed = [setting for change in node.client.why(last=20).settings_changes for setting in change.settings]
    wrong_blocks = [problem for problem in node.status().problems if "may be wrong" in problem]
    # No verb shows the failed changes of a stopped engine.
    failed = read_state(node, "history.json")["units"]["engines"]["kvtier-engine-ref"]["failed"]
    return {
        "applied-settings.json": [each.new for each in changed if each.key == "engine.ref.env.SAMPLE"],
        "changes.json": [attempt["id"] for attempt in failed],
        "good-settings.json": [entry["id"] for entry in good],
        "healing.json": [problem.partition(",")[0] for problem in wrong_blocks],
    }


def list_damaged_files(node):
    messages = [event.message for event in node.client.events() if event.kind == "state.damaged"]
    return {re.search(r"[\w-]+\.json", message)[0] for message in messages}


@pytest.mark.real
@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("sample", "facts", "restarts"), [("db51fff", FACTS_OF_0_4_0, 6), ("3d34c8b", FACTS_OF_0_5_0, 7)]
)
def test_a_node_with_a_failed_change_and_wrong_blocks_opens_whole(node, facts, restarts):
    lines = (node.directory / "state/events.jsonl").read_text().splitlines()
    events = [json.loads(line)["message"] for line in lines]
    with node:
        assert collect_facts(node) == facts
        assert [event.message for event in node.client.events()][: len(events)] == events
        status = node.status()
        assert status.paused
        assert {unit.id: unit.automatic_restarts for unit in status.units}["kvtier-engine-ref"] == restarts
        assert list_damaged_files(node) == set()


@pytest.mark.real
@pytest.mark.timeout(300)
@pytest.mark.parametrize("sample", ["3d34c8b"])
def test_cut_files_are_reported_and_their_facts_are_missed(node):
    for name in FACTS_OF_0_5_0:
        cut_in_half(node.directory / "state" / name)
    with node:
        assert collect_facts(node) == {name: [] for name in FACTS_OF_0_5_0}
        assert list_damaged_files(node) == FACTS_OF_0_5_0.keys()


def open_history(directory, warn=pytest.fail):
    return HistoryStore(directory / "state", directory / "kvtierd.toml", warn)


async def test_what_the_playbooks_have_replaced_can_be_returned_to_and_their_file_stays(tmp_path):
    open_sample("f36681c/node/state", tmp_path / "state")
    rollouts = open_sample("db51fff/rollouts", tmp_path) / "kvtierd.toml.rollouts"
    stored = rollouts.read_text()
    for name in ("chat-1", "chat-2"):
        (tmp_path / name).mkdir()
    (tmp_path / "chat").symlink_to("chat-2")
    open_history(tmp_path)
    history = open_history(tmp_path).settings
    replaced = [entry for entry in history.entries if entry.source == "file"]
    assert [entry.files[0].content for entry in replaced] == [
        b'[pool]\ndram = "64GiB"\n',
        b'[pool]\ndram = "128GiB"\n',
    ]
    for entry in replaced:
        assert (await plan_way_back(history, entry.id)).links == {f"{tmp_path}/chat": f"{tmp_path}/chat-1"}
    assert (history.in_force.source, rollouts.read_text()) == ("unknown", stored)


def test_a_cut_record_of_the_playbooks_costs_no_other_entry(tmp_path):
    open_sample("f36681c/node/state", tmp_path / "state")
    cut_in_half(open_sample("db51fff/rollouts", tmp_path) / "kvtierd.toml.rollouts")
    warnings = []
    assert open_history(tmp_path, warnings.append).settings.good
    assert ["kvtierd.toml.rollouts" in text for text in warnings] == [True]


def test_an_interrupted_conversion_adds_nothing_twice_and_a_return_from_0_7_0_loses_nothing(tmp_path):
    def convert(sample):
        for name in ("good-settings.json", "applied-settings.json"):
            open_sample(f"f36681c/{sample}/state/{name}", tmp_path / "state")
        return open_history(tmp_path).settings

    first = convert("node")
    assert convert("node") == first
    both = convert("gateway")
    assert both.entries[: len(first.entries)] == first.entries
    assert [entry.id for entry in both.entries[-2:]] == [first.last_id + 1, first.last_id + 2]


def test_the_earlier_files_stay_until_the_history_is_written(tmp_path):
    earlier = open_sample("f36681c/node/state", tmp_path / "state") / "good-settings.json"
    with mock.patch("kvtierd.base.state_file.write_atomic", side_effect=StateError("no space")):
        stored = open_history(tmp_path)
    assert (bool(stored.settings.good), stored.is_saved, earlier.exists()) == (True, False, True)
    stored.save()
    assert (open_history(tmp_path).settings, earlier.exists()) == (stored.settings, False)
