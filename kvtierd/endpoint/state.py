"""The endpoint's state machine: mode, admission, target and MetaService health. No I/O, no clock.

Modes: ``serve``; ``quiesce`` (a planned stop: requests are held, then answered as misses); ``recover`` (the
MetaService died without a quiesce: all lookups miss until the daemon has seen the survivors return, has purged the pool
unless the reuse gate vouches for it, and sends ``serve``).

Admission: ``all`` or ``survivors`` (only processes that had joined before). It closes whenever all links break,
because a new client that joins ahead of the survivors is given a survivor's rank. Only the daemon reopens it.

The target is the local MetaService, the master's endpoint, or ``None`` while there is no master. A higher epoch
with a different target counts as a death, because the new MetaService has different metadata. No target, or a
higher epoch that was seen but not assigned, only *suspends*: data requests miss and nobody is admitted, but links
stay open. The next target may be the same, and a provider that loses its link may be fenced (see ``peers.hop``).
"""

from __future__ import annotations

import base64
import dataclasses
import enum
from typing import Any

from kvtierd.endpoint.clients import ClientProcess, ClientTable, Identity
from kvtierd.endpoint.epochs import Epochs
from kvtierd.endpoint.gate.history import ListHistory
from kvtierd.endpoint.gate.reuse import ReuseGate
from kvtierd.endpoint.relay.actions import Mode
from kvtierd.endpoint.targets import AnyTarget, PeerTarget, Target, parse_target, target_dict

MAX_SAVED_SURVIVORS = 512


class Admission(enum.StrEnum):
    """Who may connect."""

    ALL = "all"
    SURVIVORS = "survivors"


@dataclasses.dataclass(slots=True)
class Backend:
    """The known state of the MetaService. Times are Unix seconds; ``deaths`` counts how often it was found gone.

    ``since`` is set from its first reply until it is known to be gone. ``gone``: nothing listened at the last
    health check. ``process``: the one that replied, if found. For the instance id and connection generation see
    ``peers.hop``.
    """

    reachable: bool = False
    since: float | None = None
    last_error: str = "not tried yet"
    deaths: int = 0
    gone: bool = False
    process: Identity | None = None
    instance_id: int = 0
    connection_generation: int = 0

    def as_dict(self) -> dict[str, Any]:
        """The ``backend`` object of ``status``."""
        return {
            "reachable": self.reachable,
            "reachable_since_unix_seconds": self.since if self.reachable else None,
            "last_error": self.last_error,
            "deaths": self.deaths,
            "life": f"{self.instance_id:016x}" if self.instance_id else None,
        }


class EndpointState:
    """The rules of modes and admission, and the table of clients.

    ``revision`` grows with every change worth saving.
    """

    def __init__(
        self,
        target: AnyTarget | None,
        *,
        purge_on_unclean: bool,
        quiesce_limit_seconds: float = 60.0,
        cluster: str = "",
    ) -> None:
        self.target = target
        self.configured_target = target
        self.epochs = Epochs(cluster)
        self.suspended = False
        self.target_generation = 0  # increases when existing links become invalid
        self.mode = Mode.SERVE
        self.mode_reason = "start"
        self.admission = Admission.ALL
        self.backend = Backend()
        self.quarantined = False  # the pool may hold wrong blocks, so mode ``serve`` gives misses too
        self.clients = ClientTable()
        self.gate = ReuseGate(discards=purge_on_unclean)  # only the master's gets frames; not saved
        self.quiesced = False
        self.held_until: float | None = None  # see ``hold``; not saved
        self.newcomers_wait_until: float | None = None  # after a planned stop or a cut; not saved
        self.stopped_quiet = False  # this endpoint is ending, and leaves its successor no open copy
        self.draining_since: float | None = None  # not saved
        self.drains: dict[str, float] = {}  # by name, when each ends at the latest; not saved
        self.likely_meta_pid: int | None = None  # spares the search of all processes for a new MetaService
        self.revision = 0
        self._purge_on_unclean = purge_on_unclean
        self._quiesce_limit_seconds = quiesce_limit_seconds
        self._quiesce_ends_at: float | None = None

    @property
    def route(self) -> AnyTarget | None:
        """Where new links may go now; ``None`` when there is no master, or what is known of it is out of date."""
        return self.target if self.may_relay else None

    @property
    def may_relay(self) -> bool:
        """False while there is no master, or what is known of it is out of date."""
        return not (self.suspended or self.epochs.outdated)

    @property
    def link_mode(self) -> Mode:
        """What links do: the mode, ``hold`` in a switchover, ``recover`` while they may not relay, or ``drain``."""
        if self.held_until is not None:
            return Mode.HOLD
        if not self.may_relay or (self.quarantined and self.mode is Mode.SERVE):
            return Mode.RECOVER
        return Mode.DRAIN if self.drains and self.mode is Mode.SERVE else self.mode

    def must_rejoin_store_first(self, client: ClientProcess, process: ClientProcess) -> bool:
        """Whether a provider's next link to the MetaService has to wait until the config store has accepted the rank.

        The MetaService keeps one link for each rank and ignores a second, so it could never call that provider again.
        It also clears a lost rank's memory seconds later, even if that was registered anew. The store accepts the rank
        only after both are over. On the master's node, ``EndpointService.cut`` sees the end of the old link itself.
        """
        is_behind_hop = isinstance(self.target, PeerTarget)
        has_lost_this_store = process.lost_store_id == self.backend.instance_id
        return is_behind_hop and has_lost_this_store and client.provider

    # -- the MetaService comes and goes ----------------------------------------------------------

    def backend_found(
        self,
        unix_seconds: float,
        *,
        process: Identity | None = None,
        instance_id: int = 0,
        connection_generation: int = 0,
    ) -> bool:
        """Records a successful health check. Returns whether the MetaService was unreachable before.

        Behind a hop the two ids come from the master's endpoint. For a local MetaService they are fresh random
        numbers, used only if the process has changed. A replacement between two checks counts as a death.
        """
        backend = self.backend
        # The MetaService can die and be restarted between two checks, so that no check finds it gone.
        # Its keys may be wrong all the same, so the death is recorded before the new one is.
        if backend.since is not None and self._is_another_instance(process, instance_id):
            self.backend_gone("another MetaService answers")
        if isinstance(self.target, PeerTarget):
            backend.instance_id = instance_id
            backend.connection_generation = connection_generation
        else:
            same_process = process is not None and process == backend.process
            newly_started = backend.since is None and not same_process
            if newly_started or not backend.instance_id:
                backend.instance_id = instance_id
            backend.connection_generation = backend.connection_generation or connection_generation
        backend.process = process or backend.process
        backend.gone = False
        if backend.reachable:
            return False
        if backend.since is None:
            self.revision += 1
        backend.reachable = True
        backend.since = unix_seconds
        backend.last_error = ""
        return True

    def _is_another_instance(self, process: Identity | None, instance_id: int) -> bool:
        if isinstance(self.target, PeerTarget):
            return bool(self.backend.instance_id) and instance_id != self.backend.instance_id
        return process is not None and self.backend.process not in (None, process)

    def backend_silent(self, why: str) -> None:
        """Records a timeout. The MetaService may be alive, so there is no purge and admission stays open."""
        self.backend.reachable = False
        self.backend.gone = False
        self.backend.last_error = why

    def backend_gone(self, why: str) -> None:
        """Nobody listens at the target. The first time after it was there counts as its death."""
        was_there = self.backend.since is not None
        self.backend.reachable = False
        self.backend.gone = True
        self.backend.last_error = why
        if not was_there:
            return
        self.backend.since = self.backend.process = None
        self.backend.connection_generation = 0
        self.backend.deaths += 1
        self._on_backend_replaced("the MetaService went away")

    def _on_backend_replaced(self, what: str) -> None:
        """Closes admission and sets the mode: the next MetaService may have different metadata."""
        self.admission = Admission.SURVIVORS
        self.gate.begin_rebuild()
        # A death before the quiesce is complete is unplanned: writes may still have been under way.
        if self.mode is Mode.QUIESCE and self.quiesced:
            self.mode_reason = "stopped as planned"
        elif self._purge_on_unclean:
            self._set_mode(Mode.RECOVER, f"{what}, not after a quiesced stop")
        else:
            self._set_mode(Mode.SERVE, f"{what}; purge_on_unclean is false")
        self.revision += 1

    # -- commands --------------------------------------------------------------------------------

    def serve(self) -> None:
        self.held_until = None
        # The daemon may have decided before the doubt arose.
        self._set_mode(Mode.RECOVER if self.gate.in_doubt else Mode.SERVE, "command")
        self.gate.end_rebuild()

    def recover(self) -> None:
        """Data requests are answered as misses until ``serve``."""
        self._set_mode(Mode.RECOVER, "command")

    def set_quarantine(self, *, on: bool) -> None:
        """Unlike ``recover``, a quarantine outlasts every change of the mode."""
        self.quarantined = on
        self.revision += 1

    def quiesce(self, now: float) -> None:
        """Data requests are held from now on. Ends by itself after the limit, should the daemon be gone."""
        self._set_mode(Mode.QUIESCE, "command")
        self._quiesce_ends_at = now + self._quiesce_limit_seconds

    def mark_quiesced(self, now: float) -> None:
        """Everything was answered and it was quiet: a death from now on is a planned stop."""
        self.quiesced = True
        self._quiesce_ends_at = now + self._quiesce_limit_seconds  # however long it took to get quiet
        self.gate.exclude_absent()
        self.revision += 1

    def begin_drain(self, name: str, seconds: float, now: float) -> None:
        """Begins the drain with this name, or renews it."""
        if not self.drains:
            self.draining_since = now
        self.drains[name] = now + seconds

    def end_drain(self, name: str) -> None:
        self.drains.pop(name, None)
        self._note_end_of_drains()

    def _note_end_of_drains(self) -> None:
        if not self.drains:
            self.draining_since = None

    def admit(self, who: Admission) -> None:
        """Sets which clients may connect."""
        self.admission = who
        self.revision += 1

    def set_connection_generation(self, connection_generation: int) -> None:
        """All links to the MetaService are cut together."""
        self.backend.connection_generation = connection_generation

    def set_target(self, target: AnyTarget | None, epochs: Epochs | None = None, now: float = 0.0) -> bool:
        """Sets the target of new links. Returns whether the master changed, so that existing links must be dropped.

        Args:
            target: the new one; ``None`` suspends.
            epochs: what ``Epochs.assign`` gave for it, and was saved; ``None``: no epochs, as on a host of its own.
            now: monotonic.
        """
        if epochs is not None:
            is_own_successor = target == self.target and epochs.assigned <= self.epochs.assigned + 1
            if isinstance(target, Target) and epochs.assigned > 1 and not is_own_successor:
                self.gate.lost_leases.record_takeover(now)
            self.epochs = epochs
        self.revision += 1
        between_masters = target is None and self.epochs.assigned > 0
        if between_masters and self.target is not None:
            # The same master may be elected again, so the target and its links are kept.
            self.suspended = True
            self.backend_silent("no master at present")
            return False
        self.suspended = False
        if target == self.target:
            return False
        self.target = target
        self.backend = Backend(deaths=self.backend.deaths)
        if not self.epochs.assigned:
            return False
        # A client may be connecting to the old target right now. Its admission compares this number
        # before and after, and drops that connection.
        self.target_generation += 1
        self.gate.forget_ranks()
        self._on_backend_replaced(f"epoch {self.epochs.assigned} has another master")
        return True

    def see_epoch(self, epochs: Epochs) -> None:
        """Records an epoch seen from a peer; a higher one invalidates the assigned target."""
        self.epochs = epochs
        self.revision += 1
        if epochs.outdated:
            self.backend_silent(f"epoch {epochs.seen} has begun; here epoch {epochs.assigned} is known")

    def expire(self, now: float) -> bool:
        """Ends a drain, hold or quiesce that has reached its time limit, and returns whether it did."""
        if self.newcomers_wait_until is not None and now >= self.newcomers_wait_until:
            self.newcomers_wait_until = None
        if any(now >= until for until in self.drains.values()):
            self.drains = {name: until for name, until in self.drains.items() if now < until}
            self._note_end_of_drains()
            return True
        if self.held_until is not None and now >= self.held_until:
            self.held_until = None
            return True
        if self.mode is not Mode.QUIESCE or self._quiesce_ends_at is None or now < self._quiesce_ends_at:
            return False
        self._set_mode(Mode.SERVE, "quiesce reached its limit")
        return True

    def _set_mode(self, mode: Mode, reason: str) -> None:
        self.mode = mode
        self.mode_reason = reason
        self.quiesced = False
        self._quiesce_ends_at = None
        self.revision += 1

    # -- clients ---------------------------------------------------------------------------------

    @property
    def has_lost_leases(self) -> bool:
        """Whether this is the master, and a copy may still use memory on which it has lost its lease."""
        return isinstance(self.target, Target) and self.gate.lost_leases.may_be_in_use

    @property
    def admits_newcomers(self) -> bool:
        # A new provider would get the rank and the addresses of a lost one, and old copies would reach its memory.
        if self.has_lost_leases:
            return False
        return self.admission is Admission.ALL and self.newcomers_wait_until is None

    def admits(self, client: ClientProcess) -> bool:
        """Whether this process may be connected to the MetaService now."""
        return (self.admits_newcomers or client.survivor) and not client.fenced

    def joined(self, client: ClientProcess) -> None:
        """Records the client's completed handshake."""
        if not client.survivor:
            client.joined = True
            client.left = client.has_broken_join = False
            self.revision += 1

    def fence(self, client: ClientProcess) -> bool:
        """Bars the process from rejoining the pool. Returns whether that is new."""
        if client.fenced:
            return False
        client.fenced = True
        self.revision += 1
        return True

    # -- what survives a restart of the endpoint -------------------------------------------------

    def to_save(self) -> dict[str, Any]:
        """The content of the state file."""
        joined = [client for client in self.clients if client.joined]
        joined.sort(key=lambda client: client.links, reverse=True)  # the limit drops disconnected ones first
        return {
            "mode": self.mode.value,
            "mode_reason": self.mode_reason,
            "quiesced": self.quiesced,
            "quarantined": self.quarantined,
            "stopped_quiet": self.stopped_quiet,
            "admission": self.admission.value,
            "target": target_dict(self.target),
            "configured_target": target_dict(self.configured_target),
            "epochs": self.epochs.to_save(),
            "suspended": self.suspended,
            "backend": _backend_entry(self.backend),
            "survivors": [_survivor_entry(client) for client in joined[:MAX_SAVED_SURVIVORS]],
        }

    def restore_epochs(self, saved: dict[str, Any]) -> None:
        """Restores only the epochs, from a damaged file or an earlier boot. The daemon must assign the target again."""
        same_configuration = saved.get("configured_target") == target_dict(self.configured_target)
        self.epochs = Epochs.restore(
            saved.get("epochs"), self.epochs.cluster, same_configuration=same_configuration
        )
        if self.epochs.assigned:
            self.target = None

    def restore(self, saved: dict[str, Any], now: float, unix_seconds: float) -> None:
        """Restores the output of ``to_save``. Raises ``KeyError``, ``ValueError`` or ``TypeError`` if it is damaged.

        The restart broke every connection, so only survivors are admitted, if there are any. A MetaService that is
        missing now counts as having died.
        """
        # Parsing comes first, so that a damaged entry does not leave half of the clients restored.
        mode = Mode(saved["mode"])
        admission = Admission(saved["admission"])
        saved_target = parse_target(saved["target"])
        same_configuration = parse_target(saved["configured_target"]) == self.configured_target
        survivors = [_Survivor.parse(value) for value in saved["survivors"][:MAX_SAVED_SURVIVORS]]
        instance_id, process = _parse_backend(saved.get("backend"))
        self.restore_epochs(saved)
        if mode is Mode.QUIESCE:
            self.quiesce(now)
        else:
            self._set_mode(mode, str(saved["mode_reason"])[:200])
        self.quiesced = bool(saved["quiesced"]) and mode is Mode.QUIESCE
        self.admission = admission
        self.quarantined = bool(saved.get("quarantined"))
        if same_configuration:
            self.target = saved_target
            self.suspended = bool(saved.get("suspended")) and saved_target is not None
            self.backend.instance_id = instance_id
            self.backend.process = process
        for survivor in survivors:
            survivor.put_into(self.clients, now, unix_seconds)
        if survivors:
            self.admission = Admission.SURVIVORS
        had_backend = bool(survivors or (self.epochs.assigned and self.backend.instance_id))
        if had_backend:
            # It may have died while no endpoint ran. ``backend_gone`` counts a death only if this is set.
            self.backend.since = unix_seconds
            if saved.get("stopped_quiet") is not True:
                self.gate.lost_leases.record_takeover(now)


@dataclasses.dataclass(frozen=True, slots=True)
class _Survivor:
    """A client's entry in the state file."""

    identity: Identity
    name: str
    has_rank: bool | None
    rank: int | None
    provider: bool
    fenced: bool
    connection_generations: dict[int, int]
    rank_owners: dict[int, str]
    left: bool
    joins: int
    by_rank: dict[int, ClientProcess]
    carried: bytes  # answers that its callers wait for
    layerwise: bool
    queries: bool
    gated_ranks: list[int]

    @classmethod
    def parse(cls, value: dict[str, Any]) -> _Survivor:
        has_rank = value["has_rank"]
        rank = value.get("rank")
        valid_rank = isinstance(rank, int) and not isinstance(rank, bool) and rank >= 0
        generations = value.get("eras", [])[:2]  # one for each port
        processes = value.get("by_rank", [])
        return cls(
            identity=Identity(int(value["pid"]), int(value["start_ticks"]), str(value["address"])),
            name=str(value["name"])[:64],
            has_rank=has_rank if isinstance(has_rank, bool) else None,
            rank=rank if valid_rank else None,
            provider=value.get("provider") is True,
            fenced=value.get("stranded") is True,
            connection_generations={int(port): int(generation) for port, generation in generations},
            rank_owners=_parse_owners(value.get("rank_owners", [])),
            left=value.get("left") is True,
            joins=int(value.get("joins", 1)),
            by_rank={int(number): _parse_process(token, owners) for number, token, owners in processes},
            carried=base64.b64decode(value.get("carried", ""), validate=True),
            layerwise=value.get("layerwise") is True,
            queries=value.get("queries") is True,
            gated_ranks=[int(number) for number in value.get("gated_ranks", [])],
        )

    def put_into(self, clients: ClientTable, now: float, unix_seconds: float) -> None:
        client = clients.obtain(self.identity, self.name, unix_seconds)
        if self.carried:
            client.carried.append(self.carried)
            client.carried_since = now
        client.joined = True
        client.has_rank = self.has_rank
        client.rank = self.rank
        client.traffic.layerwise = self.layerwise
        client.traffic.queries = self.queries
        # Any other list counts as outdated, since its link broke without a quiesced stop.
        client.list_histories = dict.fromkeys(self.gated_ranks, ListHistory.GATED)
        client.left = self.left
        client.joins = self.joins
        client.by_rank = self.by_rank
        client.rank_owners = dict(self.rank_owners)
        # A provider may have been replaced while no endpoint ran. Until the owners are read again, the
        # client gets misses, or it could use memory that is gone.
        client.ranks_stale = bool(self.rank_owners)
        client.provider = self.provider
        client.fenced = self.fenced
        client.connection_generations = dict(self.connection_generations)


def _survivor_entry(client: ClientProcess) -> dict[str, Any]:
    """The entry that ``_Survivor.parse`` reads. Its keys are a released format, so some differ from the fields."""
    entry = {
        **dataclasses.asdict(client.identity),
        "name": client.name,
        "has_rank": client.has_rank,
        "rank": client.rank,
        "provider": client.provider,
        "stranded": client.fenced,
        "left": client.left,
        "layerwise": client.traffic.layerwise,
        "queries": client.traffic.queries,
        "joins": client.joins,
        "rank_owners": [[rank, owner] for rank, owner in client.rank_owners.items()],
    }
    if gated_ranks := [
        rank for rank, history in client.list_histories.items() if history is ListHistory.GATED
    ]:
        entry["gated_ranks"] = gated_ranks
    if client.by_rank:
        entry["by_rank"] = [
            [rank, process.identity.start_ticks, list(process.rank_owners.items())]
            for rank, process in client.by_rank.items()
        ]
    if client.carried:
        entry["carried"] = base64.b64encode(b"".join(client.carried)).decode()
    entry["eras"] = [[port, generation] for port, generation in client.connection_generations.items()]
    return entry


def _parse_owners(pairs: list[Any]) -> dict[int, str]:
    return {int(rank): str(owner) for rank, owner in pairs}


def _parse_process(token: int, saved_owners: list[Any]) -> ClientProcess:
    """One of the processes behind an address. It has no pid, and a random token in place of its start time."""
    owners = _parse_owners(saved_owners)
    return ClientProcess(Identity(start_ticks=int(token)), rank_owners=owners, ranks_stale=bool(owners))


def _backend_entry(backend: Backend) -> dict[str, Any]:
    process = None
    if backend.process is not None:
        process = [backend.process.pid, backend.process.start_ticks]
    return {"life": backend.instance_id, "process": process}


def _parse_backend(entry: object) -> tuple[int, Identity | None]:
    """The MetaService's instance id and process, from ``_backend_entry``."""
    if not isinstance(entry, dict):
        return 0, None
    instance_id = int(entry["life"])
    process = entry.get("process")
    if not process:
        return instance_id, None
    return instance_id, Identity(pid=int(process[0]), start_ticks=int(process[1]))
