"""Accounts for each directive of a systemd unit: it is taken over, listed as dropped, or stops the import. Pure."""

import difflib
import re
from collections.abc import Iterator
from typing import Any, Final

from kvtierd.command_lines.unit_file import Assignment, Unit, ends_with_backslash
from kvtierd.quantities import format_cpu_list, parse_cpu_list, size_setting

MAX_CPU_RANGES: Final = 1024
_IMPORTED_DIRECTIVES: Final = (
    "ExecStart", "Environment", "EnvironmentFile", "UnsetEnvironment", "User", "Group", "SupplementaryGroups",
    "DynamicUser", "WorkingDirectory", "CPUAffinity", "AllowedCPUs", "Nice", "MemoryMax",
)  # fmt: skip
# Without these, the same command would mean something else.
_FAULT_BY_PATTERN: Final = {
    r"Root(Directory|Image)|Bind(ReadOnly)?Paths|MountImages|Extension(Images|Directories)|ExecSearchPath": (
        "gives the engine other files than the host has at the same paths; remove it, and write the host's paths"
    ),
    r"PrivateNetwork|NetworkNamespacePath|IPAddressDeny|IPIngressFilterPath|RestrictNetworkInterfaces": (
        "limits who can reach the engine, and kvtierd would not; remove it, and use --host or a firewall"
    ),
    r"PassEnvironment": "takes variables from systemd itself; write their values with Environment",
    r"DynamicUser": "has no counterpart in kvtierd; make an account, and name it with User in place of this line",
}
# What is said of the others. The first pattern that matches counts.
_REMARK_BY_PATTERN: Final = {
    r"(Protect|Private|Restrict|SystemCall|SocketBind|Device)\w+|(ReadOnly|ReadWrite|Inaccessible|NoExec|Exec)(Paths|Directories)"
    r"|NoNewPrivileges|CapabilityBoundingSet|SecureBits|LockPersonality|MemoryDenyWriteExecute|TemporaryFileSystem"
    r"|ProcSubset|SELinuxContext|AppArmorProfile|SmackProcessLabel|IPEgressFilterPath": (
        "THE SANDBOX IS LOST: kvtierd runs the engine with all rights of its user, without {}"
    ),
    r"UMask": "{} is dropped: under kvtierd, the engine makes its files with the mask 0022",
    r"Exec\w+": "kvtierd does not run the commands of {}; see whether the engine needs them",
    r"RuntimeDirectory|(Load|Set|Import)Credential\w*": (
        "the files of {} vanish with the old unit; see whether the engine needs them"
    ),
    r"Description|Documentation|WantedBy|DefaultInstance|Type|Restart\w*|StartLimit\w+|Timeout\w+|Kill\w+|PIDFile"
    r"|RemainAfterExit|SuccessExitStatus|WatchdogSec|Standard(Output|Error)|Syslog\w+": (
        "dropped, since kvtierd starts, watches, logs and stops the engine: {}"
    ),
    r"After|Requires|Wants|BindsTo|RequiresMountsFor|(Condition|Assert)\w+": (
        "dropped: {}; if the engine must wait for a mount or a service, add that with systemctl edit kvtierd"
    ),
    r"LimitMEMLOCK|TasksMax": "dropped, since kvtierd lifts these limits: {}",
    r".*": "dropped, since kvtierd has no such setting: {}",
}
_FALSE_VALUES: Final = frozenset({"0", "no", "n", "false", "f", "off"})
_SANDBOX_SWITCH: Final = re.compile(
    r"(Protect|Private|Restrict)\w+|NoNewPrivileges|LockPersonality|MemoryDenyWriteExecute"
)


def directive_faults(unit: Unit) -> Iterator[str]:
    """Yields a message for each line that systemd misreads, and each directive that cannot be left out."""
    for directive in unit.assignments:
        if mistake := _describe_mistake(directive):
            yield f"{directive.where}: {mistake}"
    for directive in _effective_directives(unit):
        is_off = directive.value.lower() in _FALSE_VALUES
        for pattern, why in _FAULT_BY_PATTERN.items():
            if re.fullmatch(pattern, directive.key) and not is_off:
                yield f"{directive.where}: {directive.key} {why}"
    for directive in unit.all("DeviceAllow"):
        if re.match(r"/dev/davinci\d", directive.value):
            yield f"{directive.where}: DeviceAllow chooses cards; remove it, and set ASCEND_RT_VISIBLE_DEVICES"


def _describe_mistake(directive: Assignment) -> str:
    """Returns why systemd does not read the line as it was meant, such as a typo; "" if the line is fine."""
    key = directive.key
    if directive.section == "Container":
        return "podman makes a service of this file; import what systemctl cat prints for that service"
    if ends_with_backslash(directive.value):
        return (
            "a backslash of this directive is followed by a blank, so systemd ends it there; remove the blank"
        )
    if (key or directive.value).startswith("-"):
        return "systemd ignores this option, since the line above it does not end with a backslash"
    if not re.fullmatch(r"[A-Za-z][A-Za-z0-9]*|X-[\w-]+", key):
        return "systemd ignores this line, which is no directive; retype or remove it"
    if key in _IMPORTED_DIRECTIVES:
        return (
            ""
            if directive.section == "Service"
            else f"systemd ignores {key} outside [Service]; move or remove it"
        )
    for taken in _IMPORTED_DIRECTIVES:
        # The lengths keep ExecStartPre from being taken for a slip.
        if abs(len(key) - len(taken)) <= 1 and difflib.get_close_matches(
            key.lower(), [taken.lower()], cutoff=0.85
        ):
            return f"systemd ignores {key}; if you mean {taken}, correct it, or else remove it"
    return ""


def _effective_directives(unit: Unit) -> list[Assignment]:
    """Returns the last line of each directive, unless that line resets it with an empty value.

    An empty CapabilityBoundingSet is kept, since it is the strictest one.
    """
    last = {directive.key: directive for directive in unit.assignments}
    return [directive for key, directive in last.items() if directive.value or key == "CapabilityBoundingSet"]


def describe_dropped_directives(unit: Unit) -> list[str]:
    """Returns one remark for each kind of directive that is not taken over.

    Directives that were reset, and sandbox switches that are off, are not mentioned.
    """
    names: dict[str, list[str]] = {remark: [] for remark in _REMARK_BY_PATTERN.values()}
    for directive in _effective_directives(unit):
        is_off = _SANDBOX_SWITCH.fullmatch(directive.key) and directive.value.lower() in _FALSE_VALUES
        if directive.key not in _IMPORTED_DIRECTIVES and not is_off:
            remark = next(
                text for pattern, text in _REMARK_BY_PATTERN.items() if re.fullmatch(pattern, directive.key)
            )
            names[remark].append(directive.key)
    return [f"{unit.file}: {remark.format(', '.join(keys))}" for remark, keys in names.items() if keys]


def resource_settings(unit: Unit, remarks: list[str]) -> dict[str, Any]:
    """Returns the ``cpus``, ``nice`` and ``memory_max`` that the unit sets, as ``[[engine]]`` settings.

    A ``MemoryMax`` in percent only adds a remark. Raises ``ValueError``, with the line, for an invalid value.
    """
    settings: dict[str, Any] = {}
    wanted = _parse_cpu_directive(unit, "CPUAffinity")
    allowed = _parse_cpu_directive(unit, "AllowedCPUs")
    if cpus := (wanted & allowed) or allowed or wanted:
        settings["cpus"] = format_cpu_list(cpus)
    if nice := unit.last("Nice"):
        if not re.fullmatch(r"[-+]?1?[0-9]|-20", nice.value):
            raise ValueError(f"{nice.where}: Nice is not a number from -20 to 19")
        settings["nice"] = int(nice.value)
    if limit := unit.last("MemoryMax"):
        if size := re.fullmatch(r"([0-9]{1,18}(?:\.[0-9]+)?) ?([BKMGT]?)", limit.value):
            settings["memory_max"] = size_setting(int(float(size[1]) * 1024 ** "BKMGT".index(size[2] or "B")))
        elif re.fullmatch(r"[0-9.]+%", limit.value):
            remarks.append(f"{limit.where}: MemoryMax={limit.value} is dropped; write memory_max as a size")
        elif limit.value != "infinity":
            raise ValueError(f"{limit.where}: MemoryMax is not a size such as 256G")
    return settings


def _parse_cpu_directive(unit: Unit, key: str) -> set[int]:
    """Returns the CPUs in all lines of a directive. Raises ``ValueError`` for invalid or too many ranges."""
    cpus: set[int] = set()
    range_count = 0
    for directive in unit.all(key):
        ranges = set(re.findall(r"""[^ \t,"']+""", directive.value))
        range_count += len(ranges)
        if range_count > MAX_CPU_RANGES:
            raise ValueError(f"{directive.where}: {key} has more than {MAX_CPU_RANGES:,} ranges")
        try:
            cpus.update(parse_cpu_list(",".join(ranges)))
        except ValueError:
            raise ValueError(f"{directive.where}: {key} is not a list of CPUs such as 0-23 96-119") from None
    return cpus
