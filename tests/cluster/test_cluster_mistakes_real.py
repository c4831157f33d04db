"""An operator's mistakes with a cluster's hosts and settings: status names the cause, and its first advice helps."""

import concurrent.futures
import contextlib
import json
import shutil
from pathlib import Path

import pytest

from kvtierd.cluster.certificates.authority import make_authority, write_certificate_and_key
from kvtierd.errors import KvtierError
from tests.etcd.etcd_drivers import checked_version
from tests.support.cluster_lab import LEASE, STATIC, Cluster, hits
from tests.support.demo_node import kvtierctl
from tests.support.etcd_lab import Etcd, found
from tests.support.interpreters import memcache_python_with
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.timeout(600)]

ONE_RELAY = {"cluster": {"relay_processes": 1}}
# Python runs it before the MetaService's script, and not for the planner's questions.
BROKEN_META = """import os, sys
if os.path.basename(sys.orig_argv[1]) == "run_meta.py":
    print("ImportError: libmf_smem.so: cannot open shared object file", flush=True)
    os._exit(1)
"""


def pids(lab, *units):
    return {(node.name, unit): node.pid(unit) for node in lab.living() for unit in units}


def first_problem(node):
    with contextlib.suppress(KvtierError):
        return next(iter(node.status().problems), "")
    return ""


def wait_for_cause(lab, node, cause):
    """Returns the node's first problem, once that names the cause."""
    problem = wait_until(lambda: cause in (first := first_problem(node)) and first, 60, lab.told, 0.3)
    assert node.kvtierctl("status").returncode == 1
    return problem


def wait_until_proved_good(lab):
    def has_good_settings(node):
        return json.loads(kvtierctl(node, "rollback", "--list", "--json"))["in_force"] is not None

    lab.wait_well()
    for node in lab.nodes.values():
        wait_until(lambda node=node: has_good_settings(node), 30, lab.told, 1)


def restart_daemons(lab):
    for node in lab.nodes.values():
        node.stop_daemon()
    for node in lab.nodes.values():
        node.start_daemon()


def wait_until_shared(lab, writer="a", reader="b"):
    lab.wait_well()
    wait_until(lambda: hits(lab, writer, reader), 60, lab.told)


def assert_apply_refuses(node, cause):
    for options in (["--dry-run"], ["--wait", "--window", "0"]):
        refused = node.kvtierctl("apply", *options)
        assert refused.returncode == 1, refused.stdout
        assert cause in " ".join(refused.stderr.split())


def meta_services(lab):
    """Returns the nodes that have a MetaService among their processes, whatever their daemons say."""

    def has_meta_service(node):
        for pid in node.processes():
            with contextlib.suppress(OSError):
                if b"run_meta.py" in Path(f"/proc/{pid}/cmdline").read_bytes():
                    return True
        return False

    return [node.name for node in lab.nodes.values() if has_meta_service(node)]


def clone_state(source, clone):
    """Switches the clone's host off, and gives it a copy of the other's state directory, as a disk image would."""
    clone.kill_host()
    state = clone.directory / "state"
    shutil.rmtree(state)
    shutil.copytree(source.directory / "state", state, ignore=shutil.ignore_patterns(".*", "*.sqlite*"))
    plan = state / "plan.json"
    plan.write_text(
        plan.read_text().replace(str(source.directory), str(clone.directory))
    )  # real hosts' paths are equal


@pytest.fixture
def etcd_mode():
    if not (binaries := found()):
        pytest.skip("no etcd on this machine: python tests/support/etcd_lab.py gets Debian's")
    with contextlib.closing(Etcd(binaries[checked_version()], members=1)) as etcd:
        etcd.start()
        yield {"cluster": {"mode": "etcd", "etcd": {"endpoints": list(etcd.endpoints)}}}


@pytest.mark.parametrize("mode_name", ["lease", "static", pytest.param("etcd", marks=pytest.mark.release)])
def test_a_state_directory_cloned_from_the_master_makes_no_second_master(mode_name, request):
    count = 3 if mode_name == "lease" else 2
    mode = {"lease": LEASE, "static": STATIC}.get(mode_name) or request.getfixturevalue("etcd_mode")
    with Cluster(count, mode, ONE_RELAY) as lab:
        master = lab[lab.wait_well()]
        clone = lab.others(master.name)[0]
        meta_pid = master.pid("meta-main")

        def with_one_master(condition):
            assert set(lab.masters()) <= {master.name}, lab.told()
            assert meta_services(lab) == [master.name], lab.told()
            return condition()

        # At first the copy has the master's name too.
        clone_state(master, clone)
        clone.configure({"node": {"name": master.name}})
        clone.start_daemon()
        cause = f"this host cannot be the node {master.name}"
        wait_until(lambda: with_one_master(lambda: cause in first_problem(clone)), 60, lab.told, 0.3)
        assert "write the copy's own [node] name" in first_problem(clone)

        clone_state(master, clone)
        clone.configure({"node": {"name": clone.name}})
        clone.start_daemon()

        def serves():
            engine = clone.unit("engine-ref")
            return engine is not None and engine.state == "ready"

        wait_until(lambda: with_one_master(serves), 90, lab.told, 0.3)
        wait_until_shared(lab, master.name, clone.name)
        assert (lab.masters(), meta_services(lab)) == ([master.name], [master.name])
        assert (master.pid("meta-main"), clone.status().node) == (meta_pid, clone.name)
        (said,) = [event.message for event in clone.client.events() if event.kind == "state.foreign"]
        assert f"this node is {clone.name}" in said


def test_a_typo_in_the_clusters_name_is_refused_and_a_rollback_mends_restarted_daemons():
    with Cluster(3, ONE_RELAY) as lab:
        wait_until_proved_good(lab)
        running = pids(lab, "engine-ref", "endpoint-main")
        cause = '[cluster] name is "lba", but this node belongs to the cluster "lab"'
        lab.configure({"cluster": {"name": "lba"}})
        assert_apply_refuses(lab["a"], cause)

        restart_daemons(lab)
        for node in lab.nodes.values():
            assert "kvtierctl rollback" in wait_for_cause(lab, node, cause)
        for node in lab.nodes.values():
            kvtierctl(node, "rollback", "--yes")
        wait_until_shared(lab)
        assert pids(lab, "engine-ref", "endpoint-main") == running


def test_tls_is_refused_without_certificates_and_comes_whole_with_them():
    with Cluster(2, STATIC, ONE_RELAY) as lab:
        wait_until_proved_good(lab)
        running = pids(lab, "engine-ref", "endpoint-main", "pool-0")
        engines = pids(lab, "engine-ref")

        def turn_tls_on(node):
            files = {
                "ca": lab.memory / "ca/ca.pem",
                "cert": node.directory / "node.pem",
                "key": node.directory / "node.key",
            }
            node.configure({"cluster": {"insecure": None, "tls": files}})

        follower = lab["b"]
        turn_tls_on(follower)
        assert_apply_refuses(follower, "ca.pem is missing")
        assert hits(lab, "a", "b")
        follower.stop_daemon()
        follower.start_daemon()
        assert "kvtierctl rollback" in wait_for_cause(lab, follower, "ca.pem is missing")
        kvtierctl(follower, "rollback", "--yes")
        wait_until_shared(lab)

        authority = make_authority(lab.memory / "ca")
        for node in lab.nodes.values():
            issued = authority.issue(node.name, "lab", [lab.addresses[node.name]])
            write_certificate_and_key(
                node.directory / "node.pem",
                issued.certificate_pem,
                node.directory / "node.key",
                issued.key_pem,
            )
            turn_tls_on(node)
            said = " ".join(kvtierctl(node, "apply", "--wait", "--window", "0").split())
            assert "stopped kvtierd on all and started them again" in said
            assert "verdict: unchanged" in said
        assert pids(lab, "engine-ref", "endpoint-main", "pool-0") == running
        assert hits(lab, "a", "b")

        restart_daemons(lab)
        old_endpoints = {0, running["a", "endpoint-main"], running["b", "endpoint-main"]}
        wait_until(lambda: old_endpoints.isdisjoint(pids(lab, "endpoint-main").values()), 90, lab.told, 0.3)
        wait_until_shared(lab)
        assert pids(lab, "engine-ref") == engines


@pytest.mark.release
def test_a_new_mode_waits_and_comes_by_the_steps_of_the_manual():
    with Cluster(3, STATIC, ONE_RELAY) as lab:
        lab.wait_well()
        kvtierctl(lab["a"], "switchover", "b")  # the new cluster's epochs begin below this one
        lab.wait_well()
        lab.configure({"cluster": {"mode": "lease", "master": None}})
        assert "do not just restart kvtierd" in " ".join(kvtierctl(lab["a"], "apply").split())
        assert not lab["a"].status().pending_restarts

        for name in "acb":
            kvtierctl(lab[name], "stop", "--all")
        for node in lab.nodes.values():
            node.stop_daemon()
            shutil.rmtree(node.directory / "state/cluster")
            (node.directory / "state/endpoint-state.json").unlink()
        for node in lab.nodes.values():
            node.start_daemon()
        lab.master()
        with concurrent.futures.ThreadPoolExecutor() as threads:
            list(threads.map(lambda node: kvtierctl(node, "start", "--all"), lab.nodes.values()))
        wait_until_shared(lab)


def test_a_renamed_host_keeps_its_engine_and_rejoins():
    with Cluster(2, STATIC, ONE_RELAY) as lab:
        lab.wait_well()
        renamed = lab["b"]
        engine_pid = renamed.pid("engine-ref")
        endpoint_pid = renamed.pid("endpoint-main")
        peers = [{"name": "a", "address": lab.addresses["a"]}, {"name": "x", "address": lab.addresses["b"]}]
        lab.configure({"cluster": {"peers": peers}})
        renamed.configure({"node": {"name": "x"}})
        kvtierctl(lab["a"], "reload")
        renamed.stop_daemon()
        renamed.start_daemon()

        wait_until(lambda: renamed.pid("endpoint-main") not in {0, endpoint_pid}, 90, lab.told, 0.3)
        wait_until_shared(lab)
        assert (renamed.status().node, renamed.pid("engine-ref")) == ("x", engine_pid)
        assert [event.kind for event in renamed.client.events()].count("state.foreign") == 1


def test_followers_name_why_the_masters_interpreter_cannot_run_the_meta_service(tmp_path):
    python = str(memcache_python_with(tmp_path / "python"))
    (site,) = (tmp_path / "python").glob("lib/python*/site-packages")
    (site / "broken_meta.py").write_text(BROKEN_META)
    (site / "broken_meta.pth").write_text("import broken_meta\n")
    with Cluster(2, STATIC, ONE_RELAY) as lab:
        wait_until_proved_good(lab)
        spared = [unit.pid for unit in lab["b"].status().units]
        lab["a"].configure({"meta": {"python": python}})
        kvtierctl(lab["a"], "apply", "--yes")
        wait_for_cause(lab, lab["a"], "libmf_smem.so")
        assert "on the master a, the MetaService has crashed" in wait_for_cause(
            lab, lab["b"], "libmf_smem.so"
        )
        wait_until(lambda: "kvtierctl rollback" in " ".join(lab["a"].status().problems), 30, lab.told, 0.3)

        kvtierctl(lab["a"], "rollback", "--yes")
        wait_until_shared(lab)
        assert [unit.pid for unit in lab["b"].status().units] == spared
