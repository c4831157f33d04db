"""Resolves what all planning steps share: the node's name, hardware series, master and MemCache installation."""

from __future__ import annotations

from collections.abc import Mapping
from collections.abc import Set as AbstractSet

from kvtierd.plan.adjustments import Adjustments
from kvtierd.plan.direct import (
    is_direct_cluster,
)
from kvtierd.plan.engine import EngineDriver
from kvtierd.plan.environment import find_install
from kvtierd.plan.gateway import GatewayDriver
from kvtierd.plan.inventory import Inventory
from kvtierd.plan.model import (
    Series,
)
from kvtierd.plan.ports import PortPlan
from kvtierd.plan.remarks import Remarks
from kvtierd.plan.series import detect_series
from kvtierd.plan.toolchain import Toolchain
from kvtierd.settings import Settings


class NodeContext:
    """The inputs of one planning pass, and the remarks and ports that it collects. Arguments as in ``make_plan``."""

    def __init__(
        self,
        settings: Settings,
        inventory: Inventory,
        drivers: Mapping[str, EngineDriver],
        toolchain: Toolchain,
        node: str | None,
        owned_pids: AbstractSet[int],
        owned_pages: int,
        adjustments: Adjustments,
        master: str | None,
        *,
        gateways: Mapping[str, GatewayDriver],
    ) -> None:
        self.settings = settings
        self.adjustments = adjustments
        self.inventory = inventory
        self.drivers = drivers
        self.gateways = gateways
        self.owned_pages = owned_pages
        self.owned_pids = owned_pids
        self.remarks = Remarks()
        self.name = self._node_name(node)
        self.series = self._series()
        self.emulated = self.series == "emulated"
        self.toolchain = toolchain if self.emulated else toolchain.model_copy(update={"emulation": None})
        self.max_holders = None if self.emulated else len(inventory.npus)  # one per die
        self.ports = PortPlan(inventory, self.remarks, owned_pids=owned_pids)
        self.standalone = settings.cluster.mode == "standalone"
        self.master = self.name if self.standalone else master or settings.cluster.master or ""
        self.install = find_install(settings.meta, inventory)
        self.meta_in_container = settings.meta.runner == "docker"
        self.python = (
            (None if self.meta_in_container else settings.meta.python)
            or (self.install.python if self.install else None)
            or toolchain.python
        )
        self.version = self._memcache_version() if settings.has_pool else ""
        self.conf_dir = f"{settings.paths.state}/conf"
        self.engines = [e for e in settings.engine if not e.nodes or self.name in e.nodes]

    @property
    def client_target(self) -> str:
        """The node that clients connect to. Any will do while no master is known, since no client starts until then."""
        if is_direct_cluster(self.settings):
            names = [p.name for p in self.settings.cluster.nodes]
            return self.master if self.master in names else names[0]
        return self.master

    def _node_name(self, wanted: str | None) -> str:
        peers = self.settings.cluster.peers
        name = wanted or self.settings.node.name or self._by_address() or self.inventory.hostname
        if peers and name not in {p.name for p in peers}:
            self.remarks.refuse(
                "cluster.not-a-peer",
                f"this node ({name}) is not among the peers: {', '.join(p.name for p in peers)}",
                "add it to [cluster] peers, or write [node] name",
            )
        return name

    def _by_address(self) -> str | None:
        mine = {address for nic in self.inventory.nics for address in nic.addresses}
        if self.settings.node.address:
            mine.add(self.settings.node.address)
        return next((p.name for p in self.settings.cluster.peers if p.address in mine), None)

    def _series(self) -> Series:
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

    def _memcache_version(self) -> str:
        meta = self.settings.meta
        if meta.version:
            return meta.version
        if self.meta_in_container:
            self.remarks.refuse(
                "memcache.image-version",
                f"the MemCache version in the image {meta.image} is not known: kvtierd does not look into images",
                'write it: [meta] version = "1.3.0"; the image says it with: pip show memcache-hybrid',
            )
            return ""
        if self.install is not None and self.install.memcache_version:
            if self.install.problem:
                self.remarks.note("memcache.problem", self.install.problem)
            return self.install.memcache_version
        where = f"in {self.python}" if meta.runtime == "wheel" else f"at {meta.home}"
        why = f": {self.install.problem}" if self.install and self.install.problem else ""
        self.remarks.refuse(
            "memcache.missing",
            f"MemCache was not found {where}{why}",
            f"{self.python} -m pip install memcache-hybrid; or name its interpreter: [meta] python"
            if meta.runtime == "wheel"
            else "install the run package, or write [meta] home",
        )
        return ""
