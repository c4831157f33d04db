"""The endpoint's state machine: mode, admission, target and MetaService health. No I/O, no clock.

Ordered modes: ``serve``; ``quiesce`` (a planned stop: requests are held, then answered as misses); ``recover`` (the
MetaService died without a quiesce: all lookups miss until the daemon has seen the survivors return, has purged the pool
unless the reuse gate vouches for it, and sends ``serve``).

Admission: ``all`` or ``survivors`` (only processes that had joined before). It closes whenever all links break,
because a new client that joins ahead of the survivors is given a survivor's rank. Only the daemon reopens it.

The target is the local MetaService, the master's endpoint, or ``None`` while there is no master. A higher epoch
with a different target counts as a death, because the new MetaService has different metadata. No target, or a
higher epoch that was seen but not assigned, only *suspends*: data requests miss and nobody is admitted, but links
stay open. The next target may be the same, and a provider that loses its link may be fenced (see ``peers.hop``).
"""

import base64
import dataclasses
import enum
from collections.abc import Callable
from typing import Any

from kvtierd.endpoint.clients import ClientProcess, ClientTable, ProcessIdentity
from kvtierd.endpoint.gate.list_status import ListStatus
from kvtierd.endpoint.gate.reuse import ReuseGate
from kvtierd.endpoint.relay.actions import Mode
from kvtierd.endpoint.state.epochs import Epochs
from kvtierd.endpoint.targets import AnyTarget, DirectTarget, PeerTarget, parse_target, target_dict

MAX_SAVED_SURVIVORS = 512


class Admission(enum.StrEnum):
    """Which clients may connect."""

    ALL = "all"
    SURVIVORS = "survivors"


@dataclasses.dataclass(slots=True)
class MetaLiveness:
    """The known state of the MetaService. Times are Unix seconds; ``deaths`` counts how often it was found gone.

    ``since`` is set from its first reply until it is known to be gone. ``gone``: nothing listened at the last
    health check. ``process``: the one that replied, if found. For the instance id and connection generation see
    ``peers.hop``.
    """

    reachable: bool = False
    since: float | None = None
    last_error: str = "not tried yet"
    handshake_timed_out: bool = False  # at the last health check
    deaths: int = 0
    gone: bool = False
    process: ProcessIdentity | None = None
    instance_id: int = 0
    connection_generation: int = 0

    def as_dict(self) -> dict[str, Any]:
        """Returns the "backend" object of the endpoint's status."""
        return {
            "reachable": self.reachable,
            "reachable_since_unix_seconds": self.since if self.reachable else None,
            "last_error": self.last_error,
            "handshake_timed_out": self.handshake_timed_out,
            "deaths": self.deaths,
            "life": f"{self.instance_id:016x}" if self.instance_id else None,
        }


class EndpointState:
    """The rules of modes and admission, and the table of clients.

    ``mode`` is what every link does. Each transition sets the mode anew (``_choose_mode``) and reports a change to
    ``on_mode_change``, so no caller has to tell the links. ``revision`` grows with every change worth saving.
    """

    def __init__(
        self, target: AnyTarget | None, *, quiesce_limit_seconds: float = 60.0, cluster: str = ""
    ) -> None:
        self.target = target
        self.configured_target = target
        self.epochs = Epochs(cluster)
        self.suspended = False
        self.target_generation = 0  # increases when existing links become invalid
        self.mode = Mode.SERVE
        self.on_mode_change: Callable[[str], None] = lambda _reason: None
        self.on_new_master: Callable[[], None] = lambda: None  # must drop the links to the former MetaService
        # Ordered by the daemon, or by a death of the MetaService. It is saved, and shown in the status.
        self.ordered_mode = Mode.SERVE
        self.order_reason = "start"
        self.admission = Admission.ALL
        self.meta = MetaLiveness()
        self.quarantined = False  # the pool may hold wrong blocks, so mode ``serve`` gives misses too
        self.clients = ClientTable()
        self.gate = ReuseGate()  # only the master's gets frames; not saved
        self.quiesced = False
        self.held_until: float | None = None  # see ``commands.hold``; not saved
        self.newcomers_wait_until: float | None = None  # after a planned stop or a cut; not saved
        self.stopped_quiet = False  # this endpoint is ending, and leaves its successor no open copy
        self.draining_since: float | None = None  # not saved
        self.drains: dict[str, float] = {}  # by name, when each ends at the latest; not saved
        self.likely_meta_pid: int | None = None  # spares the search of all processes for a new MetaService
        self.revision = 0
        self._quiesce_limit_seconds = quiesce_limit_seconds
        self._quiesce_ends_at: float | None = None
        self._interrupts_recovery = (
            False  # the quiesce began in mode ``recover``, so a purge may still be due
        )
        self._is_stopping = False

    @property
    def route(self) -> AnyTarget | None:
        """Where new links may go now; ``None`` when there is no master, or what is known of it is out of date."""
        return self.target if self.may_relay else None

    @property
    def may_relay(self) -> bool:
        """Whether the endpoint is neither suspended for lack of a master, nor knows of a higher epoch."""
        return not (self.suspended or self.epochs.is_outdated)

    @property
    def is_planned_pause(self) -> bool:
        """Whether a switchover or a quiesce is under way."""
        return self.held_until is not None or (self.may_relay and self.ordered_mode is Mode.QUIESCE)

    def _choose_mode(self) -> tuple[Mode, str]:
        """Returns the mode that the present state calls for, and the reason.

        The first that applies wins: a stop (RECOVER), a hold, no master (RECOVER), an ordered mode other than SERVE, a
        quarantine (RECOVER), a drain.
        """
        if self._is_stopping:
            return Mode.RECOVER, "stopping"
        if self.held_until is not None:
            return Mode.HOLD, "switchover"
        if not self.may_relay:
            return Mode.RECOVER, "no master"
        if self.ordered_mode is not Mode.SERVE:
            return self.ordered_mode, self.order_reason
        if self.quarantined:
            return Mode.RECOVER, "quarantine"
        if self.drains:
            return Mode.DRAIN, "before a planned action"
        return Mode.SERVE, self.order_reason

    def _update_mode(self) -> None:
        """Sets ``mode`` and announces a change. This is a transition's last step, since links act on the mode at once."""
        mode, reason = self._choose_mode()
        if mode is not self.mode:
            self.mode = mode
            self.on_mode_change(reason)

    def must_rejoin_store_first(self, client: ClientProcess, process: ClientProcess) -> bool:
        """Returns whether a follower's provider has lost the config store, which must accept it before its next link.

        The MetaService keeps one link for each rank and ignores a second, so it could never call that provider again.
        It also clears a lost rank's memory seconds later, even if that was registered anew. The store accepts the rank
        only after both are over. On the master's node, ``EndpointService.cut`` sees the end of the old link itself.
        """
        is_behind_hop = isinstance(self.target, PeerTarget)
        has_lost_this_store = process.lost_store_id == self.meta.instance_id
        return is_behind_hop and has_lost_this_store and client.provider

    # -- the MetaService comes and goes ----------------------------------------------------------

    def record_meta_found(
        self,
        unix_seconds: float,
        *,
        process: ProcessIdentity | None = None,
        instance_id: int = 0,
        connection_generation: int = 0,
    ) -> bool:
        """Records a successful health check. Returns whether the MetaService was unreachable before.

        Behind a hop the two ids come from the master's endpoint. For a local MetaService they are fresh random
        numbers, used only if the process has changed. A replacement between two checks counts as a death.
        """
        meta = self.meta
        # The MetaService can die and be restarted between two checks, so that no check finds it gone.
        # Its keys may be wrong all the same, so the death is recorded before the new one is.
        if meta.since is not None and self._is_another_instance(process, instance_id):
            self.record_meta_gone("another MetaService answers")
        if isinstance(self.target, PeerTarget):
            meta.instance_id = instance_id
            meta.connection_generation = connection_generation
        else:
            same_process = process is not None and process == meta.process
            newly_started = meta.since is None and not same_process
            if newly_started or not meta.instance_id:
                meta.instance_id = instance_id
            meta.connection_generation = meta.connection_generation or connection_generation
        meta.process = process or meta.process
        meta.gone = False
        if meta.reachable:
            return False
        if meta.since is None:
            self.revision += 1
        meta.reachable = True
        meta.since = unix_seconds
        meta.last_error = ""
        meta.handshake_timed_out = False
        return True

    def _is_another_instance(self, process: ProcessIdentity | None, instance_id: int) -> bool:
        """Returns whether the MetaService is not the known one: by instance id behind a hop, else by process.

        False if there is no id or process to compare.
        """
        if isinstance(self.target, PeerTarget):
            return bool(self.meta.instance_id) and instance_id != self.meta.instance_id
        return process is not None and self.meta.process not in (None, process)

    def record_meta_silent(self, why: str, *, timed_out: bool = False) -> None:
        """Marks the MetaService as unreachable. It may be alive, so there is no purge and admission stays open."""
        self.meta.reachable = False
        self.meta.gone = False
        self.meta.last_error = why
        self.meta.handshake_timed_out = timed_out

    def record_meta_gone(self, why: str) -> None:
        """Records that nobody listens at the target.

        The first time after the MetaService has answered counts as its death, which closes admission and updates the
        mode.
        """
        was_there = self.meta.since is not None
        self.meta.reachable = False
        self.meta.gone = True
        self.meta.last_error = why
        self.meta.handshake_timed_out = False
        if not was_there:
            return
        self.meta.since = self.meta.process = None
        self.meta.connection_generation = 0
        self.meta.deaths += 1
        self._on_meta_replaced("the MetaService went away")
        self._update_mode()

    def _on_meta_replaced(self, cause: str) -> None:
        """Admits only survivors, begins the gate's rebuild, and orders ``recover`` unless the stop was quiesced.

        The next MetaService may have different metadata.
        """
        self.admission = Admission.SURVIVORS
        self.gate.begin_rebuild()
        # A death before the quiesce is complete is unplanned: writes may still have been under way.
        if self.ordered_mode is Mode.QUIESCE and self.quiesced:
            self.order_reason = "stopped as planned"
        else:
            self._order_mode(Mode.RECOVER, f"{cause}, not after a quiesced stop")
        self.revision += 1

    # -- commands --------------------------------------------------------------------------------

    def serve(self) -> None:
        """Ends a hold and the gate's rebuild, and orders mode ``serve``, or ``recover`` while the gate is in doubt."""
        self.held_until = None
        # The daemon may have decided before the doubt arose.
        self._order_mode(Mode.RECOVER if self.gate.in_doubt else Mode.SERVE, "command")
        self.gate.end_rebuild()
        self._update_mode()

    def recover(self) -> None:
        """Orders mode ``recover``, in which data requests are answered as misses until ``serve``."""
        self._order_mode(Mode.RECOVER, "command")
        self._update_mode()

    def set_quarantine(self, *, on: bool) -> None:
        """Turns the quarantine on or off, and updates the mode.

        Data requests miss as after ``recover``, but a quarantine outlasts every change of the mode.
        """
        self.quarantined = on
        self.revision += 1
        self._update_mode()

    def quiesce(self, now: float) -> None:
        """Orders mode ``quiesce``, which holds data requests. It ends at its time limit, should the daemon be gone."""
        interrupts_recovery = self._interrupts_recovery or self.ordered_mode is Mode.RECOVER
        self._order_mode(Mode.QUIESCE, "command")
        self._interrupts_recovery = interrupts_recovery
        self._quiesce_ends_at = now + self._quiesce_limit_seconds
        self._update_mode()

    def abort_incomplete_quiesce(self) -> None:
        """Returns from an incomplete quiesce to the mode before. A mode that was ordered meanwhile stays."""
        if self.ordered_mode is not Mode.QUIESCE or self.quiesced:
            return
        if self._interrupts_recovery:
            self.recover()
        else:
            self.serve()

    def mark_quiesced(self, now: float) -> None:
        """Marks the quiesce as complete, so that a death of the MetaService counts as a planned stop.

        Also restarts the quiesce's time limit, and has the gate distrust absent providers.
        """
        self.quiesced = True
        self._quiesce_ends_at = now + self._quiesce_limit_seconds  # however long it took to get quiet
        self.gate.distrust_absent_providers()
        self.revision += 1

    def begin_drain(self, name: str, seconds: float, now: float) -> None:
        """Begins the drain with this name, or renews it."""
        if not self.drains:
            self.draining_since = now
        self.drains[name] = now + seconds
        self._update_mode()

    def end_drain(self, name: str) -> None:
        self.drains.pop(name, None)
        if not self.drains:
            self.draining_since = None
        self._update_mode()

    def begin_hold(self, until: float) -> None:
        """Holds all calls for a switchover, until ``end_hold``, ``serve`` or the given monotonic time."""
        self.held_until = until
        self._update_mode()

    def end_hold(self) -> None:
        self.held_until = None
        self._update_mode()

    def begin_stop(self) -> None:
        """Answers with misses from now on, as in a recovery, without saving that mode for the next endpoint."""
        self._is_stopping = True
        self._update_mode()

    def set_admission(self, who: Admission) -> None:
        self.admission = who
        self.revision += 1

    def set_connection_generation(self, connection_generation: int) -> None:
        """Stores the new generation, for when all links to the MetaService are cut together."""
        self.meta.connection_generation = connection_generation

    def set_target(self, target: AnyTarget | None, epochs: Epochs | None = None, now: float = 0.0) -> bool:
        """Sets the target of new links. Returns whether the master changed, and calls ``on_new_master`` if so.

        Args:
            target: the new one; ``None`` suspends.
            epochs: what ``Epochs.assign`` gave for it, and was saved; ``None``: no epochs, as on a host of its own.
            now: monotonic.
        """
        has_new_master = self._assign_target(target, epochs, now)
        if has_new_master:
            self.on_new_master()  # first, or the new mode could release held calls to the former MetaService
        self._update_mode()
        return has_new_master

    def _assign_target(self, target: AnyTarget | None, epochs: Epochs | None, now: float) -> bool:
        """Records the target and epochs, and returns whether the master changed; never before the first epoch.

        A new master counts as a replaced MetaService. In a cluster, ``None`` keeps the target and suspends it. Taking
        over from another master counts that master's leases as lost.
        """
        if epochs is not None:
            is_own_successor = target == self.target and epochs.assigned <= self.epochs.assigned + 1
            if isinstance(target, DirectTarget) and epochs.assigned > 1 and not is_own_successor:
                self.gate.lost_leases.record_takeover(now)
            self.epochs = epochs
        self.revision += 1
        between_masters = target is None and self.epochs.assigned > 0
        if between_masters and self.target is not None:
            # The same master may be elected again, so the target and its links are kept.
            self.suspended = True
            self.record_meta_silent("no master at present")
            return False
        self.suspended = False
        if target == self.target:
            return False
        self.target = target
        self.meta = MetaLiveness(deaths=self.meta.deaths)
        if not self.epochs.assigned:
            return False
        # A client may be connecting to the old target right now. Its admission compares this number
        # before and after, and drops that connection.
        self.target_generation += 1
        self.gate.on_master_changed()
        self._on_meta_replaced(f"epoch {self.epochs.assigned} has another master")
        return True

    def record_seen_epoch(self, epochs: Epochs) -> None:
        """Records an epoch seen from a peer; a higher one invalidates the assigned target.

        The MetaService then counts as silent, and data requests miss.
        """
        self.epochs = epochs
        self.revision += 1
        if epochs.is_outdated:
            self.record_meta_silent(f"epoch {epochs.seen} has begun; here epoch {epochs.assigned} is known")
        self._update_mode()

    def expire(self, now: float) -> bool:
        """Ends a drain, hold or quiesce that has reached its time limit, and returns whether it did.

        A quiesce ends in ``recover`` if it interrupted a recovery or the gate is in doubt, and else in ``serve``. Also
        ends an expired delay of new clients, which does not affect the result.
        """
        if self.newcomers_wait_until is not None and now >= self.newcomers_wait_until:
            self.newcomers_wait_until = None
        if expired_drains := [name for name, until in self.drains.items() if now >= until]:
            for name in expired_drains:
                self.end_drain(name)
            return True
        if self.held_until is not None and now >= self.held_until:
            self.end_hold()
            return True
        if (
            self.ordered_mode is not Mode.QUIESCE
            or self._quiesce_ends_at is None
            or now < self._quiesce_ends_at
        ):
            return False
        may_need_purge = self._interrupts_recovery or self.gate.in_doubt
        self._order_mode(Mode.RECOVER if may_need_purge else Mode.SERVE, "quiesce reached its limit")
        self._update_mode()
        return True

    def _order_mode(self, mode: Mode, reason: str) -> None:
        """Sets ``ordered_mode`` and its reason, and resets any quiesce. The caller must update ``mode``."""
        self.ordered_mode = mode
        self.order_reason = reason
        self.quiesced = False
        self._quiesce_ends_at = None
        self._interrupts_recovery = False
        self.revision += 1

    # -- clients ---------------------------------------------------------------------------------

    @property
    def has_lost_leases(self) -> bool:
        """Whether this is the master, and a copy may still use memory on which it has lost its lease."""
        return isinstance(self.target, DirectTarget) and self.gate.lost_leases.may_be_in_use

    @property
    def admits_newcomers(self) -> bool:
        """Whether admission is open to all, and neither lost leases nor a recent cut or stop delay new clients."""
        # A new provider would get the rank and the addresses of a lost one, and old copies would reach its memory.
        if self.has_lost_leases:
            return False
        return self.admission is Admission.ALL and self.newcomers_wait_until is None

    def admits(self, client: ClientProcess) -> bool:
        """Returns whether the client is not fenced, and either is a survivor or may join as a new client."""
        return (self.admits_newcomers or client.is_survivor) and not client.fenced

    def record_join(self, client: ClientProcess) -> None:
        """Marks a client that has completed its handshake as joined, and so as a survivor."""
        if not client.is_survivor:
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

    def as_saved_dict(self) -> dict[str, Any]:
        """Returns the content of the state file, with only the joined clients, up to ``MAX_SAVED_SURVIVORS``.

        Drains, a hold and the gate's state are left out.
        """
        joined = [client for client in self.clients if client.joined]
        joined.sort(key=lambda client: client.links, reverse=True)  # the limit drops disconnected ones first
        return {
            "mode": self.ordered_mode.value,
            "mode_reason": self.order_reason,
            "quiesced": self.quiesced,
            "interrupts_recovery": self._interrupts_recovery,
            "quarantined": self.quarantined,
            "stopped_quiet": self.stopped_quiet,
            "admission": self.admission.value,
            "target": target_dict(self.target),
            "configured_target": target_dict(self.configured_target),
            "epochs": self.epochs.as_saved_dict(),
            "suspended": self.suspended,
            "backend": _serialize_meta(self.meta),
            "survivors": [_serialize_client(client) for client in joined[:MAX_SAVED_SURVIVORS]],
        }

    def restore_epochs(self, saved: dict[str, Any]) -> None:
        """Restores only the epochs, from a damaged file or an earlier boot. The daemon must assign the target again."""
        same_configuration = saved.get("configured_target") == target_dict(self.configured_target)
        self.epochs = Epochs.restore(
            saved.get("epochs"), self.epochs.cluster, same_configuration=same_configuration
        )
        if self.epochs.assigned:
            self.target = None
        self._update_mode()

    def restore(self, saved: dict[str, Any], now: float, unix_seconds: float) -> None:
        """Restores the output of ``as_saved_dict``. Raises ``KeyError``, ``ValueError`` or ``TypeError`` if it is
        damaged.

        The restart broke every connection, so only survivors are admitted, if there are any. A MetaService that is
        missing now counts as having died. Earlier leases count as lost unless the stop was quiet. The saved target is
        ignored if the configured target has changed.
        """
        # Parsing comes first, so that a damaged entry does not leave half of the clients restored.
        mode = Mode(saved["mode"])
        admission = Admission(saved["admission"])
        saved_target = parse_target(saved["target"])
        same_configuration = parse_target(saved["configured_target"]) == self.configured_target
        survivors = [_SavedClient.parse(value) for value in saved["survivors"][:MAX_SAVED_SURVIVORS]]
        instance_id, process = _parse_saved_meta(saved.get("backend"))
        self.restore_epochs(saved)
        if mode is Mode.QUIESCE:
            self.quiesce(now)
            self._interrupts_recovery = saved.get("interrupts_recovery") is True
        else:
            self._order_mode(mode, str(saved["mode_reason"])[:200])
        self.quiesced = bool(saved["quiesced"]) and mode is Mode.QUIESCE
        self.admission = admission
        self.quarantined = bool(saved.get("quarantined"))
        if same_configuration:
            self.target = saved_target
            self.suspended = bool(saved.get("suspended")) and saved_target is not None
            self.meta.instance_id = instance_id
            self.meta.process = process
        for survivor in survivors:
            survivor.restore_into(self.clients, now, unix_seconds)
        if survivors:
            self.admission = Admission.SURVIVORS
        had_meta = bool(survivors or (self.epochs.assigned and self.meta.instance_id))
        if had_meta:
            # It may have died while no endpoint ran. ``record_meta_gone`` counts a death only if this is set.
            self.meta.since = unix_seconds
            if saved.get("stopped_quiet") is not True:
                self.gate.lost_leases.record_takeover(now)
        self._update_mode()


@dataclasses.dataclass(frozen=True, slots=True)
class _SavedClient:
    """A client's entry in the state file."""

    identity: ProcessIdentity
    name: str
    has_rank: bool | None
    rank: int | None
    provider: bool
    fenced: bool
    has_stalled_ssd: bool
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
    def parse(cls, value: dict[str, Any]) -> _SavedClient:
        """Parses an entry of the state file. An invalid ``rank`` or ``has_rank`` becomes ``None``.

        Other damage may raise ``KeyError``, ``ValueError`` or ``TypeError``.
        """
        has_rank = value["has_rank"]
        rank = value.get("rank")
        valid_rank = isinstance(rank, int) and not isinstance(rank, bool) and rank >= 0
        generations = value.get("eras", [])[:2]  # one for each port
        processes = value.get("by_rank", [])
        return cls(
            identity=ProcessIdentity(int(value["pid"]), int(value["start_ticks"]), str(value["address"])),
            name=str(value["name"])[:64],
            has_rank=has_rank if isinstance(has_rank, bool) else None,
            rank=rank if valid_rank else None,
            provider=value.get("provider") is True,
            fenced=value.get("stranded") is True,
            has_stalled_ssd=value.get("stalled_ssd") is True,
            connection_generations={int(port): int(generation) for port, generation in generations},
            rank_owners=_parse_rank_owners(value.get("rank_owners", [])),
            left=value.get("left") is True,
            joins=int(value.get("joins", 1)),
            by_rank={int(number): _parse_process(token, owners) for number, token, owners in processes},
            carried=base64.b64decode(value.get("carried", ""), validate=True),
            layerwise=value.get("layerwise") is True,
            queries=value.get("queries") is True,
            gated_ranks=[int(number) for number in value.get("gated_ranks", [])],
        )

    def restore_into(self, clients: ClientTable, now: float, unix_seconds: float) -> None:
        """Adds the saved client to the table as joined, with its known ranks marked as stale."""
        client = clients.get_or_create(self.identity, self.name, unix_seconds)
        if self.carried:
            client.carried.append(self.carried)
            client.carried_since = now
        client.joined = True
        client.has_rank = self.has_rank
        client.rank = self.rank
        client.traffic.layerwise = self.layerwise
        client.traffic.has_queried = self.queries
        # Any other list counts as outdated, since its link broke without a quiesced stop.
        client.list_statuses = dict.fromkeys(self.gated_ranks, ListStatus.GATED)
        client.left = self.left
        client.joins = self.joins
        client.by_rank = self.by_rank
        client.rank_owners = dict(self.rank_owners)
        # A provider may have been replaced while no endpoint ran. Until the owners are read again, the
        # client gets misses, or it could use memory that is gone.
        client.ranks_stale = bool(self.rank_owners)
        client.provider = self.provider
        client.fenced = self.fenced
        client.has_stalled_ssd = self.has_stalled_ssd
        client.connection_generations = dict(self.connection_generations)


def _serialize_client(client: ClientProcess) -> dict[str, Any]:
    """Returns the client's entry in the state file, which ``_SavedClient.parse`` reads.

    The JSON names are a released format, so some differ from the fields. Counters, carried requests, ``recomputes`` and
    every list status but ``GATED`` are left out.
    """
    entry = {
        **dataclasses.asdict(client.identity),
        "name": client.name,
        "has_rank": client.has_rank,
        "rank": client.rank,
        "provider": client.provider,
        "stranded": client.fenced,
        "left": client.left,
        "layerwise": client.traffic.layerwise,
        "queries": client.traffic.has_queried,
        "joins": client.joins,
        "rank_owners": [[rank, owner] for rank, owner in client.rank_owners.items()],
    }
    if gated_ranks := [rank for rank, status in client.list_statuses.items() if status is ListStatus.GATED]:
        entry["gated_ranks"] = gated_ranks
    if client.has_stalled_ssd:
        entry["stalled_ssd"] = True
    if client.by_rank:
        entry["by_rank"] = [
            [rank, process.identity.start_ticks, list(process.rank_owners.items())]
            for rank, process in client.by_rank.items()
        ]
    if client.carried:
        entry["carried"] = base64.b64encode(b"".join(client.carried)).decode()
    entry["eras"] = [[port, generation] for port, generation in client.connection_generations.items()]
    return entry


def _parse_rank_owners(pairs: list[Any]) -> dict[int, str]:
    return {int(rank): str(owner) for rank, owner in pairs}


def _parse_process(token: int, saved_owners: list[Any]) -> ClientProcess:
    """Returns the restored entry of one of the processes behind an address, with its known ranks stale.

    The entry has no pid, and a random token in place of its start time.
    """
    owners = _parse_rank_owners(saved_owners)
    return ClientProcess(
        ProcessIdentity(start_ticks=int(token)), rank_owners=owners, ranks_stale=bool(owners)
    )


def _serialize_meta(meta: MetaLiveness) -> dict[str, Any]:
    """Returns the MetaService's instance id and process as the state file stores them."""
    process = None
    if meta.process is not None:
        process = [meta.process.pid, meta.process.start_ticks]
    return {"life": meta.instance_id, "process": process}


def _parse_saved_meta(entry: object) -> tuple[int, ProcessIdentity | None]:
    """Returns the MetaService's instance id and process from the state file; 0 and ``None`` without an entry."""
    if not isinstance(entry, dict):
        return 0, None
    instance_id = int(entry["life"])
    process = entry.get("process")
    if not process:
        return instance_id, None
    return instance_id, ProcessIdentity(pid=int(process[0]), start_ticks=int(process[1]))
