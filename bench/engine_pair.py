"""One engine twice, side by side: under kvtierd, and started by hand as the guides of vllm-ascend and SGLang say.

By hand there is a MetaService with its default settings, and an engine that talks to it directly and holds the pool's
memory itself. The engine has the planned command line and connector options, less what kvtierd adds to observe it
and to name its weights in the keys. It has no pool guard.

For the cost of that guard alone, the second engine runs under a kvtierd of its own, with ``patch_engines = false``.
"""

import abc
import contextlib
import dataclasses
import http.client
import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import psutil
from kvtierd_vllm.api_access import without_middleware
from kvtierd_vllm.patch_plan import PLUGIN_NAME
from kvtierd_vllm.pool_guard.report import REPORT_NAME

from kvtierd.base.secrets.files import read_secret
from kvtierd.emulator.memory import cleanup
from kvtierd.errors import DaemonUnreachableError
from kvtierd.plan.model import NodePlan, UnitSpec
from kvtierd.workload.demo import free_ports
from tests.support.interpreters import MEMCACHE_PYTHON
from tests.support.nodes import RealNode, SettingsData

POOL_GIB = 1
PROTOCOL = "device_sdma"
START_SECONDS = 1200.0
REQUEST_SECONDS = 300.0
POLL_SECONDS = 0.05
_OBSERVING_FLAGS = ("--enable-metrics", "--enable-cache-report")
_SGLANG_STORAGE_FLAG = "--hicache-storage-backend-extra-config"
_META_SERVICE = "from memcache_hybrid import MetaService; MetaService.main()"


class Answer(NamedTuple):
    seconds: float
    pool_tokens: int


@dataclasses.dataclass(frozen=True)
class Server(abc.ABC):
    """An engine's HTTP API. ``flush_key_file`` has the key that empties its caches, if it asks for one."""

    port: int
    flush_key_file: str | None = None

    @abc.abstractmethod
    def ask(self, prompt: Sequence[int], new_tokens: int = 1) -> Answer:
        """With one new token, the answer's time is the time to the first token."""

    @abc.abstractmethod
    def forget(self) -> None:
        """Leaves the pool as the only place where the engine finds blocks."""

    def _post(self, path: str, body: Any = None, key_file: str | None = None) -> tuple[float, bytes]:
        text = json.dumps(body)
        headers = {"Content-Type": "application/json"}
        if key_file is not None:
            headers["Authorization"] = f"Bearer {read_secret(key_file)}"
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=REQUEST_SECONDS)
        with contextlib.closing(connection):
            started = time.perf_counter()
            connection.request("POST", path, text, headers)
            response = connection.getresponse()
            content = response.read()
            seconds = time.perf_counter() - started
        if response.status != 200:
            raise http.client.HTTPException(f"{path}: HTTP {response.status}: {content[:200]!r}")
        return seconds, content


class Vllm(Server):
    def ask(self, prompt: Sequence[int], new_tokens: int = 1) -> Answer:
        body = {"prompt": prompt, "max_tokens": new_tokens, "temperature": 0, "ignore_eos": True}
        seconds, content = self._post("/v1/completions", body)
        details = json.loads(content)["usage"].get("prompt_tokens_details") or {}
        return Answer(seconds, details.get("cached_tokens") or 0)

    def forget(self) -> None:
        """It runs without prefix caching."""


class Sglang(Server):
    def ask(self, prompt: Sequence[int], new_tokens: int = 1) -> Answer:
        sampling = {"max_new_tokens": new_tokens, "temperature": 0, "ignore_eos": True}
        seconds, content = self._post("/generate", {"input_ids": prompt, "sampling_params": sampling})
        details = json.loads(content)["meta_info"].get("cached_tokens_details") or {}
        return Answer(seconds, details.get("storage") or 0)

    def forget(self) -> None:
        self._post("/flush_cache?timeout=60", key_file=self.flush_key_file)


class Side(abc.ABC):
    """One of the two engines."""

    server: Server

    @abc.abstractmethod
    def kill(self) -> None:
        """Ends the engine with SIGKILL; it is started again."""

    @abc.abstractmethod
    def check(self) -> None:
        """Raises if the engine will not come up."""

    def wait_for_a_token(self) -> None:
        """Asks until the engine answers a short prompt, as a client that retries would."""
        deadline = time.monotonic() + START_SECONDS
        while time.monotonic() < deadline:
            with contextlib.suppress(OSError, http.client.HTTPException):
                self.server.ask([3, 4, 5])
                return
            self.check()
            time.sleep(POLL_SECONDS)
        raise TimeoutError(f"no token from port {self.server.port} in {START_SECONDS:.0f} s")


class UnderKvtierd(Side):
    def __init__(self, node: RealNode, api: type[Server]) -> None:
        self.node = node
        _wait_until(self._main_pid, "the engine's first process")
        plan = NodePlan.model_validate_json(node.client.get_plan().plan_json)
        (self.unit,) = (unit for unit in plan.units if unit.kind == "engine")
        self.server = api(node.engine_port, _find_flush_key_file(self.unit))
        self._pid = 0

    def prepare_kill(self) -> None:
        """Restarts the daemon, which then counts failures from 0: repeated ones have longer delays by design."""
        self.node.stop_daemon()
        self.node.start_daemon()
        self.node.wait_ready()
        self._pid = self._main_pid()

    def kill(self) -> None:
        """The main process only: kvtierd has to end the others."""
        psutil.Process(self._pid).kill()

    def check(self) -> None:
        if self.node.daemon_pid is None:
            raise RuntimeError("kvtierd has ended")

    def started_at_unix_seconds(self) -> float:
        """When kvtierd last started the engine."""
        events = self.node.client.events()
        return max(e.at for e in events if (e.kind, e.unit) == ("started", self.unit.id))

    def check_guard(self) -> None:
        """Raises if the engine has a pool guard that is idle or has met a fault. The figures would not show its cost."""
        for directory in _find_guards(self.unit):
            report = json.loads((Path(directory).parent / REPORT_NAME).read_text())
            if not report["in_effect"] or report["pool_lost"] or report["failed_loads"]:
                raise RuntimeError(f"the pool guard reports {report}")

    def _main_pid(self) -> int:
        """0 while the engine does not run."""
        self.check()
        with contextlib.suppress(DaemonUnreachableError):
            return next((unit.pid for unit in self.node.status().units if unit.kind == "engine"), 0)
        return 0


class ByHand(Side):
    def __init__(self, directory: Path, planned: UnitSpec, api: type[Server], *, metrics: bool) -> None:
        self._directory = directory
        port, meta_port, self._store_port, metrics_port = free_ports(4)
        self.server = api(port, _find_flush_key_file(planned))
        meta_url, store_url = (f"tcp://127.0.0.1:{number}" for number in (meta_port, self._store_port))
        (directory / "mmc-meta.conf").write_text(
            f"ock.mmc.meta_service_url = {meta_url}\n"
            f"ock.mmc.meta_service.config_store_url = {store_url}\n"
            f"ock.mmc.meta_service.metrics_url = http://127.0.0.1:{metrics_port}\n"
        )
        (directory / "mmc-local.conf").write_text(
            f"ock.mmc.meta_service_url = {meta_url}\n"
            f"ock.mmc.local_service.config_store_url = {store_url}\n"
            "ock.mmc.local_service.world_size = 16\n"
            f"ock.mmc.local_service.protocol = {PROTOCOL}\n"
            f"ock.mmc.local_service.dram.size = {POOL_GIB}GB\n"
            f"ock.mmc.local_service.max.dram.size = {POOL_GIB}GB\n"
        )
        self._env = {**_env_without_guard(planned), "HOME": str(directory)}
        self._env["MMC_META_CONFIG_PATH"] = str(directory / "mmc-meta.conf")
        command = without_middleware(
            planned.argv[planned.argv.index("--") + 1 :]
        )  # behind the emulation's launcher
        self._argv = [word for word in command if metrics or word not in _OBSERVING_FLAGS]
        if planned.kv_keys and planned.kv_keys.link:  # by hand, keys do not name the weights
            self._argv = [word.replace(*planned.kv_keys.link) for word in self._argv]
        self._argv[self._argv.index("--port") + 1] = str(port)
        if _SGLANG_STORAGE_FLAG in self._argv:
            place = self._argv.index(_SGLANG_STORAGE_FLAG) + 1
            own = {"meta_service_url": meta_url, "config_store_url": store_url, "dram_size": f"{POOL_GIB}GB"}
            storage = json.loads(self._argv[place]) | own
            storage.pop("extra_backend_tag", None)
            self._argv[place] = json.dumps(storage)
        else:
            self._env["MMC_LOCAL_CONFIG_PATH"] = str(directory / "mmc-local.conf")
        self._running: dict[str, subprocess.Popen[bytes]] = {}

    def start(self) -> None:
        self._start("meta", [MEMCACHE_PYTHON, "-c", _META_SERVICE])
        _wait_until(self._meta_service_listens, "the MetaService")
        self._start("engine", self._argv)

    def kill(self) -> None:
        """All its processes, and the new start follows at once: nobody can be faster."""
        self._end("engine")
        self._start("engine", self._argv)

    def check(self) -> None:
        for name, process in self._running.items():
            if process.poll() is not None:
                log = (self._directory / f"{name}.log").read_text(errors="replace")
                raise RuntimeError(f"the {name} that was started by hand has ended:\n{log[-3000:]}")

    def close(self) -> None:
        for name in list(self._running):
            self._end(name)
        cleanup(self._directory / "emulation")

    def _meta_service_listens(self) -> bool:
        self.check()
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self._store_port)) == 0

    def _start(self, name: str, argv: Sequence[str]) -> None:
        launcher = [sys.executable, "-P", "-m", "kvtierd.emulator.launch"]
        with (self._directory / f"{name}.log").open("ab") as log:
            self._running[name] = subprocess.Popen(
                [*launcher, "--root", self._directory / "emulation", "--", *argv],
                env=self._env, cwd=self._directory, start_new_session=True,
                stdin=subprocess.DEVNULL, stdout=log, stderr=subprocess.STDOUT,
            )  # fmt: skip

    def _end(self, name: str) -> None:
        process = self._running.pop(name)
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


class Pair(NamedTuple):
    kvtierd: UnderKvtierd
    baseline: Side


@contextlib.contextmanager
def running_pair(engine: SettingsData, api: type[Server], *, metrics_by_hand: bool) -> Iterator[Pair]:
    """Both engines, ready. ``engine`` is the ``[[engine]]`` table."""
    with contextlib.ExitStack() as stack:
        node = _make_node(engine, patch_engines=True)
        kvtierd = UnderKvtierd(stack.enter_context(node), api)
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="kvtierd-by-hand-")))
        by_hand = ByHand(directory, kvtierd.unit, api, metrics=metrics_by_hand)
        stack.callback(by_hand.close)
        by_hand.start()
        node.wait_ready()
        by_hand.wait_for_a_token()
        kvtierd.check_guard()
        yield Pair(kvtierd, by_hand)
        kvtierd.check_guard()


@contextlib.contextmanager
def running_with_and_without_guard(engine: SettingsData) -> Iterator[Pair]:
    """Two vllm-ascend engines that differ in nothing else, ready."""
    with _make_node(engine, patch_engines=True) as first, _make_node(engine, patch_engines=False) as second:
        guarded, unguarded = UnderKvtierd(first, Vllm), UnderKvtierd(second, Vllm)
        first.wait_ready()
        second.wait_ready()
        if not _find_guards(guarded.unit) or _find_guards(unguarded.unit):
            raise RuntimeError("only the first engine should have the pool guard")
        yield Pair(guarded, unguarded)
        guarded.check_guard()


def _make_node(engine: SettingsData, *, patch_engines: bool) -> RealNode:
    settings = {
        "node": {"patch_engines": patch_engines},
        "pool": {"dram": f"{POOL_GIB}GiB", "protocol": PROTOCOL},
        "engine": {"ref": None, "bench": engine},
    }
    return RealNode(settings, ready_seconds=START_SECONDS, wait=False)


def _find_flush_key_file(planned: UnitSpec) -> str | None:
    flushes = planned.talk.flush.values() if planned.talk else ()
    return next((call.bearer_file for calls in flushes for call in calls), None)


def _find_guards(planned: UnitSpec) -> set[str]:
    """Returns the entries of PYTHONPATH that have the pool guard."""
    entries = planned.env.get("PYTHONPATH", "").split(os.pathsep)
    guards = {entry for entry in entries if Path(entry, PLUGIN_NAME).is_dir()}
    if planned.pool_guard is not None and not guards:
        raise RuntimeError(f"the planned pool guard is in none of {entries}")
    return guards


def _env_without_guard(planned: UnitSpec) -> dict[str, str]:
    """vLLM finds the guard only through PYTHONPATH. The planned command line has the pool's option as it is."""
    env, guards = dict(planned.env), _find_guards(planned)
    entries = env.pop("PYTHONPATH", "").split(os.pathsep)
    if others := os.pathsep.join(entry for entry in entries if entry not in guards):
        env["PYTHONPATH"] = others
    return env


def _wait_until(condition: Callable[[], object], what: str, seconds: float = 300.0) -> None:
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"{what} is not there after {seconds:.0f} s")
        time.sleep(POLL_SECONDS)
