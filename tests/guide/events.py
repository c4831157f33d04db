"""What happens to the lab while its clients ask. Each function is one round, and returns when that has taken effect."""

import contextlib
import os
import signal
import time

from tests.guide.guide_lab import NEIGHBOUR, RANKS, dram_gib_of

STALL_SECONDS = 1.5  # longer than the endpoint lets a lookup wait
SWITCHOVER_SECONDS = 120


def stall(lab):
    lab.stall_file.touch()
    try:
        lab.wait_until(lambda: lab.stall_file.stat().st_size, "the MetaService holds a call")
        time.sleep(STALL_SECONDS)  # real time: the fault itself
    finally:
        lab.stall_file.unlink()


def purge(lab):
    lab.master().client.purge()


def switchover(lab):
    master = lab.master()
    (successor,) = lab.cluster.others(master.name)
    master.client.switchover(successor.name, SWITCHOVER_SECONDS)
    assert lab.master() is successor


def restart_of_neighbour(lab):
    node = lab.cluster["b"]
    with _until_replaced(lab, node, f"engine-{NEIGHBOUR}"):
        node.client.control_unit(NEIGHBOUR, "ACTION_RESTART")


def resize_of_neighbour(lab):
    _resize(lab, lab.cluster["b"], [NEIGHBOUR], ranks=1)


def resize_of_both_vllms(lab):
    """Restarts them one after the other, so each loses blocks that the other is loading."""
    _resize(lab, lab.node, lab.ports, ranks=RANKS * len(lab.ports))


def kill_of_metaservice(lab):
    _kill(lab, lab.master(), "meta-main")


def kill_of_neighbour(lab):
    _kill(lab, lab.cluster["b"], f"engine-{NEIGHBOUR}")


def _resize(lab, node, engines, ranks):
    """From 1 GiB a rank to 2 GiB, or back."""
    old_gib = dram_gib_of(node)
    new_gib = 2 * ranks if old_gib == ranks else ranks
    node.configure({"pool": {"dram": f"{new_gib}GiB"}})
    with _until_replaced(lab, node, *(f"engine-{name}" for name in engines)):
        reply = node.client.reload(restart_changed=True)
        assert reply.stale_units, reply
    lab.wait_for_all_memory()


def _kill(lab, node, unit):
    with _until_replaced(lab, node, unit) as pids:
        os.kill(pids[unit], signal.SIGKILL)


@contextlib.contextmanager
def _until_replaced(lab, node, *units):
    old_pids = {unit: node.pid(unit) for unit in units}
    assert all(old_pids.values()), lab.describe()
    yield old_pids
    lab.wait_until(
        lambda: all(node.pid(unit) not in {0, pid} for unit, pid in old_pids.items()), f"{units} start again"
    )
