"""Batched accounting cannot be told from accounting for each frame at once, and its backlog is bounded."""

import copy
import random
import struct
from collections.abc import Callable
from typing import Any

import pytest

from kvtierd.endpoint.clients import ClientProcess, ProcessIdentity
from kvtierd.endpoint.relay import accounting
from kvtierd.endpoint.relay.actions import Action, LinkTimes, Mode, SendClient, SendServer
from kvtierd.endpoint.relay.in_flight import MAX_IN_FLIGHT
from kvtierd.endpoint.relay.link import Link
from kvtierd.memcache import framing
from kvtierd.memcache.framing import Opcode

OPCODES = (
    *(Opcode.IS_EXIST, Opcode.BATCH_IS_EXIST, Opcode.BATCH_ALLOC, Opcode.BATCH_GET),
    *(Opcode.BATCH_UPDATE, Opcode.REGISTER, Opcode.PING),
)
# Every public property, so that a new one is covered too.
READERS: list[Callable[[Link], Any]] = [
    *(p.fget for name, p in vars(Link).items() if isinstance(p, property) and p.fget and name[0] != "_"),
    lambda link: (link.state, link.silent),
    lambda link: link.client.counters,
    lambda link: link.client.provider,
    lambda link: link.client.kind,
    lambda link: (link.client.sequence_tracker.has_gaps, link.client.sequence_tracker.guess_lost_numbers()),
    lambda link: (link.client.as_dict(), link.client.carried),
]


class UnbatchedLink(Link):
    """Decides about each frame on its own."""

    def _is_transparent(self) -> bool:
        return False


def request(opcode: int, sequence: int, padding_bytes: int = 64) -> bytes:
    """About two keys; a PING has no body."""
    body = bytes(8) + struct.pack("<QIQ", 2, 1, 2) + bytes(padding_bytes)
    if opcode == Opcode.REGISTER:  # with or without memory, and no blobs
        body = bytes(16) + struct.pack("<Q", sequence % 2) + bytes(padding_bytes)
    return framing.encode_frame(opcode, sequence, b"" if opcode == Opcode.PING else body)


def from_client(link: Link, data: bytes, now: float) -> list[Action]:
    sent: list[bytes] = []
    rest = [] if link.pass_to_server(data, now, sent.append) else link.on_client_data(data, now)
    return [*map(SendServer, sent), *rest]


def from_server(link: Link, data: bytes, now: float) -> list[Action]:
    sent: list[bytes] = []
    rest = [] if link.pass_to_client(data, now, sent.append) else link.on_server_data(data, now)
    return [*map(SendClient, sent), *rest]


def read_some(stream: bytearray, rng: random.Random) -> bytes:
    size = rng.choice((framing.HEADER_BYTES, rng.randint(1, 90), len(stream), len(stream)))
    data = bytes(stream[:size])
    del stream[:size]
    return data


def rare_event(link: Link, now: float, rng: random.Random) -> list[Action]:
    events: list[Callable[[], list[Action]]] = [
        lambda: link.tick(now),
        lambda: link.set_mode(Mode.SERVE, now),
        lambda: link.set_mode(rng.choice(list(Mode)), now),
        lambda: link.cut(now),
        lambda: link.on_server_lost(now),
        link.on_client_lost,
        lambda: link.delay_replication() or [],
        link.resume_replication,
        lambda: rng.choice((from_client, from_server))(link, b"\x05" * rng.choice((16, 20)), now),
    ]
    return rng.choices(events, (20, 8, 4, 1, 1, 1, 1, 3, 1))[0]()


def transcript(kind: type[Link], seed: int) -> list[Any]:
    """All that two links of one process send and show, under random traffic, faults and single reads."""
    rng, client = random.Random(seed), ClientProcess(ProcessIdentity(42, 7), has_rank=True)
    links = [(kind(client, Mode.SERVE, 0.0, LinkTimes()), bytearray(), bytearray(), []) for _ in range(2)]
    seen: list[Any] = []
    now, sequence = 0.0, 0
    for _ in range(200):
        now += rng.choices((0.001, 0.05, 1.0), (95, 4, 1))[0]
        link, requests, answers, unanswered = links[rng.random() < 0.15]
        match rng.choices(("ask", "answer", "replicate", "read", "rare"), (7, 8, 2, 2, 2))[0]:
            case "ask":
                sequence += rng.choices((1, 2), (9, 1))[0]
                unanswered.append((rng.choice(OPCODES), sequence))
                requests += request(*unanswered[-1])
            case "answer" if unanswered:
                asked = unanswered.pop(rng.randrange(len(unanswered)))
                answers += framing.error_answer(*asked, 2, rng.choice((0, framing.RESULT_NOT_FOUND)))
            case "replicate":
                rng.choice((requests, answers)).extend(request(Opcode.REPLICATE, rng.randint(1, 2)))
            case "read":
                seen.append(copy.deepcopy(rng.choice(READERS)(link)))
            case "rare":
                seen.append(rare_event(link, now, rng))
        for stream, receive in ((requests, from_client), (answers, from_server)):
            if stream:
                seen.append(receive(link, read_some(stream, rng), now))
    for link, *_ in links:
        seen += [link.on_server_lost(now), *(read(link) for read in READERS)]
    return seen


@pytest.mark.slow
def test_batched_and_unbatched_give_the_same_bytes_and_state(monkeypatch: pytest.MonkeyPatch) -> None:
    for seed in range(100):
        monkeypatch.setattr(accounting, "MAX_BATCH_FRAMES", 256 if seed % 4 else 3)
        batched = transcript(Link, seed)
        monkeypatch.setattr(accounting, "MAX_BATCH_FRAMES", 1)
        assert batched == transcript(UnbatchedLink, seed), f"seed {seed}"


@pytest.mark.parametrize(
    ("padding_bytes", "gap_seconds", "frames"),
    [
        (0, 0.0, accounting.MAX_BATCH_FRAMES),
        (accounting.MAX_BATCH_BYTES // 4, 0.0, 4),
        (0, accounting.MAX_BATCH_SECONDS * 0.6, 3),
    ],
)
def test_a_batch_ends_at_its_limit(padding_bytes: int, gap_seconds: float, frames: int) -> None:
    link = Link(ClientProcess(ProcessIdentity(42, 7)), Mode.SERVE, 0.0, LinkTimes())
    accounted = link.client.counters  # kept, so that looking at it does not end the batch
    for number in range(1, 2 * frames + 1):
        frame, sent = request(Opcode.IS_EXIST, number, padding_bytes), []
        for part in (frame[: framing.HEADER_BYTES], frame[framing.HEADER_BYTES :]):
            assert link.pass_to_server(part, number * gap_seconds, sent.append)
        assert sent == [frame]
        assert accounted.requests == number - number % frames


def test_no_request_over_the_limit_passes_unnoticed() -> None:
    link = Link(ClientProcess(ProcessIdentity(42, 7)), Mode.SERVE, 0.0, LinkTimes())
    for number in range(MAX_IN_FLIGHT):
        from_client(link, request(Opcode.IS_EXIST, number), 0.0)
        assert not link.is_congested
    last = request(Opcode.IS_EXIST, MAX_IN_FLIGHT)
    assert not link.pass_to_server(last, 0.0, [].append)
    link.on_client_data(last, 0.0)
    assert link.is_congested
