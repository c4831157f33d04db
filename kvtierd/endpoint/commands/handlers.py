"""Validates and executes the daemon's commands, which ``control`` documents."""

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable
from typing import Any

from kvtierd.endpoint.activity import QUIET_SECONDS
from kvtierd.endpoint.commands.hold import FAST_POLL_SECONDS, CallHold
from kvtierd.endpoint.commands.status import build_status
from kvtierd.endpoint.control import DRAIN_SECONDS, MAX_DRAIN_SECONDS, MAX_QUIESCE_SECONDS, RequestError
from kvtierd.endpoint.peers.hop import MAX_EPOCH
from kvtierd.endpoint.relay.actions import Mode
from kvtierd.endpoint.service import SETTLED_SECONDS, EndpointService
from kvtierd.endpoint.state.machine import Admission
from kvtierd.endpoint.targets import Address, AnyTarget, DirectTarget, PeerTarget, parse_target, target_dict
from kvtierd.errors import EndpointError
from kvtierd.memcache import framing, key_lists

DRAIN_SHARE = 2 / 3  # of the time for a quiesce; the rest is for the calls in flight
UNMOUNT_SECONDS = 3.0
MAX_DRAINS = 4096
MAX_NAME_CHARS = 64
_Command = Callable[[dict[str, Any]], Awaitable[dict[str, Any]]]


class CommandHandlers:
    """The handlers of the control socket's commands. ``EndpointError`` tells the caller what was wrong."""

    def __init__(self, service: EndpointService) -> None:
        self._service = service
        self._quiescing = False
        self._call_hold = CallHold(service)
        # For each command, its method and the names of the arguments that it accepts.
        self._handlers: dict[str, tuple[_Command, frozenset[str]]] = {
            "status": (self._status, frozenset()),
            "open_access_log": (self._open_access_log, frozenset()),
            "set_target": (self._set_target, frozenset({"target", "epoch"})),
            "serve": (self._serve, frozenset()),
            "recover": (self._recover, frozenset()),
            "quiesce": (self._quiesce, frozenset({"timeout_seconds", "quiet_seconds", "settled_seconds"})),
            "begin_drain": (self._begin_drain, frozenset({"name", "seconds"})),
            "wait_drained": (self._wait_drained, frozenset()),
            "end_drain": (self._end_drain, frozenset({"name"})),
            "set_recomputing": (self._set_recomputing, frozenset({"pids"})),
            "start_relays": (self._start_relays, frozenset()),
            "preconnect": (self._preconnect, frozenset({"peer"})),
            "delay_replication": (self._delay_replication, frozenset()),
            "hold": (self._hold_calls, frozenset({"seconds", "meta_pid"})),
            "wait_gone": (self._wait_meta_gone, frozenset()),
            "wait_registered": (self._wait_providers_registered, frozenset()),
            "release": (self._release_calls, frozenset({"serve"})),
            "quarantine": (self._set_quarantine, frozenset({"on"})),
            "forget_keys": (self._forget_keys, frozenset()),
            "unmount": (self._unmount, frozenset({"rank"})),
            "admit": (self._set_admission, frozenset({"who"})),
            "cut": (self._cut, frozenset()),
            "drop_peer": (self._drop_peer, frozenset({"name"})),
            "reload": (self._reload_peers, frozenset()),
        }

    async def handle(self, command: str, arguments: dict[str, Any]) -> dict[str, Any]:
        """Runs the command, and returns its result once the command is in effect in every relay process.

        Wakes the clients that wait for admission. Raises ``EndpointError`` for an unknown command or argument.
        """
        if command not in self._handlers:
            command_names = ", ".join(self._handlers)
            raise RequestError(f"unknown command {command!r}", hint=f"known: {command_names}")
        method, known_arguments = self._handlers[command]
        unknown = set(arguments) - known_arguments
        if unknown:
            raise RequestError(f"{command} takes no {min(unknown)!r}")
        relays = self._service.peer_listener.relays
        if command == "status":
            await relays.sync()  # for their counters
            return await method(arguments)
        result = await method(arguments)
        self._service.changed.notify()  # the command may have let waiting clients in
        await relays.sync()  # a command returns when it is in effect in every process
        return result

    async def _status(self, arguments: dict[str, Any]) -> dict[str, Any]:
        return build_status(self._service)

    async def _open_access_log(self, arguments: dict[str, Any]) -> dict[str, Any]:
        """Returns the access log's file descriptor, for the server to pass to the daemon."""
        # ``control._write_answer`` passes the value of this key as a file descriptor. ``AccessLog`` still owns the original.
        return {"descriptor": self._service.access_log.descriptor}

    async def _serve(self, arguments: dict[str, Any]) -> dict[str, Any]:
        """Ends any hold, orders ``serve`` (``recover`` while the gate is in doubt), and returns the ordered mode."""
        self._service.state.serve()
        return {"mode": self._service.state.ordered_mode.value}

    async def _recover(self, arguments: dict[str, Any]) -> dict[str, Any]:
        """Orders mode ``recover``, in which data requests miss, and returns the ordered mode."""
        self._service.state.recover()
        return {"mode": self._service.state.ordered_mode.value}

    async def _forget_keys(self, arguments: dict[str, Any]) -> dict[str, Any]:
        """Has the reuse gate distrust the present lists of keys, so that no replay undoes a purge."""
        self._service.gate.purge()
        return {}

    async def _set_quarantine(self, arguments: dict[str, Any]) -> dict[str, Any]:
        """Turns the quarantine on, after draining the loads under way, or off.

        Raises ``EndpointError`` unless "on" is a boolean.
        """
        on = arguments.get("on")
        if not isinstance(on, bool):
            raise RequestError(f"on: expected true or false, got {on!r}")
        try:
            if on:
                # Without a drain, the loads of answered lookups would fail.
                self._service.begin_drain("quarantine", MAX_DRAIN_SECONDS)
                await self._service.wait_drained(DRAIN_SECONDS)
            self._service.state.set_quarantine(on=on)
        finally:
            self._service.end_drain("quarantine")
        return {}

    async def _set_target(self, arguments: dict[str, Any]) -> dict[str, Any]:
        """Validates, saves and applies the target and epoch. Returns the target and the assigned epoch.

        Raises ``EndpointError`` if either is malformed or refused.
        """
        epoch = arguments.get("epoch")
        if epoch is not None and (not isinstance(epoch, int) or not 0 < epoch <= MAX_EPOCH):
            raise RequestError(f"epoch: expected a number from 1, got {epoch!r}")
        target = self._parse_target_arguments(arguments)
        await self._service.set_target(target, epoch)
        return {
            "target": target_dict(target),
            "epoch": self._service.state.epochs.assigned,
        }

    def _parse_target_arguments(self, arguments: dict[str, Any]) -> AnyTarget | None:
        """Returns the checked argument "target"; ``None`` means no master. Raises ``EndpointError``."""
        if "target" not in arguments:
            raise RequestError("set_target needs a target")
        try:
            target = parse_target(arguments["target"])
            self._service.config.check_target(target)
        except EndpointError as error:
            raise RequestError(error.message, hint=error.hint) from None
        return target

    async def _set_admission(self, arguments: dict[str, Any]) -> dict[str, Any]:
        """Admits "survivors" or "all", and returns that setting and the number of waiting connections.

        Any other "who" raises ``EndpointError``.
        """
        who = arguments.get("who")
        try:
            admission = Admission(str(who))
        except ValueError:
            raise RequestError(f'who: expected "survivors" or "all", got {who!r}') from None
        self._service.state.set_admission(admission)
        return {"admission": admission.value, "waiting": self._service.admission_control.waiting}

    async def _unmount(self, arguments: dict[str, Any]) -> dict[str, Any]:
        """Has the MetaService drop the segment of the given rank, and reports whether that was done.

        Raises ``EndpointError`` for an invalid rank, or if the MetaService does not answer.
        """
        rank = arguments.get("rank")
        if type(rank) is not int or not 0 <= rank < 2**32:
            raise RequestError("rank must be the number of a rank")
        return {"unmounted": await unmount_segment(self._service, rank)}

    async def _cut(self, arguments: dict[str, Any]) -> dict[str, Any]:
        """Makes all clients reconnect, closes admission to new clients, and returns the number of links.

        Raises ``EndpointError`` on a follower.
        """
        if isinstance(self._service.state.target, PeerTarget):
            raise EndpointError(
                "links to another node's MetaService cannot be cut here",
                why="the clients of other nodes would release this node's memory permanently",
                hint="give the command to the master's endpoint, which cuts the links of all nodes together",
                code="endpoint.not-master",
            )
        link_count = self._service.cut()
        return {"cut": link_count}

    async def _drop_peer(self, arguments: dict[str, Any]) -> dict[str, Any]:
        """Closes the named peer's links, and returns their number. Raises ``EndpointError`` if "name" is no string."""
        name = arguments.get("name")
        if not isinstance(name, str):
            raise RequestError(f"name: expected a peer's name, got {name!r}")
        link_count = self._service.peer_listener.drop_links(only=name)
        return {"dropped": link_count}

    async def _reload_peers(self, arguments: dict[str, Any]) -> dict[str, Any]:
        """Reloads the peers from the configuration file, drops removed peers' links, and returns the peers' names."""
        return {"peers": await self._service.reload()}

    async def _set_recomputing(self, arguments: dict[str, Any]) -> dict[str, Any]:
        """Marks the clients with the given pids as able to recompute after a failed load, and unmarks the rest.

        Unknown pids are ignored. Raises ``EndpointError`` unless "pids" is a list of positive integers.
        """
        pids = arguments.get("pids")
        if not isinstance(pids, list) or not all(isinstance(pid, int) and pid > 0 for pid in pids):
            raise RequestError(f"pids: expected a list of process ids, got {pids!r}")
        # Only present clients are marked, so a later process with one of these ids is unknown.
        for client in self._service.state.clients:
            client.recomputes = client.identity.pid in pids
        return {}

    # -- switchover ------------------------------------------------------------------------------

    async def _start_relays(self, arguments: dict[str, Any]) -> dict[str, Any]:
        await self._call_hold.start_relays()
        return {}

    async def _preconnect(self, arguments: dict[str, Any]) -> dict[str, Any]:
        """Opens idle connections to the named peer, the next master. Raises ``EndpointError`` if it is unknown."""
        name = arguments.get("peer")
        peer = self._service.config.find_peer(name) if isinstance(name, str) else None
        if peer is None:
            raise RequestError(f"peer: expected a peer's name, got {name!r}")
        await self._call_hold.preconnect(peer)
        return {}

    async def _delay_replication(self, arguments: dict[str, Any]) -> dict[str, Any]:
        """Withholds the providers' replies to REPLICATE before a hold; see ``CallHold.delay_replication``."""
        await self._call_hold.delay_replication()
        return {}

    async def _hold_calls(self, arguments: dict[str, Any]) -> dict[str, Any]:
        """Notes the next MetaService's pid, holds new calls, and waits for the calls under way to finish."""
        pid = arguments.get("meta_pid")
        self._service.state.likely_meta_pid = pid if isinstance(pid, int) else None
        await self._call_hold.begin(_parse_seconds(arguments, "seconds", None, 60.0))
        return {}

    async def _wait_meta_gone(self, arguments: dict[str, Any]) -> dict[str, Any]:
        await self._call_hold.wait_meta_gone()
        return {}

    async def _wait_providers_registered(self, arguments: dict[str, Any]) -> dict[str, Any]:
        await self._call_hold.wait_registered()
        return {}

    async def _release_calls(self, arguments: dict[str, Any]) -> dict[str, Any]:
        """Ends the hold, and returns the ordered mode.

        If "serve" is true, also resumes service, unless the hold has expired or a provider has not registered.
        """
        # The held saves must not find a pause for want of a fresh report.
        await self._service.peer_listener.relays.sync()
        self._call_hold.end(serve=arguments.get("serve") is True)
        return {"mode": self._service.state.ordered_mode.value}

    # -- drain and quiesce -----------------------------------------------------------------------

    async def _begin_drain(self, arguments: dict[str, Any]) -> dict[str, Any]:
        """Begins or renews the named drain. Raises ``EndpointError`` at ``MAX_DRAINS`` or for a bad argument."""
        if len(self._service.state.drains) >= MAX_DRAINS:
            raise EndpointError(f"{MAX_DRAINS} drains are under way", code="endpoint.busy")
        seconds = _parse_seconds(arguments, "seconds", None, MAX_DRAIN_SECONDS)
        self._service.begin_drain(_parse_drain_name(arguments), seconds)
        return {}

    async def _wait_drained(self, arguments: dict[str, Any]) -> dict[str, Any]:
        """Waits up to ``DRAIN_SECONDS`` for the loads of answered lookups. A timeout is no error."""
        await self._service.wait_drained(DRAIN_SECONDS)
        return {}

    async def _end_drain(self, arguments: dict[str, Any]) -> dict[str, Any]:
        self._service.end_drain(_parse_drain_name(arguments))
        return {}

    async def _quiesce(self, arguments: dict[str, Any]) -> dict[str, Any]:
        """Drains, holds new requests until all links are quiet, and returns the mode and the time taken.

        Raises ``EndpointError`` if another quiesce runs, another mode is ordered, or the time runs out. A timeout or a
        cancellation undoes the quiesce.
        """
        timeout_seconds = _parse_seconds(arguments, "timeout_seconds", None, 600.0)
        quiet_seconds = _parse_seconds(arguments, "quiet_seconds", QUIET_SECONDS, 60.0)
        settled_seconds = _parse_seconds(arguments, "settled_seconds", SETTLED_SECONDS, 60.0)
        if self._quiescing:
            raise EndpointError("another quiesce is under way", code="endpoint.busy")
        service = self._service
        state = self._service.state
        started = time.monotonic()
        # No await since the check above, or two quiesces could both pass it.
        self._quiescing = True
        try:
            before = state.ordered_mode, state.meta.connection_generation
            service.begin_drain("quiesce", timeout_seconds)
            await service.wait_drained(timeout_seconds * DRAIN_SHARE)
            drained = time.monotonic()
            if (state.ordered_mode, state.meta.connection_generation) == before:  # no link broke meanwhile
                state.quiesce(drained)
            while self._has_quiesce_time_left(now := time.monotonic(), started, timeout_seconds):
                if state.ordered_mode is not Mode.QUIESCE:
                    raise EndpointError(
                        f"the quiesce was overtaken by mode {state.ordered_mode.value}",
                        why=state.order_reason,
                        code="endpoint.not-quiet",
                    )
                if service.is_quiet(now, drained, quiet_seconds, settled_seconds):
                    state.mark_quiesced(now)
                    return {"mode": state.ordered_mode.value, "took_seconds": now - started}
                await asyncio.sleep(FAST_POLL_SECONDS)
        except asyncio.CancelledError:
            state.abort_incomplete_quiesce()
            raise
        finally:
            self._quiescing = False
            service.end_drain("quiesce")
        activity = service.describe_activity(now)
        state.abort_incomplete_quiesce()
        raise EndpointError(
            f"not quiet within {now - started:.1f} s: {activity}",
            hint="try again with more time; a stop of the MetaService without a quiesce counts as a crash",
            code="endpoint.not-quiet",
        )

    def _has_quiesce_time_left(self, now: float, started: float, timeout_seconds: float) -> bool:
        """Returns whether the quiesce is within its timeout, which progress of replication extends up to a limit."""
        if now < started + timeout_seconds:
            return True
        # One eviction queues removals for a tenth of the pool's keys, and the providers get them eight at a time.
        is_progressing = now < self._service.replicated_at(now) + timeout_seconds
        return is_progressing and now < started + MAX_QUIESCE_SECONDS


def _parse_drain_name(arguments: dict[str, Any]) -> str:
    """Returns the argument "name". Raises ``EndpointError`` unless it has 1 to ``MAX_NAME_CHARS`` characters."""
    name = arguments.get("name")
    if not isinstance(name, str) or not 0 < len(name) <= MAX_NAME_CHARS:
        raise RequestError(f"name: expected 1 to {MAX_NAME_CHARS} characters")
    return name


def _parse_seconds(arguments: dict[str, Any], name: str, default: float | None, limit: float) -> float:
    """Returns the named argument or the default. Raises ``EndpointError`` unless that is from 0 to ``limit``.

    A default of ``None`` makes the argument required.
    """
    value = arguments.get(name, default)
    if isinstance(value, bool) or not isinstance(value, int | float) or not 0 <= value <= limit:
        raise RequestError(f"{name}: expected seconds from 0 to {limit:g}, got {value!r}")
    return float(value)


async def unmount_segment(service: EndpointService, rank: int) -> bool:
    """Has the local MetaService drop the rank's segment, and returns true. Raises ``EndpointError``.

    Returns false, doing nothing, if this is not the master or the rank has a provider. Cuts all links if a provider
    takes the rank meanwhile.

    MemCache 1.3.0 frees the memory of a failed or refused save only when its lease ends, after 10 s. If the provider goes
    meanwhile, the segment stays for good. It then counts as free memory, so that the pool may never evict again.
    A segment also stays, with its keys, if the provider's replay breaks off.
    """
    gate = service.state.gate
    target = service.state.route
    if not isinstance(target, DirectTarget) or gate.has_provider(rank):
        return False
    try:
        async with asyncio.timeout(UNMOUNT_SECONDS):
            await _send_request(target.meta, key_lists.unregister_request(1, rank, [key_lists.DRAM]))
    except (OSError, EOFError) as error:
        raise EndpointError(
            f"the MetaService has not confirmed that it dropped the memory of rank {rank}",
            why=str(error) or "it did not answer in time",
            code="endpoint.unmount",
        ) from error
    finally:
        # A provider that has taken this rank meanwhile may have lost its segment, and must register again.
        if gate.has_provider(rank):
            service.cut()
    return True


async def _send_request(address: Address, request: bytes) -> None:
    """Sends the request on a new connection without a rank, and waits for the answer, which is ignored."""
    reader, writer = await asyncio.open_connection(address.host, address.port)
    with contextlib.closing(writer):
        writer.write(framing.ANONYMOUS_HANDSHAKE)
        await reader.readexactly(framing.SERVER_HANDSHAKE_BYTES)
        writer.write(request)
        await reader.readexactly(framing.FIELDS_AT)
