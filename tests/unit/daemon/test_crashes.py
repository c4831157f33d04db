"""What doctor adds to the reason of a crash after an error of a device."""

from pathlib import Path

from kvtierd.daemon.crashes import find_device_faults
from kvtierd.doctor.context import build_context
from kvtierd.plugins import PluginSet

HOSTS = Path(__file__).parents[2] / "fixtures/hosts"


async def test_only_what_is_wrong_is_said():
    stale, well = (
        build_context(PluginSet({}, ()), root=HOSTS / name) for name in ("hccn-stale", "a2-openeuler")
    )
    assert any(fault.startswith("doctor network.hccn-link: ") for fault in await find_device_faults(stale))
    assert await find_device_faults(well) == []
