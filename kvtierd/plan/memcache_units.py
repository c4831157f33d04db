"""Unit specifications for what kvtierd itself runs: endpoint, MetaService, pool holders.

Times come from measurements on MemCache 1.3.0: a MetaService is up in about 0.8 s, needs 4 to 5 s to stop, and
can open its ports and still give up within 3 s, hence the hold-off.
"""

from kvtierd.plan.docker import IMAGE_CANN_HOME
from kvtierd.plan.memcache.launcher import MemcacheLauncher, build_memcache_launcher
from kvtierd.plan.model import (
    HttpProbe,
    LogProbe,
    MetaAddress,
    Readiness,
    RestartPolicy,
    StopPolicy,
    TcpProbe,
    UnitSpec,
)
from kvtierd.plan.node_context import NodeContext
from kvtierd.plan.pool.conf_files import MemcacheConf
from kvtierd.plan.pool.memory import PlannedHolder, pool_holders
from kvtierd.plan.runner.toolchain import Toolchain
from kvtierd.plan.units import (
    ENDPOINT_ID,
    FATAL_EXITS,
    HUGEPAGE_FILES,
    LEASE_FILE,
    META_ID,
    SHARED_MEMORY,
    STOP_SECONDS,
    allocation_seconds,
    pool_id,
)

# Messages of MemCache and of our start script after which a restart cannot help.
META_FATAL = (
    "Invalid key",
    "was empty or in wrong type",
    "exists more than once",
    "is a symlink",
)
# With MemCache's own TLS a first message is lost now and then, and each further try begins 28 s later (1.3.0).
TLS_JOIN_SECONDS = 180.0
EMULATED_JOIN_SECONDS = 60.0
JOIN_SECONDS = 600.0  # what MemFabric itself allows for a join


def plan_memcache_units(node: NodeContext, memcache: MemcacheConf, *, hugepages: bool) -> list[UnitSpec]:
    """Returns the units of the MetaService and, where the node has them, of the endpoint and pool holders."""
    meta = node.settings.meta
    launcher = build_memcache_launcher(node, memcache.pool.protocol).with_operator_env(meta.env, node.remarks)
    units = []
    if meta.endpoint == "relay":
        units.append(_endpoint_unit(node.toolchain, memcache.address, f"{node.conf_dir}/endpoint.json"))
    units.append(_meta_unit(node, memcache, launcher))
    if memcache.pool.placement == "standalone":
        if node.meta_in_container and launcher.start.install is None and not node.emulated:
            node.remarks.note(
                "memcache.image-cann",
                f"pool holders look for CANN in {IMAGE_CANN_HOME} of {meta.image},"
                " as engines in containers do; the driver's libraries are the host's",
            )
        holders = pool_holders(memcache.pool, memcache.adjustments, memcache.ssd)
        units += [_pool_unit(node, memcache, launcher, holder, hugepages=hugepages) for holder in holders]
    return units


def _endpoint_unit(toolchain: Toolchain, address: MetaAddress, config_path: str) -> UnitSpec:
    """Builds the unit of the local endpoint, which engines connect to. It has no dependencies."""
    ports = (_port_of_url(address.client_meta_url), _port_of_url(address.client_config_store_url))
    return UnitSpec(
        id=ENDPOINT_ID,
        kind="endpoint",
        name="main",
        argv=(toolchain.python, "-P", "-m", "kvtierd.endpoint", "--config", config_path),
        env=dict(toolchain.base_env),
        files=(config_path,),
        ports=ports,
        readiness=Readiness(
            probes=tuple(TcpProbe(port=port) for port in ports), deadline_seconds=15, liveness_seconds=None
        ),
        restart=RestartPolicy(first_seconds=0.1, longest_seconds=5, limit=30),
        stop=StopPolicy(timeout_seconds=15),  # it first lets loads and saves end
    )


def _meta_unit(node: NodeContext, memcache: MemcacheConf, launcher: MemcacheLauncher) -> UnitSpec:
    """Builds the unit of the MetaService, by wheel or by run package, on the host or in a container."""
    toolchain = node.toolchain
    address = memcache.address
    conf_path = f"{node.conf_dir}/mmc-meta.conf"
    tls = memcache.tls.http if memcache.tls is not None else None
    is_elected = node.settings.cluster.mode in {"lease", "etcd"}
    argv, env = launcher.build_command(
        toolchain,
        name=META_ID,
        command=(launcher.program,) if launcher.program else (launcher.python, toolchain.run_meta_script),
        env={**launcher.meta_env, "MMC_META_CONFIG_PATH": conf_path},
    )
    return UnitSpec(
        id=META_ID,
        kind="meta",
        name="main",
        argv=argv,
        env=env,
        user=launcher.user,
        cwd=launcher.cwd(META_ID),
        files=(conf_path,),
        ports=(
            _port_of_url(address.server_meta_url),
            _port_of_url(address.server_config_store_url),
            _port_of_url(address.metrics_url),
        ),
        namespace=toolchain.namespace,
        readiness=Readiness(
            # The daemon separately checks the response body and which process owns the port.
            probes=(HttpProbe(url=f"{address.metrics_url}/health", tls=tls),),
            deadline_seconds=30,
            holdoff_seconds=3,
            interval_seconds=0.1,
            timeout_seconds=2,
            liveness_seconds=node.settings.meta.kill_silent_after_seconds,
            kill_when_hung=True,  # its end is unclean in any case
        ),
        restart=RestartPolicy(
            first_seconds=0.1,
            longest_seconds=30,
            limit=20,
            # Our start script distinguishes an inaccessible lock from a held one; MemCache's program does not.
            fatal_patterns=(*META_FATAL, "already running") if launcher.program else META_FATAL,
            fatal_exit_codes=FATAL_EXITS,
        ),
        stop=StopPolicy(timeout_seconds=STOP_SECONDS),
        guard_file=f"{node.settings.paths.runtime}/{LEASE_FILE}" if is_elected else None,
    )


def _pool_unit(
    node: NodeContext,
    memcache: MemcacheConf,
    launcher: MemcacheLauncher,
    holder: PlannedHolder,
    *,
    hugepages: bool,
) -> UnitSpec:
    """Builds the unit of a pool holder: a LocalService in a process of its own that contributes DRAM and disks.

    ``hugepages`` only adds a container's mount.
    """
    name, die, dram_bytes, conf_name = holder
    conf_path = f"{node.conf_dir}/{conf_name}"
    toolchain = node.toolchain
    ssd = memcache.ssd
    devices = () if node.emulated else (die,)
    device = die if node.emulated else launcher.device_number_in_holder(die)
    disks = ssd.owned_by(pool_id(name)) if ssd else ()
    paths = tuple(disk.path for disk in disks)
    ssd_seconds = ssd.start_seconds if ssd and disks else 0
    join_seconds = JOIN_SECONDS + allocation_seconds(dram_bytes)
    if node.emulated:
        join_seconds = TLS_JOIN_SECONDS if memcache.tls is not None else EMULATED_JOIN_SECONDS
    # The operator's deadline replaces the whole sum, including the time for the SSDs.
    join_seconds = node.settings.pool.ready_within or join_seconds + ssd_seconds
    deadline_args = ("--init-deadline", f"{join_seconds:g}")
    # UBS IO never takes a failed disk back. This changes the digest, so that apply restarts a holder that outlived one.
    failures = sum(memcache.adjustments.ssd_failures.get(disk.name, 0) for disk in disks)
    marker = {"KVTIER_SSD_FAILURES": str(failures)} if failures else {}
    argv, env = launcher.build_command(
        toolchain,
        name=pool_id(name),
        command=(launcher.python, toolchain.run_pool_script, "--device", str(device), *deadline_args),
        env={**launcher.pool_env, **marker, "MMC_LOCAL_CONFIG_PATH": conf_path},
        disks=paths,
        devices=devices,
        # The pool's memory is here, shared with the other members on this host.
        directories=(SHARED_MEMORY, *((HUGEPAGE_FILES,) if hugepages else ())),
    )
    return UnitSpec(
        id=pool_id(name),
        kind="pool",
        name=name,
        argv=argv,
        env=env,
        user=launcher.user,
        cwd=launcher.cwd(pool_id(name)),
        devices=devices,
        files=(conf_path,),
        disks=paths,
        after=node.client_dependencies,
        namespace=toolchain.namespace,
        readiness=Readiness(
            # kvtierd/memcache/run_pool.py prints this once it has joined.
            probes=(LogProbe(contains="kvtierd-pool ready"),),
            deadline_seconds=join_seconds + 30,  # the holder gives up first, and says why
        ),
        restart=RestartPolicy(
            first_seconds=0.5,
            longest_seconds=60,
            limit=20,
            fatal_exit_codes=FATAL_EXITS,
        ),
        stop=StopPolicy(timeout_seconds=STOP_SECONDS),
    )


def _port_of_url(url: str) -> int:
    return int(url.rsplit(":", 1)[1])
