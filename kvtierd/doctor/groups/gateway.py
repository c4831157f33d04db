"""Checks of the gateway: its key files, certificate, exposure and workers."""

import contextlib
import ssl
import time
from pathlib import Path
from typing import Final

from kvtierd.base.secrets.client_keys import read_client_keys
from kvtierd.base.secrets.files import MIN_SECRET_CHARS
from kvtierd.base.secrets.old_key_lines import find_old_lines
from kvtierd.checks import CheckContext, Group, Outcome, absent, fail, ok, unknown, warn, worst
from kvtierd.cluster.certificates.validation import EXPIRES_SOON_SECONDS, validity_period
from kvtierd.doctor.host_files import local_path, path_exists
from kvtierd.doctor.own_use import require_daemon
from kvtierd.node.planning.inputs import default_gateway_user
from kvtierd.plan.gateways.launch import GATEWAY_USER
from kvtierd.plan.network.addresses import is_loopback
from kvtierd.settings import GatewaySettings

GROUP = Group("gateway")
X509_V_FLAG_NO_CHECK_TIME: Final = 0x200000
NO_GATEWAY_REASON: Final = "no gateway runs on this node"


async def _local_gateway(context: CheckContext) -> GatewaySettings | None:
    """Returns the gateway's settings with its default user filled in; ``None`` unless they place it on this node.

    The gateway need not be running.
    """
    if context.settings is None or context.settings.gateway is None:
        return None
    gateway = context.settings.gateway
    gateway = gateway.model_copy(update={"user": gateway.user or default_gateway_user(context.settings)})
    if not gateway.nodes:
        return gateway
    plan = await context.plan()
    return gateway if plan is not None and plan.node in gateway.nodes else None


@GROUP.check(
    "files",
    title="Gateway key files",
    why="The gateway reads these files when it starts, so a running one fails only at its next restart.",
    fix="create the file with mode 0600, owned by [gateway] user",
)
async def check_key_files(context: CheckContext) -> Outcome:
    """The gateway's user can read its key and certificate files, and the API key is private and long enough.

    Fails otherwise, and for an empty file. Applies only to a gateway on this node that names such files.
    """
    gateway = await _local_gateway(context)
    if gateway is None:
        return absent(NO_GATEWAY_REASON)
    paths = [path for path in (gateway.api_key_file, gateway.tls_cert_file, gateway.tls_key_file) if path]
    if not paths:
        return absent("[gateway] names no files")
    outcomes = []
    for path in paths:
        if not path_exists(context.view, path):
            outcomes.append(fail(f"{path} does not exist"))
        elif not context.read(path).strip():
            outcomes.append(fail(f"{path} is empty"))
        elif path == gateway.api_key_file and (problem := _api_key_problem(context, path)):
            hint = f"use a regular file of mode 0600, each line with a key of at least {MIN_SECRET_CHARS} characters"
            if problem.startswith("line "):
                hint = "correct that line; docs/teams.md shows the forms"
            outcomes.append(fail(f"the gateway rejects {path}, since {problem}", hint))
        elif gateway.user and not (result := await context.run("test", "-r", path, user=gateway.user)).ok:
            hint = f"chown {gateway.user} {path}, and let that user enter its directory"
            denied = fail(f"{gateway.user} cannot read {path}", hint)
            outcomes.append(denied if result.code == 1 else unknown(result.describe()))
    return worst(outcomes, ", ".join(paths))


def _api_key_problem(context: CheckContext, path: str) -> str:
    """Returns why the gateway would reject this API key file, or ""."""
    assert context.settings is not None  # it has named the file
    old_lines = find_old_lines(local_path(context.view, context.settings.paths.state))
    try:
        doubts = read_client_keys(str(local_path(context.view, path)), old_lines).doubts
    except (OSError, ValueError) as error:
        return str(error)
    return doubts[0] if doubts else ""


@GROUP.check(
    "certificate",
    title="Gateway certificate",
    why="Clients reject an expired certificate, and HTTPS does not work with the key of another one.",
    fix="replace [gateway] tls_cert_file and tls_key_file, then run kvtierctl apply",
)
async def check_certificate(context: CheckContext) -> Outcome:
    """The certificate matches its key and is valid for 30 more days.

    Fails on a mismatch or outside the validity period, and warns of a near expiry. Unknown if a file is unreadable.
    Applies only to a gateway with HTTPS on this node.
    """
    gateway = await _local_gateway(context)
    if gateway is None or gateway.tls_cert_file is None or gateway.tls_key_file is None:
        return absent("no gateway with HTTPS runs on this node")
    cert_file = gateway.tls_cert_file
    key_file = gateway.tls_key_file
    cert = local_path(context.view, cert_file)
    key = local_path(context.view, key_file)
    try:
        start_unix, end_unix = await context.look(
            "gateway.certificate", lambda: _read_certificate_validity(cert, key)
        )
    except ssl.SSLError:
        return fail(f"{cert_file} and {key_file} are not a server certificate and its unencrypted key (PEM)")
    except OSError as error:
        return unknown(f"{cert_file} or {key_file} cannot be read: {error.strerror}")
    start = time.strftime("%F", time.gmtime(start_unix))
    end = time.strftime("%F", time.gmtime(end_unix))
    if not start_unix <= context.now_unix <= end_unix:
        return fail(f"{cert_file} is valid only from {start} to {end}")
    detail = f"{cert_file} expires on {end}"
    return warn(detail) if end_unix - context.now_unix < EXPIRES_SOON_SECONDS else ok(detail)


def _read_certificate_validity(cert: Path, key: Path) -> tuple[float, float]:
    """Returns the start and end of the certificate's validity, in Unix seconds.

    They come from an in-memory handshake with a client that trusts the certificate itself. Raises ``ssl.SSLError`` if
    the private key does not match.
    """
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    server.load_cert_chain(cert, key, password=lambda: b"")
    client.load_verify_locations(cert)
    client.check_hostname = False
    client.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN | X509_V_FLAG_NO_CHECK_TIME
    up = ssl.MemoryBIO()
    down = ssl.MemoryBIO()
    client_side = client.wrap_bio(down, up)
    server_side = server.wrap_bio(up, down, server_side=True)
    for side in (client_side, server_side) * 3:  # each turn reads what the other side has written
        with contextlib.suppress(ssl.SSLWantReadError):
            side.do_handshake()
    return validity_period(client_side.getpeercert() or {})


@GROUP.check(
    "exposure",
    title="Gateway authentication",
    why="Without a key the gateway serves anyone who reaches it. Without TLS, key and prompts can be read in transit.",
    fix='set api_key_file, tls_cert_file and tls_key_file under [gateway], or host = "127.0.0.1"',
)
async def check_exposure(context: CheckContext) -> Outcome:
    """The gateway listens on loopback, or has an API key and TLS.

    Warns otherwise. Does not apply without a gateway on this node.
    """
    gateway = await _local_gateway(context)
    if gateway is None:
        return absent(NO_GATEWAY_REASON)
    detail = f"it listens on {gateway.host}"
    if is_loopback(gateway.host):
        return ok(detail)
    guards = {"an API key": gateway.api_key_file, "TLS": gateway.tls_cert_file}
    if missing := [name for name, file in guards.items() if not file]:
        return warn(f"{detail} without {' or '.join(missing)}")
    return ok(f"{detail} with an API key and TLS")


@GROUP.check(
    "user",
    title="Gateway user",
    why="The gateway's user can read the clients' key and add workers. As root, a flaw in the gateway opens the host.",
    fix=f"name a user of its own in [gateway] user (the packages make {GATEWAY_USER}), give it the key files, and run"
    " kvtierctl apply; only a kvtierd that runs as root can change the user",
)
async def check_user(context: CheckContext) -> Outcome:
    """The gateway runs as a user that no other unit has.

    Warns otherwise, and if the gateway runs as kvtierd's user. Does not apply without a gateway on this node.
    """
    gateway = await _local_gateway(context)
    if gateway is None:
        return absent(NO_GATEWAY_REASON)
    if gateway.user is None:
        return warn("it runs as the user of kvtierd")
    return worst(await context.plan_findings("gateway.shared-user"), f"it runs as {gateway.user}")


@GROUP.check(
    "workers",
    title="Gateway workers",
    why="An engine that is not in the gateway gets no requests from it. Without workers every request fails.",
    fix="kvtierctl why ENGINE says why an engine is not in",
)
async def check_workers(context: CheckContext) -> Outcome:
    """The gateway routes to at least one engine, or to one of each role. Needs the daemon.

    Fails otherwise. Does not apply unless the daemon reports a gateway on this node.
    """
    if await _local_gateway(context) is None:
        return absent(NO_GATEWAY_REASON)
    require_daemon(context)
    status = context.daemon.status.get("gateway") if context.daemon is not None else None
    if not status:
        return absent("no kvtierd with a gateway answers here")
    engines = status.get("workers", [])
    routed = [engine for engine in engines if engine["state"] == "in"]
    others = [
        f"{e['unit']} on {e['node']}: {e.get('reason') or e['state']}" for e in engines if e not in routed
    ]
    detail = "; ".join([f"it routes to {len(routed)} of {len(engines)} engines", *others[:8]])
    roles = {engine["role"] for engine in routed}
    if "both" in roles or {"prefill", "decode"} <= roles:
        return ok(detail)
    return fail(f"it needs a prefill and a decode engine; {detail}" if routed else detail)
