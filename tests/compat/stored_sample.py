"""Unpacks the samples in ``stored/`` for the tests; ``stored_make.py`` says what is in them.

The sample of cd3b8ac has what that release added: a node with a gateway, a disk, and an engine's profile.

The sample of db51fff has three more directories, which that release wrote outside ``stored_make.py``. ``trouble/`` is a node
with a change that was rolled back, one that has failed and halts a second engine, and an ignored failed load. ``parts/`` is
from an engine on two hosts. ``rollouts/`` is the playbooks' record, written by their class from made-up values.
The sample of 3d34c8b has ``trouble/`` and ``parts/`` too, and in ``trial/`` the record of a running ``kvtierctl trial``.
Each ``kept/inventory.json`` is that release's ``kvtierctl inventory --json`` for a hybrid and a plain model, on a host whose
npu-smi and interpreter exit with 1.
The settings inside ``good-settings.json`` are in base64, and keep the paths and ports of the sample.
"""

import re
import sqlite3
import sys
from pathlib import Path

from kvtierd.base.clock import kernel_boot_id
from kvtierd.errors import KvtierError
from kvtierd.units.procfs import boot_id
from kvtierd.workload.demo import free_ports
from tests.support.nodes import RealNode

STORED = Path(__file__).parent / "stored"
CODE = Path(__file__).parents[2]
# In a container these files name its start as well as the kernel's boot; all others name only the boot.
WITH_CONTAINER_START = {"record.json", "decider.json"}


def open_sample(source: str, to: Path) -> Path:
    """Copies ``stored/<source>``, a file or a folder, to ``to``, with this machine's paths, ports and boot in it."""
    words = {
        "ROOT": to,
        "PYTHON": sys.executable,
        "PREFIX": sys.prefix,
        "CODE": CODE,
        "HOME": Path.home(),
    }
    words |= {f"PORT_{n}": port for n, port in enumerate(free_ports(10))}
    found = STORED / source
    assert found.exists(), found
    for file in [found] if found.is_file() else [f for f in found.rglob("*") if f.is_file()]:
        words["BOOT_ID"] = boot_id() if file.name in WITH_CONTAINER_START else kernel_boot_id()
        text = re.sub(r"@([A-Z_0-9]+)@", lambda match: str(words[match[1]]), file.read_text())
        target = to / (file.name if found.is_file() else file.relative_to(found))
        target.parent.mkdir(parents=True, exist_ok=True)
        if file.suffix == ".sql":
            with sqlite3.connect(target.with_suffix(".sqlite")) as db:
                db.executescript(text)
        else:
            target.write_text(text)
    return to


def has_policy(node: RealNode) -> bool:
    try:
        node.client.why()
    except KvtierError:
        return False
    return True
