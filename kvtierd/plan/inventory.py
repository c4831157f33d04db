"""The data model of a host's hardware and software: collected by ``kvtierd.host``, read by the planner.

Every field that could not be found out is ``None`` (or an empty tuple), never zero: an unknown amount
of memory is not "no memory".
"""

import contextlib
from typing import Any, Literal, Self

from pydantic import Field

from kvtierd.base.migrations import migrate_inventory
from kvtierd.plan.engine_profile import EngineProfile
from kvtierd.plan.model_cache import ModelCache
from kvtierd.plan.record import Record as Record  # noqa: PLC0414 - plugins import it from here

INVENTORY_VERSION = 1


CommandFault = Literal["missing", "timeout", "failed"]
"""Why a command gave no answer: it is not installed, it took too long, or anything else."""
NpuSmiFault = CommandFault | Literal["card-owned"]


class HugepagePool(Record):
    """One hugepage size of the kernel, host-wide (from ``/sys/kernel/mm/hugepages``)."""

    page_size_bytes: int
    total_pages: int
    free_pages: int
    reserved_pages: int = 0
    surplus_pages: int = 0
    limit_bytes: int | None = None  # the lowest hugetlb limit of the cgroups that units may run in
    limit_file: str | None = None


class NumaNode(Record):
    """One NUMA node with its memory and its own hugepages, by page size in bytes."""

    node: int
    cpus: str = ""
    memory_total_bytes: int | None = None
    memory_free_bytes: int | None = None
    hugepages_total: dict[int, int] = Field(default_factory=dict)
    hugepages_free: dict[int, int] = Field(default_factory=dict)


class NpuOwner(Record):
    """The unprivileged container, or other mount namespace, to which the driver has given a die."""

    pid: int  # of its first process, as the host counts
    name: str = ""
    container: str | None = None  # the short id
    is_caller: bool = False  # the inventory was taken inside it


class Npu(Record):
    """One die (an A2 card has one, an A3 card has two). ``device`` is what ASCEND_RT_VISIBLE_DEVICES counts."""

    device: int
    card: int
    chip: int = 0
    name: str = ""
    health: str | None = None
    bus_id: str | None = None
    hbm_total_bytes: int | None = None
    hbm_used_bytes: int | None = None
    numa_node: int | None = None
    physical_id: int | None = None  # unlike ``device``, it stays the same when another card is missing
    owner: NpuOwner | None = None
    # Whether device-share is on, so that several containers may open it.
    shared: bool | None = None


class NpuProcess(Record):
    """A process that holds a die, as npu-smi sees it. Processes of other containers may be missing."""

    card: int
    chip: int = 0
    pid: int
    name: str = ""
    memory_bytes: int | None = None
    pid_in_container: int | None = None


class Nic(Record):
    """A network interface and its addresses (without prefix length)."""

    name: str
    addresses: tuple[str, ...] = ()
    up: bool = True
    speed_mbit: int | None = None


class PortOwner(Record):
    """A listening TCP socket and, if permissions allow, its process."""

    address: str
    port: int
    pid: int | None = None
    process: str | None = None


class MemcacheInstall(Record):
    """The MemCache that one interpreter (wheel) or one run package (binary) offers; ``packages``: engine -> version."""

    runtime: str  # "wheel" | "binary"
    python: str | None = None
    home: str | None = None
    memcache_version: str | None = None
    memfabric_version: str | None = None
    executable: str | None = None  # run package: the mmc_meta_service for this machine
    library_dirs: tuple[str, ...] = ()
    packages: dict[str, str] = Field(default_factory=dict)
    problem: str | None = None
    interpreter_fault: CommandFault | None = None


class AscendInstall(Record):
    """Driver and CANN as found on the host."""

    driver_home: str | None = None
    driver_version: str | None = None
    driver_inner_version: str | None = None
    cann_home: str | None = None
    cann_version: str | None = None


class StartEnvironment(Record):
    """What a unit finds where it starts, on this host or in an image, before kvtierd adds anything.

    Attributes:
        image, python, user, mounts: Whose it is, as the settings say. On the host only ``user`` is set.
        cann_home: The toolkit that an engine on the host has chosen; "" for the host's newest.
        image_id: The image that answered.
        env: Its variables, without secrets: the user's ``HOME``, or what the image and its entrypoint set.
        cann_env: What CANN's scripts export beyond ``env``.
        names: The entries of the directory that it starts in: ``/``, or the image's working directory.
        as_root: Whether the image runs its programs as root.
        install: The image's interpreter and its packages.
        problem: What could not be asked, and why. The other fields are then from the last answer, if there was one.
    """

    image: str = ""
    python: str = ""
    user: str | None = None
    mounts: tuple[str, ...] = ()
    cann_home: str = ""
    image_id: str = ""
    env: dict[str, str] = Field(default_factory=dict)
    cann_env: dict[str, str] = Field(default_factory=dict)
    names: tuple[str, ...] = ()
    as_root: bool = True
    install: MemcacheInstall | None = None
    problem: str = ""

    @property
    def key(self) -> tuple[str, str, str | None, tuple[str, ...]]:
        """The tuple (image, python, user, mounts). With ``cann_home`` it identifies the environment."""
        return self.image, self.python, self.user, self.mounts

    @property
    def full_key(self) -> tuple[object, ...]:
        """``key``, followed by ``cann_home`` if that is set. Units with the same one share their environment."""
        # kvtierd.host.software.environments stores its answers under this tuple; after a change it finds none of the
        # old ones.
        return (*self.key, self.cann_home) if self.cann_home else self.key


class Disk(Record):
    """A disk that the settings name for the SSD tier. ``why_not_usable`` says whether it may be used."""

    name: str  # as the settings spell it
    path: str | None = None  # the device node after all links; None if there is no such block device
    identity: str | None = None  # WWID or serial number: unlike the path, the same after a reboot
    size_bytes: int | None = None
    model: str | None = None
    rotational: bool | None = None
    read_only: bool = False
    holds: tuple[str, ...] = ()  # signatures and partitions
    used_by: tuple[str, ...] = ()  # mounts, swap, holders, an exclusive open; also those of its partitions
    ours: bool | None = None  # `kvtierctl ssd prepare` took it over
    problem: str | None = None  # what could not be found out
    needs_root: bool = False  # the problem is only that the caller is not root


class OptionFile(Record):
    """The file that an engine names with ``config``: its options with secrets masked, and why it cannot be read now."""

    options: dict[str, Any] = Field(default_factory=dict)
    problem: str = ""


class Inventory(Record):
    """Everything the planner needs to know about one host.

    ``kvtierctl inventory --json`` writes it; ``kvtierctl plan --inventory`` reads it back, so that a plan for
    any hardware can be made anywhere.
    """

    inventory_version: int = INVENTORY_VERSION
    hostname: str
    machine: str = "x86_64"
    kernel: str = ""
    memory_total_bytes: int
    memory_available_bytes: int
    kernel_page_size_bytes: int = 4096
    default_hugepage_size_bytes: int | None = None
    hugepages: tuple[HugepagePool, ...] = ()
    numa_nodes: tuple[NumaNode, ...] = ()
    npus: tuple[Npu, ...] = ()
    npu_processes: tuple[NpuProcess, ...] = ()
    nics: tuple[Nic, ...] = ()
    ports_in_use: tuple[PortOwner, ...] = ()
    ascend: AscendInstall = AscendInstall()
    memcache: tuple[MemcacheInstall, ...] = ()
    engines: tuple[EngineProfile, ...] = ()
    environments: tuple[StartEnvironment, ...] = ()
    # Model directory -> whether some layer has other than full attention; absent where config.json does not tell.
    hybrid_models: dict[str, bool] = Field(default_factory=dict)
    # The same in detail.
    model_caches: dict[str, ModelCache] = Field(default_factory=dict)
    # Model directory on the host -> its file which shows that the model embeds or reranks.
    embedding_models: dict[str, str] = Field(default_factory=dict)
    # By engine. These are never recorded: they are private, and belong to the settings more than to the host.
    option_files: dict[str, OptionFile] = Field(default_factory=dict, exclude=True)
    shm_total_bytes: int | None = None
    # On A3: the memory in the address ranges from which the driver takes a pool over device_sdma.
    fabric_memory_bytes: int | None = None
    disks: tuple[Disk, ...] = ()
    problems: tuple[str, ...] = ()  # what could not be found out, and why
    # A part of ``problems``.
    npu_problems: tuple[str, ...] = ()
    npu_smi_fault: NpuSmiFault | None = None

    @classmethod
    def from_stored(cls, content: Any) -> Self:
        """Validates the output of ``kvtierctl inventory --json`` of any release. Raises ``ValueError``."""
        # What has no inventory's shape is left for the validation, which names the wrong field.
        with contextlib.suppress(AttributeError, TypeError):
            content = migrate_inventory(content, lambda path: ModelCache.from_name(path).kind)
        return super().from_stored(content)

    def install_in(self, python: str) -> MemcacheInstall | None:
        """Returns the MemCache and engine packages found in this interpreter, or ``None``."""
        return next((i for i in self.memcache if i.python == python), None)

    def profile_in(self, place: str, package: str | None) -> EngineProfile | None:
        """Returns the profile that an engine reported in this interpreter or image, or ``None``."""
        return next((e for e in self.engines if (e.place, e.package) == (place, package)), None)

    def disk(self, name: str) -> Disk:
        """Returns the disk with this name in the settings; a ``Disk`` without a path if the inventory lacks it."""
        return next((d for d in self.disks if d.name == name), Disk(name=name))
