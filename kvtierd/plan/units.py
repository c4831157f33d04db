"""Unit specifications for what kvtierd itself runs: endpoint, MetaService, pool holders.

Times come from measurements on MemCache 1.3.0: a MetaService is up in about 0.8 s, needs 4 to 5 s to stop, and
can open its ports and still give up within 3 s, hence the hold-off.
"""

from __future__ import annotations

import difflib
from collections.abc import Mapping, Sequence

from kvtierd.base.wording import unit_name
from kvtierd.errors import UsageError
from kvtierd.plan.memcache.launcher import MemcacheLauncher
from kvtierd.plan.model import (
    HttpProbe,
    HttpTls,
    LogProbe,
    MetaAddress,
    Readiness,
    RestartPolicy,
    SsdPlan,
    StopPolicy,
    TcpProbe,
    UnitSpec,
)
from kvtierd.plan.runner.toolchain import Toolchain
from kvtierd.quantities import GIB

ENDPOINT_ID = "kvtier-endpoint-main"
META_ID = "kvtier-meta-main"
LEASE_FILE = "lease"  # in the runtime directory: until when the MetaService may run

# Messages of MemCache and of our start script after which a restart cannot help.
META_FATAL = (
    "Invalid key",
    "was empty or in wrong type",
    "exists more than once",
    "is a symlink",
)
# Of our own start scripts (78: no usable MemCache or configuration) and the emulation's launcher (77: cannot launch).
FATAL_EXITS = (77, 78)
STOP_SECONDS = 15.0
# Docker kills the container after this. Less than STOP_SECONDS, so that its client outlives the container.
CONTAINER_STOP_SECONDS = 12.0
# With MemCache's own TLS a first message is lost now and then, and each further try begins 28 s later (1.3.0).
TLS_JOIN_SECONDS = 180.0
EMULATED_JOIN_SECONDS = 60.0
JOIN_SECONDS = 600.0  # what MemFabric itself allows for a join
HUGEPAGE_FILES = "/dev/hugepages"
SHARED_MEMORY = "/dev/shm"  # noqa: S108 - where MemCache keeps a pool's memory


def pool_id(name: int | str) -> str:
    """Returns the unit id of a pool holder, from its number or the name of an added holder."""
    return f"kvtier-pool-{name}"


def engine_id(name: str) -> str:
    """Returns the unit id of an engine."""
    return f"kvtier-engine-{name}"


def gateway_id(name: str) -> str:
    """Returns the unit id of a gateway."""
    return f"kvtier-gateway-{name}"


def _port_of_url(url: str) -> int:
    return int(url.rsplit(":", 1)[1])


def endpoint_unit(toolchain: Toolchain, address: MetaAddress, config_path: str) -> UnitSpec:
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


def meta_unit(
    toolchain: Toolchain,
    address: MetaAddress,
    *,
    launcher: MemcacheLauncher,
    conf_path: str,
    guard_file: str | None = None,
    tls: HttpTls | None = None,
    kill_silent_after_seconds: float | None = None,
) -> UnitSpec:
    """Builds the unit of the MetaService, by wheel or by run package, on the host or in a container.

    ``tls`` is only for the health probe.
    """
    argv, env = launcher.build_command(
        toolchain,
        name=META_ID,
        command=(launcher.program,) if launcher.program else (launcher.python, toolchain.run_meta_script),
        env={**launcher.meta_env, "MMC_META_CONFIG_PATH": conf_path},
        stop_seconds=CONTAINER_STOP_SECONDS,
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
            liveness_seconds=kill_silent_after_seconds,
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
        guard_file=guard_file,
    )


def allocation_seconds(dram_bytes: int) -> int:
    """Returns the time allowed for taking a holder's memory: a second a GiB, as one thread zeroes every page."""
    return dram_bytes // GIB


def pool_unit(
    toolchain: Toolchain,
    die: int,
    *,
    launcher: MemcacheLauncher,
    conf_path: str,
    emulated: bool,
    hugepages: bool,
    after: tuple[str, ...],
    dram_bytes: int = 0,
    ready_within_seconds: float | None = None,
    tls: bool = False,
    name: str = "",
    ssd: SsdPlan | None = None,
    ssd_failures: Mapping[str, int] | None = None,
) -> UnitSpec:
    """Builds the unit of a pool holder: a LocalService in a process of its own that contributes DRAM and disks.

    ``dram_bytes`` and ``tls`` only lengthen the deadline to join, and ``hugepages`` only adds a container's mount.
    ``ssd_failures`` enters the digest, so that a holder that outlived a disk becomes stale. ``name`` defaults to the
    die.
    """
    name = name or str(die)
    devices = () if emulated else (die,)
    device = die if emulated else launcher.device_number_in_holder(die)
    disks = ssd.owned_by(pool_id(name)) if ssd else ()
    paths = tuple(disk.path for disk in disks)
    ssd_seconds = ssd.start_seconds if ssd and disks else 0
    join_seconds = JOIN_SECONDS + allocation_seconds(dram_bytes)
    if emulated:
        join_seconds = TLS_JOIN_SECONDS if tls else EMULATED_JOIN_SECONDS
    # The operator's deadline replaces the whole sum, including the time for the SSDs.
    join_seconds = ready_within_seconds or join_seconds + ssd_seconds
    deadline_args = ("--init-deadline", f"{join_seconds:g}")
    # UBS IO never takes a failed disk back. This changes the digest, so that apply restarts a holder that outlived one.
    failures = sum((ssd_failures or {}).get(disk.name, 0) for disk in disks)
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
        stop_seconds=CONTAINER_STOP_SECONDS,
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
        after=after,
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


def resolve_unit(name: str, known: Sequence[str]) -> str:
    """Returns the unit id for what an operator types: the id, ``pool-0``, ``meta``, or an engine's name.

    Raises:
        UsageError: it names no unit.
    """
    wanted = name.removesuffix(".service")
    candidates = [wanted, f"kvtier-{wanted}", f"kvtier-{wanted}-main", f"kvtier-engine-{wanted}"]
    if wanted == "gateway":  # a node has one, whatever its name
        candidates += [unit for unit in known if unit.startswith(gateway_id(""))]
    for candidate in candidates:
        if candidate in known:
            return candidate
    names = [unit_name(unit) for unit in known]
    # An id is kvtier-KIND-NAME. A typing mistake is compared with the bare NAME too.
    spellings = {unit.split("-", 2)[-1]: unit_name(unit) for unit in known} | {name: name for name in names}
    near = difflib.get_close_matches(unit_name(wanted), spellings, n=1, cutoff=0.5)
    raise UsageError(
        f"there is no unit {name!r}",
        hint=(f"did you mean {spellings[near[0]]!r}? " if near else "")
        + f"units: {', '.join(names) or 'none'}",
        code="unit.unknown",
    )
