"""Runs SMG on loopback ports that only the relay calls."""

from __future__ import annotations

import asyncio
import contextlib
import json
import socket
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from kvtierd.base.extras import install_hint
from kvtierd.base.secrets.files import new_secret
from kvtierd.gateway.relay.config import EngineList, StartError
from kvtierd.gateway.relay.engines import ENGINE_ERRORS, open_session
from kvtierd.gateway.relay.exchange import WholeAnswer, copy_headers
from kvtierd.plan.network.addresses import LOOPBACK

WORKERS_SECONDS = 15.0  # a start waits this long for the listed workers
KEEP_ALIVE_SECONDS = 60.0  # below SMG's own limit
_PROGRAM = str(Path(__file__).with_name("smg_main.py"))
_NOT_INSTALLED = "not-installed"  # smg_main.py says so


class SmgProcess:
    """SMG ends with this process."""

    def __init__(self, admin_key: str) -> None:
        self.admin_key = admin_key
        self._key = new_secret()
        self._session = open_session(KEEP_ALIVE_SECONDS)
        # Bound but not listening: that reserves the ports, and SMG can still bind them.
        self._api = _reserve_port()
        self._metrics = _reserve_port()
        self._url = f"http://{LOOPBACK}:{self._api.getsockname()[1]}"
        self._process: asyncio.subprocess.Process
        self._python = sys.executable
        self._reasons, self._their_reasons = socket.socketpair()

    async def start(self, config: dict[str, Any], proxy_url: str) -> None:
        """Raises ``StartError`` if the interpreter cannot be run."""
        options = config["options"] | {
            "host": LOOPBACK,
            "port": self._api.getsockname()[1],
            "prometheus_port": self._metrics.getsockname()[1],
            "server_cert_path": None,
            "server_key_path": None,
            "api_key": self._key,
            "model_aliases": {},
            # As text, token ids take more room than in the client's body.
            "max_payload_size": 2 * config["options"]["max_payload_size"] + 4096,
        }
        self._python = config.get("python", sys.executable)
        with self._their_reasons as theirs:
            try:
                self._process = await asyncio.create_subprocess_exec(
                    *(self._python, "-I", "-u", _PROGRAM, str(theirs.fileno())),
                    stdin=asyncio.subprocess.PIPE,
                    pass_fds=[theirs.fileno()],
                )
            except OSError as error:
                raise StartError(
                    f"{self._python} cannot be run: {error.strerror}; check [gateway] python"
                ) from None
        assert self._process.stdin is not None
        start = {"options": options, "admin_key": self.admin_key, "proxy_url": proxy_url}
        self._process.stdin.write(json.dumps(start).encode() + b"\n")

    async def wait_for_end(self) -> StartError:
        """Returns why SMG has ended."""
        status = await self._process.wait()
        reason = ""
        with contextlib.suppress(BlockingIOError):
            reason = self._reasons.recv(4096, socket.MSG_DONTWAIT).decode(errors="replace")
        if reason == _NOT_INSTALLED:
            is_own = self._python == sys.executable
            hint = install_hint("gateway") if is_own else f"{self._python} -m pip install smg"
            reason = f"SMG is not installed; to install it: {hint}"
        return StartError(reason or f"SMG ended with status {status}", max(status, 1))

    async def wait_for_workers(self, engines: EngineList) -> None:
        """Waits until SMG answers and routes to each listed engine that takes connections, or ``WORKERS_SECONDS`` more."""
        deadline_seconds = None
        while True:  # the launcher enforces the deadline for the first answer
            with contextlib.suppress(*ENGINE_ERRORS):
                workers = json.loads((await self.ask("GET", "/workers")).body)["workers"]
                deadline_seconds = deadline_seconds or time.monotonic() + WORKERS_SECONDS
                ready = {
                    each.get("dp_base_url") or each["url"] for each in workers if each["status"] == "ready"
                }
                engines.refresh()
                is_complete = all(engine.url in ready or engine.is_unreachable for engine in engines.listed)
                if is_complete or time.monotonic() > deadline_seconds:
                    return
            await asyncio.sleep(0.02)

    async def ask(self, method: str, path: str) -> WholeAnswer:
        """Calls SMG's control plane. Raises one of ``ENGINE_ERRORS``, as do the other calls."""
        return await self._call(method, self._url + path, {"Authorization": f"Bearer {self.admin_key}"})

    async def route(self, route: str, headers: Mapping[str, str], stand_in: bytes) -> WholeAnswer:
        own = {"Authorization": f"Bearer {self._key}", "Content-Type": "application/json"}
        return await self._call("POST", self._url + route, {**headers, **own}, stand_in)

    async def read_metrics(self) -> bytes:
        return (
            await self._call("GET", f"http://{LOOPBACK}:{self._metrics.getsockname()[1]}/metrics", {})
        ).body

    async def _call(
        self, method: str, url: str, headers: Mapping[str, str], body: bytes | None = None
    ) -> WholeAnswer:
        async with self._session.request(method, url, headers=headers, data=body) as answer:
            return WholeAnswer(answer.status, copy_headers(answer.headers), await answer.read())


def _reserve_port() -> socket.socket:
    reserved = socket.socket()
    reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    reserved.bind((LOOPBACK, 0))
    return reserved
