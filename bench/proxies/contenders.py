"""Starts our gateway, that of 0.7.0, its SMG alone, or nginx, each before engines on the loopback."""

import asyncio
import contextlib
import dataclasses
import functools
import json
import os
import resource
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import psutil

from bench.cpu import cpu_seconds
from bench.proxies.wire import KEYS, PATIENCE_SECONDS, Client, encode_chat, in_time, make_key
from kvtierd.plan.network.addresses import LOOPBACK
from kvtierd.workload.demo import free_ports
from tests.support import releases

OURS: Final = "ours"
WITH_KEYS: Final = "with 10,000 teams"
RELEASE: Final = "0.7.0"
SMG: Final = "SMG"
NGINX: Final = "nginx"

_WRITE_CONFIG: Final = str(Path(__file__).with_name("write_config.py"))
_RUN_SMG: Final = """
import json, sys
from smg.router import Router
from smg.router_args import RouterArgs
with open(sys.argv[1]) as config:
    arguments = RouterArgs(**json.load(config)["options"])
Router.from_args(arguments).start()
"""
_NGINX_CONFIG: Final = """
daemon off;
master_process off;
pid nginx.pid;
events {{ worker_connections 8192; }}
http {{
    access_log off;
    client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .; uwsgi_temp_path .; scgi_temp_path .;
    client_body_buffer_size 1m;
    upstream engines {{ {servers} keepalive 1024; }}
    server {{
        listen {host}:{port} backlog=4096;
        location / {{
            proxy_pass http://engines;
            proxy_buffering off;
            proxy_http_version 1.1;
            proxy_set_header Connection "";
        }}
    }}
}}
"""


@dataclasses.dataclass(frozen=True, slots=True)
class Contender:
    port: int
    processes: Sequence[psutil.Process]
    directory: Path = Path()
    metrics_port: int = 0

    def cpu_seconds(self) -> float:
        return sum(cpu_seconds(process.pid) for process in self.processes)

    def resident_bytes(self) -> int:
        return sum(process.memory_info().rss for process in self.processes)


def list_names() -> list[str]:
    return [OURS, WITH_KEYS, RELEASE, SMG, *([NGINX] if shutil.which("nginx") else [])]


class Contenders(contextlib.ExitStack):
    """Ends all that it has started."""

    def __init__(self) -> None:
        super().__init__()
        self._root = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="kvtierd-bench-")))
        _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
        # Or the gateways would outlive this process.
        signal.signal(signal.SIGTERM, signal.default_int_handler)

    async def start(self, name: str, engine_ports: Sequence[int]) -> Contender:
        """Returns once it has passed on a chat."""
        directory = Path(tempfile.mkdtemp(dir=self._root))
        port, metrics_port = free_ports(2)
        argv = self._configure(name, directory, port, metrics_port, engine_ports)
        with (directory / "log").open("w") as log:
            process = psutil.Popen(
                argv, env={}, cwd=directory, stdout=log, stderr=log, start_new_session=True
            )
        self.callback(_end_group, process)
        deadline_seconds = time.monotonic() + PATIENCE_SECONDS
        while not await _passes_chat(port):
            is_starting = process.poll() is None and time.monotonic() < deadline_seconds
            assert is_starting, f"{name} passes on no chat:\n{(directory / 'log').read_text()}"
            await asyncio.sleep(0.2)
        return Contender(port, [process, *process.children(recursive=True)], directory, metrics_port)

    @functools.cached_property
    def _release_python(self) -> str:
        source = releases.unpack(RELEASE, self._root / "release")
        return str(releases.install(source, self._root / "environment"))

    def _configure(
        self, name: str, directory: Path, port: int, metrics_port: int, engine_ports: Sequence[int]
    ) -> list[str]:
        """Writes its files, and returns its command."""
        if name == NGINX:
            servers = " ".join(f"server {LOOPBACK}:{each};" for each in engine_ports)
            (directory / "nginx.conf").write_text(
                _NGINX_CONFIG.format(servers=servers, host=LOOPBACK, port=port)
            )
            return [str(shutil.which("nginx")), "-p", str(directory), "-e", "stderr", "-c", "nginx.conf"]
        if name == WITH_KEYS:
            (directory / "keys").touch(mode=0o600)
            (directory / "keys").write_text("".join(f"team-{n}: {make_key(n)}\n" for n in range(KEYS)))
        is_ours = name in {OURS, WITH_KEYS}
        python = sys.executable if is_ours else self._release_python
        driver = "kvtierd.gateway.driver:RelayDriver" if is_ours else "kvtierd.gateway.smg:SmgDriver"
        urls = [f"http://{LOOPBACK}:{each}" for each in engine_ports]
        writer = [python, "-I", _WRITE_CONFIG, driver, str(directory), str(port), str(metrics_port), *urls]
        argv: list[str] = json.loads(subprocess.check_output(writer, timeout=PATIENCE_SECONDS))
        config_file = argv[-1]
        return [python, "-I", "-c", _RUN_SMG, config_file] if name == SMG else argv


async def _passes_chat(port: int) -> bool:
    try:
        client = await Client.connect(port)
    except ConnectionError:
        return False
    with contextlib.closing(client):
        status = client.chat(encode_chat([{"role": "user", "content": "Ready?"}]))
        return await in_time(status) == 200


def _end_group(process: psutil.Popen) -> None:
    with contextlib.suppress(ProcessLookupError):  # it has failed to start
        os.killpg(process.pid, signal.SIGKILL)
    process.communicate()
