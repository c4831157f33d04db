"""Puts the imported engines and their pool together, plans the result, and compares it with what ran before."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from pydantic import ValidationError

from kvtierd.command_lines.imported import EngineCommand
from kvtierd.importing.cards import keep_spare_cards, use_logical_numbers
from kvtierd.importing.differences import Difference, differences, planned_env
from kvtierd.importing.engine import LOCAL_CONF, EngineTable, engine_table, read_engine_file
from kvtierd.importing.found import FoundEngine, unknown_error
from kvtierd.importing.meta import meta_remarks, meta_runner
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
) -> ImportResult:
    """Converts the engines.

    Args:
        take_inventory: Asks the host, also about the images and interpreters that the settings name.
        secret_directory: Where the files with secrets will be.
        node: Keys of ``[node]``.
        meta_conf: The text of the running MetaService's file.

    Raises:
        KvtierError: ``import.unknown`` or ``import.rights``.
    """
    engines: list[EngineTable] = []
    for found_engine in map(within_its_rights, found):
        engines.append(
            engine_table(found_engine, plugins.bounded, [e.table["name"] for e in engines], secret_directory)
        )
    # The engines' tables are shared, not copied: the steps below change them in place.
    tables = {
        "node": dict(node),
        "pool": {},
        "meta": meta_runner([e.table for e in engines]),
        "engine": [e.table for e in engines],
    }
    remarks: list[str] = []
    # The pool's size may depend on the inventory, so 0 stands in for it here.
    host = take_inventory(safe_to_ask(_settings(tables | {"pool": {"dram": 0}}, engines)))
    host = host.model_copy(update={"option_files": {}})  # those with the secrets are not written yet
    use_logical_numbers(engines, host.npus)
    _add_pool(tables, engines, conf_values(meta_conf), host, remarks)
    if tables["pool"]:
        remarks += meta_remarks(tables["meta"], tables["engine"])
    # The old engines hold their ports, cards and hugepages until they are stopped.
    npus = tuple(npu.model_copy(update={"hbm_used_bytes": None, "owner": None}) for npu in host.npus)
    hugepages = tuple(pool.model_copy(update={"free_pages": pool.total_pages}) for pool in host.hugepages)
    host = host.model_copy(
        update={"ports_in_use": (), "npu_processes": (), "npus": npus, "hugepages": hugepages}
    )
    if any(engine.found.pid for engine in engines):
        bare = tables | {"engine": [engine.table | {"env": {}} for engine in engines]}
        _keep_own_variables(engines, _settings(bare, engines), host, plugins)
    plan = plan_for(_settings(tables, engines), host, plugins)
    if keep_spare_cards(engines, plan, host.npus):
        plan = plan_for(_settings(tables, engines), host, plugins)
    compared = {engine.table["name"]: _compare(engine, plan, plugins) for engine in engines}
    return ImportResult(tables, engines, compared, remarks, with_program_warnings(plan), bool(host.npus))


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
    remarks: list[str],
) -> None:
    confs = [(_local_conf(engine), len(engine.table["devices"])) for engine in engines]
    # There is one pool: the first engine with a configuration gives its settings, and all add to its size.
    local = next((conf for conf, _ in confs if conf), {})
    pool, meta_table = old_pool(local, meta, sum(rank_bytes(conf) * ranks for conf, ranks in confs), remarks)
    if "dram" not in pool:
        l2_bytes = sum(engine.l2 or 0 for engine in _settings(tables, engines).engine)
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
    """A process has all that CANN's scripts have exported; only the rest is the operator's. ``bare`` has no ``env``."""
    plan = plan_for(bare, host, plugins)
    for engine, settings in zip(engines, bare.engine, strict=True):
        unit = plan.unit(engine_id(settings.name))
        of_image = start_environment(bare, settings, host).env if settings.image else {}
        # What the image's entrypoint sets is there again, and so is no difference either.
        engine.found = dataclasses.replace(engine.found, env=_without(engine.found.env, of_image))
        engine.table["env"] = _without(
            _without(engine.table["env"], of_image), planned_env(unit) if unit else {}
        )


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
    planned = driver.import_command(EngineCommand(argv=unit.argv)) if unit else None
    if unit is None or planned is None:
        engine.remarks.append("it cannot be planned, so its command is not compared")
        return []
    return list(differences(engine, planned.options, planned_env(unit)))
