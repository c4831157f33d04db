"""Invariant 10: replicas that get the same working values all come to run them, whatever has failed before.

It knows none of the product's rules. The operator types a plain ``apply`` on each host, and beyond that only what
``status`` says.
"""

import random
import re

from tests.rollouts.judge.progress import members_of, slots_of
from tests.rollouts.world.runs import is_bad

NEW_VALUE = "last"
PAUSES_SECONDS = (0, 0, 3, 15)
FORGOTTEN_APPLY_CHANCE = 0.25
_COMMAND = re.compile(
    r"kvtierctl (?P<verb>apply|start|restart)(?P<flag> --ignore-halt| --all)?"
    r"(?P<units>(?: (?:engine|pool|meta)-[\w-]+)*)(?: on (?P<node>[abc])\b)?"
)


class LastChange:
    """Attributes:
    spare_commands: How many more of the commands that ``status`` names the operator may need.
    """

    def __init__(self, world, steps, script):
        self.spare_commands = 0
        self._world = world
        self._steps = steps
        self._script = script
        self._rng = random.Random(f"last change {script.seed}")

    async def apply_everywhere(self):
        """Writes the values on all hosts and applies them in any order. Sometimes one host's apply is forgotten."""
        values = self._choose_values()
        hosts = members_of(self._world)
        self._rng.shuffle(hosts)
        forgotten = hosts[-1:] if self._rng.random() < FORGOTTEN_APPLY_CHANCE else []
        if "W" in values:
            await self._steps.run(f"edit {''.join(host.name for host in hosts)} W={values.pop('W')}")
        assignments = " ".join(f"{key}={value}" for key, value in values.items())
        for host in hosts:
            await self._steps.run(f"wait {self._rng.choice(PAUSES_SECONDS)}")
            await self._steps.run(f"{'edit' if host in forgotten else 'apply'} {host.name} {assignments}")
            await self._restart_for_link(host)
        self.spare_commands = len(forgotten) + self._count_absent_units()

    def _choose_values(self):
        """Returns the script's last good value of each key, which may have failed for a cause that has passed."""
        commands = [line for line in self._script.steps if not line.startswith("expect")]
        text = re.sub(r"link \w+ ", "W=", "\n".join(commands))
        values = {}
        for key, value in re.findall(r"\b([XYCPW])=(\w+)", text):
            if is_bad(value):
                values.setdefault(key, self._rng.choice(("0", NEW_VALUE)))
            elif value != "0":
                values[key] = value
        if (
            "upgrade" in text
        ):  # 0.4.0 had no record of these, so only a later edit can be told from the old value
            values |= dict.fromkeys(values.keys() & set("CP"), NEW_VALUE)
        if not values or self._rng.random() < 0.3:
            values["Y"] = NEW_VALUE  # as when the missing option is added
        return values

    async def _restart_for_link(self, host):
        """Restarts the engines whose link leads to other weights, as the manual says; ``apply`` does not follow it."""
        for slot in host.settings.names:
            run = host.backend.last_runs[slot]
            if run.values["W"] != host.settings.values["W"] and not self._is_stopped(host, slot):
                await self._steps.run(f"restart {host.name} {slot}")

    def _is_stopped(self, host, slot):
        return self._world.judge.wish(host, slot).is_stopped

    def _is_asked(self, host, slot):
        return self._world.judge.wish(host, slot).asked_seconds is not None

    def _count_absent_units(self):
        """Counts the units that were stopped, are broken, or have gone or been renamed amid a change."""
        failures = self._world.judge.failures
        slots = slots_of(self._world)
        stopped = [each for each in slots if self._is_stopped(*each)]
        broken = [(host, slot) for host, slot in slots if failures.is_broken(host.backend.last_runs[slot])]
        # A host may be removed while an engine has the turn, and before any start.
        left = set(self._world.hosts.values()) - set(members_of(self._world))
        interrupted = {
            (host, slot) for host in left for slot in host.settings.names if self._is_asked(host, slot)
        }
        gone = (failures.failed_slots() | interrupted) - set(slots)
        return len(stopped) + len(broken) + len(gone) + failures.count_renamed()

    async def follow_status(self):
        """Types the first command that any node's status names, if one may be missing."""
        if not self.spare_commands:
            return
        statuses = {host: await self._steps.operator.status(host) for host in members_of(self._world)}
        # Notes come first: they name what is missing on their own node, and problems may follow from that.
        lines = [(host, note) for host, status in statuses.items() for note in status.notes]
        lines += [(host, problem) for host, status in statuses.items() for problem in status.problems]
        for host, line in lines:
            if "by hand:" not in line and (command := _COMMAND.search(line)):
                self._world.trace(f"  status of {host.name}: {line}")
                self.spare_commands -= 1
                await self._run_command(self._world.hosts[command["node"] or host.name], command)
                return

    async def _run_command(self, host, command):
        if command["verb"] == "apply":
            await self._steps.run(f"apply {host.name}")
            return
        slots = [unit.removeprefix("engine-").partition("-")[0] for unit in command["units"].split()]
        flag = " --ignore-halt" if command["flag"] == " --ignore-halt" else ""
        for slot in slots or host.settings.names:
            await self._steps.run(f"{command['verb']} {host.name} {slot}{flag}")
