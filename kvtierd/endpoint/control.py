"""How the daemon talks to the endpoint: newline-delimited JSON over a unix socket.

Request: ``{"id": any, "command": NAME, ...arguments}``, at most 64 KiB a line, as many as wanted on one connection,
answered in order. Answer: ``{"id": same, "ok": true, "result": {...}}`` or ``{"id": same, "ok": false, "error":
{"code", "message", "why", "hint"}}``. After a line that is too long the connection is closed.

=============  ============================================  =====================================================
command        arguments                                     result
=============  ============================================  =====================================================
status                                                       the object that ``build_status`` describes
set_target     target: {meta, config_store} ``"host:port"``  ``{"target", "epoch"}``; see below
               or {peer} or null; epoch
serve                                                        ``{"mode"}``: data requests pass
recover                                                      ``{"mode"}``: they are answered as misses
quiesce        timeout_seconds; quiet_seconds (default 0.5)  ``{"mode", "took_seconds"}`` once quiet; else the error
                                                             ``endpoint.not-quiet`` and the quiesce is undone
begin_drain    name, seconds                                 ``{}``: lookups miss, for at most so long
wait_drained                                                 ``{}`` once the loads of answered lookups have ended
end_drain      name                                          ``{}``: lookups pass again, unless another drain lasts
quarantine     on                                            ``{}``: after a drain, all requests miss until it is off
forget_keys                                                  ``{}``: no present key is replayed later; before a purge
unmount        rank                                          ``{"unmounted"}``: drops a segment whose provider is gone
admit          who: ``"survivors"`` or ``"all"``             ``{"admission", "waiting"}``
cut                                                          ``{"cut"}``: how many links were told to reconnect
drop_peer      name                                          ``{"dropped"}``: how many links of that node were ended
reload                                                       ``{"peers"}``: their names, read from the file again
=============  ============================================  =====================================================

A switchover adds ``start_relays``, ``preconnect`` (peer), ``delay_replication``, ``hold`` (seconds, meta_pid),
``wait_gone``, ``wait_registered`` and ``release`` (serve), which ``CallHold`` describes, and gives ``quiesce`` a
shorter ``settled_seconds``. ``open_access_log`` passes a descriptor with its answer; see ``access_log``.
``set_recomputing`` (pids) names the clients that survive a failed load; all other loads wait (see ``relay.routing``).

What a daemon does in a cluster:

- On every node, whenever it learns who is master: ``set_target`` with the election's epoch. On the master the target is
  its own MetaService, elsewhere ``{"peer": name}``. It is idempotent. The
  answer comes when the epoch is on disk and links to the old master are cut. Refused: ``endpoint.stale-epoch`` (a higher
  epoch is known: ask the election), ``endpoint.epoch-conflict`` (two masters in one epoch), ``endpoint.state-file``.
- The old master's MetaService must have ended before anybody is told of the new one: as long as it runs it tells those
  who stay that the others have left, and they never take each other's memory back (see ``peers.hop``).
- ``null`` while nobody is known to be master: requests are answered as misses and links stay, in case the next master is
  the same. An endpoint does that by itself when it sees a higher epoch than it was told (``epoch_seen``, ``deposed``).
- After a change of master, as after a death, every endpoint is in ``recover`` and admits only ``survivors``. The master's
  mode and admission hold for the clients of all nodes; each node has its own as well, and both must be open. So: wait until
  ``survivors.back == survivors.expected`` and ``backend.life`` is the master's on all nodes that can be reached (or give up
  waiting); purge; ``serve`` and ``admit all`` on the master, then on the others.
- ``quiesce`` and ``cut`` on the master only: they reach the clients of all nodes.
- ``stranded`` above 0: restart those fenced processes (``clients[].stranded``), pool holders at once.
- It never sends ``drop_peer``, which is for fault tests: the node's memory cannot come back after that.
- ``reload`` when the configuration file has other ``peers``; anything else in it needs a restart. ``state_file`` should be
  on a disk that outlives a reboot, because it has the highest epoch.
"""

import asyncio
import contextlib
import json
import socket
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import Any

from kvtierd.base.tasks import spawn
from kvtierd.errors import EndpointError

MAX_REQUEST_BYTES = 64 * 1024
MAX_ANSWER_BYTES = 4 * 1024 * 1024
MAX_CONNECTIONS = 32
IDLE_SECONDS = 3600.0
DRAIN_SECONDS = 10.0  # the longest wait for loads and saves
MAX_QUIESCE_SECONDS = 45.0  # up to which a quiesce's timeout counts from the last progress of replication
MAX_DRAIN_SECONDS = 3600.0  # the longest that lookups miss for one planned action

Handler = Callable[[str, dict[str, Any]], Awaitable[dict[str, Any]]]


class RequestError(EndpointError):
    """A request on the control socket is malformed, or cannot be served as it is."""

    code = "endpoint.request"


class CommandServer:
    """Serves the socket. ``handler(command, arguments)`` gives the result or raises ``EndpointError``."""

    def __init__(self, path: Path, handler: Handler) -> None:
        self._path = path
        self._handler = handler
        self._server: asyncio.Server | None = None
        self._tasks: set[asyncio.Task[None]] = set()  # counted, to limit the connections

    async def start(self) -> None:
        """Binds the socket (mode 0660), replacing a stale one, and begins to serve.

        Raises ``EndpointError`` (``endpoint.control-socket``) if that fails, or another process serves the socket.
        """
        try:
            if self._path.is_socket():
                await self._raise_if_socket_in_use()
                self._path.unlink()
            self._server = await asyncio.start_unix_server(
                self._accept, str(self._path), limit=MAX_REQUEST_BYTES
            )
            self._path.chmod(0o660)
        except OSError as error:
            raise EndpointError(
                f"cannot listen on {self._path}: {error.strerror or error}", code="endpoint.control-socket"
            ) from error

    async def close(self) -> None:
        """Stops serving and removes the socket."""
        if self._server is not None:
            self._server.close()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        with contextlib.suppress(OSError):
            self._path.unlink()

    async def _raise_if_socket_in_use(self) -> None:
        """Raises ``EndpointError`` if another process accepts connections on the socket."""
        try:
            async with asyncio.timeout(1.0):
                _, writer = await asyncio.open_unix_connection(str(self._path))
        except OSError, TimeoutError:
            return
        writer.close()
        raise EndpointError(
            f"another endpoint serves {self._path}",
            hint="stop it, or give this one a control_socket of its own",
            code="endpoint.control-socket",
        )

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Starts a task that serves the new connection, or closes the connection at ``MAX_CONNECTIONS``."""
        if len(self._tasks) >= MAX_CONNECTIONS:
            writer.close()
            return
        task = spawn("serving a control connection", self._serve_connection(reader, writer))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _serve_connection(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Answers request lines in order, and closes at their end, a timeout or an overlong line."""
        try:
            while True:
                async with asyncio.timeout(IDLE_SECONDS):
                    line = await reader.readline()
                if not line:
                    return
                _write_answer(writer, await self._handle_request(line))
                async with asyncio.timeout(10.0):
                    await writer.drain()
        except ValueError:  # a line beyond the limit
            error = RequestError(f"a request is longer than {MAX_REQUEST_BYTES} bytes")
            writer.write(json.dumps({"id": None, "ok": False, "error": error.as_dict()}).encode() + b"\n")
        except OSError, TimeoutError:
            pass
        finally:
            writer.close()

    async def _handle_request(self, line: bytes) -> dict[str, Any]:
        """Parses a request line, runs the handler, and returns the answer object with the result or the error.

        Only an ``EndpointError`` becomes an answer; the handler's other exceptions propagate.
        """
        request_id: Any = None
        try:
            try:
                request = json.loads(line)
            except (ValueError, RecursionError) as error:
                raise RequestError(f"the request is not JSON: {error}") from error
            if not isinstance(request, dict) or not isinstance(request.get("command"), str):
                raise RequestError('a request is an object with a "command"')
            request_id = request.pop("id", None)
            command = request.pop("command")
            return {"id": request_id, "ok": True, "result": await self._handler(command, request)}
        except EndpointError as error:
            return {"id": request_id, "ok": False, "error": error.as_dict()}


def _write_answer(writer: asyncio.StreamWriter, answer: dict[str, Any]) -> None:
    """Writes the answer as a JSON line.

    A result's ``descriptor`` is taken out and passed with the line, or dropped if earlier answers are still unsent.
    """
    descriptor = answer.get("result", {}).pop("descriptor", None)
    line = json.dumps(answer, separators=(",", ":")).encode() + b"\n"
    if descriptor is not None and not writer.transport.get_write_buffer_size():
        # A transport cannot pass descriptors, so this writes past it and would overtake buffered bytes. ``fromfd``
        # makes a duplicate, and only that is closed here. What was not sent goes through the transport.
        with socket.fromfd(
            writer.get_extra_info("socket").fileno(), socket.AF_UNIX, socket.SOCK_STREAM
        ) as raw:
            line = line[socket.send_fds(raw, [line], [descriptor]) :]
    writer.write(line)


class EndpointControl:
    """The daemon's client of the control socket.

    It keeps one connection, opened when needed and again after a failure; calls queue up.

    Every method raises ``EndpointError``: ``endpoint.unreachable`` when nobody answers in time, or the endpoint's
    own refusal with its code.
    """

    def __init__(self, path: Path | str, *, timeout_seconds: float = 3.0) -> None:
        self.path = Path(path)
        self._timeout_seconds = timeout_seconds
        self._lock = asyncio.Lock()
        self._streams: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None
        self._last_id = 0

    async def status(self) -> dict[str, Any]:
        """Returns the endpoint's status, which ``kvtierd.endpoint.commands.status`` describes."""
        return await self._call("status")

    async def set_target(self, target: Mapping[str, str] | None, *, epoch: int | None = None) -> None:
        """Points new links at this MetaService or peer, or at nobody with ``None``.

        The module's docstring has the forms and refusals.
        """
        epoch_too = {} if epoch is None else {"epoch": epoch}
        await self._call("set_target", target=None if target is None else dict(target), **epoch_too)

    async def serve(self) -> None:
        """Lets data requests pass again, after a start, a purge or an aborted stop.

        Requests still miss while the reuse gate is in doubt, during a quarantine, and without a master.
        """
        await self._call("serve")

    async def recover(self) -> None:
        """Has the endpoint answer data requests as misses until ``serve``."""
        await self._call("recover")

    async def quiesce(
        self, timeout_seconds: float, *, quiet_seconds: float = 0.5, settled_seconds: float | None = None
    ) -> float:
        """Lets loads and saves end, then holds new requests until it has been quiet. Returns how long it took.

        ``quiet_seconds`` is for clients in the middle of a put or a get; ``settled_seconds`` for the others. Both must cover
        the 200 ms after which the MetaService tells the pools what it wrote and evicted: killed before that, a pool replays
        keys whose memory holds something else.
        """
        settled = {} if settled_seconds is None else {"settled_seconds": settled_seconds}
        result = await self._call(
            "quiesce",
            _wait_seconds=max(timeout_seconds, MAX_QUIESCE_SECONDS),
            timeout_seconds=timeout_seconds,
            quiet_seconds=quiet_seconds,
            **settled,
        )
        return float(result["took_seconds"])

    async def begin_drain(self, name: str, seconds: float) -> None:
        """Makes lookups miss until ``end_drain`` with this name, for at most ``seconds``."""
        await self._call("begin_drain", name=name, seconds=seconds)

    async def wait_drained(self) -> None:
        """Waits up to ``DRAIN_SECONDS`` for the loads of answered lookups to end. Unfinished loads are no error."""
        await self._call("wait_drained", _wait_seconds=DRAIN_SECONDS)

    async def end_drain(self, name: str) -> None:
        await self._call("end_drain", name=name)

    async def set_recomputing(self, pids: list[int]) -> None:
        """Tells the endpoint which client processes survive a failed load, so that their loads need not wait."""
        await self._call("set_recomputing", pids=pids)

    async def quarantine(self, *, on: bool) -> None:
        """Makes the pool unreadable when the loads under way have ended, or readable again."""
        await self._call("quarantine", _wait_seconds=DRAIN_SECONDS, on=on)

    async def forget_keys(self) -> None:
        """Tells the endpoint, before a purge, to let no provider replay a present key later."""
        await self._call("forget_keys")

    async def unmount(self, rank: int) -> bool:
        """Has the segment of a lost provider dropped. Returns false if the endpoint left the segment alone."""
        result = await self._call("unmount", rank=rank)
        return bool(result["unmounted"])

    async def start_relays(self) -> None:
        await self._call("start_relays")

    async def preconnect(self, peer: str) -> None:
        """Has the endpoint open idle connections to the peer that is about to become master."""
        await self._call("preconnect", peer=peer)

    async def delay_replication(self) -> None:
        """Has the endpoint withhold the providers' replies to REPLICATE until the next hold, for a second at most."""
        await self._call("delay_replication")

    async def hold(self, seconds: float, meta_pid: int | None = None) -> None:
        """Has the endpoint hold new calls for at most ``seconds``, and waits for the calls under way.

        ``meta_pid`` is the likely process of the next MetaService.
        """
        await self._call("hold", seconds=seconds, meta_pid=meta_pid)

    async def wait_gone(self) -> None:
        """Waits, during a hold, until the MetaService has ended."""
        await self._call("wait_gone")

    async def wait_registered(self) -> None:
        """Waits, during a hold, until this node's providers have registered with the new MetaService."""
        await self._call("wait_registered")

    async def release(self, *, serve: bool) -> None:
        """Ends the hold. With ``serve``, the held calls go to the new MetaService if all providers have registered."""
        await self._call("release", serve=serve)

    async def admit(self, who: str) -> None:
        """Sets which clients the endpoint admits: "survivors" or "all"."""
        await self._call("admit", who=who)

    async def cut(self) -> int:
        """Has every client connect and report its role again, and returns the number of links.

        Also closes admission to new clients. A follower's endpoint refuses.
        """
        return int((await self._call("cut"))["cut"])

    async def drop_peer(self, name: str) -> int:
        """Ends the links of a node that is known to be lost. Returns how many."""
        return int((await self._call("drop_peer", name=name))["dropped"])

    async def reload(self) -> list[str]:
        """Has the list of peers read again from the configuration file. Returns their names."""
        return list((await self._call("reload"))["peers"])

    async def close(self) -> None:
        async with self._lock:
            self._disconnect()

    async def _call(self, command: str, *, _wait_seconds: float = 0.0, **arguments: Any) -> dict[str, Any]:
        """Sends a command and returns its result. Raises ``EndpointError`` for a refusal or a missing answer.

        ``_wait_seconds`` is not sent: it extends the timeout by the time that the command itself may take.
        """
        # One request at a time, so the next line is its answer.
        async with self._lock:
            self._last_id += 1
            request = {"id": self._last_id, "command": command, **arguments}
            try:
                async with asyncio.timeout(self._timeout_seconds + _wait_seconds):
                    answer = await self._exchange(request)
            except BaseException as error:
                # Also on cancellation, or the next call would read the late answer to this one.
                self._disconnect()
                if not isinstance(error, OSError | ValueError):
                    raise
                raise EndpointError(
                    f"the endpoint at {self.path} does not answer {command!r}",
                    why=str(error) or type(error).__name__,
                    hint="see whether the endpoint unit runs, and its log",
                    code="endpoint.unreachable",
                ) from error
        if answer.get("ok") is True and isinstance(answer.get("result"), dict):
            result: dict[str, Any] = answer["result"]
            return result
        reported = answer.get("error")
        error_fields = reported if isinstance(reported, dict) else {}
        raise EndpointError(
            str(error_fields.get("message", f"{command!r} failed")),
            why=str(error_fields.get("why", "")),
            hint=str(error_fields.get("hint", "")),
            code=str(error_fields.get("code", "endpoint")),
        )

    async def _exchange(self, request: dict[str, Any]) -> dict[str, Any]:
        """Sends the request, connecting if necessary, and returns the decoded answer.

        Raises ``OSError``, or ``ValueError`` for a line that is no answer to this request.
        """
        if self._streams is not None and (self._streams[0].at_eof() or self._streams[1].is_closing()):
            self._disconnect()  # the endpoint was restarted, or has closed the idle connection
        if self._streams is None:
            self._streams = await asyncio.open_unix_connection(str(self.path), limit=MAX_ANSWER_BYTES)
        reader, writer = self._streams
        writer.write(json.dumps(request).encode() + b"\n")
        await writer.drain()
        line = await reader.readline()
        if not line:
            raise ConnectionResetError("it closed the connection")
        answer = json.loads(line)
        # The id is null when the endpoint could not read the request.
        if not isinstance(answer, dict) or answer.get("id") not in (request["id"], None):
            raise ValueError(f"unexpected answer: {line[:200]!r}")
        return answer

    def _disconnect(self) -> None:
        if self._streams is not None:
            self._streams[1].close()
            self._streams = None
