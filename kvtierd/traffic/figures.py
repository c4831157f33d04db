"""Joins what gateways and engines have measured into one row for each model."""

import collections
import math
from collections.abc import Iterable, Mapping, Sequence

from kvtierd.base.messages import from_message
from kvtierd.base.problems import Problem
from kvtierd.cluster.peers.wire import encode
from kvtierd.cluster.v1.peers_pb2 import Traffic
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.observe.quantiles import quantile
from kvtierd.traffic.counts import FAILURES, NO_MODEL, Responses


def model_rows(gateways: Mapping[str, Traffic], engines: Sequence[Traffic]) -> list[pb.ModelTraffic]:
    """Returns the table of the last minute. Requests are counted once: at the gateways, or else at the engines.

    Args:
        gateways: By node, the figures of the gateways that run.
        engines: The figures of each node's engines.
    """
    at_gateways = _group_rows_by_model(gateways.values())
    at_engines = _group_rows_by_model(engines)
    # While a gateway serves a model, one engine that fails is a problem and no outage.
    failing = _failing_models(gateways.values()) | (_failing_models(engines) - at_gateways.keys())
    table = []
    for model in sorted((at_gateways.keys() | at_engines.keys() | failing) - {NO_MODEL}):
        row = pb.ModelTraffic(model=model, outage=model in failing)
        gateway_rows = at_gateways.get(model, [])
        engine_rows = at_engines.get(model, [])
        # All gateways route to the same engines, while each node has its own.
        combine = max if gateway_rows else sum
        row.ready_engines = combine([each.ready_engines for each in gateway_rows or engine_rows])
        row.engines = combine([each.engines for each in gateway_rows or engine_rows])
        if any(each.has_responses for each in gateway_rows):
            _add_responses(row, gateway_rows, "gateway")
        elif any(each.has_responses for each in engine_rows):
            _add_responses(row, engine_rows, "engines")
        _add_ttft(row, engine_rows)
        table.append(row)
    for node, traffic in sorted(gateways.items()):
        if unnamed := [each for each in traffic.models if each.model == NO_MODEL and each.responses]:
            is_outage = any(outage.model == NO_MODEL and outage.is_current for outage in traffic.outages)
            row = pb.ModelTraffic(gateway=node, outage=is_outage)
            _add_responses(row, unnamed, "gateway")
            table.append(row)
    return table


def _failing_models(sources: Iterable[Traffic]) -> set[str]:
    """Returns the models that have a current outage in any source."""
    return {outage.model for traffic in sources for outage in traffic.outages if outage.is_current}


def _group_rows_by_model(sources: Iterable[Traffic]) -> dict[str, list[Traffic.Model]]:
    rows = collections.defaultdict(list)
    for traffic in sources:
        for row in traffic.models:
            rows[row.model].append(row)
    return rows


def _add_responses(row: pb.ModelTraffic, parts: Sequence[Traffic.Model], source: str) -> None:
    """Sets the row's source, request count and failures by status from the sum of ``parts``."""
    responses = Responses()
    for part in parts:
        responses.update(part.responses)
    row.source = source
    row.requests = responses.total()
    for name in FAILURES:
        if responses[name]:
            row.failures.add(status=name, requests=responses[name])


def _add_ttft(row: pb.ModelTraffic, parts: Sequence[Traffic.Model]) -> None:
    """Sets the row's median and 95th percentile of TTFT, by the bounds that the engines' histograms have in common."""
    histograms = [
        dict(zip(p.ttft_bounds_seconds, p.ttft_counts, strict=True)) for p in parts if p.ttft_counts
    ]
    bounds = set.intersection(*map(set, histograms)) if histograms else set()
    buckets = {bound: sum(histogram[bound] for histogram in histograms) for bound in bounds}
    median_seconds = quantile(buckets, 0.5)
    if median_seconds is not None and math.isfinite(median_seconds):
        row.MergeFrom(
            pb.ModelTraffic(ttft_p50_seconds=median_seconds, ttft_p95_seconds=quantile(buckets, 0.95))
        )


def add_outage(
    traffic: Traffic,
    *,
    problem: Problem,
    failure: str = "",
    changed_nodes: Iterable[str],
    change_age_seconds: float,
    is_current: bool,
) -> None:
    """Appends the outage of the model that is the problem's subject. peers.proto explains the fields."""
    outage = encode(
        Traffic.Outage,
        model=problem.subject,
        failure=failure,
        text=problem.text,
        problem=problem,
        changed_nodes=changed_nodes,
        change_age_seconds=change_age_seconds,
        is_current=is_current,
    )
    traffic.outages.append(outage)


def problem_of(outage: Traffic.Outage) -> Problem:
    return from_message(Problem, outage.problem)
