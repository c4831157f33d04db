"""An endpoint process in front of a real MetaService."""

import asyncio
import contextlib
import json
import subprocess
import sys
from pathlib import Path
from typing import Any

from kvtierd.endpoint.control import EndpointControl
from kvtierd.errors import EndpointError
from kvtierd.memcache.rest import MetaClient
from tests.support.real_tier import RawClient, RealTier
from tests.support.waiting import wait_until

SIZE = 1024


class Endpoint:
    """The endpoint as a process in front of a tier, and its commands from synchronous code."""

    program = (sys.executable, "-m", "kvtierd.endpoint")

    def __init__(self, tier: RealTier, folder: Path, ports: tuple[int, int], **more: Any) -> None:
        self.folder = folder
        tier.client_meta_port, tier.client_store_port = ports
        config = {
            "listen": {"meta": f"127.0.0.1:{ports[0]}", "config_store": f"127.0.0.1:{ports[1]}"},
            "target": {
                "meta": f"127.0.0.1:{tier.meta_port}",
                "config_store": f"127.0.0.1:{tier.store_port}",
            },
            "control_socket": str(folder / "e.sock"),
            "state_file": str(folder / "e.state"),
            "reuse_gate": True,
            **more,
        }
        (folder / "e.json").write_text(json.dumps(config))
        self.process = self.launch()

    def launch(self) -> subprocess.Popen[bytes]:
        with (self.folder / "endpoint.log").open("ab") as log:
            self.process = subprocess.Popen(
                [*self.program, "--config", str(self.folder / "e.json")],
                stderr=log,
            )
        return self.process

    def do(self, command: str, *arguments: Any, **named: Any) -> Any:
        async def call() -> Any:
            control = EndpointControl(self.folder / "e.sock")
            try:
                return await getattr(control, command)(*arguments, **named)
            finally:
                await control.close()

        return asyncio.run(call())

    def status(self) -> dict[str, Any]:
        with contextlib.suppress(EndpointError):
            return dict(self.do("status"))
        return {
            "backend": {"reachable": False},
            "survivors": {"expected": -1, "back": 0},
            "waiting": 0,
            "clients": [],
        }

    def give_quick_misses(self, client: RawClient) -> None:
        """Says that it recomputes, as the daemon does for such an engine. The loads of an unknown client wait."""
        self.do("set_recomputing", [client.unit.pid])

    def await_back(self, survivors: int, timeout_seconds: float = 10.0) -> None:
        def back() -> bool:
            status = self.status()
            return bool(status["backend"]["reachable"]) and status["survivors"]["back"] >= survivors

        wait_until(
            back, what=f"{survivors} survivors are back: {self.status()}", limit_seconds=timeout_seconds
        )

    def close(self) -> None:
        self.process.kill()
        self.process.wait(10)


def await_roles(tier: RealTier, front: Endpoint, roles: dict[int, str]) -> None:
    """A role report can get lost when a client comes back (1 in 13, more under load); cutting once brings it again."""

    def are_as_before() -> bool:
        return tier.ask(MetaClient.cluster_status).roles() == roles

    try:
        wait_until(are_as_before, what=f"roles are {roles}", limit_seconds=5.0)
    except AssertionError:
        front.do("cut")  # as kvtierd does after two seconds
        wait_until(are_as_before, what=f"roles are {roles}, after a cut")
