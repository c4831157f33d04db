"""Describes an outage: what the clients get, the likely cause, and the command that ends it. Pure.

No sentence has a figure, so that all nodes have the same one and the cluster's status shows it once.
"""

import shlex

from kvtierd.base.problems import Problem, ProblemKind
from kvtierd.base.wording import join_names, unit_name
from kvtierd.traffic.counts import OVERLOAD, SERVER_FAILURES, UNKNOWN_FAILURE
from kvtierd.traffic.outage import ServiceRecord

OUTAGE = ProblemKind("clients.outage", "The clients of a model are not served.", is_cluster_wide=True)


def describe_gateway_outage(
    record: ServiceRecord, gateway_node: str, *, engines: int, can_serve: bool, missing_role: str = ""
) -> Problem:
    """Describes an outage that a gateway has seen. ``engines`` counts those of the model, ready or not."""
    nodes = join_names(record.changed_nodes)
    rollback = f"kvtierctl rollback on {nodes}"
    if record.model and not engines:
        cause = f"its last engine was removed or renamed on {nodes or 'its node'}"
        advice = f"{rollback if nodes else 'kvtierctl rollback there'}; {_retire_advice(record.model)}"
    elif record.model and not can_serve:
        cause = (
            f"none of its {missing_role} engines is ready" if missing_role else "none of its engines is ready"
        )
        advice = f"kvtierctl why on {gateway_node} names what each waits for"
    elif record.failure == "401":
        cause = "they lack the key that is asked for since a change"
        advice = f"give them the key; if the change was one of api_key_file, {rollback} takes it back"
    elif record.failure not in SERVER_FAILURES:
        cause = f"they are refused since a change on {nodes}"
        advice = rollback
    elif record.failure == OVERLOAD:
        cause = f"the queue of the gateway on {gateway_node} is full, and hardly a request ends"
        advice = "kvtierctl why shows whether an engine hangs; if none does, add engines or raise [gateway] max_requests"
    else:
        cause = "its engines answer with errors" + (f" since a restart on {nodes}" if nodes else "")
        advice = (
            f"{rollback}, if a change came with it"
            if nodes
            else f"kvtierctl logs gateway on {gateway_node} has them"
        )
    return OUTAGE(_what_clients_get(record), cause=cause, hint=advice, subject=record.model)


def describe_engine_outage(record: ServiceRecord, unit: str, served_name: str, *, is_ready: bool) -> Problem:
    """Describes an outage that one of this node's engines has seen.

    ``served_name`` is what the engine serves now. Without ``is_ready``, the text only says that the engine is starting.
    """
    name = unit_name(unit)
    if not is_ready:
        return _describe_still_starting(record.model)
    if served_name != record.model:
        cause = f"it serves {served_name} since its change"
        advice = f"kvtierctl rollback; {_retire_advice(record.model)}"
    elif record.changed_nodes:
        cause = "they were served before its last start"
        advice = "kvtierctl rollback, if a change came with that start"
    else:
        cause = "it is ready, but fails its requests"
        advice = f"kvtierctl logs {name} says why"
    message = f"{_what_clients_get(record)} from {name}"
    return OUTAGE(message, cause=cause, hint=advice, unit=unit, subject=record.model)


def describe_lost_address(
    model: str, url: str, *, is_gateway: bool, is_starting: bool, gateway_url: str = ""
) -> Problem:
    """Describes a gateway or an engine that was removed while it served clients.

    With ``is_starting``, the text tells of the new start instead, without ``url``. ``gateway_url`` is where this
    node's gateway listens now, if it has one.
    """
    if is_starting:
        return _describe_still_starting(model, "the gateway" if is_gateway else "its engine")
    what = "the gateway" if is_gateway else "its last engine"
    fate = f"has moved to {gateway_url}" if is_gateway and gateway_url else "was removed"
    return OUTAGE(
        f"clients of {model} cannot connect",
        cause=f"{what} at {url} {fate} while in use",
        hint=f"kvtierctl rollback; {_retire_advice(model)}",
        subject=model,
    )


def _describe_still_starting(model: str, what: str = "its engine") -> Problem:
    return OUTAGE(
        f"clients of {model} are not served yet",
        cause=f"{what} is being started again",
        hint="kvtierctl status --watch",
        subject=model,
    )


def _what_clients_get(record: ServiceRecord) -> str:
    """Returns a phrase such as "clients of MODEL get 5xx"."""
    status = "errors" if record.failure == UNKNOWN_FAILURE else record.failure
    return f"clients of {record.model or 'the gateway'} get {status}"


def _retire_advice(model: str) -> str:
    """Returns the advice to run ``kvtierctl apply --retire`` if the model's removal is intended."""
    return f"if that is meant, kvtierctl apply --retire {shlex.quote(model)}"
