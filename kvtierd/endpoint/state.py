"""The endpoint's state machine: mode, admission, target and MetaService health. No I/O, no clock.

Modes: ``serve``; ``quiesce`` (a planned stop: requests are held, then answered as misses); ``recover`` (the
MetaService died without a quiesce, so keys may point at other keys' bytes: all lookups miss until the daemon has
purged the pool and sends ``serve``).

Admission: ``all`` or ``survivors`` (only processes that had joined before). It closes whenever the MetaService goes
away, because a new client that joins ahead of the survivors is given a survivor's rank. Only the daemon reopens it.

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
from kvtierd.endpoint.relay.actions import Mode
from kvtierd.endpoint.targets import AnyTarget, PeerTarget, parse_target, target_dict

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
        self.clients = ClientTable()
        self.quiesced = False
        self.held_until: float | None = None  # see ``hold``; not saved
        self.newcomers_wait_until: float | None = None  # after a planned stop; not saved
        self.cut_unix_seconds = 0.0  # when all clients were last made to reconnect; not saved
        self.drains = 0  # planned actions that wait for loads and saves; not saved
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
        if not self.may_relay:
            return Mode.RECOVER
        return Mode.DRAIN if self.drains and self.mode is Mode.SERVE else self.mode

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
        if backend.since is not None and self._is_another(process, instance_id):
            self.backend_gone("another MetaService answers")
        if isinstance(self.target, PeerTarget):
            backend.instance_id = instance_id
            backend.connection_generation = connection_generation
        else:
            if not backend.instance_id or (
                backend.since is None and (process is None or process != backend.process)
            ):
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

    def _is_another(self, process: Identity | None, instance_id: int) -> bool:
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
        self._set_mode(Mode.SERVE, "command")

    def recover(self) -> None:
        """Data requests are answered as misses until ``serve``."""
        self._set_mode(Mode.RECOVER, "command")

    def quiesce(self, now: float) -> None:
        """Data requests are held from now on. Ends by itself after the limit, should the daemon be gone."""
        self._set_mode(Mode.QUIESCE, "command")
        self._quiesce_ends_at = now + self._quiesce_limit_seconds

    def mark_quiesced(self) -> None:
        """Everything was answered and it was quiet: a death from now on is a planned stop."""
        self.quiesced = True
        self.revision += 1

    def admit(self, who: Admission) -> None:
        """Sets which clients may connect."""
        self.admission = who
        self.revision += 1

    def set_connection_generation(self, connection_generation: int) -> None:
        """All links to the MetaService are cut together."""
        self.backend.connection_generation = connection_generation

    def set_target(self, target: AnyTarget | None, epochs: Epochs | None = None) -> bool:
        """Sets the target of new links. Returns whether the master changed, so that existing links must be dropped.

        Args:
            target: the new one; ``None`` suspends.
            epochs: what ``Epochs.assign`` gave for it, and was saved; ``None``: no epochs, as on a host of its own.
        """
        if epochs is not None:
            self.epochs = epochs
        self.revision += 1
        if target is None and self.epochs.assigned and self.target is not None:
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
        self.target_generation += 1
        self._on_backend_replaced(f"epoch {self.epochs.assigned} has another master")
        return True

    def see_epoch(self, epochs: Epochs) -> None:
        """Records an epoch seen from a peer; a higher one invalidates the assigned target."""
        self.epochs = epochs
        self.revision += 1
        if epochs.outdated:
            self.backend_silent(f"epoch {epochs.seen} has begun; here epoch {epochs.assigned} is known")

    def expire(self, now: float) -> bool:
        """Ends a hold or quiesce that has reached its time limit, and returns whether it did."""
        if self.newcomers_wait_until is not None and now >= self.newcomers_wait_until:
            self.newcomers_wait_until = None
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
    def admits_newcomers(self) -> bool:
        return self.admission is Admission.ALL and self.newcomers_wait_until is None

    def admits(self, client: ClientProcess) -> bool:
        """Whether this process may be connected to the MetaService now."""
        return (self.admits_newcomers or client.survivor) and not client.fenced

    def joined(self, client: ClientProcess) -> None:
        """Records the client's completed handshake."""
        if not client.survivor:
            client.joined = True
            client.left = False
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
        survivors = sorted((c for c in self.clients if c.joined), key=lambda c: c.links, reverse=True)[
            :MAX_SAVED_SURVIVORS
        ]
        return {
            "mode": self.mode.value,
            "mode_reason": self.mode_reason,
            "quiesced": self.quiesced,
            "admission": self.admission.value,
            "target": target_dict(self.target),
            "configured_target": target_dict(self.configured_target),
            "epochs": self.epochs.to_save(),
            "suspended": self.suspended,
            "backend": {
                "life": self.backend.instance_id,
                "process": None
                if self.backend.process is None
                else [self.backend.process.pid, self.backend.process.start_ticks],
            },
            "survivors": [
                {
                    **dataclasses.asdict(c.identity),
                    "name": c.name,
                    "has_rank": c.has_rank,
                    "rank": c.rank,
                    "provider": c.provider,
                    "stranded": c.fenced,
                    "left": c.left,
                    "layerwise": c.traffic.layerwise,
                    "queries": c.traffic.queries,
                    "joins": c.joins,
                    "rank_owners": [[rank, owner] for rank, owner in c.rank_owners.items()],
                    **({"by_rank": _saved_processes(c)} if c.by_rank else {}),
                    **({"carried": base64.b64encode(b"".join(c.carried)).decode()} if c.carried else {}),
                    "eras": [
                        [port, connection_generation]
                        for port, connection_generation in c.connection_generations.items()
                    ],
                }
                for c in survivors
            ],
        }

    def restore_epochs(self, saved: dict[str, Any]) -> None:
        """Restores only the epochs, from a damaged file or an earlier boot. The daemon must assign the target again."""
        same = saved.get("configured_target") == target_dict(self.configured_target)
        self.epochs = Epochs.restore(saved.get("epochs"), self.epochs.cluster, same_configuration=same)
        if self.epochs.assigned:
            self.target = None

    def restore(self, saved: dict[str, Any], now: float, unix_seconds: float) -> None:
        """Restores the output of ``to_save``. Raises ``KeyError``, ``ValueError`` or ``TypeError`` if it is damaged.

        The restart broke every connection, so only survivors are admitted, if there are any. A MetaService that is
        missing now counts as having died.
        """
        mode = Mode(saved["mode"])
        admission = Admission(saved["admission"])
        saved_target = parse_target(saved["target"])
        follows = parse_target(saved["configured_target"]) == self.configured_target
        survivors = [_Survivor.parse(value) for value in saved["survivors"][:MAX_SAVED_SURVIVORS]]
        instance_id, process = _saved_backend(saved.get("backend"))
        self.restore_epochs(saved)
        if mode is Mode.QUIESCE:
            self.quiesce(now)
        else:
            self._set_mode(mode, str(saved["mode_reason"])[:200])
        self.quiesced = bool(saved["quiesced"]) and mode is Mode.QUIESCE
        self.admission = admission
        if follows:
            self.target = saved_target
            self.suspended = bool(saved.get("suspended")) and saved_target is not None
            self.backend.instance_id = instance_id
            self.backend.process = process
        for survivor in survivors:
            survivor.put_into(self.clients, now, unix_seconds)
        if survivors:
            self.admission = Admission.SURVIVORS
        if survivors or (self.epochs.assigned and self.backend.instance_id):
            self.backend.since = unix_seconds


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

    @classmethod
    def parse(cls, value: dict[str, Any]) -> _Survivor:
        has_rank = value["has_rank"]
        rank = value.get("rank")
        return cls(
            Identity(int(value["pid"]), int(value["start_ticks"]), str(value["address"])),
            str(value["name"])[:64],
            has_rank if isinstance(has_rank, bool) else None,
            rank if isinstance(rank, int) and not isinstance(rank, bool) and rank >= 0 else None,
            value.get("provider") is True,
            value.get("stranded") is True,
            {
                int(port): int(connection_generation)
                for port, connection_generation in value.get("eras", [])[:2]
            },
            {int(number): str(owner) for number, owner in value.get("rank_owners", [])},
            value.get("left") is True,
            int(value.get("joins", 1)),
            {int(rank): _restored_process(*rest) for rank, *rest in value.get("by_rank", [])},
            base64.b64decode(value.get("carried", ""), validate=True),
            value.get("layerwise") is True,
            value.get("queries") is True,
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
        client.left = self.left
        client.joins = self.joins
        client.by_rank = self.by_rank
        client.rank_owners, client.ranks_stale = dict(self.rank_owners), bool(self.rank_owners)
        client.provider = self.provider
        client.fenced = self.fenced
        client.connection_generations = dict(self.connection_generations)


def _saved_processes(client: ClientProcess) -> list[Any]:
    return [[rank, p.identity.start_ticks, list(p.rank_owners.items())] for rank, p in client.by_rank.items()]


def _restored_process(token: int, saved_owners: list[Any]) -> ClientProcess:
    owners = {int(rank): str(owner) for rank, owner in saved_owners}
    return ClientProcess(Identity(0, int(token)), rank_owners=owners, ranks_stale=bool(owners))


def _saved_backend(value: object) -> tuple[int, Identity | None]:
    if not isinstance(value, dict):
        return 0, None
    process = value.get("process")
    return int(value["life"]), Identity(int(process[0]), int(process[1])) if process else None
