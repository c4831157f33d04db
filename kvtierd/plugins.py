"""Finding and loading engine plugins. A plugin that is broken, hangs or is old is reported, never fatal."""

import dataclasses
import difflib
import functools
import importlib.metadata
import pkgutil
import platform
import re
from collections.abc import Iterable
from typing import TYPE_CHECKING

import pluggy

from kvtierd import hookspecs
from kvtierd.base.extras import pip_command
from kvtierd.base.foreign import DeadlineCalls, describe_exception
from kvtierd.drivers import BoundedDriver, BoundedGateway
from kvtierd.errors import PluginError
from kvtierd.plan.engine import API_VERSION, OLDEST_API_VERSION, EngineDriver
from kvtierd.plan.gateway import GatewayDriver

if TYPE_CHECKING:
    from kvtierd.checks import Check

DRIVER_MEMBERS = (
    "name", "api_version", "default_port", "package", "versions", "launch", "metrics_url", "observe", "read_line",
    "generation", "generated", "tokens", "flush", "l3_switch",
)  # fmt: skip
GATEWAY_MEMBERS = ("name", "api_version", "launch", "render_workers", "read_workers", "observe")

DEFAULT_GATEWAY = "kvtierd.gateway.driver:RelayDriver"  # loaded by name, like a plugin's driver
LOAD_SECONDS = 20.0  # an import reads many files, perhaps over a network
# Process-wide, so that a hung plugin costs one thread however often it is loaded.
_CALLS = DeadlineCalls()


def _load_builtin_gateways() -> dict[str, GatewayDriver]:
    driver: GatewayDriver = pkgutil.resolve_name(DEFAULT_GATEWAY)()
    return {driver.name: driver}


@dataclasses.dataclass(frozen=True, slots=True)
class PluginInfo:
    """An installed plugin: its distribution, its drivers, and why it failed to load ("" if it loaded).

    ``warnings`` name drivers that use a deprecated plugin API.
    """

    name: str
    distribution: str
    version: str
    drivers: tuple[str, ...] = ()
    problem: str = ""
    warnings: tuple[str, ...] = ()


@dataclasses.dataclass(frozen=True, slots=True)
class PluginSet:
    """All drivers that can be used, and every plugin that was found.

    ``bounded`` has the same drivers for callers that cannot wait for ever, such as the planner. ``checks`` are what
    plugins add to ``kvtierctl doctor``. ``gateways`` are the gateway drivers; those of plugins have deadlines.
    """

    drivers: dict[str, EngineDriver]
    plugins: tuple[PluginInfo, ...]
    bounded: dict[str, BoundedDriver] = dataclasses.field(default_factory=dict)
    checks: tuple[Check, ...] = ()
    gateways: dict[str, GatewayDriver] = dataclasses.field(default_factory=_load_builtin_gateways)

    def driver(self, name: str) -> EngineDriver:
        """Returns the engine driver with this name.

        Raises:
            PluginError: there is none; says which exist and which is nearest.
        """
        if name in self.drivers:
            return self.drivers[name]
        near = difflib.get_close_matches(name, self.drivers, n=1)
        installed = ", ".join(sorted(self.drivers)) or "none"
        raise PluginError(
            f"no installed plugin brings an engine driver named {name!r} (installed drivers: {installed})",
            hint=f"did you mean {near[0]!r}?"
            if near
            else f"install the plugin that brings it, e.g. kvtierd-{name}",
            code="plugin.missing",
        )


def load_plugins(entry_points: Iterable[importlib.metadata.EntryPoint] | None = None) -> PluginSet:
    """Loads all plugins of the entry point group. Never raises for a plugin's fault.

    A plugin that fails, hangs or repeats another's driver name contributes nothing, and is listed with its ``problem``.
    """
    if entry_points is None:
        entry_points = importlib.metadata.entry_points(group=hookspecs.ENTRY_POINT_GROUP)
    drivers: dict[str, EngineDriver] = {}
    bounded: dict[str, BoundedDriver] = {}
    plugins: list[PluginInfo] = []
    checks: list[Check] = []
    gateways = _load_builtin_gateways()
    for entry in sorted(entry_points, key=lambda e: e.name):
        info = PluginInfo(
            entry.name,
            entry.dist.name if entry.dist else "",
            entry.dist.version if entry.dist else "",
        )
        try:
            plugin_drivers, plugin_checks, plugin_gateways = _CALLS.call(
                f"loading the plugin {entry.name!r}",
                functools.partial(_load_plugin, entry),
                seconds=LOAD_SECONDS,
            )
            duplicates = [name for name in plugin_drivers if name in drivers]
            duplicates += [name for name in plugin_gateways if name in gateways]
            if duplicates:
                raise PluginError(f"the driver {duplicates[0]!r} is already brought by another plugin")
        except Exception as error:  # noqa: BLE001 - foreign code: anything may come out of it
            plugins.append(
                dataclasses.replace(
                    info, problem=_describe_python_mismatch(entry) or describe_exception(error)
                )
            )
            continue
        checks += plugin_checks
        gateways.update(plugin_gateways)
        drivers.update({name: driver for name, (driver, _) in plugin_drivers.items()})
        bounded.update({name: guarded for name, (_, guarded) in plugin_drivers.items()})
        warnings = tuple(
            text for driver, _ in plugin_drivers.values() for text in deprecation_warnings(driver)
        )
        plugins.append(dataclasses.replace(info, drivers=tuple(plugin_drivers), warnings=warnings))
    return PluginSet(drivers, tuple(plugins), bounded, tuple(checks), gateways)


def _describe_python_mismatch(entry: importlib.metadata.EntryPoint) -> str:
    """Returns advice if the plugin, or a dependency installed beside it, was built for another Python; else ""."""
    from packaging.tags import parse_tag, sys_tags

    if entry.dist is None:
        return ""
    usable = {(tag.interpreter, tag.abi) for tag in sys_tags()}
    for dist in importlib.metadata.distributions(path=[str(entry.dist.locate_file(""))]):
        lines = re.findall(r"(?m)^Tag: (\w+-\w+-[\w.]+)", dist.read_text("WHEEL") or "")
        built = {(tag.interpreter, tag.abi) for line in lines for tag in parse_tag(line)}
        if built and not built & usable and _is_plugin_or_dependency(dist, entry.dist):
            command = pip_command("--force-reinstall", f"{dist.name}=={dist.version}")
            return (
                f"{dist.name} was built for {min(built)[0]}, and kvtierd runs in Python {platform.python_version()};"
                f" install it again, by this name or from its file: {command}"
            )
    return ""


def _is_plugin_or_dependency(
    dist: importlib.metadata.Distribution, plugin: importlib.metadata.Distribution
) -> bool:
    from packaging.utils import canonicalize_name

    names = [plugin.name, *(re.split(r"[^\w.-]", line)[0] for line in plugin.requires or ())]
    return canonicalize_name(dist.name) in map(canonicalize_name, names)


def _load_plugin(
    entry: importlib.metadata.EntryPoint,
) -> tuple[dict[str, tuple[EngineDriver, BoundedDriver]], list[Check], dict[str, GatewayDriver]]:
    """Loads one plugin. Returns its engine drivers (plain, and with deadlines), checks and gateway drivers.

    Raises ``PluginError`` if the plugin brings nothing, a check with a malformed id, or an invalid driver.

    Each plugin gets its own manager, so that its faults cannot affect the hooks of others.
    """
    manager = pluggy.PluginManager(hookspecs.PROJECT)
    manager.add_hookspecs(hookspecs)
    manager.register(entry.load(), name=entry.name)
    manager.check_pending()
    engine_drivers = [driver for drivers in manager.hook.kvtierd_engine_drivers() for driver in drivers]
    checks = [check for plugin_checks in manager.hook.kvtierd_doctor_checks() for check in plugin_checks]
    gateways = [driver for drivers in manager.hook.kvtierd_gateway_drivers() for driver in drivers]
    if not engine_drivers and not checks and not gateways:
        raise PluginError(
            "the plugin brings no engine driver (hook kvtierd_engine_drivers), no gateway driver"
            " (kvtierd_gateway_drivers) and no check (kvtierd_doctor_checks)"
        )
    for check in checks:
        if not re.fullmatch(r"[a-z0-9-]+\.[a-z0-9-]+", str(getattr(check, "id", ""))):
            raise PluginError(f"the check {getattr(check, 'id', check)!r} has no id of the form group.name")
    for driver in engine_drivers:
        _check_driver(driver, DRIVER_MEMBERS)
    for gateway in gateways:
        _check_driver(gateway, GATEWAY_MEMBERS)
    engines = {driver.name: (driver, BoundedDriver(driver, _CALLS)) for driver in engine_drivers}
    return engines, checks, {gateway.name: BoundedGateway(gateway, _CALLS) for gateway in gateways}


def _check_driver(driver: EngineDriver | GatewayDriver, members: tuple[str, ...]) -> None:
    """Raises ``PluginError`` if the driver lacks one of ``members`` or is written for an unsupported API."""
    missing = [name for name in members if not hasattr(driver, name)]
    if missing:
        raise PluginError(f"the driver {getattr(driver, 'name', driver)!r} lacks {', '.join(missing)}")
    version = driver.api_version
    if not OLDEST_API_VERSION <= version <= API_VERSION:
        supported = str(API_VERSION)
        if OLDEST_API_VERSION < API_VERSION:
            supported = f"{OLDEST_API_VERSION} to {API_VERSION}"
        raise PluginError(
            f"the driver {driver.name!r} is written for plugin API {version}, this kvtierd has {supported}"
        )


def deprecation_warnings(driver: EngineDriver) -> list[str]:
    """Returns one warning if the driver is written for a deprecated plugin API, else none."""
    if driver.api_version == API_VERSION:
        return []
    warning = (
        f"the driver {driver.name!r} is written for plugin API {driver.api_version};"
        f" kvtierd has {API_VERSION} now and a later one will refuse it"
    )
    return [warning]
