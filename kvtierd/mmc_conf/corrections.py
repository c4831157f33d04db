"""Proposes corrected lines. A line is shown only after the file has been checked again with it."""

import contextlib
import json
import re
import unicodedata
from collections.abc import Callable, Mapping
from dataclasses import replace

from kvtierd.mmc_conf.attributes import ConfigAttribute
from kvtierd.mmc_conf.keyspec import OTHER_KIND, FileKind, KeySpec, ValueType
from kvtierd.mmc_conf.lookup import find_key_spec, find_nearest_name, supported_key_specs
from kvtierd.mmc_conf.parse import MAX_LINE_BYTES
from kvtierd.mmc_conf.problems import ConfProblem, sort_problems
from kvtierd.mmc_conf.rules import LOCAL_STORE_URL, META_STORE_URL
from kvtierd.mmc_conf.values import LOG_PATH, QUOTES, url_schemes, without_comment
from kvtierd.mmc_conf.versions import MmcVersion

ConfChecker = Callable[[bytes], tuple[ConfProblem, ...]]

MAX_CORRECTED_BYTES = 64 * 1024
_TYPO_SIMILARITY = 0.93  # about one letter; ssd.size must not become hbm.size
_BOOLEANS = {"yes": "true", "on": "true", "1": "true", "no": "false", "off": "false", "0": "false"}
# Key and value of "key = value", "export key=value", "key: value" or "key value", also with full-width signs.
_ENTRY = re.compile(r"\s*(?:export\s+)?([^\s=:\uff1d\uff1a]+)\s*[=:\uff1d\uff1a]*(.*)")
_STRING = r'"(?:[^"\\\n]|\\.)*"'
# A key or value in any quotes ('a':), a JSON string, a comment, a Python constant, or a character outside ASCII.
# Strings are matched whole, so that the // of "tcp://host" is not taken for a comment.
_JSON_TOKEN = re.compile(
    rf"[{QUOTES}](?P<text>[^{QUOTES}\\\n]*)[{QUOTES}](?=\s*[:,}}#/\uff1a\uff0c\uff5d])|(?P<string>{_STRING})"
    r"|(?P<comment>(?://|#).*|/\*.*?\*/|```.*)|True|False|None|[^\x00-\x7f]"
)
# "world_size": 16 gives the name, the colon with its blanks, and the value.
_JSON_PAIR = re.compile(rf'"([^"\\\n]*)"([ \t]*:[ \t]*)({_STRING}|[\w.+-]+)')


def check_conf_with_corrections(
    data: bytes, check: ConfChecker, kind: FileKind, version: MmcVersion
) -> tuple[ConfProblem, ...]:
    """Returns the problems of a conf file, with a corrected line in the hint where the intent is clear."""
    problems = check(data)
    old = _correctable_lines(data)
    wrong = {line for line, _ in _error_lines_and_codes(problems)}
    new = [_correct_conf_line(line, kind, version) if n in wrong else line for n, line in enumerate(old, 1)]
    return _attach_corrections(problems, old, new, check)


def check_json_with_corrections(
    data: bytes,
    check: ConfChecker,
    kind: FileKind,
    version: MmcVersion,
    attributes: Mapping[str, ConfigAttribute],
) -> tuple[ConfProblem, ...]:
    """Returns the problems of SGLang's JSON, with a corrected line in the hint where the intent is clear."""
    problems = check(data)
    old = _correctable_lines(data)
    if not old or not _error_lines_and_codes(problems):
        return problems
    text = _JSON_TOKEN.sub(_correct_json_token, "\n".join(old))
    # Drops a comma before }. Strings are matched only to leave their content alone.
    text = re.sub(rf"({_STRING})|,(?=\s*\}})", lambda match: match[1] or "", text)
    # Checked again, because keys and values are judged only once the syntax is right.
    wrong = {p.key for p in check(_encode(text)) if p.severity == "error"}

    def correct_member(match: re.Match[str]) -> str:
        """Returns a faulty ``"name": value`` with its name and value corrected; any other is returned unchanged."""
        name = find_nearest_name(match[1], attributes, _TYPO_SIMILARITY) if match[1] in wrong else None
        if name is None:
            return match[0]
        attribute = attributes[name]
        value = json.loads(match[3])
        if not isinstance(value, str | int | float):
            return match[0]
        value = _correct_value(attribute.spec, str(value), kind, version) if attribute.spec else str(value)
        value = json.dumps(value, ensure_ascii=False) if "string" in attribute.types else value.lower()
        return f'"{name}"{match[2]}{value}'

    with contextlib.suppress(ValueError):
        text = _JSON_PAIR.sub(correct_member, text)
    new = text.split("\n")
    return _attach_corrections(problems, old, new, check) if len(new) == len(old) else problems


def _correctable_lines(data: bytes) -> list[str]:
    """Returns the file's lines; empty if it must be converted first, or is too large to be hand-written."""
    if len(data) > MAX_CORRECTED_BYTES or b"\0" in data or re.search(rb"\r[^\n]", data):
        return []
    lines = data.decode("utf-8-sig", "surrogateescape").split("\n")
    return lines if max(map(len, lines)) <= MAX_LINE_BYTES else []


def _encode(text: str) -> bytes:
    return text.encode(errors="replace")


def _error_lines_and_codes(problems: tuple[ConfProblem, ...]) -> set[tuple[int | None, str]]:
    """Returns the line and code of each error, except that of a byte order mark."""
    # A byte order mark is reported for line 1, but rewriting that line does not remove it.
    return {(p.line, p.code) for p in problems if p.severity == "error" and p.code != "bom"}


def _attach_corrections(
    problems: tuple[ConfProblem, ...], old: list[str], new: list[str], check: ConfChecker
) -> tuple[ConfProblem, ...]:
    """Returns the problems with each changed line that passes ``check`` as their hint and replacement.

    A corrected line that had no error gets one. A line that may have a private key is never shown. The problems are
    returned unchanged if the corrections cause an error in another line.
    """
    # zmq.private_key is a secret.
    changes = {
        number: after.strip()
        for number, (before, after) in enumerate(zip(old, new, strict=True), 1)
        if before != after and after.strip().expandtabs().isprintable() and "private" not in after.lower()
    }

    def remaining_errors() -> set[tuple[int | None, str]]:
        """Returns the line and code of each error that the file has with the current changes applied."""
        return _error_lines_and_codes(
            check(_encode("\n".join(changes.get(n, line) for n, line in enumerate(old, 1))))
        )

    # Dropping one change can make another fail, so this repeats; each check sees the current `changes`.
    while changes:
        failed = {line for line, _ in remaining_errors()} & changes.keys()
        if not failed:
            break
        changes = {number: line for number, line in changes.items() if number not in failed}
    if not changes or remaining_errors() - _error_lines_and_codes(problems):
        return problems
    # JSON is read only as far as its first syntax error.
    unreported = changes.keys() - {line for line, _ in _error_lines_and_codes(problems)}
    all_problems = [
        *problems,
        *(ConfProblem(n, None, "json", "this line has a mistake too", "") for n in unreported),
    ]
    for index, problem in enumerate(all_problems):
        if problem.line in changes and _error_lines_and_codes((problem,)):
            line = changes[problem.line]
            hint = f"write the line as: {line}" if line else "remove the line"
            all_problems[index] = replace(problem, hint=hint, replacement=line)
    return sort_problems(all_problems)


def _normalise_characters(text: str) -> str:
    """Replaces full-width signs and no-break spaces, and drops invisible characters."""
    return _remove_invisible_characters(unicodedata.normalize("NFKC", text)).replace("\u3002", ".")


def _remove_invisible_characters(text: str) -> str:
    return "".join(c for c in text if unicodedata.category(c) != "Cf")


def _correct_conf_line(line: str, kind: FileKind, version: MmcVersion) -> str:
    """Returns ``key = value`` with common typos fixed; a comment, unknown conf key or empty value stays as it is."""
    match = _ENTRY.match(line)
    if match is None or _normalise_characters(match[1]).startswith(("#", ";", "//")):
        return line
    key = _normalise_characters(match[1])
    if key in {META_STORE_URL, LOCAL_STORE_URL}:
        key = META_STORE_URL if kind == "meta" else LOCAL_STORE_URL
    elif not (find_key_spec(kind, key) or find_key_spec(OTHER_KIND[kind], key)):
        key = (
            find_nearest_name(
                key, (spec.name for spec in supported_key_specs(kind, version)), _TYPO_SIMILARITY
            )
            or key
        )
    spec = find_key_spec(kind, key)
    if spec is None or not match[2].strip():
        return line
    return f"{key} = {_correct_value(spec, match[2], kind, version)}"


def _correct_value(spec: KeySpec, text: str, kind: FileKind, version: MmcVersion) -> str:
    """Returns the value without comment and quotes, and in the spelling that MemCache wants for its type.

    The log path loses a final ``/logs``. A value with a quote at only one end is not corrected. The result may still be
    invalid.
    """
    is_text = spec.type in {ValueType.PATH, ValueType.TEXT}
    value = _remove_invisible_characters(text) if is_text else _normalise_characters(text)
    value = without_comment(spec, value.strip()).rstrip(";,\uff1b\uff0c ")
    # The "comment" may be inside the quotes.
    if value.startswith(tuple(QUOTES)) != value.endswith(tuple(QUOTES)):
        return text.strip()
    value = value.strip(QUOTES).strip()
    match spec.type:
        case ValueType.BOOL:
            value = _BOOLEANS.get(value.lower(), value.lower())
        case ValueType.INT:
            value = re.sub(r"\.0$| ?%$", "", value)
        case ValueType.ENUM:
            value = value.lower().replace("-", "_").replace("warning", "warn")
        case ValueType.SIZE:
            value = re.sub(r"(?i)([kmgt])ib?$", r"\1B", value)
        case ValueType.URL | ValueType.METRICS_URL:
            address = re.sub(r"(?i)^(tcp|https?)://\s*", "", value).rstrip("/")
            scheme = url_schemes(spec, kind, version)[0]
            value = f"{scheme}://{address}" if scheme else address
        case ValueType.PATH if spec.name == LOG_PATH:
            value = re.sub(r"/logs/*$", "", value)
    return value


def _correct_json_token(match: re.Match[str]) -> str:
    """Returns the token as JSON: with straight double quotes, JSON's constants and ASCII signs; "" for a comment."""
    if match["text"] is not None:
        return f'"{match["text"]}"'
    if match["comment"]:
        return ""
    return (
        match["string"]
        or {"True": "true", "False": "false", "None": "null"}.get(match[0])
        or _normalise_characters(match[0])
    )
