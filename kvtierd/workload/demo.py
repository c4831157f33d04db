"""Runs a temporary emulated node in a private directory, for the demo and for tests."""

import asyncio
import collections
import contextlib
import itertools
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Hashable, Iterable
from pathlib import Path
from typing import Literal, Self

from kvtierd.base.events import NO_PLAN_EVENT
from kvtierd.base.signals import ignore_stop_signals
from kvtierd.base.wording import state_sentence
from kvtierd.control.client import CALL_SECONDS, ControlClient
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.emulator.memory import cleanup
from kvtierd.errors import KvtierError
from kvtierd.host.packet_filter import run_nft
from kvtierd.host.view import HostView
from kvtierd.plan.network.filter_table import removal_commands, table_name
from kvtierd.units import procfs
from kvtierd.units.backend import UnitBackend
from kvtierd.units.output.progress import USAGE_SECONDS, has_worked
from kvtierd.units.shim.backend import ShimBackend
from kvtierd.units.systemd.backend import SystemdBackend
from kvtierd.workload.orphans import OrphanReaper
from kvtierd.workload.port_claims import PortClaims

ENGINE = "ref"
READY_SECONDS = 60.0  # without any progress
MAX_WAIT_FACTOR = 10  # a wait that makes progress may take this many times as long
MAX_RUNS = 3  # the work of a unit that is started more often within one wait is no progress
REFERENCE_ENGINE = 'plugin = "refengine"\n'
# By default it computes what the pool has not returned within a second, which on a busy machine is everything.
LONG_TIMEOUT_ENGINE = REFERENCE_ENGINE + 'args.l3-call-limit = "60s"\nargs.l3-init-deadline = "50s"\n'
Say = Callable[[str], None]
_PORTS = PortClaims()

MIN_SAMPLES = 4  # of usage, within the time that may pass without progress


def free_ports(count: int) -> list[int]:
    """Claims and returns unused ports, avoiding ports that any process has claimed lately and may not have bound."""
    return [_PORTS.take() for _ in range(count)]


class DemoNode:
    """Context manager: starts kvtierd in emulation on free ports, and leaves nothing behind, also on Ctrl-C.

    Args:
        say: called with what is being waited for.
        pool: size of the pool.
        protocol: the pool's transport, if not the default.
        extra: further settings, as TOML appended to the demo's.
        wait: wait until every unit is ready.
        engine: the engine's settings, TOML lines; its port is written by the demo.
        engine_name: its name in the settings.
        ready_seconds: how long a wait may see no progress.
        call_seconds: how long the daemon may take to answer a quick call.
        reap: end and reap every new child of this process with the node; for a process that starts nothing else.
        backend: the unit backend; shims do not collide with the systemd units of a real kvtierd.
        orderly: stop units as kvtierd would; else kill them, which is seconds quicker.
    """

    def __init__(
        self,
        say: Say,
        *,
        pool: str = "512MiB",
        protocol: str = "",
        extra: str = "",
        wait: bool = True,
        orderly: bool = True,
        backend: Literal["shim", "systemd"] = "shim",
        engine: str = REFERENCE_ENGINE,
        engine_name: str = ENGINE,
        ready_seconds: float = READY_SECONDS,
        call_seconds: float = CALL_SECONDS,
        reap: bool = False,
    ) -> None:
        self._say = say
        self._wait = wait
        self._orderly = orderly
        self._backend = backend
        self._ready_seconds = ready_seconds
        self._engine_name = engine_name
        self._orphans = OrphanReaper() if reap else None
        ports = free_ports(7)  # the indexes below must agree with those in _render_settings
        # Short, since a unix socket's path must be; private, since it holds the control socket.
        self.directory = Path(tempfile.mkdtemp(prefix="kvtierd-demo-"))
        self.settings = self.directory / "kvtierd.toml"
        self.port = ports[0]
        self.store_port = ports[1]
        self.metrics_port = ports[4]
        self.engine_port = ports[5]
        settings = _render_settings(self.directory, ports, pool, protocol, backend)
        settings += f'[[engine]]\nname = "{engine_name}"\n{engine}port = {self.engine_port}\n{extra}'
        self.settings.write_text(settings, encoding="utf-8")
        self._log = self.directory / "kvtierd.log"
        self._daemon: subprocess.Popen[bytes] | None = None
        self.client = ControlClient(self.directory / "run" / "kvtierd.sock", call_seconds=call_seconds)

    def __enter__(self) -> Self:
        try:
            self.start_daemon()
            if self._wait:
                self.wait_ready()
        except BaseException:
            self._clean_up()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._clean_up()

    @property
    def daemon_pid(self) -> int | None:
        """Process id of the daemon while it runs."""
        return self._daemon.pid if self._daemon is not None and self._daemon.poll() is None else None

    @property
    def max_wait_seconds(self) -> float:
        """The longest that one step may take, however much progress it makes."""
        return MAX_WAIT_FACTOR * self._ready_seconds

    def start_daemon(self) -> None:
        """Starts kvtierd without the caller's ``KVTIERD_*`` variables, and does not wait."""
        with self._log.open("ab") as log:
            # A new session keeps Ctrl-C from reaching the daemon.
            self._daemon = subprocess.Popen(
                [sys.executable, "-P", "-m", "kvtierd.daemon", "--settings", str(self.settings)],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                start_new_session=True,
                env={k: v for k, v in os.environ.items() if not k.startswith("KVTIERD_")},
            )

    def stop_daemon(self, number: signal.Signals = signal.SIGTERM) -> int:
        """Stops the daemon but not its units. Returns the exit status, negative for a signal.

        Kills a daemon that has not ended after 15 seconds.
        """
        assert self._daemon is not None
        if self._daemon.poll() is None:
            self._daemon.send_signal(number)
        try:
            return self._daemon.wait(15)
        except subprocess.TimeoutExpired:
            self._daemon.kill()
            return self._daemon.wait(5)

    def status(self) -> pb.StatusReply:
        return self.client.status()

    def restart_engine(self) -> None:
        """Restarts the engine and waits until it is ready."""
        unit = self.client.control_unit(self._engine_name, "ACTION_RESTART", self._ready_seconds).unit

        def is_engine_ready(reply: pb.StatusReply) -> bool:
            current = next((each for each in reply.units if each.id == unit.id), pb.Unit())
            return current.state == "ready" and current.hit_proof.verdict != "running"

        self.wait_for("the engine's restart", is_engine_ready)

    def kill_metaservice(self) -> None:
        """Kills the MetaService with SIGKILL, and waits until the node is ready with a new MetaService."""

        def meta_pid(reply: pb.StatusReply) -> int:
            return next(unit.pid for unit in reply.units if unit.kind == "meta")

        # A pid of 0 would name this whole process group.
        pid = meta_pid(self.wait_for("the MetaService", lambda reply: meta_pid(reply) > 0))
        os.kill(pid, signal.SIGKILL)
        self.wait_for(
            "the next MetaService", lambda reply: meta_pid(reply) != pid and not readiness_obstacle(reply)
        )

    def wait_ready(self) -> None:
        """Waits until every unit is ready and the node reports no problem. Raises what ``wait_for`` does."""
        self.wait_for("the node to be ready", lambda reply: not readiness_obstacle(reply))

    def wait_for(self, what: str, is_reached: Callable[[pb.StatusReply], bool]) -> pb.StatusReply:
        """Polls the status until ``is_reached`` accepts a reply, and returns that reply.

        The deadline is extended while units reach new states or the node's processes work.

        Raises:
            KvtierError: there is no plan (with its own code), a unit failed, the daemon ended, or it took too long.
        """
        assert self._daemon is not None
        patience = ProgressDeadline(self._ready_seconds, self.max_wait_seconds)
        runs: dict[str, set[int]] = collections.defaultdict(set)  # the process ids that each unit has had
        while True:
            self._raise_if_daemon_exited()
            reply = self._status_or_none()
            if reply is not None:
                self._raise_if_plan_failed(reply)
                self._raise_if_unit_failed(reply)
                if is_reached(reply):
                    return reply
                self._say(readiness_obstacle(reply) or f"waiting for {what}")
                for unit in reply.units:
                    patience.record_state((unit.id, unit.state))
                    if unit.pid and len(runs[unit.id]) < MAX_RUNS:
                        runs[unit.id].add(unit.pid)
            patience.sample_usage(itertools.chain([self._daemon.pid], *runs.values()))
            if why_over := patience.expiry_reason():
                raise KvtierError(
                    f"gave up waiting for {what}: {why_over}",
                    why=self._explain_timeout(reply),
                    code="demo.timeout",
                )
            time.sleep(0.1)

    def _explain_timeout(self, reply: pb.StatusReply | None) -> str:
        """Returns the states of the unready units, else the node's problems; without a reply, the daemon's log tail."""
        if reply is None:
            return f"kvtierd does not answer\n{self._daemon_log_tail()}".rstrip()
        unready = [state_sentence(u.id, u.state, u.reason) for u in reply.units if u.state != "ready"]
        return "\n".join(unready or reply.problems)

    def _status_or_none(self) -> pb.StatusReply | None:
        try:
            return self.status()
        except KvtierError:  # not listening yet
            return None

    def _raise_if_plan_failed(self, reply: pb.StatusReply) -> None:
        """If the first plan failed, reloads the daemon, which raises the planner's error with its hint."""
        if reply.units or not reply.problems:
            return
        if any(event.kind == NO_PLAN_EVENT for event in self.client.events()):
            self.client.reload(restart_changed=False)

    def _raise_if_unit_failed(self, reply: pb.StatusReply) -> None:
        """Raises ``KvtierError`` for the first failed unit, with the unit's last lines."""
        failed = [u for u in reply.units if u.state == "failed"]
        if failed:
            raise KvtierError(
                f"{failed[0].id} failed: {failed[0].cause}",
                why="\n".join(failed[0].last_lines),
                hint=failed[0].remedy,
                code="demo.failed",
            )

    def _raise_if_daemon_exited(self) -> None:
        """Raises ``KvtierError`` with the end of the log if the daemon has exited, even with status 0."""
        assert self._daemon is not None
        if self._daemon.poll() is not None:
            raise KvtierError(
                f"kvtierd ended (exit {self._daemon.returncode})",
                why=self._daemon_log_tail(),
                code="demo.daemon",
            )

    def _daemon_log_tail(self) -> str:
        with contextlib.suppress(OSError):
            return "\n".join(self._log.read_text(errors="replace").splitlines()[-8:])
        return ""

    def _clean_up(self) -> None:
        """Stops all processes and removes the directory. A second Ctrl-C cannot interrupt it."""
        with ignore_stop_signals():
            # The output may be a closed pipe; clean up regardless.
            with contextlib.suppress(OSError):
                self._say("stopping everything")
            if self._orderly:
                with contextlib.suppress(KvtierError):
                    self.client.stop_all(30.0)
            if self._daemon is not None:
                self.stop_daemon()
            self.client.close()
            asyncio.run(_kill_leftovers(self.directory, self._backend))
            # Before the files go: a unit that was just being started would make them again.
            if self._orphans is not None:
                self._orphans.kill_all()
            # The daemon leaves its table to units that outlive it.
            asyncio.run(run_nft(HostView(), removal_commands(table_name(str(self.directory / "run")))))
            cleanup(self.directory / "run" / "emulation")
            shutil.rmtree(self.directory, ignore_errors=True)


def wait_persisted(node: DemoNode) -> None:
    """Waits until the pool has blocks and has stopped growing, because blocks are stored asynchronously."""

    def has_pool_blocks(reply: pb.StatusReply) -> bool:
        return any(tier.name == "L3" and tier.used_bytes for tier in reply.tiers)

    node.wait_for("the blocks to reach the pool", has_pool_blocks)
    wait_for_settled_status(node)


def wait_for_settled_status(node: DemoNode) -> pb.StatusReply:
    """Returns the first status whose tier figures were read after this call and equal the previous reading."""
    figures: list[tuple[int, int, int]] = []
    changed_at = 0.0

    def track_settling(reply: pb.StatusReply) -> bool:
        """Records the reply's tier figures, and returns whether every tier was read again since the last change."""
        nonlocal figures, changed_at
        newest = [(tier.used_bytes, tier.query_tokens, tier.hit_tokens) for tier in reply.tiers]
        if newest != figures:
            figures = newest
            changed_at = time.monotonic()
        unchanged_seconds = time.monotonic() - changed_at
        # The same figures from the same reading prove nothing.
        read_again = [t.HasField("age_seconds") and t.age_seconds < unchanged_seconds for t in reply.tiers]
        return bool(read_again) and all(read_again)

    return node.wait_for("the figures of the engine and the pool", track_settling)


async def _kill_leftovers(directory: Path, kind: str) -> None:
    """Kills the units that the daemon did not stop, and has the backend forget all units."""
    backend: UnitBackend = ShimBackend(directory / "run", directory / "logs" / "units")
    if kind == "systemd":
        backend = SystemdBackend(directory / "run")
    try:
        unit_ids = [p.unit_id for p in await backend.list()]
        running = [p.unit_id for p in await backend.list() if p.running]
        await asyncio.gather(
            *(backend.stop(u, signal="SIGKILL", timeout_seconds=5) for u in running), return_exceptions=True
        )
        await asyncio.gather(*(backend.forget(u) for u in unit_ids), return_exceptions=True)
    finally:
        await backend.close()


def readiness_obstacle(reply: pb.StatusReply) -> str:
    """Returns the first reason why the node is not ready, or "" if the node is ready."""
    for unit in reply.units:
        if unit.kind == "engine" and unit.state == "starting":  # its reason is the last line of its log
            return f"{unit.id} is starting"
        if unit.state != "ready":
            return state_sentence(unit.id, unit.state, unit.reason)
        if unit.hit_proof.verdict in {"waiting", "running"}:
            return f"the hits of {unit.id} are being proved"
    if reply.problems:
        return reply.problems[0]
    if reply.saves_paused:
        return "the pool takes no saves yet"
    return "" if reply.units else "kvtierd is planning"


def _render_settings(directory: Path, ports: list[int], pool: str, protocol: str, backend: str) -> str:
    """Returns the TOML settings of the emulated node, without the engine."""
    transport = f'protocol = "{protocol}"\n' if protocol else ""
    return f"""# made by kvtierctl demo
[node]
name = "demo"
series = "emulated"

[paths]
state = "{directory}/state"
runtime = "{directory}/run"
logs = "{directory}/logs"

[pool]
dram = "{pool}"
{transport}host_reserve = "256MiB"
host_free = "256MiB"

[meta]
port = {ports[0]}
config_store_port = {ports[1]}
backend_port = {ports[2]}
backend_config_store_port = {ports[3]}
metrics_port = {ports[4]}

[observe]
exporter = "127.0.0.1:{ports[6]}"

[daemon]
backend = "{backend}"

"""


# -- A deadline that counts from the last progress, so that a slow or busy machine only takes longer.


class ProgressDeadline:
    """A deadline that expires after ``idle_seconds`` without progress, and after ``longest_seconds`` in any case."""

    def __init__(
        self, idle_seconds: float, longest_seconds: float, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._idle_seconds = idle_seconds
        self._longest_seconds = longest_seconds
        self._clock = clock
        self._started_at = clock()
        self._progress_at = self._started_at
        self._sampled_at = self._started_at
        self._states: set[Hashable] = set()
        self._usage: dict[int, tuple[float, int]] = {}

    def record_state(self, state: Hashable) -> None:
        """Counts the state as progress if it was not seen before, so that a cycle of states is no progress."""
        if state not in self._states:
            self._states.add(state)
            self._progress_at = self._clock()

    def sample_usage(self, pids: Iterable[int]) -> None:
        """Samples the usage of these processes and their descendants, and counts work by any as progress.

        Does nothing if the last sample is too recent.
        """
        now = self._clock()
        passed_seconds = now - self._sampled_at
        if passed_seconds < min(USAGE_SECONDS, self._idle_seconds / MIN_SAMPLES):
            return
        usage = {pid: procfs.read_tree_usage(pid) for pid in pids}
        sampled_twice = usage.keys() & self._usage.keys()
        if any(has_worked(self._usage[pid], usage[pid], passed_seconds) for pid in sampled_twice):
            self._progress_at = now
        self._usage = usage
        self._sampled_at = now

    def expiry_reason(self) -> str:
        """Returns why the deadline has expired, or "" if it has not."""
        now = self._clock()
        if now - self._started_at >= self._longest_seconds:
            return f"not within {self._longest_seconds:g} s"
        if now - self._progress_at >= self._idle_seconds:
            return f"no progress for {self._idle_seconds:g} s"
        return ""
