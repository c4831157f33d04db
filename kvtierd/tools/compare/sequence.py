"""Restarts and measures the engine in each mode, purging the pool for the last. Then restores the settings."""

import contextlib
import dataclasses
import json
import secrets
import time
from collections.abc import Mapping
from pathlib import Path
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from kvtierd.base.files import write_atomic
from kvtierd.base.signals import ignore_stop_signals
from kvtierd.base.wording import state_sentence
from kvtierd.control.client import ControlClient
from kvtierd.engines.verify.engine_under_test import miss_memory_seconds
from kvtierd.errors import KvtierError, WorkloadError
from kvtierd.plugins import load_plugins
from kvtierd.settings import load_settings
from kvtierd.settings.sources import DROP_IN_DIRECTORY
from kvtierd.tools.load.results import RESULT_FILE
from kvtierd.tools.load.runner import Say
from kvtierd.tools.load.start import RunRequest, run_load
from kvtierd.tools.load.target import count_providing_ranks, engine_target, fetch_engine_unit

PASSES: Final = ("cold", "warm")
POLL_SECONDS: Final = 0.2

DROP_IN: Final = "zz-kvtierctl-bench.toml"
Args = Mapping[str, Any]


@dataclasses.dataclass(frozen=True, slots=True)
class Comparison:
    """The parameters of a comparison.

    ``request.output`` gets a directory for each pass of each mode. ``settings`` is the file that the daemon reads.
    """

    engine: str
    settings: Path
    request: RunRequest
    ready_seconds: float = 600.0
    follows_starts: bool = False


@dataclasses.dataclass(slots=True)
class ComparisonResult:
    """The run directories by mode, in order, and why the comparison ended early ("" if it finished)."""

    runs: dict[str, list[Path]] = dataclasses.field(default_factory=dict)
    ended: str = ""

    @property
    def last_passes(self) -> list[Path]:
        """The run directory to compare for each mode: the warm pass, or the cold pass if no warm pass ran."""
        return [directories[-1] for directories in self.runs.values() if directories]


def compare(
    comparison: Comparison, client: ControlClient, *, api_key: str | None = None, say: Say = lambda _: None
) -> ComparisonResult:
    """Benchmarks the engine in each cache mode, which restarts the engine and purges the pool.

    The settings are restored on return and on any error.

    Raises:
        KvtierError: a mode could not be set or measured; or no pool, a leftover drop-in, or results in the output.
    """
    unit = fetch_engine_unit(client, comparison.engine)
    modes = modes_for(unit.get("plugin") or "")
    written = _configured_args(comparison, unit)
    settings = load_settings(comparison.settings)
    if not settings.has_pool:
        raise WorkloadError(
            f"there is no pool to compare with: {comparison.settings} has no [pool]",
            hint="add [pool] and run kvtierctl apply; kvtierctl bench run measures the engine as it is",
            code="compare.no-pool",
        )
    drop_in_path = comparison.settings.parent / DROP_IN_DIRECTORY / DROP_IN
    if drop_in_path.exists():
        raise WorkloadError(
            f"{drop_in_path} is left over from a comparison that was killed",
            hint="remove it and run kvtierctl apply; then again",
            code="compare.left-over",
        )
    taken = [
        m.name for m in modes for p in PASSES if (_pass_directory(comparison, m, p) / RESULT_FILE).exists()
    ]
    if taken:
        raise WorkloadError(
            f"{comparison.request.output} already holds a comparison",
            hint="name another directory",
            code="load.output-taken",
        )
    # Without L3 the engine gives the pool no memory. Reserving its ranks keeps the pool's plan as it is: the hugepages
    # stay reserved, the MetaService keeps running, and other engines keep their shares.
    reserved_ranks = settings.pool.reserved_ranks + count_providing_ranks(client, unit["id"])
    outcome = ComparisonResult()
    changed = False  # the engine runs, or is about to, with other settings than the operator's
    try:
        for mode in modes:
            if not mode.args:
                # Before the restart: a purge refuses the saves of the engine's proof, and the engine then avoids L3.
                say(f"{mode.label}: emptying the pool")
                client.purge()
            changed = True  # before the call, which may fail after it has changed the engine
            say(f"{mode.label}: restarting the engine")
            if mode.args:
                text = render_drop_in(_engine_name(unit["id"]), mode.args, written, reserved_ranks)
                write_atomic(drop_in_path, text.encode())
            else:
                drop_in_path.unlink(missing_ok=True)
            _restart_in_mode(comparison, client, unit["id"], mode)
            if not mode.args:  # the operator's own settings, and the only mode that may use the pool
                changed = False
                say(f"{mode.label}: waiting for the proof of hits")
                _wait_until_pool_is_usable(client, unit["id"], comparison.ready_seconds)
            finished = _measure_mode(comparison, client, mode, outcome, api_key, say)
            if not finished:
                break
    finally:
        with ignore_stop_signals():
            say("restoring the settings")
            _restore_settings(comparison, client, unit["id"], drop_in_path, changed=changed)
            say("")
    return outcome


def _measure_mode(
    comparison: Comparison,
    client: ControlClient,
    mode: CacheMode,
    outcome: ComparisonResult,
    api_key: str | None,
    say: Say,
) -> bool:
    """Runs a mode's cold and warm pass with one salt, and adds the run directories to ``outcome``.

    Between the passes, waits for an engine with a pool to forget its misses. Returns whether both passes finished, and
    sets ``outcome.ended`` if not. Raises the error of a failed pass.
    """
    target = engine_target(client, comparison.engine)
    salt = secrets.token_hex(4)
    outcome.runs[mode.label] = []
    unit = fetch_engine_unit(client, comparison.engine)
    driver = load_plugins().drivers.get(unit["plugin"]) if unit["uses_pool"] else None
    for pass_name in PASSES:
        follows_cold_pass = pass_name != PASSES[0]
        seconds = miss_memory_seconds(driver, unit["argv"]) if follows_cold_pass and driver else 0.0
        if seconds:
            say(f"{mode.label}: waiting {seconds:g} s for the engine to forget the cold pass's misses")
            time.sleep(seconds)
        request = dataclasses.replace(
            comparison.request,
            output=_pass_directory(comparison, mode, pass_name),
            salt=salt,
            label=mode.label if pass_name == PASSES[-1] else f"{mode.label}, {pass_name}",
        )

        def report_progress(text: str, pass_name: str = pass_name) -> None:
            say(f"{mode.label}, {pass_name}: {text}" if text else "")

        result, problem = run_load(request, target, api_key=api_key, say=report_progress)
        outcome.runs[mode.label].append(request.output)
        if problem is not None:
            raise problem
        if result["ended"] != "finished":
            outcome.ended = result["ended"]
            return False
    return True


def _pass_directory(comparison: Comparison, mode: CacheMode, pass_name: str) -> Path:
    return comparison.request.output / f"{mode.name}-{pass_name}"


def _configured_args(comparison: Comparison, unit: dict[str, Any]) -> Args:
    """Returns the engine's args from the settings file. Raises ``WorkloadError`` unless it has a table there."""
    for engine in load_settings(comparison.settings).engine:
        if engine.name != _engine_name(unit["id"]):
            continue
        if engine.origin is not None:
            raise WorkloadError(
                f"engine {engine.name} is a replica of [[engine]] {engine.table_name}",
                why="a comparison changes the args of one engine, and replicas share theirs",
                hint=f"move its devices {list(engine.devices)} to an [[engine]] of their own, and compare that",
                code="compare.replica",
            )
        return engine.args
    raise WorkloadError(
        f"{comparison.settings} has no engine named {comparison.engine!r}",
        hint="name the file that the daemon reads: kvtierctl --settings FILE bench compare",
        code="compare.settings",
    )


def _engine_name(unit_id: str) -> str:
    return unit_id.removeprefix("kvtier-engine-")


def _restart_in_mode(comparison: Comparison, client: ControlClient, unit_id: str, mode: CacheMode) -> None:
    """Restarts the engine with the settings that have been written for the mode.

    Raises ``WorkloadError`` if the engine still uses the pool in a mode that must not.
    """
    _reload_and_restart(comparison, client, unit_id)
    planned = fetch_engine_unit(client, comparison.engine)
    if mode.args and planned["uses_pool"]:
        raise WorkloadError(
            f"the engine still uses the pool in the mode {mode.label!r}",
            hint="does the daemon read these settings? kvtierctl status and kvtierctl apply say what they see",
            code="compare.settings",
        )


def _reload_and_restart(comparison: Comparison, client: ControlClient, unit_id: str) -> None:
    """Reloads the settings, and restarts the engine even without a change.

    Raises ``WorkloadError`` unless the engine is then ready and not stale.
    """
    # A restart by the reload would drain engines one by one and not report when it is done.
    client.reload(restart_changed=False)
    client.control_unit(
        unit_id, "ACTION_RESTART", comparison.ready_seconds, follows_starts=comparison.follows_starts
    )
    unit = next((u for u in client.status().units if u.id == unit_id), None)
    if unit is None or unit.state != "ready" or unit.stale:
        what = "it is gone" if unit is None else state_sentence("it", unit.state, unit.reason)
        raise WorkloadError(
            f"the engine is not ready after its restart: {what}",
            why="" if unit is None else "\n".join(unit.last_lines[-5:]),
            hint="kvtierctl status and kvtierctl logs say more; --ready gives it longer",
            code="compare.engine",
        )


def _wait_until_pool_is_usable(client: ControlClient, unit_id: str, seconds: float) -> None:
    """Waits out a pause of the pool's saves, and the proof of hits, whose requests would count in the hit rates.

    Returns without an error after ``seconds``.
    """
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        status = client.status()
        is_proof_pending = any(
            unit.id == unit_id and unit.hit_proof.verdict in {"waiting", "running"} for unit in status.units
        )
        if not is_proof_pending and not status.saves_paused:
            return
        time.sleep(POLL_SECONDS)


def _restore_settings(
    comparison: Comparison, client: ControlClient, unit_id: str, drop_in_path: Path, *, changed: bool
) -> None:
    """Removes the drop-in and, if ``changed``, restarts the engine with the operator's settings.

    An empty drop-in directory is removed too. Raises ``WorkloadError`` if the restart fails.
    """
    drop_in_path.unlink(missing_ok=True)
    with contextlib.suppress(OSError):
        drop_in_path.parent.rmdir()  # only when it is empty
    if not changed:
        return
    try:
        _reload_and_restart(comparison, client, unit_id)
    except KvtierError as error:
        raise WorkloadError(
            "the settings were restored, but the engine could not be restarted with them",
            why=error.message,
            hint="kvtierctl apply, then kvtierctl status",
            code="compare.not-restored",
        ) from error


# -- Defines the engine ``args`` of each cache mode and renders them as a settings drop-in.


class CacheMode(NamedTuple):
    """A cache mode: its display label, its name in paths, and the overrides of the engine's args."""

    label: str
    name: str
    args: Args


# Driver family -> (args that disable all caches, args that leave only the prefix cache).
_CACHE_ARGS: Final[Mapping[str, tuple[Args, Args]]] = MappingProxyType(
    {
        "refengine": ({"l3": "off", "prefix-cache": "off"}, {"l3": "off"}),
        "vllm": ({"l3": "off", "enable-prefix-caching": False}, {"l3": "off", "enable-prefix-caching": True}),
        "sglang": ({"l3": "off", "l2": "off", "disable-radix-cache": True}, {"l3": "off", "l2": "off"}),
    }
)


def modes_for(plugin: str) -> tuple[CacheMode, CacheMode, CacheMode]:
    """Returns a driver's three cache modes in running order. The last is the engine as configured.

    Raises:
        WorkloadError: the args that disable this driver's caches are unknown.
    """
    family, _, _ = plugin.partition("-")
    switches = _CACHE_ARGS.get(family)
    if switches is None:
        raise WorkloadError(
            f"kvtierctl does not know how to disable the caches of a {plugin!r} engine",
            hint="put it into each mode by hand, kvtierctl bench run in each, then kvtierctl bench report DIR DIR DIR",
            code="compare.driver",
        )
    no_cache_args, prefix_cache_args = switches
    return (
        CacheMode("no cache", "no-cache", no_cache_args),
        CacheMode("prefix cache", "prefix-cache", prefix_cache_args),
        CacheMode("prefix cache + pool", "prefix-cache-and-pool", {}),
    )


def render_drop_in(engine: str, args: Args, configured_args: Args, reserved_ranks: int = 0) -> str:
    """Returns the TOML drop-in that overrides an engine's args, each spelled as in the settings.

    The drop-in turns ``l3_switch`` off, which the planner refuses for an engine without L3.

    Args:
        engine: the engine's name in the settings.
        args: the overrides.
        configured_args: the engine's args in the settings; only the spelling of their names is used.
        reserved_ranks: for ``[pool]``; 0 leaves that table alone.
    """
    spelled = {name.replace("_", "-"): name for name in configured_args}
    lines = [f"{json.dumps(spelled.get(name, name))} = {json.dumps(value)}" for name, value in args.items()]
    if reserved_ranks:
        lines += ["[pool]", f"reserved_ranks = {reserved_ranks}"]
    return (
        "# Written by kvtierctl bench compare for as long as it runs. If it is still here afterwards, remove it and run\n"
        f"# kvtierctl apply.\n[[engine]]\nname = {json.dumps(engine)}\nl3_switch = false\n[engine.args]\n"
        + "\n".join(lines)
        + "\n"
    )
