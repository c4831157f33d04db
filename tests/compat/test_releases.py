"""The releases' own code, from the history: upgraded in place while it serves, and as a client of today's daemon."""

import json
import subprocess
import sys

import psutil
import pytest

from tests.compat.installed_node import InstalledNode
from tests.compat.outcomes import PARTS, exits_on_a_node, recorded
from tests.compat.promises import changes, unaccepted_changes
from tests.support.releases import BEFORE_0_3, CHECKOUT, RELEASES, install, require_mount_namespace, unpack

pytestmark = [pytest.mark.slow, pytest.mark.real, pytest.mark.timeout(900)]

ENGINE = "kvtier-engine-ref"
VERBS = (
    "status", "status --json", "why", "events", "logs ref", "policy show", "peers", "plugins", "version", "pause",
    "resume", "reload", "apply", "verify ref --yes",
)  # fmt: skip


class UpgradedNode(InstalledNode):
    """A node that a release has started, whose installation was then replaced by this checkout."""

    def __init__(self, release, directory):
        super().__init__(install(release, directory / "node"))
        self.old_python = install(release, directory / "old")
        self._environment = directory / "node"

    def upgrade(self):
        self.started_as = self.processes()
        install(CHECKOUT, self._environment)
        self.stop_daemon()
        self.start_daemon()
        self.client.close()
        self.client = type(self.client)(self.directory / "run" / "kvtierd.sock")
        self.wait_ready()

    def processes(self):
        return {unit.id: unit.pid for unit in self.status().units}

    def kvtierctl(self, python, words):
        argv = [python, "-m", "kvtierd.cli", "--settings", str(self.settings), *words.split()]
        done = subprocess.run(argv, cwd="/", capture_output=True, text=True, timeout=120, check=False)
        assert done.returncode == 0, f"{words}: {done.stdout}{done.stderr}"
        return done.stdout


@pytest.fixture
def node(version, tmp_path):
    require_mount_namespace()
    with UpgradedNode(unpack(version, tmp_path / "release"), tmp_path) as started:
        started.upgrade()
        yield started


def form_of(pid):
    process = psutil.Process(pid)
    return process.cmdline(), process.environ(), process.cwd()


@pytest.mark.parametrize("version", RELEASES)
def test_an_upgrade_restarts_nothing_and_the_old_client_works(node, version):
    applied = json.loads(node.kvtierctl(node.python, "apply --json"))
    assert (applied["stale_units"], applied["cached_blocks"]) == ([], "kept")
    printed = {words: node.kvtierctl(node.old_python, words) for words in VERBS}
    assert "emptied: from L3" in printed["verify ref --yes"]
    node.stop_daemon()  # the next daemon knows it too
    node.start_daemon()
    node.wait_ready()
    node.kvtierctl(node.python, "apply")
    status = node.status()
    assert node.processes() == node.started_as
    assert not any(unit.stale for unit in status.units)
    if version in BEFORE_0_3:
        ceilings, upgrade = status.notes
        assert "16 ranks of up to 32 MiB; after a full restart" in ceilings
        assert ENGINE in upgrade
    else:
        assert [note for note in status.notes if not note.startswith("started before the last upgrade")] == []
    new_form_announced = any(ENGINE in note for note in status.notes)

    old_form = form_of(node.started_as[ENGINE])
    node.kvtierctl(node.python, "restart ref")
    form_changed = form_of(node.processes()[ENGINE]) != old_form
    assert form_changed == new_form_announced
    assert not any(ENGINE in note for note in node.status().notes)
    assert "emptied: from L3" in node.kvtierctl(node.python, "verify ref --yes")


def test_verbs_end_on_a_node_as_they_did():
    assert unaccepted_changes({"exits on a node": exits_on_a_node(sys.executable)}) == []


def test_the_latest_release_does_what_its_record_says(tmp_path):
    """Shows that the situations are still those that were recorded. One release is enough for that."""
    version = list(RELEASES)[-1]
    require_mount_namespace()
    python = install(unpack(version, tmp_path / "release"), tmp_path / "environment")
    observed = {part: observe(python) for part, observe in PARTS.items()}
    assert changes(recorded(version), observed) == []
