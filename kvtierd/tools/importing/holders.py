"""Finds the memory of an old pool that was held by processes of its own, and not by the engines. Blocking."""

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from kvtierd.errors import KvtierError
from kvtierd.quantities import size_setting
from kvtierd.tools.importing.container import container_settings
from kvtierd.tools.importing.engine import LOCAL_CONF_VARIABLE, read_engine_file
from kvtierd.tools.importing.found_engine import FoundEngine
from kvtierd.tools.importing.pool import (
    describe_ssd,
    dram_bytes_per_rank,
    has_zero_dram,
    meta_port,
    parse_conf_values,
)


class _HolderConf(NamedTuple):
    path: str
    values: Mapping[str, str]


def count_holder_bytes(
    engine: FoundEngine, engine_confs: Sequence[Mapping[str, str]], remarks: list[str]
) -> int:
    """Returns the memory that pool holders gave in place of the engines; 0 if there were none or it is not known.

    Only the size is taken from a holder's file, since that may belong to another user than the engines. Adds to
    ``remarks`` what is taken and what is not.
    """
    given = [_HolderConf(str(path), parse_conf_values(text)) for path, text in engine.given_confs.items()]
    # A given file without memory is taken for a copy of the engines' file.
    confs = [*engine_confs, *(conf.values for conf in given)]
    is_held_elsewhere = any(map(has_zero_dram, confs)) and not any(map(dram_bytes_per_rank, engine_confs))
    if not is_held_elsewhere:
        remarks += [
            f"nothing is taken from {conf.path}: an engine's file is read only where the engine finds it, and a pool"
            " holder's only if the engines' dram.size is 0"
            for conf in given
            if conf.values not in engine_confs
            and conf.values != parse_conf_values(engine.given_meta_conf or "")
        ]
        return 0
    holders = [conf for conf in given if dram_bytes_per_rank(conf.values)]
    if not holders:
        ports = {meta_port(conf) for conf in confs if conf}
        named = _read_named_confs(engine.possible_holders, remarks)
        holders = [
            conf for conf in named if dram_bytes_per_rank(conf.values) and meta_port(conf.values) in ports
        ]
    if not holders:
        advice = "" if engine.pid else "give that process's mmc-local.conf as a further file, or "
        remarks.append(
            "the engines' dram.size is 0, so another process held the old pool, whose size and disks are not known;"
            f" {advice}write its size as dram under [pool]"
        )
    for path, values in holders:
        remarks.append(
            f"the engines' dram.size is 0, so {size_setting(dram_bytes_per_rank(values))} of the pool"
            f" holder's file {path} are"
            " taken, and none of its other keys; if several holders here use that file, raise dram under [pool]"
        )
        remarks += describe_ssd(values)
    if holders:
        remarks.append("stop the old pool holder together with the engine, or it keeps its memory")
    return sum(dram_bytes_per_rank(conf.values) for conf in holders)


def _read_named_confs(commands: Sequence[FoundEngine], remarks: list[str]) -> Iterator[_HolderConf]:
    """Yields each mmc-local.conf that the commands name, and adds a remark for each unreadable one.

    Each file comes once: wrappers, the MetaService and other commands inherit the variable that names it.
    """
    files = dict.fromkeys(
        (command.env[LOCAL_CONF_VARIABLE], _read_local_conf_text(command)) for command in commands
    )
    readable_paths = {path for path, text in files if text is not None}
    for path, text in files:
        if text is not None:
            yield _HolderConf(path, parse_conf_values(text))
        elif path not in readable_paths:
            remarks.append(f"{path} may be a pool holder's file, but cannot be read here")


def _read_local_conf_text(command: FoundEngine) -> str | None:
    """Returns the text of the mmc-local.conf that the command names; ``None`` if it cannot be read."""
    try:
        container = container_settings(command.container, []) if command.container else {}
        return read_engine_file(command, container.get("mounts", ()), command.env[LOCAL_CONF_VARIABLE])
    except ValueError, KvtierError:  # its mounts, or whose rights count, are not known
        return None
