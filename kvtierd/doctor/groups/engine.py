"""Checks planned engine command lines, and the one given after ``--``, for broken or misleading options.

The rules about one engine are in its plugin (``command_rules`` of the driver); the checks here give them their stable ids.
"""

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
from kvtierd.command_lines.engine import EngineLine
from kvtierd.command_lines.unknown_parts import PASTE_ARTIFACT
from kvtierd.doctor.engine_lines import engine_lines, given_line, running_engine_lines
from kvtierd.errors import PluginError
from kvtierd.host.view import READ_LIMIT_BYTES
from kvtierd.mmc_conf.parse import parse_conf
from kvtierd.plan.engine_profile import EngineProfile, argument_problems
from kvtierd.plugins import PluginSet, load_plugins

GROUP = Group("engine")

DEFAULT_METRICS_PORT: Final = 8000
NO_ENGINE_REASON: Final = "no engine is planned, and no command line was given"
_PACKAGES: Final = {"vllm": "vllm-ascend", "sglang": "sglang"}  # also the names of their drivers


async def check_with_driver_rule(context: CheckContext, name: str, kind: str, does_not_apply: str) -> Outcome:
    """Runs the driver's rule ``name`` on the command lines of one kind of engine, and returns the worst outcome.

    Does not apply if the rule yields nothing. Unknown if the plugin is missing or too old.
    """
    lines = [line for line in await engine_lines(context) if line.kind == kind]
    return _combine_outcomes(await run_driver_rule(context, name, lines), does_not_apply)


async def run_driver_rule(context: CheckContext, name: str, lines: Sequence[EngineLine]) -> list[Outcome]:
    """Returns the outcomes of each driver's rule ``name`` for these lines; unknown if a plugin is missing or old.

    A driver that has rules, but not this rule, gives no outcome.
    """
    outcomes: list[Outcome] = []
    for kind in dict.fromkeys(line.kind for line in lines):
        lines_of_kind = [line for line in lines if line.kind == kind]
        driver = (await _load_plugins_once(context)).drivers.get(_PACKAGES[kind])
        rules: Mapping[str, CommandRule] | None = getattr(driver, "command_rules", None)
        if rules is None:
            missing = f"{lines_of_kind[0].who}: the plugin with the rules for {kind} is missing or too old"
            fix = f"install the package kvtierd-plugin-{kind}; in a checkout: pip install ./plugins/kvtierd-{kind}"
            outcomes.append(unknown(missing, fix))
        elif name in rules:
            outcomes += [outcome async for outcome in rules[name](lines_of_kind, context)]
    return outcomes


async def _load_plugins_once(context: CheckContext) -> PluginSet:
    return await context.once("plugins", lambda: context.look("plugins", load_plugins))


def _combine_outcomes(outcomes: Sequence[Outcome], does_not_apply: str) -> Outcome:
    """Returns the worst outcome, or the joined texts if all passed; "does not apply" if there are no outcomes."""
    passed_texts = dict.fromkeys(outcome.found for outcome in outcomes if outcome.severity == "ok")
    return worst(outcomes, "; ".join(passed_texts)) if outcomes else absent(does_not_apply)


@GROUP.check(
    "command",
    title="Engine command line",
    why="vLLM exits with code 2 if --kv-transfer-config is not valid JSON (samples with # comments are not). With a"
    " wrong or missing connector the engine runs but does not use the pool.",
    fix="configure the engine under [[engine]]: kvtierd renders the JSON from checked values",
)
async def check_command_line(context: CheckContext) -> Outcome:
    """``--kv-transfer-config`` is valid JSON and selects MemCache.

    The drivers' rule ``command`` judges that. The check also fails for a broken line continuation, warns of odd pasted
    characters, and notes an unrecognised command or a ``--config`` file.
    """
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
        if odd := PASTE_ARTIFACT.search(word):
            detail = f"word {number} of the command line contains U+{ord(odd[0]):04X}"
            outcomes.append(
                warn(detail, "retype it with plain spaces and hyphens; a shell accepts no others")
            )
    for line in lines:
        outcomes.append(ok(_describe_engine(line)))
        if "config" in line.flags:
            outcomes.append(note(f"{line.who}: options in {line.flags['config']} are not checked"))
    return _combine_outcomes(outcomes + await run_driver_rule(context, "command", lines), NO_ENGINE_REASON)


@GROUP.check(
    "options",
    title="Engine options",
    why="An engine exits on an option, value or key that its version does not know. In a restart, the previous engine"
    " has already been stopped by then.",
    fix="correct the listed options; the engine's --help shows the valid ones",
)
async def check_options(context: CheckContext) -> Outcome:
    """The engine's version accepts every option given after ``--``.

    Fails for what the installed engine itself rejects, and warns of other problems. Unknown without an
    option list. Does not apply without a given engine.
    """
    line = await given_line(context)
    if line is None:
        return absent("no command line of an engine was given")
    package = _PACKAGES[line.kind]
    version = line.versions.get(package)
    profile = (await context.inventory()).profile_in(line.python or "", package)
    if profile is None or not profile.options:
        drivers = (await _load_plugins_once(context)).bounded.values()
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
        outcomes.append(fail(text) if problem.fatal else warn(text))
    unjudged = "" if profile.verdicts else "; its parser has not seen their values"
    return worst(outcomes, f"{package} {profile.version} accepts all options{unjudged}")


def _describe_engine(line: EngineLine) -> str:
    """Returns a line with the engine's name, its kind, and its KV connectors or storage backend."""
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
async def check_versions(context: CheckContext) -> Outcome:
    """vLLM, vllm-ascend and the connector's option names are compatible.

    The drivers' rule ``versions`` judges that.
    """
    lines = await engine_lines(context)
    outcomes = [ok(f"{line.who}: {_describe_versions(line)}") for line in lines]
    return _combine_outcomes(outcomes + await run_driver_rule(context, "versions", lines), NO_ENGINE_REASON)


def _describe_versions(line: EngineLine) -> str:
    packages = [f"{name} {version}" for name, version in sorted(line.versions.items())]
    packages += [f"MemCache {line.memcache}"] if line.memcache else []
    return ", ".join(packages) or "versions not known"


@GROUP.check(
    "pipeline",
    title="Pipeline parallelism",
    why="Before 0.23, vllm-ascend's memcache back end counts ranks without pipeline stages: stages overwrite each"
    " other's blocks or the engine exits during initialisation (vllm-ascend issues 12762 and 13418).",
    fix="use tensor or data parallelism (--pipeline-parallel-size 1), or vllm-ascend 0.23 or later",
)
async def check_pipeline_parallelism(context: CheckContext) -> Outcome:
    """Each vLLM with the pool has one pipeline stage, or a version that takes more with MemCache.

    Returns the worst outcome of the vLLM driver's rule ``pipeline``.
    """
    return await check_with_driver_rule(context, "pipeline", "vllm", "no vLLM uses MemCache")


@GROUP.check(
    "failure-policy",
    title="KV load failure policy",
    why="With kv_load_failure_policy = recompute, a failed synchronous load is followed by garbled text under vLLM's asynchronous"
    " scheduling (vLLM issue 49250, vllm-ascend issue 12522). Models with recurrent layers do not start with it,"
    " and a MultiConnector reads the policy from the outermost connector only. With load_async, some schedulers hang.",
    fix='"kv_load_failure_policy": "fail" on the outermost connector',
)
async def check_failure_policy(context: CheckContext) -> Outcome:
    """``kv_load_failure_policy`` is on the outermost connector and safe to use.

    Returns the worst outcome of the vLLM driver's rule ``failure-policy``.
    """
    return await check_with_driver_rule(context, "failure-policy", "vllm", "no KV connector")


@GROUP.check(
    "port",
    title="Engine port",
    why="vLLM's API and the MetaService's HTTP service both default to port 8000. If the port is taken, vLLM exits"
    " with code 1, the MetaService with code 0, and SGLang keeps running without answering.",
    fix="give the engine another port (--port 8113), or change [meta] metrics_port",
)
async def check_port(context: CheckContext) -> Outcome:
    """No other unit, MemCache file or listener uses the engine's port.

    Fails otherwise; planned engines are compared only with the ``--conf`` files. Warns if the given engine uses
    MemCache and port 8000 while the MetaService's port is not known. Unknown if the port is no number.
    """
    lines = await engine_lines(context)
    if not lines:
        return absent(NO_ENGINE_REASON)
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
        may_collide = line.uses_memcache and number == DEFAULT_METRICS_PORT
        if line.source == "given" and meta_port_is_unknown and may_collide:
            outcomes.append(warn(f"{detail} is also the default of the MetaService's HTTP service"))
    return worst(outcomes, ", ".join(f"{line.who}: {line.port}" for line in lines))


def _metrics_ports(context: CheckContext) -> dict[int, str]:
    """Maps each MetaService HTTP port in the ``--conf`` files to the file that sets it. Skips unreadable files."""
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
async def check_lookup_port(context: CheckContext) -> Outcome:
    """Each planned, given or running engine has its own ``lookup_rpc_port``.

    Returns the worst outcome of the driver's rule ``lookup-port``. Applies only to engines with vllm-ascend's store.
    """
    lines = (*await engine_lines(context), *await running_engine_lines(context))
    outcomes = await run_driver_rule(
        context, "lookup-port", [line for line in lines if line.store is not None]
    )
    return _combine_outcomes(outcomes, "no engine uses vllm-ascend's store")


@GROUP.check(
    "reuse",
    title="Prefix reuse",
    why="KV is cached in whole blocks and a prompt's last token is always computed, so hitting k blocks takes k"
    " blocks plus one token. Some hybrid models have blocks of thousands of tokens: shorter prompts never hit.",
    fix="keep prefix caching on, and measure with prompts of several blocks plus one token, as kvtierctl verify does",
)
async def check_prefix_reuse(context: CheckContext) -> Outcome:
    """Prefix caching is on, and the block size and model allow hits.

    Returns the worst outcome of the drivers' rule ``reuse``.
    """
    outcomes = await run_driver_rule(context, "reuse", await engine_lines(context))
    return _combine_outcomes(outcomes, NO_ENGINE_REASON)


@GROUP.check(
    "advisories",
    title="vLLM security advisories",
    why="vLLM before 0.8.5 takes pickled objects from a ZeroMQ socket on every interface when a Mooncake connector is used"
    " (CVE-2025-32444, CVE-2025-29783): whoever reaches the port runs code.",
    fix="pip install 'vllm>=0.8.5'",
)
async def check_advisories(context: CheckContext) -> Outcome:
    """vLLM is 0.8.5 or later (CVE-2025-32444, CVE-2025-29783).

    Returns the worst outcome of the vLLM driver's rule ``advisories``.
    """
    return await check_with_driver_rule(context, "advisories", "vllm", "no vLLM")
