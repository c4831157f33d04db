"""Decides which engines a gateway lists. Pure: no I/O, no clock.

Each node reports its own engines; a gateway's list is made from the last report of every node.
"""

import collections
import dataclasses
import re
from collections.abc import Collection, Container, Iterable, Mapping, Sequence
from typing import Literal, NamedTuple

from kvtierd.cluster.v1.peers_pb2 import Traffic
from kvtierd.plan.gateway import Worker
from kvtierd.plan.gateways.launch import describe_weights_mismatch
from kvtierd.plan.network.addresses import LOOPBACK, MAX_PORT, canonical_host
from kvtierd.units.unit_state import UnitState
from kvtierd.units.views import UnitView

Listing = Literal["in", "fallback", "out"]

ADOPTED_SECONDS = 90.0  # how long an adopted engine keeps its listing without having generated a token
_URL = re.compile(r"https?://(?P<host>[\w.-]+|\[[\da-fA-F:.]+\]):(?P<port>\d{1,5})", re.ASCII)


@dataclasses.dataclass(frozen=True, slots=True)
class EngineEntry:
    """One engine in a node's report.

    Attributes:
        worker: Set once this instance has been listed, and kept: a new plan does not move a running engine.
        listing: "fallback": it may still answer, and is listed only while no healthy engine has its model and role.
        reason: Why it is not "in".
        served_name, role: Those of its worker, also while it has none; "" if it is to have none.
        is_headless: It is a part of an engine whose HTTP API is on another node.
        lacks_pool: It neither saves to the pool nor loads from there.
        is_on_trial: It runs a change that waits for a verdict, and so needs its share of the requests.
        api_key: The one that this instance requires; "" for none, ``None`` if that is not known.
    """

    unit: str
    instance: str = ""
    worker: Worker | None = None
    listing: Listing = "out"
    reason: str = ""
    served_name: str = ""
    role: str = ""
    is_headless: bool = False
    lacks_pool: bool = False
    is_on_trial: bool = False
    api_key: str | None = dataclasses.field(default=None, repr=False)

    @property
    def run_id(self) -> tuple[str, str]:
        """The unit and the instance, which identify this run of the engine on its node."""
        return self.unit, self.instance


@dataclasses.dataclass(frozen=True, slots=True)
class DoorReport:
    """A node's door. Its address is the node's."""

    port: int
    certificate: str
    is_running: bool = False


@dataclasses.dataclass(frozen=True, slots=True)
class WorkerReport:
    """A node's engines, and the names that were given up there.

    Attributes:
        is_door_only: The receiver's gateway gets to the engines in no other way, and is not told their keys.
    """

    engines: tuple[EngineEntry, ...] = ()
    retired_names: tuple[str, ...] = ()
    door: DoorReport | None = None
    is_door_only: bool = False


@dataclasses.dataclass(frozen=True, slots=True)
class Caller:
    """A gateway, as an engine's node knows it. ``is_direct``: it does not come through the door."""

    certificate: str = ""
    is_direct: bool = False


class EngineCount(NamedTuple):
    """How many engines of a model and role there are on all nodes, and to how many of them a gateway routes."""

    model: str
    role: str
    routed: int
    engines: int


def count_engines(reports: Iterable[WorkerReport], routed: Container[str]) -> tuple[EngineCount, ...]:
    """Counts the reported engines by served name and role. ``routed`` holds the ids of workers.

    Headless parts are left out. An engine that is listed as "out" never counts as routed.
    """
    groups: dict[tuple[str, str], list[bool]] = {}
    for entry in (entry for report in reports for entry in report.engines):
        if entry.is_headless:
            continue
        is_in = entry.worker is not None and entry.listing != "out" and entry.worker.id in routed
        role = entry.worker.role if entry.worker is not None else entry.role
        groups.setdefault((entry.served_name, role), []).append(is_in)
    return tuple(EngineCount(*key, sum(group), len(group)) for key, group in sorted(groups.items()))


@dataclasses.dataclass(frozen=True, slots=True)
class Confirmation:
    """The answer of a gateway's node to a report.

    Attributes:
        routed: The reported workers that the gateway routes to, by id, with their requests in flight.
        excluded: By id, why a worker that its node offers is not listed.
        running: Whether a gateway runs there. One that starts later reads the current list.
        problem: Why it is unknown what the gateway routes to.
        counts: The engines of all nodes.
        traffic: The gateway's clients.
        certificate: The one that the gateway shows at doors.
        way: How it reaches the reported engines: "door", "direct" or "undecided".
    """

    routed: Mapping[str, int] = dataclasses.field(default_factory=dict)
    excluded: Mapping[str, str] = dataclasses.field(default_factory=dict)
    running: bool = True
    problem: str = ""
    counts: tuple[EngineCount, ...] = ()
    traffic: Traffic | None = None
    certificate: str = ""
    way: str = "undecided"

    def routes_to(self, served_name: str, role: str) -> bool:
        """Returns whether the gateway routes to an engine of any node with this served name and role."""
        return any(count.routed for count in self.counts if (count.model, count.role) == (served_name, role))

    def confirms(self, entry: EngineEntry) -> bool:
        """Returns whether the gateway is known to route to the engine if it should, and not to if it should not.

        An entry without a worker is always confirmed.
        """
        if entry.worker is None:
            return True
        wanted = self.running and entry.listing != "out" and entry.worker.id not in self.excluded
        return not self.problem and (entry.worker.id in self.routed) == wanted


def next_engine_entry(
    view: UnitView,
    planned: Worker | str,
    before: EngineEntry | None,
    *,
    daemon_uptime_seconds: float,
    draining: bool = False,
    unfit: str = "",
    suspect: str = "",
    is_headless: bool = False,
) -> EngineEntry:
    """Returns an engine's entry for the next report: its worker, its listing, and why it is not "in".

    Args:
        planned: The worker that it would become now, or why it is none.
        before: Its last entry, which an earlier daemon may have saved.
        unfit: Why it cannot serve although it runs, such as a hang.
        suspect: Why it may be hung.
    """
    if view.pid is None or before is None or before.instance != view.instance:
        before = EngineEntry(view.id, view.instance or "")  # nothing carries over from another run
    # A run that was listed keeps its worker, since a new plan does not move it.
    worker = _follow_plan(before.worker, planned) if before.worker else planned
    if isinstance(worker, str):
        return EngineEntry(view.id, before.instance, reason=worker, is_headless=is_headless)
    why_unfit = unfit or ("it is being drained" if draining else "")
    listing, reason = _next_listing(view, before, daemon_uptime_seconds, unfit=why_unfit, suspect=suspect)
    has_been_listed = before.worker is not None or listing == "in"
    return dataclasses.replace(
        before,
        worker=worker if has_been_listed else None,
        listing=listing,
        reason=reason,
        served_name=worker.served_name,
        role=worker.role,
    )


def local_url(worker: Worker) -> str:
    """Returns where its own host reaches it."""
    return f"http://{LOOPBACK}:{_host_and_port(worker)[1]}" if worker.on_loopback else worker.url


def _follow_plan(running: Worker, planned: Worker | str) -> Worker:
    """Takes over whether other hosts get the engine, which changes with their gateways and restarts nothing."""
    if isinstance(planned, str) or local_url(planned) != local_url(running):
        return running
    reach = {"url": planned.url, "on_loopback": planned.on_loopback, "local_only": planned.local_only}
    return running.model_copy(update=reach)


def _next_listing(
    view: UnitView, before: EngineEntry, daemon_uptime_seconds: float, *, unfit: str, suspect: str
) -> tuple[Listing, str]:
    """Returns the listing for this run of an engine, and why that is not "in".

    A run that is down, stopping or ``unfit`` is "out". A ``suspect`` or unhealthy run is "fallback" if it was listed,
    else "out". An adopted run keeps its listing for ``ADOPTED_SECONDS``, and then becomes "fallback".
    """
    if view.pid is None or view.state is UnitState.STOPPING:
        return "out", f"it is {_STATE_PHRASES.get(view.state, view.state)}"
    if unfit:
        return "out", unfit
    if view.serving and not suspect:
        return "in", ""
    was_listed = before.listing != "out"
    if view.started:
        return "fallback" if was_listed else "out", suspect or "it fails its health checks"
    if not was_listed:
        return "out", "it has not generated a token yet"
    # It is listed although it has not started under this daemon: it was adopted, and probably still serves.
    # The view dates an adopted run from its own start, which may be weeks ago.
    if view.state is UnitState.STARTING and daemon_uptime_seconds > ADOPTED_SECONDS:
        return "fallback", "it has not generated a token since kvtierd started"
    return before.listing, before.reason


_STATE_PHRASES: Mapping[str, str] = {
    UnitState.PLANNED: "not started yet",
    UnitState.BACKOFF: "down",
    UnitState.FAILED: "down",
}


def is_well_formed(worker: Worker, node: str) -> bool:
    """Returns whether the worker's id belongs to ``node`` and its URL and ports are valid.

    A gateway refuses its whole list for one bad worker.
    """
    ports = _host_and_port(worker)[1], worker.bootstrap_port or 1, *worker.rank_ports
    own_id = re.fullmatch(rf"{re.escape(node)}/[!-~]+", worker.id)
    return bool(own_id) and all(0 < port <= MAX_PORT for port in ports)


def _host_and_port(worker: Worker) -> tuple[str, int]:
    """Returns a URL's host and port, the same for all spellings of an address. The port is 0 if the text is no URL."""
    url = _URL.fullmatch(worker.url)
    return (canonical_host(url["host"]), int(url["port"])) if url else (worker.url, 0)


def choose_workers(
    reports: Mapping[str, WorkerReport],
    here: str,
    model: str | None,
    peer_hosts: Mapping[str, Collection[str]],
    *,
    disaggregated: bool = False,
    models: Mapping[str, str] | None = None,
    mixed_weights: bool = False,
) -> tuple[list[Worker], dict[str, str]]:
    """Returns the workers to list for the gateway on node ``here``, and by id why other offered workers are left out.

    A worker is left out for an unfit or duplicate address, the wrong role or other weights, and as a fallback beside a
    healthy engine.

    Each served name stands for one model, normally the one in the settings. While no engine runs that model, one of
    the models that do run under the name takes its place.

    Args:
        model: The one that is preferred where names are not known.
        models: Served name -> its model by the settings. ``None``: only one model is served, under any name.
        mixed_weights: A name may stand for several models.
        peer_hosts: For each other node that may run engines, the addresses that its workers may have.
    """
    offered = []
    excluded = {}
    for node, entry in ((node, entry) for node, report in reports.items() for entry in report.engines):
        if (worker := entry.worker) is None or entry.listing == "out":
            continue
        why = (
            None if node == here else _why_not_list_peer_worker(worker, node, here, peer_hosts, reports[node])
        )
        is_prefill_or_decode = worker.role != "both"
        if why is not None:
            excluded[worker.id] = why
        elif is_prefill_or_decode != disaggregated:
            excluded[worker.id] = f"the gateway on {here} takes no engine of role {worker.role}"
        else:
            offered.append((entry, worker))
    workers = [worker for _, worker in offered]
    # The name "" groups the workers whose name does not count: all of them if only one model is served, and
    # otherwise those whose name is not known.
    names = _served_names_by_id(workers) if models is not None else {worker.id: "" for worker in workers}
    if models is None or not mixed_weights:
        excluded |= _exclusions_for_other_weights(workers, names, {"": model or "", **(models or {})})
    offered = [(entry, worker) for entry, worker in offered if worker.id not in excluded]
    healthy = {(names[w.id], w.role) for e, w in offered if e.listing == "in"}
    by_address: dict[tuple[str, int], Worker] = {}
    # Of workers with one address the first gets it, so healthy ones come first. The id keeps the choice stable.
    by_priority = sorted(offered, key=lambda pair: (pair[0].listing != "in", pair[1].id))
    for entry, worker in by_priority:
        address = _host_and_port(worker)
        if entry.listing == "fallback" and (names[worker.id], worker.role) in healthy:
            excluded[worker.id] = entry.reason
        elif address not in by_address:
            by_address[address] = worker
        else:
            excluded[worker.id] = f"another worker has the address {worker.url}"
    return sorted(by_address.values(), key=lambda w: w.id), excluded


def _served_names_by_id(workers: Sequence[Worker]) -> dict[str, str]:
    """Returns each worker's served name by id. One whose driver names none gets that of the same model."""
    by_model = {worker.model: worker.served_name for worker in workers if worker.served_name}
    return {worker.id: worker.served_name or by_model.get(worker.model, "") for worker in workers}


def _exclusions_for_other_weights(
    workers: Sequence[Worker], names: Mapping[str, str], wanted: Mapping[str, str]
) -> dict[str, str]:
    """Returns, by id, why a worker must stay out so that each served name stands for one model.

    ``names`` maps ids to served names, and ``wanted`` served names to models. If no worker has the wanted model, the
    first model in sorted order stays. Beside named workers, a worker without a name stays out.
    """
    offered: dict[str, set[str]] = collections.defaultdict(set)
    for worker in workers:
        offered[names[worker.id]].add(worker.model)
    excluded = {}
    for worker in workers:
        name = names[worker.id]
        # While no engine has the wanted model any other will do, and min picks the same one each time.
        served = wanted[name] if wanted.get(name) in offered[name] else min(offered[name])
        if not name and len(offered) > 1:
            excluded[worker.id] = (
                "it is not known under which name it serves, and the gateway has other models"
            )
        elif worker.model != served and name:
            excluded[worker.id] = describe_weights_mismatch(worker.model, name, served)
        elif worker.model != served:
            excluded[worker.id] = f"its model is {worker.model!r}, and the gateway serves {served!r}"
    return excluded


def _why_not_list_peer_worker(
    worker: Worker, node: str, here: str, peer_hosts: Mapping[str, Collection[str]], report: WorkerReport
) -> str | None:
    """Returns a reason if the peer may run no engines, or its worker's address is loopback or unknown; else ``None``."""
    host, _ = _host_and_port(worker)
    if node not in peer_hosts:
        return f"{node} runs no engines, by the settings of {here}"
    if worker.local_only:
        return f"it listens on loopback, which the gateway on {here} cannot reach"
    # Through a door, the gateway connects only to the peer's own address.
    if not report.is_door_only and host not in peer_hosts[node]:
        return (
            f"{here} does not know {host} as an address of {node}; add it there to [gateway] engine_addresses"
        )
    return None


def worker_state(
    entry: EngineEntry,
    answers: Mapping[str, Confirmation],
    silent_node: str = "",
    once_routed: Container[str] = (),
) -> tuple[str, str]:
    """Returns an engine's state ("in", "joining", "leaving", "out" or "unknown") and the reason, for operators.

    ``answers`` are those of the gateways, by node. ``silent_node`` names the engine's node if that has fallen silent.
    ``once_routed`` has the ids of the workers that had joined.
    """
    if entry.worker is None:
        return "out", entry.reason
    worker_id = entry.worker.id
    routed = any(worker_id in answer.routed for answer in answers.values())
    if entry.listing == "out":
        return "leaving" if routed else "out", entry.reason
    if silent_node and routed:
        # A gateway's health checks take from 15 s to minutes to notice a lost host.
        return "unknown", f"{silent_node} does not answer, but the gateway has not given its engine up"
    if silent_node:
        return "out", f"{silent_node} does not answer"
    missing = []
    for node, answer in answers.items():
        if answer.problem:
            missing.append(("unknown", f"no answer from the gateway on {node}"))
        elif not answer.running:
            missing.append(("out", f"no gateway runs on {node}"))
        elif worker_id in answer.excluded:
            missing.append(("out", answer.excluded[worker_id]))
        elif worker_id not in answer.routed and worker_id in once_routed:
            # A gateway can miss a lost host's engine before that host counts as silent.
            missing.append(
                ("out", f"the gateway on {node} no longer gets 200 from {entry.worker.url}/health")
            )
        elif worker_id not in answer.routed:
            missing.append(
                ("joining", f"listed, but the gateway on {node} has no 200 from {entry.worker.url}/health")
            )
    if routed:
        state = "in"
    elif missing:
        state, _ = missing[0]
    else:
        state = "unknown"
    return state, "; ".join(dict.fromkeys(why for _, why in missing)) or entry.reason
