"""Checks planned engine command lines, and the one given after ``--``, for broken or misleading options.

The rules about one engine are in its plugin (``command_rules`` of the driver); the checks here give them their stable ids.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Final

from kvtierd.checks import (
    CheckContext,
    CommandRule,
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
from kvtierd.command_lines.engine import EngineLine, version_of
from kvtierd.command_lines.words import PASTE_MARK
from kvtierd.doctor.engine_lines import engine_lines, running_lines
from kvtierd.errors import PluginError
from kvtierd.host.view import READ_LIMIT_BYTES
from kvtierd.mmc_conf.parse import parse_conf
from kvtierd.plan.engine_profile import EngineProfile, argument_problems
from kvtierd.plugins import PluginSet, load_plugins

GROUP = Group("engine")

METRICS_DEFAULT: Final = 8000
NONE: Final = "no engine is planned, and no command line was given"
_PACKAGES: Final = {"vllm": "vllm-ascend", "sglang": "sglang"}  # also the names of their drivers
_MEMCACHE_RECONNECTS: Final = (1, 1)


async def by_rules(context: CheckContext, name: str, kind: str, does_not_apply: str) -> Outcome:
    """The outcome of a check that consists of the rule ``name`` for one kind of engine."""
    lines = [line for line in await engine_lines(context) if line.kind == kind]
    return _combined(await _findings(context, name, lines), does_not_apply)


async def _findings(context: CheckContext, name: str, lines: Sequence[EngineLine]) -> list[Outcome]:
    """What the engines' drivers find in these command lines with their rule ``name``."""
    outcomes: list[Outcome] = []
    for kind in dict.fromkeys(line.kind for line in lines):
        lines_of_kind = [line for line in lines if line.kind == kind]
        driver = (await _plugins(context)).drivers.get(_PACKAGES[kind])
        rules: Mapping[str, CommandRule] | None = getattr(driver, "command_rules", None)
        if rules is None:
            missing = f"{lines_of_kind[0].who}: the plugin with the rules for {kind} is missing or too old"
            fix = f"install the package kvtierd-plugin-{kind}; in a checkout: pip install ./plugins/kvtierd-{kind}"
            outcomes.append(unknown(missing, fix))
        elif name in rules:
            outcomes += [outcome async for outcome in rules[name](lines_of_kind, context)]
    return outcomes


async def _plugins(context: CheckContext) -> PluginSet:
    plugins: PluginSet = await context.once("plugins", lambda: context.look("plugins", load_plugins))
    return plugins


def _combined(outcomes: Sequence[Outcome], does_not_apply: str) -> Outcome:
    passed_texts = dict.fromkeys(outcome.found for outcome in outcomes if outcome.severity == "ok")
    return worst(outcomes, "; ".join(passed_texts)) if outcomes else absent(does_not_apply)


@GROUP.check(
    "command",
    title="Engine command line",
    why="vLLM exits with code 2 if --kv-transfer-config is not valid JSON (samples with # comments are not). With a"
    " wrong or missing connector the engine runs but does not use the pool.",
    fix="configure the engine under [[engine]]: kvtierd renders the JSON from checked values",
)
async def command(context: CheckContext) -> Outcome:
    """``--kv-transfer-config`` is valid JSON and selects MemCache."""
    outcomes = [
        fail(text, "end each line but the last with a backslash, and nothing after it")
        for text in context.engine_faults
    ]
    lines = await engine_lines(context)
    if context.engine_argv and not any(line.source == "given" for line in lines):
        outcomes.append(
            note(
                "the command line is none of vllm serve, python -m vllm.entrypoints..., sglang.launch_server"
            )
        )
    for number, word in enumerate(context.engine_argv, 1):
        if odd := PASTE_MARK.search(word):
            detail = f"word {number} of the command line contains U+{ord(odd[0]):04X}"
            outcomes.append(
                warn(detail, "retype it with plain spaces and hyphens; a shell accepts no others")
            )
    for line in lines:
        outcomes.append(ok(_describe(line)))
        if "config" in line.flags:
            outcomes.append(note(f"{line.who}: options in {line.flags['config']} are not checked"))
    return _combined(outcomes + await _findings(context, "command", lines), NONE)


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
        drivers = (await _plugins(context)).bounded.values()
        recorded = (driver.profile(version).recorded for driver in drivers if driver.package == package)
        try:
            profile = next(recorded, EngineProfile())
        except PluginError as error:
            return unknown(error.message)
    if not profile.options:
        return unknown(f"no option list is available for {package} {version or ''}".strip())
    outcomes = []
    for problem in argument_problems(line.words, profile, is_known=lambda value: "$" not in value):
        text = f"{problem.text}; {problem.hint}" if problem.hint else problem.text
        is_fatal = problem.fatal and profile.applies_to(version)
        outcomes.append(fail(text) if is_fatal else warn(text))
    return worst(outcomes, f"{package} {profile.version} accepts all options")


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
    outcomes: list[Outcome] = []
    for line in lines:
        outcomes.append(ok(f"{line.who}: {_describe_versions(line)}"))
        memcache = version_of(line.memcache)
        if line.uses_memcache and memcache is not None and memcache < _MEMCACHE_RECONNECTS:
            outcomes.append(
                warn(
                    f"{line.who}: MemCache {line.memcache} does not reconnect when the MetaService is restarted",
                    "pip install 'memcache-hybrid>=1.1', or restart the engines after each change of master",
                )
            )
    return _combined(outcomes + await _findings(context, "versions", lines), NONE)


def _describe_versions(line: EngineLine) -> str:
    packages = [f"{name} {version}" for name, version in sorted(line.versions.items())]
    packages += [f"MemCache {line.memcache}"] if line.memcache else []
    return ", ".join(packages) or "versions not known"


@GROUP.check(
    "pipeline",
    title="Pipeline parallelism",
    why="In older versions, vllm-ascend's memcache back end counts ranks without pipeline stages: stages overwrite each"
    " other's blocks or the engine exits during initialisation (vllm-ascend issue 13418).",
    fix="use tensor or data parallelism (--pipeline-parallel-size 1), or a newer vllm-ascend",
)
async def pipeline(context: CheckContext) -> Outcome:
    """The vLLM given after ``--`` has one pipeline stage, or a version that takes more with MemCache."""
    return await by_rules(context, "pipeline", "vllm", "no vLLM uses MemCache")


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
    return await by_rules(context, "failure-policy", "vllm", "no KV connector")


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
    outcomes: list[Outcome] = []
    for line in lines:
        if not line.flags.get("port", "0").isdecimal():
            outcomes.append(
                unknown(f"{line.who}: the port is {line.flags['port']}, whose value is not known")
            )
            continue
        number = line.docker.host_port(line.port) if line.docker else line.port
        if number is None:
            continue
        detail = f"{line.who}: port {number}"
        if line.source == "given" and number in ours:
            outcomes.append(fail(f"{detail} is planned for {ours[number]}"))
        if number in metrics:
            outcomes.append(fail(f"{detail} is the MetaService's HTTP port in {metrics[number]}"))
        if line.source == "given" and number in listening:
            outcomes.append(fail(f"{detail} is taken"))
        meta_port_is_unknown = plan is None and not metrics
        may_collide = line.uses_memcache and number == METRICS_DEFAULT
        if line.source == "given" and meta_port_is_unknown and may_collide:
            outcomes.append(warn(f"{detail} is also the default of the MetaService's HTTP service"))
    return worst(outcomes, ", ".join(f"{line.who}: {line.port}" for line in lines))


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
    lines = (*await engine_lines(context), *await running_lines(context))
    outcomes = await _findings(context, "lookup-port", [line for line in lines if line.store is not None])
    return _combined(outcomes, "no engine uses vllm-ascend's store")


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
    outcomes = await _findings(context, "reuse", lines)
    for line in lines:
        block = line.number("block-size", 0) or line.number("page-size", 0)
        outcomes.append(ok(f"{line.who}: blocks of {block or 'the default size'}"))
        if line.hybrid:
            limit = "nothing below a block of about 2,000 tokens is reused"
            outcomes.append(note(f"{line.who}: {line.model} is hybrid: {limit}"))
    return _combined(outcomes, NONE)


@GROUP.check(
    "advisories",
    title="vLLM security advisories",
    why="vLLM before 0.8.5 takes pickled objects from a ZeroMQ socket on every interface when a Mooncake connector is used"
    " (CVE-2025-32444, CVE-2025-29783): whoever reaches the port runs code.",
    fix="pip install 'vllm>=0.8.5'",
)
async def advisories(context: CheckContext) -> Outcome:
    """vLLM is 0.8.5 or later (CVE-2025-32444, CVE-2025-29783)."""
    return await by_rules(context, "advisories", "vllm", "no vLLM")
