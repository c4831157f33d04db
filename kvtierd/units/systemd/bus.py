"""The D-Bus connection to systemd, with call deadlines, sender checks on signals, and automatic reconnection.

Units do not notice when the message bus goes away, and nor must the daemon: calls fail with ``unit.no-bus`` until the
bus is back, and the listener is then notified that it may have missed signals.
"""

import asyncio
from collections.abc import Callable, Sequence
from typing import Any

import structlog
from dbus_fast.aio.message_bus import MessageBus
from dbus_fast.constants import BusType, MessageType
from dbus_fast.errors import AuthError, DBusError
from dbus_fast.message import Message
from dbus_fast.unpack import unpack_variants

from kvtierd.base.backoff import backoff_seconds
from kvtierd.base.tasks import BackgroundTasks, spawn, suppress_and_log, survive_errors_endless
from kvtierd.errors import UnitError

SYSTEMD = "org.freedesktop.systemd1"
MANAGER = f"{SYSTEMD}.Manager"
MANAGER_PATH = "/org/freedesktop/systemd1"
CONNECT_LIMIT_SECONDS = 3.0
CALL_LIMIT_SECONDS = 10.0
RETRY_SECONDS = 0.05
FIRST_BACKOFF_SECONDS = 0.1
MAX_BACKOFF_SECONDS = 5.0
# systemd is being executed again, or has not come back to a bus that was restarted: soon it answers.
_TRANSIENT_ERRORS = frozenset(
    f"org.freedesktop.DBus.Error.{name}"
    for name in ("NoReply", "ServiceUnknown", "NameHasNoOwner", "Disconnected", "TimedOut", "Timeout")
)

_log = structlog.get_logger(__name__)


class SystemdRefusedError(Exception):
    """systemd answered with an error. ``name`` is D-Bus's, without the part before the last dot."""

    def __init__(self, name: str, text: str) -> None:
        super().__init__(text)
        self.name = name.rpartition(".")[2]
        self.text = text


class LostCallError(Exception):
    """It is not known whether the call was carried out."""


class SystemdBus:
    """One connection, made when it is first needed.

    Args:
        on_signal: ``(path, member, body)`` of each signal of systemd that was asked for; must not block.
        on_gap: Signals may have been missed: the connection has ended or is new, or systemd was executed again.
            What was watched must then be watched again.
    """

    def __init__(self, on_signal: Callable[[str, str, list[Any]], None], on_gap: Callable[[], None]) -> None:
        self._on_signal = on_signal
        self._on_gap = on_gap
        self._bus: MessageBus | None = None
        self._owner = ""  # systemd's unique name: anybody may send us signals
        self._watched: set[str] = set()
        self._connecting = asyncio.Lock()
        self._reconnect_task: asyncio.Task[None] | None = None
        self._subscribing = BackgroundTasks()
        self._closed = False
        self._disconnect_reason = "it has not been tried yet"

    @property
    def connected(self) -> bool:
        """Whether signals are currently being received."""
        return self._bus is not None and self._bus.connected and bool(self._owner)

    async def call_manager(
        self, member: str, signature: str = "", *body: Any, once: bool = False
    ) -> list[Any]:
        """Calls a method of ``org.freedesktop.systemd1.Manager``; see ``call``."""
        return await self.call(MANAGER_PATH, MANAGER, member, signature, list(body), once=once)

    async def properties(self, path: str) -> dict[str, Any]:
        """Returns all properties of all interfaces of this D-Bus object."""
        (properties,) = await self.call(path, "org.freedesktop.DBus.Properties", "GetAll", "s", [""])
        return dict(properties)

    async def call(
        self,
        path: str,
        interface: str,
        member: str,
        signature: str,
        body: Sequence[Any],
        *,
        once: bool = False,
    ) -> list[Any]:
        """Calls a method and returns the reply's body, retrying transient errors unless ``once`` is set.

        Raises:
            SystemdRefusedError: systemd rejected the call.
            LostCallError: With ``once``: it may have been carried out or not.
            UnitError: ``unit.no-bus``: neither the bus nor systemd answers.
        """
        deadline = asyncio.get_running_loop().time() + CALL_LIMIT_SECONDS
        while True:
            bus = await self._connect()
            message = Message(
                destination=SYSTEMD,
                path=path,
                interface=interface,
                member=member,
                signature=signature,
                body=list(body),
            )
            try:
                async with asyncio.timeout(max(0.1, deadline - asyncio.get_running_loop().time())):
                    reply = await bus.call(message)
            except (TimeoutError, OSError, EOFError, DBusError) as error:
                transient = f"{type(error).__name__}: {error}"
            else:
                if reply.message_type is not MessageType.ERROR:
                    return list(unpack_variants(reply.body))
                name = reply.error_name or ""
                text = str(reply.body[0]) if reply.body else ""
                if name not in _TRANSIENT_ERRORS:
                    raise SystemdRefusedError(name, text)
                transient = text or name
            if once:
                raise LostCallError(transient)
            if asyncio.get_running_loop().time() > deadline:
                raise _no_bus_error(f"systemd does not answer: {transient}")
            await asyncio.sleep(RETRY_SECONDS)

    async def watch(self, path: str) -> None:
        """Subscribes to property changes of this object, once per connection."""
        if path in self._watched:
            return
        bus = await self._connect()
        await self._add_match(
            bus,
            f"type='signal',sender='{SYSTEMD}',path='{path}',"
            "interface='org.freedesktop.DBus.Properties',member='PropertiesChanged'",
        )
        # The connection may have been dropped meanwhile, with its rules. The next one has to subscribe anew.
        if bus is self._bus:
            self._watched.add(path)

    async def close(self) -> None:
        """Closes the connection for good: later calls raise ``UnitError``."""
        self._closed = True
        # End the task before dropping the connection, or it would connect again.
        if self._reconnect_task is not None:
            self._reconnect_task.cancel()
            await asyncio.gather(self._reconnect_task, return_exceptions=True)
        self._disconnect()
        await self._subscribing.close()

    # --- the connection ---

    async def _connect(self) -> MessageBus:
        """Returns the connection. The first caller opens it and starts the task that reconnects in the background.

        Raises ``UnitError`` (``unit.no-bus``) after ``close`` and while disconnected, without waiting for the bus.
        """
        if self._bus is not None and self._bus.connected:
            return self._bus
        self._refuse_if_closed()
        async with self._connecting:
            # Another caller may have connected while this one waited for the lock.
            if self._bus is not None and self._bus.connected:
                return self._bus
            if self._reconnect_task is None:
                await self._open_connection()
                # A ``close`` during that await found neither a connection nor a task to end.
                self._refuse_if_closed()
                self._reconnect_task = spawn("systemd bus", self._keep_connected())
        if self._bus is None or not self._bus.connected:
            raise _no_bus_error(self._disconnect_reason)
        return self._bus

    def _refuse_if_closed(self) -> None:
        """Disconnects and raises ``UnitError`` if ``close`` was called."""
        if self._closed:
            self._disconnect()
            raise _no_bus_error("the backend is closed")

    async def _open_connection(self) -> None:
        """Replaces the connection and subscribes to systemd's signals. Raises ``UnitError`` (``unit.no-bus``)."""
        self._disconnect()
        bus = None
        try:
            async with asyncio.timeout(CONNECT_LIMIT_SECONDS):
                bus = await MessageBus(bus_type=BusType.SYSTEM).connect()
                bus.add_message_handler(self._on_message)
                await self._add_match(
                    bus,
                    "type='signal',sender='org.freedesktop.DBus',interface='org.freedesktop.DBus',"
                    f"member='NameOwnerChanged',arg0='{SYSTEMD}'",
                )
                for member in ("JobRemoved", "UnitNew", "UnitRemoved"):
                    await self._add_match(
                        bus, f"type='signal',sender='{SYSTEMD}',interface='{MANAGER}',member='{member}'"
                    )
                await self._subscribe(bus)
        except (TimeoutError, OSError, EOFError, AuthError, DBusError, UnitError) as error:
            self._disconnect_reason = str(error) or type(error).__name__
            if bus is not None:
                bus.disconnect()
            raise _no_bus_error(self._disconnect_reason) from error
        # Set last: ``_connect`` hands it out without the lock, so the subscriptions must be in place.
        self._bus = bus

    async def _subscribe(self, bus: MessageBus) -> None:
        """Resolves systemd's unique name and subscribes to its signals. It is no error if systemd is not on the bus yet."""
        reply = await bus.call(_build_bus_daemon_call("GetNameOwner", SYSTEMD))
        self._owner = str(reply.body[0]) if reply.message_type is not MessageType.ERROR else ""
        if self._owner:
            await bus.call(
                Message(destination=SYSTEMD, path=MANAGER_PATH, interface=MANAGER, member="Subscribe")
            )

    async def _keep_connected(self) -> None:
        """Reconnects with backoff after each disconnect, and then calls ``on_gap``. Runs until cancelled."""
        failures = 0
        while True:
            reconnected = False
            with survive_errors_endless("reconnecting to the message bus"):
                await self._wait_for_disconnect()
                with suppress_and_log("connecting to the message bus", UnitError):
                    async with self._connecting:
                        await self._open_connection()
                    reconnected = True
                if reconnected:
                    _log.info("the message bus is back")
                    self._on_gap()
            if reconnected:
                failures = 0
            else:
                await asyncio.sleep(backoff_seconds(failures, FIRST_BACKOFF_SECONDS, MAX_BACKOFF_SECONDS))
                failures += 1

    async def _wait_for_disconnect(self) -> None:
        """Waits until the open connection, if any, ends; then logs that, drops it and calls ``on_gap``."""
        bus = self._bus
        if bus is not None and bus.connected:
            with suppress_and_log("the connection to the message bus", Exception):
                await bus.wait_for_disconnect()  # type: ignore[no-untyped-call]
            self._disconnect_reason = "the message bus ended the connection"
            _log.warning("the message bus is disconnected; units keep running")
            self._disconnect()
            self._on_gap()

    def _disconnect(self) -> None:
        bus = self._bus
        self._bus = None
        self._owner = ""
        self._watched.clear()  # match rules end with their connection
        if bus is not None:
            bus.disconnect()

    @staticmethod
    async def _add_match(bus: MessageBus, rule: str) -> None:
        """Asks the bus for the signals that match the rule. Raises ``UnitError`` (``unit.no-bus``) on failure."""
        try:
            async with asyncio.timeout(CALL_LIMIT_SECONDS):
                reply = await bus.call(_build_bus_daemon_call("AddMatch", rule))
        except (TimeoutError, OSError, EOFError, DBusError) as error:
            raise _no_bus_error(str(error) or type(error).__name__) from error
        if reply.message_type is MessageType.ERROR:
            raise _no_bus_error(f"the message bus refuses to pass on signals: {reply.body}")

    def _on_message(self, message: Message) -> None:
        """Passes systemd's signals to ``on_signal``. If systemd's bus name changes, reports a gap and resubscribes."""
        if message.message_type is not MessageType.SIGNAL:
            return
        if message.sender == "org.freedesktop.DBus" and message.member == "NameOwnerChanged":
            name, _old_owner, new_owner = message.body
            if name == SYSTEMD:
                self._owner = str(new_owner)
                self._on_gap()
                if self._owner and self._bus is not None:
                    self._subscribing.start("subscribing to systemd", self._subscribe_again(self._bus))
            return
        if message.sender == self._owner and self._owner and message.path and message.member:
            self._on_signal(message.path, message.member, list(unpack_variants(message.body)))

    async def _subscribe_again(self, bus: MessageBus) -> None:
        """Subscribes to systemd's signals, ignoring errors, and then calls ``on_gap``."""
        with suppress_and_log("subscribing to systemd", TimeoutError, OSError, EOFError, DBusError):
            async with asyncio.timeout(CALL_LIMIT_SECONDS):
                await self._subscribe(bus)
        self._on_gap()


def _build_bus_daemon_call(member: str, argument: str) -> Message:
    return Message(
        destination="org.freedesktop.DBus",
        path="/org/freedesktop/DBus",
        interface="org.freedesktop.DBus",
        member=member,
        signature="s",
        body=[argument],
    )


def _no_bus_error(why: str) -> UnitError:
    return UnitError(
        "systemd cannot be reached over D-Bus",
        why=why,
        hint="Units that run go on; look at `systemctl status dbus`.",
        code="unit.no-bus",
    )
