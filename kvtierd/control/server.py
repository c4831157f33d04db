"""The control service: gRPC on a unix socket, mode 0660, with the standard health service beside it."""

import asyncio
import contextlib
import grp
import os
import shutil
import socket
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import Any, NoReturn

import grpc
from grpc_health.v1 import _async as health_async
from grpc_health.v1 import health_pb2, health_pb2_grpc

from kvtierd.base.accounts import OPERATORS_GROUP
from kvtierd.control.callers import is_operator, read_caller
from kvtierd.control.handlers import SERVICE, Context, Handler, abort, grpc_service
from kvtierd.control.proxy import ControlProxy
from kvtierd.control.wire import CHANNEL_OPTIONS, MAX_SOCKET_PATH_BYTES
from kvtierd.errors import KvtierError, StateError

AdmitOperator = Callable[[int], Awaitable[None]]


class _RefusingHandler(grpc.GenericRpcHandler):  # type: ignore[type-arg]  # generic for mypy only
    """Refuses every RPC, whatever its name. Processes of units are connected to this handler."""

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> Any:
        return grpc.unary_unary_rpc_method_handler(self._refuse)

    async def _refuse(self, request: bytes, context: Context) -> NoReturn:
        """Aborts the call with PERMISSION_DENIED."""
        error = KvtierError(
            "kvtierd takes no commands from a process of one of its units",
            why="whoever may use the control socket can stop everything and read the environment of every unit",
            hint="call kvtierctl from outside of the unit and its container",
            code="control.refused",
        )
        await abort(context, error, grpc.StatusCode.PERMISSION_DENIED)


class ControlServer:
    """Serves ``handlers`` at ``path`` until closed, but not the processes of its units.

    ``admit_operator`` is awaited with each operator's uid before the first call.
    """

    def __init__(
        self, handlers: Mapping[str, Handler], path: Path, admit_operator: AdmitOperator | None = None
    ) -> None:
        self._admit_operator = admit_operator
        self._path = path
        self._proxy = ControlProxy(self._choose_server_socket)
        # Socket paths have a length limit, so those of the gRPC servers are no longer than the public one.
        self._private_dir = path.with_suffix("")
        self._health = health_async.HealthServicer()
        served = grpc.aio.server(
            handlers=(grpc_service(handlers),), options=CHANNEL_OPTIONS, maximum_concurrent_rpcs=64
        )
        health_pb2_grpc.add_HealthServicer_to_server(self._health, served)
        refused = grpc.aio.server(handlers=(_RefusingHandler(),), options=CHANNEL_OPTIONS)
        self._servers = {self._private_dir / "all": served, self._private_dir / "none": refused}

    async def start(self) -> None:
        """Creates the sockets, in place of a stale socket if there is one, and starts serving.

        Raises:
            StateError: the path is too long for a socket, or cannot be used.
        """
        if len(os.fsencode(self._path)) > MAX_SOCKET_PATH_BYTES:
            raise StateError(
                f"the control socket's path is longer than {MAX_SOCKET_PATH_BYTES} bytes: {self._path}",
                hint="choose a shorter [paths] runtime",
                code="state.path-too-long",
            )
        self._remove_stale_socket()
        listener = socket.socket(socket.AF_UNIX)
        umask = os.umask(0o117)  # it holds for the whole process, so nothing is awaited until it is restored
        try:
            listener.bind(str(self._path))
            self._private_dir.mkdir(exist_ok=True)
            self._private_dir.chmod(0o700)  # a mode given to mkdir would lose its search bit to the umask
            for path, server in self._servers.items():
                server.add_insecure_port(f"unix:{path}")
        except (OSError, RuntimeError) as error:
            raise StateError(f"the control socket {self._path} cannot be made", why=str(error)) from error
        finally:
            os.umask(umask)
        for server in self._servers.values():
            await server.start()
        with contextlib.suppress(KeyError, PermissionError):
            os.chown(self._path, -1, grp.getgrnam(OPERATORS_GROUP).gr_gid)
        for service in ("", SERVICE.full_name):
            await self._health.set(service, health_pb2.HealthCheckResponse.SERVING)
        await self._proxy.start(listener)  # last: it passes callers on to the servers at once

    async def close(self, grace_seconds: float = 1.0) -> None:
        """Ends streams, stops listening, and removes the sockets."""
        with contextlib.suppress(OSError):
            self._path.unlink()
        await self._health.enter_graceful_shutdown()
        await asyncio.gather(*(server.stop(grace_seconds) for server in self._servers.values()))
        await self._proxy.close()  # after the servers, whose last replies pass through it
        shutil.rmtree(self._private_dir, ignore_errors=True)

    async def _choose_server_socket(self, link: socket.socket) -> Path:
        """Returns the socket of the real server for an operator, and of the refusing server for anybody else."""
        _, uid = read_caller(link)
        if not await is_operator(link, self._path.parent):
            return self._private_dir / "none"
        if self._admit_operator is not None:
            await self._admit_operator(uid)
        return self._private_dir / "all"

    def _remove_stale_socket(self) -> None:
        """Removes the socket that a killed daemon left behind. Raises ``StateError`` if a process answers there.

        The directory lock prevents races.
        """
        if not self._path.is_socket():
            return
        with socket.socket(socket.AF_UNIX) as probe:
            probe.settimeout(0.5)
            try:
                probe.connect(str(self._path))
            except OSError:
                self._path.unlink(missing_ok=True)
                return
        raise StateError(
            f"another process answers on {self._path}",
            hint="stop the other kvtierd",
            code="state.socket-in-use",
        )
