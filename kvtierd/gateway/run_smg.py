"""Runs SMG with keys read from files, and replaces it without closing its ports. Usage: ``run_smg.py CONFIG``.

The main process owns the listening sockets and runs SMG in a child. On a request from ``kvtierd.units.in_place`` it
starts a second child and, once that accepts connections, lets the first finish its requests. It also runs the servers of
``kvtierd.gateway.placeholders``, so that their ports are held for as long as SMG may send prompts there.

SMG neither inherits a socket nor sets SO_REUSEPORT, and it listens before it knows its workers. So a child starts it on
temporary loopback ports, waits for the workers, and then swaps the shared sockets in.

This runs in the gateway's interpreter, which need not have kvtierd. After an upgrade the running main process starts this
file as its child, so the child's arguments and the use of its channel must stay compatible.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import importlib.util
import json
import os
import re
import resource
import selectors
import signal
import socket
import stat
import struct
import subprocess
import sys
import threading
import time
from pathlib import Path
from typing import Any, NoReturn

EXIT_CONFIG = 78  # a restart cannot help
START_SECONDS = 25.0
ALL_WORKERS_SECONDS = 2.0  # a start waits this long for all listed workers,
ANY_WORKER_SECONDS = 5.0  # and this long for the first
KEEP_ALIVE_SECONDS = 600.0  # how long a replaced server takes requests on its open connections
MAX_OLD_SERVERS = 4  # that do so
MAX_MESSAGE_BYTES = 65536
LOOPBACK = "127.0.0.1"
# ``kvtierd.units.in_place`` expects this word, and the names of the launcher's control sockets.
OK = "ok"
_EPOLL_CTL_ADD = 1
_EPOLL_CTL_DEL = 2


class StartError(Exception):
    """SMG did not start; ``status`` is the exit status to report."""

    def __init__(self, message: str, status: int = EXIT_CONFIG) -> None:
        super().__init__(message)
        self.status = status


def _log_error(text: object) -> None:
    sys.stderr.write(f"ERROR: {text}\n")


def _read_config(path: str) -> Any:
    """Returns the file's parsed JSON, unvalidated. Raises ``StartError`` if the file is unreadable or no JSON."""
    try:
        return json.loads(Path(path).read_bytes())
    except (OSError, ValueError) as error:
        raise StartError(f"{path} cannot be read ({error}); kvtierctl reload writes it again") from None


# --- the main process ---


def _read_addresses(config_path: str) -> list[tuple[str, int]]:
    """Returns the (host, port) for clients and that for metrics.

    The listeners and a child's descriptors keep this order.
    """
    options = _read_config(config_path)["options"]
    return [(options["host"], options["port"]), (options["prometheus_host"], options["prometheus_port"])]


def _listen(host: str, port: int) -> socket.socket:
    """Returns a non-blocking listening socket. Raises ``StartError`` if the address cannot be bound."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        listener = socket.create_server(
            (host, port), family=family, backlog=4096, dualstack_ipv6=host == "::"
        )
    except OSError as error:
        raise StartError(f"cannot listen: {error.strerror}; check [gateway] host and port", 1) from None
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    listener.setblocking(False)
    return listener


def _wait_readable(sockets: list[socket.socket], timeout_seconds: float | None) -> list[object]:
    """Waits until any socket is readable, and returns the readable sockets; empty after the timeout.

    Unlike ``select``, this takes descriptors above 1023, which connections to the placeholders can lead to.
    """
    with selectors.PollSelector() as selector:
        for sock in sockets:
            selector.register(sock, selectors.EVENT_READ)
        return [key.fileobj for key, _ in selector.select(timeout_seconds)]


def _open_control_socket(purpose: str) -> socket.socket:
    """Listens on the abstract Unix socket ``kvtierd-PURPOSE-PID``, with a random suffix if that name is taken."""
    control = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    name = f"\0kvtierd-{purpose}-{os.getpid()}"
    try:
        control.bind(name)
    except OSError:  # any user can take a name that can be foreseen
        control.bind(f"{name}-{os.urandom(16).hex()}")
    control.listen()
    return control


def _read_request(peer: socket.socket) -> Any:
    """Returns the peer's parsed request.

    Raises ``OSError`` or ``ValueError`` unless it is JSON from root or this user.
    """
    # An abstract socket has no permissions, so the kernel is asked who calls: pid, uid and gid, 4 bytes each.
    _, uid, _ = struct.unpack("3I", peer.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
    if uid not in {0, os.geteuid()}:
        raise PermissionError
    peer.settimeout(2)
    return json.loads(peer.recv(MAX_MESSAGE_BYTES))


def _load_sibling(name: str) -> Any:
    """Imports and returns a module from this file's directory, which is not on ``sys.path``."""
    spec = importlib.util.spec_from_file_location(name, Path(__file__).with_name(f"{name}.py"))
    assert spec is not None  # it is a source file
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


async def _serve_placeholders(control: socket.socket, servers: Any) -> NoReturn:
    """Answers each list of served names with the ports of their placeholders.

    It has a thread of its own, since the main thread waits while a child starts, and the child waits for its workers.
    """
    # A signal that this thread took would not interrupt the main thread's wait.
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM, signal.SIGINT})
    control.setblocking(False)
    while True:
        with contextlib.suppress(OSError, ValueError, TypeError):
            peer, _ = await asyncio.get_running_loop().sock_accept(control)
            with peer:
                ports = await servers.open(_read_request(peer))
                peer.send(json.dumps(ports).encode())
        await asyncio.sleep(0)  # nothing above waits while callers are queued


class Launcher:
    """The main process. A child reports on its channel how its start went, and drains when the channel is closed."""

    def __init__(self, argv: list[str]) -> None:
        self._addresses = _read_addresses(argv[-1])
        servers = _load_sibling("placeholder_servers").PlaceholderServers()
        # Before the gateway can answer, so that a gateway that is ready can have its placeholders.
        placeholders = _serve_placeholders(_open_control_socket("placeholders"), servers)
        threading.Thread(target=asyncio.run, args=(placeholders,), daemon=True).start()
        self._listeners = [_listen(*address) for address in self._addresses]
        self._control = _open_control_socket("restart")
        self._draining: list[subprocess.Popen[bytes]] = []
        self._child, self._channel = self._start_child(argv)

    def run(self) -> NoReturn:
        """Serves restart requests until SIGTERM or the end of the current child, which exits with status 1.

        In both cases, closes the ports and terminates all children.
        """
        try:
            while True:
                readable = _wait_readable([self._channel, self._control], 1 if self._draining else None)
                self._draining = [child for child in self._draining if child.poll() is None]
                # The child has already reported its start, so its channel becomes readable only when it fails or ends.
                if self._channel in readable:
                    _log_error(f"SMG ended with status {self._child.wait()}")
                    sys.exit(1)
                if readable:
                    with contextlib.suppress(OSError, ValueError), self._control.accept()[0] as peer:
                        self._handle_restart_request(peer)
        finally:
            # Asked first, since the steps below end a healthy child too.
            crashed = self._child.poll() is not None
            for sock in (*self._listeners, self._control, self._channel):
                sock.close()
            children = (self._child, *self._draining)
            for child in children:
                child.terminate()
            if not crashed:
                for child in children:
                    child.wait()  # bounded by the unit's stop timeout

    def _handle_restart_request(self, peer: socket.socket) -> None:
        """Starts a new child with the requested command, lets the old child drain, and answers "ok" or the error.

        If the addresses have changed, nothing is started and no answer is sent.
        """
        argv = _read_request(peer)
        try:
            if _read_addresses(argv[-1]) != self._addresses:
                return  # no answer: kvtierd stops and starts the unit
            started = self._start_child(argv)
        except StartError as error:
            peer.send(str(error).encode())
            return
        # This makes the old child drain, so it comes only after the new one accepts connections.
        self._channel.close()
        self._draining.append(self._child)
        if len(self._draining) > MAX_OLD_SERVERS:
            # Still older ones were terminated by earlier restarts. Its streams still finish.
            self._draining[-MAX_OLD_SERVERS - 1].terminate()
        self._child, self._channel = started
        peer.send(OK.encode())

    def _start_child(self, argv: list[str]) -> tuple[subprocess.Popen[bytes], socket.socket]:
        """Starts a child and waits until it accepts connections.

        On success the caller owns the child and its channel. A ``StartError`` leaves neither behind.
        """
        channel, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        fds = [sock.fileno() for sock in (theirs, *self._listeners)]
        try:
            with theirs:
                child = subprocess.Popen([*argv, *map(str, fds)], pass_fds=fds)
        except OSError as error:
            channel.close()
            raise StartError(f"{argv[0]} cannot be run: {error.strerror}; check [gateway] python") from None
        answer = f"SMG did not start within {START_SECONDS:g} s"
        try:
            if _wait_readable([channel], START_SECONDS):
                answer = channel.recv(MAX_MESSAGE_BYTES).decode(errors="replace")
        except SystemExit:  # SIGTERM; the child serves nobody yet
            child.kill()
            child.wait()
            raise
        if answer == OK:
            return child, channel
        channel.close()
        with contextlib.suppress(subprocess.TimeoutExpired):
            child.wait(2)
        child.kill()
        raise StartError(answer or "SMG ended during its start", max(child.wait(), 1))


# --- a child ---


def _read_key_file(path: str) -> str:
    """Returns the last word of a key file, by the same rules as ``kvtierd.base.secrets.files``.

    Raises ``StartError`` if the file is unreadable, a link, open to other users, or has no valid key.
    """
    try:
        with os.fdopen(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as file:
            mode = os.fstat(file.fileno()).st_mode
            words = file.read(4096).split() if stat.S_ISREG(mode) else []
    except OSError as error:
        raise StartError(f"the gateway's user cannot read {path}: {error.strerror}") from None
    if mode & 0o077:
        raise StartError(f"other users can access {path}: set its mode to 0600")
    if not words or not re.fullmatch(rb"[\w.~+/=-]{16,}", words[-1]):
        raise StartError(f"{path} must end with a key of at least 16 letters, digits and -._~+/=")
    return words[-1].decode()


def _read_api_key(config: dict[str, Any]) -> str | None:
    """Returns the clients' API key, or ``None`` if no key file is configured."""
    return _read_key_file(config["api_key_file"]) if config["api_key_file"] else None


def _install_hint() -> str:
    """Returns the command that installs SMG."""
    try:
        from kvtierd.base.extras import install_hint
    except ImportError:
        return f"{sys.executable} -m pip install smg"
    return install_hint("gateway")


def _wait_for_workers(options: dict[str, Any], admin_key: str) -> None:
    """Blocks until SMG answers and has all listed workers ready, or for a few seconds after its first answer."""
    import http.client
    import ssl

    def fetch_ready_count() -> int:
        connection = http.client.HTTPConnection(LOOPBACK, options["port"], timeout=2)
        if options["server_cert_path"]:
            tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            tls.check_hostname = False  # the server is this process
            tls.verify_mode = ssl.CERT_NONE
            connection = http.client.HTTPSConnection(LOOPBACK, options["port"], timeout=2, context=tls)
        with contextlib.closing(connection):
            connection.request("GET", "/workers", headers={"Authorization": f"Bearer {admin_key}"})
            workers = json.load(connection.getresponse())["workers"]
        # An engine is listed once, but SMG may show each of its ranks.
        return sum(worker["status"] == "ready" and not worker.get("dp_rank") for worker in workers)

    def listed_count() -> int:
        """Returns the number of workers in the discovery file; 0 if the file cannot be read."""
        try:
            return len(json.loads(Path(options["discovery_file"]).read_bytes())["workers"])
        except (OSError, ValueError, LookupError, TypeError):
            return 0

    # When SMG first answered; both limits count from then.
    since = None
    while True:  # the main process enforces the deadline
        with contextlib.suppress(OSError):
            ready = fetch_ready_count()
            since = since or time.monotonic()
            limit_seconds = ALL_WORKERS_SECONDS if ready else ANY_WORKER_SECONDS
            if ready >= listed_count() or time.monotonic() - since > limit_seconds:
                return
        time.sleep(0.02)


def _find_listener(port: int) -> tuple[int, int, bytes] | None:
    """Returns (descriptor, epoll descriptor, ``struct epoll_event``) of this process's listener on a port, or ``None``."""
    layout = "=IQ" if os.uname().machine == "x86_64" else "@IQ"  # packed only there
    for info in Path("/proc/self/fdinfo").iterdir():
        with contextlib.suppress(OSError):  # closed meanwhile
            for fd, events, data in re.findall(r"tfd: *(\d+) events: *(\w+) data: *(\w+)", info.read_text()):
                if _is_on_port(int(fd), port, listening=True):
                    return int(fd), int(info.name), struct.pack(layout, int(events, 16), int(data, 16))
    return None


def _is_on_port(fd: int, port: int, *, listening: bool) -> bool:
    """Returns whether the descriptor is a socket on this local port that listens, or does not, as ``listening`` says."""
    with contextlib.suppress(OSError):  # no socket, or closed meanwhile
        sock = socket.socket(fileno=fd)
        try:
            listens = bool(sock.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN))
            return listens == listening and sock.getsockname()[1:2] == (port,)
        finally:
            sock.detach()  # the descriptor is only borrowed and must stay open
    return False


def _wait_for_clients_to_leave(config_path: str, port: int, api_key: str | None) -> None:
    """Blocks until no connection on the port is open, the API key has changed, or ``KEEP_ALIVE_SECONDS`` are over.

    An unusable configuration or key file also ends the wait. On SIGTERM, SMG closes keep-alive connections without
    notice, which fails a request that is being sent just then.
    """
    deadline = time.monotonic() + KEEP_ALIVE_SECONDS
    with contextlib.suppress(StartError):
        while time.monotonic() < deadline and _read_api_key(_read_config(config_path)) == api_key:
            if not any(
                _is_on_port(int(fd.name), port, listening=False) for fd in Path("/proc/self/fd").iterdir()
            ):
                return
            time.sleep(1)


def _swap_listener(listener: tuple[int, int, bytes], new_fd: int) -> None:
    """Replaces the socket behind one of SMG's listeners with that of ``new_fd``, also in epoll.

    Closes ``new_fd``. Raises ``OSError`` if epoll refuses the new socket.
    """
    fd, epoll_fd, event = listener
    epoll_ctl = ctypes.CDLL(None, use_errno=True).epoll_ctl  # select.epoll cannot set an event's data
    # epoll registers the socket behind a descriptor, so the old one is removed before ``dup2`` replaces it.
    epoll_ctl(epoll_fd, _EPOLL_CTL_DEL, fd, None)
    os.dup2(new_fd, fd)
    # The caller has given up ``new_fd``. The socket lives on as ``fd``, which SMG owns.
    os.close(new_fd)
    if epoll_ctl(epoll_fd, _EPOLL_CTL_ADD, fd, event):
        raise OSError(ctypes.get_errno(), "epoll_ctl failed")


def _share_ports(
    config_path: str, channel: socket.socket, fds: list[int], options: dict[str, Any], admin_key: str
) -> None:
    """Gives SMG the shared sockets once it has workers, and takes them away when the channel is closed.

    It runs in a thread beside SMG. When the clients have left, or on a failure, it ends this process with SIGTERM.
    """
    try:
        _, client_port = _read_addresses(config_path)[0]
        # First, since SMG registers its listener twice. With the first registration, it would never accept again.
        _wait_for_workers(options, admin_key)
        listeners = []
        for port in (options["port"], options["prometheus_port"]):
            while (listener := _find_listener(port)) is None:
                time.sleep(0.02)
            listeners.append(listener)
        for index, listener in enumerate(listeners):
            _swap_listener(listener, fds[index])
        # Only after the swap: on this answer the main process lets the old child drain.
        channel.send(OK.encode())
        channel.recv(1)  # blocks until the main process closes the channel
        for listener in listeners:
            # SMG keeps accepting, but on a port that no client knows. Its open connections are not touched.
            _swap_listener(listener, _listen(LOOPBACK, 0).detach())
        _wait_for_clients_to_leave(config_path, client_port, options["api_key"])
    finally:
        # SMG runs in the main thread and shuts down on this signal, also after a failure in this thread.
        os.kill(os.getpid(), signal.SIGTERM)


def _run_smg(config_path: str, channel: socket.socket, fds: list[int]) -> None:
    """Runs SMG until it shuts down, on temporary ports until a thread swaps in ``fds``. Raises ``StartError``."""
    try:
        from smg.router import Router
        from smg.router_args import RouterArgs
    except ImportError as error:
        raise StartError(f"SMG is not installed ({error}); to install it: {_install_hint()}") from None
    config = _read_config(config_path)
    options = config["options"]
    admin_key = _read_key_file(config["admin_key_file"])
    options["control_plane_api_keys"] = [("kvtierd", "kvtierd", admin_key, "admin")]
    options["api_key"] = _read_api_key(config)
    # Bound but not listening: that reserves the ports, and SMG can still bind them.
    with socket.socket() as api, socket.socket() as metrics:
        for name, reserved in (("port", api), ("prometheus_port", metrics)):
            reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            reserved.bind((LOOPBACK, 0))
            options[name] = reserved.getsockname()[1]
        options["host"] = LOOPBACK
        threading.Thread(
            target=_share_ports, args=(config_path, channel, fds, options, admin_key), daemon=True
        ).start()
        try:
            arguments = RouterArgs(**options)
            # SMG removes an unlisted worker by address after this time, also one that has been listed again since.
            # kvtierd drains engines itself. RouterArgs has no such field, but passes on every attribute.
            vars(arguments)["drain_settle_secs"] = 0
            Router.from_args(arguments).start()
        except TypeError as error:
            raise StartError(f"this version of SMG is not supported ({error}); use 1.13") from None
        except ValueError as error:
            raise StartError(f"SMG rejects the settings in [gateway]: {error}") from None
        except RuntimeError as error:
            raise StartError(f"SMG failed: {error}", 1) from None


def main() -> None:
    """Runs the launcher, or SMG in a child of it.

    A child also gets the descriptors of its channel and of the listening sockets as arguments.
    """
    config_path = sys.argv[1]
    fds = [int(word) for word in sys.argv[2:]]
    channel = socket.socket(fileno=fds[0]) if fds else None
    try:
        if channel is not None:
            _run_smg(config_path, channel, fds[1:])
            return
        _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)  # a request takes two descriptors
        with contextlib.suppress(ValueError, OSError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
        Launcher([sys.executable, "-I", "-u", *sys.argv]).run()
    except StartError as error:
        if channel is None:
            _log_error(error)
        else:
            channel.send(str(error).encode())
        sys.exit(error.status)


if __name__ == "__main__":
    main()
