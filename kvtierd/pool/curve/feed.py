"""Samples the local endpoint's access log, and feeds the samples of all nodes to the model on the master."""

import asyncio

import structlog

from kvtierd.base.clock import monotonic_seconds
from kvtierd.base.tasks import Job, survive_errors
from kvtierd.cluster.peers.limits import check_seconds, malformed_error
from kvtierd.cluster.v1 import peers_pb2 as pb
from kvtierd.endpoint.access_log import RING_BYTES, AccessLogReader
from kvtierd.errors import ClusterError
from kvtierd.node.state import Node
from kvtierd.observe.curve import PoolCurve
from kvtierd.observe.snapshot import PoolSnapshot
from kvtierd.pool.curve.model import HALF_LIFE_SECONDS, LATE_SECONDS, CurveModel
from kvtierd.pool.curve.sample import MAX_LEVEL, AccessKind, KeyAccess, sample_requests, thin_out
from kvtierd.pool.link import PoolLink

# Sampling starts when either amount of traffic is reached, or when a peer sends a sample.
START_BYTES = 32 * 1024  # in the endpoint's access log
START_LOOKUPS = 500  # at the MetaService
FOLLOWER_SECONDS = 5.0  # between a follower's samples; the master takes one in every step
# Keep this far below ``access_log.MAX_UNREAD_BYTES``: a reader that lags by more loses all that is unread.
BUSY_BYTES = RING_BYTES // 32  # so much is sampled at once
BUSY_SECONDS = 0.2  # and again after this time
LOCAL_DELAY_SECONDS = 1.0  # by then the endpoint has logged a request
PREDICT_SECONDS = 2.0
IDLE_SECONDS = 60.0  # between predictions without traffic
REPORT_SECONDS = 3.0
REPORT_ACCESSES = 8000  # fit into one message

_log = structlog.get_logger(__name__)


class CurveFeed:
    """Keeps the hit-rate curve up to date, from when the pool has traffic.

    Attributes:
        job: Does the work, in threads; only it touches the model.
    """

    def __init__(self, node: Node, link: PoolLink) -> None:
        self.job = Job("hit-rate curve")
        self._node = node
        self._link = link
        self._curve = PoolCurve("little-traffic")
        self._started = False
        self._model: CurveModel | None = None
        self._since_seconds = monotonic_seconds()  # an earlier daemon has sampled what is older
        self._reader: AccessLogReader | None = None
        self._endpoint_start: object = None
        self._pool: PoolSnapshot | None = None
        # One key in ``2 ** level`` is sampled. A follower takes the level from the master's answers.
        self._level = 0
        self._received: list[KeyAccess] = []
        self._sampled_seconds = self._predicted_seconds = float("-inf")
        self._predicted_for: object = None
        self._purged_seconds = 0.0
        self._problem = ""

    def current_curve(self) -> PoolCurve | None:
        """Returns the latest curve, or an empty curve with the reason for that; ``None`` without a pool."""
        link = self._link
        if link.controller is None:
            return None
        if not self._node.membership.is_master:
            return PoolCurve("not-master")
        if link.endpoint is None:
            return PoolCurve("direct")
        return self._curve

    def accept_peer_sample(self, request: pb.ReportAccessesRequest) -> int:
        """Queues a peer's sample for the model, and returns the sampling level for the peer's next sample.

        The sample is dropped if this node is not master, or if the sample's ``asked_level`` is above the present level.
        Raises ``ClusterError`` if the sample is malformed.
        """
        self._started = True
        if request.level > MAX_LEVEL:
            raise malformed_error(f"a sampling level of {request.level}")
        now = monotonic_seconds()
        accesses = [
            KeyAccess(now - check_seconds("age", a.age_seconds), a.kind, a.key, a.amount)
            for a in request.accesses
        ]
        # A level from an earlier master or sample must not lower this one's rate.
        if self._node.membership.is_master and request.asked_level <= self._level:
            self._queue_accesses(accesses, request.level)
        return self._level

    def poll(self, pool: PoolSnapshot | None) -> None:
        """Starts the sampling and prediction that are due, in the background.

        Does nothing without an answer of the endpoint, or until the pool has had traffic. A former master drops its model.
        """
        status = self._link.status
        if status is None:
            return
        lookups = pool.totals.get("looked_up_keys", 0) if pool is not None else 0
        self._started |= status.access_log_bytes >= START_BYTES or lookups >= START_LOOKUPS
        self._pool = pool
        # The job uses the reader and the model in threads, so they are replaced below only while it is idle.
        if not self._started or self.job.busy:
            return
        if self._model is not None and not self._node.membership.is_master:
            self._drop_model()
            self._received = []
        # A restarted endpoint has a new log. A dropped reader closes its descriptor when it is garbage collected.
        if status.started_unix_seconds != self._endpoint_start:
            self._reader = None
            self._endpoint_start = status.started_unix_seconds
        due = pool is not None or monotonic_seconds() - self._sampled_seconds >= FOLLOWER_SECONDS
        take = self._reader is None or self._reader.unread_bytes >= (1 if due else BUSY_BYTES)
        if take or self._is_prediction_due():
            self.job.start(self._sample_and_predict, take=take)

    async def close(self) -> None:
        await self.job.close()

    def _drop_model(self) -> None:
        """Discards the model, and resets the curve to "little-traffic"."""
        self._model = None
        self._curve = PoolCurve("little-traffic")

    async def _sample_and_predict(self, *, take: bool) -> None:
        """Samples the access log if ``take`` is set, repeatedly while it fills fast, and predicts if that is due.

        After an error, drops the model and sleeps for ``IDLE_SECONDS``.
        """
        succeeded = False
        with survive_errors("predict hit rates"):
            while take and await self._sample_access_log() >= BUSY_BYTES:
                await self._predict_if_due()
                await asyncio.sleep(BUSY_SECONDS)
            await self._predict_if_due()
            succeeded = True
        if not succeeded:
            # The model may be half updated, so a new one begins after a pause.
            self._drop_model()
            await asyncio.sleep(IDLE_SECONDS)

    async def _sample_access_log(self) -> int:
        """Samples the unread part of the access log, and queues the sample here or sends it to the master.

        Returns the bytes read, or 0 after an error. The model notices samples that get lost.
        """
        node = self._node
        self._sampled_seconds = monotonic_seconds()
        if self._link.endpoint is None:
            return 0
        try:
            if self._reader is None:
                opened = await asyncio.to_thread(AccessLogReader.open, self._link.endpoint.path)
                self._reader = opened
            unread_bytes = self._reader.unread_bytes
            oldest = max(self._since_seconds, self._sampled_seconds - HALF_LIFE_SECONDS)
            # ``entry[0]`` is the request's monotonic time. The generator is lazy, so the log is read in the thread.
            recent = (entry for entry in self._reader.read() if oldest <= entry[0] <= monotonic_seconds())
            accesses, level = await asyncio.to_thread(sample_requests, recent, self._level)
            if node.membership.is_master:
                self._queue_accesses(accesses, level)
            else:
                await self._send_to_master(accesses, level)
        except (OSError, ClusterError) as error:
            if str(error) != self._problem:
                _log.info("curve.sample-lost", error=str(error))
            self._problem = str(error)
            return 0
        return unread_bytes

    def _queue_accesses(self, accesses: list[KeyAccess], level: int) -> None:
        """Queues accesses for the model, and raises the sampling level to ``level``.

        If too many accesses wait, the level rises further and some are dropped.
        """
        self._received += accesses
        self._level = thin_out(self._received, max(self._level, level))

    async def _send_to_master(self, accesses: list[KeyAccess], level: int) -> None:
        """Sends sampled accesses to the master, if there is a link, and adopts the sampling level in the answer.

        Sorts ``accesses`` in place.
        """
        membership = self._node.membership
        # ``asked_level`` is the level that the master last asked for; ``level`` is higher if the sample was thinned.
        asked_level = self._level
        if (link := membership.network.links.get(membership.master)) is None:
            return
        accesses.sort(key=lambda access: access.at_seconds)
        now = monotonic_seconds()  # ages, since the nodes' clocks differ
        for start in range(0, len(accesses), REPORT_ACCESSES):
            request = pb.ReportAccessesRequest(level=level, asked_level=asked_level)
            for at, kind, key, amount in accesses[start : start + REPORT_ACCESSES]:
                request.accesses.add(age_seconds=max(0.0, now - at), kind=kind, key=key, amount=amount)
            self._level = min(await link.report_accesses(request, REPORT_SECONDS), MAX_LEVEL)

    def _is_prediction_due(self) -> bool:
        """Returns whether the pool is known and the pause has passed, which is longer while nothing changes."""
        if self._pool is None:
            return False
        waiting = self._received or (self._model is not None and self._model.queued)
        changed = waiting or _prediction_inputs(self._pool) != self._predicted_for
        return monotonic_seconds() - self._predicted_seconds >= (PREDICT_SECONDS if changed else IDLE_SECONDS)

    async def _predict_if_due(self) -> None:
        """Feeds the queued accesses to the model and stores the new curve and sampling level, if that is due."""
        if self._pool is None or not self._is_prediction_due():
            return
        self._predicted_seconds = monotonic_seconds()
        self._predicted_for = _prediction_inputs(self._pool)
        self._model = model = self._model or CurveModel(self._predicted_seconds)
        if (
            controller := self._link.controller
        ) is not None and controller.purged_seconds > self._purged_seconds:
            self._purged_seconds = controller.purged_seconds  # kvtierd's own purges bypass the endpoint
            self._received.append(KeyAccess(controller.purged_seconds, AccessKind.PURGE))
        # No await between these two lines: ``accept_peer_sample`` could add accesses, which would be lost.
        model.add(self._received, self._level)
        self._received = []
        level = self._level
        delay_seconds = LATE_SECONDS if self._node.membership.is_clustered else LOCAL_DELAY_SECONDS
        self._curve = await asyncio.to_thread(
            model.predict, self._pool, self._predicted_seconds, delay_seconds=delay_seconds
        )
        # Unless the model has begun a new sample, a level that a peer has raised meanwhile stays.
        self._level = model.level if model.level < level else max(model.level, self._level)


def _prediction_inputs(pool: PoolSnapshot) -> object:
    """Returns the figures of the pool whose change makes a new prediction due."""
    return pool.capacity_bytes, pool.evict_high_percent, pool.totals.get("looked_up_keys")
