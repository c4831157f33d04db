"""kvtierctl size: estimate KV cache bytes per token and the pool size for a workload."""

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

import typer

from kvtierd.cli.common import JsonOption, print_json, warn_of_ignored, was_given
from kvtierd.errors import UsageError
from kvtierd.quantities import MIB, TIB, format_size, parse_size

if TYPE_CHECKING:
    from kvtierd.tools.sizing.estimate import SizeRequest
    from kvtierd.tools.sizing.ssd import SsdSetup


_Series = Literal["300I-A2", "800I-A2", "A3", "A5", "emulated"]
_Form = Literal["qa", "sharegpt", "openai", "mooncake", "vllm-log"]

_MAX_HOST_BYTES = 4096 * TIB
_SOURCE_PANEL = "Bytes per token"
_ENGINE_PANEL = "The engine"
_DEMAND_PANEL = "Demand"
_TRACE_PANEL = "Demand by a trace"
_POOL_PANEL = "Pool"


def size(
    context: typer.Context,
    log: Annotated[
        Path | None,
        typer.Option(
            "--log", metavar="FILE", help="An engine's log, from its start.", rich_help_panel=_SOURCE_PANEL
        ),
    ] = None,
    engine: Annotated[
        str | None,
        typer.Option(
            "--engine",
            metavar="NAME",
            help="Prefix or pid of one engine in the log.",
            rich_help_panel=_SOURCE_PANEL,
        ),
    ] = None,
    config: Annotated[
        Path | None,
        typer.Option(
            "--config", metavar="FILE", help="The model's config.json.", rich_help_panel=_SOURCE_PANEL
        ),
    ] = None,
    metrics: Annotated[
        str | None,
        typer.Option(
            "--metrics",
            metavar="URL",
            help="A running engine, or a scrape of it.",
            rich_help_panel=_SOURCE_PANEL,
        ),
    ] = None,
    bytes_per_token: Annotated[
        float | None,
        typer.Option(
            "--bytes-per-token", min=0.001, help="The value, if known.", rich_help_panel=_SOURCE_PANEL
        ),
    ] = None,
    gb_per_1k: Annotated[
        float | None,
        typer.Option(
            "--gb-per-1k", min=1e-9, help="GB for 1,000 tokens (10^9 bytes).", rich_help_panel=_SOURCE_PANEL
        ),
    ] = None,
    cards: Annotated[
        int | None,
        typer.Option(
            "--cards",
            min=1,
            max=4096,
            help="Cards of one engine; default: tp x pp, or the log's.",
            rich_help_panel=_ENGINE_PANEL,
        ),
    ] = None,
    tp: Annotated[
        int, typer.Option("--tp", min=1, max=1024, help="Tensor parallel.", rich_help_panel=_ENGINE_PANEL)
    ] = 1,
    pp: Annotated[
        int, typer.Option("--pp", min=1, max=1024, help="Pipeline parallel.", rich_help_panel=_ENGINE_PANEL)
    ] = 1,
    dp: Annotated[
        int,
        typer.Option(
            "--dp",
            min=1,
            max=1024,
            help="Data parallel: engines on this host; unless given, those of the log.",
            rich_help_panel=_ENGINE_PANEL,
        ),
    ] = 1,
    dtype: Annotated[
        str | None,
        typer.Option(
            "--dtype", help="KV cache: bf16, fp8, ...; default: the model's.", rich_help_panel=_ENGINE_PANEL
        ),
    ] = None,
    block_size: Annotated[
        int | None,
        typer.Option(
            "--block-size",
            min=1,
            max=65536,
            help="Tokens per block; default: the log's, or 128.",
            rich_help_panel=_ENGINE_PANEL,
        ),
    ] = None,
    plugin: Annotated[
        str | None,
        typer.Option(
            "--plugin",
            metavar="NAME",
            help="Its driver; default: vllm-ascend.",
            rich_help_panel=_ENGINE_PANEL,
        ),
    ] = None,
    engine_version: Annotated[
        str | None,
        typer.Option(
            "--engine-version",
            metavar="X.Y",
            help="For hybrid models; default: the newest.",
            rich_help_panel=_ENGINE_PANEL,
        ),
    ] = None,
    requests: Annotated[
        int | None,
        typer.Option("--requests", help="Requests to keep, nothing shared.", rich_help_panel=_DEMAND_PANEL),
    ] = None,
    input_tokens: Annotated[
        int | None,
        typer.Option("--input-tokens", "--input", help="Tokens of a prompt.", rich_help_panel=_DEMAND_PANEL),
    ] = None,
    output_tokens: Annotated[
        int | None,
        typer.Option(
            "--output-tokens", "--output", help="Tokens of an answer.", rich_help_panel=_DEMAND_PANEL
        ),
    ] = None,
    trace: Annotated[
        Path | None,
        typer.Option(
            "--trace",
            metavar="FILE",
            help="Dataset, trace, or log of requests.",
            rich_help_panel=_TRACE_PANEL,
        ),
    ] = None,
    form: Annotated[
        _Form | None,
        typer.Option("--form", help="Trace format; default: detected.", rich_help_panel=_TRACE_PANEL),
    ] = None,
    tokenizer: Annotated[
        Path | None,
        typer.Option(
            "--tokenizer",
            metavar="PATH",
            help="Tokenizer; default: count bytes.",
            rich_help_panel=_TRACE_PANEL,
        ),
    ] = None,
    concurrent: Annotated[
        int,
        typer.Option(
            "--concurrency",
            "--concurrent",
            min=1,
            max=100_000,
            help="Conversations at a time.",
            rich_help_panel=_TRACE_PANEL,
        ),
    ] = 1,
    sample: Annotated[
        float | None,
        typer.Option(
            "--sample", min=1e-6, max=1.0, help="Share of blocks to sample.", rich_help_panel=_TRACE_PANEL
        ),
    ] = None,
    share: Annotated[
        float,
        typer.Option(
            "--share",
            min=0.01,
            max=1.0,
            help="Target share of all possible hits.",
            rich_help_panel=_TRACE_PANEL,
        ),
    ] = 0.9,
    plot: Annotated[
        Path | None,
        typer.Option(
            "--plot", metavar="FILE", help="The curve as .png or .svg.", rich_help_panel=_TRACE_PANEL
        ),
    ] = None,
    dram: Annotated[
        str | None,
        typer.Option(
            "--dram",
            metavar="SIZE",
            help="A host's DRAM: size an SSD below it.",
            rich_help_panel=_TRACE_PANEL,
        ),
    ] = None,
    ssd: Annotated[
        str | None,
        typer.Option(
            "--ssd", metavar="SIZE", help="A host's SSD, if already chosen.", rich_help_panel=_TRACE_PANEL
        ),
    ] = None,
    series: Annotated[
        _Series, typer.Option("--series", help="Hardware series.", rich_help_panel=_POOL_PANEL)
    ] = "800I-A2",
    nodes: Annotated[
        int,
        typer.Option(
            "--nodes", min=1, max=1024, help="Identical hosts sharing the pool.", rich_help_panel=_POOL_PANEL
        ),
    ] = 1,
    evict_high: Annotated[
        int | None,
        typer.Option(
            "--evict-high", help="Eviction starts at this %; default 90.", rich_help_panel=_POOL_PANEL
        ),
    ] = None,
    evict_low: Annotated[
        int | None,
        typer.Option(
            "--evict-low", help="Eviction stops at this %; default 10 less.", rich_help_panel=_POOL_PANEL
        ),
    ] = None,
    as_json: JsonOption = False,
) -> None:
    """Estimate the KV cache memory per token and the required pool size.

    Bytes per token from a log, a config.json, a running engine, or several of them (disagreements are shown). Then the pool
    for a number of requests, or the hit rate against its size for a trace.

    JSON: bytes_per_token, gb_per_1k_tokens (10^9), kv_tokens, kv_bytes (all cards of one engine), source, details;
    sources (the same of each, with bytes_on_cards), engines (the same, with name, if a log has several), disagreements,
    conditions, notes. With a demand: demand_tokens, pool_bytes (KV
    cache to hold), dram_bytes (of one host), dram_size_per_card, capacity_bytes (all hosts), hugepages (pages of
    hugepage_bytes), evict_high, evict_low, cards, nodes, series, settings (TOML). With a trace: curve (pool_bytes,
    hit_rate; pool_tokens if the trace is the only source),
    knee, requests, blocks, distinct_blocks, max_hit_rate, all_bytes, prompt_tokens, block_tokens, form, unit,
    sample_rate, error, expected_hit_rate (least, most), skipped. With --dram, instead of the pool: ssd {dram_bytes,
    curve [{ssd_bytes, pool_bytes, hit_rate, ssd_hit_rate, written_bytes}], chosen, sample_rate}.
    null is unknown. If a later step fails, the
    results so far are printed, error describes the failure, and the exit code is not 0.
    """
    from kvtierd.cli.workload.size_tables import print_estimate
    from kvtierd.tools.sizing.estimate import SizeRequest, estimate
    from kvtierd.tools.sizing.figures import GB
    from kvtierd.tools.sizing.from_config import Parallelism

    _check_demand_options(trace, requests, input_tokens, output_tokens, plot)
    setup = _parse_ssd_options(trace, dram, ssd, nodes, share, evict_high, evict_low)
    if engine is not None and log is None:
        raise UsageError("--engine chooses an engine of a log", hint="add --log FILE")
    if bytes_per_token is not None and gb_per_1k is not None:
        raise UsageError("--bytes-per-token and --gb-per-1k say the same", hint="give one of them")
    if engine_version is not None:
        _check_version_syntax(engine_version)
    request = SizeRequest(
        bytes_per_token=bytes_per_token if gb_per_1k is None else gb_per_1k * GB / 1000,
        log=log,
        engine=engine,
        metrics=metrics,
        config=config,
        # With --tp and --pp at their defaults the cards count as not given, so that a log can supply them.
        cards=cards or (tp * pp if tp * pp > 1 else None),
        spread=Parallelism(tp, pp, dp),
        is_data_size_given=was_given(context, "dp"),
        dtype=dtype,
        block_tokens=block_size,
        requests=requests,
        input_tokens=input_tokens or 0,
        output_tokens=output_tokens or 0,
        trace=trace,
        form=form,
        tokenizer=tokenizer,
        concurrent=concurrent,
        sample_rate=sample,
        share=share,
        plot=plot,
        ssd=setup,
        series=series,
        nodes=nodes,
        evict_high=evict_high,
        evict_low=evict_low,
        plugin=plugin,
        engine_version=engine_version,
    )
    _warn_of_ignored_options(context, request)
    result = estimate(request)
    if as_json:
        print_json(result.as_dict())
    else:
        print_estimate(result)
    if result.failure is not None:
        if as_json:  # the JSON already describes the error
            raise typer.Exit(result.failure.exit_code)
        raise result.failure


def _warn_of_ignored_options(context: typer.Context, request: SizeRequest) -> None:
    if request.trace is None:
        warn_of_ignored(context, "without --trace", "form", "tokenizer", "concurrent", "sample", "share")
    if request.config is None:
        warn_of_ignored(context, "without --config", "dtype")
        if was_given(context, "cards"):
            warn_of_ignored(context, "with --cards and without --config", "tp", "pp")
        if request.log is None:
            warn_of_ignored(context, "without --config or --log", "plugin", "engine_version")
    sources = (request.bytes_per_token, request.log, request.metrics, request.config)
    pool_parameters = ("series", "nodes", "evict_high", "evict_low")
    if request.requests is None and request.trace is None:
        warn_of_ignored(context, "without --requests or --trace", *pool_parameters)
        if request.config is None:
            warn_of_ignored(context, "without --config, --requests or --trace", "dp")
    elif all(source is None for source in sources):
        engine_parameters = ("cards", "tp", "pp", "dp")
        warn_of_ignored(context, "without the bytes per token", *engine_parameters, "share", *pool_parameters)
    elif request.ssd is not None:
        warn_of_ignored(context, "with --dram", "series")
        if request.ssd.ssd_bytes is not None:
            warn_of_ignored(context, "with --ssd", "share")


def _check_version_syntax(text: str) -> None:
    """Raises ``UsageError`` unless the text is a PEP 440 version."""
    from packaging.version import InvalidVersion, Version

    try:
        Version(text)
    except InvalidVersion:
        raise UsageError(f"--engine-version {text} is no version", hint="write for example 0.23.0") from None


def _parse_ssd_options(
    trace: Path | None,
    dram: str | None,
    ssd: str | None,
    nodes: int,
    share: float,
    evict_high: int | None,
    evict_low: int | None,
) -> SsdSetup | None:
    """Returns the setup for sizing an SSD; ``None`` if neither ``dram`` nor ``ssd`` is given.

    Otherwise raises ``UsageError`` if ``trace`` or ``dram`` is missing, or a size is invalid. The trace is not read.
    The mean of the eviction thresholds becomes the share of the DRAM that is assumed to be filled.
    """
    if dram is None and ssd is None:
        return None
    if trace is None or dram is None:
        raise UsageError(
            "sizing an SSD needs --trace and --dram",
            hint="kvtierctl size --log vllm.log --trace qa.jsonl --dram 256GiB --ssd 4TiB",
        )
    from kvtierd.plan.adjustments import SSD_THRESHOLDS
    from kvtierd.plan.pool.ssd import MIN_DISK_BYTES
    from kvtierd.tools.sizing.demand import resolve_thresholds
    from kvtierd.tools.sizing.ssd import SsdSetup

    thresholds = resolve_thresholds(evict_high, evict_low)
    return SsdSetup(
        dram_bytes=_parse_size_option("--dram", dram, 2 * MIB),
        ssd_bytes=None if ssd is None else _parse_size_option("--ssd", ssd, MIN_DISK_BYTES),
        nodes=nodes,
        share=share,
        # Usage moves between the two thresholds. Their sum over 200 is their mean, as a share instead of in percent.
        fill_alone=sum(thresholds) / 200,
        fill_with_ssd=sum(SSD_THRESHOLDS if evict_high is None and evict_low is None else thresholds) / 200,
    )


def _parse_size_option(option: str, text: str, min_bytes: int) -> int:
    """Returns the size in bytes. Raises ``UsageError`` unless it is from ``min_bytes`` to ``_MAX_HOST_BYTES``."""
    try:
        size_bytes = parse_size(text)
        if not min_bytes <= size_bytes <= _MAX_HOST_BYTES:
            raise ValueError(f"it must be from {format_size(min_bytes)} to {format_size(_MAX_HOST_BYTES)}")
    except ValueError as error:
        raise UsageError(f"{option} {text}: {error}", hint=f"write for example {option} 512GiB") from None
    return size_bytes


def _check_demand_options(
    trace: Path | None,
    requests: int | None,
    input_tokens: int | None,
    output_tokens: int | None,
    plot: Path | None,
) -> None:
    """Raises ``UsageError`` for two demands, an incomplete demand, or a plot without a trace.

    Also raises if the plot could not be drawn. Giving no demand is valid.
    """
    if trace is not None and requests is not None:
        raise UsageError("--trace and --requests are two demands", hint="size for one of them at a time")
    if (requests is None) != (input_tokens is None) or (output_tokens is not None and requests is None):
        raise UsageError(
            "--requests needs --input, and both go together with --output",
            hint="kvtierctl size --requests 100 --input 4000 --output 1000 --gb-per-1k 0.25 --cards 2",
        )
    if plot is not None:
        if trace is None:
            raise UsageError("--plot draws the curve of a trace", hint="add --trace FILE")
        from kvtierd.tools.sizing.plot import check_plot

        check_plot(plot)
