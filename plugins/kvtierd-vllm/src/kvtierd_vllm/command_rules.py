"""The rules by which ``kvtierctl doctor`` judges a vLLM command line, planned or written by hand.

Sources: vllm-ascend's KV pool guide, and the issues that a rule or its check in doctor names.
"""

import json
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from typing import Final

from kvtierd.plugin_api import (
    CheckContext,
    CommandRule,
    EngineLine,
    Outcome,
    fail,
    note,
    ok,
    unknown,
    version_of,
    warn,
)
from kvtierd_vllm.forms import LOOKUP_PORT_SINCE, NEW_STORE_SINCE, parse_release
from kvtierd_vllm.known_failures import (
    RECOMPUTE_ENDS_START,
    RECOMPUTE_GARBLES,
    STAGES_FAIL,
    KnownFailure,
    find_garbling_failure,
    find_layerwise_failure,
    find_recompute_failure,
    find_stage_failure,
)
from kvtierd_vllm.schedulers import describe_deadlock
from kvtierd_vllm.transfer import ROLES, role_of

CVE_FLOOR: Final = (0, 8, 5)  # of vLLM, for CVE-2025-32444 and CVE-2025-29783
SMALLEST_REUSED_BLOCK: Final = 128
_DROPPED_CONFIG_SINCE: Final = {"ascend_scheduler_config": (0, 12), "torchair_graph_config": (0, 13)}


async def check_transfer_config(lines: Sequence[EngineLine], _: CheckContext) -> AsyncIterator[Outcome]:
    """Checks that ``--kv-transfer-config`` is valid, selects MemCache, and has graphs that fit if layer-wise.

    Yields a failure for bad JSON, role or graphs, and a warning for no connector or another store (a note if planned).
    A missing option yields a note, an unexpanded variable "unknown", and a good line nothing.
    """
    for line in lines:
        try:
            transfer = line.transfer
        except json.JSONDecodeError as error:
            if error.doc.startswith("$", error.pos):
                yield unknown(f"{line.who}: --kv-transfer-config has a variable whose value is not known")
                continue
            yield fail(f"{line.who}: --kv-transfer-config is not JSON (column {error.colno}: {error.msg})")
            continue
        except ValueError as error:
            yield fail(f"{line.who}: --kv-transfer-config is not JSON: {error}")
            continue
        if transfer is None:
            yield note(f"{line.who}: no --kv-transfer-config, so nothing is put into L3")
            continue
        if "kv_connector" not in transfer:
            yield warn(f"{line.who}: --kv-transfer-config names no kv_connector, so nothing is put into L3")
        elif (role := transfer.get("kv_role")) not in ROLES.values():
            yield fail(f"{line.who}: kv_role is {role!r}, not kv_both, kv_producer or kv_consumer")
        if line.has_other_store and line.source == "plan":
            yield note(f"{line.who}: it keeps a store that kvtierd does not manage")
        elif line.has_other_store:
            yield warn(f"{line.who}: the connector's backend is not memcache (its default is mooncake)")
        layerwise = (line.store or {}).get("use_layerwise") is True
        if layerwise and (failure := find_layerwise_failure(line.versions.get("vllm-ascend"), line.flags)):
            yield _report_failure(line, failure)


def _report_failure(line: EngineLine, failure: KnownFailure) -> Outcome:
    report = fail if failure.is_certain else warn
    return report(f"{line.who}: {failure.message}", failure.hint)


async def check_versions(lines: Sequence[EngineLine], _: CheckContext) -> AsyncIterator[Outcome]:
    """Checks that vLLM, vllm-ascend and the connector's option names fit each other.

    Yields a warning if the two differ in major or minor version, and the outcomes of ``_check_store_options``; nothing
    if all is well.
    """
    for line in lines:
        ascend = parse_release(line.versions.get("vllm-ascend"))
        plain = parse_release(line.versions.get("vllm"))
        if ascend and plain and ascend != plain:
            yield warn(
                f"{line.who}: vllm-ascend {line.versions['vllm-ascend']} with vllm {line.versions['vllm']}",
                f"pip install 'vllm=={ascend[0]}.{ascend[1]}.*'",
            )
        for outcome in _check_store_options(line, version_of(line.versions.get("vllm-ascend"))):
            yield outcome


def _check_store_options(line: EngineLine, ascend_version: tuple[int, ...] | None) -> Iterator[Outcome]:
    """Yields a warning for each option of the pool connector that does not fit this version of vllm-ascend.

    A version that needs Mooncake's libraries yields a note, and an unknown version "unknown". A line without MemCache's
    connector yields nothing.
    """
    if (store := line.store) is None:
        return
    if ascend_version is None:
        yield unknown(f"{line.who}: the version of vllm-ascend is not known")
        return
    shown = line.versions["vllm-ascend"]
    old = "mooncake_rpc_port"
    new = "lookup_rpc_port"
    if ascend_version < LOOKUP_PORT_SINCE and new in store and old not in store:
        yield warn(f"{line.who}: vllm-ascend {shown} does not know {new}", f"call it {old}")
    if ascend_version >= NEW_STORE_SINCE and old in store and new not in store:
        yield warn(f"{line.who}: {old} is an outdated name in vllm-ascend {shown}", f"call it {new}")
    if ascend_version < NEW_STORE_SINCE:
        yield note(
            f"{line.who}: vllm-ascend {shown} needs Mooncake's libraries for backend memcache too (vllm-ascend 6229)",
            "add the directory of libmooncake to LD_LIBRARY_PATH if the engine exits on a missing library",
        )
        if any("kv_load_failure_policy" in connector for connector in line.connectors):
            yield warn(f"{line.who}: vllm-ascend {shown} ignores kv_load_failure_policy")


async def check_pipeline(lines: Sequence[EngineLine], context: CheckContext) -> AsyncIterator[Outcome]:
    """Checks that each engine with the pool has one pipeline stage, or a version that supports more.

    Yields ok for each such engine, and a failure, or a warning for an unknown version. The plan judges its own engines.
    """
    for line in (line for line in lines if line.store is not None):
        stages = line.number("pipeline-parallel-size", 1)
        version = line.versions.get("vllm-ascend")
        if line.source != "plan" and (failure := find_stage_failure(version, line.flags)):
            yield _report_failure(line, failure)
        elif stages > 1:
            yield ok(f"{line.who}: {stages} pipeline stages with vllm-ascend {version}")
        else:
            yield ok(f"one stage ({line.who})")
    for outcome in await _ask_plan(lines, context, STAGES_FAIL):
        yield outcome


async def _ask_plan(lines: Sequence[EngineLine], context: CheckContext, *codes: str) -> list[Outcome]:
    """Returns the plan's findings with these codes. A given line is judged even if no plan can be made."""
    has_planned_line = any(line.source == "plan" for line in lines)
    return await context.plan_findings(*codes) if has_planned_line else []


async def check_failure_policy(lines: Sequence[EngineLine], context: CheckContext) -> AsyncIterator[Outcome]:
    """Checks that ``kv_load_failure_policy`` is on the outermost connector and safe to use.

    Yields ok for each line with a connector, and a warning for a policy on an inner one. A line that is not planned
    also yields the outcomes of ``_check_loads``. The plan judges its own engines, since it knows more of them.
    """
    for line in (line for line in lines if line.connectors):
        outer, *inner = line.connectors
        policy = outer.get("kv_load_failure_policy", "fail")
        yield ok(f"{line.who}: {policy}")
        if any("kv_load_failure_policy" in connector for connector in inner):
            yield warn(
                f"{line.who}: kv_load_failure_policy on an inner connector has no effect",
                "write it beside the MultiConnector's kv_role",
            )
        if line.source != "plan":
            for outcome in _check_loads(line, policy):
                yield outcome
    for outcome in await _ask_plan(lines, context, RECOMPUTE_ENDS_START, RECOMPUTE_GARBLES):
        yield outcome


def _check_loads(line: EngineLine, policy: str) -> Iterator[Outcome]:
    """Yields a warning for loads that can hang the engine or garble its text, and a failure if it would not start."""
    version = line.versions.get("vllm-ascend")
    store = line.store or {}
    is_asynchronous = bool(store.get("load_async") and not store.get("use_layerwise"))
    role = role_of(line.connectors[0])
    if is_asynchronous and (deadlock := describe_deadlock(version, role, line.flags, line.env)):
        yield warn(f"{line.who}: {deadlock}", "remove load_async")
    if policy != "recompute":
        return
    if (failure := find_recompute_failure(version, line.model_cache)) or (
        store and (failure := find_garbling_failure(line.flags, loads_asynchronously=is_asynchronous))
    ):
        yield _report_failure(line, failure)


async def check_lookup_port(lines: Sequence[EngineLine], _: CheckContext) -> AsyncIterator[Outcome]:
    """Checks that each engine has its own ``lookup_rpc_port``.

    Yields a failure for each number that equal data-parallel ranks share on the host or within one container, and then
    always ok. The socket's name has both numbers.
    """
    # Planned engines may be the very ones that run: those two are not compared with each other.
    users: dict[tuple[str, str, str], list[str]] = {}
    for line in lines:
        store = line.store or {}
        number = str(store.get("lookup_rpc_port", store.get("mooncake_rpc_port", "0")))
        if rank := line.number("data-parallel-rank", 0) or line.number("data-parallel-start-rank", 0):
            number += f" (rank {rank})"
        for side in ("plan", "running") if line.source == "given" else (line.source,):
            users.setdefault((side, line.container, number), []).append(line.who)
    clashes = [f"{' and '.join(who)} share {number}" for (*_, number), who in users.items() if len(who) > 1]
    for text in dict.fromkeys(clashes):
        yield fail(text)
    ports = [f"{who[0]}: {number}" for (*_, number), who in sorted(users.items())]
    yield ok(", ".join(dict.fromkeys(ports)))


async def check_reuse(lines: Sequence[EngineLine], _: CheckContext) -> AsyncIterator[Outcome]:
    """Checks that prefix caching is on, and that blocks are large enough to be reused.

    Yields a warning for small blocks on vllm-ascend, and a note if prefix caching is off or the model is hybrid.
    """
    for line in lines:
        block = line.number("block-size", 0)
        yield ok(f"{line.who}: blocks of {block or 'the default size'}")
        if 0 < block < SMALLEST_REUSED_BLOCK and "vllm-ascend" in line.versions:
            yield warn(
                f"{line.who}: vllm-ascend reuses nothing with blocks of {block} (issue 732)",
                f"--block-size {SMALLEST_REUSED_BLOCK}",
            )
        if "no-enable-prefix-caching" in line.flags:
            yield note(f"{line.who}: prefix caching is off, so L1 keeps nothing from one request to the next")
        if line.hybrid:
            yield note(
                f"{line.who}: {line.model} is hybrid: its blocks may be much larger, and nothing below a block is reused",
                "test with prompts of several blocks; vLLM 0.32 has --prefix-match-unit for shorter ones (vLLM 53749)",
            )


async def check_advisories(lines: Sequence[EngineLine], _: CheckContext) -> AsyncIterator[Outcome]:
    """Checks that vLLM has the fixes for the advisories about its Mooncake connector.

    Yields for each line ok, "unknown" without a version, or for an old vLLM a failure (a note without any connector).
    """
    for line in lines:
        # vllm-ascend has the same version number as the vLLM that it supports.
        text = line.versions.get("vllm") or line.versions.get("vllm-ascend")
        version = version_of(text)
        if version is None:
            yield unknown(f"{line.who}: the version of vLLM is not known")
        elif version < CVE_FLOOR:
            detail = f"{line.who}: vLLM {text}"
            yield fail(detail) if line.connectors else note(f"{detail}, without a connector")
        else:
            yield ok(f"vLLM is {'.'.join(map(str, CVE_FLOOR))} or later")


async def check_known_issues(lines: Sequence[EngineLine], context: CheckContext) -> AsyncIterator[Outcome]:
    """Yields the reported issues of vllm-ascend that concern each engine, and that no other rule finds."""
    has_several_hosts = context.settings is not None and len(context.settings.cluster.nodes) > 1
    for line in lines:
        for outcome in (
            *_find_pool_issues(line, has_several_hosts=has_several_hosts),
            *_find_dropped_config(line),
        ):
            yield outcome


def _find_pool_issues(line: EngineLine, *, has_several_hosts: bool) -> Iterator[Outcome]:
    if line.store is None:
        return
    outer = line.connectors[0]
    is_prefill = outer.get("kv_role") == ROLES["prefill"]
    yield note(
        f"{line.who}: it asks the pool for blocks that L1 has already, which can cost half of the time to first token"
        " (vllm-ascend 15222)",
        "measure with and without the pool (kvtierctl bench)",
    )
    # A planned engine has the pool guard, which recomputes such a load, or else the plan's note that it has none.
    if line.source != "plan" and outer.get("kv_load_failure_policy") != "recompute":
        yield note(
            f"{line.who}: a key that is evicted between lookup and load fails the request (vllm-ascend 10561)",
            "keep the pool large enough that evictions are rare; [meta] lease_ttl protects keys that were looked up",
        )
    if is_prefill:
        yield warn(
            f"{line.who}: a put that fails on one rank puts the ranks out of step and ends it (vllm-ascend 14106)",
            "give the pool headroom, and run several prefill engines",
        )
    if is_prefill and has_several_hosts:
        yield note(
            f"{line.who}: prefill and decode on four hosts with the pool stopped answering (vllm-ascend 15927)",
            "test such a set-up under load before it serves, and watch for requests that never end",
        )


def _find_dropped_config(line: EngineLine) -> Iterator[Outcome]:
    """Yields a warning for a dropped table that is written with dots. In JSON, the engine's profile finds it."""
    version = line.versions.get("vllm-ascend")
    release = parse_release(version)
    for table, since in _DROPPED_CONFIG_SINCE.items():
        is_set = any(flag.startswith(f"additional-config.{table}") for flag in line.flags)
        if is_set and release is not None and release >= since:
            yield warn(
                f"{line.who}: vllm-ascend {version} does not read {table}", "remove it from additional-config"
            )


RULES: Final[Mapping[str, CommandRule]] = {
    "command": check_transfer_config,
    "versions": check_versions,
    "pipeline": check_pipeline,
    "failure-policy": check_failure_policy,
    "lookup-port": check_lookup_port,
    "reuse": check_reuse,
    "advisories": check_advisories,
    "known-issues": check_known_issues,
}
