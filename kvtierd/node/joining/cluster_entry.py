"""Decides under which name, and with which ``[cluster]``, this node may enter its cluster.

The name comes from the settings or the host. A node joins only with values that have passed ``cluster.preflight``, and
keeps them until its daemon ends. Until it has joined, it casts no vote, calls no peer and starts no MetaService.

After a host was cloned or renamed, what its state directory holds in another node's name is set aside. All else stays.
The ledgers of disks and hugepages are about the host. The last master and epoch are true on every node, and fence off
replaced masters. The stored plan keeps ports and page sizes, until the first plan replaces it.
"""

import asyncio
from collections.abc import Callable
from pathlib import Path

from kvtierd.base.clock import unix_seconds
from kvtierd.base.files import unused_backup_path
from kvtierd.base.problems import Problem, ProblemKind
from kvtierd.base.state_formats import ENDPOINT, HISTORY, VOTER_EPOCH
from kvtierd.cluster.certificates.validation import resolve_node_name
from kvtierd.cluster.coordination import LEASE_EPOCH_FILE
from kvtierd.cluster.preflight import check_certificates, check_host_is_node, read_stored_voter
from kvtierd.errors import ClusterError, KvtierError, PlanError, StateError
from kvtierd.node.host_setup import load_stored_plan
from kvtierd.node.state import Node
from kvtierd.plan.changes.cluster_binding import is_cluster_plan, rebound_units, with_node_name
from kvtierd.plan.model import NodePlan
from kvtierd.plan.units import ENDPOINT_ID
from kvtierd.settings import Settings

CHECK_SECONDS = 10.0
CANNOT_JOIN = ProblemKind(
    "cluster.cannot-join", "This node's name, address or certificate does not fit [cluster]."
)


def describe_join_refusal(error: KvtierError) -> Problem:
    return CANNOT_JOIN(error.message_with_reason(), hint=error.hint or "kvtierctl doctor checks [cluster]")


class ClusterEntry:
    """Checks a node before it joins, and a change of ``[cluster]`` before it is accepted.

    Args:
        forget_history: Drops from memory what was read from the files that have just been set aside.
    """

    def __init__(self, node: Node, forget_history: Callable[[], None] = lambda: None) -> None:
        self._node = node
        self._forget_history = forget_history
        self._refusal: KvtierError | None = None
        self._claimed_name = ""

    def problems(self) -> list[Problem]:
        """Returns why the node has not joined; none if its plan was refused for the same reason."""
        node = self._node
        if self._refusal is None or not self.needs_to_join:
            return []
        problem = describe_join_refusal(self._refusal)
        # The planner itself refuses a node that is not among the peers.
        is_no_peer = self._refusal.stable_code == "cluster.no-such-node"
        is_told = problem == node.plan_problem or (is_no_peer and node.plan_problem is not None)
        return [] if is_told else [problem]

    @property
    def needs_to_join(self) -> bool:
        """Whether the settings name a cluster that the node has not joined."""
        return self._node.settings.cluster.mode != "standalone" and not self._node.membership.is_clustered

    def restore_plan(self) -> None:
        """Puts the stored plan in force, under this node's own name. Call ``admit`` before any unit may start."""
        node = self._node
        plan = load_stored_plan(node.settings, node.events.report_damaged_file)
        name = resolve_node_name(node.settings)
        node.set_plan(plan if plan is None or plan.node == name else with_node_name(plan, name))

    async def admit(self) -> str | None:
        """Claims the state directory, checks the certificates, and returns the name under which to join now.

        Returns ``None`` if the node need not join, its settings have changed meanwhile, or it is refused. A refusal is
        recorded for ``problems``.
        """
        settings = self._node.settings
        if not self.needs_to_join:
            return None
        try:
            name = await self.claim_state(settings)
            await _run_check_with_timeout(lambda: check_certificates(settings, name, is_change=False))
        except KvtierError as error:
            self._refusal = error
            return None
        self._refusal = None
        # During the checks, a reload may have brought other settings, or joined.
        is_overtaken = self._node.membership.is_clustered or self._node.settings is not settings
        return None if is_overtaken else name

    async def claim_state(self, settings: Settings) -> str:
        """Checks that this host can be the settings' node, sets another node's state aside, and returns the name.

        Raises:
            KvtierError: this host cannot be that node, and nothing was set aside; or a file cannot be moved.
        """
        name = resolve_node_name(settings)
        await _run_check_with_timeout(lambda: check_host_is_node(settings, name))
        # Another task may have joined during the check, and the votes are then in use.
        if name != self._claimed_name and not self._node.membership.is_clustered:
            self._set_aside_foreign_state(settings, name)
            self._claimed_name = name
        return name

    def _set_aside_foreign_state(self, settings: Settings, name: str) -> None:
        """Sets aside another node's votes and records, with an event, and renames or drops the plan in force.

        It does not await, so that no round saves the other node's records again in between.
        """
        node = self._node
        running = node.supervisor.running_digests().keys()
        owner = state_owner(settings)
        is_foreign = owner not in {"", name}
        if is_foreign:
            set_aside_records(settings, owner, endpoint_runs=ENDPOINT_ID in running)
            node.history.forget_other_node()
            self._forget_history()
        # Last, because the votes name the owner if there is no plan.
        voter = set_aside_votes(settings, name)
        if node.plan is not None and is_foreign:
            # What runs stays supervised, but nothing starts with the other node's addresses.
            node.set_plan(with_node_name(node.plan, name, running) if running else None)
        elif node.plan is not None and node.plan.node != name:
            node.set_plan(with_node_name(node.plan, name))  # its address has come up since the start
        if is_foreign or voter:
            other = owner if is_foreign else voter
            what = "votes and history of changes" if is_foreign else "votes"
            node.events.add(
                "warning",
                "state.foreign",
                f"this node is {name}, but {node.state_dir} was {other}'s, so {other}'s {what} are set aside",
            )

    # -- a change of the settings

    def is_change(self, settings: Settings) -> bool:
        """Returns whether the settings have another ``[cluster]`` or ``[node] name`` than the last accepted settings."""
        before = self._node.settings
        return (settings.cluster, settings.node.name) != (before.cluster, before.node.name)

    def settings_to_plan(self, settings: Settings) -> Settings:
        """Returns the settings with the ``[cluster]`` that the daemon runs with.

        Raises ``PlanError`` if they place an engine or the gateway on a node that becomes a peer only after a restart.
        """
        cluster = self._node.membership.effective_cluster(settings)
        if cluster is settings.cluster:
            return settings
        named = {name for engine in settings.engine for name in engine.nodes}
        if settings.gateway is not None:
            named |= {*settings.gateway.nodes, *settings.gateway.engine_addresses}
        if unknown := sorted(named - {peer.name for peer in cluster.peers}):
            raise PlanError(
                f"these settings place an engine or the gateway on {unknown[0]}, which is no peer until kvtierd restarts",
                hint="apply the change of [cluster] alone first, and follow its note; nothing has been changed",
                code="plan.needs-restart",
            )
        return settings.model_copy(update={"cluster": cluster})

    async def check_change(self, settings: Settings, plan: NodePlan | None) -> None:
        """Raises if the node could not join with a changed ``[cluster]`` or name. Changes nothing.

        Standalone settings always pass. The host is also checked while the state directory is still another node's.

        Otherwise only a change is refused, so that engines start after a boot without the cluster's network.

        Raises:
            ClusterError: as ``cluster.preflight`` does.
        """
        node = self._node
        membership = node.membership
        if settings.cluster.mode == "standalone":
            return
        name = resolve_node_name(settings)
        if membership.is_clustered:
            is_change = (
                self.is_change(settings) and membership.effective_cluster(settings) is not settings.cluster
            )
        else:
            is_rebound = plan is not None and bool(rebound_units(node.plan, plan))
            is_change = self.is_change(settings) or is_rebound
        # A new plan would replace the only record of whose the unclaimed state is.
        is_unclaimed = not membership.is_clustered and state_owner(settings) not in {"", name}
        if is_change or is_unclaimed:
            await _run_check_with_timeout(
                lambda: check_host_is_node(settings, name, listens_at=membership.listens_at)
            )
        if is_change:
            await _run_check_with_timeout(lambda: check_certificates(settings, name, is_change=True))


async def _run_check_with_timeout(check: Callable[[], None]) -> None:
    """Runs ``check`` in a thread, and raises ``ClusterError`` if it takes longer than ``CHECK_SECONDS``."""
    try:
        async with asyncio.timeout(CHECK_SECONDS):
            await asyncio.to_thread(check)
    except TimeoutError:
        raise ClusterError(
            f"[cluster] could not be checked within {CHECK_SECONDS:g} s",
            hint="see that this node's address resolves, and that the file system of its certificates answers",
            code="cluster.check-timeout",
        ) from None


def state_owner(settings: Settings) -> str:
    """Returns the node of a cluster that has last used the state directory; "" if none has."""
    plan = load_stored_plan(settings, lambda _: None)
    if plan is None:
        return read_stored_voter(Path(settings.paths.state))
    return plan.node if is_cluster_plan(plan) else ""


def set_aside_votes(settings: Settings, node: str) -> str:
    """Sets aside another node's votes, and returns that node's name, or "". Raises ``StateError``."""
    state = Path(settings.paths.state)
    voter = read_stored_voter(state)
    if voter in {"", node}:
        return ""
    _set_aside_file(state / VOTER_EPOCH.name, voter)
    return voter


def set_aside_records(settings: Settings, owner: str, *, endpoint_runs: bool) -> None:
    """Sets aside the files, other than the votes, by which this node would act as ``owner``. Raises ``StateError``."""
    state = Path(settings.paths.state)
    files = [
        Path(settings.paths.runtime) / LEASE_EPOCH_FILE,  # the daemon would resume the owner's lease
        state
        / HISTORY.name,  # a rollback would bring the owner's name back, and a unit's fallback its addresses
    ]
    if not endpoint_runs:
        files.append(state / ENDPOINT.name)  # it may say that the master of this epoch is on this host
    for file in files:
        _set_aside_file(file, owner)


def _set_aside_file(file: Path, owner: str) -> None:
    """Renames the file, if it exists, to a name with ``owner`` and the time. Raises ``StateError``."""
    try:
        file.rename(unused_backup_path(file, f"of-{owner}", unix_seconds()))
    except FileNotFoundError:
        return
    except OSError as error:
        raise StateError(
            f"{file} belongs to the node {owner}, and cannot be set aside: {error.strerror}",
            hint="move it away",
        ) from None
