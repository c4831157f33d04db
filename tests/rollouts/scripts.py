"""Reads, writes and draws scripts."""

import dataclasses
import random

from tests.rollouts.layout import Layout

STEPS_PER_SCRIPT = 8
PAUSES_SECONDS = (0, 0, 1, 3, 6, 10, 15, 25)
MISTAKE_EVERY = 5  # seeds
MAX_HANGS = 2  # more would meet the budget of repairs
# Each kind of step with its weight.
_KINDS = {
    "change": 10, "link": 2, "take-back": 2, "rename": 1, "drop": 0.3, "restart": 2, "stop": 1, "start": 1, "ask": 1,
    "pause": 0.3, "crash": 3, "hang": 1.5, "fail-load": 2.5, "reboot": 1, "kill-daemon": 1.5, "kill-after-writes": 3,
    "restart-daemon": 1, "upgrade": 0.7, "partition": 1.5, "remove-host": 0.4, "slow-weights": 0.5,
    "correct": 4, "passing-cause": 4,
}  # fmt: skip


@dataclasses.dataclass(frozen=True)
class Script:
    """``seed`` decides the delays and the order of simultaneous things."""

    layout: Layout
    steps: tuple[str, ...]
    seed: int
    name: str

    @classmethod
    def parse(cls, text, name):
        """Reads one step a line. The lines ``layout ...`` and ``seed N`` may be anywhere, and ``#`` begins a comment."""
        lines = [line.partition("#")[0].split() for line in text.splitlines()]
        headers = {words[0]: words[1:] for words in lines if words and words[0] in {"layout", "seed"}}
        steps = tuple(" ".join(words) for words in lines if words and words[0] not in headers)
        return cls(Layout.parse(headers.get("layout", ())), steps, int(headers.get("seed", "0")[0]), name)

    def __str__(self):
        return "\n".join([f"layout {self.layout}", f"seed {self.seed}", *self.steps])


def draw_script(seed):
    rng = random.Random(seed)
    if seed % MISTAKE_EVERY == 0:
        return _draw_mistake(rng, seed)
    layout = _draw_layout(rng)
    drawer = _StepDrawer(rng, layout)
    steps = []
    for number in range(1, STEPS_PER_SCRIPT + 1):
        steps += drawer.draw(number)
        if pause_seconds := rng.choice(PAUSES_SECONDS):
            steps.append(f"wait {pause_seconds}")
    return Script(layout, tuple(steps), seed, f"seed {seed}")


def _draw_mistake(rng, seed):
    """Draws a script with clients: harmless steps, one mistake, more harmless steps, and the advised way back."""
    hosts = "abc"[: rng.choice((1, 2, 2, 3))]
    engines = {host: rng.choice((("m1",), ("m1",), ("m1", "m2"), ("m1", "n2"))) for host in hosts}
    features = {"clients", "pool", *rng.choice(((), ("gateway",), ("gateway",)))}
    kinds = ["cut-off", "served-name", "short-context", "server-errors"]
    kinds += ["gateway-key"] if "gateway" in features else []
    kinds += ["gateway-node"] if "gateway" in features and len(hosts) > 1 else []
    kind = rng.choice(kinds)

    def harmless_step(*more):
        host = rng.choice(hosts)
        choices = [f"restart {host} m1", f"kill-daemon {host} 3", f"restart-daemon {host}", f"ask {host}"]
        return [rng.choice([*choices, *more]), f"wait {rng.choice(PAUSES_SECONDS)}"]

    steps = ["wait 20", *harmless_step(f"apply {hosts} Y=1", "crash a m1", f"reboot {hosts[-1]}"), "wait 50"]
    steps += [
        f"mistake {'a' if kind.startswith('gateway') else hosts} {kind}",
        f"wait {rng.choice(PAUSES_SECONDS)}",
    ]
    steps += [*harmless_step(), "wait 110", f"follow-first-advice {hosts}", "wait 50", "expect-some-served m"]
    return Script(Layout(engines, frozenset(features)), (*steps, f"rollback {hosts}"), seed, f"seed {seed}")


def _draw_layout(rng):
    hosts = "abc"[: rng.choice((1, 1, 2, 2, 2, 3))]
    models = rng.choice(("m", "m", "mmn"))
    engines = {}
    for host in hosts:
        count = rng.choice(
            (1, 2, 2, 3) if len(hosts) == 1 else (1, 1, 2, 3) if len(hosts) == 2 else (1, 1, 2)
        )
        engines[host] = tuple(f"{rng.choice(models)}{number}" for number in range(1, count + 1))
    if rng.random() < 0.01:
        engines["a"] = tuple(f"m{number}" for number in range(1, 17))
    elif len(hosts) > 1 and rng.random() < 0.15:
        engines |= dict.fromkeys("ab", rng.choice((("w1",), ("w1", "w2"), ("w1", "w2"))))
    chances = {"group": 0.4, "pool": 0.6, "gateway": 0.3, "config": 0.25, "flush": 0.2, "retries": 0.2}
    chances["long-loads"] = 0.05
    return Layout(engines, frozenset(feature for feature, chance in chances.items() if rng.random() < chance))


class _StepDrawer:
    def __init__(self, rng, layout):
        self._rng = rng
        self._layout = layout
        self._hosts = "".join(layout.engines_by_host)
        self._only_good_changes = rng.random() < 0.35
        self._keys = "XXY" + "CC" * ("config" in layout.features) + "P" * ("pool" in layout.features)
        self._written_values = []
        self._hung_engines = set()
        self._has_failed_load = False
        self._may_load_long = "long-loads" in layout.features

    def draw(self, number):
        steps = None
        while not steps:
            kind = self._rng.choices(list(_KINDS), list(_KINDS.values()))[0]
            steps = self._steps_of(kind, number)
        return steps

    def _steps_of(self, kind, number):
        """Returns no steps if this kind does not fit the layout."""
        pick = self._rng.choice
        host = pick(self._hosts)
        some_hosts = pick((host, self._hosts, self._hosts))
        engine = pick(self._layout.engines_by_host[host])
        parts = "".join(self._layout.hosts_of(host, engine))
        has_pool = "pool" in self._layout.features
        value = str(number) if self._only_good_changes else pick((f"bad{number}", str(number)))
        match kind:
            case "change" if self._may_load_long:
                self._may_load_long = False  # one is enough, and it takes a minute of CPU
                return [f"slow-load {host} {engine}", *self._change(self._hosts, value)]
            case "passing-cause":
                return self._change_with_passing_cause(host, engine, some_hosts, number)
            case "change":
                return self._change(some_hosts, value)
            case "link":
                return [f"link {self._hosts if len(parts) > 1 else some_hosts} {value}"]
            case "take-back" if self._written_values:
                return [f"apply {some_hosts} {pick(self._written_values)[0]}=0"]
            case "correct":
                return self._correct_host_by_host(number)
            case "rename":
                return [f"rename {parts if len(parts) > 1 else some_hosts} {engine}"]
            case "drop" if len(self._layout.engines_by_host[host]) > 1 and engine.endswith("2"):
                return [f"drop {parts} {engine}"]
            case "restart":
                flag = pick(("", "", "", " --now", " --ignore-halt", " --force"))
                return [f"restart {host} {engine}{flag}"]
            case "stop" | "start":
                return [f"{kind} {host} {engine}"]
            case "crash":
                return [
                    f"crash {host} {pick((engine, engine, engine, 'pool', 'meta')) if has_pool else engine}"
                ]
            case "hang" if (parts, engine) not in self._hung_engines and len(self._hung_engines) < MAX_HANGS:
                self._hung_engines.add((parts, engine))
                return [f"hang {host} {engine}"]
            case "fail-load" if has_pool and not self._has_failed_load:
                self._has_failed_load = True
                return [f"fail-load {host} {engine}", *pick(([], [], ["wait 3", f"follow-advice {host}"]))]
            case "ask" | "pause" | "reboot" | "restart-daemon" | "upgrade":
                return [f"{kind} {host}"]
            case "kill-daemon":
                return [f"kill-daemon {host} {pick((3, 3, 40))}"]
            case "kill-after-writes":
                return [f"kill-after-writes {host} {self._rng.randint(1, 12)}"]
            case "partition" if len(self._hosts) > 1:
                return [f"partition {host} {self._hosts.replace(host, '')} {pick((5, 20, 60))}"]
            case "remove-host" if host != self._layout.master and len(parts) == 1:
                return [f"remove-host {host}"]
            case "slow-weights":
                return [f"slow-weights {host} 2"]
        return []

    def _change_with_passing_cause(self, host, engine, hosts, number):
        """Applies a good value while one host lacks a card, a mount or memory, and perhaps takes the value back."""
        pick = self._rng.choice
        key = pick(self._keys)
        self._written_values.append(f"{key}={number}")
        change = [f"apply {hosts} {key}={number}", "wait 25"]
        way_back = pick(([], [f"apply {hosts} {key}=0", "wait 15"]))
        cause = pick(("card", "unmount", "fill-memory"))
        if cause == "card":
            return [f"break-card {host} {engine}", *change, f"mend-card {host} {engine}", *way_back]
        return [f"{cause} {host} {pick((20, 20, 35))}", *change, *way_back]

    def _correct_host_by_host(self, number):
        """Gives the key of the last bad value a good one, on one host after the other in any order."""
        bad_assignments = [assignment for assignment in self._written_values if "=bad" in assignment]
        if not bad_assignments:
            return []
        key = bad_assignments[-1].partition("=")[0]
        steps = []
        for host in self._rng.sample(self._hosts, len(self._hosts)):
            steps += [f"wait {self._rng.choice(PAUSES_SECONDS)}", f"apply {host} {key}={number}"]
        return steps

    def _change(self, hosts, value):
        pick = self._rng.choice
        assignment = f"{pick(self._keys)}={value}"
        if self._written_values and self._rng.random() < 0.2:
            assignment = pick(self._written_values)  # as when a change reaches another host later
        self._written_values.append(assignment)
        verbs = ("apply", "apply", "edit") if assignment[0] == "C" else ("apply", "apply", "apply", "reload")
        return [f"{pick(verbs)} {hosts} {assignment}"]
