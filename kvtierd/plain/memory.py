"""Writes the script that prepares the host's memory for the pool."""

from __future__ import annotations

from typing import Final

from kvtierd.plain.scripts import make_script, quote
from kvtierd.plan.model import FileSpec, HugepagePlan, NodePlan
from kvtierd.plan.pool.memory import FABRIC_PROTOCOL
from kvtierd.quantities import format_size

_RESERVE_FUNCTION: Final = """\
reserve() {
  local directory="$1" pages="$2" total free wanted got
  total="$(cat "$directory/nr_hugepages")"
  free="$(cat "$directory/free_hugepages")"
  if [ "$free" -ge "$pages" ]; then
    return
  fi
  wanted="$((total + pages - free))"
  echo "$wanted" >"$directory/nr_hugepages"
  echo "To give the pages back: echo $total >$directory/nr_hugepages"
  got="$(cat "$directory/nr_hugepages")"
  if [ "$got" -lt "$wanted" ]; then
    echo "The kernel has only $got of $wanted pages. Free some memory, or reboot." >&2
    exit 1
  fi
}
"""


def make_memory_script(plan: NodePlan, directory: str) -> FileSpec | None:
    """Returns memory.sh; ``None`` if the pool needs no preparation."""
    purpose = []
    lines = []
    has_fabric_holders = plan.pool.protocol == FABRIC_PROTOCOL and plan.pool.placement == "standalone"
    if has_fabric_holders and not plan.emulated:
        purpose.append("Drops the page cache and compacts memory, since the pool needs large free pieces.")
        lines += ["sync", "echo 3 >/proc/sys/vm/drop_caches", "echo 1 >/proc/sys/vm/compact_memory"]
    pages = plan.hugepages
    if pages.pages:
        purpose.append(
            f"Adds hugepages of {format_size(pages.page_size_bytes)} until {pages.pages} are free."
        )
        lines += [_RESERVE_FUNCTION, *_format_reserve_calls(pages)]
    purpose.append("Run it as root after each boot, while no pool runs.")
    return make_script(directory, "memory", purpose, lines) if lines else None


def _format_reserve_calls(pages: HugepagePlan) -> list[str]:
    counts = {f"/sys/devices/system/node/node{node}": count for node, count in pages.per_numa_node.items()}
    counts = counts or {"/sys/kernel/mm": pages.pages}
    of_size = f"hugepages/hugepages-{pages.page_size_bytes // 1024}kB"
    return [f"reserve {quote(f'{base}/{of_size}')} {quote(str(count))}" for base, count in counts.items()]
