"""Validates ``[[engine]] args`` and converts them to SGLang's command line.

A name is SGLang's flag without its dashes (``tp-size``, ``mem-fraction-static``). ``true`` is the bare flag, ``false``
leaves it out, a list becomes several values, a table JSON. SGLang's parser accepts abbreviations of its flags, so a
name that abbreviates one of kvtierd's flags is refused like the flag itself.
"""

import contextlib
import dataclasses
import json
import re
from collections.abc import Mapping
from typing import Any, Final

from kvtierd.plugin_api import EngineProfile, Remarks
from kvtierd.quantities import parse_duration

_NAME: Final = re.compile(r"[a-z][a-z0-9]*(-[a-z0-9]+)*")

_BY_SETTING_HINT: Final = "kvtierd sets it from the engine's own settings: {}"
_ALWAYS_SET: Final = ("enable-metrics", "enable-cache-report")
_ALWAYS_SET_HINT: Final = "leave it out: kvtierd always sets it, since it reads what it gives"
_ADMIN_KEY_HINT: Final = (
    "a key in a command line is readable by every user of the host; l3_switch = true in [[engine]] gives SGLang an"
    " admin key by a file of mode 0600"
)
_CONFIG_FILE_HINT: Final = (
    "a secret in a command line is readable by every user of the host; write it into a YAML file of mode 0600 and"
    ' name that: config = "/etc/kvtierd/sglang.yaml"'
)
MANAGED_FLAGS: Final[Mapping[str, str]] = {
    "model-path": _BY_SETTING_HINT.format("model"),
    "model": _BY_SETTING_HINT.format("model"),
    "host": _BY_SETTING_HINT.format("host"),
    "port": _BY_SETTING_HINT.format("port"),
    **dict.fromkeys(_ALWAYS_SET, _ALWAYS_SET_HINT),
    "enable-hierarchical-cache": 'write l2 = "on" or l2 = "off"',
    "enable-hicache": 'write l2 = "on" or l2 = "off"',
    "hicache-size": 'it is per rank; write the host\'s budget instead: l2 = "64GiB" in [[engine]]',
    "hicache-storage-backend": 'leave it out to use the pool; another store needs l3 = "off" beside it',
    "disaggregation-mode": 'write role = "prefill" or role = "decode" in [[engine]]',
    "api-key": _CONFIG_FILE_HINT,
    "admin-api-key": _ADMIN_KEY_HINT,
    "ssl-keyfile-password": _CONFIG_FILE_HINT,
}
"""Flags that ``args`` may not hold, and what to write instead."""

L1_OFF: Final = "disable-radix-cache"
BACKEND_FLAG: Final = "hicache-storage-backend"
EXTRA_CONFIG: Final = "hicache-storage-backend-extra-config"
TENSOR_FLAGS: Final = ("tp-size", "tensor-parallel-size", "tp")
PIPELINE_FLAGS: Final = ("pp-size", "pipeline-parallel-size", "pp")
DATA_FLAGS: Final = ("dp-size", "data-parallel-size", "dp")
RANK_FLAGS: Final = (*TENSOR_FLAGS, *PIPELINE_FLAGS, *DATA_FLAGS)
_DP_ATTENTION: Final = "enable-dp-attention"
_REPLACED_SWITCHES: Final[Mapping[str, tuple[str, ...]]] = {
    "disable-cuda-graph": ("disable-decode-cuda-graph", "disable-prefill-cuda-graph"),
    "disable-outlines-disk-cache": (),
    "show-time-cost": (),
    "triton-attention-reduce-in-fp32": (),
}
"""Switches that SGLang 1.0 rejects, and their replacements."""
OWN_OPTIONS: Final = ("l2", "l3", "ready-deadline", "drain")
"""Options of this driver that are no flags of SGLang."""


@dataclasses.dataclass(frozen=True, slots=True)
class SglangOptions:
    """The checked ``args``.

    ``flags`` keeps the settings' order, by normal name. ``l2`` and ``l3`` are ``None`` where the operator left the
    choice to kvtierd. ``storage`` holds the operator's own keys for the storage backend's JSON.
    """

    flags: Mapping[str, Any]
    storage: Mapping[str, Any]
    l2: bool | None
    l3: bool | None
    ready_deadline_seconds: float
    drain_seconds: float

    def number(self, *names: str, default: int = 1) -> int:
        """Returns the first of these flags' values that is a positive integer, also as text, or else the default."""
        for name in names:
            value = self.flags.get(name)
            if isinstance(value, str) and value.isascii() and value.isdigit():
                value = int(value)
            if isinstance(value, int) and not isinstance(value, bool) and value > 0:
                return value
        return default

    def has_rank_flags(self) -> bool:
        """Returns whether the operator wrote any of the flags that decide how many ranks there are."""
        return any(name in self.flags for name in RANK_FLAGS)

    def is_on(self, name: str) -> bool:
        """Returns whether the named switch is set to true."""
        return self.flags.get(name) is True

    @property
    def is_l1_off(self) -> bool:
        """Whether the radix cache is turned off."""
        return _find_l1_off_flag(self.flags) is not None

    def translated_for(self, profile: EngineProfile, remarks: Remarks) -> SglangOptions:
        """Returns the options with replacements for the switches that this SGLang has removed, and notes each.

        A switch that is off or has no replacement is dropped. ``enable-dp-attention`` turns the data-parallel size into
        ``attn-dp-size``, unless that is above 1 already.
        """
        flags = dict(self.flags)
        for name in (_DP_ATTENTION, *_REPLACED_SWITCHES):
            # has() is None if the profile cannot tell; only a switch that is known to be gone is translated.
            if not isinstance(flags.get(name), bool) or profile.has(name) is not False:
                continue
            instead: dict[str, Any] = {}
            # The old switch is removed whether it is on or off; only one that is on gets a replacement.
            if flags.pop(name):
                instead = dict.fromkeys(_REPLACED_SWITCHES.get(name, ()), True)
                if name == _DP_ATTENTION and self.number("attn-dp-size") == 1:
                    # Replicas and groups of the attention were one number; the switch said which.
                    instead = {"attn-dp-size": self.number(*DATA_FLAGS)}
                    flags = {key: value for key, value in flags.items() if key not in DATA_FLAGS}
            flags |= instead
            written = " ".join(text for key, value in instead.items() for text in render_flag(key, value))
            text = f"args: this SGLang has no {name}: {written or 'nothing'} stands in its place"
            remarks.note("engine.arg-renamed", text)
        return dataclasses.replace(self, flags=flags)

    def arguments(self) -> list[str]:
        """Returns the operator's flags as command-line words."""
        return [text for name, value in self.flags.items() for text in render_flag(name, value)]


def render_flag(name: str, value: Any) -> list[str]:
    """Returns the command-line words of one flag: none for False, and the bare flag for True.

    A table becomes JSON, and a list one word for each item.
    """
    if value is False:
        return []
    if value is True:
        return [f"--{name}"]
    if isinstance(value, Mapping):
        return [f"--{name}", json.dumps(value)]
    if isinstance(value, (list, tuple)):
        return [f"--{name}", *(_format_value(item) for item in value)]
    return [f"--{name}", _format_value(value)]


def _format_value(value: Any) -> str:
    """Returns a table or boolean as JSON, and any other value as plain text."""
    return json.dumps(value) if isinstance(value, (Mapping, bool)) else str(value)


class _ArgsReader:
    def __init__(self, remarks: Remarks, ready_deadline_seconds: float, drain_seconds: float) -> None:
        self.refuse = remarks.refuse
        self.flags: dict[str, Any] = {}
        self.storage: dict[str, Any] = {}
        self.switches: dict[str, bool] = {}
        self.durations = {"ready-deadline": ready_deadline_seconds, "drain": drain_seconds}

    def read(self, args: Mapping[str, Any]) -> None:
        """Sorts the args into flags, storage options, switches and durations, and records a refusal for each wrong one."""
        own_store_flags = (BACKEND_FLAG, EXTRA_CONFIG) if _has_own_store(args) else ()
        spellings: dict[str, str] = {}
        for written, value in args.items():
            name = written.strip().replace("_", "-")
            if name in spellings:
                self.refuse(
                    "engine.arg-twice", f"args: {spellings[name]} and {written} are the same flag", "keep one"
                )
                continue
            spellings[name] = written
            if not _NAME.fullmatch(name):
                self.refuse(
                    "engine.arg-unknown",
                    f"args: {written!r} is not the name of a flag",
                    f"write SGLang's flag without dashes in front: {name.lstrip('-').lower() or 'tp-size'}",
                )
            elif name in OWN_OPTIONS:
                self._read_driver_option(name, value)
            elif name in own_store_flags:
                self._read_flag(name, value)
            elif name == EXTRA_CONFIG:
                self._read_storage_options(value)
            elif name in _ALWAYS_SET and value is True:
                continue
            elif not self._refuse_if_managed(name):
                self._read_flag(name, value)
        if (switch := _find_l1_off_flag(self.flags)) and any(self.switches.values()):
            self.refuse(
                "engine.l1-off",
                f"args: {switch} turns off the radix cache, which is L1: L2 and L3 depend on it",
                'leave it out, or write l2 = "off" and l3 = "off" for an engine without any cache',
            )

    def _refuse_if_managed(self, name: str) -> bool:
        """Records a refusal and returns True if the name is, or abbreviates, a flag that kvtierd sets."""
        # An abbreviation of EXTRA_CONFIG is refused too, although its full name is allowed.
        full = _find_managed_flag(name)
        if full is None and _is_abbreviation(name, EXTRA_CONFIG):
            self.refuse("engine.arg-ours", f"args: {name} is short for {EXTRA_CONFIG}", "write it in full")
            return True
        if full is None:
            return False
        short = "" if full == name else f" (short for {full})"
        self.refuse("engine.arg-ours", f"args: {name}{short} is set by kvtierd", MANAGED_FLAGS[full])
        return True

    def _read_driver_option(self, name: str, value: Any) -> None:
        """Stores one of the driver's own durations or switches, or records a refusal."""
        if name in self.durations:
            try:
                seconds = parse_duration(value)
                if seconds <= 0:
                    raise ValueError("a deadline must be positive")
            except ValueError as error:
                self.refuse("engine.arg-value", f"args: {name}: {error}", f'write for example {name} = "10m"')
            else:
                self.durations[name] = seconds
        elif isinstance(value, bool) or (isinstance(value, str) and value in {"on", "off"}):
            self.switches[name] = value is True or value == "on"
        else:
            self.refuse(
                "engine.arg-value", f"args: {name} is {value!r}", f'write {name} = "on" or {name} = "off"'
            )

    def _read_storage_options(self, value: Any) -> None:
        """Stores the storage back end's options, or records a refusal if they are neither a table nor its JSON."""
        if isinstance(value, str):
            with contextlib.suppress(ValueError, RecursionError):
                value = json.loads(value)
        if isinstance(value, Mapping):
            self.storage = dict(value)
            return
        self.refuse(
            "engine.arg-value",
            f"args: {EXTRA_CONFIG} is not a table",
            f"write only what you add to kvtierd's keys: {EXTRA_CONFIG} = {{ prefetch_threshold = 256 }}",
        )

    def _read_flag(self, name: str, value: Any) -> None:
        """Stores a flag, or records a refusal if its value is missing or has a NUL character."""
        if value is None or (isinstance(value, float) and value != value):  # noqa: PLR0124 - NaN
            self.refuse("engine.arg-value", f"args: {name} has no value", "give it one, or leave it out")
        elif any("\0" in text for text in render_flag(name, value)):
            self.refuse("engine.arg-value", f"args: {name} holds a NUL character", "remove it")
        else:
            self.flags[name] = value


def _has_own_store(args: Mapping[str, Any]) -> bool:
    """Returns whether the pool is turned off and another storage back end is named, such as Mooncake."""
    values = {name.strip().replace("_", "-"): value for name, value in args.items()}
    is_other = BACKEND_FLAG in values and "memcache" not in str(values[BACKEND_FLAG])
    return is_other and values.get("l3") in ("off", False)


def _find_l1_off_flag(flags: Mapping[str, Any]) -> str | None:
    """Returns the flag that turns the radix cache off, as it is written, or ``None``."""
    switches = (name for name, value in flags.items() if value is not False)
    return next((name for name in switches if name == L1_OFF or _is_abbreviation(name, L1_OFF)), None)


def _find_managed_flag(name: str) -> str | None:
    """Returns the flag of ``MANAGED_FLAGS`` that this name is or abbreviates, or ``None``."""
    if name in MANAGED_FLAGS:
        return name
    return next((flag for flag in MANAGED_FLAGS if _is_abbreviation(name, flag)), None)


def _is_abbreviation(name: str, flag: str) -> bool:
    """Returns whether the name is a proper prefix of the flag, of 3 or more characters and not in ``_WHOLE_FLAGS``."""
    return len(name) >= 3 and name != flag and flag.startswith(name) and name not in _WHOLE_FLAGS


# Complete SGLang flags that are prefixes of flags set by kvtierd.
_WHOLE_FLAGS: Final = frozenset({"model", "hicache-storage-backend", "ssl-keyfile"})


def read_options(
    args: Mapping[str, Any], remarks: Remarks, *, ready_deadline_seconds: float, drain_seconds: float
) -> SglangOptions:
    """Parses ``args``. What is wrong is refused in ``remarks``, and the rest is usable for showing a plan.

    The two durations are defaults, which ``ready-deadline`` and ``drain`` in ``args`` override.
    """
    reader = _ArgsReader(remarks, ready_deadline_seconds, drain_seconds)
    reader.read(args)
    return SglangOptions(
        flags=reader.flags,
        storage=reader.storage,
        l2=reader.switches.get("l2"),
        l3=reader.switches.get("l3"),
        ready_deadline_seconds=reader.durations["ready-deadline"],
        drain_seconds=reader.durations["drain"],
    )
