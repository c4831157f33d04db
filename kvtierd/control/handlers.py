"""Binds the RPCs of control.proto to the methods marked ``@verb``, with the same limits and error handling for all.

A handler gets the fields of the request as keyword arguments and returns the reply; it may be a coroutine. For a
streaming RPC it is an async generator. It reports an expected failure by raising ``KvtierError``.
"""

import contextlib
import functools
import inspect
from annotationlib import Format
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping
from typing import Any, NoReturn

import grpc
import structlog
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from kvtierd.base.tasks import run_shielded
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.control.wire import pack_error, status_for
from kvtierd.errors import KvtierError

log = structlog.get_logger(__name__)

SERVICE = pb.DESCRIPTOR.services_by_name["Control"]
# In every request, a field with one of these names is clamped between zero and its limit.
FIELD_LIMITS = {"wait_seconds": 3600.0, "max_wait_seconds": 3600.0, "lines": 10_000}

Context = grpc.aio.ServicerContext[Any, Any]
Handler = Callable[..., Any]


def verb[F: Handler](rpc: str) -> Callable[[F], F]:
    """Marks a method as the handler of an RPC. Fails at import unless it accepts the fields of the request."""

    def mark(method: F) -> F:
        """Sets the method's ``rpc`` attribute, and returns the method.

        Raises ``TypeError`` unless the method accepts the request's fields.
        """
        fields = SERVICE.methods_by_name[rpc].input_type.fields_by_name
        inspect.signature(method, annotation_format=Format.STRING).bind("self", **dict.fromkeys(fields))
        vars(method)["rpc"] = rpc
        return method

    return mark


def shielded[**P, R](function: Callable[P, Coroutine[Any, Any, R]]) -> Callable[P, Coroutine[Any, Any, R]]:
    """Wraps a coroutine function so that it runs to completion even if the caller is cancelled.

    A client that disconnects then leaves no partial change.
    """

    @functools.wraps(function)
    async def run(*args: P.args, **kwargs: P.kwargs) -> R:
        return await run_shielded(f"finish the verb {function.__name__}", function(*args, **kwargs))

    return run


def handlers_of(*owners: object) -> dict[str, Handler]:
    """Returns the ``@verb`` methods of these objects, by RPC name."""
    return {
        method.rpc: getattr(owner, name)
        for owner in owners
        for name, method in inspect.getmembers(type(owner), lambda member: hasattr(member, "rpc"))
    }


def grpc_service(handlers: Mapping[str, Handler]) -> grpc.GenericRpcHandler[Any, Any]:
    """Returns the control service for a gRPC server. An RPC without a handler answers UNIMPLEMENTED."""
    methods = {rpc: _method_handler(rpc, handler) for rpc, handler in handlers.items()}
    return grpc.method_handlers_generic_handler(SERVICE.full_name, methods)


async def call_handler(handler: Handler, request: Message) -> Any:
    """Calls the handler of a unary RPC with the request's fields, and returns the reply."""
    reply = handler(**_request_arguments(request))
    return await reply if inspect.isawaitable(reply) else reply


def _method_handler(rpc: str, handler: Handler) -> grpc.RpcMethodHandler[Any, Any]:
    """Wraps a verb as a unary or streaming gRPC handler, in which any exception aborts the call."""

    async def handle_unary(request: Message, context: Context) -> Any:
        """Calls the verb with the request's fields, and returns the reply. An exception aborts the call."""
        try:
            return await call_handler(handler, request)
        except Exception as error:  # noqa: BLE001 - abort logs it
            await abort(context, error)

    async def handle_stream(request: Message, context: Context) -> AsyncIterator[Any]:
        """Calls the verb with the request's fields, and yields the replies. An exception aborts the call."""
        try:
            async with contextlib.aclosing(handler(**_request_arguments(request))) as replies:
                async for reply in replies:
                    yield reply
        except Exception as error:  # noqa: BLE001 - abort logs it
            await abort(context, error)

    method = SERVICE.methods_by_name[rpc]
    parse = GetMessageClass(method.input_type).FromString
    serialize = GetMessageClass(method.output_type).SerializeToString
    if method.server_streaming:
        return grpc.unary_stream_rpc_method_handler(handle_stream, parse, serialize)
    return grpc.unary_unary_rpc_method_handler(handle_unary, parse, serialize)


def _request_arguments(request: Message) -> dict[str, Any]:
    """Returns the request's fields by name, clamped by ``FIELD_LIMITS``. An unset optional field is ``None``."""
    arguments = {}
    for field in request.DESCRIPTOR.fields:
        value = getattr(request, field.name)
        if field.has_presence and not request.HasField(field.name):
            value = None
        elif field.name in FIELD_LIMITS:
            # NaN fails the comparison too, and so becomes zero.
            value = min(value, FIELD_LIMITS[field.name]) if value > 0 else field.default_value
        arguments[field.name] = value
    return arguments


async def abort(context: Context, error: Exception, status: grpc.StatusCode | None = None) -> NoReturn:
    """Fails the call. A ``KvtierError`` reaches the client as it is; anything else is logged and sent as INTERNAL."""
    if not isinstance(error, KvtierError):
        log.error("control.failed", exc_info=error)
        error = KvtierError(f"internal error: {type(error).__name__}: {error}", hint="see kvtierd's log")
        status = grpc.StatusCode.INTERNAL
    await context.abort(status or status_for(error), error.message, pack_error(error))
    raise AssertionError  # abort always raises
