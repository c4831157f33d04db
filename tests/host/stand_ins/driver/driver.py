"""Stands in for the Ascend kernel driver: who owns which die, its health and its memory. Runs in the guest.

The rules are those of the driver's ``uda_access.c``. The host's mount namespace and processes with all capabilities are
exempt. Any other process claims each die that it opens for its mount namespace, until the first process of that
namespace has ended; another namespace gets EBUSY unless the die is shared. Nothing outlives a reboot.

A request is one line, a JSON list: the name of a method of ``Driver`` and its arguments. The answer is JSON.
"""

import dataclasses
import errno
import itertools
import json
import os
import socket
import socketserver
import stat
import struct
import sys
from pathlib import Path

SOCKET = Path("/usr/local/Ascend/driver/lib64/driver.sock")
MAJOR = 60  # for local use: no driver has it
SHARED_DEVICES = {"davinci_manager": 100, "devmm_svm": 101, "hisi_hdc": 102}
FIRST_EXEMPT_ID = 128  # namespaces that can own a die have lower ids
UP_TO_AUDIT_READ = 2**38 - 1  # the capabilities that the driver asks for
IDLE_HBM_MB, ENGINE_HBM_MB = 3400, 55_000


def capabilities(pid, kind):
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return next(int(line.split()[1], 16) for line in lines if line.startswith(kind))


def namespace_of(pid):
    try:
        return os.stat(f"/proc/{pid}/ns/mnt").st_ino
    except OSError:
        return None


def started(pid):
    """The start time of a process that has not ended."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except OSError:
        return None
    return None if fields[0] == "Z" else int(fields[19])


@dataclasses.dataclass
class Namespace:
    id: int
    inode: int
    first_pid: int
    first_started: int
    dies: set


class Driver:
    def __init__(self, series):
        self.series = series
        count = 16 if series == "A3" else 8
        self.dies = [{"health": "OK", "leftover_mb": 0, "shared": False} for _ in range(count)]
        self.npu_smi = "works"
        self.namespaces = [Namespace(FIRST_EXEMPT_ID, namespace_of(1), 1, started(1), set(range(count)))]
        self.engines = {}  # (pid, start time) -> dies
        self.claims = []

    def is_exempt(self, pid, _=0):
        wanted = capabilities(1, "CapBnd") & UP_TO_AUDIT_READ
        return int(namespace_of(pid) == namespace_of(1) or capabilities(pid, "CapEff") & wanted == wanted)

    def open(self, pid, minor):
        """0, or the errno."""
        if minor in SHARED_DEVICES.values():
            if self.is_exempt(pid):
                self._namespace(pid, FIRST_EXEMPT_ID).dies.update(range(len(self.dies)))
            return 0
        if self.is_exempt(pid):
            return 0
        others = [one for one in self._owners(minor) if one.inode != namespace_of(pid)]
        refused = bool(others) and not self.dies[minor]["shared"]
        command = Path(f"/proc/{pid}/cmdline").read_text().replace("\0", " ").strip()
        group = Path(f"/proc/{pid}/cgroup").read_text().strip().rpartition(":")[2]
        self.claims.append({"die": minor, "command": command, "cgroup": group, "refused": refused})
        if refused:
            return errno.EBUSY
        self._namespace(pid, 0).dies.add(minor)
        return 0

    def allocate(self, pid, dies):
        """An engine takes its memory. 0, or CANN's error code."""
        state = self.state(pid)["dies"]
        if any(state[die]["health"] in {"Alarm", "Critical"} for die in dies):
            return 507033
        if any(state[die]["leftover_mb"] + IDLE_HBM_MB + ENGINE_HBM_MB > 65536 for die in dies):
            return 207001
        self.engines[pid, started(pid)] = dies
        return 0

    def change(self, _pid, die, values):
        self.dies[die].update(values)

    def set_npu_smi(self, _pid, how):
        self.npu_smi = how

    def state(self, _pid):
        self.engines = {key: dies for key, dies in self.engines.items() if started(key[0]) == key[1]}
        dies = []
        for number, die in enumerate(self.dies):
            users = [[pid, ENGINE_HBM_MB] for (pid, _), used in self.engines.items() if number in used]
            used_mb = min(65536, IDLE_HBM_MB + die["leftover_mb"] + ENGINE_HBM_MB * len(users))
            owners = [one.first_pid for one in self._owners(number)]
            dies.append({**die, "used_mb": used_mb, "processes": users, "owners": owners})
        return {"series": self.series, "dies": dies, "npu_smi": self.npu_smi, "claims": self.claims}

    def write_proc(self, pid, _=0):
        nodes, devices = "", ""
        for one in self._living():
            own = "(#)" if one.inode == namespace_of(pid) else ""
            nodes += (
                f"ns_id {one.id} identify 0 root_tgid {one.first_pid} dev_num {len(one.dies)} "
                f"namespace {one.inode:016x}{own}, udev list:\nlogic_devid udevid\n"
            )
            nodes += "".join(f"{logic:8} {die:8}\n" for logic, die in enumerate(sorted(one.dies))) + "\n\n"
        for number, die in enumerate(self.dies):
            ids = "".join(f" {one.id}" for one in self._owners(number))
            devices += (
                f"udevid {number} type(davinci entity near real) status 'ready, sia' added_udevid {number} "
                "chip_type cloud_v2\n        has os device\n"
            )
            if die["shared"]:
                devices += f"        shared dev used by ns id:{ids}\n"
            elif ids:
                devices += f"        has used by container, ns id{ids}\n"
            devices += "\n"
        for name, text in (("namespace_node", nodes), ("udevice", devices)):
            new = Path("/run/uda/.new")
            new.write_text(text)
            new.chmod(0o400)
            new.rename(f"/run/uda/{name}")
        return 0

    def _living(self):
        self.namespaces = [one for one in self.namespaces if started(one.first_pid) == one.first_started]
        return self.namespaces

    def _owners(self, die):
        return [one for one in self._living() if one.id < FIRST_EXEMPT_ID and die in one.dies]

    def _namespace(self, pid, lowest_id):
        inode = namespace_of(pid)
        for one in self._living():
            if one.inode == inode:
                return one
        members = [
            int(name) for name in os.listdir("/proc") if name.isdigit() and namespace_of(name) == inode
        ]
        first = min(members, key=lambda member: (started(member) or sys.maxsize, member))
        taken = {one.id for one in self.namespaces}
        free = next(number for number in itertools.count(lowest_id) if number not in taken)
        self.namespaces.append(Namespace(free, inode, first, started(first), set()))
        return self.namespaces[-1]


def main():
    driver = Driver(sys.argv[1])

    class Request(socketserver.StreamRequestHandler):
        timeout = 5

        def handle(self):
            pid = struct.unpack("3i", self.request.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))[0]
            verb, *arguments = json.loads(self.rfile.readline())
            self.wfile.write(json.dumps(getattr(driver, verb)(pid, *arguments)).encode())

    os.umask(0)
    SOCKET.unlink(missing_ok=True)
    socketserver.UnixStreamServer.request_queue_size = 128
    server = socketserver.UnixStreamServer(str(SOCKET), Request)
    for name, minor in {**{f"davinci{n}": n for n in range(len(driver.dies))}, **SHARED_DEVICES}.items():
        Path("/dev", name).unlink(missing_ok=True)
        os.mknod(f"/dev/{name}", stat.S_IFCHR | 0o666, os.makedev(MAJOR, minor))
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.sendto(b"READY=1", os.environ["NOTIFY_SOCKET"])
    server.serve_forever()


if __name__ == "__main__":
    main()
