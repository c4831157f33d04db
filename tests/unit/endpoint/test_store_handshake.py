import pytest

from kvtierd.endpoint.relay.store_handshake import StoreHandshake
from kvtierd.memcache import framing
from kvtierd.memcache import store_messages as store

# The question for its role that rank 1 gets when it connects again, 67 bytes.
QUESTION = store.StoreMessage(store.CONTROL, (b"5",), rank=1).encode()
HEADER = QUESTION[: framing.HEADER_BYTES]
BODY = QUESTION[framing.HEADER_BYTES :]
ANSWER = b"\x00\x00"


@pytest.mark.parametrize(
    "chunks",
    [
        [ANSWER + QUESTION],
        [QUESTION + ANSWER],
        [ANSWER, QUESTION],
        [QUESTION, ANSWER],
        [QUESTION[:9], QUESTION[9:], ANSWER],
        [(QUESTION + ANSWER)[:30], (QUESTION + ANSWER)[30:]],
        [ANSWER, HEADER, BODY],
        [ANSWER + HEADER, BODY],
        [HEADER, BODY, ANSWER],
        [HEADER, ANSWER, BODY],
        [HEADER + ANSWER, BODY],
        [HEADER, ANSWER + BODY],
        [HEADER + ANSWER + BODY],
    ],
)
def test_the_answer_comes_first_in_every_recorded_order(chunks: list[bytes]) -> None:
    handshake_reply = StoreHandshake()
    now = b"".join(handshake_reply.feed(chunk) for chunk in chunks)
    assert now == ANSWER
    assert handshake_reply.answered
    assert handshake_reply.take_rest() == QUESTION
    assert handshake_reply.take_rest() == b""


def test_a_refusal_passes_at_once() -> None:
    handshake_reply = StoreHandshake()
    assert handshake_reply.feed(b"\xff\xff") == b"\xff\xff"
    assert handshake_reply.take_rest() == b""


def test_no_byte_of_something_unknown_is_lost() -> None:
    handshake_reply = StoreHandshake()
    assert (
        handshake_reply.feed(b"HTTP") + handshake_reply.feed(b"/1.1") + handshake_reply.take_rest()
        == b"HTTP/1.1"
    )
    handshake_reply = StoreHandshake()
    assert handshake_reply.feed(QUESTION) + handshake_reply.take_rest() == QUESTION  # the answer never came
