"""Stands in for the endpoints, the MetaService and the holders, and follows wrong blocks through them.

An engine that ignores a failed load has wrong blocks. While its endpoint passes requests it saves them in the pool,
and from there they reach every engine with the same weights whose endpoint passes requests. Only a flush or the end
of a run cleans an engine, and only a purge or the loss of all holders cleans the pool.
"""

import dataclasses
import itertools

from kvtierd import __version__
from kvtierd.errors import EndpointError

HOLDER_BYTES = 64 * 1024**2


@dataclasses.dataclass
class EndpointState:
    """One host's endpoint. ``epoch`` and ``quarantined`` outlast its process."""

    run: object = None
    target: dict | None = None
    epoch: int = 0
    mode: str = "serve"
    admission: str = "all"
    quarantined: bool = False
    meta_instance: str | None = None
    is_reaching_meta: bool = False
    drain_deadlines: dict[str, float] = dataclasses.field(default_factory=dict)


class SimulatedPool:
    """``wrong_keys`` are the models and weights of which the pool has wrong blocks."""

    def __init__(self, world):
        self.wrong_keys = set()
        self._world = world
        self._endpoints = {name: EndpointState() for name in world.layout.engines_by_host}

    def is_quarantined(self, host):
        return self._endpoints[host.name].quarantined

    def join(self, run):
        """Gives the run a rank if the pool admits new clients, and returns whether the run has a rank."""
        if run.rank is None and self._meta_of(run.host) and self._all_on_path(run.host, admission="all"):
            taken_ranks = {member.rank for member in self._members()}
            run.rank = next(rank for rank in itertools.count() if rank not in taken_ranks)
        return run.rank is not None

    def purge(self):
        self._world.trace("  the pool is purged")
        self.wrong_keys.clear()

    def carry_traffic(self):
        """Lets each engine save and load blocks once."""
        members = self._members()
        if not any(member.kind == "pool" for member in members):
            self.wrong_keys.clear()
            return
        engines = [run for run in members if run.kind == "engine" and run.serves and self._passes(run.host)]
        self.wrong_keys |= {(run.service, run.values["W"]) for run in engines if run.has_wrong_blocks}
        for run in engines:
            run.has_wrong_blocks |= (run.service, run.values["W"]) in self.wrong_keys

    def _members(self):
        return [run for run in self._world.running() if run.rank is not None]

    def _passes(self, host):
        is_open = self._all_on_path(host, mode="serve", quarantined=False, drain_deadlines={})
        return is_open and self._meta_of(host) is not None

    def _all_on_path(self, host, **expected):
        """Whether the host's endpoint and the master's both have these attributes."""
        states = (self._endpoint(host), self._endpoint(self._world.master))
        return all(getattr(state, name) == value for state in states for name, value in expected.items())

    def _meta_of(self, host):
        """Returns the MetaService that this host's endpoint reaches, if any."""
        for hop in (host, self._world.master):
            state = self._endpoints[hop.name]
            if state.run is None or not state.run.listens or state.target is None:
                return None
        return next((run for run in self._world.master.backend.running("meta") if run.listens), None)

    def _endpoint(self, host):
        """Returns the endpoint's state, brought up to date with the processes."""
        state = self._endpoints[host.name]
        run = host.backend.last_runs.get("endpoint")
        if run is not state.run:
            target = None if len(self._endpoints) > 1 else {"meta": "127.0.0.1:5001"}
            state = EndpointState(run, target, state.epoch, quarantined=state.quarantined)
            self._endpoints[host.name] = state
        meta = self._meta_of(host)
        instance = meta.process.instance if meta else None
        if state.is_reaching_meta and instance != state.meta_instance:
            self._close_for_recovery(state)
        state.is_reaching_meta = meta is not None
        state.meta_instance = instance or state.meta_instance
        now_seconds = self._world.now_seconds
        state.drain_deadlines = {name: at for name, at in state.drain_deadlines.items() if at > now_seconds}
        return state

    def _close_for_recovery(self, state):
        state.admission = "survivors"
        if state.mode != "quiesce":
            state.mode = "recover"

    # -- the endpoint's control socket

    def answer_command(self, host, command, arguments):
        """Returns the result of a command. Raises ``EndpointError``."""
        state = self._endpoint(host)
        match command:
            case "status":
                return self._status(host, state)
            case "set_target":
                if arguments["target"] != state.target:
                    self._close_for_recovery(state)
                state.target = arguments["target"]
                state.epoch = arguments.get("epoch", 0)
            case "serve" | "recover" | "quiesce":
                state.mode = command
            case "admit":
                state.admission = arguments["who"]
            case "quarantine":
                state.quarantined = arguments["on"]
                self._world.trace(
                    f"  the quarantine on {host.name} is {'on' if state.quarantined else 'off'}"
                )
            case "begin_drain":
                state.drain_deadlines[arguments["name"]] = self._world.now_seconds + arguments["seconds"]
            case "end_drain":
                state.drain_deadlines.pop(arguments["name"], None)
            case "unmount":
                return {"unmounted": True}
            case "wait_drained" | "forget_keys" | "set_recomputing" | "reload":
                pass
            case _:
                raise EndpointError(f"{command} is not simulated", code="endpoint.request")
        return {"took_seconds": 0.0, "peers": []}

    def _status(self, host, state):
        members = self._members()
        clients = [
            {"pid": run.process.pid, "rank": run.rank, "provider": run.kind == "pool"}
            | {"joined": True, "connected": True, "back": state.is_reaching_meta}
            for run in members
            if run.host is host
        ]
        is_master = host is self._world.master
        peers = sorted({run.host.name for run in members} - {host.name}) if is_master else []
        return {
            "version": __version__,
            "mode": state.mode,
            "admission": state.admission,
            "target": state.target,
            "quarantined": state.quarantined,
            "epoch": state.epoch,
            "epoch_seen": state.epoch,
            "backend": {"reachable": state.is_reaching_meta, "life": state.meta_instance},
            "survivors": {"expected": len(clients), "back": len(clients) if state.is_reaching_meta else 0},
            "inbound": {"peers": [{"name": name, "links": 1} for name in peers]},
            "gate": {"on": True, "ranks": [run.rank for run in members if run.kind == "pool"]},
            "drains": len(state.drain_deadlines),
            "clients": clients,
        }

    # -- the MetaService's HTTP interface

    def answer_meta_request(self, path):
        """Returns the body as text or as JSON values."""
        members = [run for run in self._members() if self._meta_of(run.host)]
        holders = [run for run in members if run.kind == "pool"]
        match path:
            case "/health":
                return {"status": "ok", "service_ready": True}
            case "/metrics":
                return f"memcache_stored_keys {len(self.wrong_keys)}\nmemcache_evict_running 0\n"
            case "/api/v1/capacity/usage":
                return {"cpu": _usage(len(holders) * HOLDER_BYTES), "npu": _usage(0)}
            case "/api/v1/capacity/segment_remaining":
                segment = _usage(HOLDER_BYTES) | {"medium": "DRAM", "remaining_bytes": HOLDER_BYTES}
                return {"segments": [segment | {"segment_name": f"rank-{run.rank}-dram"} for run in holders]}
            case "/api/v1/mf/cluster_status":
                ranks = [
                    {
                        "rank": run.rank,
                        "role": "provider" if run in holders else "proxy",
                        "state": "RANK_ACTIVE",
                    }
                    for run in members
                ]
                server = {"aliveRanks": [run.rank for run in members], "groupManager": {"ranks": ranks}}
                return {"mf_cluster": [{"server": server}]}
        raise LookupError(f"the MetaService's {path} is not simulated")


def _usage(total_bytes):
    return {"total_bytes": total_bytes, "used_bytes": 0, "free_bytes": total_bytes}
