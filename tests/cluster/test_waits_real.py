"""What apply and restart wait for on real daemons: the other host of an engine, another engine's cards, a start."""

import json
import re
from concurrent.futures import ThreadPoolExecutor

import psutil
import pytest

from tests.cluster.spanning_plugin import MODULE
from tests.support.cluster_lab import STATIC, Cluster
from tests.support.demo_node import kvtierctl
from tests.support.nodes import RealNode
from tests.support.real_tier import install_plugin
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.timeout(300)]

WAIT = ("apply", "--wait", "--window", "0")
# As sitecustomize.py, it locks a file for each of the engine's cards, and fails as on a card whose memory is taken.
CARD_LOCKS = """import fcntl, os, pathlib
here = pathlib.Path(__file__).parent
for card in os.environ.pop("CARDS", "").split():
    lock = os.open(here / f"card-{card}", os.O_CREAT | os.O_RDWR)
    os.set_inheritable(lock, True)  # the engine is started through an exec
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        (here / "collision").touch()
        print(f"RuntimeError: card {card} is taken", flush=True)
        os._exit(1)
"""
# As sitecustomize.py, it fails the first start and holds all later ones.
# Only for a start: with the same PYTHONPATH, the daemon asks the engine for its options whenever its cache lacks them.
FAILS_ONCE = """import os, pathlib, sys, time
failed = pathlib.Path(__file__).with_name("failed")
if "--port" in sys.orig_argv:
    if failed.exists():
        time.sleep(3600)
    failed.touch()
    print("RuntimeError: the cache does not fit", flush=True)
    os._exit(1)
"""


def apply_and_wait(node, *options):
    return json.loads(node.kvtierctl(*WAIT, "--json", *options).stdout)


def test_a_change_that_waits_for_the_other_host_is_unproven_and_stays(tmp_path, monkeypatch):
    install_plugin(tmp_path, "parts", MODULE)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    change = {"engine": {"ref": {"args": {"max-queue": 100}}}}
    with Cluster(2, STATIC, {"engine": {"ref": {"plugin": "parts", "model": "refengine"}}}) as lab:
        head, follower = lab["a"], lab["b"]
        lab.wait_well()
        wait_until(lambda: [p.state for p in head.unit("engine-ref").other_parts] == ["ready"], 30, lab.told)
        pid = head.pid("engine-ref")
        head.configure(change)
        edited = head.settings.read_text()

        done = head.kvtierctl(*WAIT, "--rollback", "--timeout", "5")
        assert (done.returncode, "verdict: unproven" in done.stdout) == (1, True), done
        assert "its part on b still has the old options; run kvtierctl apply there too" in done.stderr
        assert (head.settings.read_text(), head.pid("engine-ref")) == (edited, pid)

        with ThreadPoolExecutor() as threads:
            waiting = threads.submit(apply_and_wait, head, "--rollback")
            follower.configure(change)
            assert apply_and_wait(follower)["verdict"] == "ready", lab.told()
            assert waiting.result()["verdict"] in {"ready", "unchanged"}, lab.told()
        assert head.pid("engine-ref") != pid
        assert head.settings.read_text() == edited


def on_cards(directory, **cards_by_engine):
    engines = {}
    for name, cards in cards_by_engine.items():
        env = {"PYTHONPATH": str(directory), "CARDS": " ".join(map(str, cards))}
        engines[name] = {"plugin": "refengine", "group": "g", "devices": list(cards), "env": env}
    return {"engine": engines}


@pytest.fixture
def node(tmp_path):
    """A node without a pool, whose engines ``ref`` and ``two`` are on the cards 0 and 1, and 2 and 3."""
    (tmp_path / "sitecustomize.py").write_text(CARD_LOCKS)
    with RealNode({"pool": None}, on_cards(tmp_path, ref=[0, 1], two=[2, 3])) as running:
        wait_until_settled(running)
        yield running


def wait_until_settled(node):
    def is_settled():
        status = node.status()
        return not status.pending_restarts and all(u.state == "ready" and not u.stale for u in status.units)

    wait_until(is_settled, 90, node.describe, 0.3)


def engine_pids(node):
    return [node.pid("engine-ref"), node.pid("engine-two")]


def test_engines_that_move_onto_each_others_cards_go_in_an_order_that_works(node, tmp_path):
    node.configure(on_cards(tmp_path, ref=[0, 1, 2, 3], two=[4, 5, 6, 7]))
    assert "engine-ref waits for devices 2 and 3 of engine-two" in kvtierctl(node, "apply", "--dry-run")
    assert apply_and_wait(node)["verdict"] == "ready", node.describe()

    # A new engine of the group takes cards and the port of one that moves.
    port = node.port_of("ref")
    node.configure(on_cards(tmp_path, ref=[0, 1], two=[4, 5], new=[2, 3]))
    node.configure({"engine": {"ref": {"port": node.port_of("new")}, "new": {"port": port}}})
    assert apply_and_wait(node)["verdict"] == "ready", node.describe()
    assert not (tmp_path / "collision").exists()

    # The control: an engine does fail on cards that kvtierd does not know to be taken.
    node.configure({"engine": {"ref": {"env": {"CARDS": "0 1 4"}}}})
    assert "card 4 is taken" in apply_and_wait(node)["why"]
    assert (tmp_path / "collision").exists()


def test_after_a_reload_no_restart_or_crash_brings_an_engine_onto_taken_cards(node, tmp_path):
    node.configure(on_cards(tmp_path, ref=[0, 1, 2, 3], two=[4, 5, 6, 7]))
    kvtierctl(node, "reload")
    pid = node.pid("engine-ref")
    psutil.Process(pid).kill()
    wait_until(
        lambda: node.pid("engine-ref") != pid and node.unit("engine-ref").state == "ready", 60, node.describe
    )
    pids = engine_pids(node)

    given_up = node.kvtierctl("restart", "ref", "--wait", "3")
    assert (given_up.returncode, "kvtierctl apply restarts engine-two first" in given_up.stderr) == (1, True)
    assert engine_pids(node) == pids
    kvtierctl(node, "restart", "ref", "--now", "--wait", "0")
    wait_until(lambda: node.pid("engine-ref") not in {0, pids[0]}, 60, node.describe)

    kvtierctl(node, "restart", "two", "--wait")
    wait_until_settled(node)
    assert not (tmp_path / "collision").exists()


@pytest.mark.parametrize("traded", ["cards", "ports"])
def test_engines_that_swap_places_keep_running_until_the_advice_is_followed(node, tmp_path, traded):
    pids = engine_pids(node)
    ports = {"engine": {"ref": {"port": node.port_of("two")}, "two": {"port": node.port_of("ref")}}}
    node.configure(on_cards(tmp_path, ref=[2, 3], two=[0, 1]) if traded == "cards" else ports)
    assert "kvtierctl stop engine-two" in kvtierctl(node, "apply", "--dry-run")

    report = apply_and_wait(node, "--rollback", "--timeout", "3")
    assert (report["verdict"], engine_pids(node)) == ("unproven", pids), node.describe()

    (advice,) = set(re.findall(r"; run (kvtierctl stop [^;]+)", report["why"]))
    for command in advice.split(", then "):
        kvtierctl(node, *command.split()[1:])
    wait_until_settled(node)
    assert not (tmp_path / "collision").exists()
    assert not [event for event in node.client.events() if event.kind in {"backoff", "engine.change-failed"}]


def test_one_failed_start_is_named_with_the_way_back_and_rolled_back(tmp_path):
    (tmp_path / "sitecustomize.py").write_text(FAILS_ONCE)
    with RealNode({"pool": None}) as node:
        assert apply_and_wait(node)["verdict"] == "unchanged"
        good = node.settings.read_text()
        change = {"engine": {"ref": {"env": {"PYTHONPATH": str(tmp_path)}}}}
        node.configure(change)
        report = apply_and_wait(node, "--rollback", "--timeout", "60")
        assert report["why"].startswith("units: kvtier-engine-ref does not start"), report
        assert "the cache does not fit" in report["why"]
        assert (report["rollback"]["verdict"], node.settings.read_text()) == ("ready", good)

        (tmp_path / "failed").unlink()
        node.configure(change)
        assert "leaves an edit out" in node.kvtierctl("restart", "ref").stderr
        kvtierctl(node, "reload")
        done = node.kvtierctl("restart", "ref", "--wait", "10")
        assert re.search("the cache does not fit.*kvtierctl rollback takes back", done.stderr), done
        kvtierctl(node, "rollback", "--wait")
