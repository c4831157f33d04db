"""Wraps a plugin's driver so that every call has a deadline, and loads recorded engine profiles."""

import functools
import json
import re
from collections.abc import Callable, Mapping, Sequence
from importlib import resources
from typing import Any

from packaging.version import InvalidVersion, Version

from kvtierd.base.foreign import DeadlineCalls, describe_exception
from kvtierd.command_lines.imported import EngineCommand, ImportedEngine
from kvtierd.errors import PluginError
from kvtierd.plan.engine import (
    EngineContext,
    EngineDriver,
    EngineLaunch,
    EngineObservation,
    EngineProfile,
    ProfileSource,
    TierTokens,
)
from kvtierd.plan.gateway import (
    GatewayContext,
    GatewayDriver,
    GatewayLaunch,
    GatewayObservation,
    Worker,
    WorkerState,
)
from kvtierd.plan.model import HttpCall, Tier

CALL_SECONDS = 5.0  # drivers' methods are pure; this is for one that hangs, also on a very busy host
GATEWAY_CALL_SECONDS = 1.0  # short, because the daemon's event loop waits for some of the calls


@functools.cache
def recorded_profile(files: str, package: str, version: str | None) -> EngineProfile:
    """Loads the nearest version's profile from a plugin's ``PACKAGE-VERSION.json`` files; empty without any.

    For an unknown version it is the newest.

    Args:
        files: The Python package that has them, such as ``kvtierd_vllm.profiles``.
        package: The engine's distribution.
        version: The one that is installed.
    """
    files_by_version = {
        Version(match[1]): file
        for file in resources.files(files).iterdir()
        if (match := re.fullmatch(rf"{re.escape(package)}-(\d.*)\.json", file.name))
    }
    if not files_by_version:
        return EngineProfile()
    try:
        wanted = Version(version or "9999")
    except InvalidVersion:
        wanted = max(files_by_version)
    # Options change between minor versions: 0.23.0 is nearer to 0.23.0.post1 than to any earlier one.
    same_minor = [
        recorded
        for recorded in files_by_version
        if (recorded.major, recorded.minor) == (wanted.major, wanted.minor)
    ]
    candidates = same_minor or list(files_by_version)
    nearest = max((recorded for recorded in candidates if recorded <= wanted), default=min(candidates))
    content = json.loads(files_by_version[nearest].read_text(encoding="utf-8"))
    recorded = [str(release) for release in sorted(files_by_version)]
    return EngineProfile.from_stored(
        content | {"package": package, "version": str(nearest), "recorded": True, "known": recorded}
    )


class BoundedDriver:
    """An ``EngineDriver`` that runs each call of the wrapped driver in a thread, with a deadline.

    Raises:
        PluginError: ``plugin.hangs``, from any method; else what the driver raises.
    """

    def __init__(self, driver: EngineDriver, calls: DeadlineCalls, *, seconds: float = CALL_SECONDS) -> None:
        self._driver = driver
        self._calls = calls
        self._seconds = seconds
        self.name = driver.name
        self.api_version = driver.api_version
        self.default_port = driver.default_port
        self.package = driver.package
        self.versions = driver.versions
        self.pool_options = getattr(driver, "pool_options", ())
        self.multi_host_options = getattr(driver, "multi_host_options", ())
        # As it is: ``pool_options.drop_options`` gives this call its deadline.
        self.value_without_pool = getattr(driver, "value_without_pool", None)

    def _call_with_deadline(self, method: str, *arguments: Any, **named: Any) -> Any:
        function: Callable[..., Any] = getattr(self._driver, method)
        return self._calls.call(
            f"{self.name}'s {method}()", lambda: function(*arguments, **named), seconds=self._seconds
        )

    def profile(self, version: str | None) -> ProfileSource:
        """Calls the driver's optional ``profile``; the result is empty without one.

        Any fault of the driver is raised as a ``PluginError``.
        """
        if not hasattr(self._driver, "profile"):
            return ProfileSource()
        try:
            source = self._call_with_deadline("profile", version)
        except PluginError:
            raise
        except Exception as error:
            raise PluginError(f"{self.name}'s profile() raised {describe_exception(error)}") from error
        if not isinstance(source, ProfileSource):
            raise PluginError(f"{self.name}'s profile() returned {type(source).__name__}, not ProfileSource")
        return source

    def import_command(self, command: EngineCommand) -> ImportedEngine | None:
        """Calls the driver's optional ``import_command``; returns ``None`` without one."""
        if getattr(self._driver, "import_command", None) is None:
            return None
        return self._call_with_deadline("import_command", command)  # type: ignore[no-any-return]

    def served_names(self, model: str, args: Mapping[str, Any]) -> tuple[str, ...]:
        """Calls the driver's optional ``served_names``; returns no names without one."""
        if not hasattr(self._driver, "served_names"):
            return ()
        return tuple(self._call_with_deadline("served_names", model, args))

    def launch(self, context: EngineContext) -> EngineLaunch:
        return self._call_with_deadline("launch", context)  # type: ignore[no-any-return]

    def metrics_url(self, context: EngineContext) -> str | None:
        return self._call_with_deadline("metrics_url", context)  # type: ignore[no-any-return]

    def observe(self, metrics_text: str) -> EngineObservation:
        return self._call_with_deadline("observe", metrics_text)  # type: ignore[no-any-return]

    def read_line(self, line: str) -> EngineObservation | None:
        return self._call_with_deadline("read_line", line)  # type: ignore[no-any-return]

    def generation(self, context: EngineContext) -> HttpCall:
        return self._call_with_deadline("generation", context)  # type: ignore[no-any-return]

    def generated(self, body: bytes) -> str:
        return self._call_with_deadline("generated", body)  # type: ignore[no-any-return]

    def tokens(self, body: bytes) -> TierTokens:
        return self._call_with_deadline("tokens", body)  # type: ignore[no-any-return]

    def flush(self, context: EngineContext, tiers: frozenset[Tier]) -> tuple[HttpCall, ...]:
        return self._call_with_deadline("flush", context, tiers)  # type: ignore[no-any-return]

    def l3_switch(self, context: EngineContext, *, on: bool) -> tuple[HttpCall, ...]:
        return self._call_with_deadline("l3_switch", context, on=on)  # type: ignore[no-any-return]


class BoundedGateway:
    """A ``GatewayDriver`` whose methods raise PluginError (``plugin.hangs``) instead of hanging."""

    def __init__(self, driver: GatewayDriver, calls: DeadlineCalls) -> None:
        self._driver = driver
        self._calls = calls
        self.name = driver.name
        self.api_version = driver.api_version

    def _call_with_deadline[T](self, method: str, function: Callable[[], T]) -> T:
        return self._calls.call(
            f"the gateway driver {self.name}'s {method}()", function, seconds=GATEWAY_CALL_SECONDS
        )

    def launch(self, context: GatewayContext) -> GatewayLaunch:
        return self._call_with_deadline("launch", lambda: self._driver.launch(context))

    def render_workers(self, workers: Sequence[Worker]) -> str:
        return self._call_with_deadline("render_workers", lambda: self._driver.render_workers(workers))

    def read_workers(self, body: bytes) -> dict[str, WorkerState]:
        return self._call_with_deadline("read_workers", lambda: self._driver.read_workers(body))

    def observe(self, metrics_text: str) -> GatewayObservation:
        return self._call_with_deadline("observe", lambda: self._driver.observe(metrics_text))
