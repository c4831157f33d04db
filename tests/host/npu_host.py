"""A booted guest that is shaped like an Ascend host: real systemd, docker and podman, and a driver that can say no.

``by_hand.py`` keeps one up for trying things.
"""

import contextlib
import functools
import itertools
import json
import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

from kvtierd.emulator.build import VERSION_INFO
from tests.host import engine_image
from tests.host.engine_image import IMAGE, STAND_INS, write
from tests.host.stand_ins.driver import ascend_hal
from tests.support.guest import Guest, image
from tests.support.installed import debs

GUEST = ("containers", "python3,curl,docker.io,podman,runc,libstdc++6,firewalld,iptables")
MODEL = "/data/weights/Qwen3-8B"
POOL = """
[pool]
dram = "256MiB"
protocol = "host_shm"
host_reserve = "1GiB"
host_free = "256MiB"
"""
META = f"""
[meta]
runner = "docker"
image = "{IMAGE}"
python = "{engine_image.PYTHON}"
version = "1.3.0"
"""
# No bridge and no firewall rules: the guest has only its own loopback.
DOCKERD = {"bridge": "none", "iptables": False, "ip-forward": False, "ip-masq": False, "live-restore": True}
# The guest has no cgroup controllers.
PODMAN = '[containers]\npids_limit = 0\nnetns = "host"\ndefault_ulimits = []\n[engine]\nruntime = "runc"\n'
_UNUSED = (
    "podman.service", "podman.socket", "podman-restart.service", "podman-auto-update.service",
    "podman-auto-update.timer", "apt-daily.timer", "apt-daily-upgrade.timer", "console-getty.service", "firewalld.service",
)  # fmt: skip
_CAP_SYS_RESOURCE = 24
_NUMBERS = itertools.count()


def engine(name: str = "qwen3", device: int = 0, more: str = "") -> str:
    """The settings of an engine in the image, on port 8113 + device. ``more`` are further lines of its table."""
    return f"""
[[engine]]
name = "{name}"
plugin = "vllm-ascend"
runner = "docker"
image = "{IMAGE}"
version = "0.23.0"
model = "{MODEL}"
devices = [{device}]
port = {8113 + device}
{more}
"""


SETTINGS = POOL + META + engine()


@functools.cache
def can_lock_memory() -> bool:
    """Whether root may lift the limit of locked memory on this machine."""
    status = dict(line.split(":", 1) for line in Path("/proc/self/status").read_text().splitlines())
    return bool(int(status["CapBnd"], 16) >> _CAP_SYS_RESOURCE & 1)


class Cards:
    """The test's hand on the driver. Dies are counted as in /dev/davinciN."""

    def __init__(self, guest: Guest) -> None:
        self._guest = guest

    def set(self, die: int, **values: object) -> None:
        """``health`` (OK, Warning, Alarm, Critical), ``leftover_mb`` (HBM of no process), ``shared``."""
        assert values.keys() <= {"health", "leftover_mb", "shared"}
        self._ask("change", die, values)

    def set_npu_smi(self, how: str) -> None:
        """It ``works``, ``fails`` or ``hangs``."""
        self._ask("set_npu_smi", how)

    def owners(self) -> dict[int, list[int]]:
        """For each owned die, the first process of each namespace that owns it."""
        return {n: die["owners"] for n, die in enumerate(self._ask("state")["dies"]) if die["owners"]}

    def in_use(self) -> list[int]:
        """The dies on which an engine has taken memory."""
        return [n for n, die in enumerate(self._ask("state")["dies"]) if die["processes"]]

    def claims(self) -> list[dict[str, Any]]:
        """Every attempt to claim a die since the boot: ``die``, ``command``, ``cgroup``, ``refused``."""
        return self._ask("state")["claims"]

    def _ask(self, *request: object) -> Any:
        return ascend_hal.ask(*request, root=str(self._guest.root))


class NpuHost:
    """The guest, as its administrator sees it."""

    def __init__(self, guest: Guest) -> None:
        self.guest = guest
        self.cards = Cards(guest)

    def argv(self, *command: str) -> list[str]:
        """A command line that runs this inside; in one of the guest's control groups, which podman needs."""
        enter = 'echo $$ >/sys/fs/cgroup/init.scope/cgroup.procs && cd /root && exec "$@"'
        return self.guest.argv("sh", "-c", enter, "enter", *command)

    def call(self, *command: str, timeout: float = 180) -> subprocess.CompletedProcess[str]:
        """Runs a command that may fail."""
        return subprocess.run(
            self.argv(*command), stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=timeout
        )

    def run(self, *command: str, timeout: float = 180) -> str:
        """The standard output of a command that must succeed."""
        done = self.call(*command, timeout=timeout)
        assert done.returncode == 0, f"{command}: exit {done.returncode}\n{done.stdout}\n{done.stderr}"
        return done.stdout

    def shell(self, script: str, timeout: float = 180) -> str:
        return self.run("bash", "-ec", script, timeout=timeout)

    def path(self, path: str) -> Path:
        """A file of the running guest. An absolute link in it leads out of the guest."""
        return self.guest.root / path.lstrip("/")

    def write(self, path: str, text: str, mode: int = 0o644) -> None:
        write(self.guest.root, path, text, mode)

    def load_image(self, client: str = "docker") -> None:
        changes = [f"--change={instruction}" for instruction in engine_image.INSTRUCTIONS]
        self.run(client, "import", *changes, "/media/image/image.tar", IMAGE)

    def install(self, dist: Path) -> None:
        """Installs kvtierd and its plugins for vLLM and the reference engine, or upgrades them."""
        files = [shutil.copy(package, self.guest.shared) for package in debs(dist)]
        self.run("dpkg", "--force-unsafe-io", "--install", *(f"/mnt/{Path(file).name}" for file in files))
        for file in files:
            os.unlink(file)

    def install_engine_on_host(self) -> None:
        """The image's CANN, interpreter and vLLM at the same places on the host, for ``runner = "host"``."""
        self.shell("cd /media/image/added; cp -a --parents usr/local/* opt/refengine /")

    def start(self, settings: str = SETTINGS) -> None:
        """Writes the settings and starts the daemon anew. It does not wait for the units."""
        self.write("/etc/kvtierd/kvtierd.toml", settings)
        self.shell("systemctl reset-failed; systemctl enable kvtierd; systemctl restart kvtierd")

    def reset(self) -> None:
        """For the next test: no daemon, unit, container or stored state, and healthy cards."""
        self.shell("""
            systemctl stop kvtierd kvtierd-hugepages
            systemctl kill --signal=KILL 'kvtier-*' || true
            systemctl stop 'kvtier-*'
            systemctl reset-failed
            systemctl start docker
            # docker refuses to remove a container that it is already removing.
            until docker ps --all --quiet | xargs --no-run-if-empty docker rm --force; do sleep 0.2; done
            rm -rf /var/lib/kvtierd/* /run/kvtierd/* /var/log/kvtierd/* /etc/kvtierd/conf.d/* /dev/shm/*
            systemd-tmpfiles --create kvtierd.conf
            systemctl restart ascend-driver
        """)

    def json(self, *words: str) -> Any:
        """What ``kvtierctl WORDS --json`` prints, whatever its exit code."""
        return json.loads(self.call("kvtierctl", *words, "--json").stdout or "{}")

    def units(self) -> dict[str, dict[str, Any]]:
        """The units of ``status`` by id, such as ``kvtier-engine-qwen3``; none while no daemon answers."""
        return {unit["id"]: unit for unit in self.json("status").get("units", ())}

    def containers(self, client: str = "docker") -> dict[str, dict[str, Any]]:
        """What ``inspect`` says of every container, stopped ones too, by name."""
        ids = self.run(client, "ps", "--all", "--quiet").split()
        found = json.loads(self.call(client, "inspect", *ids).stdout) if ids else []
        return {container["Name"].lstrip("/"): container for container in found}

    def until[T](self, condition: Callable[[], T], seconds: float = 120) -> T:
        """The first true value of the condition."""
        deadline = time.monotonic() + seconds
        while not (value := condition()):
            assert time.monotonic() < deadline, f"not within {seconds} s\n{self.report()}"
            time.sleep(1.5)
        return value

    def until_ready(self, seconds: float = 180) -> dict[str, dict[str, Any]]:
        """The units, once all are ready."""

        def ready() -> dict[str, dict[str, Any]]:
            units = self.units()
            return units if all(unit["state"] == "ready" for unit in units.values()) else {}

        return self.until(ready, seconds)

    def report(self) -> str:
        """What somebody would look at first."""
        script = "kvtierctl status; kvtierctl events -n 15; journalctl -n 50 -o cat -u kvtierd -u 'kvtier-*'"
        done = self.call("bash", "-c", script)
        return done.stdout + done.stderr


@contextlib.contextmanager
def npu_host(
    name: str,
    dist: Path | None,
    series: str = "A2",
    client: str = "docker",
    read_only: Mapping[Path, str] | None = None,
) -> Iterator[NpuHost]:
    """A fresh host with the image, for the time of the block. Raises ``CannotBootError``.

    Args:
        dist: The packages to install. The daemon is not started.
        series: ``A2`` has eight cards of one die, ``A3`` eight of two.
        client: Who gets the image: ``docker``, or ``podman`` on a host without docker.
        read_only: Directories of this machine, each with its place in the guest.
    """
    base = image(GUEST)
    built = engine_image.built()
    with _in_memory() as directory:
        options = [
            "--system-call-filter=add_key keyctl bpf",
            "--property=DeviceAllow=char-* rwm",
            f"--bind-ro={built}:/media/image",
            *(f"--bind-ro={outside}:{inside}" for outside, inside in (read_only or {}).items()),
        ]
        for store in ("docker", "containers"):  # an overlay cannot be on the guest's, which is one itself
            (directory / store).mkdir()
            options.append(f"--bind={directory / store}:/var/lib/{store}")
        guest = Guest(f"{name}{next(_NUMBERS)}-{os.getpid()}", directory, extra=GUEST, options=options)
        _add_driver(guest.written("/"), built, series)
        _set_up_containers(guest.written("/"), base, client)
        write(guest.written("/"), f"{MODEL}/config.json", '{"model_type": "qwen3"}\n')
        try:
            guest.start()
            host = NpuHost(guest)
            host.load_image(client)
            if dist is not None:
                host.install(dist)
            yield host
        finally:
            guest.stop(seconds=0)


@contextlib.contextmanager
def _in_memory() -> Iterator[Path]:
    """A directory for what a guest writes, about 1 GB. On a disk, writing and removing that takes most of the time."""

    def remove(directory: Path) -> None:
        subprocess.run(["umount", "--lazy", directory], capture_output=True)
        with contextlib.suppress(OSError):
            directory.rmdir()

    for left in Path(tempfile.gettempdir()).glob("kvtierd-host-*-*"):  # of tests that were killed
        if not Path("/proc", left.name.split("-")[2]).exists():
            remove(left)
    directory = Path(tempfile.mkdtemp(prefix=f"kvtierd-host-{os.getpid()}-"))
    try:
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=4G,mode=700", "tmpfs", directory], check=True)
        yield directory
    finally:
        remove(directory)


def _add_driver(root: Path, built: Path, series: str) -> None:
    home = "/usr/local/Ascend/driver"
    for source, target in {
        STAND_INS / "driver/driver.py": f"{home}/driver.py",
        STAND_INS / "driver/ascend_hal.py": f"{home}/lib64/ascend_hal.py",
        STAND_INS / "driver/hccn_tool": f"{home}/tools/hccn_tool",
        STAND_INS / "driver/npu-smi": "/usr/local/bin/npu-smi",
        STAND_INS / "driver/ascend-driver.service": "/etc/systemd/system/ascend-driver.service",
        built / "hal.so": f"{home}/lib64/driver/libdrvdsmi_host.so",
        built / "kernel.so": engine_image.PRELOAD,
    }.items():
        write(root, target, "")
        shutil.copy(source, root / target.lstrip("/"))
    (root / "usr/local/dcmi").mkdir()
    write(root, "/etc/ld.so.preload", f"{engine_image.PRELOAD}\n")
    write(root, "/etc/systemd/system/sysinit.target.d/driver.conf", "[Unit]\nWants=ascend-driver.service\n")
    write(root, f"{home}/series", f"SERIES={series}\n")
    write(root, f"{home}/version.info", f"Version=25.5.1\n{VERSION_INFO}")
    write(root, "/etc/ascend_install.info", "Driver_Install_Path_Param=/usr/local/Ascend\n")
    dies = range(16 if series == "A3" else 8)
    addresses = (f"address_{n}=192.0.2.{10 + n}\nnetmask_{n}=255.255.255.0\n" for n in dies)
    write(root, "/etc/hccn.conf", "".join(addresses))


def _set_up_containers(root: Path, base: Path, client: str) -> None:
    write(root, "/etc/docker/daemon.json", json.dumps(DOCKERD))
    write(root, "/etc/containers/containers.conf", PODMAN)
    dockers = ("docker.service", "docker.socket", "containerd.service") if client == "podman" else ()
    for unit in (*_UNUSED, *dockers):
        (root / "etc/systemd/system" / unit).symlink_to("/dev/null")
    if dockers:
        (root / "usr/bin").mkdir()
        os.mknod(root / "usr/bin/docker", 0o020000)  # what an overlay takes for a removed file
    if not can_lock_memory():
        write(root, "/usr/sbin/runc", (STAND_INS / "runc").read_text(), 0o755)
        (root / "usr/libexec").mkdir()
        shutil.copy(base / "usr/sbin/runc", root / "usr/libexec/runc")
