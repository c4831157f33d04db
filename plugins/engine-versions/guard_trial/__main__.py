"""Takes engines through the events: ``python -m guard_trial ENGINES.json RESULTS.jsonl``.

ENGINES.json is a list of ``EngineSpec``. Each gets a line in RESULTS.jsonl: the flaws of every event.
Engines are forked, since importing vLLM takes longer than their events.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import multiprocessing
import os
import signal
import sys
import traceback
import uuid
from multiprocessing.connection import Connection
from pathlib import Path

from . import on_cpu

on_cpu.prepare()

from . import faults  # noqa: E402
from .engine import HangError, SteppedEngine  # noqa: E402
from .events import EVENTS, FAILING_LOADS, Event  # noqa: E402

EVENT_SECONDS = 400  # with a start; only a step that never returns takes so long
Flaws = dict[str, int]


@dataclasses.dataclass(frozen=True)
class EngineSpec:
    """An engine to try. ``work_dir`` gets its log, and has the guard in ``patches`` if it is guarded."""

    work_dir: str
    model: str
    arguments: list[str]
    pool_arguments: list[str]
    is_guarded: bool

    @property
    def report_path(self) -> Path:
        return Path(self.work_dir, "pool-guard.json")


def start_engine(spec: EngineSpec, directory: Path) -> SteppedEngine:
    """Starts it as kvtierd does: a guarded engine gets the pool only from the guard."""
    os.environ["VLLM_RPC_BASE_PATH"] = str(directory)
    model = directory / directory.name  # the keys have this name, so no other engine's blocks are found
    model.symlink_to(spec.model)
    if not spec.is_guarded:
        return SteppedEngine([str(model), *spec.arguments, *spec.pool_arguments])
    spec.report_path.unlink(missing_ok=True)
    identity = {"provisional": model.name, "identity": f"whole-{model.name}"}
    Path(spec.work_dir, "identity.json").write_text(json.dumps(identity))
    sys.path.insert(0, str(Path(spec.work_dir, "patches")))
    os.environ["KVTIERD_POOL_ARGS"] = json.dumps(spec.pool_arguments)
    return SteppedEngine([str(model), *spec.arguments])


def take_report_flaws(spec: EngineSpec, event_name: str, failed_loads_before: int) -> tuple[list[str], int]:
    """Returns what is amiss in the guard's report after an event, and its count of failed loads."""
    if not spec.report_path.exists():
        return ["no report"], 0
    report = json.loads(spec.report_path.read_text())
    flaws = [f"pool lost: {cause}" for cause in report["pool_lost"].values()]
    if not report["in_effect"]:
        flaws.append("not in effect")
    has_counted = report["failed_loads"] > failed_loads_before
    if has_counted != (event_name in FAILING_LOADS):
        flaws.append("false alarm" if has_counted else "not counted")
    return flaws, report["failed_loads"]


def run_events(spec: EngineSpec, names: list[str], results: Connection) -> None:
    """Sends each event's flaws, and whether the engine can go on. Runs in a process of its own."""
    os.setsid()
    with Path(spec.work_dir, "engine.log").open("a") as log:
        os.dup2(log.fileno(), sys.stdout.fileno())
        os.dup2(log.fileno(), sys.stderr.fileno())
    directory = Path(spec.work_dir, uuid.uuid4().hex[:8])
    directory.mkdir()
    switches = faults.Faults(directory)
    faults.install(switches)
    engine = start_engine(spec, directory)
    results.send("started")
    failed_loads = 0
    for name in names:
        print(f"== {name}", flush=True)
        event = Event(engine, switches, seed=name)
        can_go_on = False
        try:
            EVENTS[name](event)
            can_go_on = True
        except Exception as error:  # noqa: BLE001 - whatever a step raises ends a real engine
            traceback.print_exc()
            event.flaws[str(error) if isinstance(error, HangError) else "ends"] += 1
        if spec.is_guarded:
            report_flaws, failed_loads = take_report_flaws(spec, name, failed_loads)
            event.flaws.update(report_flaws)
        results.send((dict(event.flaws), can_go_on))
        if not can_go_on:
            return


def receive(results: Connection) -> object:
    """Returns the engine's next message, or the flaw that explains why there is none."""
    try:
        return results.recv() if results.poll(EVENT_SECONDS) else ({"hangs": 1}, False)
    except EOFError:
        return {"ends": 1}, False


def try_one_start(spec: EngineSpec, names: list[str]) -> dict[str, Flaws]:
    """Returns the flaws of the events up to the first that the engine does not get over."""
    results, childs_end = multiprocessing.Pipe(duplex=False)
    process = multiprocessing.get_context("fork").Process(target=run_events, args=(spec, names, childs_end))
    process.start()
    childs_end.close()
    try:
        if receive(results) != "started":
            return {name: {"no start": 1} for name in names}
        found = {}
        for name in names:
            found[name], can_go_on = receive(results)
            if not can_go_on:
                break
        return found
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.join()


def main() -> None:
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the running engine is ended too
    specs_file, results_file = map(Path, sys.argv[1:])
    for fields in json.loads(specs_file.read_text()):
        spec = EngineSpec(**fields)
        found: dict[str, Flaws] = {}
        while remaining := [name for name in EVENTS if name not in found]:
            found |= try_one_start(spec, remaining)
        with results_file.open("a") as results:
            print(json.dumps(found), file=results)


main()
