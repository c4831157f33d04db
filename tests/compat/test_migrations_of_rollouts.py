"""The files of rollouts and of the gateway, as each release stored them, have today's shape when they are read."""

import json

import pytest

from kvtierd.base.state_formats import BOOT, GATEWAY_WORKERS, RESTARTS
from kvtierd.gateway.local import LocalGateway
from kvtierd.node.history.migration import CHANGES
from kvtierd.node.stores.identities import IdentityStore
from kvtierd.rollout.attempts import AttemptTracker
from kvtierd.rollout.boot_record import BootRecord
from kvtierd.rollout.restart_record import RestartRecord
from tests.compat.stored_sample import STORED, open_sample
from tests.support.node_lab import event_kinds, make_node, unit_spec
from tests.support.scheduler_lab import SchedulerLab

REF = "kvtier-engine-ref"
REF2 = "kvtier-engine-ref2"
# 0.1.0 had none of these files, and the sample of 0.3.0 has no gateway.
WORKERS = {
    "cd3b8ac/node": [(REF, "in", "sample/ref/5e7ca5cd779b50f4")],
    "db51fff/trouble": [(REF, "out", None), (REF2, "in", "sample/ref2/142997036b4651ef")],
    "3d34c8b/trouble": [(REF, "out", None), (REF2, "in", "sample/ref2/9b59f77f5ad7a655")],
    "19439cf/gateway": [(REF, "out", None)],
    "f36681c/gateway": [(REF, "out", None)],
}
REQUESTS = {
    "db51fff/trouble": ({REF: 6}, [(REF, None), (REF2, None)]),
    "3d34c8b/trouble": ({REF: 7}, [(REF, "79ba329eef7e9aa3"), (REF2, "9b59f77f5ad7a655")]),
    "19439cf/gateway": ({REF: 10}, [(REF, "728127afbffae7a0")]),
    "f36681c/gateway": ({REF: 10}, [(REF, "99dacb17139d3f7c")]),
}
FAILURES = {
    "db51fff/node": [],
    "db51fff/trouble": [REF],
    "3d34c8b/node": [],
    "3d34c8b/trouble": [REF],
    "19439cf/node": [],
    "19439cf/gateway": [],
    "f36681c/node": [],
    "f36681c/gateway": [],
}
BOOTS = [
    "3d34c8b/node",
    "3d34c8b/trouble",
    "19439cf/node",
    "19439cf/gateway",
    "f36681c/node",
    "f36681c/gateway",
]
SOURCES = {GATEWAY_WORKERS: WORKERS, RESTARTS: REQUESTS, CHANGES: FAILURES, BOOT: BOOTS}


def stored_file(source, state_format, tmp_path):
    (file,) = (STORED / source).glob(f"*/{state_format.name}")
    return open_sample(str(file.relative_to(STORED)), tmp_path) / file.name


def edit(file, change):
    content = json.loads(file.read_text())
    change(content)
    file.write_text(json.dumps(content))


@pytest.mark.parametrize("state_format", SOURCES, ids=lambda each: each.name)
def test_every_stored_file_is_tested_here_and_a_second_migration_changes_nothing(state_format, tmp_path):
    found = {str(file.parents[1].relative_to(STORED)) for file in STORED.glob(f"*/*/*/{state_format.name}")}
    assert found == set(SOURCES[state_format])
    for source in found:
        migrated = state_format.decode(stored_file(source, state_format, tmp_path).read_bytes())
        assert state_format.decode(json.dumps({"version": 1} | migrated).encode()) == migrated


@pytest.mark.parametrize("source", WORKERS)
def test_the_reports_of_engines(source, tmp_path):
    stored_file(source, GATEWAY_WORKERS, tmp_path)
    (report,) = LocalGateway(make_node(tmp_path)).reports.values()
    assert [(e.unit, e.listing, e.worker and e.worker.id) for e in report.engines] == WORKERS[source]


@pytest.mark.parametrize(
    "odd",
    [
        {"id": "sample/a"},
        {"id": "peer/b "},
        {"url": "http://b:99999"},
        {"url": "b"},
        {"bootstrap_port": 99999},
    ],
)
def test_an_invalid_worker_that_was_saved_harms_no_other(odd, tmp_path):
    def add_peer(content):
        (entry,) = content["nodes"]["sample"]["engines"]
        workers = [entry["worker"] | {"id": "peer/good"}, entry["worker"] | {"id": "peer/b"} | odd]
        content["nodes"]["peer"] = {"engines": [entry | {"worker": worker} for worker in workers]}

    edit(stored_file("cd3b8ac/node", GATEWAY_WORKERS, tmp_path), add_peer)
    reports = LocalGateway(make_node(tmp_path)).reports.values()
    ids = [entry.worker.id for report in reports for entry in report.engines]
    assert ids == ["sample/ref/5e7ca5cd779b50f4", "peer/good"]


@pytest.mark.parametrize("source", REQUESTS)
def test_the_restarts_that_an_apply_has_left(source, tmp_path):
    counts, requests = REQUESTS[source]
    stored = RESTARTS.decode(stored_file(source, RESTARTS, tmp_path).read_bytes())
    assert [(each["unit"], each.get("instance")) for each in stored["requests"]] == requests
    assert {(each["requester"], each["cause"]) for each in stored["requests"]} == {
        ("settings", " ".join(stored["applying"]))
    }
    assert RestartRecord(make_node(tmp_path, REF)).automatic_restarts() == counts


def test_a_request_without_a_run_restarts_only_a_unit_that_lacks_its_change(tmp_path):
    digests = [unit_spec(unit).digest for unit in (REF, REF2)]
    edit(stored_file("db51fff/trouble", RESTARTS, tmp_path), lambda content: content.update(applying=digests))
    node = make_node(tmp_path, REF, REF2)
    node.supervisor.change(REF2, stale=True)
    RestartRecord(node).run_round(node.plan)
    assert event_kinds(node).count("daemon.apply-resumed") == 1
    SchedulerLab(node).step()
    assert [restart.unit for restart in node.restarts.pending()] == [REF2]


@pytest.mark.parametrize("source", FAILURES)
def test_the_good_revisions_and_failed_changes(source, tmp_path):
    stored = json.loads(stored_file(source, CHANGES, tmp_path).read_text())["engines"][REF]["good"]
    record = AttemptTracker(make_node(tmp_path), IdentityStore(tmp_path, pytest.fail)).record
    good = record.engines[REF].good
    assert (list(good.spec.argv), good.values) == (stored["spec"]["argv"], stored["values"])
    assert good.served_name == stored["spec"]["setup"]["model"]
    assert [attempt.unit for attempt in record.own_attempts if attempt.stage == "failed"] == FAILURES[source]


def test_a_revision_of_a_run_without_a_recorded_setup_keeps_its_served_name(tmp_path):
    def drop_setup(content):
        for name in ("good", "starting"):
            del content["engines"][REF][name]["spec"]["setup"]

    edit(stored_file("db51fff/trouble", CHANGES, tmp_path), drop_setup)
    record = AttemptTracker(make_node(tmp_path), IdentityStore(tmp_path, pytest.fail)).record.engines[REF]
    assert (record.good.served_name, record.starting.served_name) == ("refengine", "refengine")


@pytest.mark.parametrize("source", BOOTS)
def test_the_record_of_a_boot(source, tmp_path):
    assert BootRecord(tmp_path).allows_fallback()
    stored_file(source, BOOT, tmp_path)
    assert not BootRecord(tmp_path).allows_fallback()
