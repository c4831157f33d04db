"""kvtierctl verify: prove that an engine's tiers give back what was put into them."""

import asyncio
import dataclasses
import functools
import json
import random
import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from kvtierd.base.deadline import Deadline, WaitLimit
from kvtierd.base.wording import EMULATED_NOTICE, state_sentence
from kvtierd.cli.common import (
    JsonOption,
    SettingsOption,
    SocketOption,
    advised,
    connect,
    is_wait_bare,
    load_selected_settings,
    print_json,
    print_text,
    warn_of_ignored,
    was_given,
)
from kvtierd.cli.completion import engine_names
from kvtierd.cli.interruption import clear_interrupt_notice, set_interrupt_notice
from kvtierd.errors import UsageError, WorkloadError

if TYPE_CHECKING:
    from kvtierd.control.v1 import control_pb2 as pb
    from kvtierd.engines.verify.engine_under_test import EngineUnderTest
    from kvtierd.engines.verify.steps import Proof, ProofOptions

PLANNING_SECONDS = 300.0
# The longest wait for a pause of saves, which lasts up to 10 s, and for kvtierd's own proof.
QUIET_SECONDS = 30.0
# A label for the name of every step that ``kvtierd.engines.verify.steps`` records.
_STEP_LABELS = {
    "cold": "first: computed",
    "warm": "again: from L1",
    "restored": "emptied: from L3",
    "again": "again: from L1",
    "shared": "other rank: from L3",
}
_GUARDED_STEP_LABELS = _STEP_LABELS | {"restored": "past L1: from L3"}


def verify(
    context: typer.Context,
    engine_name: Annotated[
        str,
        typer.Argument(
            metavar="[ENGINE]", help="An engine that kvtierd runs here.", autocompletion=engine_names
        ),
    ] = "",
    url: Annotated[
        str, typer.Option(metavar="URL", help="Or the address of another server, http://HOST:PORT.")
    ] = "",
    engine: Annotated[
        str,
        typer.Option(
            "--engine-kind", "--engine", metavar="KIND", help="With --url: vllm, sglang, or a driver's name."
        ),
    ] = "",
    env: Annotated[
        list[str] | None,
        typer.Option("--env", metavar="NAME=VALUE", help="With --url: the server's environment variables."),
    ] = None,
    api_key_file: Annotated[
        Path | None, typer.Option(help="With --url or --handover: a file whose last word is the API key.")
    ] = None,
    seed: Annotated[
        int | None, typer.Option(min=0, help="Random seed; the same seed gives the same prompt.")
    ] = None,
    length: Annotated[
        int,
        typer.Option(
            min=200,
            max=2_000_000,
            help="Characters of the prompt; unless given, doubled until L1 and L3 hit.",
        ),
    ] = 3000,
    max_tokens: Annotated[
        int, typer.Option(min=1, max=4096, help="Tokens to generate; unless given, 1 on a prefill engine.")
    ] = 16,
    model: Annotated[str, typer.Option(help="The model's name; default: the first that is served.")] = "",
    deadline: Annotated[
        float,
        typer.Option(
            metavar="SECONDS",
            min=1,
            help="Overall time limit. Unless given, the start for --restart is extra.",
        ),
    ] = 180.0,
    settle: Annotated[
        float,
        typer.Option(
            metavar="SECONDS", min=0, help="Time to wait for L3 if the engine does not report its writes."
        ),
    ] = 5.0,
    restart: Annotated[
        bool,
        typer.Option(
            "--restart",
            help="Empty L1 and L2 by restarting the engine; pool memory in the engine (A2) is lost too.",
        ),
    ] = False,
    yes: Annotated[
        bool,
        typer.Option(
            "--yes", "-y", help="Confirm that L1 and L2 may be emptied; not needed with the pool guard."
        ),
    ] = False,
    wait: Annotated[
        float,
        typer.Option(
            metavar="[SECONDS]",
            min=0,
            help="How long to wait for an engine that is starting; without a number: as long as that takes.",
        ),
    ] = 0.0,
    handover: Annotated[
        bool,
        typer.Option(
            "--handover", help="Prove that KV passes from prefill to decode through this node's gateway."
        ),
    ] = False,
    answer_only: Annotated[
        bool,
        typer.Option("--answer-only", help="Only check that ENGINE answers a request; no cache is emptied."),
    ] = False,
    settings: SettingsOption = None,
    socket: SocketOption = None,
    as_json: JsonOption = False,
) -> None:
    """Verify the tiers: send a prompt, get it from L1 and from L3, and compare the answers' log-probabilities.

    The pool guard lets it pass L1; any other engine's L1 and L2 are emptied. Without L3 only L1 is verified, and an
    engine that embeds or reranks only has to answer. With data-parallel ranks, one rank is asked, and then another must
    get the prompt from L3. Exit 1 when a step fails.
    JSON: engine, seed, ok, l1_only, answered (its route, if no tier was verified), reason {code, message, hint}, steps
    [{name, prompt, l1, l2, l3, computed, seconds, text, rank}], remarks. With --handover: ok, model,
    prompt_tokens, computed_tokens.
    """
    from kvtierd.engines.verify.steps import ProofOptions, verify_engine

    if handover and (engine_name or url):
        raise UsageError(
            "--handover goes through this node's gateway, and takes no engine", hint="--model names the model"
        )
    if not handover and bool(engine_name) == bool(url):
        raise UsageError("name an engine of this node, or give --url with --engine-kind")
    if answer_only and not engine_name:
        raise UsageError(
            "--answer-only is for an engine of this node", hint="kvtierctl verify ENGINE --answer-only"
        )
    # ``engine`` is the kind of the server at --url; ``engine_name`` is an engine that kvtierd runs.
    if bool(url) != bool(engine):
        raise UsageError(
            "--url and --engine-kind go together", hint="--engine-kind vllm or --engine-kind sglang"
        )
    if handover:
        warn_of_ignored(context, "with --handover", "env", "settle", "restart", "wait")
    elif url:
        warn_of_ignored(context, "with --url", "wait")
    else:
        warn_of_ignored(context, "for an engine of this node, whose settings are used", "env", "api_key_file")
    if answer_only:
        proof_parameters = ("seed", "length", "max_tokens", "model", "settle", "restart")
        warn_of_ignored(context, "with --answer-only", *proof_parameters)
    options = ProofOptions(
        seed=random.SystemRandom().randrange(2**32) if seed is None else seed,
        length=length if was_given(context, "length") else None,
        max_tokens=max_tokens,
        model=model,
        deadline_seconds=deadline,
        deadline_follows_starts=not was_given(context, "deadline"),
        settle_seconds=settle,
        yes=yes,
        restart=restart,
        answer_only=answer_only,
    )
    if handover:
        _verify_handover(options, api_key_file, settings, socket, as_json=as_json)
        return
    if wait and engine_name:
        _wait_for_start(engine_name, settings, socket, WaitLimit(wait, is_wait_bare(context)))
    if engine_name and not answer_only:
        _wait_until_quiet(engine_name, settings, socket)
    subject = (
        _resolve_external_engine(url, engine, env or [], api_key_file)
        if url
        else _resolve_managed_engine(engine_name, settings, socket, options.limit)
    )
    options = _fit_defaults(options, subject, context)
    terminal = sys.stderr.isatty() and not as_json

    def print_progress(text: str) -> None:
        if terminal:
            print_text(f"  {text} ...", error=True)

    proof = asyncio.run(verify_engine(subject, options, print_progress))
    does_l1_work = proof.fault is None or proof.fault.code == "no-l3"
    if proof.l1_only and does_l1_work and subject.detached:
        raise WorkloadError(
            f"{proof.engine}: {_describe_l1_result(proof)}, but it has no L3 now",
            why=subject.detached,
            hint="kvtierctl status says what brings it back",
            code="verify.no-l3",
        )
    if subject.emulated and not proof.answered:
        proof = dataclasses.replace(proof, remarks=(*proof.remarks, EMULATED_NOTICE))
    if as_json:
        print_json(_proof_as_json(proof))
    else:
        _print_proof(proof, is_guarded=bool(subject.probe_key) and not restart)
    if proof.fault is not None:
        raise typer.Exit(1)


def _fit_defaults(options: ProofOptions, subject: EngineUnderTest, context: typer.Context) -> ProofOptions:
    """Returns the options with the defaults fitted to the engine's role; given options stay."""
    if subject.is_prefill and not was_given(context, "max_tokens"):
        options = dataclasses.replace(options, max_tokens=1)  # further tokens are a decode engine's work
    return options


def _verify_handover(
    options: ProofOptions, key_file: Path | None, settings: Path | None, socket: Path | None, *, as_json: bool
) -> None:
    """Tests the KV handover through this node's gateway, prints the result, and exits with 1 unless proved.

    Without ``key_file``, uses the gateway's API key file from the settings. Raises ``WorkloadError`` if this node has
    no gateway, or that routes to no decode engine.
    """
    from kvtierd.base.secrets.old_key_lines import read_last_client_key
    from kvtierd.plan.model import NodePlan
    from kvtierd.workload.verify_handover import prove_handover

    with connect(settings, socket) as client:
        plan = NodePlan.from_stored(json.loads(client.get_plan().plan_json))
        workers = client.status().gateway.workers
    if plan.gateway is None or not plan.gateway.url:
        raise WorkloadError(
            "this node runs no gateway", hint="run it on a node of [gateway] nodes", code="gateway.not-here"
        )
    written = load_selected_settings(settings)

    def count_prompts(worker: pb.GatewayWorker) -> pb.PromptCountsReply:
        """Asks the engine's daemon, since only that reaches its port."""
        with connect(settings, socket, node=None if worker.node == plan.node else worker.node) as daemon:
            counts = daemon.prompt_counts(unit=worker.unit)
        advised["node"] = None  # later errors are this node's
        return counts

    prove = functools.partial(prove_handover, plan.gateway, workers, count_prompts, options)
    if key_file:
        proof = asyncio.run(prove(str(key_file.absolute())))
    else:
        teams_file = written.gateway.api_key_file if written.gateway else None
        proof = asyncio.run(
            prove(teams_file, functools.partial(read_last_client_key, Path(written.paths.state)))
        )
    computed = (
        f"the decode engine computed {proof.computed_tokens or 0:,} of {proof.prompt_tokens:,} prompt tokens"
    )
    if as_json:
        print_json({"ok": proof.ok, **dataclasses.asdict(proof)})
    elif proof.ok:
        print_text(f"{proof.model}: KV is handed over: {computed}")
    else:
        print_text(
            f"{proof.model}: NOT PROVED (no-handover): {computed}",
            "  do: kvtierctl plan notes a connector that the gateway cannot drive; else see both engines' logs",
        )
    if not proof.ok:
        raise typer.Exit(1)


def _wait_for_start(name: str, settings: Path | None, socket: Path | None, limit: WaitLimit) -> None:
    """Polls while the engine is planned or starting, or a new daemon has no units yet.

    Returns without an error in any other state, for an unknown engine, and at the timeout.
    """
    from kvtierd.engines.verify.engine_under_test import find_engine
    from kvtierd.rollout.verdict.readiness import is_start_pending

    deadline = Deadline(limit, time.monotonic())
    shown_reason = ""
    with connect(settings, socket) as client:
        while not deadline.has_passed(time.monotonic()):
            status = client.status()
            if is_start_pending(status):
                deadline.extend_for_start(time.monotonic())
            unit = find_engine(name, status.units)
            # A daemon that has just started has no units until it has asked the images and planned.
            planning = not status.units and status.at - status.started < PLANNING_SECONDS
            is_on_its_way = unit.state in {"planned", "starting"} if unit else planning
            if not is_on_its_way:
                return
            if unit and unit.reason != shown_reason and sys.stderr.isatty():
                shown_reason = unit.reason
                print_text(f"  {unit.state}: {unit.reason}", error=True)
            time.sleep(1.0)


def _wait_until_quiet(name: str, settings: Path | None, socket: Path | None) -> None:
    """Waits out a pause of the pool's saves, and kvtierd's own proof, which may flush the engine.

    Returns without an error after ``QUIET_SECONDS``.
    """
    from kvtierd.engines.verify.engine_under_test import find_engine

    deadline = time.monotonic() + QUIET_SECONDS
    with connect(settings, socket) as client:
        while time.monotonic() < deadline:
            status = client.status()
            unit = find_engine(name, status.units)
            if unit is None or not (status.saves_paused or unit.hit_proof.verdict == "running"):
                return
            time.sleep(0.2)


def _resolve_managed_engine(
    name: str, settings: Path | None, socket: Path | None, limit: WaitLimit
) -> EngineUnderTest:
    """Returns the named engine of this node as the test's subject. Raises ``WorkloadError`` unless it serves.

    Does not wait: ``limit`` is only for a later restart through the subject.
    """
    from kvtierd.control.v1 import control_pb2 as pb
    from kvtierd.engines.verify.engine_under_test import describe_managed_engine
    from kvtierd.plan.model import NodePlan
    from kvtierd.plugins import load_plugins

    with connect(settings, socket) as client:
        plan = NodePlan.from_stored(json.loads(client.get_plan().plan_json))
        status = client.status()

    def restart_and_await_ready(unit: str) -> None:
        """Restarts the unit, and raises ``WorkloadError`` unless the unit is ready after the wait."""
        with connect(settings, socket) as client:
            set_interrupt_notice(
                f"nothing is proved, and the restart of {unit} goes on",
                f"kvtierctl why {unit} shows how far it is",
            )
            # 3600 is the daemon's limit for ``wait_seconds``: ``FIELD_LIMITS`` in ``kvtierd.control.handlers``.
            wait_seconds = min(limit.seconds, 3600.0)
            after = client.control_unit(
                unit, "ACTION_RESTART", wait_seconds, follows_starts=limit.follows_starts
            ).unit
        clear_interrupt_notice()
        if after.state != "ready":
            raise WorkloadError(
                state_sentence(f"{unit} did not come back; it", after.state),
                why=after.reason,
                code="verify.restart",
            )
        _wait_until_quiet(unit, settings, socket)

    subject = describe_managed_engine(plan, name, load_plugins(), restart_and_await_ready)
    unit = next((u for u in status.units if u.id == subject.spec.id), None)
    state = "not there" if unit is None else unit.state
    if state not in {"ready", "degraded"}:
        raise WorkloadError(
            state_sentence(subject.spec.id, state),
            hint=f"kvtierctl why {subject.spec.id}",
            code="verify.not-ready",
        )
    assert unit is not None
    probes = pb.ProbeKeyReply()
    if unit.hit_proof.takes_probes:
        with connect(settings, socket) as client:
            probes = client.probe_key(unit.id)

    def flush_by_daemon() -> str:
        with connect(settings, socket) as client:
            return client.flush_engine(subject.spec.id).why_not

    # Probes still reach the pool that a proof has taken from the clients.
    is_only_withheld = bool(probes.key) and unit.hit_proof.verdict in {"wrong", "undecided"}
    return dataclasses.replace(
        subject,
        detached="" if is_only_withheld else unit.remark,
        emulated=plan.emulated,
        probe_key=probes.key,
        probe_field=probes.field,
        block_tokens=probes.block_tokens,
        proof_tokens=unit.hit_proof.prompt_tokens,
        flush_by_daemon=flush_by_daemon,
    )


def _resolve_external_engine(
    url: str, kind: str, env: list[str], api_key_file: Path | None
) -> EngineUnderTest:
    """Returns the server at ``url`` as the test's subject.

    ``env`` describes the server's environment. Raises ``UsageError`` for an entry that is not NAME=VALUE.
    """
    from kvtierd.engines.verify.engine_under_test import describe_unmanaged_engine
    from kvtierd.plugins import load_plugins

    pairs = [pair.partition("=") for pair in env]
    if wrong := [name for name, mark, _ in pairs if not (name and mark)]:
        raise UsageError(f"--env {wrong[0]!r} is not NAME=VALUE")
    return describe_unmanaged_engine(
        url,
        kind,
        load_plugins(),
        env={name: value for name, _, value in pairs},
        bearer_file=None if api_key_file is None else str(api_key_file.absolute()),
    )


def _proof_as_json(proof: Proof) -> dict[str, object]:
    return {
        "engine": proof.engine,
        "seed": proof.seed,
        "ok": proof.fault is None,
        "l1_only": proof.l1_only,
        "answered": proof.answered,
        "reason": None if proof.fault is None else dataclasses.asdict(proof.fault),
        "steps": [
            {
                "name": s.name,
                **s.tokens.model_dump(),
                "seconds": round(s.seconds, 4),
                "text": s.text,
                "rank": s.rank,
            }
            for s in proof.steps
        ],
        "remarks": list(proof.remarks),
    }


def _describe_l1_result(proof: Proof) -> str:
    # Called only for an ``l1_only`` proof, which ends with the step that repeats the prompt.
    return f"L1 works (it served {proof.steps[-1].tokens.l1:,} tokens of the repeated prompt)"


def _print_proof(proof: Proof, *, is_guarded: bool = False) -> None:
    from rich.table import Table

    from kvtierd.cli.console import Console

    table = Table(box=None, pad_edge=False, header_style="")
    rank_title = ["RANK"] if any(step.rank is not None for step in proof.steps) else []
    for title in ("STEP", *rank_title, "PROMPT", "L1", "L2", "L3", "COMPUTED", "SECONDS"):
        table.add_column(title, justify="left" if title == "STEP" else "right", no_wrap=title != "STEP")
    labels = _GUARDED_STEP_LABELS if is_guarded else _STEP_LABELS
    for step in proof.steps:
        tokens = step.tokens
        cells = [
            "-" if n is None else f"{n:,}"
            for n in (tokens.prompt, tokens.l1, tokens.l2, tokens.l3, tokens.computed)
        ]
        rank = [] if step.rank is None else [step.rank]
        table.add_row(labels[step.name], *rank, *cells, f"{step.seconds:.3f}")
    if not proof.answered:
        Console().print(table)
    if proof.evidence:
        print_text(f"log-probabilities: {proof.evidence}")
    for remark in proof.remarks:
        print_text(f"note: {remark}")
    if proof.answered:
        print_text(f"{proof.engine}: it answers at {proof.answered}; no tier was verified")
        return
    if proof.fault is None:
        result = (
            f"{_describe_l1_result(proof)}; the engine has no L3"
            if proof.l1_only
            else "L3 gave back what was put into it, and the answers are the same"
        )
        print_text(f"{proof.engine}: {result} (seed {proof.seed})")
        return
    print_text(f"{proof.engine}: NOT PROVED ({proof.fault.code}): {proof.fault.message} (seed {proof.seed})")
    if proof.fault.hint:
        print_text(f"  do: {proof.fault.hint}")
