"""Stands in for ``grpc.aio``. Messages are serialized and take time, and the real stubs and servicers handle them."""

import asyncio
import contextlib
from types import SimpleNamespace

import grpc

LATENCY_SECONDS = (0.0005, 0.02)
_END_OF_STREAM = object()


def _rpc_error(code, details, trailing_metadata=()):
    return grpc.aio.AioRpcError(code, grpc.aio.Metadata(), grpc.aio.Metadata(*trailing_metadata), details)


class Network:
    """Carries calls between the loops of named nodes.

    Attributes:
        servers: By address.
        cuts: The pairs of nodes between which every message is lost.
        answer_delay_seconds: By node, how much longer the answers to its requests take.
        on_message: Is called with sender, receiver, method and the time of sending, as a message arrives.
    """

    def __init__(self, scheduler, loop):
        self.servers = {}
        self.cuts = set()
        self.latency_range_seconds = LATENCY_SECONDS
        self.answer_delay_seconds = {}
        self.on_message = lambda sender, receiver, method, sent_seconds: None
        self._scheduler = scheduler
        self._loop = loop

    def send(self, source, target, method, receive, delay_seconds=0.0):
        """Has ``receive`` called a moment later, unless the message is lost. Both ends have a ``node`` and a ``loop``."""
        if not source.loop.is_alive:
            return
        sent_seconds = self._scheduler.now_seconds

        def arrive():
            if frozenset({source.node, target.node}) in self.cuts:
                return
            if target.loop.is_alive:
                self.on_message(source.node, target.node, method, sent_seconds)
            receive()

        latency_seconds = self._scheduler.rng.uniform(*self.latency_range_seconds)
        self._loop.call_later(latency_seconds + delay_seconds, arrive, context=self._loop.context)


class GrpcStandIn:
    """One process's ``grpc.aio``."""

    def __init__(self, network, node, loop):
        self.network = network
        self.node = node
        self.loop = loop

    def server(self, **_options):
        return Server(self)

    def insecure_channel(self, target, options=()):
        return Channel(self, target)


class Server:
    def __init__(self, process):
        self.process = process
        self.is_started = False
        self.open_calls = []
        self._handlers = []

    def add_generic_rpc_handlers(self, handlers):
        self._handlers += handlers

    def add_registered_method_handlers(self, service, handlers):
        """Generated code adds each handler in both ways."""

    def add_insecure_port(self, address):
        self.process.network.servers[address] = self
        return 1

    async def start(self):
        # A daemon that is killed after a write still runs to its next wait, and must not begin to listen.
        self.is_started = self.process.loop.is_alive

    async def stop(self, grace_seconds):
        self.hang_up()

    def hang_up(self):
        """Ends the open calls, as the kernel does when the process ends."""
        self.is_started = False
        for call in self.open_calls:
            call.answers.put_nowait(_rpc_error(grpc.StatusCode.UNAVAILABLE, "Socket closed"))

    def find_handler(self, method):
        details = SimpleNamespace(method=method, invocation_metadata=())
        return next(filter(None, (handler.service(details) for handler in self._handlers)))


class Channel:
    def __init__(self, process, address):
        self._process = process
        self._address = address

    def unary_unary(self, method, request_serializer, response_deserializer, **_options):
        def call(request, timeout, **_call_options):
            data = request_serializer(request)
            return RemoteCall(self._process, self._address, method, data, response_deserializer, timeout)

        return call

    unary_stream = unary_unary

    async def close(self, grace_seconds):
        pass


class RemoteCall:
    """One call, as the client's awaitable or stream, and as the servicer's context."""

    def __init__(self, client, address, method, request, parse_answer, timeout_seconds):
        self.answers = asyncio.Queue()
        self._client = client
        self._server = client.network.servers.get(address)
        self._method = method
        self._parse_answer = parse_answer
        self._deadline_seconds = client.loop.time() + timeout_seconds
        self._handler = None
        self._serving = None
        if self._server is None:
            self._refuse()
        else:
            client.network.send(client, self._server.process, method, lambda: self._accept(request))

    # -- the client's side

    def __await__(self):
        return self._only_answer().__await__()

    async def _only_answer(self):
        try:
            return await self._next_answer()
        finally:
            self.cancel()

    def __aiter__(self):
        return self

    async def __anext__(self):
        answer = await self._next_answer()
        if answer is _END_OF_STREAM:
            raise StopAsyncIteration
        return answer

    async def _next_answer(self):
        answer = _rpc_error(grpc.StatusCode.DEADLINE_EXCEEDED, "Deadline Exceeded")
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout_at(self._deadline_seconds):
                answer = await self.answers.get()
        if isinstance(answer, Exception):
            raise answer
        return self._parse_answer(answer) if isinstance(answer, bytes) else answer

    def done(self):
        return not self.answers.empty()

    def cancel(self):
        if self._serving is not None:
            self._serving.cancel()

    # -- the server's side

    def _refuse(self):
        self.answers.put_nowait(_rpc_error(grpc.StatusCode.UNAVAILABLE, "Connection refused"))

    def _accept(self, request):
        if self._server.is_started:
            self._serving = self._server.process.loop.start(self._serve(request))
        else:
            self._refuse()

    async def _serve(self, data):
        handler = self._handler = self._server.find_handler(self._method)
        request = handler.request_deserializer(data)
        self._server.open_calls.append(self)
        try:
            if handler.response_streaming:
                await handler.unary_stream(request, self)
                self._answer(_END_OF_STREAM)
            else:
                await self.write(await handler.unary_unary(request, self))
        except grpc.aio.AioRpcError as error:
            self._answer(error)
        finally:
            self._server.open_calls.remove(self)

    def _answer(self, answer):
        server = self._server.process
        network = server.network
        network.send(
            server,
            self._client,
            self._method,
            lambda: self.answers.put_nowait(answer),
            network.answer_delay_seconds.get(self._client.node, 0.0),
        )

    async def write(self, message):
        self._answer(self._handler.response_serializer(message))

    async def abort(self, code, details, trailing_metadata=()):
        raise _rpc_error(code, details, trailing_metadata)

    def peer(self):
        return f"{self._client.node}:1"

    def auth_context(self):
        return {}
