"""Describes what keeps the endpoint from storing or finding blocks, although the pool is up. Pure.

The master publishes its problems to the other nodes, so their texts have no figure that changes with each sample.
"""

from collections.abc import Sequence

from kvtierd import __version__
from kvtierd.base.problems import Problem, ProblemKind
from kvtierd.base.wording import join_names, pluralize
from kvtierd.mmc_conf.render import BATCH_LIMIT_KEY
from kvtierd.plan.model import NodePlan
from kvtierd.plan.units import ENDPOINT_ID
from kvtierd.pool.endpoint_status import EndpointStatus

LONG_DRAIN_SECONDS = 25.0  # beyond a usual action, and the expiry of a drain whose daemon has died
BUSY_GATE_LOAD = 0.5
SAVES_PAUSED_NOTE = (
    "the pool takes no saves for some seconds, since a copy from before a broken link may still be open;"
    " lookups and loads go on"
)
BATCH_LIMIT_NOTE = (
    "another node has SSDs, which may lose blocks under load with the batches that this master's MetaService sends."
    f' Write [meta] conf = {{ "{BATCH_LIMIT_KEY}" = "8" }} on all nodes, and apply it'
)
LONG_DRAIN = ProblemKind("tier.long-drain", "All lookups miss, because a drain of the pool does not end.")
GATE_OFF = ProblemKind(
    "tier.gate-off", "The reuse gate has turned itself off, so a crash would empty the pool."
)
SAVES_REFUSED = ProblemKind(
    "tier.saves-refused", "The reuse gate keeps refusing saves, because a provider is slow."
)


def endpoint_problems(
    status: EndpointStatus, node_name: str, drain_actions: Sequence[str], *, refuses_saves: bool
) -> list[Problem]:
    """Returns the problems for ``kvtierctl status``: a long drain, and a gate that is off or refuses saves.

    Args:
        status: The endpoint's last answer.
        node_name: The endpoint's node.
        drain_actions: What this daemon drains the pool for.
        refuses_saves: The gate has been refusing saves for a while.
    """
    problems = []
    if status.draining_seconds >= LONG_DRAIN_SECONDS:
        problems.append(
            LONG_DRAIN(
                f"all lookups have missed for over {LONG_DRAIN_SECONDS:g} s",
                cause=_describe_drain(drain_actions),
                hint="it ends with that"
                if drain_actions
                else "if it does not end, kvtierctl restart endpoint",
                unit=ENDPOINT_ID,
            )
        )
    if status.gate.was_overloaded:
        problems.append(
            GATE_OFF(
                "the reuse gate has turned itself off, so a crash or restart of the MetaService empties the pool",
                cause=f"saves kept its thread on the master {node_name} full",
                hint=f"once there are fewer saves, run kvtierctl restart endpoint on {node_name}, which empties the"
                " pool; only that turns the gate on. Or split the cluster, or set [pool] reuse_gate = false",
                unit=ENDPOINT_ID,
            )
        )
    elif status.gate.off_reason:
        problems.append(
            GATE_OFF(
                f"the reuse gate has turned itself off ({status.gate.off_reason}),"
                " so a crash of the MetaService empties the pool",
                hint="kvtierctl restart endpoint turns it on; if that does not last, set [pool] reuse_gate = false"
                " and report it with kvtierctl support-bundle",
                unit=ENDPOINT_ID,
            )
        )
    if refuses_saves:
        problems.append(
            SAVES_REFUSED(
                "the reuse gate keeps refusing saves, because a provider or its endpoint does not answer in time",
                hint="look for a frozen or overloaded one with kvtierctl status --cluster",
                unit=ENDPOINT_ID,
            )
        )
    return problems


def endpoint_notes(status: EndpointStatus, node_name: str, drain_actions: Sequence[str]) -> list[str]:
    """Returns notes on states that end by themselves and are no problem yet: a short drain, a busy gate, outdated lists."""
    notes = []
    if status.drains and status.draining_seconds < LONG_DRAIN_SECONDS:
        notes.append(f"lookups miss for now: {_describe_drain(drain_actions)}")
    gate = status.gate
    is_busy = gate.on and gate.load >= BUSY_GATE_LOAD
    if is_busy:
        notes.append(
            f"the reuse gate's thread on the master {node_name} is {'full' if gate.is_full else 'over half busy'};"
            " a gate that stays full turns itself off, and a crash of the MetaService then empties the pool"
        )
    if gate.outdated_lists:
        # The load is a mean, so at the start of an overload it does not tell whose delay this is.
        cause = ", since that thread is behind" if is_busy else ", whose removals were not confirmed in time"
        providers = pluralize(gate.outdated_lists, "provider")
        notes.append(f"a crash of the MetaService now would drop the blocks of {providers}{cause}")
    return notes


def _describe_drain(actions: Sequence[str]) -> str:
    """Returns a clause on what the pool is drained for; without ``actions``, another node or an earlier daemon."""
    purpose = (
        join_names(actions) if actions else "an action of another node, or one from before kvtierd's restart"
    )
    return f"the pool is drained for {purpose}"


def describe_outdated_endpoint(
    status: EndpointStatus, plan: NodePlan, *, keys_outlive_endpoint: bool
) -> str | None:
    """Returns the note for ``kvtierctl status``, or ``None`` if the endpoint has the daemon's version.

    ``kvtierd.plan.changes.upgrade`` does not notice such a process, since its specification never changes.

    Args:
        keys_outlive_endpoint: With the settings in force, a new endpoint accepts the providers' lists of keys.
    """
    if status.version == __version__:
        return None
    cost = _describe_restart_cost(status, plan, keeps_keys=keys_outlive_endpoint)
    return f"the endpoint still runs kvtierd {status.version}. For {__version__}, run kvtierctl restart endpoint; {cost}"


def _describe_restart_cost(status: EndpointStatus, plan: NodePlan, *, keeps_keys: bool) -> str:
    """Returns a clause that says what a restart of the endpoint would do to this node's blocks and units."""
    if status.target is None:
        return "wait until the cluster has a master, since the cost depends on this node's role"
    is_follower = "peer" in status.target
    providers = [unit.id for unit in plan.units if plan.pool.is_provider(unit)]
    if is_follower and providers:
        return (
            f"on a follower, that drops the node's blocks and restarts {', '.join(providers)},"
            " so make this node the master first"
        )
    if is_follower or keeps_keys:
        return "lookups then miss for some seconds, but the pool keeps its blocks"
    return "that empties the pool"
