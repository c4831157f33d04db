"""The registry of checks: the built-in groups, followed by those of plugins."""

import importlib
from collections.abc import Iterable, Sequence

from kvtierd.checks import Check
from kvtierd.errors import UsageError
from kvtierd.plugins import PluginSet

# A group of several modules is a chain: each imports the one before it, the last one is named here.
BUILT_IN_MODULES = (
    "settings",
    "daemon",
    "platform",
    "hugepages",
    "ascend_cards",
    "network_cards",
    "memcache",
    "engine_sglang",
    "docker",
    "gateway",
    "cluster",
    "systemd",
    "security",
    "disk",
    "known",
)
# These have the checks that block a start; the daemon loads no others.
BLOCKING_MODULES = ("ascend", "memcache", "engine_processes")


def built_in_checks(modules: Sequence[str] = BUILT_IN_MODULES) -> tuple[Check, ...]:
    """Imports the named modules and returns the checks of their groups, in display order.

    A group also has the checks that its other modules have added, if those are imported.
    """
    groups = (importlib.import_module(f"kvtierd.doctor.groups.{name}").GROUP for name in modules)
    return tuple(check for group in groups for check in group.checks)


def all_checks(plugins: PluginSet) -> tuple[Check, ...]:
    """Returns the built-in checks, then the plugins' checks, without any that reuses a built-in id."""
    ours = built_in_checks()
    ids = {check.id for check in ours}
    return (*ours, *(check for check in plugins.checks if check.id not in ids))


def blocking_checks(plugins: PluginSet) -> tuple[Check, ...]:
    """Returns the built-in and plugin checks that can block a unit's start."""
    checks = (
        all_checks(plugins)
        if any(check.blocks for check in plugins.checks)
        else built_in_checks(BLOCKING_MODULES)
    )
    return tuple(check for check in checks if check.blocks)


def select_checks(checks: Sequence[Check], only: Iterable[str]) -> tuple[Check, ...]:
    """Returns the checks that ``only`` selects by group or id; all checks if ``only`` is empty.

    Raises:
        UsageError: A name that is neither.
    """
    names = tuple(only)
    valid_names = {check.group for check in checks} | {check.id for check in checks}
    for name in names:
        if name not in valid_names:
            groups = ", ".join(dict.fromkeys(check.group for check in checks))
            raise UsageError(f"there is no check or group {name!r}", hint=f"groups: {groups}")
    return tuple(check for check in checks if not names or check.id in names or check.group in names)
