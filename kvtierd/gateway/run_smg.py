"""Launches the gateway or the door, and replaces it without closing its ports. Usage: ``run_smg.py CONFIG``.

The main process owns the listening sockets, and runs ``kvtierd.gateway.relay`` or ``.door`` in a child. On a request from
``kvtierd.units.in_place`` it starts a second child and, once that accepts connections, lets the first finish its requests.

After an upgrade the running main process starts this file as its child, so the file's name, the child's arguments and
the use of its channel must stay.
"""

import contextlib
import errno
import functools
import gc
import json
import os
import resource
import selectors
import signal
import socket
import struct
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, NoReturn

from kvtierd.gateway.relay.config import StartError, read_config

START_SECONDS = 25.0
MAX_OLD_SERVERS = 4  # replaced ones that still take requests on their open connections
MAX_MESSAGE_BYTES = 65536
GC_OBJECTS = 20_000
PROCESS_NAME = "kvtier-gateway"  # by which ``kvtierd.daemon.unit_releases`` knows this launcher
# ``kvtierd.units.in_place`` expects this word, and the name of the launcher's control socket.
OK = "ok"


def _log_error(text: object) -> None:
    sys.stderr.write(f"ERROR: {text}\n")


# --- the main process ---


def _read_addresses(config_path: str) -> list[tuple[str, int]]:
    """Returns the (host, port) for callers, and that for metrics or the door's probe.

    The listeners and a child's descriptors keep this order.
    """
    config = read_config(config_path)
    if door := config.get("door"):
        return [(door["host"], door["port"]), ("127.0.0.1", door["probe_port"])]
    options = config["options"]
    return [(options["host"], options["port"]), (options["prometheus_host"], options["prometheus_port"])]


def _listen(host: str, port: int) -> socket.socket:
    """Returns a non-blocking listening socket. Raises ``StartError`` if the address cannot be bound."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        listener = socket.create_server(
            (host, port), family=family, backlog=4096, dualstack_ipv6=host == "::"
        )
    except OSError as error:
        # A taken port needs no advice here: the daemon names its holder and the remedy.
        advice = "" if error.errno == errno.EADDRINUSE else "; check the addresses and ports of [gateway]"
        raise StartError(f"cannot listen on port {port} of {host}: {error.strerror}{advice}", 1) from None
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    listener.setblocking(False)
    return listener


def _wait_readable(sockets: list[socket.socket], timeout_seconds: float | None) -> list[object]:
    """Waits until any socket is readable, and returns the readable sockets; empty after the timeout."""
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


class Launcher:
    """The main process. A child reports on its channel how its start went, and drains when the channel is closed."""

    def __init__(self, argv: list[str]) -> None:
        self._addresses = _read_addresses(argv[-1])
        Path("/proc/self/comm").write_text(PROCESS_NAME)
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
                    reason = self._channel.recv(MAX_MESSAGE_BYTES).decode(errors="replace")
                    status = self._child.wait()
                    _log_error(reason or f"the server ended with status {status}")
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
            raise StartError(f"{argv[0]} cannot be run: {error.strerror}") from None
        answer = f"the gateway did not start within {START_SECONDS:g} s"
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
        raise StartError(answer or "the gateway ended during its start", max(child.wait(), 1))


# --- a child ---


def _run_server(config_path: str, channel: socket.socket, fds: list[int]) -> None:
    """Runs the relay or the door on the listening sockets ``fds``, and exits. Raises ``StartError``."""
    import uvloop  # not for the main process, which stays small

    make_server: Callable[[], Any]
    if door := read_config(config_path).get("door"):
        from kvtierd.gateway.door.server import Door

        make_server = functools.partial(Door, door)
    else:
        from kvtierd.gateway.relay.server import Relay

        make_server = functools.partial(Relay, config_path)

    async def run() -> None:
        await make_server().run(channel, *(socket.socket(fileno=fd) for fd in fds))

    # With many streams, the collector would walk their objects and all modules several times a second.
    gc.freeze()
    gc.set_threshold(GC_OBJECTS)
    uvloop.new_event_loop().run_until_complete(run())
    os._exit(0)  # nothing is left to save


def main() -> None:
    """Runs the launcher, or the relay in a child of it.

    A child also gets the descriptors of its channel and of the listening sockets as arguments.
    """
    config_path = sys.argv[1]
    fds = [int(word) for word in sys.argv[2:]]
    channel = socket.socket(fileno=fds[0]) if fds else None
    try:
        if channel is not None:
            _run_server(config_path, channel, fds[1:])
            return
        _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)  # a request takes up to three descriptors
        with contextlib.suppress(ValueError, OSError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
        Launcher([sys.executable, "-I", "-u", *sys.argv]).run()
    except StartError as error:
        if channel is None:
            _log_error(error)
        else:
            with contextlib.suppress(OSError):  # the main process has retired this child
                channel.send(str(error).encode())
        os._exit(error.status)


if __name__ == "__main__":
    main()
