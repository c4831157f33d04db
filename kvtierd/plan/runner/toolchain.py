"""Paths of the programs that units run. They are passed in because the planner does no I/O."""

from pydantic import Field

from kvtierd.plan.inventory import Record

UNIT_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


class Emulation(Record):
    """How units of series "emulated" are started: a prefix to argv, and what the emulated driver needs."""

    root: str
    prefix: tuple[str, ...]
    env: dict[str, str] = Field(default_factory=dict)
    mounts: tuple[str, ...] = ()  # what a container needs in place of the prefix, as source:target[:ro]


class Toolchain(Record):
    """Paths the plan is built from. ``python`` runs kvtierd's own programs (endpoint, launcher)."""

    python: str
    run_meta_script: str
    run_pool_script: str
    emulation: Emulation | None = None
    docker: str | None = None  # where docker is, when a unit's PATH would not find the same one
    gateway_user: str | None = None  # the default of [gateway] user
    runtime_dir: str = "/run/kvtierd"  # marks containers as this daemon's
    base_env: dict[str, str] = Field(
        default_factory=lambda: {
            "PATH": UNIT_PATH,
            "LANG": "C.UTF-8",
            "PYTHONUNBUFFERED": "1",
        }
    )

    @property
    def prefix(self) -> tuple[str, ...]:
        """The prefix of every unit's command: the emulation's launcher, or empty."""
        return self.emulation.prefix if self.emulation else ()

    @property
    def namespace(self) -> str | None:
        """The root directory of the emulation that units run in, or ``None``."""
        return self.emulation.root if self.emulation else None


def without_emulation(argv: tuple[str, ...]) -> tuple[str, ...]:
    """Returns a unit's command without the emulation's launcher in front."""
    if "kvtierd.emulator.launch" in argv and "--" in argv:
        return argv[argv.index("--") + 1 :]
    return argv
