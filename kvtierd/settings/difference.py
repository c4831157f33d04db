"""Names the settings that differ between two sets of settings, with secrets masked. Pure."""

import dataclasses
import hashlib
import json
import re
import typing
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from kvtierd.base.secrets.files import MASK
from kvtierd.base.secrets.redact import Redactor, secrets_in
from kvtierd.base.wording import join_names
from kvtierd.quantities import MIB, parse_duration, parse_size, size_setting
from kvtierd.settings.hidden import FREE_SETTINGS, mask_free_setting
from kvtierd.settings.replica_names import REPLICA_SUFFIX, table_name_of

if typing.TYPE_CHECKING:
    from pydantic.fields import FieldInfo

    from kvtierd.settings.model import Settings
    from kvtierd.settings.section import Section


@dataclasses.dataclass(frozen=True, slots=True)
class SettingValue:
    """The value of one setting, in a form that can be shown, stored and compared.

    Attributes:
        shown: As an operator would write it, with ``***`` for a secret, and ``(hidden)`` for what may be one.
        digest: Of the unmasked value, so that a changed secret is noticed. Keep it as private as the settings.
        is_default: It is what kvtierd takes when the setting is left out.
    """

    shown: str
    digest: str
    is_default: bool = False


@dataclasses.dataclass(frozen=True, slots=True)
class SettingDifference:
    """One setting that differs.

    Attributes:
        key: Its dotted path. Engines and peers go by their names: ``engine.chat.args.max-model-len``.
        old, new: The values with secrets masked; "" where it is not set.
    """

    key: str
    old: str
    new: str


class _Difference(typing.Protocol):
    """A ``SettingDifference``, or its message."""

    @property
    def key(self) -> str: ...

    @property
    def old(self) -> str: ...

    @property
    def new(self) -> str: ...


# Not ``MASK``, which says that a secret is recognised, and so keeps a change from being taken back.
_HIDDEN = "(hidden)"
_NOT_SET = SettingValue("", "", is_default=True)
_TABLE_IS_SET = SettingValue("(set)", "table")
_REPLICA_KEY = re.compile(rf"engine\.(?P<name>.+?{REPLICA_SUFFIX})\.(?P<setting>.+)")


def diff_settings(old: Settings, new: Settings) -> list[SettingDifference]:
    """Returns the settings whose values differ, sorted by key. Comments, layout and spelling do not count."""
    return diff_setting_values(setting_values(old), setting_values(new))


def diff_setting_values(
    old: Mapping[str, SettingValue], new: Mapping[str, SettingValue]
) -> list[SettingDifference]:
    """Returns the differences between two results of ``setting_values``, sorted by key.

    They may come from different versions of kvtierd. A setting that has its default in both does not count.
    """
    found = []
    for key in sorted(old.keys() | new.keys()):
        before = old.get(key, _NOT_SET)
        after = new.get(key, _NOT_SET)
        # Nobody wrote the defaults of a new engine, or those that a new version of kvtierd brings.
        stays_default = before.is_default and after.is_default
        if before.digest != after.digest and not stays_default:
            found.append(SettingDifference(key, before.shown, after.shown))
    return found


def difference_lines(found: Iterable[SettingDifference]) -> list[str]:
    """Returns a line for each difference, such as ``pool.dram: "64GiB" -> "128GiB"``.

    A change to several replicas is one line. Of a replica that joins or leaves others, only devices and port are shown.
    """
    lines = []
    for difference, replicas in _merge_replicas(_without_shared_settings(list(found))):
        line = f"{difference.key}: {difference.old or '(not set)'} -> {difference.new or '(not set)'}"
        if difference.old == difference.new:
            line += " (the masked part differs)"
        if replicas:
            line += f" (for {join_names(replicas)})"
        lines.append(line)
    return lines


def _without_shared_settings(found: Sequence[SettingDifference]) -> list[SettingDifference]:
    """Returns the differences without those that an added or removed replica has in common with one that stays."""
    names = next((difference for difference in found if difference.key == "engine"), None)
    if names is None or not names.old or not names.new:
        return list(found)
    old_names = set(json.loads(names.old))
    new_names = set(json.loads(names.new))
    staying_tables = {table_name_of(name) for name in old_names & new_names}
    replicas = {name for name in old_names ^ new_names if table_name_of(name) in staying_tables}
    own_keys = {f"engine.{name}.{setting}" for name in replicas for setting in ("devices", "port")}
    return [
        difference
        for difference in found
        if difference.key in own_keys or _find_engine(difference.key, old_names | new_names) not in replicas
    ]


def _find_engine(key: str, names: Iterable[str]) -> str:
    """Returns the engine that a setting belongs to, or "". The longest name wins, since names may have dots."""
    return max((name for name in names if key.startswith(f"engine.{name}.")), key=len, default="")


def _merge_replicas(found: Sequence[SettingDifference]) -> Iterator[tuple[SettingDifference, list[str]]]:
    """Yields each difference with no names, but one that several replicas share once, as their table's, with theirs."""
    replica_names = {match["name"] for each in found if (match := _REPLICA_KEY.fullmatch(each.key))}
    names = replica_names | {table_name_of(name) for name in replica_names}
    groups: dict[SettingDifference, dict[str, SettingDifference]] = {}
    for difference in found:
        name = _find_engine(difference.key, names)
        table_key = difference.key.replace(f"engine.{name}.", f"engine.{table_name_of(name)}.", 1)
        groups.setdefault(dataclasses.replace(difference, key=table_key), {})[name] = difference
    for of_table, by_name in groups.items():
        first, *others = by_name.values()
        # By length first, so that npu2 comes before npu10.
        yield (of_table, sorted(by_name, key=lambda name: (len(name), name))) if others else (first, [])


def could_restore_api_key(found: Iterable[_Difference], status: str) -> bool:
    """Returns whether taking a change back could restore an API key. ``status`` is the clients' HTTP status.

    True if a key or other secret was removed or replaced, unless it went with its engine or gateway and no new key
    came. Also true for "401" when no key's setting differs.

    Whoever removes or replaces a key may be locking somebody out, so only an operator undoes that.
    """
    by_key = {difference.key: difference for difference in found}
    api_keys = [each for key, each in by_key.items() if "api_key" in key.lower().replace("-", "_")]
    secrets = [*api_keys, *(each for each in by_key.values() if MASK in each.old)]
    # A key that goes with its engine locks nobody out, unless the engine is only renamed and gets another.
    removed = tuple(
        f"{key.removesuffix('.plugin')}." for key, each in by_key.items() if _is_table_removed(each)
    )
    has_new_key = any(each.new for each in api_keys)
    if any(each.old and (has_new_key or not each.key.startswith(removed)) for each in secrets):
        return True
    return status == "401" and not api_keys  # the key was replaced inside its file


def replaced_gateway_keys(found: Iterable[_Difference]) -> list[str]:
    """Returns the settings that named a key of the gateway, and name another file now."""
    keys = {"gateway.api_key_file", "gateway.tls_key_file"}
    return [each.key for each in found if each.key in keys and each.old and each.new]


def _is_table_removed(difference: _Difference) -> bool:
    """Returns whether the difference shows that the gateway or an engine was removed."""
    is_table = difference.key == "gateway" or difference.key.endswith(".plugin")
    return is_table and not difference.new


def setting_values(settings: Settings) -> dict[str, SettingValue]:
    """Returns every setting that has a value, by its dotted key and with secrets masked."""
    redact = Redactor(secrets_in(settings.model_dump()))
    values = dict(_section_values(settings, "", redact))
    if not settings.has_pool:
        del values["pool.dram"]  # a stand-in for the missing table
    return values


def _section_values(section: Section, prefix: str, redact: Redactor) -> Iterator[tuple[str, SettingValue]]:
    """Yields (dotted key, masked value) for each setting with a value in a section and its nested tables."""
    for name, field in type(section).model_fields.items():
        if field.exclude:
            continue
        key = prefix + name
        value = getattr(section, name)
        if _is_section(value):
            if field.default is None:  # an empty [gateway] is a change too
                yield key, _TABLE_IS_SET
            yield from _section_values(value, f"{key}.", redact)
        elif isinstance(value, tuple) and any(map(_is_section, value)):
            yield key, _to_setting_value(name, [entry.name for entry in value], redact)
            for entry in value:
                entry_values = dict(_section_values(entry, f"{key}.{entry.name}.", redact))
                del entry_values[f"{key}.{entry.name}.name"]
                yield from entry_values.items()
        elif isinstance(value, dict):
            for inner_name, inner in value.items():
                # More names mean a secret when they are options: --openai-key.
                known_as = f"--{inner_name}" if name == "args" else inner_name
                yield f"{key}.{inner_name}", _to_setting_value(known_as, inner, redact, is_free=True)
        elif value is not None:
            masked = _to_setting_value(name, _with_unit(value, field), redact, is_free=name in FREE_SETTINGS)
            yield key, dataclasses.replace(masked, is_default=value == field.default)


def _is_section(value: object) -> bool:
    # Not ``isinstance``: kvtierctl prints differences without importing pydantic.
    return hasattr(type(value), "model_fields")


def _to_setting_value(name: str, value: Any, redact: Redactor, *, is_free: bool = False) -> SettingValue:
    """Returns the value as JSON with secrets masked, together with a digest of the unmasked value.

    ``name`` only tells whether the value is a secret. A value that ``is_free`` is shown only if it is harmless.
    """
    # ``default`` is for TOML's dates, which an engine's args may hold.
    exact = json.dumps(value, sort_keys=True, default=str)
    masked = redact({name: value})[name]
    if is_free:
        has_secret = MASK in str(masked)
        masked = mask_free_setting(name, masked, MASK if has_secret else _HIDDEN)
    shown = json.dumps(masked, ensure_ascii=False, default=str)
    return SettingValue(shown, hashlib.sha256(exact.encode()).hexdigest()[:16])


def _with_unit(value: Any, field: FieldInfo) -> Any:
    """Returns a duration, or a size of whole MiB, as text with its unit; any other value as it is."""
    if isinstance(value, str):  # a word in place of a quantity, such as "never"
        return value
    annotations = list(field.metadata)
    for alternative in typing.get_args(field.annotation):  # as in ``Size | None``
        annotations += getattr(alternative, "__metadata__", ())
    parsers = [getattr(annotation, "func", None) for annotation in annotations]
    if parse_size in parsers and value % MIB == 0:
        return size_setting(value)
    if parse_duration in parsers:
        return f"{value:.15g}s"
    return value
