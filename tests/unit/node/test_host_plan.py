"""Planning for this host while its processes come and go."""

import socket
import subprocess
import sys

import pytest

from kvtierd.node.planning import host_plan
from kvtierd.plugins import load_plugins
from kvtierd.settings import load_settings

HOLD = "import sys; sys.stdin.read()"


@pytest.fixture
def listener():
    """A process that listens on a port, and the port."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        process = subprocess.Popen(
            [sys.executable, "-c", HOLD], stdin=subprocess.PIPE, pass_fds=[server.fileno()]
        )
    with process:
        yield process, port


async def taken_ports(tmp_path, monkeypatch, port, after_inventory):
    """Plans a MetaService at the port, and returns what the plan says about ports that are taken."""
    file = tmp_path / "settings.toml"
    paths = "".join(f'{name} = "{tmp_path}/{name}"\n' for name in ("state", "runtime", "logs"))
    file.write_text(
        f'[node]\nseries = "emulated"\n[paths]\n{paths}[pool]\ndram = "64MiB"\nhost_reserve = "1MiB"\n'
        f"[meta]\nmetrics_port = {port}\n"
    )
    take_inventory = host_plan.inventory_of_this_host

    async def inventory_then_change(*args):
        return after_inventory(await take_inventory(*args))

    monkeypatch.setattr(host_plan, "inventory_of_this_host", inventory_then_change)
    plan, _ = await host_plan.plan_this_host(load_settings(file), load_plugins())
    return [one.message for one in plan.refusals if one.code == "port.taken" and str(port) in one.message]


@pytest.mark.slow
async def test_a_listener_that_stays_is_a_conflict(tmp_path, monkeypatch, listener):
    process, port = listener
    (message,) = await taken_ports(tmp_path, monkeypatch, port, lambda inventory: inventory)
    assert f"(pid {process.pid})" in message


@pytest.mark.parametrize("owner_was_found", [True, False])
async def test_a_unit_that_ends_while_the_plan_is_made_is_no_conflict(
    tmp_path, monkeypatch, listener, owner_was_found
):
    process, port = listener

    def end(inventory):
        process.communicate()
        ports = inventory.ports_in_use
        if not owner_was_found:
            ports = tuple(one.model_copy(update={"pid": None}) for one in ports)
        return inventory.model_copy(update={"ports_in_use": ports})

    assert await taken_ports(tmp_path, monkeypatch, port, end) == []


async def test_a_port_is_not_blamed_on_the_last_run_of_a_unit_that_has_restarted(
    tmp_path, monkeypatch, listener
):
    process, port = listener
    with socket.socket() as next_run:

        def restart(inventory):
            process.communicate()
            next_run.bind(("127.0.0.1", port))
            next_run.listen()
            return inventory

        assert await taken_ports(tmp_path, monkeypatch, port, restart) == []
