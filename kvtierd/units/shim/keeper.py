"""The main loop of a shim: a small process that supervises one unit and outlives the daemon.

It reaps the unit's main process and everything below it, writes the output to the log, answers on a unix socket,
and records how the unit ended. ``kvtierd.units.shim.start`` starts the unit and then becomes this by exec.

Socket: newline JSON. ``{"do": "status"}``, ``{"do": "stop", "signal": 15, "timeout_seconds": 20}`` (answered when all is
over), ``{"do": "kill", "signal": 9}``, ``{"do": "follow"}`` (the status now and after each change, until the end),
``{"do": "recent", "lines": 20}``. Answers have ``ok`` and either ``status`` or ``error``.

One thread, one loop, standard library only and little of it: there is one of these for every unit.
"""

import errno
import json
import os
import selectors
import signal
import socket
import sys
import time
from enum import StrEnum

from kvtierd.base.clock import boottime_seconds
from kvtierd.base.processes import SHIM_NAME, Stat
from kvtierd.base.secrets.files import read_secret
from kvtierd.units import guard_file, procfs
from kvtierd.units.shim import record as shim_record
from kvtierd.units.shim.log import OutputLog

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any, NoReturn

LEFTOVER_GRACE_SECONDS = 0.3  # processes that end together with the main process are not called left behind
MAX_STOP_SECONDS = 24 * 3600.0
KILL_AGAIN_SECONDS = 0.05
KILL_AGAIN_SLOW_SECONDS = 1.0
# Less than the shim backend's ``KILL_LIMIT_SECONDS``, so that the answer "stuck" comes while the daemon still waits.
KILL_LIMIT_SECONDS = 10.0  # then a process in uninterruptible sleep is named in the status
POLL_SECONDS = 0.2  # a process that is not our child has to be polled
SCAN_SECONDS = 5.0  # and the processes below it have to be searched for
RECORD_RETRY_SECONDS = 1.0
READ_BYTES = 64 * 1024
READS_PER_TURN = 16  # a flood of output must not keep the socket waiting
MAX_REQUEST_BYTES = 4096
MAX_CLIENTS = 32
TERMINATING_SIGNALS = frozenset({signal.SIGKILL, signal.SIGTERM, signal.SIGINT, signal.SIGQUIT})


class _Phase(StrEnum):
    """How far the unit is on the way to its end. The value is part of the status."""

    RUNNING = "running"
    STOPPING = "stopping"  # the main process has had its stop signal
    KILLING = "killing"  # SIGKILL is repeated until no process is left
    ENDED = "ended"


class ShimConnection:
    """One connection to the control socket."""

    __slots__ = ("buffer", "follows", "link", "waits_for_end")

    def __init__(self, link: socket.socket) -> None:
        self.link = link
        self.buffer = b""
        self.follows = False
        self.waits_for_end = False


class Shim:
    """The shim's state and event loop. Times are monotonic seconds unless the name says unix."""

    def __init__(self, record: dict[str, Any], options: dict[str, Any]) -> None:
        self.record = record
        # False if this shim replaces a killed one: it cannot reap the unit then, and polls /proc.
        self.is_parent: bool = options["parent"]
        self.lock_fd: int = options["lock"]
        self.fifo: int = options["fifo"]
        unseen = [text for text in record.get("watch", ()) if text not in record.get("seen", ())]
        self.log = OutputLog(
            options["log"], options["log_max_bytes"], options["log_keep"], unseen, self.read_secrets()
        )
        self.listener = socket.socket(fileno=options["listener"])
        self.clients: dict[int, ShimConnection] = {}
        self.phase = _Phase.RUNNING
        self.next_kill_at = 0.0
        self.killing_since = 0.0
        self.stop_deadline = 0.0
        self.requested = False
        self.main_exit: dict[str, Any] | None = None
        self.adopted_processes: dict[int, Stat] = {}  # as last seen; they are not our children
        self.stuck: list[str] = []
        self.note_leftovers = False  # set by ``advance``; ``kill_all`` writes the note once and clears it
        self.got_sigterm = False  # set by the signal handler; ``advance`` acts on it and clears it
        self.next_scan_at = 0.0
        self.guard_file: str = record.get("guard_file", "")
        # A guard that finds no file ends the unit: it was started with one.
        self.guard_until = 0.0
        self.selector = selectors.DefaultSelector()

    def read_secrets(self) -> list[str]:
        """Returns the secrets to mask, from the files named in the record. An unreadable file adds a note."""
        secrets = []
        for path in self.record.get("secret_files", ()):
            try:
                secrets.append(read_secret(path))
            except OSError, ValueError:
                self.add_note(f"the secret in {path} cannot be read: its output may show it")
        return secrets

    # --- the loop ---

    def run(self) -> None:
        """Copies output, serves clients and enforces stops and the lease, until the unit's exit is recorded."""
        wake_read, wake_write = os.pipe()
        os.set_blocking(wake_read, False)
        os.set_blocking(wake_write, False)
        signal.set_wakeup_fd(wake_write, warn_on_full_buffer=False)
        # An empty handler makes SIGCHLD wake the loop through the pipe, and keeps the others from ending the shim.
        for signum in (signal.SIGCHLD, signal.SIGHUP, signal.SIGINT, signal.SIGUSR1, signal.SIGUSR2):
            signal.signal(signum, lambda *_: None)
        signal.signal(signal.SIGTERM, self.on_own_sigterm)
        self.listener.setblocking(False)
        self.selector.register(self.listener, selectors.EVENT_READ, self.accept)
        self.selector.register(self.fifo, selectors.EVENT_READ, self.read_output)
        self.selector.register(wake_read, selectors.EVENT_READ, lambda: drain_wakeup_pipe(wake_read))
        while True:
            self.advance(time.monotonic())
            if self.phase == _Phase.ENDED:
                break
            for key, _ in self.selector.select(self.seconds_to_wait(time.monotonic())):
                key.data()
        self.finish()

    def seconds_to_wait(self, now: float) -> float | None:
        """Returns the timeout for the next ``select``; ``None`` if nothing is scheduled."""
        if self.phase == _Phase.KILLING:
            return max(0.0, self.next_kill_at - now)
        waits = [] if self.is_parent else [POLL_SECONDS]
        if self.guard_file and self.phase != _Phase.ENDED:
            waits.append(min(guard_file.POLL_SECONDS, max(0.0, self.guard_until - boottime_seconds())))
        if self.phase == _Phase.STOPPING:
            waits.append(max(0.0, self.stop_deadline - now))
        return min(waits, default=None)

    def advance(self, now: float) -> None:
        """Acts on SIGTERM and an expired lease, reaps ended processes, advances the phase and sends a due SIGKILL."""
        if self.got_sigterm:
            self.got_sigterm = False
            self.add_note("its shim was told to end by SIGTERM")
            self.begin_stop(self.record["stop_signal"], self.record["stop_timeout_seconds"])
        if self.guard_file and self.phase in {_Phase.RUNNING, _Phase.STOPPING}:
            self.enforce_lease(now)
        # Both calls may set ``main_exit``, so they come before the checks of it.
        if self.is_parent:
            all_gone = self.reap_children()
        else:
            any_alive = self.poll_adopted_unit(now)
            all_gone = not any_alive
        if self.main_exit is not None and all_gone:
            self.phase = _Phase.ENDED
            return
        if self.main_exit is not None and self.phase in {_Phase.RUNNING, _Phase.STOPPING}:
            self.note_leftovers = True
            self.begin_killing(now, grace=LEFTOVER_GRACE_SECONDS)
        elif self.phase == _Phase.STOPPING and now >= self.stop_deadline:
            self.begin_killing(now, grace=0.0)
        if self.phase == _Phase.KILLING and now >= self.next_kill_at:
            self.kill_all(now)

    def enforce_lease(self, now: float) -> None:
        """Rereads the deadline and kills the unit if the lease has expired. That exit counts as requested.

        Done here so that it also works when the daemon is gone.
        """
        new_deadline = guard_file.read_deadline(self.guard_file)
        if new_deadline is not None:
            self.guard_until = new_deadline
        if boottime_seconds() >= self.guard_until:
            self.add_note("its guard killed it: this node holds no lease as the master")
            self.mark_end_requested()
            self.begin_killing(now, grace=0.0)

    def mark_end_requested(self) -> None:
        """Marks the coming exit as requested, unless the main process has already ended: a crash stays a crash."""
        if self.main_exit is None:
            self.requested = True

    def begin_killing(self, now: float, grace: float) -> None:
        """Enters the phase in which SIGKILL is sent until no process is left, and notifies the followers.

        The group of a main process that is an unreaped child is killed at once, whatever ``grace`` is.
        """
        self.phase = _Phase.KILLING
        self.killing_since = self.next_kill_at = now + grace
        if self.is_parent and self.main_exit is None:  # not reaped, so the id is still the unit's
            try:
                # Usually that is the whole unit, and a search of /proc takes long on a large host.
                os.killpg(self.record["pid"], signal.SIGKILL)
                self.next_kill_at += KILL_AGAIN_SECONDS
            except OSError:
                pass
        self.notify_followers()

    def kill_all(self, now: float) -> None:
        """Sends one round of SIGKILL. Processes can fork meanwhile, so rounds repeat until none is left.

        Notes what the main process left behind. After ``KILL_LIMIT_SECONDS``, reports the survivors to clients as
        stuck.
        """
        targets = self.scan_unit_processes()
        if self.note_leftovers and targets:
            self.note_leftovers = False
            names = ", ".join(f"{stat.comm} ({stat.pid})" for stat in targets[:8])
            self.add_note(f"killed what it left behind: {names}")
        for stat in targets:
            procfs.send_signal(stat, signal.SIGKILL)
        slow = now - self.killing_since > KILL_LIMIT_SECONDS
        if slow:
            self.stuck = [f"{stat.comm} ({stat.pid}, state {stat.state})" for stat in targets]
            self.notify_followers()
            self.answer_stuck()
        self.next_kill_at = now + (KILL_AGAIN_SLOW_SECONDS if slow else KILL_AGAIN_SECONDS)

    # --- the unit's processes ---

    def reap_children(self) -> bool:
        """Reaps ended children and records the main process's exit.

        Returns True when no child is left, including reparented ones.
        """
        while True:
            try:
                pid, status = os.waitpid(-1, os.WNOHANG)
            except ChildProcessError:
                if self.main_exit is None:  # cannot happen; would otherwise wait for ever
                    self.record_main_exit(None, None)
                return True
            if pid == 0:
                return False
            if pid == self.record["pid"]:
                code = os.waitstatus_to_exitcode(status)
                if code >= 0:
                    self.record_main_exit(code=code, signum=None)
                else:
                    self.record_main_exit(code=None, signum=-code)

    def poll_adopted_unit(self, now: float) -> bool:
        """Records the exit of an adopted unit's main process, and returns whether any process still lives."""
        main = procfs.find_process(self.record["pid"], self.record["start_ticks"])
        if main is None or self.phase != _Phase.RUNNING or now >= self.next_scan_at:
            self.next_scan_at = now + SCAN_SECONDS
            self.scan_adopted_unit()
        if self.main_exit is None and main is None:
            self.record_main_exit(None, None)
        return bool(self.adopted_processes)

    def scan_adopted_unit(self) -> None:
        """Updates ``adopted_processes``: the session of the main process, what was seen before, and all below."""
        table = procfs.process_table()
        leader = self.record["pid"]
        ticks = self.record["start_ticks"]
        alive = {stat.pid: stat for stat in procfs.session_tree(leader, ticks, table)}
        for stat in self.adopted_processes.values():
            current = table.get(stat.pid)
            if current is not None and current.start_ticks == stat.start_ticks and not current.ended:
                alive[stat.pid] = current
        alive |= {stat.pid: stat for stat in procfs.descendants(list(alive), table)}
        self.adopted_processes = alive

    def scan_unit_processes(self) -> list[Stat]:
        """Returns all live processes of the unit from /proc. For an adopted unit, updates ``adopted_processes``."""
        if self.is_parent:
            return procfs.descendants([os.getpid()], procfs.process_table())
        self.scan_adopted_unit()
        return list(self.adopted_processes.values())

    def record_main_exit(self, code: int | None, signum: int | None) -> None:
        """Records the main process's exit and notifies the followers. ``advance`` handles the other processes."""
        self.main_exit = {
            "code": code,
            "signal": signum,
            "at_unix_seconds": time.time(),
            "requested": self.requested,
        }
        self.notify_followers()

    def signal_main(self, signum: int) -> None:
        """Signals the main process, and wakes it in case it is stopped: a stopped process would not see the signal."""
        stat = procfs.find_process(self.record["pid"], self.record["start_ticks"])
        if stat is None:
            return
        delivered = procfs.send_signal(stat, signum)
        if delivered and signum != signal.SIGSTOP:
            procfs.send_signal(stat, signal.SIGCONT)

    def begin_stop(self, signum: int, timeout_seconds: float) -> None:
        """Sends the stop signal and schedules SIGKILL. A second call signals again, and never extends the timeout."""
        deadline = time.monotonic() + timeout_seconds
        if self.phase == _Phase.STOPPING:
            self.stop_deadline = min(self.stop_deadline, deadline)
        elif self.phase == _Phase.RUNNING:
            self.phase = _Phase.STOPPING
            self.stop_deadline = deadline
            self.notify_followers()
        if self.main_exit is None:
            self.signal_main(signum)

    def on_own_sigterm(self, *_: object) -> None:
        """Flags a SIGTERM to the shim itself (host shutdown), so that ``advance`` stops the unit as specified."""
        self.got_sigterm = True

    # --- output ---

    def read_output(self) -> None:
        """Moves a bounded amount of output to the log. Saves and announces the record when a watched text appears."""
        for _ in range(READS_PER_TURN):
            try:
                data = os.read(self.fifo, READ_BYTES)
            except BlockingIOError:
                return
            if not data:
                return
            saw_watched_text = self.log.write(data)
            if saw_watched_text:
                self.record["seen"] = sorted({*self.record.get("seen", ()), *self.log.seen})
                self.save_record()
                self.notify_followers()

    def add_note(self, text: str) -> None:
        """Adds a note for the operator to the run's record in memory, unless the record has that text."""
        if text not in self.record["note"]:
            self.record["note"] = "; ".join(filter(None, (self.record["note"], text)))

    def save_record(self) -> bool:
        """Writes the record; returns whether that succeeded."""
        try:
            shim_record.write_record(".", self.record)
        except OSError:
            return False
        return True

    def finish(self) -> None:
        """Records the exit, retrying until it is written, then releases the lock and answers waiting clients."""
        self.drain_output()
        self.log.finish()
        self.record["exit"] = self.main_exit
        self.record["last_lines"] = self.log.recent_lines(40)
        while True:
            saved = self.save_record()
            if saved or os.stat(".").st_nlink == 0:  # noqa: PTH116 - 0: somebody removed the directory
                break
            # The end must not be lost. Until it is written the socket goes on answering.
            for key, _ in self.selector.select(RECORD_RETRY_SECONDS):
                key.data()
            self.notify_followers()
        # After the record, which the next holder reads, and before the answers: a client may start the unit at once.
        os.close(self.lock_fd)
        self.notify_followers()
        for client in list(self.clients.values()):
            if client.waits_for_end:
                self.send(client, {"ok": True, "status": self.status()})

    def drain_output(self) -> None:
        """Drains the remaining output after all writers have ended."""
        # The shim itself has the pipe open for writing, so no end of file comes. These turns read far more than the
        # pipe holds (``start.PIPE_BYTES``).
        for _ in range(64):
            self.read_output()

    # --- the socket ---

    def status(self) -> dict[str, Any]:
        """Returns the record plus the in-memory state; ``last_lines`` is always empty."""
        return self.record | {
            "exit": self.record["exit"] or (self.main_exit if self.phase == _Phase.ENDED else None),
            "phase": self.phase,
            "stuck": self.stuck,
            "dropped_bytes": self.log.dropped_bytes,
            "dropping": self.log.dropping,
            "last_lines": [],
        }

    def accept(self) -> None:
        """Accepts a connection, and closes that connection at once if the client limit is reached."""
        try:
            link, _ = self.listener.accept()
        except OSError as error:
            if error.errno in {errno.EMFILE, errno.ENFILE}:
                time.sleep(0.05)
            return
        if len(self.clients) >= MAX_CLIENTS:
            link.close()
            return
        link.setblocking(False)
        client = ShimConnection(link)
        self.clients[link.fileno()] = client
        self.selector.register(link, selectors.EVENT_READ, lambda: self.receive(client))

    def receive(self, client: ShimConnection) -> None:
        """Reads and serves a client's requests. Drops a client that has closed or sends too much.

        A malformed request gets an error as its answer.
        """
        try:
            data = client.link.recv(MAX_REQUEST_BYTES)
        except BlockingIOError:
            return
        except OSError:
            data = b""
        client.buffer += data
        if not data or len(client.buffer) > MAX_REQUEST_BYTES:
            self.drop_client(client)
            return
        *requests, client.buffer = client.buffer.split(b"\n")
        for request in requests:
            try:
                self.handle_request(client, json.loads(request))
            except (ValueError, KeyError, TypeError, AttributeError, OverflowError) as error:
                self.send(client, {"ok": False, "error": f"bad request: {error!r}"})

    def handle_request(self, client: ShimConnection, request: dict[str, Any]) -> None:
        """Stops or signals the unit, subscribes the client, or sends the status or recent lines, as requested.

        A ``stop`` is answered only once the unit has ended or is stuck. An unknown verb gets an error answer; a missing
        or invalid field raises.
        """
        verb = request["do"]
        if verb == "status":
            self.send(client, {"ok": True, "status": self.status()})
        elif verb == "stop":
            signum = signal.Signals(request["signal"])
            timeout_seconds = float(request["timeout_seconds"])
            if not 0.0 <= timeout_seconds <= MAX_STOP_SECONDS:  # also NaN, which is never over
                raise ValueError("timeout_seconds is out of range")
            self.mark_end_requested()
            if self.phase == _Phase.ENDED:
                self.send(client, {"ok": True, "status": self.status()})
                return
            client.waits_for_end = True
            self.begin_stop(signum, timeout_seconds)
        elif verb == "kill":
            self.signal_all(signal.Signals(request["signal"]))
            self.send(client, {"ok": True, "status": self.status()})
        elif verb == "follow":
            client.follows = True
            self.send(client, {"ok": True, "status": self.status()})
        elif verb == "recent":
            lines = self.log.recent_lines(min(int(request["lines"]), 1000))
            self.send(client, {"ok": True, "lines": lines, "dropping": self.log.dropping})
        else:
            self.send(client, {"ok": False, "error": f"unknown request {verb!r}"})

    def signal_all(self, signum: signal.Signals) -> None:
        """Signals every process of the unit, for the request ``kill``. SIGKILL is repeated until none is left.

        A terminating signal marks the exit as requested.
        """
        if signum in TERMINATING_SIGNALS:
            self.mark_end_requested()
        if signum == signal.SIGKILL:
            if self.phase != _Phase.KILLING:
                self.begin_killing(time.monotonic(), grace=0.0)
            elif self.main_exit is not None:
                self.next_kill_at = 0.0  # no grace for what is left
            return
        for stat in self.scan_unit_processes():
            procfs.send_signal(stat, signum)

    def answer_stuck(self) -> None:
        """Reports to clients waiting for a stop that the processes cannot be killed."""
        for client in list(self.clients.values()):
            if client.waits_for_end:
                client.waits_for_end = False
                self.send(client, {"ok": False, "error": "stuck", "stuck": self.stuck})

    def notify_followers(self) -> None:
        """Sends the status to all subscribed clients."""
        message = {"ok": True, "status": self.status()}
        for client in list(self.clients.values()):
            if client.follows:
                self.send(client, message)

    def send(self, client: ShimConnection, message: dict[str, Any]) -> None:
        """Sends one JSON line. Messages are small, so a client that does not read is dropped, not waited for."""
        data = json.dumps(message).encode() + b"\n"
        try:
            sent = client.link.send(data)
        except OSError:
            sent = 0
        if sent < len(data):
            self.drop_client(client)

    def drop_client(self, client: ShimConnection) -> None:
        """Unregisters and closes the connection. A second call does nothing, since a closed socket's number is -1."""
        registered = self.clients.pop(client.link.fileno(), None)
        if registered is not None:
            self.selector.unregister(client.link)
            client.link.close()


def drain_wakeup_pipe(fd: int) -> None:
    """Empties the pipe that signals wake the loop through."""
    try:
        while os.read(fd, 4096):
            pass
    except BlockingIOError:
        pass


def main() -> NoReturn:
    """Runs the shim for the record in the working directory, and exits when the unit has ended.

    Raises ``SystemExit`` if there is no valid record.

    ``argv`` is the import root (used by the boot line), the unit's id and the options as JSON.
    """
    options = json.loads(sys.argv[3])
    for name in ("lock", "listener", "fifo"):
        os.set_inheritable(options[name], False)
    try:
        with open("/proc/self/comm", "w", encoding="ascii") as file:  # noqa: PTH123
            file.write(SHIM_NAME)  # ``processes.unit_processes`` recognises a shim by this name
    except OSError:
        pass
    record = shim_record.read_record(".")
    if record is None:
        raise SystemExit("the record of the unit is gone")
    Shim(record, options).run()
    os._exit(0)  # nothing is buffered, and Python's clean-up would compete with a switchover
