"""Finds ``[paths]`` and the node's name without the settings model: quickly, and also in settings that are not valid.

kvtierctl warns of invalid settings, but building the model is slow. So the daemon records which files it has found
valid, and kvtierctl validates only files that differ from that record.
"""

import contextlib
import difflib
import re
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path

from kvtierd.errors import StateError
from kvtierd.settings.sources import (
    DEFAULT_RUNTIME_DIRECTORY,
    MAX_FILE_BYTES,
    drop_ins,
    has_overrides,
    unreadable_drop_ins,
)

VALIDATED_FILE = "settings.validated"
# The name in "[paths]", "[[paths" (both group 1) or "paths]" (group 2).
_HEADER = re.compile(r"""\s*(?:\[+\s*["']?([\w.-]+)|(\w+)\])""")
# runtime = "/run/a", paths.runtime: /run/a or { runtime = '/run/a' }. The groups are the key, then the value in
# double, single or no quotes.
_PAIR = re.compile(r"""(?:^|[.{,])\s*["']?(\w+)["']?[\s=:]+(?:"([^"]*)|'([^']*)|([^\s#,{}]*))""")


def find_runtime_dir(file: Path, environment: Mapping[str, str]) -> Path | None:
    """Returns the runtime directory that these settings intend; ``None`` if it cannot be determined."""
    return find_directory(
        file, "runtime", DEFAULT_RUNTIME_DIRECTORY, environment.get("KVTIERD_PATHS__RUNTIME")
    )


def find_directory(
    file: Path, name: str, default: str, override: str | None, skipped: Collection[Path] = ()
) -> Path | None:
    """Returns the directory that these settings intend for a key of ``[paths]``; ``None`` if that is unclear.

    ``override`` wins over the files, but an unreadable file gives ``None`` even then. ``default`` applies only if a
    file has [pool] or is skipped.

    Reads line by line and accepts misspelled names. Falling back to the default because of a typo in this very key,
    or for a file that holds no settings at all, could send ``stop`` to another daemon. ``skipped`` drop-ins are taken
    not to have the key.
    """
    # "" means that nothing was found yet, and the default may replace it. "." means that the key is there but its value
    # cannot be read, and the default must not replace it. Neither is absolute, so both end as None.
    directory = ""
    for path in (file, *drop_ins(file)):
        if path in skipped:
            directory = directory or default
            continue
        try:
            with path.open(encoding="utf-8-sig", errors="replace") as stream:
                lines = stream.read(MAX_FILE_BYTES).splitlines()
        except OSError:
            return None
        section = ""
        for line in lines:
            if "\0" in line:  # UTF-16 or compressed: the key could be there unseen
                return None
            if header := _HEADER.match(line):
                section = header[1] or header[2]
                if _is_spelled_like(section, "pool"):  # it shows that the file holds settings
                    directory = directory or default
            elif not line.lstrip().startswith("#") and not section.startswith("engine"):
                for key, *forms in _PAIR.findall(line.partition(" #")[0]):
                    value = "".join(forms)
                    if _is_spelled_like(key, name) and (
                        value.startswith("/") or _is_spelled_like(section, "paths")
                    ):
                        directory = value or "."
                key = line.partition("=")[0].partition("#")[0]
                if not key.isascii() and name in key and section != "meta":
                    directory = "."  # a full-width sign or an invisible character hides the value
    directory = override or directory
    return Path(directory) if directory.startswith("/") else None


def find_node_value(file: Path, name: str, environment: Mapping[str, str]) -> str | None:
    """Returns a value of ``[node]`` from the environment or the files, even invalid ones; ``None`` if not found."""
    value = None
    for path in (file, *drop_ins(file)):
        with contextlib.suppress(OSError), path.open(encoding="utf-8-sig", errors="replace") as stream:
            # The first one: if a header is lost, a later one belongs to another table.
            value = next(_node_values(stream.read(MAX_FILE_BYTES).splitlines(), name), value)
    return environment.get(f"KVTIERD_NODE__{name.upper()}") or value or None


def _node_values(lines: list[str], name: str) -> Iterator[str]:
    """Yields each value in these lines for a key of ``[node]``, also if the key or header is misspelled."""
    section = ""
    for line in lines:
        if header := _HEADER.match(line):
            section = header[1] or header[2]
            continue
        is_inline = not section and line.lstrip().startswith("node")  # node.name = "a", node = { name = "a" }
        if not is_inline and not _is_spelled_like(section, "node"):
            continue
        for key, *forms in _PAIR.findall(line.partition("#")[0]):
            if _is_spelled_like(key, name) and key != "rdma_address":
                yield "".join(forms).strip()


def record_validated(file: Path, runtime: Path) -> None:
    """Validates the settings, and writes their fingerprint into ``runtime`` if they are valid and name it.

    The record is a cache: failures are ignored.
    """
    from kvtierd.base.files import write_atomic
    from kvtierd.base.tasks import suppress_and_log
    from kvtierd.settings.load import check_settings

    with suppress_and_log("recording that the settings are valid", OSError, StateError):
        fingerprint = settings_fingerprint(file)  # first, so that a concurrent edit invalidates it
        settings, _ = check_settings(file, {})
        if settings is not None and Path(settings.paths.runtime) == runtime:
            write_atomic(runtime / VALIDATED_FILE, fingerprint.encode())


def validated_runtime_dir(file: Path, environment: Mapping[str, str]) -> Path | None:
    """Returns the runtime directory if its daemon has validated exactly these files, else ``None``.

    It is also ``None`` if the environment overrides any setting.
    """
    with contextlib.suppress(OSError, ValueError):
        if not file.is_file() or has_overrides(environment):  # a pipe can be read only once
            return None
        # If a private drop-in names another directory, the record in this one does not match.
        runtime = find_directory(file, "runtime", DEFAULT_RUNTIME_DIRECTORY, None, unreadable_drop_ins(file))
        if runtime and (runtime / VALIDATED_FILE).read_text(encoding="ascii") == settings_fingerprint(file):
            return runtime
    return None


def settings_fingerprint(file: Path) -> str:
    """Returns the device, inode, size and change time of the file and each drop-in, a line for each.

    A digest of the contents would let others test guesses of the secrets in them.
    """
    stats = (path.stat() for path in (file, *drop_ins(file)))
    return "".join(f"{s.st_dev} {s.st_ino} {s.st_size} {s.st_ctime_ns}\n" for s in stats)


def _is_spelled_like(word: str, name: str) -> bool:
    """Returns whether the word, in any case, is ``name`` or a likely typo of it."""
    return bool(difflib.get_close_matches(word.lower(), [name], cutoff=0.7))
