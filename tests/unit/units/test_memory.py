"""A unit's memory, read from real processes: what counts, and that the pool does not."""

import contextlib
import subprocess
import sys

import pytest

from kvtierd.base.processes import Stat
from kvtierd.units import memory, procfs
from kvtierd.units.memory import UnitMemoryReader, UnitRoot, count_anonymous_pool_bytes

MIB = 1024**2
UNIT = "kvtier-engine-e"
# Takes 96 MiB for each line, in the way that the line names.
PROGRAM = """
import ctypes, mmap, os, sys
SIZE = 96 << 20
libc = ctypes.CDLL(None)
libc.mmap.restype = ctypes.c_void_p
libc.mmap.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_long]
def fill(address, flags):
    ctypes.memset(libc.mmap(address, SIZE, mmap.PROT_READ | mmap.PROT_WRITE, flags | mmap.MAP_ANONYMOUS, -1, 0), 1, SIZE)
for line in sys.stdin:
    if line == "child\\n" and os.fork():
        os.wait()
        break
    if line == "shared pool\\n":
        fill(None, mmap.MAP_SHARED)
    elif line == "anonymous pool\\n":
        fill(0x280040000000, mmap.MAP_PRIVATE)
    elif line != "nothing\\n":
        fill(None, mmap.MAP_PRIVATE)
    print(flush=True)
"""


@contextlib.contextmanager
def running_program():
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-S", "-c", PROGRAM], text=True, **pipes) as process:
        take(process, "nothing")
        yield process


def take(process, way):
    print(way, file=process.stdin, flush=True)
    assert process.stdout.readline() == "\n"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("way", "counted_mib"), [("heap", 96), ("child", 96), ("shared pool", 0), ("anonymous pool", 0)]
)
def test_what_a_unit_takes_counts_unless_it_is_the_pools(way, counted_mib):
    reader = UnitMemoryReader()
    with running_program() as process, running_program() as neighbour:
        roots = [UnitRoot(UNIT, process.pid), UnitRoot("other", neighbour.pid)]
        before = reader.read_units(roots)
        take(process, way)
        after = reader.read_units(roots)
        assert (after[UNIT] - before[UNIT]) / MIB == pytest.approx(counted_mib, abs=16)
        assert after["other"] == pytest.approx(before["other"], abs=MIB)
        assert reader.read_units(roots)[UNIT] == pytest.approx(after[UNIT], abs=MIB)
    assert reader.read_units(roots) == {}


def test_units_under_systemd_have_their_orphans_and_a_sample_reads_each_cgroup_once(monkeypatch):
    # Unit N has the main process 100 + N, and the orphan 200 + N in a session of its own.
    pids = [*range(100, 164), *range(200, 264)]
    table = {pid: Stat(pid, "python", "S", ppid=1, session=pid, start_ticks=1) for pid in pids}
    asked = []

    def read_cgroups(pid):
        asked.append(pid)
        return f"0::/kvtierd.slice/kvtier-engine-{pid % 100}.service"

    monkeypatch.setattr(procfs, "process_table", lambda: table)
    monkeypatch.setattr(memory, "read_cgroups", read_cgroups)
    monkeypatch.setattr(memory, "read_anonymous_bytes", lambda _pid: MIB)
    roots = [UnitRoot(f"kvtier-engine-{number}", 100 + number) for number in range(64)]
    assert UnitMemoryReader().read_units(roots) == {root.unit_id: 2 * MIB for root in roots}
    assert sorted(asked) == pids


@pytest.mark.parametrize(
    ("line", "pool_mib"),
    [
        ("280040000000-280080000000 rw-p 00000000 00:00 0 ", 1024),
        ("340000000000-340010000000 rw-p 00000000 00:00 0", 256),
        ("280040000000-280080000000 ---p 00000000 00:00 0 ", 0),  # another rank's addresses
        ("280040000000-280080000000 rw-p 00000000 00:10 4711     /anon_hugepage (deleted)", 0),
        ("280040000000-280080000000 rw-s 00000000 00:19 12       /dev/shm/memfabric_hybrid_0", 0),
        ("7f0040000000-7f0080000000 rw-p 00000000 00:00 0 ", 0),
        ("400004000000-400008000000 rw-p 00000000 00:00 0 ", 0),  # an arena under an unlimited stack
        ("400004000000-400014001000 rw-p 00000000 00:00 0 ", 0),  # a large malloc there
    ],
)
def test_only_the_pools_anonymous_mappings_are_subtracted(line, pool_mib):
    assert count_anonymous_pool_bytes(f"{line}\n".encode()) == pool_mib * MIB
