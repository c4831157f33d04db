"""One reading of every process and file of the cluster."""

import collections
import contextlib
import os
import re
import sqlite3
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil

from kvtierd.emulator.memory import shm_dir_for
from kvtierd.errors import KvtierError
from kvtierd.policy.journal import FILE_NAME
from tests.endurance.week import SPARED
from tests.endurance.week_cluster import WeekCluster
from tests.support.cluster_lab import ClusterNode


def sample(lab: WeekCluster) -> dict[str, Any]:
    return {
        "seconds": round(time.monotonic() - lab.began, 1),
        "pool_files": _sizes(shm_dir_for(lab.memory)),
        "nodes": {
            name: {"processes": list(processes(node)), "files": _sizes(node.directory), **_stores(node)}
            for name, node in lab.nodes.items()
        },
    }


def processes(node: ClusterNode) -> Iterator[dict[str, Any]]:
    """The node's processes and all their descendants, zombies included."""
    parents = {process.pid: process.info["ppid"] for process in psutil.process_iter(["ppid"])}
    waiting, seen = collections.deque(node.processes()), set()
    while waiting:
        if (pid := waiting.popleft()) in seen:
            continue
        seen.add(pid)
        with contextlib.suppress(psutil.Error, OSError):
            process = psutil.Process(pid)
            kind, parent = _kind(process), process.parent()
            status = Path(f"/proc/{pid}/status").read_text()
            yield {
                "pid": pid,
                "started": process.create_time(),
                "kind": f"child of {kind}" if parent and _kind(parent) == kind else kind,
                # Without mapped files and the pool, whose pages count as resident once they have been touched.
                "memory_bytes": 1024 * sum(map(int, re.findall(r"(?:RssAnon|VmSwap):\s+(\d+)", status))),
                "descriptors": process.num_fds(),
                "threads": process.num_threads(),
                "cpu_seconds": sum(process.cpu_times()[:2]),
            }
            waiting += (child for child in parents if parents[child] == pid)


def _kind(process: psutil.Process) -> str:
    if process.status() == psutil.STATUS_ZOMBIE:
        return "zombie"
    argv = process.cmdline()
    if "-m" in argv:
        return argv[argv.index("-m") + 1]
    if unit := next((word for word in argv if word.startswith("kvtier-")), ""):
        return f"shim of {unit.split('-')[1]}"
    return next((Path(word).stem for word in argv if word.endswith(".py")), process.name())


def _sizes(directory: Path) -> dict[str, int]:
    sizes = {}
    for folder, _, names in os.walk(directory):
        for path in (Path(folder, name) for name in names):
            with contextlib.suppress(OSError):
                sizes[str(path.relative_to(directory))] = path.lstat().st_size
    return sizes


def _stores(node: ClusterNode) -> dict[str, int]:
    found = {}
    uri = f"file:{node.directory}/state/{FILE_NAME}?mode=ro"
    with contextlib.suppress(sqlite3.Error), contextlib.closing(sqlite3.connect(uri, uri=True)) as journal:
        query = "SELECT count(*), coalesce(max(id), 0) FROM actions"
        found["journal_rows"], found["journal_written"] = journal.execute(query).fetchone()
    if node.name == SPARED:
        with contextlib.suppress(KvtierError):
            found["events"] = len(list(node.client.events()))
            found["snapshots"] = len(list(node.client.pictures()))
    return found
