"""MemCache checks: the installation, its configuration files, and conflicting processes."""

import os
import re
from urllib.parse import urlsplit

from kvtierd.base import memcache_home
from kvtierd.base.processes import SLICE
from kvtierd.base.wording import pluralize
from kvtierd.checks import (
    COMMAND_SECONDS,
    CheckContext,
    Group,
    Outcome,
    absent,
    fail,
    note,
    ok,
    unknown,
    warn,
    worst,
)
from kvtierd.cluster.certificates.validation import (
    EXPIRES_SOON_SECONDS,
    read_own_certificate,
    validity_period,
)
from kvtierd.command_lines.engine import read_line
from kvtierd.doctor.host_files import (
    find_mount,
    local_path,
    path_exists,
    read_mounts,
    resolve_links,
    stat_file,
    strip_recording_root,
)
from kvtierd.doctor.memcache_files import (
    ConfFile,
    check_file,
    find_process_confs,
    given_conf_files,
    is_link,
    is_memcache_file,
    memcache_target,
    merge_outcomes,
    read_conf_values,
)
from kvtierd.doctor.own_use import require_known_use
from kvtierd.doctor.processes import Process, host_processes, user_processes
from kvtierd.errors import ClusterError, KvtierError
from kvtierd.mmc_conf.rules import DRAM_SIZE, META_URL, METRICS_URL
from kvtierd.mmc_conf.sizes import parse_mmc_size
from kvtierd.mmc_conf.urls import MmcUrl, UrlError, parse_url
from kvtierd.mmc_conf.values import LOG_PATH
from kvtierd.mmc_conf.versions import format_pip_requirements
from kvtierd.node.planning.inputs import interpreter_users
from kvtierd.plan.environment import WITHOUT_TORCH_NPU
from kvtierd.plan.inventory import Inventory, MemcacheInstall
from kvtierd.quantities import format_duration, format_size
from kvtierd.settings.cluster import TlsSettings

GROUP = Group("memcache")
_TLS_OF_SETTINGS = "[meta] tls"
META_LOCK_FILE = "/tmp/mmc_meta_service.lock"
MEMCACHE_LOG_DIRECTORY = "/var/log/memcache_hybrid"
MEMFABRIC_LOG_DIRECTORY = "/var/log/memfabric_hybrid"
TLS_CONF_PREFIX = "ock.mmc.tls"
MIN_KEY_BITS = 3072
_META_WORDS = re.compile(
    r"\bMetaService\.main\b|mmc_meta_service$|start_meta_service(?:\.py)?$|[/.]run_meta(?:\.py)?$"
)


@GROUP.check(
    "wheels",
    title="MemCache packages",
    why="The two are built together. With mismatched versions the MetaService may start and the first engine that joins fails,"
    " or crashes in native code.",
    fix="PYTHON -m pip install memcache-hybrid==X.Y.Z 'memfabric-hybrid==X.Y.*' on every node",
)
async def check_wheels(context: CheckContext) -> Outcome:
    """memcache-hybrid and memfabric-hybrid have the same minor version.

    Warns otherwise. An unusable installation fails, or gives a note without settings. Does not apply without an
    installation.
    """
    installs = (await context.inventory()).memcache
    if not installs:
        return absent("no interpreter on this host is known to have MemCache")
    good = ", ".join(dict.fromkeys(f"{i.memcache_version} in {i.python or i.home}" for i in installs))
    return worst([_check_install(context, install) for install in installs], good)


def _check_install(context: CheckContext, install: MemcacheInstall) -> Outcome:
    if install.problem:
        return (note if context.settings is None else fail)(install.problem)
    cache = install.memcache_version or ""
    fabric = install.memfabric_version or ""
    detail = f"{install.python or install.home}: memcache-hybrid {cache}, memfabric-hybrid {fabric}"
    if cache.split(".")[:2] == fabric.split(".")[:2]:
        return ok(detail)
    if install.python == memcache_home.PYTHON:  # it has no pip
        return warn(detail, memcache_home.install_hint())
    if install.python:
        return warn(detail, f"{install.python} -m pip install {format_pip_requirements(cache)}")
    return warn(detail, f"install MemFabric's run package {cache}")


@GROUP.check(
    "import",
    title="MemCache import",
    why="If the package's native libraries do not load, engines fail when they set up their connector, after minutes"
    " of loading weights.",
    fix="run PYTHON -I -c 'import memcache_hybrid'; its last line names any missing library (MemCache needs glibc"
    " 2.28 or later, and some versions need CANN's set_env.sh)",
)
async def check_import(context: CheckContext) -> Outcome:
    """Each interpreter that has the package can import it.

    Fails otherwise. Unknown if an interpreter times out or cannot be run. Does not apply without such an interpreter.
    """
    pythons = [i.python for i in (await context.inventory()).memcache if i.python and not i.problem]
    if not pythons:
        return absent("no interpreter with the wheel")
    users = interpreter_users(context.settings) if context.settings is not None else {}
    # The interpreter may be another user's, so it gets only these of the caller's variables.
    env = {
        name: os.environ[name]
        for name in ("PATH", "LD_LIBRARY_PATH", "ASCEND_HOME_PATH")
        if name in os.environ
    }
    env |= WITHOUT_TORCH_NPU  # without all of CANN's variables, torch_npu would not load
    outcomes = []
    for python in pythons:
        argv = (python, "-I", "-c", "import memcache_hybrid")
        result = await context.view.runner.run(
            argv, timeout_seconds=COMMAND_SECONDS, env=env, user=users.get(python)
        )
        if not result.ok:
            # Slow is not broken: 1.2.0 imports torch.
            hung = result.timed_out or result.error
            outcomes.append((unknown if hung else fail)(f"{result.describe()}"))
    return worst(outcomes, f"imported in {', '.join(pythons)}")


@GROUP.check(
    "confs",
    title="Hand-written MemCache files",
    why="MemCache exits with code 0 on a comment after a value, a duplicate or unknown key, or a symbolic link. It"
    " silently ignores a line with a byte order mark or a misspelt prefix, and may then listen on the wrong"
    " address.",
    fix="kvtierctl conf check FILE lists the problems by line; or let kvtierd generate the files from its settings",
)
async def check_given_confs(context: CheckContext) -> Outcome:
    """The ``--conf`` files pass ``kvtierctl conf check``.

    Has the severity of the files' worst problem. Does not apply without ``--conf``.
    """
    files = given_conf_files(context)
    if not files:
        return absent("no --conf FILE is given")
    version, a3 = await memcache_target(context)
    outcomes = await context.look(
        "memcache.confs",
        lambda: [o for conf in files for o in check_file(context.view, conf, version, a3=a3)],
    )
    return merge_outcomes(outcomes, f"{pluralize(len(files), 'file')} as MemCache {version} reads them")


@GROUP.check(
    "per-rank",
    title="Pool memory per rank",
    why="dram.size is per rank, not per host: 640GB on a host with 16 dies requests ten terabytes. Hugepages run out,"
    " or the kernel kills the engine.",
    fix="divide the host's budget by its dies: 640 GB on 16 dies is dram.size = 40GB; kvtierd does so from [pool] dram."
    " If the file is for a standalone pool process, also pass the engines' file (dram.size = 0GB) with --conf",
)
async def check_memory_per_rank(context: CheckContext) -> Outcome:
    """``dram.size`` of the ``--conf`` files fits in host memory: once per die, or once for a standalone pool process.

    Fails above the host's total memory, and warns above its free memory and hugepages. Unknown for an invalid size.
    Applies only to mmc-local.conf files.
    """
    files = [conf for conf in given_conf_files(context) if conf.kind == "local"]
    if not files:
        return absent("no hand-written mmc-local.conf is given")
    inventory = await context.inventory()
    by_file = await context.look(
        "memcache.per-rank", lambda: {conf: read_conf_values(conf) for conf in files}
    )
    outcomes = []
    sizes = {}
    for conf, entries in by_file.items():
        try:
            if text := entries.get(DRAM_SIZE):
                sizes[conf] = parse_mmc_size(text)
        except ValueError:
            outcomes.append(unknown(f"{conf.place}: dram.size {entries[DRAM_SIZE]!r} is not a valid size"))
    engine = read_line(context.engine_argv, "", "given")
    engine_conf = engine.env.get("MMC_LOCAL_CONFIG_PATH") if engine else None
    ranks = max(1, len(inventory.npus))
    for conf, size in sizes.items():
        same_pool = [
            other_size
            for other, other_size in sizes.items()
            if by_file[other].get(META_URL) == by_file[conf].get(META_URL)
            and "standalone" not in other.path.name
        ]
        # No key marks a standalone process. It shows in engines that contribute nothing, or else in the file's name.
        standalone = 0 in same_pool or "standalone" in conf.path.name
        if size and standalone and engine_conf not in {conf.place, str(conf.path)}:
            engine_bytes = min(same_pool, default=0)
            total = size + engine_bytes * ranks
            detail = f"{format_size(size)} once (standalone pool process)"
            if engine_bytes:
                detail += (
                    f" + {format_size(engine_bytes)} x {pluralize(ranks, 'rank')} = {format_size(total)}"
                )
            fix = "lower dram.size; beside a standalone pool process, engines have dram.size = 0GB"
        else:
            total = size * ranks
            fix = ""
            detail = f"{format_size(size)} x {pluralize(ranks, 'rank')} = {format_size(total)}"
        outcomes.append(_check_fits_memory(f"{conf.place}: {detail}", total, inventory)._replace(fix=fix))
    return worst(outcomes, "; ".join(o.found for o in outcomes) or "no size is set")


def _check_fits_memory(detail: str, total_bytes: int, inventory: Inventory) -> Outcome:
    """Fails if ``total_bytes`` exceeds the host's memory, and warns if it exceeds free memory and hugepages."""
    memory = inventory.memory_total_bytes
    if total_bytes > memory:
        return fail(f"{detail}, and the host has {format_size(memory)}")
    free_hugepage_bytes = sum(pool.free_pages * pool.page_size_bytes for pool in inventory.hugepages)
    if total_bytes > inventory.memory_available_bytes + free_hugepage_bytes:
        return warn(f"{detail}, more than is free")
    return ok(detail)


@GROUP.check(
    "env-confs",
    title="MemCache files of running processes",
    why="MMC_LOCAL_CONFIG_PATH and MMC_META_CONFIG_PATH are read once, at import. A deleted or invalid file goes"
    " unnoticed until the next restart fails.",
    fix="correct the file before the engine restarts; kvtierctl conf check FILE lists its problems",
)
async def check_process_confs(context: CheckContext) -> Outcome:
    """The files in their ``MMC_*_CONFIG_PATH`` exist and are valid.

    Has the severity of the worst problem in the running processes' files. Unknown if no file is found and some
    environment cannot be read.
    """
    version, a3 = await memcache_target(context)
    view = context.view
    listed = user_processes(await host_processes(context, required=False))

    def check_files() -> Outcome:
        """Checks each MemCache file that a running process names, and merges the outcomes. Blocking."""
        process_confs = find_process_confs(view, listed)
        hidden = sum(p.env is None for p in listed)
        outcomes = []
        for file in dict.fromkeys(conf for _, _, conf in process_confs):
            pids = ", ".join(str(p.pid) for p, _, conf in process_confs if conf == file)
            if file.path.is_file() and not is_memcache_file(file):
                outcomes.append(fail(f"{file.place} contains no MemCache setting (pid {pids})"))
                continue
            outcomes += [
                Outcome(o.severity, f"{o.found} (pid {pids})", o.fix)
                for o in check_file(view, file, version, a3=a3)
            ]
        if not process_confs and hidden:
            return unknown(
                f"the environment of {pluralize(hidden, 'process')} of other users cannot be read",
                "run it as root",
            )
        return merge_outcomes(
            outcomes, f"{pluralize(len({c for _, _, c in process_confs}), 'file')} named by running processes"
        )

    return await context.look("memcache.env-confs", check_files)


@GROUP.check(
    "one-meta",
    title="MetaService instances",
    why="A host can run only one MetaService. A second one prints 'already running' and exits with code 0, even if"
    " the lock file merely belongs to another user. With two pools on a network, ranks can join the wrong one.",
    fix="stop the other one (systemctl, docker, or kill PID), then rm /tmp/mmc_meta_service.lock when it is left over",
    blocks=("meta",),
)
async def check_single_meta_service(context: CheckContext) -> Outcome:
    """No other MetaService runs, and its lock file is neither a directory nor another user's.

    Another MetaService, or a directory or socket as the lock, fails if kvtierd's MetaService needs that lock, and else
    gives a note. Warns of a leftover lock that is a link, or another user's unless the MetaService runs as root.
    """
    processes = user_processes(await host_processes(context, required=False))
    foreign = [p for p in processes if _is_meta_service(p) and not _is_started_by_kvtierd(context, p)]
    running = ok("none runs")
    if foreign:
        require_known_use(context, "MetaServices")
        detail = ", ".join(f"{p.program} (pid {p.pid})" for p in foreign)
        detail = f"a MetaService that is not kvtierd's runs: {detail}"
        if any(_shares_lock(context, p) for p in foreign):
            return fail(detail)
        running = note(detail)
    elif any(_is_meta_service(p) for p in processes):
        return ok("only kvtierd's MetaService is running")
    facts = await stat_file(context, META_LOCK_FILE)
    user = (context.settings.meta.user if context.settings else None) or "root"
    if facts is not None and facts.kind in {"directory", "socket"}:
        detail = f"{META_LOCK_FILE} is a {facts.kind}: a MetaService on the host exits with 'already running'"
        fix = f"rm -r {META_LOCK_FILE}"
        if not _has_private_lock(context):
            return fail(detail, fix)
        return worst([running, note(f"{detail}; kvtierd's has a lock file of its own", fix)], "")
    if facts is None or foreign:
        return running
    if facts.is_link or user not in {facts.user, "root"}:
        return warn(
            f"none runs, but {META_LOCK_FILE} is owned by {facts.user} ({facts.kind}), and the MetaService will run as {user}",
            f"rm {META_LOCK_FILE}",
        )
    return ok(f"none runs; {META_LOCK_FILE} is left over and does no harm")


def _has_private_lock(context: CheckContext) -> bool:
    """Returns whether kvtierd's MetaService has a lock file of its own, as in a container or the emulation."""
    settings = context.settings
    return settings is not None and (settings.meta.runner == "docker" or settings.node.series == "emulated")


def _shares_lock(context: CheckContext, process: Process) -> bool:
    """Returns whether the process and kvtierd's MetaService would use the same lock file.

    They do if both run on the host, and neither in a container or the emulation. False without settings.
    """
    if context.settings is None or _has_private_lock(context):
        return False
    try:
        theirs = local_path(context.view, f"/proc/{process.pid}/ns").joinpath("mnt").readlink()
        return theirs == local_path(context.view, "/proc/1/ns").joinpath("mnt").readlink()
    except OSError:  # a recorded host
        return not context.view.live


def _is_meta_service(process: Process) -> bool:
    """Returns whether the process is a MetaService, by its command line.

    Arguments count only for Python: grep or an editor may name the same words.
    """
    arguments = process.argv[1:4] if process.program.startswith("python") else ()
    return any(_META_WORDS.search(word) for word in (process.program, *arguments))


def _is_started_by_kvtierd(context: CheckContext, process: Process) -> bool:
    """Returns whether the process has kvtierd's cgroup, wrapper script or a configuration in its directories."""
    if f"/{SLICE}/" in (context.view.text(f"/proc/{process.pid}/cgroup") or ""):
        return True
    given = (process.env or {}).get("MMC_META_CONFIG_PATH", "")
    settings = context.settings
    kvtierd_directories = (
        (settings.paths.state, settings.paths.runtime) if settings else ("/var/lib/kvtierd", "/run/kvtierd")
    )
    runs_our_wrapper = any("kvtierd" in word and "run_meta" in word for word in process.argv)
    reads_our_conf = any(given.startswith(f"{directory}/") for directory in kvtierd_directories)
    return runs_our_wrapper or reads_our_conf


@GROUP.check(
    "log-dir",
    title="MemCache log directories",
    why="MemCache appends /logs to log_path, refuses a symbolic link, and exits with code 0 when it cannot write; with the"
    " default, MemFabric writes to /var/log/memfabric_hybrid as well.",
    fix="set ock.mmc.log_path to the absolute path of a writable directory that is not a link; kvtierd.service"
    " creates the defaults with LogsDirectory=",
    blocks=("meta",),
)
async def check_log_directories(context: CheckContext) -> Outcome:
    """They are absolute paths on writable mounts, and not symbolic links.

    Fails otherwise for MemCache's log directories, and warns for MemFabric's. Also warns of a ``log_path`` that ends in
    /logs.
    """
    view = context.view
    wanted = {MEMFABRIC_LOG_DIRECTORY: "MemFabric's own"}
    if context.settings is not None:
        wanted[f"{context.settings.paths.logs}/memcache"] = "[paths] logs"
    outcomes = []
    for conf in given_conf_files(context):
        written = (await _read_conf(context, conf)).get(LOG_PATH, "")
        if written and not written.startswith("/"):
            outcomes.append(
                fail(
                    f"{conf.place}: log_path {written!r} is relative: MemCache writes beside the Python binary"
                )
            )
        elif written.rstrip("/").endswith("/logs"):
            outcomes.append(warn(f"{conf.place}: the logs go to {written.rstrip('/')}/logs"))
        elif written or conf.kind in {"meta", "sglang-meta"}:
            wanted[written or MEMCACHE_LOG_DIRECTORY] = conf.place
    table = read_mounts(view)
    for path, why in wanted.items():
        make = warn if path == MEMFABRIC_LOG_DIRECTORY else fail  # this one is optional
        if is_link(view, path):
            outcomes.append(make(f"{path} ({why}) is a symbolic link"))
        elif (mount := find_mount(table, resolve_links(view, path))) is not None and mount.read_only:
            outcomes.append(make(f"{path} ({why}) is on {mount.directory}, which is read-only"))
    return worst(outcomes, ", ".join(wanted))


@GROUP.check(
    "tls",
    title="MemCache TLS files",
    why="MemCache exits with code 0 on a key shorter than 3072 bits, a key that others can read, or a symbolic link."
    " An expired certificate fails only when a client connects.",
    fix="create suitable files with kvtierctl certs issue; chmod 0400 the key and the certificate",
)
async def check_tls(context: CheckContext) -> Outcome:
    """Key, certificate and CA match, with valid dates, key size and file modes.

    Fails otherwise, but only warns of a near expiry or the certificate's mode. Modes count only for ``--conf`` files.
    Does not apply if MemCache's TLS is off.
    """
    sets: dict[str, tuple[str, str, str]] = {}
    settings = context.settings
    if settings is not None and settings.meta.tls:
        cluster_tls = settings.cluster.tls
        sets[_TLS_OF_SETTINGS] = (cluster_tls.ca, cluster_tls.cert, cluster_tls.key)
    for conf in given_conf_files(context):
        entries = await _read_conf(context, conf)
        if entries.get(f"{TLS_CONF_PREFIX}.enable") == "true":
            sets[conf.place] = tuple(
                entries.get(f"{TLS_CONF_PREFIX}.{n}.path", "") for n in ("ca", "cert", "key")
            )  # type: ignore[assignment]
    if not sets:
        return absent("MemCache's TLS is off")
    outcomes: list[Outcome] = []
    for where, (ca, cert, key) in sets.items():
        outcomes += await _tls_problems(context, where, ca, cert, key, copied=where == _TLS_OF_SETTINGS)
    return worst(outcomes, ", ".join(sets))


async def _tls_problems(
    context: CheckContext, where: str, ca: str, cert: str, key: str, *, copied: bool
) -> list[Outcome]:
    """Returns the faults of one set of TLS files: missing, linked, not private, mismatched, expiring or too weak.

    ``copied``: kvtierd makes copies with the modes that MemCache wants, so those of the originals do not matter.
    """
    view = context.view
    outcomes = []
    missing = [path or "(not set)" for path in (ca, cert, key) if not path or not path_exists(view, path)]
    if missing:
        return [fail(f"{where}: {', '.join(missing)} is missing")]
    if not copied:
        for path, harm in ((key, fail), (cert, warn)):
            facts = await stat_file(context, path)
            if facts is not None and facts.is_link:
                outcomes.append(fail(f"{where}: {path} is a symbolic link"))
            elif facts is not None and facts.mode & 0o077:
                outcomes.append(
                    harm(f"{where}: {path} has mode {facts.mode:04o}; MemCache is known to take 0400")
                )
    ours = TlsSettings(**{n: str(local_path(view, p)) for n, p in (("ca", ca), ("cert", cert), ("key", key))})
    try:
        identity = await context.look(cert, lambda: read_own_certificate(ours))
    except ClusterError as error:
        return [*outcomes, fail(f"{where}: {strip_recording_root(view, error.message)}", error.hint)]
    begins, ends = validity_period(identity.certificate)
    if not begins <= context.now_unix < ends:
        outcomes.append(fail(f"{where}: {cert} is not valid at this time"))
    elif ends - context.now_unix < EXPIRES_SOON_SECONDS:
        outcomes.append(warn(f"{where}: {cert} expires in {format_duration(ends - context.now_unix)}"))
    result = await context.run("openssl", "x509", "-noout", "-text", "-in", cert)
    bits = re.search(r"Public-Key: \((\d+) bit\)", result.stdout)
    if bits and int(bits[1]) < MIN_KEY_BITS:
        outcomes.append(
            fail(f"{where}: the key of {cert} has {bits[1]} bits, and MemCache requires {MIN_KEY_BITS}")
        )
    return outcomes


@GROUP.check(
    "exposed",
    title="MetaService HTTP address",
    why="The service has no authentication: anyone who reaches it can list all keys and change the pool's metadata.",
    fix="metrics_url = http://127.0.0.1:8000; kvtierd's exporter shows the metrics to others, read-only",
)
async def check_http_exposure(context: CheckContext) -> Outcome:
    """``metrics_url`` is on loopback, in ``--conf`` files and those of running processes.

    Fails for a wildcard or public address, and warns of any other but loopback. Unknown for an invalid URL. Does not
    apply without a MetaService file.
    """
    listed = user_processes(await host_processes(context, required=False))

    def list_conf_files() -> list[ConfFile]:
        """Returns the distinct MemCache files that ``--conf`` or running processes name."""
        process_confs = [conf for _, _, conf in find_process_confs(context.view, listed)]
        return list(dict.fromkeys((*given_conf_files(context), *process_confs)))

    files = [
        c
        for c in await context.look("memcache.exposed", list_conf_files)
        if c.kind in {"meta", "sglang-meta"}
    ]
    outcomes = []
    passed = []
    for conf in files:
        url_text = (await _read_conf(context, conf)).get(METRICS_URL)
        url = _parse_http_url_or_none(url_text)
        if url_text and url is None:
            outcomes.append(unknown(f"{conf.place}: metrics_url {url_text!r} is not a valid address"))
        elif url is not None and url.reach in {"any", "public"}:
            outcomes.append(fail(f"{conf.place}: {url} is open to everybody in the network"))
        elif url is not None and url.reach != "loopback":
            outcomes.append(warn(f"{conf.place}: {url} can be reached from other hosts"))
        else:
            passed.append(f"{conf.place}: {url or 'on loopback by default'}")
    return worst(outcomes, "; ".join(passed)) if files else absent("no MetaService file is known")


def _parse_http_url_or_none(text: str | None) -> MmcUrl | None:
    """Parses a URL with the scheme http, https or none; ``None`` for an empty or invalid text."""
    try:
        return parse_url(text, ("http", "https", ""), min_port=1) if text else None
    except UrlError:
        return None


@GROUP.check(
    "capacity",
    title="Pool capacity",
    why="The MetaService's /health reports ok even with no ranks. Nothing can be stored then: engines run, the pool"
    " has no hits, and no error is logged.",
    fix="kvtierctl status shows which units should hold the pool (pool holders or engines); start them",
)
async def check_capacity(context: CheckContext) -> Outcome:
    """A running MetaService has at least one rank that contributes memory.

    Fails otherwise. Uses the daemon's status, where a pool that is down gives a note. Without a daemon, asks the
    MetaService over HTTP, and does not apply if there is no answer.
    """
    if context.daemon is not None:
        state = str(context.daemon.status.get("tier_state", ""))
        reasons = "; ".join(map(str, context.daemon.status.get("tier_reasons") or ()))
        if state == "meta_up":
            return fail(f"the MetaService runs and the pool is not ready: {reasons or 'no reason is known'}")
        return (
            note(f"no MetaService: {reasons or 'none is known'}")
            if state == "down"
            else ok(f"the pool is {state}")
        )
    if not context.view.live:
        return absent("nothing runs on a recorded host")
    if context.settings_problems:
        return absent("the MetaService's address is not known")
    plan = await context.plan()
    url = plan.meta.metrics_url if plan is not None and plan.meta is not None else "http://127.0.0.1:8000"
    if urlsplit(url).scheme != "http":
        return unknown("no kvtierd answers, and the MetaService's HTTP service requires a certificate")
    from kvtierd.memcache.rest import MetaClient  # only here, since aiohttp takes long to import

    client = MetaClient(url, timeout_seconds=1.0)
    try:
        health = await client.health()
        held = await client.capacity()
    except KvtierError as error:
        return absent(f"no MetaService answers at {url} ({error.stable_code})")
    total = held.dram.total_bytes + held.hbm.total_bytes
    if not total:
        return fail(f"{url} says {health.status}, and no rank contributes memory")
    return ok(f"{format_size(total)} are held")


async def _read_conf(context: CheckContext, conf: ConfFile) -> dict[str, str]:
    return await context.look(str(conf.path), lambda: read_conf_values(conf))
