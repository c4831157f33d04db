"""Puts the imported engines and their pool together, plans the result, and compares it with what ran before."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from pydantic import ValidationError

from kvtierd.command_lines.imported import EngineCommand
from kvtierd.importing.cann import keep_cann
from kvtierd.importing.cards import keep_spare_cards, use_cpus_of_nodes, use_logical_numbers
from kvtierd.importing.differences import Difference, differences, planned_env
from kvtierd.importing.engine import LOCAL_CONF, EngineTable, engine_table, read_engine_file
from kvtierd.importing.found import FoundEngine, unknown_error
from kvtierd.importing.holders import count_holder_bytes
from kvtierd.importing.meta import meta_remarks, meta_runner
from kvtierd.importing.plain_scripts import remove_planned_options
from kvtierd.importing.pool import conf_values, old_pool, proposed_dram, rank_bytes
from kvtierd.importing.rights import safe_to_ask, within_its_rights
from kvtierd.node.assembly import plan_for
from kvtierd.node.open_programs import with_program_warnings
from kvtierd.plan.environment import is_search_path, start_environment
from kvtierd.plan.inventory import Inventory
from kvtierd.plan.model import NodePlan
from kvtierd.plan.units import engine_id
from kvtierd.plugins import PluginSet
from kvtierd.settings import Settings

_TRIAL_POOL = "64GiB"  # any size will do: the trial's refusals are not looked at


@dataclasses.dataclass(slots=True)
class ImportResult:
    """The settings, and how their plan differs from the old commands.

    Attributes:
        tables: The settings, without secrets.
        differences: By the engine's name.
        plan: For this host as it will be once the old engines have stopped.
        has_npus: Without any, the plan is good for the comparison only.
    """

    tables: dict[str, Any]
    engines: list[EngineTable]
    differences: dict[str, list[Difference]]
    remarks: list[str]
    plan: NodePlan
    has_npus: bool


def import_engines(
    found: Sequence[FoundEngine],
    plugins: PluginSet,
    take_inventory: Callable[[Settings], Inventory],
    *,
    secret_directory: str,
    node: Mapping[str, Any] = {},
    meta_conf: str = "",
    keep_store: bool = False,
) -> ImportResult:
    """Converts the engines.

    Args:
        take_inventory: Asks the host, also about the images and interpreters that the settings name.
        secret_directory: Where the files with secrets will be.
        node: Keys of ``[node]``.
        meta_conf: The text of the running MetaService's file.
        keep_store: Engines with another store than MemCache keep it. One that cannot use the pool always does.

    Raises:
        KvtierError: ``import.unknown`` or ``import.rights``.
    """
    found = [within_its_rights(engine) for engine in found]
    engines = _engine_tables(found, plugins, secret_directory, keep_store=[keep_store] * len(found))
    tables = _tables(node, engines, engines)
    host = _ask_host(tables, engines, take_inventory)
    # Only the drivers know which engines can use a pool, so one is tried out. No engine is needed to hold this one.
    trial_pool = {"dram": _TRIAL_POOL, "placement": "standalone"}
    trial = plan_for(_settings(tables | {"pool": trial_pool}, engines), host, plugins)
    without_pool = [not gets_pool(engine, trial) for engine in engines]
    if any(without_pool):  # these must not lose a store of their own for a pool that they do not get
        engines = _engine_tables(found, plugins, secret_directory, keep_store=without_pool)
    pool_users = [engine for engine in engines if gets_pool(engine, trial)]
    trial_meta = tables["meta"]
    tables = _tables(node, engines, pool_users)
    for engine in engines:
        keep_cann(engine, host.ascend.cann_home)
    has_other_cann = any("cann_home" in engine.table for engine in engines)
    if has_other_cann or (tables["meta"] != trial_meta and pool_users):
        host = _ask_host(tables, engines, take_inventory)
    use_logical_numbers(engines, host.npus)
    use_cpus_of_nodes(engines, host.numa_nodes)
    remarks: list[str] = []
    if pool_users:
        l2_bytes = sum(engine.l2 or 0 for engine in _settings(tables, engines).engine)
        _add_pool(tables, pool_users, conf_values(meta_conf), host, l2_bytes, remarks)
        remarks += meta_remarks(tables["meta"], tables["engine"])
    else:
        remarks.append("no pool is proposed, since no engine would use it")
    if any(engine.found.script_directory and engine.found.container for engine in engines):
        bare = tables | {"engine": [_without_docker_options(engine.table) for engine in engines]}
        _keep_own_docker_options(engines, plan_for(_settings(bare, engines), host, plugins))
        host = _ask_host(tables, engines, take_inventory)  # an image's answer holds for one set of mounts
    # The old engines hold their ports, cards and hugepages until they are stopped.
    npus = tuple(npu.model_copy(update={"hbm_used_bytes": None, "owner": None}) for npu in host.npus)
    hugepages = tuple(pool.model_copy(update={"free_pages": pool.total_pages}) for pool in host.hugepages)
    host = host.model_copy(
        update={"ports_in_use": (), "npu_processes": (), "npus": npus, "hugepages": hugepages}
    )
    if any(engine.found.pid or engine.found.script_directory for engine in engines):
        bare = tables | {"engine": [engine.table | {"env": {}} for engine in engines]}
        _keep_own_variables(engines, _settings(bare, engines), host, plugins)
    plan = plan_for(_settings(tables, engines), host, plugins)
    if keep_spare_cards(engines, plan, host.npus):
        plan = plan_for(_settings(tables, engines), host, plugins)
    remarks += [
        note.message for note in trial.notes if note.code == "engine.no-pool" and note not in plan.notes
    ]
    for engine in engines:
        engine.remarks += _store_remarks(engine, plan)
    compared = {engine.table["name"]: _compare(engine, plan, plugins) for engine in engines}
    return ImportResult(tables, engines, compared, remarks, with_program_warnings(plan), bool(host.npus))


def gets_pool(engine: EngineTable, plan: NodePlan) -> bool:
    """Whether it uses the plan's pool. One that is left out of the plan is taken to."""
    unit = plan.unit(engine_id(engine.table["name"]))
    return unit is None or unit.uses_pool


def _engine_tables(
    found: Sequence[FoundEngine], plugins: PluginSet, secret_directory: str, *, keep_store: Sequence[bool]
) -> list[EngineTable]:
    engines: list[EngineTable] = []
    for engine, keeps in zip(found, keep_store, strict=True):
        taken_names = [other.table["name"] for other in engines]
        engines.append(engine_table(engine, plugins.bounded, taken_names, secret_directory, keep_store=keeps))
    return engines


def _tables(
    node: Mapping[str, Any], engines: Sequence[EngineTable], pool_users: Sequence[EngineTable]
) -> dict[str, Any]:
    """The settings without the pool. The engines' tables are shared, not copied: later steps change them in place."""
    # The pool's users come first, since the others' images and interpreters need not have MemCache.
    users_first = sorted(engines, key=lambda engine: engine not in pool_users)
    return {
        "node": dict(node),
        "pool": {},
        "meta": meta_runner([engine.table for engine in users_first], has_pool=bool(pool_users)),
        "engine": [engine.table for engine in engines],
    }


def _ask_host(
    tables: dict[str, Any], engines: Sequence[EngineTable], take_inventory: Callable[[Settings], Inventory]
) -> Inventory:
    # The pool's size may depend on the inventory, so 0 stands in for it here.
    host = take_inventory(safe_to_ask(_settings(tables | {"pool": {"dram": 0}}, engines)))
    return host.model_copy(update={"option_files": {}})  # those with the secrets are not written yet


def _store_remarks(engine: EngineTable, plan: NodePlan) -> list[str]:
    store = engine.imported.other_store
    if not store:
        return []
    if gets_pool(engine, plan):
        return [f"to keep {store} as its only L3, import with --keep-store"]
    return [
        f"it keeps {store}, which kvtierd does not manage: run its services yourself, outside the engine's container"
    ]


def _settings(tables: Mapping[str, Any], engines: Sequence[EngineTable]) -> Settings:
    with_secrets = [
        table | {part: table[part] | values for part, values in engine.secrets.items()}
        for table, engine in zip(tables["engine"], engines, strict=True)
    ]
    try:
        return Settings.model_validate({k: v for k, v in tables.items() if v} | {"engine": with_secrets})
    except ValidationError as error:
        reasons = []
        for problem in error.errors():
            path = problem["loc"]
            where = (
                engines[int(path[1])].found.where
                if path[:1] == ("engine",) and path[1:]
                else "MemCache's files"
            )
            reasons.append(
                f"{where}: {'.'.join(map(str, path[2:] or path[:1]))}: {problem['msg'].removeprefix('Value error, ')}"
            )
        raise unknown_error(reasons) from None


def _add_pool(
    tables: dict[str, Any],
    engines: Sequence[EngineTable],
    meta: Mapping[str, str],
    host: Inventory,
    l2_bytes: int,
    remarks: list[str],
) -> None:
    confs = [(_local_conf(engine), len(engine.table["devices"])) for engine in engines]
    # There is one pool: the first engine with a configuration gives its settings, and all add to its size.
    local = next((conf for conf, _ in confs if conf), {})
    engine_bytes = sum(rank_bytes(conf) * ranks for conf, ranks in confs)
    holder_bytes = count_holder_bytes(engines[0].found, [conf for conf, _ in confs], remarks)
    pool, meta_table = old_pool(local, meta, engine_bytes + holder_bytes, remarks)
    if "dram" not in pool:
        if dram := proposed_dram(host, sum(ranks for _, ranks in confs), l2_bytes):
            remarks.append(
                f"a pool of {dram} is proposed: these cards' share of half the memory that this host can spare"
            )
        else:
            dram = f"{sum(ranks for _, ranks in confs)}GiB"
            remarks.append(f"this host can spare no memory now, so the smallest pool is proposed: {dram}")
        pool = {"dram": dram, **pool}
    tables["pool"] = pool
    tables["meta"] = tables["meta"] | meta_table


def _local_conf(engine: EngineTable) -> dict[str, str]:
    """The keys of mmc-local.conf that the engine has run with."""
    path = engine.found.env.get(LOCAL_CONF) if engine.imported.uses_pool else None
    # "" if the engine names no file; None if it names one that cannot be read.
    text = read_engine_file(engine.found, engine.table.get("mounts", ()), path) if path else ""
    if text is None:
        engine.remarks.append(f"{path} cannot be read here, so the pool's settings in it are not taken over")
    return conf_values(text or "") | engine.imported.memcache


def _keep_own_variables(
    engines: Sequence[EngineTable], bare: Settings, host: Inventory, plugins: PluginSet
) -> None:
    """Removes the variables that the plan gives anyway, which a process and a script from ``plan`` have too.

    ``bare`` has no ``env``.
    """
    plan = plan_for(bare, host, plugins)
    for engine, settings in zip(engines, bare.engine, strict=True):
        unit = plan.unit(engine_id(settings.name))
        of_image = start_environment(bare, settings, host).env if settings.image else {}
        # What the image's entrypoint sets is there again, and so is no difference either.
        engine.found = dataclasses.replace(engine.found, env=_without(engine.found.env, of_image))
        engine.table["env"] = _without(
            _without(engine.table["env"], of_image), planned_env(unit) if unit else {}
        )


def _without_docker_options(table: Mapping[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in table.items() if key not in {"mounts", "docker_args"}}


def _keep_own_docker_options(engines: Sequence[EngineTable], bare_plan: NodePlan) -> None:
    for engine in engines:
        unit = bare_plan.unit(engine_id(engine.table["name"]))
        if unit is not None and engine.found.script_directory:
            remove_planned_options(engine.table, engine.found.script_directory, unit.argv)


def _without(env: Mapping[str, str], given: Mapping[str, str]) -> dict[str, str]:
    """The variables, and the entries of search paths, that are not given anyway."""
    remaining = {}
    for name, value in env.items():
        if is_search_path(name) and name in given:
            given_entries = {"", f"${name}", *(entry.rstrip("/") for entry in given[name].split(":"))}
            if entries := [entry for entry in value.split(":") if entry.rstrip("/") not in given_entries]:
                remaining[name] = ":".join((*dict.fromkeys(entries), f"${name}"))
        elif given.get(name) != value:
            remaining[name] = value
    return remaining


def _compare(engine: EngineTable, plan: NodePlan, plugins: PluginSet) -> list[Difference]:
    unit = plan.unit(engine_id(engine.table["name"]))
    driver = plugins.bounded[engine.table["plugin"]]
    planned = driver.import_command(EngineCommand(argv=unit.argv, keep_store=True)) if unit else None
    if unit is None or planned is None:
        engine.remarks.append("it cannot be planned, so its command is not compared")
        return []
    return list(differences(engine, planned.options, planned_env(unit)))
