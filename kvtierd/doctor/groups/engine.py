"""Checks planned engine command lines, and the one given after ``--``, for broken or misleading options.

Sources: vllm-ascend's KV pool guide and the issues and pull requests that a check names.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable
from typing import Final

from kvtierd.checks import CheckContext, Group, Outcome, absent, fail, note, ok, unknown, warn, worst
from kvtierd.doctor.engine_lines import STORES, EngineLine, engine_lines, running_lines
from kvtierd.host.view import READ_LIMIT_BYTES
from kvtierd.mmc_conf.parse import parse_conf
from kvtierd.plan.engine_profile import EngineProfile, argument_problems
from kvtierd.plugins import load_plugins

GROUP = Group("engine")
Version = tuple[int, ...]

LOOKUP_SINCE: Final = (0, 13)  # lookup_rpc_port; mooncake_rpc_port is still read after that
NEW_STORE_SINCE: Final = (0, 17)  # no Mooncake libraries, and kv_load_failure_policy works
CVE_FLOOR: Final = (0, 8, 5)  # of vLLM, for both advisories below
SMALL_BLOCK: Final = 128
METRICS_DEFAULT: Final = 8000
NONE: Final = "no engine is planned, and no command line was given"
_PACKAGES: Final = {"vllm": "vllm-ascend", "sglang": "sglang"}
_MEMCACHE_RECONNECTS: Final = (1, 1)


def version_of(text: str | None) -> Version | None:
    """Parses a version: ``"0.18.0rc1"`` -> ``(0, 18, 0)``."""
    match = re.match(r"\d+(?:\.\d+)*", text or "")
    return tuple(int(part) for part in match[0].split(".")[:3]) if match else None


@GROUP.check(
    "command",
    title="Engine command line",
    why="vLLM exits with code 2 if --kv-transfer-config is not valid JSON (samples with # comments are not). With a"
    " wrong or missing connector the engine runs but does not use the pool.",
    fix="configure the engine under [[engine]]: kvtierd renders the JSON from checked values",
)
async def command(context: CheckContext) -> Outcome:
    """``--kv-transfer-config`` is valid JSON and selects MemCache."""
    found: list[Outcome] = []
    lines = await engine_lines(context)
    if context.engine_argv and not any(line.source == "given" for line in lines):
        found.append(
            note(
                "the command line is none of vllm serve, python -m vllm.entrypoints..., sglang.launch_server"
            )
        )
    for number, word in enumerate(context.engine_argv, 1):
        if odd := re.search(r"[\xa0\u200b\u202f\u3000\x1b]|^[\u2013\u2014]", word):
            detail = f"word {number} of the command line contains U+{ord(odd[0]):04X}"
            found.append(warn(detail, "retype it with plain spaces and hyphens; a shell accepts no others"))
    for line in lines:
        found += _command(line)
    if not lines and not found:
        return absent(NONE)
    return worst(found, "; ".join(_describe(line) for line in lines))


@GROUP.check(
    "options",
    title="Engine options",
    why="An engine exits on an option, value or key that its version does not know. In a restart, the previous engine"
    " has already been stopped by then.",
    fix="correct the listed options; the engine's --help shows the valid ones",
)
async def options(context: CheckContext) -> Outcome:
    """The engine's version accepts every option given after ``--``."""
    line = next((line for line in await engine_lines(context) if line.source == "given"), None)
    if line is None:
        return absent("no command line of an engine was given")
    package = _PACKAGES[line.kind]
    version = line.versions.get(package)
    profile = (await context.inventory()).profile_in(line.python or "", package)
    if profile is None or not profile.options:
        drivers = load_plugins().bounded.values()
        profile = next(
            (d.profile(version).recorded for d in drivers if d.package == package), EngineProfile()
        )
    if not profile.options:
        return unknown(f"no option list is available for {package} {version or ''}".strip())
    found = [
        (fail if problem.fatal and profile.applies_to(version) else warn)(
            f"{problem.text}{f'; {problem.hint}' if problem.hint else ''}"
        )
        for problem in argument_problems(line.words, profile)
    ]
    return worst(found, f"{package} {profile.version} accepts all options")


def _command(line: EngineLine) -> Iterable[Outcome]:
    if "config" in line.flags:
        yield note(f"{line.who}: options in {line.flags['config']} are not checked")
    if line.kind != "vllm":
        return
    try:
        transfer = line.transfer
    except ValueError as error:
        where = (
            f" (column {error.colno}: {error.msg})"
            if isinstance(error, json.JSONDecodeError)
            else f": {error}"
        )
        yield fail(f"{line.who}: --kv-transfer-config is not JSON{where}")
        return
    if transfer is None:
        yield note(f"{line.who}: no --kv-transfer-config, so nothing is put into L3")
        return
    if "kv_connector" not in transfer:
        yield fail(f"{line.who}: --kv-transfer-config names no kv_connector")
    if transfer.get("kv_role") not in {"kv_both", "kv_producer", "kv_consumer"}:
        yield fail(
            f"{line.who}: kv_role is {transfer.get('kv_role')!r}, not kv_both, kv_producer or kv_consumer"
        )
    if line.store is None and any(c.get("kv_connector") in STORES for c in line.connectors):
        yield warn(f"{line.who}: the connector's backend is not memcache (its default is mooncake)")
    store = line.store or {}
    mode = re.search(r"cudagraph_mode\W+(\w+)", line.flags.get("compilation-config", ""))
    graphs = line.flags.get("compilation-config.cudagraph_mode") or (mode[1] if mode else "")
    if store.get("use_layerwise") is True and "enforce-eager" not in line.flags and graphs != "PIECEWISE":
        yield fail(
            f"{line.who}: use_layerwise needs piecewise graphs",
            '--compilation-config \'{"cudagraph_mode": "PIECEWISE"}\', or --enforce-eager',
        )


def _describe(line: EngineLine) -> str:
    tier = " + ".join(str(c.get("kv_connector")) for c in line.connectors)
    if line.kind == "sglang":
        tier = line.flags.get("hicache-storage-backend", "no L3")
    return f"{line.who}: {line.kind} with {tier}"


@GROUP.check(
    "versions",
    title="Engine and MemCache versions",
    why="Connector options were renamed between releases and unknown ones are ignored: two engines then share a"
    " socket, or a policy has no effect. vllm-ascend needs the vLLM of the same version.",
    fix='let kvtierd set these options, and state the version in [[engine]], such as version = "0.23.0"',
)
async def versions(context: CheckContext) -> Outcome:
    """vLLM, vllm-ascend, MemCache and the connector's option names are compatible."""
    lines = await engine_lines(context)
    if not lines:
        return absent(NONE)
    found: list[Outcome] = []
    for line in lines:
        found += _versions(line)
    return worst(found, "; ".join(f"{line.who}: {_describe_versions(line)}" for line in lines))


def _versions(line: EngineLine) -> Iterable[Outcome]:
    memcache = version_of(line.memcache)
    if line.uses_memcache and memcache is not None and memcache < _MEMCACHE_RECONNECTS:
        yield warn(
            f"{line.who}: MemCache {line.memcache} does not reconnect when the MetaService is restarted",
            "pip install 'memcache-hybrid>=1.1', or restart the engines after each change of master",
        )
    if line.kind != "vllm":
        return
    ascend, plain = version_of(line.versions.get("vllm-ascend")), version_of(line.versions.get("vllm"))
    if ascend and plain and ascend[:2] != plain[:2]:
        yield fail(
            f"{line.who}: vllm-ascend {line.versions['vllm-ascend']} with vllm {line.versions['vllm']}",
            f"pip install 'vllm=={ascend[0]}.{ascend[1]}.*'",
        )
    store = line.store
    if store is None:
        return
    if ascend is None:
        yield unknown(f"{line.who}: the version of vllm-ascend is not known")
        return
    shown = line.versions["vllm-ascend"]
    old, new = "mooncake_rpc_port", "lookup_rpc_port"
    if ascend < LOOKUP_SINCE and new in store and old not in store:
        yield warn(f"{line.who}: vllm-ascend {shown} does not know {new}", f"call it {old}")
    if ascend >= NEW_STORE_SINCE and old in store and new not in store:
        yield warn(f"{line.who}: {old} is an outdated name in vllm-ascend {shown}", f"call it {new}")
    if ascend < NEW_STORE_SINCE:
        yield note(
            f"{line.who}: vllm-ascend {shown} needs Mooncake's libraries for backend memcache too (vllm-ascend 6229)",
            "add the directory of libmooncake to LD_LIBRARY_PATH if the engine exits on a missing library",
        )
        if any("kv_load_failure_policy" in c for c in line.connectors):
            yield warn(f"{line.who}: vllm-ascend {shown} ignores kv_load_failure_policy")


def _describe_versions(line: EngineLine) -> str:
    known = [f"{name} {version}" for name, version in sorted(line.versions.items())]
    known += [f"MemCache {line.memcache}"] if line.memcache else []
    return ", ".join(known) or "versions not known"


@GROUP.check(
    "pipeline",
    title="Pipeline parallelism",
    why="In older versions, vllm-ascend's memcache back end counts ranks without pipeline stages: stages overwrite each"
    " other's blocks or the engine exits during initialisation (vllm-ascend issue 13418).",
    fix="use tensor or data parallelism (--pipeline-parallel-size 1), or a newer vllm-ascend",
)
async def pipeline(context: CheckContext) -> Outcome:
    """The vLLM given after ``--`` has one pipeline stage, or a version that takes more with MemCache."""
    lines = [line for line in await engine_lines(context) if line.store is not None]
    if not lines:
        return absent("no vLLM uses MemCache")
    line = next((line for line in lines if line.source == "given"), None)
    if line is None:
        return ok("the plan checks its own engines")
    stages, version = line.number("pipeline-parallel-size", 1), line.versions.get("vllm-ascend")
    if stages <= 1:
        return ok(f"one stage ({line.who})")
    allowed = getattr(load_plugins().drivers.get("vllm-ascend"), "allows_pipeline_with_pool", None)
    if allowed is None:
        return unknown(f"{line.who}: {stages} pipeline stages, and the plugin for vLLM is not installed")
    found = f"{line.who}: {stages} pipeline stages with vllm-ascend {version or 'of unknown version'}"
    return ok(found) if allowed(version) else fail(found)


@GROUP.check(
    "failure-policy",
    title="KV load failure policy",
    why="With kv_load_failure_policy = recompute, a failed synchronous load is followed by garbled text under vLLM's asynchronous"
    " scheduling (vLLM issue 49250, vllm-ascend issue 12522). Models with hybrid attention do not support recompute at all,"
    " and a MultiConnector reads the policy from the outermost connector only.",
    fix='"load_async": true for the store, or "kv_load_failure_policy": "fail" on the outermost connector',
)
async def failure_policy(context: CheckContext) -> Outcome:
    """``kv_load_failure_policy`` is on the outermost connector and safe to use."""
    lines = [line for line in await engine_lines(context) if line.connectors]
    if not lines:
        return absent("no KV connector")
    found: list[Outcome] = []
    for line in lines:
        outer, *inner = line.connectors
        if any("kv_load_failure_policy" in c for c in inner):
            found.append(
                warn(
                    f"{line.who}: kv_load_failure_policy on an inner connector has no effect",
                    "write it beside the MultiConnector's kv_role",
                )
            )
        if outer.get("kv_load_failure_policy") != "recompute":
            continue
        if line.source == "plan":
            continue  # its driver has judged this, and knows more of the model
        store = line.store or {}
        synchronous = store.get("use_layerwise") or not store.get("load_async")
        if line.hybrid:
            found.append(fail(f"{line.who}: recompute does not work for hybrid attention ({line.model})"))
        elif store and synchronous and "no-async-scheduling" not in line.flags:
            found.append(warn(f"{line.who}: recompute after synchronous loads, with asynchronous scheduling"))
    policies = (f"{line.who}: {line.connectors[0].get('kv_load_failure_policy', 'fail')}" for line in lines)
    return worst(found, "; ".join(policies))


@GROUP.check(
    "port",
    title="Engine port",
    why="vLLM's API and the MetaService's HTTP service both default to port 8000. If the port is taken, vLLM exits"
    " with code 1, the MetaService with code 0, and SGLang keeps running without answering.",
    fix="give the engine another port (--port 8113), or change [meta] metrics_port",
)
async def port(context: CheckContext) -> Outcome:
    """No other unit, MemCache file or listener uses the engine's port."""
    lines = await engine_lines(context)
    if not lines:
        return absent(NONE)
    listening = {owner.port for owner in (await context.inventory()).ports_in_use}
    plan = await context.plan() if context.settings else None
    ours = {use.port: f"{use.unit} ({use.purpose})" for use in plan.ports} if plan else {}
    metrics = await context.look("--conf files", lambda: _metrics_ports(context))
    found: list[Outcome] = []
    for line in lines:
        number = line.docker.host_port(line.port) if line.docker else line.port
        if number is None:
            continue
        detail = f"{line.who}: port {number}"
        if line.source == "given" and number in ours:
            found.append(fail(f"{detail} is planned for {ours[number]}"))
        if number in metrics:
            found.append(fail(f"{detail} is the MetaService's HTTP port in {metrics[number]}"))
        if line.source == "given" and number in listening:
            found.append(fail(f"{detail} is taken"))
        if (
            line.source == "given"
            and plan is None
            and not metrics
            and line.uses_memcache
            and number == METRICS_DEFAULT
        ):
            found.append(warn(f"{detail} is also the default of the MetaService's HTTP service"))
    return worst(found, ", ".join(f"{line.who}: {line.port}" for line in lines))


def _metrics_ports(context: CheckContext) -> dict[int, str]:
    """HTTP ports in hand-written MetaService files."""
    ports: dict[int, str] = {}
    for path in context.confs:
        try:
            with path.open("rb") as stream:
                data = stream.read(READ_LIMIT_BYTES)
        except OSError:
            continue
        for entry in parse_conf(data).entries:
            number = re.search(r":(\d{1,5})/?$", entry.value)
            if entry.key == "ock.mmc.meta_service.metrics_url" and number:
                ports[int(number[1])] = str(path)
    return ports


@GROUP.check(
    "lookup-port",
    title="Engine lookup port",
    why="vllm-ascend's scheduler queries its workers over a socket named after lookup_rpc_port (default 0). Two"
    " engines on a host with the same number answer each other's lookups and try to load blocks that do not exist.",
    fix='"lookup_rpc_port": "1" for the second engine, and so on; kvtierd numbers its engines',
)
async def lookup_port(context: CheckContext) -> Outcome:
    """Each planned, given or running engine has its own ``lookup_rpc_port``."""
    lines = [line for line in await engine_lines(context) if line.store is not None]
    running = [line for line in await running_lines(context) if line.store is not None]
    if not lines and not running:
        return absent("no engine uses vllm-ascend's store")
    # Planned engines may be the very ones that run: those two are not compared with each other.
    users: dict[tuple[str, str, str], list[str]] = {}
    for line in (*lines, *running):
        store = line.store or {}
        number = str(store.get("lookup_rpc_port", store.get("mooncake_rpc_port", "0")))
        for side in {"plan": ("plan",), "running": ("running",)}.get(line.source, ("plan", "running")):
            users.setdefault((side, line.container, number), []).append(line.who)
    shared = dict.fromkeys(
        f"{' and '.join(who)} share {number}" for (_, _, number), who in users.items() if len(who) > 1
    )
    detail = dict.fromkeys(f"{who[0]}: {number}" for (_, _, number), who in sorted(users.items()))
    return worst((fail(text) for text in shared), ", ".join(detail))


@GROUP.check(
    "reuse",
    title="Prefix reuse",
    why="KV is cached in whole blocks and a prompt's last token is always computed, so hitting k blocks takes k"
    " blocks plus one token. Hybrid models have blocks of about 2,000 tokens: shorter prompts never hit.",
    fix="keep prefix caching on, and measure with prompts of several blocks plus one token, as kvtierctl verify does",
)
async def reuse(context: CheckContext) -> Outcome:
    """Prefix caching is on, and the block size and model allow hits."""
    lines = await engine_lines(context)
    if not lines:
        return absent(NONE)
    found: list[Outcome] = []
    for line in lines:
        block = line.number("block-size", 0) or line.number("page-size", 0)
        if line.kind == "vllm" and 0 < block < SMALL_BLOCK and "vllm-ascend" in line.versions:
            found.append(
                warn(
                    f"{line.who}: vllm-ascend reuses nothing with blocks of {block} (issue 732)",
                    f"--block-size {SMALL_BLOCK}",
                )
            )
        if "no-enable-prefix-caching" in line.flags:
            found.append(
                note(f"{line.who}: prefix caching is off, so L1 keeps nothing from one request to the next")
            )
        if "disable-radix-cache" in line.flags:
            found.append(fail(f"{line.who}: --disable-radix-cache turns L1 off, and L2 and L3 depend on it"))
        if line.hybrid:
            found.append(
                note(
                    f"{line.who}: {line.model} is hybrid: nothing below a block of about 2,000 tokens is reused"
                )
            )
    return worst(found, "; ".join(f"{line.who}: {_block(line)}" for line in lines))


def _block(line: EngineLine) -> str:
    block = line.number("block-size", 0) or line.number("page-size", 0)
    return f"blocks of {block or 'the default size'}"


@GROUP.check(
    "advisories",
    title="vLLM security advisories",
    why="vLLM before 0.8.5 takes pickled objects from a ZeroMQ socket on every interface when a Mooncake connector is used"
    " (CVE-2025-32444, CVE-2025-29783): whoever reaches the port runs code.",
    fix="pip install 'vllm>=0.8.5'",
)
async def advisories(context: CheckContext) -> Outcome:
    """vLLM is 0.8.5 or later (CVE-2025-32444, CVE-2025-29783)."""
    lines = [line for line in await engine_lines(context) if line.kind == "vllm"]
    if not lines:
        return absent("no vLLM")
    found: list[Outcome] = []
    for line in lines:
        # vllm-ascend has the same version number as the vLLM that it supports.
        text = line.versions.get("vllm") or line.versions.get("vllm-ascend")
        version = version_of(text)
        if version is None:
            found.append(unknown(f"{line.who}: the version of vLLM is not known"))
        elif version < CVE_FLOOR:
            detail = f"{line.who}: vLLM {text}"
            found.append(fail(detail) if line.connectors else note(f"{detail}, without a connector"))
    return worst(found, f"vLLM is {'.'.join(map(str, CVE_FLOOR))} or later")
