"""Runs one schedule on real nodes."""

import collections
import dataclasses
import shutil
import time
import traceback
from pathlib import Path

from tests.faults.faults import Faults
from tests.faults.invariants import Invariants, Violation
from tests.faults.lab import Journal, Lab, can_have_ssd
from tests.faults.schedule import Episode, Schedule, Step, episode_text
from tests.faults.windows import WATCHERS, set_allocation_delay
from tests.support import failure_logs

AIM_SECONDS = 20.0  # a planned restart may wait 10 s for an open copy before its replay begins
AIM_POLL_SECONDS = 0.015
ADVICE_TRIES = (
    8  # advice may follow a minute after the fault, and a daemon that is just starting refuses a restart
)


@dataclasses.dataclass
class Outcome:
    """The result of one schedule.

    Attributes:
        landed: For each kind of recovery, the faults that struck while it was seen to be under way.
        missed: The aimed faults whose recovery was not seen, or whose command failed.
        failure: The violation, or an error of the search itself.
    """

    name: str
    schedule: Schedule
    episodes: int = 0
    hits: int = 0
    landed: collections.Counter[str] = dataclasses.field(default_factory=collections.Counter)
    missed: int = 0
    seconds: float = 0.0
    failure: Exception | None = None
    logs: Path | None = None


def run(name: str, schedule: Schedule, *settings: dict, verbose: bool = False) -> Outcome:
    """Runs the episodes until one fails, and then keeps the logs. ``settings`` are merged into those of each node."""
    if schedule.setup.ssds and not can_have_ssd():
        print(f"{name} runs without its SSD, which needs root and loop devices")
        schedule = Schedule(dataclasses.replace(schedule.setup, ssds=0), schedule.episodes)
    outcome = Outcome(name, schedule)
    started_at = time.monotonic()
    with Lab(schedule.setup, Journal(verbose=verbose), *settings) as lab:
        try:
            _run_episodes(lab, outcome)
        except Exception as error:
            outcome.failure = error
            lab.journal.note(str(error) if isinstance(error, Violation) else traceback.format_exc())
            outcome.logs = _keep_logs(lab, outcome)
        outcome.hits = sum(report["hits"] for slot in lab.slots for report in slot.reports())
    outcome.seconds = time.monotonic() - started_at
    return outcome


def _run_episodes(lab: Lab, outcome: Outcome) -> None:
    invariants = Invariants(lab)
    lab.start()
    invariants.wait_recovered()
    for episode in outcome.schedule.episodes:
        invariants.fill()
        outcome.episodes += 1
        lab.journal.note(f"episode {outcome.episodes}, master {lab.master.name}: {episode_text(episode)}")
        _strike_all(lab, invariants, episode, outcome)
        invariants.wait_recovered()
        set_allocation_delay(lab, 0)
        lab.journal.note("recovered")
        invariants.read_back(lab.slots)  # before the next fill evicts the evidence
    steps = [step for episode in outcome.schedule.episodes for step in episode]
    invariants.check_with_new_client(had_dead_link=any(step.action == "unplug" for step in steps))


def _strike_all(lab: Lab, invariants: Invariants, episode: Episode, outcome: Outcome) -> None:
    """Returns when all faults have ended, and their repairs."""
    faults = Faults(lab)
    struck = [step for step in episode if _strike(lab, faults, step)]
    _wait_until_ended(invariants, faults)
    landed = [step.window for step in struck if step.window and step not in faults.failed]
    outcome.landed.update(landed)
    outcome.missed += sum(bool(step.window) for step in episode) - len(landed)
    _follow_advice(lab, invariants, faults)


def _follow_advice(lab: Lab, invariants: Invariants, faults: Faults) -> None:
    """Makes the advised restarts after a dead link, as an operator would once ``status`` has a lasting problem."""
    for _ in range(ADVICE_TRIES):
        if not faults.has_unplugged or not invariants.wait_recovered_or_reported():
            return
        for step in faults.advised_restarts():
            lab.journal.note("a problem lasts after a dead link, so the search follows the advice")
            _strike(lab, faults, step)
        _wait_until_ended(invariants, faults)


def _wait_until_ended(invariants: Invariants, faults: Faults) -> None:
    invariants.wait(lambda: ", ".join(f"{step} has not ended" for step in faults.unfinished()))


def _strike(lab: Lab, faults: Faults, step: Step) -> bool:
    """Strikes as soon as the victim runs and the window is open. Returns whether that time came."""
    is_open = WATCHERS[step.window](lab) if step.window else None
    deadline = time.monotonic() + AIM_SECONDS
    while time.monotonic() < deadline:
        strike = faults.aim(step)  # first, so that no time passes between the probe and the fault
        if strike and (is_open is None or is_open()):
            strike()
            lab.journal.note(str(step))
            return True
        time.sleep(AIM_POLL_SECONDS)
    lab.journal.note(f"left out, since its time did not come: {step}")
    return False


def _keep_logs(lab: Lab, outcome: Outcome) -> Path:
    directory = failure_logs.DIRECTORY / f"faults-{outcome.name.replace(' ', '-')}"
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir(parents=True)
    (directory / "schedule.txt").write_text(f"{outcome.schedule}\n")
    lab.keep_logs(directory)
    return directory
