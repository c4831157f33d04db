"""Draws scripts in which the settings change by revisions."""

import random

from tests.rollouts.layout import Layout
from tests.rollouts.scripts import PAUSES_SECONDS, Script

SETTLE = "settle"
REVISIONS_PER_SCRIPT = 3
# Each kind with its weight.
_CHANGES = {"good": 4, "bad": 4, "same": 0.7, "engine": 2, "rollback": 2}
_FAULTS = {
    "power-off": 3, "kill-daemon": 2, "kill-after-writes": 3, "restart-daemon": 1, "partition": 3, "crash": 1,
    "own-edit": 2, "fill-memory": 1, "cannot-write": 4,
}  # fmt: skip
# With clients, there are only faults that cost no request.
_CHANGES_FOR_CLIENTS = {"good": 3, "turns-clients-away": 5, "bad": 1, "rollback": 1}
_FAULTS_FOR_CLIENTS = {"cannot-write": 1}


def draw_revision_script(seed):
    """Draws revisions among faults, and at last a good one with ``--force``, which must reach every host."""
    rng = random.Random(f"revisions {seed}")
    layout = _draw_layout_with_clients(rng) if rng.random() < 0.25 else _draw_layout(rng)
    drawer = _RevisionDrawer(rng, layout)
    steps = ["slow-network 0.5"] if rng.random() < 0.15 else []
    steps += drawer.switch_one_off()
    for number in range(1, REVISIONS_PER_SCRIPT + 1):
        steps += drawer.draw_round(number)
    steps += [SETTLE, *drawer.switch_on(), drawer.last_revision()]
    return Script(layout, tuple(steps), seed, f"revision seed {seed}")


def _draw_layout(rng):
    hosts = "abc"[: rng.choice((2, 3, 3))]
    engines = {host: rng.choice((("m1",), ("m1",), ("m1", "m2"), ("m1", "n3"), ("n3",))) for host in hosts}
    if rng.random() < 0.15:
        engines[rng.choice(hosts)] = ()
    if rng.random() < 0.2:
        engines |= dict.fromkeys(rng.sample(hosts, 2), ("w1",))
    chances = {"group": 0.3, "gateway": 0.3, "retries": 0.2}
    features = {feature for feature, chance in chances.items() if rng.random() < chance}
    return Layout(engines, frozenset({"revisions", *features}))


def _draw_layout_with_clients(rng):
    hosts = "abc"[: rng.choice((2, 3, 3))]
    engines = {host: rng.choice((("m1",), ("m1",), ("m1", "m2"))) for host in hosts}
    return Layout(engines, frozenset({"revisions", "gateway", "clients", "one-prompt"}))


class _RevisionDrawer:
    def __init__(self, rng, layout):
        self._rng = rng
        self._layout = layout
        self._hosts = "".join(layout.engines_by_host)
        self._has_clients = "clients" in layout.features
        self._has_faults = rng.random() < (0.3 if self._has_clients else 0.85)
        self._has_colleague = rng.random() < 0.5
        self._good_values = {"X": "0", "P": "0"}
        self._off_host = None

    def switch_one_off(self):
        """Sometimes keeps a host off throughout, if the others can do without it."""
        host = self._hosts[-1]
        is_needed = self._has_clients or "w1" in self._layout.engines_by_host[host]
        if is_needed or self._rng.random() > 0.25:
            return []
        self._off_host = host
        return [f"power-off {host}", "wait 30"]

    def switch_on(self):
        return [f"power-on {self._off_host}", SETTLE] if self._off_host else []

    def last_revision(self):
        return f"revise {self._rng.choice(self._hosts)} X=last P={self._good_values['P']} --force"

    def draw_round(self, number):
        """Draws a revision with faults before and during it. The next one may come before it has ended."""
        pick = self._rng.choice
        steps = []
        for _ in range(pick((0, 0, 1)) if self._has_faults else 0):
            steps += [self._draw_fault(number, self._hosts), *self._draw_pause()]
        steps.append(self._draw_revision(number))
        for _ in range(pick((0, 1, 1, 2)) if self._has_faults else 0):
            steps += [
                *pick(([], self._draw_pause())),
                self._draw_fault(number, [*self._hosts, "first", "first"]),
            ]
        return [*steps, *self._draw_end_of_round(), *self._draw_colleague(number)]

    def _draw_end_of_round(self):
        if self._has_clients:
            return [SETTLE, "wait 35"]  # so that the next revision finds all clients served
        return self._rng.choice(([SETTLE], ["wait 40"], self._draw_pause()))

    def _draw_colleague(self, number):
        """The second operator gets the copy after the first revision, and later changes a value of its own."""
        if not self._has_colleague:
            return []
        if number == 1:
            return ["share-copy"]
        host = self._rng.choice(self._hosts)
        others = self._hosts.replace(host, "")
        is_cut_off = self._has_faults and not self._has_clients and self._rng.random() < 0.25
        split = [f"partition {host} {others} 20"] if is_cut_off else []
        return [*split, f"colleague-revises {host} Y=theirs{number}", *self._draw_end_of_round()]

    def _draw_kind(self, weights):
        return self._rng.choices(list(weights), list(weights.values()))[0]

    def _draw_pause(self):
        seconds = self._rng.choice(PAUSES_SECONDS)
        return [f"wait {seconds}"] if seconds else []

    def _draw_revision(self, number):
        pick = self._rng.choice
        host = pick(self._hosts)
        key = pick("XXXXP")
        force = pick(([], [], [], ["--force"]))
        flags = [*pick(([], ["--wait"], ["--wait", "--rollback"], ["--wait", "--rollback"])), *force]
        changes = {}
        engines = []
        match self._draw_kind(_CHANGES_FOR_CLIENTS if self._has_clients else _CHANGES):
            case "rollback":
                return " ".join(["rollback-cluster", host, *force])
            case "same":
                return " ".join(["revise", host, *flags])
            case "good":
                self._good_values[key] = str(number)
            case "bad":
                changes[key] = f"bad{number}"
            case "turns-clients-away":
                changes["X"] = f"{pick(('short', 'faulty'))}{number}"
                flags = ["--wait", "--rollback"]
            case "engine":
                engines.append(f"n{3 + number}@{pick((pick(self._hosts), self._hosts))}")
        values = [f"{key}={value}" for key, value in (self._good_values | changes).items()]
        return " ".join(["revise", host, *values, *engines, *flags])

    def _draw_fault(self, number, hosts):
        pick = self._rng.choice
        host = pick(hosts)
        match self._draw_kind(_FAULTS_FOR_CLIENTS if self._has_clients else _FAULTS):
            case "cannot-write":
                return f"{pick(('fill-state', 'lock-settings'))} {host} {pick((15, 40, 80))}"
            case "power-off":
                return f"power-off {host} {pick((10, 40, 80))}"
            case "kill-daemon":
                return f"kill-daemon {host} {pick((3, 3, 40))}"
            case "kill-after-writes":
                return f"kill-after-writes {host} {self._rng.randint(1, 16)}"
            case "restart-daemon":
                return f"restart-daemon {host}"
            case "partition":
                others = "others" if host == "first" else self._hosts.replace(host, "")
                return f"partition {host} {others} {pick((5, 20, 60))}"
            case "fill-memory":
                return f"fill-memory {host} {pick((15, 35))}"
            case "crash":
                return f"crash {host} {pick(('m1', 'm1', 'n3', 'w1', 'pool'))}"
        return f"{pick(('apply', 'apply', 'edit'))} {host} Y=own{number}{host[0]}"
