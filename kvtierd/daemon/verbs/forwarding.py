"""Both ends of ``--node``: passes an operator's control call on to a peer, and answers such calls of peers."""

import asyncio
import collections
from collections.abc import Mapping
from typing import Any

import structlog

from kvtierd.base.deadline import LONGEST_WAIT_SECONDS
from kvtierd.cluster.peers.forwarding import ForwardedCall
from kvtierd.cluster.peers.link import PeerLink
from kvtierd.control.handlers import FIELD_LIMITS, SERVICE, Handler, call_handler, verb
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.control.wire import parse_message
from kvtierd.daemon.masking import make_mask, mask_message, secrets_of
from kvtierd.errors import ClusterError, KvtierError
from kvtierd.node.state import Node

log = structlog.get_logger(__name__)

# All that a peer may call. None of them changes settings, runs a command line of the caller's, or returns a key.
QUESTIONS = frozenset({"Status", "Why", "Engines", "PromptCounts"})
UNIT_ORDERS = frozenset({"ControlUnit", "StopAll"})
ORDERS = UNIT_ORDERS | {"Switchover"}
# All that kvtierctl may call from the CA's directory. Each asks every node, so no peer may.
CLUSTER_QUESTIONS = frozenset({"ClusterStatus", "ClusterEngines"})

MAX_CALLS = 32  # questions, and as many orders, that a node serves for its peers at once
MAX_TIMEOUT_SECONDS = LONGEST_WAIT_SECONDS + 2 * FIELD_LIMITS["wait_seconds"]
MIN_TIMEOUT_SECONDS = 0.1
SWITCHOVER_SECONDS = 55.0  # beyond its wait; kvtierctl allows 60
REMEMBERED_ORDERS = 256
_ORDER_NOUNS = {
    pb.ControlUnitRequest.ACTION_START: "a start",
    pb.ControlUnitRequest.ACTION_STOP: "a stop",
    pb.ControlUnitRequest.ACTION_RESTART: "a restart",
    pb.ControlUnitRequest.ACTION_DRAIN: "a drain",
}


def find_link(node: Node, name: str) -> PeerLink:
    """Returns the link to the peer that an operator has named. Raises ``cluster.no-such-node``."""
    membership = node.membership
    links = membership.network.links if membership.is_clustered else {}
    if name not in links:
        names = ", ".join([membership.name or node.name, *links])
        raise ClusterError(f"there is no node {name!r}", hint=f"nodes: {names}", code="cluster.no-such-node")
    return links[name]


class ForwardingVerbs:
    """Forwards control calls, and answers forwarded ones.

    ``local_handlers`` are the verbs that act on this node. A peer's call makes one hop at most.
    """

    def __init__(self, node: Node, local_handlers: Mapping[str, Handler]) -> None:
        self._node = node
        self._local_handlers = local_handlers
        self._open_calls: collections.Counter[str] = collections.Counter()
        self._recorded_orders: collections.deque[tuple[str, ...]] = collections.deque(
            maxlen=REMEMBERED_ORDERS
        )

    # -- for operators

    @verb("Forward")
    async def forward(
        self, *, node: str, rpc: str, request: bytes, timeout_seconds: float, user: str, command_id: str
    ) -> pb.ForwardReply:
        """Makes a call on the named node, which may be this one. Raises ``ClusterError`` if it cannot be asked."""
        parsed = _parse_allowed_request(rpc, request, QUESTIONS | ORDERS)
        if node in {self._node.name, self._node.membership.name}:
            reply = await call_handler(self._local_handlers[rpc], parsed)
            return pb.ForwardReply(reply=reply.SerializeToString())
        answer = await self._ask_peer(node, ForwardedCall(rpc, request, user, command_id), timeout_seconds)
        if isinstance(answer, bytes):
            return pb.ForwardReply(reply=answer)
        return pb.ForwardReply(
            code=answer.stable_code, problem=f"on {node}: {answer.message}", why=answer.why, hint=answer.hint
        )

    @verb("Switchover")
    async def switchover(
        self, node: str, wait_seconds: float, max_wait_seconds: float, user: str
    ) -> pb.SwitchoverReply:
        """Has the master, which may be this node, give mastership to ``node``. Raises ``ClusterError``."""
        request = pb.SwitchoverRequest(
            node=node, wait_seconds=wait_seconds, max_wait_seconds=max_wait_seconds
        )
        membership = self._node.membership
        master = membership.master
        if not membership.is_clustered or master in {"", membership.name}:
            own_reply: pb.SwitchoverReply = await call_handler(self._local_handlers["Switchover"], request)
            return own_reply
        call = ForwardedCall("Switchover", request.SerializeToString(), user)
        answer = await self._ask_peer(master, call, max(wait_seconds, max_wait_seconds) + SWITCHOVER_SECONDS)
        if not isinstance(answer, bytes):
            message = f"on {master}: {answer.message}"
            raise ClusterError(message, why=answer.why, hint=answer.hint, code=answer.stable_code)
        reply: pb.SwitchoverReply = parse_message(pb.SwitchoverReply.DESCRIPTOR, answer)
        return reply

    async def _ask_peer(self, name: str, call: ForwardedCall, timeout_seconds: float) -> bytes | ClusterError:
        """Returns the peer's reply or its error. Raises ``ClusterError`` if the peer cannot be asked."""
        link = find_link(self._node, name)
        # The minimum comes first, so that it also replaces NaN.
        seconds = min(max(MIN_TIMEOUT_SECONDS, timeout_seconds), MAX_TIMEOUT_SECONDS)
        try:
            return await link.forward(call, seconds, waits=call.rpc in ORDERS)
        except ClusterError as error:
            if error.stable_code != "cluster.unreachable":
                raise
            if call.rpc == "Switchover":
                error.hint = (
                    "kvtierctl peers shows who the master is now;"
                    f" if {name} is lost in mode static: kvtierctl promote --force"
                )
            elif call.rpc in ORDERS:
                error.hint = (
                    f"the order may have arrived; when {name} answers: kvtierctl status --node {name}"
                )
            raise

    # -- for peers

    async def answer_peer(self, sender: str | None, call: ForwardedCall) -> bytes:
        """Runs a peer's call, and returns the serialized reply. Raises ``KvtierError``. Both are masked.

        ``sender`` is ``None`` for a call from the CA's directory.
        """
        allowed = CLUSTER_QUESTIONS if sender is None else QUESTIONS | ORDERS
        request = _parse_allowed_request(call.rpc, call.request, allowed)
        if call.rpc in UNIT_ORDERS:
            self._check_takes_unit_orders()
        kind = "orders" if call.rpc in ORDERS else "questions"
        if self._open_calls[kind] >= MAX_CALLS:
            raise ClusterError(
                f"{MAX_CALLS} {kind} of other nodes are under way already; nothing was changed",
                hint="try again when one has ended",
                code="cluster.busy",
            )
        # Before and after the call, since a restart may replace the secrets that the reply still quotes.
        secrets = self._secrets()
        self._open_calls[kind] += 1
        try:
            if sender is not None and call.rpc in ORDERS:
                self._record_order(sender, call, request)
            reply = await call_handler(self._local_handlers[call.rpc], request)
            # A copy, since a handler may keep its reply.
            shown = type(reply)()
            shown.CopyFrom(reply)
            await asyncio.to_thread(mask_message, shown, make_mask(secrets | self._secrets()))
            return bytes(shown.SerializeToString())
        except KvtierError as error:
            mask = make_mask(secrets | self._secrets())
            raise KvtierError(
                mask(error.message), why=mask(error.why), hint=mask(error.hint), code=error.stable_code
            ) from None
        except Exception as error:
            log.exception("control.failed", rpc=call.rpc, sender=sender)
            raise KvtierError(f"internal error: {type(error).__name__}", hint="see its log") from None
        finally:
            self._open_calls[kind] -= 1

    def _check_takes_unit_orders(self) -> None:
        """Raises ``ClusterError`` on a witness, and if callers are not authenticated."""
        name = self._node.membership.name
        if self._node.witness:
            raise ClusterError(
                f"{name} is a witness, and has no units",
                hint="kvtierctl engines shows where the engines run",
                code="cluster.witness",
            )
        # Any process could pose as a peer, also a unit's, which the control socket refuses.
        if self._node.membership.network.settings.insecure:
            raise ClusterError(
                "units are not started or stopped from other nodes; nothing was changed",
                why="with [cluster] insecure = true, anybody on the network could give that order",
                hint=f"run the command on {name}, or give the cluster certificates (docs/cluster.md)",
                code="cluster.insecure",
            )

    def _record_order(self, sender: str, call: ForwardedCall, request: Any) -> None:
        """Adds an event that says who has ordered what. Raises ``UsageError`` for an unknown unit."""
        unit_id = ""
        if call.rpc == "ControlUnit":
            unit_id = self._node.resolve_unit_id(request.unit)
            what = _ORDER_NOUNS.get(request.action, "an unknown action")
        elif call.rpc == "StopAll":
            what = "a stop of all units"
        else:
            is_peer = request.node in self._node.membership.network.links
            what = f"a switchover to {request.node}" if is_peer else "a switchover"
        # ``start --all`` orders each start twice: at once, and again to wait for it.
        order = (sender, call.command_id, unit_id, what)
        if call.command_id and order in self._recorded_orders:
            return
        self._recorded_orders.append(order)
        message = f"{call.user or 'an operator'} on {sender} has ordered {what}"
        self._node.events.add("info", "cluster.order", message, unit=unit_id)

    def _secrets(self) -> set[str]:
        """Returns the secrets of all units."""
        units = self._node.plan.units if self._node.plan else ()
        return {secret for unit in units for secret in secrets_of(self._node, unit.id)}


def _parse_allowed_request(rpc: str, request: bytes, allowed: frozenset[str]) -> Any:
    """Returns the request of one of the allowed calls. Raises ``ClusterError`` for any other."""
    if rpc not in allowed:
        raise ClusterError(
            f"{rpc[:64]!r} cannot be called from another node",
            hint="run the command on that node",
            code="cluster.not-forwarded",
        )
    return parse_message(SERVICE.methods_by_name[rpc].input_type, request)
