"""An engine as import has found it, in a file or among the processes."""

import dataclasses
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

from kvtierd.command_lines.docker import DockerLine
from kvtierd.errors import KvtierError
from kvtierd.tools.importing.owners import find_other_owner, read_as_account

MAX_FILE_BYTES = 1024 * 1024
MAX_LISTED_REASONS = 20
MAX_POSSIBLE_HOLDERS = 64
StartsEngine = Callable[[tuple[str, ...]], bool]


@dataclasses.dataclass(frozen=True, slots=True)
class FoundEngine:
    """An engine's command and surroundings.

    Attributes:
        where: For messages: ``run.sh:12`` or ``vllm (pid 12)``.
        env: What its script sets; of a process, all that its image does not set.
        pid: 0 for one in a file.
        python: The interpreter of an environment that its script has activated, or of its process.
        user: The account that runs it, or docker's client; "" for root.
        remarks: What import could not take over.
        missing_arguments: Those of the remarks that tell of an argument that its script does not get.
        sources: The files that its command and variables came from.
        settings: Further settings of ``[[engine]]`` that its surroundings give, such as ``cpus``.
        numa_nodes: The NUMA nodes to whose CPUs it is bound.
        disable_command: The shell command that keeps its systemd service from starting it again.
        script_directory: Where ``plan --scripts`` has written its script; "" for any other engine.
        process_ids: The uid, gid and groups of its process.
        files_read: The files of this host that were read for it, besides ``sources``; copies share the list.
        sourced_cann: The home of the toolkit whose set_env.sh its script has sourced; several if a condition chooses.
        possible_holders: The commands or processes that name a mmc-local.conf and are no engines.
        given_confs: The text of each mmc-local.conf among the given files.
        given_meta_conf: The text of the mmc-meta.conf among them.
        left_out: Remarks on the commands of all given files that start no engine.
        further_ranks: If it is a data-parallel rank: the following ones on this host, with which it becomes one engine.
    """

    where: str
    argv: tuple[str, ...]
    env: Mapping[str, str]
    container: DockerLine | None = None
    directory: str = ""
    pid: int = 0
    python: str = ""
    user: str = ""
    remarks: tuple[str, ...] = ()
    sources: tuple[Path, ...] = ()
    process_ids: tuple[int, ...] = ()
    files_read: list[Path] = dataclasses.field(default_factory=list, compare=False)
    settings: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    numa_nodes: tuple[int, ...] = ()
    disable_command: str = ""
    script_directory: str = ""
    sourced_cann: tuple[str, ...] = ()
    possible_holders: tuple[FoundEngine, ...] = dataclasses.field(default=(), compare=False)
    given_confs: Mapping[Path, str] = dataclasses.field(default_factory=dict)
    given_meta_conf: str = ""
    left_out: tuple[str, ...] = dataclasses.field(default=(), compare=False)
    further_ranks: tuple[FoundEngine, ...] = ()
    missing_arguments: tuple[str, ...] = ()

    def with_further_ranks(self) -> tuple[FoundEngine, ...]:
        return (self, *self.further_ranks)


def read_referenced_file(path: str | Path, named_by: Path) -> str | None:
    """Returns the text of a file that ``named_by`` names; ``None`` if the owner of ``named_by`` cannot read it.

    Raises:
        KvtierError: ``import.rights``.
    """
    return read_as_account(find_other_owner(named_by), path)


def unknown_input_error(reasons: Iterable[str], *, first_hint: str = "") -> KvtierError:
    """Returns the ``import.unknown`` error, for input that needs a guess.

    Each reason must begin with its place. Only the first ``MAX_LISTED_REASONS`` distinct reasons are shown.
    """
    hint = "correct these places in a copy, or run kvtierctl import without a file while the engine runs"
    return KvtierError(
        "nothing is imported, since kvtierctl would have to guess",
        why="\n       ".join(list(dict.fromkeys(reasons))[:MAX_LISTED_REASONS]),
        hint=f"{first_hint}; otherwise {hint}" if first_hint else hint,
        code="import.unknown",
    )
