"""Puts doors beside the gateways of a benchmark."""

import asyncio
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import psutil

from bench.proxies.contenders import Contender, Contenders
from bench.proxies.wire import in_time
from kvtierd.base.files import write_atomic
from kvtierd.base.http import fetch_text
from kvtierd.gateway.relay.config import RelayFacts, facts_path
from kvtierd.gateway.relay.metric_names import CHOOSER
from kvtierd.plan.network.addresses import LOOPBACK
from tests.support.door_lab import DoorProcess, describe_doors, write_identity

NODE: Final = "node"


async def start_door(
    contenders: Contenders, engine_ports: Sequence[int] = ()
) -> tuple[DoorProcess, Contender]:
    """Returns it, and its processes. It knows the engines by the ids that ``write_config`` gives them."""
    directory = Path(contenders.enter_context(tempfile.TemporaryDirectory(prefix="kvtierd-bench-")))
    urls = {f"{NODE}/engine-{n}/0": f"http://{LOOPBACK}:{port}" for n, port in enumerate(engine_ports)}
    door = DoorProcess(directory, contenders, urls)
    door.start()
    while not (children := door.process.children()):
        assert door.process.status() != psutil.STATUS_ZOMBIE, (directory / "log").read_text()
        await asyncio.sleep(0.1)
    return door, Contender(door.address.port, [door.process, *children])


async def use_door(gateway: Contender, door: DoorProcess) -> None:
    """Returns once the door chooses for the gateway. It also carries the requests for the engines that it has."""
    facts = RelayFacts(**describe_doors(write_identity(gateway.directory), {NODE: door}, [NODE]))
    write_atomic(facts_path(f"{gateway.directory}/workers.json"), facts.encode(), mode=0o600)

    async def wait_for_chooser() -> None:
        while f"{CHOOSER}{{" not in await fetch_text(f"http://{LOOPBACK}:{gateway.metrics_port}/metrics"):
            await asyncio.sleep(0.1)

    await in_time(wait_for_chooser())
