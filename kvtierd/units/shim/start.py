"""Starts a shim: run by the backend as a short-lived process, with one JSON request on stdin and one JSON answer on stdout.

Request: ``{directory, root, log, log_max_bytes, log_keep, adopt}`` and, unless ``adopt``, what to start:
``{unit_id, instance, spec_digest, argv, env, cwd, user, cpus, nice, note, guard_file, watch, secret_files,
stop_signal, stop_timeout_seconds}``.
Answer: ``{"ok": true, "record": {...}}`` or ``{"ok": false, "code", "message", "hint"}``.

Steps: take the unit's lock, leave the caller (fork, own session, fork), become the subreaper, start the unit's main
process, write the record, answer, and exec the shim's main loop (``kvtierd.units.shim.keeper``). That loop needs
neither ``subprocess`` nor ``ctypes``, which saves 1.5 MB for each unit; children and subreaper survive an exec.

With ``adopt`` nothing is started: a new shim is put beside a unit whose shim was killed.
"""

import contextlib
import errno
import fcntl
import json
import os
import resource
import signal
import socket
import subprocess
import sys
import time

from kvtierd.base.accounts import find_account
from kvtierd.base.clock import boottime_seconds
from kvtierd.base.processes import read_stat
from kvtierd.base.secrets.files import read_secret
from kvtierd.errors import HostError
from kvtierd.units import procfs
from kvtierd.units.guard_file import read_deadline
from kvtierd.units.shim import record as shim_record
from kvtierd.units.shim.log import OutputLog
from kvtierd.units.subreaper import become_subreaper

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator
    from typing import Any, NoReturn

    Answer = dict[str, Any]

BOOT_MAIN_LOOP = (
    "import sys; sys.path.append(sys.argv[1]); from kvtierd.units.shim.keeper import main; main()"
)
NO_SUBREAPER = (
    "this kernel or emulator has no subreapers: a process that leaves the unit's session may outlive it"
)
TRANSIENT_ERRORS = frozenset({errno.EAGAIN, errno.ENOMEM, errno.ETXTBSY, errno.ENFILE})
PIPE_BYTES = 256 * 1024
LOCK_WAIT_SECONDS = 3.0  # a shim that has written its unit's end lets go of the lock a moment later


class StartRefused(Exception):  # noqa: N818
    """The unit cannot be started; carries the error response."""

    def __init__(self, code: str, message: str, hint: str = "") -> None:
        super().__init__(message)
        self.answer: Answer = {"ok": False, "code": code, "message": message, "hint": hint}


def main() -> None:
    """Reads the request from stdin, locks the unit, starts a detached shim, and writes the answer to stdout."""
    request = json.loads(sys.stdin.buffer.read())
    try:
        # The shim inherits the lock and holds it until ``Shim.finish``.
        lock = lock_unit(request)
        answer = run_detached(request, lock)
    except StartRefused as refused:
        answer = refused.answer
    except OSError as error:
        answer = StartRefused(
            "unit.runtime-dir",
            f"the unit's directory {request['directory']} cannot be used: {error.strerror}",
            "Check that it exists, is writable for the daemon and has free space.",
        ).answer
    sys.stdout.write(json.dumps(answer))
    sys.stdout.flush()


def lock_unit(request: dict[str, Any]) -> int:
    """Takes the unit's lock and returns its descriptor.

    Raises ``StartRefused`` if the unit has a shim or already runs; for an adoption, if it has a shim or does not run.
    """
    directory = request["directory"]
    deadline = time.monotonic() + LOCK_WAIT_SECONDS
    while True:
        try:
            os.makedirs(directory, mode=0o700, exist_ok=True)  # noqa: PTH103
            lock = shim_record.try_lock(directory)
        except FileNotFoundError:  # removed by forget() between the two lines
            lock = -1
        record = shim_record.read_record(directory)
        if lock >= 0:
            break
        is_supervised = record is not None and record["exit"] is None
        if is_supervised or time.monotonic() > deadline:
            unit = os.path.basename(directory)  # noqa: PTH119
            raise StartRefused("unit.exists", f"{unit} is already supervised by a shim")
        time.sleep(0.01)
    runs = record is not None and record["exit"] is None and is_running(record)
    if runs and not request["adopt"]:
        assert record is not None
        raise StartRefused(
            "unit.exists", f"{record['unit_id']} already runs as process {record['pid']}, without a shim"
        )
    if request["adopt"] and not runs:
        raise StartRefused("unit.ended", f"{os.path.basename(directory)} does not run")  # noqa: PTH119
    return lock


def is_running(record: dict[str, Any]) -> bool:
    """Returns whether the recorded main process is alive: same boot, same pid, same start time."""
    if record["boot_id"] != procfs.boot_id():
        return False
    return procfs.find_process(record["pid"], record["start_ticks"]) is not None


def run_detached(request: dict[str, Any], lock: int) -> Answer:
    """Forks a detached shim, which starts or adopts the unit, and returns the shim's answer.

    Raises ``StartRefused`` if the shim dies without an answer.
    """
    read_end, write_end = os.pipe()
    child = os.fork()
    if child:
        os.close(write_end)  # or the read below would never see the end of the pipe
        os.waitpid(child, 0)
        with os.fdopen(read_end, "rb") as pipe:
            text = pipe.read()  # ends when the shim has answered or died
        if not text:
            raise shim_died_error(request["directory"])
        answer: Answer = json.loads(text)
        return answer
    try:
        os.setsid()
        grandchild = os.fork()
        if grandchild == 0:
            os.close(read_end)
            become_shim(request, lock, write_end)
    except BaseException:  # noqa: BLE001 - os._exit would end the process without a word
        sys.excepthook(*sys.exc_info())
        sys.stderr.flush()
    finally:
        # A forked process must never return into ``main``, which would answer a second time.
        os._exit(1)


def shim_died_error(directory: str) -> StartRefused:
    """Returns the error for a shim that gave no answer, with the last line of the shim's stderr."""
    path = f"{directory}/{shim_record.ERRORS}"
    why = "it was killed, or could not write its error output"
    with contextlib.suppress(OSError, IndexError), open(path, errors="replace", encoding="utf-8") as file:  # noqa: PTH123
        why = file.readlines()[-1].strip()[:300]
    return StartRefused("unit.shim-died", f"the shim died before it could answer: {why}", f"See {path}.")


def become_shim(request: dict[str, Any], lock: int, answer_fd: int) -> NoReturn:
    """Starts or adopts the unit, writes the answer to ``answer_fd``, and executes the main loop; exits on failure."""
    os.umask(0o077)
    # The files below have relative names, which keeps the socket's address short.
    os.chdir(request["directory"])
    detach_streams()
    reset_signals_and_limits()
    if not request["adopt"]:
        # Before the unit starts, so that even its first orphan becomes a child of this process.
        is_subreaper = become_subreaper()
        if not is_subreaper:
            request["note"] = "; ".join(filter(None, (request["note"], NO_SUBREAPER)))
    try:
        listener = open_control_socket()
        fifo = open_fifo(keep_existing=request["adopt"])
        record = adopt_unit() if request["adopt"] else start_unit(request, fifo)
        answer: Answer = {"ok": True, "record": record}
    except StartRefused as refused:
        answer = refused.answer
    except OSError as error:
        message = f"no shim can be set up in {request['directory']}: {error.strerror or error}"
        answer = StartRefused(
            "unit.runtime-dir", message, "Check the directory's free space and permissions."
        ).answer
    os.write(answer_fd, json.dumps(answer).encode())
    os.close(answer_fd)
    if not answer["ok"]:
        os._exit(0)
    # The three descriptors pass through the exec to the main loop, which owns them from then on.
    options = {"lock": lock, "listener": listener, "fifo": fifo, "parent": not request["adopt"]}
    options |= {name: request[name] for name in ("log", "log_max_bytes", "log_keep")}
    for fd in (lock, listener, fifo):
        os.set_inheritable(fd, True)
    argv = [sys.executable, "-I", "-S", "-c", BOOT_MAIN_LOOP]
    # ``BOOT_MAIN_LOOP`` and ``keeper.main`` read these by position.
    argv += [request["root"], record["unit_id"], json.dumps(options)]
    os.execv(sys.executable, argv)  # noqa: S606


def detach_streams() -> None:
    """Redirects stdin and stdout to /dev/null, and stderr to an emptied ``shim.err``."""
    null = os.open(os.devnull, os.O_RDWR)
    errors = os.open(
        shim_record.ERRORS, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_APPEND | os.O_NOFOLLOW, 0o600
    )
    for fd, target in ((null, 0), (null, 1), (errors, 2)):
        os.dup2(fd, target)
    os.close(null)
    os.close(errors)


def reset_signals_and_limits() -> None:
    """Resets inherited signal settings, lifts the locked-memory limit, and drops the daemon's OOM protection."""
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    for signum in signal.valid_signals():
        if signal.getsignal(signum) is signal.SIG_IGN and signum not in {signal.SIGPIPE, signal.SIGXFSZ}:
            signal.signal(signum, signal.SIG_DFL)  # Popen restores the two that Python itself ignores
    unlimited = (resource.RLIM_INFINITY, resource.RLIM_INFINITY)
    hard = resource.getrlimit(resource.RLIMIT_MEMLOCK)[1]
    for limit in (unlimited, (hard, hard)):
        with contextlib.suppress(ValueError, OSError):
            resource.setrlimit(resource.RLIMIT_MEMLOCK, limit)
            break
    with contextlib.suppress(OSError), open("/proc/self/oom_score_adj", "r+", encoding="ascii") as file:  # noqa: PTH123
        if int(file.read()) < 0:  # the daemon's own protection
            file.write("0")


def open_control_socket() -> int:
    """Returns the descriptor of a new listening socket that only this user can reach.

    Clients may connect from now on; the main loop will answer.
    """
    remove_if_exists(shim_record.SOCKET)
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    listener.bind(shim_record.SOCKET)
    os.chmod(shim_record.SOCKET, 0o600)  # noqa: PTH101
    listener.listen(16)
    return listener.detach()


def open_fifo(*, keep_existing: bool) -> int:
    """Creates and opens the pipe for the unit's output, replacing an old pipe unless ``keep_existing``.

    A named pipe that the unit itself holds open for reading and writing: when the shim is killed the unit gets no
    SIGPIPE, and the next shim can go on reading.
    """
    if not keep_existing:
        remove_if_exists(shim_record.FIFO)
    with contextlib.suppress(FileExistsError):
        os.mkfifo(shim_record.FIFO, 0o600)
    fd = os.open(shim_record.FIFO, os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC | os.O_NOFOLLOW)
    with contextlib.suppress(OSError):  # an unprivileged user may be over the limit for pipes
        fcntl.fcntl(fd, fcntl.F_SETPIPE_SZ, PIPE_BYTES)
    return fd


def adopt_unit() -> Answer:
    """Rewrites and returns the record of a unit whose shim was killed, with this process as the shim.

    Replaces the record's note. Raises ``StartRefused`` if there is no record.
    """
    record = shim_record.read_record(".")
    if record is None:
        raise StartRefused("unit.ended", "its record is gone")
    record["note"] = "its shim was killed; a new one watches it, but will not learn its exit status"
    record |= shim_process_fields()
    shim_record.write_record(".", record)
    return record


# Popen's finaliser collects a child that has ended already, and with it the exit status that the shim wants.
_STARTED: list[subprocess.Popen[bytes]] = []


def start_unit(request: dict[str, Any], fifo: int) -> Answer:
    """Starts the main process, and writes and returns the record. A failed start leaves no new process or record.

    Raises ``StartRefused`` if a required lease is missing, a secret is unreadable, or the command cannot run.
    """
    log = OutputLog(request["log"], request["log_max_bytes"], request["log_keep"])
    log_inode, log_offset = log.position()
    log.finish()
    refuse_without_lease(request["guard_file"])
    check_secrets_readable(request["secret_files"])  # what the shim cannot hide must not be written
    names = (
        *("unit_id", "instance", "spec_digest", "watch", "secret_files", "guard_file"),
        *("stop_signal", "stop_timeout_seconds"),
    )
    record = {name: request[name] for name in names} | shim_process_fields()
    record |= {"boot_id": procfs.boot_id(), "pid": 0, "start_ticks": 0}
    record |= {"log_inode": log_inode, "log_offset": log_offset, "started_unix_seconds": time.time()}
    record |= {"seen": [], "note": request["note"], "exit": None, "last_lines": []}
    shim_record.write_record(".", record)  # a disk that takes no record is found out before the start
    process = None
    try:
        process = start_main_process(request, fifo)
        _STARTED.append(process)
        record["pid"] = process.pid
        record["start_ticks"] = read_start_ticks(process.pid)
        shim_record.write_record(".", record)
    except BaseException:
        if process is not None:
            process.kill()
        remove_if_exists(shim_record.RECORD)
        raise
    return record


def refuse_without_lease(guard_file: str) -> None:
    """Raises ``StartRefused`` if a guarded unit's lease is missing or expired."""
    if not guard_file:
        return
    deadline = read_deadline(guard_file)
    if not deadline:
        raise StartRefused("unit.start", "there is no lease: not started")
    if deadline <= boottime_seconds():
        raise StartRefused("unit.start", "there is no lease: not started (it has ended)")


def check_secrets_readable(paths: list[str]) -> None:
    """Raises ``StartRefused`` if one of the unit's secrets cannot be read."""
    for path in paths:
        try:
            read_secret(path)
        except (OSError, ValueError) as error:
            why = error.strerror if isinstance(error, OSError) else error
            raise StartRefused(
                "unit.secret",
                f"the secret in {path} cannot be read, so it could not be kept out of the unit's log: {why}",
                "kvtierctl reload writes the file again.",
            ) from error


def start_main_process(request: dict[str, Any], fifo: int) -> subprocess.Popen[bytes]:
    """Starts the unit's command in a new session, with exactly the given environment and output to the pipe.

    Raises ``StartRefused``: ``unit.start`` for a transient error, else ``unit.exec``.
    """
    # ``ShimBackend.start`` has refused an empty command.
    argv = request["argv"]
    cwd = request["cwd"]
    user = request["user"]
    output = os.open(f"/proc/self/fd/{fifo}", os.O_RDWR | os.O_CLOEXEC)  # blocking, unlike the shim's own end
    try:
        identity = user_arguments(user)
        if "user" in identity:
            os.fchown(output, identity["user"], -1)  # the unit may open /dev/stderr by name
        with inherited_scheduling(request["cpus"], request["nice"]):
            return subprocess.Popen(
                argv,
                env=request["env"],
                cwd=cwd,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
                umask=0o022,
                **identity,
            )
    except (OSError, ValueError, subprocess.SubprocessError) as error:
        who = f" as {user}" if user else ""
        message = f"cannot execute {argv[0]!r}{who} in {cwd}: {error}"
        if isinstance(error, OSError) and error.errno in TRANSIENT_ERRORS:
            raise StartRefused("unit.start", message) from error
        hint = "Check that the program and the directory exist and that the user may use them."
        raise StartRefused("unit.exec", message, hint) from error
    finally:
        os.close(output)


@contextlib.contextmanager
def inherited_scheduling(cpus: list[int], nice: int) -> Iterator[None]:
    """Temporarily sets CPU affinity and priority, so that a child inherits them from its start.

    Empty ``cpus`` and a ``nice`` of 0 change nothing. Without root, a lowered priority stays. Raises ``StartRefused``
    if the kernel refuses a value.
    """
    own_cpus = os.sched_getaffinity(0)
    own_nice = os.getpriority(os.PRIO_PROCESS, 0)
    try:
        if cpus:
            os.sched_setaffinity(0, cpus)
        if nice:
            os.setpriority(os.PRIO_PROCESS, 0, nice)
    except OSError as error:
        raise StartRefused(
            "unit.exec",
            f"the unit cannot be given its CPUs and priority: {error.strerror}",
            "Check cpus and nice; a priority above the normal one needs root.",
        ) from error
    try:
        yield
    finally:
        os.sched_setaffinity(0, own_cpus)
        with contextlib.suppress(OSError):  # without root there is no way back up; the shim needs little
            os.setpriority(os.PRIO_PROCESS, 0, own_nice)


def user_arguments(user: str | None) -> dict[str, Any]:
    """Returns Popen's user, group and extra_groups for a user name or number; empty for ``None`` or the current user.

    Raises ``StartRefused`` for an unknown user.
    """
    if user is None:
        return {}
    try:
        account = find_account(user)
    except HostError as error:
        raise StartRefused("unit.exec", error.message, error.hint) from None
    return {} if account.owner[0] == os.geteuid() else account.popen_arguments


def shim_process_fields() -> dict[str, int]:
    """Returns the record's fields for the pid and start time of this process; both survive an exec."""
    return {"shim_pid": os.getpid(), "shim_start_ticks": read_start_ticks(os.getpid())}


def read_start_ticks(pid: int) -> int:
    """Returns the start time of this process or an unreaped child. Raises ``OSError`` for a missing process."""
    stat = read_stat(pid)
    if stat is None:
        raise OSError(errno.ESRCH, f"/proc/{pid}/stat cannot be read")
    return stat.start_ticks


def remove_if_exists(name: str) -> None:
    """Removes a file of the unit's directory if it is there."""
    with contextlib.suppress(FileNotFoundError):
        os.unlink(name)  # noqa: PTH108
