"""Validates and executes the daemon's commands, which ``control`` documents."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from typing import Any

from kvtierd.endpoint.activity import QUIET_SECONDS
from kvtierd.endpoint.control import DRAIN_SECONDS, MAX_DRAIN_SECONDS, MAX_QUIESCE_SECONDS
from kvtierd.endpoint.hold import FAST_POLL_SECONDS, CallHold
from kvtierd.endpoint.peers.hop import MAX_EPOCH
from kvtierd.endpoint.relay.actions import Mode
from kvtierd.endpoint.service import SETTLED_SECONDS, EndpointService
from kvtierd.endpoint.state import Admission
from kvtierd.endpoint.status import status
from kvtierd.endpoint.targets import AnyTarget, PeerTarget, parse_target, target_dict
from kvtierd.endpoint.unmount import unmount
from kvtierd.errors import EndpointError

_log = logging.getLogger(__name__)
DRAIN_SHARE = 2 / 3  # of the time for a quiesce; the rest is for the calls in flight
MAX_DRAINS = 4096
MAX_NAME_CHARS = 64
_Command = Callable[[dict[str, Any]], Awaitable[dict[str, Any]]]


class Commands:
    """``handle`` is the control server's handler. ``EndpointError`` tells the caller what was wrong."""

    def __init__(self, service: EndpointService) -> None:
        self._service = service
        self._quiescing = False
        self._calls = CallHold(service)
        # For each command, its method and the names of the arguments that it accepts.
        self._table: dict[str, tuple[_Command, frozenset[str]]] = {
            "status": (self._status, frozenset()),
            "open_access_log": (self._open_access_log, frozenset()),
            "set_target": (self._set_target, frozenset({"meta", "config_store", "target", "epoch"})),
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
            "hold": (self._hold, frozenset({"seconds", "meta_pid"})),
            "wait_gone": (self._wait_gone, frozenset()),
            "wait_registered": (self._wait_registered, frozenset()),
            "release": (self._release, frozenset({"serve"})),
            "quarantine": (self._quarantine, frozenset({"on"})),
            "forget_keys": (self._forget_keys, frozenset()),
            "unmount": (self._unmount, frozenset({"rank"})),
            "admit": (self._admit, frozenset({"who"})),
            "cut": (self._cut, frozenset()),
            "drop_peer": (self._drop_peer, frozenset({"name"})),
            "reload": (self._reload, frozenset()),
        }

    async def handle(self, command: str, arguments: dict[str, Any]) -> dict[str, Any]:
        if command not in self._table:
            command_names = ", ".join(self._table)
            raise EndpointError(
                f"unknown command {command!r}", hint=f"known: {command_names}", code="endpoint.request"
            )
        method, known_arguments = self._table[command]
        unknown = set(arguments) - known_arguments
        if unknown:
            raise EndpointError(f"{command} takes no {min(unknown)!r}", code="endpoint.request")
        relays = self._service.peer_listener.relays
        if command == "status":
            await relays.sync()  # for their counters
            return await method(arguments)
        result = await method(arguments)
        await relays.sync()  # a command returns when it is in effect in every process
        return result

    async def _status(self, arguments: dict[str, Any]) -> dict[str, Any]:
        return status(self._service)

    async def _open_access_log(self, arguments: dict[str, Any]) -> dict[str, Any]:
        # ``control._send`` passes the value of this key as a file descriptor. ``AccessLog`` still owns the original.
        return {"descriptor": self._service.access_log.descriptor}

    async def _serve(self, arguments: dict[str, Any]) -> dict[str, Any]:
        self._service.state.serve()
        self._service.mode_changed()
        return {"mode": self._service.state.mode.value}

    async def _recover(self, arguments: dict[str, Any]) -> dict[str, Any]:
        self._service.state.recover()
        self._service.mode_changed()
        return {"mode": self._service.state.mode.value}

    async def _forget_keys(self, arguments: dict[str, Any]) -> dict[str, Any]:
        self._service.gate.purge()
        return {}

    async def _quarantine(self, arguments: dict[str, Any]) -> dict[str, Any]:
        on = arguments.get("on")
        if not isinstance(on, bool):
            raise EndpointError(f"on: expected true or false, got {on!r}", code="endpoint.request")
        try:
            if on:
                # Without a drain, the loads of answered lookups would fail.
                self._service.begin_drain("quarantine", MAX_DRAIN_SECONDS)
                await self._service.wait_drained(DRAIN_SECONDS)
            self._service.state.set_quarantine(on=on)
        finally:
            self._service.end_drain("quarantine")  # which also tells the links their new mode
        return {}

    async def _set_target(self, arguments: dict[str, Any]) -> dict[str, Any]:
        # Taken out first: ``_target_of`` may parse all remaining arguments as the target.
        epoch = arguments.pop("epoch", None)
        if epoch is not None and (not isinstance(epoch, int) or not 0 < epoch <= MAX_EPOCH):
            raise EndpointError(f"epoch: expected a number from 1, got {epoch!r}", code="endpoint.request")
        target = self._target_of(arguments)
        await self._service.set_target(target, epoch)
        return {
            "target": target_dict(target),
            "epoch": self._service.state.epochs.assigned,
        }

    def _target_of(self, arguments: dict[str, Any]) -> AnyTarget | None:
        """Either the two addresses, or ``target`` in the form of the configuration."""
        if ("target" in arguments) == bool(arguments.keys() & {"meta", "config_store"}):
            raise EndpointError(
                "set_target takes either meta and config_store, or target", code="endpoint.request"
            )
        try:
            target = parse_target(arguments.get("target", arguments) if "target" in arguments else arguments)
            self._service.config.check_target(target)
        except EndpointError as error:
            raise EndpointError(error.message, hint=error.hint, code="endpoint.request") from None
        return target

    async def _admit(self, arguments: dict[str, Any]) -> dict[str, Any]:
        who = arguments.get("who")
        try:
            admission = Admission(str(who))
        except ValueError:
            raise EndpointError(
                f'who: expected "survivors" or "all", got {who!r}', code="endpoint.request"
            ) from None
        self._service.state.admit(admission)
        self._service.changed.notify()
        return {"admission": admission.value, "waiting": self._service.admission_control.waiting}

    async def _unmount(self, arguments: dict[str, Any]) -> dict[str, Any]:
        rank = arguments.get("rank")
        if type(rank) is not int or not 0 <= rank < 2**32:
            raise EndpointError("rank must be the number of a rank", code="endpoint.request")
        return {"unmounted": await unmount(self._service, rank)}

    async def _cut(self, arguments: dict[str, Any]) -> dict[str, Any]:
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
        name = arguments.get("name")
        if not isinstance(name, str):
            raise EndpointError(f"name: expected a peer's name, got {name!r}", code="endpoint.request")
        link_count = self._service.peer_listener.drop(only=name)
        return {"dropped": link_count}

    async def _reload(self, arguments: dict[str, Any]) -> dict[str, Any]:
        return {"peers": await self._service.reload()}

    async def _set_recomputing(self, arguments: dict[str, Any]) -> dict[str, Any]:
        pids = arguments.get("pids")
        if not isinstance(pids, list) or not all(isinstance(pid, int) and pid > 0 for pid in pids):
            raise EndpointError(
                f"pids: expected a list of process ids, got {pids!r}", code="endpoint.request"
            )
        # Only present clients are marked, so a later process with one of these ids is unknown.
        for client in self._service.state.clients:
            client.recomputes = client.identity.pid in pids
        return {}

    # -- switchover ------------------------------------------------------------------------------

    async def _start_relays(self, arguments: dict[str, Any]) -> dict[str, Any]:
        await self._calls.start_relays()
        return {}

    async def _preconnect(self, arguments: dict[str, Any]) -> dict[str, Any]:
        name = arguments.get("peer")
        peer = self._service.config.peer(name) if isinstance(name, str) else None
        if peer is None:
            raise EndpointError(f"peer: expected a peer's name, got {name!r}", code="endpoint.request")
        await self._calls.preconnect(peer)
        return {}

    async def _delay_replication(self, arguments: dict[str, Any]) -> dict[str, Any]:
        await self._calls.delay_replication()
        return {}

    async def _hold(self, arguments: dict[str, Any]) -> dict[str, Any]:
        pid = arguments.get("meta_pid")
        self._service.state.likely_meta_pid = pid if isinstance(pid, int) else None
        await self._calls.begin(_seconds(arguments, "seconds", None, 60.0))
        return {}

    async def _wait_gone(self, arguments: dict[str, Any]) -> dict[str, Any]:
        await self._calls.wait_gone()
        return {}

    async def _wait_registered(self, arguments: dict[str, Any]) -> dict[str, Any]:
        await self._calls.wait_registered()
        return {}

    async def _release(self, arguments: dict[str, Any]) -> dict[str, Any]:
        # The held saves must not find a pause for want of a fresh report.
        await self._service.peer_listener.relays.sync()
        self._calls.end(serve=arguments.get("serve") is True)
        return {"mode": self._service.state.mode.value}

    # -- drain and quiesce -----------------------------------------------------------------------

    async def _begin_drain(self, arguments: dict[str, Any]) -> dict[str, Any]:
        if len(self._service.state.drains) >= MAX_DRAINS:
            raise EndpointError(f"{MAX_DRAINS} drains are under way", code="endpoint.busy")
        seconds = _seconds(arguments, "seconds", None, MAX_DRAIN_SECONDS)
        self._service.begin_drain(_drain_name(arguments), seconds)
        return {}

    async def _wait_drained(self, arguments: dict[str, Any]) -> dict[str, Any]:
        await self._service.wait_drained(DRAIN_SECONDS)
        return {}

    async def _end_drain(self, arguments: dict[str, Any]) -> dict[str, Any]:
        self._service.end_drain(_drain_name(arguments))
        return {}

    async def _quiesce(self, arguments: dict[str, Any]) -> dict[str, Any]:
        timeout_seconds = _seconds(arguments, "timeout_seconds", None, 600.0)
        quiet_seconds = _seconds(arguments, "quiet_seconds", QUIET_SECONDS, 60.0)
        settled_seconds = _seconds(arguments, "settled_seconds", SETTLED_SECONDS, 60.0)
        if self._quiescing:
            raise EndpointError("another quiesce is under way", code="endpoint.busy")
        service = self._service
        state = self._service.state
        started = time.monotonic()
        # No await since the check above, or two quiesces could both pass it.
        self._quiescing = True
        former_mode = state.mode
        try:
            before = state.mode, state.backend.connection_generation
            service.begin_drain("quiesce", timeout_seconds)
            await service.wait_drained(timeout_seconds * DRAIN_SHARE)
            drained = time.monotonic()
            if (state.mode, state.backend.connection_generation) == before:  # no link broke meanwhile
                state.quiesce(drained)
            service.mode_changed()
            while self._may_get_quiet(now := time.monotonic(), started, timeout_seconds):
                if state.mode is not Mode.QUIESCE:
                    raise EndpointError(
                        f"the quiesce was overtaken by mode {state.mode.value}",
                        why=state.mode_reason,
                        code="endpoint.not-quiet",
                    )
                if service.is_quiet(now, drained, quiet_seconds, settled_seconds):
                    state.mark_quiesced(now)
                    return {"mode": state.mode.value, "took_seconds": now - started}
                await asyncio.sleep(FAST_POLL_SECONDS)
        except asyncio.CancelledError:
            self._end_quiesce(former_mode)
            raise
        finally:
            self._quiescing = False
            service.end_drain("quiesce")
        activity = service.describe_activity(now)
        self._end_quiesce(former_mode)
        raise EndpointError(
            f"not quiet within {now - started:.1f} s: {activity}",
            hint="try again with more time; a stop of the MetaService without a quiesce counts as a crash",
            code="endpoint.not-quiet",
        )

    def _may_get_quiet(self, now: float, started: float, timeout_seconds: float) -> bool:
        if now < started + timeout_seconds:
            return True
        # One eviction queues removals for a tenth of the pool's keys, and the providers get them eight at a time.
        is_progressing = now < self._service.replicated_at(now) + timeout_seconds
        return is_progressing and now < started + MAX_QUIESCE_SECONDS

    def _end_quiesce(self, former_mode: Mode) -> None:
        state = self._service.state
        # Only an incomplete quiesce is undone. A mode that was set meanwhile, such as ``recover``, must stay.
        is_incomplete = state.mode is Mode.QUIESCE and not state.quiesced
        if is_incomplete and former_mode is Mode.RECOVER:
            state.recover()  # a purge may still be due
        elif is_incomplete:
            state.serve()
        self._service.mode_changed()


def _drain_name(arguments: dict[str, Any]) -> str:
    name = arguments.get("name")
    if not isinstance(name, str) or not 0 < len(name) <= MAX_NAME_CHARS:
        raise EndpointError(f"name: expected 1 to {MAX_NAME_CHARS} characters", code="endpoint.request")
    return name


def _seconds(arguments: dict[str, Any], name: str, default: float | None, limit: float) -> float:
    value = arguments.get(name, default)
    if isinstance(value, bool) or not isinstance(value, int | float) or not 0 <= value <= limit:
        raise EndpointError(
            f"{name}: expected seconds from 0 to {limit:g}, got {value!r}", code="endpoint.request"
        )
    return float(value)
