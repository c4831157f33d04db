"""Two hosts without endpoints: real daemons, MetaServices, pool holders and engines follow another master by their files.

Without the host alias, since a test does not write to /etc/hosts: the reference engine follows its file (``follows_conf``).
"""

import asyncio
import os
import signal
import time
from pathlib import Path

import pytest

from kvtierd.memcache.rest import MetaClient
from kvtierd.pool.state_machine import LOST_ROLE_REMEDY
from tests.support.cluster_lab import STATIC, Cluster, hits
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.release, pytest.mark.timeout(700)]

CLIENTS = ("pool-0", "engine-ref")


def lab_without_endpoints() -> Cluster:
    lab = Cluster(2, STATIC, {"meta": {"endpoint": "direct", "host_alias": False}})
    # The same on all nodes: each dials every other's.
    lab.configure({"meta": {key: lab["a"].ports[key] for key in ("port", "config_store_port")}})
    return lab


def wait_well(lab: Cluster, master: str, idle_seconds: float = 240.0, *, but: tuple[str, ...] = ()) -> None:
    def well() -> bool:
        nodes = lab.living(but=but)
        if LOST_ROLE_REMEDY in lab[master].status().tier_reasons:
            print("MemCache lost an engine's role report: following the advice")
            lab[master].client.control_unit("meta", "ACTION_RESTART", 60.0)
        return all(
            s.tier_state == "joinable"
            and s.master == master
            and not [p for p in s.problems if "heard of" not in p and "cannot be reached" not in p]
            and len(s.units) == 3
            and all(u.state in {"ready", "stopped"} for u in s.units)
            for s in (n.status() for n in nodes)
        )

    wait_until(well, idle_seconds, lab.told)


def kinds(lab: Cluster, name: str) -> list[str]:
    return [e.kind for e in lab[name].client.events()]


def restarted(lab: Cluster, before: dict[tuple[str, str], int], nodes: str) -> set[tuple[str, str]]:
    """Leaves out a holder whose role report MemCache lost (about 1 in 13): without endpoints only a restart cures it."""
    lost_role = {
        (name, "pool-0")
        for name in nodes
        for e in lab[name].client.events()
        if (e.kind, e.unit) == ("cluster.client-rolled", "kvtier-pool-0") and "role unknown" in e.message
    }
    return {(n, c) for n in nodes for c in CLIENTS if lab[n].pid(c) != before[n, c]} - lost_role


def test_clients_follow_a_switchover_and_a_lost_host_without_a_restart() -> None:
    with lab_without_endpoints() as lab:
        wait_well(lab, "a")
        before = {(n, c): lab[n].pid(c) for n in "ab" for c in CLIENTS}
        assert all(before.values())
        began = time.monotonic()
        done = lab["a"].kvtierctl("switchover", "b")
        assert done.returncode == 0, (done.stdout, done.stderr)
        wait_well(lab, "b")
        print(f"well after a switchover: {time.monotonic() - began:.1f} s")
        assert not restarted(lab, before, "ab"), lab.told()
        assert "cluster.clients-led" in kinds(lab, "a")
        assert "tier.purged" in kinds(lab, "b"), "without endpoints nothing could be quiesced"
        assert "the cached blocks are lost" in done.stdout
        wait_until(lambda: hits(lab, "a", "b"), 40, lab.told)
        print(f"hits after a switchover: {time.monotonic() - began:.1f} s")

        lab["b"].kill_host()
        began = time.monotonic()
        done = lab["a"].kvtierctl("promote", "--force")
        assert done.returncode == 0, (done.stdout, done.stderr)
        wait_well(lab, "a", but=("b",))
        print(f"well after a lost host and promote: {time.monotonic() - began:.1f} s")
        assert not restarted(lab, before, "a"), lab.told()


def test_engines_map_the_holders_that_restart_after_the_meta_service() -> None:
    with lab_without_endpoints() as lab:
        wait_well(lab, "a")
        engines = [lab[n].pid("engine-ref") for n in "ab"]
        holders = {n: lab[n].pid("pool-0") for n in "ab"}
        for pid in (lab["a"].pid("meta-main"), *holders.values()):
            os.kill(pid, signal.SIGKILL)
        url = f"http://127.0.0.1:{lab['a'].ports['metrics_port']}"

        def roles() -> list[str]:
            return list(asyncio.run(MetaClient(url).cluster_status()).roles().values())

        for _ in range(25):  # a lost role report would keep the holders out
            time.sleep(0.5)
            wait_until(lambda: len(roles()) >= 2, 60, lab.told)
            time.sleep(0.2)
            if roles().count("proxy") == 2:
                break
            print(f"MemCache lost a role report: {roles()}")
            old = lab["a"].pid("meta-main")
            lab["a"].client.control_unit("meta", "ACTION_RESTART", 60.0)
            wait_until(lambda old=old: lab["a"].pid("meta-main") not in (0, old), 60, lab.told)
        wait_until(lambda: all(lab[n].pid("pool-0") not in (0, holders[n]) for n in "ab"), 120, lab.told)
        wait_well(lab, "a", 90)
        wait_until(lambda: hits(lab, "a", "b"), 40, lab.told)
        assert [lab[n].pid("engine-ref") for n in "ab"] == engines
        live = mapped_inodes(lab["a"].pid("pool-0"))
        assert len(live) == 2
        assert all(live <= mapped_inodes(pid) for pid in engines), "an engine uses only dead holders"


def mapped_inodes(pid: int) -> set[str]:
    lines = Path(f"/proc/{pid}/maps").read_text().splitlines()
    return {line.split()[4] for line in lines if "/memfabric_hybrid_" in line}
