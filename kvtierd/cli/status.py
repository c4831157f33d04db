"""kvtierctl status: render the state of tiers, units and clients."""

from typing import TYPE_CHECKING, Annotated

import typer

from kvtierd.cli.cluster_status import show_cluster_status
from kvtierd.cli.cluster_view import OptionalCaOption
from kvtierd.cli.common import (
    JsonOption,
    SettingsOption,
    SocketOption,
    connect,
    drop_repeated_warning,
    print_json,
    warn_of_ignored,
)
from kvtierd.cli.completion import NodeOption
from kvtierd.cli.from_disk import print_stored_state, show_without_daemon
from kvtierd.control.messages import message_dict
from kvtierd.errors import UsageError

if TYPE_CHECKING:
    from kvtierd.doctor.stored_node import StoredNode

WATCH_SECONDS = 1.0
STORED_EVENTS = 5


def status(
    context: typer.Context,
    settings: SettingsOption = None,
    socket: SocketOption = None,
    watch: Annotated[
        bool,
        typer.Option("--watch", "-w", help="Refresh until Ctrl-C: every second, or every 3 with --cluster."),
    ] = False,
    cluster: Annotated[
        bool, typer.Option("--cluster", help="Show all nodes, one line each; also from the CA's directory.")
    ] = False,
    ca: OptionalCaOption = None,
    in_full: Annotated[
        bool,
        typer.Option("--all", "-a", help="Show every unit, figure, gateway worker and client of the pool."),
    ] = False,
    node: NodeOption = None,
    as_json: JsonOption = False,
) -> None:
    """Show tiers, units and problems of this node. Exit 1 when there is a problem.

    Lines that begin with "!" are problems. RESTARTS counts those that no operator asked for, since the host booted.
    With --all, MEMORY is a unit's host memory without the pool's, and GROWN its change since the unit became ready.
    Without the daemon, the text shows which units have a process, and the last events.

    JSON: node, series, emulated, epoch, master, backend, version, memcache_version, tier_state, tier_reasons;
    tiers [{name, where, state, capacity_bytes, used_bytes, query_tokens, hit_tokens, hit_rate, hit_rate_5m,
    age_seconds, ...; for L4 read_share and disks [{name, written_bytes_per_day, life_left_days, ...}]}];
    units [{id, kind, name, state, reason, remark, pid, since, restarts, automatic_restarts, last_lines, blocked,
    memory_bytes (without the pool's), ready_memory_bytes, other_parts [{node, state, reason}], ...}];
    clients of the endpoint;
    hugepages; problems (as text); problem_records [{code, message, cause, hint, unit, subject, cluster_wide, text}];
    notes; endpoint_mode; role ("master", "follower", "unknown", "" without a cluster), master_why,
    view_age_seconds (since the master confirmed it), paused; started and at (unix seconds); last_decision {rule, what,
    why, age_seconds, outcome}, next_decision {rule, what, why, outcome, in_seconds}, dry_run; pending_restarts;
    halted_restarts and draining_restarts [{unit, why}];
    saves_paused (for some seconds after a broken link);
    relay_processes, relay_failures; planning (no units yet, because the first plan is being made);
    curve {reason, summary, points [{factor, pool_bytes, hit_rate, lower_bound}], measured_hit_rate, sampling_rate, error};
    benefits [{unit, verdict, reason, summary, advice, hit_saving_seconds, hit_share, net_saving_seconds, ...}];
    gateway {name, url, nodes, workers [{node, unit, url, role, state, reason, requests}],
    counts [{model, role, routed, engines}] (of all nodes, on a node without a gateway)}. null is unknown.

    JSON with --cluster: cluster, mode, master, epoch, pool_capacity_bytes, pool_used_bytes, at; tiers [{name, query_tokens,
    hit_tokens, hit_rate}]; nodes [{name, role, voter, witness, this_node, version, state ("ok", "problems", "no-answer",
    "maintenance"), engines_ready, engines_planned, pool_bytes, planned_pool_bytes, problems, problem_records, notes,
    stopped (on purpose), maintenance {by, since, reason, text}}];
    notes (where the engines of one model differ, and of evictions); pool_evicted_keys (from DRAM, since the master's
    kvtierd started), pool_evicted_keys_age_seconds; emulated; teams [{team, model, requests, prompt_tokens, cached_tokens,
    generated_tokens, mean_wait_seconds, mean_ttft_seconds, misses [{reason, requests}]}], of the last minute.
    """
    if cluster and node is not None:
        raise UsageError("--cluster means every node, but --node names one", hint="leave out one of the two")
    if as_json:
        warn_of_ignored(context, "with --json", "watch")
    elif cluster:
        warn_of_ignored(context, "with --cluster; --json lists all nodes", "in_full")
    if cluster:
        show_cluster_status(settings, socket, ca, watch=watch, as_json=as_json)
        return
    warn_of_ignored(context, "without --cluster", "ca")

    def show_stored(stored: StoredNode) -> None:
        if node is None and not as_json:
            print_stored_state(stored, "", STORED_EVENTS)

    with show_without_daemon(settings, socket, show_stored), connect(settings, socket, node=node) as client:
        if watch and not as_json:
            from kvtierd.cli.console import refresh_until_interrupted
            from kvtierd.cli.status_text import render

            refresh_until_interrupted(lambda: render(client.status(), in_full=in_full), WATCH_SECONDS)
            return
        reply = client.status()
        if node is None:
            drop_repeated_warning(record.code for record in reply.problem_records)
        if as_json:
            print_json(message_dict(reply))
        else:
            from kvtierd.cli.console import Console
            from kvtierd.cli.status_text import render

            Console().print(render(reply, in_full=in_full))
    if reply.problems:
        raise typer.Exit(1)
