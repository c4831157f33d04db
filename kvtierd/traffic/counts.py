"""Turns the counters of gateways and engines into responses by model and class. Pure."""

import collections
from collections.abc import Collection, Iterable, Mapping
from typing import Final

from kvtierd.plan.engine import EngineObservation
from kvtierd.plan.gateway import GatewayObservation

SERVED: Final = "served"
SERVER_ERROR: Final = "5xx"
UNKNOWN_FAILURE: Final = "unknown"  # from a plugin that counts failures, but not their status
OVERLOAD: Final = "429"
SERVER_FAILURES: Final = (SERVER_ERROR, OVERLOAD)
REFUSALS: Final = ("400", "401", "404", "4xx", UNKNOWN_FAILURE)
FAILURES: Final = SERVER_FAILURES + REFUSALS
NO_MODEL: Final = ""  # the row of the requests that name no served model
WINDOW_SECONDS: Final = 60.0
_CLIENT_LEFT: Final = "499"

Responses = collections.Counter[str]
"""How many requests were ``SERVED``, and how many ended in each of ``FAILURES``."""


def count_in_classes(responses: Mapping[str, int], classes: Iterable[str]) -> int:
    return sum(responses.get(name, 0) for name in classes)


def classify(by_status: Mapping[str, int]) -> Responses:
    """Sums the counts of HTTP statuses, such as "404" or "2xx", by class. Drops 1xx, 3xx and 499.

    2xx becomes ``SERVED``. 400, 401, 404 and 429 are classes of their own.
    """
    responses = Responses()
    for status, count in by_status.items():
        if status in FAILURES:
            responses[status] += count
        elif status.startswith("2"):
            responses[SERVED] += count
        elif status.startswith(("4", "5")) and status != _CLIENT_LEFT:
            responses[f"{status[0]}xx"] += count
    return responses


def counter_increase[Key](
    old: Mapping[Key, int] | None, new: Mapping[Key, int] | None
) -> collections.Counter[Key]:
    """Returns the positive growth of each counter, or the new values if the total has fallen below half.

    Such a large fall is a restart of the source; a small fall is a torn read.
    """
    before = collections.Counter(old)
    after = collections.Counter(new)
    has_restarted = after.total() < before.total() / 2
    return +after if has_restarted else after - before


def engine_responses(observation: EngineObservation) -> Responses | None:
    """Returns an engine's responses since its start; ``None`` if its metrics do not tell.

    Without counts by status, first tokens count as ``SERVED`` and failed requests as ``UNKNOWN_FAILURE``.
    """
    if observation.responses is not None:
        return classify(observation.responses)
    if observation.ttft_buckets is None or observation.failed_requests is None:
        return None
    first_tokens = max(observation.ttft_buckets.values(), default=0)
    return Responses({SERVED: first_tokens, UNKNOWN_FAILURE: observation.failed_requests})


def gateway_responses(observation: GatewayObservation) -> Responses:
    """Returns all of a gateway's responses since its start."""
    if observation.responses is not None:
        return classify(observation.responses)
    failures = Responses({SERVER_ERROR: observation.failed or 0, OVERLOAD: observation.rejected or 0})
    return failures + Responses({SERVED: (observation.requests or 0) - failures.total()})


def responses_by_model(
    old: GatewayObservation, new: GatewayObservation, models: Collection[str]
) -> dict[str, Responses]:
    """Returns a gateway's responses between two scrapes, for each of ``models`` and for ``NO_MODEL``.

    If the gateway does not count by model, the only row is ``NO_MODEL``. Otherwise successes without a model are
    dropped, and failures without a model go to a model where that can be told.
    """
    rest = counter_increase(gateway_responses(old), gateway_responses(new))
    if new.model_responses is None:
        return {NO_MODEL: rest}
    rest[SERVED] = 0  # the total includes requests such as GET /v1/models
    rows = {model: Responses() for model in models}
    for name, by_status in new.model_responses.items():
        responses = classify(counter_increase((old.model_responses or {}).get(name), by_status))
        if name in rows:
            rows[name] = responses
            rest -= responses - Responses({SERVED: responses[SERVED]})
        else:
            rest[SERVED] += responses[SERVED]
    if len(rows) == 1:
        _assign_to_only_model(rest, *rows.values())
    else:
        _share_server_errors(rest, rows, counter_increase(old.model_requests, new.model_requests))
    return rows | {NO_MODEL: +rest}


def _assign_to_only_model(unnamed: Responses, row: Responses) -> None:
    """Moves the failures in ``unnamed`` to the only model's row, but for 404, which is for another name or path."""
    for failure in FAILURES:
        if failure != "404" and unnamed[failure]:
            row[failure] += unnamed.pop(failure)


def _share_server_errors(
    unnamed: Responses, rows: Mapping[str, Responses], received: Mapping[str, int]
) -> None:
    """Moves the server errors in ``unnamed`` to the models whose requests lack a response.

    The gateway's own refusals stay, since it makes them before it has read the model's name.
    """
    unanswered = {model: received.get(model, 0) - responses.total() for model, responses in rows.items()}
    for model in sorted(rows, key=lambda model: -unanswered[model]):
        share = min(unnamed[SERVER_ERROR], unanswered[model])
        if share > 0:
            rows[model][SERVER_ERROR] += share
            unnamed[SERVER_ERROR] -= share


class RecentCounts[Key]:
    """The increases of some counters in the last ``WINDOW_SECONDS``."""

    def __init__(self) -> None:
        self._increases: collections.deque[tuple[float, Mapping[Key, int]]] = collections.deque()

    def add(self, at_seconds: float, counts: Mapping[Key, int]) -> None:
        """Records an increase, and drops the increases that have left the window."""
        if any(counts.values()):
            self._increases.append((at_seconds, counts))
        while self._increases and self._increases[0][0] <= at_seconds - WINDOW_SECONDS:
            self._increases.popleft()

    def sum_since(self, start_seconds: float) -> collections.Counter[Key]:
        """Returns the sum of the kept increases that are strictly later than ``start_seconds``."""
        total = collections.Counter[Key]()
        for at_seconds, counts in reversed(self._increases):
            if at_seconds <= start_seconds:
                break
            total.update(counts)
        return total
