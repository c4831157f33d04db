"""The validator for SGLang's JSON: first whether it is JSON, then keys and types, then the rules of the conf files."""

from collections.abc import Mapping
from dataclasses import replace

from kvtierd.mmc_conf.attributes import (
    META_ATTRIBUTES,
    STORAGE_ATTRIBUTES,
    ConfigAttribute,
    class_defaults,
    has_json_type,
    json_type_of,
)
from kvtierd.mmc_conf.jsontext import JsonMember, parse_json_object
from kvtierd.mmc_conf.keyspec import V1_1, FileKind
from kvtierd.mmc_conf.lookup import find_nearest_name
from kvtierd.mmc_conf.parse import ConfEntry, escape_for_message
from kvtierd.mmc_conf.problems import ConfProblem, PathLookup, sort_problems
from kvtierd.mmc_conf.rules import (
    DRAM_SIZE,
    PROTOCOL,
    ConfView,
    all_defaults_warning,
    check_local_rules,
    check_meta_rules,
)
from kvtierd.mmc_conf.values import check_value, with_indefinite_article
from kvtierd.mmc_conf.versions import MmcVersion, resolve_version


def check_sglang_meta(
    data: bytes,
    version: str | MmcVersion,
    *,
    path_info: PathLookup | None = None,
    allow_exposed: bool = False,
) -> tuple[ConfProblem, ...]:
    """Returns the problems of SGLang's metaservice_config.json, by line and column. Arguments as for ``check_meta``.

    Unknown keys are errors: SGLang only warns of them and goes on with the default.
    """
    release = resolve_version(version)
    view, problems = _parse_and_check_members(data, "meta", META_ATTRIBUTES, release, path_info)
    if view is not None:
        if not view.entries and all(problem.severity == "warning" for problem in problems):
            problems.append(all_defaults_warning(view))
        check_meta_rules(view, allow_exposed=allow_exposed)
        problems += _translate_to_json_names(view.problems, META_ATTRIBUTES)
    return sort_problems(problems)


def check_sglang_storage(
    data: bytes,
    version: str | MmcVersion,
    *,
    path_info: PathLookup | None = None,
    a3: bool = False,
    assume_version: str | None = None,
) -> tuple[ConfProblem, ...]:
    """Returns the problems in the JSON of ``--hicache-storage-backend-extra-config``, by line and column.

    ``assume_version`` is the known version whose keys to use when ``version`` is unknown. The other arguments are those
    of ``check_local``.
    """
    release = resolve_version(version, assume=assume_version)
    view, problems = _parse_and_check_members(data, "local", STORAGE_ATTRIBUTES, release, path_info)
    if view is not None:
        check_local_rules(view, a3=a3)
        for name in (PROTOCOL, DRAM_SIZE):
            if name not in view.entries:
                default = view.get_text(name)
                text = f"{name} is not set; MemCache takes {default}, which is hardly what was meant"
                view.add_problem(name, "default-used", text, "set it explicitly", "warning")
        problems += _translate_to_json_names(view.problems, STORAGE_ATTRIBUTES)
    return sort_problems(problems)


def _parse_and_check_members(
    data: bytes,
    kind: FileKind,
    attributes: Mapping[str, ConfigAttribute],
    version: MmcVersion,
    path_info: PathLookup | None,
) -> tuple[ConfView | None, list[ConfProblem]]:
    """Returns a view of the members under their conf keys, and the problems of the single members.

    The view is ``None`` for invalid JSON, or a MemCache before 1.1. Members without a conf key in this release are left
    out, a value of the wrong type becomes "", and the last of a repeated member wins.
    """
    members, syntax_problems = parse_json_object(data)
    problems = list(syntax_problems)
    if problems:
        return None, problems
    if version < V1_1:
        text = (
            f"MemCache {version} has neither MetaConfig nor LocalConfig; SGLang's backend needs 1.1 or later"
        )
        return None, [ConfProblem(None, None, "too-old", text, "use MemCache 1.1 or later")]
    entries: dict[str, ConfEntry] = {}
    earlier_members: dict[str, JsonMember] = {}
    for member in members:
        if member.name in earlier_members:
            first = earlier_members[member.name].line
            problems.append(
                _error_at_member(
                    member,
                    "duplicate-key",
                    f"{_printable_name(member)} is set in line {first} and again in line {member.line}; the last one wins",
                    f"remove line {first} or line {member.line}",
                )
            )
        earlier_members[member.name] = member
        attribute = attributes.get(member.name)
        if attribute is None or not attribute.is_known_in(version):
            problems.append(_unknown_member_problem(member, attribute, attributes, version))
            continue
        if member.name == "lru_type" and isinstance(member.value, int) and member.value not in {0, 1}:
            text = f"with lru_type {member.value} the MetaService does not start"
            problems.append(
                _error_at_member(member, "out-of-range", text, "write 0 for lru or 1 for sharded_lru")
            )
        if not has_json_type(member.value, attribute.types):
            problems.append(_wrong_type_problem(member, attribute))
            if attribute.spec is not None:  # set, but to nothing that a rule could use
                entries[attribute.spec.name] = ConfEntry(
                    attribute.spec.name, "", member.line, _printable_name(member), member.column
                )
            continue
        spec = attribute.spec
        if spec is None:
            continue
        value = str(member.value).lower() if isinstance(member.value, bool) else str(member.value)
        entry = ConfEntry(spec.name, value, member.line, _printable_name(member), member.column)
        entries[spec.name] = entry
        problems += check_value(spec, entry, kind, version, path_info)
    return ConfView(kind, version, entries, class_defaults(kind, version), path_info), problems


def _printable_name(member: JsonMember) -> str:
    return escape_for_message(member.name)


def _error_at_member(member: JsonMember, code: str, message: str, hint: str) -> ConfProblem:
    return ConfProblem(member.line, _printable_name(member), code, message, hint, column=member.column)


def _unknown_member_problem(
    member: JsonMember,
    attribute: ConfigAttribute | None,
    attributes: Mapping[str, ConfigAttribute],
    version: MmcVersion,
) -> ConfProblem:
    """Returns the error for a member that is too new for this release, removed from it, or misspelt."""
    name = _printable_name(member)
    if attribute is not None:
        since = max(attribute.since, attribute.spec.since) if attribute.spec else attribute.since
        if since > version:
            return _error_at_member(
                member,
                "key-too-new",
                f"{name} exists since MemCache {since}; with {version} SGLang ignores it",
                f"remove it, or use MemCache {since} or later",
            )
        return _error_at_member(
            member, "key-removed", f"{name} does not exist in MemCache {version} any more", "remove it"
        )
    supported = [a for a in attributes.values() if a.is_known_in(version)]
    by_key = {a.spec.name: a.name for a in supported if a.spec is not None}
    guess = by_key.get(member.name) or find_nearest_name(member.name, (a.name for a in supported))
    return _error_at_member(
        member,
        "unknown-key",
        f"{name} is not a key here; SGLang ignores it with a warning in its log",
        f"did you mean {guess}?" if guess else "remove it",
    )


def _wrong_type_problem(member: JsonMember, attribute: ConfigAttribute) -> ConfProblem:
    json_type = json_type_of(member.value)
    wanted = " or ".join(attribute.types)
    text = escape_for_message(str(member.value), 60)
    match attribute.types[0]:
        case "string" if json_type in {"integer", "number", "boolean"}:
            hint = f'write "{text}" in double quotes'
        case "integer" if json_type == "string" and text.lstrip("+-").isdecimal():
            hint = f"write {text} without quotes"
        case "boolean" if text.lower() in {"true", "false", "1", "0"}:
            hint = f"write {'true' if text.lower() in {'true', '1'} else 'false'} without quotes"
        case _:
            hint = f"write {with_indefinite_article(wanted)}"
    if attribute.spec is not None and attribute.spec.secret:
        hint = f"write {with_indefinite_article(wanted)}"
    return _error_at_member(
        member,
        "wrong-type",
        f"{_printable_name(member)} is a JSON {json_type}, but must be {with_indefinite_article(wanted)}",
        hint,
    )


def _translate_to_json_names(
    problems: list[ConfProblem], attributes: Mapping[str, ConfigAttribute]
) -> list[ConfProblem]:
    """Returns the problems with each ``ock.mmc.*`` conf key replaced by its JSON name."""
    names = {a.spec.name: a.name for a in attributes.values() if a.spec is not None}
    longest_first = sorted(names, key=len, reverse=True)

    def replace_conf_keys(text: str) -> str:
        for key in longest_first:
            text = text.replace(key, names[key])
        return text

    return [
        replace(
            p,
            key=names.get(p.key, p.key) if p.key else None,
            message=replace_conf_keys(p.message),
            hint=replace_conf_keys(p.hint),
        )
        for p in problems
    ]
