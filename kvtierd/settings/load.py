"""Reading settings: the file, its drop-ins, the environment; every problem with file, line, key and remedy.

Order, later wins: the file itself; ``conf.d/*.toml`` in its directory, by name; ``KVTIERD_<SECTION>__<KEY>``.
A drop-in's ``[[engine]]`` with a known name changes that engine, with a new name adds one.
"""

import dataclasses
import difflib
import os
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from pydantic import BaseModel, ValidationError
from pydantic.fields import FieldInfo
from pydantic_core import ErrorDetails

from kvtierd.base.secrets.files import MASK
from kvtierd.base.secrets.harmless import is_plain_name
from kvtierd.base.text_files import TextFileError, read_text
from kvtierd.errors import SettingsError
from kvtierd.settings.locate import Path as KeyPath
from kvtierd.settings.locate import key_lines, line_of
from kvtierd.settings.model import Settings
from kvtierd.settings.quoting import mask_quoted_input, mask_quoted_names, mask_rejected, quote_line
from kvtierd.settings.replica_names import table_name_of
from kvtierd.settings.replicas import TABLE_ERROR
from kvtierd.settings.schema import field_at, model_of, type_at
from kvtierd.settings.sources import (
    MAX_FILE_BYTES,
    RESERVED_ENVIRONMENT,
    drop_ins,
    has_overrides,
    main_file_of,
)
from kvtierd.settings.syntax import (
    SyntaxFault,
    name_removed_characters,
    parse_toml,
    with_ascii_syntax,
    with_right_brackets,
    without_paste_marks,
)
from kvtierd.settings.toml_text import format_toml_value

MAX_SHOWN_CORRECTIONS = 100

_SECTIONS = frozenset(Settings.model_fields)
_FILE_CODES = {"missing": "missing-file", "too-large": "too-large", "encoding": "not-utf8"}
# The first key that occurs in the parser's message wins. "" occurs in all of them, so it must stay last.
_SYNTAX_HINTS = {
    "overwrite": "this key is set above as well: keep one of the two",
    "twice": "this table begins above as well: move its keys there",
    "Unclosed array": "a comma or the closing ] of a list is missing, on this line or above it",
    "": 'each line is a [table] or one key = value; text and sizes need quotes, as in dram = "64GiB",'
    " a list is written as [0, 1], and a flag as true or false",
}


@dataclasses.dataclass(frozen=True, slots=True)
class SettingsProblem:
    """One error in the settings, with its location and a hint. ``line`` counts from 1."""

    file: str
    line: int | None
    key: str | None
    code: str
    message: str
    hint: str

    def __str__(self) -> str:
        place = self.file if self.line is None else f"{self.file}:{self.line}"
        key = f" {self.key}:" if self.key else ""
        hint = f"\n    {self.hint}" if self.hint else ""
        return f"{place}:{key} {self.message}{hint}"


class InvalidSettingsError(SettingsError):
    """The settings are wrong; ``problems`` lists every reason."""

    code = "settings.invalid"

    def __init__(self, problems: tuple[SettingsProblem, ...]) -> None:
        what = "1 problem" if len(problems) == 1 else f"{len(problems)} problems"
        super().__init__(f"the settings have {what}:\n" + "\n".join(str(p) for p in problems))
        self.problems = problems

    def summary(self) -> str:
        """Describes one problem in one line, and counts the others. An unknown key comes first."""
        return summarize_problems(self.problems)


def summarize_problems(problems: Sequence[SettingsProblem]) -> str:
    """Describes one problem in one line, and counts the others. An unknown key comes first."""
    # A misspelled key is also a missing one; the unknown name shows the typo.
    first, *others = sorted(problems, key=lambda problem: problem.code != "unknown-key")
    text = "; ".join(line.strip() for line in str(first).splitlines())
    return f"{text} (and {len(others)} more)" if others else text


def load_settings(file: Path, environment: Mapping[str, str] | None = None) -> Settings:
    """Reads and validates the file, its drop-ins and the environment.

    Raises:
        InvalidSettingsError: with every problem found.
    """
    settings, problems = check_settings(file, environment)
    if settings is None or problems:
        raise InvalidSettingsError(problems)
    return settings


def load_contents(file: Path, contents: Mapping[Path, bytes]) -> Settings:
    """Loads settings like ``load_settings``, but takes the file and its drop-ins from ``contents``.

    The process's environment still applies. Raises ``InvalidSettingsError``.
    """
    settings, problems = _load_and_validate(file, sorted(contents.keys() - {file}), None, contents=contents)
    if settings is None or problems:
        raise InvalidSettingsError(problems)
    return settings


def check_settings(
    file: Path, environment: Mapping[str, str] | None = None
) -> tuple[Settings | None, tuple[SettingsProblem, ...]]:
    """Loads the settings, and returns (settings, no problems) or (``None``, all problems). Never raises."""
    return _load_and_validate(file, drop_ins(file), environment)


def check_drop_in(
    file: Path, environment: Mapping[str, str] | None = None
) -> tuple[Path | None, tuple[SettingsProblem, ...]]:
    """Validates a drop-in. Returns the main file that it was checked with, if any, and all problems.

    Never raises.

    The main file is the kvtierd.toml beside the ``conf.d`` that holds the file. Without a main file each value
    is checked on its own: required keys and rules between keys depend on the other files.
    """
    main = main_file_of(file)
    if main is not None:
        others = [other for other in drop_ins(main) if other.name != file.name]
        return main, _load_and_validate(
            main, sorted([*others, file], key=lambda path: path.name), environment
        )[1]
    return None, _load_and_validate(file, [], {}, partial=True)[1]


def _load_and_validate(
    file: Path,
    later_files: list[Path],
    environment: Mapping[str, str] | None,
    *,
    partial: bool = False,
    contents: Mapping[Path, bytes] | None = None,
) -> tuple[Settings | None, tuple[SettingsProblem, ...]]:
    """Merges the files and the environment, and returns (settings, no problems) or (``None``, all problems).

    Values are not checked while a file cannot be read or a variable names no section. With ``partial``, the settings
    may be ``None`` without a problem. Corrections serve the hints only: settings that needed one are never returned.
    """
    environment = os.environ if environment is None else environment
    texts: dict[str, str] = {}
    problems: list[SettingsProblem] = []
    for path in (file, *later_files):
        text, file_problems = _read_toml_text(path, contents[path] if contents else None)
        problems += file_problems
        if text is not None:
            texts[str(path)] = text
        elif path == file:
            break
    unknown = _unknown_variable_problems(environment)
    if unknown or len(texts) < len({file, *later_files}):
        return None, (*problems, *unknown)

    settings, invalid = _validate_texts(texts, environment, partial=partial)
    problems += invalid
    if problems:
        return None, tuple(dict.fromkeys(problems))
    return settings, ()


def _validate_texts(
    texts: Mapping[str, str], environment: Mapping[str, str], *, partial: bool
) -> tuple[Settings | None, list[SettingsProblem]]:
    """Merges and validates the files' TOML. Returns the settings (``None`` if the model rejects them) and the problems.

    With ``partial``, problems that another file could resolve are left out.
    """
    merged = _MergedFiles()
    for name, text in texts.items():
        merged.add_file(name, text)
    settings = None
    # These come first because _deduplicate_errors keeps only the first error of a key.
    details = list(_paste_mark_errors(merged.values, ()))
    try:
        settings = _build_settings(merged.values, environment)
    except ValidationError as error:
        for detail in error.errors():
            if not (partial and _depends_on_other_files(detail)):
                details += _split_error_by_dotted_key(detail)
    problems = [
        _with_paste_mark_hint(_explain_error(detail, merged, environment), detail["input"], texts)
        for detail in _deduplicate_errors(details)
    ]
    return settings, problems


def _with_paste_mark_hint(
    problem: SettingsProblem, rejected: object, texts: Mapping[str, str]
) -> SettingsProblem:
    """Returns the problem with the corrected line as its hint, if the rejected text on its line has paste marks."""
    if problem.code != "invalid-value" or problem.line is None or not isinstance(rejected, str):
        return problem
    lines = texts[problem.file].split("\n")
    written = lines[problem.line - 1]
    corrected = written.replace(rejected, without_paste_marks(rejected))
    if corrected == written:
        return problem
    lines[problem.line - 1] = corrected
    return dataclasses.replace(problem, hint=_correction_hint(written, lines, problem.line))


def _split_error_by_dotted_key(detail: ErrorDetails) -> Iterator[ErrorDetails]:
    """Yields the error, or one error for each unquoted dotted key that it covers.

    TOML reads unquoted ``ock.mmc.a`` and ``ock.mmc.b`` as one table ``ock``; each line needs its own hint.
    """
    loc = detail["loc"]
    table = detail["input"]
    if isinstance(table, dict) and table and _entry_path(loc) != _key_path(loc):
        for key, value in table.items():
            yield from _split_error_by_dotted_key({**detail, "loc": (*loc, key), "input": value})
    else:
        yield detail


def _paste_mark_errors(value: object, path: KeyPath) -> Iterator[ErrorDetails]:
    """Yields an error for each text in ``value`` that has curly quotes around it or an invisible character.

    Such names look right and name nothing. Free text is exempt, and so are the directories that kvtierd creates.
    """
    if isinstance(value, dict | list) and type_at(path) is not object:
        for key, inner in value.items() if isinstance(value, dict) else enumerate(value):
            if key not in {"args", "env", "paths"}:
                yield from _paste_mark_errors(inner, (*path, key))
    elif isinstance(value, str) and without_paste_marks(value) != value and type_at(path) is str:
        message = "the text includes curly quotes or an invisible character"
        yield ErrorDetails(type="value_error", loc=path, msg=message, input=value)


def _depends_on_other_files(detail: ErrorDetails) -> bool:
    """Returns whether another file could resolve the error: a missing key, or a rule between several keys.

    False for an engine's missing name, and for a key that is missing in an item of any other list.
    """
    path = _key_path(detail["loc"])
    if detail["type"] == "missing":
        # Engines are merged by name; other lists are replaced whole.
        return path[-1] != "name" if path[0] == "engine" else not any(isinstance(p, int) for p in path)
    if detail["type"] == TABLE_ERROR:
        return True
    field, _ = field_at(path)
    return detail["type"] == "value_error" and (field is None or model_of(field) is not None)


def _build_settings(values: dict[str, Any], environment: Mapping[str, str]) -> Settings:
    """Returns the settings from the files' values, overridden by the environment. Raises ``ValidationError``."""
    if has_overrides(environment):
        from kvtierd.settings.environment import environment_values

        values = _deep_merge(values, environment_values(environment))
    return Settings.model_validate(values)


def _deep_merge(below: dict[str, Any], above: dict[str, Any]) -> dict[str, Any]:
    """Returns the tables merged recursively, with ``above`` winning. Lists are replaced whole, also that of engines."""
    merged = dict(below)
    for key, value in above.items():
        earlier = merged.get(key)
        merged[key] = (
            _deep_merge(earlier, value) if isinstance(earlier, dict) and isinstance(value, dict) else value
        )
    return merged


class _MergedFiles:
    """Values of all files so far, and where each came from."""

    def __init__(self) -> None:
        self.values: dict[str, Any] = {}
        self._origin: dict[KeyPath, tuple[str, KeyPath]] = {}  # the file, and the key's path within it
        self._texts: dict[str, str] = {}
        self._lines: dict[str, dict[KeyPath, int]] = {}  # only of files with a mistake

    def add_file(self, name: str, text: str) -> None:
        """Parses a file's TOML and merges it over the values so far, recording where each key is written."""
        self._texts[name] = text
        self._merge_table((), self.values, tomllib.loads(text + "\n"), name, ())

    def origin(self, path: KeyPath) -> tuple[str, int | None]:
        """Returns the file and line of a key or its nearest written parent; else the first file and ``None``."""
        for end in range(len(path), 0, -1):
            if path[:end] in self._origin:
                file, file_path = self._origin[path[:end]]
                if file not in self._lines:
                    self._lines[file] = key_lines(self._texts[file])
                return file, line_of(self._lines[file], file_path)
        return next(iter(self._texts), ""), None

    def _merge_table(
        self, into_path: KeyPath, into: dict[str, Any], new: dict[str, Any], file: str, file_path: KeyPath
    ) -> None:
        """Merges ``new`` into ``into`` in place, and records the origin of each key.

        ``into_path`` counts engines over all files, and ``file_path`` within this one.
        """
        for key, value in new.items():
            target = (*into_path, key)
            source = (*file_path, key)
            self._origin[target] = (file, source)
            if isinstance(value, dict):
                if not isinstance(into.get(key), dict):
                    into[key] = {}
                self._merge_table(target, into[key], value, file, source)
            elif target == ("engine",) and isinstance(value, list):
                self._merge_engines(into.setdefault("engine", []), value, file)
            else:
                into[key] = value
                # A list is replaced whole; this only records where its tables are.
                for index, table in enumerate(value) if isinstance(value, list) else ():
                    if isinstance(table, dict):
                        self._origin[*target, index] = (file, (*source, index))
                        self._merge_table((*target, index), {}, table, file, (*source, index))

    def _merge_engines(self, into: Any, new: list[Any], file: str) -> None:
        """Merges each new engine into an earlier file's engine of the same name, or else appends it to ``into``."""
        if not isinstance(into, list):
            return
        for index, engine in enumerate(new):
            name = engine.get("name") if isinstance(engine, dict) else None
            # Two engines of one name inside one file are a mistake and stay two, for validation to refuse.
            earlier = [i for i, e in enumerate(into) if isinstance(e, dict) and e.get("name") == name]
            position = None
            if earlier:
                earlier_file, _ = self._origin.get(("engine", earlier[0]), ("", ()))
                if earlier_file != file:
                    position = earlier[0]
            if position is None:
                position = len(into)
                into.append({} if isinstance(engine, dict) else engine)
            self._origin[("engine", position)] = (file, ("engine", index))
            if isinstance(engine, dict):
                self._merge_table(("engine", position), into[position], engine, file, ("engine", index))


def _read_toml_text(file: Path, content: bytes | None) -> tuple[str | None, list[SettingsProblem]]:
    """Returns the file's text with its syntax corrected, and a problem for each line that is wrong.

    The text is ``None`` if the file cannot be read or corrected. ``content``, if given, stands for the file's bytes.
    """
    name = str(file)
    try:
        text = read_text(file, max_bytes=MAX_FILE_BYTES, content=content)
    except TextFileError as error:
        code = _FILE_CODES.get(error.kind, "unreadable-file")
        message = error.problem
        hint = error.hint
        if error.kind == "missing":
            message = "the file does not exist"
            hint = "examples are in examples/ and in kvtierd.toml(5)"
        return None, [SettingsProblem(name, error.line, None, code, message, hint)]
    return _correct_syntax(name, text if "\n" in text else text.replace("\r", "\n"))


def _correct_syntax(file: str, text: str) -> tuple[str | None, list[SettingsProblem]]:
    """Returns the corrected text, or ``None`` if that is not TOML either, and the problems up to its first fault."""
    corrected_text = with_right_brackets(with_ascii_syntax(text))
    parsed = parse_toml(corrected_text)
    lines = text.split("\n")
    corrected_lines = corrected_text.split("\n")
    # A correction is shown only if the parser has got past it.
    end = parsed.line if isinstance(parsed, SyntaxFault) else len(lines) + 1
    changed = [number for number in range(1, end) if lines[number - 1] != corrected_lines[number - 1]]
    problems = [
        _explain_correction(file, lines[number - 1], corrected_lines, number)
        for number in changed[:MAX_SHOWN_CORRECTIONS]
    ]
    if not isinstance(parsed, SyntaxFault):
        return corrected_text, problems
    characters = name_removed_characters(lines[parsed.line - 1], corrected_lines[parsed.line - 1])
    advice = next(advice for word, advice in _SYNTAX_HINTS.items() if word in parsed.message)
    hint = f"{characters}; {advice}" if characters else advice
    message = mask_quoted_names(parsed.message)
    return None, [*problems, SettingsProblem(file, parsed.line, None, "syntax", message, hint)]


def _explain_correction(file: str, written: str, corrected_lines: list[str], number: int) -> SettingsProblem:
    """Returns the problem of a line that has wrong brackets, or characters that TOML does not allow there."""
    hint = _correction_hint(written, corrected_lines, number)
    if with_ascii_syntax(written) != written:
        return SettingsProblem(file, number, None, "syntax", "this line is not TOML", hint)
    table = corrected_lines[number - 1].lstrip("[").partition("]")[0]
    return SettingsProblem(file, number, table, "invalid-value", "wrong brackets", hint)


def _correction_hint(written: str, corrected_lines: list[str], number: int) -> str:
    """Returns a hint with the characters that a line must lose, and the corrected line if all of it is harmless."""
    corrected = corrected_lines[number - 1]
    if not corrected.strip():
        advice = "remove the line"
    elif quoted := quote_line(corrected_lines, number):  # problems reach logs and events
        advice = f"write: {quoted.strip()}"
    else:
        advice = "the corrected line is not shown because it may hold a secret"
    characters = name_removed_characters(written, corrected)
    return f"{characters}; {advice}" if characters else advice


def _unknown_variable_problems(environment: Mapping[str, str]) -> list[SettingsProblem]:
    """Returns a problem for each ``KVTIERD_*`` variable that names no section and is not reserved."""
    problems = []
    for name in sorted(environment):
        if not name.upper().startswith("KVTIERD_") or name in RESERVED_ENVIRONMENT:
            continue
        section = name[len("KVTIERD_") :].split("__")[0].lower()
        if section not in _SECTIONS:
            problems.append(
                SettingsProblem(
                    "environment",
                    None,
                    name,
                    "unknown-key",
                    f"no settings section is named {section!r}",
                    _did_you_mean_hint(section, _SECTIONS)
                    or "the form is KVTIERD_<SECTION>__<KEY>, e.g. KVTIERD_POOL__DRAM",
                )
            )
    return problems


def _deduplicate_errors(errors: list[ErrorDetails]) -> list[ErrorDetails]:
    """Keeps the first error of each key, since a union reports one per member."""
    first_errors: dict[tuple[str | int, ...], ErrorDetails] = {}
    for detail in errors:
        first_errors.setdefault(_entry_path(detail["loc"]), detail)
    return list(first_errors.values())


def _entry_path(loc: tuple[str | int, ...]) -> KeyPath:
    """Returns ``_key_path``, but keeps the entry's name within a table of free keys such as ``env``."""
    path = _key_path(loc)
    return loc if type_at(path) is dict else path


def _key_path(loc: tuple[str | int, ...]) -> KeyPath:
    """Returns pydantic's location without the names of union members and validators that it appends."""
    path: list[str | int] = []
    model: type[BaseModel] | None = Settings
    for part in loc:
        if model is None and not isinstance(part, int) and path:
            break
        path.append(part)
        if isinstance(part, str) and model is not None:
            field = model.model_fields.get(part)
            model = model_of(field) if field else None
        # an index keeps the element's model
    return tuple(path)


def _explain_error(
    detail: ErrorDetails, merged: _MergedFiles, environment: Mapping[str, str]
) -> SettingsProblem:
    """Turns an error of pydantic into a problem with its origin, a message for operators and a hint.

    ``merged`` and ``environment`` only tell the origin; a variable for the key wins over the files.
    """
    path = _key_path(detail["loc"])
    field, parent = field_at(path)
    file, line = merged.origin(_entry_path(detail["loc"]))
    variable = "KVTIERD_" + "__".join(str(p) for p in path).upper()
    if variable in environment:
        file = f"environment variable {variable}"
        line = None
    key = ".".join(_format_name(part) for part in path) or None
    kind = detail["type"]
    code = "invalid-value"
    message = detail["msg"]
    hint = _field_hint(field, path)
    if kind == "extra_forbidden":
        code = "unknown-key"
        message = f"unknown key {_format_name(path[-1])!r}"
        hint = _unknown_key_hint(str(path[-1]), parent)
    elif kind == "missing":
        code = "missing-key"
        message = f"the key {path[-1]!r} is missing"
        hint = _replica_table_hint(path, detail["input"], merged.values) or hint
    elif kind == TABLE_ERROR:
        hint = detail["ctx"]["hint"]
    elif kind == "value_error":
        message = mask_quoted_input(detail["msg"].removeprefix("Value error, "), detail["input"])
    elif kind in {"literal_error", "enum"}:
        message = (
            f"{_format_input(detail)} is not allowed; allowed: {detail.get('ctx', {}).get('expected', '')}"
        )
    elif kind == "tuple_type" and field is not None and model_of(field) is not None:
        message = "must be a list of tables"
        hint = f"begin each with the line [[{key}]], and give its name with the key name below that"
    elif _entry_path(detail["loc"]) != path:
        message = f"the value of {_format_name(detail['loc'][len(path)])!r} must be text"
        hint = "put it in quotes"
    elif kind.endswith(("_type", "_parsing")):
        message = f"{_format_input(detail)} is not right here: {_reword_message(detail)}"
    else:
        message = f"{_format_input(detail)}: {_reword_message(detail)}"
    return SettingsProblem(file, line, key, code, message, hint)


def _replica_table_hint(path: KeyPath, table: Mapping[str, Any], values: Mapping[str, Any]) -> str:
    """Returns a hint if the table that lacks a key has the name of another table's replica; else ""."""
    name = table.get("name")
    engines = values.get("engine")
    if path[0] != "engine" or not isinstance(name, str) or not isinstance(engines, list):
        return ""
    table_name = table_name_of(name)
    names = [engine.get("name") for engine in engines if isinstance(engine, dict)]
    if table_name == name or table_name not in names:
        return ""
    return (
        f"a replica cannot be changed alone: write name = {_format_name(table_name)!r} to change all,"
        " or move its devices to an [[engine]] with all keys"
    )


def _format_name(name: str | int) -> str:
    """Returns a key's name, or the mask if it may be a secret that was pasted there."""
    return str(name) if isinstance(name, int) or is_plain_name(name) else MASK


def _format_input(detail: ErrorDetails) -> str:
    """Returns the ``repr`` of the rejected value as far as it is harmless, cut to 60 characters."""
    shown = repr(mask_rejected(detail["input"]))
    return shown if len(shown) <= 60 else shown[:57] + "..."


def _field_hint(field: FieldInfo | None, path: KeyPath) -> str:
    """Returns the field's description and up to two examples in TOML; "" without a field."""
    if field is None:
        return ""
    parts = [field.description] if field.description else []
    if field.examples:
        name = next(part for part in reversed(path) if isinstance(part, str))
        examples = " or ".join(f"{name} = {format_toml_value(e)}" for e in field.examples[:2])
        parts.append(f"for example: {examples}")
    return "; ".join(parts)


def _unknown_key_hint(key: str, parent: type[BaseModel] | None) -> str:
    """Returns a hint that names a similar key, else the sections that have this key, else all valid keys."""
    valid_keys = set(parent.model_fields) if parent else set()
    near = _did_you_mean_hint(key, valid_keys)
    if near:
        return near
    sections = [
        f"[{section}]"
        for section, field in Settings.model_fields.items()
        if (model := model_of(field)) is not None and key in model.model_fields
    ]
    if sections:
        return f"{key!r} belongs into {' or '.join(sections)}"
    return f"known keys here: {', '.join(sorted(valid_keys))}"


def _did_you_mean_hint(key: str, known: frozenset[str] | set[str]) -> str:
    """Returns "did you mean ...?" with the closest known name, or "" if none is close."""
    near = difflib.get_close_matches(key.replace("-", "_").lower(), sorted(known), n=1, cutoff=0.6)
    return f"did you mean {near[0]!r}?" if near else ""


def _reword_message(detail: ErrorDetails) -> str:
    """Returns pydantic's message in TOML's terms, with "must be" in place of "Input should be"."""
    if detail["type"] in {"dict_type", "model_type"}:
        return "must be a table"
    text = detail["msg"].replace("a valid tuple", "a list")
    return (
        "must be" + text.removeprefix("Input should be")
        if text.startswith("Input should be")
        else text.lower()
    )
