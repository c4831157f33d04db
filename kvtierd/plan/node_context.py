"""Resolves what all planning steps share: the node's name, hardware series, master and MemCache installation."""

import dataclasses
from collections.abc import Mapping
from collections.abc import Set as AbstractSet

from kvtierd.plan.adjustments import Adjustments
from kvtierd.plan.engine import EngineDriver
from kvtierd.plan.environment import (
    UnitSettings,
    find_memcache_install,
    find_start_environment,
    is_same_version,
)
from kvtierd.plan.gateway import GatewayDriver
from kvtierd.plan.inventory import Inventory, MemcacheInstall, StartEnvironment
from kvtierd.plan.model import NodePlan, Series
from kvtierd.plan.network.direct import is_direct_cluster
from kvtierd.plan.network.ports import PortPlan
from kvtierd.plan.remarks import Remarks
from kvtierd.plan.runner.toolchain import Toolchain
from kvtierd.plan.series import detect_series
from kvtierd.plan.units import ENDPOINT_ID, META_ID
from kvtierd.settings import Settings


@dataclasses.dataclass(eq=False)
class NodeContext:
    """The inputs of one planning pass, and the remarks and ports that it collects. Arguments as in ``make_plan``."""

    settings: Settings
    inventory: Inventory
    drivers: Mapping[str, EngineDriver]
    toolchain: Toolchain
    node: dataclasses.InitVar[str | None]
    owned_pids: AbstractSet[int]
    owned_pages: int
    adjustments: Adjustments
    current_master: dataclasses.InitVar[str | None]
    gateways: Mapping[str, GatewayDriver]
    earlier: NodePlan | None
    known_engine_ports: AbstractSet[int] = frozenset()  # from an earlier pass

    def __post_init__(self, node: str | None, current_master: str | None) -> None:
        settings = self.settings
        inventory = self.inventory
        self.remarks = Remarks()
        # The order matters from here on: each method reads attributes that are set above its call.
        self.name = self._resolve_node_name(node)
        self.series = self._resolve_series()
        self.emulated = self.series == "emulated"
        if not self.emulated:
            self.toolchain = self.toolchain.model_copy(update={"emulation": None})
        self.max_holders = None if self.emulated else len(inventory.npus)  # one per die
        earlier_ports = self.earlier.ports if self.earlier else ()
        self.ports = PortPlan(inventory, self.remarks, owned_pids=self.owned_pids, earlier=earlier_ports)
        self.standalone = settings.cluster.mode == "standalone"
        self.master = self._master_name(current_master)
        self.install = find_memcache_install(settings.meta, inventory)
        self.meta_in_container = settings.meta.runner == "docker"
        self.python = self._host_python()
        self._noted_problems: set[str] = set()
        self.version = self._resolve_memcache_version() if settings.has_pool else ""
        self.conf_dir = f"{settings.paths.state}/conf"
        self.engines = [e for e in settings.engine if not e.nodes or self.name in e.nodes]

    @property
    def client_target(self) -> str:
        """The node that clients connect to. Any will do while no master is known, since no client starts until then."""
        if is_direct_cluster(self.settings):
            names = [p.name for p in self.settings.cluster.nodes]
            return self.master if self.master in names else names[0]
        return self.master

    @property
    def client_dependencies(self) -> tuple[str, ...]:
        """The ids of the local units that must be ready before a client of the pool starts.

        That is the MetaService on a standalone node, and the endpoint in a cluster. There are none without a pool, or in a
        cluster without endpoints.
        """
        if not self.settings.has_pool:
            return ()
        if is_direct_cluster(self.settings):
            return ()  # the daemon waits for the master's MetaService
        return (
            (META_ID,) if self.standalone else (ENDPOINT_ID,)
        )  # in a cluster the endpoint tracks the master

    @property
    def installed_version(self) -> str:
        """The version of the MetaService's MemCache; "" without a pool, or if the installation cannot be asked."""
        install = self._meta_install() if self.settings.has_pool else None
        return (install.memcache_version if install else None) or ""

    @property
    def running_version(self) -> str:
        """The version that the MetaService will really have. ``version`` is the one that its files are written for."""
        return self.installed_version or self.version

    def resolve_start_environment(self, unit: UnitSettings) -> StartEnvironment:
        """Returns the environment in which an engine or MemCache starts. A failure to query it is noted once."""
        start = find_start_environment(self.settings, unit, self.inventory)
        if start.problem and start.problem not in self._noted_problems:
            self._noted_problems.add(start.problem)
            basis = (
                "its last answer"
                if start.install or start.cann_env
                else "the settings and CANN's usual paths"
            )
            where = f"the image {start.image}" if start.image else "CANN"
            self.remarks.note(
                "plan.not-asked", f"{where} cannot be asked, so the plan goes by {basis}: {start.problem}"
            )
        return start

    def _master_name(self, current_master: str | None) -> str:
        """Returns this node if standalone, else ``current_master``, else [cluster] master, else ""."""
        if self.standalone:
            return self.name
        return current_master or self.settings.cluster.master or ""

    def _host_python(self) -> str:
        """Returns MemCache's interpreter on the host: [meta] python, else the one found, else kvtierd's own.

        For a container, [meta] python names an interpreter in the image, and so does not count.
        """
        if self.settings.meta.python and not self.meta_in_container:
            return self.settings.meta.python
        if self.install and self.install.python:
            return self.install.python
        return self.toolchain.python

    def _resolve_node_name(self, wanted: str | None) -> str:
        """Returns ``wanted``, else [node] name, else the peer with a local address, else the host name.

        Adds a refusal if the cluster has no peer of that name.
        """
        peers = self.settings.cluster.peers
        name = wanted or self.settings.node.name or self._peer_name_by_address() or self.inventory.hostname
        if peers and name not in {p.name for p in peers}:
            self.remarks.refuse(
                "cluster.not-a-peer",
                f"this node ({name}) is not among the peers: {', '.join(p.name for p in peers)}",
                "add it to [cluster] peers, or write [node] name",
            )
        return name

    def _peer_name_by_address(self) -> str | None:
        """Returns the name of the first peer that has an address of this host, or ``None``."""
        local_addresses = {address for nic in self.inventory.nics for address in nic.addresses}
        if self.settings.node.address:
            local_addresses.add(self.settings.node.address)
        return next((p.name for p in self.settings.cluster.peers if p.address in local_addresses), None)

    def _resolve_series(self) -> Series:
        """Returns the configured or detected series. A guess adds a note; an unknown one a refusal, and gives 800I-A2."""
        if self.settings.node.series != "auto":
            return self.settings.node.series
        guess = detect_series(self.inventory.npus)
        if guess.series is None:
            self.remarks.refuse(
                "plan.series",
                f"the hardware series is not known: {guess.note}",
                '[node] series = "300I-A2" | "800I-A2" | "A3" | "A5", or "emulated" on a machine without NPUs',
            )
            return "800I-A2"  # only so that the rest of the plan can be shown beside the refusal
        if guess.note:
            self.remarks.note("plan.series", guess.note)
        return guess.series

    def _meta_install(self) -> MemcacheInstall | None:
        """Returns the MetaService's MemCache installation, on the host or in its image; ``None`` if unknown."""
        meta = self.settings.meta
        if not self.meta_in_container:
            return self.install
        return self.resolve_start_environment(meta).install if meta.runtime == "wheel" else None

    def _resolve_memcache_version(self) -> str:
        """Returns the version in the settings, else the installed one, else "" with a refusal.

        Adds a note if the two differ, or if the installation has a problem.
        """
        meta = self.settings.meta
        start = self.resolve_start_environment(self.settings.meta)
        install = self._meta_install()
        installed_version = install.memcache_version if install else None
        if meta.version:
            if installed_version and not is_same_version(meta.version, installed_version):
                self.remarks.note(
                    "memcache.version-differs",
                    f"[meta] version is {meta.version}, but {meta.image or 'this host'} has MemCache {installed_version};"
                    " its files get the keys of the written one. Leave version out to use those of the installed one",
                )
            return meta.version
        if install is not None and installed_version:
            if install.problem:
                self.remarks.note("memcache.problem", install.problem)
            return installed_version
        problem = install.problem if install else None
        if not problem and start.image:
            problem = start.problem
        self._refuse_unknown_version(f": {problem}" if problem else "", install)
        return ""

    def _refuse_unknown_version(self, why: str, install: MemcacheInstall | None) -> None:
        """Adds the refusal for a MemCache that was not found, with a hint that fits the cause."""
        meta = self.settings.meta
        if self.meta_in_container:
            self.remarks.refuse(
                "memcache.image-version",
                f"the MemCache version in the image {meta.image} is not known{why}",
                "use an image that has memcache-hybrid"
                if install is not None
                else 'let kvtierd run the image, or write the image\'s version, as in [meta] version = "1.3.0"',
            )
        elif install is not None and install.interpreter_fault == "timeout":
            self.remarks.refuse(
                "memcache.missing",
                f"it is not known whether {self.python} has MemCache{why}",
                "try again when the host is less busy, and check the file system that the interpreter is on",
            )
        elif install is not None and install.interpreter_fault is not None:
            self.remarks.refuse(
                "memcache.missing",
                f"MemCache was not found{why}",
                "correct [meta] python: it must name a Python that has memcache-hybrid",
            )
        elif meta.runtime == "wheel":
            has_command = (
                install is not None and install.problem
            )  # the inventory's problem says how to mend it
            remedy = "do that" if has_command else f"{self.python} -m pip install memcache-hybrid"
            self.remarks.refuse(
                "memcache.missing",
                f"MemCache was not found in {self.python}{why}",
                f"{remedy}; or name its interpreter: [meta] python",
            )
        else:
            self.remarks.refuse(
                "memcache.missing",
                f"MemCache was not found at {meta.home}{why}",
                "install the run package, or write [meta] home",
            )
