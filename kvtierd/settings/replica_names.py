"""The names of the replicas that one ``[[engine]]`` stands for. Pure.

Imports no pydantic: kvtierctl prints differences without it.
"""

import re
from collections.abc import Sequence
from typing import Final

REPLICA_SUFFIX: Final = r"-npu\d+"


def replica_name(table_name: str, devices: Sequence[int], base_device: int) -> str:
    """Returns the name of the replica on these devices, which does not depend on the table's other replicas."""
    lowest = min(devices)
    return table_name if lowest == base_device else f"{table_name}-npu{lowest}"


def table_name_of(name: str) -> str:
    """Returns the name without a replica's suffix."""
    return re.sub(f"{REPLICA_SUFFIX}$", "", name)
