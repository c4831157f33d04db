"""Computes what ``kvtierctl size`` shows: first the bytes per token, then the pool for a demand or a trace."""

import asyncio
import contextlib
import dataclasses
import os
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from kvtierd.base.http import HttpError, http_request
from kvtierd.base.text_files import read_json, read_log, read_text, reraise_file_errors
from kvtierd.errors import KvtierError, UsageError, WorkloadError
from kvtierd.plan.engine import EngineDriver
from kvtierd.plan.model import Series
from kvtierd.plan.model_cache import ModelCache, PoolSupport
from kvtierd.plugins import load_plugins
from kvtierd.tools.dataset.forms import Form
from kvtierd.tools.dataset.records import TEXT_ERROR_CODES, Skips
from kvtierd.tools.sizing.demand import PoolSize, demand_bytes, size_pool
from kvtierd.tools.sizing.figures import (
    GB,
    TokenFigure,
    choose_best_figure,
    equal_stages_condition,
    find_disagreements,
)
from kvtierd.tools.sizing.from_config import Parallelism, figure_of_config
from kvtierd.tools.sizing.from_engine import EngineLog, figure_of_metrics
from kvtierd.tools.sizing.hit_rates import blocks_for_hit_share, compute_hit_rates
from kvtierd.tools.sizing.log_figure import unknown_cards_error
from kvtierd.tools.sizing.plot import write_hit_rate_plot
from kvtierd.tools.sizing.result import Estimate, TraceResult
from kvtierd.tools.sizing.ssd import SsdSetup, simulate_ssd_curve
from kvtierd.tools.sizing.trace import read_trace

DEFAULT_BLOCK_TOKENS: Final = 128

_MAX_CONFIG_BYTES: Final = 16 * 1024 * 1024
_MAX_QUANTISATION_BYTES: Final = 256 * 1024 * 1024  # a line for each tensor of each expert
_QUANTISATION_FILES: Final = ("quant_model_description*.json", "hf_quant_config.json")
_ERROR_CODES: Final = dict.fromkeys(("missing", "unreadable", "too-large"), "sizing.unreadable")

DEFAULT_PLUGIN: Final = "vllm-ascend"

_MAX_METRICS_BYTES: Final = 32 * 1024 * 1024
_SCRAPE_SECONDS: Final = 5.0
_MAX_LINE_BYTES: Final = 16 * 1024 * 1024


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class SizeRequest:
    """The options of ``kvtierctl size``, which explains them."""

    bytes_per_token: float | None
    log: Path | None
    engine: str | None
    metrics: str | None
    config: Path | None
    cards: int | None
    spread: Parallelism
    dtype: str | None
    block_tokens: int | None
    requests: int | None
    input_tokens: int
    output_tokens: int
    trace: Path | None
    form: Form | None
    tokenizer: Path | None
    concurrent: int
    sample_rate: float | None
    share: float
    plot: Path | None
    ssd: SsdSetup | None
    series: Series
    nodes: int
    evict_high: int | None
    evict_low: int | None
    plugin: str | None = None
    engine_version: str | None = None
    is_data_size_given: bool = True  # if not, the log's replicas count instead of ``spread.data``


def estimate(request: SizeRequest) -> Estimate:
    """Computes the bytes per token and the pool size as far as possible, and writes the plot if requested.

    The error of a later step is returned in ``failure``. A trace without a source of bytes is sized in tokens.

    Raises:
        KvtierError: The request is incomplete, or nothing could be computed.
    """
    result = Estimate()
    sources = (request.bytes_per_token, request.log, request.metrics, request.config)
    if all(source is None for source in sources):
        if request.trace is None or request.plot is not None or request.ssd is not None:
            raise UsageError(
                "nothing to size by",
                hint="kvtierctl size --log vllm.log --cards 4, or --config config.json --tp 4; see --help",
            )
        # With one byte for a token, all sizes come out in tokens. The output relies on that when there are no figures.
        _analyse_trace(request, request.trace, request.block_tokens or DEFAULT_BLOCK_TOKENS, 1, result)
        result.notes.append("for sizes in bytes and settings, add --log, --config or --bytes-per-token")
        return result
    try:
        # Appended one by one, so that the earlier figures are kept when a later source fails.
        for figure in _read_figures(request):
            result.figures.append(figure)
    except KvtierError as error:
        if not result.figures or isinstance(error, UsageError):
            raise
        result.failure = error
    # There is a figure: a source was given, and a failure of the first one was raised above.
    result.best = choose_best_figure(result.figures) or result.figures[0]
    result.disagreements = find_disagreements(result.figures)
    result.notes = list(dict.fromkeys(note for f in [*result.figures, result.best] for note in f.notes))
    if result.failure is None and (request.requests is not None or request.trace is not None):
        if result.bytes_per_token is None:
            raise UsageError(
                "bytes per token are not known", hint="add --log, --config, --bytes-per-token or --gb-per-1k"
            )
        try:
            _size_for_workload(request, result.bytes_per_token, result)
        except KvtierError as error:
            result.failure = error
    # ``_read_figures`` yields the given figure first. If it is also the last, there is only the operator's input to show.
    nothing_new = result.pool_bytes is None and not result.traced and result.figures[-1].source == "given"
    if result.failure is not None and nothing_new:
        raise result.failure
    return result


def _read_figures(request: SizeRequest) -> Iterator[TokenFigure]:
    """Yields the bytes per token by each requested source, in the order given value, log, metrics, config.

    What a log says about the engine also serves the later sources.
    """
    given = request.bytes_per_token
    cards = request.cards
    spread = request.spread
    block_tokens = request.block_tokens
    if given is not None:
        yield TokenFigure("given", given, given, details="as given")
    drivers = load_plugins().drivers if request.log is not None or request.metrics is not None else {}
    if request.log is not None:
        alone = given is None and request.config is None and request.metrics is None
        logged = read_log_figure(
            request.log,
            drivers,
            cards=cards,
            block_tokens=block_tokens,
            engine=request.engine,
            need_bytes=alone,
        )
        if request.config is not None:  # it has each stage's layers
            settled = equal_stages_condition(logged.stages or 1)
            conditions = tuple(text for text in logged.conditions if text != settled)
            notes = tuple(text for text in logged.notes if text != settled)
            logged = dataclasses.replace(logged, conditions=conditions, notes=notes)
        yield _apply_support_to_log(request, logged)
        block_tokens = block_tokens or logged.block_tokens
        cards = logged.cards or cards
        if cards and logged.stages and spread.tensor * spread.pipeline == 1:
            spread = Parallelism(max(1, cards // logged.stages), logged.stages, spread.data)
    if request.metrics is not None:
        yield read_metrics_figure(request.metrics, drivers, cards=cards or 1)
    if request.config is not None:
        yield _read_config_for_engine(request, request.config, spread, block_tokens)


def _read_config_for_engine(
    request: SizeRequest, config: Path, spread: Parallelism, block_tokens: int | None
) -> TokenFigure:
    """Returns the figure of a config.json, for the blocks that the engine makes of this model."""
    figure = read_config_figure(config, spread=spread, dtype=request.dtype, block_tokens=block_tokens)
    support = _query_engine_support(request, figure, spread.tensor, block_tokens)
    if support.block_tokens not in {None, figure.block_tokens}:
        figure = read_config_figure(
            config, spread=spread, dtype=request.dtype, block_tokens=support.block_tokens
        )
    return _with_conditions(figure, support.conditions)


def _apply_support_to_log(request: SizeRequest, logged: TokenFigure) -> TokenFigure:
    """Returns the log's figure with the driver's caveats, and the unit of hits if that is enlarged."""
    support = _query_engine_support(
        request, logged, logged.cards or 1, request.block_tokens or logged.block_tokens
    )
    logged = _with_conditions(logged, support.conditions)
    if logged.blocks_per_hit > 1:
        block_tokens = (
            support.block_tokens or request.block_tokens or logged.block_tokens or DEFAULT_BLOCK_TOKENS
        )
        hit_tokens = logged.blocks_per_hit * block_tokens
        note = f"with its context parallelism, this engine caches in blocks of {hit_tokens:,} tokens"
        return dataclasses.replace(logged, hit_tokens=hit_tokens, notes=(*logged.notes, note))
    if support.block_tokens is None:
        return logged
    note = f"this model is cached in blocks of {support.block_tokens:,} tokens"
    return dataclasses.replace(logged, hit_tokens=support.block_tokens, notes=(*logged.notes, note))


def _query_engine_support(
    request: SizeRequest, figure: TokenFigure, tensor: int, block_tokens: int | None
) -> SizingSupport:
    """Returns the driver's block size and caveats for the figure's model.

    An already enlarged ``block_tokens`` is never overridden. With such a size, or a hybrid model's unusual size, the
    result is empty unless the request names an engine plugin or version.
    """
    is_block_settled = (
        block_tokens or 0
    ) > DEFAULT_BLOCK_TOKENS  # the log or the operator names the enlarged block
    has_other_alignment = bool(figure.state_bytes) and block_tokens not in {None, DEFAULT_BLOCK_TOKENS}
    names_engine = request.plugin is not None or request.engine_version is not None
    if (is_block_settled or has_other_alignment) and not names_engine:
        return SizingSupport()
    support = query_pool_support(
        figure.model,
        request.plugin,
        request.engine_version,
        tensor_parallel=tensor,
        block_tokens=block_tokens,
    )
    return dataclasses.replace(support, block_tokens=None) if is_block_settled else support


def _with_conditions(figure: TokenFigure, conditions: tuple[str, ...]) -> TokenFigure:
    """Returns a copy of the figure with the conditions added to both ``conditions`` and ``notes``."""
    return dataclasses.replace(
        figure, conditions=(*conditions, *figure.conditions), notes=(*figure.notes, *conditions)
    )


def _size_for_workload(request: SizeRequest, bytes_per_token: float, result: Estimate) -> None:
    """Stores in ``result`` the sizing for the request count or the trace, and writes a trace's plot if requested.

    With ``request.ssd``, a trace gets the SSD curve and no pool.
    """
    block_tokens = _choose_block_tokens(request.block_tokens, result)
    if request.requests is not None:
        _size_for_requests(request, request.requests, block_tokens, bytes_per_token, result)
    elif request.trace is not None:
        traced = _analyse_trace(request, request.trace, block_tokens, bytes_per_token, result)
        try:
            if request.ssd is None:
                _size_for_trace(request, traced, bytes_per_token, result)
        finally:
            # The curve is drawn even if no pool can be planned for it.
            if request.plot is not None:
                title = f"{request.trace.name}: {traced.rates.requests:,} requests"
                write_hit_rate_plot(traced.rates, request.plot, title=title, ssd=traced.ssd)
                result.plot = request.plot


def _choose_block_tokens(given: int | None, result: Estimate) -> int:
    """Returns the block size: a hybrid model's, else the unit of hits, ``given``, the log's, or the default.

    Adds a note or a disagreement about the log's block size to ``result``.
    """
    logged = next((figure.block_tokens for figure in result.figures if figure.source == "log"), None)
    # A hybrid model's block size wins, since its bytes per token were computed for that size.
    hybrid = next((figure.block_tokens for figure in result.figures if figure.state_bytes), None)
    unit_of_hits = next((figure.hit_tokens for figure in result.figures if figure.hit_tokens), None)
    if logged and given is None and unit_of_hits in {None, logged}:
        result.notes.append(f"the engine's block size is {logged:,}, as the log says")
    elif logged and given not in {None, logged}:
        result.disagreements.append(
            f"the log's block size is {logged:,}, but hits are counted with --block-size {given}"
        )
    if hybrid and unit_of_hits:
        return max(hybrid, unit_of_hits)
    return hybrid or unit_of_hits or given or logged or DEFAULT_BLOCK_TOKENS


def _size_for_requests(
    request: SizeRequest, count: int, block_tokens: int, bytes_per_token: float, result: Estimate
) -> None:
    """Stores in ``result`` the demand of ``count`` requests that share nothing, and the pool that fits them."""
    prompt = request.input_tokens
    answer = request.output_tokens
    kv_bytes = demand_bytes(
        requests=count, input_tokens=prompt, output_tokens=answer, bytes_per_token=bytes_per_token
    )
    tokens = count * (prompt + answer)
    result.demand_tokens = tokens
    if prompt <= block_tokens:
        result.notes.append(
            f"prompts of {prompt:,} tokens cannot hit: they fill no block of {block_tokens} before their last token,"
            " which is always computed"
        )
    why = f"{tokens:,} tokens x {bytes_per_token:,.0f} bytes = {kv_bytes / GB:,.2f} GB of KV cache, below evict_high"
    _size_and_record_pool(request, kv_bytes, block_tokens * bytes_per_token, why, result)


def _size_for_trace(
    request: SizeRequest, traced: TraceResult, bytes_per_token: float, result: Estimate
) -> None:
    """Stores in ``result`` the pool for the wanted share of hits and the expected hit rate; without hits, a note."""
    rates = traced.rates
    if not rates.max_hit_rate:
        result.notes.append(
            f"no block comes twice in the {rates.requests:,} requests that were read; what was left out may have hits"
            if traced.skipped
            else "no block comes twice: no pool of any size would have a hit"
        )
        return
    block_bytes = traced.facts.block_tokens * bytes_per_token
    kv_bytes = blocks_for_hit_share(traced.curve, request.share) * block_bytes
    why = f"{request.share:.0%} of the hits of an endless pool: {kv_bytes / GB:,.2f} GB of KV cache"
    pool = _size_and_record_pool(request, round(kv_bytes), block_bytes, why, result)

    def hit_rate_at_fill(percent: int) -> float:
        return min(rates.max_hit_rate, traced.hit_rate(pool.capacity_bytes * percent / 100 / block_bytes))

    result.expected_hit_rate = hit_rate_at_fill(pool.evict_low), hit_rate_at_fill(pool.evict_high)


def _size_and_record_pool(
    request: SizeRequest, kv_bytes: int, block_bytes: float, why: str, result: Estimate
) -> PoolSize:
    """Sizes the pool for ``kv_bytes``, stores the pool and its notes in ``result``, and returns the pool.

    ``block_bytes`` decides the room above ``evict_high``, and ``why`` becomes a comment in the settings.
    """
    result.pool_bytes = kv_bytes
    engine_cards = request.cards or next((figure.cards for figure in result.figures if figure.cards), 1)
    logged_replicas = max((figure.replicas for figure in result.figures), default=1)
    result.pool = size_pool(
        kv_bytes,
        cards=engine_cards * (request.spread.data if request.is_data_size_given else logged_replicas),
        nodes=request.nodes,
        series=request.series,
        evict_high=request.evict_high,
        evict_low=request.evict_low,
        value_bytes=round(block_bytes),
        why=[why],
    )
    result.notes += result.pool.notes
    return result.pool


def _analyse_trace(
    request: SizeRequest, path: Path, block_tokens: int, bytes_per_token: float, result: Estimate
) -> TraceResult:
    """Reads the trace and returns its hit curves, which are also stored in ``result`` with their notes."""
    skips = Skips()
    notes = result.notes
    ssd = None
    blocks, facts = read_trace(
        path,
        block_tokens=block_tokens,
        skips=skips,
        form=request.form,
        tokenizer=request.tokenizer,
        concurrent=request.concurrent,
        rate=request.sample_rate,
    )
    if request.ssd is not None:
        ssd = simulate_ssd_curve(
            blocks, request.ssd, block_tokens=facts.block_tokens, bytes_per_token=bytes_per_token
        )
        if ssd.sample_rate < 1:
            notes.append(f"DRAM + SSD was simulated on {ssd.sample_rate:.3%} of the blocks")
    # This consumes the trace, so ``simulate_ssd_curve`` has to come first.
    curve = blocks.consume_into_curve()
    rates = compute_hit_rates(curve, block_tokens=facts.block_tokens, bytes_per_token=bytes_per_token)
    notes += facts.notes
    if facts.short_requests:
        notes.append(
            f"{facts.short_requests:,} of {rates.requests:,} requests fill no block of {facts.block_tokens}: they never hit"
        )
    if facts.backwards:
        notes.append(
            f"{facts.backwards:,} requests have an earlier timestamp than the previous one; the file's order was kept"
        )
    if rates.error is not None:
        notes.append(
            f"{rates.rate:.3%} of the blocks were sampled; hit rates are within {100 * rates.error:.1f} points (95 %)"
        )
    left_out = [f"left out or changed: {line}" for line in skips.lines()]
    notes += left_out
    result.traced = TraceResult(rates, curve, facts, ssd, skips.as_dict(), left_out)
    return result.traced


# -- Reads a model's config.json and the quantisation files beside it.


def read_config_figure(
    path: Path, *, spread: Parallelism, dtype: str | None, block_tokens: int | None = None
) -> TokenFigure:
    """Returns the bytes per token by a model's config.json and quantisation files. ``path`` may be the directory.

    The quantisation files are read only if ``dtype`` is ``None`` or "auto".

    Raises:
        WorkloadError: as ``figure_of_config``; ``sizing.unreadable``, ``sizing.config``.
    """
    file = path
    with contextlib.suppress(OSError):  # reading reports it
        file = path / "config.json" if path.is_dir() else path
    notes: list[str] = []
    config = _read_json_object(file, _MAX_CONFIG_BYTES, notes)
    beside = {}
    if (dtype or "auto").lower() == "auto":
        for pattern in _QUANTISATION_FILES:
            matches = sorted(file.parent.glob(pattern))
            if matches:
                beside[matches[0].name] = _read_json_object(matches[0], _MAX_QUANTISATION_BYTES, notes)
    figure = figure_of_config(
        config, spread=spread, dtype=dtype, quantisation_files=beside, block_tokens=block_tokens
    )
    return dataclasses.replace(figure, notes=(*figure.notes, *notes))


def _read_json_object(path: Path, max_bytes: int, notes: list[str]) -> dict[str, Any]:
    """Returns the file's JSON object. Raises ``WorkloadError`` if the file is unreadable or has no object.

    Engines take plain JSON only. A file with a BOM or a greeting is read all the same, and adds a warning to ``notes``.
    """
    with reraise_file_errors(WorkloadError, "sizing.config", _ERROR_CODES):
        document = read_json(path, max_bytes=max_bytes)
    if not isinstance(document, dict):
        raise WorkloadError(
            f"{path} is not a model's configuration: it is not a JSON object",
            hint="give the file as it came with the model",
            code="sizing.config",
        )
    if path.is_file() and not _begins_with_object(path):
        notes.append(
            f"an engine cannot load {path.name} as it is: it needs the JSON alone, in UTF-8 without a BOM"
        )
    return document


def _begins_with_object(path: Path) -> bool:
    with path.open("rb") as file:
        return file.read(4096).lstrip().startswith(b"{")


# -- Asks an engine's driver whether the pool can serve a model, and in which blocks.


@dataclasses.dataclass(frozen=True, slots=True)
class SizingSupport:
    """The unit of hits if the model makes it larger than usual, and what the reader must know of the engine."""

    block_tokens: int | None = None
    conditions: tuple[str, ...] = ()


def query_pool_support(
    model: ModelCache,
    plugin: str | None,
    version: str | None,
    *,
    tensor_parallel: int,
    block_tokens: int | None,
) -> SizingSupport:
    """Returns the block size and caveats with which the driver's engine can use the pool for this model.

    If the engine cannot use the pool, the result has only a caveat that says why.

    The result is empty if the driver cannot tell, or if no ``plugin`` is named and the model is not hybrid. Without a
    version, the caveats name versions with other block sizes. Raises ``PluginError`` if ``plugin`` is not installed.
    """
    if plugin is None and not model.is_hybrid:
        return SizingSupport()  # spares loading the plugins
    plugins = load_plugins()
    driver = plugins.driver(plugin) if plugin else plugins.drivers.get(DEFAULT_PLUGIN)
    judge = getattr(driver, "pool_support", None)
    if driver is None or judge is None:
        return SizingSupport()

    def support_for_version(asked_version: str | None) -> PoolSupport:
        answer: PoolSupport = judge(
            model, asked_version, tensor_parallel=tensor_parallel, block_tokens=block_tokens
        )
        return answer

    support = support_for_version(version)
    if support.obstacle:
        return SizingSupport(conditions=(f"the pool can give no hit: {support.obstacle}; {support.remedy}",))
    versions_by_block: dict[int, list[str]] = {}
    for other_version in () if version else _list_recorded_versions(driver):
        other_block = support_for_version(other_version).block_tokens
        if other_block and other_block != support.block_tokens:
            versions_by_block.setdefault(other_block, []).append(other_version)
    conditions = tuple(
        f"the figures are for the newest {driver.name}. Other versions, such as {' and '.join(versions)}, have blocks of"
        f" {block:,} tokens, and shorter prompts never hit there; give yours as --engine-version"
        for block, versions in versions_by_block.items()
    )
    return SizingSupport(support.block_tokens, conditions)


def _list_recorded_versions(driver: EngineDriver) -> tuple[str, ...]:
    profile = getattr(driver, "profile", None)
    return tuple(profile(None).recorded.known) if profile else ()


# -- Reads the sources of bytes per token: an engine's log or its metrics.


def read_log_figure(
    path: Path,
    drivers: Mapping[str, EngineDriver],
    *,
    cards: int | None,
    block_tokens: int | None,
    engine: str | None = None,
    need_bytes: bool = True,
) -> TokenFigure:
    """Returns the bytes per token that an engine's log, plain or compressed, shows.

    Without ``cards``, an unreadable file raises the ``UsageError`` that asks for the cards.

    Raises:
        WorkloadError: as ``compute_figure``; ``dataset.unreadable``, ``dataset.encoding`` for a binary file,
            ``dataset.damaged``.
    """
    if cards is None and not os.access(path, os.R_OK):
        raise unknown_cards_error()
    log = EngineLog(drivers)
    with reraise_file_errors(WorkloadError, "dataset.unreadable", TEXT_ERROR_CODES):
        for text in read_log(path, max_line_bytes=_MAX_LINE_BYTES):
            log.add(text)
    return log.compute_figure(cards=cards, block_tokens=block_tokens, engine=engine, need_bytes=need_bytes)


def read_metrics_figure(url_or_path: str, drivers: Mapping[str, EngineDriver], *, cards: int) -> TokenFigure:
    """Returns the figure from an engine's metrics, at ``http://HOST:PORT[/metrics]`` or in a file with a scrape.

    Raises:
        WorkloadError: as ``figure_of_metrics``; ``sizing.unreadable``; ``sizing.metrics`` for another status than 200.
        WorkloadError: ``http.unreachable`` and the like, when nobody answers.
    """
    if "://" in url_or_path:
        text = asyncio.run(_scrape(url_or_path))
    else:
        with reraise_file_errors(WorkloadError, "sizing.unreadable"):
            text = read_text(Path(url_or_path), max_bytes=_MAX_METRICS_BYTES)
    return figure_of_metrics(text, drivers, cards=cards)


async def _scrape(url: str) -> str:
    """Fetches the metrics text, from /metrics if the URL has no path. Raises ``WorkloadError`` on failure."""
    scheme, _, rest = url.partition("://")
    if not rest.partition("/")[2]:
        url = f"{scheme}://{rest.rstrip('/')}/metrics"
    try:
        answer = await http_request(url, timeout_seconds=_SCRAPE_SECONDS, max_body_bytes=_MAX_METRICS_BYTES)
    except HttpError as error:
        raise WorkloadError(
            error.message,
            why=error.why,
            hint=error.hint or "name a running engine, http://HOST:PORT; kvtierctl status shows which run",
            code=error.stable_code,
        ) from None
    if answer.status != 200:
        raise WorkloadError(
            f"{url} answered {answer.status}",
            hint="name the engine's /metrics; SGLang has them with --enable-metrics only",
            code="sizing.metrics",
        )
    return answer.body.decode("utf-8", "replace")
