"""Runs each script in a process of its own, and shrinks one that fails."""

import dataclasses
import gc
import itertools
import multiprocessing
import multiprocessing.connection
import os
import shutil
import signal
import tempfile
import time
import traceback
from pathlib import Path

from tests.rollouts.judge.judge import Judge
from tests.rollouts.layout import Layout
from tests.rollouts.scenario import play
from tests.rollouts.scripts import Script
from tests.rollouts.world.world import INTERNAL_ERROR, World

# The daemons sync each file that they write, which is slow on a disk.
MEMORY_DIRECTORY = "/dev/shm"


@dataclasses.dataclass(frozen=True)
class Outcome:
    script: Script
    violations: dict[str, str]
    trace_lines: list[str]
    cpu_seconds: float


def run_scripts(scripts, processes=1):
    """Yields each outcome as its run ends. ``scripts`` is read only as far as there are free processes."""
    gc.freeze()
    scripts = iter(scripts)
    children = {}
    try:
        while True:
            for script in itertools.islice(scripts, processes - len(children)):
                child = _Child(script)
                children[child.receiver] = child
            if not children:
                return
            receiver = multiprocessing.connection.wait(children)[0]
            outcome = receiver.recv()
            children.pop(receiver).close()
            yield outcome
    finally:
        for child in children.values():
            child.close()


def run_script(script):
    (outcome,) = run_scripts([script])
    return outcome


class _Child:
    def __init__(self, script):
        parent = MEMORY_DIRECTORY if os.access(MEMORY_DIRECTORY, os.W_OK) else None
        self._directory = Path(tempfile.mkdtemp(prefix="rollouts-", dir=parent))
        context = multiprocessing.get_context("fork")
        self.receiver, sender = context.Pipe(duplex=False)
        self._process = context.Process(target=_run, args=(script, self._directory, sender))
        self._process.start()
        sender.close()

    def close(self):
        self._process.kill()
        self._process.join()
        shutil.rmtree(self._directory)


def _run(script, directory, sender):
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    gc.set_threshold(200_000)
    world = World(script.layout, script.seed, directory)
    world.judge = Judge(world)
    try:
        world.run(play(world, script))
    except Exception:
        world.violate(INTERNAL_ERROR, traceback.format_exc(-5))
    sender.send(Outcome(script, world.violations, world.trace_lines, time.process_time()))
    os._exit(0)  # without finalizing the daemons' coroutines


def shrink(outcome):
    """Leaves out each step and feature without which the first violation still happens."""
    violation = next(iter(outcome.violations))
    for feature in sorted(outcome.script.layout.features - {"revisions"}):
        layout = outcome.script.layout
        smaller = Layout(layout.engines_by_host, layout.features - {feature})
        outcome = _if_it_fails(dataclasses.replace(outcome.script, layout=smaller), violation) or outcome
    for index in reversed(range(len(outcome.script.steps))):
        steps = outcome.script.steps
        shorter = dataclasses.replace(outcome.script, steps=steps[:index] + steps[index + 1 :])
        outcome = _if_it_fails(shorter, violation) or outcome
    return outcome


def _if_it_fails(script, violation):
    outcome = run_script(script)
    return outcome if violation in outcome.violations else None
