"""What one run does: a set-up, and episodes of faults. A schedule is drawn from a seed, and has a short text form."""

import dataclasses
import random
import re
from dataclasses import dataclass

WINDOWS = ("replay", "drain", "purge", "join", "copy")
SLOW_COPIES = ("save", "load", "layerwise-save", "layerwise-load", "shared-save")
PROCESSES = ("meta", "endpoint", "relay", "provider", "client", "daemon")
TARGETS_OF_ACTION = {
    "kill": (*PROCESSES, "node"),
    "pause": PROCESSES,
    "restart": ("meta", "endpoint", "provider", "client", "daemon"),  # a relay process ends with its endpoint
    "cut": ("endpoint", "peer", "node"),
    "purge": ("",),
    "switchover": ("",),
    "slow": SLOW_COPIES,
    "unplug": ("provider", "client"),
}
# Whose card's link a copy needs in the emulation.
UNPLUGS_OF_PROTOCOL = {
    "host_shm": (),
    "device_sdma": ("unplug client",),
    "device_rdma": ("unplug provider", "unplug client"),
}
PROTOCOLS_OF_PROVIDERS = {
    "holders": ("host_shm", "device_sdma", "device_sdma", "device_rdma"),
    "engines": ("host_shm", "device_rdma", "device_rdma", "device_rdma"),
}
# An episode has at most one fault that makes a copy last, so every copy ends within MemCache's lease of 10 s.
SLOW_COPY_SECONDS = (4, 6, 8)
COPY_PAUSE_SECONDS = (1, 3, 5)
PAUSE_SECONDS = (1, 3, 5, 12)  # after 8 to 10 s, kvtierd replaces a frozen process
CUT_SECONDS = (3, 12, 40)  # the master's lease lasts 6 s, and a node's memory is given up after 30 s
UNPLUG_SECONDS = (3, 3, 3, 60)  # in a longer time, the memory of failed saves could displace all blocks
SMALL_MIB = 16  # turns over during one slow copy
# With an SSD there is one provider instead of two, it evicts earlier, and loads take room too.
SMALL_WITH_SSD_MIB = 48
LARGE_MIB = 128  # holds enough keys for a replay and a purge that can be hit
DEVICE_MIB = 1024  # the least that a provider can have over the protocols of the cards
DEFAULT_EVICT_HIGH = 90
LOW_BATCH_LIMIT = 8  # MemCache's own

STEP = re.compile(r"(?:in (\w+): )?(\w+)(?: ([a-z-]+)\.([123]))?(?: (\d+)s)?")


@dataclass(frozen=True)
class Setup:
    nodes: int = 1
    providers: str = "holders"  # or "engines"
    provider_mib: int = LARGE_MIB
    relays: int = 0
    ssds: int = 0
    protocol: str = "host_shm"
    batch_limit: int = 0  # 0 leaves the choice to kvtierd

    @property
    def allocated_mib(self) -> int:
        return self.provider_mib if self.protocol == "host_shm" else DEVICE_MIB

    @property
    def evict_high(self) -> int:
        """A provider that must allocate more than ``provider_mib`` evicts early, since filling it would take minutes."""
        return DEFAULT_EVICT_HIGH * self.provider_mib // self.allocated_mib

    @property
    def providers_per_node(self) -> int:
        return 1 if self.nodes > 1 or self.ssds else 2  # a holder with an SSD takes 5.5 GiB

    def __str__(self) -> str:
        return " ".join(f"{name}={value}" for name, value in dataclasses.asdict(self).items())

    @classmethod
    def parse(cls, text: str) -> Setup:
        pairs = (word.split("=") for word in text.split())
        return cls(**{name: int(value) if value.isdigit() else value for name, value in pairs})


@dataclass(frozen=True)
class Step:
    """One fault. With a ``window``, the fault waits for that recovery and strikes inside.

    ``number`` chooses the node, or on a single node the provider or client. Node 1 is the master when the episode begins.
    """

    action: str
    target: str = ""
    number: int = 1
    seconds: int = 0
    window: str = ""

    def delays_a_copy(self, setup: Setup) -> bool:
        """The emulated card of a paused process does not answer over device_rdma."""
        copiers = ("client", "provider") if setup.protocol == "device_rdma" else ("client",)
        return self.action == "slow" or (self.action == "pause" and self.target in copiers)

    def __str__(self) -> str:
        words = [
            self.window and f"in {self.window}:",
            self.action,
            self.target and f"{self.target}.{self.number}",
            self.seconds and f"{self.seconds}s",
        ]
        return " ".join(filter(None, words))

    @classmethod
    def parse(cls, text: str) -> Step:
        match = STEP.fullmatch(text.strip())
        if not match:
            raise ValueError(f"not a step: {text!r}")
        window, action, target, number, seconds = match.groups("")
        if target not in TARGETS_OF_ACTION.get(action, ()) or window not in ("", *WINDOWS):
            raise ValueError(f"unknown window, action or target: {text!r}")
        return cls(action, target, int(number or 1), int(seconds or 0), window)


Episode = tuple[Step, ...]


def episode_text(episode: Episode) -> str:
    return "; ".join(map(str, episode))


@dataclass(frozen=True)
class Schedule:
    setup: Setup
    episodes: tuple[Episode, ...]

    def __str__(self) -> str:
        return "\n".join([str(self.setup), *map(episode_text, self.episodes)])

    @classmethod
    def parse(cls, text: str) -> Schedule:
        """Reads the set-up from the first line and an episode from each further one. ``#`` begins a comment."""
        lines = [line.partition("#")[0].strip() for line in text.splitlines()]
        setup, *episodes = filter(None, lines)
        return cls(Setup.parse(setup), tuple(tuple(map(Step.parse, line.split(";"))) for line in episodes))


# The faults that begin each kind of recovery.
OPENERS = {
    "replay": (
        "kill meta",
        "restart meta",
        "kill endpoint",
        "restart endpoint",
        "cut endpoint",
        "switchover",
    ),
    "drain": ("purge", "restart meta", "restart endpoint", "restart provider", "switchover"),
    "purge": ("purge",),
    "join": ("kill provider", "restart provider"),
}
# Half of the faults inside a recovery are drawn from these, which hit what that recovery depends on.
LIKELY_FAULTS = {
    "replay": ("kill provider", "kill endpoint", "kill meta", "pause provider"),
    "drain": ("kill daemon", "kill endpoint", "kill meta"),
    "purge": ("kill daemon", "kill endpoint", "kill meta", "cut endpoint"),
    "join": ("restart meta", "restart endpoint", "kill meta", "kill endpoint"),
    "copy": ("kill meta", "restart meta", "kill endpoint", "restart endpoint", "purge", "switchover"),
}
ALL_FAULTS = tuple(
    f"{action} {target}".strip()
    for action, targets in TARGETS_OF_ACTION.items()
    for target in targets
    if action not in ("slow", "unplug")
)


def draw(seed: int) -> Schedule:
    """Returns the seed's schedule: an episode for each kind of recovery that its set-up can show, and a dead link."""
    rng = random.Random(seed)
    setup = _draw_memcache_options(random.Random(f"options {seed}"), _draw_setup(rng))
    is_large = setup.provider_mib == LARGE_MIB
    windows = list(WINDOWS) if is_large else ["drain", "join", "copy", "copy", "copy"]
    if setup.protocol == "device_rdma":
        windows.remove("join")  # MemFabric does not ask the driver for the memory
    rng.shuffle(windows)
    episodes = [_draw_episode(rng, setup, window, windows) for window in windows]
    if unplugs := UNPLUGS_OF_PROTOCOL[setup.protocol]:
        episodes.insert(rng.randint(0, len(episodes)), (_draw_fault(rng, setup, unplugs, []),))
    return Schedule(setup, tuple(episodes))


def _draw_setup(rng: random.Random) -> Setup:
    nodes = rng.choice((1, 3))
    providers = rng.choice(("holders", "holders", "engines"))
    may_have_ssd = nodes == 1 and providers == "holders"
    return Setup(
        nodes=nodes,
        providers=providers,
        provider_mib=rng.choice((LARGE_MIB, LARGE_MIB, SMALL_MIB)),
        relays=rng.choice((0, 2)) if nodes > 1 else 0,
        ssds=rng.choice((0, 0, 1)) if may_have_ssd else 0,
    )


def _draw_memcache_options(rng: random.Random, setup: Setup) -> Setup:
    is_large = setup.provider_mib == LARGE_MIB
    if setup.ssds:
        return setup if is_large else dataclasses.replace(setup, provider_mib=SMALL_WITH_SSD_MIB)
    # Thresholds in whole percent are too coarse for a small provider.
    protocol = rng.choice(PROTOCOLS_OF_PROVIDERS[setup.providers]) if is_large else "host_shm"
    return dataclasses.replace(setup, protocol=protocol, batch_limit=rng.choice((0, LOW_BATCH_LIMIT)))


def _draw_episode(rng: random.Random, setup: Setup, window: str, possible_windows: list[str]) -> Episode:
    steps = [_draw_opener(rng, setup, window)]
    while True:
        faults = rng.choice((LIKELY_FAULTS[window], ALL_FAULTS + UNPLUGS_OF_PROTOCOL[setup.protocol]))
        fault = _draw_fault(rng, setup, faults, steps)
        steps.append(dataclasses.replace(fault, window=window))
        if rng.random() < 0.15:
            steps.append(_draw_fault(rng, setup, ("kill meta", "kill endpoint", "kill daemon"), steps))
        opened = [each for each in OPENERS if each in possible_windows and _opens(fault, each)]
        if not opened or len(steps) >= 4 or rng.random() < 0.5:
            return tuple(steps)
        window = rng.choice(opened)


def _draw_opener(rng: random.Random, setup: Setup, window: str) -> Step:
    if window == "copy":
        return Step("slow", rng.choice(SLOW_COPIES), rng.randint(1, 3), rng.choice(SLOW_COPY_SECONDS))
    return _draw_fault(rng, setup, OPENERS[window], [])


def _draw_fault(rng: random.Random, setup: Setup, faults: tuple[str, ...], earlier: list[Step]) -> Step:
    while True:
        action, _, target = rng.choice(faults).partition(" ")
        step = Step(action, target, _draw_number(rng, setup, action, target))
        step = dataclasses.replace(step, seconds=_draw_seconds(rng, setup, step))
        delays_twice = step.delays_a_copy(setup) and any(each.delays_a_copy(setup) for each in earlier)
        if _is_possible(step, setup) and not delays_twice:
            return step


def _draw_seconds(rng: random.Random, setup: Setup, step: Step) -> int:
    if step.action == "pause":
        return rng.choice(COPY_PAUSE_SECONDS if step.delays_a_copy(setup) else PAUSE_SECONDS)
    if step.action == "unplug":
        return rng.choice(UNPLUG_SECONDS)
    return rng.choice(CUT_SECONDS) if (step.action, step.target) == ("cut", "node") else 0


def _draw_number(rng: random.Random, setup: Setup, action: str, target: str) -> int:
    if (action, target) == ("cut", "endpoint"):
        return 1  # only the master's endpoint can cut
    if target in ("provider", "client"):
        return rng.randint(1, 3)
    if target == "peer":
        return rng.randint(2, 3)
    if target in ("endpoint", "daemon", "node") and setup.nodes > 1:
        return rng.choice((1, 1, 1, 2, 3))  # the master's matter most
    return 1


def _is_possible(step: Step, setup: Setup) -> bool:
    if step.target == "relay":
        return setup.relays > 0
    needs_cluster = step.action == "switchover" or (step.action == "cut" and step.target != "endpoint")
    return setup.nodes > 1 or not needs_cluster


def _opens(step: Step, window: str) -> bool:
    return f"{step.action} {step.target}".strip() in OPENERS[window]
