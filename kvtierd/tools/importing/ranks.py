"""Joins the data-parallel ranks that a launcher starts on one host into one engine."""

import collections
import dataclasses
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final
from urllib.parse import urlsplit

from kvtierd.base.wording import join_names
from kvtierd.plan.model import UnitSpec
from kvtierd.quantities import format_cpu_list, parse_cpu_list
from kvtierd.tools.importing.differences import Difference
from kvtierd.tools.importing.engine import EngineTable
from kvtierd.tools.importing.found_engine import FoundEngine

# Settings that differ between the ranks, and of which the joined engine loses nothing.
_JOINED_SETTINGS: Final = frozenset({"port", "devices", "cpus"})


def join_ranks(engines: Sequence[EngineTable]) -> list[FoundEngine]:
    """Returns what was found of the engines, with the ranks of one engine as the first rank's ``further_ranks``.

    Ranks whose numbers have a gap stay apart, and the plan warns of them.
    """
    groups: dict[object, list[EngineTable]] = collections.defaultdict(list)
    for number, engine in enumerate(engines):
        # With the user, so that nobody's process or file gains the cards of another's.
        whole = (engine.imported.rank_of, *map(engine.table.get, ("plugin", "model", "user", "image")))
        groups[whole if engine.imported.rank_of else number].append(engine)
    found = []
    for group in groups.values():
        ranks = sorted(group, key=lambda engine: engine.imported.rank)
        numbers = [engine.imported.rank for engine in ranks]
        if len(ranks) > 1 and numbers == list(range(numbers[0], numbers[0] + len(ranks))):
            found.append(_join(ranks))
        else:
            found += [engine.found for engine in group]
    return found


def _join(ranks: Sequence[EngineTable]) -> FoundEngine:
    first, *further = ranks
    remark = (
        f"its data-parallel ranks {first.imported.rank} to {ranks[-1].imported.rank} are one engine,"
        " and start and stop together"
    )
    if differing := _list_differing_settings(ranks):
        remark += f". They differ in {join_names(differing)}; all get the first one's"
    settings = dict(first.found.settings)
    cpu_lists = [engine.table.get("cpus") for engine in ranks]
    if all(cpu_lists):
        settings["cpus"] = format_cpu_list(parse_cpu_list(",".join(map(str, cpu_lists))))
    else:
        settings.pop("cpus", None)
    return dataclasses.replace(
        first.found,
        further_ranks=tuple(engine.found for engine in further),
        settings=settings,
        numa_nodes=tuple(sorted({node for engine in ranks for node in engine.found.numa_nodes})),
        remarks=(*dict.fromkeys(each for engine in ranks for each in engine.found.remarks), remark),
    )


def _list_differing_settings(ranks: Sequence[EngineTable]) -> list[str]:
    """Returns the names of the settings that the first rank does not share with all, but for the rank's number."""
    tables = [dict(_flatten(engine.table)) for engine in ranks]
    numbers = [engine.imported.rank for engine in ranks]
    differing = []
    for name in sorted({name for table in tables for name in table} - _JOINED_SETTINGS):
        values = [table.get(name) for table in tables]
        if values != numbers and any(value != values[0] for value in values):
            differing.append(name)
    return differing


def _flatten(table: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    for key, value in table.items():
        if isinstance(value, Mapping):
            yield from _flatten(value, f"{prefix}{key}.")
        else:
            yield f"{prefix}{key}", value


def compare_ports(engine: EngineTable, unit: UnitSpec) -> list[Difference]:
    """Returns a difference if the ranks of a joined engine do not keep their ports."""
    rank_urls = unit.talk.rank_urls.values() if unit.talk else ()
    ports = [urlsplit(url).port for url in rank_urls] or [engine.table["port"]]
    if not engine.rank_ports or ports == engine.rank_ports:
        return []
    old, new = (", ".join(map(str, each)) for each in (engine.rank_ports, ports))
    reason = "the ranks' ports count up from the first" if rank_urls else "its ranks share one port"
    return [Difference("option", "port", old, new, f"{reason}; change your proxy's list, or use [gateway]")]
