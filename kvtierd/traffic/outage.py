"""Decides whether the clients of one model are still served at one gateway or engine. Pure.

Server errors count always. Refusals (any 4xx but 429) may be the client's own fault, so they count only when they have
taken the place of the successes after a change.
"""

import math
from collections.abc import Mapping
from typing import Final

from kvtierd.plan.record import Record
from kvtierd.traffic.counts import (
    FAILURES,
    OVERLOAD,
    REFUSALS,
    SERVED,
    SERVER_FAILURES,
    WINDOW_SECONDS,
    RecentCounts,
    Responses,
    count_in_classes,
)

JUDGED_SECONDS: Final = 30.0  # the shortest time without service that is an outage
MIN_FAILURES: Final = 10
MIN_SERVED: Final = 5  # in a minute, for a model to count as served
SERVED_SHARE: Final = 0.1  # of the requests, and of the usual rate; up to this, nearly all are turned away
RECOVERED_SHARE: Final = 0.3  # well above that, so that a few lucky requests end nothing
REFUSAL_MARGIN: Final = 1.5  # a scanner's rate varies
RECOVERY_SECONDS: Final = 10.0
QUIET_SECONDS: Final = 120.0  # without a failure; later refusals are no longer put down to a change
FORGET_SECONDS: Final = 900.0  # without a failure; the clients of an outage have left


class Rates(Record):
    """The requests a second that were served, and that were refused beside them."""

    served: float
    refused: float = 0.0


class ServiceRecord(Record):
    """What the next daemon must know of a model's clients.

    Attributes:
        model: The name under which they were last served.
        usual: Their last minute before any change or outage; ``None`` if the model was not in use.
        setup: By node, what runs there for the model. Any difference is a change.
        changed_nodes: The nodes with a change since which the clients have not been served.
        changed_unix_seconds: When the first of these changes was seen.
        failure: The commonest class of failure in an outage; "" without an outage.
        has_outlasted_change: The outage was found since the last change, so that change has not fixed it.
    """

    model: str
    usual: Rates | None = None
    setup: dict[str, str] = {}  # noqa: RUF012
    changed_nodes: tuple[str, ...] = ()
    changed_unix_seconds: float = 0.0
    failure: str = ""
    has_outlasted_change: bool = False

    @property
    def blamed_nodes(self) -> tuple[str, ...]:
        """The changed nodes if an outage has outlasted their last change; else empty."""
        return self.changed_nodes if self.failure and self.has_outlasted_change else ()


def find_failure(
    responses: Mapping[str, int],
    seconds: float,
    usual: Rates | None,
    *,
    is_after_change: bool,
    min_failures: int = MIN_FAILURES,
    share: float = SERVED_SHARE,
) -> str:
    """Returns the commonest class of failure if nearly all clients were turned away in this window, else "".

    That takes ``min_failures``, and successes of at most ``share`` of both the requests and the usual rate. Refusals
    count only after a change, and only if they are well above their usual rate.
    """
    classes: tuple[str, ...] = SERVER_FAILURES
    if is_after_change and usual is not None:
        expected_refusals = REFUSAL_MARGIN * usual.refused * seconds
        if count_in_classes(responses, REFUSALS) >= expected_refusals + min_failures:
            classes = FAILURES
    failures = count_in_classes(responses, classes)
    served = responses.get(SERVED, 0)
    # Both must hold: a broken client beside good ones lowers the share, but not the rate.
    is_small_share = served <= share * (served + failures)
    is_low_rate = served <= share * (usual.served if usual else 0.0) * seconds
    if failures < min_failures or not (is_small_share and is_low_rate):
        return ""
    return max(classes, key=lambda name: responses.get(name, 0))


class OutageWatch:
    """Follows one model's responses. Call ``add_responses`` with each scrape, and ``update`` in each round.

    Attributes:
        is_ready: Whether an engine was there to serve the model at the last update.
        ready_seconds: Since when.
    """

    def __init__(self, record: ServiceRecord, now_seconds: float) -> None:
        self.record = record
        self.is_ready = False
        self.ready_seconds = now_seconds
        self._responses = RecentCounts[str]()
        self._began_seconds = now_seconds
        self._changed_seconds = now_seconds
        self._judged_from_seconds = now_seconds
        self._failed_seconds = now_seconds  # so an outage goes on being shown by the next daemon

    def add_responses(self, at_seconds: float, responses: Responses) -> None:
        """Records a scrape's new responses and, outside an outage, the time of any failure."""
        self._responses.add(at_seconds, responses)
        # In an outage single failures do not count, or a scanner would keep it up for ever.
        if not self.record.failure and count_in_classes(responses, FAILURES):
            self._failed_seconds = at_seconds

    def record_no_connection(self, now_seconds: float) -> None:
        """Records that clients cannot even connect, so that their silence does not end an outage."""
        if self.record.failure:
            self._failed_seconds = now_seconds

    def update(
        self,
        now_seconds: float,
        now_unix_seconds: float,
        model: str,
        setup: Mapping[str, str],
        *,
        is_ready: bool,
        lacks_role: bool = False,
    ) -> None:
        """Updates ``record``: notes a changed setup, begins or ends an outage, and renews the usual rates.

        ``model`` is stored only with new usual rates, so ``record`` keeps the old name during a change or an outage.
        With ``lacks_role``, no request can succeed although some engines are ready, so one server error is an outage.
        """
        if setup != self.record.setup:
            self._record_change(now_seconds, now_unix_seconds, setup)
        if is_ready and not self.is_ready:
            self._record_ready(now_seconds)
        self.is_ready = is_ready
        if self.is_served(now_seconds) or self._have_clients_left(now_seconds):
            self._clear_outage_and_changes(now_seconds)
        if failure := self._find_failure(now_seconds) or (
            lacks_role and self._find_server_error(now_seconds)
        ):
            self._update_record(failure=failure, has_outlasted_change=True)
            self._failed_seconds = now_seconds
        elif failure := self._find_failure_across_starts(now_seconds):
            self._update_record(failure=failure)  # too early to blame what runs now
            self._failed_seconds = now_seconds
        if is_ready and not self.record.changed_nodes and not self.record.failure:
            self._update_usual_rates(now_seconds, model)

    def responses_in_last_minute(self, now_seconds: float) -> Responses:
        return self._responses.sum_since(now_seconds - WINDOW_SECONDS)

    def responses_since_change(self, now_seconds: float) -> Responses:
        """Returns the last minute's responses, without those from before the last change."""
        return self._responses.sum_since(max(now_seconds - WINDOW_SECONDS, self._changed_seconds))

    def is_served(self, now_seconds: float) -> bool:
        """Returns whether a ready engine has served ``MIN_SERVED`` requests since the last change, and still serves."""
        if not self.is_ready or self.responses_since_change(now_seconds)[SERVED] < MIN_SERVED:
            return False
        start_seconds = max(now_seconds - RECOVERY_SECONDS, self._changed_seconds)
        recent = self._responses.sum_since(start_seconds)
        is_failing = find_failure(
            recent,
            now_seconds - start_seconds,
            self.record.usual,
            is_after_change=True,
            min_failures=1,
            share=RECOVERED_SHARE,
        )
        return recent[SERVED] > 0 and not is_failing

    def is_suspect(self, now_seconds: float) -> bool:
        """Returns whether most requests have failed since a change, and it is too early to call that an outage."""
        responses = self.responses_since_change(now_seconds)
        is_undecided = self.is_ready and bool(self.record.changed_nodes) and not self.record.blamed_nodes
        is_young = now_seconds - max(self.ready_seconds, self._changed_seconds) < WINDOW_SECONDS
        return is_undecided and is_young and count_in_classes(responses, FAILURES) > responses[SERVED]

    def has_failing_clients(self, now_seconds: float) -> bool:
        """Returns whether there is an outage in which requests have failed within the last minute.

        An overload ends as soon as nobody is turned away any more.
        """
        failure = self.record.failure
        if not failure or self._is_past_overload(failure, now_seconds):
            return False
        return now_seconds - self._failed_seconds < WINDOW_SECONDS

    def _is_past_overload(self, failure: str, now_seconds: float) -> bool:
        """Returns whether the failure is an overload whose clients have left, which has cured it."""
        return failure == OVERLOAD and not self._find_server_error(now_seconds)

    def _record_change(self, now_seconds: float, now_unix_seconds: float, setup: Mapping[str, str]) -> None:
        """Stores the new setup and, if the model was in use, adds the nodes that differ to ``changed_nodes``.

        During an outage, the judging starts anew.
        """
        record = self.record
        nodes = {node for node in (*record.setup, *setup) if record.setup.get(node) != setup.get(node)}
        self._changed_seconds = now_seconds
        self._update_record(setup=dict(setup), has_outlasted_change=False)
        if record.failure:
            self._judged_from_seconds = now_seconds  # the change may be the fix
        if record.usual is None:
            return
        if not record.changed_nodes:
            self._update_record(changed_unix_seconds=now_unix_seconds)
        self._update_record(changed_nodes=tuple(sorted(nodes.union(record.changed_nodes))))

    def _record_ready(self, now_seconds: float) -> None:
        """Records that an engine has become ready: the judging starts anew, and an outage of server errors ends.

        At the watch's first update, only the time is recorded.
        """
        self.ready_seconds = now_seconds
        is_first_update = now_seconds == self._began_seconds
        if not is_first_update:
            # The failures while no engine was there say nothing about the one that has come.
            self._judged_from_seconds = now_seconds
            self._update_record(has_outlasted_change=False)
            if self.record.failure in SERVER_FAILURES:
                self._update_record(failure="")

    def _have_clients_left(self, now_seconds: float) -> bool:
        """Returns whether nothing has failed or changed for ``QUIET_SECONDS``, or ``FORGET_SECONDS`` in an outage.

        Outside an outage, an engine must also have been ready for that long.
        """
        quiet_seconds = now_seconds - max(self._failed_seconds, self._changed_seconds)
        if self.record.failure:
            return quiet_seconds >= FORGET_SECONDS
        # While an engine loads, its clients cannot even connect.
        return self.is_ready and min(quiet_seconds, now_seconds - self.ready_seconds) >= QUIET_SECONDS

    def _clear_outage_and_changes(self, now_seconds: float) -> None:
        """Clears ``failure`` and ``changed_nodes``. After an outage, the judging starts anew."""
        if self.record.failure:
            self._judged_from_seconds = now_seconds  # or the same failures would begin another outage
        self._update_record(changed_nodes=(), failure="")

    def _find_failure(self, now_seconds: float) -> str:
        """Returns the commonest class of failure if the last half or whole minute was an outage, else ""."""
        for seconds in (JUDGED_SECONDS, WINDOW_SECONDS):  # the longer one is for few requests
            if now_seconds - self._judged_from_seconds < seconds:
                break
            if failure := self._find_failure_within(seconds, now_seconds):
                return failure
        return ""

    def _find_server_error(self, now_seconds: float) -> str:
        """Returns the commonest class of server error in the last ``RECOVERY_SECONDS``; "" if there was none."""
        recent = self._responses.sum_since(now_seconds - RECOVERY_SECONDS)
        return max((name for name in SERVER_FAILURES if recent[name]), key=recent.__getitem__, default="")

    def _find_failure_across_starts(self, now_seconds: float) -> str:
        """Returns the class of failure of a minute without service in which an engine became ready, else "".

        So restarts do not hide an outage.
        """
        judged_seconds = now_seconds - self._judged_from_seconds
        has_seen_minute = now_seconds - self._began_seconds >= WINDOW_SECONDS
        if not has_seen_minute or not RECOVERY_SECONDS <= judged_seconds < JUDGED_SECONDS:
            return ""
        if not self._find_failure_within(WINDOW_SECONDS, now_seconds):
            return ""
        return self._find_failure_within(judged_seconds, now_seconds)

    def _find_failure_within(self, seconds: float, now_seconds: float) -> str:
        """Returns the commonest class of failure if nearly all requests of the last ``seconds`` failed, else ""."""
        responses = self._responses.sum_since(now_seconds - seconds)
        is_after_change = bool(self.record.changed_nodes)
        failure = find_failure(responses, seconds, self.record.usual, is_after_change=is_after_change)
        return "" if self._is_past_overload(failure, now_seconds) else failure

    def _update_usual_rates(self, now_seconds: float, model: str) -> None:
        """Stores the last minute's rates (``None`` if too few were served), unless an outage may be beginning.

        ``model`` is stored with the rates. The same model's old rates stay if the new rates are similar.
        """
        recent = self._responses.sum_since(now_seconds - RECOVERY_SECONDS)
        if count_in_classes(recent, SERVER_FAILURES) > recent[SERVED] and self.record.usual is not None:
            return  # an outage may be beginning, and must be compared with the time before it
        responses = self.responses_in_last_minute(now_seconds)
        seconds = min(WINDOW_SECONDS, now_seconds - self._began_seconds)
        if responses[SERVED] >= MIN_SERVED and seconds > 0:
            usual = Rates(
                served=responses[SERVED] / seconds, refused=count_in_classes(responses, REFUSALS) / seconds
            )
            if not _are_similar(usual, self.record.usual) or model != self.record.model:
                self._update_record(usual=usual, model=model)
        elif seconds == WINDOW_SECONDS:  # until then, the last daemon's figures hold
            self._update_record(usual=None, model=model)

    def _update_record(self, **fields: object) -> None:
        if any(getattr(self.record, name) != value for name, value in fields.items()):
            self.record = self.record.model_copy(update=fields)


def _are_similar(new: Rates, old: Rates | None) -> bool:
    """Returns whether the old rates are within about a quarter of the new, so that steady traffic causes no writes."""
    if old is None:
        return False
    is_served_alike = math.isclose(new.served, old.served, rel_tol=0.25)
    return is_served_alike and math.isclose(new.refused, old.refused, rel_tol=0.25, abs_tol=0.05)
