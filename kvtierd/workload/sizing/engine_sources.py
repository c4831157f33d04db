"""Reads the sources of bytes per token: an engine's log or its metrics."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from kvtierd.base.http import HttpError, http_request
from kvtierd.base.text_files import read_log, read_text, reraise_file_errors
from kvtierd.errors import WorkloadError
from kvtierd.plan.engine import EngineDriver
from kvtierd.workload.dataset.records import TEXT_ERROR_CODES
from kvtierd.workload.sizing.figures import TokenFigure
from kvtierd.workload.sizing.from_engine import EngineLog, figure_of_metrics
from kvtierd.workload.sizing.log_figure import unknown_cards_error

_MAX_METRICS_BYTES: Final = 32 * 1024 * 1024
_SCRAPE_SECONDS: Final = 5.0
_MAX_LINE_BYTES: Final = 16 * 1024 * 1024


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
