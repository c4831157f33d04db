"""What happens to the lab while its clients ask. Each function is one round, and returns when that has taken effect."""

import contextlib
import os
import re
import signal
import time

from tests.guide.guide_lab import NEIGHBOUR, RANKS

STALL_SECONDS = 1.5
SWITCHOVER_SECONDS = 120
DRAM = re.compile(r'\ndram = "(\d+)GiB"')


def stall(lab):
    lab.stall_file.touch()
    try:
        time.sleep(STALL_SECONDS)  # real time: the fault itself
    finally:
        lab.stall_file.unlink()


def purge(lab):
    _master(lab).client.purge()


def switchover(lab):
    master = _master(lab)
    (successor,) = lab.cluster.others(master.name)
    master.client.switchover(successor.name, SWITCHOVER_SECONDS)
    assert _master(lab) is successor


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
    _kill(lab, _master(lab), "meta-main")


def kill_of_neighbour(lab):
    _kill(lab, lab.cluster["b"], f"engine-{NEIGHBOUR}")


def _master(lab):
    return lab.cluster[lab.cluster.master()]


def _resize(lab, node, engines, ranks):
    """From 1 GiB a rank to 2 GiB, or back."""
    text = node.settings.read_text()
    size_gib = 2 * ranks if int(DRAM.search(text)[1]) == ranks else ranks
    node.settings.write_text(DRAM.sub(f'\ndram = "{size_gib}GiB"', text))
    with _until_replaced(lab, node, *(f"engine-{name}" for name in engines)):
        node.client.reload(restart_changed=True)
    sizes = [DRAM.search(each.settings.read_text())[1] for each in lab.cluster.nodes.values()]
    pool_bytes = sum(map(int, sizes)) * 2**30
    lab.wait_until(lambda: lab.pool().capacity_bytes == pool_bytes, "the pool has its new size")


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
