"""Builds and runs the coordinator and the peer network that ``[cluster] mode`` asks for.

``STATE/cluster/`` holds what must survive a reboot: a voter's epoch, the master of mode static, the highest epoch
seen. ``RUNTIME/lease-epoch`` holds the epoch in which the guard was last armed, for the next daemon.
"""

import asyncio
import contextlib
import dataclasses
import hashlib
import json
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import grpc

from kvtierd import __version__
from kvtierd.base.clock import boottime_seconds
from kvtierd.base.events import EventLog
from kvtierd.base.frozen import computed_once
from kvtierd.base.tasks import BackgroundTasks, sleep_to_tick, survive_errors_endless
from kvtierd.cluster.certificates.tls import GrpcApi, PeerTls
from kvtierd.cluster.coordinators.lease import LeaseCoordinator, elector_config
from kvtierd.cluster.coordinators.master_store import MasterStore
from kvtierd.cluster.coordinators.master_tracker import MasterTracker
from kvtierd.cluster.coordinators.observer import ObserverCoordinator
from kvtierd.cluster.coordinators.standalone import StandaloneCoordinator
from kvtierd.cluster.coordinators.static import StaticCoordinator
from kvtierd.cluster.election.epoch_store import SEEN_FILE, VOTER_FILE, EpochStore, SeenEpochStore
from kvtierd.cluster.election.messages import HeldLease
from kvtierd.cluster.etcd.announcer import MasterAnnouncer
from kvtierd.cluster.etcd.coordinator import make_etcd_coordinator
from kvtierd.cluster.leadership import Coordinator
from kvtierd.cluster.peers.facts import DIGEST_MARK, UNSHARED_SETTING, NodeFacts
from kvtierd.cluster.peers.network import PeerNetwork
from kvtierd.cluster.peers.server import RpcHandlers
from kvtierd.errors import KvtierError
from kvtierd.plan.model import NodePlan
from kvtierd.plan.units import LEASE_FILE
from kvtierd.settings import ClusterSettings, Settings
from kvtierd.units.guard_file import read_deadline

RETRY_SECONDS = 2.0
VALIDITY_CHECK_SECONDS = 10.0
HASH_SEED = "PYTHONHASHSEED"
LEASE_EPOCH_FILE = "lease-epoch"


@dataclasses.dataclass(frozen=True, slots=True)
class Coordination:
    """A coordinator with its peer network and their background tasks."""

    network: PeerNetwork
    coordinator: Coordinator
    security: PeerTls
    fence: MasterTracker | None  # saves the highest epoch seen, where the coordinator does not
    _background: BackgroundTasks = dataclasses.field(default_factory=BackgroundTasks, init=False)

    def start(self, wake: Callable[[], None], events: EventLog) -> None:
        """Starts the tasks that open the peer port, run the coordinator and watch the certificate's expiry.

        A task that fails adds an event and runs again. ``wake`` is called when leadership or the view changes.
        """

        def start_restarting_task(name: str, run: Callable[[], Awaitable[None]]) -> None:
            self._background.start(f"cluster {name}", _keep_running(name, run, events))

        self.network.leader_cache.listeners.append(wake)
        start_restarting_task("network", self.network.run)
        if not self.security.cluster.insecure:
            start_restarting_task("certificate", lambda: _monitor_certificate_expiry(self.security, events))
        if (fence := self.fence) is not None:
            start_restarting_task("fence", lambda: fence.run(wake))
        start_restarting_task("coordinator", lambda: self.coordinator.run(lambda _: wake()))

    async def close(self) -> None:
        """Cancels the tasks and closes all connections; mastership is not given up."""
        self._background.cancel()
        await asyncio.sleep(0)  # they see the cancellation before their connections close
        await self.coordinator.close()
        await self.network.close()


async def _monitor_certificate_expiry(security: PeerTls, events: EventLog) -> None:
    """Adds an event when the certificate nears expiry, is invalid or has been renewed. Runs until cancelled."""
    reported: set[str] = set()
    while True:
        problems = {problem.code: problem for problem in security.validity_problems()}
        for code, problem in problems.items():
            if code not in reported:
                events.add(
                    "error" if problem.fatal else "warning", code, f"{problem.message}; {problem.hint}"
                )
        if reported and not problems:
            events.add(
                "info", "certs.renewed", "this node's certificate is valid for more than 30 days again"
            )
        reported = set(problems)
        await sleep_to_tick(VALIDITY_CHECK_SECONDS)


async def _keep_running(what: str, run: Callable[[], Awaitable[None]], events: EventLog) -> None:
    """Calls ``run`` again, after a pause, whenever it ends. A failure becomes an event and must not end the daemon."""
    while True:
        with survive_errors_endless(f"cluster {what}"):
            try:
                await run()
            except KvtierError as error:
                events.add("error", f"cluster.{what}", error.one_line())
            except Exception as error:
                events.add("error", f"cluster.{what}", f"internal error: {type(error).__name__}: {error}")
                raise
        await asyncio.sleep(RETRY_SECONDS)


def make_standalone_coordination(settings: Callable[[], ClusterSettings]) -> Coordination:
    """Builds the coordination of a node without peers. It is never started, so no port is opened."""
    alone = ClusterSettings()
    security = PeerTls(alone)
    network = PeerNetwork(alone, "", security, host="127.0.0.1")
    return Coordination(network, StandaloneCoordinator(settings), security, None)


def make_coordination(
    settings: Settings,
    node: str,
    facts: Callable[[], NodeFacts],
    handlers: RpcHandlers,
    *,
    witness: bool = False,
    meta_runs: bool = False,
    grpc_api: GrpcApi = grpc.aio,
) -> Coordination:
    """Builds the coordination of a cluster member; nothing connects before ``start``.

    Args:
        settings: With a ``[cluster]`` that is not standalone.
        node: This node's name among the peers.
        facts: Gives the node's facts for the heartbeat.
        handlers: What answers the calls of peers.
        witness: It only votes.
        meta_runs: A MetaService was adopted, and runs under the lease in its guard file.
        grpc_api: Makes the server and the channels.

    Raises:
        ClusterError: the settings are not safe.
    """
    cluster = settings.cluster
    directory = Path(settings.paths.state) / "cluster"
    security = PeerTls(cluster, grpc_api)
    network = PeerNetwork(cluster, node, security, facts=facts, handlers=handlers, new_server=grpc_api.server)
    if cluster.mode == "static":
        static = StaticCoordinator(network, MasterStore(directory / "master.json", cluster.name))
        return Coordination(network, static, security, None)
    epoch_fence = SeenEpochStore(directory / SEEN_FILE, cluster.name)
    following = MasterTracker(network.leader_cache, epoch_fence, network.refusals)
    held = read_held_lease(Path(settings.paths.runtime)) if meta_runs else None
    coordinator: Coordinator
    if cluster.mode == "etcd":
        # ``load`` also sets ``epoch_fence.master``, so it comes first.
        highest = epoch_fence.load()
        master = epoch_fence.master
        static_record = MasterStore(directory / "master.json", cluster.name).load()
        if static_record is not None and static_record.epoch > highest:  # the mode was static before
            highest = static_record.epoch
            master = static_record.master
        coordinator = make_etcd_coordinator(
            settings,
            node,
            highest_epoch=highest,
            highest_master=master,
            held_epoch=held.epoch if held is not None else 0,
            fence=lambda: (epoch_fence.epoch, epoch_fence.master),
            on_leadership=MasterAnnouncer(network).on_leadership,
        )
        return Coordination(network, coordinator, security, following)
    if node in cluster.voters:
        config = elector_config(cluster, node)
        coordinator = LeaseCoordinator(
            config,
            network,
            EpochStore(directory / VOTER_FILE, config),
            following,
            witness=witness,
            held=held,
        )
    else:
        coordinator = ObserverCoordinator(network, following)
    return Coordination(network, coordinator, security, None)


def read_held_lease(runtime: Path) -> HeldLease | None:
    """Returns the lease that the guard still enforces; ``None`` if it is missing, expired or from another boot."""
    until = read_deadline(str(runtime / LEASE_FILE))
    if until is None or until <= boottime_seconds():
        return None
    with contextlib.suppress(OSError, ValueError):
        return HeldLease(int((runtime / LEASE_EPOCH_FILE).read_text(encoding="ascii")), until)
    return None


def make_node_facts(plan: NodePlan | None, settings: Settings) -> NodeFacts:
    """Returns the values of the settings and the plan that peers compare with their own.

    Without a plan, the node's name and the pool's values stay unset.
    """
    facts = _facts_of_settings(settings)
    if plan is None:
        return facts
    seeds = {u.env[HASH_SEED] for u in plan.units if u.kind == "engine" and HASH_SEED in u.env}
    return dataclasses.replace(
        facts,
        node=plan.node,
        memcache_version=plan.memcache_version,
        hash_seed=",".join(sorted(seeds)),
        world_size=plan.pool.world_size,
        max_rank_bytes=plan.pool.ceilings.rank_bytes,
        protocol=plan.pool.protocol,
    )


@computed_once
def _facts_of_settings(settings: Settings) -> NodeFacts:
    shared = _shared_settings(settings)
    return NodeFacts(
        "",
        version=__version__,
        settings_digest=_json_digest(shared),
        shared_settings=_flatten_settings(shared),
    )


def find_changed_shared_settings(old: Settings, new: Settings) -> list[str]:
    """Returns the changed settings that must be equal on all nodes at every moment. The list of peers need not be."""
    before, after = (_flatten_settings(_shared_settings(settings)) for settings in (old, new))
    changed = {key for key in before.keys() | after.keys() if before.get(key) != after.get(key)}
    return sorted(changed - {"[cluster] peers", UNSHARED_SETTING})


def _json_digest(value: object) -> str:
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()[:16]


def _flatten_settings(shared: dict[str, dict[str, Any]]) -> dict[str, str]:
    """Returns each setting as JSON text, by ``[section] key``.

    A list or a table is too long for a heartbeat and is replaced by a digest.
    """
    return {
        f"[{section}] {key}": DIGEST_MARK + _json_digest(value)
        if isinstance(value, list | dict)
        else json.dumps(value)
        for section, values in shared.items()
        for key, value in values.items()
    }


def _shared_settings(settings: Settings) -> dict[str, dict[str, Any]]:
    """Returns, by section, the settings that must match on all nodes: no per-node sizes, ports or engines."""
    # Nodes compare a digest of the result. A key that is added here or to ``[cluster]`` changes that digest.
    cluster = settings.cluster.model_dump(mode="json", exclude={"tls", "etcd", "relay_processes"})
    if settings.cluster.mode == "etcd":
        # Two nodes that ask two etcds, or use different prefixes, elect two masters.
        etcd = settings.cluster.etcd
        cluster["etcd"] = {"endpoints": sorted(etcd.endpoints), "prefix": etcd.prefix}
    # Without endpoints every node dials every other one's MetaService.
    direct = ("port", "config_store_port", "tls") if settings.meta.endpoint == "direct" else ()
    return {
        "cluster": cluster,
        "pool": settings.pool.model_dump(
            mode="json",
            include={"placement", "protocol", "evict_high", "evict_low", "purge_on_unclean", "world_size"},
        ),
        "meta": settings.meta.model_dump(
            mode="json", include={"endpoint", "lease_ttl", "hcom_port", *direct}
        ),
    }
