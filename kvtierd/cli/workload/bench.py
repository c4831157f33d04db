"""kvtierctl bench: generate load on a server and report the results."""

import contextlib
import dataclasses
import json
import os
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal, cast

import typer

from kvtierd.cli.common import (
    JsonOption,
    SettingsOption,
    SocketOption,
    connect,
    is_node_specified,
    print_json,
    print_text,
    settings_path,
    warn_of_ignored,
    was_given,
)
from kvtierd.cli.completion import EngineArgument, engine_names
from kvtierd.cli.progress import ProgressLine
from kvtierd.errors import KvtierError, UsageError

if TYPE_CHECKING:
    from kvtierd.tools.load.runner import LoadSettings
    from kvtierd.tools.load.start import RunRequest
    from kvtierd.tools.load.target import LoadTarget

bench_app = typer.Typer(
    help="Send a workload to an engine, measure it by tier, compare and report.", no_args_is_help=True
)

_TimeUnit = Literal["s", "ms", "us", "ns"]

UrlOption = Annotated[
    str | None, typer.Option("--url", metavar="URL", help="The server: http://HOST:PORT. Or --engine.")
]
EngineOption = Annotated[
    str | None,
    typer.Option(
        "--engine",
        metavar="NAME",
        help="An engine of this host instead of --url.",
        autocompletion=engine_names,
    ),
]
ModelOption = Annotated[
    str, typer.Option("--model", metavar="NAME", help="Model name; may be left out when one is served.")
]
DatasetOption = Annotated[
    Path, typer.Option("--dataset", metavar="FILE", help="A dataset, trace or vLLM log of requests.")
]
OutputOption = Annotated[
    Path, typer.Option("--output", metavar="DIR", help="A new directory for the results.")
]
ConcurrencyOption = Annotated[
    int | None,
    typer.Option("--concurrency", min=1, help="Concurrent conversations; with --rate: the upper limit."),
]
MaxTokensOption = Annotated[
    int | None,
    typer.Option("--max-tokens", min=1, help="Output tokens per request; default: from the dataset, or 128."),
]
KeyFileOption = Annotated[
    Path | None,
    typer.Option("--api-key-file", metavar="FILE", help="File with the API key; default: OPENAI_API_KEY."),
]


@bench_app.command()
def run(
    context: typer.Context,
    dataset: DatasetOption,
    output: OutputOption,
    url: UrlOption = None,
    engine: EngineOption = None,
    model: ModelOption = "",
    concurrency: ConcurrencyOption = None,
    max_tokens: MaxTokensOption = None,
    rate: Annotated[
        float | None, typer.Option("--rate", min=0.001, help="Conversations started each second.")
    ] = None,
    arrival: Annotated[
        str | None,
        typer.Option("--arrival", help="closed, constant, poisson, burst or trace; with --rate: poisson."),
    ] = None,
    burst_size: Annotated[int, typer.Option(min=1, help="Burst size for --arrival burst.")] = 8,
    speed: Annotated[float, typer.Option(min=0.001, help="Speed factor for --arrival trace.")] = 1.0,
    seed: Annotated[int, typer.Option(help="Random seed for --arrival poisson.")] = 0,
    limit: Annotated[
        int | None, typer.Option("--limit", min=1, help="The first N conversations of the dataset only.")
    ] = None,
    api: Annotated[str, typer.Option("--api", help="chat or completions.")] = "chat",
    stop_at_eos: Annotated[
        bool, typer.Option("--stop-at-eos", help="Answers may end before --max-tokens.")
    ] = False,
    salt: Annotated[
        str | None,
        typer.Option("--salt", help="Prefix of every prompt; default: new for each run; '': none."),
    ] = None,
    warm_up: Annotated[
        int | None, typer.Option("--warm-up", min=0, help="Warm-up requests, sent with other prompts.")
    ] = None,
    timeout: Annotated[float, typer.Option("--timeout", min=0.1, help="Seconds for one request.")] = 600.0,
    deadline: Annotated[
        float | None, typer.Option("--deadline", min=0.1, help="Seconds for the whole run.")
    ] = None,
    metrics_url: Annotated[
        str | None, typer.Option("--metrics-url", help="The engine's metrics; default: URL/metrics.")
    ] = None,
    engine_kind: Annotated[
        str | None,
        typer.Option("--engine-kind", help="vllm, sglang or refengine: hit rates by the server's counters."),
    ] = None,
    api_key_file: KeyFileOption = None,
    extra: Annotated[
        str, typer.Option("--extra", metavar="JSON", help="Extra fields for every request.")
    ] = "{}",
    label: Annotated[str, typer.Option("--label", help="Name of the run in reports.")] = "",
    max_error_share: Annotated[
        float, typer.Option(min=0, max=1, help="Exit 1 when a larger share of requests fails.")
    ] = 0.1,
    chars_per_token: Annotated[
        float | None,
        typer.Option(min=0.1, help="Characters per token in trace prompts; default: one word per token."),
    ] = None,
    trace_block: Annotated[
        int, typer.Option(min=1, help="Tokens per hash id of a trace; detected unless given.")
    ] = 512,
    time_unit: Annotated[
        _TimeUnit | None, typer.Option(help="Unit of the dataset's timestamps; default: detected.")
    ] = None,
    settings: SettingsOption = None,
    socket: SocketOption = None,
    as_json: JsonOption = False,
) -> None:
    """Send a dataset to a server as streams and measure: TTFT, TPOT, throughput, errors, and hits by tier.

    TTFT runs from before connecting to the first event with text or reasoning. TPOT is the time per token after the
    first, by the server's count; inter-token is every gap between two events with text. A tier's hit_rate is of the
    tokens that the tiers above missed; its share is of all prompt tokens. Without an engine's counters, as through a
    gateway, the hit rate is what the answers report as cached.

    Exit 1 when all requests failed or more than the share allowed; 130 when interrupted. JSON: complete, ended, label,
    engine, salt, dataset, server, settings, summary {requests, succeeded, failed, seconds, prompt_tokens, output_tokens,
    requests_per_second, output_tokens_per_second, ttft_seconds {count, mean, std, min, max, p50, p75, p90, p95, p99},
    tpot_seconds, inter_token_seconds, e2e_seconds, hit_rate (by the answers), hit_rate_is_lower_bound, errors [{kind,
    count, example}]}, tiers {looked_up_tokens, hit_tokens, hit_rate, l1, l2, l3 {query_tokens, hit_tokens, hit_rate,
    share}}, evicted_keys (by the pool, meanwhile), timeline, notes, emulated (null is unknown).
    """
    from kvtierd.tools.load.start import RunRequest, read_api_key, run_load

    load = dataclasses.replace(
        _build_load_settings(model, concurrency, max_tokens, rate, api=api, arrival=arrival, warm_up=warm_up),
        burst_size=burst_size,
        speed=speed,
        seed=seed,
        ignore_eos=not stop_at_eos,
        request_seconds=timeout,
        deadline_seconds=deadline,
    )
    _warn_of_ignored_run_options(context, load.arrival, has_url=url is not None)
    display = ProgressLine(quiet=as_json)
    request = RunRequest(
        dataset=dataset,
        output=output,
        load=load,
        salt=salt,
        limit=limit,
        label=label or output.name,
        # The option's default is never used: without --trace-block, None has the size detected.
        trace_block_tokens=trace_block if was_given(context, "trace_block") else None,
        time_unit=time_unit,
        chars_per_token=chars_per_token,
        extra=_parse_extra_fields(extra),
        progress_seconds=0.5 if display.is_on_terminal else 10.0,
    )
    key = read_api_key(api_key_file)
    with _open_load_target(url, engine, metrics_url, engine_kind, settings, socket) as target, display as say:
        result, problem = run_load(request, target, api_key=key, say=say)
    _print_run_result(request, result, as_json=as_json)
    # Raised only now, so that what was measured is still shown.
    if problem is not None:
        raise problem
    _exit_if_run_failed(result, max_error_share)


def _warn_of_ignored_run_options(context: typer.Context, arrival: str, *, has_url: bool) -> None:
    if not has_url:
        warn_of_ignored(context, "without --url", "metrics_url", "engine_kind")
    if arrival != "burst":
        warn_of_ignored(context, "without --arrival burst", "burst_size")
    if arrival != "poisson":
        warn_of_ignored(context, "without --arrival poisson", "seed")
    if arrival != "trace":
        warn_of_ignored(context, "without --arrival trace", "speed", "time_unit")


def _exit_if_run_failed(result: dict[str, Any], max_error_share: float) -> None:
    """Exits with 130 if the run was interrupted; with 1 if it gave up, no request succeeded, or too many failed."""
    summary = result["summary"]
    if result["ended"] == "interrupted":
        raise typer.Exit(130)
    failed = summary["failed"]
    requests = summary["requests"]
    if not summary["succeeded"] or failed > max_error_share * requests or result["ended"] == "gave-up":
        raise typer.Exit(1)


def _build_load_settings(
    model: str,
    concurrency: int | None,
    max_tokens: int | None,
    rate: float | None,
    *,
    api: str,
    arrival: str | None = None,
    warm_up: int | None = None,
) -> LoadSettings:
    """Returns the load for these options. The default arrival is poisson with a ``rate``, and closed without.

    A closed load has a default concurrency of 1. The default warm-up is one request for each concurrent conversation,
    and at most four.

    Raises ``UsageError`` for an unknown arrival or API, and for a rate that the arrival lacks or does not take.
    """
    from kvtierd.tools.load.runner import Arrival, LoadSettings

    arrival_kind = arrival or ("poisson" if rate is not None else "closed")
    if arrival_kind not in {"closed", "constant", "poisson", "burst", "trace"}:
        raise UsageError(f"--arrival {arrival_kind} is none of closed, constant, poisson, burst, trace")
    if api not in {"chat", "completions"}:
        raise UsageError(f"--api {api} is neither chat nor completions")
    needs_rate = arrival_kind in {"constant", "poisson", "burst"}
    if needs_rate and rate is None:
        raise UsageError(f"--arrival {arrival_kind} needs a --rate")
    if not needs_rate and rate is not None:
        raise UsageError(f"--arrival {arrival_kind} takes no --rate")
    if arrival_kind == "closed" and concurrency is None:
        concurrency = 1
    return LoadSettings(
        model=model,
        concurrency=concurrency,
        arrival=cast("Arrival", arrival_kind),
        rate=rate or 0.0,
        max_tokens=max_tokens,
        api=cast("Any", api),
        warm_up=min(concurrency or 4, 4) if warm_up is None else warm_up,
    )


def _parse_extra_fields(text: str) -> dict[str, Any]:
    """Parses --extra. Raises ``UsageError`` unless the text is a JSON object without the load generator's fields."""
    try:
        value = json.loads(text)
    except ValueError as error:
        raise UsageError(f"--extra is not JSON: {error}") from None
    if not isinstance(value, dict):
        raise UsageError("--extra must be a JSON object")
    taken = {"model", "messages", "prompt", "stream", "max_tokens"} & value.keys()
    if taken:
        raise UsageError(f"--extra may not set {', '.join(sorted(taken))}: the load generator does")
    return value


@contextlib.contextmanager
def _open_load_target(
    url: str | None,
    engine: str | None,
    metrics_url: str | None,
    kind: str | None,
    settings: Path | None,
    socket: Path | None,
) -> Iterator[LoadTarget]:
    """Yields the target for ``url``, or asks the daemon for ``engine``; ``UsageError`` unless just one is given.

    With ``engine``, ignores ``metrics_url`` and ``kind``.

    With ``url``, a daemon that the operator has named, or else this host's, is asked too; a failure is ignored.
    """
    from kvtierd.tools.load.target import address_target, engine_target, with_node_facts

    if (url is None) == (engine is None):
        raise UsageError("name the server with --url, or one of this host's engines with --engine")
    if url is None:
        with connect(settings, socket) as client:
            yield engine_target(client, cast("str", engine))
        return
    target = address_target(url, metrics_url, kind)
    is_node_named = is_node_specified(settings, socket)
    is_host_a_node = os.access(settings_path(settings)[0], os.R_OK)
    with contextlib.ExitStack() as connection:
        if is_node_named or is_host_a_node:
            # A run against an address needs no daemon, so it goes on without an answer.
            with contextlib.suppress(KvtierError):
                client = connection.enter_context(connect(settings, socket))
                target = with_node_facts(target, client, is_node_named=is_node_named)
        yield target


def _print_run_result(request: RunRequest, result: dict[str, Any], *, as_json: bool) -> None:
    """Prints the result. ``request`` only supplies the output directory that the text names."""
    if as_json:
        print_json(result)
        return
    from kvtierd.tools.report.table import format_run

    print_text(*format_run(result).splitlines())
    print_text(f"results: {request.output}/")


@bench_app.command(name="aisbench-config")
def aisbench_config(
    dataset: DatasetOption,
    output: OutputOption,
    tokenizer: Annotated[
        Path,
        typer.Option(
            "--tokenizer", metavar="DIR", help="The model's directory: AISBench counts with its tokenizer."
        ),
    ],
    url: UrlOption = None,
    engine: EngineOption = None,
    model: ModelOption = "",
    concurrency: ConcurrencyOption = None,
    max_tokens: MaxTokensOption = None,
    rate: Annotated[
        float | None, typer.Option("--rate", min=0.001, help="Requests started each second.")
    ] = None,
    limit: Annotated[
        int | None, typer.Option("--limit", min=1, help="The first N conversations only.")
    ] = None,
    api: Annotated[str, typer.Option("--api", help="chat or completions.")] = "chat",
    stop_at_eos: Annotated[
        bool, typer.Option("--stop-at-eos", help="Answers may end before --max-tokens.")
    ] = False,
    salt: Annotated[
        str | None, typer.Option("--salt", help="As for run; the same salt sends the same prompts.")
    ] = None,
    settings: SettingsOption = None,
    socket: SocketOption = None,
    as_json: JsonOption = False,
) -> None:
    """Write AISBench's model and dataset files for a run with these settings, and say how to start it.

    JSON: files, command (words), salt, notes.
    """
    import secrets

    from kvtierd.tools.load.aisbench import write_config
    from kvtierd.tools.load.start import RunRequest, read_sessions

    if not model:
        raise UsageError("AISBench needs --model, the name that the server lists")
    load = _build_load_settings(model, concurrency, max_tokens, rate, api=api)
    load = dataclasses.replace(load, ignore_eos=not stop_at_eos)
    with _open_load_target(url, engine, None, None, settings, socket) as target:
        target_url = target.url
    run_salt = secrets.token_hex(4) if salt is None else salt
    sessions, _, notes = read_sessions(RunRequest(dataset, output, load, limit=limit), run_salt, join=False)
    config = write_config(output, sessions, load, url=target_url, tokenizer=tokenizer)
    notes += config.notes
    if as_json:
        files = [str(f) for f in config.files]
        print_json({"files": files, "command": config.command, "salt": run_salt, "notes": notes})
        return
    print_text(*(f"written: {f}" for f in config.files))
    print_text(*(f"note: {n}" for n in notes), "start it with:", f"  {config.shell_command}")


@bench_app.command()
def compare(
    context: typer.Context,
    engine: EngineArgument,
    dataset: DatasetOption,
    output: OutputOption,
    model: ModelOption = "",
    concurrency: ConcurrencyOption = None,
    max_tokens: MaxTokensOption = None,
    rate: Annotated[
        float | None, typer.Option("--rate", min=0.001, help="Conversations started each second.")
    ] = None,
    limit: Annotated[
        int | None, typer.Option("--limit", min=1, help="The first N conversations only.")
    ] = None,
    api: Annotated[str, typer.Option("--api", help="chat or completions.")] = "chat",
    timeout: Annotated[float, typer.Option("--timeout", min=0.1, help="Seconds for one request.")] = 600.0,
    ready: Annotated[
        float,
        typer.Option(
            "--wait",
            "--ready",
            min=1,
            help="Seconds for the engine to be ready again. Unless given, its start is extra.",
        ),
    ] = 600.0,
    api_key_file: KeyFileOption = None,
    yes: Annotated[
        bool,
        typer.Option(
            "--yes", "-y", help="Confirm that the engine is restarted four times and the pool is emptied."
        ),
    ] = False,
    settings: SettingsOption = None,
    socket: SocketOption = None,
    as_json: JsonOption = False,
) -> None:
    """Compare an engine without a cache, with its prefix cache, and with the pool too; then restore its settings.

    Each mode restarts the engine and sends the dataset twice, cold and warm; the warm passes are compared. No speed-up is
    shown if the warm pass had no hits. JSON: runs and files as for report, directories {mode: [cold, warm]}, ended,
    notes.
    """
    import signal

    from kvtierd.tools.compare.sequence import Comparison
    from kvtierd.tools.compare.sequence import compare as run_all
    from kvtierd.tools.load.start import RunRequest, read_api_key, read_sessions
    from kvtierd.tools.optional_imports import import_optional
    from kvtierd.tools.report.write import write_report

    if not yes:
        raise UsageError(
            f"compare restarts the engine {engine} four times and empties the pool for all engines",
            hint="if that is meant: the same with --yes",
        )
    import_optional("matplotlib", "draw the report's plots")  # before the engine is restarted for nothing
    load = _build_load_settings(model, concurrency, max_tokens, rate, api=api)
    load = dataclasses.replace(load, request_seconds=timeout)
    display = ProgressLine(quiet=as_json)
    request = RunRequest(
        dataset, output, load, limit=limit, progress_seconds=0.5 if display.is_on_terminal else 10.0
    )
    key = read_api_key(api_key_file)
    _, _, notes = read_sessions(request, "")  # a bad dataset is refused before the first restart
    follows_starts = not was_given(context, "ready")
    comparison = Comparison(engine, settings_path(settings)[0].absolute(), request, ready, follows_starts)
    for number in (signal.SIGTERM, signal.SIGHUP):  # like Ctrl-C: the settings are put back
        signal.signal(number, signal.default_int_handler)
    with connect(settings, socket) as client, display as say:
        outcome = run_all(comparison, client, api_key=key, say=say)
    written_report = write_report(outcome.last_passes, output)
    if as_json:
        directories = {mode: [str(d) for d in runs] for mode, runs in outcome.runs.items()}
        files = [str(f) for f in written_report.files]
        print_json(
            {
                "runs": written_report.rows,
                "files": files,
                "directories": directories,
                "ended": outcome.ended,
                "notes": notes,
            }
        )
    else:
        print_text(*written_report.text.splitlines(), *(f"note: {note}" for note in notes))
        print_text(f"report: {output / 'report.html'}")
    if outcome.ended == "interrupted":
        raise typer.Exit(130)
    if outcome.ended:
        raise typer.Exit(1)


@bench_app.command()
def report(
    runs: Annotated[list[Path], typer.Argument(metavar="DIR...", help="Directories of bench run.")],
    output: Annotated[
        Path | None,
        typer.Option("--output", metavar="DIR", help="Where to write; default: the only run's directory."),
    ] = None,
    as_json: JsonOption = False,
) -> None:
    """Write a report of one run, or of several side by side with the first as the baseline.

    Files: report.json, report.txt, report.html (self-contained), and as PNG and SVG ttft-distribution, ttft-over-time
    and comparison. JSON: runs [{label, complete, requests, failed, hit_rate, hit_rate_is_lower_bound, l1_share,
    l2_share, l3_share, evicted_keys, ttft_mean_seconds, ttft_p50_seconds, ttft_p99_seconds, tpot_mean_seconds,
    e2e_mean_seconds, output_tokens_per_second, ttft_reduction, speed_up, no_speed_up_because, emulated}], files.
    """
    from kvtierd.tools.report.write import write_report

    if output is None and len(runs) > 1:
        raise UsageError("a report of several runs needs --output")
    written_report = write_report(runs, output or runs[0])
    if as_json:
        print_json({"runs": written_report.rows, "files": [str(f) for f in written_report.files]})
        return
    print_text(*written_report.text.splitlines())
    print_text(*(f"written: {f}" for f in written_report.files))
