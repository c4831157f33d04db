"""The limits of the peers' messages, in one table for sender and receiver. Pure.

Both sides make each text one printable line and cut what is too long, so no text or list keeps a message from a peer.
An authenticated peer may still be faulty, so the receiver refuses an impossible number.
"""

import functools
import math
import sys
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from kvtierd.base.messages import is_map, unchanged
from kvtierd.base.sanitize import to_printable_line
from kvtierd.cluster.peers.facts import MAX_DISPROVED, MAX_FAILED_VALUES, MAX_INCIDENTS, MAX_PROOF_CHARS
from kvtierd.cluster.peers.marks import MAX_MARK_CHARS, MAX_MARK_MODELS, MAX_MARK_NUMBER
from kvtierd.errors import ClusterError
from kvtierd.plan.gateway import MAX_SERVED_NAME_CHARS
from kvtierd.settings.engine import MAX_NETWORKS

MAX_MESSAGE_BYTES: Final = 256 * 1024
MAX_TEXT_CHARS: Final = 2048
MAX_LINE_CHARS: Final = 500  # of the texts in a summary
MAX_RANKS: Final = 1024  # the largest world_size
MAX_ENGINES: Final = 64  # of a node
MAX_PLACEMENTS: Final = 1024  # the names in the ``nodes`` of all engines in a node's settings
MAX_PROBLEMS: Final = 8  # in a node's summary, which has at most as many notes
MAX_MODELS: Final = 65  # of a gateway, with the row of the requests that name none
MAX_BUCKETS: Final = 48  # of a histogram
MAX_EVENTS: Final = 200  # of one node in one answer
MAX_EPOCH: Final = 2**53
_MAX_COUNTER: Final = 2**62  # a peer may count on from it, so it leaves room in a uint64


class Limit(NamedTuple):
    """What one field may hold. A float is also never negative, and finite.

    Attributes:
        items: Of a list or map; further ones are dropped.
        chars: Of each text; a longer one is cut. ``None``: the text is passed on as it is.
        floor, ceiling: A number beyond them becomes them.
        impossible_above: The receiver refuses a greater number.
    """

    items: int | None = None
    chars: int | None = MAX_TEXT_CHARS
    floor: int | None = None
    ceiling: int | None = None
    impossible_above: float | None = None


_PER_ENGINE: Final = Limit(items=MAX_ENGINES)
_PER_RANK: Final = Limit(items=MAX_RANKS)
_EPOCH: Final = Limit(impossible_above=MAX_EPOCH)
_LINE: Final = Limit(chars=MAX_LINE_CHARS)
_MARK_TEXT: Final = Limit(chars=MAX_MARK_CHARS)
_SERVICES: Final = Limit(items=16)
# With these bounds, the sums over all nodes fit their fields.
_TOKENS: Final = Limit(impossible_above=2**50)
_ENGINE_COUNT: Final = Limit(impossible_above=MAX_RANKS * MAX_ENGINES)
_MAX_REQUESTS: Final = 2**40

# By message and field of peers.proto. A field that is not named has the defaults of ``Limit``.
LIMITS: Final[dict[str, dict[str, Limit]]] = {
    "ElectionMessage": {"epoch": _EPOCH},
    "View": {
        "epoch": _EPOCH,
        "revision": Limit(impossible_above=_MAX_COUNTER),
        "pool_ranks": _PER_RANK,
        "endpoint_problems": Limit(items=MAX_PROBLEMS),
    },
    "NodeFacts": {
        "epoch": _EPOCH,
        "clean_epoch": _EPOCH,
        "ranks": _PER_RANK,
        "linked_ranks": _PER_RANK,
        "marks": _PER_RANK,
        "engines": _PER_ENGINE,
        "busy_groups": _PER_ENGINE,
        "engine_parts": _PER_ENGINE,
        "engine_keys": _PER_ENGINE,
        "part_runs": _PER_ENGINE,
        "proofs": _PER_ENGINE,
        "replicas": _PER_ENGINE,
        "follower_halts": _PER_ENGINE,
        "shared_settings": Limit(items=128),
        "incidents": Limit(items=MAX_INCIDENTS),
        "attempts": Limit(items=512),  # above what ``rollout.records`` keeps for ``MAX_ENGINES``
        "disproved_attempts": Limit(items=MAX_DISPROVED),
        "placed_engines": Limit(items=256),
    },
    "HostMemory": {"holders": Limit(items=64), "shares": _PER_ENGINE, "grown_units": _PER_ENGINE},
    "EngineShare": {"ranks": Limit(floor=1), "step_bytes": Limit(floor=1)},  # both are divisors
    "PartRun": {"partners": _PER_RANK, "order_number": Limit(ceiling=_MAX_COUNTER)},
    "ProofFacts": {"length": Limit(ceiling=MAX_PROOF_CHARS)},
    "Incident": {"number": _EPOCH, "suspects": _PER_ENGINE},
    "Attempt": {"services": _SERVICES, "values": Limit(items=MAX_FAILED_VALUES)},
    "Replica": {"services": _SERVICES},
    "PlacedEngine": {"nodes": Limit(items=MAX_PLACEMENTS)},
    "PortFacts": {"addresses": Limit(items=64), "ports": Limit(items=256)},
    "PortFacts.ClosedPort": {"allow_from": Limit(items=MAX_NETWORKS)},
    "MaintenanceMark": {
        "number": Limit(ceiling=MAX_MARK_NUMBER),
        "by": _MARK_TEXT,
        "reason": _MARK_TEXT,
        "models": Limit(items=MAX_MARK_MODELS),
    },
    "MaintenanceMark.Model": {"name": _MARK_TEXT, "role": _MARK_TEXT},
    "NodeSummary": {
        "problems": Limit(items=MAX_PROBLEMS),
        "notes": Limit(items=MAX_PROBLEMS, chars=MAX_LINE_CHARS),
        "engines": _PER_ENGINE,
        "tiers": Limit(items=8),
    },
    "NodeSummary.Problem": dict.fromkeys(("code", "message", "cause", "hint", "unit", "subject"), _LINE),
    "NodeSummary.RunningEngine": dict.fromkeys(
        ("model", "weights", "image", "image_digest", "options"), _LINE
    ),
    "NodeSummary.TierCounts": {"query_tokens": _TOKENS, "hit_tokens": _TOKENS},
    "Traffic": {
        "models": Limit(items=MAX_MODELS),
        "outages": Limit(items=MAX_MODELS),
        "teams": Limit(items=128),
    },
    "Traffic.Team": {
        "team": Limit(chars=64),
        "model": Limit(chars=MAX_SERVED_NAME_CHARS),
        "counts": Limit(items=32, chars=32, impossible_above=_MAX_REQUESTS),
    },
    "Traffic.Model": {
        "model": Limit(chars=MAX_SERVED_NAME_CHARS),
        "engines": _ENGINE_COUNT,
        "ready_engines": _ENGINE_COUNT,
        "responses": Limit(items=16, impossible_above=_MAX_REQUESTS),
        "ttft_counts": Limit(items=MAX_BUCKETS, impossible_above=_MAX_REQUESTS),
        "ttft_bounds_seconds": Limit(items=MAX_BUCKETS, impossible_above=math.inf),
    },
    "Traffic.Outage": {
        "model": Limit(chars=MAX_SERVED_NAME_CHARS),
        "text": Limit(chars=4 * MAX_SERVED_NAME_CHARS),
        "changed_nodes": Limit(items=8),
    },
    "TakeOverReply": {"epoch": _EPOCH},
    # ``PERMIT_SECONDS`` in ``daemon.verbs.cluster`` must not exceed it, or every ``Prepare`` is refused.
    "PrepareRequest": {"seconds": Limit(impossible_above=60)},
    "ChangeHoldersRequest": {"epoch": _EPOCH},
    "PeerEventsReply": {"events": Limit(items=MAX_EVENTS)},
    "PeerForwardRequest": dict.fromkeys(("rpc", "user", "command_id"), Limit(chars=64)),
    "ReportWorkersRequest": {"engines": _PER_ENGINE, "retired_names": Limit(items=MAX_MODELS)},
    "ReportedEngine": {"rank_ports": Limit(items=256), "api_key": Limit(chars=None)},
    "ReportWorkersRequest.Door": {"certificate": Limit(chars=None)},
    "ReportWorkersReply": {"counts": Limit(items=64), "certificate": Limit(chars=None)},
}


def malformed_error(what: str) -> ClusterError:
    """Returns the ``cluster.malformed`` error, for a message that no kvtierd would send."""
    return ClusterError(f"a message from a peer is malformed: {what}", code="cluster.malformed")


def to_line(text: str, max_chars: int = MAX_TEXT_CHARS) -> str:
    """Returns the text as a peer gets it, for a node that compares its own with theirs."""
    return to_printable_line(text, max_chars)


def fit[M: Message](message: M, max_chars: int = MAX_TEXT_CHARS) -> M:
    """Brings a message that is to be sent within the limits, in place, and returns it. No text stays longer."""
    _apply_limits(message, max_chars, is_received=False)
    return message


def accept[M: Message](message: M) -> M:
    """Brings a peer's message within the limits, in place, and returns it. Raises ``cluster.malformed``."""
    _apply_limits(message, MAX_TEXT_CHARS, is_received=True)
    return message


def check_seconds(name: str, value: float) -> float:
    """Does for one time what ``accept`` does, where the rest of its message needs no look."""
    return _check_number(name, sys.float_info.max, value)


def _apply_limits(message: Message, max_chars: int, *, is_received: bool) -> None:
    for apply in _list_rules(message.DESCRIPTOR, max_chars, is_received=is_received):
        apply(message)


@functools.cache
def _list_rules(descriptor: Any, max_chars: int, *, is_received: bool) -> list[Callable[[Any], None]]:
    """Returns a function for each field that has a limit."""
    limits = LIMITS.get(descriptor.full_name.removeprefix(f"{descriptor.file.package}."), {})
    rules: list[Callable[[Any], None]] = []
    for field in descriptor.fields:
        limit = limits.get(field.name, Limit())
        if is_map(field):
            bound_key, bound_value = (
                _make_bound(part, limit, max_chars, is_received) or unchanged
                for part in field.message_type.fields
            )
            rules.append(functools.partial(_bound_map, field.name, limit.items, bound_key, bound_value))
        elif field.message_type is not None:
            apply = functools.partial(_apply_limits, max_chars=max_chars, is_received=is_received)
            rules.append(functools.partial(_bound_messages, field, limit.items, apply))
        elif field.is_repeated:
            bound = _make_bound(field, limit, max_chars, is_received) or unchanged
            rules.append(functools.partial(_bound_list, field.name, limit.items, bound))
        elif bound_scalar := _make_bound(field, limit, max_chars, is_received):
            rules.append(functools.partial(_bound_scalar, field.name, bound_scalar))
    return rules


def _make_bound(field: Any, limit: Limit, max_chars: int, is_received: bool) -> Callable[[Any], Any] | None:
    """Returns the function that gives a value within the limit; ``None`` if any value is."""
    if field.type == FieldDescriptor.TYPE_STRING:
        if limit.chars is None:
            return None
        return functools.partial(to_printable_line, max_chars=min(limit.chars, max_chars))
    if limit.floor is not None:
        return functools.partial(max, limit.floor)
    if limit.ceiling is not None:
        return functools.partial(min, limit.ceiling)
    is_float = field.type in {FieldDescriptor.TYPE_DOUBLE, FieldDescriptor.TYPE_FLOAT}
    if not is_received or not (is_float or limit.impossible_above):
        return None
    largest = limit.impossible_above or sys.float_info.max
    return functools.partial(_check_number, field.full_name.removeprefix(f"{field.file.package}."), largest)


def _check_number(name: str, largest: float, value: float) -> float:
    if not 0 <= value <= largest:  # nor is NaN
        raise malformed_error(f"{name} is {value}")
    return value


def _bound_scalar(name: str, bound: Callable[[Any], Any], message: Any) -> None:
    value = getattr(message, name)
    if (bounded := bound(value)) != value:
        setattr(message, name, bounded)


def _bound_list(name: str, items: int | None, bound: Callable[[Any], Any], message: Any) -> None:
    if values := getattr(message, name):
        values[:] = list(map(bound, values[:items]))


def _bound_map(
    name: str,
    items: int | None,
    bound_key: Callable[[Any], Any],
    bound_value: Callable[[Any], Any],
    message: Any,
) -> None:
    if table := getattr(message, name):
        # Sorted, so that the same pairs stay each time.
        bounded = {bound_key(key): bound_value(value) for key, value in sorted(table.items())[:items]}
        table.clear()
        table.update(bounded)


def _bound_messages(field: Any, items: int | None, apply: Callable[[Any], None], message: Any) -> None:
    if not field.is_repeated:
        if message.HasField(field.name):
            apply(getattr(message, field.name))
        return
    parts = getattr(message, field.name)
    if items is not None and len(parts) > items:
        del parts[items:]
    for part in parts:
        apply(part)
