"""Names the units, and has the constants that their specifications share."""

import difflib
from collections.abc import Sequence

from kvtierd.base.wording import unit_name
from kvtierd.errors import UsageError
from kvtierd.quantities import GIB

ENDPOINT_ID = "kvtier-endpoint-main"
DOOR_ID = "kvtier-door-main"
META_ID = "kvtier-meta-main"
LEASE_FILE = "lease"  # in the runtime directory: until when the MetaService may run

# Of our own start scripts (78: no usable MemCache or configuration) and the emulation's launcher (77: cannot launch).
FATAL_EXITS = (77, 78)
STOP_SECONDS = 15.0
# Docker kills the container after this. Less than STOP_SECONDS, so that its client outlives the container.
CONTAINER_STOP_SECONDS = 12.0
HUGEPAGE_FILES = "/dev/hugepages"
SHARED_MEMORY = "/dev/shm"  # noqa: S108 - where MemCache keeps a pool's memory


def pool_id(name: int | str) -> str:
    """Returns the unit id of a pool holder, from its number or the name of an added holder."""
    return f"kvtier-pool-{name}"


def engine_id(name: str) -> str:
    """Returns the unit id of an engine."""
    return f"kvtier-engine-{name}"


def gateway_id(name: str) -> str:
    """Returns the unit id of a gateway."""
    return f"kvtier-gateway-{name}"


def allocation_seconds(dram_bytes: int) -> int:
    """Returns the time allowed for taking a holder's memory: a second a GiB, as one thread zeroes every page."""
    return dram_bytes // GIB


def resolve_unit(name: str, known: Sequence[str]) -> str:
    """Returns the unit id for what an operator types: the id, ``pool-0``, ``meta``, or an engine's name.

    Raises:
        UsageError: it names no unit.
    """
    wanted = name.removesuffix(".service")
    candidates = [wanted, f"kvtier-{wanted}", f"kvtier-{wanted}-main", f"kvtier-engine-{wanted}"]
    if wanted == "gateway":  # a node has one, whatever its name
        candidates += [unit for unit in known if unit.startswith(gateway_id(""))]
    for candidate in candidates:
        if candidate in known:
            return candidate
    names = [unit_name(unit) for unit in known]
    # An id is kvtier-KIND-NAME. A typing mistake is compared with the bare NAME too.
    spellings = {unit.split("-", 2)[-1]: unit_name(unit) for unit in known} | {name: name for name in names}
    near = difflib.get_close_matches(unit_name(wanted), spellings, n=1, cutoff=0.5)
    raise UsageError(
        f"there is no unit {name!r}",
        hint=(f"did you mean {spellings[near[0]]!r}? " if near else "")
        + f"units: {', '.join(names) or 'none'}",
        code="unit.unknown",
    )
