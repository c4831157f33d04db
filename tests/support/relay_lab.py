"""The real gateway as the driver launches it, without a daemon. The worker is a mock whose streams the test can hold."""

import asyncio
import contextlib
import http.client
import http.server
import json
import os
import signal
import socketserver
import sys
import threading
import time
from pathlib import Path

import psutil

from kvtierd.base.files import write_atomic
from kvtierd.base.secrets.files import new_secret
from kvtierd.gateway import client
from kvtierd.gateway.driver import RelayDriver
from kvtierd.gateway.relay.config import RelayFacts, facts_path
from kvtierd.node.host_setup import sync_files
from kvtierd.plan.gateway import GatewayContext, GatewayPlan, Worker
from kvtierd.plan.model import UnitSpec
from kvtierd.settings import GatewaySettings
from kvtierd.units.in_place import restart_in_place
from kvtierd.workload.demo import free_ports
from tests.support.waiting import wait_until

DRIVER = RelayDriver()
END = b'data: {"choices":[{"text":"b","finish_reason":"stop"}]}\n\ndata: [DONE]\n\n'
WHOLE = b'{"kv_transfer_params": {"from": "prefill"},  "own": 1.10}'


def whole(body, status=200):
    """Returns a script for ``engine.scripts``, whose first is the answer to the next request."""
    return [
        b"HTTP/1.0 %d X\r\nContent-Type: application/json\r\n\r\n%b" % (status, json.dumps(body).encode())
    ]


def events(*pieces, is_complete=True):
    """Returns the script of a stream. A piece that is not bytes becomes an event."""
    head = b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nTransfer-Encoding: chunked\r\nConnection: close\r\n\r\n"
    texts = [each if isinstance(each, bytes) else f"data: {json.dumps(each)}\n\n".encode() for each in pieces]
    return [head, *(b"%x\r\n%b\r\n" % (len(text), text) for text in texts), b"0\r\n\r\n" * is_complete]


class EngineServer(http.server.ThreadingHTTPServer):
    request_queue_size = 1024

    def server_bind(self) -> None:
        """Without the lookup of the host's name."""
        socketserver.TCPServer.server_bind(self)
        self.server_port = self.server_address[1]


class Engine(http.server.BaseHTTPRequestHandler):
    def log_message(self, *_) -> None:
        pass

    def do_GET(self) -> None:
        if self.path == "/health":
            time.sleep(self.server.health_seconds)
        if self.path in self.server.pages:
            self.send_response(200)
            self.end_headers()
            self.wfile.write(self.server.pages[self.path].encode())
            return
        self.send_response(200 if self.path in {"/health", "/v1/models"} else 404)
        self.end_headers()
        self.wfile.write(b'{"data":[{"id":"m","owned_by":"vllm"}]}')

    def do_POST(self) -> None:
        raw = self.rfile.read(int(self.headers["Content-Length"]))
        self.server.requests.append((self.path, self.headers, raw))
        body = json.loads(raw) if raw.startswith(b"{") else {}
        self.server.keys.append(self.headers["Authorization"])
        self.server.bodies.append(body)
        if self.server.scripts:
            for piece in self.server.scripts.pop(0):
                self.wfile.write(piece)
                time.sleep(0.05)
            return
        if body.get("prompt") == "crash":
            return
        if status := body.get("answer_with") or ("do_remote_decode" in str(body) and 200):
            self.send_response(status)
            self.send_header("Content-Type", "application/json")
            self.end_headers()
            self.wfile.write(WHOLE)
            return
        if body.get("prompt") == "slow":
            self.server.release.wait(100)
        self.send_response(200)
        self.send_header("Content-Type", "text/event-stream")
        if body.get("prompt") == "break":
            self.send_header("Content-Length", "1000")
        self.end_headers()
        self.wfile.write(b'data: {"choices":[{"text":"a"}]}\n\n')
        if body.get("prompt") == "break":
            return
        if body.get("prompt") == "hold":
            self.server.release.wait(100)
        self.wfile.write(END)


class Gateway:
    def __init__(self, root: Path, stack: contextlib.ExitStack) -> None:
        self.root, self.stack, self.tls = root, stack, None
        self.engine, self.worker = self.add_engine("first")
        self.write(DRIVER.render_workers([self.worker]))
        self.admin_key = self.new_key("admin.key")
        self.tell()

    def tell(self, **facts) -> None:
        """Writes what the daemon tells the relay."""
        write_atomic(facts_path(f"{self.root}/workers.json"), RelayFacts(**facts).encode(), mode=0o600)

    def add_engine(self, name: str, host: str = "127.0.0.1", **fields):
        engine = self.stack.enter_context(EngineServer((host, 0), Engine))
        engine.keys, engine.bodies, engine.release = [], [], threading.Event()
        engine.health_seconds, engine.pages, engine.requests, engine.scripts = 0, {}, [], []
        threading.Thread(target=engine.serve_forever, args=(0.02,), daemon=True).start()
        self.stack.callback(engine.shutdown)
        self.stack.callback(engine.release.set)
        return engine, Worker(id=name, url=f"http://{host}:{engine.server_port}", **fields)

    def new_key(self, name: str) -> str:
        key = new_secret()
        write_atomic(str(self.root / name), key.encode(), mode=0o600)
        return key

    def write(self, text: str) -> None:
        write_atomic(str(self.root / "workers.json"), text.encode(), mode=0o644)

    def start(self, *, disaggregated: bool = False, aliases=None, prefix=(), **settings) -> None:
        self.port, metrics_port = free_ports(2)
        context = GatewayContext(
            settings=GatewaySettings(port=self.port, **settings), python=sys.executable, metrics_port=metrics_port,
            conf_dir=str(self.root), workers_file=f"{self.root}/workers.json",
            admin_key_file=f"{self.root}/admin.key", disaggregated=disaggregated, aliases=aliases or {},
        )  # fmt: skip
        launch = DRIVER.launch(context)
        sync_files(launch.files)
        self.spec = UnitSpec(id="kvtier-gateway-main", kind="gateway", name="main", argv=launch.argv)
        self.plan = GatewayPlan(
            driver="smg", nodes=(), url=f"{'https' if self.tls else 'http'}://127.0.0.1:{self.port}",
            metrics_url=f"http://127.0.0.1:{metrics_port}/metrics", workers_call=launch.workers_call,
        )  # fmt: skip
        with (self.root / "log").open("w") as log:
            self.process = psutil.Popen(
                [*prefix, *launch.argv], env={}, stdout=log, stderr=log, start_new_session=True
            )
        self.stack.callback(self.process.communicate)
        self.stack.callback(os.killpg, self.process.pid, signal.SIGKILL)
        wait_until(lambda: self.workers() is not None, 30, lambda: f"the gateway answers:\n{self.log()}")

    def start_with(self, count: int, **settings) -> list:
        """Starts it in front of so many engines, and returns those."""
        engines = [(self.engine, self.worker), *(self.add_engine(f"e{number}") for number in range(1, count))]
        self.write(DRIVER.render_workers([worker for _, worker in engines]))
        self.start(**settings)
        assert len(self.workers()) == count
        return [engine for engine, _ in engines]

    def observe(self):
        return asyncio.run(client.scrape_gateway(self.plan, DRIVER))

    def workers(self) -> set[str] | None:
        with contextlib.suppress(client.GatewayError):
            states = asyncio.run(client.list_workers(self.plan, DRIVER))
            return {name for name, state in states.items() if state.routable}
        return None

    def connect(self) -> http.client.HTTPConnection:
        if self.tls:
            return http.client.HTTPSConnection("localhost", self.port, timeout=60, context=self.tls)
        return http.client.HTTPConnection("127.0.0.1", self.port, timeout=60)

    def post(self, connection, prompt: str = "hi", *, key: str = "", path: str = "/v1/completions"):
        headers = {"Content-Type": "application/json"} | ({"Authorization": f"Bearer {key}"} if key else {})
        connection.request(
            "POST", path, json.dumps({"model": "m", "prompt": prompt, "stream": True}), headers
        )
        return connection.getresponse()

    def status(self, prompt: str = "hi", **options) -> int:
        with contextlib.closing(self.connect()) as connection:
            response = self.post(connection, prompt, **options)
            response.read()
            return response.status

    def send(self, path: str = "/v1/completions", headers=None, **body) -> int:
        with contextlib.closing(self.connect()) as connection:
            connection.request(
                "POST", path, json.dumps(body), {"Content-Type": "application/json", **(headers or {})}
            )
            response = connection.getresponse()
            response.read()
            return response.status

    def request(self, method: str, path: str, body: bytes | None = None, **headers):
        """Returns the status, the headers and the body."""
        with contextlib.closing(self.connect()) as connection:
            connection.request(
                method, path, body, {name.replace("_", "-"): text for name, text in headers.items()}
            )
            response = connection.getresponse()
            return response.status, response.headers, response.read()

    def request_lines(self) -> list[dict]:
        return [json.loads(line) for line in self.log().splitlines() if line.startswith('{"time":')]

    def hold(self, **options):
        return self.post(self.stack.enter_context(contextlib.closing(self.connect())), "hold", **options)

    def restart(self) -> None:
        assert asyncio.run(restart_in_place(self.spec, self.process.pid))

    def log(self) -> str:
        return (self.root / "log").read_text()
