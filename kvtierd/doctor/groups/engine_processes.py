"""Checks of engine processes: a consistent PYTHONHASHSEED, and no orphaned workers."""

from kvtierd.base.wording import pluralize
from kvtierd.checks import CheckContext, Outcome, absent, fail, note, ok, unknown, warn, worst
from kvtierd.command_lines.engine import EngineLine
from kvtierd.doctor.engine_lines import given_line, planned_engines, planned_line
from kvtierd.doctor.groups.engine import GROUP
from kvtierd.doctor.processes import (
    SEED_VARIABLE,
    Process,
    engine_processes,
    find_orphaned_workers,
    group_by_server,
    host_processes,
)
from kvtierd.plan.environment import is_hash_seed, is_random_seed

__all__ = ["GROUP"]

_FIX = "PYTHONHASHSEED=0 in the environment in which each engine is started, on every host; in a container: docker run -e PYTHONHASHSEED=0"


@GROUP.check(
    "hash-seed",
    title="PYTHONHASHSEED of planned engines",
    why="vLLM before August 2026 derives block keys from a seed that is random per process unless this variable is"
    " set. Engines with different seeds never find each other's blocks, and report no error.",
    fix=_FIX,
    blocks=("engine",),
)
async def check_hash_seed(context: CheckContext) -> Outcome:
    """Planned and given engines have the same fixed seed.

    Fails for a seed with which Python does not start, and warns of a random seed or different seeds. A vLLM without a
    seed gives a warning if planned, and a note if given. Engines without a pool are left out.
    """
    engines: list[tuple[EngineLine, str | None]] = []  # each with its unit's id
    given = await given_line(context)
    if given is not None and (given.connectors or given.uses_memcache):
        engines.append((given, None))
    for unit in await planned_engines(context):
        planned = await planned_line(context, unit)
        if planned is not None and unit.uses_pool:
            engines.append((planned, unit.id))
    if not engines:
        return absent("no engine uses the pool")
    outcomes = [outcome for line, unit_id in engines if (outcome := _find_seed_problem(line, unit_id))]
    lines = [line for line, _ in engines]
    seeds = {line.env[SEED_VARIABLE] for line in lines if SEED_VARIABLE in line.env}
    if len(seeds) > 1:
        detail = ", ".join(f"{line.who}: {line.env.get(SEED_VARIABLE, 'none')}" for line in lines)
        outcomes.append(warn(f"different seeds: {detail}"))
    return worst(outcomes, f"{', '.join(sorted(seeds)) or 'not needed'} ({len(lines)} engines)")


def _find_seed_problem(line: EngineLine, unit_id: str | None) -> Outcome | None:
    """Returns a failure for an invalid PYTHONHASHSEED, a warning or note for a random one or none, else ``None``.

    ``unit_id`` only names the unit that a failure blocks.
    """
    seed = line.env.get(SEED_VARIABLE)
    if seed is None:
        if line.kind != "vllm":
            return None
        # A shell's export is not in the command line: the processes show it.
        detail = f"{line.who}: {SEED_VARIABLE} is not in its environment"
        return note(detail) if line.source == "given" else warn(detail)
    if is_random_seed(seed):
        return warn(f"{line.who}: {SEED_VARIABLE} is {seed!r}, so each process chooses its own")
    if not is_hash_seed(seed):
        return fail(
            f"{line.who}: Python does not start with {SEED_VARIABLE} = {seed!r}",
            units=[unit_id] if unit_id else [],
        )
    return None


@GROUP.check(
    "running-seed",
    title="PYTHONHASHSEED of running engines",
    why="Setting it inside a running Python is too late, a shell's variable does not reach a container, and a worker started in"
    " another way can miss it. The hit rate between engines is then 0 % without an error.",
    fix=_FIX + "; then restart the engines",
)
async def check_running_seed(context: CheckContext) -> Outcome:
    """Running vLLM servers and workers have the same fixed seed.

    Warns of a random seed, of different seeds, and if no process has a seed. Unknown if no environment can be
    read. Does not apply if no vLLM runs.
    """
    processes = [p for p in engine_processes(await host_processes(context)) if "sglang" not in p.command]
    if not processes:
        return absent("no vLLM runs here")
    hidden = [p for p in processes if p.env is None]
    if len(hidden) == len(processes):
        return unknown(f"the environment of {hidden[0].label} may not be read; run doctor as root")
    seeds: dict[str, list[Process]] = {}
    for process in processes:
        if process.env is not None:
            seeds.setdefault(process.env.get(SEED_VARIABLE, ""), []).append(process)
    detail = "; ".join(
        f"{seed or 'none'}: {_summarize_processes(users)}" for seed, users in sorted(seeds.items())
    )
    if any(seed and not is_hash_seed(seed) for seed in seeds):
        return warn(detail)
    if len(seeds) > 1:
        return warn(f"different seeds: {detail}")
    if "" in seeds:
        return warn(f"{SEED_VARIABLE} is not set ({pluralize(len(processes), 'process')})")
    return ok(f"{next(iter(seeds))} ({pluralize(len(processes), 'process')})")


@GROUP.check(
    "stale-workers",
    title="Engine worker processes",
    why="When an API server is killed, its EngineCore and workers survive and keep the card's memory. The next start"
    ' fails late, with "Available memory: 0" or "No available memory for the cache blocks".',
    fix="kill the listed processes (kill PID, then kill -9 PID) and run kvtierctl reload; kvtierd stops its own"
    " engines as a group",
)
async def check_orphaned_workers(context: CheckContext) -> Outcome:
    """No worker has outlived its API server.

    Fails for an orphan that holds a device, and warns of any other orphan.
    """
    table = await host_processes(context)
    inventory = await context.inventory()
    devices = {(npu.card, npu.chip): npu.device for npu in inventory.npus}
    outcomes: list[Outcome] = []
    left = find_orphaned_workers(table)
    for process in left:
        held = sorted(
            {
                devices.get((p.card, p.chip), p.card)
                for p in inventory.npu_processes
                if process.pid in {p.pid, p.pid_in_container}
            }
        )
        detail = f"{process.label} has outlived its API server"
        if held:
            outcomes.append(
                fail(f"{detail} and holds device {', '.join(map(str, held))}", f"kill {process.pid}")
            )
        else:
            outcomes.append(warn(detail, f"kill {process.pid}"))
    if any(o.severity == "fail" for o in outcomes):
        pids = " ".join(str(process.pid) for process in left)
        return worst(outcomes, "")._replace(fix=f"kill {pids}; kill -9 what is left of them after 30 s")
    running = group_by_server(table)
    if not running and not outcomes:
        return ok("no engine runs here")
    workers = sum(len(family) - 1 for family in running.values())
    return worst(
        outcomes, f"{pluralize(len(running), 'API server')} with {pluralize(workers, 'child process')}"
    )


def _summarize_processes(processes: list[Process]) -> str:
    """Returns the names and pids of the first three processes, and how many more there are."""
    shown = ", ".join(p.label for p in processes[:3])
    return shown if len(processes) <= 3 else f"{shown} and {len(processes) - 3} more"
