"""Hosts come and go, voters change and certificates are renewed, by docs/recipes.md, under load."""

import concurrent.futures
import contextlib
import json
import threading
import time

import pytest

from tests.support.cluster_lab import Cluster, hits
from tests.support.gateway_clients import Load, ask, errors, reference_texts
from tests.support.gateway_lab import wait_for_workers
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.timeout(600)]

LOW_CEILINGS = {"pool": {"world_size": 64, "max_rank_dram": "64MiB"}}
DEFAULT_CEILINGS = {"pool": {"world_size": None, "max_rank_dram": None}}


def run(node, *arguments, code=0):
    done = node.kvtierctl(*map(str, arguments))
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout + done.stderr


def write_peers(lab, names, voters, witness=""):
    peers = {name: {"name": name, "address": lab.addresses[name], "voter": name in voters} for name in names}
    if witness:
        peers[witness]["witness"] = True
    lab.configure({"cluster": {"peers": list(peers.values())}})


def remove_certificates(lab):
    """Leaves each node without a key and a CA, which its bundle has to bring."""
    for node in lab.nodes.values():
        node.configure({"cluster": {"tls": {"ca": node.directory / "ca.pem"}}})
        (node.directory / "node.key").unlink()


def pids(lab, names):
    return {name: (lab[name].daemon_pid, [unit.pid for unit in lab[name].status().units]) for name in names}


def capacity_mib(lab):
    return next(tier.capacity_bytes for tier in lab[lab.master()].status().tiers if tier.name == "L3") >> 20


def from_the_pool(node, prompt):
    return node.ask(prompt).usage["kvtier"]["l3_tokens"] > 0


@contextlib.contextmanager
def load(*nodes):
    """Asks the engines for the same few texts in turn; a request that fails or differs fails the test."""
    stop, texts = threading.Event(), {}

    def ask():
        count = 0
        while not stop.wait(0.2):
            prompt = f"{count % 7} the same question for every engine " * 12
            text = nodes[count % len(nodes)].ask(prompt).text
            assert text == texts.setdefault(prompt, text)
            count += 1
        return count

    with concurrent.futures.ThreadPoolExecutor(1) as thread:
        asking = thread.submit(ask)
        try:
            yield
        finally:
            stop.set()
        assert asking.result() > 14


@pytest.fixture
def lab():
    """The voters a, b and c run, with a as the master and low ceilings. The hosts d and e have nothing yet."""
    made = Cluster(3, LOW_CEILINGS, observers=2, tls=True)
    try:
        write_peers(made, "abc", "abc")
        remove_certificates(made)
        for name in "abc":
            join(made, name)
        if (master := made.wait_well(120)) != "a":
            run(made[master], "switchover", "a")
            made.wait_well()
        yield made
    finally:
        made.close()


def bundle(lab, name, *options, ca="ca"):
    run(lab[name], "certs", "bundle", name, "--ca", lab.memory / ca, *options)
    return lab.memory / ca / f"{name}.bundle"


def join(lab, name):
    file = bundle(lab, name)
    lab[name].settings.unlink()
    said = run(lab[name], "join", file)
    lab[name].start_daemon()
    return said


def test_hosts_come_and_go_and_a_dead_voter_is_replaced(lab):
    kept = "a block from before any change " * 14
    with load(lab["a"], lab["b"]):
        before = pids(lab, "abc")
        lab["a"].ask(kept)
        write_peers(lab, "abcde", "abc")
        # As after an upgrade: the new hosts have to learn the pool's ceilings.
        lab.configure(DEFAULT_CEILINGS)
        for name in "abc":
            assert "the peers are now a, b, c, d, e" in run(lab[name], "reload")
        for name in "de":
            assert "a, b, c" in join(lab, name)
        lab.wait_well(120)
        assert from_the_pool(lab["d"], kept)
        assert hits(lab, "e", "b")
        assert "takes 64 ranks of up to 64 MiB; after a full restart" in str(lab["e"].status().notes)

        run(lab["e"], "stop", "--all")
        assert "standby: a is the master" in run(lab["e"], "start", "--all")
        run(lab["e"], "stop", "--all")
        lab["e"].kill_host()
        write_peers(lab, "abcd", "abc")
        for name in "abcd":
            run(lab[name], "reload")
        lab.wait_well()
        assert [peer["name"] for peer in json.loads(run(lab["a"], "peers", "--json"))["peers"]] == list(
            "abcd"
        )
        assert not [unit.id for name in "abcd" for unit in lab[name].status().units if unit.stale]
        assert pids(lab, "abc") == before

        lab["c"].kill_host()
        wait_until(lambda: "the voter c cannot be reached" in str(lab["a"].status().problems), 30, lab.told)
        meta = lab["a"].pid("meta-main")
        epoch = lab.epoch()
        write_peers(lab, "abd", "abd")
        assert "kvtierd still runs on a, b, d" in run(lab["a"], "voters", "accept", code=1)
        for name in "abd":
            lab[name].stop_daemon()
        for name in "abd":
            run(lab[name], "voters", "accept", "--removed", "c")
        for name in "abd":
            lab[name].start_daemon()
        wait_until(lambda: len(lab.masters()) == 1, 60, lab.told)
        assert (lab.master(), lab["a"].pid("meta-main")) == ("a", meta)
        assert hits(lab, "b", "d")
        # The master gets the new voter's first vote in a new epoch. A switchover across that change would be refused.
        wait_until(lambda: all(lab[name].status().epoch > epoch for name in "abd"), 100, lab.told)
        run(lab["a"], "switchover", "d")
        wait_until(lambda: hits(lab, "a", "b"), 60, lab.told)


@pytest.mark.release
def test_a_full_restart_brings_the_new_ceilings_and_the_size_that_waited(lab):
    for name, dram in zip("abc", ("96MiB", "64MiB", "128MiB"), strict=True):
        lab[name].configure(DEFAULT_CEILINGS, {"pool": {"dram": dram}})
    before = pids(lab, "abc")
    for name in "abc":
        run(lab[name], "apply")
    assert (pids(lab, "abc"), capacity_mib(lab)) == (before, 192)
    for name in "cba":
        run(lab[name], "stop", "--all")
    with concurrent.futures.ThreadPoolExecutor() as threads:
        list(threads.map(lambda name: run(lab[name], "start", "--all"), "abc"))
    lab.wait_well()
    wait_until(lambda: capacity_mib(lab) == 288, 30, lab.told)
    assert hits(lab, "b", "c")
    assert not [note for name in "abc" for note in lab[name].notes()]


@pytest.mark.release
def test_certificates_are_renewed_and_the_ca_is_replaced(lab):
    def kinds():
        return [event.kind for event in lab["b"].client.events() if event.kind.startswith("certs.")]

    with load(lab["a"], lab["b"], lab["c"]):
        before = pids(lab, "abc")
        run(lab["b"], "certs", "install", bundle(lab, "b", "--days", 5))
        wait_until(lambda: kinds() == ["certs.expires-soon"], what=lab.told)
        assert "in 4 days" in run(lab["b"], "status")

        old, new = lab.memory / "ca" / "ca.pem", lab.memory / "new" / "ca.pem"
        run(lab["a"], "certs", "init", new.parent)
        early = bundle(lab, "b", "--trust", old, ca="new")
        assert "a: it does not accept this certificate" in run(lab["b"], "certs", "install", early, code=1)
        for ca, options in (("ca", ("--trust", new)), ("new", ("--trust", old)), ("new", ())):
            for name in "abc":
                assert "would accept it" in run(
                    lab[name], "certs", "install", bundle(lab, name, *options, ca=ca)
                )
            time.sleep(2)  # the daemons look at their files once a second
        wait_until(lambda: kinds() == ["certs.expires-soon", "certs.renewed"], what=lab.told)
        assert lab["b"].directory.joinpath("ca.pem").read_text() == new.read_text()
        assert pids(lab, "abc") == before
        run(lab["a"], "switchover", "c")  # every client connects anew
        lab.wait_well()
        assert hits(lab, "a", "b")


@pytest.mark.release
def test_a_lost_majority_is_recovered(lab):
    with load(lab["a"]):
        epoch = lab.epoch()
        for name in "bc":
            lab[name].kill_host()
        write_peers(lab, "ade", "ade")
        lab["a"].stop_daemon()
        refusal = run(lab["a"], "voters", "accept", "--removed", "b", "--removed", "c", code=1)
        assert "kvtierctl voters recover" in refusal
        assert f"knows of epoch {epoch}" in run(lab["a"], "voters", "recover", code=2)
        for name in "de":
            run(lab[name], "certs", "install", bundle(lab, name))
        for name in "ade":
            run(lab[name], "voters", "recover", "--epoch", epoch + 1000)
        for name in "ade":
            lab[name].start_daemon()
        lab.master(120)
        assert lab.epoch() > epoch + 1000
        lab.wait_well(120)
        assert hits(lab, "a", "d")


@pytest.fixture
def two_hosts():
    """The hosts a and b run with the witness f, and the gateway is on a. The engines hold the pool, as on A2."""
    settings = {
        "gateway": {"nodes": ["a"]},
        "pool": {"placement": "engine"},
        "cluster": {"relay_processes": None},
    }
    made = Cluster(3, settings, observers=3, tls=True)
    try:
        made.url = f"http://127.0.0.1:{made['a'].read_settings()['gateway']['port']}"
        write_peers(made, "abf", "abf", witness="f")
        remove_certificates(made)
        for name, node in made.nodes.items():
            node.configure({"engine": {"ref": {"host": made.addresses[name]}}})
        made["d"].configure({"pool": {"dram": "32MiB"}})
        for name in "abf":
            join(made, name)
        settle(made, "ab", 128)
        yield made
    finally:
        made.close()


def settle(lab, names, pool_mib):
    def units_are_ready():
        units = [unit for name in names for unit in lab[name].status().units]
        return all(unit.state in {"ready", "stopped"} and not unit.stale for unit in units)

    def masters():
        return [name for name in names if lab[name].status().role == "master"]

    def pool_is_whole():
        tiers = [tier for name in masters() for tier in lab[name].status().tiers if tier.name == "L3"]
        return [tier.capacity_bytes >> 20 for tier in tiers] == [pool_mib]

    wait_until(lambda: units_are_ready() and pool_is_whole(), 180, lab.told)
    wait_for_workers(lab["a"], len(names))
    return masters()[0]


@pytest.mark.release
@pytest.mark.timeout(900)
def test_two_hosts_grow_to_five_and_no_request_through_the_gateway_fails(two_hosts, record_property):
    lab = two_hosts
    expected = reference_texts(f"http://{lab.addresses['a']}:{lab['a'].engine_port}")
    with Load(lab.url, expected, clients=2, pause_seconds=0.2) as load:
        before = pids(lab, "ab")
        write_peers(lab, "abcdef", "abf", witness="f")
        for name in "abf":
            run(lab[name], "reload")
        for name in "cde":
            join(lab, name)
        master = settle(lab, "abcde", 288)
        assert pids(lab, "ab") == before

        engines = {name: lab[name].pid("engine-ref") for name in "abcde"}
        lab["f"].kill_host()
        write_peers(lab, "abcde", "abc")
        for name in sorted("abc", key=lambda name: name != master):
            lab[name].stop_daemon()
        for name in "abc":
            run(lab[name], "voters", "accept", "--removed", "f")
        for name in "abc":
            lab[name].start_daemon()
        for name in "de":
            lab[name].stop_daemon()
            lab[name].start_daemon()
        settle(lab, "abcde", 288)

        for name in "abcde":
            old = (lab[name].directory / "node.pem").read_text()
            run(lab[name], "certs", "install", bundle(lab, name))
            assert (lab[name].directory / "node.pem").read_text() != old
        assert {name: lab[name].pid("engine-ref") for name in "abcde"} == engines

        pool_mib = 288
        for name, mib in zip("abcde", (64, 64, 64, 32, 64), strict=True):
            lab[name].configure({"pool": {"dram": f"{2 * mib}MiB"}})
            run(lab[name], "apply", "--wait", "--window", "0")
            pool_mib += mib
            settle(lab, "abcde", pool_mib)

        run(lab["e"], "stop", "--all")
        lab["e"].kill_host()
        write_peers(lab, "abcd", "abc")
        for name in "abcd":
            run(lab[name], "reload")
        settle(lab, "abcd", 448)
        load.wait_for_more(20)
    record_property("requests", len(load.answers))
    assert errors(load.answers) == [], lab.told()
    prompt = "what one host has computed another reads " * 12
    texts = [ask(f"http://{lab.addresses[name]}:{lab[name].engine_port}", prompt) for name in "adcb"]
    assert texts[-1].usage["kvtier"]["l3_tokens"] > 0
