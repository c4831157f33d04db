"""Validates mmc-meta.conf and mmc-local.conf.

It reports what MemCache refuses (it then exits with status 0 and a line on stderr) and, more important, what it
silently misreads: misspelt prefixes, dropped lines, comments that become values. Pure: bytes in,
problems out; it never raises on any input and takes bounded time.
"""

from collections.abc import Mapping

from kvtierd.mmc_conf.keyspec import FILE_NAME_BY_KIND, OTHER_KIND, V1_2, V1_5, FileKind, KeySpec
from kvtierd.mmc_conf.lookup import find_key_spec, has_known_prefix, nearest_key
from kvtierd.mmc_conf.parse import (
    MAX_PROBLEMS,
    ConfEntry,
    describe_odd_character,
    escape_for_message,
    is_foreign_comment,
    parse_conf,
)
from kvtierd.mmc_conf.problems import ConfProblem, PathLookup, sort_problems
from kvtierd.mmc_conf.rules import (
    LOCAL_STORE_URL,
    META_STORE_URL,
    ConfView,
    all_defaults_warning,
    check_local_rules,
    check_meta_rules,
)
from kvtierd.mmc_conf.values import check_value
from kvtierd.mmc_conf.versions import DESCRIBED_VERSION, MmcVersion, resolve_version


def check_meta(
    data: bytes,
    version: str | MmcVersion,
    *,
    path_info: PathLookup | None = None,
    allow_exposed: bool = False,
) -> tuple[ConfProblem, ...]:
    """Returns the errors and warnings of an mmc-meta.conf, sorted by line.

    Args:
        data: The file's bytes.
        version: The MemCache that will read it.
        path_info: Looks a path up (symbolic links, missing files); None: paths are judged by their text alone.
        allow_exposed: An HTTP service or port that other hosts can reach is only a warning.

    Raises:
        ConfError: ``conf.version``, when the version is unknown.
    """
    view, problems = _parse_and_check_lines(data, "meta", resolve_version(version), path_info)
    if view is not None:
        if not view.entries and all(problem.severity == "warning" for problem in problems):
            problems.append(all_defaults_warning(view))
        check_meta_rules(view, allow_exposed=allow_exposed)
        problems += view.problems
    return sort_problems(problems)


def check_local(
    data: bytes,
    version: str | MmcVersion,
    *,
    path_info: PathLookup | None = None,
    a3: bool = False,
) -> tuple[ConfProblem, ...]:
    """Returns the errors and warnings of an mmc-local.conf, sorted by line.

    ``a3`` says that the host is an A3, where all sizes align to 1 GB.

    The other arguments and the error are those of ``check_meta``.
    """
    view, problems = _parse_and_check_lines(data, "local", resolve_version(version), path_info)
    if view is not None:
        check_local_rules(view, a3=a3)
        problems += view.problems
    return sort_problems(problems)


def _parse_and_check_lines(
    data: bytes, kind: FileKind, version: MmcVersion, path_info: PathLookup | None
) -> tuple[ConfView | None, list[ConfProblem]]:
    """Returns a view of the entries that this release knows, and the problems of the single lines.

    The view is ``None`` if the file cannot be parsed at all. Of a repeated conf key, the first entry counts. Entries
    after ``MAX_PROBLEMS`` problems are left out.
    """
    parsed = parse_conf(data, drops_foreign_keys=version >= V1_2)
    problems = list(parsed.problems)
    if not parsed.readable:
        return None, problems
    first_entries: dict[str, ConfEntry] = {}
    supported_entries: dict[str, ConfEntry] = {}
    for entry in parsed.entries:
        if len(problems) >= MAX_PROBLEMS:
            problems.append(_limit_reached_problem(entry))
            break
        spec = find_key_spec(kind, entry.key)
        is_known = spec is not None and spec.is_known_in(version)
        other_spec = _find_in_other_file(entry.key, kind, version)
        if not is_known and other_spec is not None and version >= V1_5:  # one file may serve both sides
            problems += check_value(other_spec, entry, OTHER_KIND[kind], version, path_info)
            spec = None
        elif not is_known:
            problems.append(_unknown_key_problem(entry, spec, kind, version))
            spec = None
        if entry.key in first_entries:
            problems.append(_duplicate_key_problem(first_entries[entry.key], entry))
            continue
        first_entries[entry.key] = entry
        if spec is not None:
            supported_entries[entry.key] = entry
            problems += check_value(spec, entry, kind, version, path_info)
    if version >= V1_5:
        problems += _find_overridden_store_url(first_entries)
    return ConfView(kind, version, supported_entries, path_info=path_info), problems


def _find_in_other_file(name: str, kind: FileKind, version: MmcVersion) -> KeySpec | None:
    """Returns the spec of a conf key that this release knows in the other kind of file, or ``None``."""
    spec = find_key_spec(OTHER_KIND[kind], name)
    return spec if spec is not None and spec.is_known_in(version) else None


def _find_overridden_store_url(entries: Mapping[str, ConfEntry]) -> list[ConfProblem]:
    """Returns an error if a file has two addresses of the config store, of which MemCache takes the MetaService's."""
    ignored = entries.get(LOCAL_STORE_URL)
    taken = entries.get(META_STORE_URL)
    if ignored is None or taken is None or ignored.value == taken.value:
        return []
    message = f"MemCache ignores this address, and takes the different one in line {taken.line}"
    hint = "write the same address in both lines"
    return [ConfProblem(ignored.line, ignored.shown, "overridden", message, hint, column=ignored.column)]


def _limit_reached_problem(entry: ConfEntry) -> ConfProblem:
    return ConfProblem(
        entry.line,
        None,
        "too-many",
        f"more than {MAX_PROBLEMS} problems; the rest is not checked",
        "is this the right file?",
    )


def _duplicate_key_problem(first: ConfEntry, second: ConfEntry) -> ConfProblem:
    return ConfProblem(
        second.line,
        second.shown,
        "duplicate-key",
        f"{second.shown} is set in line {first.line} and again in line {second.line}; MemCache refuses the file",
        f"remove line {first.line} or line {second.line}",
        column=second.column,
    )


def _unknown_key_problem(
    entry: ConfEntry, spec: KeySpec | None, kind: FileKind, version: MmcVersion
) -> ConfProblem:
    """Returns the error that says why a conf key is unknown: too new, removed, in the wrong file or misspelt.

    A comment that does not begin with ``#`` is only a warning from MemCache 1.2 on.
    """

    def make_problem(code: str, message: str, hint: str) -> ConfProblem:
        return ConfProblem(entry.line, entry.shown, code, message, hint, column=entry.column)

    file_name = FILE_NAME_BY_KIND[kind]
    came_with_unified_file = spec is not None and spec.since == V1_5
    if came_with_unified_file and _find_in_other_file(entry.key, kind, version) is not None:
        return _wrong_file_problem(entry, kind)
    if spec is not None and spec.since > version:
        return make_problem(
            "key-too-new",
            f"{spec.name} exists since MemCache {spec.since}; {version} refuses the file because of it",
            f"remove the line, or use MemCache {spec.since} or later",
        )
    if spec is not None:
        return make_problem(
            "key-removed",
            f"{spec.name} exists in MemCache {_format_version_range(spec)} only; {version} refuses the file because of it",
            "remove the line",
        )
    if find_key_spec(OTHER_KIND[kind], entry.key) is not None:
        return _wrong_file_problem(entry, kind)
    guess = nearest_key(entry.key, kind, version)
    hint = (
        f"did you mean {guess}?"
        if guess
        else f"remove the line; see the keys of {file_name} for MemCache {version}"
    )
    odd = describe_odd_character(entry.key)
    if odd is not None and not is_foreign_comment(entry.key):
        return make_problem(
            "lookalike-key", f"the key contains {odd}, so it is not the key that it looks like", hint
        )
    if is_foreign_comment(entry.key):
        refused = version < V1_2
        return ConfProblem(
            entry.line,
            entry.shown,
            "foreign-comment",
            "only # begins a comment; MemCache "
            + (
                f"{version} takes the line as a key and refuses the file"
                if refused
                else "drops the line as an unknown key"
            ),
            "begin the line with #",
            "error" if refused else "warning",
        )
    if not has_known_prefix(entry.key):
        effect = "silently drops the line and uses its default" if version >= V1_2 else "refuses the file"
        return make_problem(
            "unknown-prefix",
            f"{entry.shown} does not begin with 'ock.mmc.'; MemCache {version} {effect}",
            hint,
        )
    if version >= DESCRIBED_VERSION:
        message = f"kvtierd knows only some keys of MemCache {version} and later, and not {entry.shown}"
        hint = (
            f"did you mean {guess}?" if guess else "check that your MemCache has it, or it refuses the file"
        )
        return ConfProblem(entry.line, entry.shown, "unknown-key", message, hint, "warning", entry.column)
    if entry.key.startswith("ubsio."):
        return make_problem(
            "unknown-key", f"{entry.shown} is not a key of UBS IO in MemCache {version}; it is dropped", hint
        )
    return make_problem(
        "unknown-key", f"MemCache {version} does not know {entry.shown}; it refuses the file", hint
    )


def _format_version_range(spec: KeySpec) -> str:
    return str(spec.since) if spec.until == spec.since else f"{spec.since} to {spec.until}"


def _wrong_file_problem(entry: ConfEntry, kind: FileKind) -> ConfProblem:
    other = FILE_NAME_BY_KIND[OTHER_KIND[kind]]
    if entry.key == META_STORE_URL:
        effect = "it is dropped here"
        hint = f"write {LOCAL_STORE_URL}"
    elif entry.key.startswith("ubsio."):
        effect = "it does nothing here"
        hint = f"move the line to {other}"
    else:
        effect = f"MemCache before {V1_5} refuses the file"
        hint = f"move the line to {other}"
    return ConfProblem(
        entry.line,
        entry.shown,
        "wrong-file",
        f"{escape_for_message(entry.key)} belongs into {other}, not into {FILE_NAME_BY_KIND[kind]}; {effect}",
        hint,
        column=entry.column,
    )
