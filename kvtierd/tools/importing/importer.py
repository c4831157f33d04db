"""Puts the imported engines and their pool together, plans the result, and compares it with what ran before."""

import dataclasses
import functools
import os
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from pydantic import ValidationError

from kvtierd.command_lines.imported import EngineCommand
from kvtierd.host.npu.ascend import DEFAULT_HOME
from kvtierd.mmc_conf.rules import DRAM_SIZE
from kvtierd.node.planning.inputs import plan_for
from kvtierd.node.planning.writable_programs import with_program_warnings
from kvtierd.plan.environment import find_start_environment, is_search_path, normalize_cann_home
from kvtierd.plan.inventory import Inventory, Npu, NumaNode
from kvtierd.plan.model import NodePlan, Refusal
from kvtierd.plan.runner.device_files import die_paths, driver_number, driver_numbers
from kvtierd.plan.units import engine_id
from kvtierd.plan.validation.card_numbers import claimed_dies
from kvtierd.plugins import PluginSet
from kvtierd.quantities import format_cpu_list, parse_cpu_list
from kvtierd.settings import Settings
from kvtierd.tools.importing.differences import Difference, find_differences, planned_env
from kvtierd.tools.importing.engine import (
    DRAM_SIZE_VARIABLE,
    LOCAL_CONF_VARIABLE,
    EngineTable,
    build_engine_table,
    read_engine_file,
)
from kvtierd.tools.importing.found_engine import FoundEngine, unknown_input_error
from kvtierd.tools.importing.holders import count_holder_bytes
from kvtierd.tools.importing.meta import choose_meta_runner, meta_user_remarks
from kvtierd.tools.importing.plain_scripts import remove_planned_options
from kvtierd.tools.importing.pool import convert_pool_confs, dram_bytes_per_rank, parse_conf_values
from kvtierd.tools.importing.pool_size import PoolProposal, propose_pool
from kvtierd.tools.importing.ranks import compare_ports, join_ranks
from kvtierd.tools.importing.replicas import join_replicas
from kvtierd.tools.importing.rights import restrict_to_author, sanitize_for_inventory

_TRIAL_POOL = "64GiB"  # any size will do: the trial's refusals are not looked at

_HOME_VARIABLES: Final = ("ASCEND_HOME_PATH", "ASCEND_TOOLKIT_HOME")
_USUAL_HOMES: Final = (f"{DEFAULT_HOME}/cann", f"{DEFAULT_HOME}/ascend-toolkit/latest")


@dataclasses.dataclass(slots=True)
class ImportResult:
    """The settings, and how their plan differs from the old commands.

    Attributes:
        tables: The settings, without secrets.
        engines: Each engine that was found.
        engine_tables: Each ``[[engine]]`` of ``tables`` with its secrets. Equal engines have one.
        differences: By the engine's name.
        plan: For this host as it will be once the old engines have stopped.
        has_npus: Without any, the plan is good for the comparison only.
    """

    tables: dict[str, Any]
    engines: list[EngineTable]
    engine_tables: list[EngineTable]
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
    """Converts the found engines to settings, plans them, and compares the plan with the old commands.

    The settings have a pool only if an engine would use it.

    Args:
        take_inventory: Asks the host, also about the images and interpreters that the settings name.
        secret_directory: Where the files with secrets will be.
        node: The settings of ``[node]``.
        meta_conf: The text of the old MetaService's file.
        keep_store: Engines with another store than MemCache keep it. One that cannot use the pool always does.

    Raises:
        KvtierError: ``import.unknown`` or ``import.rights``.
    """
    found = [restrict_to_author(engine) for engine in found]
    # Each alone, so that equal ranks get equal names, also for their files with secrets.
    found = join_ranks(
        [build_engine_table(engine, plugins.bounded, (), secret_directory) for engine in found]
    )
    engines = _build_engine_tables(found, plugins, secret_directory, keep_store=[keep_store] * len(found))
    tables = _build_settings_tables(node, engines, engines)
    host = _take_host_inventory(tables, engines, take_inventory)
    # Only the drivers know which engines can use a pool, so one is tried out. No engine is needed to hold this one.
    trial_pool = {"dram": _TRIAL_POOL, "placement": "standalone"}
    trial = plan_for(_validate_settings(tables | {"pool": trial_pool}, engines), host, plugins)
    without_pool = [not is_pool_user(engine, trial) for engine in engines]
    if any(without_pool):  # these must not lose a store of their own for a pool that they do not get
        engines = _build_engine_tables(found, plugins, secret_directory, keep_store=without_pool)
    pool_users = [engine for engine in engines if is_pool_user(engine, trial)]
    trial_meta = tables["meta"]
    tables = _build_settings_tables(node, engines, pool_users)
    for engine in engines:
        preserve_cann_home(engine, host.ascend.cann_home)
    has_other_cann = any("cann_home" in engine.table for engine in engines)
    if has_other_cann or (tables["meta"] != trial_meta and pool_users):
        host = _take_host_inventory(tables, engines, take_inventory)
    convert_to_logical_devices(engines, host.npus)
    set_cpus_from_numa_nodes(engines, host.numa_nodes)
    remarks: list[str] = []
    size_refusals: tuple[Refusal, ...] = ()
    if pool_users:
        _add_old_pool(tables, pool_users, parse_conf_values(meta_conf), remarks)
        if "dram" not in tables["pool"]:
            proposal = _propose_pool_size(tables, engines, pool_users, host, plugins)
            tables["pool"] = {"dram": proposal.dram, **tables["pool"]}
            remarks.append(proposal.remark)
            size_refusals = proposal.refusals
        remarks += meta_user_remarks(tables["meta"], tables["engine"])
    else:
        remarks.append("no pool is proposed, since no engine would use it")
    if any(engine.found.script_directory and engine.found.container for engine in engines):
        bare = tables | {"engine": [_without_docker_options(engine.table) for engine in engines]}
        _remove_redundant_docker_options(engines, plan_for(_validate_settings(bare, engines), host, plugins))
        # An image's answer holds for one set of mounts.
        host = _take_host_inventory(tables, engines, take_inventory)
    # The old engines hold their ports, cards and hugepages until they are stopped.
    npus = tuple(npu.model_copy(update={"hbm_used_bytes": None, "owner": None}) for npu in host.npus)
    hugepages = tuple(pool.model_copy(update={"free_pages": pool.total_pages}) for pool in host.hugepages)
    host = host.model_copy(
        update={"ports_in_use": (), "npu_processes": (), "npus": npus, "hugepages": hugepages}
    )
    if any(engine.found.pid or engine.found.script_directory for engine in engines):
        bare = tables | {"engine": [engine.table | {"env": {}} for engine in engines]}
        _remove_redundant_variables(engines, _validate_settings(bare, engines), host, plugins)
    plan = plan_for(_validate_settings(tables, engines), host, plugins)
    if keep_spare_cards(engines, plan, host.npus):
        plan = plan_for(_validate_settings(tables, engines), host, plugins)
    engine_tables = join_replicas(engines, functools.partial(_adds_no_refusal, plan, tables, host, plugins))
    if len(engine_tables) < len(engines):
        tables["engine"] = [engine.table for engine in engine_tables]
        plan = plan_for(_validate_settings(tables, engine_tables), host, plugins)
    plan = plan.model_copy(update={"refusals": (*plan.refusals, *size_refusals)})
    remarks += [
        note.message for note in trial.notes if note.code == "engine.no-pool" and note not in plan.notes
    ]
    for engine in engines:
        engine.remarks += _other_store_remarks(engine, plan)
    compared = {engine.table["name"]: _compare_with_plan(engine, plan, plugins) for engine in engines}
    plan = with_program_warnings(plan)
    return ImportResult(tables, engines, engine_tables, compared, remarks, plan, bool(host.npus))


def _adds_no_refusal(
    plan: NodePlan,
    tables: Mapping[str, Any],
    host: Inventory,
    plugins: PluginSet,
    engines: Sequence[EngineTable],
) -> bool:
    """Returns whether the tables with these engines in place of their own get only refusals that ``plan`` has."""
    settings = _validate_settings({**tables, "engine": [engine.table for engine in engines]}, engines)
    codes = {refusal.code for refusal in plan_for(settings, host, plugins).refusals}
    return codes <= {refusal.code for refusal in plan.refusals}


def keep_only_engines(result: ImportResult) -> ImportResult:
    """Returns the result for settings that have their own pool and MetaService: without those, and all said of them."""
    plan = result.plan
    notes = tuple(note for note in plan.notes if note.code.startswith("engine."))
    refusals = tuple(refusal for refusal in plan.refusals if refusal.code.startswith(("engine.", "port.")))
    return dataclasses.replace(
        result,
        tables={"engine": result.tables["engine"]},
        remarks=[],
        plan=plan.model_copy(update={"notes": notes, "refusals": refusals}),
    )


def is_pool_user(engine: EngineTable, plan: NodePlan) -> bool:
    """Returns whether the engine uses the plan's pool; true also for an engine that the plan leaves out."""
    unit = plan.unit(engine_id(engine.table["name"]))
    return unit is None or unit.uses_pool


def _build_engine_tables(
    found: Sequence[FoundEngine], plugins: PluginSet, secret_directory: str, *, keep_store: Sequence[bool]
) -> list[EngineTable]:
    engines: list[EngineTable] = []
    for engine, keeps in zip(found, keep_store, strict=True):
        taken_names = [other.table["name"] for other in engines]
        engines.append(
            build_engine_table(engine, plugins.bounded, taken_names, secret_directory, keep_store=keeps)
        )
    return engines


def _build_settings_tables(
    node: Mapping[str, Any], engines: Sequence[EngineTable], pool_users: Sequence[EngineTable]
) -> dict[str, Any]:
    """Returns the ``node``, ``meta`` and ``engine`` tables, with an empty ``pool``.

    The engines' tables are shared, not copied: later steps change them in place.
    """
    # The pool's users come first, since the others' images and interpreters need not have MemCache.
    users_first = sorted(engines, key=lambda engine: engine not in pool_users)
    return {
        "node": dict(node),
        "pool": {},
        "meta": choose_meta_runner([engine.table for engine in users_first], has_pool=bool(pool_users)),
        "engine": [engine.table for engine in engines],
    }


def _take_host_inventory(
    tables: dict[str, Any], engines: Sequence[EngineTable], take_inventory: Callable[[Settings], Inventory]
) -> Inventory:
    """Returns the host's inventory for these tables, without what root would run or read for another user."""
    # The pool's size may depend on the inventory, so 0 stands in for it here.
    host = take_inventory(sanitize_for_inventory(_validate_settings(tables | {"pool": {"dram": 0}}, engines)))
    return host.model_copy(update={"option_files": {}})  # those with the secrets are not written yet


def _other_store_remarks(engine: EngineTable, plan: NodePlan) -> list[str]:
    """Returns a remark on keeping the engine's store other than MemCache; empty if it has no such store."""
    store = engine.imported.other_store
    if not store:
        return []
    if is_pool_user(engine, plan):
        return [f"to keep {store} as its only L3, import with --keep-store"]
    return [
        f"it keeps {store}, which kvtierd does not manage: run its services yourself, outside the engine's container"
    ]


def _validate_settings(tables: Mapping[str, Any], engines: Sequence[EngineTable]) -> Settings:
    """Returns the tables and the engines' secrets as ``Settings``, or raises ``KvtierError`` (``import.unknown``)."""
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
        raise unknown_input_error(reasons) from None


def _add_old_pool(
    tables: dict[str, Any], engines: Sequence[EngineTable], meta: Mapping[str, str], remarks: list[str]
) -> None:
    """Fills ``pool`` and ``meta`` in ``tables`` from MemCache's old files, which may give no size.

    All engines add to the size, but only the first mmc-local.conf gives other settings. ``meta`` has the values of
    mmc-meta.conf.
    """
    confs = [(_read_local_conf(engine), len(engine.table["devices"])) for engine in engines]
    # There is one pool: the first engine with a configuration gives its settings, and all add to its size.
    local = next((conf for conf, _ in confs if conf), {})
    engine_bytes = sum(dram_bytes_per_rank(conf) * ranks for conf, ranks in confs)
    holder_bytes = count_holder_bytes(engines[0].found, [conf for conf, _ in confs], remarks)
    pool, meta_table = convert_pool_confs(local, meta, engine_bytes + holder_bytes, remarks)
    tables["pool"] = pool
    tables["meta"] = tables["meta"] | meta_table


def _propose_pool_size(
    tables: Mapping[str, Any],
    engines: Sequence[EngineTable],
    pool_users: Sequence[EngineTable],
    host: Inventory,
    plugins: PluginSet,
) -> PoolProposal:
    """Returns a size for the pool in ``tables``, within the limits that a plan with any size shows."""
    settings = _validate_settings({**tables, "pool": tables["pool"] | {"dram": _TRIAL_POOL}}, engines)
    ranks = sum(len(engine.table["devices"]) for engine in pool_users)
    l2_bytes = sum(engine.l2 or 0 for engine in settings.engine)
    return propose_pool(plan_for(settings, host, plugins), host, ranks, l2_bytes)


def _read_local_conf(engine: EngineTable) -> dict[str, str]:
    """Returns the mmc-local.conf values that the engine has run with, those in its command included.

    The file is read only if the old command used MemCache. Adds a remark to the engine if the file cannot be read.
    """
    path = engine.found.env.get(LOCAL_CONF_VARIABLE) if engine.imported.uses_pool else None
    # "" if the engine names no file; None if it names one that cannot be read.
    text = read_engine_file(engine.found, engine.table.get("mounts", ()), path) if path else ""
    if text is None:
        engine.remarks.append(f"{path} cannot be read here, so the pool's settings in it are not taken over")
    values = parse_conf_values(text or "") | engine.imported.memcache
    if values and (dram_size := engine.found.env.get(DRAM_SIZE_VARIABLE)):
        values[DRAM_SIZE] = dram_size
    return values


def _remove_redundant_variables(
    engines: Sequence[EngineTable], bare: Settings, host: Inventory, plugins: PluginSet
) -> None:
    """Removes from each engine's table the variables that the plan or the image gives anyway.

    A process and a script from ``plan`` have these too. The image's variables are also removed from ``found``. ``bare``
    is the settings without any engine's ``env``.
    """
    plan = plan_for(bare, host, plugins)
    for engine, settings in zip(engines, bare.engine, strict=True):
        unit = plan.unit(engine_id(settings.name))
        of_image = find_start_environment(bare, settings, host).env if settings.image else {}
        # What the image's entrypoint sets is there again, and so is no difference either.
        engine.found = dataclasses.replace(engine.found, env=_subtract_env(engine.found.env, of_image))
        engine.table["env"] = _subtract_env(
            _subtract_env(engine.table["env"], of_image), planned_env(unit) if unit else {}
        )


def _without_docker_options(table: Mapping[str, Any]) -> dict[str, Any]:
    """Returns a copy without ``mounts`` and ``docker_args``; the container's other settings stay."""
    return {key: value for key, value in table.items() if key not in {"mounts", "docker_args"}}


def _remove_redundant_docker_options(engines: Sequence[EngineTable], bare_plan: NodePlan) -> None:
    """Removes the mounts and docker options that the plan gives anyway from the engines of ``plan --scripts``."""
    for engine in engines:
        unit = bare_plan.unit(engine_id(engine.table["name"]))
        if unit is not None and engine.found.script_directory:
            remove_planned_options(engine.table, engine.found.script_directory, unit.argv)


def _subtract_env(env: Mapping[str, str], given: Mapping[str, str]) -> dict[str, str]:
    """Returns the variables, and the entries of search paths, that ``given`` does not already have.

    A variable with another value stays. What remains of a search path that both have gets ``$NAME`` as its last entry.
    """
    remaining = {}
    for name, value in env.items():
        if is_search_path(name) and name in given:
            given_entries = {"", f"${name}", *(entry.rstrip("/") for entry in given[name].split(":"))}
            if entries := [entry for entry in value.split(":") if entry.rstrip("/") not in given_entries]:
                remaining[name] = ":".join((*dict.fromkeys(entries), f"${name}"))
        elif given.get(name) != value:
            remaining[name] = value
    return remaining


def _compare_with_plan(engine: EngineTable, plan: NodePlan, plugins: PluginSet) -> list[Difference]:
    """Returns how the planned command differs from the old one; if none is planned, adds a remark and returns []."""
    unit = plan.unit(engine_id(engine.table["name"]))
    driver = plugins.bounded[engine.table["plugin"]]
    planned = driver.import_command(EngineCommand(argv=unit.argv, keep_store=True)) if unit else None
    if unit is None or planned is None:
        engine.remarks.append("it cannot be planned, so its command is not compared")
        return []
    return [*compare_ports(engine, unit), *find_differences(engine, planned.options, planned_env(unit))]


# -- Gives an imported engine the CANN toolkit that it has run with. Blocking.


def preserve_cann_home(engine: EngineTable, default_home: str | None) -> None:
    """Sets ``cann_home`` in the engine's table, with a remark, unless the engine would get its toolkit anyway.

    A toolkit in a container, or one whose path is decided when the script runs, gets only a remark that it may be lost.
    ``default_home`` is the home of the host's default toolkit.
    """
    found = engine.found
    if found.container is not None:
        engine.remarks += [
            f"it gets its image's default CANN; if {home} is another one, make that the image's default"
            for home in found.sourced_cann
            if home not in _USUAL_HOMES
        ]
        return
    homes = found.sourced_cann or _find_home_in_variables(found)
    # A script that names a version means that one, also after a newer one is installed.
    names_version = any(home not in _USUAL_HOMES for home in found.sourced_cann)
    if not names_version and all(_is_default_toolkit(home, default_home) for home in homes):
        return
    home, *others = homes
    if others or not home.startswith("/") or "$" in home:
        engine.remarks.append(
            f"its CANN is in {' or '.join(homes)}, which is decided when the script runs; it gets the host's newest"
            " unless you write the absolute path as cann_home in [[engine]]"
        )
        return
    engine.table["cann_home"] = home
    engine.remarks.append(
        f"it keeps the CANN in {home}; without cann_home it would get the host's newest ({default_home or 'none was found'})"
    )


def _find_home_in_variables(engine: FoundEngine) -> tuple[str, ...]:
    """Returns the CANN home that the engine's variables name, as a tuple of one; empty if they name none."""
    for name in _HOME_VARIABLES:
        if value := engine.env.get(name):
            return (normalize_cann_home(value),)
    return ()


def _is_default_toolkit(home: str, default_home: str | None) -> bool:
    """Returns whether ``home`` is the host's default toolkit, or a usual path that no longer exists.

    On a host without a toolkit (``None``), every usual path counts as the default.
    """
    if default_home is None:
        return home in _USUAL_HOMES
    # Scripts keep the usual path of an earlier release. That line fails, and the login's CANN is used.
    is_outdated = home in _USUAL_HOMES and os.access(default_home, os.F_OK) and not os.access(home, os.F_OK)
    return is_outdated or os.path.realpath(home) == os.path.realpath(default_home)


# -- Gives imported engines the cards of their old containers, and the CPUs of their NUMA nodes.


def convert_to_logical_devices(engines: Sequence[EngineTable], npus: Sequence[Npu]) -> None:
    """Replaces the driver's numbers in ``devices`` with logical ones, if a container limited the dies.

    The numbers of device files are higher on a host that lacks a card.
    """
    logical = {driver_number(npu): npu.device for npu in npus}
    for engine in engines:
        if engine.dies is not None:
            engine.table["devices"] = [logical.get(number, number) for number in engine.table["devices"]]


def set_cpus_from_numa_nodes(engines: Sequence[EngineTable], nodes: Sequence[NumaNode]) -> None:
    """Sets ``cpus`` for each engine that was bound to NUMA nodes, or adds a remark if this host lacks one."""
    cpus_by_node = {node.node: node.cpus for node in nodes if node.cpus}
    for engine in engines:
        wanted = engine.found.numa_nodes
        if not cpus_by_node.keys() >= set(wanted):
            engine.remarks.append(
                f"this host does not have all of the NUMA nodes {format_cpu_list(wanted)};"
                " write their CPUs as cpus in [[engine]]"
            )
        elif wanted:
            cpus = parse_cpu_list(",".join(cpus_by_node[node] for node in wanted))
            engine.table["cpus"] = format_cpu_list(cpus)


def keep_spare_cards(engines: Sequence[EngineTable], plan: NodePlan, npus: Sequence[Npu]) -> bool:
    """Adds the unused cards of each old container to ``extra_devices``, so that the used ones keep their numbers.

    Only one container can have a card, so those that ``plan`` gives to another are left out, and a card that several
    engines could keep goes to the engine with the lowest cards. The engine gets a remark on kept and on lost cards.
    Returns whether any card was added.
    """
    taken = {number for unit in plan.units for number in claimed_dies(unit)}
    has_added = False
    # The engine with the lowest cards comes first, since only that one can keep its numbers.
    for engine in sorted(engines, key=lambda engine: max(engine.table["devices"], default=0)):
        spare = set(engine.dies or ()).difference(driver_numbers(engine.table["devices"], npus))
        if lost := spare & taken:
            engine.remarks.append(
                f"its container does not get {', '.join(die_paths(lost))}: each unit has its own container,"
                " and only one can open a card"
            )
        if kept := spare - taken:
            engine.table["extra_devices"] = [*die_paths(kept), *engine.table.get("extra_devices", ())]
            engine.remarks.append(
                "its container keeps cards that the engine does not use (extra_devices); no other unprivileged"
                " container can open them"
            )
            taken |= kept
            has_added = True
    return has_added
