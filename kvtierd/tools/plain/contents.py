"""Puts together the files of a directory of scripts."""

import dataclasses
from collections.abc import Iterator, Mapping, Sequence
from pathlib import PurePosixPath
from typing import Final

from kvtierd.base.secrets.redact import Redactor, secrets_in
from kvtierd.command_lines.pool_args import with_pool_args
from kvtierd.drivers import BoundedDriver
from kvtierd.plan.model import FileSpec, HugepagePlan, NodePlan, UnitSpec
from kvtierd.plan.pool.lease import LEASE_FILE_NAME, LeaseTerms, planned_lease_seconds
from kvtierd.plan.pool.memory import FABRIC_PROTOCOL
from kvtierd.quantities import format_size
from kvtierd.settings import Settings
from kvtierd.tools.plain.commands import PlainCommand, PlainNode, make_plain_command
from kvtierd.tools.plain.emulation import list_shared_directories, make_install_info
from kvtierd.tools.plain.guide import GUIDE_PLUGIN, compare_with_guide
from kvtierd.tools.plain.identity import make_identity_file
from kvtierd.tools.plain.readme import format_readme, list_notes
from kvtierd.tools.plain.scripts import make_script, make_start_script, quote
from kvtierd.tools.plain.settings import name_dropped_settings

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


@dataclasses.dataclass(frozen=True, slots=True)
class ScriptDirectory:
    """What to write, by absolute paths.

    Attributes:
        directories: The mode of each directory that programs write to.
        links: The target of each symlink.
        dropped: The settings that have no plain form.
    """

    path: str
    files: list[FileSpec]
    directories: dict[str, int]
    links: dict[str, str]
    dropped: list[str]
    notes: list[str]


def make_contents(
    node: PlainNode, original: Settings, drivers: Mapping[str, BoundedDriver], holder_program: str
) -> ScriptDirectory:
    """Returns the contents of a node's directory of scripts, and writes nothing. Only the master gets ``meta.sh``.

    ``original`` are the settings before they were reduced. ``holder_program`` is the source text of ``run_pool.py``.
    """
    plan = node.plan
    units = [unit for unit in plan.units if unit.kind != "meta" or plan.master == plan.node]
    commands = [make_plain_command(unit, node, drivers.get(unit.plugin or "")) for unit in units]
    # With the pool's options as words, since a secret is not recognised within the JSON of their variable.
    lines = [[list(with_pool_args(tuple(command.argv), command.env)), command.env] for command in commands]
    secret_values = secrets_in(lines)
    redactor = Redactor({*plan.hidden_values, *secret_values})
    directories = {path: 0o755 for command in commands for path in command.directories}

    memory_script = make_memory_script(plan, node.directory)
    files = [memory_script] if memory_script else []
    for command in commands:
        files += make_start_script(command, node, Redactor(secret_values))  # only its owner can read it
    files += _select_planned_files(commands, node)
    files += [make_identity_file(unit, node.directory) for unit in units if unit.pool_guard]
    files += [_make_lease_file(unit, node) for unit in units if unit.copy_timer]
    if any(unit.kind == "pool" for unit in units):
        files.append(FileSpec(path=node.toolchain.run_pool_script, content=holder_program))
    if emulation := node.toolchain.emulation:
        files.append(make_install_info(emulation))
        has_other_users = any(unit.user for unit in units)
        directories |= dict.fromkeys(list_shared_directories(emulation), 0o1777 if has_other_users else 0o755)

    dropped = redactor([*name_dropped_settings(original), *plan.left_out.values()])
    notes = redactor(list(list_notes(commands, node)))
    readme = list(format_readme(commands, node, dropped, notes, prepares_memory=memory_script is not None))
    if any(unit.plugin == GUIDE_PLUGIN and unit.uses_pool for unit in units):
        readme += compare_with_guide(commands, node, drivers[GUIDE_PLUGIN], redactor)
    # Like the scripts, it has values from the settings.
    files.append(FileSpec(path=f"{node.directory}/README.md", mode="0600", content="\n".join(readme)))
    links = dict(command.link for command in commands if command.link)
    return ScriptDirectory(node.directory, files, directories, links, dropped, notes)


def _make_lease_file(unit: UnitSpec, node: PlainNode) -> FileSpec:
    """Returns the file that tells an engine the lease of its copies. No daemon will change it."""
    lease_seconds = planned_lease_seconds(node.settings, node.plan.memcache_version)
    terms = LeaseTerms(lease_seconds, since_unix_seconds=0.0, earlier_lease_seconds=lease_seconds)
    path = f"{node.directory}/engines/{unit.name}/{LEASE_FILE_NAME}"
    return FileSpec(path=path, content=f"{terms.format()}\n", user=unit.user)


def _select_planned_files(commands: Sequence[PlainCommand], node: PlainNode) -> Iterator[FileSpec]:
    """Yields MemCache's two files and the others that the units read, without the warning that edits are overwritten."""
    wanted = {f"{node.directory}/conf/{name}" for name in ("mmc-meta.conf", "mmc-local.conf")}
    wanted.update(path for command in commands for path in command.unit.files)
    for file in node.plan.files:
        if file.path not in wanted:
            continue
        content = file.content
        if PurePosixPath(file.path).suffix == ".conf":
            content = content.replace(" Changes made here are overwritten.", "", 1)
        has_hidden_value = Redactor(node.plan.hidden_values).finds_known(content)
        yield file.model_copy(update={"content": content, "mode": "0600" if has_hidden_value else file.mode})


# -- Writes the script that prepares the host's memory for the pool.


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
