"""The last releases, from the history: upgraded in place while they serve, and as clients of today's daemon."""

import json
import sys

import psutil
import pytest

from tests.compat.installed_node import UpgradedNode
from tests.compat.outcomes import PARTS, exits_on_a_node, recorded
from tests.compat.promises import changes, unaccepted_changes
from tests.support.gateway_clients import ask
from tests.support.releases import LAST_RELEASE, LIVE_UPGRADES, install, unpack
from tests.support.waiting import PATIENCE_SECONDS, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.real, pytest.mark.timeout(900)]

ENGINE = "kvtier-engine-ref"
RESTART_ENDPOINT = "kvtierctl restart endpoint"
# The pool cannot hold two prompts of the default length, so the engine would compute them again and again.
VERIFY = "verify ref --yes --length 700"
VERBS = (
    "status", "status --json", "why", "events", "logs ref", "policy show", "peers", "plugins", "version", "pause",
    "resume", "reload", "apply", VERIFY,
)  # fmt: skip


@pytest.fixture(
    params=[
        pytest.param(version, marks=[] if version == LAST_RELEASE else [pytest.mark.cluster])
        for version in LIVE_UPGRADES
    ]
)
def node(request, tmp_path):
    with UpgradedNode(unpack(request.param, tmp_path / "release"), tmp_path) as started:
        started.upgrade()
        yield started


def form_of(pid):
    process = psutil.Process(pid)
    return process.cmdline(), process.environ(), process.cwd()


def test_an_upgrade_restarts_nothing_and_the_old_client_works(node):
    applied = json.loads(node.kvtierctl_of(node.python, "apply --json"))
    assert (applied["stale_units"], applied["cached_blocks"]) == ([], "kept")
    printed = {words: node.kvtierctl_of(node.old_python, words) for words in VERBS}
    assert "emptied: from L3" in printed[VERIFY]
    node.stop_daemon()  # the next daemon knows it too
    node.start_daemon()
    node.wait_ready()
    node.kvtierctl_of(node.python, "apply")
    status = node.status()
    assert node.unit_pids() == node.started_as
    assert not any(unit.stale for unit in status.units)
    notes = [note for note in node.notes() if RESTART_ENDPOINT not in note]
    assert [note for note in notes if not note.startswith("started before the last upgrade")] == []
    new_form_announced = any(ENGINE in note for note in status.notes)

    old_form = form_of(node.started_as[ENGINE])
    node.kvtierctl_of(node.python, "restart ref")
    form_changed = form_of(node.unit_pids()[ENGINE]) != old_form
    assert form_changed == new_form_announced
    assert not any(ENGINE in note for note in node.status().notes)
    assert "emptied: from L3" in node.kvtierctl_of(node.python, VERIFY)
    check_the_endpoints_restart(node)


def check_the_endpoints_restart(node):
    """Checks that the note about the old endpoint names the real cost, and ends with that process."""
    url = f"http://127.0.0.1:{node.engine_port}"
    prompt = "this prompt was stored under the old endpoint " * 8
    (note,) = (note for note in node.status().notes if RESTART_ENDPOINT in note)
    assert "keeps its blocks" in note
    node.kvtierctl_of(node.python, "status")  # exits with 0

    def is_served_from_the_pool():
        node.restart_engine()
        return ask(url, prompt).usage["kvtier"]["l3_tokens"] > 0

    # The proofs have filled the pool, so that of the next start could evict the prompt.
    node.kvtierctl_of(node.python, "purge --yes")
    ask(url, prompt)
    wait_until(is_served_from_the_pool, PATIENCE_SECONDS, "the prompt is stored")
    engine_pid = node.unit_pids()[ENGINE]
    node.kvtierctl_of(node.python, "restart endpoint")
    status = node.wait_for("the new endpoint", lambda reply: reply.endpoint_mode == "serve")
    assert RESTART_ENDPOINT not in str(status.notes)
    node.wait_ready()
    assert node.unit_pids()[ENGINE] == engine_pid
    assert is_served_from_the_pool()


def test_verbs_end_on_a_node_as_they_did():
    assert unaccepted_changes({"exits on a node": exits_on_a_node(sys.executable)}) == []


@pytest.mark.cluster
def test_the_latest_release_does_what_its_record_says(tmp_path):
    """Shows that the situations are still those that were recorded."""
    python = install(unpack(LAST_RELEASE, tmp_path / "release"), tmp_path / "environment")
    observed = {part: observe(python) for part, observe in PARTS.items()}
    assert changes(recorded(LAST_RELEASE), observed) == []
