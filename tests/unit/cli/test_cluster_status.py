"""What kvtierctl status --cluster makes of the nodes' answers."""

import json
from unittest import mock

import pytest

from kvtierd.cli import cluster, cluster_status, main
from kvtierd.cluster.v1.peers_pb2 import NodeSummary
from kvtierd.control.client import ControlClient
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.daemon.verbs.cluster_status import cluster_message
from tests.support.cluster_samples import cluster_samples, healthy_peers, healthy_summaries
from tests.support.mocks import mock_of


@pytest.fixture
def run(capsys, monkeypatch):
    monkeypatch.delenv("COLUMNS", raising=False)

    def call(peers, summaries, *options):
        connect = mock.MagicMock()
        client = connect().__enter__.return_value = mock_of(ControlClient)
        client.cluster_status.return_value = cluster_message(peers, summaries)
        monkeypatch.setattr(cluster_status, "connect_to_cluster", connect)
        with pytest.raises(SystemExit) as ended:
            main(["status", "--cluster", *options])
        return ended.value.code or 0, [
            " ".join(line.split()) for line in capsys.readouterr().out.splitlines()
        ]

    return call


def test_a_healthy_cluster(run):
    code, lines = run(healthy_peers(), healthy_summaries())
    assert code == 0
    assert lines[3:] == [
        "n1 * master ok 2 of 2 256 GiB",
        "n2 follower ok 2 of 2 256 GiB",
        "n3 follower ok 2 of 2 256 GiB",
        "",
        "engines: 6 of 6 ready",
        "hit rate: L1 31.2% of all tokens, L3 68.7% of the rest",
        "pool: 612 GiB of 768 GiB used",
    ]


def test_the_hit_rate_is_weighted_by_tokens_and_skips_half_a_count(run):
    counts = [
        {"query_tokens": 900, "hit_tokens": 900},
        {"query_tokens": 100, "hit_tokens": 0},
        {"hit_tokens": 50},
    ]
    summaries = {f"n{n}": NodeSummary(tiers=[{"name": "L3"} | count]) for n, count in enumerate(counts, 1)}
    told = json.loads("".join(run(healthy_peers(), summaries, "--json")[1]))
    assert told["tiers"] == [{"name": "L3", "query_tokens": 1000, "hit_tokens": 900, "hit_rate": 0.9}]


def test_a_silent_node_is_not_healthy(run):
    peers, summaries = healthy_peers(), healthy_summaries()
    peers.peers[2].problem = "there is no route to it"
    del summaries["n3"]
    code, lines = run(peers, summaries)
    assert (code, lines[5]) == (1, "n3 follower no answer ? ?")
    assert "hit rate (2 of 3 nodes): L1 31.2% of all tokens, L3 68.7% of the rest" in lines
    assert lines[-1].startswith("! n3: there is no route to it; check that host")
    code, lines = run(peers, summaries, "--json")
    silent = json.loads("".join(lines))["nodes"][2]
    assert (code, silent["state"], silent["engines_ready"]) == (1, "no-answer", None)
    assert [(each["code"], each["subject"]) for each in silent["problem_records"]] == [
        ("cluster.no-answer", "n3")
    ]


@pytest.mark.parametrize(
    ("absence", "states"),
    [
        ({}, ["ok", "problems", "no-answer"]),
        ({"stopped": True}, ["problems", "problems", "no-answer"]),
        ({"maintenance": {"text": "it is out"}}, ["problems", "problems", "maintenance"]),
    ],
)
def test_that_a_lost_node_cannot_be_reached_is_its_own_problem(run, absence, states):
    cause = "nothing listens there: kvtierd does not run"
    peers, summaries = healthy_peers(), healthy_summaries()
    peers.peers[2].MergeFrom(pb.Peer(problem=cause, **absence))
    del summaries["n3"]
    unconfirmed = {"code": "gateway.unconfirmed", "message": "its gateway is silent", "cause": cause}
    for summary in summaries.values():
        summary.problems.add(**unconfirmed, subject="n3")
    summaries["n1"].problems.add(
        code="cluster.voter-unreachable", message="no vote", cause=cause, subject="n3"
    )
    summaries["n2"].problems.add(code="gateway.unconfirmed", message="n1 answers others", subject="n1")

    code, lines = run(peers, summaries)

    assert code == 1
    assert [node.state for node in cluster_message(peers, summaries).nodes] == states
    if not absence:
        assert [line for line in lines if line.startswith("!")] == [
            "! n2: n1 answers others",
            f"! n3: {cause}; check that host, and systemctl status kvtierd there",
            "! n3: its gateway is silent",
            "! n3: no vote",
        ]


@pytest.mark.parametrize(
    ("is_cluster_wide", "second_subject", "expected"),
    [
        (True, "chat", ["! n1 and n2: 7 requests failed"]),
        (True, "coder", ["! n1: 7 requests failed", "! n2: 9 requests failed"]),
        (False, "chat", ["! n1: 7 requests failed", "! n2: 9 requests failed"]),
    ],
)
def test_a_fault_of_the_cluster_is_joined_by_its_code_and_subject(
    run, is_cluster_wide, second_subject, expected
):
    summaries = healthy_summaries()
    kind = {"code": "a.b", "is_cluster_wide": is_cluster_wide}
    summaries["n1"].problems.add(**kind, message="7 requests failed", subject="chat")
    summaries["n2"].problems.add(**kind, message="9 requests failed", subject=second_subject)
    _, lines = run(healthy_peers(), summaries)
    assert [line for line in lines if line.startswith("!")] == expected


def test_five_hundred_nodes_fit_a_screen_or_two_and_the_one_in_trouble_is_on_it(run):
    summaries = healthy_summaries(500)
    summaries["n444"].problems.add(message="[red]engine-a has failed")
    summaries["n444"].pool_bytes = 0
    code, lines = run(healthy_peers(500), summaries)
    assert (code, lines[4]) == (1, "n444 follower (observer) problems 2 of 2 0 B of 256 GiB")
    assert lines[-1] == "! n444: [red]engine-a has failed"
    assert "and 480 more, 0 of them with problems; --json lists all" in lines
    for name, summary in summaries.items():
        summary.problems.add(message="the pool is down")
        summary.problems.add(message=f"only on {name}")
    _, lines = run(healthy_peers(500), summaries)
    assert "! n1, n2, n3 and 497 others: the pool is down" in lines
    assert len(lines) < 50


def test_it_can_be_watched(run, monkeypatch):
    monkeypatch.setattr("os.isatty", lambda _: False)
    monkeypatch.setattr("time.sleep", mock.Mock(side_effect=[None, KeyboardInterrupt]))
    code, lines = run(healthy_peers(), healthy_summaries(), "--watch")
    assert (code, lines.count("engines: 6 of 6 ready")) == (130, 2)


def test_a_cause_comes_first_and_once(run):
    cause = "exit 1: Fatal Python error: unknown allocator"
    summaries = healthy_summaries()
    for name in ("n1", "n2"):
        summaries[name].problems.add(message=f"engine-a on n3 did not come back ({cause}), so it is halted")
    summaries["n3"].problems.add(message="engine-a has ended", cause=cause, hint="kvtierctl rollback")
    _, lines = run(healthy_peers(), summaries)
    assert lines[-2:] == [
        f"! n3: engine-a has ended: {cause}; kvtierctl rollback",
        "! n1 and n2: engine-a on n3 did not come back (see above), so it is halted",
    ]


def test_the_samples_do_not_depend_on_the_terminal(monkeypatch):
    plain = cluster_samples()
    monkeypatch.setenv("COLUMNS", "30")
    monkeypatch.setenv("FORCE_COLOR", "1")
    assert cluster_samples() == plain
    assert "master n1 for 2h07m" in plain["peers"]


def test_peers_on_a_follower_names_the_master_once(capsys):
    reply = healthy_peers()
    reply.role, reply.why = "follower", "the settings name it"
    cluster._print_peers(reply, as_json=False)
    assert "epoch 1; the settings name it" in capsys.readouterr().out


def test_notes_and_stopped_units_leave_the_exit_code_and_the_states_alone(run):
    summaries = healthy_summaries()
    for name in ("n1", "n2"):
        summaries[name].notes.append("the settings were edited")
        summaries[name].engines.add(unit="kvtier-engine-a", model="chat", role="both", image=f"image:{name}")
    summaries["n3"] = NodeSummary(engines_planned=2, stopped=True)
    code, lines = run(healthy_peers(), summaries)
    assert (code, lines[5]) == (0, "n3 follower stopped 0 of 2 -")
    assert lines[-2:] == [
        "note: the engines of chat differ in image: image:n1 (n1), image:n2 (n2)",
        "note: n1 and n2: the settings were edited",
    ]
    nodes = json.loads("".join(run(healthy_peers(), summaries, "--json")[1]))["nodes"]
    assert [(node["state"], node["stopped"]) for node in nodes] == [
        ("ok", False),
        ("ok", False),
        ("ok", True),
    ]


def test_a_host_that_was_taken_out_reads_as_stopped_with_the_released_state_and_exit_code(run):
    peers = healthy_peers()
    peers.peers[2].problem = "it was stopped on purpose"
    peers.peers[2].stopped = True
    summaries = healthy_summaries(2)
    code, lines = run(peers, summaries)
    assert (code, lines[5], lines[-1]) == (
        1,
        "n3 follower stopped - -",
        "note: n3: it was stopped on purpose",
    )
    assert not any(line.startswith("!") for line in lines)
    node = json.loads("".join(run(peers, summaries, "--json")[1]))["nodes"][2]
    assert (node["state"], node["stopped"]) == ("no-answer", True)


def test_one_emulated_node_marks_the_totals(run):
    summaries = healthy_summaries()
    assert "EMULATED" not in run(healthy_peers(), summaries)[1][0]
    summaries["n3"].emulated = True
    assert "EMULATED" in run(healthy_peers(), summaries)[1][0]
