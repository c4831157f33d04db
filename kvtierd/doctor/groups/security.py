"""Security checks: permissions of keys and programs, and unauthenticated ports."""

import re
from typing import Final

from kvtierd.checks import (
    CheckContext,
    Group,
    Outcome,
    absent,
    fail,
    note,
    ok,
    warn,
    worst,
)
from kvtierd.doctor.engine_lines import plan_if_possible
from kvtierd.doctor.host_files import FileFacts, stat_file
from kvtierd.plan.network.addresses import is_loopback
from kvtierd.plan.network.closed_ports import list_closed_ports
from kvtierd.plan.units import META_ID, engine_id
from kvtierd.settings import Settings

GROUP = Group("security")
SETTINGS_FILE: Final = "/etc/kvtierd/kvtierd.toml"
SETTINGS_DIRECTORIES: Final = ("/etc/kvtierd", "/etc/kvtierd/conf.d")
SOCKET_MODE: Final = 0o660
API_KEY_NAME: Final = re.compile(r"api[-_]?key", re.IGNORECASE)
KEY_FILE_OPTION: Final = re.compile(r"^(?:ssl[-_]keyfile|.*[-_]key[-_](?:file|path))$")


@GROUP.check(
    "keys",
    title="Private key permissions",
    why="Anyone who can read a node's key can impersonate it, become master, and read and write all cached KV.",
    fix="chown root:root KEY; chmod 600 KEY; replace a key that may have leaked (kvtierctl certs issue)",
)
async def check_key_file_modes(context: CheckContext) -> Outcome:
    """Only the owner can read the keys that the settings name.

    Fails if all users have access, and warns if the group has. Missing files are skipped.
    """
    wanted = _key_files(context.settings) if context.settings is not None else {}
    outcomes = []
    for path, what in wanted.items():
        # Another check reports a missing file.
        if facts := await stat_file(context, path, follow=True):
            outcomes.append(_judge_readers(path, what, facts))
    return _combine_files(outcomes, "no key is used, or none is there")


def _key_files(settings: Settings) -> dict[str, str]:
    """Maps the path of each private key and API key in use to the setting that names it."""
    cluster = settings.cluster
    files = dict[str, str]()
    if settings.meta.tls or (cluster.mode != "standalone" and not cluster.insecure):
        files[cluster.tls.key] = "[cluster] tls"
    if cluster.mode == "etcd" and cluster.etcd.tls is not None:
        files[cluster.etcd.tls.key] = "[cluster.etcd] tls"
    if settings.observe.tls is not None:
        files[settings.observe.tls.key] = "[observe] tls"
    for name in ("api_key_file", "tls_key_file"):
        if settings.gateway is not None and (path := getattr(settings.gateway, name)):
            files.setdefault(path, f"[gateway] {name}")
    for engine in settings.engine:
        if engine.api_key_file:
            files.setdefault(engine.api_key_file, f"engine {engine.name}, api_key_file")
        for name, value in engine.args.items():
            if KEY_FILE_OPTION.fullmatch(name) and isinstance(value, str) and value.startswith("/"):
                files[value] = f"engine {engine.name}, {name}"
    return files


@GROUP.check(
    "socket",
    title="Control socket permissions",
    why="Anyone who can write to the socket can stop engines, empty the pool and change the master.",
    fix="systemctl restart kvtierd recreates it with mode 0660; the group is root's when there is no group kvtierd",
)
async def check_control_socket(context: CheckContext) -> Outcome:
    """kvtierd.sock has mode 0660 and group kvtierd or root.

    Warns otherwise, and fails if all users can write to it. Does not apply without the socket.
    """
    runtime = context.settings.paths.runtime if context.settings is not None else "/run/kvtierd"
    path = f"{runtime}/kvtierd.sock"
    facts = await stat_file(context, path)
    if facts is None:
        return absent("kvtierd does not run")
    detail = f"{path} is {facts.user}:{facts.group} {facts.mode:04o}"
    if facts.mode & 0o002:
        return fail(f"{detail}: every user of this host can control kvtierd")
    if facts.mode != SOCKET_MODE or facts.group not in {"kvtierd", "root"}:
        return warn(f"{detail}, not :kvtierd 0660")
    return ok(detail)


@GROUP.check(
    "directories",
    title="Directory permissions",
    why="kvtierd runs programs and reads files from these directories as root, so write access to them gives root"
    " access.",
    fix="chown root:root DIR; chmod 755 DIR",
)
async def check_directories(context: CheckContext) -> Outcome:
    """Only root can write to the directories in ``[paths]``.

    Fails if all users can write, and warns if a group other than root can. Notes another owner or a symbolic link.
    Missing directories are skipped.
    """
    settings = context.settings
    paths = (
        settings.paths.model_dump().values()
        if settings is not None
        else ("/var/lib/kvtierd", "/run/kvtierd", "/var/log/kvtierd")
    )
    outcomes = [
        _judge_writers(path, facts, "write there")
        for path in paths
        if (facts := await stat_file(context, path))
    ]
    return _combine_files(outcomes, "kvtierd has not run here yet")


@GROUP.check(
    "settings-file",
    title="Settings file permissions",
    why="The settings name programs that kvtierd starts, as root unless a user is set.",
    fix="chown root:kvtierd FILE; chmod 640 FILE; for a directory: chown root:root DIR; chmod 755 DIR",
)
async def check_settings_file(context: CheckContext) -> Outcome:
    """Only root can change the settings file, its directory and its drop-ins.

    Fails if all users can write, and warns if a group other than root can. Notes another owner. Missing paths are
    skipped.
    """
    settings_path = (
        str(context.settings_file.absolute())
        if context.settings_file and context.view.live
        else SETTINGS_FILE
    )
    paths = [settings_path, settings_path.rpartition("/")[0] or "/", *SETTINGS_DIRECTORIES]
    paths += [f"{d}/{n}" for d in SETTINGS_DIRECTORIES[1:] for n in context.view.names(d)]
    outcomes = [
        _judge_writers(path, facts, "change it")
        for path in dict.fromkeys(paths)
        if (facts := await stat_file(context, path, follow=True))
    ]
    return _combine_files(outcomes, "there is no settings file")


@GROUP.check(
    "listeners",
    title="Listening addresses",
    why="The MetaService, its config store and its HTTP service have no authentication. Anyone who reaches them can"
    " join the pool, and read and write the cached KV of users' prompts.",
    fix="find the process with ss -ltnp; use 127.0.0.1 in the URLs of hand-written files, as kvtierd does in its own",
)
async def check_listeners(context: CheckContext) -> Outcome:
    """Services without authentication listen on loopback only.

    Warns otherwise. Only the ports of MemCache and the exporter count.
    """
    inventory = await context.inventory()
    ports = await _loopback_only_ports(context)
    outcomes = []
    listening_count = 0
    for owner in inventory.ports_in_use:
        use = ports.get(owner.port)
        if use is None:
            continue
        listening_count += 1
        who = f", {owner.process} (pid {owner.pid})" if owner.pid else ""
        if not _is_loopback(owner.address):
            outcomes.append(
                warn(f"{owner.address}:{owner.port} ({use}{who}) can be reached from the network")
            )
    return worst(
        outcomes,
        f"{listening_count} of these listen, on loopback: {', '.join(f'{u} {p}' for p, u in ports.items())}",
    )


async def _loopback_only_ports(context: CheckContext) -> dict[int, str]:
    """Maps each port that must stay on loopback to its purpose; MemCache's two default ports without settings.

    The clients' ports are left out with TLS or in a cluster of direct clients, and the exporter's port with TLS. The
    plan names the MetaService's own.
    """
    settings = context.settings
    if settings is None:
        return {5000: "MetaService", 6000: "config store"}
    meta = settings.meta
    ports = {meta.port: "MetaService", meta.config_store_port: "config store"}
    if meta.tls or (meta.endpoint == "direct" and settings.cluster.mode != "standalone"):
        ports = {}  # they are for other nodes, with TLS
    if plan := await plan_if_possible(context):
        ports |= {
            use.port: use.purpose for use in plan.ports if use.unit == META_ID and is_loopback(use.address)
        }
    if settings.observe.tls is None and settings.observe.exporter != "off":
        ports[int(settings.observe.exporter.rpartition(":")[2])] = "exporter"
    return ports


@GROUP.check(
    "engine-api",
    title="Engine API authentication",
    why="vLLM and SGLang have no authentication by default, so an engine on 0.0.0.0 serves anyone who reaches it.",
    fix="remove its host and put a gateway with a key in front, or give the engine an API key",
)
async def check_engine_api(context: CheckContext) -> Outcome:
    """Each engine listens on loopback, has an API key, or has its port closed behind a gateway's key.

    Gives only a note otherwise. Does not apply without an engine in the settings.
    """
    settings = context.settings
    plan = await context.plan()
    if settings is None or plan is None or not settings.engine:
        return absent("the settings name no engine")
    closed_units = {port.unit for port in list_closed_ports(settings, plan)}
    outcomes = []
    for engine in settings.engine:
        has_key = engine.api_key_file is not None or any(
            map(API_KEY_NAME.search, (*engine.args, *engine.env))
        )
        if not (_is_loopback(engine.host) or has_key or engine_id(engine.name) in closed_units):
            outcomes.append(note(f"{engine.name} listens on {engine.host} and has no API key"))
    return worst(outcomes, ", ".join(f"{engine.name} on {engine.host}" for engine in settings.engine))


def _is_loopback(address: str) -> bool:
    """Returns whether the text is a loopback address, also IPv4-mapped, or "localhost". Resolves no name."""
    return address == "localhost" or is_loopback(address.removeprefix("::ffff:"))


def _judge_readers(path: str, what: str, facts: FileFacts) -> Outcome:
    """Judges who can read a key."""
    detail = f"{path} ({what}) has mode {facts.mode:04o}"
    if facts.mode & 0o007:
        return fail(f"{detail}: every user of this host can read it", f"chmod 600 {path}")
    if facts.mode & 0o070:
        return warn(f"{detail}: group {facts.group} can read it", f"chmod 600 {path}")
    return ok(f"{path} {facts.mode:04o}")


def _judge_writers(path: str, facts: FileFacts, action: str) -> Outcome:
    """Judges who but root can write to a file or directory. ``action`` words that, such as "change it"."""
    if facts.is_link:
        return note(f"{path} is a symbolic link")
    if facts.mode & 0o002:
        return fail(f"{path} has mode {facts.mode:04o}: every user of this host can {action}")
    if facts.mode & 0o020 and facts.group != "root":
        return warn(f"{path} has mode {facts.mode:04o}: group {facts.group} can {action}")
    if facts.user != "root":
        return note(f"{path} is owned by {facts.user}")
    return ok(f"{path} {facts.mode:04o}")


def _combine_files(outcomes: list[Outcome], why_none: str) -> Outcome:
    return worst(outcomes, ", ".join(o.found for o in outcomes)) if outcomes else absent(why_none)
