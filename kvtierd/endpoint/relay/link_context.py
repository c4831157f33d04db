"""The state of one link that ``link``, ``routing`` and ``reconnect`` share, and what follows from that state. Pure."""

import math

from kvtierd.endpoint.clients import ClientProcess
from kvtierd.endpoint.relay.accounting import (
    FrameAccounting,
    LinkActivity,
)
from kvtierd.endpoint.relay.actions import (
    Action,
    LinkState,
    LinkTimes,
    Mode,
    SendClient,
)
from kvtierd.endpoint.relay.in_flight import InFlightRequests
from kvtierd.memcache.framing import Opcode


class LinkContext:
    """The state, mode, times and open requests of a ``Link``."""

    def __init__(
        self, client: ClientProcess, mode: Mode, now: float, times: LinkTimes, *, connected: bool
    ) -> None:
        self.client = client
        # It differs from the client if processes share the client's address.
        self.process = client.process_with_rank(client.rank)
        self.times = times
        self.state = LinkState.RELAY if connected else LinkState.ORPHAN
        self.state_since = now
        self.mode = mode
        self.mode_since = now
        self.has_server = connected
        self.silent = False  # the server has said nothing for too long
        self.saves_paused = False  # they get misses; see ``gate.lost_leases``
        self.accounting = FrameAccounting(client, now)
        # For the hot path. Reading ``client.counters`` ends the accounting's batch, and no batch changes byte counts.
        self.byte_counters = client.counters
        self.server_spoke_at = now
        self.client_spoke_at = now
        self.gave_up_at = -math.inf  # when a held load was last overdue
        self.shutdown_at: float | None = None

    @property
    def has_pending_work(self) -> bool:
        """Whether a request is open or carried, a sequence number is missing, or the server is silent."""
        has_gaps = self.client.identity.is_process and self.client.sequence_tracker.has_gaps
        return bool(self.requests or self.client.carried_requests) or self.silent or has_gaps

    @property
    def copying_until(self) -> float:
        """When the link's open saves and loads end at the latest; in the past if there are none."""
        return self.accounting.activity.copies.last_lease_ends_at()

    @property
    def layerwise_until(self) -> float:
        """When the link's open layer-wise saves and loads end at the latest; in the past if there are none."""
        return self.accounting.activity.copies.last_lease_ends_at(only_layerwise=True)

    @property
    def activity(self) -> LinkActivity:
        """What the link's frames say about the work under way. Up to date until the next frame."""
        return self.accounting.activity

    def has_waiting_load(self, now: float) -> bool:
        """Returns whether a load has been without an answer for longer than ``LinkTimes.silence``."""
        return now - self.requests.oldest_load_at > self.times.silence

    @property
    def is_registered(self) -> bool:
        """Whether the present server has answered the client's last REGISTER, and so has all the client's blobs."""
        last_request = self.accounting.activity.last_register
        return self.has_server and last_request is not None and last_request not in self.in_flight

    @property
    def owes_replication(self) -> bool:
        """Whether the client has yet to answer a change of its list of keys."""
        return any(opcode == Opcode.REPLICATE for _, opcode in self.accounting.activity.server_requests)

    @property
    def traffic_at(self) -> float:
        """When the MetaService last got a request or sent something."""
        return max(self.server_spoke_at, self.accounting.activity.forwarded_at)

    @property
    def in_flight(self) -> dict[tuple[int, int], int]:
        """The key count of each request that the server has yet to answer, by sequence number and opcode."""
        return self.requests.in_flight

    @property
    def is_open(self) -> bool:
        """Whether the client may still be sent something."""
        return self.state not in (LinkState.LEFT, LinkState.CLOSED)

    @property
    def requests(self) -> InFlightRequests:
        """The link's unanswered requests, after accounting for the open batch of frames."""
        return self.accounting.activity.requests

    @property
    def carries_answers(self) -> bool:
        """Whether the last answers go out on the client's next link; never for an unknown process.

        After a shutdown there may be no next link, so only a layer-wise client, which a lost call would end, waits.
        """
        return self.client.identity.is_process and (self.shutdown_at is None or self._is_layerwise)

    @property
    def _is_layerwise(self) -> bool:
        return self.client.traffic.layerwise or self.client.traffic.has_queried

    @property
    def relays_data(self) -> bool:
        """Whether data requests can pass: with a server, in mode SERVE or DRAIN, and with up-to-date ranks."""
        return self.has_server and self.mode in (Mode.SERVE, Mode.DRAIN) and not self.process.ranks_stale

    @property
    def loads_wait(self) -> bool:
        """Whether the client's loads wait for the server instead of missing.

        False for a client that recomputes, during a shutdown, and for a fenced client, which no server will ever
        answer.
        """
        return not (self.client.recomputes or self.client.fenced) and self.shutdown_at is None

    @property
    def awaits_load(self) -> bool:
        """Whether dropping the server would fail a load that may still succeed."""
        return self.has_server and self.loads_wait and bool(self.requests.loads)

    @property
    def carries_loads(self) -> bool:
        """Whether held loads move to the client's next link: the process is known, and its loads wait."""
        return self.client.identity.is_process and self.loads_wait

    def send_answers(self, answers: list[bytes]) -> list[Action]:
        """Counts the synthetic answers, masks failed layer-wise saves, and returns one sending action or none."""
        self.client.counters.synthetic_answers += len(answers)
        if not answers:
            return []
        data = b"".join(map(self.client.mask_failed_save, answers))
        return [self.send_to_client(data)]

    def send_answer(self, answer: bytes) -> Action:
        """Counts a synthetic answer, masks a failed layer-wise save, and returns the action that sends the answer."""
        self.client.counters.synthetic_answers += 1
        return self.send_to_client(self.client.mask_failed_save(answer))

    def send_to_client(self, data: bytes) -> SendClient:
        """Counts the bytes, and returns the action that sends them to the client."""
        self.byte_counters.bytes_to_client += len(data)
        return SendClient(data)

    def enter_state(self, state: LinkState, now: float) -> None:
        self.state = state
        self.state_since = now
