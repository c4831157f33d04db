"""Keeps the replicas of one ``[[engine]]`` apart, and refuses those that cannot run side by side. Pure."""

from collections.abc import Sequence
from typing import Final

from kvtierd.plan.engine import EngineDriver
from kvtierd.plan.engines.launch import PlannedEngine
from kvtierd.plan.engines.pool_options import driver_options
from kvtierd.plan.model import Refusal
from kvtierd.settings.engine import MAX_DEVICES, EngineSettings

# Above the tables' own, since a host has hardly more tables than devices.
_FIRST_REPLICA_INDEX: Final = MAX_DEVICES


def engine_index(engine: EngineSettings, node_engines: Sequence[EngineSettings]) -> int:
    """Returns ``EngineContext.index``. Drivers put it into command lines, so no other replica may move it."""
    if engine.name != engine.table_name:
        return _FIRST_REPLICA_INDEX + min(engine.devices)
    table_names = list(dict.fromkeys(each.table_name for each in node_engines))
    return table_names.index(engine.table_name)


def find_replica_refusal(
    planned: PlannedEngine, earlier: Sequence[PlannedEngine], driver: EngineDriver
) -> Refusal | None:
    """Returns a refusal if the engine is a replica that spans hosts, or has a further port of an ``earlier`` replica.

    It is the same for all replicas of the table.
    """
    engine = planned.settings
    if engine.origin is None:
        return None
    own_tables = "write an [[engine]] with one list of devices for each"
    if not driver_options(driver, "multi_host_options").isdisjoint(planned.launch.argv):
        return Refusal(
            code="engine.replicas-span-hosts",
            message=f"engine {engine.table_name} spans hosts, so its devices cannot be lists of replicas",
            hint=f"{own_tables}, with its own ports for meeting the other parts",
        )
    siblings = [other for other in earlier if other.settings.table_name == engine.table_name]
    taken_ports = {port for sibling in siblings for port in sibling.launch.extra_ports.values()}
    for purpose, port in planned.launch.extra_ports.items():
        if port in taken_ports:
            return Refusal(
                code="engine.replicas-share-port",
                message=f"the replicas of engine {engine.table_name} would share port {port} ({purpose})",
                hint=f"if its args name that port, leave it out; otherwise {own_tables}, and give each another",
            )
    return None
