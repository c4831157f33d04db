"""The driver's files in /proc/uda, and the dies of a host whose npu-smi fails."""

import pytest

from kvtierd.host.inventory import read_npus
from kvtierd.host.view import CommandResult, HostView
from kvtierd.plan.inventory import NpuOwner
from kvtierd.plan.series import detect_series
from tests.support.recorded_runner import RecordedRunner
from tests.unit.host.tree import plant

OCCUPIED = CommandResult(("npu-smi", "info"), 172, "dcmi model initialized failed. ret is -8020\n")
DIES = {f"/dev/davinci{number}": "" for number in (2, 3, 4, 5)}


def namespace(number, pid, dies, mark=""):
    rows = "".join(f"{index:8} {die:8}\n" for index, die in enumerate(dies))
    head = f"ns_id {number} identify 0 root_tgid {pid} dev_num {len(dies)} namespace 00000000a1b2c3d4{mark}, udev list:"
    return f"{head}\nlogic_devid udevid\n{rows}\n\n"


async def read(root, files):
    return (await read_npus(HostView(plant(root, files), RecordedRunner([OCCUPIED]))))[:3]


async def test_only_living_unprivileged_namespaces_own_dies(tmp_path):
    blocks = [
        namespace(128, 1, [2, 3, 4, 5]),
        namespace(3, 40, []),
        namespace(0, 40, [3]),
        namespace(1, 41, [4]),  # has ended
        namespace(2, 42, [5], "(#)"),  # ours; in a container its pid means nothing
    ]
    npus, _, _ = await read(tmp_path, DIES | {
        "/proc/uda/namespace_node": "".join(blocks),
        "/proc/uda/udevice": "udevid 2 type(x) status 'ready, sia'\n        has os device\n"
        "        shared dev used by ns id:\n\nudevid 3 type(x)\n        has used by container, ns id 0\n\n",
        "/proc/1/comm": "systemd\n",
        "/proc/40/comm": "bash\n",
        "/proc/40/cgroup": f"0::/system.slice/docker-{'ab' * 32}.scope\n",
    })  # fmt: skip
    assert [(npu.owner, npu.shared) for npu in npus] == [
        (None, True),
        (NpuOwner(pid=40, name="bash", container="ab" * 6), False),
        (None, None),
        (NpuOwner(pid=42, is_caller=True), None),
    ]


@pytest.mark.parametrize(
    ("chip", "on_bus", "series"), [(2, 4, "300I-A2"), (3, 4, "A3"), (2, 8, None), (9, 4, None)]
)
async def test_without_npu_smi_the_dies_come_from_dev_and_the_bus(tmp_path, chip, on_bus, series):
    facts = {"vendor": "0x19e5", "class": "0x120000", "device": f"0xd80{chip}"}
    bus = {f"/sys/bus/pci/devices/0000:c{n}:00.0/{k}": v for n in range(on_bus) for k, v in facts.items()}
    npus, problems, _ = await read(tmp_path, DIES | bus)
    assert [(npu.device, npu.physical_id, npu.health) for npu in npus] == [(n, n + 2, None) for n in range(4)]
    assert detect_series(npus).series == series
    assert "another container or mount namespace owns" in problems[1]
