"""Builds a node's MemCache and endpoint configuration and renders its files."""

import dataclasses
import json
from collections.abc import Mapping, Sequence
from typing import Any, Literal

from kvtierd.errors import ConfError
from kvtierd.mmc_conf.lookup import find_key_spec
from kvtierd.mmc_conf.model import LocalConf, MetaConf
from kvtierd.mmc_conf.render import render_local, render_meta
from kvtierd.mmc_conf.versions import ADMITTED_MARK, GATED_VERSIONS
from kvtierd.plan.adjustments import NO_ADJUSTMENTS, Adjustments, eviction_thresholds
from kvtierd.plan.memcache.batch_limit import BATCH_LIMIT, has_ssds, raises_batch_limit
from kvtierd.plan.memcache.limits import allows_ranks_without_memory
from kvtierd.plan.model import FileSpec, MemcacheTls, MetaAddress, PoolPlan, SsdPlan
from kvtierd.plan.network.addresses import bracket_ipv6, hcom_url, node_address
from kvtierd.plan.network.direct import is_direct_cluster
from kvtierd.plan.network.tls import tls_conf_keys
from kvtierd.plan.pool.memory import PlannedHolder, pool_holders
from kvtierd.plan.remarks import Remarks
from kvtierd.plan.units import pool_id
from kvtierd.settings import Settings


@dataclasses.dataclass(frozen=True, slots=True)
class MemcacheConf:
    """The MemCache configuration derived from settings, addresses and pool.

    Attributes:
        settings: The settings.
        address: The MetaService's URLs.
        pool: The pool.
        directory: Where the files are.
        node: This node.
        master: The node that clients without an endpoint connect to.
        tls: MemCache's own TLS, where it is on.
        version: The MemCache version; "" if unknown.
        adjustments: Policy changes, with only the holders that fit this node.
        ssd: The SSD tier, if there is one.
        engine_file: The name of the engines' file.
    """

    settings: Settings
    address: MetaAddress
    pool: PoolPlan
    directory: str
    node: str
    master: str
    tls: MemcacheTls | None = None
    version: str = ""
    adjustments: Adjustments = NO_ADJUSTMENTS
    ssd: SsdPlan | None = None
    engine_file: str = "mmc-local.conf"

    def for_engine(self, unit: str) -> MemcacheConf:
        """Returns this configuration, or a copy with its own size and file if the policy has enlarged the engine."""
        size_bytes = self.pool.rank_bytes(unit)
        if size_bytes == self.pool.dram_bytes_per_provider:
            return self
        pool = self.pool.model_copy(update={"dram_bytes_per_provider": size_bytes})
        return dataclasses.replace(self, pool=pool, engine_file=f"mmc-local-{unit}.conf")

    @property
    def meta(self) -> MetaConf:
        """The configuration of the MetaService, with its bind addresses, and MemCache's own batch limit."""
        meta = self.settings.meta
        pool = self.settings.pool
        high, low = eviction_thresholds(pool, self.ssd, self.adjustments)
        return MetaConf(
            meta_service_url=self.address.server_meta_url,
            config_store_url=self.address.server_config_store_url,
            metrics_url=self.address.metrics_url,
            log_level=meta.log_level,
            log_path=f"{self.settings.paths.logs}/memcache",
            evict_threshold_high=high,
            evict_threshold_low=low,
            lease_ttl_ms=round(meta.lease_ttl * 1000),
            world_size=self.pool.world_size,
            extra=self._extra_conf_keys("meta", meta.conf),
        )

    @property
    def provider(self) -> LocalConf:
        """The configuration of a rank that contributes memory."""
        return self._rank_conf(self.pool.dram_bytes_per_provider)

    @property
    def holder(self) -> LocalConf:
        """The configuration of a pool holder. It uses the master's address even if engines use the alias."""
        if not is_direct_cluster(self.settings):
            return self.provider
        host = bracket_ipv6(node_address(self.settings.cluster, self.master))
        meta = self.settings.meta
        return self.provider.model_copy(
            update={
                "meta_service_url": f"tcp://{host}:{meta.port}",
                "config_store_url": f"tcp://{host}:{meta.config_store_port}",
            }
        )

    @property
    def engine(self) -> LocalConf:
        """The configuration of an engine's ranks, which contribute memory unless the pool has holders."""
        return self.provider if self.pool.placement == "engine" else self._rank_conf(0)

    @property
    def admin(self) -> LocalConf:
        """The configuration of the purge client. It bypasses the endpoint, which holds requests during a purge."""
        # It takes no memory whatever its file says, but an old release refuses a file without any.
        conf = self._rank_conf(0) if allows_ranks_without_memory(self.version) else self.provider
        return conf.model_copy(
            update={
                "meta_service_url": self.address.server_meta_url,
                "config_store_url": self.address.server_config_store_url,
            }
        )

    @property
    def engine_conf_path(self) -> str:
        return f"{self.directory}/{self.engine_file}"

    def _holder_conf(self, holder: PlannedHolder) -> LocalConf:
        """Returns one holder's configuration, with its size and the conf keys of any SSDs that it owns."""
        conf = self.holder.model_copy(update={"dram_size_bytes": holder.dram_bytes})
        if self.ssd is None or not (disks := self.ssd.owned_by(pool_id(holder.name))):
            return conf
        from kvtierd.plan.pool.ssd import ssd_owner_conf_keys

        keys = ssd_owner_conf_keys(self.settings, [disk.path for disk in disks], self.version)
        return conf.model_copy(update={"extra": self._extra_conf_keys("local", keys)})

    def _rank_conf(self, dram_bytes: int) -> LocalConf:
        """Returns the mmc-local.conf values of a rank that contributes this much memory."""
        return LocalConf(
            meta_service_url=self.address.client_meta_url,
            config_store_url=self.address.client_config_store_url,
            world_size=self.pool.world_size,
            protocol=self.pool.protocol,
            hcom_url=hcom_url(self.settings, self.node, self.pool.protocol),
            dram_size_bytes=dram_bytes,
            max_dram_size_bytes=self.pool.ceilings.rank_bytes,
            log_level=self.settings.meta.log_level,
            extra=self._extra_conf_keys("local", self.settings.meta.local_conf),
        )

    def _extra_conf_keys(self, kind: Literal["meta", "local"], written: Mapping[str, str]) -> dict[str, str]:
        """Returns the operator's conf keys, overridden by those that turn TLS on."""
        return {**written, **tls_conf_keys(self.tls, kind, self.version)}

    def render_files(self, remarks: Remarks, gate_versions: Sequence[str], *, a3: bool) -> list[FileSpec]:
        """Returns the files of the endpoint and MemCache; an invalid value adds a refusal.

        ``gate_versions`` decide on the reuse gate, as in ``why_no_gate``. Without a MemCache version, it returns only the
        endpoint's files.
        """
        version = self.version
        # kvtierd.plan.memcache_units and kvtierd.node.stores.plan repeat some of these file names.
        files: list[FileSpec] = []
        if self.settings.meta.endpoint == "relay":
            files.append(self._file_in_conf_dir("endpoint.json", self._render_endpoint_json()))
            files.append(self._file_in_conf_dir("memcache-version", self._render_versions(gate_versions)))
            # See ``endpoint.config.read_ssd_write_seconds``.
            ssd_lease = f"{self.settings.meta.lease_ttl:g}" if has_ssds(self.settings) else "none"
            files.append(self._file_in_conf_dir("ssd-lease-seconds", f"{ssd_lease}\n"))
        if not version:
            return files
        try:
            # check_direct has already decided whether it may listen beyond loopback.
            exposed = is_direct_cluster(self.settings)
            batch_limit = BATCH_LIMIT if raises_batch_limit(self.settings, *gate_versions) else None
            meta = self.meta.model_copy(update={"batch_limit": batch_limit})
            text = render_meta(meta, version, allow_exposed=exposed)
            files.append(self._meta_file(text))
            # pool_holders gives holders the same file only if their configuration is the same, so any one can render it.
            holders_by_file = {h.file: h for h in pool_holders(self.pool, self.adjustments, self.ssd)}
            for name, holder in holders_by_file.items():
                files.append(
                    self._file_in_conf_dir(name, render_local(self._holder_conf(holder), version, a3=a3))
                )
            confs = [self, *(self.for_engine(share.unit) for share in self.pool.shares if share.added_bytes)]
            files += [
                self._file_in_conf_dir(c.engine_file, render_local(c.engine, version, a3=a3)) for c in confs
            ]
            files.append(
                self._file_in_conf_dir("mmc-local-admin.conf", render_local(self.admin, version, a3=a3))
            )
        except ConfError as error:
            remarks.refuse(error.stable_code, error.message, error.hint)
        return files

    def _meta_file(self, content: str) -> FileSpec:
        """Returns mmc-meta.conf. With a secret among the operator's keys, only the MetaService's user can read it."""
        file = self._file_in_conf_dir("mmc-meta.conf", content)
        specs = (find_key_spec("meta", name) for name in self.settings.meta.conf)
        if any(spec is not None and spec.secret for spec in specs):
            return file.model_copy(update={"mode": "0600", "user": self.settings.meta.user})
        return file

    def _file_in_conf_dir(self, name: str, content: str) -> FileSpec:
        """Returns the specification of a file in the conf directory. Writes nothing."""
        return FileSpec(path=f"{self.directory}/{name}", content=content)

    def _render_versions(self, versions: Sequence[str]) -> str:
        """Returns the text from which ``endpoint.config.wants_gate`` decides."""
        admitted = set(self.settings.pool.admitted_memcache) - GATED_VERSIONS
        words = [version + ADMITTED_MARK if version in admitted else version for version in versions]
        return " ".join(dict.fromkeys(words)) + "\n"

    def _render_endpoint_json(self) -> str:
        config: dict[str, Any] = {
            "listen": {
                "meta": self.address.client_meta_url.removeprefix("tcp://"),
                "config_store": self.address.client_config_store_url.removeprefix("tcp://"),
            },
            "target": {
                "meta": self.address.server_meta_url.removeprefix("tcp://"),
                "config_store": self.address.server_config_store_url.removeprefix("tcp://"),
            },
            "control_socket": f"{self.settings.paths.runtime}/endpoint.sock",
            "state_file": f"{self.settings.paths.runtime}/endpoint-state.json",
            # It has no effect, but is part of a running endpoint's digest.
            "purge_on_unclean": True,
        }
        if not self.settings.pool.reuse_gate:  # only then, since the file is part of the endpoint's digest
            config["reuse_gate"] = False
        if self.settings.cluster.mode != "standalone":
            # This also replaces target and state_file.
            config |= self._endpoint_cluster_config()
        return json.dumps(config, indent=2) + "\n"

    def _endpoint_cluster_config(self) -> dict[str, Any]:
        """Returns the cluster's entries of endpoint.json. The daemon sets the target once it knows the master."""
        cluster = self.settings.cluster
        tls = {"ca": cluster.tls.ca, "cert": cluster.tls.cert, "key": cluster.tls.key}
        may_be_master = cluster.mode != "lease" or self.node in cluster.voters
        # Only where it is set: a changed file restarts the endpoint.
        relays = cluster.relay_processes if may_be_master else None
        return {
            **({"relay_processes": relays} if relays else {}),
            "target": None,
            "cluster": cluster.name,
            "node": self.node,
            "peer_listen": _host_port(node_address(cluster, self.node), cluster.endpoint_port),
            "peers": [
                {"name": p.name, "address": _host_port(p.address, cluster.endpoint_port)}
                for p in cluster.nodes
            ],
            "tls": None if cluster.insecure else tls,
            "insecure": cluster.insecure,
            # The highest epoch must outlive a reboot.
            "state_file": f"{self.settings.paths.state}/endpoint-state.json",
        }


def _host_port(host: str, port: int) -> str:
    return f"{bracket_ipv6(host)}:{port}"
